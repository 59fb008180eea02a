"""Reads the header of a JPEG."""

from __future__ import annotations

import struct
from dataclasses import dataclass

from edgesdk.errors import CaptureError

# Markers without a length: TEM, RST0-7, SOI.
BARE_MARKERS = {0x01, *range(0xD0, 0xD9)}
# Start of frame: baseline to lossless, without DHT (C4), JPG (C8) and DAC (CC).
_START_OF_FRAME = {*range(0xC0, 0xD0)} - {0xC4, 0xC8, 0xCC}
_BASELINE_FRAME = 0xC0
_FRAME_FIELDS = struct.Struct(">BHHB")
_END_OF_IMAGE = 0xD9
_START_OF_SCAN = 0xDA
_QUANTISATION_TABLES = 0xDB
_TABLE_ENTRIES = 64
_SEGMENTS_MAX = 256


class DamagedJpeg(CaptureError):
    """Reports data that are not a JPEG, or one whose size cannot be read."""


@dataclass(frozen=True, slots=True)
class JpegHeader:
    width: int
    height: int
    qp: int
    """Mean of the luminance quantisation table, 1 (best) to 255; -1 if there is none."""
    end: int = 0
    """The offset after the start-of-frame segment, and so after any embedded thumbnail."""
    bits: int = 8
    components: int = 3
    is_baseline: bool = True


def read_header(data: bytes | memoryview) -> JpegHeader:
    """Parses the segments up to the start-of-frame marker, and nothing after it.

    Raises:
        DamagedJpeg: not a JPEG, or damaged before its size is known.
    """
    if len(data) < 4 or data[0] != 0xFF or data[1] != 0xD8:
        raise DamagedJpeg(f"not a JPEG: begins with {bytes(data[:4]).hex() or 'nothing'}")

    offset = 2
    qp = -1
    for _ in range(_SEGMENTS_MAX):
        # Skip any garbage, and then the 0xFF bytes that precede a marker.
        while offset < len(data) and data[offset] != 0xFF:
            offset += 1
        while offset < len(data) and data[offset] == 0xFF:
            offset += 1
        if offset + 3 > len(data):
            break

        marker = data[offset]
        offset += 1
        if marker in BARE_MARKERS:
            continue
        if marker in (_END_OF_IMAGE, _START_OF_SCAN):
            break

        length = int.from_bytes(data[offset : offset + 2], "big")
        body = data[offset + 2 : offset + length]
        if length < 2 or len(body) < length - 2:
            break
        if marker == _QUANTISATION_TABLES and qp < 0:
            qp = _luminance(body)
        if marker in _START_OF_FRAME:
            if len(body) < _FRAME_FIELDS.size:
                break
            bits, height, width, components = _FRAME_FIELDS.unpack_from(body)
            if width == 0 or height == 0:
                break
            is_baseline = marker == _BASELINE_FRAME
            return JpegHeader(width, height, qp, offset + length, bits, components, is_baseline)
        offset += length
    raise DamagedJpeg("the JPEG header has no size: the image is damaged or truncated")


def _luminance(body: bytes | memoryview) -> int:
    """Returns the mean of table 0 of a DQT segment, if it begins with it."""
    if not body:
        return -1
    precision = body[0] >> 4  # 0 for 8-bit entries, 1 for 16-bit entries
    table_id = body[0] & 15
    entry_bytes = precision + 1
    table = bytes(body[1 : 1 + _TABLE_ENTRIES * entry_bytes])
    if table_id != 0 or precision > 1 or len(table) < _TABLE_ENTRIES * entry_bytes:
        return -1

    entries = struct.unpack(f">{_TABLE_ENTRIES}H", table) if precision else table
    return min(255, round(sum(entries) / _TABLE_ENTRIES))
