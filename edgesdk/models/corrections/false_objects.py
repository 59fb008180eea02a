"""Removes detections that look like a marked false object, at or near its place. Pure.

Class scores cannot tell a flame or a poster from a person, since they caused the mistake. A coarse
grid of the box's colours can, and it changes when someone walks in front of the object.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.models.postprocess.boxes import overlaps
from edgesdk.values import Detections

_SIDE = 6  # cells
_GRID_SHAPE = _SIDE, _SIDE, 3
_GRID_BYTES = _SIDE * _SIDE * 3
_DARK_LEVEL = 10  # added to the mean brightness, so that the noise of a dark box is not amplified
# From blue, green and red to brightness and two colour differences, which count double.
_OPPONENT_COLOURS = np.array([[1 / 3, 0, 2], [1 / 3, -2, -2], [1 / 3, 2, 0]], np.float32)

# A *distance* is the mean difference between the cells of two grids. An example with little
# contrast tolerates less, because everything in its dim or plain surroundings resembles it.
_TOLERANCE_RANGE = 0.12, 0.4
_TOLERANCE_PER_CONTRAST = 1.2
_NEARBY_TOLERANCE = 0.75  # of that at the example's own place
_NEARBY_SIDES = 1.5  # between the centres, in long sides of the example's box
_SAME_PLACE_IOU = 0.3
_INSIDE_SHARE = 0.8
# A box that keeps the example's outline may be half hidden by a passer-by.
_SAME_OUTLINE_IOU = 0.7
_HALF_TOLERANCE = 0.5

_Grid = Annotated[bytes, msgspec.Meta(min_length=_GRID_BYTES, max_length=_GRID_BYTES)]


class FalseObject(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the colours of one box that was wrongly reported as *label*.

    Attributes:
        mark: Identifies the mark, and *event* the marks that were made in one step with it.
        box: Its corners, in fractions of the frame.
        grids: The :func:`colour_grid` of that box, and of slightly different ones.
        tolerance: The largest distance of a detection that is removed.
    """

    mark: str
    event: str
    label: str
    box: tuple[float, float, float, float]
    grids: Annotated[tuple[_Grid, ...], msgspec.Meta(min_length=1)]
    tolerance: Annotated[float, msgspec.Meta(gt=0, le=1)]


def colour_grid(thumbnail: NDArray[np.uint8], box: NDArray[Any]) -> bytes:
    """Returns the mean colours of 6 x 6 cells of *box*, in fractions of the BGR *thumbnail*."""
    import cv2

    height, width = thumbnail.shape[:2]
    corners = (box * (width, height, width, height)).clip(0, (width - 1, height - 1) * 2)
    left, top, right, bottom = corners.astype(int).tolist()
    crop = thumbnail[top : max(top, bottom) + 1, left : max(left, right) + 1]
    return cv2.resize(crop, (_SIDE, _SIDE), interpolation=cv2.INTER_AREA).tobytes()


def tolerance_of(grid: bytes) -> float:
    """Returns the tolerance of an example whose box has the colours *grid*."""
    cells = _normalised([grid]).reshape(-1, 3)
    contrast = np.abs(cells - cells.mean(axis=0)).sum(axis=1).mean()
    return round(float(np.clip(_TOLERANCE_PER_CONTRAST * contrast, *_TOLERANCE_RANGE)), 3)


class FalseObjectMatcher:
    """Compares detections with *examples*. Immutable."""

    def __init__(self, examples: Sequence[FalseObject]) -> None:
        # Each array has an entry per grid.
        owners = [example for example in examples for _ in example.grids]
        self._grids = _normalised([grid for example in examples for grid in example.grids])
        self._boxes = np.array([example.box for example in owners], np.float32).reshape(-1, 4)
        self._tolerances = np.array([example.tolerance for example in owners], np.float32)
        self._rows_of_label: dict[str, NDArray[np.intp]] = {}
        for label in {example.label for example in examples}:
            self._rows_of_label[label] = np.flatnonzero([owner.label == label for owner in owners])

    def corrected(
        self, detections: Detections, thumbnail: NDArray[np.uint8], frame_size: tuple[int, int]
    ) -> Detections:
        """Returns *detections* without the false objects. *thumbnail* shows the whole frame."""
        boxes = detections.boxes / np.array(frame_size * 2, np.float32)
        is_kept = [
            self.relative_distance(label, box, thumbnail) >= 1
            for label, box in zip(detections.labels, boxes, strict=True)
        ]
        return detections if all(is_kept) else detections.select(is_kept)

    def relative_distance(
        self, label: str, box: NDArray[Any], thumbnail: NDArray[np.uint8]
    ) -> float:
        """Returns the distance of *box* from the closest example, over that example's tolerance.

        Below 1, it is a false object. It is infinite if no example of *label* is nearby.
        """
        rows = self._rows_of_label.get(label)
        if rows is not None:
            rows = rows[_are_nearby(box, self._boxes[rows], thumbnail)]
        if rows is None or not len(rows):
            return np.inf

        grid = _normalised([colour_grid(thumbnail, box)])
        differences = np.abs(self._grids[rows] - grid).reshape(len(rows), -1)
        whole, left_half, right_half = (differences @ _PART_WEIGHTS).T

        iou, share_inside = overlaps(box, self._boxes[rows])
        is_at_place = (iou > _SAME_PLACE_IOU) | (share_inside > _INSIDE_SHARE)
        distances = np.where(is_at_place, whole, whole / _NEARBY_TOLERANCE)
        better_half = np.minimum(left_half, right_half) / _HALF_TOLERANCE
        distances = np.where(iou > _SAME_OUTLINE_IOU, np.minimum(whole, better_half), distances)
        return float((distances / self._tolerances[rows]).min())


def _are_nearby(
    box: NDArray[Any], example_boxes: NDArray[np.float32], thumbnail: NDArray[np.uint8]
) -> NDArray[np.bool_]:
    height, width = thumbnail.shape[:2]
    x1, y1, x2, y2 = example_boxes.T
    long_sides = np.maximum((x2 - x1) * width, (y2 - y1) * height)
    offsets = np.hypot((x1 + x2 - box[0] - box[2]) * width, (y1 + y2 - box[1] - box[3]) * height)
    return np.asarray(offsets / 2 < _NEARBY_SIDES * long_sides)


def _normalised(grids: Sequence[bytes]) -> NDArray[np.float32]:
    """Returns ``[n, 6, 6, 3]``: each grid's opponent colours, relative to its brightness."""
    cells = np.frombuffer(b"".join(grids), np.uint8).reshape(-1, *_GRID_SHAPE).astype(np.float32)
    brightness = cells.mean(axis=(1, 2, 3), keepdims=True) + _DARK_LEVEL
    return np.asarray(cells @ _OPPONENT_COLOURS / brightness)


def _part_weights() -> NDArray[np.float32]:
    """Returns the matrix that averages a flat grid's cells: all, the left half and the right."""
    weights = np.zeros((*_GRID_SHAPE, 3), np.float32)
    weights[..., 0] = 1
    weights[:, : _SIDE // 2, :, 1] = 2
    weights[:, _SIDE // 2 :, :, 2] = 2
    return weights.reshape(-1, 3) / np.float32(_SIDE * _SIDE)


_PART_WEIGHTS = _part_weights()
