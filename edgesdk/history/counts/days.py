"""Caches the counts of a camera's day in ``counts.cache``, beside the folders of its hours.

A year then takes one file per day instead of one per hour. The cache names the state of the hours
that it was made from, and is ignored once that changes. It can be deleted at any time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.history.counts.copies import CounterId, SourcedLog, by_counter, read_copies
from edgesdk.history.counts.day_states import (
    READ_IN_CHILD,
    DayState,
    current_cache,
    modification_times,
)
from edgesdk.history.counts.histograms import added
from edgesdk.history.counts.logs import (
    HOUR_US,
    SECOND_US,
    SLOT_US,
    SLOTS_PER_DAY,
    CounterLog,
    SlotCounts,
    counter_key,
    in_slots,
    joined_spans,
    output_of,
    within,
)
from edgesdk.history.counts.repeats import combined
from edgesdk.history.events.cache import ResultFiles, result_files
from edgesdk.history.events.cache_parts import framed
from edgesdk.history.events.result_columns import ask_reader
from edgesdk.history.store.hour_files import COUNTS_FILE, COUNTS_TAG, is_cache_file
from edgesdk.history.store.hour_folders import day_start_ns, hours_of
from edgesdk.history.store.marks import read_mark
from edgesdk.support.files import write_atomically
from edgesdk.support.time_units import DAY, HOUR, MICROSECOND

_TAG = COUNTS_TAG + b"3\n"
_MAX_DAYS_IN_PROCESS = 400
_DAYS_PER_CHILD = 8000

HourReader = Callable[[ResultFiles], tuple[Mapping[str, SlotCounts], str]]
"""Returns the counts of an application's hour by output, and why it cannot be read."""
LogReader = Callable[[ResultFiles], Mapping[str, CounterLog]]
"""Returns the logs of an application's hour by output."""
DayCounters = dict[str, dict[str, SlotCounts]]
"""The counts of a day, by application and output."""

_HourCounts = tuple[int, str, str, SlotCounts]  # with the hour's start, the application and key


class DayCounts(DayState, frozen=True):
    """Holds a day's *counters*, which have each object once, in a folder of the node *source*.

    *errors* name unreadable files. *origins* has what each node has counted, and None if that is
    all of it.
    """

    counters: DayCounters
    errors: list[str]
    source: str = ""
    origins: dict[str, DayCounters | None] = msgspec.field(default_factory=dict)

    def counters_of(self, origin: str) -> DayCounters:
        counters = self.origins.get(origin, {})
        return self.counters if counters is None else counters


_DECODER = msgspec.json.Decoder(DayCounts)


def count_day(folder: str, read_hour: HourReader, read_logs: LogReader) -> DayCounts:
    """Adds up the hours in a day's *folder*, with the copies of other nodes' counts.

    Raises HistoryError, and what the two readers raise.
    """
    # The state is taken first, so that a change during the reading makes the result outdated.
    day = DayCounts(modification_times(folder), {}, {}, [], source_of(Path(folder).parent))
    hours: list[_HourCounts] = []
    shared_hours: dict[int, list[SourcedLog]] = {}
    for hour_ns, hour_folder in sorted(hours_of(day_start_ns(folder), folder)):
        hour_us = hour_ns // MICROSECOND
        copies = read_copies(hour_folder)
        for files in result_files(hour_folder):
            if files.lines:
                day.sizes[os.path.relpath(files.path(".jsonl"), folder)] = files.lines
            counters, error = read_hour(files)
            if error:
                day.errors.append(error)
            if not copies:
                hours += [(hour_us, files.app, key, counts) for key, counts in counters.items()]
        if copies:
            shared_hours[hour_us] = [*own_logs(hour_folder, day.source, read_logs), *copies]

    by_origin = {day.source: list(hours)} if hours else {}
    for counter, logs in by_counter(shared_hours.values()).items():
        hours += _by_hour(counter, combined(logs), shared_hours)
        for origin, log in logs.items():
            by_origin.setdefault(origin, []).extend(_by_hour(counter, log, shared_hours))

    day.counters.update(_day_counters(hours))
    for origin, origin_hours in by_origin.items():
        day.origins[origin] = _day_counters(origin_hours) if len(by_origin) > 1 else None
    return day


def own_logs(hour_folder: str, source: str, read_logs: LogReader) -> list[SourcedLog]:
    """Returns the logs of the results in an hour's folder, which the node *source* has written."""
    logs = []
    for files in result_files(hour_folder):
        for key, log in read_logs(files).items():
            logs.append(SourcedLog(source, files.app, output_of(key), log))
    return logs


def source_of(camera_folder: Path) -> str:
    """Returns the id of the node that owns a folder; empty if its mark cannot be read."""
    with suppress(HistoryError, OSError):
        if mark := read_mark(camera_folder):
            return mark.owner
    return ""


def _by_hour(counter: CounterId, log: CounterLog, hours_us: Iterable[int]) -> list[_HourCounts]:
    app, output, _ = counter
    counts = []
    for hour_us in hours_us:
        part = within(log, (hour_us, hour_us + HOUR_US))
        if part.analysed or part.counted:
            counts.append((hour_us, app, output, in_slots(part)))
    return counts


def _day_counters(hours: Iterable[_HourCounts]) -> DayCounters:
    counters: DayCounters = {}
    offset_s = 0
    for hour_us, app, hour_key, counts in sorted(hours, key=lambda hour: hour[:3]):
        add_hour(counters.setdefault(app, {}), hour_us, hour_key, counts)
        offset_s = time.localtime(hour_us // SECOND_US).tm_gmtoff

    midnight = -offset_s * SECOND_US // SLOT_US % SLOTS_PER_DAY
    half_of_slot = np.where(np.arange(SLOTS_PER_DAY) < midnight, 0, midnight)
    for outputs in counters.values():
        for key, counts in outputs.items():
            if counts.values and (values := added((hour, None) for hour in counts.values)):
                halves = added([(values, half_of_slot)])
                outputs[key] = replace(counts, values=[values], halves=halves, midnight=midnight)
    return counters


def add_hour(
    counters: dict[str, SlotCounts], hour_us: int, hour_key: str, counts: SlotCounts
) -> None:
    """Adds the *counts* of the next hour to an application's *counters* of that day."""
    key = counter_key(counters, hour_key, counts.kind)
    hour_of_day = hour_us * MICROSECOND % DAY // HOUR
    counters[key] = _with_hour(counters.get(key), counts, hour_of_day)


def _with_hour(day: SlotCounts | None, hour: SlotCounts, hour_of_day: int) -> SlotCounts:
    day = day or SlotCounts(hour.kind, {}, [], [])
    for label, slots in hour.counts.items():
        day_slots = day.counts.setdefault(label, [0] * (len(slots) * (DAY // HOUR)))
        day_slots[hour_of_day * len(slots) : (hour_of_day + 1) * len(slots)] = slots
    analysed = joined_spans(day.analysed, hour.analysed)
    unreliable = day.unreliable + hour.unreliable
    return SlotCounts(hour.kind, day.counts, analysed, unreliable, day.values + hour.values)


def read_days(folders: Sequence[str]) -> dict[str, DayCounts | None]:
    """Returns the cache in each day's folder; None if it is missing, damaged or outdated.

    Raises HistoryError.
    """
    if len(folders) <= _MAX_DAYS_IN_PROCESS:
        return {folder: _decoded(current_cache(folder, COUNTS_FILE, _TAG)) for folder in folders}

    # A year of 16 cameras takes 170,000 system calls. In a node, each would then wait for the GIL.
    days: dict[str, DayCounts | None] = {}
    for start in range(0, len(folders), _DAYS_PER_CHILD):
        batch = folders[start : start + _DAYS_PER_CHILD]
        caches = ask_reader(READ_IN_CHILD, (batch, COUNTS_FILE, _TAG), list[msgspec.Raw])
        days.update(zip(batch, map(_decoded, caches), strict=True))
    return days


def _decoded(data: bytes | msgspec.Raw) -> DayCounts | None:
    with suppress(msgspec.DecodeError, UnicodeError):
        return _DECODER.decode(data)
    return None


def is_day_cached(folder: str) -> bool:
    """Returns whether a day's *folder* has a cache of this version, which may be outdated."""
    with suppress(OSError), open(f"{folder}/{COUNTS_FILE}", "rb", buffering=0) as stream:
        return stream.read(len(_TAG)) == _TAG
    return False


def save_day(folder: str, day: DayCounts) -> bool:
    """Writes the cache of a day's *folder*, unless it is outdated. Returns whether it did."""
    file = Path(folder, COUNTS_FILE)
    is_foreign = os.path.lexists(file) and not is_cache_file(file, COUNTS_TAG)
    if is_foreign or not day.hours or not day.is_current(folder):
        return False
    try:
        write_atomically(file, _TAG + framed(msgspec.json.encode(day)))
    except OSError:  # on a full or read-only disk, the day is read again when it is needed
        return False
    return True
