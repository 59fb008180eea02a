"""Provides geometry for points, polygons and lines, in [0, 1] of the frame."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.values import Detections

Points = Sequence[Sequence[float]]

# Limits of a displacement: by jitter between two frames, and of an object that stays in its place.
MAX_JITTER = 0.1
MAX_RESTING_MOVE = 0.25

BORDER_PIXELS = 1.5  # see within_frame
_CUT_OFF_SHARE = 0.01  # of the frame; a box that is this close to its border may be cut off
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
    """Returns whether each box's anchor is in *polygon*: bool ``[n]``."""
    return inside(within_frame(anchors(detections, anchor, info), info), polygon)


def within_frame(points: NDArray[np.float64], info: FrameInfo) -> NDArray[np.float64]:
    """Returns *points* ``[..., 2]``, moved to at least 1.5 pixels inside the frame.

    A person close to the camera has a box that ends at or beyond the frame's border, and polygons
    are often drawn to the last pixel rather than to 1.0.
    """
    border = [BORDER_PIXELS / max(side, 2 * BORDER_PIXELS) for side in (info.width, info.height)]
    return np.minimum(np.maximum(points, border), [1 - border[0], 1 - border[1]])


def centre_of(box: Sequence[float]) -> tuple[float, float]:
    return (box[0] + box[2]) / 2, (box[1] + box[3]) / 2


def displacement(before: Sequence[float], after: Sequence[float]) -> float:
    """Returns the largest movement of any edge of a box, as a fraction of the box's height."""
    farthest = max(abs(after[edge] - before[edge]) for edge in range(4))
    return farthest / max(after[3] - after[1], 1.0)


def is_cut_off(position: float, frame_side: int) -> bool:
    """Returns whether a box's edge at *position*, in pixels, may be the frame's border."""
    return not _CUT_OFF_SHARE < position / max(frame_side, 1) < 1 - _CUT_OFF_SHARE


def free_edge_moves(
    before: Sequence[float], after: Sequence[float], axis: int, info: FrameInfo
) -> list[float]:
    """Returns by how many pixels a box's two edges on *axis* have moved, without those that the
    frame cuts off."""
    frame_side = info.height if axis else info.width
    moves = []
    for edge in axis, axis + 2:
        if not is_cut_off(before[edge], frame_side) and not is_cut_off(after[edge], frame_side):
            moves.append(after[edge] - before[edge])
    return moves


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


class Outline:
    """Tests points against a *polygon*, by the even-odd rule. Of two polygons with a common edge, a
    point on it lies in one."""

    def __init__(self, polygon: Points) -> None:
        starts = np.asarray(polygon, np.float64)  # of the edges
        ends = np.concatenate([starts[1:], starts[:1]])
        self._start_x, self._start_y = starts.T
        self._end_y = ends[:, 1]
        self._run, rise = (ends - starts).T
        self._rise = np.where(rise == 0, 1.0, rise)

    def contains(self, points: NDArray[np.float64]) -> NDArray[np.bool_]:
        """Returns which *points*, float64 ``[n, 2]``, lie in the polygon: bool ``[n]``."""
        # Count the edges that a ray from each point to the right crosses: [points, edges].
        x = points[:, :1]
        y = points[:, 1:]
        spans_y = (self._start_y > y) != (self._end_y > y)
        crossing_x = self._start_x + (y - self._start_y) * self._run / self._rise
        return np.asarray(np.logical_xor.reduce(spans_y & (x < crossing_x), axis=1))


def inside(points: NDArray[np.float64], polygon: Points) -> NDArray[np.bool_]:
    """Returns :meth:`Outline.contains` for a *polygon* that is used once."""
    return Outline(polygon).contains(points)


def meets(segment: NDArray[np.float64], polygon: Points) -> bool:
    """Returns whether any part of *segment*, given by its ends ``[2, 2]``, lies in *polygon*."""
    start, end = segment.tolist()
    for corner, next_corner in zip(polygon, [*polygon[1:], polygon[0]], strict=True):
        separates_corners = _is_left(corner, start, end) != _is_left(next_corner, start, end)
        separates_ends = _is_left(start, corner, next_corner) != _is_left(end, corner, next_corner)
        if separates_corners and separates_ends:
            return True
    return bool(inside(segment, polygon).any())


def _is_left(point: Sequence[float], start: Sequence[float], end: Sequence[float]) -> bool:
    return (end[0] - start[0]) * (point[1] - start[1]) < (end[1] - start[1]) * (point[0] - start[0])
