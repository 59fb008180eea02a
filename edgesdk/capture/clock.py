"""Capture timestamps and pacing. Pure: time is passed in."""

from __future__ import annotations

from collections import deque

from edgesdk.support.time_units import SECOND

__all__ = ["ArrivalClock", "MediaTime", "Pace", "PacketClock"]


# The minimum delay is tracked over this number of time windows, each of this length.
SPANS = 4
SPAN_NS = SECOND // 4
# A clock whose delay grows by less is a usual one: a crystal, and the jitter of the network.
DRIFT_MIN = 0.03
# A packet that is so much earlier than the least delay allows shows that the clock was set.
EARLY_NS = SECOND // 20
# The maximum assumed age of a live frame on arrival, regardless of its timestamp. Longer delays are
# already taken out of the arrival times; see :mod:`edgesdk.capture.policies.arrivals`.
DELAY_MAX_NS = SECOND

# A step in a recording is a jump if it is both longer than this and ten times the one before.
JUMP_NS = 2 * SECOND
JUMP_RATIO = 10


class ArrivalClock:
    """Maps the presentation timestamps of one live connection to the local clock.

    A frame cannot arrive before it was captured, so the packet with the least delay gives the best
    estimate of the clock offset, and network jitter does not affect capture times. This assumes a
    correct camera clock, but many run slow or fast, stall, are set while running, or repeat a
    timestamp. Therefore only the last second is used, a steadily growing delay is treated as a slow
    clock, and a timestamp that does not advance is ignored.
    """

    def __init__(self) -> None:
        # Of each span that has ended: (arrival, offset) of the packet with the least offset.
        self._spans: deque[tuple[int, int]] = deque(maxlen=SPANS)
        self._min_offset: tuple[int, int] | None = None
        self._span_end = 0
        self._newest: tuple[int, int] = (0, 0)
        self._presented: int | None = None
        self._last = 0
        self._stamps: tuple[int, int] | None = None  # presentation and decoding, of the last packet
        self._has_b_frames = False

    def arrived(
        self, presentation_ns: int, arrival_ns: int, decoding_ns: int | None = None
    ) -> None:
        """Records a packet. Call it in arrival order.

        Once B-frames have been seen, the offset follows *decoding_ns*. Their presentation times
        jump ahead by a varying number of frames, which would look like a clock that is set.
        """
        stamp_ns = presentation_ns
        if decoding_ns is not None:
            before, self._stamps = self._stamps, (presentation_ns, decoding_ns)
            is_reordered = before and presentation_ns < before[0] and decoding_ns > before[1]
            if is_reordered and not self._has_b_frames:
                self._has_b_frames, self._min_offset = True, None
            stamp_ns = decoding_ns if self._has_b_frames else presentation_ns
        offset = arrival_ns - stamp_ns
        self._newest = (arrival_ns, offset)
        extra_delay_ns = 0 if self._min_offset is None else offset - self._offset(arrival_ns)
        if self._min_offset is None or not -EARLY_NS <= extra_delay_ns <= DELAY_MAX_NS:
            self._begin(arrival_ns, offset)
        elif arrival_ns >= self._span_end:
            self._spans.append(self._min_offset)
            self._min_offset, self._span_end = self._newest, arrival_ns + SPAN_NS
        elif offset <= self._min_offset[1]:
            self._min_offset = self._newest

    def capture_time(self, presentation_ns: int | None, now_ns: int) -> int:
        """Returns a frame's capture time: at most *now_ns*, and later than the previous frame's.

        Call it in presentation order.
        """
        guess = now_ns
        if presentation_ns is not None and self._min_offset is not None:
            if self._presented is not None and presentation_ns <= self._presented:
                # Stamped as the one before, or earlier: the clock stands, was set back, or wrapped.
                self._begin(now_ns, now_ns - presentation_ns)
            guess = min(now_ns, presentation_ns + self._offset(now_ns))
            self._presented = presentation_ns
        self._last = max(guess, now_ns - DELAY_MAX_NS, self._last + 1)
        return self._last

    def _begin(self, arrival_ns: int, offset: int) -> None:
        """Resets the estimate of the camera's clock."""
        self._spans.clear()
        self._min_offset, self._span_end = (arrival_ns, offset), arrival_ns + SPAN_NS

    def _offset(self, now_ns: int) -> int:
        """Arrivals minus presentation times at *now_ns*, for a packet without delay."""
        assert self._min_offset is not None
        samples = [*self._spans, self._min_offset]
        drift = 0.0
        if len(self._spans) > 1:
            (first_ns, first), (last_ns, last) = self._spans[0], self._spans[-1]
            drift = min(1.0, (last - first) / max(1, last_ns - first_ns))
            drift = drift if drift > DRIFT_MIN else 0.0
        return min(offset + round(drift * (now_ns - sample_ns)) for sample_ns, offset in samples)


class PacketClock:
    """Gives capture times to the packets of a live connection that is not decoded.

    They arrive in decoding order, in which B-frames follow a frame that is shown after them.
    """

    def __init__(self) -> None:
        self._clock = ArrivalClock()
        # The presentation and capture times of the last two frames that are no B-frames.
        self._references: deque[tuple[int, int]] = deque(maxlen=2)

    def capture_time(
        self, presentation_ns: int | None, decoding_ns: int | None, now_ns: int
    ) -> int:
        """Returns the capture time of a packet that arrives at *now_ns*. Times increase in display
        order, by more than a microsecond."""
        if presentation_ns is not None:
            self._clock.arrived(presentation_ns, now_ns, decoding_ns)
        if presentation_ns is not None and len(self._references) == 2:
            (first, first_ns), (last, last_ns) = self._references
            if first < presentation_ns < last:
                return first_ns + (last_ns - first_ns) * (presentation_ns - first) // (last - first)
        taken_ns = self._clock.capture_time(presentation_ns, now_ns)
        if self._references:
            taken_ns = max(taken_ns, self._references[-1][1] + SECOND // 1000)
        self._references.append((presentation_ns or 0, taken_ns))
        return taken_ns


class Pace:
    """Computes the capture time of each frame of a file, and how long to wait until then.

    The first frame is captured now and each later one by the difference of media times after it,
    so that equal sampling rates pick equal frames however busy the machine is.

    *is_real_time*: a frame that is more than *max_lag_ns* overdue (the decoder is too slow, or the
    process was stopped) moves all that follow, since a camera does not deliver the past.
    Otherwise (``pace=fast``) nothing waits and capture times run ahead of the clock.
    """

    def __init__(self, *, is_real_time: bool, max_lag_ns: int = SECOND // 2) -> None:
        self._is_real_time = is_real_time
        self._max_lag_ns = max_lag_ns
        self._offset: int | None = None
        self._first = 0

    @property
    def origin_ns(self) -> int:
        """The time of the first frame, extrapolated from later ones. 0 before the first frame."""
        return 0 if self._offset is None else self._first + self._offset

    def shift(self, waited_ns: int) -> None:
        """Delays all frames that follow by so much."""
        if self._offset is not None:
            self._offset += waited_ns

    def place(self, media_ns: int, now_ns: int) -> tuple[int, int]:
        """Returns (capture time on the clock of *now_ns*, nanoseconds to wait from now, >= 0)."""
        if self._offset is None:
            self._offset = now_ns - media_ns
            self._first = media_ns
        lag = now_ns - (media_ns + self._offset)
        if self._is_real_time and lag > self._max_lag_ns:
            self._offset += lag
        capture_ns = media_ns + self._offset
        return capture_ns, max(0, capture_ns - now_ns) if self._is_real_time else 0


class MediaTime:
    """Converts a recording's timestamps to a monotonic timeline without jumps.

    Timestamps jump when a camera's clock is set or recordings are concatenated. Such a step is
    replaced with the usual frame interval, but a long step that repeats (one frame per minute) is
    accepted. Frames with equal timestamps, from a clock with one-second resolution, are spread over
    the interval to the next timestamp.
    """

    def __init__(self) -> None:
        self._stamp: int | None = None
        self._step: int | None = None
        self._time = 0
        self._stamp_offset_ns = 0  # of the last stamp
        self.jumps = 0

    def place(self, stamp_ns: int | None, frame_ns: int) -> int:
        """Returns the media time of the next frame. *frame_ns* is the nominal frame interval."""
        before, self._stamp = self._stamp, stamp_ns
        if before is None or stamp_ns is None:
            self._time = (stamp_ns or 0) if self._step is None else self._time + frame_ns
            self._step = frame_ns
            return self._time
        step, typical_step = stamp_ns - before, self._step or frame_ns
        if step > 0:
            self._step = step
        if step < 0 or (step > JUMP_NS and step > JUMP_RATIO * typical_step):
            self.jumps += 1
            step, self._stamp_offset_ns = min(typical_step, frame_ns, SECOND), 0
        elif step == 0:
            step = min(typical_step, frame_ns, SECOND)
            self._stamp_offset_ns += step
        elif self._stamp_offset_ns:
            due = step - self._stamp_offset_ns
            step = max(due, min(typical_step, frame_ns) // 4)
            self._stamp_offset_ns = step - due
        self._time += step
        return self._time
