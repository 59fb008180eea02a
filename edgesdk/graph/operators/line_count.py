"""Counts the tracks that cross a line, and records each crossing."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple

import msgspec

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators import USUAL_CONFIRM
from edgesdk.graph.operators.geometry import Points, anchor_of
from edgesdk.graph.operators.state import (
    MAX_TRACKS,
    Nanoseconds,
    NonNegative,
    Number,
    StateV2,
    TrackId,
    TrackMemory,
    check_finite,
    read_state,
    track_ids,
)
from edgesdk.graph.operators.track_context import NO_CONTEXT, Box, TrackContext
from edgesdk.values import Detections, Measurement

_Side = Annotated[int, msgspec.Meta(ge=-1, le=1)]

_BOX_MARGIN = 0.05  # the minimum jitter of a detector's boxes, as a fraction of their height
_END = 0.01  # as a fraction of a line's length: many lines end at the last pixel, not at the border
# A steady step is at most five times the one before. An edge that moves five times as far as the
# opposite one, and by a fifth of the box, has been covered or uncovered.
_STEADY = 0.2
_BORDER = 0.01  # of the frame; an edge of a box that is this close may be cut off


class _Walk(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds a track's confirmed side of the line (-1 left, 1 right, 0 unknown) and last position
    there, and its tentative side with the number of consecutive frames and the first position.

    Positions are in units of the frame height.
    """

    side: _Side = 0
    x: Number = 0.0
    y: Number = 0.0
    next_side: _Side = 0
    frames: NonNegative = 0
    next_x: Number = 0.0
    next_y: Number = 0.0

    def settle(self, side: int, x: float, y: float) -> None:
        """Confirms *side*, where the track is at *x*, *y*."""
        self.side = side
        self.x = x
        self.y = y
        self.next_side = 0
        self.frames = 0


@dataclass(slots=True)
class _Path:
    """Holds a track's *walk*, which migrates, and its latest motion, which does not.

    *distance* is the last box's signed distance from the line, and *step* its last change.
    """

    walk: _Walk = field(default_factory=_Walk)
    box: Box | None = None
    distance: float = 0.0
    step: float | None = None


class _Line(NamedTuple):
    """Holds a line's start and the vector to its end, in units of the frame height."""

    x: float
    y: float
    along_x: float
    along_y: float

    def distance(self, x: float, y: float) -> float:
        """Returns the distance of a point, which is positive to the right of the line."""
        length = math.hypot(self.along_x, self.along_y) or math.nan
        return (self.along_x * (y - self.y) - self.along_y * (x - self.x)) / length

    def is_crossed_by(self, walk: _Walk) -> bool:
        """Returns whether the path between the two sides meets the line between its ends."""
        before = self.distance(walk.x, walk.y)
        after = self.distance(walk.next_x, walk.next_y)
        if before == after:  # only with imported positions, or after the frame's shape changed
            return False

        part = before / (before - after)
        x = walk.x + (walk.next_x - walk.x) * part
        y = walk.y + (walk.next_y - walk.y) * part
        projected = (x - self.x) * self.along_x + (y - self.y) * self.along_y
        return -_END <= projected / (self.along_x**2 + self.along_y**2) <= 1 + _END


class _LineState(StateV2, frozen=True):
    came_in: NonNegative
    went_out: NonNegative
    tracks: Annotated[
        list[tuple[TrackId, NonNegative, Nanoseconds, _Walk]], msgspec.Meta(max_length=MAX_TRACKS)
    ]


class LineCount:
    """Counts tracks that move from one confirmed side of a line to the other.

    A track is on a side at more than *margin* of the frame height, and more than a twentieth of the
    box height, from the line. The side is confirmed after *confirm* consecutive frames, so a box
    that jitters on the line or flickers across it never counts. A fast object may be seen only once
    on a side, so a steady step there is enough: see ``USUAL_CONFIRM``. The path from the last
    position on one side to the first on the other must meet the line between its ends; an end at
    the frame's border cannot be bypassed.

    ``crossings`` has the track, class and direction of each crossing in this frame, and ``crossed``
    only the ids.

    Attributes:
        totals: The sums of all crossings, by direction.
    """

    def __init__(self, *, line: Points, margin: float, anchor: str, confirm: int) -> None:
        self.totals = {"in": 0, "out": 0}
        self._ends = [(float(x), float(y)) for x, y in line]
        self._margin = margin
        self._anchor = anchor
        self._confirm = confirm
        self._memory: TrackMemory[_Path] = TrackMemory(_Path)

    def export_state(self) -> dict[str, Any]:
        tracks = [[*seen, msgspec.to_builtins(path.walk)] for *seen, path in self._memory.latest()]
        return {
            "v": 2,
            "came_in": self.totals["in"],
            "went_out": self.totals["out"],
            "tracks": tracks,
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _LineState)
        paths = []
        for track, steps, seen_ns, walk in imported.tracks:
            check_finite(walk.x, walk.y, walk.next_x, walk.next_y)
            paths.append((track, steps, seen_ns, _Path(walk)))
        self._memory.restore(paths, ahead_ns)
        self.totals = {"in": imported.came_in, "out": imported.went_out}

    def step(
        self, tracks: Detections, info: FrameInfo, context: TrackContext = NO_CONTEXT
    ) -> Measurement:
        if context.view_moves:  # a track's side says nothing about its side after the motion
            self._memory = TrackMemory(_Path)
            crossings = []
        else:
            crossings = self._crossings(tracks, info, context)

        for crossing in crossings:
            self.totals[crossing["direction"]] += 1
        crossed = [crossing["track_id"] for crossing in crossings]
        return Measurement(
            "line_count", {**self.totals, "crossed": crossed, "crossings": crossings}
        )

    def _crossings(
        self, tracks: Detections, info: FrameInfo, context: TrackContext
    ) -> list[dict[str, Any]]:
        # The frame height is the unit on both axes, so that distances are isotropic.
        # Plain floats are several times faster than arrays for the few tracks of a frame.
        aspect = info.width / max(info.height, 1)
        (start_x, start_y), (end_x, end_y) = self._ends
        line = _Line(start_x * aspect, start_y, (end_x - start_x) * aspect, end_y - start_y)

        crossings = []
        sightings = self._memory.observe(track_ids(tracks), info.capture_mono_ns)
        for row, (sighting, box) in enumerate(zip(sightings, tracks.boxes.tolist(), strict=True)):
            path = sighting.entry
            earlier_box = context.earlier_box(sighting.track, box) if sighting.is_new else None
            if earlier_box is not None:
                self._advance(path, earlier_box, line, info)
            if sighting.missed > self._confirm:
                path.walk.next_side = 0

            if self._advance(path, box, line, info):
                # A custom operator may have given no labels.
                label = tracks.labels[row] if row < len(tracks.labels) else ""
                direction = "in" if path.walk.side > 0 else "out"
                crossings.append(
                    {"track_id": sighting.track, "label": label, "direction": direction}
                )
        return crossings

    def _advance(self, path: _Path, box: Box, line: _Line, info: FrameInfo) -> bool:
        """Moves *path* on to *box*. Returns whether it has crossed the line."""
        height = max(info.height, 1)
        x, y = anchor_of(box, self._anchor, info)
        x = min(max(x, 0.0), 1.0) * info.width / height
        y = min(max(y, 0.0), 1.0)
        distance = line.distance(x, y)
        side = 0
        if abs(distance) > max(_BOX_MARGIN * (box[3] - box[1]) / height, self._margin):
            side = 1 if distance > 0 else -1

        is_new_side = side not in (0, path.walk.side) or path.walk.next_side != 0
        may_be_steady = is_new_side and self._confirm <= USUAL_CONFIRM
        is_steady = may_be_steady and _is_steady(path, box, distance, info)
        path.step = None if path.box is None else distance - path.distance
        path.box = box
        path.distance = distance

        walk = path.walk
        if is_steady and not walk.side and walk.next_side not in (0, side):
            walk.settle(walk.next_side, walk.next_x, walk.next_y)  # it was there in one frame only
        if side in (0, walk.side):
            walk.next_side = 0
            walk.frames = 0
            if side:
                walk.settle(side, x, y)
            return False

        if side != walk.next_side:
            walk.next_side = side
            walk.frames = 0
            walk.next_x = x
            walk.next_y = y
        walk.frames += 1
        if walk.frames < self._confirm and not is_steady:
            return False

        has_crossed = bool(walk.side) and line.is_crossed_by(walk)
        walk.settle(side, x, y)
        return has_crossed


def _is_steady(path: _Path, box: Box, distance: float, info: FrameInfo) -> bool:
    """Returns whether the step to *box*, at *distance* from the line, continues the motion of
    *path*. A detector's error instead deforms the box, or moves it abruptly."""
    if path.box is None:
        return False

    step = distance - path.distance
    if path.step is not None and path.step * step <= _STEADY * step**2:
        return False
    is_deformed_in_x = _is_deformed(path.box[0::2], box[0::2], info.width)
    return not is_deformed_in_x and not _is_deformed(path.box[1::2], box[1::2], info.height)


def _is_deformed(before: Box, after: Box, frame_side: int) -> bool:
    """Returns whether only one of a box's two edges on an axis has jumped, between two frames."""
    moves = [abs(after[edge] - before[edge]) for edge in (0, 1)]
    if max(moves) <= _STEADY * (before[1] - before[0]) or min(moves) >= _STEADY * max(moves):
        return False

    # While an object enters or leaves the frame, one edge stays at the border.
    still_edge = after[moves.index(min(moves))]
    return _BORDER < still_edge / max(frame_side, 1) < 1 - _BORDER
