"""Reports which models run on each of a node's devices, and why the others do not."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from edgesdk.errors import EdgeError
from edgesdk.inference import discover
from edgesdk.inference.backend import PROCESSOR, device_errors
from edgesdk.inference.discovery import CPU_RUNTIMES, declared_devices
from edgesdk.support.snapshot import PoolDevice

if TYPE_CHECKING:
    from edgesdk.runtime.models.loaded_model import LoadedModel

_MAX_REASON = 600  # characters; the report is sent to a peer every second
_REFRESH_S = 60.0
_RARE_FORMATS = {".ort", ".pb", ".xml"}
_EVERY_MODEL = ""  # the key in PoolDevice.unused for a device that can run nothing


class _PhysicalDevice(NamedTuple):
    """A physical device: its description, and the formats of the files that it runs."""

    hardware: str
    formats: frozenset[str]


class DeviceReport:
    """Describes the devices of *backends*, or of all backends if that is empty. Thread-safe.

    Listing devices imports every runtime, so it happens in the background, and only on a node whose
    report is requested. A runtime for CPUs is left out unless it *has_accelerator*.
    """

    def __init__(self, backends: Collection[str], has_accelerator: Callable[[str], bool]) -> None:
        self._has_accelerator = has_accelerator
        self._backends = backends
        self._devices: Mapping[str, _PhysicalDevice] = {}
        self._unusable: Sequence[tuple[str, str]] = ()
        self._listing = threading.Lock()
        self._due_s = 0.0

    def status(
        self, loaded: Iterable[LoadedModel], failures: Mapping[str, Mapping[str, str]]
    ) -> tuple[PoolDevice, ...]:
        """Returns every known device. Never blocks.

        failures: for each model name, the devices on which it failed to load, with the reason.
        """
        if failures and time.monotonic() >= self._due_s and self._listing.acquire(blocking=False):
            threading.Thread(target=self._list, name="list-devices", daemon=True).start()

        devices = self._devices
        hardware = {device_name: device.hardware for device_name, device in devices.items()}
        times_ms: dict[str, dict[str, float]] = {}
        for model in loaded:
            for instance in model.instances:
                hardware.setdefault(instance.runs_on, instance.hardware)
                cost_ms = round(instance.costs_ns[0] / 1e6, 1)
                times_ms.setdefault(instance.runs_on, {})[model.name] = cost_ms

        device_names = list(hardware)
        for reasons in failures.values():
            device_names += reasons
        statuses = []
        for name in dict.fromkeys(device_names):
            inference_ms = times_ms.get(name, {})
            status = PoolDevice(
                name=name,
                hardware=hardware.get(name, ""),
                inference_ms=inference_ms,
                unused=_unused_models(name, devices.get(name), inference_ms, failures),
            )
            statuses.append(status)

        # The self-test may have run while another program still held the device.
        working = [f"{name} {hardware[name]}" for name in times_ms if name != PROCESSOR]
        statuses += [
            PoolDevice(name=name, unused={_EVERY_MODEL: reason[:_MAX_REASON]})
            for name, reason in self._unusable
            if not any(_is_same(name, device) for device in working)
        ]
        return tuple(statuses)

    def _list(self) -> None:
        from edgesdk.inference.bus import unusable_accelerators

        try:
            with suppress(EdgeError):
                self._devices = _list_devices(self._backends, self._has_accelerator)
            self._unusable = unusable_accelerators()
        finally:
            self._due_s = time.monotonic() + _REFRESH_S
            self._listing.release()


def _unused_models(
    device_name: str,
    device: _PhysicalDevice | None,
    running_models: Collection[str],
    failures: Mapping[str, Mapping[str, str]],
) -> dict[str, str]:
    """Returns why each model does not run on a device. *device* is None if it was not listed."""
    unused = {}
    for model, reasons in failures.items():
        if model in running_models:
            continue
        reason = reasons.get(device_name)
        if not reason and device is not None:
            reason = _no_variant(model, device.formats)
        if reason is not None:
            unused[model] = reason[:_MAX_REASON]
    return unused


def with_lost(devices: Iterable[PoolDevice], lost: Mapping[str, str]) -> tuple[PoolDevice, ...]:
    """Marks the devices that are out of service. *lost* has the error of each, by name."""

    def marked(device: PoolDevice) -> PoolDevice:
        problem = (
            f"{lost[device.name][:_MAX_REASON]}; check its power and connection (it is retried)"
        )
        return replace(device, inference_ms={}, unused={**device.unused, _EVERY_MODEL: problem})

    return tuple(marked(device) if device.name in lost else device for device in devices)


def _list_devices(
    backends: Collection[str], has_accelerator: Callable[[str], bool]
) -> dict[str, _PhysicalDevice]:
    devices: dict[str, _PhysicalDevice] = {}
    for entry in discover():
        if backends and entry.name not in backends and not declared_devices(entry.name):
            continue
        if entry.name in CPU_RUNTIMES and not has_accelerator(entry.name):
            continue  # importing it would waste memory
        if entry.backend is None or not entry.probe().available:
            continue
        suffixes = set(getattr(entry.backend, "suffixes", ())) - _RARE_FORMATS
        formats = frozenset({"Edge TPU .tflite"} if entry.name == "coral" else suffixes)
        with suppress(EdgeError), device_errors(entry.name):
            for device in entry.backend.devices():
                device_name = device.chip(entry.name)
                known = devices.get(device_name, _PhysicalDevice(device.full_name, formats))
                devices[device_name] = _PhysicalDevice(known.hardware, known.formats | formats)
    return devices


def _no_variant(model: str, formats: Collection[str]) -> str:
    location = f"under [[variants]] in the card of {model}"
    if model.startswith("frigate-"):
        location = f"on the NVR's host with: edgesdk models variant {model} FILE"
    needed = " or ".join(sorted(formats))
    return f"the model has no variant for this device; add its {needed} file {location}"


def _is_same(accelerator: str, device: str) -> bool:
    """Returns whether *device* describes the accelerator of that name, such as ``Intel NPU``."""
    vendor, *rest = accelerator.lower().replace("rockchip", "rknn").split()
    tokens = [vendor, *rest] if vendor == "intel" else [vendor]
    return all(token in device.lower() for token in tokens)
