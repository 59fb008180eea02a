"""Changes the input sizes that an ONNX file declares. The field numbers are from ``onnx.proto``."""

from __future__ import annotations

import io
from collections.abc import Sequence

from edgesdk.inference.model_file import ModelFile, card_shapes
from edgesdk.inference.protobuf import encode_field, read_fields

_GRAPH = 7  # of ModelProto
# Of GraphProto
_INITIALIZER = 5
_INPUT = 11
_OUTPUT = 12
_VALUE_INFO = 13
_INITIALIZER_NAME = 8  # of TensorProto
# Of ValueInfoProto
_NAME = 1
_TYPE = 2
_TENSOR_TYPE = 1  # of TypeProto
_SHAPE = 2  # of TypeProto.Tensor
_DIMENSION = 1  # of TensorShapeProto
_SIZE = 1  # of TensorShapeProto.Dimension

_Message = list[tuple[int, int | bytes]]


def with_card_shapes(model: ModelFile) -> bytes:
    """Returns the file of *model* with the input shapes of its card, except for their axis 0.

    The shapes of all other tensors are removed, so that a runtime infers them again. Sizes within
    the operators stay, so the result may be a model that fails or is wrong. Raises OSError,
    CardError, and ValueError if it is no ONNX file.
    """
    document = _parse(model.path.read_bytes())
    graph = _parse(_first(document, _GRAPH))

    # Old files list their weights among the inputs.
    weights = {_first(_parse(tensor), _INITIALIZER_NAME) for tensor in _all(graph, _INITIALIZER)}
    listed_names = [_first(_parse(info), _NAME) for info in _all(graph, _INPUT)]
    names = [name for name in listed_names if name not in weights]
    shapes = dict(zip(names, card_shapes(model, [[name.decode()] for name in names]), strict=True))

    inputs = []
    for name, info in zip(listed_names, _all(graph, _INPUT), strict=True):
        shape = shapes.get(name)
        inputs.append(info if shape is None else _with_shape(info, shape))
    outputs = [_with_shape(info, None) for info in _all(graph, _OUTPUT)]

    graph = _replaced(graph, _VALUE_INFO, [])
    graph = _replaced(graph, _INPUT, inputs)
    graph = _replaced(graph, _OUTPUT, outputs)
    return _encode(_replaced(document, _GRAPH, [_encode(graph)]))


def _with_shape(value_info: bytes, shape: Sequence[int] | None) -> bytes:
    """Returns the description of a tensor with another *shape*, or with none."""
    info = _parse(value_info)
    tensor_type = _parse(_first(_parse(_first(info, _TYPE)), _TENSOR_TYPE))

    new_shapes = []
    if shape is not None:
        dimensions = [encode_field(_SIZE, size) for size in shape]
        for old_shape in _all(tensor_type, _SHAPE):  # a dynamic batch size stays
            dimensions[:1] = _all(_parse(old_shape), _DIMENSION)[:1]
        new_shapes.append(_encode([(_DIMENSION, dimension) for dimension in dimensions]))

    new_type = encode_field(_TENSOR_TYPE, _encode(_replaced(tensor_type, _SHAPE, new_shapes)))
    return _encode(_replaced(info, _TYPE, [new_type]))


def _parse(data: bytes) -> _Message:
    message: _Message = []
    for number, value in read_fields(io.BytesIO(data), range(len(data))):
        message.append(
            (number, value if isinstance(value, int) else data[value.start : value.stop])
        )
    return message


def _encode(message: _Message) -> bytes:
    """Only for messages without fields of a fixed width, such as floats."""
    return b"".join(encode_field(number, value) for number, value in message)


def _all(message: _Message, number: int) -> list[bytes]:
    return [value for field, value in message if field == number and isinstance(value, bytes)]


def _first(message: _Message, number: int) -> bytes:
    return next(iter(_all(message, number)), b"")


def _replaced(message: _Message, number: int, values: Sequence[bytes]) -> _Message:
    kept = [(field, value) for field, value in message if field != number]
    return [*kept, *((number, value) for value in values)]
