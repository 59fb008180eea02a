"""Locates motion in a frame, by comparing a small grey copy with that of a moment ago."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.operators.motion_images import mask_of, small_grey
from edgesdk.graph.regions.layout import Box

_MAX_SIDE = 480  # cells; bounds the cost for frames larger than 4K
# A cell has changed if it differs by this many times the median difference, which is sensor noise
# in a still scene. That threshold is kept between the two limits, in grey levels.
_NOISE_FACTOR = 6.0
_MIN_DIFFERENCE = 12.0
_MAX_DIFFERENCE = 24.0
_NOISE_SAMPLES = np.s_[::4, ::4]  # the cells from which noise and exposure are estimated
# A longer interval shows slower objects, but leaves a longer trail behind the others.
_REFERENCE_AGE_NS = 350_000_000
_MIN_CELLS = 3  # of a blob, which is a connected group of moving cells
_SPECK_SHARE = 0.02  # of a box
# Beyond these the whole scene changes: rain, a moving camera, a light switched on.
_MAX_CHANGED_SHARE = 0.4
_MAX_BLOBS = 100
_DILATION_KERNEL = np.ones((3, 3), np.uint8)  # joins cells that are close to each other


class _TimedCopy(NamedTuple):
    captured_ns: int
    grey: NDArray[np.float32]


class MotionMap:
    """Holds the moving *cells* of one frame, uint8 ``[rows, columns]``, which span *area*.

    Attributes:
        boxes: One box per connected group of cells that are not *ignored*, in frame pixels.
    """

    def __init__(
        self, cells: NDArray[np.uint8], area: Box, ignored: NDArray[np.bool_] | None = None
    ) -> None:
        import cv2

        rows, columns = cells.shape
        x1, y1, x2, y2 = area
        cell_width = (x2 - x1) / columns
        cell_height = (y2 - y1) / rows
        # These have four entries, so that they convert whole boxes between cells and pixels.
        self._origin = np.array([x1, y1, x1, y1])
        self._cell_size = np.array([cell_width, cell_height, cell_width, cell_height])
        self._limits = np.array([columns, rows, columns, rows], float)
        self._integral = cv2.integral(cells)
        self._ignored = ignored if ignored is not None and ignored.any() else None

        if self._ignored is not None:
            cells = cells & ~self._ignored
        pixel_boxes = (self._origin + _blob_boxes(cells) * self._cell_size).astype(int)
        self.boxes: list[Box] = [tuple(box) for box in pixel_boxes.tolist()]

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
        x1, _, x2, y2 = (box - self._origin) / self._cell_size
        rows, columns = self._ignored.shape
        row = min(max(int(y2), 0), rows - 1)
        column = min(max(int((x1 + x2) / 2), 0), columns - 1)
        return bool(self._ignored[row, column])

    def affects(self, boxes: NDArray[Any]) -> NDArray[np.bool_]:
        """Marks each of *boxes* ``[n, 4]`` of which more than a speck moves."""
        cell_boxes = (boxes - self._origin) / self._cell_size
        np.ceil(cell_boxes[:, 2:], out=cell_boxes[:, 2:])  # the cast rounds the starts down
        x1, y1, x2, y2 = np.minimum(np.maximum(cell_boxes, 0), self._limits).astype(int).T

        integral = self._integral  # has one more row and column than there are cells
        moving_cells = integral[y2, x2] - integral[y1, x2] - integral[y2, x1] + integral[y1, x1]
        return np.asarray(moving_cells > _SPECK_SHARE * (x2 - x1) * (y2 - y1))


def _blob_boxes(cells: NDArray[np.uint8]) -> NDArray[np.float64]:
    """Returns x1, y1, x2, y2 in cells, ``[n, 4]``, of each blob that has enough moving *cells*."""
    import cv2

    count, labels, stats, _ = cv2.connectedComponentsWithStats(cv2.dilate(cells, _DILATION_KERNEL))
    cell_counts = np.bincount(labels[cells > 0], minlength=count)
    is_large_enough = cell_counts[1:] >= _MIN_CELLS  # the label 0 is the background
    boxes: NDArray[np.float64] = stats[1:, :4][is_large_enough].astype(float)
    boxes[:, 2:] += boxes[:, :2]  # from width and height
    return boxes


class MotionLocator:
    """Finds the boxes of moving objects in one stream. Not thread-safe; frames in order.

    *cell* is the side, in frame pixels, of one pixel of the copy that is compared. A place counts
    as moving for *hold_ns* after its last change. *ignore* has polygons in [0, 1] of the frame.
    """

    def __init__(self, cell: float, hold_ns: int, ignore: Sequence[Points] = ()) -> None:
        self._ignored_polygons = ignore
        self._ignored: NDArray[np.bool_] = np.zeros(0, np.bool_)
        self._cell = cell
        self._hold_ns = hold_ns
        self._was_reduced = False
        self._history: deque[_TimedCopy] = deque()
        self._last_change_ns: NDArray[np.int64] = np.zeros(0, np.int64)  # of each cell

    def step(self, view: FrameView, area: Box, now_ns: int) -> MotionMap | None:
        """Returns the motion within *area*, the part that *view* shows.

        Returns None if motion cannot be located: in the first frame, and while the whole scene
        changes.
        """
        longest_side = max(area[2] - area[0], area[3] - area[1])
        side = min(_MAX_SIDE, max(1, round(longest_side / self._cell)))
        grey = small_grey(view, side).astype(np.float32)
        if not self._history:
            self._ignored = mask_of(self._ignored_polygons, view, grey.shape)

        is_reduced = view.reduced is not None
        if self._history and is_reduced != self._was_reduced:
            # Every edge differs between a main stream and its sub-stream.
            self._history = deque([_TimedCopy(now_ns, grey)])
        self._was_reduced = is_reduced

        is_changed = self._changed_cells(grey, now_ns)
        if is_changed is None or _is_everywhere(is_changed & ~self._ignored):
            self._history = deque([_TimedCopy(now_ns, grey)])
            self._last_change_ns = np.full(grey.shape, np.iinfo(np.int64).min, np.int64)
            return None

        self._history.append(_TimedCopy(now_ns, grey))
        self._last_change_ns[is_changed] = now_ns
        is_moving = self._last_change_ns >= now_ns - self._hold_ns
        motion = MotionMap(is_moving.view(np.uint8), area, self._ignored)
        return motion if len(motion.boxes) <= _MAX_BLOBS else None

    def _changed_cells(self, grey: NDArray[np.float32], now_ns: int) -> NDArray[np.bool_] | None:
        """Marks the cells that differ from those of a moment ago; None in the first frame."""
        while len(self._history) > 1 and self._history[1].captured_ns <= now_ns - _REFERENCE_AGE_NS:
            self._history.popleft()
        if not self._history:
            return None

        difference = grey - self._history[0].grey
        samples = difference[_NOISE_SAMPLES][~self._ignored[_NOISE_SAMPLES]]
        if not len(samples):
            return np.zeros(grey.shape, np.bool_)

        exposure_shift = _median(samples)  # automatic exposure shifts all pixels alike
        noise = _median(np.abs(samples - exposure_shift))
        threshold = min(max(_MIN_DIFFERENCE, _NOISE_FACTOR * noise), _MAX_DIFFERENCE)
        return np.asarray(np.abs(difference - exposure_shift) > threshold)


def _median(samples: NDArray[np.float32]) -> float:
    """Equals ``np.median``, whose checks take several times as long as this."""
    ordered = np.sort(samples)
    return (float(ordered[(len(ordered) - 1) // 2]) + float(ordered[len(ordered) // 2])) / 2


def _is_everywhere(is_changed: NDArray[np.bool_]) -> bool:
    import cv2

    changed_count = cv2.countNonZero(cv2.dilate(is_changed.view(np.uint8), _DILATION_KERNEL))
    return changed_count > _MAX_CHANGED_SHARE * is_changed.size
