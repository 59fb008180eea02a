"""Locates motion in a frame, by comparing a small grey copy with that of a moment ago."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.operators.motion_images import mask_of, small_grey
from edgesdk.graph.regions.layout import Box

_MAX_SIDE = 480  # cells; bounds the cost for frames larger than 4K
_MIN_DIFFERENCE = 12.0  # grey levels
_NOISE_FACTOR = 6.0  # times the median difference, which is sensor noise in a still scene
# A longer interval shows slower objects, but leaves a longer trail behind the others.
_REFERENCE_AGE_NS = 350_000_000
_MIN_CELLS = 3
_SPECK_SHARE = 0.02  # of a box
# Beyond these the whole scene changes: rain, a moving camera, a light switched on.
_MAX_SHARE = 0.4
_MAX_BLOBS = 100
_JOIN = np.ones((3, 3), np.uint8)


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
        self._origin = np.array(area[:2] * 2)
        self._cell_size = np.array([(area[2] - area[0]) / columns, (area[3] - area[1]) / rows] * 2)
        self._sums = cv2.integral(cells)
        self._ignored = ignored

        if ignored is not None:
            cells = cells & ~ignored
        count, labels, blobs, _ = cv2.connectedComponentsWithStats(cv2.dilate(cells, _JOIN))
        cell_counts = np.bincount(labels[cells > 0], minlength=count)
        corners = blobs[1:, :4][cell_counts[1:] >= _MIN_CELLS].astype(float)
        corners[:, 2:] += corners[:, :2]
        pixels = (self._origin + corners * self._cell_size).astype(int)
        self.boxes: list[Box] = [tuple(box) for box in pixels.tolist()]

    @classmethod
    def everywhere(cls, area: Box) -> MotionMap:
        return cls(np.ones((_MIN_CELLS, _MIN_CELLS), np.uint8), area)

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
        sums = self._sums
        corners = (boxes - self._origin) / self._cell_size
        corners = np.hstack([np.floor(corners[:, :2]), np.ceil(corners[:, 2:])])
        limits = [sums.shape[1] - 1, sums.shape[0] - 1] * 2
        x1, y1, x2, y2 = corners.clip(0, limits).astype(int).T
        moving_cells = sums[y2, x2] - sums[y1, x2] - sums[y2, x1] + sums[y1, x1]
        return np.asarray(moving_cells > _SPECK_SHARE * (x2 - x1) * (y2 - y1))


class MotionLocator:
    """Finds the boxes of moving objects in one stream. Not thread-safe; frames in order.

    *cell* is the side, in frame pixels, of one pixel of the copy that is compared. A place counts
    as moving for *hold_ns* after its last change. *ignore* has polygons in [0, 1] of the frame.
    """

    def __init__(self, cell: float, hold_ns: int, ignore: Sequence[Points] = ()) -> None:
        self._ignore = ignore
        self._ignored: NDArray[np.bool_] = np.zeros(0, np.bool_)
        self._cell = cell
        self._hold_ns = hold_ns
        self._was_reduced = False
        self._earlier: deque[tuple[int, NDArray[np.float32]]] = deque()  # time and grey copy
        self._moved_ns: NDArray[np.int64] = np.zeros(0, np.int64)

    def step(self, view: FrameView, area: Box, now_ns: int) -> MotionMap | None:
        """Returns the motion within *area*, the part that *view* shows.

        Returns None if motion cannot be located: in the first frame, and while the whole scene
        changes.
        """
        longest = max(area[2] - area[0], area[3] - area[1])
        side = min(_MAX_SIDE, max(1, round(longest / self._cell)))
        grey = small_grey(view, side).astype(np.float32)
        if not self._earlier:
            self._ignored = mask_of(self._ignore, view, grey.shape)

        is_reduced = view.reduced is not None
        if self._earlier and is_reduced != self._was_reduced:
            # Every edge differs between a main stream and its sub-stream.
            self._earlier = deque([(now_ns, grey)])
        self._was_reduced = is_reduced

        changed = self._changed_cells(grey, now_ns)
        if changed is None or _is_everywhere(changed & ~self._ignored):
            self._earlier = deque([(now_ns, grey)])
            self._moved_ns = np.full(grey.shape, np.iinfo(np.int64).min, np.int64)
            return None

        self._earlier.append((now_ns, grey))
        self._moved_ns[changed] = now_ns
        is_moving = self._moved_ns >= now_ns - self._hold_ns
        motion = MotionMap(is_moving.view(np.uint8), area, self._ignored)
        return motion if len(motion.boxes) <= _MAX_BLOBS else None

    def _changed_cells(self, grey: NDArray[np.float32], now_ns: int) -> NDArray[np.bool_] | None:
        while len(self._earlier) > 1 and self._earlier[1][0] <= now_ns - _REFERENCE_AGE_NS:
            self._earlier.popleft()
        if not self._earlier:
            return None

        difference = grey - self._earlier[0][1]
        samples = difference[::4, ::4][~self._ignored[::4, ::4]]
        if not len(samples):
            return np.zeros(grey.shape, np.bool_)

        shift = np.median(samples)  # automatic exposure shifts all pixels alike
        noise = float(np.median(np.abs(samples - shift)))
        threshold = min(max(_MIN_DIFFERENCE, _NOISE_FACTOR * noise), 2 * _MIN_DIFFERENCE)
        return np.asarray(np.abs(difference - shift) > threshold)


def _is_everywhere(changed: NDArray[np.bool_]) -> bool:
    import cv2

    return cv2.countNonZero(cv2.dilate(changed.view(np.uint8), _JOIN)) > _MAX_SHARE * changed.size
