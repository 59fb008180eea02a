"""Counts tracks in view and in zones, and measures dwell time.

A single frame is unreliable: a detector that briefly misses a person's legs moves the anchor by
half their height. A track therefore enters or leaves a zone only after *confirm* consecutive
frames. Being undetected for more than *confirm* frames resets that count. An object that is too
fast for this has entered if its path leads through the zone.

No total grows while a camera pans, because objects then enter the view or a zone without moving.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators import USUAL_CONFIRM
from edgesdk.graph.operators.geometry import (
    BORDER_PIXELS,
    MAX_JITTER,
    Outline,
    Points,
    anchor_of,
    displacement,
    within_frame,
)
from edgesdk.graph.operators.objects.conditions import Condition, Grazes, ZoneEntering
from edgesdk.graph.operators.objects.crowd import Bystanders, Crowd, Glimpse
from edgesdk.graph.operators.objects.passages import Passages, Waypoint, new_path
from edgesdk.graph.operators.objects.stays import Stays, lost_stays
from edgesdk.graph.operators.state import (
    MAX_TRACKS,
    Nanoseconds,
    NonNegative,
    Sighting,
    StateV1,
    StateV2,
    TrackId,
    TrackMemory,
    read_state,
    track_ids,
)
from edgesdk.graph.operators.track_context import (
    NO_CONTEXT,
    Box,
    ObjectEstimate,
    TrackContext,
    TrackMotion,
)
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement

_TrackListLimit = msgspec.Meta(max_length=MAX_TRACKS)
_LastSighting = tuple[TrackId, NonNegative, Nanoseconds]  # id, steps since it was seen, and when

# After a restart, objects that were counted before reappear within this time or these frames.
_REAPPEARANCE_NS = 2 * SECOND
_REAPPEARANCE_FRAMES = 4  # behind a gate, frames may be far apart
_MIN_REAL_MOVE = 1.0  # in heights of a box; no jitter explains it
_HIDDEN_NS = 60 * SECOND  # for this long, an object may stand hidden behind the waiting traffic
_MAX_HIDDEN_MOVE = 0.25  # in heights of its box; it may have crept on meanwhile
_WHOLE_FRAME = (0, 0), (1, 1)


class CountedBefore:
    """Keeps a restarted counter from counting the objects in view a second time.

    After a restart, objects such as parked cars have new track ids. So as many new tracks are
    exempt as the earlier counter last had in view: any track in the first frame, and those that
    appear standing in the next few, or until the detector has searched the whole frame.
    """

    def __init__(self) -> None:
        self.is_restarted = False
        self._exemptions_left = 0
        self._frame_count = 0
        # The first frame, or the last one of a search that is spread over several.
        self._searched_frame = 0
        self._searched_ns = 0

    @property
    def expects_objects(self) -> bool:
        return self._exemptions_left > 0

    def expect(self, objects: int) -> None:
        """Sets the number of tracks to exempt. It has no effect after the first frame."""
        if not self._frame_count:
            self.is_restarted = True
            self._exemptions_left = objects

    def expect_none(self) -> None:
        """Exempts nothing from now on, because the counter knows its objects by their track ids."""
        self._exemptions_left = 0
        self.is_restarted = True
        self._frame_count = max(1, self._frame_count)

    def remove_from(self, tracks: list[int], info: FrameInfo, context: TrackContext) -> list[int]:
        """Takes the new *tracks* of the next frame, and returns those that are not exempt."""
        self._frame_count += 1
        if self._frame_count == 1 or context.is_searching:
            self._searched_frame = self._frame_count
            self._searched_ns = info.capture_mono_ns
        later_frames = self._frame_count - self._searched_frame
        elapsed_ns = info.capture_mono_ns - self._searched_ns
        if later_frames >= _REAPPEARANCE_FRAMES and elapsed_ns > _REAPPEARANCE_NS:
            self._exemptions_left = 0

        tracks_to_count = []
        for track in tracks:
            arrival = context.arrivals.get(track)
            is_standing = arrival is not None and displacement(*arrival[:2]) <= MAX_JITTER
            if self._exemptions_left and (self._frame_count == 1 or is_standing):
                self._exemptions_left -= 1
            else:
                tracks_to_count.append(track)
        return tracks_to_count


class _CountState(StateV1, frozen=True):
    total: NonNegative
    tracks: Annotated[list[_LastSighting], _TrackListLimit]
    ignored: Annotated[tuple[TrackId, ...], _TrackListLimit] = ()


@dataclass(slots=True)
class _Counted:
    """Holds the *vehicle* that was counted in place of a track, or 0, and whether a condition has
    left the track out."""

    vehicle: int = 0
    is_ignored: bool = False


class TrackCount:
    """Counts tracks: ``now`` in this frame and their ``total``. ``new`` lists the ids that
    it has counted in this frame.

    A track that a pan brings into view counts only if it later moves by itself. In hand-held
    footage and after a cut, a new track is a new object and counts at once. With *when*, its
    ``condition`` needs each frame's value first.
    """

    def __init__(self, *, when: bool = False) -> None:
        self.totals = {"total": 0}
        self.condition = Condition() if when else None
        self.counted_before = CountedBefore()
        self._memory: TrackMemory[_Counted] = TrackMemory(_Counted)
        # The tracks that a pan brought into view, with their boxes when the view last moved.
        self._deferred: dict[int, Box] = {}
        self._present_ids: set[int] = set()

    def export_state(self) -> dict[str, Any]:
        tracks = [sighting for *sighting, _entry in self._memory.export()]
        return {"v": 1, **self.totals, "tracks": tracks, **_ignored_tracks(self._memory)}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _CountState)
        self._memory.restore([(*track, _Counted()) for track in imported.tracks], ahead_ns)
        _ignore(self._memory, imported.ignored)
        self.totals = {"total": imported.total}
        self.counted_before.expect_none()

    def step(
        self,
        tracks: Detections,
        info: FrameInfo,
        context: TrackContext = NO_CONTEXT,
        crowd: Crowd | None = None,
    ) -> Measurement:
        objects = context.estimates_of(tracks) if crowd is None else crowd.objects
        objects = context.decided_objects(objects, self._memory)
        appeared_ids = self._new_objects(objects, info.capture_mono_ns)
        new_ids = self.counted_before.remove_from(appeared_ids, info, context)
        if self.condition is not None:  # nothing tells which of them it had counted before
            _ignore(self._memory, set(appeared_ids).difference(new_ids))
        if context.is_pan or self._deferred:
            new_ids = self._defer(new_ids, objects, is_panning=context.is_pan)
        unknown = {}
        if self.condition is not None:
            objects = self._admitted(self.condition, objects, new_ids, info, context)
            new_ids = [track for track in new_ids if not self._memory[track].is_ignored]
            unknown = self.condition.take_fields()

        self.totals["total"] += len(new_ids)
        present_ids = [estimate.track for estimate in objects if not estimate.rides]
        present_ids += (self._present_ids & context.unobserved_ids).difference(present_ids)
        self._present_ids = set(present_ids)
        fields = {"now": len(present_ids), **self.totals, "new": new_ids}
        return Measurement("count", fields | unknown)

    def _admitted(
        self,
        condition: Condition,
        objects: list[ObjectEstimate],
        new_ids: list[int],
        info: FrameInfo,
        context: TrackContext,
    ) -> list[ObjectEstimate]:
        """Returns the *objects* that have appeared while the *condition* was true."""
        for estimate in objects:
            if estimate.track in new_ids:
                first_ns = _first_seen_ns(estimate, info, context)
                item = {"track_id": estimate.track, "label": estimate.label}
                is_admitted = condition.admits(item, first_ns, first_ns)
                self._memory[estimate.track].is_ignored = not is_admitted
        return [one for one in objects if not self._memory[one.track].is_ignored]

    def _new_objects(self, objects: list[ObjectEstimate], now_ns: int) -> list[int]:
        """Returns the new tracks, with a rider and the vehicle as one."""
        ids = [estimate.track for estimate in objects]
        new_ids = []
        counted_vehicles = set()
        for sighting, estimate in zip(self._memory.observe(ids, now_ns), objects, strict=True):
            if sighting.is_new and estimate.rides:
                sighting.entry.vehicle = estimate.rides
            elif sighting.is_new:
                new_ids.append(estimate.track)
            elif estimate.rides and sighting.entry.vehicle not in ids:
                # It was counted as its rider, or under an earlier id.
                counted_vehicles.add(estimate.rides)
        return [track for track in new_ids if track not in counted_vehicles]

    def _defer(
        self, new_ids: list[int], objects: list[ObjectEstimate], *, is_panning: bool
    ) -> list[int]:
        """Defers new tracks during a pan. Returns the tracks to count now: outside a pan, the new
        ones, and the deferred ones that have moved."""
        ids_to_count = []
        for track, box, *_ in objects:
            if track not in new_ids and track not in self._deferred:
                continue
            if is_panning:
                self._deferred[track] = box
            elif track in new_ids or displacement(self._deferred[track], box) > _MIN_REAL_MOVE:
                self._deferred.pop(track, None)
                ids_to_count.append(track)

        self._deferred = {
            track: box for track, box in self._deferred.items() if track in self._memory
        }
        return ids_to_count


def _ignored_tracks(memory: TrackMemory[Any]) -> dict[str, list[int]]:
    """Returns a state's field for the tracks that a condition has left out. It is absent if there
    are none, because release 0.11 refuses it."""
    ignored = [track for track, *_, entry in memory.latest() if entry.is_ignored]
    return {"ignored": ignored} if ignored else {}


def _ignore(memory: TrackMemory[Any], tracks: Iterable[int]) -> None:
    for track in tracks:
        if track in memory:
            memory[track].is_ignored = True


def _first_seen_ns(estimate: ObjectEstimate, info: FrameInfo, context: TrackContext) -> int:
    """Returns when a track that is new to a counter was first detected."""
    arrival = context.arrivals.get(estimate.track)
    return info.capture_mono_ns if arrival is None else arrival.first_ns


@dataclass(slots=True)
class _Occupant:
    """Holds a track in a zone: its last box, and in how many frames it has been missed since."""

    box: Box
    is_still: bool
    misses: int = 0


class _Zone:
    """Locates tracks in a *polygon*, or in the whole frame for None, and notes its occupants."""

    def __init__(self, polygon: Points | None, anchor: str, confirm: int) -> None:
        self._outline = None if polygon is None else Outline(polygon)
        corners = np.array(_WHOLE_FRAME if polygon is None else polygon, np.float64)
        self._bounds = np.concatenate([corners, -corners], axis=1).min(axis=0)  # as in Crowd.reach
        self._anchor = anchor
        self._confirm = confirm
        self._occupants: dict[int, _Occupant] = {}
        self._is_first_frame = True

    def active_objects(
        self,
        bystanders: Bystanders[Any],
        tracks: Detections,
        context: TrackContext,
        crowd: Crowd | None,
    ) -> list[ObjectEstimate]:
        """Returns the frame's objects, without the *bystanders* whose paths stay clear of it."""
        if crowd is None:
            return bystanders.all_objects(tracks, context)
        margin = 2 * BORDER_PIXELS / max(min(crowd.info.width, crowd.info.height), 1)
        is_beyond: NDArray[np.bool_] = crowd.reach(self._anchor) < (self._bounds - margin)[:, None]
        return bystanders.active_objects(crowd, np.logical_or.reduce(is_beyond))

    def observations(
        self, objects: list[ObjectEstimate], info: FrameInfo, context: TrackContext
    ) -> list[list[bool]]:
        """Returns a list of observations for each track, each of which is True for inside.

        A track usually has one, for this frame. If this frame has confirmed the track, one for its
        first box precedes that.
        """
        # A gate may hold the frames after the first for long, so the first counts *confirm* times.
        is_decisive = self._is_first_frame and context.detected_ids is not None
        self._is_first_frame = False
        repeats = self._confirm if is_decisive else 1
        boxes = [estimate.box for estimate in objects]
        first_boxes = {}
        for row, estimate in enumerate(objects):
            if (earlier_box := context.earlier_box(estimate)) is not None:
                first_boxes[row] = earlier_box

        flags = self._contains([*boxes, *first_boxes.values()], info)
        observations = [[is_inside] * repeats for is_inside in flags[: len(boxes)]]
        for row, was_inside in zip(first_boxes, flags[len(boxes) :], strict=True):
            observations[row].insert(0, was_inside)
        return observations

    def update_occupants(
        self, objects: list[ObjectEstimate], inside_ids: list[int], context: TrackContext
    ) -> list[int]:
        """Records which of a frame's *objects* are inside, and returns the hidden occupants.

        These are undetected, but stood still and have been missed in fewer than ``confirm`` frames.
        They stay in the count because, behind a gate, one frame's result may stand for long. So do
        those that this frame's model cannot detect.
        """
        estimates = {estimate.track: estimate for estimate in objects}
        occupants = {}
        for track, occupant in self._occupants.items():
            if track in estimates or context.has_detected(track):
                continue
            if track in context.unobserved_ids:
                occupants[track] = occupant
            elif occupant.is_still:
                occupant.misses += 1
                if occupant.misses < self._confirm:
                    occupants[track] = occupant
        hidden_ids = list(occupants)

        for track in inside_ids:
            estimate = estimates[track]
            box = estimate.box
            previous = self._occupants.get(track)
            previous_box = context.earlier_box(estimate) if previous is None else previous.box
            is_still = previous_box is None or displacement(previous_box, box) <= MAX_JITTER
            occupants[track] = _Occupant(box, is_still)
        self._occupants = occupants
        return hidden_ids

    def _contains(self, boxes: list[Box], info: FrameInfo) -> list[bool]:
        if self._outline is None or not boxes:
            return [True] * len(boxes)
        points = np.array([anchor_of(box, self._anchor, info) for box in boxes])
        flags: list[bool] = self._outline.contains(within_frame(points, info)).tolist()
        return flags


class _Visit(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds a track's state in a zone counter. It is exported, so its fields must not change.

    Attributes:
        inside: Whether the track is confirmed to be inside.
        against: The number of consecutive frames that contradict *inside*.
        counted: Whether its entry has been counted.
    """

    inside: bool = False
    against: NonNegative = 0
    counted: bool = False

    def observe(self, is_inside: bool, confirm: int) -> None:
        self.against = 0 if is_inside is self.inside else self.against + 1
        if self.against >= confirm:
            self.inside = is_inside
            self.against = 0


@dataclass(slots=True)
class _Visitor:
    """Holds a track's *visit*, which is exported, and its latest *path*, which is not.

    With a condition, it follows the track's *entering*, and *is_ignored* if that has not counted.
    """

    visit: _Visit = field(default_factory=_Visit)
    path: deque[Waypoint] = field(default_factory=new_path)
    entering: ZoneEntering = field(default_factory=ZoneEntering)
    is_ignored: bool = False


class _ZoneState(StateV2, frozen=True):
    total: NonNegative
    tracks: Annotated[list[tuple[TrackId, NonNegative, Nanoseconds, _Visit]], _TrackListLimit]
    ignored: Annotated[tuple[TrackId, ...], _TrackListLimit] = ()


class ZoneCount:
    """Counts the tracks that are inside a polygon (``now``) or have been (``total``). ``inside``
    lists the ids of the former, and ``entries`` the track and class of each that it has counted in
    this frame. A track that has passed through between frames is inside for that one frame, so that
    it causes an event. ``stays`` has the seconds so far of each id in ``inside``, and ``exits`` and
    ``unmeasured`` the stays that have ended: see :class:`Stays`. With *when*, its ``condition``
    needs each frame's value first, and it takes no crowd.
    """

    def __init__(self, *, polygon: Points, anchor: str, confirm: int, when: bool = False) -> None:
        self.totals = {"total": 0}
        self.condition = Condition() if when else None
        self.counted_before = CountedBefore()
        self._zone = _Zone(polygon, anchor, confirm)
        self._confirm = confirm
        self._passages = Passages(polygon, anchor)
        self.stays = Stays()
        self._ignored: dict[int, tuple[Box, int]] = {}  # where and when each was last seen
        self._grazes = Grazes()
        self._memory: TrackMemory[_Visitor] = TrackMemory(_Visitor)
        self._bystanders = Bystanders(self._memory, self._catch_up)

    def export_state(self) -> dict[str, Any]:
        self._bystanders.release()
        tracks = [[*sighting, visitor.visit] for *sighting, visitor in self._memory.latest()]
        state = {"v": 2, **self.totals, "tracks": msgspec.to_builtins(tracks)}
        return state | _ignored_tracks(self._memory)

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _ZoneState)
        self._bystanders.release()
        self._memory.restore([(*row[:3], _Visitor(row[3])) for row in imported.tracks], ahead_ns)
        _ignore(self._memory, imported.ignored)
        self.totals = {"total": imported.total}
        self.counted_before.expect_none()

    def step(
        self,
        tracks: Detections,
        info: FrameInfo,
        context: TrackContext = NO_CONTEXT,
        crowd: Crowd | None = None,
    ) -> Measurement:
        objects = self._zone.active_objects(self._bystanders, tracks, context, crowd)
        objects = context.decided_objects(objects, self._memory)
        ids = [estimate.track for estimate in objects]
        sightings = self._memory.observe(ids, info.capture_mono_ns, context.unobserved_ids)
        observations = self._zone.observations(objects, info, context)
        self._share_entries(objects)
        self.stays.begin_frame(info, context, is_restarted=self.counted_before.is_restarted)

        inside_ids = []
        passed_ids = []
        entered_labels = {}
        for sighting, estimate, seen_inside in zip(sightings, objects, observations, strict=True):
            visit = sighting.entry.visit
            self._passages.follow(sighting.entry.path, estimate, sighting.missed, info, context)
            if sighting.missed > self._confirm:
                visit.against = 0
            inside_flags = seen_inside
            if self.condition is not None and not visit.inside and not visit.against:
                inside_flags = _follow_entering(sighting, estimate, seen_inside, info, context)
            for is_inside in inside_flags:
                visit.observe(is_inside, self._confirm)
            if not visit.inside and not visit.against:
                self._bystanders.rest(estimate.track, 1)
            if estimate.rides or sighting.entry.is_ignored:
                continue

            has_passed = not visit.inside and self._has_passed(sighting.entry, estimate, info)
            if inside_flags[-1] or has_passed:
                self.stays.see(
                    estimate,
                    context,
                    is_confirmed=visit.inside or has_passed,
                    began_inside=inside_flags[0],
                    was_in_view=not (sighting.is_new or sighting.missed or has_passed),
                    is_counted=visit.counted,
                )

            if visit.inside:
                inside_ids.append(estimate.track)
            elif has_passed:
                passed_ids.append(estimate.track)
            else:
                continue
            if not visit.counted and context.motion_of(estimate.track) is not TrackMotion.UNKNOWN:
                entered_labels[estimate.track] = estimate.label
                visit.counted = True

        entered_ids = self.counted_before.remove_from(list(entered_labels), info, context)
        for track in entered_labels.keys() - entered_ids:
            self.stays.forget_start(track)
        entered_ids = [
            track for track in entered_ids if context.motion_of(track) is TrackMotion.OWN
        ]
        entries = [{"track_id": track, "label": entered_labels[track]} for track in entered_ids]
        unknown = {}
        if self.condition is not None:
            for track in entered_labels.keys() - entered_ids:  # it came at an unknown time
                self._memory[track].is_ignored = True
                self.stays.discard(track)
            self._follow_grazes(self.condition, objects, info)
            entries = self._admitted(self.condition, entries, objects, info)
            inside_ids = [track for track in inside_ids if not self._memory[track].is_ignored]
            passed_ids = [track for track in passed_ids if not self._memory[track].is_ignored]
            unknown = self.condition.take_fields()
        self.totals["total"] += len(entries)
        for track in entered_ids:
            self.stays.note_entry(track)

        inside_ids += self._zone.update_occupants(objects, inside_ids, context) + passed_ids
        fields = {"now": len(inside_ids), **self.totals, "inside": inside_ids, "entries": entries}
        ended = self.stays.end_frame(  # first, because it completes those stays
            context, expects_earlier_objects=self.counted_before.expects_objects
        )
        fields["stays"] = [self.stays.seconds_of(track) for track in inside_ids]
        return Measurement("zone_count", fields | ended | unknown)

    def _follow_grazes(
        self, condition: Condition, objects: list[ObjectEstimate], info: FrameInfo
    ) -> None:
        for estimate in objects:
            visitor = self._memory[estimate.track]
            if visitor.visit.counted or estimate.rides:
                self._grazes.discard(estimate.track)
            elif visitor.entering.edge_frames >= self._confirm:
                self._grazes.note(estimate, visitor.entering.moment)
        boxes = {estimate.track: estimate.box for estimate in objects}
        self._grazes.judge(condition, boxes, info.capture_mono_ns)

    def _admitted(
        self,
        condition: Condition,
        entries: list[dict[str, Any]],
        objects: list[ObjectEstimate],
        info: FrameInfo,
    ) -> list[dict[str, Any]]:
        """Returns the *entries* that count. The zone ignores the others' tracks from now on."""
        now_ns = info.capture_mono_ns
        boxes = {estimate.track: estimate.box for estimate in objects}
        lost_boxes = [box for track, (box, _) in self._ignored.items() if track not in boxes]
        for entry in entries:
            track = entry["track_id"]
            visitor = self._memory[track]
            first_ns, last_ns = visitor.entering.moment
            first_box = visitor.entering.first_box or boxes[track]
            is_on_lost_spot = any(
                displacement(box, first_box) <= _MAX_HIDDEN_MOVE for box in lost_boxes
            )
            if first_ns == last_ns and is_on_lost_spot:  # it was only hidden, and has a new track
                condition.note_unknown(entry)
                visitor.is_ignored = True
            else:
                if not visitor.visit.inside:  # it has passed through within its last two steps
                    first_ns = visitor.entering.earlier_ns
                visitor.is_ignored = not condition.admits(entry, first_ns, last_ns)
            if visitor.is_ignored:
                self.stays.discard(track)

        for track, box in boxes.items():
            if self._memory[track].is_ignored:
                self._ignored[track] = box, now_ns
        self._ignored = {
            track: last for track, last in self._ignored.items() if now_ns - last[1] < _HIDDEN_NS
        }
        return [entry for entry in entries if not self._memory[entry["track_id"]].is_ignored]

    def last_measurement(self) -> Measurement:
        """Returns the value for the end of a video, at which the open stays have no length."""
        ended = lost_stays(Counter(self.stays.open_stays).elements())
        lists = {"inside": [], "entries": [], "stays": [], "exits": [], "unmeasured": ended}
        return Measurement("zone_count", {"now": 0, **self.totals, **lists})

    def _share_entries(self, objects: list[ObjectEstimate]) -> None:
        """Gives a rider and the vehicle one entry, even if one of them gets a new track."""
        for estimate in objects:
            if not estimate.rides:
                continue
            rider = self._memory[estimate.track].visit
            vehicle = self._memory[estimate.rides].visit
            rider.counted |= vehicle.counted
            vehicle.counted |= rider.counted

    def _has_passed(self, visitor: _Visitor, estimate: ObjectEstimate, info: FrameInfo) -> bool:
        if visitor.visit.counted or self._confirm > USUAL_CONFIRM:  # which asks for a stay
            return False
        is_inside = visitor.visit.against > 0
        return self._passages.has_passed(visitor.path, estimate, info, is_inside=is_inside)

    def _catch_up(self, visitor: _Visitor, crowd: Crowd, row: int, glimpses: list[Glimpse]) -> None:
        for glimpse in glimpses:
            visitor.path.append(self._passages.waypoint(*glimpse, crowd.info))


def _follow_entering(
    sighting: Sighting[_Visitor],
    estimate: ObjectEstimate,
    inside_flags: list[bool],
    info: FrameInfo,
    context: TrackContext,
) -> list[bool]:
    """Returns the observations of a track that has not entered, as a condition takes them."""
    entering = sighting.entry.entering
    first_box = context.earlier_box(estimate) if sighting.is_new else None
    if first_box is not None:
        first_ns = _first_seen_ns(estimate, info, context)
        entering.follow(first_box, first_ns, is_inside=inside_flags[0])
        if inside_flags[0]:
            return inside_flags
    is_inside = entering.follow(estimate.box, info.capture_mono_ns, is_inside=inside_flags[-1])
    return [*inside_flags[:-1], is_inside]


class _Stay(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Holds a track's state in a dwell timer. It is exported, so its fields must not change.

    Attributes:
        inside: Whether the track is confirmed to be inside.
        against: The number of consecutive frames that contradict *inside*.
        counted_ns: Its dwell time.
        open_ns: The time spent in those frames. It is added to the dwell time if the entry is
            confirmed, or if the exit is not.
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
            self.cancel_transition()
            return

        if self.inside or self.against:
            self.open_ns += elapsed_ns
        self.against += 1
        if self.against >= confirm:
            if is_inside:
                self.counted_ns += self.open_ns
            self.inside = is_inside
            self.cancel_transition()

    def cancel_transition(self) -> None:
        """Forgets the frames of a pending entry or exit."""
        self.against = 0
        self.open_ns = 0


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
        self._memory: TrackMemory[_Stay] = TrackMemory(lambda: _Stay(inside=polygon is None))
        self._bystanders = Bystanders(self._memory, lambda *_: None)  # a stay has no positions
        # The tracks that a filter has removed since they were last seen. They were not hidden.
        self._filtered_out: set[int] = set()

    def export_state(self) -> dict[str, Any]:
        self._bystanders.release()
        return {"v": 2, "tracks": self._memory.export()}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _DwellState)
        self._bystanders.release()
        self._memory.restore(imported.tracks, ahead_ns)

    def step(
        self,
        tracks: Detections,
        info: FrameInfo,
        context: TrackContext = NO_CONTEXT,
        crowd: Crowd | None = None,
    ) -> Measurement:
        objects = self._zone.active_objects(self._bystanders, tracks, context, crowd)
        objects = context.objects_to_count(objects, self._memory)
        ids = [estimate.track for estimate in objects]
        sightings = self._memory.observe(ids, info.capture_mono_ns, context.unobserved_ids)
        observations = self._zone.observations(objects, info, context)
        inside_ids = []
        for sighting, estimate, inside_flags in zip(sightings, objects, observations, strict=True):
            self._update_stay(sighting, inside_flags)
            if sighting.entry.inside and not estimate.rides:
                inside_ids.append(sighting.track)
            if not sighting.entry.inside and not sighting.entry.against:
                self._bystanders.rest(estimate.track, 1)

        ids += track_ids(tracks)
        filtered_out = self._filtered_out.difference(ids) | context.filtered_out(ids)
        self._filtered_out = {track for track in filtered_out if track in self._memory}
        inside_ids += self._zone.update_occupants(objects, inside_ids, context)
        return self._measurement(inside_ids)

    def _update_stay(self, sighting: Sighting[_Stay], inside_flags: list[bool]) -> None:
        stay = sighting.entry
        if sighting.missed > self._confirm:
            stay.cancel_transition()

        has_left = sighting.track in self._filtered_out and sighting.missed >= self._confirm
        elapsed_ns = 0 if has_left else sighting.elapsed_ns
        for is_inside in inside_flags:
            stay.observe(is_inside, elapsed_ns, self._confirm)
            elapsed_ns = 0  # it counts once, however many observations there are

    def _measurement(self, inside_ids: list[int]) -> Measurement:
        dwell_s = {track: round(self._memory[track].counted_ns / 1e9, 3) for track in inside_ids}
        durations = dwell_s.values()
        fields = {
            "tracks": [{"track_id": track, "seconds": dwell_s[track]} for track in dwell_s],
            "now": len(dwell_s),
            "mean": round(sum(durations) / len(durations), 3) if durations else None,
            "max": max(durations, default=None),
        }
        return Measurement("dwell", fields)
