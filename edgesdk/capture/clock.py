"""Capture timestamps and pacing. Pure: time is passed in."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from edgesdk.support.time_units import SECOND

__all__ = ["ArrivalClock", "LocalClock", "MediaTime", "Pace", "PacketClock"]


# The smallest offset is tracked over this number of time spans, each of this length.
SPANS = 4
SPAN_NS = SECOND // 4
# An offset that grows by less than this share of the time is put down to jitter and normal drift.
DRIFT_MIN = 0.03
# A packet that arrives this much earlier than the offset allows shows that the clock was set.
EARLY_NS = SECOND // 20
# The maximum assumed age of a live frame on arrival, regardless of its timestamp. Longer delays are
# already taken out of the arrival times; see :mod:`edgesdk.capture.policies.arrivals`.
DELAY_MAX_NS = SECOND

# A step in a recording is a jump if it is both longer than this and ten times the one before.
JUMP_NS = 2 * SECOND
JUMP_RATIO = 10

_MIN_REFERENCE_STEP_NS = SECOND // 1000


class _OffsetSample(NamedTuple):
    """Holds a packet's arrival time, and its "offset": that time minus the packet's timestamp."""

    arrival_ns: int
    offset_ns: int


class _ReferenceFrame(NamedTuple):
    """Holds the times of a frame that is not a B-frame."""

    presentation_ns: int
    capture_ns: int


class ArrivalClock:
    """Maps the presentation timestamps of one live connection to the local clock.

    A frame cannot arrive before it was captured, so the packet with the least delay gives the best
    estimate of the clock offset, and network jitter does not affect capture times. This assumes a
    correct camera clock, but many run slow or fast, stall, are set while running, or repeat a
    timestamp. Therefore only the last second is used, a steadily growing delay is treated as a slow
    clock, and a timestamp that does not advance is ignored.
    """

    def __init__(self) -> None:
        # The sample with the smallest offset of each past span, and of the current one.
        self._past_minima: deque[_OffsetSample] = deque(maxlen=SPANS)
        self._current_minimum: _OffsetSample | None = None
        self._span_end_ns = 0

        self._last_packet_stamps_ns: tuple[int, int] | None = None  # presentation and decoding
        self._has_b_frames = False

        self._last_presentation_ns: int | None = None
        self._last_capture_ns = 0

    def arrived(
        self, presentation_ns: int, arrival_ns: int, decoding_ns: int | None = None
    ) -> None:
        """Records a packet. Call it in arrival order.

        Once B-frames have been seen, the offset follows *decoding_ns*. Their presentation times
        jump ahead by a varying number of frames, which would look like a clock that is set.
        """
        stamp_ns = presentation_ns
        if decoding_ns is not None:
            self._detect_b_frames(presentation_ns, decoding_ns)
            if self._has_b_frames:
                stamp_ns = decoding_ns

        sample = _OffsetSample(arrival_ns, arrival_ns - stamp_ns)
        if self._current_minimum is None or self._has_jumped(sample):
            self._restart(sample)
        elif arrival_ns >= self._span_end_ns:
            self._past_minima.append(self._current_minimum)
            self._begin_span(sample)
        elif sample.offset_ns <= self._current_minimum.offset_ns:
            self._current_minimum = sample

    def capture_time(self, presentation_ns: int | None, now_ns: int) -> int:
        """Returns a frame's capture time: at most *now_ns*, and later than the previous frame's.

        Call it in presentation order.
        """
        estimate_ns = now_ns
        if presentation_ns is not None and self._current_minimum is not None:
            previous_ns = self._last_presentation_ns
            if previous_ns is not None and presentation_ns <= previous_ns:
                # The camera's clock has stopped, was set back, or has wrapped.
                self._restart(_OffsetSample(now_ns, now_ns - presentation_ns))
            estimate_ns = min(now_ns, presentation_ns + self._offset_at(now_ns))
            self._last_presentation_ns = presentation_ns

        self._last_capture_ns = max(estimate_ns, now_ns - DELAY_MAX_NS, self._last_capture_ns + 1)
        return self._last_capture_ns

    def _detect_b_frames(self, presentation_ns: int, decoding_ns: int) -> None:
        """Discards the estimate at the first packet that is shown before the previous one."""
        previous_stamps_ns = self._last_packet_stamps_ns
        self._last_packet_stamps_ns = presentation_ns, decoding_ns
        if previous_stamps_ns is None or self._has_b_frames:
            return

        previous_presentation_ns, previous_decoding_ns = previous_stamps_ns
        if presentation_ns < previous_presentation_ns and decoding_ns > previous_decoding_ns:
            self._has_b_frames = True
            self._current_minimum = None

    def _has_jumped(self, sample: _OffsetSample) -> bool:
        """Returns whether *sample* is too far from the estimate to be explained by its delay."""
        extra_delay_ns = sample.offset_ns - self._offset_at(sample.arrival_ns)
        return not -EARLY_NS <= extra_delay_ns <= DELAY_MAX_NS

    def _restart(self, sample: _OffsetSample) -> None:
        """Resets the estimate of the camera's clock."""
        self._past_minima.clear()
        self._begin_span(sample)

    def _begin_span(self, sample: _OffsetSample) -> None:
        self._current_minimum = sample
        self._span_end_ns = sample.arrival_ns + SPAN_NS

    def _offset_at(self, now_ns: int) -> int:
        """Returns the offset that a packet without delay would have at *now_ns*."""
        assert self._current_minimum is not None
        samples = [*self._past_minima, self._current_minimum]
        drift = self._drift()
        return min(
            offset_ns + round(drift * (now_ns - arrival_ns)) for arrival_ns, offset_ns in samples
        )

    def _drift(self) -> float:
        """Returns how fast the offset grows: 0 for a correct clock, 1 for one that has stopped."""
        if len(self._past_minima) < 2:
            return 0.0

        oldest = self._past_minima[0]
        newest = self._past_minima[-1]
        elapsed_ns = max(1, newest.arrival_ns - oldest.arrival_ns)
        drift = min(1.0, (newest.offset_ns - oldest.offset_ns) / elapsed_ns)
        return drift if drift > DRIFT_MIN else 0.0


class LocalClock:
    """Replaces :class:`ArrivalClock` where the presentation times are on the local clock."""

    def arrived(
        self, presentation_ns: int, arrival_ns: int, decoding_ns: int | None = None
    ) -> None:
        """Does nothing: there is no offset to estimate."""

    def capture_time(self, presentation_ns: int | None, now_ns: int) -> int:
        return presentation_ns or now_ns


class PacketClock:
    """Gives capture times to the packets of a live connection that is not decoded.

    They arrive in decoding order, in which B-frames follow a frame that is shown after them. The
    time of a B-frame is therefore interpolated between the last two reference frames.
    """

    def __init__(self) -> None:
        self._clock = ArrivalClock()
        self._references: deque[_ReferenceFrame] = deque(maxlen=2)

    def capture_time(
        self, presentation_ns: int | None, decoding_ns: int | None, now_ns: int
    ) -> int:
        """Returns the capture time of a packet that arrives at *now_ns*. Times increase in display
        order, by more than a microsecond."""
        if presentation_ns is not None:
            self._clock.arrived(presentation_ns, now_ns, decoding_ns)

        if presentation_ns is not None and len(self._references) == 2:
            earlier, later = self._references
            if earlier.presentation_ns < presentation_ns < later.presentation_ns:
                return _interpolate_capture_ns(presentation_ns, earlier, later)

        capture_ns = self._clock.capture_time(presentation_ns, now_ns)
        if self._references:
            capture_ns = max(capture_ns, self._references[-1].capture_ns + _MIN_REFERENCE_STEP_NS)
        self._references.append(_ReferenceFrame(presentation_ns or 0, capture_ns))
        return capture_ns


def _interpolate_capture_ns(
    presentation_ns: int, earlier: _ReferenceFrame, later: _ReferenceFrame
) -> int:
    capture_span_ns = later.capture_ns - earlier.capture_ns
    presentation_span_ns = later.presentation_ns - earlier.presentation_ns
    position_ns = presentation_ns - earlier.presentation_ns
    return earlier.capture_ns + capture_span_ns * position_ns // presentation_span_ns


class Pace:
    """Computes the capture time of each frame of a file, and how long to wait until then.

    The first frame is captured now and each later one by the difference of media times after it,
    so that equal sampling rates pick equal frames however busy the machine is.

    If it *is_real_time*, a frame that is more than *max_lag_ns* overdue (the decoder is too slow,
    or the process was stopped) delays all later ones, since a camera does not deliver old frames.
    Otherwise (``pace=fast``) nothing waits and capture times run ahead of the clock.
    """

    def __init__(self, *, is_real_time: bool, max_lag_ns: int = SECOND // 2) -> None:
        self._is_real_time = is_real_time
        self._max_lag_ns = max_lag_ns
        self._offset_ns: int | None = None  # capture time minus media time
        self._first_media_ns = 0

    @property
    def origin_ns(self) -> int:
        """The time of the first frame, extrapolated from later ones. 0 before the first frame."""
        return 0 if self._offset_ns is None else self._first_media_ns + self._offset_ns

    def shift(self, waited_ns: int) -> None:
        """Delays all later frames by *waited_ns*."""
        if self._offset_ns is not None:
            self._offset_ns += waited_ns

    def place(self, media_ns: int, now_ns: int) -> tuple[int, int]:
        """Returns a frame's capture time on the clock of *now_ns*, and the nanoseconds to wait."""
        if self._offset_ns is None:
            self._offset_ns = now_ns - media_ns
            self._first_media_ns = media_ns

        lag_ns = now_ns - (media_ns + self._offset_ns)
        if self._is_real_time and lag_ns > self._max_lag_ns:
            self._offset_ns += lag_ns

        capture_ns = media_ns + self._offset_ns
        wait_ns = max(0, capture_ns - now_ns) if self._is_real_time else 0
        return capture_ns, wait_ns


class MediaTime:
    """Converts a recording's timestamps to a monotonic timeline without jumps.

    Timestamps jump when a camera's clock is set or recordings are concatenated. Such a step is
    replaced with the usual frame interval, but a long step that repeats (one frame per minute) is
    accepted. Frames with equal timestamps, from a clock with one-second resolution, are spread over
    the interval to the next timestamp.
    """

    def __init__(self) -> None:
        self.jumps = 0
        """The number of jumps that were removed."""
        self.is_cut = False
        """Whether the last frame follows a jump in which an object may have come or gone."""
        self._media_ns = 0
        self._last_stamp_ns: int | None = None
        self._last_step_ns: int | None = None
        # How far frames with equal timestamps have moved the media time ahead of that timestamp.
        self._lead_ns = 0

    def place(self, stamp_ns: int | None, frame_ns: int) -> int:
        """Returns the media time of the next frame. *frame_ns* is the nominal frame interval."""
        self.is_cut = False
        previous_stamp_ns = self._last_stamp_ns
        self._last_stamp_ns = stamp_ns
        if previous_stamp_ns is not None and stamp_ns is not None:
            self._media_ns += self._correct_step(stamp_ns - previous_stamp_ns, frame_ns)
            return self._media_ns

        is_first_frame = self._last_step_ns is None
        if is_first_frame:
            self._media_ns = stamp_ns or 0
        else:
            self._media_ns += frame_ns
        self._last_step_ns = frame_ns
        return self._media_ns

    def _correct_step(self, step_ns: int, frame_ns: int) -> int:
        """Returns by how much the media time advances when the timestamp moves by *step_ns*."""
        typical_step_ns = self._last_step_ns or frame_ns
        usual_interval_ns = min(typical_step_ns, frame_ns)
        substitute_step_ns = min(usual_interval_ns, SECOND)
        if step_ns > 0:
            self._last_step_ns = step_ns

        is_forward_jump = step_ns > JUMP_NS and step_ns > JUMP_RATIO * typical_step_ns
        if step_ns < 0 or is_forward_jump:
            self.jumps += 1
            self.is_cut = abs(step_ns) > JUMP_NS
            self._lead_ns = 0
            return substitute_step_ns

        if step_ns == 0:
            self._lead_ns += substitute_step_ns
            return substitute_step_ns

        if self._lead_ns:
            # Give the lead back, but advance by at least a quarter of a frame.
            remaining_step_ns = step_ns - self._lead_ns
            step_ns = max(remaining_step_ns, usual_interval_ns // 4)
            self._lead_ns = step_ns - remaining_step_ns
        return step_ns
