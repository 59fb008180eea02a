"""Tracks the parameter sets of an H.264 or H.265 stream, which every recorded file needs.

A camera may send them in its SDP, with each keyframe, or only once. It sends new ones when its
resolution or profile changes.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from av.video.stream import VideoStream

_START = b"\0\0\0\1"
_START_CODE = re.compile(b"\0\0\1")
_LARGEST_SET = 1 << 16


class _Syntax(NamedTuple):
    """Describes a codec's NAL units (ITU-T H.264 table 7-1, H.265 table 7-1)."""

    header_bytes: int
    shift: int
    mask: int
    slices: range
    sets: range  # the picture parameter set is the last


_SYNTAX = {
    "h264": _Syntax(1, 0, 0x1F, range(1, 6), range(7, 9)),
    "hevc": _Syntax(2, 1, 0x3F, range(32), range(32, 35)),
}


class ParameterSets:
    """Holds the newest parameter sets of a stream in Annex B form, as RTSP and MPEG-TS carry it.

    ``version`` rises when the sequence changes, so that the stream needs another file.
    """

    def __init__(self, codec: str, max_pixels: int) -> None:
        self.version = 0
        self._codec, self._syntax, self._max_pixels = codec, _SYNTAX[codec], max_pixels
        self._sets: dict[tuple[int, int], bytes] = {}
        self._template: VideoStream | None = None

    @staticmethod
    def from_stream(stream: VideoStream, max_pixels: int) -> ParameterSets | None:
        """Returns the sets that *stream* begins with; None for other codecs, and for containers
        such as MP4, whose header always has them."""
        context = stream.codec_context
        extradata = context.extradata or b""
        if context.name not in _SYNTAX or extradata[:1] not in (b"", b"\0"):
            return None
        sets = ParameterSets(context.name, max_pixels)
        sets.read(memoryview(extradata))
        return sets

    def read(self, data: memoryview) -> None:
        """Takes the sets that precede the first slice of the access unit *data*."""
        syntax = self._syntax
        for kind, unit in self._leading_units(data):
            if kind not in syntax.sets or len(unit) > _LARGEST_SET:
                continue
            is_pps = kind == syntax.sets[-1]
            key = kind, _first_number(unit[syntax.header_bytes :]) if is_pps else 0
            content = bytes(unit).rstrip(b"\0")
            if self._sets.get(key) != content:
                self._sets[key], self._template = content, None
                self.version += not is_pps

    def before(self, key_frame: memoryview) -> bytes:
        """Returns *key_frame* prefixed with the parameter sets, so that it decodes on its own."""
        sets = b"".join(_START + self._sets[key] for key in sorted(self._sets))
        return sets + key_frame

    def template(self, key_frame: memoryview) -> VideoStream | None:
        """Returns a stream with the size and the header that the sets describe; None while some are
        missing. Decodes *key_frame*, once after each change."""
        import av

        if self._template is None and {kind for kind, _ in self._sets} == set(self._syntax.sets):
            options = {"max_pixels": str(self._max_pixels), "threads": "1"}
            data = io.BytesIO(self.before(key_frame))
            try:
                # The stream keeps its container, which holds nothing but memory.
                probed_stream = av.open(
                    data, "r", format=self._codec, options=options
                ).streams.video[0]
            except (av.error.FFmpegError, IndexError):
                return None
            if probed_stream.codec_context.width and probed_stream.codec_context.extradata:
                self._template = probed_stream
        return self._template

    def _leading_units(self, data: memoryview) -> Iterator[tuple[int, memoryview]]:
        """Yields type and bytes of each NAL unit before the first slice, which is not searched."""
        syntax = self._syntax
        match = _START_CODE.search(data)
        while match and match.end() < len(data):
            begin = match.end()
            kind = data[begin] >> syntax.shift & syntax.mask
            if kind in syntax.slices:
                return
            match = _START_CODE.search(data, begin)
            yield kind, data[begin : match.start() if match else len(data)]


def _first_number(payload: memoryview) -> int:
    """Returns the Exp-Golomb number that *payload* begins with: a set's id, 255 at most."""
    bits = int.from_bytes(bytes(payload[:3]).ljust(3, b"\0"), "big")
    zeros = 24 - bits.bit_length()
    return min(255, (bits >> (23 - 2 * zeros)) - 1) if zeros <= 8 else 255
