"""Warns when frames are too far apart to count line crossings."""

from __future__ import annotations

import logging
from functools import lru_cache

import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.values import Detections

log = logging.getLogger(__name__)

_SLACK = 0.9  # capture times jitter, and sampling picks the nearest frame
_EVIDENCE = 10  # slow intervals in a row
_MOVED = 0.25  # of a box's height


def is_too_slow(fps: float, confirm: int) -> bool:
    """Returns whether a line counter with this *confirm* misses many crossings at *fps*."""
    return fps < _SLACK * _needed_fps(confirm)


def _needed_fps(confirm: int) -> int:
    # With confirm=2 on six MOT15 sequences, 4 FPS counts 95 % of what 5 FPS does, 3 FPS 80 %.
    return confirm + 2


@lru_cache(maxsize=256)  # an application is built for each camera, and again on reload
def warn_too_slow(source: str, fps: float, confirm: int) -> None:
    """Logs, once for equal arguments, that *source* limits a line counter to *fps*."""
    log.warning(
        "line_count: the frame rate is too low, so crossings will be missed: %s gives %g FPS, "
        "and confirm=%d needs at least %d FPS (more for fast objects); raise the frame rate",
        source,
        fps,
        confirm,
        _needed_fps(confirm),
    )


class FrameRateWatch:
    """Warns once if a line counter's stream is too slow: by its camera, or through lost frames.

    Behind a motion gate, frames of a still scene are far apart by design. So a long interval is
    evidence only if an object moved in it.
    """

    def __init__(self, confirm: int) -> None:
        self._confirm = confirm
        self._warned = False
        self._last: tuple[Detections, int] | None = None
        self._slow_ns: list[int] = []

    def see(self, tracks: Detections, info: FrameInfo) -> None:
        if self._warned:
            return
        if info.frame_rate and is_too_slow(info.frame_rate, self._confirm):
            self._warn("the camera", info.frame_rate)
        elif self._last is not None:
            before, then_ns = self._last
            interval_ns = info.capture_mono_ns - then_ns
            if interval_ns <= 0 or not is_too_slow(1e9 / interval_ns, self._confirm):
                self._slow_ns.clear()
            elif _any_moved(before, tracks):
                self._slow_ns.append(interval_ns)
            if len(self._slow_ns) >= _EVIDENCE:
                fps = 1e9 / float(np.median(self._slow_ns))
                self._warn("the stream, after sampling and dropped frames,", fps)
        self._last = tracks, info.capture_mono_ns

    def _warn(self, source: str, fps: float) -> None:
        self._warned = True
        warn_too_slow(source, float(f"{fps:.2g}"), self._confirm)


def _any_moved(before: Detections, after: Detections) -> bool:
    if before.track_ids is None or after.track_ids is None:
        return False
    _, old, new = np.intersect1d(before.track_ids, after.track_ids, return_indices=True)
    boxes = after.boxes[new]
    shifts = np.abs(boxes - before.boxes[old])
    return bool((shifts > _MOVED * (boxes[:, 3:] - boxes[:, 1:2])).any())
