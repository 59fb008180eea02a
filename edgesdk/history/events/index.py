"""Searches a history folder for events and object counts, newest hour first."""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.history.counts.logs import HOUR_US, CounterLog
from edgesdk.history.events.cache import (
    OUTLINE_PEAK_US,
    CachedEvents,
    CacheHeader,
    ResultFiles,
    applies_to,
    read_cache,
    read_header,
    result_files,
    save_cache,
    updated,
)
from edgesdk.history.events.result_columns import ResultLine, columns_of, decode_lines
from edgesdk.history.events.result_worker import summarise_apart
from edgesdk.history.events.summary import (
    HIDDEN_FRAMES,
    HIDDEN_US,
    Box,
    EventSummary,
    StoredEvent,
    summarise,
)
from edgesdk.history.store.archive import Archive

LATEST_US = 1 << 52
MAX_EVENTS = 5000
"""The largest page."""
MAX_NAMES = 1000
"""The longest list of classes or zones."""

# A search that takes longer returns what it has, and where to continue.
_SEARCH_SECONDS = 2.0
_INLINE_BYTES = 4 << 20
_BATCH_HOURS = 12
# With more uncached results than this, the first page is sought in these latest periods.
_BACKLOG_BYTES, _RECENT_US = 4 << 20, (40_000_000, 300_000_000)
_HEADERS, _SUMMARIES = 10_000, 256

_Text = Annotated[str, msgspec.Meta(max_length=1000)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=LATEST_US)]
Position = tuple[_Time, _Text]
"""The start time and id of an event. Events are listed in descending order of these."""
_BLOCK_BYTES, _MAX_TAIL_BYTES = 32 << 10, 4 << 20
_SCAN_BYTES = 1 << 20
_UNESCAPED = re.compile(r"[a-z0-9 _-]+")


class EventQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects events that begin from *start_us* up to *end_us*, and are listed after *before*."""

    camera: _Text = ""
    label: _Text = ""
    zone: _Text = ""
    kind: Literal["", "track", "crossing"] = ""
    start_us: _Time = 0
    end_us: _Time = LATEST_US
    before: Position = (LATEST_US, "")
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_EVENTS)] = 50

    def selects(self, event: StoredEvent) -> bool:
        """Returns whether *event* has the class, kind and start time that are sought. Its zones
        are complete only once it is joined with other hours and applications."""
        return (
            self.start_us <= event.start_us < min(self.end_us, self.before[0] + 1)
            and self.kind in ("", "crossing" if event.crossing else "track")
            and (not self.label or event.label.casefold() == self.label.casefold())
        )


class EventRow(msgspec.Struct, kw_only=True):
    """Describes a track or a line crossing. Times are UTC microseconds.

    *best_us*, *score* and *box* (fractions of the frame) are of its best frame. *output* names the
    line of a crossing, and *zones* the outputs whose polygons a track entered. *video* is
    ``recorded``, ``none``, or ``private`` if the camera's ``frames`` setting keeps it from the
    requesting node.
    """

    id: _Text
    node: _Text
    camera: _Text
    title: _Text = ""
    app: _Text
    output: _Text
    kind: Literal["track", "crossing"]
    label: _Text
    track: int
    direction: _Text
    start_us: _Time
    end_us: _Time
    best_us: _Time
    score: float
    box: Box | None
    zones: Annotated[list[_Text], msgspec.Meta(max_length=MAX_NAMES)] = []
    video: Literal["recorded", "none", "private"] = "none"

    @property
    def position(self) -> Position:
        return self.start_us, self.id


class FoundEvents(NamedTuple):
    """Holds a page. The search continues after *next*, which is None at the end.

    *labels* and *zones* are those in the hours that were searched; *notes* name unreadable files.
    """

    events: list[EventRow]
    next: Position | None
    labels: set[str]
    zones: set[str]
    notes: list[str]


class EventIndex:
    """Reads events through their caches, and updates those that are outdated. Thread-safe.

    *owns* returns whether this node may write to a camera's folder. Methods raise HistoryError.
    """

    def __init__(self, archive: Archive, owns: Callable[[str], bool]) -> None:
        self._archive, self._owns = archive, owns
        self._lock, self._reading = threading.Lock(), threading.Lock()
        self._headers: dict[ResultFiles, CacheHeader] = {}
        self._summaries: dict[tuple[str, str], CachedEvents] = {}

    def search(self, query: EventQuery, cameras: Sequence[str], node: str) -> FoundEvents:
        """Returns a page of the events of *cameras*, which are folder names, on *node*."""
        until = time.monotonic() + _SEARCH_SECONDS
        end_us = min(query.end_us, query.before[0] + 1)
        hours = self._hours(cameras, query.start_us, end_us)
        lacks_label = cache(partial(self._lacks_label, query.label.casefold()))
        if recent := self._recent_page(query, hours, node, lacks_label):
            return recent
        oldest_us = min(hours, default=0)
        page: list[EventRow] = []
        labels: set[str] = set()
        zones: set[str] = set()
        notes: list[str] = []
        for begins_us, folders in hours.items():
            headers: dict[ResultFiles, CacheHeader] = {}
            for files in _files_in(folders):
                if lacks_label(files):
                    continue
                # Reading ahead pays only once the newest hour has not filled the page.
                is_first = begins_us == next(iter(hours))
                older = (f for hour_us, f in hours.items() if hour_us <= begins_us)
                headers[files] = self.header(files, islice(older, 2 if is_first else _BATCH_HOURS))
            # A track has the zones of all applications on its camera.
            with_zone = {files.folder for files in headers if query.zone in headers[files].zones}
            matches: list[tuple[ResultFiles, StoredEvent]] = []
            for files, header in headers.items():
                labels |= header.labels
                zones |= header.zones
                notes += [header.error] if header.error else []
                lacks_zone = bool(query.zone) and files.folder not in with_zone
                events = self._matching_events(files, header, query, begins_us, lacks_zone)
                matches += ((files, event) for event in events)
            page += _newest(node, matches, query)[: query.limit + 1 - len(page)]
            if len(page) > query.limit:
                return FoundEvents(page[:-1], page[-2].position, labels, zones, notes)
            has_more = begins_us != oldest_us and (begins_us, "") < query.before
            if has_more and time.monotonic() > until:
                return FoundEvents(page, (begins_us, ""), labels, zones, notes)
        return FoundEvents(page, None, labels, zones, notes)

    def peaks(
        self, cameras: Sequence[str], start_us: int, end_us: int, step_us: int
    ) -> tuple[dict[str, list[tuple[int, int]]], bool]:
        """Returns times and counts of the fullest frames by camera, at least every *step_us*, and
        whether all hours could be read in time."""
        until = time.monotonic() + _SEARCH_SECONDS
        hours = self._hours(cameras, start_us, end_us)
        peaks_by_camera: dict[str, list[tuple[int, int]]] = {}
        for begins_us, folders in hours.items():
            if time.monotonic() > until:
                return peaks_by_camera, False
            for files in _files_in(folders):
                older = (f for hour_us, f in hours.items() if hour_us <= begins_us)
                summary = self.header(files, islice(older, _BATCH_HOURS)).outline
                if summary.peaks and step_us < OUTLINE_PEAK_US:
                    summary = self._cached_events(files).summary
                inside = [peak for peak in summary.peaks if start_us <= peak[0] < end_us]
                peaks_by_camera.setdefault(_camera(files), []).extend(inside)
        return peaks_by_camera, True

    def _recent_page(
        self,
        query: EventQuery,
        hours: Mapping[int, list[str]],
        node: str,
        lacks_label: Callable[[ResultFiles], bool],
    ) -> FoundEvents | None:
        """Returns a first page from the last minutes alone, if the caches are far behind."""
        if query.before[0] < LATEST_US or query.end_us < LATEST_US or not hours:
            return None
        top_us = next(iter(hours))
        pipelines: dict[tuple[str, str], list[ResultFiles]] = {}
        for folder in hours[top_us]:
            for files in _files_in([folder, _other_hour(folder, top_us - HOUR_US)]):
                pipelines.setdefault((_camera(files), files.app), []).append(files)
        headers = {
            files: self._stored_header(files)
            for pipeline_hours in pipelines.values()
            for files in pipeline_hours
        }
        unread = [files.lines - (header.read if header else 0) for files, header in headers.items()]
        if sum(unread) <= _BACKLOG_BYTES or all(
            lacks_label(files) for files in headers if files.lines
        ):
            return None
        # Cameras that have stopped before the newest hour may still have the latest events.
        for files in _files_in(hours.get(top_us - HOUR_US, ())):
            pipelines.setdefault((_camera(files), files.app), [files])
        last_us = max(newest_us(pipeline_hours[0]) for pipeline_hours in pipelines.values())
        is_slow = max(unread) > _INLINE_BYTES
        for since_us in (last_us - span_us for span_us in _RECENT_US[: 1 + is_slow]):
            recent: list[tuple[ResultFiles, StoredEvent]] = []
            for pipeline_hours in pipelines.values():
                events = events_since(pipeline_hours, since_us)
                if events is None or since_us - HIDDEN_US < top_us - HOUR_US:
                    return None
                recent += ((pipeline_hours[0], event) for event in events)
            matches = [match for match in recent if query.selects(match[1])]
            rows = _newest(node, matches, query)
            labels = {event.label for _, event in recent}
            labels = labels.union(*(header.labels for header in headers.values() if header))
            zones = {zone for _, event in recent for zone in event.zones}
            zones = zones.union(*(header.zones for header in headers.values() if header))
            if len(rows) > query.limit:
                del rows[query.limit :]
                return FoundEvents(rows, rows[-1].position, labels, zones, [])
            if rows and is_slow:
                return FoundEvents(rows, (since_us, ""), labels, zones, [])
        return None

    def _lacks_label(self, label: str, files: ResultFiles) -> bool:
        """Returns True if *files* have uncached lines, and certainly no event of class *label*."""
        if not label or not files.lines:
            return False
        header = self._stored_header(files) or CacheHeader()
        return (
            header.packed == files.packed
            and files.lines - header.read > _INLINE_BYTES // 64
            and label not in map(str.casefold, header.labels)
            and not may_mention(files, header.read, label)
        )

    def _stored_header(self, files: ResultFiles) -> CacheHeader | None:
        """Returns the most advanced header that applies to *files*, and reads no results."""
        in_memory = self._summaries.get((files.folder, files.app))
        candidates = (
            header for header in (in_memory and in_memory.header, read_header(files)) if header
        )
        valid = (header for header in candidates if applies_to(header, files))
        return max(valid, key=lambda header: header.read, default=None)

    def _hours(self, cameras: Sequence[str], start_us: int, end_us: int) -> Mapping[int, list[str]]:
        folders_by_hour: dict[int, list[str]] = {}
        for camera in cameras:
            for begins_ns, folder in self._archive.hour_paths(camera):
                if start_us - HOUR_US < begins_ns // 1000 < end_us:
                    folders_by_hour.setdefault(begins_ns // 1000, []).append(folder)
        return dict(sorted(folders_by_hour.items(), reverse=True))

    def _matching_events(
        self,
        files: ResultFiles,
        header: CacheHeader,
        query: EventQuery,
        begins_us: int,
        only_open: bool,
    ) -> Iterator[StoredEvent]:
        """Yields the events of *query* that begin in *files*; with *only_open*, just the tracks
        that may continue in another hour."""
        label = query.label.casefold()
        counts = {"track": header.tracks, "crossing": header.crossings}
        if not counts.get(query.kind, sum(counts.values())):
            return
        if label and label not in map(str.casefold, header.labels):
            return
        earlier_events: list[StoredEvent] = []
        if header.outline.events:
            before = self._outline(files, begins_us - HOUR_US)
            earlier_events = before.events if before.is_continued_by(header.outline) else []
        summary = header.outline
        if not only_open:
            header, summary, _ = self._cached_events(files)
        outline_at = cache(partial(self._outline, files))
        for event in summary.events:
            if query.selects(event) and not any(
                other.is_continued_by(event) for other in earlier_events
            ):
                yield _followed(event, header.outline, begins_us, outline_at)

    def _outline(self, current: ResultFiles, begins_us: int) -> EventSummary:
        """Returns the outline of the same camera and application in another hour."""
        for files in result_files(_other_hour(current.folder, begins_us)):
            if files.app == current.app:
                same_hour = self._archive.root.glob(f"*/{_hour_name(begins_us)}")
                everywhere = ([str(folder)] for folder in same_hour)
                return self.header(files, everywhere).outline
        return EventSummary()

    def counter_logs(self, files: ResultFiles) -> Mapping[str, CounterLog]:
        """Returns the log of each line and zone in *files*."""
        return self._cached_events(files).logs

    def header(self, files: ResultFiles, upcoming: Iterable[list[str]] = ()) -> CacheHeader:
        """Returns the current header of *files*. *upcoming* are folders that are needed next."""
        header = self._headers.get(files) or read_header(files)
        if header is None or header.read < files.lines or not applies_to(header, files):
            return self._cached_events(files, upcoming).header
        self._remember(files, header)
        return header

    def _cached_events(
        self, files: ResultFiles, upcoming: Iterable[list[str]] = ()
    ) -> CachedEvents:
        """Returns the current events of *files*. If that takes a subprocess, it also reads the
        folders that are needed *upcoming*."""
        cached = self._events_as_listed(files, upcoming)
        if files.lines and not os.path.exists(files.path(".jsonl")):  # packed meanwhile
            for current in result_files(files.folder):
                if current.app == files.app:
                    return self._events_as_listed(current, ())
        return cached

    def _events_as_listed(self, files: ResultFiles, upcoming: Iterable[list[str]]) -> CachedEvents:
        cached = self._summary_in_memory(files)
        if _is_expensive(files, cached):
            with self._reading:
                if _is_expensive(files, self._summary_in_memory(files)):
                    others = (
                        other_files
                        for hour in upcoming
                        for path in hour
                        for other_files in result_files(path)
                    )
                    self._read_apart(
                        [files, *(other_files for other_files in others if other_files != files)]
                    )
            cached = self._summary_in_memory(files) or CachedEvents()
        elif cached is None or cached.header.read < files.lines:
            try:
                cached = updated(files, cached)
            except FileNotFoundError:  # packed or deleted meanwhile
                return cached or CachedEvents()
            except OSError as error:
                raise HistoryError(f"{error.filename}: {error.strerror}") from None
            self._keep(files, cached)
        return cached

    def _summary_in_memory(self, files: ResultFiles) -> CachedEvents | None:
        in_memory = self._summaries.get((files.folder, files.app))
        if in_memory is not None and not applies_to(in_memory.header, files):
            in_memory = None
        if in_memory is not None and files.lines - in_memory.header.read <= _INLINE_BYTES:
            return in_memory
        return read_cache(files) or in_memory

    def _read_apart(self, requested: Sequence[ResultFiles]) -> None:
        missing = [
            files for files in requested if _is_expensive(files, self._summary_in_memory(files))
        ][: _SUMMARIES // 2]
        for files, cached in zip(missing, summarise_apart(missing, _SEARCH_SECONDS), strict=False):
            self._keep(files, cached)
            if self._owns(_camera(files)):
                with suppress(OSError):  # on a full or read-only disk, memory is the only cache
                    save_cache(files, cached)

    def _keep(self, files: ResultFiles, cached: CachedEvents) -> None:
        self._remember(files, cached.header)
        with self._lock:
            self._summaries.pop((files.folder, files.app), None)
            self._summaries[files.folder, files.app] = cached
            if len(self._summaries) > _SUMMARIES:
                del self._summaries[next(iter(self._summaries))]

    def _remember(self, files: ResultFiles, header: CacheHeader) -> None:
        with self._lock:
            if not files.lines:
                self._headers[files] = header
            if len(self._headers) > _HEADERS:
                del self._headers[next(iter(self._headers))]


def _is_expensive(files: ResultFiles, cached: CachedEvents | None) -> bool:
    if cached is None:
        return bool(files.packed) or files.lines > _INLINE_BYTES
    return files.lines - cached.header.read > _INLINE_BYTES


def _files_in(folders: Iterable[str]) -> Iterator[ResultFiles]:
    return (files for folder in folders for files in result_files(folder))


def _hour_name(begins_us: int) -> str:
    return time.strftime("%Y-%m-%d/%H", time.gmtime(begins_us // 1_000_000))


def _other_hour(folder: str, begins_us: int) -> str:
    return f"{folder.rsplit('/', 2)[0]}/{_hour_name(begins_us)}"


def _followed(
    event: StoredEvent,
    outline: EventSummary,
    begins_us: int,
    outline_at: Callable[[int], EventSummary],
) -> StoredEvent:
    """Returns *event* with the end and the zones that its track has in the following hours."""
    part = event
    while part in outline.events:
        begins_us += HOUR_US
        before, outline = outline, outline_at(begins_us)
        later = next(filter(part.is_continued_by, outline.events), None)
        if later is None or not before.is_continued_by(outline):
            break
        part = later
        event = replace(event, end_us=part.end_us, zones=tuple(sorted({*event.zones, *part.zones})))
    return event


def _newest(
    node: str, matches: Iterable[tuple[ResultFiles, StoredEvent]], query: EventQuery
) -> list[EventRow]:
    """Returns the *matches* in the query's zone after the previous page, in order and each once."""
    rows: dict[tuple[object, ...], EventRow] = {}
    for files, event in matches:
        # Applications that share a tracker report the same track. Without a box, an equal id in
        # another zone may be that of another tracker.
        line = event.crossing and event.outputs
        key = _camera(files), line, event.track, event.start_us, event.box or event.zones
        row = rows.setdefault(key, _row(node, files, event))
        row.zones = bounded_names([*row.zones, *event.zones])
    later = (row for row in rows.values() if row.position < query.before)
    selected = (row for row in later if not query.zone or query.zone in row.zones)
    return sorted(selected, key=lambda row: row.position, reverse=True)


def bounded_names(names: Iterable[str]) -> list[str]:
    """Returns *names* in order and each once, within the limits of a reply."""
    return sorted({name[:1000] for name in names if name})[:MAX_NAMES]


def _camera(files: ResultFiles) -> str:
    return files.folder.rsplit("/", 3)[1]


def _row(node: str, files: ResultFiles, event: StoredEvent) -> EventRow:
    camera, output = _camera(files), event.outputs[0][:200]
    return EventRow(
        id=f"{node}/{camera}/{files.app}/{output}/{event.track}/{event.start_us}",
        node=node,
        camera=camera,
        app=files.app,
        output=output,
        kind="crossing" if event.crossing else "track",
        label=event.label[:1000],
        track=event.track,
        direction=event.direction,
        start_us=event.start_us,
        end_us=event.end_us,
        best_us=event.best_us,
        score=event.score,
        box=event.box,
    )


def newest_us(files: ResultFiles) -> int:
    """Returns the capture time of the newest JSON line of *files*; 0 if there is none."""
    with suppress(OSError):
        for block in _blocks_backwards(files):
            if block:
                return max(result.captured.utc_ns for result in block) // 1000
    return 0


def events_since(hours: Sequence[ResultFiles], since_us: int) -> list[StoredEvent] | None:
    """Returns the events that begin from *since_us* on in an application's *hours*, which are
    consecutive and newest first. Returns None if that needs packed results, or too many lines.
    """
    results: list[ResultLine] = []
    # Enough earlier frames to recognise the tracks that only continue.
    earlier, before_ns = 0, (since_us - HIDDEN_US) * 1000
    try:
        for files in hours:
            if files.packed:
                return None
            for number, block in enumerate(_blocks_backwards(files)):
                if number * _BLOCK_BYTES > _MAX_TAIL_BYTES:
                    return None
                results += block
                earlier += sum(line.captured.utc_ns < before_ns for line in block if line.outputs)
                if earlier > HIDDEN_FRAMES:
                    break
            if earlier > HIDDEN_FRAMES:
                break
    except OSError:  # packed or deleted meanwhile
        return None
    return [event for event in summarise(columns_of(results)).events if event.start_us >= since_us]


def may_mention(files: ResultFiles, offset: int, label: str) -> bool:
    """Returns False if the JSON lines of *files* certainly lack the case-folded *label* from byte
    *offset* on. This is far quicker than decoding them."""
    if not _UNESCAPED.fullmatch(label):
        return True
    quoted_label = f'"{label}"'.encode()
    with suppress(OSError), open(files.path(".jsonl"), "rb") as stream:
        starts = range(offset, files.lines, _SCAN_BYTES)
        parts = (
            os.pread(stream.fileno(), _SCAN_BYTES + len(quoted_label), start) for start in starts
        )
        return any(quoted_label in part.lower() for part in parts)
    return True


def _blocks_backwards(files: ResultFiles) -> Iterator[list[ResultLine]]:
    with open(files.path(".jsonl"), "rb") as stream:
        rest = b""
        for end in range(files.lines, 0, -_BLOCK_BYTES):
            start = stream.seek(max(0, end - _BLOCK_BYTES))
            lines = (stream.read(end - start) + rest).split(b"\n")
            rest = lines.pop(0)[:_MAX_TAIL_BYTES] if start else b""
            yield list(decode_lines(lines))
