"""Remembers the objects of one stream, so that those which do not move need no inference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.regions.layout import Box, Layout, Region, Target, object_sizes
from edgesdk.graph.regions.merging import are_clear, iou, shown_by
from edgesdk.graph.regions.motion import MotionMap
from edgesdk.values import Detections

# A detection with this score is *credible*. Weaker ones get no region of their own.
_CREDIBLE_SCORE = 0.35
# A credible object that was not found again is searched for in this many further frames.
_RETRIES = 2
# If only a better model has found it, the search lasts until that model's next frame, up to this.
_RETRIES_FOR_BETTER_MODEL = 15
_SAME_PLACE_IOU = 0.5
_NEW_SCORE_WEIGHT = 0.3  # in the running mean of a stationary object's score
# The share of its score that a stationary detection keeps if it is tiny or unexpected.
_DOUBTFUL_WEIGHT = 0.75
_RESOLUTION_MARGIN = 1.5  # times the usual resolution
_PATH_MARGIN = 0.5  # the margin around a moving object that its motion covers, in its sizes
# The confirmation step of an object that was moving when it was last detected: always overdue.
_UNCONFIRMED = -(1 << 62)


class KnownObjects:
    """Holds the detections of a stream's latest frame. Not thread-safe.

    The "sweep" examines one more region of the frame at each of its steps, and covers the frame in
    *sweep_length* steps. An object is "overdue" if no inference has confirmed it for that long.
    """

    def __init__(self, layout: Layout, sweep_length: int) -> None:
        self._layout = layout
        self._sweep_length = sweep_length
        self._objects = Detections.empty()
        # For each object, the step of the sweep at which an inference last found it.
        self._confirmed_steps: NDArray[np.int64] = np.zeros(0, np.int64)
        self._clear_boxes = self._objects.boxes
        self._keys_of_better_model: set[tuple[float, ...]] = set()  # from its last frame
        self._lost: list[tuple[Target, int]] = []  # with the retries left
        # The last argument and result of _moving(), which a frame needs several times.
        self._last_moving: tuple[MotionMap, NDArray[np.bool_]] | None = None

    @property
    def has_large_object(self) -> bool:
        """Returns whether a credible object needs no crop to be found."""
        boxes = self._objects.boxes[self._objects.scores >= _CREDIBLE_SCORE]
        return bool((object_sizes(boxes) >= self._layout.large_size).any())

    @property
    def lost(self) -> list[Target]:
        """Returns the objects that were just lost."""
        return [target for target, _ in self._lost]

    @property
    def clear_boxes(self) -> set[Box]:
        """Returns the targets' boxes of the objects that the whole area has just shown well."""
        if not len(self._clear_boxes):
            return set()
        boxes = self._objects.boxes
        is_clear = _at_same_place(boxes, self._clear_boxes).any(axis=1)
        return set(map(tuple, boxes[is_clear].astype(int).tolist()))

    def targets(self, motion: MotionMap, sweep_step: int) -> tuple[list[Target], list[Target]]:
        """Returns the objects that move, and those that are overdue."""
        is_credible = self._objects.scores >= _CREDIBLE_SCORE
        boxes = self._objects.boxes[is_credible]
        is_moving = self._moving(motion)[is_credible]
        is_overdue = self._overdue(sweep_step)[is_credible]

        moving_targets = []
        overdue_targets = []
        for row, target in enumerate(_targets_of(boxes)):
            if is_moving[row]:
                moving_targets.append(target)
            elif is_overdue[row]:
                # The result is repeated for long, and without context a post can seem a person.
                overdue_targets.append(target._replace(context="wide"))
        return moving_targets, overdue_targets

    def count_found(self, detections: Detections, motion: MotionMap) -> tuple[int, int]:
        """Returns how many credible objects move, and how many of them *detections* touch."""
        is_expected = (self._objects.scores >= _CREDIBLE_SCORE) & self._moving(motion)
        boxes = self._objects.boxes[is_expected]
        return len(boxes), int(_is_touched(boxes, detections).sum())

    def unchanged(
        self,
        regions: Sequence[Region],
        scales: Sequence[float],
        region_detections: Sequence[Detections],
        motion: MotionMap | None,
        sweep_step: int,
    ) -> Detections:
        """Returns the known objects to repeat in a frame: those that do not move, and that none of
        its *regions* has examined. *scales* and *region_detections* have an entry per region."""
        objects = self._objects
        if motion is None or self._moving(motion).all():
            return Detections.empty()

        is_weak = objects.scores < _CREDIBLE_SCORE
        is_overdue = self._overdue(sweep_step)
        # A weak detection gets no region that could confirm it.
        has_expired = is_weak & is_overdue
        may_repeat = ~(has_expired | self._moving(motion))
        is_shown = shown_by(objects.boxes, regions, scales, self._layout)
        if not (may_repeat & is_shown).any():
            return objects.select(may_repeat)

        detected_boxes = np.concatenate([part.boxes for part in region_detections])
        is_found = _at_same_place(objects.boxes, detected_boxes).any(axis=1)

        # A region that is only just fine enough can confirm a parked object, but not end it.
        is_shown_in_detail = shown_by(
            objects.boxes, regions, scales, self._layout, _RESOLUTION_MARGIN
        )
        is_examined = np.where(is_found | is_weak | is_overdue, is_shown, is_shown_in_detail)
        return objects.select(may_repeat & ~is_examined)

    def with_steady_scores(self, detections: Detections, motion: MotionMap) -> Detections:
        """Averages the scores of the stationary objects in *detections* over their inferences.

        Such a detection is repeated for many frames, so one high score would make a post a person.
        """
        is_repeated = self._rows_of(detections) >= 0
        keeps_score = motion.affects(detections.boxes) | is_repeated
        if keeps_score.all():
            return detections

        is_same_object = _at_same_place(detections.boxes, self._objects.boxes)
        is_same_object &= detections.label_ids[:, None] == self._objects.label_ids
        # For each detection, the best score among its known objects; 0 if it has none.
        earlier_scores = (is_same_object * self._objects.scores).max(axis=1, initial=0)

        doubtful_scores = _DOUBTFUL_WEIGHT * detections.scores
        is_tiny = object_sizes(detections.boxes) < self._layout.tiny_size
        new_scores = np.where(is_tiny, doubtful_scores, detections.scores)
        mean_scores = earlier_scores + _NEW_SCORE_WEIGHT * (new_scores - earlier_scores)
        # An object that appears without motion was missed before: it is doubtful, but not absent.
        mean_scores = np.maximum(mean_scores, doubtful_scores)

        scores = np.where(keeps_score, detections.scores, mean_scores)
        return replace(detections, scores=scores.astype(np.float32))

    def update(
        self,
        detections: Detections,
        whole_detections: Detections,
        motion: MotionMap | None,
        sweep_step: int,
        *,
        by_better_model: bool = False,
    ) -> None:
        """Replaces the objects with the *detections* of a newer frame, including repeated ones.
        *whole_detections* are those of the whole area, if that was one of its regions."""
        if by_better_model:
            self._keys_of_better_model = set(_keys_of(detections))
            self._lost = [(target, min(retries, _RETRIES)) for target, retries in self._lost]
        self._note_lost(detections)
        self._clear_boxes = whole_detections.boxes[are_clear(whole_detections, self._layout)]

        steps = np.full(len(detections), sweep_step, np.int64)
        known_rows = self._rows_of(detections)
        is_repeated = known_rows >= 0
        steps[is_repeated] = self._confirmed_steps[known_rows[is_repeated]]
        if motion is not None:
            # Whatever moved there may have hidden a part, so it is examined again when still.
            steps[motion.affects(detections.boxes) & ~is_repeated] = _UNCONFIRMED
        self._objects = detections
        self._confirmed_steps = steps
        self._last_moving = None

    def _moving(self, motion: MotionMap) -> NDArray[np.bool_]:
        if self._last_moving is None or self._last_moving[0] is not motion:
            self._last_moving = motion, self._find_moving(motion)
        return self._last_moving[1]

    def _find_moving(self, motion: MotionMap) -> NDArray[np.bool_]:
        """Marks the objects with motion, except small parked ones that a large object passes."""
        boxes = self._objects.boxes
        sizes = object_sizes(boxes)
        has_motion = motion.affects(boxes)
        was_moving = self._confirmed_steps == _UNCONFIRMED
        is_large = sizes >= self._layout.large_size
        is_credible = self._objects.scores >= _CREDIBLE_SCORE

        is_passing = has_motion & was_moving & is_large & is_credible
        if not is_passing.any():
            return has_motion
        margins = sizes[:, None] * [-_PATH_MARGIN, -_PATH_MARGIN, _PATH_MARGIN, _PATH_MARGIN]
        paths = (boxes + margins)[is_passing]
        is_in_a_path = _overlap_any(boxes, paths)
        return np.asarray(has_motion & (was_moving | is_large | ~is_in_a_path))

    def _note_lost(self, detections: Detections) -> None:
        """Records the credible and the recently lost objects that none of *detections* touches."""
        candidates = [(target, retries - 1) for target, retries in self._lost if retries > 1]
        rows = np.flatnonzero(self._objects.scores >= _CREDIBLE_SCORE)
        if not candidates and _is_touched(self._objects.boxes[rows].astype(int), detections).all():
            self._lost = []
            return

        keys = _keys_of(self._objects) if self._keys_of_better_model else []
        for row, target in zip(rows, _targets_of(self._objects.boxes[rows]), strict=True):
            if target.size < self._layout.large_size:  # search for it at a higher resolution
                target = target._replace(size=target.size / _RESOLUTION_MARGIN)
            needs_better_model = keys and keys[row] in self._keys_of_better_model
            retries = _RETRIES_FOR_BETTER_MODEL if needs_better_model else _RETRIES
            candidates.append((target, retries))

        candidate_boxes = np.reshape([target.box for target, _ in candidates], (-1, 4))
        is_found = _is_touched(candidate_boxes, detections)
        self._lost = [candidates[row] for row in np.flatnonzero(~is_found)]

    def _rows_of(self, detections: Detections) -> NDArray[np.int64]:
        """Returns for each of *detections* the row of the known object that it repeats, or -1."""
        rows = {key: row for row, key in enumerate(_keys_of(self._objects))}
        return np.array([rows.get(key, -1) for key in _keys_of(detections)], np.int64)

    def _overdue(self, sweep_step: int) -> NDArray[np.bool_]:
        """Marks the objects that have just stopped, or that no tile of a whole sweep contained."""
        return self._confirmed_steps < sweep_step - self._sweep_length


def _at_same_place(boxes: NDArray[Any], known_boxes: NDArray[Any]) -> NDArray[np.bool_]:
    """Marks the pairs ``[n, m]`` of *boxes* ``[n, 4]`` and *known_boxes* ``[m, 4]`` that match."""
    return iou(boxes[:, None], known_boxes[None]) > _SAME_PLACE_IOU


def _is_touched(boxes: NDArray[Any], detections: Detections) -> NDArray[np.bool_]:
    """Marks each of *boxes* ``[n, 4]`` that overlaps any but the weakest *detections*."""
    detected_boxes = detections.boxes[detections.scores >= _CREDIBLE_SCORE / 2]
    return _overlap_any(boxes, detected_boxes)


def _overlap_any(boxes: NDArray[Any], other_boxes: NDArray[Any]) -> NDArray[np.bool_]:
    """Marks each of *boxes* ``[n, 4]`` that shares an area with any of *other_boxes*."""
    starts = np.maximum(boxes[:, None, :2], other_boxes[:, :2])
    ends = np.minimum(boxes[:, None, 2:], other_boxes[:, 2:])
    return np.asarray((starts < ends).all(axis=2).any(axis=1))


def _keys_of(detections: Detections) -> list[tuple[float, ...]]:
    """Returns the box and score of each detection, by which a repeated one is recognised."""
    return list(map(tuple, np.column_stack([detections.boxes, detections.scores]).tolist()))


def _targets_of(boxes: NDArray[Any]) -> list[Target]:
    """Returns a target for each of *boxes* ``[n, 4]``, sized by the largest box around its centre.

    So a handbag, or a shoe that was taken for an object, does not demand a crop of its own.
    """
    centres = (boxes[:, None, :2] + boxes[:, None, 2:]) / 2
    is_centre_in_box = ((boxes[:, :2] <= centres) & (centres <= boxes[:, 2:])).all(axis=2)
    # Multiplying by the mask [centres, boxes] leaves 0 for the boxes that miss a centre.
    sizes = (is_centre_in_box * object_sizes(boxes)).max(axis=1, initial=0)
    corners = boxes.astype(int).tolist()
    return [Target(tuple(box), "object", size) for box, size in zip(corners, sizes, strict=True)]
