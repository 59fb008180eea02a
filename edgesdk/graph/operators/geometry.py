"""Provides geometry for points, polygons and lines, in [0, 1] of the frame."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.values import Detections

Points = Sequence[Sequence[float]]

_BORDER_PIXELS = 1.5  # see anchors_in
_OVERSHOOT = 0.05  # the fraction of its height by which a box may extend below an ignored polygon


def anchor_of(box: Sequence[float], anchor: str, info: FrameInfo) -> tuple[float, float]:
    """Returns the anchor point of *box* (x1, y1, x2, y2 in pixels), in [0, 1] of the frame.

    *anchor* is ``bottom`` (the middle of the lower edge) or ``centre``. If a box extends beyond the
    frame, so may its point.
    """
    x1, y1, x2, y2 = box
    y = y2 if anchor == "bottom" else (y1 + y2) / 2
    return (x1 + x2) / 2 / max(info.width, 1), y / max(info.height, 1)


def anchors(detections: Detections, anchor: str, info: FrameInfo) -> NDArray[np.float64]:
    """Returns :func:`anchor_of` each box: float64 ``[n, 2]``."""
    points = [anchor_of(box, anchor, info) for box in detections.boxes.tolist()]
    return np.array(points, np.float64).reshape(-1, 2)


def anchors_in(
    polygon: Points, detections: Detections, anchor: str, info: FrameInfo
) -> NDArray[np.bool_]:
    """Returns whether each box's anchor is in *polygon*: bool ``[n]``.

    A person close to the camera has a box that ends at or beyond the frame's border. Such an anchor
    is moved to 1.5 pixels inside the frame, because polygons are often drawn to the last pixel
    rather than to 1.0.
    """
    border = _BORDER_PIXELS / np.maximum([info.width, info.height], 2 * _BORDER_PIXELS)
    points = np.clip(anchors(detections, anchor, info), border, 1 - border)
    return inside(points, polygon)


def ignored(
    polygons: Sequence[Points], detections: Detections, anchor: str, info: FrameInfo
) -> NDArray[np.bool_]:
    """Returns whether each box's anchor is in any of *polygons*: bool ``[n]``.

    The box of a person on a screen ends at the screen's lower edge, or just below it. So a box is
    also tested without its lowest part.
    """
    boxes = detections.boxes.copy()
    boxes[:, 3] -= _OVERSHOOT * (boxes[:, 3] - boxes[:, 1])
    shortened = replace(detections, boxes=boxes)

    is_ignored = np.zeros(len(detections), np.bool_)
    for polygon in polygons:
        is_ignored |= anchors_in(polygon, detections, anchor, info)
        is_ignored |= anchors_in(polygon, shortened, anchor, info)
    return is_ignored


def inside(points: NDArray[np.float64], polygon: Points) -> NDArray[np.bool_]:
    """Returns which *points*, float64 ``[n, 2]``, lie in *polygon*: bool ``[n]``, by the even-odd
    rule. Of two polygons with a common edge, a point on it lies in one.
    """
    starts = np.asarray(polygon, np.float64)  # of the edges
    ends = np.roll(starts, -1, axis=0)
    rise = ends[:, 1] - starts[:, 1]
    run = ends[:, 0] - starts[:, 0]

    # Count the edges that a ray from each point to the right crosses. Arrays are [points, edges].
    x = points[:, 0, None]
    y = points[:, 1, None]
    spans_y = (starts[:, 1] > y) != (ends[:, 1] > y)
    crossing_x = starts[:, 0] + (y - starts[:, 1]) * run / np.where(rise == 0, 1.0, rise)
    crossings = np.count_nonzero(spans_y & (x < crossing_x), axis=1)
    return np.asarray(crossings % 2 == 1, np.bool_)
