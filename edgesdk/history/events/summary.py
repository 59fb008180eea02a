"""Reduces an application's results on one camera to tracks, crossings and own events. Pure.

A summary covers consecutive results, such as those of one hour. Summaries of adjacent periods are
joined by the same rules that apply within one. Times are UTC microseconds, as in packed results.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from edgesdk.graph.events import FieldValue, valid_attributes

if TYPE_CHECKING:
    from edgesdk.history.events.zones import ZoneReport

PEAK_US = 5_000_000
"""The resolution of a summary's object counts."""

# The tracker keeps a hidden track for 30 s by default, and for at least three frames. An id that
# returns after both belongs to a new tracker, as after a reload.
HIDDEN_US = 35_000_000
HIDDEN_FRAMES = 3
_ROUNDING_US = 1000
_BEYOND_RESTART = -1  # in place of a frame count

Box = tuple[float, float, float, float]
Column = NDArray[Any]
CounterKind = Literal["line", "zone", "events"]
EventKind = Literal["track", "crossing", "event"]
Measured = Annotated[float, msgspec.Meta(ge=0, le=1e12)]
"""A speed or a stay."""


class Sightings(NamedTuple):
    """Holds the tracked objects of one output, one per row.

    *frame* indexes :class:`ResultColumns`, *label* indexes *labels*, and *box* is ``[n, 4]`` in
    pixels. *identity* has texts, which are empty for an object that is not identified.
    *attributes* has tables, or their JSON.
    """

    frame: Column
    track: Column
    label: Column
    score: Column
    box: Column
    labels: list[str]
    identity: Column | None = None
    attributes: Column | None = None


class OwnEvent(msgspec.Struct, frozen=True, array_like=True):
    """Holds what only an application's own event has. *number* is its position in its result, and
    *boxes* are those of its visible tracks, in pixels or in fractions of the frame."""

    number: int
    tracks: tuple[int, ...]
    fields: dict[str, FieldValue]
    boxes: tuple[Box, ...]


class Attribution(msgspec.Struct, frozen=True, array_like=True):
    """Holds the *attributes* that *output* has reported at *time_us* for the *tracks* of what it
    counted at *counted_us*. *direction* is ``in`` unless that is a crossing. One without
    attributes was not counted, because the output's condition was unknown."""

    time_us: int
    counted_us: int
    output: str
    tracks: tuple[int, ...]
    label: str
    direction: str
    attributes: dict[str, str]

    def concerns(self, start_us: int, end_us: int) -> bool:
        """Returns whether an event of its tracks between these times may be what was counted. A
        dropped frame's counts are in a later result."""
        return start_us <= self.time_us and end_us >= self.counted_us - _ROUNDING_US


class Mention(NamedTuple):
    """Holds a track id that a counter reported as new, as crossing its line, or as the first of an
    application's *own* event. That has the id 0 if it has no track.

    The crossings of releases before 0.5 have no *direction* and no *label*, and those up to 0.10
    have None as their *origin*, which is otherwise empty for none.
    """

    frame: int
    output: str
    track: int
    crossed: bool
    direction: str = ""
    label: str = ""
    origin: str | None = None
    speed: float | None = None
    attributes: Mapping[str, str] = MappingProxyType({})
    own: OwnEvent | None = None


class ZoneVisits(NamedTuple):
    """Holds the tracks that a ``zone_count`` or ``dwell`` output lists, one per row.

    *outputs* are those in which these ids mean the same tracks. *zones* has the output's own name,
    unless it measures the whole frame. *stay* has the seconds so far, or -1 if they are unknown.
    """

    frame: Column
    track: Column
    outputs: tuple[str, ...]
    zones: tuple[str, ...]
    stay: Column


class ResultColumns(NamedTuple):
    """Holds results that have outputs, in the order of their capture times.

    *objects* is the most detections in any output of a frame, and *counted* the sum of its
    counters' totals. *lines* has ``in`` and ``out`` of each line as ``[frames, 2]``. *totals* has
    the total of each line, ``zone_count`` and output of events, by its output and kind and then by
    frame; it is -1 where the frame lacks that counter.
    """

    utc_us: Column
    incarnation: Column
    sequence: Column
    width: Column
    height: Column
    objects: Column
    counted: Column
    tracks: Mapping[str, Sightings]
    lines: Mapping[str, Column]
    mentions: list[Mention]
    totals: Mapping[tuple[str, CounterKind], Column] = MappingProxyType({})
    unreliable_frames: Sequence[int] = ()
    zones: Sequence[ZoneReport] = ()
    attributions: Sequence[Attribution] = ()
    visits: Sequence[ZoneVisits] = ()


class FrameMark(msgspec.Struct, frozen=True, array_like=True):
    """Holds the fields of a result that reveal a restart."""

    utc_us: int
    incarnation: int
    sequence: int
    counted: int

    def is_continued_by(self, after: FrameMark) -> bool:
        """Returns whether the same tracker produced both results."""
        if self.incarnation != after.incarnation:
            return False
        is_reset = after.sequence <= self.sequence or after.counted < self.counted
        return after.utc_us <= self.utc_us or not is_reset


class StoredEvent(msgspec.Struct, frozen=True, array_like=True):
    """Describes a track or, with *crossing*, an instant: a line crossing or an *own* event.

    *outputs* are those that reported it. *best_us* is the frame with its highest *score*, and *box*
    its place there, in fractions of the frame. *votes* counts its frames by class. *before* and
    *after* count the summary's frames on either side, and are -1 beyond a restart. *zones* are
    those that the track entered, sorted by name. *identity* is the last one that the track had.
    *origin* and *speed* are as in :class:`Mention`. *stays* has the seconds of its longest stay in
    each zone.
    """

    crossing: bool
    track: int
    outputs: tuple[str, ...]
    start_us: int
    end_us: int
    best_us: int
    score: float = 0.0
    box: Box | None = None
    votes: dict[str, int] = {}
    direction: str = ""
    before: int = _BEYOND_RESTART
    after: int = _BEYOND_RESTART
    zones: tuple[str, ...] = ()
    identity: str = ""
    origin: str | None = None
    speed: float | None = None
    stays: dict[str, float] = {}
    attributes: dict[str, str] = {}
    own: OwnEvent | None = None

    @property
    def kind(self) -> EventKind:
        return "event" if self.own else "crossing" if self.crossing else "track"

    @property
    def label(self) -> str:
        """Returns its most frequent class; empty if the application outputs only counters."""
        return max(sorted(self.votes), key=self.votes.__getitem__, default="")

    def is_continued_by(self, later: StoredEvent) -> bool:
        """Returns whether *later*, of the next summary of the same tracker, is the same track."""
        return (
            self.track == later.track
            and _BEYOND_RESTART not in (self.after, later.before)
            and not set(self.outputs).isdisjoint(later.outputs)
            and (
                later.start_us - self.end_us <= HIDDEN_US
                or self.after + later.before <= HIDDEN_FRAMES
            )
        )


class EventSummary(msgspec.Struct, frozen=True):
    """Holds the events of *frames* results, from *first* to *last*.

    *peaks* has time and count of the frame with the most objects in each :data:`PEAK_US`.
    *levels* has, by zone, the times at which the number of objects in it has changed, and that
    number. Only a cache has it. *late* has the attributes of what was counted before *first*.
    """

    frames: int = 0
    first: FrameMark | None = None
    last: FrameMark | None = None
    restarted: bool = False
    events: list[StoredEvent] = []
    peaks: list[tuple[int, int]] = []
    levels: dict[str, list[tuple[int, int]]] = {}
    late: list[Attribution] = []

    def is_continued_by(self, after: EventSummary) -> bool:
        """Returns whether tracks can last from this summary into the next."""
        return bool(self.last and after.first and self.last.is_continued_by(after.first))

    def open_tracks(self) -> list[StoredEvent]:
        """Returns the tracks that may be part of one in an adjacent summary."""
        if self.first is None or self.last is None:
            return []
        first_us = self.first.utc_us
        last_us = self.last.utc_us
        return [
            event
            for event in self.events
            if _may_be_hidden(event.before, event.start_us - first_us)
            or _may_be_hidden(event.after, last_us - event.end_us)
        ]


def summarise(results: ResultColumns) -> EventSummary:
    """Returns the events of *results*."""
    frame_count = len(results.utc_us)
    if not frame_count:
        return EventSummary()

    runs = _tracker_runs(results)
    events = _track_events(results, runs) + _counter_events(results, runs)
    for visits in results.visits:
        events = _with_visits(results, runs, events, visits)

    occupied = np.flatnonzero(results.objects)
    peaks = zip(results.utc_us[occupied].tolist(), results.objects[occupied].tolist(), strict=True)
    return EventSummary(
        frames=frame_count,
        first=_frame_mark(results, 0),
        last=_frame_mark(results, -1),
        restarted=bool(runs[0] != runs[-1]),
        events=with_attributions(events, results.attributions),
        peaks=highest(peaks, PEAK_US),
        late=[one for one in results.attributions if one.counted_us < results.utc_us[0]],
    )


def with_attributions(
    events: list[StoredEvent], attributions: Sequence[Attribution]
) -> list[StoredEvent]:
    """Returns *events* with the attributes that were reported for them."""
    if not attributions:
        return events
    by_subject: dict[tuple[str, tuple[int, ...]], list[Attribution]] = {}
    for attribution in attributions:
        by_subject.setdefault((attribution.output, attribution.tracks), []).append(attribution)

    completed = []
    for event in events:
        tracks = event.own.tracks if event.own else (event.track,)
        end_us = event.end_us if event.crossing else event.end_us + HIDDEN_US
        attributes = event.attributes
        for output in event.outputs if tracks else ():
            for attribution in by_subject.get((output, tracks), ()):
                is_late = attribution.counted_us < attribution.time_us
                if attribution.concerns(event.start_us, end_us) and (is_late or not event.crossing):
                    attributes = attribution.attributes | attributes
        is_same = attributes is event.attributes
        completed.append(event if is_same else replace(event, attributes=attributes))
    return completed


def _frame_mark(results: ResultColumns, frame: int) -> FrameMark:
    return FrameMark(
        utc_us=int(results.utc_us[frame]),
        incarnation=int(results.incarnation[frame]),
        sequence=int(results.sequence[frame]),
        counted=int(results.counted[frame]),
    )


def _track_events(results: ResultColumns, runs: Column) -> list[StoredEvent]:
    """Returns one event per track, however many outputs show it."""
    events: list[StoredEvent] = []
    earlier_outputs: list[tuple[Sightings, Column]] = []  # each with the event index of its rows
    # The fullest output first: the others may be filtered views of the same tracks.
    for output in sorted(results.tracks, key=lambda name: (-len(results.tracks[name].frame), name)):
        sightings = results.tracks[output]
        event_of_row = np.zeros(len(sightings.frame), np.int64)
        for rows in _split_tracks(results, runs, sightings):
            index = _existing_event(earlier_outputs, sightings, rows[0])
            if index is None:
                index = len(events)
                events.append(_track_event(results, runs, output, sightings, rows))
            else:
                events[index] = replace(events[index], outputs=(*events[index].outputs, output))
            if identity := _last_identity(sightings, rows):
                events[index] = replace(events[index], identity=identity)
            if attributes := _last_attributes(sightings, rows):
                attributes = attributes | events[index].attributes
                events[index] = replace(events[index], attributes=attributes)
            event_of_row[rows] = index
        earlier_outputs.append((sightings, event_of_row))
    return events


def _last_identity(sightings: Sightings, rows: Column) -> str:
    if sightings.identity is None:
        return ""
    return str(next(filter(None, sightings.identity[rows[::-1]]), ""))


def _last_attributes(sightings: Sightings, rows: Column) -> dict[str, str]:
    last = None if sightings.attributes is None else sightings.attributes[rows[-1]]
    if isinstance(last, str):
        with suppress(msgspec.DecodeError):
            last = msgspec.json.decode(last)
    return valid_attributes(last)


def _counter_events(results: ResultColumns, runs: Column) -> list[StoredEvent]:
    """Returns the events that counters reported, each once."""
    events = {}
    for mention in results.mentions:
        event = _counter_event(results, runs, mention)
        if event is not None:
            events[_duplicate_key(event)] = event
    return list(events.values())


def _with_visits(
    results: ResultColumns, runs: Column, events: list[StoredEvent], visits: ZoneVisits
) -> list[StoredEvent]:
    """Merges each of *visits* with the *events* of its track, or adds it if there are none."""
    by_track: dict[int, list[StoredEvent]] = {}
    for event in events:
        by_track.setdefault(event.track, []).append(event)

    for rows in _split_tracks(results, runs, visits):
        track = int(visits.track[rows[0]])
        first, last = visits.frame[rows[[0, -1]]].tolist()
        visit = _event_between(results, runs, track, visits.outputs, first, last)
        longest = float(visits.stay[rows].max())
        stays = dict.fromkeys(visits.zones, longest) if longest >= 0 else {}
        visit = replace(visit, zones=visits.zones, stays=stays)

        unrelated_events = []
        for event in by_track.get(track, ()):
            early, late = (event, visit) if event.start_us <= visit.start_us else (visit, event)
            if _is_same_track(results, runs, early, late):
                visit = _merge_events(early, late)
                last_to_end = early if early.end_us > late.end_us else late
                visit = replace(visit, after=last_to_end.after)
            else:
                unrelated_events.append(event)
        by_track[track] = [*unrelated_events, visit]
    return [event for track_events in by_track.values() for event in track_events]


def _is_same_track(
    results: ResultColumns, runs: Column, early: StoredEvent, late: StoredEvent
) -> bool:
    """Returns whether two events of *results* with the same id are parts of one track."""
    if early.crossing or late.crossing or set(early.outputs).isdisjoint(late.outputs):
        return False
    end, start = np.searchsorted(results.utc_us, (early.end_us, late.start_us))
    is_near = late.start_us - early.end_us <= HIDDEN_US or start - end <= HIDDEN_FRAMES + 1
    return bool(is_near and runs[end] == runs[start])


def joined(early: EventSummary, late: EventSummary) -> EventSummary:
    """Returns the summary of two consecutive periods, which may share one frame."""
    if early.last is None:
        return late
    if late.first is None:
        return early

    same_tracker = early.is_continued_by(late)
    shared_frames = int(early.last == late.first)
    open_tracks = early.open_tracks() if same_tracker else []
    in_shared_frame = set()
    for event in early.events:
        if event.start_us == late.first.utc_us:
            in_shared_frame.add(_duplicate_key(event))

    events = []
    merged_ids = set()
    for event in late.events:
        first_part = next((track for track in open_tracks if track.is_continued_by(event)), None)
        if first_part is not None:
            open_tracks.remove(first_part)
            merged_ids.add(id(first_part))
            events.append(_merge_events(first_part, event))
        elif _duplicate_key(event) not in in_shared_frame:
            before = _BEYOND_RESTART
            if same_tracker and not early.restarted and event.before != _BEYOND_RESTART:
                before = event.before + early.frames - shared_frames
            events.append(replace(event, before=before))

    unmerged = [event for event in early.events if id(event) not in merged_ids]
    for event in with_attributions(unmerged, late.late if same_tracker else ()):
        after = _BEYOND_RESTART
        if same_tracker and not late.restarted and event.after != _BEYOND_RESTART:
            after = event.after + late.frames - shared_frames
        events.append(replace(event, after=after))

    first_us = early.first.utc_us if early.first else 0
    return EventSummary(
        frames=early.frames + late.frames - shared_frames,
        first=early.first,
        last=late.last,
        restarted=early.restarted or late.restarted or not same_tracker,
        events=events,
        peaks=highest([*early.peaks, *late.peaks], PEAK_US),
        late=early.late + [one for one in late.late if one.counted_us < first_us],
    )


def highest(peaks: Iterable[tuple[int, int]], step_us: int) -> list[tuple[int, int]]:
    """Returns the highest of *peaks*, pairs of time and count, in each step of time."""
    peak_of_step: dict[int, tuple[int, int]] = {}
    for utc_us, count in peaks:
        step = utc_us // step_us
        _, highest_count = peak_of_step.get(step, (0, 0))
        if count > highest_count:
            peak_of_step[step] = utc_us, count
    return sorted(peak_of_step.values())


def _may_be_hidden(frames: int, apart_us: int) -> bool:
    return frames != _BEYOND_RESTART and (frames <= HIDDEN_FRAMES or apart_us <= HIDDEN_US)


def _duplicate_key(event: StoredEvent) -> tuple[Any, ...]:
    """Returns a key for duplicates. A track is one event in all outputs; each line has its own."""
    outputs = event.outputs if event.crossing else ()
    return outputs, event.track, event.start_us, event.direction, event.own and event.own.number


def _tracker_runs(results: ResultColumns) -> Column:
    """Numbers the lifetimes of the tracker, by frame.

    A camera that is not recorded begins at incarnation 1 after every restart, and a reload keeps
    the incarnation. Then the sequence or the counters start again.
    """
    runs = np.zeros(len(results.utc_us), np.int64)
    run_count = 0
    for incarnation in np.unique(results.incarnation):
        rows = np.flatnonzero(results.incarnation == incarnation)
        is_reset = (np.diff(results.sequence[rows]) <= 0) | (np.diff(results.counted[rows]) < 0)
        restarts = np.cumsum(is_reset & (np.diff(results.utc_us[rows]) > 0))
        runs[rows] = run_count + np.r_[0, restarts]
        run_count = int(runs[rows[-1]]) + 1
    return runs


def _split_tracks(
    results: ResultColumns, runs: Column, sightings: Sightings | ZoneVisits
) -> list[Column]:
    """Returns the rows of each track in *sightings*, in the order of their frames."""
    if not len(sightings.frame):
        return []
    order = np.lexsort((sightings.frame, sightings.track, runs[sightings.frame]))
    frames = sightings.frame[order]
    is_after_long_gap = (np.diff(results.utc_us[frames]) > HIDDEN_US) & (
        np.diff(frames) > HIDDEN_FRAMES + 1
    )
    is_other_track = (np.diff(sightings.track[order]) != 0) | (np.diff(runs[frames]) != 0)
    return np.split(order, np.flatnonzero(is_after_long_gap | is_other_track) + 1)


def row_of(sightings: Sightings, frame: int, track: int) -> int | None:
    """Returns the row of *track* in *frame*; None if it is not there."""
    first, end = np.searchsorted(sightings.frame, (frame, frame + 1))
    return next((row for row in range(first, end) if sightings.track[row] == track), None)


def _existing_event(
    earlier_outputs: list[tuple[Sightings, Column]], sightings: Sightings, row: int
) -> int | None:
    """Returns the index of the event that already has the id, box and frame of *row*."""
    for other, event_of_row in earlier_outputs:
        other_row = row_of(other, sightings.frame[row], sightings.track[row])
        if other_row is not None and (other.box[other_row] == sightings.box[row]).all():
            return int(event_of_row[other_row])
    return None


def _relative_box(results: ResultColumns, sightings: Sightings, row: int) -> Box:
    return _in_fractions(results, sightings.frame[row], sightings.box[row])


def _in_fractions(results: ResultColumns, frame: int, box: Box | Column) -> Box:
    size = np.maximum([results.width[frame], results.height[frame]] * 2, 1)
    x1, y1, x2, y2 = np.nan_to_num(box / size).clip(0, 1).round(4).tolist()
    return x1, y1, x2, y2


def box_around(boxes: Sequence[Box]) -> Box | None:
    if not boxes:
        return None
    x1, y1, x2, y2 = zip(*boxes, strict=True)
    return min(x1), min(y1), max(x2), max(y2)


def _event_between(
    results: ResultColumns,
    runs: Column,
    track: int,
    outputs: tuple[str, ...],
    first: int,
    last: int,
) -> StoredEvent:
    """Returns a track from frame *first* to frame *last*, without class or box."""
    return StoredEvent(
        crossing=False,
        track=track,
        outputs=outputs,
        start_us=int(results.utc_us[first]),
        end_us=int(results.utc_us[last]),
        best_us=int(results.utc_us[(first + last) // 2]),
        before=first if runs[first] == runs[0] else _BEYOND_RESTART,
        after=len(runs) - 1 - last if runs[last] == runs[-1] else _BEYOND_RESTART,
    )


def _track_event(
    results: ResultColumns, runs: Column, output: str, sightings: Sightings, rows: Column
) -> StoredEvent:
    first = int(sightings.frame[rows[0]])
    last = int(sightings.frame[rows[-1]])
    best = rows[sightings.score[rows].argmax()]
    votes = np.bincount(sightings.label[rows]).tolist()
    return replace(
        _event_between(results, runs, int(sightings.track[best]), (output,), first, last),
        best_us=int(results.utc_us[sightings.frame[best]]),
        score=round(float(sightings.score[best]), 3),
        box=_relative_box(results, sightings, best),
        votes={sightings.labels[code]: count for code, count in enumerate(votes) if count},
    )


def _counter_event(results: ResultColumns, runs: Column, mention: Mention) -> StoredEvent | None:
    """Returns a crossing or an own event; or a new track, unless an output has its boxes."""
    frame = mention.frame
    event = _event_between(results, runs, mention.track, (mention.output,), frame, frame)

    if mention.crossed:
        direction = mention.direction or _direction(results.lines[mention.output], frame)
        votes = {mention.label: 1} if mention.label else {}
        event = replace(event, crossing=True, direction=direction, votes=votes)
        event = replace(event, origin=mention.origin, speed=mention.speed)
        event = replace(event, attributes=dict(mention.attributes))
        event = replace(event, before=_BEYOND_RESTART, after=_BEYOND_RESTART)  # never continued
    if mention.own is not None:
        boxes = tuple(_in_fractions(results, frame, box) for box in mention.own.boxes)
        return replace(event, box=box_around(boxes), own=replace(mention.own, boxes=boxes))

    for _, sightings in sorted(results.tracks.items()):
        row = row_of(sightings, frame, mention.track)
        if row is None:
            continue
        if not mention.crossed:
            return None
        label = sightings.labels[sightings.label[row]]
        if mention.label not in ("", label) and not _ever_has_class(sightings, mention):
            continue  # another tracker's object
        return replace(
            event,
            score=round(float(sightings.score[row]), 3),
            box=_relative_box(results, sightings, row),
            votes={mention.label or label: 1},
        )
    return event


def _ever_has_class(sightings: Sightings, mention: Mention) -> bool:
    """A crossing has its track's usual class, which need not be that of its frame."""
    codes = np.unique(sightings.label[sightings.track == mention.track])
    return any(sightings.labels[code] == mention.label for code in codes)


def _direction(counts: Column, frame: int) -> str:
    """Infers ``in`` or ``out`` from a line's totals; empty if both grew in that frame."""
    change = counts[frame] - counts[frame - 1] if frame else counts[frame]
    if (change < 0).any():  # the counter has restarted
        change = counts[frame]
    entered, went_out = change > 0
    if entered == went_out:
        return ""
    return "in" if entered else "out"


def _merge_events(early: StoredEvent, late: StoredEvent) -> StoredEvent:
    best = late if late.score > early.score or early.box is None else early
    outputs = late.outputs if late.box and not early.box else ()  # the first one names the event
    return replace(
        best,
        outputs=tuple(dict.fromkeys(outputs + early.outputs + late.outputs)),
        zones=tuple(sorted({*early.zones, *late.zones})),
        start_us=min(early.start_us, late.start_us),
        end_us=max(early.end_us, late.end_us),
        votes=dict(Counter(early.votes) + Counter(late.votes)),
        before=early.before,
        after=late.after,
        identity=late.identity or early.identity,
        stays=longest_stays(early.stays, late.stays),
        attributes=late.attributes | early.attributes,
    )


def longest_stays(first: Mapping[str, float], second: Mapping[str, float]) -> dict[str, float]:
    """Returns the longer stay in each zone, of two parts of one track."""
    return {
        zone: max(first.get(zone, 0), second.get(zone, 0)) for zone in sorted({*first, *second})
    }


def attribute_texts(event: StoredEvent) -> list[str]:
    """Returns the attributes of *event* as a filter has them, such as ``colour=red``."""
    return [f"{name}={value}" for name, value in event.attributes.items()]
