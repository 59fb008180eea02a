"""Finds the accelerators in this machine, and what keeps each from its runtime.

The checks run in order: kernel driver, device permissions, runtime, and the runtime's device list.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from edgesdk.errors import EdgeError
from edgesdk.inference import nvidia
from edgesdk.inference.backend import device_errors
from edgesdk.inference.discovery import declared_devices, discover
from edgesdk.inference.selftest import run_self_test
from edgesdk.support.delegate_address import DELEGATE

_USB = "sys/bus/usb/devices"
_PCI = "sys/bus/pci/devices"


class _Kind(NamedTuple):
    """A type of accelerator.

    Attributes:
        ids: (vendor, product) on USB; (vendor, class prefix or product) on PCI.
        node: The device node patterns under /dev, separated by spaces.
        driver: The remedy if that node is missing.
        device: The prefix of the device's name in *backend*.
        runtime: The remedy if the runtime does not list the device.
    """

    name: str
    ids: tuple[tuple[str, str], ...]
    node: str
    driver: str
    backend: str
    device: str = ""
    runtime: str = ""


_RENDER = "dri/renderD*"
_COMPUTE = "accel/accel*"
_NPU_SOURCE = "github.com/intel/linux-npu-driver"
_KINDS = (
    # The USB accelerator changes its id when it is first opened.
    _Kind("Coral Edge TPU", (("1a6e", "089a"), ("18d1", "9302")), "", "", "coral", "usb"),
    _Kind(
        "Coral Edge TPU (PCIe)",
        (("1ac1", "089a"),),
        "apex_*",
        "install gasket-dkms from github.com/feranick/gasket-driver; Google's does not build on "
        "current kernels",
        "coral",
        "pci",
    ),
    _Kind(
        "Intel GPU",
        (("8086", "0x03"),),
        _RENDER,
        "load the kernel's driver i915 or xe",
        "openvino",
        "GPU",
        "install Intel's OpenCL driver in a version that supports this GPU: intel-opencl-icd, from "
        "your distribution or else from github.com/intel/compute-runtime",
    ),
    _Kind(
        "Intel NPU",
        (("8086", "0x12"),),
        _COMPUTE,
        f"load the kernel's NPU driver intel_vpu, and install intel-fw-npu from {_NPU_SOURCE}",
        "openvino",
        "NPU",
        "install libze1, and Intel's NPU driver (intel-level-zero-npu and "
        f"intel-driver-compiler-npu) from {_NPU_SOURCE}",
    ),
    _Kind(
        "NVIDIA GPU",
        (("10de", "0x03"),),
        "nvidia[0-9]*",
        nvidia.DRIVER,
        "onnxruntime",
        "CUDA",
    ),
    _Kind(
        "AMD GPU",
        (("1002", "0x03"),),
        _RENDER,
        "load the kernel's driver amdgpu",
        "onnxruntime",
        "WebGpu",
        "pip install onnxruntime-ep-webgpu, and apt install mesa-vulkan-drivers",
    ),
    _Kind(
        "Hailo",
        (("1e60", ""),),
        "hailo* h1x-*",  # the latter from driver 5.3
        "install HailoRT's driver",
        "hailo",
        runtime="run hailortcli fw-control identify for details",
    ),
)
_WHOLE_BUS = (
    "in a container, use --device /dev/bus/usb and mount that folder too: the USB address "
    "changes on first use"
)
_RECONNECT_ADVICE = "unplug and reconnect it; another program may be using it"
# Accelerators inside a system on a chip do not appear on a bus.
_JETSON = _Kind("NVIDIA Jetson", (), "", "", "tensorrt", "gpu", "in a container: --runtime nvidia")
_ROCKCHIP = _Kind(
    "Rockchip NPU",
    (),
    f"rknpu {_RENDER}",
    "use Rockchip's kernel, which has the rknpu driver; in a container: --device /dev/dri; on "
    "a mainline kernel, name Mesa's delegate under devices",
    "rknn",
    "npu",
    "report this",
)


class Accelerator(NamedTuple):
    """An accelerator that is present.

    Attributes:
        where: Its bus addresses.
        backend: The backend that usually runs it.
        routes: The backends and devices that list it.
        obstacle: Why it cannot be used; empty if no obstacle is visible.
        remedy: What to do about the obstacle.
        closed: The device node that this user may not open, if that is the obstacle.
    """

    name: str
    where: str
    backend: str
    routes: Sequence[tuple[str, str]] = ()
    obstacle: str = ""
    remedy: str = ""
    closed: Path | None = None


def find_accelerators(
    root: Path,
    unavailable: Mapping[str, str],
    devices: Mapping[str, Sequence[str]],
    routes_by_pci: Mapping[str, tuple[str, str]],
) -> Iterator[Accelerator]:
    """Yields each accelerator found in ``dev``, ``etc``, ``proc`` and ``sys`` under *root*.

    Args:
        root: The root of the file system.
        unavailable: ``REASON; next: REMEDY`` for each backend that does not work.
        devices: The devices that each working backend lists.
        routes_by_pci: The backend and device for each known PCI address.
    """
    for kind, where, nodes in _find_accelerators(root):
        routes = [route for address, route in routes_by_pci.items() if address in where]
        # A device with another known address belongs to another accelerator.
        located_routes = list(routes_by_pci.values()) if where.startswith("PCI") else []
        for device in devices.get(kind.backend, ()):
            if device.startswith(kind.device) and (kind.backend, device) not in located_routes:
                routes.append((kind.backend, device))
        closed = next((node for node in nodes if not os.access(node, os.R_OK | os.W_OK)), None)

        obstacle = ""
        remedy = ""
        if kind.node and not nodes:
            patterns = " or ".join(f"/dev/{pattern}" for pattern in kind.node.split())
            obstacle = f"no driver ({patterns})"
            remedy = kind.driver
        elif not nodes and where.startswith("USB"):
            obstacle = "its device is not in /dev/bus/usb"
            remedy = _WHOLE_BUS
        elif closed is not None:
            obstacle = f"no permission for /{closed.relative_to(root)}"
            remedy = "add this user to the group that owns it"
        elif not routes:
            obstacle = f"{kind.backend} does not list it"
            if kind.backend in unavailable:
                detail, _, remedy = unavailable[kind.backend].partition("; next: ")
                obstacle = f"{kind.backend}: {detail}"
            if kind.device == "CUDA":
                remedy = nvidia.remedy(nvidia.first_gpu())
            remedy = remedy or kind.runtime or _RECONNECT_ADVICE

        unique = list(dict.fromkeys(routes))
        yield Accelerator(kind.name, where, kind.backend, unique, obstacle, remedy, closed)


@cache
def unusable_accelerators(root: Path = Path("/")) -> tuple[tuple[str, str], ...]:
    """Returns the name, and the reason with its remedy, of each accelerator that is present but
    cannot be used. Never raises EdgeError.

    The first call on a machine with an accelerator probes the backends and runs self-tests, which
    takes seconds.
    """
    if not any(_find_accelerators(root)):
        return ()

    unavailable: dict[str, str] = {}
    devices: dict[str, list[str]] = {}
    routes_by_pci: dict[str, tuple[str, str]] = {}
    backends = {}
    with suppress(EdgeError):  # two backends of one name; the node reports that itself
        for entry in discover():
            probe = entry.probe()
            if entry.backend is None or not probe.available:
                unavailable[entry.name] = f"{probe.detail}; next: {probe.next_step}"
                continue
            backends[entry.name] = entry.backend
            with suppress(EdgeError), device_errors(entry.name):
                accelerators = [
                    device for device in entry.backend.devices() if device.kind != "cpu"
                ]
                devices[entry.name] = [device.name for device in accelerators]
                routes_by_pci |= {d.pci: (entry.name, d.name) for d in accelerators if d.pci}

    unusable = []
    for accelerator in find_accelerators(root, unavailable, devices, routes_by_pci):
        reason = f"{accelerator.obstacle}; {accelerator.remedy}" if accelerator.obstacle else ""
        for backend, device in accelerator.routes[::-1]:  # its usual backend first
            result = run_self_test(backends[backend], device)
            if result is not None and result.outcome == "agrees":
                reason = ""  # that outweighs any obstacle
            if result is None or result.outcome == "agrees":
                break
            reason = reason or result.detail
        if reason:
            unusable.append((accelerator.name, reason))
    return tuple(unusable)


def _find_accelerators(root: Path) -> Iterator[tuple[_Kind, str, list[Path]]]:
    """Yields the type, the location and the device nodes of each accelerator."""
    is_jetson = (root / "etc/nv_tegra_release").exists()
    for kind in _KINDS:
        addresses = _bus_addresses(kind, root)
        nodes = _nodes(kind, root) if kind.node else _usb_nodes(addresses, root)
        if kind.node == _COMPUTE:  # AMD's NPU has such a node too
            nodes = [node for node in nodes if _is_driven_by("intel_vpu", node, "accel", root)]
        # Only the bus shows which GPU a render node belongs to, and a Jetson has /dev/nvidia0 too.
        is_ambiguous = kind.node == _RENDER or (is_jetson and kind.device == "CUDA")
        if addresses or (nodes and not is_ambiguous):
            yield kind, ", ".join(addresses) or f"/dev/{nodes[0].name}", nodes
    if is_jetson:
        yield _JETSON, "on this board", []
    if "rockchip,rk35" in _read_attribute(root / "proc/device-tree/compatible"):
        nodes = _nodes(_ROCKCHIP, root)  # the display has a render node too
        npu_nodes = [node for node in nodes if _is_driven_by("rknpu", node, "drm", root)]
        if npu_nodes or not declared_devices(DELEGATE):  # Mesa's delegate needs no rknpu
            yield _ROCKCHIP, "on this board", npu_nodes


def _nodes(kind: _Kind, root: Path) -> list[Path]:
    return sorted(node for pattern in kind.node.split() for node in (root / "dev").glob(pattern))


def _is_driven_by(name: str, node: Path, device_class: str, root: Path) -> bool:
    """Returns False if *node* is known to have another driver than *name*."""
    driver = root / "sys/class" / device_class / node.name / "device/driver"
    return not driver.exists() or driver.resolve().name.lower() == name


def _bus_addresses(accelerator_kind: _Kind, root: Path) -> list[str]:
    """Returns the bus addresses of the accelerator."""
    addresses = []
    for folder in sorted((root / _USB).glob("*")):
        usb_id = _read_attribute(folder / "idVendor"), _read_attribute(folder / "idProduct")
        if usb_id in accelerator_kind.ids:
            addresses.append(f"USB {folder.name}")

    for folder in sorted((root / _PCI).glob("*")):
        vendor = _read_attribute(folder / "vendor")
        pci_class = _read_attribute(folder / "class")
        product = _read_attribute(folder / "device")
        for vendor_id, class_or_product in accelerator_kind.ids:
            is_match = pci_class.startswith(class_or_product) or product == f"0x{class_or_product}"
            if vendor == f"0x{vendor_id}" and is_match:
                addresses.append(f"PCI {folder.name}")
    return addresses


def _usb_nodes(addresses: Sequence[str], root: Path) -> list[Path]:
    """Returns the device nodes of the USB addresses in *addresses*."""
    nodes = []
    for name in addresses:
        folder = root / _USB / name.removeprefix("USB ")
        bus = _read_attribute(folder / "busnum")
        number = _read_attribute(folder / "devnum")
        if bus.isdigit() and number.isdigit():
            nodes.append(root / f"dev/bus/usb/{int(bus):03}/{int(number):03}")
    return [node for node in nodes if node.exists()]


def _read_attribute(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip("\0\n ")
    except OSError:
        return ""
