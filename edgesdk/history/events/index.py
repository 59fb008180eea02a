"""Searches a history folder for events and object counts, newest hour first.

Each application has :class:`ResultFiles` for each hour, and a cache of their events. The cache's
*header* is small, and holds the *outline*: the tracks that may continue in a neighbouring hour.
A search reads the headers first, and all events only of the hours that can match. It needs only a
header's *overview*, without outline and counts, to skip an hour.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from io import BytesIO
from itertools import islice

from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.graph.counting.attributes import MAX_DELAY_NS
from edgesdk.history.counts.logs import HOUR_US, CounterLog
from edgesdk.history.events.cache import (
    OUTLINE_PEAK_US,
    CachedEvents,
    CacheHeader,
    ResultFiles,
    applies_to,
    decode_cache,
    encode_cache,
    read_cache,
    read_header,
    result_files,
    save_cache,
    summarise_apart,
    updated,
)
from edgesdk.history.events.crossing_tracks import CrossingTracks
from edgesdk.history.events.listing import (
    LATEST_US,
    EventMatch,
    EventQuery,
    EventRow,
    FilterChoices,
    FoundEvents,
    newest_rows,
)
from edgesdk.history.events.memory import Memory
from edgesdk.history.events.recent_results import events_since, may_mention, newest_us
from edgesdk.history.events.summary import (
    HIDDEN_US,
    EventSummary,
    StoredEvent,
    longest_stays,
    with_attributions,
)
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_files import EVENTS_SUFFIX
from edgesdk.support.time_units import MICROSECOND

# A search that takes longer returns what it has, and where to continue.
_SEARCH_SECONDS = 2.0
# Up to this many uncached bytes of one hour are read in this process, and more in a subprocess.
_INLINE_BYTES = 4 << 20
_BATCH_HOURS = 12  # that one subprocess reads
_FIRST_BATCH_HOURS = 2  # reading far ahead pays only once the newest hour has not filled the page
# With more uncached bytes than this, the first page is sought in the latest results alone.
_BACKLOG_BYTES = 4 << 20
_RECENT_SPAN_US = 40_000_000
_LONGER_RECENT_SPAN_US = 300_000_000
_SCAN_FRACTION = 64  # above this fraction of the inline limit, scanning for a label pays
_BATCH_FILES = 128
# In memory. A busy hour's overview takes 3 KB, its header 28 KB, and its encoded cache 80 KB.
_MAX_OVERVIEWS = 10_000
_MAX_HEADERS = 4 * _BATCH_FILES
# Of rebuilt caches, which stay in memory if the history is read-only.
_MAX_UNSAVED_BYTES = 16 << 20

_Hours = Mapping[int, list[str]]
"""The cameras' folders by the start of their hour in UTC microseconds, newest first."""


class EventIndex:
    """Reads events through their caches, and updates those that are outdated. Thread-safe.

    *may_save* takes a camera's folder name and the path of a cache in it, and returns whether that
    may be written. Without it, none is. Methods raise HistoryError.
    """

    def __init__(
        self, archive: Archive, may_save: Callable[[str, str], bool] | None = None
    ) -> None:
        self._archive = archive
        self._may_save = may_save
        self._subprocess_lock = threading.Lock()
        self._overviews: Memory[ResultFiles, CacheHeader] = Memory(_MAX_OVERVIEWS)
        self._headers: Memory[ResultFiles, CacheHeader] = Memory(_MAX_HEADERS)
        self._unsaved: Memory[tuple[str, str], bytes] = Memory(_MAX_UNSAVED_BYTES, len)
        # Decoded events take megabytes, so each camera and application keeps only its newest hour.
        self._growing: dict[tuple[str, str], tuple[str, CachedEvents]] = {}

    def search(self, query: EventQuery, cameras: Sequence[str], node: str) -> FoundEvents:
        """Returns a page of the events of *cameras*, which are folder names, on *node*."""
        deadline_s = time.monotonic() + _SEARCH_SECONDS
        hours = self._hours(cameras, query.start_us, min(query.end_us, query.before[0] + 1))
        lacks_label = cache(partial(self._lacks_label, query.label.casefold()))
        if recent_page := self._recent_page(query, hours, node, lacks_label):
            return recent_page

        page = FoundEvents([], None, FilterChoices(), [])
        oldest_us = min(hours, default=0)
        for hour_us in hours:
            headers = self._headers_of_hour(hours, hour_us, lacks_label)
            _add_names(page, headers)
            matches = self._matches_of_hour(query, hour_us, headers)
            page.events.extend(newest_rows(node, matches, query))
            if len(page.events) > query.limit:
                return _cut_to_limit(page, query.limit)

            hour_start = (hour_us, "")
            can_resume = hour_us != oldest_us and hour_start < query.before
            if can_resume and time.monotonic() > deadline_s:
                return page._replace(next=hour_start)
        return page

    def events_of_hour(
        self, query: EventQuery, folder: str, hour_us: int, node: str
    ) -> list[EventRow]:
        """Returns all events of *query* that begin in one hour's *folder*, newest first."""
        headers = {files: self._overview(files) for files in result_files(folder)}
        return newest_rows(node, self._matches_of_hour(query, hour_us, headers), query)

    def tracks_at(
        self, camera: str, app: str, track: int, utc_us: int
    ) -> list[tuple[str, StoredEvent]]:
        """Returns the tracks with the id *track* that last over *utc_us*, with their applications.

        The search goes back to the hour in which that of *app* began.
        """
        query = EventQuery(kind="track", end_us=utc_us + 1)
        tracks = []
        for hour_us, folders in self._hours([camera], 0, query.end_us).items():
            may_begin_earlier = False
            for files in _files_in(folders):
                header = self.header(files)
                if files.app == app:
                    may_begin_earlier = any(event.track == track for event in header.outline.events)
                for event in self._matching_events(files, header, query, hour_us, False):
                    if event.track == track and event.end_us >= utc_us:
                        tracks.append((files.app, event))
            if not may_begin_earlier or app in dict(tracks):
                break
        return tracks

    def _headers_of_hour(
        self, hours: _Hours, hour_us: int, lacks_label: Callable[[ResultFiles], bool]
    ) -> dict[ResultFiles, CacheHeader]:
        """Returns the overviews of the files that can match. Older hours are read ahead."""
        is_newest = hour_us == next(iter(hours))
        batch_hours = _FIRST_BATCH_HOURS if is_newest else _BATCH_HOURS

        headers = {}
        for files in _files_in(hours[hour_us]):
            if not lacks_label(files):
                headers[files] = self._overview(files, _folders_from(hours, hour_us, batch_hours))
        return headers

    def _matches_of_hour(
        self, query: EventQuery, hour_us: int, headers: Mapping[ResultFiles, CacheHeader]
    ) -> Iterator[EventMatch]:
        # A track has the zones of all applications on its camera.
        folders_with_zone = {
            files.folder for files, header in headers.items() if query.zone in header.zones
        }
        for files, header in headers.items():
            lacks_zone = bool(query.zone) and files.folder not in folders_with_zone
            for event in self._matching_events(files, header, query, hour_us, lacks_zone):
                yield files, event

    def peaks(
        self, cameras: Sequence[str], start_us: int, end_us: int, step_us: int
    ) -> tuple[dict[str, list[tuple[int, int]]], bool]:
        """Returns times and counts of the fullest frames by camera, at least every *step_us*, and
        whether all hours could be read in time."""
        deadline_s = time.monotonic() + _SEARCH_SECONDS
        hours = self._hours(cameras, start_us, end_us)

        peaks_by_camera: dict[str, list[tuple[int, int]]] = {}
        for hour_us, folders in hours.items():
            if time.monotonic() > deadline_s:
                return peaks_by_camera, False
            for files in _files_in(folders, is_overview=True):
                upcoming = _folders_from(hours, hour_us, _BATCH_HOURS)
                summary = self._overview(files, upcoming).outline
                if summary.peaks and step_us < OUTLINE_PEAK_US:
                    summary = self._cached_events(files).summary
                peaks = [peak for peak in summary.peaks if start_us <= peak[0] < end_us]
                peaks_by_camera.setdefault(files.camera, []).extend(peaks)
        return peaks_by_camera, True

    def _recent_page(
        self,
        query: EventQuery,
        hours: _Hours,
        node: str,
        lacks_label: Callable[[ResultFiles], bool],
    ) -> FoundEvents | None:
        """Returns a first page from the last minutes alone, if the caches are far behind."""
        if query.before[0] < LATEST_US or query.end_us < LATEST_US or not hours:
            return None
        newest_hour_us = next(iter(hours))
        previous_hour_us = newest_hour_us - HOUR_US

        pipelines: dict[tuple[str, str], list[ResultFiles]] = {}  # their files, newest first
        headers: dict[ResultFiles, CacheHeader] = {}
        unread_bytes: dict[ResultFiles, int] = {}
        for folder in hours[newest_hour_us]:
            for files in _files_in([folder, _other_hour(folder, previous_hour_us)]):
                pipelines.setdefault((files.camera, files.app), []).append(files)
                header = self._stored_header(files) or CacheHeader()
                headers[files] = header
                unread_bytes[files] = files.lines - header.read
        if sum(unread_bytes.values()) <= _BACKLOG_BYTES:
            return None
        if all(lacks_label(files) for files in unread_bytes if files.lines):
            return None

        # Cameras that have stopped before the newest hour may still have the latest events.
        for files in _files_in(hours.get(previous_hour_us, ())):
            pipelines.setdefault((files.camera, files.app), [files])

        is_slow = max(unread_bytes.values()) > _INLINE_BYTES
        page = _page_of_latest(query, node, list(pipelines.values()), previous_hour_us, is_slow)
        if page is not None:
            for files, header in headers.items():
                page.choices.add_header(files, header)
        return page

    def _lacks_label(self, label: str, files: ResultFiles) -> bool:
        """Returns True if *files* have uncached lines, and certainly no event of class *label*."""
        if not label or not files.lines:
            return False
        header = self._stored_header(files) or CacheHeader()
        return (
            header.packed == files.packed
            and files.lines - header.read > _INLINE_BYTES // _SCAN_FRACTION
            and label not in map(str.casefold, header.labels)
            and not may_mention(files, header.read, label)
        )

    def _stored_header(self, files: ResultFiles) -> CacheHeader | None:
        """Returns the most advanced header that applies to *files*, and reads no results."""
        in_memory = self._events_in_memory(files)
        candidates = [in_memory.header if in_memory else None, read_header(files)]
        valid_headers = [header for header in candidates if header and applies_to(header, files)]
        return max(valid_headers, key=lambda header: header.read, default=None)

    def _hours(self, cameras: Sequence[str], start_us: int, end_us: int) -> _Hours:
        folders_by_hour: dict[int, list[str]] = {}
        for camera in cameras:
            for hour_ns, folder in self._archive.hour_paths(camera):
                hour_us = hour_ns // MICROSECOND
                if start_us - HOUR_US < hour_us < end_us:
                    folders_by_hour.setdefault(hour_us, []).append(folder)
        return dict(sorted(folders_by_hour.items(), reverse=True))

    def _matching_events(
        self,
        files: ResultFiles,
        header: CacheHeader,
        query: EventQuery,
        hour_us: int,
        only_outline: bool,
    ) -> Iterator[StoredEvent]:
        """Yields the events of *query* that begin in *files*; with *only_outline*, just the tracks
        that may continue in another hour."""
        if not _may_match(header, query):
            return

        header = self.header(files)  # the caller's may be an overview
        earlier_events: list[StoredEvent] = []
        if header.outline.events:
            previous_outline = self._outline(files, hour_us - HOUR_US)
            if previous_outline.is_continued_by(header.outline):
                earlier_events = previous_outline.events

        summary = header.outline
        if not only_outline:
            header, summary, *_ = self._cached_events(files)

        outline_at = cache(partial(self._outline, files))
        tracks = CrossingTracks(summary.events)
        events = [event for event in summary.events if query.selects(event)]
        unsettled_us = hour_us + HOUR_US - MAX_DELAY_NS // MICROSECOND
        if any(event.crossing and event.start_us >= unsettled_us for event in events):
            events = with_attributions(events, outline_at(hour_us + HOUR_US).late)
        for event in events:
            if track := tracks.track_of(event):
                whole_track = _with_continuations(track, header.outline, hour_us, outline_at)
                yield replace(event, identity=whole_track.identity)
            elif not any(earlier.is_continued_by(event) for earlier in earlier_events):
                yield _with_continuations(event, header.outline, hour_us, outline_at)

    def _outline(self, current: ResultFiles, hour_us: int) -> EventSummary:
        """Returns the outline of the same camera and application in another hour."""
        for files in result_files(_other_hour(current.folder, hour_us)):
            if files.app == current.app:
                # The other cameras will need that hour too.
                folders = self._archive.root.glob(f"*/{_hour_name(hour_us)}")
                return self.header(files, ([str(folder)] for folder in folders)).outline
        return EventSummary()

    def counter_logs(self, files: ResultFiles) -> Mapping[str, CounterLog]:
        """Returns the log of each line and zone in *files*."""
        return self._cached_events(files).logs

    def zone_levels(self, files: ResultFiles) -> Mapping[str, list[tuple[int, int]]]:
        """Returns the ``levels`` of the :class:`EventSummary` of *files*."""
        return self._cached_events(files).summary.levels

    def header(self, files: ResultFiles, upcoming: Iterable[list[str]] = ()) -> CacheHeader:
        """Returns the current header of *files*. *upcoming* are folders that are needed next."""
        header = self._headers.get(files) or read_header(files)
        if header is None or header.read < files.lines or not applies_to(header, files):
            header = self._cached_events(files, upcoming).header
        self._remember(files, header)
        return header

    def _overview(self, files: ResultFiles, upcoming: Iterable[list[str]] = ()) -> CacheHeader:
        """Returns the :meth:`header` without counts. Its outline has only the ends and peaks."""
        overview = self._overviews.get(files)
        if overview is None:
            header = self.header(files, upcoming)
            whole = header.outline
            outline = EventSummary(first=whole.first, last=whole.last, peaks=whole.peaks)
            overview = replace(header, counts={}, outline=outline)
            if not files.lines and applies_to(header, files):
                self._overviews.put(files, overview)
        return overview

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
        cached = self._stored_events(files)
        if _is_expensive(files, cached):
            with self._subprocess_lock:
                cached = self._stored_events(files)
                if _is_expensive(files, cached):  # still
                    return self._read_in_subprocess(files, upcoming)

        if cached is None or cached.header.read < files.lines:
            replaces_cache = cached is None and os.path.exists(files.path(EVENTS_SUFFIX))
            try:
                cached = updated(files, cached)
            except FileNotFoundError:  # packed or deleted meanwhile
                return cached or CachedEvents()
            except OSError as error:
                raise HistoryError(f"{error.filename}: {error.strerror}") from None
            self._keep(files, cached, save=replaces_cache)
        return cached

    def _events_in_memory(self, files: ResultFiles) -> CachedEvents | None:
        folder, cached = self._growing.get((files.camera, files.app), ("", CachedEvents()))
        if folder == files.folder and applies_to(cached.header, files):
            return cached
        data = self._unsaved.get((files.folder, files.app))
        return decode_cache(BytesIO(data), files) if data else None

    def _stored_events(self, files: ResultFiles) -> CachedEvents | None:
        in_memory = self._events_in_memory(files)
        if in_memory is not None and files.lines - in_memory.header.read <= _INLINE_BYTES:
            return in_memory
        return read_cache(files) or in_memory

    def _read_in_subprocess(
        self, first: ResultFiles, upcoming: Iterable[list[str]]
    ) -> CachedEvents:
        """Returns the events of *first*, and keeps those of the *upcoming* folders for later."""
        batch = [first]
        for folders in upcoming:
            for files in _files_in(folders):
                if files != first and _is_expensive(files, self._stored_events(files)):
                    batch.append(files)

        summaries = summarise_apart(batch[:_BATCH_FILES], _SEARCH_SECONDS)
        for files, cached in zip(batch, summaries, strict=False):
            self._keep(files, cached or CachedEvents(), save=cached is not None)
        return summaries[0] or CachedEvents()

    def _keep(self, files: ResultFiles, cached: CachedEvents, *, save: bool) -> None:
        self._remember(files, cached.header)
        is_saved = False
        if save and self._may_save and self._may_save(files.camera, files.path(EVENTS_SUFFIX)):
            with suppress(OSError):  # on a full or read-only disk, memory is the only cache
                is_saved = save_cache(files, cached)

        pipeline = files.camera, files.app
        newest_folder, _ = self._growing.get(pipeline, ("", None))
        is_growing = files.lines > 0 and files.folder >= newest_folder
        if is_growing:
            self._growing[pipeline] = files.folder, cached
        data = None if is_saved or is_growing else encode_cache(cached)
        self._unsaved.put((files.folder, files.app), data)

    def _remember(self, files: ResultFiles, header: CacheHeader) -> None:
        if not files.lines and applies_to(header, files):
            self._headers.put(files, header)


def _page_of_latest(
    query: EventQuery,
    node: str,
    pipelines: Sequence[Sequence[ResultFiles]],
    earliest_us: int,
    accepts_short_page: bool,
) -> FoundEvents | None:
    """Returns a page from the ends of the *pipelines*' files, which begin at *earliest_us*.

    Returns None if they cannot be read quickly, or have too few events: less than a full page, or
    with *accepts_short_page*, none.
    """
    last_us = max(newest_us(pipeline_hours[0]) for pipeline_hours in pipelines)
    spans_us = [_RECENT_SPAN_US]
    if accepts_short_page:
        spans_us.append(_LONGER_RECENT_SPAN_US)

    for span_us in spans_us:
        since_us = last_us - span_us
        if since_us - HIDDEN_US < earliest_us:
            return None

        page = FoundEvents([], (since_us, ""), FilterChoices(), [])
        matches: list[EventMatch] = []
        for pipeline_hours in pipelines:
            events = events_since(pipeline_hours, since_us)
            if events is None:
                return None
            for event in events:
                page.choices.add_event(pipeline_hours[0], event)
                if query.selects(event):
                    matches.append((pipeline_hours[0], event))

        page.events.extend(newest_rows(node, matches, query))
        if len(page.events) > query.limit:
            return _cut_to_limit(page, query.limit)
        if page.events and accepts_short_page:
            return page
    return None


def _add_names(page: FoundEvents, headers: Mapping[ResultFiles, CacheHeader]) -> None:
    for files, header in headers.items():
        page.choices.add_header(files, header)
        if header.error:
            page.notes.append(header.error)


def _cut_to_limit(page: FoundEvents, limit: int) -> FoundEvents:
    events = page.events[:limit]
    return page._replace(events=events, next=events[-1].position)


def _may_match(header: CacheHeader, query: EventQuery) -> bool:
    """Returns whether the hour has any event of the query's kind, speed and class."""
    counts = {"track": header.tracks, "crossing": header.crossings, "event": header.own_events}
    if not counts.get(query.sought_kind, sum(counts.values())):
        return False
    if query.faster_than is not None and header.top_speed <= query.faster_than:
        return False
    return not query.label or query.label.casefold() in map(str.casefold, header.labels)


def _folders_from(hours: _Hours, start_hour_us: int, count: int) -> Iterator[list[str]]:
    """Yields the folders of *count* hours, from *start_hour_us* backwards."""
    older_hours = (folders for hour_us, folders in hours.items() if hour_us <= start_hour_us)
    return islice(older_hours, count)


def _is_expensive(files: ResultFiles, cached: CachedEvents | None) -> bool:
    """Returns whether bringing *cached* up to date needs a subprocess."""
    if cached is None:
        return bool(files.packed) or files.lines > _INLINE_BYTES
    return files.lines - cached.header.read > _INLINE_BYTES


def _files_in(folders: Iterable[str], *, is_overview: bool = False) -> Iterator[ResultFiles]:
    return (files for folder in folders for files in result_files(folder, is_overview=is_overview))


def _hour_name(hour_us: int) -> str:
    return time.strftime("%Y-%m-%d/%H", time.gmtime(hour_us // 1_000_000))


def _other_hour(folder: str, hour_us: int) -> str:
    camera_folder, _day, _hour = folder.rsplit("/", 2)
    return f"{camera_folder}/{_hour_name(hour_us)}"


def _with_continuations(
    event: StoredEvent,
    outline: EventSummary,
    hour_us: int,
    outline_at: Callable[[int], EventSummary],
) -> StoredEvent:
    """Returns *event* with the end and the values that its track has in later hours."""
    part = event
    while part in outline.events:
        hour_us += HOUR_US
        next_outline = outline_at(hour_us)
        next_part = next(filter(part.is_continued_by, next_outline.events), None)
        if next_part is None or not outline.is_continued_by(next_outline):
            break

        outline = next_outline
        part = next_part
        zones = tuple(sorted({*event.zones, *part.zones}))
        identity = part.identity or event.identity
        stays = longest_stays(event.stays, part.stays)
        event = replace(event, end_us=part.end_us, zones=zones, identity=identity, stays=stays)
        event = replace(event, attributes=part.attributes | event.attributes)
    return event
