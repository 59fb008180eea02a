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


def load_anchors(card: ModelCard, kind: SsdAnchors, size: tuple[int, int]) -> NDArray[np.float32]:
    """Returns ``[n, 4]`` cx, cy, w, h in [0, 1], made or read from a file. Raises CardError."""
    if kind.anchors is not None:
        return make_anchors(kind.anchors, *size)
    assert kind.anchors_file is not None
    path = card.directory / kind.anchors_file
    try:
        if not path.is_file() or path.stat().st_size > MAX_ANCHOR_FILE:
            raise ValueError(f"expected a file of {MAX_ANCHOR_FILE >> 20} MiB at most")
        rows = np.loadtxt(path, np.float32, delimiter="," if path.suffix == ".csv" else None)
        if rows.ndim != 2 or rows.shape[1] != 4 or not np.isfinite(rows).all():
            raise ValueError("expected 4 numbers per line")
    except (OSError, ValueError) as e:
        raise CardError(f"{card.path}: decode.anchors_file: {kind.anchors_file!r}: {e}") from None
    return np.ascontiguousarray(rows[:, [1, 0, 3, 2]])


def make_anchors(spec: Anchors, width: int, height: int) -> NDArray[np.float32]:
    """Returns ``[n, 4]`` cx, cy, w, h in [0, 1], in the order layer, row, column, box.

    Layers of equal stride that follow each other share their cells, as in MediaPipe's
    SsdAnchorsCalculator, whose every option this covers.
    """
    grids = [g if isinstance(g, tuple) else (g, g) for g in spec.grids]
    strides = spec.strides or tuple(math.ceil(height / rows) for rows, _ in grids)
    if not grids:
        grids = [(math.ceil(height / s), math.ceil(width / s)) for s in strides]
    step = (spec.max_scale - spec.min_scale) / max(1, len(strides) - 1)
    scales = spec.scales or [spec.min_scale + step * i for i in range(len(strides))]
    layers = []
    shapes: list[tuple[float, float]] = []
    for i, (rows, columns) in enumerate(grids):
        shapes += _shapes_of_layer(spec, scales, i)
        if spec.strides and strides[i : i + 1] == strides[i + 1 : i + 2]:
            continue
        layer = np.empty((rows, columns, len(shapes), 4))
        layer[..., 0] = ((np.arange(columns) + spec.offset) / columns)[None, :, None]
        layer[..., 1] = ((np.arange(rows) + spec.offset) / rows)[:, None, None]
        layer[..., 2:] = [(w / width, h / height) if max(w, h) > 2 else (w, h) for w, h in shapes]
        layers.append(layer.reshape(-1, 4))
        shapes = []
    return np.concatenate(layers).astype(np.float32)


def _shapes_of_layer(
    spec: Anchors, scales: Sequence[float], layer: int
) -> list[tuple[float, float]]:
    """(width, height) of each anchor of one cell."""
    scale = scales[layer]
    following = scales[layer + 1] if layer + 1 < len(scales) else 1.0
    if layer == 0 and spec.reduce_lowest:
        pairs = [(0.1, 1.0), (scale, 2.0), (scale, 0.5)]
    else:
        pairs = [(scale, aspect) for aspect in spec.aspects]
        if spec.interpolated_aspect > 0:
            pairs.append((math.sqrt(scale * following), spec.interpolated_aspect))
    if spec.fixed:
        return [(1.0, 1.0)] * len(pairs)
    return [(s * math.sqrt(a), s / math.sqrt(a)) for s, a in pairs]


def decode_anchors(
    codes: NDArray[Any],
    raw_scores: NDArray[Any],
    anchors: NDArray[np.float32],
    spec: SsdAnchors,
    score: float,
) -> tuple[NDArray[np.float32], NDArray[np.float32], NDArray[np.int32]]:
    """Returns corners in [0, 1], scores and classes of the anchors whose best score passes.

    codes ``[n, 4 or more]``, raw_scores ``[n, classes]``, anchors ``[n, 4]`` of one image. Only
    those are decoded; a sigmoid is monotonic, so the raw scores are compared with the logit of the
    threshold.
    """
    threshold = logit(score) if spec.activation == "sigmoid" else score
    if spec.activation == "softmax":
        raw_scores = softmax(raw_scores)
    hidden = [i - spec.class_offset for i in spec.ignore]
    hidden += [] if spec.background is None else [spec.background]
    if hidden:
        raw_scores = raw_scores.copy()
        raw_scores[:, [i for i in hidden if 0 <= i < raw_scores.shape[1]]] = -np.inf
    rows, classes, best = best_class(raw_scores, threshold)
    scores = sigmoid(best) if spec.activation == "sigmoid" else best.astype(np.float32)

    codes, anchors = codes[rows, :4].astype(np.float32) / np.float32(spec.unit), anchors[rows]
    if spec.box_coding == "yxhw":
        codes = codes[:, [1, 0, 3, 2]]
    codes = codes * np.array([v if v < 1.0 else 1.0 / v for v in spec.variances], np.float32)
    centres, sides = anchors[:, :2], anchors[:, 2:]
    if spec.box_coding == "corners":
        corners = np.concatenate([centres - sides * 0.5, centres + sides * 0.5], axis=1)
        return corners + codes * np.tile(sides, (1, 2)), scores, classes
    centres = codes[:, :2] * sides + centres
    half = np.exp(np.minimum(codes[:, 2:], 50)) if spec.exponential else codes[:, 2:]
    half = half * sides * 0.5
    return np.concatenate([centres - half, centres + half], axis=1), scores, classes
