"""The rule by which frames are sampled. Pure.

The ``sample`` operator and the capture worker both apply it. A frame that is not picked leaves a
sampler unchanged, so the operator picks the same frames whether or not the worker has already left
out the others.
"""

from __future__ import annotations

import math

# A frame may be early by this share of a period.
_EARLY_SHARE = 0.05
# A camera that reports up to this many times the sampling rate has every frame picked.
_RATE_TOLERANCE = 1.01
# The keyframe interval that stands for "no keyframe yet": longer than any period.
_NO_KEYFRAME_NS = 1 << 62
# The error of a time that was computed with floats.
_ROUNDING_NS = 100


def keyframes_suffice(interval_ns: int, fps: float) -> bool:
    """Returns whether keyframes that are *interval_ns* apart can supply *fps* frames per second."""
    return interval_ns * fps <= 1e9 * (1 + _EARLY_SHARE)


def periods_between(earlier_ns: int, later_ns: int, fps: float) -> int:
    """Returns the number of whole sampling periods between those that contain the two times."""
    return max(0, _period(later_ns, fps) - _period(earlier_ns, fps) - 1)


def next_due_ns(time_ns: int, fps: float, frame_rate: float) -> int:
    """Returns from when a sampler that has seen a frame at *time_ns* may pick another.
    *frame_rate* is the camera's, or 0."""
    if _picks_every_frame(frame_rate, fps):
        return time_ns
    return math.floor((_period(time_ns, fps) + 1 - _EARLY_SHARE) * 1e9 / fps) - _ROUNDING_NS


def _picks_every_frame(frame_rate: float, fps: float) -> bool:
    return 0 < frame_rate <= fps * _RATE_TOLERANCE


def _period(time_ns: int, fps: float) -> int:
    """Returns the number of the sampling period that a frame at *time_ns* belongs to."""
    return math.floor((time_ns * fps) / 1e9 + _EARLY_SHARE)


class KeyframeClock:
    """Measures the keyframe interval of a stream. It must see every keyframe, in display order."""

    def __init__(self) -> None:
        self._incarnation: int | None = None
        self._keyframe_ns: int | None = None
        self._interval_ns = 0

    def observe(self, capture_ns: int, incarnation: int, *, key: bool) -> int:
        """Returns 0 for a keyframe. For another frame it returns the last interval between
        keyframes or the time since the last one, whichever is longer."""
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._keyframe_ns = None
            self._interval_ns = 0

        if key:
            if self._keyframe_ns is not None:
                self._interval_ns = capture_ns - self._keyframe_ns
            self._keyframe_ns = capture_ns
            return 0
        if self._keyframe_ns is None:
            return _NO_KEYFRAME_NS
        return max(1, self._interval_ns, capture_ns - self._keyframe_ns)


class RateSampler:
    """Picks the first frame at or after each k/*fps* seconds.

    The choice depends only on timestamps, not on when sampling started, so equal rates select the
    same frames. A frame may be early by up to a twentieth of the period. If the camera reports at
    most *fps*, every frame is picked, because timestamp jitter would otherwise put two frames into
    one period and none into the next. With *keyframes*, other frames are not eligible while
    keyframes are frequent enough.
    """

    def __init__(self, fps: float, *, keyframes: bool = False) -> None:
        self._fps = fps
        self._prefers_keyframes = keyframes
        self._last_period: int | None = None  # of the last picked frame
        self._incarnation: int | None = None

    def is_due(self, time_ns: int, incarnation: int, frame_rate: float, interval_ns: int) -> bool:
        """Returns whether a frame is due; call :meth:`picked` if it is then used.

        *time_ns* counts from the stream's origin, *frame_rate* is the camera's (0 if unknown), and
        *interval_ns* is the result of :meth:`KeyframeClock.observe`.
        """
        is_keyframe = not interval_ns
        if (
            self._prefers_keyframes
            and not is_keyframe
            and keyframes_suffice(interval_ns, self._fps)
        ):
            return False
        if self._last_period is None or incarnation != self._incarnation:
            return True

        # Jitter may move a timestamp back by one period. A larger jump (another machine's frames in
        # the same ring) restarts sampling.
        is_served = self._last_period - 1 <= _period(time_ns, self._fps) <= self._last_period
        return not is_served or _picks_every_frame(frame_rate, self._fps)

    def picked(self, time_ns: int, incarnation: int) -> None:
        """Records that the frame at *time_ns* serves its period."""
        self._last_period = _period(time_ns, self._fps)
        self._incarnation = incarnation
