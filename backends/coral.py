"""Runs ``*_edgetpu.tflite`` files on Coral's Edge TPU, with LiteRT and libedgetpu's delegate.

libedgetpu aborts its process on a USB error, holds the GIL during start-up, and allows one process
per device. Each device therefore has a worker process that hosts all of its models. Google's
``pycoral`` is used if installed but is not required; the PyPI package of that name is unrelated.

libedgetpu passes TensorFlow Lite's structs by value, so it works only with an interpreter that has
the same layouts as the release that it was built for. With another one, the process crashes or
the operator is not resolved. The layouts have not changed from TensorFlow 2.17 to LiteRT 2.4
(``tflite/core/c/common.h``), so a recent libedgetpu needs no interpreter of its own.
"""

from __future__ import annotations

import base64
import ctypes
import importlib
import re
import subprocess
import zlib
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Literal
from urllib.parse import parse_qsl

from edgesdk.backends import litert

from edgesdk.errors import DeviceUnavailable, EdgeError, ModelUnsupported, UsageError
from edgesdk.inference import Artifact, LoadOptions, Probe, Session
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.runtimes.imports import import_runtime
from edgesdk.inference.worker import WorkerBackend, evidence
from edgesdk.inference.worker_process import amended

LIBRARY = "libedgetpu.so.1"
OPERATOR = b"edgetpu-custom-op"
PERFORMANCE = ("low", "medium", "high", "max")
_BUSES: dict[int, Literal["pci", "usb"]] = {0: "pci", 1: "usb"}  # enum edgetpu_device_type
# Keys in the result of versions().
_BUILT_FOR = "libedgetpu's TensorFlow"
_UNUSABLE_RUNTIME = "unusable tflite-runtime"
# The TensorFlow release that Google's last libedgetpu, 16.0, is built for.
_GOOGLE_BUILD_RELEASE = "2.5"
_LITERT = "ai-edge-litert"
_LITERT_LAYOUT = (2, 17)  # the first TensorFlow release that is known to have LiteRT's layouts
# The symptoms of a mismatch. They depend on what lies in memory beyond libedgetpu's structs.
_MISMATCH = re.compile(
    r"SIGSEGV|SIGBUS|SIGILL|unresolved custom op\. Did you miss|lacks (edgetpu-custom-op|EdgeTpu)"
    r"|Unsupported data type in custom op handler"
)
_INSTALL_ADVICE = (
    "install libedgetpu1-std 16.0tf2.19.1-1 from github.com/feranick/libedgetpu/releases, and "
    "ai-edge-litert (the litert extra); see Coral in docs/operation/accelerators.md"
)
# edgesdk.testing.models.tflite_custom_operator("edgetpu-custom-op"), compressed.
_EMPTY_OPERATOR = zlib.decompress(
    base64.b64decode(
        "eNrjYGBgCHHzMd71//9/ESBbAYgNgJiBkYGBGUIxcAAxCxgyMPADcWpKempxSrZeSWpxSWZeOlgNSC8DAx+DBJAl"
        "wMAD1MMC5EHEZYDYA4h9gDgAbBYDQ25iZh7UGqB6EOAC6mIA6+OC2skDlYdhBix8JiA2gZr5AOgHZH2VUHlGqDwP"
        "2F0MYB4Pmh0VaGph7uIBkvzQEOCBhg/EDAYFQWhYlBSU6iaXFpfk5+rmFwDFANVHG+A="
    )
)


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
    install = _INSTALL_ADVICE
    variant_from = (
        "run edgetpu_compiler on the model's int8 .tflite, and add the result as a variant for "
        "the backend coral"
    )

    _versions: Mapping[str, str] = {}  # of the last probe; the interpreter's package is first

    def probe(self) -> Probe:
        probe: Probe = litert.backend().probe()
        if not probe.available:
            detail = f"LiteRT is needed: {probe.detail}"
            return replace(probe, detail=detail, next_step=_INSTALL_ADVICE)

        probe = super().probe()
        self._versions = probe.versions
        if _UNUSABLE_RUNTIME in probe.versions:
            probe = replace(probe, warning="tflite-runtime fails here; it needs 'numpy<2'")

        built_for = probe.versions.get(_BUILT_FOR)
        if not built_for or _matches(built_for, _interpreter_package(probe), probe.version):
            return probe
        if built_for != _GOOGLE_BUILD_RELEASE:  # neighbouring releases often have the same layouts
            warning = f"{self._describe_versions()} may not match: {_INSTALL_ADVICE}"
            return replace(probe, warning=warning)
        detail = f"version mismatch: {self._describe_versions()} crash together"
        return replace(
            probe, available=False, reason="abi", detail=detail, next_step=_INSTALL_ADVICE
        )

    def check_runtime(self, device: str) -> None:
        """Raises a BackendError, naming the versions, if libedgetpu and the interpreter do not
        match, and DeviceUnavailable if *device* does not open. Needs no compiled model.
        """
        self.ask("delegate_empty_operator", self.address(device))

    def doubt_about(self, device: str) -> str:
        """Returns why *device*, which does not open, may not work even once its present user
        releases it; empty if there is no such sign."""
        if self.ask("is_claimed", device) is False:
            return "no process is using it"

        probe = self.probe()
        built_for = probe.versions.get(_BUILT_FOR, "")
        if _matches(built_for, _interpreter_package(probe), probe.version):
            return ""
        return (
            f"its versions are not known to match: stop its user for a test, or {_INSTALL_ADVICE}"
        )

    def explain(self, error: EdgeError, output: str) -> EdgeError:
        if self._versions and _MISMATCH.search(str(error)):
            cause = f"probably a version mismatch: {self._describe_versions()} do not match"
            return amended(error, f"{cause}; {_INSTALL_ADVICE}")
        return super().explain(error, output)

    def _describe_versions(self) -> str:
        package, version = next(iter(self._versions.items()))
        built_for = self._versions.get(_BUILT_FOR)
        library = f"built for TensorFlow {built_for}" if built_for else self._versions["libedgetpu"]
        return f"libedgetpu ({library}) and {package} {version}"

    def address(self, device: str) -> str:
        return f"{device}?{_options(device)}"


def _interpreter_package(probe: Probe) -> str:
    return next(iter(probe.versions), "")


def _matches(built_for: str, package: str, version: str) -> bool:
    """Returns whether a libedgetpu for the TensorFlow release *built_for* is known to work with
    *version* of the interpreter *package*."""
    release = _release(built_for)
    if not release or not _release(version):
        return False
    if package == _LITERT:  # its version numbers are unrelated to TensorFlow's
        return release >= _LITERT_LAYOUT
    return release == _release(version)


def _release(version: str) -> tuple[int, ...]:
    """Returns the major and minor number; nothing if *version* is unknown."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def _options(device: str) -> str:
    """Returns the query options declared for *device*."""
    options = ""
    for declaration in declared_devices(Coral.name):
        name, _, query = declaration.partition("?")
        if name == device:
            options = query

    for key, value in parse_qsl(options):
        if key != "performance" or value not in PERFORMANCE:
            valid_levels = ", ".join(PERFORMANCE)
            raise UsageError(f"coral:{device}?{options}: expected performance={valid_levels}")
    return options


# The following functions run in a worker.


class _DeviceRecord(ctypes.Structure):
    """Mirrors an entry of the list that ``edgetpu_list_devices`` returns."""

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


@cache
def _built_for() -> str:
    """Returns the TensorFlow release that the loaded libedgetpu is built for; empty if unknown.

    Only its Debian package records that: Google's is version 16.0, and the rebuilt ones have
    versions such as 16.0tf2.17.1-1.
    """
    _library()  # loads it, so that it appears in this process's memory map
    library_path = re.search(r"/.*/libedgetpu\.so.*", Path("/proc/self/maps").read_text())
    package = _dpkg("--search", library_path[0]).partition(": ")[0] if library_path else ""
    version = _dpkg("--show", "--showformat=${Version}", package) if package else ""

    if tensorflow_release := re.search(r"tf(\d+(?:\.\d+)+)", version, re.I):
        return tensorflow_release[1]
    return _GOOGLE_BUILD_RELEASE if version == "16.0" else ""


def _dpkg(*arguments: str) -> str:
    """Returns the output of ``dpkg-query``; empty if it cannot be run."""
    command = ["dpkg-query", *arguments]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=5)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return result.stdout.strip()


def _preferred_package() -> str:
    """Returns an installed interpreter that matches libedgetpu, preferably of the same release.

    If none is known to match, it is tflite-runtime: older builds were published together with one.
    """
    for package in ("tflite-runtime", "tensorflow", _LITERT):
        if _matches(_built_for(), package, litert.version_of(package)):
            return package
    return "tflite-runtime"


def _runtime() -> tuple[litert.Runtime, Any]:
    """Returns the interpreter's package, and Google's pycoral if it is installed and that package
    is tflite-runtime, else None."""
    try:
        pycoral = import_runtime("pycoral.utils.edgetpu")
    except Exception:  # it is missing, broken, or the unrelated package of that name
        pycoral = None
    runtime = litert.runtime(_preferred_package())
    if runtime.package != "tflite-runtime":
        pycoral = None
    return runtime, pycoral


def versions() -> dict[str, str]:
    """Returns the versions of the interpreter, of libedgetpu, and of Google's pycoral where it is
    used.
    """
    runtime, pycoral = _runtime()
    library_version = re.sub(r"BuildLabel\(.*?\), ", "", _library_version())
    by_package = {runtime.package: runtime.version, "libedgetpu": library_version}

    tflite_version = litert.version_of("tflite-runtime")
    is_fallback = runtime.package == _LITERT and _preferred_package() != _LITERT
    if is_fallback and tflite_version != "unknown":
        by_package[_UNUSABLE_RUNTIME] = tflite_version
    if _built_for():
        by_package[_BUILT_FOR] = _built_for()
    if pycoral:
        by_package["pycoral"] = importlib.import_module("pycoral").__version__
    return by_package


def listed() -> list[tuple[str, str, str]]:
    """Returns name, kind and description of each Edge TPU that libedgetpu finds."""
    return [(name, "tpu", f"Edge TPU at {path}") for name, path in _paths().items()]


def _paths() -> dict[str, str]:
    """Returns the path of each Edge TPU by name: in sysfs for USB, and in /dev for PCIe."""
    library = _library()
    library.edgetpu_list_devices.restype = ctypes.POINTER(_DeviceRecord)
    count = ctypes.c_size_t()
    device_list = library.edgetpu_list_devices(ctypes.byref(count))
    if not device_list:
        return {}

    paths = {}
    count_by_bus = dict.fromkeys(_BUSES, 0)
    for entry in device_list[: count.value]:
        name = f"{_BUSES[entry.type]}:{count_by_bus[entry.type]}"
        count_by_bus[entry.type] += 1
        paths[name] = entry.path.decode("utf-8", "replace")
    library.edgetpu_free_devices(device_list)
    return paths


def is_claimed(name: str) -> bool | None:
    """Returns whether a process has claimed the Edge TPU *name*; None unless sysfs shows it."""
    path = _paths().get(name, "")
    if not (name.startswith("usb") and path and Path(path).exists()):
        return None
    return Path(f"{path}:1.0/driver").exists()


_opened_devices: set[str] = set()  # by this process


def _delegate(device: str) -> Any:
    """Opens *device*, which may have options after a ``?``. Raises DeviceUnavailable."""
    name, _, query = device.partition("?")
    delegate_options = {"device": name}
    delegate_options |= {key.capitalize(): value.capitalize() for key, value in parse_qsl(query)}
    runtime, pycoral = _runtime()

    # libedgetpu resets a USB device before it claims it (PrepareUsbDevice in usb_driver.cc), which
    # would break the program that uses it, such as Frigate.
    if name not in _opened_devices and is_claimed(name):
        message = f"the Edge TPU {name} is in use by another process"
        raise DeviceUnavailable(message, backend="coral", device=name)

    try:
        if pycoral:
            delegate = pycoral.load_edgetpu_delegate(delegate_options)
        else:
            delegate = runtime.module.load_delegate(LIBRARY, delegate_options)
    except (ValueError, OSError):  # libedgetpu gives no reason
        raise DeviceUnavailable(
            f"the Edge TPU {name} does not open: another process is using it, this user lacks "
            "permission, or its port supplies too little power",
            backend="coral",
            device=name,
        ) from None
    _opened_devices.add(name)
    return delegate


def delegate_empty_operator(device: str) -> None:
    """Hands libedgetpu an Edge TPU operator without a program.

    A matching library takes over the operator and then rejects it ("Missing raw model data",
    tflite/custom_op_user_data_direct.cc). A mismatched one fails while it takes over.
    """
    delegates = [_delegate(device)]
    try:
        runtime, _ = _runtime()
        interpreter = runtime.module.Interpreter(
            model_content=_EMPTY_OPERATOR, experimental_delegates=delegates
        )
        interpreter.allocate_tensors()
        interpreter.invoke()
    except (RuntimeError, ValueError) as error:
        if _MISMATCH.search(str(error)):
            raise litert.LiteRt.failure(error, device) from None


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on *device* in this process."""
    name = device.partition("?")[0]
    model = artifact.model
    interpreter = litert.delegated_interpreter(model, _delegate(device))
    if OPERATOR not in model.path.read_bytes():
        raise ModelUnsupported(
            f"{model.path.name} is not compiled for the Edge TPU: {Coral.variant_from}"
        )

    session: Session = litert.delegated_session(
        interpreter, model, "coral", name, f"EdgeTPU {name}", evidence(_library_version())
    )
    return session
