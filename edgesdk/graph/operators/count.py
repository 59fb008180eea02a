"""Counts tracks in view, in zones and across lines, and measures dwell time.

A single frame is unreliable: a detector that briefly misses a person's legs moves the anchor by
half their height. A track therefore enters a zone, leaves it or crosses a line only after *confirm*
consecutive frames. Being undetected for more than *confirm* frames resets that count.
"""

from __future__ import annotations

import math
from typing import Annotated, Any, NamedTuple

import msgspec

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import Points, anchor_of, anchors_in
from edgesdk.graph.operators.state import (
    MAX_TRACKS,
    Nanoseconds,
    NonNegative,
    Number,
    StateV1,
    StateV2,
    TrackId,
    TrackMemory,
    check_finite,
    read_state,
)
from edgesdk.values import Detections, Measurement

_Side = Annotated[int, msgspec.Meta(ge=-1, le=1)]
_TrackListLimit = msgspec.Meta(max_length=MAX_TRACKS)
_LastSighting = tuple[TrackId, NonNegative, Nanoseconds]  # id, steps since it was seen, and when

_BOX_MARGIN = 0.05  # the minimum jitter of a detector's boxes, as a fraction of their height
_END = 0.01  # as a fraction of a line's length: many lines end at the last pixel, not at the border


def _ids(tracks: Detections) -> list[int]:
    return [] if tracks.track_ids is None else tracks.track_ids.tolist()


class _CountState(StateV1, frozen=True):
    total: NonNegative
    tracks: Annotated[list[_LastSighting], _TrackListLimit]


class TrackCount:
    """Counts tracks: ``now`` in this frame and ``total`` since the start. ``new`` lists the ids
    that appear for the first time.
    """

    def __init__(self) -> None:
        self._memory: TrackMemory[None] = TrackMemory(lambda: None)
        self._total = 0

    def export_state(self) -> dict[str, Any]:
        tracks = [track[:3] for track in self._memory.export()]
        return {"v": 1, "total": self._total, "tracks": tracks}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _CountState)
        self._memory.restore([(*track, None) for track in imported.tracks], ahead_ns)
        self._total = imported.total

    def step(self, tracks: Detections, info: FrameInfo) -> Measurement:
        sightings = self._memory.observe(_ids(tracks), info.capture_mono_ns)
        new = [sighting.track for sighting in sightings if sighting.is_new]
        self._total += len(new)
        return Measurement("count", {"now": len(sightings), "total": self._total, "new": new})


class _Visit(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds whether a track is inside, and the number of consecutive frames that contradict it."""

    inside: bool = False
    against: NonNegative = 0
    counted: bool = False


class _ZoneState(StateV2, frozen=True):
    total: NonNegative
    tracks: Annotated[list[tuple[TrackId, NonNegative, Nanoseconds, _Visit]], _TrackListLimit]


class ZoneCount:
    """Counts the tracks that are inside a polygon (``now``) or have been (``total``). ``inside``
    lists the ids of the former.
    """

    def __init__(self, *, polygon: Points, anchor: str, confirm: int) -> None:
        self._polygon = polygon
        self._anchor = anchor
        self._confirm = confirm
        self._memory: TrackMemory[_Visit] = TrackMemory(_Visit)
        self._total = 0

    def export_state(self) -> dict[str, Any]:
        return {"v": 2, "total": self._total, "tracks": self._memory.export()}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _ZoneState)
        self._memory.restore(imported.tracks, ahead_ns)
        self._total = imported.total

    def step(self, tracks: Detections, info: FrameInfo) -> Measurement:
        inside_flags = anchors_in(self._polygon, tracks, self._anchor, info).tolist()
        inside = []
        for sighting, is_here in zip(
            self._memory.observe(_ids(tracks), info.capture_mono_ns), inside_flags, strict=True
        ):
            visit = sighting.entry
            if sighting.missed > self._confirm:
                visit.against = 0
            visit.against = 0 if is_here is visit.inside else visit.against + 1
            if visit.against >= self._confirm:
                visit.inside, visit.against = is_here, 0
            if visit.inside:
                inside.append(sighting.track)
            self._total += visit.inside and not visit.counted
            visit.counted |= visit.inside
        counts = {"now": len(inside), "total": self._total, "inside": inside}
        return Measurement("zone_count", counts)


class _Stay(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds a track's zone state as in :class:`_Visit`, its dwell time, and the pending time that
    is added if an entry is confirmed or an exit is not.
    """

    inside: bool
    against: NonNegative = 0
    counted_ns: NonNegative = 0
    open_ns: NonNegative = 0

    def observe(self, is_inside: bool, elapsed_ns: int, confirm: int) -> None:
        """Records whether the track is inside now, *elapsed_ns* after it was last seen."""
        if is_inside == self.inside:
            if is_inside:
                self.counted_ns += self.open_ns + elapsed_ns
            self.against = self.open_ns = 0
            return
        if self.inside or self.against:
            self.open_ns += elapsed_ns
        self.against += 1
        if self.against >= confirm:
            if is_inside:
                self.counted_ns += self.open_ns
            self.inside, self.against, self.open_ns = is_inside, 0, 0


class _DwellState(StateV2, frozen=True):
    tracks: Annotated[list[tuple[TrackId, NonNegative, Nanoseconds, _Stay]], _TrackListLimit]


class Dwell:
    """Measures each track's seconds of capture time in view or in a polygon.

    A gap of fewer than *confirm* frames counts as presence. A track that leaves and returns
    continues from its earlier total.
    """

    def __init__(self, *, polygon: Points | None, anchor: str, confirm: int) -> None:
        self._polygon = polygon
        self._anchor = anchor
        self._confirm = confirm
        self._memory: TrackMemory[_Stay] = TrackMemory(lambda: _Stay(polygon is None))

    def export_state(self) -> dict[str, Any]:
        return {"v": 2, "tracks": self._memory.export()}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _DwellState)
        self._memory.restore(imported.tracks, ahead_ns)

    def step(self, tracks: Detections, info: FrameInfo) -> Measurement:
        inside_flags = [True] * len(tracks)
        if self._polygon is not None:
            inside_flags = anchors_in(self._polygon, tracks, self._anchor, info).tolist()
        seconds: dict[int, float] = {}
        sightings = self._memory.observe(_ids(tracks), info.capture_mono_ns)
        for sighting, is_here in zip(sightings, inside_flags, strict=True):
            stay = sighting.entry
            if sighting.missed > self._confirm:
                stay.against = stay.open_ns = 0
            elapsed_ns = sighting.elapsed_ns if sighting.missed < self._confirm else 0
            stay.observe(is_here, elapsed_ns, self._confirm)
            if stay.inside:
                seconds[sighting.track] = round(stay.counted_ns / 1e9, 3)
        durations = seconds.values()
        return Measurement(
            "dwell",
            {
                "tracks": [{"track_id": t, "seconds": stayed} for t, stayed in seconds.items()],
                "now": len(seconds),
                "mean": round(sum(durations) / len(durations), 3) if durations else None,
                "max": max(durations, default=None),
            },
        )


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


class _Line(NamedTuple):
    """Holds a line's start and the vector to its end, in units of the frame height."""

    x: float
    y: float
    along_x: float
    along_y: float

    def cross(self, x: float, y: float) -> float:
        """Returns the cross product with a point. Image y points down, so it is positive to the
        right of the line's direction."""
        return self.along_x * (y - self.y) - self.along_y * (x - self.x)

    def is_crossed_by(self, walk: _Walk) -> bool:
        """Returns whether the path between the two sides meets the line between its ends."""
        before, after = self.cross(walk.x, walk.y), self.cross(walk.next_x, walk.next_y)
        if before == after:  # only with imported positions, or after the frame's shape changed
            return False
        part = before / (before - after)
        x, y = walk.x + (walk.next_x - walk.x) * part, walk.y + (walk.next_y - walk.y) * part
        projected = (x - self.x) * self.along_x + (y - self.y) * self.along_y
        return -_END <= projected / (self.along_x**2 + self.along_y**2) <= 1 + _END


class _LineState(StateV2, frozen=True):
    came_in: NonNegative
    went_out: NonNegative
    tracks: Annotated[list[tuple[TrackId, NonNegative, Nanoseconds, _Walk]], _TrackListLimit]


class LineCount:
    """Counts tracks that move from one confirmed side of a line to the other.

    A side is confirmed after *confirm* consecutive frames at more than *margin* of the frame
    height, and more than a twentieth of the box height, from the line. A box that jitters on the
    line or flickers across it therefore never counts. The path from the last position on one side
    to the first on the other must meet the line between its ends; an end at the frame's border
    cannot be bypassed. ``crossed`` lists the ids that crossed in this frame.
    """

    def __init__(self, *, line: Points, margin: float, anchor: str, confirm: int) -> None:
        self._line = [(float(x), float(y)) for x, y in line]
        self._margin = margin
        self._anchor = anchor
        self._confirm = confirm
        self._memory: TrackMemory[_Walk] = TrackMemory(_Walk)
        self._in = 0
        self._out = 0

    def export_state(self) -> dict[str, Any]:
        tracks = self._memory.export()
        return {"v": 2, "came_in": self._in, "went_out": self._out, "tracks": tracks}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _LineState)
        for *_, walk in imported.tracks:
            check_finite(walk.x, walk.y, walk.next_x, walk.next_y)
        self._memory.restore(imported.tracks, ahead_ns)
        self._in, self._out = imported.came_in, imported.went_out

    def step(self, tracks: Detections, info: FrameInfo) -> Measurement:
        # Use the frame height as the unit on both axes, so that distances are isotropic.
        # Plain floats are several times faster than arrays for the few tracks of a frame.
        height = max(info.height, 1)
        aspect = info.width / height
        (start_x, start_y), (end_x, end_y) = self._line
        line = _Line(start_x * aspect, start_y, end_x * aspect - start_x * aspect, end_y - start_y)
        length = math.hypot(line.along_x, line.along_y) or math.nan
        crossed = []
        sightings = self._memory.observe(_ids(tracks), info.capture_mono_ns)
        for sighting, box in zip(sightings, tracks.boxes.tolist(), strict=True):
            x, y = anchor_of(box, self._anchor, info)
            x, y = min(max(x, 0.0), 1.0) * aspect, min(max(y, 0.0), 1.0)
            distance = line.cross(x, y) / length
            is_clear_of_line = abs(distance) > max(
                _BOX_MARGIN * (box[3] - box[1]) / height, self._margin
            )
            side = 0 if not is_clear_of_line else 1 if distance > 0 else -1
            walk = sighting.entry
            if side in (0, walk.side):
                walk.next_side = walk.frames = 0
                if side:
                    walk.x, walk.y = x, y
                continue
            if side != walk.next_side or sighting.missed > self._confirm:
                walk.next_side, walk.frames, walk.next_x, walk.next_y = side, 0, x, y
            walk.frames += 1
            if walk.frames < self._confirm:
                continue
            if walk.side and line.is_crossed_by(walk):
                crossed.append(sighting.track)
                if side > 0:
                    self._in += 1
                else:
                    self._out += 1
            walk.side, walk.x, walk.y = side, x, y
            walk.next_side = walk.frames = 0
        counts = {"in": self._in, "out": self._out, "crossed": crossed}
        return Measurement("line_count", counts)
