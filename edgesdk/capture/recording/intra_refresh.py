"""Finds the keyframes of streams with intra refresh.

Such an encoder renews a stripe of each frame, and may make no IDR frame after its first. A recovery
point serves as its keyframe: decoding can begin there, but the image is whole only some frames
later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from edgesdk.capture.recording.nal_units import (
    SEI_RECOVERY_POINT,
    START_CODE,
    SYNTAX,
    read_exp_golomb,
    recovery_point_of,
)
from edgesdk.capture.recording.refresh_probe import RefreshProbe
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet
    from av.video.stream import VideoStream

_MAX_REFRESH_FRAMES = 600
_FRAMES_PER_REFERENCE = 4  # with up to three B-frames in a row
# Some encoders mark a refresh only by repeating their parameter sets. Ordinary streams may repeat
# them too, so they count only if they are some frames apart, no keyframe has come for a while, and
# decoding shows that the image is renewed.
_MIN_REFRESH_FRAMES = 4
_NEXT_KEYFRAME_WAIT_NS = 30 * SECOND
_SIZE_FIELD_POSITION = {"h264": 4, "hevc": 21}  # in MP4's header of the codec


def refresh_frames(packet: Packet[Any], stream: VideoStream) -> int:
    """Returns how many frames after a keyframe the image is whole; 0 for every other packet."""
    if not packet.is_keyframe or (codec := stream.codec_context.name) not in SYNTAX:
        return 0

    syntax = SYNTAX[codec]
    header = stream.codec_context.extradata or b""
    units = syntax.units(memoryview(packet), to_slice=True)
    if header.startswith(b"\1") and len(header) > _SIZE_FIELD_POSITION[codec]:
        units = syntax.sized_units(memoryview(packet), header[_SIZE_FIELD_POSITION[codec]] % 4 + 1)

    count = 0
    for unit_type, unit in units:
        if unit_type in syntax.slice_types:
            return 0 if unit_type in syntax.intra_types else min(count, _MAX_REFRESH_FRAMES)
        if unit_type == syntax.sei_type and (
            point := recovery_point_of(unit[syntax.header_bytes :])
        ):
            count = read_exp_golomb(point)
            if codec == "hevc":  # its count has a sign, and the odd codes are positive
                count = (count + 1) // 2 if count % 2 else 0
            elif stream.codec_context.has_b_frames:  # H.264 counts only reference frames
                count *= _FRAMES_PER_REFERENCE
    return 0


class KeyframeFinder:
    """Follows one stream in Annex B form, whose *codec* is ``h264`` or ``hevc``."""

    def __init__(self, codec: str, max_pixels: int) -> None:
        self._codec = codec
        self._max_pixels = max_pixels
        self._frames_since_sets = 0  # 0 before the first sets
        self._overdue_ns: int | None = None  # when a keyframe is; None before the first
        self._probe: RefreshProbe | None = None
        self._is_ordinary = False  # its repeated sets have proved to mark nothing
        self._refresh_frames = 0  # as the probe has found

    def read(
        self, data: memoryview, time_ns: int, *, is_key: bool = False
    ) -> tuple[bool, bytes | None]:
        """Returns whether the next frame is a keyframe, as it is if its source says that it
        *is_key*. If it lacks the recovery point that decoders need, also returns it with one."""
        syntax = SYNTAX[self._codec]
        has_sets = False
        slice_bytes = 0
        for unit_type, unit in syntax.units(data, to_slice=True):
            has_sets |= unit_type == syntax.set_types[0]
            is_key |= unit_type in syntax.intra_types
            if unit_type == syntax.sei_type:
                is_key |= recovery_point_of(unit[syntax.header_bytes :]) is not None
            elif unit_type in syntax.slice_types:
                slice_bytes = len(unit)

        period = self._frames_since_sets
        self._frames_since_sets = 1 if has_sets else period + bool(period)
        if is_key:
            self._is_ordinary |= self._probe is not None and self._overdue_ns is not None
            self._overdue_ns = time_ns + _NEXT_KEYFRAME_WAIT_NS
            self._probe = None
            return True, None

        may_be_start = has_sets and slice_bytes > 0 and not 0 < period < _MIN_REFRESH_FRAMES
        if self._is_ordinary or time_ns < (self._overdue_ns or 0):
            return False, None
        if not self._refresh_frames:
            self._probe_refresh(data, may_be_start)
        if not (may_be_start and self._refresh_frames):
            return False, None

        # The start code that preceded the slice now precedes the new unit.
        point = _recovery_point(self._codec, self._refresh_frames)
        return True, b"".join([data[:-slice_bytes], point, START_CODE, data[-slice_bytes:]])

    def _probe_refresh(self, data: memoryview, may_be_start: bool) -> None:
        if self._probe is None and may_be_start:
            self._probe = RefreshProbe(self._codec, self._max_pixels)
        if (probe := self._probe) is None:
            return

        probe.add(data)
        if may_be_start and probe.frames > 1 and probe.is_whole():
            self._refresh_frames = probe.frames - 1
            self._probe = None
        elif probe.frames > _MAX_REFRESH_FRAMES:
            self._is_ordinary = True
            self._probe = None


def _recovery_point(codec: str, frames: int) -> bytes:
    """Returns an SEI unit which states that the image is about whole after *frames*."""
    header, code, flags = (
        (b"\6", frames + 1, "0000") if codec == "h264" else (b"\x4e\1", 2 * frames, "00")
    )
    bits = f"{code:0{2 * code.bit_length() - 1}b}{flags}1"  # the last bit ends the message
    size = (len(bits) + 7) // 8
    payload = int(bits.ljust(8 * size, "0"), 2).to_bytes(size, "big")
    return header + bytes([SEI_RECOVERY_POINT, size]) + payload + b"\x80"
