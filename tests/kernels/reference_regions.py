"""NumPy versions of the region kernels, with their own copies of the thresholds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.regions.layout import Box, Layout, Region, object_sizes, union
from edgesdk.graph.regions.mosaics import Mosaic
from edgesdk.values import Detections

Array = NDArray[Any]

_CLEAR_SCORE = 0.5
_SAME_OBJECT_IOU = 0.5  # of two boxes from different regions, within the area that both cover
_DUPLICATE_IOU = 0.65  # of two merged boxes
_CONTAINED_SHARE = 0.75  # a fragment with this share of its area in another box is a part of that
_EDGE_MARGIN = 0.012  # of a region's side: a box this close to the edge is cut by it
# A box with less than this share of the best score among its matches is no evidence of the extent.
_CREDIBLE_SHARE = 0.5
_MAX_CANDIDATES = 1000
_MAX_DETECTIONS = 500
_MIN_SHARE_IN_PATCH = 0.75


class _Candidates(NamedTuple):
    """Holds the detections of all regions, best first. The arrays have one entry for each.

    Attributes:
        region_indices: The region in which it was found.
        region_boxes: The box of that region.
        is_cut: Whether an edge of that region cuts it.
        is_coarse: Whether that region's resolution is too low for its size.
        is_superseded: Whether it is cut, or coarse and not clear, although another region shows all
            of it well. It is then either found there too, or a misleading fragment.
    """

    detections: Detections
    region_indices: Array
    region_boxes: Array
    is_cut: Array
    is_coarse: Array
    is_superseded: Array


def merge(
    region_detections: Sequence[Detections],
    regions: Sequence[Region],
    layout: Layout,
    still: Detections | None = None,
    scales: Sequence[float] | None = None,
) -> Detections:
    """Returns the detections of one frame, best first.

    *region_detections* has the detections of each of *regions*, in frame pixels. The edges of the
    *layout*'s area cut nothing off. *still* has earlier detections of stationary objects that no
    crop shows.
    *scales* has the factor by which each region was scaled down, unless each filled the input.
    """
    parts = list(region_detections)
    region_boxes = [region.box for region in regions]
    if still is not None and len(still):  # they count as found in one more region: the whole area
        parts.append(still)
        region_boxes.append(layout.area)

    if not parts:
        return Detections.empty()
    if len(parts) == 1 or not any(map(len, parts)):
        return parts[0]

    if scales is None:
        scales = [layout.scale_of(region.box) for region in regions]
    candidates = _candidates(parts, np.array(region_boxes, np.float32), regions, scales, layout)
    clusters = _clusters(_matching_pairs(candidates), candidates.region_indices)
    objects, is_partial = _fuse(candidates, clusters)
    kept_rows = np.flatnonzero(~_redundant(objects, is_partial))
    return objects.select(kept_rows[:_MAX_DETECTIONS])


def _candidates(
    parts: Sequence[Detections],
    part_boxes: Array,
    regions: Sequence[Region],
    scales: Sequence[float],
    layout: Layout,
) -> _Candidates:
    """Collects the best detections of *parts*, which were found in *part_boxes* ``[parts, 4]``. The
    first parts are those of the frame's *regions*; a further one has repeated detections."""
    detections = _concatenate(parts)
    order = np.argsort(-detections.scores, kind="stable")[:_MAX_CANDIDATES]
    region_indices = np.repeat(np.arange(len(parts)), [len(part) for part in parts])[order]
    detections = detections.select(order)

    region_boxes = part_boxes[region_indices]
    interiors = _interiors(part_boxes, layout.area)[region_indices]
    is_cut = ~_is_inside(detections.boxes, interiors)
    part_scales = np.array([*scales, 0.0])  # a repeated detection is never coarse
    is_coarse = ~layout.suits(part_scales[region_indices], detections.boxes)
    is_superseded = is_cut | (is_coarse & ~are_clear(detections, layout))
    if is_superseded.any():
        is_superseded &= shown_by(detections.boxes, regions, scales, layout)
    return _Candidates(detections, region_indices, region_boxes, is_cut, is_coarse, is_superseded)


def _concatenate(parts: Sequence[Detections]) -> Detections:
    keypoints = [part.keypoints for part in parts if part.keypoints is not None]
    return Detections(
        np.concatenate([part.boxes for part in parts]),
        np.concatenate([part.scores for part in parts]),
        np.concatenate([part.label_ids for part in parts]),
        tuple(chain.from_iterable(part.labels for part in parts)),
        keypoints=np.concatenate(keypoints) if keypoints else None,
    )


def _matching_pairs(candidates: _Candidates) -> list[tuple[int, int]]:
    """Returns the pairs of rows that show one object in two regions, the most certain first."""
    detections = candidates.detections
    better, worse = _intersecting_pairs(detections)
    has_same_label = detections.label_ids[better] == detections.label_ids[worse]
    regions_differ = candidates.region_indices[better] != candidates.region_indices[worse]
    may_match = has_same_label & regions_differ
    if not may_match.any():
        return []
    better = better[may_match]
    worse = worse[may_match]

    overlaps = iou(
        _comparable_boxes(candidates, better, worse), _comparable_boxes(candidates, worse, better)
    )
    order = np.argsort(-overlaps * detections.scores[worse], kind="stable")
    order = order[overlaps[order] > _SAME_OBJECT_IOU]
    return list(zip(better[order].tolist(), worse[order].tolist(), strict=True))


def _comparable_boxes(candidates: _Candidates, rows: Array, partner_rows: Array) -> Array:
    """Returns the boxes of *rows*, each clipped to its partner's region if the partner is cut.

    Only a box that was cut justifies ignoring the part of the other one beyond its region.
    """
    boxes = candidates.detections.boxes[rows]
    clipped_boxes = _intersection(boxes, candidates.region_boxes[partner_rows])
    return np.where(candidates.is_cut[partner_rows, None], clipped_boxes, boxes)


def _clusters(pairs: Sequence[tuple[int, int]], region_indices: Array) -> list[list[int]]:
    """Joins *pairs* into objects; returns the sorted rows of each, the best object first.

    Two boxes of one region stay apart: the detector itself told them apart.
    """
    cluster_of = [[row] for row in range(len(region_indices))]
    region_of = region_indices.tolist()
    for first_row, second_row in pairs:
        first_cluster = cluster_of[first_row]
        second_cluster = cluster_of[second_row]
        first_regions = {region_of[row] for row in first_cluster}
        if first_regions.isdisjoint(region_of[row] for row in second_cluster):
            first_cluster += second_cluster
            for row in second_cluster:
                cluster_of[row] = first_cluster
    return [sorted(rows) for row, rows in enumerate(cluster_of) if row == min(rows)]


def _fuse(candidates: _Candidates, clusters: Sequence[list[int]]) -> tuple[Detections, Array]:
    """Returns one detection for each cluster, with the score and class of its best member, and
    whether each is "partial": assembled from boxes that were all cut."""
    detections = candidates.detections
    candidate_boxes = detections.boxes.tolist()
    best_rows = []
    boxes = []
    box_sources = []  # for each object, the rows that define its box
    is_partial = []
    for rows in clusters:
        if all(candidates.is_superseded[row] for row in rows):
            continue
        source_rows, is_whole = _box_source(candidates, rows)
        best_rows.append(rows[0])
        boxes.append(reduce(union, [candidate_boxes[row] for row in source_rows]))
        box_sources.append(source_rows)
        is_partial.append(not is_whole)

    objects = detections.select(best_rows)
    objects = replace(objects, boxes=np.array(boxes, np.float32).reshape(-1, 4))
    if detections.keypoints is not None and best_rows:
        keypoints = [_most_confident(detections.keypoints[rows]) for rows in box_sources]
        objects = replace(objects, keypoints=np.array(keypoints))
    return objects, np.array(is_partial, np.bool_)


def _box_source(candidates: _Candidates, rows: list[int]) -> tuple[list[int], bool]:
    """Returns those of a cluster's *rows* whose union is the object's box, and whether that is one
    uncut box. It prefers the best uncut box at a sufficient resolution, then the best uncut one,
    and otherwise takes all credible fragments."""
    if len(rows) == 1:  # as for most objects
        return rows, not candidates.is_cut[rows[0]]

    scores = candidates.detections.scores
    credible_rows = [row for row in rows if scores[row] >= _CREDIBLE_SHARE * scores[rows[0]]]
    uncut_rows = [row for row in credible_rows if not candidates.is_cut[row]]
    precise_rows = [row for row in uncut_rows if not candidates.is_coarse[row]]
    if uncut_rows:
        return (precise_rows or uncut_rows)[:1], True
    return credible_rows, False


def _most_confident(keypoints: Array) -> Array:
    """Joins the key points ``[parts, k, 3]`` of one object's parts into ``[k, 3]``."""
    best_parts = keypoints[..., 2].argmax(axis=0)
    return np.asarray(keypoints[best_parts, np.arange(keypoints.shape[1])])


def _redundant(detections: Detections, is_partial: Array) -> Array:
    """Marks duplicates of a better box, and partial boxes that lie within a credible one."""
    better, worse = _intersecting_pairs(detections)
    if not len(better):
        return np.zeros(len(detections), np.bool_)
    better_boxes = detections.boxes[better]
    worse_boxes = detections.boxes[worse]
    has_same_label = detections.label_ids[better] == detections.label_ids[worse]

    is_redundant = np.zeros(len(detections), np.bool_)
    is_duplicate = has_same_label & (iou(better_boxes, worse_boxes) > _DUPLICATE_IOU)
    is_redundant[worse[is_duplicate]] = True
    if not is_partial.any():
        return is_redundant

    # Of any class: a fragment of a bus is often taken for a train or a truck.
    shared_areas = _area(_intersection(better_boxes, worse_boxes))
    is_worse_contained = shared_areas > _CONTAINED_SHARE * _area(worse_boxes)
    is_redundant[worse[is_partial[worse] & is_worse_contained]] = True

    # A fragment may also have a higher score than its whole object.
    is_better_contained = shared_areas > _CONTAINED_SHARE * _area(better_boxes)
    is_worse_credible = detections.scores[worse] >= _CREDIBLE_SHARE * detections.scores[better]
    can_replace = has_same_label & ~is_redundant[worse] & is_worse_credible
    is_redundant[better[is_partial[better] & can_replace & is_better_contained]] = True
    return is_redundant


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
    region_boxes = np.array([region.box for region in regions], np.float32).reshape(-1, 4)
    is_inside = _is_inside(boxes[:, None], _interiors(region_boxes, layout.area)[None])
    is_resolved = layout.suits(np.array(scales)[None], boxes[:, None] / margin)
    return np.asarray((is_inside & is_resolved).any(axis=1))


def _interiors(region_boxes: Array, area: Box) -> Array:
    """Returns *region_boxes* ``[n, 4]`` shrunk by a margin. An edge on the border of *area* cuts
    nothing, and is moved to infinity instead."""
    starts = region_boxes[:, :2]
    ends = region_boxes[:, 2:]
    margins = _EDGE_MARGIN * (ends - starts).max(axis=1, keepdims=True)
    inner_starts = np.where(starts > area[:2], starts + margins, -np.inf)
    inner_ends = np.where(ends < area[2:], ends - margins, np.inf)
    return np.concatenate([inner_starts, inner_ends], axis=1)


def _is_inside(boxes: Array, outer: Array) -> Array:
    is_within_edges = (boxes[..., :2] >= outer[..., :2]) & (boxes[..., 2:] <= outer[..., 2:])
    return np.asarray(is_within_edges.all(axis=-1))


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


def _intersecting_pairs(detections: Detections) -> tuple[Array, Array]:
    """Returns the row of the better box, and that of the worse, for all pairs that intersect.
    *detections* must be sorted, best first."""
    x1, y1, x2, y2 = detections.boxes.T
    overlaps_in_x = (x1[:, None] < x2) & (x1 < x2[:, None])
    overlaps_in_y = (y1[:, None] < y2) & (y1 < y2[:, None])
    better, worse = (overlaps_in_x & overlaps_in_y).nonzero()
    is_in_order = better < worse
    return better[is_in_order], worse[is_in_order]


def unpack(mosaic: Mosaic, detections: Detections) -> list[Detections]:
    """Returns the detections of each patch in frame pixels, given those of the whole *mosaic*.

    A box that reaches into two patches is discarded: they are not neighbours in the frame. The
    others are clipped to their patch.
    """
    places = np.array([patch.place for patch in mosaic.patches], np.float32)
    boxes = detections.boxes
    starts = np.maximum(boxes[:, None, :2], places[:, :2])
    ends = np.minimum(boxes[:, None, 2:], places[:, 2:])
    shared_areas = (ends - starts).clip(0).prod(axis=2)  # [detections, patches]
    areas = (boxes[:, 2:] - boxes[:, :2]).prod(axis=1, keepdims=True)

    is_in_one_patch = np.count_nonzero(shared_areas, axis=1, keepdims=True) == 1
    belongs = is_in_one_patch & (shared_areas > _MIN_SHARE_IN_PATCH * areas)

    patch_indices, rows = np.nonzero(belongs.T)  # ordered by patch
    region_boxes = np.array([patch.region.box for patch in mosaic.patches], np.float32)
    in_frame = _in_frame(
        detections.select(rows), places[patch_indices], region_boxes[patch_indices]
    )
    return [in_frame.select(patch_indices == index) for index in range(len(places))]


def _in_frame(
    detections: Detections, places: NDArray[np.float32], region_boxes: NDArray[np.float32]
) -> Detections:
    """Converts *detections* from a mosaic's pixels to the frame's. *places* and *region_boxes*
    ``[n, 4]`` are those of each one's patch."""
    place_starts = places[:, None, :2]
    starts = region_boxes[:, None, :2]
    ends = region_boxes[:, None, 2:]
    steps = (ends - starts) / (places[:, None, 2:] - place_starts)

    def converted(points: NDArray[np.float32]) -> NDArray[np.float32]:
        return np.asarray(((points - place_starts) * steps + starts).clip(starts, ends))

    boxes = converted(detections.boxes.reshape(-1, 2, 2)).reshape(-1, 4)
    keypoints = detections.keypoints
    if keypoints is not None:
        keypoints = np.concatenate([converted(keypoints[..., :2]), keypoints[..., 2:]], axis=2)
    return replace(detections, boxes=boxes, keypoints=keypoints)


def overlap_any(boxes: NDArray[Any], other_boxes: NDArray[Any]) -> NDArray[np.bool_]:
    """Marks each of *boxes* ``[n, 4]`` that shares an area with any of *other_boxes*."""
    starts = np.maximum(boxes[:, None, :2], other_boxes[:, :2])
    ends = np.minimum(boxes[:, None, 2:], other_boxes[:, 2:])
    return np.asarray((starts < ends).all(axis=2).any(axis=1))


def enclosing_sizes(boxes: Array) -> Array:
    """Returns the size of the largest of *boxes* ``[n, 4]`` around the centre of each."""
    centres = (boxes[:, None, :2] + boxes[:, None, 2:]) / 2
    is_centre_in_box = ((boxes[:, :2] <= centres) & (centres <= boxes[:, 2:])).all(axis=2)
    return np.asarray((is_centre_in_box * object_sizes(boxes)).max(axis=1, initial=0))
