"""Finds the objects that pass through a zone too quickly to be seen in it twice."""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import BORDER_PIXELS, Points, anchor_of, meets, within_frame
from edgesdk.graph.operators.track_context import Box, ObjectEstimate, TrackContext, TrackMotion

# Shares of the box's shorter side.
_MIN_STEP = 0.15
_SIDE_MARGIN = 0.05
_FAST_STEP = 1.0

_MIN_STRAIGHTNESS = 0.9  # the distance that two steps cover, over their length


class Waypoint(NamedTuple):
    """Holds an anchor in pixels, and the number of frames before it that *missed* the object."""

    x: float
    y: float
    missed: int


def new_path() -> deque[Waypoint]:
    return deque(maxlen=3)


class Passages:
    """Tests the last three places of each object against a *polygon*.

    Any one of them may be a detector's error. So the object has passed through only if each two of
    them give a straight path that meets the polygon.
    """

    def __init__(self, polygon: Points, anchor: str) -> None:
        self._polygon = polygon
        self._bounds = [*np.min(polygon, axis=0).tolist(), *np.max(polygon, axis=0).tolist()]
        self._anchor = anchor

    def follow(
        self,
        path: deque[Waypoint],
        estimate: ObjectEstimate,
        missed: int,
        info: FrameInfo,
        context: TrackContext,
    ) -> None:
        """Extends the *path* of an object that has been *missed* in that many frames."""
        if context.motion_of(estimate.track) is TrackMotion.CARRIED:
            path.clear()
        elif (first_box := context.earlier_box(estimate)) is not None:
            path.append(self.waypoint(first_box, 0, info))
        path.append(self.waypoint(estimate.box, missed, info))

    def has_passed(
        self, path: deque[Waypoint], estimate: ObjectEstimate, info: FrameInfo, *, is_inside: bool
    ) -> bool:
        """Returns whether an object of the last frame has just been in the polygon.

        One that still *is_inside* waits for the next frame, unless it is so fast that it may be out
        of view by then.
        """
        if len(path) < 3 or not self._is_near(path[0], path[2], info):
            return False

        start, stop, end = (waypoint[:2] for waypoint in path)
        x1, y1, x2, y2 = estimate.box
        side = max(min(x2 - x1, y2 - y1), 1)
        steps = math.dist(start, stop), math.dist(stop, end)
        length = math.dist(start, end)
        min_step = _FAST_STEP if is_inside else _MIN_STEP
        if not (min(steps) > min_step * side and length > _MIN_STRAIGHTNESS * sum(steps)):
            return False

        first, middle, last = np.array([start, stop, end])
        # The durations of the two steps differ if the object was missed.
        ratio = (path[2].missed + 1) / (path[1].missed + 1)
        margin = (last - first)[::-1] * (1, -1) * _SIDE_MARGIN * side / length
        segments = [
            (first + margin, last + margin),
            (first - margin, last - margin),
            (first, middle + (middle - first) * ratio),
            (middle + (middle - last) / ratio, last),
        ]
        ends = within_frame(np.array(segments) / (info.width, info.height), info)
        return all(meets(segment, self._polygon) for segment in ends)

    def waypoint(self, box: Box, missed: int, info: FrameInfo) -> Waypoint:
        x, y = anchor_of(box, self._anchor, info)
        return Waypoint(min(max(x, 0), 1) * info.width, min(max(y, 0), 1) * info.height, missed)

    def _is_near(self, start: Waypoint, end: Waypoint, info: FrameInfo) -> bool:
        """Compares bounding boxes, which rules out most paths cheaply."""
        for axis, frame_side in enumerate((info.width, info.height)):
            lowest = self._bounds[axis] * frame_side - BORDER_PIXELS
            highest = self._bounds[axis + 2] * frame_side + BORDER_PIXELS
            if max(start[axis], end[axis]) < lowest or min(start[axis], end[axis]) > highest:
                return False
        return True
