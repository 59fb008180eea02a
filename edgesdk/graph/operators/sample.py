"""Samples frames by capture time, or in bursts of consecutive frames."""

from __future__ import annotations

import math

from edgesdk.graph.frames import FrameInfo


class Sample:
    """Passes the first frame at or after each k/fps seconds of capture time: CLOCK_MONOTONIC,
    or in a recording counted from its first frame.

    Which frame that is depends on the frames' times alone, not on when this began: equal rates
    pick equal frames. A frame counts as on time if early by at most a twentieth of the period. A
    camera that says it gives no more than *fps* is passed whole, since trembling time stamps would
    else put two of its frames into one period and none into the next.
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
        # A time stamp that trembles may fall back by a period; a clock that went back (another
        # machine's frames in the same ring) begins anew.
        if self._last is not None and self._last - 1 <= period <= self._last and not again:
            return False
        self._last = period
        return True


class Burst:
    """Passes *frames* frames in a row, then leaves others out: of all, it passes one in *one_in*.

    It goes by the frames' times, and so passes all of those that it passed once.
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
