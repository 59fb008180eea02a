"""Finds JPEGs in a camera's stream, and checks that they are whole."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator

from edgesdk.errors import CaptureError
from edgesdk.support.images.jpeg_header import BARE_MARKERS, DamagedJpeg, JpegHeader, read_header

__all__ = ["DamagedJpeg", "JpegCheck", "JpegHeader", "JpegSplitter", "read_header"]

_BEGIN, _END = b"\xff\xd8\xff", b"\xff\xd9"
_BOUNDARY_MAX = 256
_BOUNDARY_LINE = re.compile(rb"\n--[\x20-\x7e]{1,200}\r?\n")
_NEXT_PART = re.compile(_END + rb"\s{0,4}--[\x20-\x7e]{1,200}\r?\n")
_NEWEST_BYTES = 1 << 17
_HEADER_MAX = 1024
# Some encoders add padding before the end marker.
_FILLED_MAX = 32
# If odd frames outnumber normal ones by more than this, they are normal for the camera.
_MAX_PADDED_EXCESS = 2
_CONTENT_LENGTH = re.compile(rb"\ncontent-length\s*:\s*([0-9]{1,12})\s*\n", re.IGNORECASE)


class JpegCheck:
    """Detects partly overwritten JPEGs from a camera. Not thread-safe.

    FFmpeg's decoder reports truncated data but accepts overwritten data. This check costs a third
    of the decoding time. Every image passes if simplejpeg is not installed, as does an image above
    *max_pixels*, which is never decoded.

    A fault that most of the camera's images have is taken for its habit. If it *is_strict*, that
    applies only to surplus data, and never to missing data.
    """

    def __init__(self, max_pixels: int, *, is_strict: bool = False) -> None:
        self._max_pixels = max_pixels
        self._is_strict = is_strict
        self._padded_excess = 0  # images with extraneous data, minus those without

    def is_whole(self, data: bytes) -> bool:
        surplus = _surplus_bytes(data, self._max_pixels)
        if surplus is None and self._is_strict:
            return False

        is_exact = surplus is not None and _is_padding(data, surplus)
        self._padded_excess += -1 if is_exact else 1
        # Some cameras append hundreds of vendor bytes to every image, which browsers accept.
        return is_exact or self._padded_excess > _MAX_PADDED_EXCESS


def _surplus_bytes(data: bytes, max_pixels: int) -> int | None:
    """Returns by how much the entropy-coded data is longer than the image needs; None if it is too
    short or corrupt."""
    try:
        simplejpeg = importlib.import_module("simplejpeg")
    except ImportError:
        return 0
    try:
        header = read_header(data)
        if header.width * header.height <= max_pixels:
            # Decode at the smallest scale, since only the entropy decoding matters.
            simplejpeg.decode_jpeg(data, "GRAY", min_height=1, min_width=1, strict=True)
    except DamagedJpeg:
        return None
    except ValueError as error:
        match = re.match(r"Corrupt JPEG data: (?:(\d+) extraneous)?", str(error))
        if match is not None:
            return int(match[1]) if match[1] else None
    return 0


def _is_padding(data: bytes, surplus: int) -> bool:
    """Returns whether the *surplus* bytes are few, or are the zeros before the end marker. Zeros
    that the decoder has used up stand in for missing data."""
    if surplus <= _FILLED_MAX:
        return True

    before_end = data[: data.rfind(_END)]
    zeros = len(before_end) - len(before_end.rstrip(b"\0"))
    return abs(surplus - zeros) <= _FILLED_MAX


class JpegSplitter:
    """Extracts JPEGs from a byte stream, regardless of the framing around them. Pure.

    Cameras often get the multipart framing wrong: no initial boundary, different dashes than
    declared, wrong lengths, or no headers. The splitter therefore relies on the JPEG's own start
    and end markers. A truncated JPEG ends at the next boundary line or image.

    Raises:
        CaptureError: an unterminated image exceeds *bytes_max*.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max = bytes_max
        self._buffer = bytearray()
        # Offset of the image's entropy-coded data, or 0 while its headers are incomplete.
        self._data = 0
        self._searched = 0
        # A correct Content-Length avoids the search.
        self._length = 0
        self._lengths_fit = True

    @property
    def has_partial_image(self) -> bool:
        """Whether an image has started but is not yet complete."""
        return self._buffer.startswith(_BEGIN)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Adds bytes, and produces each image that is now complete or definitely truncated."""
        self._buffer += data
        while self._begin() and (end := self._end()):
            yield self._take(end)
        if len(self._buffer) > self._max and self.has_partial_image:
            raise CaptureError(f"an unterminated JPEG is over the limit of {self._max} bytes")

    def finish(self) -> Iterator[bytes]:
        """Produces the remainder at the end of the stream. The last image may be unterminated."""
        self._length, self._lengths_fit = 0, False
        yield from self.feed(b"")
        if self._begin():
            yield self._take(len(self._buffer))

    def _take(self, end: int) -> bytes:
        jpeg = bytes(self._buffer[:end])
        del self._buffer[:end]
        self._data = self._searched = self._length = 0
        return jpeg

    def _begin(self) -> bool:
        """Discards the bytes before the next image, after reading their headers."""
        if self.has_partial_image:
            return True
        offset = self._buffer.find(_BEGIN)
        between = self._buffer[: offset if offset >= 0 else len(self._buffer)]
        content_lengths = _CONTENT_LENGTH.findall(between)
        if content_lengths and self._lengths_fit:
            self._length = int(content_lengths[-1])
        # The last bytes may be the start of an image or header.
        del self._buffer[: offset if offset >= 0 else max(0, len(self._buffer) - _HEADER_MAX)]
        return offset >= 0

    def _end(self) -> int:
        """Returns the end offset of the first image in the buffer, or 0 if it is incomplete."""
        buffer, length = self._buffer, self._length
        if 4 < length <= self._max:
            # An overstated length would delay the following images.
            if len(buffer) < length and not _NEXT_PART.search(buffer[-_NEWEST_BYTES:]):
                return 0
            if buffer[length - 2 : length] == _END:
                return length
        if length:
            self._length, self._lengths_fit = 0, False
        if not self._data and not self._pass_headers():
            return 0
        offset = max(self._data, self._searched)
        following = buffer.find(_BEGIN, offset)
        end = buffer.find(_END, offset, following if following >= 0 else len(buffer))
        if end >= 0:
            return end + 2
        line = _BOUNDARY_LINE.search(buffer, offset, following if following >= 0 else len(buffer))
        if line is not None or following >= 0:
            return following if line is None else line.start()
        self._searched = max(offset, len(buffer) - _BOUNDARY_MAX)
        return 0

    def _pass_headers(self) -> bool:
        """Skips the header segments, so that an embedded thumbnail is not taken for an image."""
        offset = max(2, self._searched)
        while offset + 4 <= len(self._buffer):
            if self._buffer[offset] != 0xFF:
                break
            if self._buffer[offset + 1] == 0xFF:
                offset += 1
                continue
            if self._buffer[offset + 1] in (0xD8, 0xD9, 0xDA):
                break
            bare = self._buffer[offset + 1] in BARE_MARKERS
            offset += (
                2 if bare else 2 + int.from_bytes(self._buffer[offset + 2 : offset + 4], "big")
            )
        else:
            self._searched = offset
            return False
        self._data = offset
        return True
