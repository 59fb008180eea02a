"""Finds out why an accelerator is not used.

For each accelerator on a bus, the checks run in order: kernel driver, device permissions, runtime,
the runtime's device list, and a test inference. The first failure is reported with its remedy.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.records import Check

if TYPE_CHECKING:
    from edgesdk.models.verify import VerifyResult

_USB, _PCI = "sys/bus/usb/devices", "sys/bus/pci/devices"


class _Chip(NamedTuple):
    """A type of accelerator.

    ids: (vendor, product) on USB; (vendor, class prefix or product) on PCI.
    node: the device node pattern under /dev.
    driver: the remedy if that node is missing.
    device: the prefix of the device's name in *backend*.
    runtime: the remedy if the runtime does not list the device.
    """

    name: str
    ids: tuple[tuple[str, str], ...]
    node: str
    driver: str
    backend: str
    device: str = ""
    runtime: str = ""


_RENDER = "dri/renderD*"
_CHIPS = (
    # The USB accelerator changes its id when it is first opened.
    _Chip("Coral Edge TPU", (("1a6e", "089a"), ("18d1", "9302")), "", "", "coral", "usb"),
    _Chip(
        "Coral Edge TPU (PCIe)",
        (("1ac1", "089a"),),
        "apex_*",
        "install the driver gasket-dkms",
        "coral",
        "pci",
    ),
    _Chip(
        "Intel GPU",
        (("8086", "0x03"),),
        _RENDER,
        "load the kernel's driver i915 or xe",
        "openvino",
        "GPU",
        "apt install intel-opencl-icd, in a version that supports this GPU",
    ),
    _Chip(
        "Intel NPU",
        (("8086", "0x12"),),
        "accel/accel*",
        "install Intel's Linux NPU driver",
        "openvino",
        "NPU",
        "install Intel's Linux NPU driver: its user-space library (libze-intel-npu1) is missing",
    ),
    _Chip(
        "NVIDIA GPU",
        (("10de", "0x03"),),
        "nvidia[0-9]*",
        "install NVIDIA's driver; in a container: --gpus all",
        "onnxruntime",
        "CUDA",
        "pip install onnxruntime-gpu in place of onnxruntime",
    ),
    _Chip(
        "AMD GPU",
        (("1002", "0x03"),),
        _RENDER,
        "load the kernel's driver amdgpu",
        "onnxruntime",
        "WebGpu",
        "pip install onnxruntime-ep-webgpu, and apt install mesa-vulkan-drivers",
    ),
    _Chip(
        "Hailo",
        (("1e60", ""),),
        "hailo*",
        "install HailoRT's driver",
        "hailo",
        runtime="run hailortcli fw-control identify for details",
    ),
)
_AGAIN = "unplug and reconnect it; another program may be using it"
# Accelerators inside a system on a chip do not appear on a bus.
_JETSON = _Chip("NVIDIA Jetson", (), "", "", "tensorrt", "gpu", "in a container: --runtime nvidia")
_ROCKCHIP = _Chip("Rockchip NPU", (), "", "", "rknn", "npu", "report this")


def try_devices(devices: Mapping[str, Sequence[str]], cache: Path) -> list[VerifyResult]:
    """Runs an installed model on each of *devices* (by backend) that has a suitable variant, and on
    the CPU for comparison. *cache* is the model cache.
    """
    from edgesdk.inference import get_backend
    from edgesdk.models import ModelRegistry
    from edgesdk.models.verify import verify

    cards = [e.card for e in ModelRegistry(cache).list() if e.card is not None]
    trials: list[VerifyResult] = []
    for name, mine in devices.items():
        backend = get_backend(name) if mine else None
        if backend is None:
            continue
        able = {name, *getattr(backend, "runs_variants_of", ())}
        for card in cards:
            if any(
                able & set(v.backends)
                and card.is_present(v)
                and backend.supports(card.model_file(v), mine[0])
                for v in card.variants
            ):
                trials += (v for v in verify(card) if v.backend == name and v.device in mine)
                break
    return trials


def check_accelerators(
    root: Path,
    unavailable: Mapping[str, str],
    devices: Mapping[str, Sequence[str]],
    trials: Sequence[VerifyResult] = (),
    *,
    places: Mapping[str, tuple[str, str]] | None = None,
) -> Iterator[Check]:
    """Checks each accelerator found in ``dev``, ``etc`` and ``sys`` under *root*.

    unavailable: the reason and remedy for each backend that does not work.
    devices: the devices that each working backend lists.
    places: the backend and device for each known PCI address.
    """

    told: set[tuple[str, str]] = set()

    def follow(chip: _Chip, where: str, nodes: Sequence[Path]) -> Check:
        def limited(what: str, step: str) -> Check:
            told.update((chip.backend, device) for device in devices.get(chip.backend, ()))
            return Check(chip.name, "limited", f"{where}: {what}", step)

        if chip.node and not nodes:
            return limited(f"no driver (/dev/{chip.node})", chip.driver)
        if not nodes and where.startswith("USB"):
            step = "in a container, use --device /dev/bus/usb: the USB address changes on first use"
            return limited("its device is not in /dev/bus/usb", step)
        closed = [node for node in nodes if not os.access(node, os.R_OK | os.W_OK)]
        if closed:
            group = _group(closed[0])
            step = f"add this user to the group {group}"
            if group == "root":  # no group has been granted access
                whose = "libedgetpu's" if chip.backend == "coral" else "the driver's"
                step = f"install {whose} udev rule and join the group that it grants access to"
            return limited(f"no permission for /{closed[0].relative_to(root)}", step)
        mine = [way for address, way in (places or {}).items() if address in where]
        if not mine and chip.backend in unavailable:
            detail, _, step = unavailable[chip.backend].partition("; next: ")
            return limited(f"{chip.backend}: {detail}", step or chip.runtime or _AGAIN)
        listed = [d for d in devices.get(chip.backend, ()) if d.startswith(chip.device)]
        mine += [(chip.backend, device) for device in listed]
        if not mine:
            return limited(f"{chip.backend} does not list it", chip.runtime or _AGAIN)
        told.update(mine[:1])
        return _tried(chip.name, f"{where}: ", mine[0], trials)

    for chip in _CHIPS:
        seen = _seen(chip, root)
        nodes = sorted((root / "dev").glob(chip.node)) if chip.node else _usb_nodes(seen, root)
        # Only the bus shows which GPU a render node belongs to.
        if seen or (nodes and chip.node != _RENDER):
            yield follow(chip, ", ".join(seen) or f"/dev/{nodes[0].name}", nodes)
    if (root / "etc/nv_tegra_release").exists():
        yield follow(_JETSON, "on this board", [])
    if "rockchip,rk35" in _word(root / "proc/device-tree/compatible"):
        yield follow(_ROCKCHIP, "on this board", [])
    # Some devices are known only to the runtime: a second one of a type, one in a container without
    # bus access, or a remote server.
    for backend, names in devices.items():
        for device in names:
            if (backend, device) not in told:
                yield _tried(f"{backend} device", "", (backend, device), trials)


def _tried(name: str, where: str, way: tuple[str, str], trials: Sequence[VerifyResult]) -> Check:
    """Reports the test inference on the backend and device in *way*."""
    device = ":".join(way)
    trial = next((t for t in trials if (t.backend, t.device) == way), None)
    if trial is None:
        step = f"add a model variant for {way[0]}: see edgesdk models show NAME"
        return Check(name, "ok", f"{where}{device}; no installed model has a variant for it", step)
    if trial.outcome not in ("agrees", "runs"):
        step = "check that it is powered and not used by another program; otherwise report a bug"
        return Check(name, "broken", f"{device}: {trial.file}: {trial.detail}", step)
    took = "" if trial.milliseconds is None else f" in {trial.milliseconds:.1f} ms"
    agrees = "" if trial.difference is None else ", with the same result as the CPU"
    return Check(name, "ok", f"{where}{device} runs {trial.file}{took}{agrees}")


def _seen(chip: _Chip, root: Path) -> list[str]:
    """Returns the bus addresses of the accelerator."""
    found = [
        f"USB {folder.name}"
        for folder in sorted((root / _USB).glob("*"))
        if (_word(folder / "idVendor"), _word(folder / "idProduct")) in chip.ids
    ]
    for folder in sorted((root / _PCI).glob("*")):
        vendor, kind, product = (_word(folder / key) for key in ("vendor", "class", "device"))
        for wanted, second in chip.ids:
            if vendor == f"0x{wanted}" and (kind.startswith(second) or product == f"0x{second}"):
                found.append(f"PCI {folder.name}")
    return found


def _usb_nodes(seen: Sequence[str], root: Path) -> list[Path]:
    """Returns the device nodes of the USB addresses in *seen*."""
    nodes = []
    for name in seen:
        folder = root / _USB / name.removeprefix("USB ")
        bus, number = _word(folder / "busnum"), _word(folder / "devnum")
        if bus.isdigit() and number.isdigit():
            nodes.append(root / f"dev/bus/usb/{int(bus):03}/{int(number):03}")
    return [node for node in nodes if node.exists()]


def _group(node: Path) -> str:
    """Returns the group that *node* belongs to."""
    import grp

    try:
        return grp.getgrgid(node.stat().st_gid).gr_name
    except (KeyError, OSError):
        return "root"


def _word(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip("\0\n ")
    except OSError:
        return ""
