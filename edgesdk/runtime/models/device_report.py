"""Reports which models run on each of a node's devices, and why the others do not."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from edgesdk.errors import EdgeError
from edgesdk.inference import discover
from edgesdk.inference.backend import PROCESSOR
from edgesdk.inference.discovery import declared_devices
from edgesdk.support.snapshot import PoolDevice

if TYPE_CHECKING:
    from edgesdk.runtime.models.session import LoadedModel

_MAX_REASON = 600  # characters; the report is sent to a peer every second
_REFRESH_S = 60.0
_RARE_FORMATS = {".ort", ".pb", ".xml"}
_EVERY_MODEL = ""  # the key in PoolDevice.unused for a device that can run nothing


class _Listed(NamedTuple):
    """A physical device: its description, and the formats of the files that it runs."""

    hardware: str
    formats: frozenset[str]


class DeviceReport:
    """Describes the devices of *backends*, or of all backends if that is empty. Thread-safe.

    Listing devices imports every runtime, so it happens in the background, and only on a node whose
    report is requested.
    """

    def __init__(self, backends: Collection[str]) -> None:
        self._backends = backends
        self._listed: Mapping[str, _Listed] = {}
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
        listed = self._listed
        hardware = {chip: one.hardware for chip, one in listed.items()}
        times: dict[str, dict[str, float]] = {}
        for model in loaded:
            for one in model.instances:
                hardware.setdefault(one.runs_on, one.hardware)
                times.setdefault(one.runs_on, {})[model.name] = round(one.costs_ns[0] / 1e6, 1)
        found = []
        for chip in dict.fromkeys([*hardware, *(c for one in failures.values() for c in one)]):
            unused = {
                name: (failed.get(chip) or _no_variant(name, listed[chip].formats))[:_MAX_REASON]
                for name, failed in failures.items()
                if name not in times.get(chip, ()) and (chip in failed or chip in listed)
            }
            described = hardware.get(chip, "")
            found.append(
                PoolDevice(
                    name=chip, hardware=described, inference_ms=times.get(chip, {}), unused=unused
                )
            )
        # The self-test may have run while another program still held the device.
        working = [f"{chip} {hardware[chip]}" for chip in times if chip != PROCESSOR]
        found += [
            PoolDevice(name=name, unused={_EVERY_MODEL: reason[:_MAX_REASON]})
            for name, reason in self._unusable
            if not any(_is_same(name, device) for device in working)
        ]
        return tuple(found)

    def _list(self) -> None:
        from edgesdk.inference.bus import unusable_accelerators

        try:
            with suppress(EdgeError):
                self._listed = _list_devices(self._backends)
            self._unusable = unusable_accelerators()
        finally:
            self._due_s = time.monotonic() + _REFRESH_S
            self._listing.release()


def with_lost(devices: Iterable[PoolDevice], lost: Mapping[str, str]) -> tuple[PoolDevice, ...]:
    """Marks the devices that are out of service. *lost* has the error of each, by name."""

    def marked(device: PoolDevice) -> PoolDevice:
        why = f"{lost[device.name][:_MAX_REASON]}; check its power and connection (it is retried)"
        return replace(device, inference_ms={}, unused={**device.unused, _EVERY_MODEL: why})

    return tuple(marked(device) if device.name in lost else device for device in devices)


def _list_devices(backends: Collection[str]) -> dict[str, _Listed]:
    found: dict[str, _Listed] = {}
    for entry in discover():
        if backends and entry.name not in backends and not declared_devices(entry.name):
            continue
        if entry.backend is None or not entry.probe().available:
            continue
        suffixes = set(getattr(entry.backend, "suffixes", ())) - _RARE_FORMATS
        formats = frozenset({"Edge TPU .tflite"} if entry.name == "coral" else suffixes)
        with suppress(EdgeError):
            for device in entry.backend.devices():
                chip = device.chip(entry.name)
                before = found.get(chip, _Listed(device.full_name, formats))
                found[chip] = _Listed(before.hardware, before.formats | formats)
    return found


def _no_variant(model: str, formats: Collection[str]) -> str:
    how = f"under [[variants]] in the card of {model}"
    if model.startswith("frigate-"):
        how = f"on the NVR's host with: edgesdk models variant {model} FILE"
    needed = " or ".join(sorted(formats))
    return f"the model has no variant for this device; add its {needed} file {how}"


def _is_same(accelerator: str, device: str) -> bool:
    """Returns whether *device* describes the accelerator of that name, such as ``Intel NPU``."""
    vendor, *rest = accelerator.lower().replace("rockchip", "rknn").split()
    return all(word in device.lower() for word in (vendor, *(rest if vendor == "intel" else ())))
