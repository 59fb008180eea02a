"""Converts a worker's values to msgpack's types, and back without unpickling.

Plain data, arrays and the classes of :mod:`edgesdk.values` are copied exactly. Any other object
stays in the worker, where the next custom operator receives it as it is. The agent gets a handle,
and an approximation for records and built-in operators: the object's JSON form, if it has one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np

from edgesdk.graph.events import Event
from edgesdk.runtime.isolation.protocol import MAX_REPLY_BYTES
from edgesdk.support.records import encode
from edgesdk.values import Classification, Detections, Embedding, Measurement, Picture, RawOutputs

VALUE_CLASSES: Mapping[str, type[Any]] = {
    kind.__name__: kind
    for kind in (Classification, Detections, Embedding, Event, Measurement, Picture, RawOutputs)
}
_BUILT_IN_CLASSES = tuple(VALUE_CLASSES.values())
_FIELDS = {kind: [field.name for field in dataclasses.fields(kind)] for kind in _BUILT_IN_CLASSES}
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_DTYPES = "biufcSU"
# A tree is a scalar, or a list that starts with one of these tags.
_LIST, _TUPLE, _DICT, _ARRAY, _SCALAR, _VALUE = range(6)
_MAX_ITEMS = 200_000
_MAX_DEPTH = 32
_MAX_BYTES = MAX_REPLY_BYTES - 4096
_ITEM_OVERHEAD_BYTES = 10
_ARRAY_OVERHEAD_BYTES = 256
# Only custom operators read a bare array, so a large one need not leave the worker.
_MAX_BARE_ARRAY_BYTES = 1 << 20


class WorkerObject:
    """Stands in for an object that stayed in a worker. Its class is named after the object's."""


class _WithJson(WorkerObject):
    def __init__(self, form: Any) -> None:
        self._form = form

    def to_json(self) -> Any:
        return self._form


class PackedValue(msgspec.Struct, frozen=True, array_like=True):
    """Holds an operator's value.

    With a *handle*, the original stayed in the worker: *kind* names its class, and *tree*
    approximates it if *has_form* is true.
    """

    tree: Any = None
    handle: int = 0
    kind: str = ""
    has_form: bool = True


class _Budget:
    """Bounds the work on one value."""

    def __init__(self) -> None:
        self._items = _MAX_ITEMS
        self._bytes = _MAX_BYTES

    def spend(self, depth: int, items: int = 0, size: int = 0) -> None:
        self._items -= items
        self._bytes -= size + _ITEM_OVERHEAD_BYTES * items
        if depth > _MAX_DEPTH or self._items < 0 or self._bytes < 0:
            raise ValueError("the value is too large or nested too deeply")


class _Packer(_Budget):
    """Converts a value to a tree. *is_exact* stays true while the tree restores it exactly."""

    is_exact = True

    def pack(self, value: Any, depth: int = 0) -> Any:
        kind = type(value)
        if kind in _SCALARS:
            if kind is str or kind is bytes:
                self.spend(depth, size=len(value.encode() if kind is str else value))
            elif kind is int and not -(1 << 63) <= value < 1 << 64:
                self.is_exact = False
                return float(value)
            return value

        if isinstance(value, _BUILT_IN_CLASSES):
            value_class = next(
                candidate for candidate in _BUILT_IN_CLASSES if isinstance(value, candidate)
            )
            self.is_exact &= kind is value_class
            fields = [getattr(value, name) for name in _FIELDS[value_class]]
            return [_VALUE, value_class.__name__, self._pack_all(fields, depth)]

        if isinstance(value, (list, tuple)):
            self.is_exact &= kind in (list, tuple)
            return [_LIST if isinstance(value, list) else _TUPLE, self._pack_all(value, depth)]

        if isinstance(value, Mapping):
            self.is_exact &= kind is dict
            return [
                _DICT,
                self._pack_all(value.keys(), depth),
                self._pack_all(value.values(), depth),
            ]

        if isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in _DTYPES:
            self.spend(depth, size=value.nbytes + _ARRAY_OVERHEAD_BYTES)
            is_array = isinstance(value, np.ndarray)
            self.is_exact &= kind is np.ndarray or not is_array
            data = np.asarray(value).tobytes()
            return [_ARRAY if is_array else _SCALAR, value.dtype.str, value.shape, data]

        self.is_exact = False
        self.spend(depth)
        if isinstance(value, np.ndarray):
            return self.pack(value.tolist(), depth + 1)
        return self.pack(msgspec.to_builtins(value, builtin_types=(bytes,)), depth + 1)

    def _pack_all(self, values: Any, depth: int) -> list[Any]:
        self.spend(depth, len(values))
        return [self.pack(value, depth + 1) for value in values]


class _Unpacker(_Budget):
    def unpack(self, tree: Any, depth: int = 0) -> Any:
        if type(tree) in _SCALARS:
            return tree
        tag, *parts = tree
        if tag in (_LIST, _TUPLE):
            items = self._unpack_all(parts[0], depth)
            return items if tag == _LIST else tuple(items)
        if tag == _DICT:
            keys = self._unpack_all(parts[0], depth)
            values = self._unpack_all(parts[1], depth)
            return dict(zip(keys, values, strict=True))
        if tag == _VALUE:
            return VALUE_CLASSES[parts[0]](*self._unpack_all(parts[1], depth))

        dtype, shape, data = parts
        if tag not in (_ARRAY, _SCALAR) or dtype[1] not in _DTYPES or "," in dtype:
            raise ValueError("an unknown type")
        array = np.frombuffer(data, np.dtype(dtype)).reshape(shape)
        # An empty array may have a huge shape, which a record would expand into lists.
        item_count = 0
        if not array.size:
            item_count = int(np.prod([length or 1 for length in shape], dtype=float))
        self.spend(depth, item_count)
        return array.copy() if tag == _ARRAY else array[()]

    def _unpack_all(self, trees: Any, depth: int) -> list[Any]:
        self.spend(depth, len(trees))
        return [self.unpack(tree, depth + 1) for tree in trees]


def pack_data(value: Any) -> Any:
    """Returns the tree of *value*. Raises ValueError unless it can be copied exactly."""
    packer = _Packer()
    try:
        tree = packer.pack(value)
    except TypeError:
        packer.is_exact = False
    if not packer.is_exact:
        raise ValueError(f"{value!r:.60} is not plain data")
    return tree


def unpack_data(tree: Any) -> Any:
    """Reverses :func:`pack_data`. Raises ValueError if *tree* is malformed."""
    try:
        return _Unpacker().unpack(tree)
    except (TypeError, LookupError, OverflowError) as error:
        raise ValueError(f"a malformed value: {error}") from None


def pack_value(value: Any, handle: int) -> PackedValue:
    """Packs an operator's *value*. If the result has the *handle*, the caller must keep *value*."""
    kind = type(value).__name__
    if isinstance(value, np.ndarray) and value.nbytes > _MAX_BARE_ARRAY_BYTES:
        return PackedValue(None, handle, kind, has_form=False)
    packer = _Packer()
    try:
        has_to_json = getattr(type(value), "to_json", None) is not None
        uses_json = has_to_json and not isinstance(value, _BUILT_IN_CLASSES)
        tree = packer.pack(value.to_json() if uses_json else value)
    except Exception:  # also from the object's own methods
        return PackedValue(None, handle, kind, has_form=False)
    if packer.is_exact and not uses_json:
        return PackedValue(tree)
    return PackedValue(tree, handle, kind)


def unpack_value(packed: PackedValue) -> Any:
    """Returns the value, or with a handle a new object that stands in for it.

    Raises ValueError if it is malformed, so that it cannot fail later on the dispatcher.
    """
    value = unpack_data(packed.tree)
    if isinstance(value, _BUILT_IN_CLASSES):
        _check(value)
    elif packed.handle:
        try:
            encode(value)
        except (TypeError, ValueError, OverflowError):
            return _placeholder_class(packed.kind[:80])()
        return _WithJson(value) if packed.has_form else _placeholder_class(packed.kind[:80])()
    return value


def _check(value: Any) -> None:
    try:
        if isinstance(value, RawOutputs):  # its JSON form is too large to try
            if not all(isinstance(array, np.ndarray) for array in value.arrays.values()):
                raise TypeError("expected arrays")
        elif isinstance(value, (Detections, Measurement)):
            value.to_json()  # their content may lack a JSON form as long as they are no output
        else:
            encode(value.to_json())
    except (TypeError, ValueError, LookupError, AttributeError, OverflowError) as error:
        raise ValueError(f"a malformed {type(value).__name__}: {error}") from None


@lru_cache(maxsize=256)
def _placeholder_class(kind: str) -> type[WorkerObject]:
    return type(kind, (WorkerObject,), {})
