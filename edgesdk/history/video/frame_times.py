"""Maps the timestamps in a recorded file, which are the camera's, to real time.

A camera's clock may run slow or fast, change its rate, or jump. The index has each frame's capture
time, but that includes network delays, which playback should not reproduce.
"""

from __future__ import annotations

from collections.abc import Iterator

import cv2
import numpy as np
from numpy.typing import NDArray

_STALL_US = 10_000_000  # a delay that the stream makes up for within this time is the network's
_MIN_STALL_US = 200_000
_CLOCK_SET_US = 1_000_000
_MIN_STEP_US = 100
_TREND_FRAMES = 10  # capture times jitter, so rates are measured over this many frames
_MARK_US = 40_000  # a smaller change between shown and capture time gets no mark
_MIN_RATE = 0.02


class FrameTimes:
    """Holds the times of one file's frames, from its index *rows* in the order of ``file_us``.

    All times are microseconds. Those between two frames are interpolated.
    """

    def __init__(self, rows: NDArray[np.void]) -> None:
        _, first_rows = np.unique(rows["file_us"], return_index=True)
        rows = rows[first_rows]
        self._file = rows["file_us"].astype(np.float64)
        self._origin = int(rows["utc_ns"][0]) // 1000
        self._captured = (rows["utc_ns"] - rows["utc_ns"][0]) / 1000

        elapsed = _without_clock_changes(self._captured, rows["mono_ns"] / 1000)
        self.rate = _rate(self._file, elapsed)
        """The usual real time per unit of the file's time."""
        self._display_times = _without_delays(self._file, elapsed, self.rate)

    def captured_us(self, file_us: int) -> int:
        """Returns the UTC capture time of the frame at *file_us*, which its results have too."""
        return self._convert(file_us, self._captured)

    def last_captured_us(self, file_us: int) -> int:
        """Returns the capture time of the last frame up to *file_us*."""
        row = max(0, int(np.searchsorted(self._file, file_us, "right")) - 1)
        return self._origin + round(float(self._captured[row]))

    def shown_us(self, file_us: int) -> int:
        """Returns when to show the frame at *file_us*: close to UTC, but smooth and increasing."""
        return self._convert(file_us, self._display_times)

    def marks(self, first_us: int, end_us: int) -> Iterator[tuple[int, int]]:
        """Yields the shown and the capture time of the frame at *first_us*, and of each later one
        up to *end_us* at which their difference changes noticeably."""
        shown_us = self.shown_us(first_us)
        captured_us = self.captured_us(first_us)
        yield shown_us, captured_us

        difference = captured_us - shown_us
        later = (first_us < self._file) & (self._file < end_us)
        pairs = np.column_stack([self._display_times[later], self._captured[later]]).round()
        for shown_us, captured_us in pairs.astype(np.int64).tolist():
            if abs(captured_us - shown_us - difference) > _MARK_US:
                difference = captured_us - shown_us
                yield self._origin + shown_us, self._origin + captured_us

    def end_before(self, later: FrameTimes) -> None:
        """Removes the delay of a stall that lasts into the next file, *later*."""
        step = float(np.median(np.diff(self._file))) if len(self._file) > 1 else 0.0
        start = later._origin - self._origin + later._display_times[0]
        if _MIN_STALL_US < self._display_times[-1] - start < _STALL_US:
            latest = start - (self._file[-1] + step - self._file) * self.rate
            self._display_times = np.minimum(self._display_times, latest)

    def _convert(self, file_us: int, times: NDArray[np.float64]) -> int:
        inside = min(max(file_us, self._file[0]), self._file[-1])
        overshoot = (file_us - inside) * self.rate
        return self._origin + round(float(np.interp(inside, self._file, times) + overshoot))


def _without_clock_changes(
    utc: NDArray[np.float64], monotonic: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Returns *utc* as if the system clock had not been set meanwhile."""
    changes = np.diff(utc) - np.diff(monotonic)
    is_set = (np.abs(changes) > _CLOCK_SET_US) & (np.diff(monotonic) > 0)
    return np.asarray(utc - np.r_[0.0, np.cumsum(changes * is_set)])


def _rate(file: NDArray[np.float64], elapsed: NDArray[np.float64]) -> float:
    lag = min(_TREND_FRAMES, len(file) - 1)
    if not lag:
        return 1.0
    rate = float(np.median((elapsed[lag:] - elapsed[:-lag]) / (file[lag:] - file[:-lag])))
    # Frames that all arrived in one burst say nothing about the camera's clock.
    return rate if rate > _MIN_RATE else 1.0


def _without_delays(
    file: NDArray[np.float64], elapsed: NDArray[np.float64], rate: float
) -> NDArray[np.float64]:
    """Returns *elapsed* without jitter and stalls.

    A frame can only arrive late, so these are peaks above the camera's trend. A morphological
    opening removes peaks, and keeps the steps and slopes of a clock that jumps or changes its rate.
    """
    trend = file * rate
    step = float(np.median(np.diff(trend))) if len(file) > 1 else _STALL_US
    width = min(round(_STALL_US / step), len(file)) | 1  # odd, so that it has a centre

    # The end is extended so that a slope there is kept. At the start, a connection delivers a
    # burst of buffered frames.
    offsets = np.pad(elapsed - trend, (0, width), "edge")[None]
    opened = cv2.morphologyEx(offsets, cv2.MORPH_OPEN, np.ones((1, width), np.uint8))
    spacing = np.arange(len(file)) * _MIN_STEP_US
    return np.asarray(np.maximum.accumulate(trend + opened[0, : len(file)] - spacing) + spacing)
