"""Gives a detection the class of the marked example whose class scores resemble its own. Pure.

A detector may find an object clearly and still name it wrongly. The pattern of all its class scores
is then typical of such objects, whichever class happens to come first.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.models.postprocess.boxes import overlaps
from edgesdk.values import Detections

RAW_SCORES = "raw_scores"
"""The decoder's option, and the attribute that it adds: the objectness, then each class's score."""
MIN_CANDIDATE_SCORE = 0.03
"""The detector's threshold while classes are corrected: a clear object may have no clear class."""

_SCORE_RANGE = 1e-6, 1 - 1e-3  # beyond it, runtimes differ by their rounding
_LOGIT_STEPS = 8  # per unit, which fits that range into a byte
_MIN_SIMILARITY = 0.76  # the cosine between two patterns
# The objectness of an unfamiliar view is too low, so its track would start late. A close match is
# further evidence: its score is the objectness to the power of an exponent that falls to this.
_CLOSE_SIMILARITY = 0.9
_CLOSE_EXPONENT = 0.5
_MAX_SIZE_RATIO = 3.0
_DUPLICATE_IOU = 0.45

# A *margin* is the logarithm of the marked class's score over the best class's. Related classes,
# such as car and truck, have one pattern, and only the margin tells them apart. Where the
# examples are mostly taken for unrelated classes, their margins say nothing.
_RELATED_MARGIN = -5.0
_MARGIN_TOLERANCE = 1.5
# Missing one of these costs most, so they only ever get a related class.
_PROTECTED_LABEL = "person"


class ClassExample(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the class scores of one marked object, at several sizes and orientations.

    Attributes:
        mark: Identifies the mark, and *event* the marks that were made in one step with it.
        label: Its real class, with the model's *label_id* and that class's *column* of scores.
        replaces: The class that it was wrongly reported as; empty if it was marked as missing.
        size: The square root of its area, as a fraction of the frame's width.
        logits: One row of :func:`logits_of` per view.
    """

    mark: str
    event: str
    label: str
    label_id: Annotated[int, msgspec.Meta(ge=-(2**31), lt=2**31)]
    column: Annotated[int, msgspec.Meta(ge=0)]
    replaces: str = ""
    size: Annotated[float, msgspec.Meta(gt=0)]
    logits: Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1)]

    def __post_init__(self) -> None:
        class_counts = set(map(len, self.logits))
        if len(class_counts) != 1 or self.column >= min(class_counts):
            raise ValueError("the views of an example must have a score for each class")


def raw_scores_of(detections: Detections) -> NDArray[np.float32]:
    """Returns the attribute :data:`RAW_SCORES` as ``[n, 1 + classes]``. There must be a row."""
    return np.array(detections.attributes[RAW_SCORES], np.float32)


def logits_of(raw_scores: NDArray[np.float32]) -> NDArray[np.int8]:
    """Returns the quantised logits ``[n, classes]`` of the class scores in *raw_scores*."""
    scores = np.nan_to_num(raw_scores[:, 1:]).clip(*_SCORE_RANGE)
    return np.asarray(np.round(np.log(scores / (1 - scores)) * _LOGIT_STEPS), np.int8)


class ClassMatch(NamedTuple):
    """The *example* that a detection resembles most, and its *score* for that example's class."""

    example: ClassExample
    score: float


class ClassMatcher:
    """Compares detections with one or more *examples* of one model. Immutable."""

    def __init__(self, examples: Sequence[ClassExample]) -> None:
        # This list, and each array, has an entry per view.
        self._examples = [example for example in examples for _ in example.logits]
        data = b"".join(view for example in examples for view in example.logits)
        logits = np.frombuffer(data, np.int8).reshape(len(self._examples), -1)

        self._patterns = _patterns(logits)
        self._sizes = np.array([example.size for example in self._examples], np.float32)
        self._label_ids = np.array([example.label_id for example in self._examples])
        self._columns = np.array([example.column for example in self._examples])
        margins = _margins(logits)[np.arange(len(logits)), self._columns]
        self._min_margins = margins - _MARGIN_TOLERANCE
        for column in np.unique(self._columns):
            is_of_class = self._columns == column
            if np.median(margins[is_of_class]) < _RELATED_MARGIN:
                self._min_margins[is_of_class] = -np.inf

    def matches(self, detections: Detections, frame_width: int) -> dict[int, ClassMatch]:
        """Returns by row the match of those *detections* that have one."""
        if not detections.attributes.get(RAW_SCORES):
            return {}
        raw_scores = raw_scores_of(detections)
        logits = logits_of(raw_scores)
        if logits.shape[1] != self._patterns.shape[1]:
            return {}
        similarities = _patterns(logits) @ self._patterns.T

        matches = {}
        for row in np.flatnonzero(similarities.max(axis=1) >= _MIN_SIMILARITY).tolist():
            ratios = relative_size(detections.boxes[row], frame_width) / self._sizes
            margins = _margins(logits[row])[self._columns]
            is_match = (similarities[row] >= _MIN_SIMILARITY) & (margins >= self._min_margins)
            is_match &= (ratios < _MAX_SIZE_RATIO) & (ratios > 1 / _MAX_SIZE_RATIO)
            # Raising the scores of a class would only lower its threshold, and split its tracks.
            is_match &= self._label_ids != detections.label_ids[row]
            if detections.labels[row].casefold() == _PROTECTED_LABEL:
                is_match &= margins > _RELATED_MARGIN
            if is_match.any():
                view = (similarities[row] * is_match).argmax()
                exponent = np.interp(
                    similarities[row, view],
                    (_MIN_SIMILARITY, _CLOSE_SIMILARITY),
                    (1, _CLOSE_EXPONENT),
                )
                matches[row] = ClassMatch(self._examples[view], raw_scores[row, 0] ** exponent)
        return matches

    def corrected(self, detections: Detections, frame_width: int, min_score: float) -> Detections:
        """Returns the *detections* of one image, in frame pixels, with corrected classes.

        A match is added under its example's class. The result has the rows of at least
        *min_score*, best first, and lacks :data:`RAW_SCORES`.
        """
        matches = self.matches(detections, frame_width)
        is_kept = detections.scores >= min_score
        plain = replace(detections, attributes={})
        if not matches:
            return plain.select(is_kept)

        rows = sorted(matches, key=lambda row: -matches[row].score)
        examples = [matches[row].example for row in rows]
        both = Detections(
            np.concatenate([plain.boxes, plain.boxes[rows]]),
            np.array([*plain.scores, *(matches[row].score for row in rows)], np.float32),
            np.array([*plain.label_ids, *(example.label_id for example in examples)], np.int32),
            (*plain.labels, *(example.label for example in examples)),
        )

        is_kept = both.scores >= min_score
        for added_row, (row, example) in enumerate(zip(rows, examples, strict=True), len(plain)):
            is_kept[row] &= plain.labels[row] != example.replaces
            iou, _ = overlaps(both.boxes[added_row], both.boxes)
            is_same_object = is_kept & (iou > _DUPLICATE_IOU) & (both.label_ids == example.label_id)
            if is_kept[added_row] and is_same_object.any():
                is_kept[is_same_object] = False
                is_kept[(both.scores * is_same_object).argmax()] = True

        order = np.argsort(-both.scores, kind="stable")
        return both.select(order[is_kept[order]])


def relative_size(box: NDArray[Any], frame_width: int) -> float:
    """Returns the size of *box*, which is in pixels, as :class:`ClassExample` states it."""
    x1, y1, x2, y2 = box.tolist()
    return float(max((x2 - x1) * (y2 - y1), 1) ** 0.5 / frame_width)


def _patterns(logits: NDArray[np.int8]) -> NDArray[np.float32]:
    """Returns the rows centred and of length 1, which removes the detector's overall confidence."""
    centred = logits - logits.mean(axis=1, keepdims=True, dtype=np.float32)
    return np.asarray(centred / np.linalg.norm(centred, axis=1, keepdims=True).clip(1e-6))


def _margins(logits: NDArray[np.int8]) -> NDArray[np.float64]:
    log_scores = -np.logaddexp(0, logits / -_LOGIT_STEPS)
    return np.asarray(log_scores - log_scores.max(axis=-1, keepdims=True))
