"""Locates motion in a frame, by comparing a small grey copy with a running background."""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.gate import small_grey
from edgesdk.graph.regions.layout import Box

_MAX_SIDE = 480  # cells; bounds the cost for frames larger than 4K
_MIN_DIFFERENCE = 12.0  # grey levels
_NOISE_FACTOR = 6.0  # times the median difference, which is sensor noise in a still scene
_BACKGROUND_NS = 4_000_000_000
# An object that pauses keeps its region for this long.
_HOLD_NS = 1_000_000_000
_MIN_CELLS = 3
# Beyond these the whole scene changes: rain, a moving camera, a light switched on.
_MAX_SHARE, _MAX_BLOBS = 0.3, 100
_JOIN = np.ones((3, 3), np.uint8)


class MotionLocator:
    """Finds the boxes of moving objects in one stream. Not thread-safe; frames in order.

    *cell* is the side, in frame pixels, of one pixel of the copy that is compared.
    """

    def __init__(self, cell: float) -> None:
        self._cell = cell
        self._background: NDArray[np.float32] | None = None
        self._previous: NDArray[np.float32] = np.zeros(0, np.float32)
        self._moved_ns: NDArray[np.int64] = np.zeros(0, np.int64)
        self._seen_ns = 0

    def step(self, view: FrameView, area: Box, now_ns: int) -> list[Box] | None:
        """Returns the boxes of motion within *area*, the part that *view* shows, in frame pixels.

        Returns None if motion cannot be located: in the first frame, and while the whole scene
        changes.
        """
        import cv2

        width, height = area[2] - area[0], area[3] - area[1]
        side = min(_MAX_SIDE, max(1, round(max(width, height) / self._cell)))
        grey = small_grey(view, side).astype(np.float32)
        grey -= cv2.mean(grey)[0]  # automatic exposure shifts all pixels alike
        elapsed_ns, self._seen_ns = now_ns - self._seen_ns, now_ns
        previous, self._previous = self._previous, grey
        if self._background is None:
            self._restart(grey)
            return None
        difference = cv2.absdiff(grey, self._background)
        recent = cv2.absdiff(grey, previous)
        noise = float(np.median(recent[::4, ::4]))
        threshold = min(max(_MIN_DIFFERENCE, _NOISE_FACTOR * noise), 2 * _MIN_DIFFERENCE)
        changed = difference > threshold
        if changed.mean() > _MAX_SHARE:
            self._restart(grey)
            return None
        weight = min(0.5, 1 - math.exp(-elapsed_ns / _BACKGROUND_NS))
        cv2.accumulateWeighted(grey, self._background, weight)
        # An object that was there in the first frame is part of the background until it moves.
        self._moved_ns[changed | (recent > threshold)] = now_ns
        active = (self._moved_ns > now_ns - _HOLD_NS).view(np.uint8)
        joined = cv2.dilate(active, _JOIN)
        count, labels, blobs, _ = cv2.connectedComponentsWithStats(joined)
        cells = np.bincount(labels[active > 0], minlength=count)
        blobs = blobs[1:][cells[1:] >= _MIN_CELLS]
        if len(blobs) > _MAX_BLOBS:
            return None
        step_x, step_y = width / grey.shape[1], height / grey.shape[0]
        return [
            (
                area[0] + int(x * step_x),
                area[1] + int(y * step_y),
                area[0] + int((x + w) * step_x),
                area[1] + int((y + h) * step_y),
            )
            for x, y, w, h in blobs[:, :4].tolist()
        ]

    def _restart(self, grey: NDArray[np.float32]) -> None:
        self._background = grey.copy()
        self._moved_ns = np.full(grey.shape, np.iinfo(np.int64).min, np.int64)
