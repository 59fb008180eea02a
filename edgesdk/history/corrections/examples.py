"""Turns the marks on a camera's frames into the examples of an update."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from edgesdk.graph.streams.detections import HIGH_SCORE
from edgesdk.history.corrections.marks import box_id, event_id, group_id, mark_id
from edgesdk.history.corrections.views import MIRRORINGS, views_of
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import YoloX
from edgesdk.models.corrections.classes import (
    ClassExample,
    ClassMatcher,
    logits_of,
    raw_scores_of,
    relative_size,
)
from edgesdk.models.corrections.false_objects import (
    FalseObject,
    FalseObjectMatcher,
    colour_grid,
    tolerance_of,
)
from edgesdk.models.score_head import Corrections, glance
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.support.durations import format_time
from edgesdk.values import Detections

# These bound the time per frame, and the size of a head. The oldest examples give way.
_MAX_CLASS_EXAMPLES = 40
_MAX_FALSE_OBJECTS = 120
_MAX_VIEWS = 24

# A detector's box varies from frame to frame. These move its corners, in shares of its sides.
_BOX_CHANGES = 0.08 * np.array(
    [
        (0, 0, 0, 0),
        (1, 0, 1, 0),
        (-1, 0, -1, 0),
        (0, 1, 0, 1),
        (0, -1, 0, -1),
        (1, 1, -1, -1),
        (-1, -1, 1, 1),
    ]
)
_REDUNDANT_DISTANCE = 0.4  # relative: a mark this close to an example adds nothing
_SAFETY_FACTOR = 0.9  # of the distance to a real object, as an example's new tolerance
_MIN_OBJECTNESS = 0.1

_NO_SUCH_CLASS = "the model has no such class"
_NO_RAW_SCORES = "only YOLOX models learn missing objects; for others, try --teacher MODEL"
_NOT_FOUND = "the detector finds no clear object there; try a larger model, or another viewpoint"
_ALREADY_FOUND = "the detector knows its class already; edgesdk why shows where it is lost"
_UNMATCHED_MARK = "no other mark resembles it; mark the object in a few more frames"
_CONTRADICTED = (
    "the same object is marked as correct or missing at {}; if that is a mistake, unmark it on the "
    "page Recordings"
)


@dataclass
class LearningResult:
    """Holds the *corrections* that the marks give, including the earlier ones that still hold.

    Attributes:
        outcomes: Whether these satisfy each box that the earlier corrections did not, by the
            :func:`group_id` of its mark.
        unused_marks: The number of events and single boxes that gave no example, by the reason.
        forgotten: The removed marks whose examples were dropped, by :func:`group_id`.
        removes: Whether a new example removes detections.
        suspects: The boxes behind such examples that resemble no other marked event, by group.
    """

    corrections: Corrections
    outcomes: dict[str, list[bool]] = field(default_factory=dict)
    unused_marks: Counter[str] = field(default_factory=Counter)
    forgotten: set[str] = field(default_factory=set)
    removes: bool = False
    suspects: dict[str, list[Verdict]] = field(default_factory=dict)

    def count(self, mark: Verdict, *, is_corrected: bool) -> None:
        """Records a box that the earlier corrections did not satisfy."""
        self.outcomes.setdefault(group_id(mark), []).append(is_corrected)


class _MarkedObject(NamedTuple):
    """Holds a marked object. *box* is in fractions of its frame, and *views* may be empty."""

    mark: Verdict
    label: str
    box: NDArray[Any]
    thumbnail: NDArray[np.uint8]
    frame_width: int
    views: list[Detections]

    def is_false_by(self, examples: Sequence[FalseObject], limit: float = 1.0) -> bool:
        return self.distance(examples) < limit

    def distance(self, examples: Sequence[FalseObject]) -> float:
        matcher = FalseObjectMatcher(examples)
        return float(matcher.relative_distances([self.label], self.box[None], self.thumbnail)[0])

    def resembles(self, examples: Sequence[ClassExample]) -> bool:
        if not examples:
            return False
        matcher = ClassMatcher(examples)
        return any(matcher.matches(view, self.frame_width) for view in self.views)

    def views_with(self, label: str, examples: Sequence[ClassExample]) -> int:
        """Returns in how many views the object has the class *label* and a high score."""
        views = self.views
        if examples:
            matcher = ClassMatcher(examples)
            views = [matcher.corrected(view, self.frame_width, HIGH_SCORE) for view in views]
        return sum(label in view.select(view.scores >= HIGH_SCORE).labels for view in views)


class ExampleLearner:
    """Extends the *earlier* corrections of the model *card*, given all current *marks*.

    Pass each of :attr:`pending_marks` to :meth:`add` while there is time, then call :meth:`finish`.
    Earlier examples stay unless their mark is removed or changed, so they outlive their video.
    *get_model* is called only if a mark concerns a class.
    """

    def __init__(
        self,
        card: ModelCard,
        get_model: Callable[[], LoadedModel],
        earlier: Corrections,
        marks: Sequence[Verdict],
    ) -> None:
        self._card = card
        self._get_model = get_model
        self._label_ids = {label.casefold(): number for number, label in card.labels.items()}

        current_ids = set(map(mark_id, marks))
        marked_boxes = {box_id(mark_id(mark)): mark for mark in marks}
        learned_ids = {example.mark for example in earlier.classes}
        learned_ids |= {example.mark for example in earlier.false_objects}
        revoked_ids = {mark for mark in learned_ids - current_ids if box_id(mark) in marked_boxes}

        self._earlier_classes = [
            example for example in earlier.classes if example.mark not in revoked_ids
        ]
        self._earlier_false = [
            example for example in earlier.false_objects if example.mark not in revoked_ids
        ]
        self._result = LearningResult(earlier)
        for revoked_id in revoked_ids:
            mark = marked_boxes[box_id(revoked_id)]
            if mark.verdict == "none":
                self._result.forgotten.add(group_id(mark))
            else:
                self._result.count(mark, is_corrected=True)

        self._skip_reasons: dict[str, list[str]] = {}  # by group
        self._new_classes: list[tuple[_MarkedObject, ClassExample]] = []
        self._new_false: list[tuple[_MarkedObject, FalseObject]] = []
        self._real_objects: list[_MarkedObject] = []

        new_marks = [
            mark for mark in marks if mark.verdict != "none" and mark_id(mark) not in learned_ids
        ]
        self.pending_marks = sorted(new_marks, key=lambda mark: mark.verdict == "right")

    def skip(self, reason: str, mark: Verdict) -> None:
        """Records that *mark* gives no example."""
        self._skip_reasons.setdefault(group_id(mark), []).append(reason)

    def add(self, mark: Verdict, image: NDArray[np.uint8]) -> None:
        """Learns from *mark* on the BGR frame *image*. Raises the errors of loading a model."""
        label_id = self._label_ids.get(mark.label.casefold())
        if label_id is None:
            self.skip(_NO_SUCH_CLASS, mark)
            return

        box = np.sort(np.reshape(mark.box, (2, 2)), axis=0).ravel()
        label = self._card.labels[label_id]
        marked = _MarkedObject(mark, label, box, glance(image), image.shape[1], [])
        if mark.verdict == "wrong":
            correct_id = self._label_ids.get(mark.correct_label.casefold())
            obstacle: str | None = _NO_SUCH_CLASS
            if correct_id is not None:
                obstacle = self._add_class_example(marked, image, correct_id)
            # If the other class cannot be learned, the wrong one can still be removed.
            if obstacle is not None:
                self._add_false_object(marked)
            return

        self._real_objects.append(marked)
        if mark.verdict == "missing":
            if marked.is_false_by(self._earlier_false):
                return  # an earlier update has removed it
            obstacle = self._add_class_example(marked, image, label_id)
            if obstacle is not None:
                self.skip(obstacle, mark)
                if obstacle != _ALREADY_FOUND:
                    self._result.count(mark, is_corrected=False)
        elif any(example.replaces == label for example in self._all_classes()):
            marked.views.extend(views_of(self._get_model(), image, _in_pixels(box, image)))

    def _add_false_object(self, marked: _MarkedObject) -> None:
        if marked.is_false_by(self._earlier_false, _REDUNDANT_DISTANCE):
            return

        x1, y1, x2, y2 = marked.box.round(4).tolist()
        boxes = marked.box + _BOX_CHANGES * ((x2 - x1, y2 - y1) * 2)
        grids = tuple(colour_grid(marked.thumbnail, box) for box in boxes)
        example = FalseObject(
            mark=mark_id(marked.mark),
            event=event_id(marked.mark),
            label=marked.label,
            box=(x1, y1, x2, y2),
            grids=grids,
            tolerance=tolerance_of(grids[0]),
        )
        self._new_false.append((marked, example))

    def _add_class_example(
        self, marked: _MarkedObject, image: NDArray[np.uint8], label_id: int
    ) -> str | None:
        """Adds an example of the class *label_id*, from the views in which the model misses it.

        Returns None, or the reason for which there is no such example.
        """
        decode = self._card.decode
        if not isinstance(decode, YoloX):
            return _NO_RAW_SCORES

        label = self._card.labels[label_id]
        replaces = marked.label if marked.label != label else ""
        box = _in_pixels(marked.box, image)
        marked.views.extend(views_of(self._get_model(), image, box))
        clearest_labels = _clearest_labels(marked.views)
        if not clearest_labels:
            return _NOT_FOUND
        is_corrected = marked.views_with(label, self._earlier_classes) == len(clearest_labels)
        if not replaces and (is_corrected or set(clearest_labels) == {label}):
            return _ALREADY_FOUND

        views = list(marked.views)
        for directions in MIRRORINGS:
            views += views_of(self._get_model(), image, box, directions)
        logits = _mistaken_logits(views, label_id)
        column = label_id - decode.class_offset
        if not logits or not 0 <= column < len(logits[0]):
            return _NOT_FOUND

        example = ClassExample(
            mark=mark_id(marked.mark),
            event=event_id(marked.mark),
            label=label,
            label_id=label_id,
            column=column,
            replaces=replaces,
            size=relative_size(box, marked.frame_width),
            logits=logits,
        )
        self._new_classes.append((marked, example))
        return None

    def _all_classes(self) -> list[ClassExample]:
        return [*(example for _, example in self._new_classes), *self._earlier_classes]

    def finish(self) -> LearningResult:
        """Returns what was learned."""
        is_supported: dict[str, bool] = {}  # by each event that removes detections
        classes = self._finish_classes(is_supported)
        false_objects = self._finish_false_objects(is_supported)

        learned = self._result
        learned.corrections = Corrections(
            classes=tuple(classes[:_MAX_CLASS_EXAMPLES]),
            false_objects=tuple(false_objects[:_MAX_FALSE_OBJECTS]),
        )
        learned.removes = bool(is_supported)
        for marked, _ in (*self._new_classes, *self._new_false):
            mark = marked.mark
            if mark.verdict == "wrong" and is_supported.get(event_id(mark)) is False:
                learned.suspects.setdefault(group_id(mark), []).append(mark)

        box_counts = Counter(map(group_id, self.pending_marks))
        for group, reasons in self._skip_reasons.items():
            if len(reasons) == box_counts[group]:  # otherwise its other boxes were used
                learned.unused_marks[reasons[0]] += 1
        return learned

    def _finish_classes(self, is_supported: dict[str, bool]) -> list[ClassExample]:
        """Keeps a new example only if another mark agrees, so that one mistake teaches nothing."""
        examples = []
        for marked, example in self._new_classes:
            others = [
                other
                for other in self._all_classes()
                if other is not example and other.label == example.label
            ]
            is_unmatched = not marked.resembles(others)
            if is_unmatched and example.replaces:
                self._add_false_object(marked)
                continue
            if is_unmatched:
                self.skip(_UNMATCHED_MARK, marked.mark)
                self._result.count(marked.mark, is_corrected=False)
                continue

            examples.append(example)
            # It is judged without its own example, as a later object would be.
            views_before = marked.views_with(example.label, self._earlier_classes)
            views_after = marked.views_with(example.label, others)
            self._result.count(marked.mark, is_corrected=views_after > views_before)
            if example.replaces and not is_supported.get(example.event):
                of_other_events = [other for other in others if other.event != example.event]
                is_supported[example.event] = marked.resembles(of_other_events)

        examples += self._earlier_classes
        for real in self._real_objects:
            examples = [
                example
                for example in examples
                if example.replaces != real.label or not real.resembles([example])
            ]
        return examples

    def _finish_false_objects(self, is_supported: dict[str, bool]) -> list[FalseObject]:
        """Leaves out repeated examples, and narrows those that would remove a real object."""
        candidates = [*(example for _, example in self._new_false), *self._earlier_false]
        examples: list[FalseObject] = []
        for marked, example in self._new_false:
            if not marked.is_false_by(examples, _REDUNDANT_DISTANCE):
                examples.append(example)
            if not is_supported.get(example.event):
                of_other_events = [other for other in candidates if other.event != example.event]
                is_supported[example.event] = marked.is_false_by(of_other_events)

        examples += self._earlier_false
        for real in self._real_objects:
            if real.is_false_by(examples):
                examples = _sparing(examples, real)
            if real.is_false_by(self._earlier_false):
                self._result.count(real.mark, is_corrected=not real.is_false_by(examples))

        for marked, _ in self._new_false:
            is_corrected = marked.is_false_by(examples)
            self._result.count(marked.mark, is_corrected=is_corrected)
            if not is_corrected:
                self._explain_contradiction(marked, candidates)
        return examples

    def _explain_contradiction(self, marked: _MarkedObject, examples: list[FalseObject]) -> None:
        """Names the mark of a real object that keeps *marked* from being removed."""
        matching = [example for example in examples if marked.is_false_by([example])]
        for real in self._real_objects:
            if real.is_false_by(matching):
                self.skip(_CONTRADICTED.format(format_time(real.mark.utc_ns)), marked.mark)
                return


def _in_pixels(box: NDArray[Any], image: NDArray[np.uint8]) -> NDArray[np.float32]:
    height, width = image.shape[:2]
    return np.asarray(box * (width, height, width, height), np.float32)


def _clearest_labels(views: Sequence[Detections]) -> list[str]:
    """Returns the class of the best detection in each view that shows a clear object."""
    labels = []
    for view in views:
        if len(view) and raw_scores_of(view)[:, 0].max() >= HIGH_SCORE:
            labels.append(view.labels[view.scores.argmax()])
    return labels


def _mistaken_logits(views: Sequence[Detections], label_id: int) -> tuple[bytes, ...]:
    """Returns the logits of the clearest detections of other classes than *label_id*."""
    candidates: list[tuple[float, bytes]] = []
    for view in views:
        mistaken = view.select(view.label_ids != label_id)
        if len(mistaken):
            raw_scores = raw_scores_of(mistaken)
            candidates += zip(raw_scores[:, 0], map(bytes, logits_of(raw_scores)), strict=True)

    clearest = sorted(candidates, reverse=True)[:_MAX_VIEWS]
    return tuple(logits for objectness, logits in clearest if objectness >= _MIN_OBJECTNESS)


def _sparing(examples: Sequence[FalseObject], real: _MarkedObject) -> list[FalseObject]:
    """Returns *examples* with tolerances that spare the *real* object, but none that equals it."""
    narrowed_examples = []
    for example in examples:
        distance = real.distance([example])
        if distance >= 1:
            narrowed_examples.append(example)
        elif distance >= _REDUNDANT_DISTANCE:
            tolerance = example.tolerance * distance * _SAFETY_FACTOR
            narrowed_examples.append(replace(example, tolerance=tolerance))
    return narrowed_examples
