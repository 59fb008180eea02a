"""Estimates the capture times that firmware leaves out."""

from __future__ import annotations

from edgesdk.core.ring import FrameProperties
from edgesdk.support.time_units import SECOND

_ASSUMED_FPS = 30.0
# A time that is older than this says nothing about the camera's latency.
_MAX_LATENCY_NS = SECOND
_LATENCY_MEMORY_NS = SECOND


class CaptureTimeEstimator:
    """Completes the capture times of one ring's frames, which it must see in order. Pure.

    Times that the writer has set are never changed. Estimates increase from frame to frame.
    """

    def __init__(self) -> None:
        self._last_mono_ns = 0
        self._last_utc_ns = 0
        # The time from capture to reading, of the last frame that had a capture time.
        self._latency_ns = 0
        self._latency_expires_ns = 0

    def complete(
        self, properties: FrameProperties, newer_frames: int, now_ns: int, now_utc_ns: int
    ) -> tuple[int, int]:
        """Returns the monotonic and UTC capture times of a frame that is read at *now_ns*.

        *newer_frames* is the number of frames that wait behind it in the ring.
        """
        mono_ns = properties.capture_mono_ns
        utc_ns = properties.capture_utc_ns

        # A UTC time may be coarse, from a replayed video, or from before the clock was set.
        utc_age_ns = now_utc_ns - utc_ns
        is_utc_plausible = utc_ns > self._last_utc_ns and 0 <= utc_age_ns <= _MAX_LATENCY_NS
        if not mono_ns and is_utc_plausible:
            mono_ns = self._after_last(now_ns - utc_age_ns, now_ns)

        if not mono_ns:
            mono_ns = self._from_arrival(properties.frame_rate, newer_frames, now_ns)
        elif 0 <= now_ns - mono_ns <= _MAX_LATENCY_NS:
            self._latency_ns = now_ns - mono_ns
            self._latency_expires_ns = now_ns + _LATENCY_MEMORY_NS

        self._last_mono_ns = mono_ns
        self._last_utc_ns = utc_ns
        if not utc_ns:
            utc_ns = now_utc_ns - max(0, now_ns - mono_ns)
        return mono_ns, utc_ns

    def _from_arrival(self, frame_rate: float, newer_frames: int, now_ns: int) -> int:
        """Estimates a capture time from the time at which the frame is read."""
        # Without the latency of its neighbours, it would be later than the next frame with a time.
        latency_ns = self._latency_ns if now_ns < self._latency_expires_ns else 0
        newest_capture_ns = now_ns - latency_ns

        # Frames that waited in the ring are read together, but were not captured together.
        nominal_period_ns = int(SECOND / (frame_rate or _ASSUMED_FPS))
        max_period_ns = max(0, newest_capture_ns - self._last_mono_ns) // (newer_frames + 1)
        period_ns = min(nominal_period_ns, max_period_ns)
        return self._after_last(newest_capture_ns - newer_frames * period_ns, now_ns)

    def _after_last(self, mono_ns: int, now_ns: int) -> int:
        """Moves *mono_ns* to just after the previous frame if needed, but not beyond *now_ns*."""
        return max(mono_ns, min(self._last_mono_ns + 1, now_ns))
