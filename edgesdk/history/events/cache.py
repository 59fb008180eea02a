"""Caches the events of each application and hour in ``APPLICATION.events``, beside its results.

A cache names the result files that it was made from, and is ignored once they change. It can be
deleted at any time. Its first two lines, a tag and a header, suffice to skip an hour in a search.
"""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec
from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.history.counts.histograms import Histograms
from edgesdk.history.counts.logs import CounterLog, SlotCounts, counter_logs, in_slots, joined_logs
from edgesdk.history.events.heat import heat_of, joined_heat
from edgesdk.history.events.levels import joined_levels, zone_levels
from edgesdk.history.events.result_columns import ask_reader, columns_of, decode_lines
from edgesdk.history.events.summary import EventSummary, ResultColumns, highest, joined, summarise
from edgesdk.history.store.hour_files import EVENTS_SUFFIX, EVENTS_TAG
from edgesdk.history.store.hour_folders import results_of, until_changed
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder

OUTLINE_PEAK_US = 300_000_000
"""The resolution of the object counts in a header."""

_TAG = EVENTS_TAG + b"3\n"
_CHUNK_BYTES = 2 << 20  # a chunk holds the GIL for milliseconds only
_PART_BYTES = 64 << 20  # the limit for each of a cache's header, summary and logs
_MAX_ERROR_LENGTH = 500
_UNREADABLE = OSError, ValueError, msgspec.DecodeError


class ResultFiles(NamedTuple):
    """Names the results of *app* in the hour's *folder*.

    *packed* has name, size and modification time of each Parquet file. *lines* is the size of the
    JSON lines, which may still grow.
    """

    folder: str
    app: str
    packed: tuple[tuple[str, int, int], ...] = ()
    lines: int = 0

    def path(self, suffix: str) -> str:
        return f"{self.folder}/{self.app}{suffix}"


class CacheHeader(msgspec.Struct, frozen=True):
    """Describes the cached events of an application's hour.

    *read* counts the bytes of JSON lines that are included. The last of those lines begins at
    *last_line* and has the CRC-32 *check*. *outline* has only the tracks that may continue in
    another hour, and coarse peaks. *error* is why the results could not be read. *counts* has
    those of each line and zone. If it *has_heat*, that is the file's next line; the caches of
    releases up to 0.10 lack it.
    """

    packed: tuple[tuple[str, int, int], ...] = ()
    read: int = 0
    last_line: int = 0
    check: int = 0
    labels: frozenset[str] = frozenset()
    zones: frozenset[str] = frozenset()
    crossings: int = 0
    tracks: int = 0
    outline: EventSummary = EventSummary()
    error: str = ""
    counts: dict[str, SlotCounts] = {}
    top_speed: float = 0.0
    has_heat: bool = False


class CachedEvents(NamedTuple):
    """Holds a whole cache file."""

    header: CacheHeader = CacheHeader()
    summary: EventSummary = EventSummary()
    logs: Mapping[str, CounterLog] = {}
    heat: Histograms | None = None


_HEADER = msgspec.json.Decoder(CacheHeader)
_HEAT: msgspec.json.Decoder[Histograms | None] = msgspec.json.Decoder(Histograms | None)
_SUMMARY = msgspec.json.Decoder(EventSummary)
_LOGS = msgspec.json.Decoder(dict[str, CounterLog])


_remembered_results = until_changed(results_of)


def result_files(folder: str, *, is_overview: bool = False) -> list[ResultFiles]:
    """Returns the results in an hour's *folder*, by application; none if it has expired.

    An overview trusts the folder's time of modification, which some file systems do not keep.
    """
    by_app: dict[str, ResultFiles] = {}
    for app, file in (_remembered_results if is_overview else results_of)(folder):
        files = by_app.get(app) or ResultFiles(folder, app)
        try:
            status = os.stat(file)
        except OSError:
            if (app, file) not in results_of(folder):  # packed meanwhile, into a file not listed
                return result_files(folder)
            continue
        if file.endswith(".parquet"):
            entry = os.path.basename(file), status.st_size, status.st_mtime_ns
            by_app[app] = files._replace(packed=(*files.packed, entry))
        elif status.st_size:
            by_app[app] = files._replace(lines=status.st_size)
    return list(by_app.values())


def read_header(files: ResultFiles) -> CacheHeader | None:
    """Returns the header of the cache of *files*; None if it is missing or damaged."""
    with suppress(*_UNREADABLE), open(files.path(EVENTS_SUFFIX), "rb") as stream:
        return _header_in(stream)
    return None


def read_cache(files: ResultFiles, *, only_heat: bool = False) -> CachedEvents | None:
    """Returns the cache of *files*; None if it is missing, damaged or outdated. With *only_heat*,
    it has no summary and no logs."""
    with suppress(*_UNREADABLE), open(files.path(EVENTS_SUFFIX), "rb") as stream:
        header = _header_in(stream)
        if header is not None and applies_to(header, files):
            heat = _HEAT.decode(stream.readline(_PART_BYTES)) if header.has_heat else None
            if only_heat:
                return CachedEvents(header, heat=heat)
            summary = _SUMMARY.decode(stream.readline(_PART_BYTES))
            return CachedEvents(header, summary, _LOGS.decode(stream.read(_PART_BYTES)), heat)
    return None


def completed(files: ResultFiles) -> CachedEvents:
    """Returns the :func:`updated` cache of *files*, which is made anew if it lacks its heat."""
    cached = read_cache(files)
    return updated(files, cached if cached and cached.header.has_heat else None)


def _header_in(stream: BinaryIO) -> CacheHeader | None:
    if stream.read(len(_TAG)) != _TAG:
        return None
    return _HEADER.decode(stream.readline(_PART_BYTES))


def applies_to(header: CacheHeader, files: ResultFiles) -> bool:
    """Returns whether *files* are those of *header*, apart from lines that were appended.

    *header* may cover more lines than *files* had when they were listed.
    """
    if header.packed != files.packed:
        return False
    if not header.read:
        return True
    with suppress(OSError), open(files.path(".jsonl"), "rb") as stream:
        stream.seek(header.last_line)
        return zlib.crc32(stream.read(header.read - header.last_line)) == header.check
    return False


def updated(files: ResultFiles, cached: CachedEvents | None) -> CachedEvents:
    """Returns the events of *files*, and reads only what *cached* lacks.

    Without *cached*, packed results load DuckDB. Raises UsageError if it is missing, and OSError.
    """
    cached = cached or _of_packed(files)
    if cached.header.read < files.lines:
        cached = _with_new_lines(cached, files)
    return _with_updated_header(cached)


def summarise_apart(files: Sequence[ResultFiles], seconds: float) -> list[CachedEvents]:
    """Returns the events of as many of *files* as a subprocess can read in about *seconds*; at
    least of the first. DuckDB's memory then does not affect the node. Raises HistoryError."""
    return ask_reader(f"{__name__}:_summarise_in_child", (list(files), seconds), list[CachedEvents])


def _summarise_in_child(request: bytes) -> bytes:
    batch, seconds = msgspec.json.decode(request, type=tuple[list[ResultFiles], float])
    summaries: list[CachedEvents] = []
    deadline_s = time.monotonic() + seconds

    for files in batch:
        if summaries and time.monotonic() > deadline_s:
            break
        try:
            summaries.append(_completed_even_if_packed(files))
        except FileNotFoundError:  # deleted meanwhile
            summaries.append(CachedEvents())
        except OSError as error:
            raise HistoryError(str(error)) from None
    return msgspec.json.encode(summaries)


def _completed_even_if_packed(files: ResultFiles) -> CachedEvents:
    """A node packs its old hours when it starts, which is also when their pages are first read."""
    try:
        return completed(files)
    except FileNotFoundError:
        for current in result_files(files.folder):
            if current.app == files.app:
                return completed(current)
        raise


def _with_new_lines(cached: CachedEvents, files: ResultFiles) -> CachedEvents:
    header, summary, logs, heat = cached
    with open(files.path(".jsonl"), "rb") as stream:
        while header.read < files.lines:
            # The previous result is read again: a crossing's direction is its difference.
            stream.seek(header.last_line)
            previous_line = stream.read(header.read - header.last_line)
            new_lines = [line for line in stream.readlines(_CHUNK_BYTES) if line.endswith(b"\n")]
            if not new_lines:
                break

            lines = [previous_line, *new_lines]
            chunk = _summarised(header, columns_of(decode_lines(lines)))
            levels = joined_levels(summary.levels, chunk.summary.levels)
            summary = replace(joined(summary, chunk.summary), levels=levels)
            logs = joined_logs(logs, chunk.logs)
            heat = joined_heat([heat, chunk.heat])

            end = header.last_line + sum(map(len, lines))
            check = zlib.crc32(lines[-1])
            header = replace(header, read=end, last_line=end - len(lines[-1]), check=check)
    return CachedEvents(header, summary, logs, heat)


def _with_updated_header(cached: CachedEvents) -> CachedEvents:
    header, summary, logs, heat = cached
    crossings = sum(event.crossing for event in summary.events)
    peaks = highest(summary.peaks, OUTLINE_PEAK_US)
    header = replace(
        header,
        labels=frozenset(event.label for event in summary.events),
        zones=frozenset(zone for event in summary.events for zone in event.zones),
        crossings=crossings,
        tracks=len(summary.events) - crossings,
        outline=replace(summary, events=summary.open_tracks(), peaks=peaks, levels={}),
        counts={output: in_slots(log) for output, log in logs.items()},
        top_speed=max((event.speed or 0.0 for event in summary.events), default=0.0),
    )
    return CachedEvents(header, summary, logs, heat)


def _summarised(header: CacheHeader, columns: ResultColumns) -> CachedEvents:
    summary = replace(summarise(columns), levels=zone_levels(columns))
    return CachedEvents(header, summary, counter_logs(columns, summary), heat_of(columns))


def save_cache(files: ResultFiles, cached: CachedEvents) -> None:
    """Writes the cache of *files*, unless results were deleted meanwhile. Raises OSError."""
    file = Path(files.path(EVENTS_SUFFIX))
    with locked_folder(file.parent):
        files_by_app = {current.app: current for current in result_files(files.folder)}
        current_files = files_by_app.get(files.app)
        if current_files is None or not applies_to(cached.header, current_files):
            return
        if file.is_symlink():
            return
        with suppress(FileNotFoundError), file.open("rb") as stream:
            if not EVENTS_TAG.startswith(stream.read(len(EVENTS_TAG))):
                return  # a file of the user
        heat = [cached.heat] if cached.header.has_heat else []
        parts = [cached.header, *heat, cached.summary, cached.logs]
        write_atomically(file, _TAG + b"\n".join(map(msgspec.json.encode, parts)))


def _of_packed(files: ResultFiles) -> CachedEvents:
    header = CacheHeader(files.packed, has_heat=True)
    if not files.packed:
        return CachedEvents(header)

    from edgesdk.history.events.packed_results import PackedResults  # only subprocesses need it

    try:
        packed = [PackedResults(Path(files.folder, name)) for name, *_ in files.packed]
        if len(packed) == 1:
            return _summarised(header, packed[0].columns())
        results = (result for packed_file in packed for result in packed_file.results())
        return _summarised(header, columns_of(results))
    except HistoryError as error:
        first_line, _, _ = str(error).partition("\n")
        return CachedEvents(replace(header, error=first_line[:_MAX_ERROR_LENGTH]))
