"""Computes a place's occupancy from the histories of its doors or zones. Pure.

Times are UTC microseconds. Only the daily reset follows this process's time zone.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from datetime import datetime, time, timedelta
from itertools import groupby, pairwise
from typing import Literal, NamedTuple

import msgspec

from edgesdk.history.counts.logs import SECOND_US, SLOT_US, CounterLog, TimeSpan
from edgesdk.history.counts.repeats import combined
from edgesdk.history.places.listings import CountedPart
from edgesdk.history.places.logs import CounterHistory
from edgesdk.support.spans import spans_without, united_spans

_RESTART_US = 30 * SECOND_US  # includes the 10 s between two results of a still scene
_STILL_US = 10 * SECOND_US  # without a crossing, on both sides of a restart


class Tally(msgspec.Struct, array_like=True):
    """Holds what one slot passes on to the next.

    Attributes:
        since_us: The last reset or correction, or the first result.
        missing_us: For how long any door has not been analysed since then.
        removed: The occupancy just before the last daily reset, which was at *reset_us*.
        in_zones: The zones' figure, while the place has zones. *occupancy* is that of its doors.
    """

    since_us: int
    occupancy: int = 0
    missing_us: int = 0
    unreliable_us: int = 0
    is_corrected: bool = False
    reset_us: int = 0
    removed: int = 0
    in_zones: int | None = None

    @property
    def inside(self) -> int:
        return self.occupancy if self.in_zones is None else self.in_zones


class PlaceSlot(msgspec.Struct, array_like=True):
    """Holds the figures of a quarter of an hour, and the *tally* at its end.

    *has_doors* says whether a door was analysed. It is None in the slots of release 0.9.
    """

    start_us: int
    tally: Tally
    is_analysed: bool = False
    missing_us: int = 0
    unreliable_us: int = 0
    came_in: int = 0
    went_out: int = 0
    peak: int = 0
    has_doors: bool | None = None


class OccupancyStep(NamedTuple):
    """Describes the crossings of one instant, or else sets the *occupancy*."""

    time_us: int
    cause: Literal["crossings", "zones", "end of zones", "reset", "correction"]
    occupancy: int = 0
    came_in: int = 0
    went_out: int = 0


def door_steps(parts: Sequence[CountedPart], labels: Iterable[str]) -> Iterator[OccupancyStep]:
    """Yields the doors' crossings, without a failover's repeats. No *labels* select all."""
    classes = {name.casefold() for name in labels}
    came_in: Counter[int] = Counter()
    went_out: Counter[int] = Counter()
    for door, history in _of_kind(parts, "line"):
        for time_us, label, direction in _crossings(history):
            if not classes or label.casefold() in classes:
                counts = came_in if direction == door.inward else went_out
                counts[time_us] += 1

    for time_us in came_in.keys() | went_out.keys():
        yield OccupancyStep(
            time_us, "crossings", came_in=came_in[time_us], went_out=went_out[time_us]
        )


def _of_kind(parts: Iterable[CountedPart], kind: str) -> list[CountedPart]:
    return [(listing, history) for listing, history in parts if listing.counter.kind == kind]


def _crossings(history: CounterHistory) -> list[tuple[int, str, str]]:
    logs: dict[str, CounterLog] = defaultdict(lambda: CounterLog("line", [], [], []))
    for source, spans in history.analysed.items():
        logs[source].analysed.extend(spans)
    for time_us, source, label, value in history.changes:
        logs[source].counted.append((time_us, label, "in" if value > 0 else "out"))
    return combined(logs).counted if logs else []


def zone_steps(parts: Sequence[CountedPart], start_us: int) -> Iterator[OccupancyStep]:
    """Yields the steps from *start_us* on, for the times at which the place has had zones."""
    zones = _of_kind(parts, "zone")
    for since_us, until_us in united_spans((zone.since_us, zone.until_us) for zone, _ in zones):
        for step in _zone_sums(zones, max(start_us, since_us)):
            if step.time_us < until_us:
                yield step
        if until_us >= start_us:
            yield OccupancyStep(until_us, "end of zones")


def _zone_sums(zones: Sequence[CountedPart], start_us: int) -> Iterator[OccupancyStep]:
    """Yields the sum of the areas' maxima at *start_us*, and whenever a zone changes after it."""
    changes = []
    for index, (_, history) in enumerate(zones):
        for source in history.analysed:
            for time_us, level in _levels(history, source):
                changes.append((max(time_us, start_us), index, source, level))
    changes.sort(key=lambda change: change[0])

    yield OccupancyStep(start_us, "zones")
    areas: dict[str | int, dict[tuple[int, str], int]] = defaultdict(dict)
    for time_us, simultaneous in groupby(changes, key=lambda change: change[0]):
        for _, index, source, level in simultaneous:
            zone, _ = zones[index]
            areas[zone.area][index, source] = level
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
    parts: Sequence[CountedPart],
    tally: Tally,
    period: TimeSpan,
) -> list[PlaceSlot]:
    """Applies the *steps* in *period*, which begins with a slot, to a copy of *tally*."""
    steps_by_slot = defaultdict(list)
    for step in sorted(steps, key=lambda step: step.time_us):
        if tally.since_us <= step.time_us < period[1]:
            steps_by_slot[step.time_us - step.time_us % SLOT_US].append(step)
    analysed = _analysed(parts)
    with_doors = _analysed(_of_kind(parts, "line"))
    gaps, lasting_gaps = _gaps(parts)
    unreliable = united_spans(span for _, history in parts for span in history.unreliable)

    slots = []
    for start_us in range(*period, SLOT_US):
        end_us = min(start_us + SLOT_US, period[1])
        tally = copy(tally)
        slot = PlaceSlot(
            start_us,
            tally,
            is_analysed=_length(analysed, start_us, end_us) > 0,
            has_doors=_length(with_doors, start_us, end_us) > 0,
            missing_us=_length(gaps, start_us, end_us),
            unreliable_us=_length(unreliable, start_us, end_us),
        )
        for step in steps_by_slot[start_us]:
            _apply(step, slot)

        slot.peak = max(slot.peak, tally.inside)
        tally.missing_us += _length(lasting_gaps, max(start_us, tally.since_us), end_us)
        tally.unreliable_us += _length(unreliable, max(start_us, tally.since_us), end_us)
        slots.append(slot)
    return slots


def _apply(step: OccupancyStep, slot: PlaceSlot) -> None:
    tally = slot.tally
    if step.time_us > slot.start_us:  # what a reset at the hour removes is not that hour's peak
        slot.peak = max(slot.peak, tally.inside)

    if step.cause == "crossings":
        slot.came_in += step.came_in
        slot.went_out += step.went_out
        tally.occupancy = max(0, tally.occupancy + step.came_in - step.went_out)
        return

    if step.cause in ("zones", "end of zones"):
        tally.in_zones = step.occupancy if step.cause == "zones" else None
        return

    if step.cause == "reset":
        tally.reset_us = step.time_us
        tally.removed = tally.occupancy
    tally.since_us = step.time_us
    tally.missing_us = 0
    tally.unreliable_us = 0
    tally.is_corrected = step.cause == "correction"
    tally.occupancy = step.occupancy


def _analysed(parts: Iterable[CountedPart]) -> list[TimeSpan]:
    return united_spans(span for _, history in parts for span in history.spans())


def _gaps(parts: Sequence[CountedPart]) -> tuple[list[TimeSpan], list[TimeSpan]]:
    """Returns when a listed door or zone was not analysed, with and without quiet restarts."""
    doors = defaultdict(list)
    for listing, history in parts:
        doors[listing.door].append((listing, history))

    gaps = []
    lasting_gaps = []
    for door in doors.values():
        listed = [(listing.added_us, listing.until_us) for listing, _ in door]
        door_gaps = spans_without(listed, _analysed(door))
        gaps += door_gaps
        lasting_gaps += spans_without(door_gaps, _quiet_restarts(door))
    return united_spans(gaps), united_spans(lasting_gaps)


def _quiet_restarts(door: Sequence[CountedPart]) -> Iterator[TimeSpan]:
    """Yields the short gaps around which nobody crossed, unless the door is off more than on."""
    times_us = sorted(change[0] for _, history in door for change in history.changes)
    for (first_us, start_us), (end_us, _) in pairwise(_analysed(door)):
        is_short = end_us - start_us <= min(_RESTART_US, start_us - first_us)
        crossed_before = bisect_right(times_us, start_us - _STILL_US)
        if is_short and crossed_before == bisect_right(times_us, end_us + _STILL_US):
            yield start_us, end_us


def _length(spans: Iterable[TimeSpan], start_us: int, end_us: int) -> int:
    return sum(max(0, min(last, end_us) - max(first, start_us)) for first, last in spans)
