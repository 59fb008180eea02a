"""Samples frames by capture time, or in bursts of consecutive frames."""

from __future__ import annotations

import math

from edgesdk.graph.frames import FrameInfo


class Sample:
    """Passes the first frame at or after each k/fps seconds of capture time.

    Time is CLOCK_MONOTONIC, or counts from the first frame of a recording. The choice depends only
    on timestamps, not on when the operator started, so equal rates select the same frames. A frame
    may be early by up to a twentieth of the period. If the camera reports at most *fps*, every
    frame passes, because timestamp jitter would otherwise put two frames into one period and none
    into the next.
    """

    def __init__(self, *, fps: float) -> None:
        self._fps = fps
        self._last: int | None = None
        self._incarnation: int | None = None

    def step(self, view: object, info: FrameInfo) -> bool:
        period = math.floor(((info.capture_mono_ns - info.origin_ns) * self._fps) / 1e9 + 0.05)
        again = self._incarnation != info.incarnation
        self._incarnation = info.incarnation
        if 0 < info.frame_rate <= self._fps * 1.01:
            self._last = period
            return True
        # Jitter may move a timestamp back by one period. A larger jump (another machine's frames in
        # the same ring) restarts sampling.
        if self._last is not None and self._last - 1 <= period <= self._last and not again:
            return False
        self._last = period
        return True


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
