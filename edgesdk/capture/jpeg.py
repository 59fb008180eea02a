"""Finds JPEGs in a camera's stream, and checks that they are whole."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator

from edgesdk.errors import CaptureError
from edgesdk.support.images.jpeg_header import BARE_MARKERS, DamagedJpeg, JpegHeader, read_header

__all__ = ["DamagedJpeg", "JpegCheck", "JpegHeader", "JpegSplitter", "read_header"]

_START_MARKER = b"\xff\xd8\xff"  # with the first byte of the next marker
_END_MARKER = b"\xff\xd9"
_MARKER_PREFIX = 0xFF
_MARKER_BYTES = 2
_SEGMENT_HEAD_BYTES = 4  # a marker and a length
# Start of image, end of image and start of scan: no header segment follows any of them.
_MARKERS_AFTER_HEADERS = (0xD8, 0xD9, 0xDA)

# The multipart framing between images.
_BOUNDARY_LINE = re.compile(rb"\n--[\x20-\x7e]{1,200}\r?\n")
_END_AND_BOUNDARY = re.compile(_END_MARKER + rb"\s{0,4}--[\x20-\x7e]{1,200}\r?\n")
_CONTENT_LENGTH = re.compile(rb"\ncontent-length\s*:\s*([0-9]{1,12})\s*\n", re.IGNORECASE)
_MAX_BOUNDARY_BYTES = 256
_MAX_PART_HEADER_BYTES = 1024
# So much of the buffer's end is searched for a boundary while an image is shorter than declared.
_TAIL_SEARCH_BYTES = 1 << 17

# Some encoders add padding before the end marker.
_MAX_PADDING_BYTES = 32
# If faulty images outnumber exact ones by more than this, the fault is normal for the camera.
_MAX_FAULTY_EXCESS = 2


class JpegCheck:
    """Detects partly overwritten JPEGs from a camera. Not thread-safe.

    FFmpeg's decoder reports truncated data but accepts overwritten data. This check costs a third
    of the decoding time. Every image passes if simplejpeg is not installed, as does an image above
    *max_pixels*, which is never decoded.

    A fault that most of the camera's images have is accepted as normal for that camera. With
    *is_strict*, that applies only to surplus data, and never to missing data.
    """

    def __init__(self, max_pixels: int, *, is_strict: bool = False) -> None:
        self._max_pixels = max_pixels
        self._is_strict = is_strict
        self._faulty_excess = 0  # the number of faulty images, minus that of exact ones

    def is_whole(self, data: bytes) -> bool:
        surplus = _surplus_bytes(data, self._max_pixels)
        if surplus is None and self._is_strict:
            return False

        is_exact = surplus is not None and _is_padding(data, surplus)
        self._faulty_excess += -1 if is_exact else 1
        # Some cameras append hundreds of vendor bytes to every image, which browsers accept.
        return is_exact or self._faulty_excess > _MAX_FAULTY_EXCESS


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
    """Returns whether the *surplus* bytes are few, or are the zeros before the end marker.

    If there are many more zeros than surplus bytes, the decoder has read zeros in place of missing
    data.
    """
    if surplus <= _MAX_PADDING_BYTES:
        return True

    before_end = data[: data.rfind(_END_MARKER)]
    trailing_zeros = len(before_end) - len(before_end.rstrip(b"\0"))
    return abs(surplus - trailing_zeros) <= _MAX_PADDING_BYTES


class JpegSplitter:
    """Extracts JPEGs from a byte stream, regardless of the framing around them. Pure.

    Cameras often get the multipart framing wrong: no initial boundary, different dashes than
    declared, wrong lengths, or no headers. The splitter therefore relies on the JPEG's own start
    and end markers. A truncated JPEG ends at the next boundary line or image.

    Raises:
        CaptureError: an unterminated image exceeds *bytes_max*.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max_bytes = bytes_max
        self._buffer = bytearray()
        # The offset of the image's entropy-coded data, or 0 while its headers are incomplete.
        self._scan_offset = 0
        # The offset up to which the image has been searched already.
        self._search_offset = 0
        # The image's Content-Length, or 0. It avoids the search, until the first one is wrong.
        self._declared_length = 0
        self._trusts_lengths = True

    @property
    def has_partial_image(self) -> bool:
        """Whether an image has started but is not yet complete."""
        return self._buffer.startswith(_START_MARKER)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Adds bytes, and yields each image that is now complete or definitely truncated."""
        self._buffer += data
        while self._skip_to_image() and (end := self._find_image_end()):
            yield self._take(end)

        if len(self._buffer) > self._max_bytes and self.has_partial_image:
            raise CaptureError(f"an unterminated JPEG is over the limit of {self._max_bytes} bytes")

    def finish(self) -> Iterator[bytes]:
        """Yields the remainder at the end of the stream. The last image may be unterminated."""
        self._distrust_lengths()
        yield from self.feed(b"")
        if self._skip_to_image():
            yield self._take(len(self._buffer))

    def _distrust_lengths(self) -> None:
        self._declared_length = 0
        self._trusts_lengths = False

    def _take(self, end: int) -> bytes:
        jpeg = bytes(self._buffer[:end])
        del self._buffer[:end]
        self._scan_offset = 0
        self._search_offset = 0
        self._declared_length = 0
        return jpeg

    def _skip_to_image(self) -> bool:
        """Discards the bytes before the next image, after reading their Content-Length.

        Returns whether the buffer now begins with an image.
        """
        if self.has_partial_image:
            return True

        start = self._buffer.find(_START_MARKER)
        has_image = start >= 0
        framing = self._buffer[: start if has_image else len(self._buffer)]
        content_lengths = _CONTENT_LENGTH.findall(framing)
        if content_lengths and self._trusts_lengths:
            self._declared_length = int(content_lengths[-1])

        if has_image:
            del self._buffer[:start]
        else:  # the last bytes may be the start of an image or header
            del self._buffer[:-_MAX_PART_HEADER_BYTES]
        return has_image

    def _find_image_end(self) -> int:
        """Returns the end offset of the first image in the buffer, or 0 if it is incomplete."""
        buffer = self._buffer
        length = self._declared_length
        if 2 * _MARKER_BYTES < length <= self._max_bytes:
            # Wait for the rest, unless a boundary shows that the length is overstated: that would
            # delay the following images.
            if len(buffer) < length and not _END_AND_BOUNDARY.search(buffer[-_TAIL_SEARCH_BYTES:]):
                return 0
            if buffer[length - _MARKER_BYTES : length] == _END_MARKER:
                return length
        if length:
            self._distrust_lengths()

        if not self._scan_offset and not self._skip_headers():
            return 0
        return self._search_scan_end()

    def _search_scan_end(self) -> int:
        """Returns where the entropy-coded data ends: after the end marker, or if that is missing,
        at the next boundary line or image. Returns 0 if none of them has arrived yet."""
        buffer = self._buffer
        offset = max(self._scan_offset, self._search_offset)
        next_image = buffer.find(_START_MARKER, offset)
        search_end = next_image if next_image >= 0 else len(buffer)

        end_marker = buffer.find(_END_MARKER, offset, search_end)
        if end_marker >= 0:
            return end_marker + _MARKER_BYTES
        boundary = _BOUNDARY_LINE.search(buffer, offset, search_end)
        if boundary is not None:
            return boundary.start()
        if next_image >= 0:
            return next_image

        self._search_offset = max(offset, len(buffer) - _MAX_BOUNDARY_BYTES)
        return 0

    def _skip_headers(self) -> bool:
        """Skips the header segments, so that an embedded thumbnail is not taken for an image.

        Returns whether all of them have arrived.
        """
        buffer = self._buffer
        offset = max(_MARKER_BYTES, self._search_offset)
        while offset + _SEGMENT_HEAD_BYTES <= len(buffer):
            marker = buffer[offset + 1]
            if buffer[offset] != _MARKER_PREFIX or marker in _MARKERS_AFTER_HEADERS:
                self._scan_offset = offset
                return True

            if marker == _MARKER_PREFIX:  # a fill byte
                offset += 1
            elif marker in BARE_MARKERS:
                offset += _MARKER_BYTES
            else:
                length_field = buffer[offset + _MARKER_BYTES : offset + _SEGMENT_HEAD_BYTES]
                offset += _MARKER_BYTES + int.from_bytes(length_field, "big")

        self._search_offset = offset
        return False
