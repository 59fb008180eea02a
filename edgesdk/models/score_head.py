"""Rescores detections by appearance and position, with logistic regression.

A score head belongs to one model on one camera. It learns which of the model's detections there are
correct. It also carries the examples from the owner's marks; see :mod:`edgesdk.models.corrections`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.models.corrections.classes import ClassExample, ClassMatcher
from edgesdk.models.corrections.false_objects import FalseObject, FalseObjectMatcher
from edgesdk.support.images.opencv import contrib_class
from edgesdk.values import Detections

__all__ = [
    "FLOOR",
    "THUMBNAIL_WIDTH",
    "Corrections",
    "LabelledFrame",
    "ScoreHead",
    "average_precision",
    "brightened",
    "gain_of",
    "glance",
    "train_head",
]

FLOOR = 0.01
"""The minimum detector score that a head rescores, since low-confidence detections may
be correct.
"""
# The minimum score that applications receive, with or without a head.
_MIN_TRAINED_SCORE = 0.05
THUMBNAIL_WIDTH = 640
_CROP_SIZE = (32, 64)  # width and height
_COLOUR_GRID = (4, 8)  # columns and rows of mean colours per crop
_HOG_FEATURES = 288
# A frame is dark if its brightest value is below this.
_DARK = 150
# The limit on rescored detections per frame; weaker ones keep their score.
_MAX_RESCORED = 40
# Regularisation towards 0, which reproduces the detector's score.
_REGULARISATION = 30.0
_MIN_EXAMPLES = 15
_WRONG_LABEL_RATE = 0.1  # assumed
_UNLABELLED_WEIGHT = 0.3  # of a detection in the loss; a labelled one has 1


def glance(image: NDArray[np.uint8], colour: str = "BGR") -> NDArray[np.uint8]:
    """Returns a small BGR copy of a whole frame, which may outlive it.

    *colour* is that of *image*, as :class:`~edgesdk.graph.FrameView` names it.
    """
    import cv2

    height, width = image.shape[:2]
    size = min(width, THUMBNAIL_WIDTH), max(1, round(height * min(1.0, THUMBNAIL_WIDTH / width)))
    small = cv2.resize(image, size, interpolation=cv2.INTER_LINEAR)
    if colour != "BGR":
        small = cv2.cvtColor(small, cv2.COLOR_GRAY2BGR if colour == "GRAY" else cv2.COLOR_RGB2BGR)
    return np.asarray(small, np.uint8)


def gain_of(image: NDArray[np.uint8]) -> float:
    """Returns the factor by which *image* must be brightened; 1 if it is not dark."""
    brightest = max(1.0, float(np.percentile(image[::4, ::4], 99)))
    return 255 / brightest if brightest < _DARK else 1.0


def brightened(image: NDArray[np.uint8], gain: float) -> NDArray[np.uint8]:
    """Returns *image* brightened by the factor *gain*."""
    import cv2

    return image if gain == 1 else np.asarray(cv2.convertScaleAbs(image, alpha=gain), np.uint8)


class Corrections(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Holds the examples from a camera's marks, the most recently learned first."""

    classes: tuple[ClassExample, ...] = ()
    false_objects: tuple[FalseObject, ...] = ()

    def __post_init__(self) -> None:
        if len({len(example.logits[0]) for example in self.classes}) > 1:
            raise ValueError("the examples have different numbers of classes")

    @cached_property
    def class_matcher(self) -> ClassMatcher:
        """Returns the matcher of :attr:`classes`, which must not be empty."""
        return ClassMatcher(self.classes)

    @cached_property
    def false_object_matcher(self) -> FalseObjectMatcher:
        """Returns the matcher of :attr:`false_objects`."""
        return FalseObjectMatcher(self.false_objects)


_NO_CORRECTIONS = Corrections()


class ScoreHead(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Holds a trained head: *weights* by label over the features of :func:`_describe`, standardised
    with *mean* and *spread*.

    *seen_ns* (UTC) is the time of its newest training frame. If *bright*, dark frames are
    brightened by :func:`gain_of` before detection. Unset *corrections* are not encoded, so that a
    head without them has the same digest in every release.
    """

    seen_ns: int
    bright: bool = False
    mean: tuple[float, ...]
    spread: tuple[float, ...]
    weights: dict[str, tuple[float, ...]]
    corrections: Corrections | msgspec.UnsetType = msgspec.UNSET

    @property
    def examples(self) -> Corrections:
        """Returns its corrections, which may be empty."""
        return _NO_CORRECTIONS if self.corrections is msgspec.UNSET else self.corrections

    @cached_property
    def digest(self) -> str:
        """Returns eight digits that name it."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:8]

    def only_removes_more_than(self, earlier: ScoreHead | None) -> bool:
        """Returns whether it differs from an *earlier* head, or none, only by more false objects.

        It can then be applied to the detections that have resulted from that one.
        """
        earlier = earlier or EMPTY_HEAD
        has_same_scores = (self.weights, self.bright) == (earlier.weights, earlier.bright)
        has_same_classes = self.examples.classes == earlier.examples.classes
        has_all_objects = set(self.examples.false_objects) >= set(earlier.examples.false_objects)
        return has_same_scores and has_same_classes and has_all_objects

    def with_false_objects_of(self, others: Sequence[ScoreHead]) -> ScoreHead:
        """Returns a head that also removes the false objects of *others*, which suit any model."""
        head = self
        for other in others:
            known = head.examples.false_objects
            false_objects = tuple(dict.fromkeys((*known, *other.examples.false_objects)))
            if len(false_objects) > len(known):
                corrections = msgspec.structs.replace(head.examples, false_objects=false_objects)
                seen_ns = max(head.seen_ns, other.seen_ns)
                head = msgspec.structs.replace(head, corrections=corrections, seen_ns=seen_ns)
        return head

    def scored(
        self, detections: Detections, thumbnail: NDArray[np.uint8], width: int, min_score: float
    ) -> Detections:
        """Returns *detections* with each score replaced by its probability of being correct,
        keeping those of at least *min_score*, best first.

        *thumbnail* is the :func:`glance` of the frame, which is *width* pixels wide.
        """
        trained_rows = [row for row, label in enumerate(detections.labels) if label in self.weights]
        trained_rows = sorted(trained_rows, key=lambda row: -detections.scores[row])[:_MAX_RESCORED]
        scores = detections.scores.copy()
        if trained_rows:
            subset = detections.select(np.array(trained_rows))
            scores[trained_rows] = self.likely(subset, _describe(subset, thumbnail, width))
        order = np.argsort(-scores, kind="stable")
        return replace(detections, scores=scores).select(order[scores[order] >= min_score])

    def likely(self, detections: Detections, features: NDArray[np.float64]) -> NDArray[np.float32]:
        """Returns each detection's probability of being correct, or its score if its label is
        unknown.
        """
        scaled = _scale_features(features, np.array(self.mean), np.array(self.spread))
        scores: NDArray[np.float32] = detections.scores.copy()
        for label, weights in self.weights.items():
            rows = np.array(detections.labels, object) == label
            scores[rows] = _sigmoid(
                _logit(detections.scores[rows]) + scaled[rows] @ np.array(weights)
            )
        return scores


EMPTY_HEAD = ScoreHead(seen_ns=0, mean=(), spread=(), weights={})
"""A head that changes nothing."""


class LabelledFrame(NamedTuple):
    """Holds a frame's detections, their features, and their annotations.

    Attributes:
        right: For each detection, 1 if it is correct, 0 if it is false, and NaN if unknown.
        missed: The classes of undetected objects.
        bright: Whether the detector ran on the frame after :func:`brightened`.
    """

    utc_ns: int
    detections: Detections
    features: NDArray[np.float64]
    right: NDArray[np.float64]
    missed: Sequence[str] = ()
    bright: bool = False

    @classmethod
    def from_image(
        cls,
        utc_ns: int,
        detections: Detections,
        image: NDArray[np.uint8],
        right: NDArray[np.float64],
        missed: Sequence[str],
    ) -> LabelledFrame:
        """Computes the features of *detections* in *image* (BGR)."""
        features = _describe(detections, glance(image), image.shape[1])
        return cls(utc_ns, detections, features, right, missed)


def train_head(samples: Sequence[LabelledFrame]) -> ScoreHead | None:
    """Trains a head on *samples*. Returns None if no label has enough examples, both correct and
    false.
    """
    features = np.concatenate([sample.features for sample in samples])
    scores = np.concatenate([sample.detections.scores for sample in samples])
    right = np.concatenate([sample.right for sample in samples])
    labels = np.array([label for sample in samples for label in sample.detections.labels], object)
    is_labelled = ~np.isnan(right)

    mean = features.mean(axis=0)
    spread = features.std(axis=0) + 1e-3
    scaled = _scale_features(features, mean, spread)
    weights = {}
    for label in sorted(set(labels[is_labelled])):
        rows = labels == label
        correctness = right[rows & is_labelled]
        if min(correctness.sum(), (1 - correctness).sum()) >= _MIN_EXAMPLES:
            coefficients = _regression(scaled[rows], scores[rows].astype(np.float64), right[rows])
            weights[str(label)] = tuple(coefficients.round(5).tolist())

    if not weights:
        return None
    return ScoreHead(
        seen_ns=max(sample.utc_ns for sample in samples),
        bright=samples[0].bright,
        mean=tuple(mean.round(5).tolist()),
        spread=tuple(spread.round(5).tolist()),
        weights=weights,
    )


def average_precision(samples: Sequence[LabelledFrame], head: ScoreHead | None = None) -> float:
    """Returns the average precision, weighted by each label's object count, with the detector's
    scores or those of *head*.
    """
    labels = np.array([label for sample in samples for label in sample.detections.labels], object)
    right = np.concatenate([sample.right for sample in samples])
    if head is None or not head.weights:
        scores = np.concatenate([sample.detections.scores for sample in samples])
    else:
        scores = np.concatenate([head.likely(s.detections, s.features) for s in samples])
    missed = [label for sample in samples for label in sample.missed]

    total_objects = 0.0
    area = 0.0
    for label in {*labels[right == 1], *missed}:
        rows = (labels == label) & ~np.isnan(right) & (scores >= _MIN_TRAINED_SCORE)
        hits = np.cumsum(right[rows][np.argsort(-scores[rows], kind="stable")])
        object_count = (right[labels == label] == 1).sum() + missed.count(label)
        precision = hits / np.arange(1, len(hits) + 1)
        precision_envelope = np.maximum.accumulate(precision[::-1])[::-1]
        area += float(np.sum(np.diff(hits, prepend=0) * precision_envelope))
        total_objects += object_count
    return float(area / max(total_objects, 1))


def _regression(
    x: NDArray[np.float64], scores: NDArray[np.float64], right: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Returns the most likely weights w of ``sigmoid(logit(scores) + x w)``, by Newton's method.

    The loss is robust to wrong labels. Unlabelled detections are pulled towards their original
    score, so that a few annotations have little effect.
    """
    is_labelled = ~np.isnan(right)
    error_rate = np.where(is_labelled, _WRONG_LABEL_RATE, 0.0)
    targets = np.where(is_labelled, right, scores)
    sample_weights = np.where(is_labelled, 1.0, _UNLABELLED_WEIGHT)
    offset = _logit(scores)
    penalty = np.full(x.shape[1], _REGULARISATION)
    penalty[0] = 1.0  # the intercept

    weights = np.zeros(x.shape[1])
    for _ in range(30):
        probability = _sigmoid(offset + x @ weights)
        predicted = error_rate + (1 - 2 * error_rate) * probability  # of the label "correct"
        slope = (1 - 2 * error_rate) * probability * (1 - probability)
        factor = sample_weights * slope / np.maximum(predicted * (1 - predicted), 1e-12)
        hessian = (x * (factor * slope)[:, None]).T @ x + np.diag(penalty)
        gradient = x.T @ (factor * (predicted - targets)) + penalty * weights
        step = np.linalg.solve(hessian, gradient)
        largest_change = float(abs(step).max())
        weights -= step / max(1.0, largest_change)
        if largest_change < 1e-3:
            break
    return weights


def _scale_features(
    features: NDArray[np.float64], mean: NDArray[np.float64], spread: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Standardises and clips *features*, and prepends a column of ones for the intercept."""
    scaled = np.clip((features - mean) / spread, -4, 4)
    return np.concatenate([np.ones((len(scaled), 1)), scaled], axis=1)


def _logit(score: NDArray[Any]) -> NDArray[np.float64]:
    clipped = np.clip(score.astype(np.float64), 1e-4, 1 - 1e-4)
    return np.asarray(np.log(clipped / (1 - clipped)))


def _sigmoid(value: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(1 / (1 + np.exp(-np.clip(value, -30, 30))))


@lru_cache(maxsize=1)
def _hog_descriptor() -> Any:
    descriptor_class = contrib_class("HOGDescriptor", "a score head")
    return descriptor_class(_CROP_SIZE, (16, 16), (16, 16), (8, 8), 9)


def _describe(
    detections: Detections, thumbnail: NDArray[np.uint8], width: int
) -> NDArray[np.float64]:
    """Returns for each detection its score, place, size and overlap with better ones, and its
    crop's gradients and colours: ``[n, 400]``.
    """
    thumbnail_height, thumbnail_width = thumbnail.shape[:2]
    boxes = detections.boxes.astype(np.float64) * (thumbnail_width / width)
    geometry = _geometry_features(boxes, detections.scores, thumbnail_width, thumbnail_height)
    if not len(detections):
        return np.zeros(
            (0, geometry.shape[1] + _HOG_FEATURES + 3 * _COLOUR_GRID[0] * _COLOUR_GRID[1])
        )
    gradients, colours = _appearance_features(boxes, thumbnail)
    return np.concatenate([geometry, gradients, colours], axis=1)


def _geometry_features(
    boxes: NDArray[np.float64], scores: NDArray[np.float32], width: int, height: int
) -> NDArray[np.float64]:
    """Returns ``[n, 16]``: score, position, size, aspect, their products, and overlaps."""
    sides = np.maximum(boxes[:, 2:] - boxes[:, :2], 1)
    # The middle of the bottom edge, from -1 to 1.
    x = (boxes[:, 0] + boxes[:, 2]) / width - 1
    y = 2 * boxes[:, 3] / height - 1
    size = np.log(sides[:, 1] / height) + 1.5
    aspect = np.log(sides[:, 1] / sides[:, 0])

    # Row i holds the intersections of box i with the boxes that score higher.
    top_left = np.maximum(boxes[:, None, :2], boxes[None, :, :2])
    bottom_right = np.minimum(boxes[:, None, 2:], boxes[None, :, 2:])
    scores_higher = scores[None] > scores[:, None]
    intersections = np.clip(bottom_right - top_left, 0, None).prod(axis=-1) * scores_higher
    areas = sides.prod(axis=1)
    unions = np.maximum(areas[:, None] + areas[None] - intersections, 1)
    max_iou = (intersections / unions).max(axis=1, initial=0)
    max_covered = (intersections / areas[:, None]).max(axis=1, initial=0)

    linear = [_logit(scores) / 3, x, y, size, aspect]
    squares = [x * x, y * y, size * size, aspect * aspect]
    products = [x * y, x * size, y * size, aspect * size]
    return np.stack([*linear, *squares, *products, max_iou, max_covered, max_iou**2], axis=1)


def _appearance_features(
    boxes: NDArray[np.float64], thumbnail: NDArray[np.uint8]
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Returns each box's histograms of gradients and its grid of Lab colours, one row per box."""
    import cv2

    height, width = thumbnail.shape[:2]
    count = len(boxes)
    # Stack all crops with a one-pixel margin, so that one call computes all features.
    crop_width, crop_height = _CROP_SIZE
    crops = np.empty((count, crop_height + 2, crop_width + 2, 3), np.uint8)
    for row, (x1, y1, x2, y2) in enumerate(boxes.tolist()):
        context_x = 0.1 * (x2 - x1)
        context_y = 0.1 * (y2 - y1)
        left = min(int(max(0, x1 - context_x)), width - 1)
        top = min(int(max(0, y1 - context_y)), height - 1)
        right = max(int(x2 + context_x + 1), left + 1)
        bottom = max(int(y2 + context_y + 1), top + 1)
        crop = thumbnail[top:bottom, left:right]
        size = (crop_width + 2, crop_height + 2)
        cv2.resize(crop, size, crops[row], interpolation=cv2.INTER_AREA)

    strip = crops.reshape(-1, crop_width + 2, 3)
    corners = [(1, 1 + row * (crop_height + 2)) for row in range(count)]
    gradients = _hog_descriptor().compute(strip, locations=corners).reshape(count, -1)

    without_margins = np.ascontiguousarray(crops[:, 1:-1, 1:-1]).reshape(-1, crop_width, 3)
    lab = cv2.cvtColor(without_margins, cv2.COLOR_BGR2LAB)
    colours = cv2.resize(
        lab, (_COLOUR_GRID[0], _COLOUR_GRID[1] * count), interpolation=cv2.INTER_AREA
    )
    return gradients, colours.reshape(count, -1) / 128 - 1
