"""Finds backends by the entry-point group ``edgesdk.backends``."""

from __future__ import annotations

import hashlib
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.metadata import Distribution, EntryPoint, entry_points
from pathlib import Path

from edgesdk.errors import BackendError, BackendUnavailable, Reason
from edgesdk.inference.backend import API, Backend, Device, Probe

GROUP = "edgesdk.backends"
ALLOW = "EDGESDK_BACKENDS"
DEVICES = "EDGESDK_DEVICES"
ACCELERATOR_FILES = (
    *("dri/render*", "accel/*", "kfd", "dxg", "nvidia*", "nvmap"),
    *("apex_*", "hailo*", "h1x-*", "rknpu"),
)
"""The patterns under ``/dev`` of the files that accelerators' drivers create."""
CPU_RUNTIMES = {"litert": "ai_edge_litert", "onnxruntime": "onnxruntime", "openvino": "openvino"}
"""The backends that have only the CPU without such a driver, each with its runtime's module."""
_OWN_RUNTIMES = {".tflite": "litert", ".onnx": "onnxruntime", ".xml": "openvino"}


@dataclass
class BackendEntry:
    """Describes one installed backend, usable or not.

    *origin* is the distribution that provides it. *backend* is None if it cannot be imported, has
    another API version, or is not allowed; *refused* then has the reason.
    """

    name: str
    origin: str
    backend: Backend | None = None
    refused: Probe | None = None
    _probe: Probe | None = field(default=None, repr=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def probe(self) -> Probe:
        """Returns whether the backend works on this machine; measured once. Never raises."""
        if self.backend is None:
            return self.refused or Probe(False, reason="package", detail="not loaded")
        with self._lock:
            if self._probe is None:
                try:
                    self._probe = self.backend.probe()
                except Exception as error:
                    self._probe = Probe(
                        False,
                        reason="package",
                        detail=f"its probe raised {type(error).__name__}: {error}",
                        next_step=f"report this to the maintainer of {self.origin}",
                    )
            return self._probe


_registered: dict[str, Backend] = {}
_declared: tuple[str, ...] = ()
_excludes_remote = False
_assumed: ContextVar[tuple[str, ...]] = ContextVar("assumed_devices")


def declare_devices(devices: Sequence[str]) -> None:
    """Declares devices that cannot be discovered, as ``BACKEND:ADDRESS``, replacing earlier ones.

    The comma-separated devices in ``EDGESDK_DEVICES`` are always included.
    """
    global _declared
    _declared = tuple(devices)


@contextmanager
def assume_devices(devices: Sequence[str]) -> Iterator[None]:
    """Replaces the declared devices for this thread, so that a check affects no running node."""
    token = _assumed.set(tuple(devices))
    try:
        yield
    finally:
        _assumed.reset(token)


@contextmanager
def excluding_remote_devices(is_excluded: bool) -> Iterator[None]:
    """Keeps models off other machines' devices during the block, if that *is_excluded*. It holds
    for the whole process, so it is for one that works on a single camera."""
    global _excludes_remote
    before, _excludes_remote = _excludes_remote, is_excluded
    try:
        yield
    finally:
        _excludes_remote = before


def may_use(device: Device) -> bool:
    """Returns False for a device that :func:`excluding_remote_devices` excludes."""
    return not (device.is_remote and _excludes_remote)


def all_declared_devices() -> list[str]:
    """Returns the declared devices of all backends, as ``BACKEND:ADDRESS``."""
    declared = (*_assumed.get(_declared), *os.environ.get(DEVICES, "").split(","))
    return [device.strip() for device in declared if device.strip()]


def declared_devices(backend: str) -> list[str]:
    """Returns the addresses of the declared devices of *backend*."""
    parts = [device.partition(":") for device in all_declared_devices()]
    return list(dict.fromkeys(address for name, _, address in parts if name == backend and address))


def accelerator_files() -> list[Path]:
    return sorted(file for pattern in ACCELERATOR_FILES for file in Path("/dev").glob(pattern))


def own_runtime(file: str | Path) -> str:
    """Returns the backend whose makers define the format of *file*; empty if it has none here."""
    return _OWN_RUNTIMES.get(Path(file).suffix.lower(), "")


def installation_id() -> str:
    """Returns a digest that changes with the installed packages, the accelerators' device files,
    and the choice of backends and devices. It imports no runtime."""
    folders = [Path(entry) for entry in sys.path if entry.endswith("-packages")]
    modified_ns = [folder.stat().st_mtime_ns for folder in folders if folder.is_dir()]
    choice = _allowed_backends(), sorted(_registered), all_declared_devices()
    description = repr((modified_ns, accelerator_files(), choice))
    return hashlib.sha256(description.encode()).hexdigest()


def register_backend(backend: Backend) -> None:
    """Registers *backend* in this process under its name, replacing any earlier registration.

    Use it in programs that embed edgesdk, and for experiments. A package should list its backend in
    the entry-point group ``edgesdk.backends``, where every command finds it.
    """
    _registered[backend.name] = backend


def discover() -> list[BackendEntry]:
    """Returns all installed backends by name; importing a runtime is left to ``probe``.

    A backend that fails to import is listed with the reason. ``EDGESDK_BACKENDS=a,b`` allows only
    those named, in that order of preference; no other backend's code is imported. Raises
    BackendError where two distributions provide the same name.
    """
    points: dict[str, EntryPoint] = {}
    for point in _installed_entry_points(tuple(sys.path)):
        first = points.setdefault(point.name, point)
        if first.value != point.value:
            raise BackendError(
                f"two backends are named {point.name!r}: {first.value} of {_origin(first)} and "
                f"{point.value} of {_origin(point)}; uninstall one of them",
                backend=point.name,
            )

    by_name: dict[str, EntryPoint | Backend] = {**points, **_registered}
    allowed = _allowed_backends()
    if allowed is None:
        return [_load(point) for _, point in sorted(by_name.items())]

    entries = []
    for name in allowed:
        if name in by_name:
            entries.append(_load(by_name[name]))
        else:
            detail = f"{ALLOW} lists it, but no installed package provides it"
            step = f"remove it from {ALLOW}, or install the package that provides it"
            entries.append(_refused_entry(name, "", "package", detail, step))

    for name, provider in sorted(by_name.items()):
        if name not in allowed:
            refusal = f"{ALLOW} does not allow it", f"add it to {ALLOW}"
            entries.append(_refused_entry(name, _origin(provider), "permission", *refusal))
    return entries


@lru_cache(maxsize=1)
def _installed_entry_points(path: tuple[str, ...]) -> tuple[EntryPoint, ...]:
    """Reads the entry points on *path* once, because that takes longer than opening a model."""
    return tuple(entry_points(group=GROUP))


def _refused_entry(name: str, origin: str, reason: Reason, detail: str, step: str) -> BackendEntry:
    return BackendEntry(name, origin, refused=Probe(False, "", reason, detail, step))


def get_backend(name: str) -> Backend:
    """Returns the backend of that name, verified to work on this machine; raises BackendUnavailable
    with the reason.
    """
    entries = discover()
    for entry in entries:
        if entry.name == name:
            probe = entry.probe()
            if probe.available and entry.backend is not None:
                return entry.backend
            raise BackendUnavailable(
                f"backend {name!r} cannot be used: {probe.detail}"
                + (f"; {probe.next_step}" if probe.next_step else ""),
                reason=probe.reason or "package",
                backend=name,
                detail=probe.detail,
            )
    raise BackendUnavailable(
        f"no backend is named {name!r}; installed: {', '.join(e.name for e in entries)}",
        reason="package",
        backend=name,
    )


def _allowed_backends() -> list[str] | None:
    value = os.environ.get(ALLOW)
    if value is None or not value.strip():
        return None
    return list(dict.fromkeys(part.strip() for part in value.split(",") if part.strip()))


def _origin(point: EntryPoint | Backend) -> str:
    if not isinstance(point, EntryPoint):
        return "this program"
    return "" if point.dist is None else _name_and_version(point.dist)


@lru_cache(maxsize=64)
def _name_and_version(distribution: Distribution) -> str:
    """Reads the package's metadata once, not once for each of its backends."""
    metadata = distribution.metadata
    return f"{metadata['Name']} {metadata['Version']}"


def _load(point: EntryPoint | Backend) -> BackendEntry:
    origin = _origin(point)
    if not isinstance(point, EntryPoint):
        return BackendEntry(point.name, origin, backend=point)
    try:
        backend = point.load()()
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt):
            raise
        detail = f"{point.value} cannot be imported: {type(error).__name__}: {error}"
        step = f"reinstall {origin or point.value}"
        return _refused_entry(point.name, origin, "package", detail, step)

    api = getattr(backend, "api", None)
    if api != API:
        detail = f"it was written for version {api} of the backend API; this is version {API}"
        step = f"install the release of {origin or point.value} that matches this edgesdk version"
        return _refused_entry(point.name, origin, "version", detail, step)
    if not isinstance(backend, Backend):
        detail = (
            f"{point.value} provides a {type(backend).__name__} that lacks part of the protocol"
        )
        step = "run edgesdk.testing.conformance on it"
        return _refused_entry(point.name, origin, "version", detail, step)
    return BackendEntry(point.name, origin, backend=backend)
