"""Exports and imports all that one node knows of a shared camera's counts.

Times are UTC microseconds.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from edgesdk.capture.recording.files import hour_folder
from edgesdk.history.counts.copies import (
    MAX_FORGOTTEN,
    CounterId,
    SourcedLog,
    copies_without,
    edit_copies,
    merged_copies,
    note_forgotten,
    read_copies,
    read_sharing,
)
from edgesdk.history.counts.days import DayCounters, DayCounts, own_logs
from edgesdk.history.counts.histograms import summed_cells
from edgesdk.history.counts.logs import HOUR_US, MAX_NAME_LENGTH, CounterLog, TimeSpan, within
from edgesdk.history.events.cache import result_files
from edgesdk.history.events.index import EventIndex
from edgesdk.history.store.hour_files import clean_up_hour
from edgesdk.history.store.hour_folders import days_of, hours_of
from edgesdk.history.store.marks import read_mark
from edgesdk.support.time_units import MICROSECOND

_MINUTE_US = 60_000_000

Time = Annotated[int, Meta(ge=0, lt=1 << 52)]
Silences = Callable[[TimeSpan], Mapping[CounterId, Sequence[TimeSpan]]]


class CameraCopy(msgspec.Struct, frozen=True):
    """Holds the logs of some *hours* of a *camera*, by their start, and its *forgotten* spans."""

    camera: str
    forgotten: Annotated[list[tuple[Time, Time]], Meta(max_length=MAX_FORGOTTEN)] = []
    hours: list[tuple[Time, list[SourcedLog]]] = []


class CameraCounts:
    """Reads and writes the *folder* of *camera*, whose own results *index* reads.

    *silences* returns when the camera's client was silent in a period. Methods raise HistoryError
    and OSError.
    """

    def __init__(
        self, camera: str, folder: Path, index: EventIndex, silences: Silences = lambda span: {}
    ) -> None:
        self._camera = camera
        self._folder = folder
        self._index = index
        self._silences = silences
        mark = read_mark(folder)
        self._source = "" if mark is None else mark.owner

        self.oldest_us = 0
        """Retention deletes the hours that end before this."""
        if mark is not None:
            retention_ns = max(mark.results_ns, mark.keep_ns or 0)
            self.oldest_us = (time.time_ns() - retention_ns) // MICROSECOND

    def forgotten(self) -> list[TimeSpan]:
        sharing = read_sharing(self._folder)
        return [] if sharing is None else sharing.forgotten

    def export(self, hours_us: Iterable[int]) -> CameraCopy:
        """Returns the own counts and the copies of the hours that begin at *hours_us*."""
        forgotten = self.forgotten()
        folders = {hour_us: self._hour_folder(hour_us) for hour_us in sorted(hours_us)}
        hours = []
        for hour_us, folder in folders.items():
            for files in result_files(str(folder)):  # hours without a cache are read together
                self._index.header(files, ([str(other)] for other in folders.values()))
            logs = [*self._own_logs(folder), *self._silent_logs(hour_us), *read_copies(folder)]
            if logs := copies_without(merged_copies(logs), forgotten):
                hours.append((hour_us, logs))
        return CameraCopy(self._camera, forgotten, hours)

    def store(self, copy: CameraCopy) -> None:
        """Adds a peer's untrusted *copy*, and deletes the copies that it has forgotten."""
        self._forget(set(copy.forgotten).difference(self.forgotten()))
        for hour_us, logs in copy.hours:
            if hour_us % HOUR_US or hour_us + HOUR_US < self.oldest_us:
                continue
            folder = self._hour_folder(hour_us)
            new_logs = merged_copies(_confined(log, hour_us) for log in logs)
            edit_copies(folder, partial(self._with_logs, self._unless_own(new_logs, folder)))

    def _with_logs(self, new: Sequence[SourcedLog], stored: list[SourcedLog]) -> list[SourcedLog]:
        return copies_without(merged_copies([*stored, *new]), self.forgotten())

    def _unless_own(self, logs: Sequence[SourcedLog], folder: Path) -> list[SourcedLog]:
        """Leaves out this node's own logs, unless it has lost some of them, as in a restore."""
        if all(log.source != self._source for log in logs):
            return list(logs)
        own = merged_copies(self._own_logs(folder))
        return [
            log for log in logs if log.source != self._source or merged_copies([*own, log]) != own
        ]

    def _forget(self, spans: Iterable[TimeSpan]) -> None:
        spans = [(start_us, end_us) for start_us, end_us in spans if start_us < end_us]
        if not spans:
            return
        for day in days_of(str(self._folder)):
            for hour_ns, folder in hours_of(*day):
                hour_us = hour_ns // MICROSECOND
                if any(start < hour_us + HOUR_US and hour_us < end for start, end in spans):
                    edit_copies(Path(folder), lambda stored: copies_without(stored, spans))
                    clean_up_hour(Path(folder))
        note_forgotten(self._folder, spans)  # last, so that an interrupted deletion is repeated

    def _hour_folder(self, hour_us: int) -> Path:
        return hour_folder(self._folder, hour_us * MICROSECOND)

    def _own_logs(self, folder: Path) -> list[SourcedLog]:
        return own_logs(str(folder), self._source, self._index.counter_logs)

    def _silent_logs(self, hour_us: int) -> list[SourcedLog]:
        period = hour_us, min(hour_us + HOUR_US, time.time_ns() // MICROSECOND)
        logs = []
        for (app, output, kind), spans in self._silences(period).items():
            log = within(CounterLog(kind, [], list(spans), []), period)
            logs.append(SourcedLog(self._source, app, output, log))
        return logs


def _confined(copy: SourcedLog, hour_us: int) -> SourcedLog:
    log = within(copy.log, (hour_us, hour_us + HOUR_US))
    counted = [(time_us, label[:MAX_NAME_LENGTH], way) for time_us, label, way in log.counted]
    return replace(copy, log=replace(log, counted=counted))


def day_checksum(day: DayCounts) -> int:
    """Returns a number that is equal on the nodes that have the same counts of a day, from the
    same origins."""
    checksums = [(origin, _checksum(day.counters_of(origin))) for origin in sorted(day.origins)]
    return zlib.crc32(msgspec.json.encode(checksums))


def _checksum(day: DayCounters) -> int:
    figures = []
    for app, counters in sorted(day.items()):
        for key, counts in sorted(counters.items()):
            minutes = [(start // _MINUTE_US, end // _MINUTE_US) for start, end in counts.analysed]
            # A copy that a node of release 0.10 has stored lacks the values.
            sizes = [int(summed_cells([(one, None)]).counts.sum()) for one in counts.values]
            figures.append((app, key, sorted(counts.counts.items()), minutes, *sizes))
    return zlib.crc32(msgspec.json.encode(figures))
