"""Keeps the last seconds of an encoded stream, and decodes any of its frames."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from edgesdk.core.limits import buffer_bytes
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame

__all__ = ["RETENTION_NS", "BufferedPacket", "PacketBuffer"]

RETENTION_NS = 8 * SECOND
"""For how long after its arrival a frame can be decoded."""

# These bound the memory, and the time to catch up, if a keyframe does not come.
_MAX_PACKETS = 1500
_MAX_BYTES = buffer_bytes()
# A frame is often asked for again just after the next one, which would mean decoding its GOP again.
_CACHED_FRAMES = 3
_MAX_IDLE_KEYFRAMES = 2  # after a whole GOP, decoding must begin at a keyframe anyway
_MAX_REORDER_DEPTH = 16  # packets; H.264 and H.265 reorder no further


@dataclass(slots=True, eq=False)
class BufferedPacket:
    """Holds one packet. *number* counts packets in decoding order, and *keyframe_number* is that
    of the keyframe from which it decodes."""

    packet: Packet[Any]
    number: int
    keyframe_number: int
    arrived_ns: int
    follows_loss: bool
    refresh_frames: int = 0


class PacketBuffer:
    """Decodes buffered frames with *decoder*. One thread may add while another decodes.

    Decoding continues from the previous frame if that is an earlier one of the same GOP, and
    otherwise begins at the keyframe. An idle decoder is replaced by the result of *new_decoder*.

    Attributes:
        damaged: The number of requested frames that could not be decoded.
        reorder_depth: The most packets that the decoder was found to need beyond a frame's own.
    """

    def __init__(
        self,
        decoder: VideoCodecContext,
        new_decoder: Callable[[], VideoCodecContext] | None = None,
    ) -> None:
        self.damaged = 0
        self.reorder_depth = 0
        self._decoder = decoder
        self._new_decoder = new_decoder

        self._lock = threading.Lock()  # for the packets
        self._packets: deque[BufferedPacket] = deque()
        self._keyframes: deque[BufferedPacket] = deque()
        self._bytes = 0
        self._next_number = 0

        # The decoder's state. Packets are given by number, and a damaged frame is None.
        self._decoder_lock = threading.Lock()
        self._idle_keyframes: int | None = None  # since it was last used; None while it is new
        self._position: int | None = None  # the packet that it needs next
        self._start_number = 0  # the keyframe at which it began
        self._is_damaged = False  # since the last keyframe
        self._pending_numbers: set[int] = set()  # the packets whose frames it still holds
        self._outputs: dict[int, VideoFrame | None] = {}  # of its last call
        self._cache: deque[tuple[int, VideoFrame | None]] = deque(maxlen=_CACHED_FRAMES)

    def add(
        self,
        packet: Packet[Any],
        arrived_ns: int,
        *,
        is_leading: bool,
        follows_loss: bool,
        refresh_frames: int = 0,
    ) -> BufferedPacket | None:
        """Takes *packet* over, whose timestamps :meth:`decode` overwrites. Returns None for one
        that precedes the first whole frame.

        A packet that *is_leading* is displayed before the last keyframe, and may need the GOP
        before it. A keyframe gives whole frames only *refresh_frames* later.
        """
        with self._lock:
            number = self._next_number
            if not packet.is_keyframe and not self._keyframes:
                return None

            buffered = BufferedPacket(
                packet, number, number, arrived_ns, follows_loss, refresh_frames
            )
            self._next_number += 1
            self._bytes += packet.size
            self._packets.append(buffered)
            if packet.is_keyframe:
                self._keyframes.append(buffered)

            start = self._start_for(number, is_leading and not packet.is_keyframe)
            buffered.keyframe_number = (start or self._keyframes[0]).number
            self._discard_old(arrived_ns)
        if packet.is_keyframe:
            self._replace_idle_decoder()
        return buffered if start else None

    def decode(self, target: BufferedPacket) -> VideoFrame | None:
        """Returns the frame of *target*, or None if it is damaged or no longer buffered."""
        with self._decoder_lock:
            self._idle_keyframes = 0
            return self._frame_of(target)

    def _start_for(self, number: int, is_leading: bool) -> BufferedPacket | None:
        """Returns the last keyframe from which the newest packet, *number*, decodes whole."""
        keyframes = reversed(self._keyframes)
        if is_leading and len(self._keyframes) > 1:
            next(keyframes)
        return next((key for key in keyframes if key.number + key.refresh_frames <= number), None)

    def _replace_idle_decoder(self) -> None:
        """Frees the frames that an unused decoder keeps in its pool."""
        if self._new_decoder is None or not self._decoder_lock.acquire(blocking=False):
            return
        try:
            if self._idle_keyframes is not None:
                self._idle_keyframes += 1
            if self._idle_keyframes == _MAX_IDLE_KEYFRAMES:
                self._decoder = self._new_decoder()
                self._idle_keyframes = None
                self._position = None
                self._outputs = {}
                self._cache.clear()
        finally:
            self._decoder_lock.release()

    def _frame_of(self, target: BufferedPacket) -> VideoFrame | None:
        for number, frame in self._cache:
            if number == target.number:
                return frame

        if target.number not in self._outputs:
            self._decode_until(target)
        frame = self._outputs.get(target.number)
        if frame is None:
            self.damaged += 1
        self._cache.append((target.number, frame))
        return frame

    def _discard_old(self, now_ns: int) -> None:
        keyframes = self._keyframes
        # With intra refresh, the frames after a keyframe may decode from an earlier one.
        oldest_needed = 0
        for keyframe in keyframes:
            if keyframe.arrived_ns >= now_ns - RETENTION_NS:
                break
            oldest_needed = keyframe.keyframe_number
        while keyframes[0].number < oldest_needed:
            keyframes.popleft()

        packets = self._packets
        while (
            packets[0].number < keyframes[0].number
            or len(packets) > _MAX_PACKETS
            or (self._bytes > _MAX_BYTES and len(packets) > 1)
        ):
            self._bytes -= packets.popleft().packet.size

    def _packet(self, number: int) -> BufferedPacket | None:
        with self._lock:
            index = number - self._packets[0].number
            return self._packets[index] if 0 <= index < len(self._packets) else None

    def _decode_until(self, target: BufferedPacket) -> None:
        if self._position is None or not self._can_continue(self._position, target):
            self._decoder.flush_buffers()
            self._pending_numbers.clear()
            self._start_number = target.keyframe_number
            self._position = target.keyframe_number
        self._outputs = {}

        last_useful_number = target.number + _MAX_REORDER_DEPTH
        while target.number not in self._outputs and self._position <= last_useful_number:
            buffered = self._packet(self._position)
            if buffered is None:
                self._drain(target)
                return
            self._position += 1
            self._outputs = self._feed(buffered)

    def _can_continue(self, position: int, target: BufferedPacket) -> bool:
        """Returns whether the decoder, at *position*, reaches *target* without starting again."""
        if self._start_number > target.keyframe_number:
            return False
        is_on_the_way = target.keyframe_number <= position <= target.number
        return is_on_the_way or target.number in self._pending_numbers

    def _drain(self, target: BufferedPacket) -> None:
        """Takes the frames that the decoder holds back. It must then begin at a keyframe again."""
        assert self._position is not None
        packets_after_target = self._position - 1 - target.number
        self._outputs = self._feed(None)
        self._position = None
        if self._outputs.get(target.number) is not None:
            self.reorder_depth = max(self.reorder_depth, packets_after_target + 1)

    def _feed(self, buffered: BufferedPacket | None) -> dict[int, VideoFrame | None]:
        """Decodes a packet, or drains the decoder for None. Returns the frames by packet number."""
        import av

        packet = None
        if buffered is not None:
            packet = buffered.packet
            # A frame inherits these, and a camera's own timestamps may repeat or be missing.
            packet.pts = buffered.number
            packet.dts = None
            if packet.is_keyframe:
                self._is_damaged = False
            elif buffered.follows_loss:
                self._is_damaged = True
            self._is_damaged |= packet.is_corrupt

        try:
            frames = self._decoder.decode(packet)
        except av.error.FFmpegError:
            self._is_damaged = True
            return {} if buffered is None else {buffered.number: None}

        outputs: dict[int, VideoFrame | None] = {}
        for frame in frames:
            self._is_damaged |= frame.is_corrupt
            outputs[frame.pts or 0] = None if self._is_damaged else frame
        if buffered is not None:
            self._pending_numbers.add(buffered.number)
            recent_numbers = range(buffered.number - _MAX_REORDER_DEPTH, buffered.number + 1)
            self._pending_numbers.intersection_update(recent_numbers)
            self._pending_numbers.difference_update(outputs)
        return outputs
