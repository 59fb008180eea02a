"""Frames each part of a cache file with its length and CRC-32, so that any damage is noticed."""

from __future__ import annotations

import struct
import zlib
from typing import BinaryIO

_FRAME = struct.Struct("<II")
_MAX_BYTES = 64 << 20


def framed(data: bytes) -> bytes:
    return _FRAME.pack(len(data), zlib.crc32(data)) + data


def read_part(stream: BinaryIO) -> bytes:
    """Returns the next part that :func:`framed` made. Raises ValueError if it is damaged."""
    frame = stream.read(_FRAME.size)
    data = stream.read(min(int.from_bytes(frame[:4], "little"), _MAX_BYTES))
    if not data or frame != _FRAME.pack(len(data), zlib.crc32(data)):
        raise ValueError("the cache is damaged")
    return data
