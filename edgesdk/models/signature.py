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


class TensorShape(msgspec.Struct, frozen=True):
    """One input or output of a file. A dimension of 0 is dynamic."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    quantisation: Quantisation | None = None


class Signature(msgspec.Struct, frozen=True):
    """The tensors of a file. decoded: its runtime returns finished boxes."""

    inputs: tuple[TensorShape, ...]
    outputs: tuple[TensorShape, ...]
    decoded: bool = False


def tflite_signature(path: Path) -> Signature:
    """Reads the FlatBuffer directly, because no runtime opens an Edge TPU file without a Coral.

    The field numbers are those of Model, SubGraph, Tensor and QuantizationParameters in TensorFlow
    Lite's schema.fbs. Raises ModelInvalid and OSError.
    """
    data = path.read_bytes()

    def number(offset: int, code: str = "<i") -> int:
        return int(struct.unpack_from(code, data, offset)[0])

    def field(table: int, index: int) -> int:
        vtable = table - number(table)
        slot = 4 + 2 * index
        offset = number(vtable + slot, "<H") if slot < number(vtable, "<H") else 0
        return offset and table + offset

    def vector(table: int, index: int, width: int = 4) -> range:
        if not (offset := field(table, index)):
            return range(0)
        offset += number(offset)
        return range(offset + 4, offset + 4 + width * number(offset, "<I"), width)

    def quantisation(tensor: int) -> Quantisation | None:
        if not (offset := field(tensor, 4)):
            return None
        scales, zero_points = (
            vector(offset + number(offset), 2),
            vector(offset + number(offset), 3, 8),
        )
        scale = struct.unpack_from("<f", data, scales[0])[0] if len(scales) == 1 else 0.0
        if not 0 < scale < math.inf:
            return None
        return Quantisation(scale, number(zero_points[0], "<q") if zero_points else 0)

    def tensors(graph: int, index: int) -> tuple[TensorShape, ...]:
        shapes = []
        for entry in vector(graph, index)[:_MAX_TENSORS]:
            offset = vector(graph, 0)[number(entry)]
            table = offset + number(offset)
            kind, name = field(table, 1), vector(table, 3, 1)[:256]
            shapes.append(
                TensorShape(
                    data[name.start : name.stop].decode(errors="replace"),
                    tuple(max(0, number(side)) for side in vector(table, 0)[:8]),
                    _TFLITE_TYPES.get(kind and number(kind, "b"), "other"),
                    quantisation(table),
                )
            )
        return tuple(shapes)

    try:
        first = vector(number(0), 2)[0]
        graph = first + number(first)
        return Signature(tensors(graph, 1), tensors(graph, 2))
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
