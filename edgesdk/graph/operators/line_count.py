"""Counts the tracks that cross a line, and records each crossing."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators import USUAL_CONFIRM
from edgesdk.graph.operators.geometry import Points, anchor_of, is_cut_off
from edgesdk.graph.operators.objects.conditions import Condition, LinePassing
from edgesdk.graph.operators.objects.crowd import Bystanders, Crowd, Glimpse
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
)
from edgesdk.graph.operators.track_context import (
    NO_CONTEXT,
    Box,
    ObjectEstimate,
    TrackContext,
    TrackMotion,
)
from edgesdk.values import Detections, Measurement

_Side = Annotated[int, msgspec.Meta(ge=-1, le=1)]
_Coordinate = TypeVar("_Coordinate", float, NDArray[np.float64])

USUAL_MARGIN = 0.01  # the default of line_count, as a fraction of the frame's height
BOX_MARGIN = 0.05  # the minimum jitter of a detector's boxes, as a fraction of their height
# A line is extended by this fraction of its length: many end at the last pixel, not at the border.
_END_TOLERANCE = 0.01
# A steady step is less than five times the one before. An edge that moves five times as far as the
# opposite one, and by a fifth of the box, has been covered or uncovered.
_STEADY_RATIO = 0.2


class _SideState(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds on which side of the line a track is. It is exported, so its fields must not change.

    A side is -1 for left, 1 for right and 0 for none. Positions are in units of the frame height.

    Attributes:
        side: The confirmed side. *x* and *y* are the track's last position there.
        next_side: The side that awaits confirmation. *next_x* and *next_y* are the track's first
            position there.
        frames: The number of consecutive frames in which the track has been on *next_side*.
    """

    side: _Side = 0
    x: Number = 0.0
    y: Number = 0.0
    next_side: _Side = 0
    frames: NonNegative = 0
    next_x: Number = 0.0
    next_y: Number = 0.0

    def confirm(self, side: int, x: float, y: float) -> None:
        """Confirms *side*, where the track is at *x*, *y*."""
        self.side = side
        self.x = x
        self.y = y
        self.next_side = 0
        self.frames = 0


@dataclass(slots=True)
class _Path:
    """Holds a track's *sides*, which are exported, and its latest motion, which is not.

    *distance* is the last *box*'s signed distance from the line, and *step* its last change.
    *farthest* is the greatest distance so far. *was_misplaced* is whether the track seemed to be on
    its confirmed side only because its lower part had always been hidden. *behind* is
    that of its last :class:`Crossing`. Only a line with a condition follows its *passing*.
    """

    sides: _SideState = field(default_factory=_SideState)
    box: Box | None = None
    distance: float = 0.0
    step: float | None = None
    farthest: float = 0.0
    was_misplaced: bool = False
    has_crossed: bool = False
    behind: float = 0.0
    passing: LinePassing = field(default_factory=LinePassing)


class Crossing(NamedTuple):
    """Holds a crossing of a *track*, which has since moved on by *behind* frame heights."""

    track: int
    label: str
    direction: str
    behind: float

    def record(self) -> dict[str, Any]:
        """Returns its item of ``crossings``, as for the only line of a tracker."""
        fields = {"track_id": self.track, "label": self.label, "direction": self.direction}
        return {**fields, "origin": None}


class _Line(NamedTuple):
    """Holds a line's start and the vector to its end, in units of the frame height."""

    x: float
    y: float
    along_x: float
    along_y: float

    def distance(self, x: _Coordinate, y: _Coordinate) -> _Coordinate:
        """Returns the distance of points, which is positive to the right of the line."""
        length = math.hypot(self.along_x, self.along_y) or math.nan
        return (self.along_x * (y - self.y) - self.along_y * (x - self.x)) / length

    def crossing_point(self, sides: _SideState) -> tuple[float, float] | None:
        """Returns where the path between the two sides meets the line, if between its ends."""
        distance_before = self.distance(sides.x, sides.y)
        distance_after = self.distance(sides.next_x, sides.next_y)
        # This happens only with imported positions, or after the frame's shape has changed.
        if distance_before == distance_after:
            return None

        path_fraction = distance_before / (distance_before - distance_after)
        crossing_x = sides.x + (sides.next_x - sides.x) * path_fraction
        crossing_y = sides.y + (sides.next_y - sides.y) * path_fraction

        projection = (crossing_x - self.x) * self.along_x + (crossing_y - self.y) * self.along_y
        line_fraction = projection / (self.along_x**2 + self.along_y**2)
        is_between_ends = -_END_TOLERANCE <= line_fraction <= 1 + _END_TOLERANCE
        return (crossing_x, crossing_y) if is_between_ends else None


class _LineState(StateV2, frozen=True):
    came_in: NonNegative
    went_out: NonNegative
    tracks: Annotated[
        list[tuple[TrackId, NonNegative, Nanoseconds, _SideState]],
        msgspec.Meta(max_length=MAX_TRACKS),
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
    only the ids. For their origins and the speeds on a *ground*, a pipeline calls :meth:`find` on
    all lines of a tracker, and then :meth:`count`: see :mod:`edgesdk.graph.counting.crossings`.

    Attributes:
        totals: The sums of all crossings, by direction.
        condition: With *when*, it needs each frame's value first, and the counter takes no crowd.
    """

    def __init__(
        self,
        *,
        line: Points,
        margin: float,
        anchor: str,
        confirm: int,
        ground: object = None,
        when: bool = False,
    ) -> None:
        self.totals = {"in": 0, "out": 0}
        self.condition = Condition() if when else None
        self._ends = [(float(x), float(y)) for x, y in line]
        self._margin = margin
        self._anchor = anchor
        self._confirm = confirm
        self._memory: TrackMemory[_Path] = TrackMemory(_Path)
        self._bystanders = Bystanders(self._memory, self._catch_up)
        self._farthest = np.zeros(1)  # as in _Path, for the rows of the last crowd

    def export_state(self) -> dict[str, Any]:
        self._bystanders.release()
        tracks = [
            [track, steps_ago, seen_ns, msgspec.to_builtins(path.sides)]
            for track, steps_ago, seen_ns, path in self._memory.latest()
        ]
        return {
            "v": 2,
            "came_in": self.totals["in"],
            "went_out": self.totals["out"],
            "tracks": tracks,
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _LineState)
        paths = []
        for track, steps_ago, seen_ns, sides in imported.tracks:
            check_finite(sides.x, sides.y, sides.next_x, sides.next_y)
            paths.append((track, steps_ago, seen_ns, _Path(sides)))
        self._bystanders.release()
        self._memory.restore(paths, ahead_ns)
        self.totals = {"in": imported.came_in, "out": imported.went_out}

    def step(
        self,
        tracks: Detections,
        info: FrameInfo,
        context: TrackContext = NO_CONTEXT,
        crowd: Crowd | None = None,
    ) -> Measurement:
        return self.count([each.record() for each in self.find(tracks, info, context, crowd)])

    def find(
        self, tracks: Detections, info: FrameInfo, context: TrackContext, crowd: Crowd | None
    ) -> list[Crossing]:
        """Takes the next frame, and returns its crossings."""
        line = self._line_in(info)
        if crowd is None:
            objects = self._bystanders.all_objects(tracks, context)
        else:
            objects = self._active_objects(crowd, line)
        objects = context.objects_to_count(objects, self._memory)
        crossings = self._crossings(objects, line, info, context)
        if context.view_moves or context.motions:  # the line has moved over what stands still
            self._memory.drop(lambda track: context.motion_of(track) is TrackMotion.CARRIED)
        return crossings

    def count(self, crossings: list[dict[str, Any]]) -> Measurement:
        """Adds a frame's *crossings* to the totals, and returns its measurement."""
        for crossing in crossings:
            self.totals[crossing["direction"]] += 1
        crossed = [crossing["track_id"] for crossing in crossings]
        fields = {**self.totals, "crossed": crossed, "crossings": crossings}
        if self.condition is not None:
            fields |= self.condition.take_fields()
        return Measurement("line_count", fields)

    def _line_in(self, info: FrameInfo) -> _Line:
        # The frame height is the unit on both axes, so that distances are isotropic.
        aspect = info.width / max(info.height, 1)
        (start_x, start_y), (end_x, end_y) = self._ends
        return _Line(start_x * aspect, start_y, (end_x - start_x) * aspect, end_y - start_y)

    def _active_objects(self, crowd: Crowd, line: _Line) -> list[ObjectEstimate]:
        """Returns the objects that do not simply stay on their confirmed side."""
        height = max(crowd.info.height, 1)
        x, y = crowd.anchors(self._anchor)[:, 0]
        distances = line.distance(x * crowd.info.width / height, y)
        lengths = np.abs(distances)
        margins = BOX_MARGIN * (crowd.boxes[:, 3] - crowd.boxes[:, 1]) / height
        is_clear = lengths > np.maximum(margins, self._margin)

        objects = self._bystanders.active_objects(crowd, np.copysign(is_clear, distances))
        self._farthest = np.fmax(self._farthest[self._bystanders.earlier_rows], lengths)
        return objects

    def _catch_up(self, path: _Path, crowd: Crowd, row: int, glimpses: list[Glimpse]) -> None:
        line = self._line_in(crowd.info)
        for glimpse in glimpses:
            self._advance(path, glimpse.box, line, crowd.info)
        path.farthest = max(path.farthest, float(self._farthest[row]))

    def _crossings(
        self, objects: list[ObjectEstimate], line: _Line, info: FrameInfo, context: TrackContext
    ) -> list[Crossing]:
        # Plain floats are several times faster than arrays for the few tracks near a line.
        crossers = []
        ids = [estimate.track for estimate in objects]
        sightings = self._memory.observe(ids, info.capture_mono_ns, context.unobserved_ids)
        for sighting, estimate in zip(sightings, objects, strict=True):
            motion = context.motion_of(estimate.track)
            if motion is TrackMotion.CARRIED:
                continue

            path = sighting.entry
            earlier_box = context.earlier_box(estimate) if sighting.is_new else None
            if earlier_box is not None:
                first_ns = context.arrivals[estimate.track].first_ns
                self._advance(path, earlier_box, line, info, seen_ns=first_ns)
            if sighting.missed > self._confirm:
                path.sides.next_side = 0
            if estimate.uncovered and self._explains_side(estimate.uncovered, path, line, info):
                path.was_misplaced = True

            if self._advance(path, estimate.box, line, info, may_cross=motion is TrackMotion.OWN):
                crossers.append(estimate)
            if not path.sides.next_side:
                self._bystanders.rest(estimate.track, path.sides.side)

        crossings = []
        for crosser in crossers:
            path = self._memory[crosser.track]
            counted = self._uncounted_vehicle(crosser, objects) if crosser.rides else crosser
            if counted is None:
                continue
            direction = "in" if path.sides.side > 0 else "out"
            item = {"track_id": counted.track, "label": counted.label, "direction": direction}
            if self.condition is None or self.condition.admits(item, *path.passing.moment):
                crossings.append(Crossing(counted.track, counted.label, direction, path.behind))
        return crossings

    def _uncounted_vehicle(
        self, rider: ObjectEstimate, objects: list[ObjectEstimate]
    ) -> ObjectEstimate | None:
        """Returns the vehicle of a *rider* who has crossed, if it was detected too late to cross by
        itself. It is then on the rider's side."""
        sides = self._memory[rider.track].sides
        vehicle_path = self._memory[rider.rides]
        is_behind = (vehicle_path.sides.side or vehicle_path.sides.next_side) == -sides.side
        if vehicle_path.has_crossed or is_behind:
            return None
        vehicle_path.sides.confirm(sides.side, sides.x, sides.y)
        vehicle_path.has_crossed = True
        return next(each for each in objects if each.track == rider.rides)

    def _explains_side(self, uncovered: float, path: _Path, line: _Line, info: FrameInfo) -> bool:
        """Returns whether *path* would never have been on its side of the line if its boxes had
        reached lower by *uncovered* pixels."""
        if path.has_crossed:  # so its way back must count too
            return False
        _, drop = anchor_of((0, 0, 0, uncovered), self._anchor, info)
        return -path.sides.side * line.distance(line.x, line.y + drop) > path.farthest

    def _advance(
        self,
        path: _Path,
        box: Box,
        line: _Line,
        info: FrameInfo,
        *,
        may_cross: bool = True,
        seen_ns: int | None = None,
    ) -> bool:
        """Moves *path* on to *box*, which is of this frame or of *seen_ns*. Returns whether it has
        crossed the line. Unless it *may_cross*, a change of sides stays unconfirmed."""
        height = max(info.height, 1)
        x, y = anchor_of(box, self._anchor, info)
        x = min(max(x, 0.0), 1.0) * info.width / height
        y = min(max(y, 0.0), 1.0)

        distance = line.distance(x, y)
        margin = max(BOX_MARGIN * (box[3] - box[1]) / height, self._margin)
        side = 0
        if abs(distance) > margin:
            side = 1 if distance > 0 else -1
        if self.condition is not None:
            now_ns = info.capture_mono_ns if seen_ns is None else seen_ns
            path.passing.follow(distance, side, now_ns)

        sides = path.sides
        is_changing_sides = side not in (0, sides.side) or sides.next_side != 0
        may_be_steady = is_changing_sides and self._confirm <= USUAL_CONFIRM
        is_steady = may_be_steady and _is_steady(path, box, line, distance, info)
        path.step = None if path.box is None else distance - path.distance
        path.box = box
        path.distance = distance
        path.farthest = max(path.farthest, abs(distance))
        if side == sides.side:
            path.was_misplaced = False

        if not self._confirms_new_side(sides, side, x, y, is_steady=is_steady):
            return False
        if sides.side != 0 and not may_cross:
            return False

        point = line.crossing_point(sides) if sides.side and not path.was_misplaced else None
        has_crossed = point is not None
        if point is not None:
            path.behind = math.dist(point, (x, y))
        path.was_misplaced = False
        path.has_crossed |= has_crossed
        sides.confirm(side, x, y)
        return has_crossed

    def _confirms_new_side(
        self, sides: _SideState, side: int, x: float, y: float, *, is_steady: bool
    ) -> bool:
        """Records that a track is at *x*, *y* on *side*, which is 0 within the margin. Returns
        whether this frame completes the evidence for a side other than the confirmed one."""
        if is_steady and sides.side == 0 and sides.next_side not in (0, side):
            # A fast object was on its first side in one frame only.
            sides.confirm(sides.next_side, sides.next_x, sides.next_y)

        if side == 0:
            sides.next_side = 0
            sides.frames = 0
            return False
        if side == sides.side:
            sides.confirm(side, x, y)
            return False

        if side != sides.next_side:
            sides.next_side = side
            sides.frames = 0
            sides.next_x = x
            sides.next_y = y
        sides.frames += 1
        return sides.frames >= self._confirm or is_steady


def _is_steady(path: _Path, box: Box, line: _Line, distance: float, info: FrameInfo) -> bool:
    """Returns whether the step to *box*, at *distance* from *line*, continues the motion of
    *path*. A detector's error instead deforms the box, or moves it abruptly."""
    if path.box is None:
        return False

    step = distance - path.distance
    # The step reverses the last one, or is much longer.
    if path.step is not None and path.step * step <= _STEADY_RATIO * step**2:
        return False
    is_deformed_in_x = _is_deformed(path.box[0::2], box[0::2], info.width)
    is_deformed_in_y = _is_deformed(path.box[1::2], box[1::2], info.height)
    if path.step is None:
        # A track's first step may span several frames, in which an approaching object grows. Growth
        # along the line cannot have taken it across.
        is_deformed_in_x &= abs(line.along_y) > _STEADY_RATIO * abs(line.along_x)
        is_deformed_in_y &= abs(line.along_x) > _STEADY_RATIO * abs(line.along_y)
    return not is_deformed_in_x and not is_deformed_in_y


def _is_deformed(before: Sequence[float], after: Sequence[float], frame_side: int) -> bool:
    """Returns whether only one of a box's two edges on an axis has jumped between two frames.
    *before* and *after* have the positions of the two edges, in pixels."""
    moves = [abs(after[edge] - before[edge]) for edge in (0, 1)]
    is_small_move = max(moves) <= _STEADY_RATIO * (before[1] - before[0])
    both_edges_move = min(moves) >= _STEADY_RATIO * max(moves)
    if is_small_move or both_edges_move:
        return False

    # While an object enters or leaves the frame, one edge stays at the border.
    still_edge = after[moves.index(min(moves))]
    return not is_cut_off(still_edge, frame_side)
