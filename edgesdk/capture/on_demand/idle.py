"""Decodes only the keyframes of a still camera, and the frames between them after a change."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from edgesdk.capture.demand import watched_pixels
from edgesdk.capture.frames import DecodedFrame
from edgesdk.capture.on_demand.catch_up import CatchUpQueue
from edgesdk.capture.on_demand.thumbnails import Thumbnail, differ, thumbnail_of
from edgesdk.support.time_units import SECOND

__all__ = ["IdleDecoding", "PacketSizeMonitor"]

# With more frequent keyframes, as in MJPEG, only some are compared.
_MIN_CHECK_INTERVAL_NS = 9 * SECOND // 10
# Frames are held for less time than they stay buffered. A camera with a longer GOP is not idle.
_MAX_HOLD_NS = 9 * SECOND // 2
# The node needs this long to see motion in the held frames, and to withdraw its demand.
_MIN_AWAKE_NS = 3 * SECOND

# A run of this many packets is unusual if it exceeds the usual size by the factor plus the margin.
_SIZE_WINDOW = 4
_SIZE_FACTOR = 1.3
_SIZE_MARGIN = 0.003  # of a keyframe; the tiny packets of a still scene vary by large factors
_REMEMBERED_GOPS = 3
_MAX_GOP_PACKETS = 600


class PacketSizeMonitor:
    """Notices packets that are larger than those at the same place in earlier GOPs. Pure.

    In a still scene, sizes depend mostly on the distance from the keyframe.
    """

    def __init__(self) -> None:
        self._earlier_gops: deque[list[int]] = deque(maxlen=_REMEMBERED_GOPS)
        self._gop: list[int] = []
        self._margin_bytes = 0.0

    def forget(self) -> None:
        """Forgets all but the last GOP, because something moved during the earlier ones."""
        while len(self._earlier_gops) > 1:
            self._earlier_gops.popleft()

    def is_unusual(self, packet_bytes: int, *, is_key: bool) -> bool:
        """Takes the next packet's size, and returns whether it completes a run of large ones."""
        if is_key or len(self._gop) >= _MAX_GOP_PACKETS:
            self._earlier_gops.append(self._gop)
            self._gop = []
            self._margin_bytes = _SIZE_MARGIN * packet_bytes
            return False

        self._gop.append(packet_bytes)
        position = len(self._gop)
        window = slice(max(0, position - _SIZE_WINDOW), position)
        usual_sizes = [sum(gop[window]) for gop in self._earlier_gops if len(gop) >= position]
        if not usual_sizes:
            return False
        return sum(self._gop[window]) > _SIZE_FACTOR * max(usual_sizes) + self._margin_bytes


class IdleDecoding:
    """Passes on the buffered frames of one connection. Times are CLOCK_MONOTONIC.

    While idle, it holds each GOP until the next keyframe. If that looks like the previous one, the
    held frames are marked ``is_idle``, so that they are not decoded. Otherwise it wakes, and passes
    them on as usual. A frame with an unusually large packet is compared at once.
    """

    def __init__(self) -> None:
        self._queue = CatchUpQueue()
        self._sizes = PacketSizeMonitor()
        self._held_frames: list[DecodedFrame] = []
        # The keyframe with which later frames are compared, and its capture time. None while awake.
        self._reference: Thumbnail | None = None
        self._reference_ns = 0
        self._last_keyframe_ns = 0
        self._awake_until_ns = 0

    def take(
        self, frame: DecodedFrame, idle_mask: bytes | None, now_ns: int
    ) -> Iterator[DecodedFrame]:
        """Takes a frame, and yields those to publish now. *idle_mask* is the demand's ``idle``."""
        frame.is_buffered = True
        is_unusually_large = self._sizes.is_unusual(frame.packet_bytes, is_key=frame.key)
        if self._reference is None:
            yield from self._take_while_awake(frame, idle_mask, now_ns)
        else:
            yield from self._take_while_idle(frame, idle_mask, now_ns, is_unusually_large)

        if frame.key:
            self._last_keyframe_ns = frame.taken_ns

    def flush(self) -> list[DecodedFrame]:
        """Returns the frames that are still held when the connection has ended."""
        return [*self._queue.flush(), *self._held_frames]

    def _take_while_awake(
        self, frame: DecodedFrame, idle_mask: bytes | None, now_ns: int
    ) -> Iterator[DecodedFrame]:
        self._queue.add(frame)
        yield from self._queue.release(now_ns)
        if frame.key and idle_mask is not None:
            self._try_to_idle(frame, now_ns)

    def _take_while_idle(
        self, frame: DecodedFrame, idle_mask: bytes | None, now_ns: int, is_unusually_large: bool
    ) -> Iterator[DecodedFrame]:
        self._held_frames.append(frame)
        since_reference_ns = frame.taken_ns - self._reference_ns
        is_checkpoint = frame.key and since_reference_ns >= _MIN_CHECK_INTERVAL_NS
        must_compare = is_checkpoint or is_unusually_large
        is_overdue = since_reference_ns > _MAX_HOLD_NS

        if idle_mask is None or is_overdue or (must_compare and self._differs(frame, idle_mask)):
            self._wake(now_ns)
        elif is_checkpoint:
            yield from self._end_still_gop(frame)
        yield from self._queue.release(now_ns)

    def _try_to_idle(self, keyframe: DecodedFrame, now_ns: int) -> None:
        has_short_gop = keyframe.taken_ns - self._last_keyframe_ns <= _MAX_HOLD_NS
        if has_short_gop and not self._queue and now_ns >= self._awake_until_ns:
            self._reference = thumbnail_of(keyframe)
            self._reference_ns = keyframe.taken_ns
            self._sizes.forget()

    def _differs(self, frame: DecodedFrame, idle_mask: bytes) -> bool:
        """Returns whether *frame* differs from the reference within the mask, or is damaged."""
        assert self._reference is not None
        thumbnail = thumbnail_of(frame)
        return thumbnail is None or differ(self._reference, thumbnail, watched_pixels(idle_mask))

    def _end_still_gop(self, keyframe: DecodedFrame) -> list[DecodedFrame]:
        """Returns the held frames, of which only *keyframe* is to be decoded."""
        self._reference = thumbnail_of(keyframe)
        self._reference_ns = keyframe.taken_ns
        frames, self._held_frames = self._held_frames, []
        for frame in frames:
            frame.is_idle = frame is not keyframe
        return frames

    def _wake(self, now_ns: int) -> None:
        self._queue.resume_from(self._held_frames[0], now_ns)
        for frame in self._held_frames:
            self._queue.add(frame)

        backlog_ns = now_ns - self._reference_ns
        self._awake_until_ns = now_ns + backlog_ns + _MIN_AWAKE_NS
        self._held_frames = []
        self._reference = None
