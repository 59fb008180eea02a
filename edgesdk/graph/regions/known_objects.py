"""Remembers the objects of one stream, so that those which do not move need no inference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.boxes import measure_boxes, overlap_any
from edgesdk.graph.regions.layout import Box, Layout, Region, Target, object_sizes
from edgesdk.graph.regions.merging import are_clear, iou, shown_by
from edgesdk.graph.regions.motion import MotionMap
from edgesdk.values import Detections

# A detection with this score is *credible*. Weaker ones get no region of their own.
_CREDIBLE_SCORE = float(np.float32(0.35))  # rounded as scores are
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
_NO_OBJECTS = Detections.empty()

_Key = tuple[float, ...]


class KnownObjects:
    """Holds the detections of a stream's latest frame. Not thread-safe.

    The "sweep" examines one more region of the frame at each of its steps, and covers the frame in
    *sweep_length* steps. An object is "overdue" if no inference has confirmed it for that long.
    """

    def __init__(self, layout: Layout, sweep_length: int) -> None:
        self._layout = layout
        self._sweep_length = sweep_length
        self._large_size = float(np.float32(layout.large_size))  # rounded as sizes are
        self._clear_boxes = _NO_OBJECTS.boxes
        self._keys_of_better_model: set[_Key] = set()  # from its last frame
        self._lost: list[tuple[Target, int]] = []  # with the retries left
        self._store(_NO_OBJECTS, [], [])

    def _store(self, objects: Detections, keys: list[_Key], confirmed_steps: list[int]) -> None:
        """Replaces the objects. Their columns are also held as lists, which are much faster than
        arrays for the few objects of most frames."""
        self._objects = objects
        self._keys = keys
        self._rows_by_key = {key: row for row, key in enumerate(keys)}
        # For each object, the step of the sweep at which an inference last found it.
        self._confirmed_steps = confirmed_steps
        # The last argument and result of _moving(), which a frame needs several times.
        self._last_moving: tuple[MotionMap, list[bool]] | None = None

        sizes, enclosing_sizes = measure_boxes(objects.boxes, objects.scores, _CREDIBLE_SCORE)
        self._boxes: list[list[float]] = objects.boxes.tolist()
        self._sizes: list[float] = sizes.tolist()

        # Each credible object's target, by row. It is sized by the largest box around its centre,
        # so a handbag, or a shoe that was taken for an object, does not demand a crop of its own.
        self._targets: dict[int, Target] = {}
        for row, (x1, y1, x2, y2, score) in enumerate(keys):
            if score >= _CREDIBLE_SCORE:
                box = int(x1), int(y1), int(x2), int(y2)
                self._targets[row] = Target(box, "object", enclosing_sizes[row])

    @property
    def has_large_object(self) -> bool:
        """Returns whether a credible object needs no crop to be found."""
        return any(self._sizes[row] >= self._large_size for row in self._targets)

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
        is_moving = self._moving(motion)
        is_overdue = self._overdue(sweep_step)

        moving_targets = []
        overdue_targets = []
        for row, target in self._targets.items():
            if is_moving[row]:
                moving_targets.append(target)
            elif is_overdue[row]:
                # The result is repeated for long, and without context a post can seem a person.
                overdue_targets.append(target._replace(context="wide"))
        return moving_targets, overdue_targets

    def count_found(self, detections: Detections, motion: MotionMap) -> tuple[int, int]:
        """Returns how many credible objects move, and how many of them *detections* touch."""
        is_moving = self._moving(motion)
        boxes = [self._boxes[row] for row in self._targets if is_moving[row]]
        return len(boxes), sum(_is_touched(boxes, detections))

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
        if motion is None or all(self._moving(motion)):
            return _NO_OBJECTS

        is_weak = objects.scores < _CREDIBLE_SCORE
        is_overdue = np.array(self._overdue(sweep_step))
        # A weak detection gets no region that could confirm it.
        has_expired = is_weak & is_overdue
        may_repeat = ~(has_expired | np.array(self._moving(motion)))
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
        keeps_score = motion.affects(detections.boxes).tolist()
        if not all(keeps_score):
            for row, key in enumerate(_keys_of(detections)):
                keeps_score[row] |= key in self._rows_by_key  # it is repeated
        if all(keeps_score):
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
        keys = _keys_of(detections)
        if by_better_model:
            self._keys_of_better_model = set(keys)
            self._lost = [(target, min(retries, _RETRIES)) for target, retries in self._lost]
        self._note_lost(detections)
        self._clear_boxes = whole_detections.boxes
        if len(whole_detections):
            self._clear_boxes = self._clear_boxes[are_clear(whole_detections, self._layout)]

        has_motion = [False] * len(keys)
        if motion is not None:
            has_motion = motion.affects(detections.boxes).tolist()
        steps = []
        for row, key in enumerate(keys):
            if key in self._rows_by_key:
                steps.append(self._confirmed_steps[self._rows_by_key[key]])
            elif has_motion[row]:
                # Whatever moved there may have hidden a part, so it is examined again when still.
                steps.append(_UNCONFIRMED)
            else:
                steps.append(sweep_step)
        self._store(detections, keys, steps)

    def _moving(self, motion: MotionMap) -> list[bool]:
        if self._last_moving is None or self._last_moving[0] is not motion:
            self._last_moving = motion, self._find_moving(motion)
        return self._last_moving[1]

    def _find_moving(self, motion: MotionMap) -> list[bool]:
        """Marks the objects with motion, except small parked ones that a large object passes."""
        is_moving: list[bool] = motion.affects(self._objects.boxes).tolist()
        paths = []
        parked_rows = []
        for row, size in enumerate(self._sizes):
            if not is_moving[row]:
                continue
            was_moving = self._confirmed_steps[row] == _UNCONFIRMED
            is_large = size >= self._large_size
            if was_moving and is_large and row in self._targets:
                x1, y1, x2, y2 = self._boxes[row]
                margin = _PATH_MARGIN * size
                paths.append((x1 - margin, y1 - margin, x2 + margin, y2 + margin))
            elif not was_moving and not is_large:
                parked_rows.append(row)

        if paths and parked_rows:
            are_passed = overlap_any([self._boxes[row] for row in parked_rows], paths)
            for row, is_passed in zip(parked_rows, are_passed, strict=True):
                is_moving[row] = not is_passed
        return is_moving

    def _note_lost(self, detections: Detections) -> None:
        """Records the credible and the recently lost objects that none of *detections* touches."""
        earlier = [(target, retries - 1) for target, retries in self._lost if retries > 1]
        earlier_boxes = [target.box for target, _ in earlier]
        boxes = [target.box for target in self._targets.values()]
        is_found = _is_touched(earlier_boxes + boxes, detections)

        self._lost = [lost for index, lost in enumerate(earlier) if not is_found[index]]
        for index, (row, target) in enumerate(self._targets.items(), len(earlier)):
            if is_found[index]:
                continue
            if target.size < self._layout.large_size:  # search for it at a higher resolution
                target = target._replace(size=target.size / _RESOLUTION_MARGIN)
            needs_better_model = self._keys[row] in self._keys_of_better_model
            retries = _RETRIES_FOR_BETTER_MODEL if needs_better_model else _RETRIES
            self._lost.append((target, retries))

    def _overdue(self, sweep_step: int) -> list[bool]:
        """Marks the objects that have just stopped, or that no tile of a whole sweep contained."""
        first_recent_step = sweep_step - self._sweep_length
        return [step < first_recent_step for step in self._confirmed_steps]


def _at_same_place(boxes: NDArray[Any], known_boxes: NDArray[Any]) -> NDArray[np.bool_]:
    """Marks the pairs ``[n, m]`` of *boxes* ``[n, 4]`` and *known_boxes* ``[m, 4]`` that match."""
    return iou(boxes[:, None], known_boxes[None]) > _SAME_PLACE_IOU


def _is_touched(boxes: Sequence[Sequence[float]], detections: Detections) -> list[int]:
    """Marks each of *boxes* that overlaps any but the weakest *detections*."""
    rows = zip(detections.boxes.tolist(), detections.scores.tolist(), strict=True)
    return overlap_any(boxes, [box for box, score in rows if score >= _CREDIBLE_SCORE / 2])


def _keys_of(detections: Detections) -> list[_Key]:
    """Returns the box and score of each detection, by which a repeated one is recognised."""
    rows = zip(detections.boxes.tolist(), detections.scores.tolist(), strict=True)
    return [(*box, score) for box, score in rows]
