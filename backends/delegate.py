"""Runs ``.tflite`` files on the NPU behind a LiteRT delegate, such as Mesa's or NXP's.

A delegate is native code, so only a declared device can name one, and only workers load it. Each
model has its own worker: a delegate may compile for a minute while LiteRT holds the GIL, which
would stall the other models.
"""

from __future__ import annotations

import ctypes
import re
from contextlib import suppress
from functools import cache
from pathlib import Path

from edgesdk.backends import litert

from edgesdk.errors import (
    BackendError,
    ConfigError,
    DeviceLost,
    DeviceUnavailable,
    EdgeError,
    ModelInvalid,
    ModelUnsupported,
    PrepareFailed,
    WorkerCrashed,
)
from edgesdk.inference import Artifact, Caps, Device, LoadOptions, Probe, Session
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.model_file import fingerprint
from edgesdk.inference.worker import Worker, WorkerBackend, WorkerSession, evidence
from edgesdk.support.delegate_address import DELEGATE, parse_delegate

_ENTRY_POINTS = ("tflite_plugin_create_delegate", "tflite_plugin_destroy_delegate")
# A delegate depends on the layout of the interpreter's structs, so it gets this package if it is
# installed: NXP's images have the one that their delegates were built with.
_VENDORS_RUNTIME = "tflite-runtime"
_INFER_S = 10.0  # the operators that a delegate leaves run on one core


@cache
def backend() -> Delegates:
    """Returns the one backend of this process."""
    return Delegates()


class Delegates(WorkerBackend):
    """Runs models through the declared delegates. Thread-safe.

    A device has the name of its library's file, followed by ``#2`` and so on if that repeats.
    """

    name = DELEGATE
    suffixes = (".tflite",)
    chip = "LiteRT delegate"
    runs_variants_of = ("litert",)
    comes_later = False
    caps = Caps(isolation="required")

    def __init__(self) -> None:
        super().__init__()
        self._files: dict[str, list[Path]] = {}  # of each library that has loaded

    def probe(self) -> Probe:
        if not declared_devices(self.name):
            step = 'for an NPU that has one: devices = ["delegate:LIBRARY"] under [node]'
            return Probe(False, "", "package", "no LiteRT delegate is configured", step)
        probe: Probe = litert.backend().probe()
        return probe

    def devices(self) -> list[Device]:
        return [Device(name, "npu", f"{self.chip} {name}") for name in _addresses()]

    def address(self, device: str) -> str:
        self.require(device)
        return _addresses()[device]

    def driver_version(self, device: str) -> str:
        """Returns a text that changes with the options, the library and those that it links to."""
        parts = [self.address(device), litert.version_of(_VENDORS_RUNTIME)]
        with suppress(EdgeError):  # loading a model reports it
            parts += map(fingerprint, self.check_library(device))
        return " ".join(parts)

    def check_library(self, device: str) -> list[Path]:
        """Returns the files of the library of *device*. Raises ConfigError if it is missing or no
        delegate, and BackendError if it crashes or hangs."""
        library = parse_delegate(self.address(device)).library
        if library not in self._files:
            self._files[library] = self.ask("library_files", library)
        return self._files[library]

    def check_runtime(self, device: str) -> None:
        """Raises an EdgeError unless the delegate of *device* opens. Needs no model."""
        address = self.address(device)
        try:
            self.ask("open_once", address)
        except (WorkerCrashed, DeviceLost) as error:
            raise _does_not_open(address, str(error)) from None

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        worker = Worker(f"{self.chip} {device}", self.explain)
        load = f"{__name__}:load_here"
        return WorkerSession(
            worker, load, artifact, device, LoadOptions(), seconds=_INFER_S, compiles=True
        )


def _does_not_open(address: str, reason: str) -> DeviceUnavailable:
    return DeviceUnavailable(
        f"the delegate {address} does not open ({reason}); check its options, that the NPU's "
        "driver is loaded, and that this user may open the NPU's file in /dev",
        backend=DELEGATE,
    )


def _addresses() -> dict[str, str]:
    """Returns the address of each declared device, by name. Raises BackendError."""
    addresses: dict[str, str] = {}
    file_names = []
    for address in declared_devices(DELEGATE):
        try:
            file_name = Path(parse_delegate(address).library).name
        except ValueError as error:
            message = f"{DELEGATE}:{address}: expected {error}"
            raise BackendError(message, backend=DELEGATE) from None
        file_names.append(file_name)
        count = file_names.count(file_name)
        addresses[file_name if count == 1 else f"{file_name}#{count}"] = address
    return addresses


# The following functions run in a worker.

# LiteRT destroys even a delegate that was not created, and a library may crash on that null
# pointer. The error's traceback keeps that object until the worker exits.
_refusals: list[ValueError] = []


def _mapped_code() -> set[str]:
    return set(re.findall(r" r-xp [^/\n]+(/.*)", Path("/proc/self/maps").read_text()))


def library_files(library: str) -> list[Path]:
    """Loads *library*, and returns the files that this added to the process. Raises ConfigError."""
    mapped_before = _mapped_code()
    try:
        loaded = ctypes.CDLL(library)
    except OSError as error:
        remedy = "install the delegate, or correct its path"
        raise ConfigError(f"the delegate {library} cannot be loaded ({error}); {remedy}") from None
    for function in _ENTRY_POINTS:
        if not hasattr(loaded, function):
            raise ConfigError(
                f"{library} is not a LiteRT delegate: it lacks {function}; name the library of "
                "the NPU's external delegate, such as libteflon.so or libvx_delegate.so"
            )

    # The given path is included, because it may be a link that gets another target.
    files = (_mapped_code() - mapped_before) | {library}
    return [Path(file) for file in sorted(files) if file.startswith("/")]


def _open(address: str) -> object:
    """Returns a new delegate. Raises DeviceUnavailable."""
    library, options = parse_delegate(address)
    try:
        library_files(library)
        return litert.runtime(_VENDORS_RUNTIME).module.load_delegate(library, options)
    except ConfigError as error:
        raise DeviceUnavailable(str(error), backend=DELEGATE) from None
    except ValueError as error:
        _refusals.append(error)
        reason = " ".join(str(error).splitlines()[1:]) or "it gives no reason"
        raise _does_not_open(address, reason) from None


def open_once(address: str) -> None:
    """Opens a delegate, and closes it."""
    _open(address)


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on *device* in this process."""
    model = artifact.model
    try:
        interpreter = litert.delegated_interpreter(model, _open(_addresses()[device]))
    except ModelInvalid as error:
        if not isinstance(error.__cause__, RuntimeError):  # a damaged file gives a ValueError
            raise
        message = f"{device} cannot build {model.path.name}: {litert.LiteRt.brief(error.__cause__)}"
        raise PrepareFailed(message, backend=DELEGATE, device=device) from None

    taken, total = interpreter.delegated_operators
    if not taken:
        raise ModelUnsupported(
            f"the delegate {device} took none of the graph of {model.path.name}, which would run "
            "on the CPU; most NPUs need a model that is fully quantised to 8 bits"
        )
    executed_on = f"{device} ({taken} of {total} operators)"
    session: Session = litert.delegated_session(
        interpreter, model, DELEGATE, device, executed_on, evidence(device)
    )
    return session
