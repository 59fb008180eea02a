"""Caches the counts of a camera's day in ``counts.cache``, beside the folders of its hours.

A year then takes one file per day instead of one per hour. The cache names the state of the hours
that it was made from, and is ignored once that changes. It can be deleted at any time.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from edgesdk.history.counts.logs import SlotCounts, counter_key, joined_spans
from edgesdk.history.events.cache import ResultFiles, result_files
from edgesdk.history.events.result_columns import ask_reader
from edgesdk.history.store.hour_files import COUNTS_FILE, COUNTS_TAG, is_counts_file
from edgesdk.history.store.hour_folders import hours_of
from edgesdk.support.files import write_atomically
from edgesdk.support.time_units import DAY, HOUR

_TAG = COUNTS_TAG + b"1\n"
_MAX_BYTES = 64 << 20
_MAX_DAYS_IN_PROCESS = 400
_DAYS_PER_CHILD = 8000

HourReader = Callable[[ResultFiles], tuple[Mapping[str, SlotCounts], str]]
"""Returns the counts of an application's hour by output, and why it cannot be read."""


class DayCounts(msgspec.Struct, frozen=True):
    """Holds a day's counts by application and output.

    *hours* has the modification time of each hour's folder. *sizes* has the bytes of each file of
    JSON lines, which grow without changing that time. *errors* name unreadable files.
    """

    hours: dict[str, int]
    sizes: dict[str, int]
    counters: dict[str, dict[str, SlotCounts]]
    errors: list[str]

    def is_current(self, folder: str) -> bool:
        """Returns whether the day's *folder* still has the results that were counted."""
        try:
            sizes = {name: os.stat(f"{folder}/{name}").st_size for name in self.sizes}
            return sizes == self.sizes and _modification_times(folder) == self.hours
        except OSError:
            return False


_DECODER = msgspec.json.Decoder(DayCounts)


def count_day(folder: str, read_hour: HourReader) -> DayCounts:
    """Adds up the hours in a day's *folder*. Raises what *read_hour* raises."""
    # The state is taken first, so that a change during the reading makes the result outdated.
    day = DayCounts(_modification_times(folder), {}, {}, [])
    for offset_ns, hour_folder in sorted(hours_of(0, folder)):
        for files in result_files(hour_folder):
            if files.lines:
                day.sizes[os.path.relpath(files.path(".jsonl"), folder)] = files.lines
            counters, error = read_hour(files)
            if error:
                day.errors.append(error)
            app_counters = day.counters.setdefault(files.app, {})
            for hour_key, counts in counters.items():
                key = counter_key(app_counters, hour_key, counts.kind)
                app_counters[key] = _with_hour(app_counters.get(key), counts, offset_ns // HOUR)
    return day


def _with_hour(day: SlotCounts | None, hour: SlotCounts, hour_of_day: int) -> SlotCounts:
    day = day or SlotCounts(hour.kind, {}, [], [])
    for label, slots in hour.counts.items():
        day_slots = day.counts.setdefault(label, [0] * (len(slots) * (DAY // HOUR)))
        day_slots[hour_of_day * len(slots) : (hour_of_day + 1) * len(slots)] = slots
    analysed = joined_spans(day.analysed, hour.analysed)
    return SlotCounts(hour.kind, day.counts, analysed, day.unreliable + hour.unreliable)


def _modification_times(folder: str) -> dict[str, int]:
    times = {}
    with suppress(OSError), ExitStack() as stack:  # the day has just expired
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)  # saves resolving 24 paths
        stack.callback(os.close, descriptor)
        for name in os.listdir(descriptor):
            if name.isdigit():
                times[name] = os.stat(name, dir_fd=descriptor).st_mtime_ns
    return times


def read_days(folders: Sequence[str]) -> dict[str, DayCounts | None]:
    """Returns the cache in each day's folder; None if it is missing, damaged or outdated.

    Raises HistoryError.
    """
    if len(folders) <= _MAX_DAYS_IN_PROCESS:
        return {folder: _read_day(folder) for folder in folders}

    # A year of 16 cameras takes 170,000 system calls. In a node, each would then wait for the GIL.
    days: dict[str, DayCounts | None] = {}
    for start in range(0, len(folders), _DAYS_PER_CHILD):
        batch = folders[start : start + _DAYS_PER_CHILD]
        days |= ask_reader(f"{__name__}:_read_in_child", batch, dict[str, DayCounts | None])
    return days


def _read_in_child(request: bytes) -> bytes:
    folders = msgspec.json.decode(request, type=list[str])
    return msgspec.json.encode({folder: _read_day(folder) for folder in folders})


def _read_day(folder: str) -> DayCounts | None:
    with suppress(OSError, msgspec.DecodeError), open(f"{folder}/{COUNTS_FILE}", "rb") as stream:
        if stream.read(len(_TAG)) == _TAG and os.fstat(stream.fileno()).st_size <= _MAX_BYTES:
            day = _DECODER.decode(stream.read())
            return day if day.is_current(folder) else None
    return None


def save_day(folder: str, day: DayCounts) -> bool:
    """Writes the cache of a day's *folder*, unless it is outdated. Returns whether it did."""
    file = Path(folder, COUNTS_FILE)
    is_foreign = os.path.lexists(file) and not is_counts_file(file)
    if is_foreign or not day.hours or not day.is_current(folder):
        return False
    try:
        write_atomically(file, _TAG + msgspec.json.encode(day))
    except OSError:  # on a full or read-only disk, the day is read again when it is needed
        return False
    return True
