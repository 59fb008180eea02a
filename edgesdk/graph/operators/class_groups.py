"""Recognises one object behind detections of different classes, for the tracker.

A detector suppresses overlapping boxes within a class only, so a pickup may be both a car and a
truck in one frame, and either in the next.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from edgesdk.graph.regions.merging import iou
from edgesdk.values import Detections

_VEHICLES, _TWO_WHEELERS, _ANIMALS = -101, -102, -103  # not any model's class ids
_GROUPS = {
    **dict.fromkeys(("car", "truck", "bus", "van", "pickup", "suv", "lorry", "vehicle"), _VEHICLES),
    **dict.fromkeys(("bicycle", "bike", "motorcycle", "motorbike", "scooter"), _TWO_WHEELERS),
    **dict.fromkeys(("cat", "dog", "horse", "sheep", "cow", "bear"), _ANIMALS),
}
_PEOPLE = frozenset({"person", "pedestrian", "rider", "cyclist"})
# The IoU from which two boxes are one object. Unrelated classes may be an object and its part.
_SAME_IN_GROUP, _SAME = 0.7, 0.9
_MAX_COMPARED = 500  # the best boxes of a frame; the cost is quadratic


def grouped(detections: Detections) -> Detections:
    """Returns *detections* with one label id for each group of classes that detectors confuse."""
    if _GROUPS.keys().isdisjoint(map(str.lower, detections.labels)):
        return detections
    pairs = zip(detections.labels, detections.label_ids.tolist(), strict=False)
    label_ids = [_GROUPS.get(label.lower(), label_id) for label, label_id in pairs]
    if len(label_ids) != len(detections.label_ids):  # a custom operator gave no labels
        return detections
    return replace(detections, label_ids=np.array(label_ids, np.int32))


def without_duplicates(detections: Detections) -> Detections:
    """Removes each box that coincides with a better one of another class.

    A person is never a duplicate of anything else: a rider's box may equal the bicycle's.
    """
    if len(set(detections.labels)) < 2:
        return detections
    rows = np.argsort(-detections.scores, kind="stable")[:_MAX_COMPARED]
    boxes, groups = detections.boxes[rows], grouped(detections).label_ids[rows]
    with np.errstate(invalid="ignore", over="ignore"):
        overlaps = np.triu(iou(boxes[:, None], boxes[None]), 1)
    is_retained = np.ones(len(detections), bool)
    for better, worse in np.argwhere(overlaps >= _SAME_IN_GROUP).tolist():
        labels = {detections.labels[rows[better]].lower(), detections.labels[rows[worse]].lower()}
        if labels & _PEOPLE:
            is_same = labels <= _PEOPLE
        else:
            is_same = groups[better] == groups[worse] or overlaps[better, worse] >= _SAME
        if is_same and len(labels) == 2 and is_retained[rows[better]]:
            is_retained[rows[worse]] = False
    return detections if is_retained.all() else detections.select(is_retained)
