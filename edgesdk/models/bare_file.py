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
    """The model in the first backend that loads it, and the names of all that read such files."""
    with file.path.open("rb") as f:
        if f.read(8) == b"version ":
            raise ModelInvalid(f"{file.path} is a Git LFS pointer; run: git lfs pull")
    capable: list[Backend] = []
    unavailable, broken, unfit = [], [], []
    for entry in discover():
        probe = entry.probe()
        if entry.backend is None or not probe.available:
            unavailable.append(f"{entry.name} ({probe.detail})")
            is_installed = probe.reason != "package"
            if is_installed and file.path.suffix.lower() in getattr(entry.backend, "suffixes", ()):
                broken.append(f"{entry.name}: {probe.detail}")
        elif getattr(entry.backend, "runs_variants_of", ()):
            continue  # it runs what another backend reads
        elif support := entry.backend.supports(file, device := first_device(entry.backend)):
            capable.append(entry.backend)
        elif device and file.path.suffix.lower() in getattr(entry.backend, "suffixes", ()):
            unfit.append(support.reason)
    if unfit and not capable:
        raise ModelInvalid("; ".join(unfit))
    if not capable:
        check_not_pytorch(file.path)
        name = file.path.name
        text = (
            f"{file.path}: neither a card (.toml, .json) nor a model that an installed backend "
            "can read"
        )
        if file.path.suffix.lower() in (".hef", ".rknn"):
            text += f"; not available: {', '.join(unavailable)}"
        else:
            text += " (.onnx, .xml, .tflite, .pb); most frameworks can export ONNX"
        if file.path.suffix.lower() in (".onnx", ".tflite", ".xml", ".pb"):
            problems = [f"no installed backend reads {name}", *broken, "see: edgesdk doctor"]
            raise BackendUnavailable("; ".join(problems), reason="package")
        raise ModelInvalid(text)
    errors: list[EdgeError] = []
    for backend in capable:
        try:
            session = open_session(backend, file)
        except EdgeError as error:
            errors.append(error)
            continue
        names = [b.name for b in capable[len(errors) :] if not b.caps.exclusive_device]
        own = backend.caps.exclusive_device  # compiled for its accelerator
        if own or any(tensor.role for tensor in session.describe().outputs):
            names = [backend.name]  # an operator of TFLite's own, which others do not translate
        return session, names
    if file.path.name.endswith(EDGE_TPU_SUFFIX) and "coral" not in [b.name for b in capable]:
        raise BackendUnavailable(
            f"{file.path.name} is compiled for an Edge TPU, and none is available; see: edgesdk "
            "doctor",
            reason="library",
        )
    raise errors[0]
