"""Lists what each line and zone has counted, and when it was analysed. Pure.

Times are UTC microseconds, as in packed results.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple, TypeVar

import msgspec
import numpy as np

from edgesdk.history.counts.histograms import (
    Histograms,
    Series,
    attribute_series,
    bin_of,
    histograms_of,
)
from edgesdk.history.events.summary import (
    Column,
    CounterKind,
    EventSummary,
    Measured,
    ResultColumns,
    StoredEvent,
    row_of,
)
from edgesdk.support.spans import spans_without
from edgesdk.support.speeds import METRES_PER_SECOND

SECOND_US = 1_000_000
SLOT_US = 900_000_000
"""The resolution of stored counts. All time zones differ from UTC by a multiple of it."""
HOUR_US = 4 * SLOT_US
SLOTS_PER_DAY = 96
LONGEST_PAUSE_US = 65_000_000
"""Between two results of a still scene. ``watch`` analyses a frame every 10 s."""
TOLERATED_GAP_S = 15
"""A restart, and the pause between two results of a still scene."""
DIRECTIONS = ("in", "out")
MAX_NAME_LENGTH = 1000
"""Of a class or a line, in a message between nodes."""
_KIND_SEPARATOR = "\0"
_EVENT_KINDS = {"line": "crossing", "events": "event"}

TimeSpan = tuple[int, int]
CountMark = Literal[
    "not analysed", "partly analysed", "unreliable", "condition unknown", "node off", "pending"
]


class ObjectValues(NamedTuple):
    """Holds what was measured of a crossing, or of a stay that has ended at *time_us*.

    *origin* is empty for a crossing without one, and None if there is no other line. *value* is a
    speed in metres per second, or a stay in seconds. A zone has an empty *origin* and no value for
    each entry whose stay is being timed (``in``), and for each stay that got no length (``out``).
    """

    time_us: int
    label: str
    direction: str
    origin: str | None
    value: Measured | None


class ObjectAttribute(NamedTuple):
    """Holds an attribute that was reported at *time_us*, of what was counted at *counted_us*.

    One without a *name* stands for an object that was left out, because its condition was unknown.
    """

    time_us: int
    label: str
    direction: str
    name: str
    value: str
    counted_us: int


_Logged = TypeVar("_Logged", tuple[int, str, str], ObjectValues, ObjectAttribute)


class CounterLog(msgspec.Struct, frozen=True, array_like=True):
    """Holds the time, class and direction of each object that one output has *counted*.

    An entry into a zone and an own event have the direction ``in``. It is empty where an old result
    leaves it open.
    """

    kind: CounterKind
    counted: list[tuple[int, str, str]]
    analysed: list[TimeSpan]
    unreliable: list[TimeSpan]
    values: list[ObjectValues] = []
    attributes: list[ObjectAttribute] = []


class SlotCounts(msgspec.Struct, frozen=True, array_like=True):
    """Holds the counts of one output in an hour or a day of UTC.

    *counts* has, by class, ``in`` and ``out`` of the first slot, then of the second, and so on.
    *values* add up to the histograms of each slot of the day. In *halves*, the rows are added up
    before and from the slot *midnight* of the site, so that a report by day has less to add.
    """

    kind: CounterKind
    counts: dict[str, list[int]]
    analysed: list[TimeSpan]
    unreliable: list[TimeSpan]
    values: list[Histograms] = []
    halves: Histograms | None = None
    midnight: int = 0


def counter_key(
    counters: Mapping[str, CounterLog | SlotCounts], key: str, kind: CounterKind
) -> str:
    """Returns the key in *counters* for the counter of *kind* that has *key* elsewhere.

    That is its output's name, unless a counter of the other kind has it: a line may replace a zone.
    """
    output = output_of(key)
    is_taken = output in counters and counters[output].kind != kind
    return f"{output}{_KIND_SEPARATOR}{kind}" if is_taken else output


def output_of(key: str) -> str:
    """Returns the output's name in a :func:`counter_key`."""
    return key.partition(_KIND_SEPARATOR)[0]


def counter_logs(results: ResultColumns, summary: EventSummary) -> dict[str, CounterLog]:
    """Returns the log of each line and zone in *results*, whose events are in *summary*."""
    logs: dict[str, CounterLog] = {}
    for (output, kind), totals in results.totals.items():
        frames = np.flatnonzero(totals >= 0)
        if not len(frames):
            continue

        is_continued = is_continued_between(results, frames)
        analysed = _spans(results.utc_us[frames], is_continued)
        is_unreliable = is_continued & np.isin(frames[1:], results.unreliable_frames)
        spans = _spans(results.utc_us[frames], is_unreliable)
        unreliable = [(start, end) for start, end in spans if start < end]
        if kind == "zone":
            counted, values = _entries(results, output), _stays(results, output)
        else:
            events = [one for one in summary.events if one.kind == _EVENT_KINDS[kind]]
            counted, values = _crossings(events, output, has_other_lines=len(results.lines) > 1)
        attributes = _attributes(results, output, totals)
        log = CounterLog(kind, counted, analysed, unreliable, values, attributes)
        logs[counter_key(logs, output, kind)] = log
    return logs


def is_continued_between(results: ResultColumns, frames: Column) -> Column:
    """Returns whether the camera was analysed without a break between each two *frames*."""
    is_same_connection = np.diff(results.incarnation[frames]) == 0
    is_same_process = np.diff(results.sequence[frames]) >= 0
    is_near = np.diff(results.utc_us[frames]) <= LONGEST_PAUSE_US
    return np.asarray(is_same_connection & is_same_process & is_near)


def spans_of(times_us: Column, max_pause_us: int = LONGEST_PAUSE_US) -> list[TimeSpan]:
    """Returns the spans in which *times_us* follow each other without a gap."""
    ordered_us = np.sort(times_us)
    return _spans(ordered_us, np.diff(ordered_us) <= max_pause_us) if len(times_us) else []


def _spans(times_us: Column, is_linked: Column) -> list[TimeSpan]:
    """Returns the runs of *times_us* in which each one *is_linked* to the next."""
    breaks = np.flatnonzero(~is_linked)
    starts = times_us[np.r_[0, breaks + 1]].tolist()
    ends = times_us[np.r_[breaks, len(times_us) - 1]].tolist()
    return list(zip(starts, ends, strict=True))


def _crossings(
    events: Iterable[StoredEvent], output: str, *, has_other_lines: bool
) -> tuple[list[tuple[int, str, str]], list[ObjectValues]]:
    crossings = []
    values = []
    for event in events:
        if event.outputs[0] == output:
            crossings.append((event.start_us, event.label, event.direction))
            origin = event.origin if has_other_lines else event.origin or None
            if origin is not None or event.speed is not None:
                values.append(ObjectValues(*crossings[-1], origin, event.speed))
    return crossings, values


def _attributes(results: ResultColumns, output: str, totals: Column) -> list[ObjectAttribute]:
    """Returns those of *output* in the frames that have its *totals*."""
    by_time: dict[int, list[ObjectAttribute]] = {}
    for one in results.attributions:
        if one.output == output:
            by_time.setdefault(one.time_us, []).extend(
                ObjectAttribute(one.time_us, one.label, one.direction, name, value, one.counted_us)
                for name, value in one.attributes.items() or [("", "")]
            )

    attributes = []
    for time_us, reported in by_time.items():
        first, end = np.searchsorted(results.utc_us, (time_us, time_us + 1))
        if copies := np.count_nonzero(totals[first:end] >= 0):  # a crash may leave a result twice
            attributes += reported[: len(reported) // copies]
    return attributes


def _stays(results: ResultColumns, output: str) -> list[ObjectValues]:
    stays = {}  # by time and track, because a crash may leave a result twice
    for report in results.zones:
        if report.output != output or report.exits is None:
            continue
        time_us = int(results.utc_us[report.frame])
        for track, label in report.entries or ():
            stays[time_us, track, "in"] = ObjectValues(time_us, label, "in", "", None)
        for stay in report.exits:
            origin = "" if stay.seconds is None else None
            values = ObjectValues(time_us, stay.label, "out", origin, stay.seconds)
            stays[time_us, stay.track_id, "out"] = values
    return list(stays.values())


def _entries(results: ResultColumns, output: str) -> list[tuple[int, str, str]]:
    totals = results.totals[output, "zone"]
    frames = np.flatnonzero(totals >= 0)
    growth = np.zeros(len(totals), np.int64)
    growth[frames[1:]] = np.maximum(np.diff(totals[frames]), 0) * is_continued_between(
        results, frames
    )

    labels = {}  # by time and track, because a crash may leave a result twice
    for report in results.zones:
        if report.output != output:
            continue
        time_us = int(results.utc_us[report.frame])
        for track, label in report.entries or ():
            labels[time_us, track] = label
        if report.entries is None and growth[report.frame]:
            # Releases up to 0.4 have only the total. The newest tracks inside give the classes.
            tracks = sorted(report.tracks or range(-report.now, 0), reverse=True)
            for track in tracks[: growth[report.frame]]:
                labels[time_us, track] = _label_of(results, report.frame, track)
    return [(time_us, label, "in") for (time_us, _), label in labels.items()]


def _label_of(results: ResultColumns, frame: int, track: int) -> str:
    for sightings in results.tracks.values():
        row = row_of(sightings, frame, track)
        if row is not None:
            return str(sightings.labels[sightings.label[row]])
    return ""


def joined_logs(
    early: Mapping[str, CounterLog], late: Mapping[str, CounterLog]
) -> dict[str, CounterLog]:
    """Returns the logs of two consecutive periods, which may share one frame."""
    logs = dict(early)
    for late_key, second in late.items():
        key = counter_key(logs, late_key, second.kind)
        first = logs.get(key) or CounterLog(second.kind, [], [], [])
        counted = with_new_frames(first.counted, second.counted)
        values = with_new_frames(first.values, second.values)
        analysed = joined_spans(first.analysed, second.analysed)
        unreliable = joined_spans(first.unreliable, second.unreliable, max_pause_us=0)
        attributes = with_new_frames(first.attributes, second.attributes)
        logs[key] = CounterLog(second.kind, counted, analysed, unreliable, values, attributes)
    return logs


def with_new_frames(known: list[_Logged], others: list[_Logged]) -> list[_Logged]:
    """Returns *known* with those *others* that are of another frame of the same node.

    A node counts all objects of a frame at once, so the frame's time identifies them.
    """
    known_times = {item[0] for item in known}
    return known + [item for item in others if item[0] not in known_times]


def joined_spans(
    early: Sequence[TimeSpan], late: Sequence[TimeSpan], max_pause_us: int = LONGEST_PAUSE_US
) -> list[TimeSpan]:
    """Returns the spans of two consecutive periods, with the two at their border as one."""
    if not early or not late or late[0][0] - early[-1][1] > max_pause_us:
        return [*early, *late]
    return [*early[:-1], (early[-1][0], max(early[-1][1], late[0][1])), *late[1:]]


def in_slots(log: CounterLog) -> SlotCounts:
    """Returns the counts of the *log* of one hour."""
    counts: dict[str, list[int]] = {}
    unreliable = list(log.unreliable)
    for time_us, label, direction in log.counted:
        if direction not in DIRECTIONS:
            unreliable.append((time_us, time_us + 1))
            continue
        slots = counts.setdefault(label, [0] * (HOUR_US // SLOT_US * len(DIRECTIONS)))
        slot = time_us % HOUR_US // SLOT_US
        slots[slot * len(DIRECTIONS) + DIRECTIONS.index(direction)] += 1
    values = [histograms_of(_binned(log))] if log.values or log.attributes else []
    return SlotCounts(log.kind, counts, log.analysed, sorted(unreliable), values)


def _binned(log: CounterLog) -> Iterator[tuple[Series, int, int]]:
    unit = METRES_PER_SECOND["km/h"] if log.kind == "line" else 1
    for time_us, label, direction, origin, value in log.values:
        slot = time_us // SLOT_US % SLOTS_PER_DAY
        if origin is not None and direction in DIRECTIONS:
            yield (
                (label[:MAX_NAME_LENGTH], origin[:MAX_NAME_LENGTH]),
                slot,
                DIRECTIONS.index(direction),
            )
        if value is not None:
            yield (label[:MAX_NAME_LENGTH], None), slot, bin_of(value / unit)

    for time_us, label, direction, name, text, counted_us in log.attributes:
        # A day's histograms have no row for the day before.
        slot = max(counted_us // SLOT_US - time_us // SLOT_US // SLOTS_PER_DAY * SLOTS_PER_DAY, 0)
        if direction in DIRECTIONS and slot < SLOTS_PER_DAY:
            series = attribute_series(label[:MAX_NAME_LENGTH], name, text)
            yield series, slot, DIRECTIONS.index(direction)


def without(log: CounterLog, excluded: Iterable[TimeSpan]) -> CounterLog:
    """Returns *log* as if nothing had been analysed in the *excluded* spans."""
    for start_us, end_us in excluded:
        log = CounterLog(
            log.kind,
            [item for item in log.counted if not start_us <= item[0] <= end_us],
            spans_without(log.analysed, [(start_us, end_us)]),
            spans_without(log.unreliable, [(start_us, end_us)]),
            [item for item in log.values if not start_us <= item.time_us <= end_us],
            [item for item in log.attributes if not start_us <= item.time_us <= end_us],
        )
    return log


def within(log: CounterLog, period: TimeSpan) -> CounterLog:
    """Returns the part of *log* from the start of *period* up to its end."""
    start_us, end_us = period

    def inside(spans: Iterable[TimeSpan]) -> list[TimeSpan]:
        parts = ((max(first, start_us), min(last, end_us - 1)) for first, last in spans)
        return [(first, last) for first, last in parts if first <= last]

    counted = [item for item in log.counted if start_us <= item[0] < end_us]
    values = [item for item in log.values if start_us <= item.time_us < end_us]
    attributes = [item for item in log.attributes if start_us <= item.time_us < end_us]
    spans = inside(log.analysed), inside(log.unreliable)
    return CounterLog(log.kind, counted, *spans, values, attributes)
