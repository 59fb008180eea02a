"""YOLO decoding, NMS and the mapping to the frame in NumPy: the reference for the C kernels."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.boxes import ScoredBoxes, YoloLayout
from edgesdk.models.postprocess.boxes import best_class, finite_boxes, to_corners
from edgesdk.models.postprocess.strides import from_offsets
from edgesdk.models.preprocess import Geometry

MAX_CANDIDATES = 3000
_BLOCK = 64


def take(found: ScoredBoxes, rows: NDArray[Any]) -> ScoredBoxes:
    return ScoredBoxes(*(array[rows] for array in found if array is not None))


def decode_yolo(layout: YoloLayout, rows: NDArray[np.float32], score: float) -> ScoredBoxes:
    """Returns the candidates of *rows* ``[boxes, columns]`` in input pixels."""
    end = rows.shape[1] - layout.extra
    if layout.objectness:
        likely = np.flatnonzero(rows[:, 4] >= score)
        of_class, objectness = rows[likely, 5:end], rows[likely, 4:5]
        found, classes, scores = best_class(of_class * objectness if end > 5 else objectness, score)
        found = likely[found]
    else:
        found, classes, scores = best_class(rows[:, 4:end], score)
    boxes = rows[found][:, [0, 1, 2, 3, end] if layout.oriented else slice(4)]
    if layout.cells is not None:
        boxes = from_offsets(boxes, layout.cells[found])
    if layout.normalised or (layout.normalised is None and not (boxes[:, :4] > 2).any()):
        boxes = boxes * np.array([*layout.size, *layout.size, 1][: boxes.shape[1]], np.float32)
    finite = finite_boxes(
        to_corners(boxes, "turned" if layout.oriented else "centre"), scores, classes
    )
    return finite._replace(rows=found[finite.rows].astype(np.uint32))


def select(
    found: ScoredBoxes,
    geometry: Geometry,
    iou: float | None,
    keep: int,
    *,
    agnostic: bool,
    class_offset: int,
    ignore: Sequence[int],
) -> ScoredBoxes:
    if found.rows is None:
        found = found._replace(rows=np.arange(len(found.scores), dtype=np.uint32))
    found = take(found, ~np.isin(found.classes + class_offset, ignore))
    if iou is None:
        found = take(found, np.argsort(-found.scores, kind="stable")[:keep])
    else:
        found = suppress(found, iou=iou, agnostic=agnostic, keep=keep)
    boxes = geometry.to_frame(found.boxes)
    solid = (boxes[:, 2] > boxes[:, 0]) & (boxes[:, 3] > boxes[:, 1])
    return take(found._replace(boxes=boxes, classes=found.classes + np.int32(class_offset)), solid)


def suppress(found: ScoredBoxes, *, iou: float, agnostic: bool, keep: int) -> ScoredBoxes:
    """Applies greedy NMS, keeping at most *keep* boxes.

    In score order, a box is removed if its IoU with a kept box exceeds *iou*. Only boxes of one
    class are compared, unless *agnostic*.
    """
    if len(found.scores) < 2:
        return found
    order = np.argsort(-found.scores, kind="stable")[:MAX_CANDIDATES]
    boxes, classes = found.boxes[order], found.classes[order]
    alive = np.ones(len(order), np.bool_)
    kept: list[int] = []
    for start in range(0, len(order), _BLOCK):
        # skip rows that earlier blocks suppressed; rows of this block may still be suppressed
        rows = start + np.flatnonzero(alive[start : start + _BLOCK])
        overlaps = _overlaps(boxes, rows, start, iou)
        if not agnostic:
            overlaps &= classes[rows, None] == classes[None, start:]
        for row, overlap in zip(rows.tolist(), overlaps, strict=True):
            if alive[row]:
                kept.append(row)
                if len(kept) == keep:
                    return take(found, order[kept])
                alive[start:] &= ~overlap
    return take(found, order[kept])


def _overlaps(
    boxes: NDArray[np.float32], rows: NDArray[np.intp], start: int, iou: float
) -> NDArray[np.bool_]:
    """``[rows, n - start]``: whether the boxes of *rows* overlap those from *start* on."""
    x1, y1, x2, y2 = boxes[start:].T
    areas = np.maximum(x2 - x1, 0) * np.maximum(y2 - y1, 0)
    at = rows - start
    width = np.minimum(x2[at, None], x2) - np.maximum(x1[at, None], x1)
    height = np.minimum(y2[at, None], y2) - np.maximum(y1[at, None], y1)
    shared = np.maximum(width, 0) * np.maximum(height, 0)
    return np.asarray(shared > iou * (areas[at, None] + areas - shared))
