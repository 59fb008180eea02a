"""Caches the events of each application and hour in ``APPLICATION.events``, beside its results.

A cache names the result files that it was made from, and is ignored once they change. It can be
deleted at any time. After a tag it has three parts: a header, which suffices to skip an hour in a
search, the heat, and the compressed events.
"""

from __future__ import annotations

import os
import time
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec
from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.history.counts.histograms import Histograms
from edgesdk.history.counts.logs import CounterLog, SlotCounts, counter_logs, in_slots, joined_logs
from edgesdk.history.events.cache_parts import framed, read_part
from edgesdk.history.events.heat import heat_of, joined_heat
from edgesdk.history.events.levels import joined_levels, zone_levels
from edgesdk.history.events.result_columns import ask_reader, columns_of, decode_lines
from edgesdk.history.events.summary import (
    EventSummary,
    ResultColumns,
    attribute_texts,
    highest,
    joined,
    summarise,
)
from edgesdk.history.store.hour_files import EVENTS_SUFFIX, EVENTS_TAG, is_cache_file
from edgesdk.history.store.hour_folders import results_of, until_changed
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder

OUTLINE_PEAK_US = 300_000_000
"""The resolution of the object counts in a header."""

_TAG = EVENTS_TAG + b"4\n"
_MAX_OFFERED_ATTRIBUTES = 200  # of an hour; every number plate may be one
_CHUNK_BYTES = 2 << 20  # a chunk holds the GIL for milliseconds only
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

    @property
    def camera(self) -> str:
        _root, camera, _day, _hour = self.folder.rsplit("/", 3)
        return camera

    def path(self, suffix: str) -> str:
        return f"{self.folder}/{self.app}{suffix}"


class CacheHeader(msgspec.Struct, frozen=True):
    """Describes the cached events of an application's hour.

    *read* counts the bytes of JSON lines that are included. The last of those lines begins at
    *last_line* and has the CRC-32 *check*. *outline* has only the tracks that may continue in
    another hour, and coarse peaks. *error* is why the results could not be read. *counts* has
    those of each line and zone. A cache with *only_heat* was made for a heat map, and is missing
    for all other purposes. *outputs* and *attributes* are choices for those filters.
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
    only_heat: bool = False
    own_events: int = 0
    outputs: frozenset[str] = frozenset()
    attributes: frozenset[str] = frozenset()


class CachedEvents(NamedTuple):
    """Holds a whole cache file."""

    header: CacheHeader = CacheHeader()
    summary: EventSummary = EventSummary()
    logs: Mapping[str, CounterLog] = {}
    heat: Histograms | None = None


_HEADER = msgspec.json.Decoder(CacheHeader)
_HEAT: msgspec.json.Decoder[Histograms | None] = msgspec.json.Decoder(Histograms | None)
_EVENTS = msgspec.json.Decoder(tuple[EventSummary, dict[str, CounterLog]])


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
        header = _header_in(stream)
        return None if header.only_heat else header
    return None


def read_cache(files: ResultFiles, *, only_heat: bool = False) -> CachedEvents | None:
    """Returns the cache of *files*; None if it is missing, damaged or outdated. With *only_heat*,
    it has no summary and no logs."""
    with suppress(*_UNREADABLE), open(files.path(EVENTS_SUFFIX), "rb") as stream:
        return decode_cache(stream, files, only_heat=only_heat)
    return None


def decode_cache(
    stream: BinaryIO, files: ResultFiles, *, only_heat: bool = False
) -> CachedEvents | None:
    """Reads what :func:`encode_cache` made; None if it is outdated. Raises ValueError."""
    header = _header_in(stream)
    if not applies_to(header, files) or (header.only_heat and not only_heat):
        return None
    heat = _HEAT.decode(read_part(stream))
    if only_heat:
        return CachedEvents(header, heat=heat)
    return CachedEvents(header, *_EVENTS.decode(zlib.decompress(read_part(stream))), heat)


def encode_cache(cached: CachedEvents) -> bytes:
    events = zlib.compress(msgspec.json.encode((cached.summary, cached.logs)))
    parts = msgspec.json.encode(cached.header), msgspec.json.encode(cached.heat), events
    return _TAG + b"".join(map(framed, parts))


def _header_in(stream: BinaryIO) -> CacheHeader:
    if stream.read(len(_TAG)) != _TAG:
        raise ValueError("the cache has another version")
    return _HEADER.decode(read_part(stream))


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


def summarise_apart(
    files: Sequence[ResultFiles], seconds: float, *, only_heat: bool = False
) -> list[CachedEvents | None]:
    """Returns the events of as many of *files* as a subprocess can read in about *seconds*; at
    least of the first. DuckDB's memory then does not affect the node. Deleted results get None.

    With *only_heat*, the events of packed hours are left out. Raises HistoryError.
    """
    request = list(files), seconds, only_heat
    return ask_reader(f"{__name__}:_summarise_in_child", request, list[CachedEvents | None])


def _summarise_in_child(request: bytes) -> bytes:
    batch, seconds, only_heat = msgspec.json.decode(
        request, type=tuple[list[ResultFiles], float, bool]
    )
    summaries: list[CachedEvents | None] = []
    deadline_s = time.monotonic() + seconds

    for files in batch:
        if summaries and time.monotonic() > deadline_s:
            break
        try:
            cached = read_cache(files)
            if only_heat and cached is None and not files.lines:
                summaries.append(_with_updated_header(_of_packed(files, only_heat=True)))
            else:
                summaries.append(_updated_even_if_packed(files, cached))
        except FileNotFoundError:
            summaries.append(None)
        except OSError as error:
            raise HistoryError(str(error)) from None
    return msgspec.json.encode(summaries)


def _updated_even_if_packed(files: ResultFiles, cached: CachedEvents | None) -> CachedEvents:
    """A node packs its old hours when it starts, which is also when their pages are first read."""
    try:
        return updated(files, cached)
    except FileNotFoundError:
        for current in result_files(files.folder):
            if current.app == files.app:
                return updated(current, read_cache(current))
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
    kinds = Counter(event.kind for event in summary.events)
    attributes = Counter(text for event in summary.events for text in attribute_texts(event))
    peaks = highest(summary.peaks, OUTLINE_PEAK_US)
    header = replace(
        header,
        labels=frozenset(event.label for event in summary.events),
        zones=frozenset(zone for event in summary.events for zone in event.zones),
        crossings=kinds["crossing"],
        tracks=kinds["track"],
        own_events=kinds["event"],
        outputs=frozenset(event.outputs[0] for event in summary.events if event.crossing),
        attributes=frozenset(text for text, _ in attributes.most_common(_MAX_OFFERED_ATTRIBUTES)),
        outline=replace(summary, events=summary.open_tracks(), peaks=peaks, levels={}),
        counts={output: in_slots(log) for output, log in logs.items()},
        top_speed=max((event.speed or 0.0 for event in summary.events), default=0.0),
    )
    return CachedEvents(header, summary, logs, heat)


def _summarised(header: CacheHeader, columns: ResultColumns) -> CachedEvents:
    summary = replace(summarise(columns), levels=zone_levels(columns))
    return CachedEvents(header, summary, counter_logs(columns, summary), heat_of(columns))


def save_cache(files: ResultFiles, cached: CachedEvents) -> bool:
    """Writes the cache of *files*, unless results were deleted meanwhile. Returns whether it did.
    Raises OSError."""
    file = Path(files.path(EVENTS_SUFFIX))
    data = encode_cache(cached)
    with locked_folder(file.parent):
        files_by_app = {current.app: current for current in result_files(files.folder)}
        current_files = files_by_app.get(files.app)
        if current_files is None or not applies_to(cached.header, current_files):
            return False
        if os.path.lexists(file) and not is_cache_file(file, EVENTS_TAG):
            return False  # a file of the user
        write_atomically(file, data)
    return True


def _of_packed(files: ResultFiles, *, only_heat: bool = False) -> CachedEvents:
    header = CacheHeader(files.packed)
    if not files.packed:
        return CachedEvents(header)

    from edgesdk.history.events.packed_results import PackedResults  # only subprocesses need it

    try:
        packed = [PackedResults(Path(files.folder, name)) for name, *_ in files.packed]
        if len(packed) == 1 and only_heat:
            heat = heat_of(packed[0].track_columns())
            return CachedEvents(replace(header, only_heat=True), heat=heat)
        if len(packed) == 1:
            return _summarised(header, packed[0].columns())
        results = (result for packed_file in packed for result in packed_file.results())
        return _summarised(header, columns_of(results))
    except HistoryError as error:
        first_line, _, _ = str(error).partition("\n")
        return CachedEvents(replace(header, error=first_line[:_MAX_ERROR_LENGTH]))
