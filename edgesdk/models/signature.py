"""Describes the tensors of a model file, and reads those of TensorFlow Lite without a runtime."""

from __future__ import annotations

import math
import struct
from pathlib import Path

import msgspec

from edgesdk.errors import ModelInvalid
from edgesdk.inference import Quantisation

_TFLITE_TYPES = {0: "float32", 1: "float16", 2: "int32", 3: "uint8", 4: "int64", 9: "int8"}
_MAX_TENSORS = 64
_MAX_NAME_BYTES = 256
_MAX_DIMENSIONS = 8

# Field numbers in TensorFlow Lite's schema.fbs.
_MODEL_SUBGRAPHS = 2
_SUBGRAPH_TENSORS = 0
_SUBGRAPH_INPUTS = 1
_SUBGRAPH_OUTPUTS = 2
_TENSOR_SHAPE = 0
_TENSOR_TYPE = 1
_TENSOR_NAME = 3
_TENSOR_QUANTISATION = 4
_QUANTISATION_SCALES = 2
_QUANTISATION_ZERO_POINTS = 3


class TensorShape(msgspec.Struct, frozen=True):
    """One input or output of a file. A dimension of 0 is dynamic."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    quantisation: Quantisation | None = None


class Signature(msgspec.Struct, frozen=True):
    """Lists the tensors of a file. If *decoded*, its runtime returns finished boxes."""

    inputs: tuple[TensorShape, ...]
    outputs: tuple[TensorShape, ...]
    decoded: bool = False


def tflite_signature(path: Path) -> Signature:
    """Reads the FlatBuffer directly, because no runtime opens an Edge TPU file without a Coral.

    Raises ModelInvalid and OSError.
    """
    data = path.read_bytes()

    def number(offset: int, code: str = "<i") -> int:
        return int(struct.unpack_from(code, data, offset)[0])

    def follow(offset: int) -> int:
        """Returns the offset that the reference at *offset* points to."""
        return offset + number(offset)

    def field(table: int, index: int) -> int:
        """Returns the offset of a table's field; 0 if it is absent."""
        vtable = table - number(table)
        slot = 4 + 2 * index
        offset = number(vtable + slot, "<H") if slot < number(vtable, "<H") else 0
        return table + offset if offset else 0

    def vector(table: int, index: int, width: int = 4) -> range:
        """Returns the offsets of a vector field's elements, which have *width* bytes each."""
        if not (offset := field(table, index)):
            return range(0)
        offset = follow(offset)
        return range(offset + 4, offset + 4 + width * number(offset, "<I"), width)

    def quantisation(tensor: int) -> Quantisation | None:
        if not (offset := field(tensor, _TENSOR_QUANTISATION)):
            return None
        scales = vector(follow(offset), _QUANTISATION_SCALES)
        zero_points = vector(follow(offset), _QUANTISATION_ZERO_POINTS, width=8)
        scale = struct.unpack_from("<f", data, scales[0])[0] if len(scales) == 1 else 0.0
        if not 0 < scale < math.inf:
            return None
        return Quantisation(scale, number(zero_points[0], "<q") if zero_points else 0)

    def tensors(graph: int, index: int) -> tuple[TensorShape, ...]:
        shapes = []
        for entry in vector(graph, index)[:_MAX_TENSORS]:
            tensor = follow(vector(graph, _SUBGRAPH_TENSORS)[number(entry)])
            type_offset = field(tensor, _TENSOR_TYPE)
            name = vector(tensor, _TENSOR_NAME, width=1)[:_MAX_NAME_BYTES]
            dimensions = vector(tensor, _TENSOR_SHAPE)[:_MAX_DIMENSIONS]
            shapes.append(
                TensorShape(
                    data[name.start : name.stop].decode(errors="replace"),
                    tuple(max(0, number(dimension)) for dimension in dimensions),
                    _TFLITE_TYPES.get(number(type_offset, "b") if type_offset else 0, "other"),
                    quantisation(tensor),
                )
            )
        return tuple(shapes)

    try:
        graph = follow(vector(follow(0), _MODEL_SUBGRAPHS)[0])
        return Signature(tensors(graph, _SUBGRAPH_INPUTS), tensors(graph, _SUBGRAPH_OUTPUTS))
    except (struct.error, IndexError):
        raise ModelInvalid(f"{path} is an incomplete TensorFlow Lite file") from None


def input_quantisation(path: Path) -> Quantisation | None:
    """Returns the quantisation of a TensorFlow Lite file's image input, which only LiteRT reports.
    None for other files."""
    if path.suffix != ".tflite":
        return None
    try:
        inputs = tflite_signature(path).inputs
    except (ModelInvalid, OSError):
        return None
    return next((tensor.quantisation for tensor in inputs if len(tensor.shape) >= 3), None)
