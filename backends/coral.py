"""Runs ``*_edgetpu.tflite`` files on Coral's Edge TPU, with LiteRT and libedgetpu's delegate.

libedgetpu aborts its process on a USB error, holds the GIL during start-up, and allows one process
per device. Each device therefore has a worker process that hosts all of its models. Google's
``pycoral`` is used if installed but is not required; the PyPI package of that name is unrelated.
"""

from __future__ import annotations

import ctypes
import importlib
import re
from dataclasses import replace
from functools import cache
from typing import Any, Literal
from urllib.parse import parse_qsl

from edgesdk.backends import litert

from edgesdk.errors import DeviceUnavailable, ModelUnsupported, UsageError
from edgesdk.inference import Artifact, LoadOptions, Probe, Session
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.model_file import check_outputs
from edgesdk.inference.worker import WorkerBackend, evidence

LIBRARY = "libedgetpu.so.1"
OPERATOR = b"edgetpu-custom-op"
PERFORMANCE = ("low", "medium", "high", "max")
_BUSES: dict[int, Literal["pci", "usb"]] = {0: "pci", 1: "usb"}  # enum edgetpu_device_type


@cache
def backend() -> Coral:
    """Returns the one backend of this process."""
    return Coral()


class Coral(WorkerBackend):
    """Runs models on Edge TPUs, with one worker process per device. Thread-safe.

    Devices are ``usb:0``, ``pci:0``, ... Declaring ``coral:usb:0?performance=max`` sets the clock
    rate: low, medium, high or max (libedgetpu's default).
    """

    name = "coral"
    suffixes = (".tflite",)
    chip = "Edge TPU"
    install = "install libedgetpu1-std from Coral's Debian repository, or a build for your system"
    variant_from = (
        "run edgetpu_compiler on the model's int8 .tflite, and add the result as a variant for "
        "the backend coral"
    )

    def probe(self) -> Probe:
        found: Probe = litert.backend().probe()
        if not found.available:
            return replace(found, detail=f"LiteRT is needed: {found.detail}")
        return super().probe()

    def address(self, device: str) -> str:
        return f"{device}?{_options(device)}"


def _options(device: str) -> str:
    """Returns the query options declared for *device*."""
    said = dict(one.partition("?")[::2] for one in declared_devices(Coral.name))
    options = said.get(device, "")
    for key, value in parse_qsl(options):
        if key != "performance" or value not in PERFORMANCE:
            known = ", ".join(PERFORMANCE)
            raise UsageError(f"coral:{device}?{options}: expected performance={known}")
    return options


# The following functions run in a worker.


class _Listed(ctypes.Structure):
    _fields_ = (("type", ctypes.c_int), ("path", ctypes.c_char_p))


def _library() -> Any:
    try:
        return ctypes.CDLL(LIBRARY)
    except OSError as error:
        raise DeviceUnavailable(f"libedgetpu cannot be loaded: {error}", backend="coral") from None


def _library_version() -> str:
    """Returns libedgetpu's version string."""
    version = getattr(_library(), "edgetpu_version", None)
    if version is None:  # some builds export the delegate only
        return "unknown"
    version.restype = ctypes.c_char_p
    return str(version().decode("utf-8", "replace"))


def _runtime() -> tuple[litert.Runtime, Any]:
    """Returns the interpreter's package, and Google's pycoral if it is installed, else None.

    pycoral's libedgetpu and tflite-runtime are compatible; builds from other sources may not be.
    """
    try:
        pycoral = importlib.import_module("pycoral.utils.edgetpu")
    except Exception:  # it is missing, broken, or the unrelated package of that name
        pycoral = None
    used = litert.runtime("tflite-runtime" if pycoral else "")
    return used, pycoral if used.package == "tflite-runtime" else None


def versions() -> dict[str, str]:
    """Returns the versions of the interpreter, of libedgetpu, and of Google's pycoral where it is
    used.
    """
    used, pycoral = _runtime()
    library = re.sub(r"BuildLabel\(.*?\), ", "", _library_version())
    found = {used.package: used.version, "libedgetpu": library}
    if pycoral:
        found["pycoral"] = importlib.import_module("pycoral").__version__
    return found


def listed() -> list[tuple[str, str, str]]:
    """Returns name, kind and description of each Edge TPU that libedgetpu finds."""
    library = _library()
    library.edgetpu_list_devices.restype = ctypes.POINTER(_Listed)
    count = ctypes.c_size_t()
    found = library.edgetpu_list_devices(ctypes.byref(count))
    devices = []
    numbers = dict.fromkeys(_BUSES, 0)
    for one in found[: count.value] if found else ():
        name = f"{_BUSES[one.type]}:{numbers[one.type]}"
        numbers[one.type] += 1
        devices.append((name, "tpu", f"Edge TPU at {one.path.decode('utf-8', 'replace')}"))
    if found:
        library.edgetpu_free_devices(found)
    return devices


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on *device* in this process."""
    name, _, said = device.partition("?")
    given = {"device": name}
    given |= {key.capitalize(): value.capitalize() for key, value in parse_qsl(said)}
    used, pycoral = _runtime()
    try:
        if pycoral:
            delegate = pycoral.load_edgetpu_delegate(given)
        else:
            delegate = used.module.load_delegate(LIBRARY, given)
    except (ValueError, OSError):  # libedgetpu gives no reason
        raise DeviceUnavailable(
            f"the Edge TPU {name} does not open: another process is using it, this user lacks "
            "permission, or its port supplies too little power",
            backend="coral",
            device=name,
        ) from None
    model = artifact.model
    one = litert.Interpreter(model, 1, 1, (delegate,))
    check_outputs(model, [spec.name for spec in one.outputs])
    if OPERATOR not in model.path.read_bytes():
        raise ModelUnsupported(
            f"{model.path.name} is not compiled for the Edge TPU: {Coral.variant_from}"
        )
    session: Session = litert.LiteRtSession(
        [{1: one}],
        model,
        used.version,
        1,
        backend="coral",
        device=name,
        executed_on=f"EdgeTPU {name}",
        evidence=evidence(_library_version()),
    )
    return session
