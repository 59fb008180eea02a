"""Counts tracks in view and in zones, and measures dwell time.

A single frame is unreliable: a detector that briefly misses a person's legs moves the anchor by
half their height. A track therefore enters or leaves a zone only after *confirm* consecutive
frames. Being undetected for more than *confirm* frames resets that count.

No total grows while a camera pans: what comes into view or into a zone then has not arrived.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, Any

import msgspec
import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import Points, anchors_in
from edgesdk.graph.operators.state import (
    MAX_TRACKS,
    Nanoseconds,
    NonNegative,
    StateV1,
    StateV2,
    TrackId,
    TrackMemory,
    read_state,
    track_ids,
)
from edgesdk.graph.operators.track_context import NO_CONTEXT, Box, TrackContext
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement

_TrackListLimit = msgspec.Meta(max_length=MAX_TRACKS)
_LastSighting = tuple[TrackId, NonNegative, Nanoseconds]  # id, steps since it was seen, and when

_RETURN_NS = 2 * SECOND
_RETURN_FRAMES = 4  # behind a gate, frames may be far apart
# In heights of a box: its jitter between two frames, and a move that no jitter explains.
_STILL = 0.1
_MOVED = 1.0


class CountedBefore:
    """Exempts the objects that an earlier counter saw last, and had counted.

    After a restart they have new track ids. So that parked cars are not counted again, as many
    tracks are exempt: any in the first frame, and those that appear standing in the next few.
    """

    def __init__(self) -> None:
        self._objects = 0
        self._frames = 0
        self._first_ns = 0

    def expect(self, objects: int) -> None:
        """Sets their number. It has no effect after the first frame."""
        if not self._frames:
            self._objects = objects

    def expect_none(self) -> None:
        """Exempts nothing from now on, because the counter knows its objects by their track ids."""
        self._objects = 0
        self._frames = max(1, self._frames)

    def remove_from(self, tracks: list[int], info: FrameInfo, context: TrackContext) -> list[int]:
        """Returns those of the next frame's new *tracks* that were not counted before."""
        if not self._frames:
            self._first_ns = info.capture_mono_ns
        self._frames += 1
        if self._frames > _RETURN_FRAMES and info.capture_mono_ns - self._first_ns > _RETURN_NS:
            self._objects = 0

        remaining = []
        for track in tracks:
            arrival = context.arrivals.get(track)
            is_standing = arrival is not None and _shift(*arrival) <= _STILL
            if self._objects and (self._frames == 1 or is_standing):
                self._objects -= 1
            else:
                remaining.append(track)
        return remaining


class _CountState(StateV1, frozen=True):
    total: NonNegative
    tracks: Annotated[list[_LastSighting], _TrackListLimit]


class TrackCount:
    """Counts tracks: ``now`` in this frame and their ``total``. ``new`` lists the ids that
    it has counted in this frame.

    A track that a pan brings into view counts only if it later moves by itself. In hand-held
    footage and after a cut, a new track is a new object and counts at once.
    """

    def __init__(self) -> None:
        self.totals = {"total": 0}
        self.counted_before = CountedBefore()
        self._memory: TrackMemory[None] = TrackMemory(lambda: None)
        self._uncounted: dict[int, Box] = {}  # where each was when the view last moved

    def export_state(self) -> dict[str, Any]:
        tracks = [track[:3] for track in self._memory.export()]
        return {"v": 1, **self.totals, "tracks": tracks}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _CountState)
        self._memory.restore([(*track, None) for track in imported.tracks], ahead_ns)
        self.totals = {"total": imported.total}
        self.counted_before.expect_none()

    def step(
        self, tracks: Detections, info: FrameInfo, context: TrackContext = NO_CONTEXT
    ) -> Measurement:
        sightings = self._memory.observe(track_ids(tracks), info.capture_mono_ns)
        new = [sighting.track for sighting in sightings if sighting.is_new]
        new = self.counted_before.remove_from(new, info, context)
        if context.is_pan or self._uncounted:
            new = self._defer(new, tracks, is_panning=context.is_pan)

        self.totals["total"] += len(new)
        return Measurement("count", {"now": len(sightings), **self.totals, "new": new})

    def _defer(self, new: list[int], tracks: Detections, *, is_panning: bool) -> list[int]:
        """Returns the tracks to count now, of the *new* ones and those from a pan."""
        counted = []
        for track, box in zip(track_ids(tracks), tracks.boxes.tolist(), strict=True):
            if track not in new and track not in self._uncounted:
                continue
            if is_panning:
                self._uncounted[track] = box
            elif track in new or _shift(self._uncounted[track], box) > _MOVED:
                self._uncounted.pop(track, None)
                counted.append(track)

        self._uncounted = {t: box for t, box in self._uncounted.items() if t in self._memory}
        return counted


@dataclass(slots=True)
class _Occupant:
    box: Box
    is_still: bool
    misses: int = 0


class _Zone:
    """Locates tracks in a *polygon*, or in the whole frame for None, and notes its occupants."""

    def __init__(self, polygon: Points | None, anchor: str, confirm: int) -> None:
        self._polygon = polygon
        self._anchor = anchor
        self._confirm = confirm
        self._occupants: dict[int, _Occupant] = {}
        self._is_first_frame = True

    def observations(
        self, tracks: Detections, info: FrameInfo, context: TrackContext
    ) -> list[list[bool]]:
        """Returns for each track whether it is inside: in the frames before it had an id, if this
        frame has confirmed it, and then in this frame."""
        # A gate may hold the frames after the first for long, so that one decides alone.
        is_decisive = self._is_first_frame and context.detected_ids is not None
        self._is_first_frame = False
        repeats = self._confirm if is_decisive else 1
        observations = [[is_inside] * repeats for is_inside in self._contains(tracks, info)]

        for row, track in enumerate(track_ids(tracks) if context.arrivals else ()):
            earlier_box = context.earlier_box(track, tracks.boxes[row].tolist())
            if earlier_box is not None:
                earlier = replace(tracks.select([row]), boxes=np.array([earlier_box], np.float32))
                observations[row] = self._contains(earlier, info) + observations[row]
        return observations

    def hidden(self, tracks: Detections, inside: list[int], context: TrackContext) -> list[int]:
        """Takes a frame's *tracks*, and the ids of those *inside*. Returns the occupants that are
        undetected, but stood still and have been missed in fewer than *confirm* frames.

        Behind a gate, the result of one frame may stand for many seconds.
        """
        boxes = dict(zip(track_ids(tracks), tracks.boxes.tolist(), strict=True))
        elsewhere = boxes.keys() | context.filtered_out(boxes)
        occupants = {}
        for track, occupant in self._occupants.items():
            if track not in elsewhere and occupant.is_still:
                occupant.misses += 1
                if occupant.misses < self._confirm:
                    occupants[track] = occupant
        hidden = list(occupants)

        for track in inside:
            box = boxes[track]
            previous = self._occupants.get(track)
            previous_box = context.earlier_box(track, box) if previous is None else previous.box
            is_still = previous_box is None or _shift(previous_box, box) <= _STILL
            occupants[track] = _Occupant(box, is_still)
        self._occupants = occupants
        return hidden

    def _contains(self, tracks: Detections, info: FrameInfo) -> list[bool]:
        if self._polygon is None:
            return [True] * len(tracks)
        flags: list[bool] = anchors_in(self._polygon, tracks, self._anchor, info).tolist()
        return flags


def _shift(before: Box, after: Box) -> float:
    """Returns how far the edge of a box has moved that moved farthest, in its heights."""
    farthest = max(abs(after[edge] - before[edge]) for edge in range(4))
    return farthest / max(after[3] - after[1], 1.0)


class _Visit(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds whether a track is inside, and the number of consecutive frames that contradict it."""

    inside: bool = False
    against: NonNegative = 0
    counted: bool = False

    def observe(self, is_inside: bool, confirm: int) -> None:
        self.against = 0 if is_inside is self.inside else self.against + 1
        if self.against >= confirm:
            self.inside = is_inside
            self.against = 0


class _ZoneState(StateV2, frozen=True):
    total: NonNegative
    tracks: Annotated[list[tuple[TrackId, NonNegative, Nanoseconds, _Visit]], _TrackListLimit]


class ZoneCount:
    """Counts the tracks that are inside a polygon (``now``) or have been (``total``). ``inside``
    lists the ids of the former, and ``entries`` the track and class of each that it has counted in
    this frame.
    """

    def __init__(self, *, polygon: Points, anchor: str, confirm: int) -> None:
        self.totals = {"total": 0}
        self.counted_before = CountedBefore()
        self._zone = _Zone(polygon, anchor, confirm)
        self._confirm = confirm
        self._memory: TrackMemory[_Visit] = TrackMemory(_Visit)

    def export_state(self) -> dict[str, Any]:
        return {"v": 2, **self.totals, "tracks": self._memory.export()}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _ZoneState)
        self._memory.restore(imported.tracks, ahead_ns)
        self.totals = {"total": imported.total}
        self.counted_before.expect_none()

    def step(
        self, tracks: Detections, info: FrameInfo, context: TrackContext = NO_CONTEXT
    ) -> Measurement:
        sightings = self._memory.observe(track_ids(tracks), info.capture_mono_ns)
        observations = self._zone.observations(tracks, info, context)
        inside = []
        entered = []
        for sighting, flags in zip(sightings, observations, strict=True):
            visit = sighting.entry
            if sighting.missed > self._confirm:
                visit.against = 0
            for is_inside in flags:
                visit.observe(is_inside, self._confirm)
            if visit.inside:
                inside.append(sighting.track)
            if visit.inside and not visit.counted:
                entered.append(sighting.track)
                visit.counted = True

        entered = self.counted_before.remove_from(entered, info, context)
        entries = [] if context.view_moves else _entries(tracks, entered)
        self.totals["total"] += len(entries)
        inside += self._zone.hidden(tracks, inside, context)
        fields = {"now": len(inside), **self.totals, "inside": inside, "entries": entries}
        return Measurement("zone_count", fields)


def _entries(tracks: Detections, entered: list[int]) -> list[dict[str, Any]]:
    if not entered:
        return []
    # A custom operator may have given no labels.
    labels = dict(zip(track_ids(tracks), tracks.labels, strict=False))
    return [{"track_id": track, "label": labels.get(track, "")} for track in entered]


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

    The time for which a track is hidden counts if it is inside before and after; the tracker limits
    that time. A track that leaves and returns continues from its earlier total.
    """

    def __init__(self, *, polygon: Points | None, anchor: str, confirm: int) -> None:
        self._zone = _Zone(polygon, anchor, confirm)
        self._confirm = confirm
        self._memory: TrackMemory[_Stay] = TrackMemory(lambda: _Stay(polygon is None))
        self._filtered_out: set[int] = set()  # since they were last seen

    def export_state(self) -> dict[str, Any]:
        return {"v": 2, "tracks": self._memory.export()}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _DwellState)
        self._memory.restore(imported.tracks, ahead_ns)

    def step(
        self, tracks: Detections, info: FrameInfo, context: TrackContext = NO_CONTEXT
    ) -> Measurement:
        ids = track_ids(tracks)
        sightings = self._memory.observe(ids, info.capture_mono_ns)
        observations = self._zone.observations(tracks, info, context)
        inside = []
        for sighting, flags in zip(sightings, observations, strict=True):
            stay = sighting.entry
            if sighting.missed > self._confirm:
                stay.against = stay.open_ns = 0
            has_left = sighting.track in self._filtered_out and sighting.missed >= self._confirm
            elapsed_ns = 0 if has_left else sighting.elapsed_ns
            for is_inside in flags:
                stay.observe(is_inside, elapsed_ns, self._confirm)
                elapsed_ns = 0
            if stay.inside:
                inside.append(sighting.track)

        filtered_out = self._filtered_out.difference(ids) | context.filtered_out(ids)
        self._filtered_out = {track for track in filtered_out if track in self._memory}
        inside += self._zone.hidden(tracks, inside, context)
        seconds = {track: round(self._memory[track].counted_ns / 1e9, 3) for track in inside}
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
