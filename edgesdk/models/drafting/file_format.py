"""Identifies a model file by its content, and reads the shapes of its tensors."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from edgesdk.errors import EdgeError, ModelInvalid
from edgesdk.inference import ModelFile, TensorSpec
from edgesdk.models.bare_file import open_model_file
from edgesdk.models.signature import Signature, TensorShape, tflite_signature

EDGE_TPU = "_edgetpu.tflite"
BACKENDS = {
    ".onnx": ("onnxruntime", "openvino"),
    ".tflite": ("litert", "openvino"),
    EDGE_TPU: ("coral",),
    ".xml": ("openvino",),
    ".hef": ("hailo",),
    ".rknn": ("rknn",),
}
"""The backends of each format, by the usual ending of its file names."""

_ONNX_FIELDS = b"\x08\x12"  # a ModelProto begins with ir_version, or else with producer_name
_RKNN_SIDES = (320, 416, 640)


def format_of(data: bytes) -> str:
    """Returns the key in :data:`BACKENDS` for the content of a file; empty if it is none."""
    if data[4:8] == b"TFL3":
        return EDGE_TPU if b"edgetpu-custom-op" in data else ".tflite"
    if data.startswith(b"\x01HEF"):
        return ".hef"
    if data.startswith(b"RKNN"):
        return ".rknn"
    if data[:256].lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<") and b"<net" in data[:1024]:
        return ".xml"
    return ".onnx" if data and data[0] in _ONNX_FIELDS else ""


def read_signature(path: Path) -> Signature | None:
    """Returns the tensors of the model at *path*; None if only a runtime or an accelerator that
    this machine lacks could tell. May load the model. Raises ModelInvalid if it is damaged.
    """
    if path.suffix == ".tflite":
        return tflite_signature(path)
    if path.suffix == ".rknn":  # Rockchip's runtime reveals the input size only by accepting it
        for side in _RKNN_SIDES:
            with suppress(EdgeError):
                return _loaded_signature(ModelFile.of(path, inputs={"": (1, side, side, 3)}))
        return None
    try:
        return _loaded_signature(ModelFile.of(path))
    except ModelInvalid:
        if path.suffix == ".hef":  # also raised for a missing runtime, or another chip's file
            return None
        raise
    except EdgeError:
        return None  # such as an unsupported operator, which a peer may support


def _loaded_signature(file: ModelFile) -> Signature:
    def shape_of(tensor: TensorSpec) -> TensorShape:
        return TensorShape(tensor.name, tuple(n or 0 for n in tensor.shape), tensor.dtype)

    session, _ = open_model_file(file)
    try:
        spec = session.describe()
    finally:
        session.unload()
    return Signature(
        tuple(map(shape_of, spec.inputs)), tuple(map(shape_of, spec.outputs)), spec.decoded
    )
