"""Estimates the capture times that firmware leaves out."""

from __future__ import annotations

from edgesdk.core.ring import FrameProperties
from edgesdk.support.time_units import SECOND

_ASSUMED_FPS = 30.0
# A time that is older than this says nothing about the camera's latency.
_MAX_LATENCY_NS = SECOND


class CaptureTimeEstimator:
    """Completes the capture times of one ring's frames, which it must see in order. Pure.

    Times that the writer has set are never changed. Estimates increase from frame to frame.
    """

    def __init__(self) -> None:
        self._last_mono_ns = self._last_utc_ns = 0
        self._latency_ns = self._latency_until_ns = 0

    def complete(
        self, properties: FrameProperties, newer_frames: int, now_ns: int, now_utc_ns: int
    ) -> tuple[int, int]:
        """Returns the monotonic and UTC times of a frame with *newer_frames* behind it."""
        mono_ns, utc_ns = properties.capture_mono_ns, properties.capture_utc_ns
        # A UTC time may be coarse, from a replayed video, or from before the clock was set.
        if not mono_ns and utc_ns > self._last_utc_ns and 0 <= now_utc_ns - utc_ns <= SECOND:
            mono_ns = self._after_last(now_ns - (now_utc_ns - utc_ns), now_ns)
        if not mono_ns:
            mono_ns = self._from_arrival(properties.frame_rate, newer_frames, now_ns)
        elif 0 <= now_ns - mono_ns <= _MAX_LATENCY_NS:
            self._latency_ns, self._latency_until_ns = now_ns - mono_ns, now_ns + SECOND
        self._last_mono_ns, self._last_utc_ns = mono_ns, utc_ns
        return mono_ns, utc_ns or now_utc_ns - max(0, now_ns - mono_ns)

    def _from_arrival(self, frame_rate: float, newer_frames: int, now_ns: int) -> int:
        # Without the latency of its neighbours, it would be later than the next frame with a time.
        newest_ns = now_ns - (self._latency_ns if now_ns < self._latency_until_ns else 0)
        # Frames that waited in the ring are read together, but were not captured together.
        period_ns = min(
            int(SECOND / (frame_rate or _ASSUMED_FPS)),
            max(0, newest_ns - self._last_mono_ns) // (newer_frames + 1),
        )
        return self._after_last(newest_ns - newer_frames * period_ns, now_ns)

    def _after_last(self, mono_ns: int, now_ns: int) -> int:
        return max(mono_ns, min(self._last_mono_ns + 1, now_ns))
