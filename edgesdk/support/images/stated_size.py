"""Reads an image's size from its header, because a small file can decode to gigabytes.

The content decides the format, as it does in OpenCV's decoder.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable

from edgesdk.support.images.jpeg_header import DamagedJpeg, read_header

Size = tuple[int, int]

_BMP_CORE_HEADER = 12
_WEBP_SIDE_MASK = 0x3FFF  # width and height have 14 bits each
_TIFF_WIDTH_TAG = 256
_TIFF_HEIGHT_TAG = 257
_TIFF_INTEGERS = {1: "B", 3: "H", 4: "I", 16: "Q"}  # by field type
_BIG_TIFF = 43
_MAX_TIFF_FIELDS = 4096
_MAX_HEADER_BYTES = 1 << 20  # of the formats whose header is searched


def stated_size(data: bytes) -> Size | None:
    """Returns the width and height that *data* states; None if the format is unknown or the header
    is damaged."""
    for signature, read_size in _FORMATS:
        if re.match(signature, data, re.DOTALL):
            try:
                return read_size(data)
            except (struct.error, LookupError, ValueError, OverflowError, DamagedJpeg):
                return None
    return None


def _jpeg(data: bytes) -> Size:
    header = read_header(data)
    return header.width, header.height


def _bmp(data: bytes) -> Size:
    layout = "<18xHH" if data[14] == _BMP_CORE_HEADER else "<18xii"
    width, height = struct.unpack_from(layout, data)
    return abs(width), abs(height)  # the height is negative if the rows run downwards


def _webp(data: bytes) -> Size:
    """Reads the first chunk: lossy, lossless or extended (RFC 9649)."""

    def number(start: int, end: int) -> int:
        return int.from_bytes(data[start:end], "little")

    return {
        b"VP8 ": (number(26, 28) & _WEBP_SIDE_MASK, number(28, 30) & _WEBP_SIDE_MASK),
        b"VP8L": (
            (number(21, 25) & _WEBP_SIDE_MASK) + 1,
            ((number(21, 25) >> 14) & _WEBP_SIDE_MASK) + 1,
        ),
        b"VP8X": (number(24, 27) + 1, number(27, 30) + 1),
    }[data[12:16]]


def _tiff(data: bytes) -> Size:
    """Reads the first directory, which describes the first page."""
    order = "<" if data.startswith(b"II") else ">"
    if struct.unpack_from(f"{order}2xH", data) == (_BIG_TIFF,):
        offset_layout, count_layout, field_layout = "8xQ", "Q", "HH8x8s"
    else:
        offset_layout, count_layout, field_layout = "4xI", "H", "HH4x4s"

    (offset,) = struct.unpack_from(order + offset_layout, data)
    (count,) = struct.unpack_from(order + count_layout, data, offset)
    offset += struct.calcsize(order + count_layout)

    sides: dict[int, int] = {}
    field = struct.Struct(order + field_layout)
    for number in range(min(count, _MAX_TIFF_FIELDS)):
        tag, field_type, value = field.unpack_from(data, offset + number * field.size)
        if tag in (_TIFF_WIDTH_TAG, _TIFF_HEIGHT_TAG):
            (side,) = struct.unpack_from(order + _TIFF_INTEGERS[field_type], value)
            sides[tag] = max(side, sides.get(tag, 0))
    return sides[_TIFF_WIDTH_TAG], sides[_TIFF_HEIGHT_TAG]


def _avif(data: bytes) -> Size:
    """Returns the largest ``ispe`` property, since tiles and thumbnails have one too."""
    # The box's length and type, its version and flags, and then width and height.
    extents = re.findall(rb"\0\0\0\x14ispe\0{4}(.{8})", data[:_MAX_HEADER_BYTES], re.DOTALL)
    sizes = [struct.unpack(">II", extent) for extent in extents]
    return max(sizes, key=lambda size: size[0] * size[1])


def _jpeg_2000(data: bytes) -> Size:
    """Reads the SIZ marker that starts the codestream."""
    return struct.unpack_from(">8xII", data, data.index(b"\xff\x4f\xff\x51"))


def _in_text(pattern: bytes) -> Callable[[bytes], Size]:
    """Returns a reader of the groups ``width`` and ``height`` of *pattern*, in a header of text."""

    def read_size(data: bytes) -> Size:
        header = re.sub(rb"#[^\r\n]*", b"", data[:_MAX_HEADER_BYTES])
        match = re.search(pattern, header, re.DOTALL)
        if match is None:
            raise ValueError("the header has no size")
        return int(match["width"]), int(match["height"])

    return read_size


_FORMATS: tuple[tuple[bytes, Callable[[bytes], Size]], ...] = (
    (rb"\xff\xd8", _jpeg),
    (rb"\x89PNG\r\n\x1a\n", lambda data: struct.unpack_from(">16xII", data)),
    (rb"BM", _bmp),
    (rb"RIFF....WEBP", _webp),
    (rb"II[*+]\0|MM\0[*+]", _tiff),
    (rb"....ftyp.{0,64}avi[fs]", _avif),
    (rb"GIF8[79]a", lambda data: struct.unpack_from("<6xHH", data)),
    (rb"\0\0\0\x0cjP  |\xff\x4f\xff\x51", _jpeg_2000),
    (rb"\x59\xa6\x6a\x95", lambda data: struct.unpack_from(">4xII", data)),  # Sun raster
    (rb"P[1-6Ff]\s", _in_text(rb"^P.\s+(?P<width>\d+)\s+(?P<height>\d+)")),
    (rb"P7\s", _in_text(rb"^(?=.*?WIDTH (?P<width>\d+))(?=.*?HEIGHT (?P<height>\d+))")),
    (rb"#\?(RADIANCE|RGBE)", _in_text(rb"-Y (?P<height>\d+) \+X (?P<width>\d+)")),
)
