"""Reduces an application's results on one camera to tracks and line crossings. Pure.

A summary covers consecutive results, such as those of one hour. Summaries of adjacent periods are
joined by the same rules that apply within one. Times are UTC microseconds, as in packed results.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

PEAK_US = 5_000_000
"""The resolution of a summary's object counts."""

# The tracker keeps a hidden track for 30 s by default, and for at least three frames. An id that
# returns after both belongs to a new tracker, as after a reload.
HIDDEN_US, HIDDEN_FRAMES = 35_000_000, 3
_NEVER = -1

Box = tuple[float, float, float, float]
Column = NDArray[Any]


class Sightings(NamedTuple):
    """Holds the tracked objects of one output, one per row.

    *frame* indexes :class:`ResultColumns`, *label* indexes *labels*, and *box* is ``[n, 4]`` in
    pixels.
    """

    frame: Column
    track: Column
    label: Column
    score: Column
    box: Column
    labels: list[str]


class Mention(NamedTuple):
    """Holds a track id that a counter reported as new, or as crossing its line."""

    frame: int
    output: str
    track: int
    crossed: bool


class ResultColumns(NamedTuple):
    """Holds results that have outputs, in the order of their capture times.

    *objects* is the most detections in any output of a frame, and *counted* the sum of its
    counters' totals. *lines* has ``in`` and ``out`` of each line as ``[frames, 2]``.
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
    """Describes a track or, with *crossing*, a line crossing.

    *outputs* are those that reported it. *best_us* is the frame with its highest *score*, and *box*
    its place there, in fractions of the frame. *votes* counts its frames by class. *before* and
    *after* count the summary's frames on either side, and are -1 beyond a restart.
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
    before: int = _NEVER
    after: int = _NEVER

    @property
    def label(self) -> str:
        """Returns its most frequent class; empty if the application outputs only counters."""
        return max(sorted(self.votes), key=self.votes.__getitem__, default="")

    def is_continued_by(self, later: StoredEvent) -> bool:
        """Returns whether *later*, of the next summary of the same tracker, is the same track."""
        return (
            self.track == later.track
            and _NEVER not in (self.after, later.before)
            and not set(self.outputs).isdisjoint(later.outputs)
            and (
                later.start_us - self.end_us <= HIDDEN_US
                or self.after + later.before <= HIDDEN_FRAMES
            )
        )


class EventSummary(msgspec.Struct, frozen=True):
    """Holds the events of *frames* results, from *first* to *last*.

    *peaks* has time and count of the frame with the most objects in each :data:`PEAK_US`.
    """

    frames: int = 0
    first: FrameMark | None = None
    last: FrameMark | None = None
    restarted: bool = False
    events: list[StoredEvent] = []
    peaks: list[tuple[int, int]] = []

    def is_continued_by(self, after: EventSummary) -> bool:
        """Returns whether tracks can last from this summary into the next."""
        return bool(self.last and after.first and self.last.is_continued_by(after.first))

    def open_tracks(self) -> list[StoredEvent]:
        """Returns the tracks that may be part of one in an adjacent summary."""
        if self.first is None or self.last is None:
            return []
        first_us, last_us = self.first.utc_us, self.last.utc_us
        return [
            one
            for one in self.events
            if _is_near(one.before, one.start_us - first_us)
            or _is_near(one.after, last_us - one.end_us)
        ]


def summarise(results: ResultColumns) -> EventSummary:
    """Returns the events of *results*."""
    count = len(results.utc_us)
    if not count:
        return EventSummary()
    runs = _runs(results)
    events: list[StoredEvent] = []
    seen: list[tuple[Sightings, Column]] = []
    # The fullest output first: the others may be filtered views of the same tracks.
    for name, found in sorted(results.tracks.items(), key=lambda one: (-len(one[1].frame), one[0])):
        owners = np.zeros(len(found.frame), np.int64)
        for rows in _split_tracks(results, runs, found):
            known = _same_sighting(seen, found, rows[0])
            if known is None:
                owners[rows] = len(events)
                events.append(_track(results, runs, name, found, rows))
            else:
                owners[rows] = known
                events[known] = replace(events[known], outputs=(*events[known].outputs, name))
        seen.append((found, owners))
    mentioned = (_mentioned(results, mention) for mention in results.mentions)
    events += {_identity(one): one for one in mentioned if one is not None}.values()
    columns = results.utc_us, results.incarnation, results.sequence, results.counted
    first, last = (FrameMark(*(int(column[at]) for column in columns)) for at in (0, -1))
    busy = np.flatnonzero(results.objects)
    peaks = zip(results.utc_us[busy].tolist(), results.objects[busy].tolist(), strict=True)
    return EventSummary(
        count, first, last, bool(runs[0] != runs[-1]), events, highest(peaks, PEAK_US)
    )


def joined(early: EventSummary, late: EventSummary) -> EventSummary:
    """Returns the summary of two consecutive periods, which may share one frame."""
    if early.last is None or late.first is None:
        return late if early.last is None else early
    same = early.is_continued_by(late)
    shared = int(early.last == late.first)
    events, waiting = [], [one for one in early.open_tracks() if same]
    known = {_identity(one) for one in early.events if one.start_us == late.first.utc_us}
    continued = set()
    for one in late.events:
        begun = next((other for other in waiting if other.is_continued_by(one)), None)
        if begun is not None:
            waiting.remove(begun)
            continued.add(id(begun))
            events.append(_merged(begun, one))
        elif _identity(one) not in known:
            reaches = same and not early.restarted and one.before != _NEVER
            before = one.before + early.frames - shared if reaches else _NEVER
            events.append(replace(one, before=before))
    for one in early.events:
        if id(one) not in continued:
            reaches = same and not late.restarted and one.after != _NEVER
            after = one.after + late.frames - shared if reaches else _NEVER
            events.append(replace(one, after=after))
    return EventSummary(
        early.frames + late.frames - shared,
        early.first,
        late.last,
        early.restarted or late.restarted or not same,
        events,
        highest([*early.peaks, *late.peaks], PEAK_US),
    )


def highest(peaks: Any, step_us: int) -> list[tuple[int, int]]:
    """Returns the highest of *peaks*, pairs of time and count, in each step of time."""
    found: dict[int, tuple[int, int]] = {}
    for utc_us, count in peaks:
        if count > found.get(utc_us // step_us, (0, 0))[1]:
            found[utc_us // step_us] = utc_us, count
    return sorted(found.values())


def _is_near(frames: int, apart_us: int) -> bool:
    return frames != _NEVER and (frames <= HIDDEN_FRAMES or apart_us <= HIDDEN_US)


def _identity(event: StoredEvent) -> tuple[Any, ...]:
    return event.crossing and event.outputs, event.track, event.start_us


def _runs(results: ResultColumns) -> Column:
    """Numbers the lifetimes of the tracker, by frame.

    A camera that is not recorded begins at incarnation 1 after every restart, and a reload keeps
    the incarnation. Then the sequence or the counters start again.
    """
    runs, used = np.zeros(len(results.utc_us), np.int64), 0
    for incarnation in np.unique(results.incarnation):
        rows = np.flatnonzero(results.incarnation == incarnation)
        is_reset = (np.diff(results.sequence[rows]) <= 0) | (np.diff(results.counted[rows]) < 0)
        restarts = np.cumsum(is_reset & (np.diff(results.utc_us[rows]) > 0))
        runs[rows] = used + np.r_[0, restarts]
        used = int(runs[rows[-1]]) + 1
    return runs


def _split_tracks(results: ResultColumns, runs: Column, found: Sightings) -> list[Column]:
    """Returns the rows of each track in *found*, in the order of their frames."""
    if not len(found.frame):
        return []
    order = np.lexsort((found.frame, found.track, runs[found.frame]))
    frames = found.frame[order]
    hidden = (np.diff(results.utc_us[frames]) > HIDDEN_US) & (np.diff(frames) > HIDDEN_FRAMES + 1)
    another = (np.diff(found.track[order]) != 0) | (np.diff(runs[frames]) != 0)
    return np.split(order, np.flatnonzero(hidden | another) + 1)


def _row_of(found: Sightings, frame: int, track: int) -> int | None:
    first, end = np.searchsorted(found.frame, (frame, frame + 1))
    return next((row for row in range(first, end) if found.track[row] == track), None)


def _same_sighting(seen: list[tuple[Sightings, Column]], found: Sightings, row: int) -> int | None:
    """Returns the number of the event that already has this id, box and frame."""
    for other, owners in seen:
        there = _row_of(other, found.frame[row], found.track[row])
        if there is not None and (other.box[there] == found.box[row]).all():
            return int(owners[there])
    return None


def _box(results: ResultColumns, found: Sightings, row: int) -> Box:
    frame = found.frame[row]
    size = np.maximum([results.width[frame], results.height[frame]] * 2, 1)
    x1, y1, x2, y2 = np.nan_to_num(found.box[row] / size).clip(0, 1).round(4).tolist()
    return x1, y1, x2, y2


def _track(
    results: ResultColumns, runs: Column, output: str, found: Sightings, rows: Column
) -> StoredEvent:
    first, last = int(found.frame[rows[0]]), int(found.frame[rows[-1]])
    best = rows[found.score[rows].argmax()]
    votes = np.bincount(found.label[rows]).tolist()
    return StoredEvent(
        crossing=False,
        track=int(found.track[best]),
        outputs=(output,),
        start_us=int(results.utc_us[first]),
        end_us=int(results.utc_us[last]),
        best_us=int(results.utc_us[found.frame[best]]),
        score=round(float(found.score[best]), 3),
        box=_box(results, found, best),
        votes={found.labels[code]: count for code, count in enumerate(votes) if count},
        before=first if runs[first] == runs[0] else _NEVER,
        after=len(runs) - 1 - last if runs[last] == runs[-1] else _NEVER,
    )


def _mentioned(results: ResultColumns, mention: Mention) -> StoredEvent | None:
    """Returns a crossing; or a new track, unless an output with its boxes lists it anyway."""
    at = int(results.utc_us[mention.frame])
    event = StoredEvent(mention.crossed, mention.track, (mention.output,), at, at, at)
    if mention.crossed:
        event = replace(event, direction=_direction(results.lines[mention.output], mention.frame))
    for _, found in sorted(results.tracks.items()):
        row = _row_of(found, mention.frame, mention.track)
        if row is not None:
            if not mention.crossed:
                return None
            score, votes = round(float(found.score[row]), 3), {found.labels[found.label[row]]: 1}
            return replace(event, score=score, box=_box(results, found, row), votes=votes)
    return event


def _direction(counts: Column, frame: int) -> str:
    """Returns ``in`` or ``out``; empty if tracks crossed both ways in that frame."""
    change = counts[frame] - counts[frame - 1] if frame else counts[frame]
    came_in, went_out = (counts[frame] if (change < 0).any() else change) > 0
    return "" if came_in == went_out else "in" if came_in else "out"


def _merged(early: StoredEvent, late: StoredEvent) -> StoredEvent:
    return replace(
        late if late.score > early.score else early,
        outputs=tuple(dict.fromkeys(early.outputs + late.outputs)),
        start_us=min(early.start_us, late.start_us),
        end_us=max(early.end_us, late.end_us),
        votes=dict(Counter(early.votes) + Counter(late.votes)),
        before=early.before,
        after=late.after,
    )
