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
_SAMPLES = 5 * _SIDE
_SIDE_RANGE = 0.01, 0.1  # of a box, as a fraction of the frame, as far as it affects a thumbnail
_GRID_SHAPE = _SIDE, _SIDE, 3
_GRID_BYTES = _SIDE * _SIDE * 3
_MEAN_OF_HALF = np.full(_GRID_BYTES // 2, 2 / _SIDE**2, np.float32)  # per cell
_DARK_LEVEL = 10  # added to the mean brightness, so that the noise of a dark box is not amplified
# From blue, green and red to brightness and two colour differences, which count double.
_OPPONENT_COLOURS = np.array([[1 / 3, 0, 2], [1 / 3, -2, -2], [1 / 3, 2, 0]], np.float32)

# A *distance* is the mean difference between the cells of two grids. An example with little
# contrast tolerates less, because everything in its dim or plain surroundings resembles it.
_TOLERANCE_RANGE = 0.03, 0.4
# By channel. Brightness alone, as under infrared light, tells two figures apart only narrowly.
_TOLERANCE_PER_CONTRAST = 0.5, 1.2, 1.2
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
    x1, y1, x2, y2 = box.tolist()
    left = min(max(0, int(x1 * width)), width - 1)
    top = min(max(0, int(y1 * height)), height - 1)
    crop = thumbnail[top : max(top, int(y2 * height)) + 1, left : max(left, int(x2 * width)) + 1]
    # Averaging a fixed number of samples is several times faster than averaging all pixels.
    samples = cv2.resize(crop, (_SAMPLES, _SAMPLES), interpolation=cv2.INTER_LINEAR)
    return cv2.resize(samples, (_SIDE, _SIDE), interpolation=cv2.INTER_AREA).tobytes()


def tolerance_of(grid: bytes) -> float:
    """Returns the tolerance of an example whose box has the colours *grid*."""
    cells = _normalised([grid]).reshape(-1, 3)
    contrasts = np.abs(cells - cells.mean(axis=0)).mean(axis=0)
    return round(float(np.clip(contrasts @ _TOLERANCE_PER_CONTRAST, *_TOLERANCE_RANGE)), 3)


class FalseObjectMatcher:
    """Compares detections with *examples*. Immutable.

    Attributes:
        thumbnail_width: The width in pixels at which a frame shows all of them in enough detail.
    """

    def __init__(self, examples: Sequence[FalseObject]) -> None:
        self._labels = np.array([example.label.casefold() for example in examples], str)
        self._boxes = np.array([example.box for example in examples], np.float32).reshape(-1, 4)
        self._tolerances = np.array([example.tolerance for example in examples], np.float32)
        self._halves = _halves([grid for example in examples for grid in example.grids])
        self._first_grids = np.cumsum([0, *(len(example.grids) for example in examples[:-1])])

        smallest_side = (self._boxes[:, 2:] - self._boxes[:, :2]).min(initial=_SIDE_RANGE[1])
        self.thumbnail_width = round(_SAMPLES / max(float(smallest_side), _SIDE_RANGE[0]))

    def corrected(
        self, detections: Detections, thumbnail: NDArray[np.uint8], frame_size: tuple[int, int]
    ) -> Detections:
        """Returns *detections* without the false objects. *thumbnail* shows the whole frame."""
        boxes = detections.boxes / np.array(frame_size * 2, np.float32)
        is_kept = self.relative_distances(detections.labels, boxes, thumbnail) >= 1
        return detections if is_kept.all() else detections.select(is_kept)

    def may_remove(self, detections: Detections, frame_size: tuple[int, int]) -> bool:
        """Returns whether :meth:`corrected` could remove any of *detections*."""
        boxes = detections.boxes / np.array(frame_size * 2, np.float32)
        return bool(self._are_comparable(detections.labels, boxes, frame_size).any())

    def relative_distances(
        self, labels: Sequence[str], boxes: NDArray[Any], thumbnail: NDArray[np.uint8]
    ) -> NDArray[np.float64]:
        """Returns each box's distance from the closest example, over that example's tolerance.

        *boxes* is ``[n, 4]``, in fractions of the frame. Below 1, a box shows a false object. Its
        distance is infinite if no example with its label is nearby.
        """
        result = np.full(len(boxes), np.inf)
        height, width = thumbnail.shape[:2]
        are_comparable = self._are_comparable(labels, boxes, (width, height))
        rows = np.flatnonzero(are_comparable.any(axis=1))
        if not len(rows):
            return result

        # The following arrays have a row per box, and a column per example.
        whole, better_half = self._distances([colour_grid(thumbnail, box) for box in boxes[rows]])
        iou, share_inside = overlaps(boxes[rows, None], self._boxes)
        is_at_place = (iou > _SAME_PLACE_IOU) | (share_inside > _INSIDE_SHARE)
        distances = np.where(is_at_place, whole, whole / _NEARBY_TOLERANCE)
        np.minimum(
            distances, better_half / _HALF_TOLERANCE, out=distances, where=iou > _SAME_OUTLINE_IOU
        )

        distances[~are_comparable[rows]] = np.inf
        result[rows] = (distances / self._tolerances).min(axis=1)
        return result

    def _are_comparable(
        self, labels: Sequence[str], boxes: NDArray[Any], size: tuple[int, int]
    ) -> NDArray[np.bool_]:
        """Returns, by box and example, whether the two have one label and are near each other."""
        width, height = size
        starts = self._boxes[:, :2]
        ends = self._boxes[:, 2:]
        long_sides = ((ends - starts) * (width, height)).max(axis=1)
        offsets = ((boxes[:, :2] + boxes[:, 2:])[:, None] - (starts + ends)) / 2
        distances = np.hypot(offsets[..., 0] * width, offsets[..., 1] * height)
        folded_labels = np.array([label.casefold() for label in labels], str)
        have_same_label = folded_labels[:, None] == self._labels
        return np.asarray(have_same_label & (distances < _NEARBY_SIDES * long_sides))

    def _distances(self, grids: Sequence[bytes]) -> tuple[NDArray[Any], NDArray[Any]]:
        """Returns the distances of *grids* from each example: whole, and of the better half."""
        differences = np.abs(_halves(grids)[:, :, None] - self._halves[:, None])
        left, right = differences @ _MEAN_OF_HALF
        whole = np.minimum.reduceat((left + right) / 2, self._first_grids, axis=1)
        return whole, np.minimum.reduceat(np.minimum(left, right), self._first_grids, axis=1)


def _normalised(grids: Sequence[bytes]) -> NDArray[np.float32]:
    """Returns ``[n, 6, 6, 3]``: each grid's opponent colours, relative to its brightness."""
    cells = np.frombuffer(b"".join(grids), np.uint8).reshape(-1, *_GRID_SHAPE).astype(np.float32)
    brightness = cells.mean(axis=(1, 2, 3), keepdims=True) + _DARK_LEVEL
    return np.asarray(cells @ _OPPONENT_COLOURS / brightness)


def _halves(grids: Sequence[bytes]) -> NDArray[np.float32]:
    """Returns ``[2, n, 54]``: the left and the right halves of the normalised *grids*."""
    cells = _normalised(grids).reshape(len(grids), _SIDE, 2, _SIDE // 2, 3)
    return np.asarray(cells.transpose(2, 0, 1, 3, 4).reshape(2, len(grids), _GRID_BYTES // 2))
