"""Computes a place's occupancy from the histories of its doors or zones. Pure.

Times are UTC microseconds. Only the daily reset follows this process's time zone.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from datetime import datetime, time, timedelta
from itertools import groupby
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec

from edgesdk.history.counts.logs import (
    SECOND_US,
    SLOT_US,
    CounterLog,
    TimeSpan,
    spans_without,
    united_spans,
)
from edgesdk.history.counts.repeats import combined
from edgesdk.history.places.logs import CounterHistory

if TYPE_CHECKING:
    from edgesdk.config import PlaceConfig


class Tally(msgspec.Struct, array_like=True):
    """Holds what one slot passes on to the next.

    Attributes:
        since_us: The last reset or correction, or the first result.
        missing_us: For how long any door has not been analysed since then.
        removed: The occupancy just before the last daily reset, which was at *reset_us*.
    """

    since_us: int
    occupancy: int = 0
    missing_us: int = 0
    unreliable_us: int = 0
    is_corrected: bool = False
    reset_us: int = 0
    removed: int = 0


class PlaceSlot(msgspec.Struct, array_like=True):
    """Holds the figures of a quarter of an hour, and the *tally* at its end."""

    start_us: int
    tally: Tally
    is_analysed: bool = False
    missing_us: int = 0
    unreliable_us: int = 0
    came_in: int = 0
    went_out: int = 0
    peak: int = 0


class OccupancyStep(NamedTuple):
    """Describes the crossings of one instant, or else sets the *occupancy*."""

    time_us: int
    cause: Literal["crossings", "zones", "reset", "correction"]
    occupancy: int = 0
    came_in: int = 0
    went_out: int = 0


def door_steps(place: PlaceConfig, histories: Sequence[CounterHistory]) -> Iterator[OccupancyStep]:
    """Yields the crossings of all doors, without those that a failover has repeated."""
    classes = {name.casefold() for name in place.classes}
    came_in: Counter[int] = Counter()
    went_out: Counter[int] = Counter()
    for door, history in zip(place.doors, histories, strict=True):
        for time_us, label, direction in _crossings(history):
            if not classes or label.casefold() in classes:
                counts = came_in if direction == door.inward else went_out
                counts[time_us] += 1

    for time_us in came_in.keys() | went_out.keys():
        yield OccupancyStep(
            time_us, "crossings", came_in=came_in[time_us], went_out=went_out[time_us]
        )


def _crossings(history: CounterHistory) -> list[tuple[int, str, str]]:
    logs: dict[str, CounterLog] = defaultdict(lambda: CounterLog("line", [], [], []))
    for source, spans in history.analysed.items():
        logs[source].analysed.extend(spans)
    for time_us, source, label, value in history.changes:
        logs[source].counted.append((time_us, label, "in" if value > 0 else "out"))
    return combined(logs).counted if logs else []


def zone_steps(
    place: PlaceConfig, histories: Sequence[CounterHistory], start_us: int
) -> Iterator[OccupancyStep]:
    """Yields the sum of the areas' maxima at *start_us*, and whenever a zone changes after it."""
    changes = []
    for index, history in enumerate(histories):
        for source in history.analysed:
            for time_us, level in _levels(history, source):
                changes.append((max(time_us, start_us), index, source, level))
    changes.sort(key=lambda change: change[0])

    yield OccupancyStep(start_us, "zones")
    areas: dict[str | int, dict[tuple[int, str], int]] = defaultdict(dict)
    for time_us, simultaneous in groupby(changes, key=lambda change: change[0]):
        for _, index, source, level in simultaneous:
            areas[place.zones[index].area or index][index, source] = level
        yield OccupancyStep(
            time_us, "zones", sum(max(levels.values()) for levels in areas.values())
        )


def _levels(history: CounterHistory, source: str) -> Iterator[tuple[int, int]]:
    """Yields the times and levels of one source's zone, which is empty while it is not analysed."""
    levels = [(time_us, value) for time_us, origin, _, value in history.changes if origin == source]
    times_us = [time_us for time_us, _ in levels]
    for start_us, end_us in history.analysed[source]:
        first = max(0, bisect_right(times_us, start_us) - 1)
        for time_us, level in levels[first : bisect_right(times_us, end_us)]:
            yield max(time_us, start_us), level
        yield end_us + 1, 0


def reset_steps(reset: str, period: TimeSpan) -> Iterator[OccupancyStep]:
    """Yields one reset for each day of *period*, also if summer time skips or repeats its time."""
    if reset == "off":
        return

    hour, minute = map(int, reset.split(":"))
    day, last_day = (datetime.fromtimestamp(time_us // SECOND_US).date() for time_us in period)
    while day <= last_day:
        unix_s = round(datetime.combine(day, time(hour, minute)).timestamp())
        yield OccupancyStep(unix_s * SECOND_US, "reset")
        day += timedelta(days=1)


def place_slots(
    steps: Iterable[OccupancyStep],
    histories: Sequence[CounterHistory],
    tally: Tally,
    period: TimeSpan,
) -> list[PlaceSlot]:
    """Applies the *steps* in *period*, which begins with a slot, to a copy of *tally*."""
    steps_by_slot = defaultdict(list)
    for step in sorted(steps, key=lambda step: step.time_us):
        if tally.since_us <= step.time_us < period[1]:
            steps_by_slot[step.time_us - step.time_us % SLOT_US].append(step)
    analysed, gaps, unreliable = _coverage(histories, period)

    slots = []
    for start_us in range(*period, SLOT_US):
        end_us = min(start_us + SLOT_US, period[1])
        tally = copy(tally)
        slot = PlaceSlot(
            start_us,
            tally,
            is_analysed=_length(analysed, start_us, end_us) > 0,
            missing_us=_length(gaps, start_us, end_us),
            unreliable_us=_length(unreliable, start_us, end_us),
        )
        for step in steps_by_slot[start_us]:
            _apply(step, slot)

        slot.peak = max(slot.peak, tally.occupancy)
        tally.missing_us += _length(gaps, max(start_us, tally.since_us), end_us)
        tally.unreliable_us += _length(unreliable, max(start_us, tally.since_us), end_us)
        slots.append(slot)
    return slots


def _apply(step: OccupancyStep, slot: PlaceSlot) -> None:
    tally = slot.tally
    if step.time_us > slot.start_us:  # what a reset at the hour removes is not that hour's peak
        slot.peak = max(slot.peak, tally.occupancy)

    if step.cause == "crossings":
        slot.came_in += step.came_in
        slot.went_out += step.went_out
        tally.occupancy = max(0, tally.occupancy + step.came_in - step.went_out)
        return

    if step.cause == "reset":
        tally.reset_us = step.time_us
        tally.removed = tally.occupancy
    if step.cause != "zones":
        tally.since_us = step.time_us
        tally.missing_us = 0
        tally.unreliable_us = 0
        tally.is_corrected = step.cause == "correction"
    tally.occupancy = step.occupancy


def _coverage(
    histories: Sequence[CounterHistory], period: TimeSpan
) -> tuple[list[TimeSpan], list[TimeSpan], list[TimeSpan]]:
    """Returns when any counter was analysed, when any was not, and when any was unreliable."""
    analysed = []
    gaps = []
    unreliable = []
    for history in histories:
        spans = [span for source_spans in history.analysed.values() for span in source_spans]
        analysed += spans
        gaps += spans_without([period], spans)
        unreliable += history.unreliable
    return united_spans(analysed), united_spans(gaps), united_spans(unreliable)


def _length(spans: Iterable[TimeSpan], start_us: int, end_us: int) -> int:
    return sum(max(0, min(last, end_us) - max(first, start_us)) for first, last in spans)
