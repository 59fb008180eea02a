"""Describes the tensors of a model file, and reads those of TensorFlow Lite without a runtime."""

from __future__ import annotations

import math
from pathlib import Path

import msgspec

from edgesdk.errors import ModelInvalid
from edgesdk.inference import Quantisation
from edgesdk.inference.flatbuffer import READ_ERRORS, Table

_TFLITE_TYPES = {0: "float32", 1: "float16", 2: "int32", 3: "uint8", 4: "int64", 9: "int8"}
_MAX_TENSORS = 64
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
    try:
        graph = Table.root(path.read_bytes()).item(_MODEL_SUBGRAPHS, 0)
        return Signature(_tensors(graph, _SUBGRAPH_INPUTS), _tensors(graph, _SUBGRAPH_OUTPUTS))
    except READ_ERRORS:
        raise ModelInvalid(f"{path} is an incomplete TensorFlow Lite file") from None


def _tensors(graph: Table, field: int) -> tuple[TensorShape, ...]:
    shapes = []
    for index in graph.numbers(field, "i", _MAX_TENSORS):
        tensor = graph.item(_SUBGRAPH_TENSORS, index)
        dimensions = tensor.numbers(_TENSOR_SHAPE, "i", _MAX_DIMENSIONS)
        shapes.append(
            TensorShape(
                tensor.text(_TENSOR_NAME),
                tuple(max(0, dimension) for dimension in dimensions),
                _TFLITE_TYPES.get(tensor.number(_TENSOR_TYPE, "b"), "other"),
                _quantisation(tensor),
            )
        )
    return tuple(shapes)


def _quantisation(tensor: Table) -> Quantisation | None:
    """Returns None unless the whole tensor has one scale."""
    parameters = tensor.table(_TENSOR_QUANTISATION)
    if parameters is None:
        return None

    scales = parameters.numbers(_QUANTISATION_SCALES, "f", most=2)
    if len(scales) != 1 or not 0 < scales[0] < math.inf:
        return None
    zero_points = parameters.numbers(_QUANTISATION_ZERO_POINTS, "q", most=1)
    return Quantisation(scales[0], zero_points[0] if zero_points else 0)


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
