"""Decodes anchor-relative boxes of single-shot detectors (Liu et al., SSD, ECCV 2016)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import CardError
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Anchors, SsdAnchors
from edgesdk.models.postprocess.boxes import best_class, logit, sigmoid, softmax

MAX_ANCHOR_FILE = 16 << 20

_MAX_RELATIVE_SIDE = 2  # an anchor with a larger side is given in pixels, not as a fraction
_MAX_LOG_SIDE = 50  # keeps exp() finite in float32
_SWAP_AXES = [1, 0, 3, 2]  # y, x, h, w to x, y, w, h
_LOWEST_SQUARE_SCALE = 0.1  # of the first layer's square box with reduce_lowest


def load_anchors(card: ModelCard, spec: SsdAnchors, size: tuple[int, int]) -> NDArray[np.float32]:
    """Returns ``[n, 4]`` cx, cy, w, h in [0, 1], made or read from a file. Raises CardError."""
    if spec.anchors is not None:
        return make_anchors(spec.anchors, *size)

    assert spec.anchors_file is not None
    path = card.directory / spec.anchors_file
    try:
        if not path.is_file() or path.stat().st_size > MAX_ANCHOR_FILE:
            raise ValueError(f"expected a file of {MAX_ANCHOR_FILE >> 20} MiB at most")
        rows = np.loadtxt(path, np.float32, delimiter="," if path.suffix == ".csv" else None)
        if rows.ndim != 2 or rows.shape[1] != 4 or not np.isfinite(rows).all():
            raise ValueError("expected 4 numbers per line")
    except (OSError, ValueError) as error:
        raise CardError(
            f"{card.path}: decode.anchors_file: {spec.anchors_file!r}: {error}"
        ) from None
    return np.ascontiguousarray(rows[:, _SWAP_AXES])


def make_anchors(spec: Anchors, width: int, height: int) -> NDArray[np.float32]:
    """Returns ``[n, 4]`` cx, cy, w, h in [0, 1], in the order layer, row, column, box.

    Layers of equal stride that follow each other share their cells, as in MediaPipe's
    SsdAnchorsCalculator, whose every option this covers.
    """
    grids = [grid if isinstance(grid, tuple) else (grid, grid) for grid in spec.grids]
    strides = spec.strides or tuple(math.ceil(height / rows) for rows, _ in grids)
    if not grids:
        grids = [(math.ceil(height / stride), math.ceil(width / stride)) for stride in strides]
    scale_step = (spec.max_scale - spec.min_scale) / max(1, len(strides) - 1)
    scales = spec.scales or [spec.min_scale + scale_step * index for index in range(len(strides))]

    layers = []
    shapes: list[tuple[float, float]] = []
    for index, (rows, columns) in enumerate(grids):
        shapes += _shapes_of_layer(spec, scales, index)
        next_has_same_stride = strides[index : index + 1] == strides[index + 1 : index + 2]
        if spec.strides and next_has_same_stride:
            continue

        layer = np.empty((rows, columns, len(shapes), 4))
        layer[..., 0] = ((np.arange(columns) + spec.offset) / columns)[None, :, None]
        layer[..., 1] = ((np.arange(rows) + spec.offset) / rows)[:, None, None]
        layer[..., 2:] = [_as_fractions(shape, width, height) for shape in shapes]
        layers.append(layer.reshape(-1, 4))
        shapes = []
    return np.concatenate(layers).astype(np.float32)


def _as_fractions(shape: tuple[float, float], width: int, height: int) -> tuple[float, float]:
    anchor_width, anchor_height = shape
    if max(shape) > _MAX_RELATIVE_SIDE:
        return anchor_width / width, anchor_height / height
    return shape


def _shapes_of_layer(
    spec: Anchors, scales: Sequence[float], layer: int
) -> list[tuple[float, float]]:
    """Returns the width and height of each anchor of one cell."""
    scale = scales[layer]
    next_scale = scales[layer + 1] if layer + 1 < len(scales) else 1.0
    if layer == 0 and spec.reduce_lowest:
        scales_and_aspects = [(_LOWEST_SQUARE_SCALE, 1.0), (scale, 2.0), (scale, 0.5)]
    else:
        scales_and_aspects = [(scale, aspect) for aspect in spec.aspects]
        if spec.interpolated_aspect > 0:
            scales_and_aspects.append((math.sqrt(scale * next_scale), spec.interpolated_aspect))

    if spec.fixed:
        return [(1.0, 1.0)] * len(scales_and_aspects)
    return [
        (side * math.sqrt(aspect), side / math.sqrt(aspect)) for side, aspect in scales_and_aspects
    ]


def decode_anchors(
    codes: NDArray[Any],
    raw_scores: NDArray[Any],
    anchors: NDArray[np.float32],
    spec: SsdAnchors,
    score: float,
) -> tuple[NDArray[np.float32], NDArray[np.float32], NDArray[np.int32]]:
    """Returns corners in [0, 1], scores and classes of the anchors whose best score passes.

    *codes* ``[n, 4 or more]``, *raw_scores* ``[n, classes]`` and *anchors* ``[n, 4]`` are of one
    image. Only the passing anchors are decoded; a sigmoid is monotonic, so the raw scores are
    compared with the logit of the threshold.
    """
    threshold = logit(score) if spec.activation == "sigmoid" else score
    if spec.activation == "softmax":
        raw_scores = softmax(raw_scores)
    rows, classes, best_scores = best_class(_without_ignored(raw_scores, spec), threshold)

    if spec.activation == "sigmoid":
        scores = sigmoid(best_scores)
    else:
        scores = best_scores.astype(np.float32)
    return _decode_boxes(codes[rows, :4], anchors[rows], spec), scores, classes


def _without_ignored(raw_scores: NDArray[Any], spec: SsdAnchors) -> NDArray[Any]:
    """Returns *raw_scores* with minus infinity for the background and the ignored classes."""
    ignored_columns = [class_id - spec.class_offset for class_id in spec.ignore]
    if spec.background is not None:
        ignored_columns.append(spec.background)
    if not ignored_columns:
        return raw_scores

    class_count = raw_scores.shape[1]
    raw_scores = raw_scores.copy()
    raw_scores[:, [column for column in ignored_columns if 0 <= column < class_count]] = -np.inf
    return raw_scores


def _decode_boxes(
    codes: NDArray[Any], anchors: NDArray[np.float32], spec: SsdAnchors
) -> NDArray[np.float32]:
    """Returns the corners ``[n, 4]`` that *codes* describe, relative to their *anchors*."""
    codes = codes.astype(np.float32) / np.float32(spec.unit)
    if spec.box_coding == "yxhw":
        codes = codes[:, _SWAP_AXES]
    # Caffe states variances as factors (0.1), and TensorFlow as divisors (10).
    factors = [variance if variance < 1.0 else 1.0 / variance for variance in spec.variances]
    codes = codes * np.array(factors, np.float32)

    centres = anchors[:, :2]
    sides = anchors[:, 2:]
    if spec.box_coding == "corners":
        corners = np.concatenate([centres - sides * 0.5, centres + sides * 0.5], axis=1)
        moved_corners: NDArray[np.float32] = corners + codes * np.tile(sides, (1, 2))
        return moved_corners

    centres = codes[:, :2] * sides + centres
    side_factors = codes[:, 2:]
    if spec.exponential:
        side_factors = np.exp(np.minimum(side_factors, _MAX_LOG_SIDE))
    half_sides = side_factors * sides * 0.5
    return np.concatenate([centres - half_sides, centres + half_sides], axis=1)
