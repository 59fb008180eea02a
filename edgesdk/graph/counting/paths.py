"""Collects the paths of tracks, and what a counter makes of them. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.graph.operators.geometry import anchor_of
from edgesdk.graph.operators.track_context import (
    NO_CONTEXT,
    Box,
    ObjectEstimate,
    TrackContext,
    TrackMotion,
)
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement

_MAX_POINTS = 48  # of a path; beyond them, every second one is dropped
_MIN_STEP = 0.15  # between two points, in heights of the box
_LONGEST_PAUSE_NS = 15 * SECOND  # watch analyses a frame of a still scene every 10 s
_IN_VIEW_NS = SECOND  # a track that was seen this lately has not ended
_GONE_NS = 5 * SECOND

Point = tuple[float, float]


class TrailFrame(NamedTuple):
    """Holds what a counter gets of one frame. It *is_restart* if its tracker has begun anew."""

    info: FrameInfo
    tracks: Detections
    context: TrackContext = NO_CONTEXT
    is_restart: bool = False


class TrackCounted(NamedTuple):
    """Says that *counter* has counted a track. *direction* is ``in`` for a zone."""

    counter: str
    direction: str
    utc_ns: int


@dataclass(slots=True)
class TrackPath:
    """Holds some *boxes* of one track, which include the first and the last, and their UTC times.

    Attributes:
        info: The frame in which it began.
        has_start: False if it was in view when the analysis began.
        has_end: False if it was in view when the analysis ended, or still is.
        was_carried: Whether the view has moved meanwhile.
        is_rider: Whether counters take its vehicle in its place.
    """

    track: int
    label: str
    info: FrameInfo
    boxes: list[Box]
    times_ns: list[int]
    has_start: bool = True
    has_end: bool = True
    was_carried: bool = False
    is_rider: bool = False
    counts: list[TrackCounted] = field(default_factory=list)

    def points(self, anchor: str = "bottom") -> list[Point]:
        """Returns the points that counters use, in fractions of the frame."""
        points = (anchor_of(box, anchor, self.info) for box in self.boxes)
        return [(min(max(x, 0.0), 1.0), min(max(y, 0.0), 1.0)) for x, y in points]

    def extend(self, box: Box, utc_ns: int) -> None:
        """Adds a sighting, in place of the last one if the track had hardly moved by then."""
        boxes = self.boxes
        if len(boxes) > 1:
            before, last = boxes[-2:]
            step = abs(last[0] + last[2] - before[0] - before[2]) / 2 + abs(last[3] - before[3])
            if step < _MIN_STEP * (last[3] - last[1]):
                del boxes[-1], self.times_ns[-1]
        boxes.append(box)
        self.times_ns.append(utc_ns)
        if len(boxes) > _MAX_POINTS:
            del boxes[1:-1:2], self.times_ns[1:-1:2]


class PathRecorder:
    """Follows the tracks of one stream. With a *limit*, it keeps about that many that have ended.
    Not thread-safe."""

    def __init__(self, limit: int | None = None) -> None:
        self._limit = limit
        self._pruned_at = limit  # the number of current paths
        self._current: dict[int, TrackPath] = {}
        self._earlier: deque[TrackPath] = deque(maxlen=limit)
        self._last: FrameInfo | None = None

    def add(self, frame: TrailFrame, objects: Iterable[ObjectEstimate]) -> None:
        """Takes the next *frame*, with the estimates of its tracks."""
        info, context = frame.info, frame.context
        now_ns = info.capture_utc_ns
        is_continued = not frame.is_restart and follows(info, self._last)
        if not is_continued:
            self._earlier.extend(self._current_paths())
            self._current = {}
        self._last = info

        for estimate in objects:
            path = self._current.get(estimate.track)
            if path is None:
                path = TrackPath(estimate.track, "", info, [], [], has_start=is_continued)
                self._current[estimate.track] = path
                if (first_box := context.earlier_box(estimate)) is not None:
                    age_ns = info.capture_mono_ns - context.arrivals[estimate.track].first_ns
                    path.extend(first_box, now_ns - age_ns)
            path.extend(estimate.box, now_ns)
            path.label = estimate.label
            if context.view_moves or context.vehicles:
                path.was_carried |= context.motion_of(estimate.track) is not TrackMotion.OWN
                path.is_rider |= estimate.track in context.vehicles

        if self._limit and self._pruned_at and len(self._current) > self._pruned_at:
            for track, path in list(self._current.items()):
                if now_ns - path.times_ns[-1] > _GONE_NS:
                    self._earlier.append(self._current.pop(track))
            self._pruned_at = len(self._current) + self._limit

    def note_counts(self, counter: str, measurement: Measurement) -> None:
        """Takes the *measurement* of a line or a zone for the last frame."""
        fields = measurement.fields
        for item in fields.get("crossings") or fields.get("entries") or ():
            if self._last and (path := self._current.get(item["track_id"])):
                direction = item.get("direction", "in")
                path.counts.append(TrackCounted(counter, direction, self._last.capture_utc_ns))

    def paths(self) -> list[TrackPath]:
        """Returns the paths so far, which later frames do not change."""
        return [*self._earlier, *self._current_paths()]

    def _current_paths(self) -> Iterator[TrackPath]:
        now_ns = self._last.capture_utc_ns if self._last else 0
        for path in self._current.values():
            yield replace(
                path,
                boxes=path.boxes.copy(),
                times_ns=path.times_ns.copy(),
                counts=path.counts.copy(),
                has_end=now_ns - path.times_ns[-1] > _IN_VIEW_NS,
            )


def follows(info: FrameInfo, last: FrameInfo | None) -> bool:
    """Returns whether the camera was analysed without a break from the frame *last* to *info*."""
    if last is None or (last.incarnation, last.width) != (info.incarnation, info.width):
        return False
    return 0 <= info.capture_utc_ns - last.capture_utc_ns <= _LONGEST_PAUSE_NS


def counted_paths(
    trail: Iterable[TrailFrame], new_counter: Callable[[], Any] | None = None
) -> list[TrackPath]:
    """Returns the paths in *trail*. With *new_counter*, which creates a line or a zone, they have
    its counts under the empty name, as in a recount."""
    recorder = PathRecorder()
    counter: Any = new_counter and new_counter()
    occupants = 0
    for frame in trail:
        recorder.add(frame, frame.context.estimates_of(frame.tracks))
        if new_counter is None:
            continue
        if frame.is_restart:
            counter = new_counter()
            if isinstance(counter, ZoneCount):
                counter.counted_before.expect(occupants)
        measurement = counter.step(frame.tracks, frame.info, frame.context)
        occupants = measurement.fields.get("now", 0)
        recorder.note_counts("", measurement)
    return recorder.paths()
