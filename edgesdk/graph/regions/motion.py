"""Locates motion in a frame, by comparing a small grey copy with that of a moment ago."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.motion import ChangeRule, affected_boxes, blob_boxes, find_changes
from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.operators.motion_images import mask_of, small_grey
from edgesdk.graph.regions.layout import Box

_MAX_SIDE = 480  # cells; bounds the cost for frames larger than 4K
# A cell has changed if it differs by this many times the median difference, which is sensor noise
# in a still scene. That threshold is kept between the two limits, in grey levels.
# Noise and exposure are estimated from every fourth row and column.
_CHANGE_RULE = ChangeRule(noise_factor=6.0, min_difference=12.0, max_difference=24.0, sample_step=4)
# A longer interval shows slower objects, but leaves a longer trail behind the others.
_REFERENCE_AGE_NS = 350_000_000
_MIN_CELLS = 3  # of a blob, which is a connected group of moving cells
_SPECK_SHARE = 0.02  # of a box
# Beyond these the whole scene changes: rain, a moving camera, a light switched on.
_MAX_CHANGED_SHARE = 0.4
_MAX_BLOBS = 100
_NEVER_NS = np.iinfo(np.int64).min


class _TimedCopy(NamedTuple):
    captured_ns: int
    grey: NDArray[np.uint8]


class MotionMap:
    """Holds the moving *cells* of one frame, uint8 ``[rows, columns]``, which span *area*.

    Attributes:
        boxes: One box per connected group of cells that are not *ignored*, in frame pixels.
    """

    def __init__(
        self, cells: NDArray[np.uint8], area: Box, ignored: NDArray[np.bool_] | None = None
    ) -> None:
        rows, columns = cells.shape
        left, top, right, bottom = area
        self._cells = cells
        self._area = area
        self._ignored = ignored
        self._cell_width = (right - left) / columns
        self._cell_height = (bottom - top) / rows

        self.boxes: list[Box] = []
        for x1, y1, x2, y2 in blob_boxes(cells, ignored, _MIN_CELLS):
            self.boxes.append((*self._to_pixels(x1, y1), *self._to_pixels(x2, y2)))

    def _to_pixels(self, column: int, row: int) -> tuple[int, int]:
        left, top, _, _ = self._area
        return int(left + column * self._cell_width), int(top + row * self._cell_height)

    @classmethod
    def everywhere(cls, area: Box) -> MotionMap:
        """Returns a map in which all of *area* moves."""
        return cls(np.ones((_MIN_CELLS, _MIN_CELLS), np.uint8), area)

    @classmethod
    def of_boxes(cls, boxes: Sequence[Box], area: Box) -> MotionMap:
        """Returns a map of *area*, with one cell per pixel, in which *boxes* move."""
        left, top, right, bottom = area
        cells = np.zeros((bottom - top, right - left), np.uint8)
        for box in boxes:
            x1, y1, x2, y2 = np.subtract(box, [left, top, left, top]).clip(min=0).astype(int)
            cells[y1:y2, x1:x2] = 1
        return cls(cells, area)

    def ignores(self, box: Box) -> bool:
        """Returns whether an object with this *box* stands in an ignored area."""
        if self._ignored is None:
            return False
        left, top, _, _ = self._area
        x1 = (box[0] - left) / self._cell_width
        x2 = (box[2] - left) / self._cell_width
        y2 = (box[3] - top) / self._cell_height
        rows, columns = self._ignored.shape
        row = min(max(int(y2), 0), rows - 1)
        column = min(max(int((x1 + x2) / 2), 0), columns - 1)
        return bool(self._ignored[row, column])

    def affects(self, boxes: NDArray[Any]) -> NDArray[np.bool_]:
        """Marks each of *boxes* ``[n, 4]`` of which more than a speck moves."""
        return affected_boxes(self._cells, self._area, boxes, _SPECK_SHARE)


class MotionLocator:
    """Finds the boxes of moving objects in one stream. Not thread-safe; frames in order.

    *cell* is the side, in frame pixels, of one pixel of the copy that is compared. A place counts
    as moving for *hold_ns* after its last change. *ignore* has polygons in [0, 1] of the frame.
    """

    def __init__(self, cell: float, hold_ns: int, ignore: Sequence[Points] = ()) -> None:
        self._ignored_polygons = ignore
        self._ignored: NDArray[np.bool_] | None = None
        self._cell = cell
        self._hold_ns = hold_ns
        self._was_reduced = False
        self._history: deque[_TimedCopy] = deque()
        self._last_change_ns: NDArray[np.int64] | None = None  # of each cell, if there is a hold
        self._last_moving: tuple[int, NDArray[np.uint8]] | None = None  # otherwise, with its time

    def step(self, view: FrameView, area: Box, now_ns: int) -> MotionMap | None:
        """Returns the motion within *area*, the part that *view* shows.

        Returns None if motion cannot be located: in the first frame, and while the whole scene
        changes.
        """
        longest_side = max(area[2] - area[0], area[3] - area[1])
        side = min(_MAX_SIDE, max(1, round(longest_side / self._cell)))
        grey = small_grey(view, side)
        copy = _TimedCopy(now_ns, grey)
        was_reduced = self._was_reduced
        self._was_reduced = view.reduced is not None

        history = self._history
        if not history:
            if self._ignored_polygons:
                self._ignored = mask_of(self._ignored_polygons, view, grey.shape)
            self._restart(copy)
            return None

        if self._was_reduced != was_reduced:
            # Every edge differs between a main stream and its sub-stream.
            history.clear()
            history.append(copy)
        while len(history) > 1 and history[1].captured_ns <= now_ns - _REFERENCE_AGE_NS:
            history.popleft()

        changed, extent = find_changes(grey, history[0].grey, self._ignored, _CHANGE_RULE)
        if extent > _MAX_CHANGED_SHARE * grey.size:
            self._restart(copy)
            return None

        history.append(copy)
        motion = MotionMap(self._moving_cells(changed, now_ns), area, self._ignored)
        return motion if len(motion.boxes) <= _MAX_BLOBS else None

    def _restart(self, copy: _TimedCopy) -> None:
        self._history = deque([copy])
        self._last_moving = None
        if self._hold_ns:
            self._last_change_ns = np.full(copy.grey.shape, _NEVER_NS, np.int64)

    def _moving_cells(self, changed: NDArray[np.uint8], now_ns: int) -> NDArray[np.uint8]:
        """Adds the cells that are still held to those that have just *changed*."""
        if self._last_change_ns is not None:
            self._last_change_ns[changed.view(np.bool_)] = now_ns
            return (self._last_change_ns >= now_ns - self._hold_ns).view(np.uint8)

        # Even without a hold, frames with the same capture time share their motion.
        if self._last_moving is not None and self._last_moving[0] == now_ns:
            changed |= self._last_moving[1]
        self._last_moving = now_ns, changed
        return changed
