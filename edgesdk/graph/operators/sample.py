"""Samples frames: by capture time, in bursts, or those that their camera has analysed."""

from __future__ import annotations

from edgesdk.core.sampling import RateSampler
from edgesdk.graph.frames import FrameInfo, FrameView, camera_detections_of


class Sample:
    """Passes the first frame at or after each k/fps seconds of capture time.

    Time is CLOCK_MONOTONIC, or counts from the first frame of a recording. See
    :class:`~edgesdk.core.sampling.RateSampler` for the rule.
    """

    def __init__(self, *, fps: float, keyframes: bool = False) -> None:
        self._sampler = RateSampler(fps, keyframes=keyframes)

    def step(self, view: object, info: FrameInfo) -> bool:
        time_ns = info.capture_mono_ns - info.origin_ns
        is_due = self._sampler.is_due(
            time_ns, info.incarnation, info.frame_rate, info.keyframe_interval_ns
        )
        if is_due:
            self._sampler.picked(time_ns, info.incarnation)
        return is_due


class AnalysedByCamera:
    """Passes the frames that have a list of the camera's own detections, even an empty one."""

    def step(self, view: FrameView, info: FrameInfo) -> bool:
        return camera_detections_of(view) is not None


class Burst:
    """Passes bursts of *frames* consecutive frames, one frame in *one_in* overall.

    Selection is by timestamp, so applying it to its own output passes every frame.
    """

    def __init__(self, *, frames: int, one_in: int) -> None:
        self._burst_length = frames
        # A burst spans frames - 1 intervals, and the next one begins after one_in * frames.
        self._period_in_bursts = one_in * frames / (frames - 1)
        self._burst_times_ns: list[int] = []

    def step(self, view: object, info: FrameInfo) -> bool:
        now_ns = info.capture_mono_ns
        times_ns = self._burst_times_ns
        if len(times_ns) == self._burst_length:
            period_ns = (times_ns[-1] - times_ns[0]) * self._period_in_bursts
            if 0 <= now_ns - times_ns[0] < period_ns:
                return False
            times_ns.clear()

        times_ns.append(now_ns)
        return True
