"""Decodes a detector's per-stride outputs relative to the cells of its grid."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.models.card_schema import AnchorFree, YoloAnchors
from edgesdk.models.metadata import MASK_COEFFICIENTS
from edgesdk.models.postprocess.boxes import best_class, logit, sigmoid, softmax

Candidates = tuple[NDArray[Any], NDArray[Any], NDArray[Any]]
"""Boxes ``[n, 4]`` as the model has them, scores and classes ``[n]``."""

# Widths and heights in pixels, three per stride, the finest first.
_FINE = 10, 13, 16, 30, 33, 23, 30, 61, 62, 45, 59, 119, 116, 90, 156, 198, 373, 326
_COARSE = 12, 16, 19, 36, 40, 28, 36, 75, 76, 55, 72, 146, 142, 110, 192, 243, 459, 401
_TINY = 23, 27, 37, 58, 81, 82, 81, 82, 135, 169, 344, 319
_ROUNDING = 0.02  # by which quantisation may change a probability
_ANCHORS = {"v3": _FINE, "v4": _COARSE, "v5": _FINE, "v7": _COARSE}
_STRIDES = (128, 64, 32, 16, 8)
# Where a map has its rows: [C, H, W], [H, W, C], or [H, W, anchors, values].
_ROW_AXES = (-2, -3, -4)
_MAX_EXPONENT = 50  # keeps a box's size finite in float32
_V4_EXTRA_REACH_PX = 1.6  # gives YOLOv4's scale_x_y: 1.2, 1.1 and 1.05 at strides 8, 16 and 32


def grid_of(strides: Sequence[int], size: tuple[int, int]) -> NDArray[np.float32]:
    """Returns ``[cells, 3]``: column, row and stride of each cell of an input of *size*."""
    width, height = size
    parts = []
    for stride in strides:
        y, x = np.mgrid[0 : math.ceil(height / stride), 0 : math.ceil(width / stride)]
        parts.append(np.stack([x.ravel(), y.ravel(), np.full(x.size, stride)], axis=1))
    return np.concatenate(parts).astype(np.float32)


def maps_of(arrays: Sequence[NDArray[Any]], size: tuple[int, int]) -> dict[int, list[NDArray[Any]]]:
    """Returns those of *arrays*, of one image, that have numbers for each cell of a stride's grid,
    as ``[rows, columns, ...]`` by stride, the finest first."""
    width, height = size
    strides = {(math.ceil(height / s), math.ceil(width / s)): s for s in _STRIDES}
    best_maps: dict[int, list[NDArray[Any]]] = {}
    for row_axis in _ROW_AXES:
        maps: dict[int, list[NDArray[Any]]] = {}
        for array in arrays:
            if array.ndim < max(3, -row_axis):
                continue
            if stride := strides.get((array.shape[row_axis], array.shape[row_axis + 1])):
                rows_first = np.moveaxis(array, (row_axis, row_axis + 1), (0, 1))
                maps.setdefault(stride, []).append(rows_first)
        # A map with as many classes as columns fits a wrong layout too; the right one fits more.
        if sum(map(len, maps.values())) > sum(map(len, best_maps.values())):
            best_maps = maps
    return dict(sorted(best_maps.items()))


def from_offsets(codes: NDArray[Any], cells: NDArray[np.float32]) -> NDArray[Any]:
    """Returns centres and sizes of YOLOX's encodings in *cells*, rows of :func:`grid_of`."""
    centres = (codes[:, :2] + cells[:, :2]) * cells[:, 2:]
    return np.concatenate(
        [centres, np.exp(np.minimum(codes[:, 2:], _MAX_EXPONENT)) * cells[:, 2:]], 1
    )


def decode_cells(
    kind: AnchorFree,
    arrays: Sequence[NDArray[Any]],
    size: tuple[int, int],
    classes: int | None,
    score: float,
) -> Candidates | None:
    """Decodes the boxes and scores that one image's *arrays* have for each cell; None if they do
    not fit.

    Strides are distinguished by their cell count. *classes* is the minimum class count, if known.
    """
    maps = maps_of(arrays, size)
    parts = [a.reshape(a.shape[0] * a.shape[1], -1) for layer in maps.values() for a in layer]
    parts = parts or [a for a in arrays if a.ndim == 2]
    box_width = 4 * kind.bins
    grid = grid_of(kind.strides, size)
    if not any(part.shape[1] == box_width for part in parts):  # boxes and scores in one
        split = -box_width if kind.scores_first else box_width
        parts = [half for part in parts for half in np.split(part, [split], axis=1)]

    codes = sorted((a for a in parts if a.shape[1] == box_width), key=len, reverse=True)
    box_count = sum(map(len, codes))
    if not box_count or box_count % len(grid):
        return None

    score_arrays = [
        [a for a in parts if len(a) == len(code) and a.shape[1] != box_width] for code in codes
    ]
    class_count = _class_count(kind, score_arrays, classes or 1)
    layers = []
    for arrays_of_layer in score_arrays:
        factors = [a for a in arrays_of_layer if a.shape[1] in (1, class_count)]
        if not any(a.shape[1] == class_count for a in factors):
            return None
        if kind.box_coding == "distances":  # beside scores there may be their sum
            layers.append(max(factors, key=lambda a: a.shape[1]))
        else:  # the geometric mean of class score and objectness
            layers.append(np.prod(np.broadcast_arrays(*factors), 0) ** (1 / len(factors)))

    are_logits = kind.activation == "sigmoid"
    passing_rows, ids, best = best_class(
        np.concatenate(layers), logit(score) if are_logits else score
    )
    boxes = np.concatenate([code.astype(np.float32, copy=False) for code in codes])[passing_rows]
    cells = grid.repeat(box_count // len(grid), 0)[passing_rows]
    scores = sigmoid(best) if are_logits else best

    if kind.box_coding == "offsets":
        return from_offsets(boxes, cells), scores, ids
    if kind.bins > 1:
        boxes = softmax(boxes.reshape(-1, 4, kind.bins)) @ np.arange(kind.bins, dtype=np.float32)
    corners = np.tile(cells[:, :2] + kind.offset, 2) + boxes * np.array([-1, -1, 1, 1], np.float32)
    return corners * cells[:, 2:], scores, ids


def _class_count(kind: AnchorFree, layers: Sequence[Sequence[NDArray[Any]]], min_width: int) -> int:
    """Returns the width of the class scores among each layer's arrays ``[cells, width]``; 0 if none
    fits.

    Labels may name only some classes, so their count is only the *min_width*. Beside the scores, a
    model may have their sum or an objectness (width 1), mask coefficients and key points.
    """
    widths = [a.shape[1] for a in layers[0]]
    wider = set(widths) - {1}
    if not wider:
        return 1
    fitting = {width for width in wider if width >= min_width}
    if len(fitting) > 1:
        fitting.discard(MASK_COEFFICIENTS)
    width = min_width if min_width in fitting else max(fitting, default=0)
    if min_width > 1 or 1 not in widths:
        return width

    # One class with key points or masks, or several classes: only the values can tell.
    if kind.activation != "none" or (kind.box_coding == "offsets" and widths.count(1) > 1):
        return 1
    return width if _are_class_scores(kind, layers, width) else 1


def _are_class_scores(
    kind: AnchorFree, layers: Sequence[Sequence[NDArray[Any]]], width: int
) -> bool:
    """Returns whether the arrays of *width* hold probabilities that explain the array of width 1,
    in the cell where that is highest. Key points and mask coefficients do not."""
    pairs: list[tuple[NDArray[Any], NDArray[Any]]] = []
    for arrays in layers:
        singles = [a for a in arrays if a.shape[1] == 1]
        wides = [a for a in arrays if a.shape[1] == width]
        pairs += product(singles, wides)

    single, wide = max(pairs, key=lambda pair: float(pair[0].max()))
    cell = int(single.argmax())
    row = wide[cell]
    total = float(single[cell, 0])
    max_value = total + _ROUNDING if kind.box_coding == "distances" else 1.0
    return bool(row.min() >= -_ROUNDING and row.max() <= max_value and row.sum() >= total / 2)


def decode_anchors_of_cells(
    kind: YoloAnchors, arrays: Sequence[NDArray[Any]], size: tuple[int, int], score: float
) -> Candidates | None:
    """Decodes maps of one image against the anchors of their strides; None if they do not fit."""
    maps = maps_of(arrays, size)
    anchors: Sequence[float]
    if kind.version == "x":  # one box per cell, in units of the stride
        anchors = np.repeat(list(maps), 2).tolist()
    else:
        anchors = kind.anchors or (_TINY if len(maps) == 2 else _ANCHORS[kind.version])
    if not maps or len(anchors) % (2 * len(maps)) or any(len(layer) > 1 for layer in maps.values()):
        return None

    is_squared = kind.version in ("v5", "v7")
    is_activated = kind.activation == "none"
    anchor_sizes = np.reshape(np.array(anchors, np.float32), (len(maps), -1, 2))
    parts = []
    for (stride, (cells,)), sizes in zip(maps.items(), anchor_sizes, strict=True):
        per_anchor, remainder = divmod(math.prod(cells.shape[2:]), len(sizes))
        if remainder or per_anchor < 5:
            return None

        codes = cells.reshape(*cells.shape[:2], len(sizes), per_anchor)
        y, x, anchor = np.nonzero(codes[..., 4] >= (score if is_activated else logit(score)))
        codes = codes[y, x, anchor].astype(np.float32, copy=False)
        activated = codes if is_activated else sigmoid(codes)
        scores = activated[:, 5:] * activated[:, 4:5] if per_anchor > 5 else activated[:, 4:]
        rows, ids, best = best_class(scores, score)
        grid = np.stack([x, y], 1)[rows]
        codes = codes[rows]
        activated = activated[rows]

        # The width, in cells, of the range in which a centre may lie.
        if is_squared:
            reach = 2.0
        elif kind.version == "v4":
            reach = 1 + _V4_EXTRA_REACH_PX / stride
        else:
            reach = 1.0
        offsets = codes[:, :2] if kind.version == "x" else activated[:, :2]
        centres = (offsets * reach - (reach - 1) / 2 + grid) * stride
        if is_squared:
            factors = (2 * activated[:, 2:4]) ** 2
        else:
            factors = np.exp(np.minimum(codes[:, 2:4], _MAX_EXPONENT))
        parts.append((np.concatenate([centres, factors * sizes[anchor[rows]]], 1), best, ids))

    boxes, best_scores, classes = (np.concatenate(part) for part in zip(*parts, strict=True))
    return boxes, best_scores, classes
