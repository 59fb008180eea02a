"""Serialises values, geometries and decoding options for transfer between nodes.

Floats are bit-exact. Sizes in received data are checked before allocation, and invalid data raises
WireError. Unknown trailing fields are ignored, so that newer nodes can add fields. Unpacked arrays
belong to the caller and are writable, like a model's outputs.

Plain data (the output of custom operators) is a msgpack tree of None, bool, int, float, str and
bytes in lists, tuples and dicts. Lists carry a tag to preserve types: ``["l", ...]`` is a list,
``["t", ...]`` a tuple, ``["d", key, value, ...]`` a dict whose keys are not all str, ``["o", i]``
the i-th of the objects sent beside the tree (arrays, detections), and ``["s", i]`` the numpy scalar
in that object. The tree's size is limited, because a one-byte element on the wire takes about fifty
bytes in memory.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence, Sized
from itertools import chain
from typing import Annotated, Any, Literal, cast, get_args

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import WireError
from edgesdk.models.preprocess import Geometry
from edgesdk.values import Classification, Detections, Embedding, Measurement, RawOutputs, plain

Value = Detections | Classification | Embedding | RawOutputs | Measurement
"""The value types of models. Custom operators may also return arrays and plain data
(:func:`travels`).
"""
Options = tuple[tuple[str, Any], ...]

MAX_VALUES_BYTES = 8 << 20  # per response
MAX_IMAGES = 32  # the scheduler's maximum batch size
_MAX_ROWS = 1 << 16
_MAX_DIMENSIONS = 8
_MAX_SIDE = 1 << 20
_MAX_OBJECTS = 256

MAX_TREE_BYTES = 256 << 10
_MAX_DEPTH = 32
_LEAVES = (type(None), bool, float, str, bytes)
_KEYS = (str, int, bool, float, type(None))

_Name = Annotated[str, msgspec.Meta(max_length=1024)]
_Dtype = Literal["<f2", "<f4", "<f8", "|b1", "|u1", "|i1", "<u2", "<i2", "<u4", "<i4", "<u8", "<i8"]
_DTYPES = frozenset(get_args(_Dtype))


class _Detections(msgspec.Struct, frozen=True, array_like=True, tag="d"):
    boxes: bytes
    scores: bytes
    label_ids: bytes
    names: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=_MAX_ROWS)]
    name_of: bytes  # u16 index into names, one per row
    track_ids: bytes | None
    attributes: dict[_Name, tuple[Any, ...]]
    keypoints: _Array | None = None


class _Classification(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    label_ids: tuple[int, ...]
    labels: tuple[_Name, ...]
    scores: tuple[float, ...]
    heads: dict[_Name, _Classification] = {}


class _Embedding(msgspec.Struct, frozen=True, array_like=True, tag="e"):
    vector: bytes


class _Array(msgspec.Struct, frozen=True, array_like=True):
    dtype: _Dtype
    shape: tuple[Annotated[int, msgspec.Meta(ge=0, le=1 << 31)], ...]
    data: bytes


class _Raw(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    arrays: dict[_Name, _Array]
    geometry: Annotated[bytes, msgspec.Meta(max_length=64)] = b""


class _Measurement(msgspec.Struct, frozen=True, array_like=True, tag="m"):
    kind: _Name
    fields: dict[str, Any]


_BuiltInValue = _Detections | _Classification | _Embedding | _Raw | _Measurement


class _ArrayValue(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    array: _Array


class _PlainValue(msgspec.Struct, frozen=True, array_like=True, tag="p"):
    tree: Annotated[bytes, msgspec.Meta(max_length=MAX_TREE_BYTES)]
    objects: Annotated[
        tuple[_BuiltInValue | _ArrayValue, ...], msgspec.Meta(max_length=_MAX_OBJECTS)
    ] = ()


_Packed = _BuiltInValue | _ArrayValue | _PlainValue
_Values = Annotated[tuple[_Packed, ...], msgspec.Meta(max_length=MAX_IMAGES)]

_encoder = msgspec.msgpack.Encoder()
_values_decoder: msgspec.msgpack.Decoder[tuple[_Packed, ...]] = msgspec.msgpack.Decoder(_Values)


def pack_values(values: Sequence[Any]) -> bytes:
    """Packs one value per image. Thread-safe.

    Raises WireError if a value cannot be serialised, or if the total is too large.
    """
    try:
        data = _encoder.encode(list(map(_pack_value, values)))
    except (TypeError, ValueError, OverflowError) as error:
        raise WireError(f"a value cannot be sent to another node: {error}") from None
    if len(values) > MAX_IMAGES or len(data) > MAX_VALUES_BYTES:
        raise WireError(
            f"{len(values)} values of {len(data)} bytes exceed the limit for one response; at "
            f"most {MAX_IMAGES} of {MAX_VALUES_BYTES}"
        )
    return data


def unpack_values(
    data: bytes | memoryview, *, expected: int, limit: int = MAX_VALUES_BYTES
) -> list[Any]:
    """Unpacks the output of :func:`pack_values`. Raises WireError unless it holds exactly
    *expected* valid values.
    """
    if len(data) > limit:
        raise WireError(f"a response of {len(data)} bytes; the limit is {limit}")
    try:
        packed = _values_decoder.decode(data)
        if len(packed) != expected:
            raise WireError(f"a response with {len(packed)} values for {expected} images")
        return list(map(_unpack_value, packed))
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError) as error:
        raise WireError(f"malformed response: {error}") from None


def travels(value: Any) -> bool:
    """Returns whether *value* can be sent to another node."""
    try:
        pack_values([value])
    except WireError:
        return False
    return True


def _pack_value(value: Any) -> _Packed:
    if type(value) in get_args(Value):  # exact types only: a subclass would lose data
        return _packed_built_in(value)
    if type(value) is np.ndarray:
        return _ArrayValue(_packed_array(value))
    objects: list[_BuiltInValue | _ArrayValue] = []

    def keep(item: Any) -> int:
        is_array = type(item) is np.ndarray
        objects.append(_ArrayValue(_packed_array(item)) if is_array else _packed_built_in(item))
        if len(objects) > _MAX_OBJECTS:
            raise ValueError(f"more than {_MAX_OBJECTS} arrays and other objects in one value")
        return len(objects) - 1

    return _PlainValue(pack_tree(value, keep), tuple(objects))


def _packed_built_in(value: Any) -> _BuiltInValue:
    if isinstance(value, Detections):
        index: dict[str, int] = {}
        rows = [index.setdefault(name, len(index)) for name in value.labels]
        return _Detections(
            _bytes_of(value.boxes, "<f4"),
            _bytes_of(value.scores, "<f4"),
            _bytes_of(value.label_ids, "<i4"),
            tuple(index),
            _bytes_of(np.asarray(rows, np.uint16), "<u2"),
            None if value.track_ids is None else _bytes_of(value.track_ids, "<i8"),
            {name: tuple(plain(column)) for name, column in value.attributes.items()},
            None if value.keypoints is None else _packed_array(value.keypoints),
        )

    if isinstance(value, Classification):
        return _packed_classification(value)
    if isinstance(value, Embedding):
        return _Embedding(_bytes_of(value.vector, "<f4"))
    if isinstance(value, RawOutputs):
        arrays = {name: _packed_array(array) for name, array in value.arrays.items()}
        return _Raw(arrays, _GEOMETRY.pack(*value.geometry) if value.geometry else b"")
    if isinstance(value, Measurement):
        return _Measurement(value.kind, plain(value.fields))
    raise TypeError(f"{type(value).__name__} cannot be serialised")


def _packed_classification(value: Classification) -> _Classification:
    heads = {name: _packed_classification(head) for name, head in value.heads.items()}
    return _Classification(value.label_ids, value.labels, value.scores, heads)


def _classification(packed: _Classification) -> Classification:
    if not len(packed.label_ids) == len(packed.labels) == len(packed.scores):
        raise WireError("a classification whose columns differ in length")
    heads = {name: _classification(head) for name, head in packed.heads.items()}
    return Classification(packed.label_ids, packed.labels, packed.scores, heads)


def _unpack_value(packed: _Packed) -> Any:
    if isinstance(packed, _ArrayValue):
        return _unpacked_array(packed.array)
    if isinstance(packed, _PlainValue):
        return unpack_tree(packed.tree, list(map(_unpack_value, packed.objects)))
    if isinstance(packed, _Detections):
        return _detections(packed)
    if isinstance(packed, _Classification):
        return _classification(packed)
    if isinstance(packed, _Embedding):
        return Embedding(_array_of(packed.vector, "<f4"))
    if isinstance(packed, _Raw):
        arrays = {name: _unpacked_array(a) for name, a in packed.arrays.items()}
        return RawOutputs(arrays, *_geometries(packed.geometry)[:1])
    return Measurement(packed.kind, packed.fields)


def _geometries(packed: bytes) -> list[tuple[Any, ...]]:
    """Unpacks the fields of each Geometry in *packed*."""
    if len(packed) % _GEOMETRY.size:
        raise WireError(f"geometries of {len(packed)} bytes")
    geometries = list(_GEOMETRY.iter_unpack(packed))
    for width, height, *mapping in geometries:
        if not (0 < width <= _MAX_SIDE and 0 < height <= _MAX_SIDE):
            raise WireError(f"a frame of {width} x {height} pixels")
        if not all(math.isfinite(n) and abs(n) <= _MAX_SIDE * _MAX_SIDE for n in mapping):
            raise WireError("an image region outside the frame")
    return geometries


def _detections(packed: _Detections) -> Detections:
    scores = _array_of(packed.scores, "<f4")
    rows = len(scores)
    boxes = _array_of(packed.boxes, "<f4")
    label_ids = _array_of(packed.label_ids, "<i4")
    name_of = _array_of(packed.name_of, "<u2")
    track_ids = None if packed.track_ids is None else _array_of(packed.track_ids, "<i8")
    columns: list[Sized] = [label_ids, name_of, *packed.attributes.values()]
    columns += [] if track_ids is None else [track_ids]
    if len(boxes) != 4 * rows or any(len(column) != rows for column in columns):
        raise WireError("detections whose columns differ in length")
    if rows and int(name_of.max()) >= len(packed.names):
        raise WireError("a detection with an unknown label")
    labels = tuple(packed.names[i] for i in name_of.tolist())
    keypoints = None if packed.keypoints is None else _unpacked_array(packed.keypoints)
    return Detections(
        boxes.reshape(rows, 4), scores, label_ids, labels, track_ids, packed.attributes, keypoints
    )


def _bytes_of(array: NDArray[Any], dtype: str) -> bytes:
    """Returns the bytes of an array, which must have *dtype*: a conversion would not round-trip."""
    if array.dtype != np.dtype(dtype):
        raise TypeError(f"an array of {array.dtype} where {np.dtype(dtype)} is expected")
    return np.ascontiguousarray(array, dtype).tobytes()


def _array_of(data: bytes, dtype: str) -> NDArray[Any]:
    return np.frombuffer(data, dtype).astype(np.dtype(dtype).newbyteorder("="))


def _packed_array(array: NDArray[Any]) -> _Array:
    stored = array.dtype.newbyteorder("<") if array.dtype.kind in "fiu" else array.dtype
    if array.ndim > _MAX_DIMENSIONS:
        raise ValueError(f"an array of {array.ndim} dimensions")
    if stored.str not in _DTYPES:
        raise TypeError(f"an array of {array.dtype} cannot be serialised")
    return _Array(cast(_Dtype, stored.str), array.shape, _bytes_of(array, stored.str))


def _unpacked_array(packed: _Array) -> NDArray[Any]:
    itemsize = np.dtype(packed.dtype).itemsize
    if len(packed.shape) > _MAX_DIMENSIONS:
        raise WireError(f"an array of {len(packed.shape)} dimensions")
    if math.prod(packed.shape) * itemsize != len(packed.data):
        raise WireError(f"an array {packed.shape} of {packed.dtype} in {len(packed.data)} bytes")
    return _array_of(packed.data, packed.dtype).reshape(packed.shape)


_GEOMETRY = struct.Struct("<II4d")
_Option = tuple[Literal["score", "iou"], float]


class _Reading(msgspec.Struct, frozen=True, array_like=True):
    """Holds what a peer needs to decode a model's outputs; see :func:`pack_reading`."""

    geometries: Annotated[bytes, msgspec.Meta(max_length=MAX_IMAGES * _GEOMETRY.size)]
    options: Annotated[tuple[_Option, ...], msgspec.Meta(max_length=2)]
    form: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] = 0


_reading_decoder = msgspec.msgpack.Decoder(_Reading)
_MAX_READING_BYTES = 2048


def pack_reading(geometries: Sequence[Geometry], options: Options, form: int = 0) -> bytes:
    """Packs the metadata that a peer needs with the images: their positions in the frame, the
    operator's decoding options (``score``, ``iou``), and their format (:attr:`Codec.form`).
    """
    packed = b"".join(_GEOMETRY.pack(*chain(*geometry.mapping)) for geometry in geometries)
    option_pairs = tuple((name, float(value)) for name, value in options)
    return _encoder.encode(_Reading(packed, option_pairs, form))  # type: ignore[arg-type]


def unpack_reading(data: bytes | memoryview, form: int = 0) -> tuple[tuple[Geometry, ...], Options]:
    """Unpacks the output of :func:`pack_reading`; *form* is that of the local codec.

    Raises WireError for malformed data, impossible numbers, and images prepared for a different
    input.
    """
    if len(data) > _MAX_READING_BYTES:
        raise WireError(f"{len(data)} bytes of image metadata; the limit is {_MAX_READING_BYTES}")
    try:
        reading = _reading_decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise WireError(f"malformed geometries: {error}") from None
    if form and reading.form and form != reading.form:
        raise WireError("images for a model variant with a different input")
    if not all(math.isfinite(value) for _, value in reading.options):
        raise WireError("a decoding option that is not a number")
    return tuple(Geometry(*fields) for fields in _geometries(reading.geometries)), reading.options


def pack_tree(value: Any, keep: Callable[[Any], int]) -> bytes:
    """Packs plain data. *keep* receives every other object in it, and returns that object's index.

    Raises TypeError for types that would not round-trip, and ValueError for data that is too large
    or too deep, or has an integer beyond 64 bits.
    """
    packed = _encoder.encode(_packed_tree(value, keep, _MAX_DEPTH))
    if len(packed) > MAX_TREE_BYTES:
        raise ValueError(f"{len(packed)} bytes of plain data; the limit is {MAX_TREE_BYTES}")
    return packed


def unpack_tree(data: bytes, objects: Sequence[Any]) -> Any:
    """Unpacks the output of :func:`pack_tree` with its accompanying *objects*. Raises WireError."""
    if len(data) > MAX_TREE_BYTES:
        raise WireError(f"{len(data)} bytes of plain data; the limit is {MAX_TREE_BYTES}")
    try:
        return _unpacked_tree(msgspec.msgpack.decode(data), objects, _MAX_DEPTH)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
        raise WireError(f"malformed value: {error}") from None


def _packed_tree(value: Any, keep: Callable[[Any], int], depth: int) -> Any:
    if depth == 0:
        raise ValueError("data nested too deeply")
    kind = type(value)
    if kind in _LEAVES:
        return value
    if kind is int:
        if not -(1 << 63) <= value < 1 << 64:
            raise ValueError("an integer beyond 64 bits")
        return value
    if kind in (list, tuple):
        return ["l" if kind is list else "t", *(_packed_tree(v, keep, depth - 1) for v in value)]
    if kind is dict:
        items = {key: _packed_tree(v, keep, depth - 1) for key, v in value.items()}
        if all(type(key) is str for key in items):
            return items
        if invalid_type := next((type(key) for key in items if type(key) not in _KEYS), None):
            raise TypeError(f"a key of type {invalid_type.__name__} cannot be serialised")
        return ["d", *chain.from_iterable(items.items())]
    if isinstance(value, np.generic):
        return ["s", keep(np.asarray(value))]
    return ["o", keep(value)]


def _unpacked_tree(packed: Any, objects: Sequence[Any], depth: int) -> Any:
    if depth == 0:
        raise WireError("data nested too deeply")
    if isinstance(packed, dict):
        if not all(type(key) is str for key in packed):
            raise WireError("a table whose keys are not text")
        return {key: _unpacked_tree(v, objects, depth - 1) for key, v in packed.items()}
    if not isinstance(packed, list):
        if type(packed) is int or type(packed) in _LEAVES:
            return packed
        raise WireError(f"data of type {type(packed).__name__}")

    tag, parts = (packed[0], packed[1:]) if packed else (None, [])
    if tag in ("o", "s"):
        (number,) = parts
        if type(number) is not int or not 0 <= number < len(objects):
            raise WireError("an unknown object number")
        item = objects[number]
        if tag == "o":
            return item
        if not isinstance(item, np.ndarray) or item.ndim:
            raise WireError("a malformed numpy scalar")
        return item[()]

    values = [_unpacked_tree(part, objects, depth - 1) for part in parts]
    if tag == "l":
        return values
    if tag == "t":
        return tuple(values)
    if tag != "d" or len(values) % 2:
        raise WireError("a list of an unknown kind")
    keys = values[::2]
    if not all(type(key) in _KEYS for key in keys):
        raise WireError("a key of an unsupported type")
    return dict(zip(keys, values[1::2], strict=True))
