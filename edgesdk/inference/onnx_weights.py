"""Lists the files in which an ONNX model keeps its weights, without a library or a runtime.

It follows the messages of ``onnx.proto`` that can lead to a tensor, and skips all other bytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

# By message: the numbers of its fields that can lead to a tensor, and their messages.
_NESTED = {
    "model": {7: "graph", 25: "function"},
    "function": {7: "node", 11: "attribute"},
    "graph": {1: "node", 5: "tensor", 15: "sparse"},
    "node": {5: "attribute"},
    "attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse", 23: "sparse"},
    "sparse": {1: "tensor", 2: "tensor"},
}
_EXTERNAL_DATA = 13
_DATA_LOCATION = 14
_EXTERNAL = 1
_KEY = 1
_VALUE = 2
_MAX_ENTRY_BYTES = 4096

# Protocol Buffers' wire types
_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_BYTES = {1: 8, 5: 4}


def external_locations(path: Path) -> list[str]:
    """Returns the sorted locations of the external tensors of the model at *path*, as written in
    it. Raises OSError, and ValueError if it is not a Protocol Buffers message."""
    locations: set[str] = set()
    with path.open("rb") as file:
        waiting = [("model", range(path.stat().st_size))]
        while waiting:
            message, span = waiting.pop()
            if message == "tensor":
                locations.update(_tensor_locations(file, span))
                continue
            for number, value in _fields(file, span):
                if isinstance(value, range) and number in _NESTED[message]:
                    waiting.append((_NESTED[message][number], value))
    return sorted(locations)


def _tensor_locations(file: BinaryIO, span: range) -> Iterator[str]:
    entries = []
    is_external = False
    for number, value in _fields(file, span):
        if number == _DATA_LOCATION:
            is_external = value == _EXTERNAL
        elif number == _EXTERNAL_DATA and isinstance(value, range):
            entries.append(value)

    for entry in entries if is_external else ():
        texts = {number: _text(file, value) for number, value in _fields(file, entry)}
        if texts.get(_KEY) == "location":
            yield texts.get(_VALUE, "")


def _text(file: BinaryIO, span: int | range) -> str:
    if not isinstance(span, range) or len(span) > _MAX_ENTRY_BYTES:
        raise ValueError("malformed entry of external data")
    file.seek(span.start)
    return file.read(len(span)).decode()


def _fields(file: BinaryIO, span: range) -> Iterator[tuple[int, int | range]]:
    """Yields the number of each field of the message at the offsets *span*, with its integer or the
    offsets of its bytes."""
    offset = span.start
    while offset < span.stop:
        file.seek(offset)
        number, wire_type = divmod(_varint(file), 8)
        if number == 0:  # or a file of zeros would be read two bytes at a time
            raise ValueError("malformed field")
        if wire_type == _VARINT:
            integer = _varint(file)
            offset = file.tell()
            yield number, integer
            continue

        size = _varint(file) if wire_type == _LENGTH_DELIMITED else _FIXED_BYTES.get(wire_type)
        start = file.tell()
        if size is None or start + size > span.stop:
            raise ValueError("malformed field")
        offset = start + size
        yield number, range(start, offset)


def _varint(file: BinaryIO) -> int:
    value = 0
    for shift in range(0, 70, 7):
        byte = file.read(1)
        if not byte:
            break
        value |= (byte[0] & 0x7F) << shift
        if byte[0] < 0x80:
            return value
    raise ValueError("malformed integer")
