"""Merges the detections of overlapping regions, so that each object has one box.

Plain non-maximum suppression keeps the fragments of an object that a region's edge cuts off,
because a fragment overlaps the whole box too little. Two boxes are therefore compared only within
the area that both regions cover. If they match there, they are one object.

The thresholds are here; native/kernels/src/merge.c has the steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.boxes import RegionMerger, ScoredBoxes
from edgesdk.graph.regions.layout import (
    MIN_OBJECT_SIZE,
    SCALE_TOLERANCE,
    Box,
    Layout,
    Region,
    object_sizes,
)
from edgesdk.values import Detections

Array = NDArray[Any]

_CLEAR_SCORE = 0.5
_SAME_OBJECT_IOU = 0.5  # of two boxes from different regions, within the area that both cover
_DUPLICATE_IOU = 0.65  # of two merged boxes
_CONTAINED_SHARE = 0.75  # a fragment with this share of its area in another box is a part of that
_EDGE_MARGIN = 0.012  # of a region's side: a box this close to the edge is cut by it
# A box with less than this share of the best score among its matches is no evidence of the extent.
_CREDIBLE_SHARE = 0.5
_MAX_DETECTIONS = 500


def merge(
    region_detections: Sequence[Detections],
    regions: Sequence[Region],
    layout: Layout | Box,
    still: Detections | None = None,
    scales: Sequence[float] | None = None,
) -> Detections:
    """Returns the detections of one frame, best first.

    *region_detections* has the detections of each of *regions*, in frame pixels. The edges of the
    *layout*'s area cut nothing off. *still* has earlier detections of stationary objects that no
    crop shows. Given only an area as the *layout*, no region counts as too coarse for an object.
    *scales* has the factor by which each region was scaled down, unless each filled the input.
    """
    if not isinstance(layout, Layout):
        x1, y1, x2, y2 = layout
        layout = Layout(layout, model_size=(x2 - x1, y2 - y1))

    parts = list(region_detections)
    if still is not None and len(still):
        parts.append(still)
    if not parts:
        return Detections.empty()
    counts = [len(part.scores) for part in parts]
    if len(parts) == 1 or not any(counts):
        return parts[0]

    if scales is None:
        scales = [layout.scale_of(region.box) for region in regions]
    region_boxes = [region.box for region in regions]
    # Repeated detections count as found in one more region: the whole area, which is never coarse.
    fields = list(zip([*region_boxes, layout.area], [*scales, 0.0], counts, strict=False))
    candidates = ScoredBoxes(
        np.concatenate([part.boxes for part in parts]),
        np.concatenate([part.scores for part in parts]),
        np.concatenate([part.label_ids for part in parts]),
    )
    merged = _merger_for(layout).merge(candidates, fields, len(regions))

    rows = merged.best_rows[:_MAX_DETECTIONS]
    labels = [label for part in parts for label in part.labels]
    return Detections(
        merged.boxes[:_MAX_DETECTIONS],
        candidates.scores[rows],
        candidates.classes[rows],
        tuple([labels[row] for row in rows.tolist()]),
        keypoints=_merged_keypoints(parts, candidates.scores, merged.owners, len(rows)),
    )


@lru_cache(maxsize=64)
def _merger_for(layout: Layout) -> RegionMerger:
    return RegionMerger(
        area=layout.area,
        tile_scale=layout.tile_scale,
        medium_size=layout.medium_size,
        min_object_size=MIN_OBJECT_SIZE,
        scale_tolerance=SCALE_TOLERANCE,
        edge_margin=_EDGE_MARGIN,
        clear_score=_CLEAR_SCORE,
        credible_share=_CREDIBLE_SHARE,
        contained_share=_CONTAINED_SHARE,
        same_object_iou=_SAME_OBJECT_IOU,
        duplicate_iou=_DUPLICATE_IOU,
    )


def _merged_keypoints(
    parts: Sequence[Detections], scores: Array, owners: Array, object_count: int
) -> Array | None:
    """Gives each object the most confident key points of the boxes that define its extent. *scores*
    and *owners* have an entry for each row of *parts*."""
    points_of_parts = [part.keypoints for part in parts if part.keypoints is not None]
    if not points_of_parts:
        return None

    keypoints = np.concatenate(points_of_parts)
    best_first = np.argsort(-scores, kind="stable")
    sorted_owners = owners[best_first]
    point_indices = np.arange(keypoints.shape[1])
    merged = np.empty((object_count, *keypoints.shape[1:]), np.float32)
    for index in range(object_count):
        sources = keypoints[best_first[sorted_owners == index]]
        merged[index] = sources[sources[..., 2].argmax(axis=0), point_indices]
    return merged


def are_clear(detections: Detections, layout: Layout) -> Array:
    """Marks the *detections* that need no finer region, even if they are from the whole area."""
    is_large_enough = object_sizes(detections.boxes) >= layout.medium_size
    return np.asarray(is_large_enough & (detections.scores >= _CLEAR_SCORE))


def shown_by(
    boxes: Array,
    regions: Sequence[Region],
    scales: Sequence[float],
    layout: Layout,
    margin: float = 1.0,
) -> Array:
    """Marks each of *boxes* ``[n, 4]`` that lies in one of *regions*, clear of its cutting edges
    and at one of *scales* that would suit it if it were *margin* times smaller."""
    fields = [(region.box, scale, 0) for region, scale in zip(regions, scales, strict=True)]
    return _merger_for(layout).shown(boxes, fields, margin)


def _intersection(first: Array, second: Array) -> Array:
    starts = np.maximum(first[..., :2], second[..., :2])
    ends = np.minimum(first[..., 2:], second[..., 2:])
    return np.concatenate([starts, ends], axis=-1)


def _area(boxes: Array) -> Array:
    sides = np.maximum(boxes[..., 2:] - boxes[..., :2], 0)
    return np.asarray(sides[..., 0] * sides[..., 1])


def iou(first: Array, second: Array) -> Array:
    """Returns the intersection over union of boxes ``[..., 4]``, which are broadcast."""
    shared_area = _area(_intersection(first, second))
    union_area = _area(first) + _area(second) - shared_area
    return np.asarray(shared_area / np.maximum(union_area, 1e-6))
