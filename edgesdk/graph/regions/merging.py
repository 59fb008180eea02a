"""Merges the detections of overlapping regions, so that each object has one box.

Plain non-maximum suppression keeps the fragments of an object that a region's edge cuts off,
because a fragment overlaps the whole box too little. Two boxes are therefore compared only within
the area that both regions cover. If they match there, they are one object.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.regions.layout import Box, Layout, Region
from edgesdk.values import Detections

Array = NDArray[Any]

_SAME = 0.5  # intersection over union
_EDGE = 0.012  # of a region's side: a box this close to the edge is cut by it
# A box with less than this share of the best score among its matches is no evidence of the extent.
_CREDIBLE = 0.5
_MAX_CANDIDATES, _MAX_DETECTIONS = 1000, 500


def merge(
    found: Sequence[Detections],
    regions: Sequence[Region],
    layout: Layout,
    still: Detections | None = None,
) -> Detections:
    """Returns the detections of one frame, best first.

    *found* has the detections of each of *regions*, in frame pixels. The edges of the
    *layout*'s area cut nothing off. *still* has earlier detections of
    stationary objects that no crop shows.
    """
    area = layout.area
    examined = regions
    if still is not None and len(still):
        found, regions = [*found, still], [*regions, Region(area, "object")]
    if len(found) == 1:
        return found[0]
    if not any(map(len, found)):
        return found[0] if found else Detections.empty()
    keypoints = [part.keypoints for part in found if part.keypoints is not None]
    combined = Detections(
        np.concatenate([part.boxes for part in found]),
        np.concatenate([part.scores for part in found]),
        np.concatenate([part.label_ids for part in found]),
        tuple(label for part in found for label in part.labels),
        keypoints=np.concatenate(keypoints) if keypoints else None,
    )
    order = np.argsort(-combined.scores, kind="stable")[:_MAX_CANDIDATES]
    source = np.repeat(np.arange(len(found)), [len(part) for part in found])[order]
    combined = combined.select(order)
    windows = np.array([region.box for region in regions], np.float32)
    cut = ~_is_inside(combined.boxes, _interiors(windows, area)[source])
    resolved = layout.resolves(windows[source], combined.boxes)
    coarse = ~resolved & (source < len(examined))
    # Another region shows all of the box, so it is either found there or a misleading fragment.
    superseded = (cut | coarse) & shown_by(combined.boxes, examined, layout)
    same = _same_object(combined, windows[source], source, cut)
    rows, boxes, shown_in, partial = [], [], [], []
    for members in _clusters(same, source):
        if superseded[members].all():
            continue
        credible = members[combined.scores[members] >= _CREDIBLE * combined.scores[members[0]]]
        complete = credible[~cut[credible]]
        precise = complete[~coarse[complete]]
        best = precise if len(precise) else complete
        shown_in.append(best[:1] if len(best) else credible)
        parts = combined.boxes[shown_in[-1]]
        rows.append(members[0])
        boxes.append([*parts[:, :2].min(axis=0), *parts[:, 2:].max(axis=0)])
        partial.append(not len(best))
    merged = replace(combined.select(rows), boxes=np.array(boxes, np.float32).reshape(-1, 4))
    if combined.keypoints is not None and rows:
        points = [_most_confident(combined.keypoints[members]) for members in shown_in]
        merged = replace(merged, keypoints=np.array(points))
    kept_rows = np.flatnonzero(~_redundant(merged, np.array(partial, np.bool_)))
    return merged.select(kept_rows[:_MAX_DETECTIONS])


def shown_by(boxes: Array, regions: Sequence[Region], layout: Layout, margin: float = 1.0) -> Array:
    """Marks each of *boxes* ``[n, 4]`` that lies in one of *regions*, clear of its cutting edges
    and at a scale that would suit it if it were *margin* times smaller."""
    windows = np.array([region.box for region in regions], np.float32).reshape(1, -1, 4)
    is_inside = _is_inside(boxes[:, None], _interiors(windows[0], layout.area)[None])
    return np.asarray((is_inside & layout.resolves(windows, boxes[:, None] / margin)).any(axis=1))


def _most_confident(keypoints: Array) -> Array:
    """Joins the key points ``[parts, k, 3]`` of one object's parts into ``[k, 3]``."""
    return np.asarray(keypoints[keypoints[..., 2].argmax(axis=0), np.arange(keypoints.shape[1])])


def _interiors(windows: Array, area: Box) -> Array:
    """Returns *windows* ``[n, 4]`` without a margin at each edge that lies inside *area*."""
    margin = _EDGE * (windows[:, 2:] - windows[:, :2]).max(axis=1, keepdims=True)
    low = np.where(windows[:, :2] > area[:2], windows[:, :2] + margin, -np.inf)
    high = np.where(windows[:, 2:] < area[2:], windows[:, 2:] - margin, np.inf)
    return np.concatenate([low, high], axis=1)


def _is_inside(boxes: Array, outer: Array) -> Array:
    inside = (boxes[..., :2] >= outer[..., :2]) & (boxes[..., 2:] <= outer[..., 2:])
    return np.asarray(inside.all(axis=-1))


def _clip_boxes(a: Array, b: Array) -> Array:
    low, high = np.maximum(a[..., :2], b[..., :2]), np.minimum(a[..., 2:], b[..., 2:])
    return np.concatenate([low, high], axis=-1)


def _area(boxes: Array) -> Array:
    return np.asarray(np.maximum(boxes[..., 2:] - boxes[..., :2], 0).prod(axis=-1))


def iou(a: Array, b: Array) -> Array:
    """Returns the intersection over union of boxes ``[..., 4]``, which are broadcast."""
    shared = _area(_clip_boxes(a, b))
    return np.asarray(shared / np.maximum(_area(a) + _area(b) - shared, 1e-6))


def _intersecting_pairs(detections: Detections) -> tuple[Array, Array]:
    """Returns the rows of all pairs of boxes that intersect, the better box first."""
    x1, y1, x2, y2 = detections.boxes.T
    touch = (x1[:, None] < x2) & (x1 < x2[:, None]) & (y1[:, None] < y2) & (y1 < y2[:, None])
    first, second = np.nonzero(np.triu(touch, 1))
    return first, second


def _same_object(
    detections: Detections, windows: Array, source: Array, cut: Array
) -> list[tuple[int, int]]:
    """Returns the pairs of rows that show one object in two regions, the most certain first."""
    i, j = _intersecting_pairs(detections)
    related = (detections.label_ids[i] == detections.label_ids[j]) & (source[i] != source[j])
    i, j = i[related], j[related]
    a, b = detections.boxes[i], detections.boxes[j]
    # Only a box that was cut justifies ignoring the part of the other one beyond its region.
    a = np.where(cut[j, None], _clip_boxes(a, windows[j]), a)
    b = np.where(cut[i, None], _clip_boxes(b, windows[i]), b)
    overlap = iou(a, b)
    order = np.argsort(-overlap * detections.scores[j], kind="stable")
    order = order[overlap[order] > _SAME]
    return list(zip(i[order].tolist(), j[order].tolist(), strict=True))


def _clusters(pairs: Sequence[tuple[int, int]], source: Array) -> list[Array]:
    """Joins *pairs* into objects; returns the sorted rows of each, the best object first.

    Two boxes of one region stay apart: the detector itself told them apart.
    """
    cluster = [[row] for row in range(len(source))]
    region = source.tolist()
    for i, j in pairs:
        first_cluster, second_cluster = cluster[i], cluster[j]
        if {region[row] for row in first_cluster}.isdisjoint(region[row] for row in second_cluster):
            first_cluster += second_cluster
            for row in second_cluster:
                cluster[row] = first_cluster
    return [np.array(sorted(rows)) for row, rows in enumerate(cluster) if row == min(rows)]


def _redundant(detections: Detections, partial: Array) -> Array:
    """Marks duplicates of a better box, and *partial* boxes that lie within a credible one."""
    i, j = _intersecting_pairs(detections)
    a, b = detections.boxes[i], detections.boxes[j]
    shared = _area(_clip_boxes(a, b))
    same_label = detections.label_ids[i] == detections.label_ids[j]
    redundant = np.zeros(len(detections), np.bool_)
    redundant[j[same_label & (iou(a, b) > 0.65)]] = True
    # Of any class: a fragment of a bus is often taken for a train or a truck.
    redundant[j[partial[j] & (shared > 0.75 * _area(b))]] = True
    credible = (
        same_label & ~redundant[j] & (detections.scores[j] >= _CREDIBLE * detections.scores[i])
    )
    redundant[i[partial[i] & credible & (shared > 0.75 * _area(a))]] = True
    return redundant
