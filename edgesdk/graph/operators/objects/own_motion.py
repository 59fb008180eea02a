"""Tells the tracks that move by themselves from those that a moving view carries along."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import centre_of
from edgesdk.graph.operators.track_context import Box, TrackMotion
from edgesdk.support.time_units import MILLISECOND, SECOND
from edgesdk.values import Detections

SPEED_LEVELS = tuple(0.0125 * 2 ** (level / 2) for level in range(5))
"""The speeds of a view, in frame widths per second. Their indices are a stored format.

A faster view has no level: over bricks or a fence, its speed would be taken for a lower one.
"""

_OUTRUNNING_RATIO = 3.0  # a track that is this many times as fast as the view moves by itself
_MIN_SIGHTINGS = 3
# A path of this duration is judged. In a much shorter one, jitter would pass for speed.
_PATH_NS = 800 * MILLISECOND
_MIN_PATH_NS = 300 * MILLISECOND
_MEMORY_NS = 3 * SECOND


class _Frame(NamedTuple):
    captured_ns: int
    view_speed: float
    track_ids: NDArray[Any]
    boxes: NDArray[Any]


class _Sighting(NamedTuple):
    captured_ns: int
    box: Box


def speed_level(speed: float) -> int | None:
    """Returns the index of the level that is nearest to *speed*; None if it exceeds them all."""
    if speed > SPEED_LEVELS[-1]:
        return None
    return min(range(len(SPEED_LEVELS)), key=lambda level: abs(SPEED_LEVELS[level] - speed))


class OwnMotion:
    """Follows the frames of one tracker, in order. Not thread-safe."""

    def __init__(self) -> None:
        self._frames: deque[_Frame] = deque()
        self._unknown_ids: set[int] = set()

    def step(
        self, tracks: Detections, info: FrameInfo, view_speed: float
    ) -> dict[int, TrackMotion]:
        """Returns the motion of each recent track. *view_speed* is in frame widths per second.

        While that is 0, only the tracks whose motion was unknown when the view stopped are judged.
        """
        self._remember(tracks, info, view_speed)
        if not view_speed and not self._unknown_ids:
            return {}

        paths: dict[int, list[_Sighting]] = defaultdict(list)
        for frame in self._frames:
            for track, box in zip(frame.track_ids.tolist(), frame.boxes.tolist(), strict=True):
                if view_speed or track in self._unknown_ids:
                    paths[track].append(_Sighting(frame.captured_ns, box))

        motions = {
            track: self._motion_of(_latest_part(path), info.width) for track, path in paths.items()
        }
        self._unknown_ids = {track for track in motions if motions[track] is TrackMotion.UNKNOWN}
        return motions

    def _remember(self, tracks: Detections, info: FrameInfo, view_speed: float) -> None:
        now_ns = info.capture_mono_ns
        frames = self._frames
        if frames and now_ns < frames[-1].captured_ns:
            frames.clear()

        assert tracks.track_ids is not None
        frames.append(_Frame(now_ns, view_speed, tracks.track_ids, tracks.boxes))
        while len(frames) > _MIN_SIGHTINGS and now_ns - frames[0].captured_ns > _MEMORY_NS:
            frames.popleft()

    def _motion_of(self, path: Sequence[_Sighting], frame_width: int) -> TrackMotion:
        start_ns = path[0].captured_ns
        view_speed = max(each.view_speed for each in self._frames if each.captured_ns >= start_ns)
        if not self._frames[-1].view_speed:  # the view counts as moving for a while after its stop
            view_speed = SPEED_LEVELS[0]
        if view_speed == math.inf:
            return TrackMotion.CARRIED
        if len(path) < _MIN_SIGHTINGS or path[-1].captured_ns - start_ns < _MIN_PATH_NS:
            return TrackMotion.UNKNOWN

        # Both halves and the whole must be fast, unlike a jolt of the view, or a jump to a
        # neighbour's box and back.
        middle = path[len(path) // 2]
        for earlier, later in ((path[0], middle), (middle, path[-1]), (path[0], path[-1])):
            seconds = (later.captured_ns - earlier.captured_ns) / SECOND
            distance = math.dist(centre_of(earlier.box), centre_of(later.box)) / frame_width
            if distance <= _OUTRUNNING_RATIO * view_speed * seconds:
                return TrackMotion.CARRIED
        return TrackMotion.OWN


def _latest_part(path: list[_Sighting]) -> list[_Sighting]:
    start_ns = path[-1].captured_ns - _PATH_NS
    recent_count = sum(sighting.captured_ns >= start_ns for sighting in path)
    return path[-max(recent_count, _MIN_SIGHTINGS) :]
