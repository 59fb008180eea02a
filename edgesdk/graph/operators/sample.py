"""Samples frames by capture time, or in bursts of consecutive frames."""

from __future__ import annotations

from edgesdk.core.sampling import RateSampler
from edgesdk.graph.frames import FrameInfo


class Sample:
    """Passes the first frame at or after each k/fps seconds of capture time.

    Time is CLOCK_MONOTONIC, or counts from the first frame of a recording. See
    :class:`~edgesdk.core.sampling.RateSampler` for the rule.
    """

    def __init__(self, *, fps: float, keyframes: bool = False) -> None:
        self._sampler = RateSampler(fps, keyframes=keyframes)

    def step(self, view: object, info: FrameInfo) -> bool:
        timing = info.capture_mono_ns - info.origin_ns, info.incarnation
        passes = self._sampler.is_due(*timing, info.frame_rate, info.keyframe_interval_ns)
        if passes:
            self._sampler.picked(*timing)
        return passes


class Burst:
    """Passes bursts of *frames* consecutive frames, one frame in *one_in* overall.

    Selection is by timestamp, so applying it to its own output passes every frame.
    """

    def __init__(self, *, frames: int, one_in: int) -> None:
        self._frames, self._lasts = frames, one_in * frames / (frames - 1)
        self._passed: list[int] = []

    def step(self, view: object, info: FrameInfo) -> bool:
        passed, now = self._passed, info.capture_mono_ns
        if len(passed) == self._frames:
            if 0 <= now - passed[0] < (passed[-1] - passed[0]) * self._lasts:
                return False
            passed.clear()
        passed.append(now)
        return True
