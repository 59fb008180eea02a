"""Reads and writes the fields of Protocol Buffers messages, without a schema or a library."""

from __future__ import annotations

from collections.abc import Iterator
from typing import BinaryIO

# The wire types
_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_BYTES = {1: 8, 5: 4}


def read_fields(file: BinaryIO, span: range) -> Iterator[tuple[int, int | range]]:
    """Yields the number of each field of the message at the offsets *span*, with its integer or the
    offsets of its bytes. Raises ValueError if it is malformed."""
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


def encode_field(number: int, value: int | bytes) -> bytes:
    """Returns a field with an unsigned integer, or with bytes such as a nested message."""
    if isinstance(value, int):
        return _encode_varint(number * 8 + _VARINT) + _encode_varint(value)
    return _encode_varint(number * 8 + _LENGTH_DELIMITED) + _encode_varint(len(value)) + value


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
