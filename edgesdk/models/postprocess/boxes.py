"""Provides the steps that the decoders of detectors share."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.boxes import ScoredBoxes


def sigmoid(x: NDArray[Any]) -> NDArray[np.float32]:
    """Computes ``1 / (1 + exp(-x))`` without overflow."""
    return np.asarray(1.0 / (1.0 + np.exp(-np.clip(x, -80.0, 80.0))), np.float32)


def softmax(x: NDArray[Any]) -> NDArray[np.float32]:
    """Probabilities along the last axis."""
    powers = np.exp(x - x.max(axis=-1, keepdims=True))
    return np.asarray(powers / powers.sum(axis=-1, keepdims=True), np.float32)


def logit(p: float) -> float:
    """Computes the x at which ``sigmoid(x) == p``; infinite at 0 and 1."""
    if p <= 0.0:
        return -np.inf
    return float(np.log(p / (1.0 - p))) if p < 1.0 else np.inf


def best_class(
    scores: NDArray[Any], threshold: float
) -> tuple[NDArray[np.intp], NDArray[np.int32], NDArray[np.float32]]:
    """Rows of ``[n, classes]`` whose best score reaches *threshold*, with class and score."""
    rows = np.flatnonzero(scores.max(axis=1) >= threshold)
    chosen = scores[rows]
    classes = chosen.argmax(axis=1)
    return rows, classes.astype(np.int32), chosen[np.arange(len(rows)), classes]


def to_corners(boxes: NDArray[Any], order: str) -> NDArray[Any]:
    """Converts ``[n, 4]`` in *order* to x1, y1, x2, y2.

    In ``xywh`` the size follows the corner, and in ``centre`` the centre. Oriented boxes
    (``turned``, with the angle as fifth number) become their axis-aligned bounding boxes.
    """
    if order == "xywh":
        return np.concatenate([boxes[:, :2], boxes[:, :2] + boxes[:, 2:4]], 1, dtype=np.float32)
    if order == "turned":
        sides = boxes[:, 2:4] * 0.5
        cos = np.abs(np.cos(boxes[:, 4:]))
        sin = np.abs(np.sin(boxes[:, 4:]))
        half = sides * cos + sides[:, ::-1] * sin
        return np.concatenate([boxes[:, :2] - half, boxes[:, :2] + half], 1, dtype=np.float32)
    if order == "centre":
        half = boxes[:, 2:4] * 0.5
        return np.concatenate([boxes[:, :2] - half, boxes[:, :2] + half], 1, dtype=np.float32)
    return boxes[:, [1, 0, 3, 2]] if order == "yxyx" else boxes


def finite_boxes(boxes: NDArray[Any], scores: NDArray[Any], classes: NDArray[Any]) -> ScoredBoxes:
    """Returns *boxes* in input pixels without those that are not finite; scores in [0, 1].
    Their rows are their positions in the arguments."""
    is_finite = np.isfinite(boxes).all(axis=1) & np.isfinite(scores) & np.isfinite(classes)
    return ScoredBoxes(
        boxes[is_finite].astype(np.float32, copy=False),
        np.clip(scores[is_finite], 0.0, 1.0).astype(np.float32, copy=False),
        np.round(classes[is_finite]).astype(np.int32),
        np.flatnonzero(is_finite).astype(np.uint32),
    )


def overlaps(box: NDArray[Any], boxes: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Returns for each of *boxes* ``[n, 4]`` its intersection with *box*, as a share of their union
    and as a share of *box*. Given ``[m, 1, 4]`` as *box*, both results are ``[m, n]``."""
    shared_sides = np.minimum(boxes[:, 2:], box[..., 2:]) - np.maximum(boxes[:, :2], box[..., :2])
    shared_areas = np.maximum(shared_sides, 0).prod(axis=-1)
    area = np.maximum((box[..., 2:] - box[..., :2]).prod(axis=-1), 1e-9)
    areas = np.maximum(boxes[:, 2:] - boxes[:, :2], 0).prod(axis=1)
    return shared_areas / (areas + area - shared_areas), shared_areas / area
