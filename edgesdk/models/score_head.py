"""Rescores detections by appearance and position, with logistic regression.

A score head belongs to one model on one camera. It learns which of the model's detections there are
correct. It never adds detections.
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

from edgesdk.values import Detections

__all__ = [
    "FLOOR",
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
_WIDTH = 640
_CROP = (32, 64)
_CELLS = (4, 8)
# A frame is dark if its brightest value is below this.
_DARK = 150
# The limit on rescored detections per frame; weaker ones keep their score.
_MAX_RESCORED = 40
# Regularisation towards 0, which reproduces the detector's score.
_STIFF = 30.0
_MIN_EXAMPLES = 15
# The assumed fraction of wrong labels, and the weight of an unlabelled detection.
_MISTAKEN, _UNKNOWN = 0.1, 0.3


def glance(image: NDArray[np.uint8], colour: str = "BGR") -> NDArray[np.uint8]:
    """Returns a small BGR copy of a whole frame, which may outlive it. colour: of *image*, as
    :class:`~edgesdk.graph.FrameView` has it."""
    import cv2

    height, width = image.shape[:2]
    size = min(width, _WIDTH), max(1, round(height * min(1.0, _WIDTH / width)))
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


class ScoreHead(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Holds a trained head: *weights* by label over the features of :func:`_describe`, standardised
    with *mean* and *spread*.

    *seen_ns* (UTC) is the time of its newest training frame. If *bright*, dark frames are
    brightened by :func:`gain_of` before detection.
    """

    seen_ns: int
    bright: bool = False
    mean: tuple[float, ...]
    spread: tuple[float, ...]
    weights: dict[str, tuple[float, ...]]

    @cached_property
    def digest(self) -> str:
        """Returns eight digits that name it."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:8]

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
        pulled = _scale_features(features, np.array(self.mean), np.array(self.spread))
        scores: NDArray[np.float32] = detections.scores.copy()
        for label, weights in self.weights.items():
            rows = np.array(detections.labels, object) == label
            scores[rows] = _sigmoid(
                _logit(detections.scores[rows]) + pulled[rows] @ np.array(weights)
            )
        return scores


class LabelledFrame(NamedTuple):
    """Holds the labels of the detections *detections* in a frame: 1 if correct, 0 if false, NaN if
    unknown.

    *missed* lists the classes of undetected objects. *bright* holds the detections after
    :func:`brightened`.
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
        """Describes what was *detections* in *image* (BGR)."""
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
    mean, spread = features.mean(axis=0), features.std(axis=0) + 1e-3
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
    if head is None:
        scores = np.concatenate([sample.detections.scores for sample in samples])
    else:
        scores = np.concatenate([head.likely(s.detections, s.features) for s in samples])
    missed = [label for sample in samples for label in sample.missed]
    total = area = 0.0
    for label in {*labels[right == 1], *missed}:
        rows = (labels == label) & ~np.isnan(right) & (scores >= _MIN_TRAINED_SCORE)
        hits = np.cumsum(right[rows][np.argsort(-scores[rows], kind="stable")])
        object_count = (right[labels == label] == 1).sum() + missed.count(label)
        precision = hits / np.arange(1, len(hits) + 1)
        best = np.maximum.accumulate(precision[::-1])[::-1]
        area += float(np.sum(np.diff(hits, prepend=0) * best))
        total += object_count
    return float(area / max(total, 1))


def _regression(
    x: NDArray[np.float64], scores: NDArray[np.float64], right: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Returns the most likely *w* of sigmoid(logit(*scores*) + x w), by Newton's method.

    The loss is robust to wrong labels. Unlabelled detections are pulled towards their original
    score, so that a few annotations have little effect.
    """
    is_labelled = ~np.isnan(right)
    mistaken = np.where(is_labelled, _MISTAKEN, 0.0)
    targets, weight = np.where(is_labelled, right, scores), np.where(is_labelled, 1.0, _UNKNOWN)
    offset, weights = _logit(scores), np.zeros(x.shape[1])
    stiff = np.full(x.shape[1], _STIFF)
    stiff[0] = 1.0
    for _ in range(30):
        likely = _sigmoid(offset + x @ weights)
        predicted = mistaken + (1 - 2 * mistaken) * likely
        slope = (1 - 2 * mistaken) * likely * (1 - likely)
        pull = weight * slope / np.maximum(predicted * (1 - predicted), 1e-12)
        curve = (x * (pull * slope)[:, None]).T @ x + np.diag(stiff)
        step = np.linalg.solve(curve, x.T @ (pull * (predicted - targets)) + stiff * weights)
        longest = float(abs(step).max())
        weights -= step / max(1.0, longest)
        if longest < 1e-3:
            break
    return weights


def _scale_features(
    features: NDArray[np.float64], mean: NDArray[np.float64], spread: NDArray[np.float64]
) -> NDArray[np.float64]:
    scaled = np.clip((features - mean) / spread, -4, 4)
    return np.concatenate([np.ones((len(scaled), 1)), scaled], axis=1)


def _logit(score: NDArray[Any]) -> NDArray[np.float64]:
    clipped = np.clip(score.astype(np.float64), 1e-4, 1 - 1e-4)
    return np.asarray(np.log(clipped / (1 - clipped)))


def _sigmoid(value: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(1 / (1 + np.exp(-np.clip(value, -30, 30))))


@lru_cache(maxsize=1)
def _gradients() -> Any:
    import cv2

    return cv2.HOGDescriptor(_CROP, (16, 16), (16, 16), (8, 8), 9)


def _describe(
    detections: Detections, thumbnail: NDArray[np.uint8], width: int
) -> NDArray[np.float64]:
    """Returns for each detection its score, place, size and overlap with better ones, and its
    crop's gradients and colours: ``[n, 400]``.
    """
    import cv2

    tall, wide = thumbnail.shape[:2]
    boxes = detections.boxes.astype(np.float64) * (wide / width)
    sides = np.maximum(boxes[:, 2:] - boxes[:, :2], 1)
    x, y = (boxes[:, 0] + boxes[:, 2]) / wide - 1, 2 * boxes[:, 3] / tall - 1
    size, shape = np.log(sides[:, 1] / tall) + 1.5, np.log(sides[:, 1] / sides[:, 0])
    common = np.minimum(boxes[:, None, 2:], boxes[None, :, 2:])
    common = np.clip(common - np.maximum(boxes[:, None, :2], boxes[None, :, :2]), 0, None)
    shared = common.prod(axis=-1) * (detections.scores[None] > detections.scores[:, None])
    areas = sides.prod(axis=1)
    overlap = shared / np.maximum(areas[:, None] + areas[None] - shared, 1)
    inside = shared / areas[:, None]
    place = np.stack(
        [_logit(detections.scores) / 3, x, y, size, shape, x * x, y * y, size * size, shape * shape,
         x * y, x * size, y * size, shape * size, overlap.max(axis=1, initial=0),
         inside.max(axis=1, initial=0), overlap.max(axis=1, initial=0) ** 2], axis=1,
    )  # fmt: skip
    if not len(detections):
        return np.zeros((0, place.shape[1] + 288 + 3 * _CELLS[0] * _CELLS[1]))
    # Stack all crops with a one-pixel margin, so that one call computes all features.
    across, down = _CROP
    crops = np.empty((len(detections), down + 2, across + 2, 3), np.uint8)
    for row, (x1, y1, x2, y2) in enumerate(boxes.tolist()):
        dx, dy = 0.1 * (x2 - x1), 0.1 * (y2 - y1)
        left, top = min(int(max(0, x1 - dx)), wide - 1), min(int(max(0, y1 - dy)), tall - 1)
        right, bottom = max(int(x2 + dx + 1), left + 1), max(int(y2 + dy + 1), top + 1)
        crop = thumbnail[top:bottom, left:right]
        cv2.resize(crop, (across + 2, down + 2), crops[row], interpolation=cv2.INTER_AREA)
    strip = crops.reshape(-1, across + 2, 3)
    corners = [(1, 1 + row * (down + 2)) for row in range(len(detections))]
    gradients = _gradients().compute(strip, locations=corners).reshape(len(detections), -1)
    inner = np.ascontiguousarray(crops[:, 1:-1, 1:-1]).reshape(-1, across, 3)
    small = (_CELLS[0], _CELLS[1] * len(detections))
    colours = cv2.resize(
        cv2.cvtColor(inner, cv2.COLOR_BGR2LAB), small, interpolation=cv2.INTER_AREA
    )
    appearance = colours.reshape(len(detections), -1) / 128 - 1
    return np.concatenate([place, gradients, appearance], axis=1)
