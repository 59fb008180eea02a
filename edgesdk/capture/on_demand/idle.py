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

_SIZE_WINDOW = 4  # packets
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
        end = len(self._gop)
        window = slice(max(0, end - _SIZE_WINDOW), end)
        usual_sizes = [sum(gop[window]) for gop in self._earlier_gops if len(gop) >= end]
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
        self._held: list[DecodedFrame] = []
        self._reference: Thumbnail | None = None  # of the last keyframe; None while awake
        self._reference_ns = 0
        self._keyframe_ns = 0
        self._awake_until_ns = 0

    def take(
        self, frame: DecodedFrame, watched: bytes | None, now_ns: int
    ) -> Iterator[DecodedFrame]:
        """Takes a frame, and yields those to publish now. *watched* is the demand's ``idle``."""
        frame.is_buffered = True
        has_grown = self._sizes.is_unusual(frame.packet_bytes, is_key=frame.key)
        if self._reference is None:
            self._queue.add(frame)
            yield from self._queue.release(now_ns)
            if frame.key and watched is not None:
                self._try_to_rest(frame, now_ns)
        else:
            self._held.append(frame)
            held_ns = frame.taken_ns - self._reference_ns
            is_checkpoint = frame.key and held_ns >= _MIN_CHECK_INTERVAL_NS
            is_suspect = is_checkpoint or has_grown
            is_overdue = held_ns > _MAX_HOLD_NS
            if watched is None or is_overdue or (is_suspect and self._has_changed(frame, watched)):
                self._wake(now_ns)
            elif is_checkpoint:
                yield from self._end_still_gop(frame)
            yield from self._queue.release(now_ns)

        if frame.key:
            self._keyframe_ns = frame.taken_ns

    def flush(self) -> list[DecodedFrame]:
        """Returns the frames that are still held when the connection has ended."""
        return [*self._queue.flush(), *self._held]

    def _try_to_rest(self, keyframe: DecodedFrame, now_ns: int) -> None:
        has_short_gop = keyframe.taken_ns - self._keyframe_ns <= _MAX_HOLD_NS
        if has_short_gop and not self._queue and now_ns >= self._awake_until_ns:
            self._reference = thumbnail_of(keyframe)
            self._reference_ns = keyframe.taken_ns
            self._sizes.forget()

    def _has_changed(self, frame: DecodedFrame, watched: bytes) -> bool:
        assert self._reference is not None
        thumbnail = thumbnail_of(frame)
        return thumbnail is None or differ(self._reference, thumbnail, watched_pixels(watched))

    def _end_still_gop(self, keyframe: DecodedFrame) -> list[DecodedFrame]:
        """Returns the held frames, of which only *keyframe* is to be decoded."""
        self._reference = thumbnail_of(keyframe)
        self._reference_ns = keyframe.taken_ns
        held, self._held = self._held, []
        for frame in held:
            frame.is_idle = frame is not keyframe
        return held

    def _wake(self, now_ns: int) -> None:
        self._queue.resume_from(self._held[0], now_ns)
        for frame in self._held:
            self._queue.add(frame)
        self._awake_until_ns = now_ns + _MIN_AWAKE_NS + now_ns - self._reference_ns
        self._held = []
        self._reference = None
