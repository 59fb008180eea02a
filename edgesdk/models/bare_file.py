"""Opens a model file that has no card, in the first backend that loads it."""

from __future__ import annotations

import shlex
from pathlib import Path

from edgesdk.errors import BackendUnavailable, EdgeError, ModelInvalid
from edgesdk.inference import Backend, ModelFile, Session, discover, open_session
from edgesdk.inference.backend import first_device
from edgesdk.support.model_references import PYTORCH_SUFFIXES

EDGE_TPU_SUFFIX = "_edgetpu.tflite"  # edgetpu_compiler's replacement for ".tflite"


def check_not_pytorch(path: Path) -> None:
    """Raises ModelInvalid, with the command that exports it, if *path* is a PyTorch checkpoint."""
    if path.suffix.lower() in PYTORCH_SUFFIXES:
        raise ModelInvalid(
            f"{path} is a PyTorch checkpoint, which edgesdk does not load; export it to ONNX and "
            f"use {path.with_suffix('.onnx')}. For an Ultralytics model, run: yolo export "
            f"model={shlex.quote(str(path))} format=onnx"
        )


def open_model_file(file: ModelFile) -> tuple[Session, list[str]]:
    """Returns a session in the first backend that loads *file*, and the names of the backends that
    a card should list for it. Raises ModelInvalid and BackendUnavailable."""
    with file.path.open("rb") as f:
        if f.read(8) == b"version ":
            raise ModelInvalid(f"{file.path} is a Git LFS pointer; run: git lfs pull")

    capable = _capable_backends(file)
    errors: list[EdgeError] = []
    for backend in capable:
        try:
            session = open_session(backend, file)
        except EdgeError as error:
            errors.append(error)
            continue
        names = [b.name for b in capable[len(errors) :] if not b.caps.exclusive_device]
        is_compiled_for_device = backend.caps.exclusive_device
        # An output with a role comes from a TFLite operator that other runtimes do not translate.
        if is_compiled_for_device or any(tensor.role for tensor in session.describe().outputs):
            names = [backend.name]
        return session, names

    if file.path.name.endswith(EDGE_TPU_SUFFIX) and "coral" not in [b.name for b in capable]:
        raise BackendUnavailable(
            f"{file.path.name} is compiled for an Edge TPU, and none is available; see: edgesdk "
            "doctor",
            reason="library",
        )
    raise errors[0]


def _capable_backends(file: ModelFile) -> list[Backend]:
    """Returns the available backends that support *file*. Raises if there is none."""
    suffix = file.path.suffix.lower()
    capable: list[Backend] = []
    unavailable = []
    broken = []  # installed, and meant for this suffix, but unavailable
    rejections = []
    for entry in discover():
        probe = entry.probe()
        if entry.backend is None or not probe.available:
            unavailable.append(f"{entry.name} ({probe.detail})")
            is_installed = probe.reason != "package"
            if is_installed and suffix in getattr(entry.backend, "suffixes", ()):
                broken.append(f"{entry.name}: {probe.detail}")
            continue
        if getattr(entry.backend, "runs_variants_of", ()):
            continue  # it runs what another backend reads
        device = first_device(entry.backend)
        support = entry.backend.supports(file, device)
        if support:
            capable.append(entry.backend)
        elif device and suffix in getattr(entry.backend, "suffixes", ()):
            rejections.append(support.reason)

    if capable:
        return capable
    if rejections:
        raise ModelInvalid("; ".join(rejections))
    check_not_pytorch(file.path)
    raise _no_backend_error(file.path, unavailable, broken)


def _no_backend_error(path: Path, unavailable: list[str], broken: list[str]) -> EdgeError:
    suffix = path.suffix.lower()
    if suffix in (".onnx", ".tflite", ".xml", ".pb"):
        problems = [f"no installed backend reads {path.name}", *broken, "see: edgesdk doctor"]
        return BackendUnavailable("; ".join(problems), reason="package")

    text = f"{path}: neither a card (.toml, .json) nor a model that an installed backend can read"
    if suffix in (".hef", ".rknn"):
        text += f"; not available: {', '.join(unavailable)}"
    elif path.name == "keras_model.h5":
        text += "; in Teachable Machine, export the model as TensorFlow Lite"
    else:
        text += " (.onnx, .xml, .tflite, .pb); most frameworks can export ONNX"
    return ModelInvalid(text)
