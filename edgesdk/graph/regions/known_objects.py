"""Remembers the objects of one stream, so that those which do not move need no inference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.regions.layout import Layout, Region, Target, object_sizes
from edgesdk.graph.regions.merging import iou, shown_by
from edgesdk.graph.regions.motion import MotionMap
from edgesdk.values import Detections

# Weaker detections get no region of their own.
_CREDIBLE = 0.35
# With this score in the whole area, an object needs no crop however small it is.
_CLEAR = 0.6
# A credible object that was not found again is searched for in this many further frames.
_RETRIES = 2
_SAME_PLACE = 0.5  # intersection over union
_NEW_SCORE_WEIGHT = 0.3
# The share of its score that a stationary detection keeps if it is tiny or unexpected.
_DOUBTFUL_WEIGHT = 0.75
_RESOLUTION_MARGIN = 1.5  # times the usual resolution
_PATH = 0.5  # the margin around a moving object that its motion covers, in its sizes
_UNCONFIRMED = -(1 << 62)


class KnownObjects:
    """Holds the detections of a stream's latest frame. Not thread-safe.

    Their age is counted in steps of the sweep, of which *sweep_length* cover the frame once.
    """

    def __init__(self, layout: Layout, sweep_length: int) -> None:
        self._layout = layout
        self._sweep_length = sweep_length
        self._objects = Detections.empty()
        self._confirmed_steps: NDArray[np.int64] = np.zeros(0, np.int64)  # one per object
        self._clear_boxes = self._objects.boxes
        self._lost: list[tuple[Target, int]] = []  # with the retries left

    @property
    def has_large_object(self) -> bool:
        """Returns whether a credible object needs no crop to be found."""
        boxes = self._objects.boxes[self._objects.scores >= _CREDIBLE]
        return bool((object_sizes(boxes) >= self._layout.large_size).any())

    def targets(self, motion: MotionMap, sweep_step: int) -> tuple[list[Target], list[Target]]:
        """Returns the objects that move or were just lost, and those that await confirmation."""
        is_credible = self._objects.scores >= _CREDIBLE
        boxes = self._objects.boxes[is_credible]
        is_moving = self._moving(motion)[is_credible]
        is_overdue = self._overdue(sweep_step)[is_credible]

        targets = _targets_of(boxes)
        large_size = self._layout.large_size
        if any(targets[row].size >= large_size for row in np.flatnonzero(is_moving)):
            # The whole area is examined anyway, and suffices for the objects that it has shown.
            is_clear = (iou(boxes[:, None], self._clear_boxes[None]) > _SAME_PLACE).any(axis=1)
            for row in np.flatnonzero(is_clear & is_moving).tolist():
                targets[row] = targets[row]._replace(size=max(large_size, targets[row].size))

        moving = [target for target, _ in self._lost]
        overdue = []
        for row, target in enumerate(targets):
            if is_moving[row]:
                moving.append(target)
            elif is_overdue[row]:
                overdue.append(target)
        return moving, overdue

    def unchanged(
        self,
        regions: Sequence[Region],
        region_detections: Sequence[Detections],
        motion: MotionMap | None,
        sweep_step: int,
    ) -> Detections:
        """Returns the detections to repeat, given the *region_detections* of each of a frame's
        *regions*."""
        objects = self._objects
        if motion is None:
            return Detections.empty()

        detected_boxes = np.concatenate(
            [objects.boxes[:0], *(part.boxes for part in region_detections)]
        )
        is_found = (iou(objects.boxes[:, None], detected_boxes[None]) > _SAME_PLACE).any(axis=1)
        is_weak = objects.scores < _CREDIBLE
        is_overdue = self._overdue(sweep_step)
        # A region that is only just fine enough can confirm a parked object, but not end it.
        is_examined = np.where(
            is_found | is_weak | is_overdue,
            shown_by(objects.boxes, regions, self._layout),
            shown_by(objects.boxes, regions, self._layout, _RESOLUTION_MARGIN),
        )
        # A weak detection gets no region that could confirm it.
        has_expired = is_weak & is_overdue
        return objects.select(~(is_examined | has_expired | self._moving(motion)))

    def with_steady_scores(self, detections: Detections, motion: MotionMap) -> Detections:
        """Averages the scores of the stationary objects in *detections* over their inferences.

        Such a detection is repeated for many frames, so one high score would make a post a person.
        """
        is_same = iou(detections.boxes[:, None], self._objects.boxes[None]) > _SAME_PLACE
        is_same &= detections.label_ids[:, None] == self._objects.label_ids
        earlier_scores = (is_same * self._objects.scores).max(axis=1, initial=0)

        doubtful_scores = _DOUBTFUL_WEIGHT * detections.scores
        is_tiny = object_sizes(detections.boxes) < self._layout.tiny_size
        new_scores = np.where(is_tiny, doubtful_scores, detections.scores)
        averaged = earlier_scores + _NEW_SCORE_WEIGHT * (new_scores - earlier_scores)
        # An object cannot arrive without motion, so earlier inferences have not found a new one.
        averaged = np.maximum(averaged, doubtful_scores)

        keeps_score = motion.affects(detections.boxes) | (self._rows_of(detections) >= 0)
        return replace(
            detections, scores=np.where(keeps_score, detections.scores, averaged).astype(np.float32)
        )

    def update(
        self,
        detections: Detections,
        in_whole: Detections,
        motion: MotionMap | None,
        sweep_step: int,
    ) -> None:
        """Replaces the objects with the *detections* of a newer frame, including repeated ones.
        *in_whole* has the detections of the whole area, if that was one of its regions."""
        self._note_lost(detections)
        self._clear_boxes = in_whole.boxes[in_whole.scores >= _CLEAR]

        steps = np.full(len(detections), sweep_step, np.int64)
        rows = self._rows_of(detections)
        steps[rows >= 0] = self._confirmed_steps[rows[rows >= 0]]
        if motion is not None:
            # Whatever moved there may have hidden a part, so it is examined again when still.
            steps[motion.affects(detections.boxes) & (rows < 0)] = _UNCONFIRMED
        self._objects = detections
        self._confirmed_steps = steps

    def _moving(self, motion: MotionMap) -> NDArray[np.bool_]:
        """Marks the objects with motion, except small parked ones that a large object passes."""
        boxes = self._objects.boxes
        sizes = object_sizes(boxes)
        has_motion = motion.affects(boxes)
        has_moved = self._confirmed_steps == _UNCONFIRMED
        is_large = sizes >= self._layout.large_size

        is_passing = has_motion & has_moved & is_large & (self._objects.scores >= _CREDIBLE)
        paths = (boxes + sizes[:, None] * [-_PATH, -_PATH, _PATH, _PATH])[is_passing]
        is_passed = (iou(boxes[:, None], paths[None]) > 0).any(axis=1)
        return np.asarray(has_motion & (has_moved | is_large | ~is_passed))

    def _note_lost(self, detections: Detections) -> None:
        searched = [(target, retries - 1) for target, retries in self._lost if retries > 1]
        for target in _targets_of(self._objects.boxes[self._objects.scores >= _CREDIBLE]):
            if target.size < self._layout.large_size:
                target = target._replace(size=target.size / _RESOLUTION_MARGIN)
            searched.append((target, _RETRIES))

        searched_boxes = np.reshape([target.box for target, _ in searched], (-1, 1, 4))
        detected_boxes = detections.boxes[detections.scores >= _CREDIBLE / 2]
        is_found = (iou(searched_boxes, detected_boxes[None]) > 0).any(axis=1)
        self._lost = [searched[row] for row in np.flatnonzero(~is_found)]

    def _rows_of(self, detections: Detections) -> NDArray[np.int64]:
        """Returns for each of *detections* the row of the known object that it repeats, or -1."""
        rows = {key: row for row, key in enumerate(_keys_of(self._objects))}
        return np.array([rows.get(key, -1) for key in _keys_of(detections)], np.int64)

    def _overdue(self, sweep_step: int) -> NDArray[np.bool_]:
        """Marks the objects that have just stopped, or that no tile of a whole sweep contained."""
        return self._confirmed_steps < sweep_step - self._sweep_length


def _keys_of(detections: Detections) -> list[tuple[float, ...]]:
    return list(map(tuple, np.column_stack([detections.boxes, detections.scores]).tolist()))


def _targets_of(boxes: NDArray[Any]) -> list[Target]:
    """Returns a target for each of *boxes* ``[n, 4]``, sized by the largest box around its centre.

    So a handbag, or a shoe that was taken for an object, does not demand a crop of its own.
    """
    centres = (boxes[:, None, :2] + boxes[:, None, 2:]) / 2
    is_held = ((boxes[:, :2] <= centres) & (centres <= boxes[:, 2:])).all(axis=2)
    sizes = (is_held * object_sizes(boxes)).max(axis=1, initial=0)
    corners = boxes.astype(int).tolist()
    return [Target(tuple(box), "object", size) for box, size in zip(corners, sizes, strict=True)]
