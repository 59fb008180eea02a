"""Lists the attached accelerators that run only certain models, without importing a runtime.

A PC's GPU is left out: it runs the same files as the CPU, so no choice of model depends on it.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.errors import BackendError, ConfigError, EdgeError
from edgesdk.inference.backend import Device
from edgesdk.inference.bus import find_accelerators
from edgesdk.inference.discovery import ALLOW, assume_devices, declared_devices, get_backend
from edgesdk.support.delegate_address import DELEGATE

_ROOT = Path("/")
_NAMES = {
    "coral": "Coral Edge TPU",
    "hailo": "Hailo",
    "rknn": "Rockchip NPU",
    "tensorrt": "NVIDIA Jetson",
}
_PACKAGES = {"hailo": "hailo_platform", "rknn": "rknnlite"}
_PROBE_S = 60.0


class AttachedAccelerator(NamedTuple):
    """Describes the accelerators of one *backend*.

    Attributes:
        runs: The backends whose variants it can run; none if it has a problem.
        problem: Why it cannot be used, with the remedy.
        device: The physical device, if this describes only one of the backend's.
    """

    name: str
    backend: str
    runs: tuple[str, ...] = ()
    problem: str = ""
    device: str = ""


def attached_accelerators(
    backends: Collection[str] = (), *, retests: bool = False
) -> list[AttachedAccelerator]:
    """Returns the accelerators of *backends*, or of all backends if that is empty.

    Where a device or its runtime is visible, the first call takes seconds: a child process tests
    the runtime. With *retests*, the declared delegates are tested again.
    """
    on_bus = {device.backend: device.where for device in find_accelerators(_ROOT, {}, {}, {})}
    allowed = os.environ.get(ALLOW, "").replace(",", " ").split()

    accelerators = []
    for backend in _NAMES:
        is_selected = not backends or backend in backends or declared_devices(backend)
        if not is_selected or (allowed and backend not in allowed):
            continue
        location = on_bus.get(backend) or _runtime_file(backend)
        if location and (accelerator := _examine(backend, location)):
            accelerators.append(accelerator)

    if retests:
        _examine_delegates.cache_clear()
    delegates = tuple(declared_devices(DELEGATE))
    if delegates and (not allowed or DELEGATE in allowed):
        accelerators += _examine_delegates(delegates)
    return accelerators


def require_delegate_libraries(devices: Sequence[str]) -> None:
    """Raises ConfigError if the library of a delegate among *devices* is missing or no delegate.

    A delegate that crashes or does not open costs only its device, like any other runtime.
    """
    with assume_devices(devices), suppress(BackendError):
        if not declared_devices(DELEGATE):
            return
        backend: Any = get_backend(DELEGATE)
        try:
            for device in backend.devices():
                with suppress(BackendError):
                    backend.check_library(device.name)
        except ConfigError as error:
            raise ConfigError(f"node.devices: {error}") from None


@lru_cache(maxsize=4)
def _examine_delegates(addresses: tuple[str, ...]) -> list[AttachedAccelerator]:
    """Opens each declared delegate in a child process. The *addresses* are only a cache key."""
    try:
        backend = get_backend(DELEGATE)
        return [_examine_delegate(backend, device) for device in backend.devices()]
    except EdgeError as error:
        return [AttachedAccelerator("LiteRT delegate", DELEGATE, problem=str(error))]


def _examine_delegate(backend: Any, device: Device) -> AttachedAccelerator:
    accelerator = AttachedAccelerator(device.full_name, DELEGATE, device=device.chip(DELEGATE))
    try:
        backend.check_runtime(device.name)
    except EdgeError as error:
        return accelerator._replace(problem=str(error))
    return accelerator._replace(runs=(DELEGATE, *backend.runs_variants_of))


def _runtime_file(backend: str) -> str:
    """Returns a file of the backend's runtime, which may list a device that no bus shows."""
    if backend in _PACKAGES and (package := PathFinder.find_spec(_PACKAGES[backend])):
        return str(package.origin)
    if backend == "coral":
        for folder in filter(None, os.environ.get("LD_LIBRARY_PATH", "").split(":")):
            if os.path.exists(library := f"{folder}/libedgetpu.so.1"):
                return library
    return ""


@lru_cache(maxsize=16)
def _examine(backend: str, location: str) -> AttachedAccelerator | None:
    """Tests *backend*. The *location* is only a cache key, so that a new device is tested too."""
    from edgesdk.inference.worker_process import call_once

    name = _NAMES[backend]
    try:
        devices, runs = call_once(name, f"{__name__}:probe_here", backend, seconds=_PROBE_S)
        failure = ""
    except EdgeError as error:
        devices = []
        failure = str(error)

    accelerators = find_accelerators(_ROOT, {}, {backend: devices}, {})
    on_bus = [accelerator for accelerator in accelerators if accelerator.backend == backend]
    if on_bus and all(accelerator.obstacle for accelerator in on_bus):
        problem = failure or f"{on_bus[0].obstacle}; {on_bus[0].remedy}"
        return AttachedAccelerator(name, backend, problem=problem)
    return AttachedAccelerator(name, backend, tuple(runs)) if devices else None


def probe_here(name: str) -> tuple[list[str], list[str]]:
    """Returns the devices of the backend *name*, and the backends whose variants it runs."""
    backend = get_backend(name)
    devices = [device.name for device in backend.devices()]
    return devices, [name, *getattr(backend, "runs_variants_of", ())]
