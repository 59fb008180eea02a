"""Finds the tracks in one node's history whose vectors are nearest to that of a text."""

from __future__ import annotations

import heapq
import time
from contextlib import suppress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.events.cache import read_header, result_files
from edgesdk.history.events.listing import EventQuery, EventRow
from edgesdk.history.events.marks import show_marks
from edgesdk.history.store.vectors import HourVectors, Rows, RowState, read_vectors
from edgesdk.history.view_requests import NodeEvents
from edgesdk.models.siglip.files import NAME
from edgesdk.site.search.messages import NodeMatches, VectorQuery
from edgesdk.site.search.tracks import RecordedHour, SearchedTracks, label_hash

_COUNTING_S = 0.3  # after this long, the tracks that wait are estimated
# A row may be of a track whose results have expired, or whose class has changed since.
_CANDIDATES_PER_MATCH = 3
_MAX_NAMED_CAMERAS = 10


class _Candidate(NamedTuple):
    similarity: float
    key: int
    hour: RecordedHour


def rank(tracks: SearchedTracks, query: VectorQuery, caller: str | None) -> NodeMatches:
    """Answers *caller*, which is as in CameraAccess. Raises UsageError and HistoryError."""
    if query.model != NAME:
        raise UsageError("it has another search model; install the same release on all nodes")
    tracks.archive.check_version()

    filters = query.filters
    page = _page_without_events(tracks, caller)
    cameras = _cameras_to_search(tracks, page, filters, caller)
    ranking = _Ranking(tracks, query, NodeMatches(page))
    for hour in tracks.hours(cameras, filters.start_us, filters.end_us):
        ranking.add(hour)
    return ranking.finish()


def _page_without_events(tracks: SearchedTracks, caller: str | None) -> NodeEvents:
    access = tracks.access
    titles = access.titles(tracks.archive.cameras(), caller)
    return NodeEvents(
        notes=access.disk_notes(),
        cameras=titles,
        places={name: access.place(name) for name in titles},
        shared=access.shared_cameras(),
        source=access.owner,
    )


def _cameras_to_search(
    tracks: SearchedTracks, page: NodeEvents, filters: EventQuery, caller: str | None
) -> list[str]:
    """Returns those cameras of *filters* that can be searched, and notes the others in *page*."""
    cameras = []
    left_out: dict[str, list[str]] = {}  # by reason
    for name, place in (page.places or {}).items():
        if filters.camera not in ("", name) or filters.place not in ("", place):
            continue
        if not tracks.access.is_searched(name):
            left_out.setdefault("search is off or the camera was removed", []).append(name)
        elif tracks.access.refusal(name, caller):  # a rank tells what an object looks like
            reason = "frames may not leave the node or its site; search in the node's own web UI"
            left_out.setdefault(reason, []).append(name)
        elif name not in page.shared and not tracks.has_recordings(name):  # a standby has none
            left_out.setdefault("there is no recorded video", []).append(name)
        else:
            cameras.append(name)

    for reason, names in left_out.items():
        listed = ", ".join(names[:_MAX_NAMED_CAMERAS])
        if len(names) > _MAX_NAMED_CAMERAS:
            listed += f" and {len(names) - _MAX_NAMED_CAMERAS} more"
        page.notes.append(f"{listed} cannot be searched, because {reason}")
    return cameras


class _Ranking:
    """Fills *matches*, and holds the vectors of one hour at a time."""

    def __init__(self, tracks: SearchedTracks, query: VectorQuery, matches: NodeMatches) -> None:
        self._tracks = tracks
        self._filters = query.filters
        self._matches = matches
        text = np.frombuffer(query.vector, np.int8).astype(np.float32)
        self._text = text / max(float(np.linalg.norm(text)), 1.0)
        self._best: list[_Candidate] = []  # a heap
        self._counting_s = 0.0

    def add(self, hour: RecordedHour) -> None:
        try:
            stored = read_vectors(hour.folder)
            self._consider(hour, stored.rows)
            if not stored.is_complete(hour.frames_bytes):
                self._matches.unindexed += self._count_waiting(hour, stored)
        except (HistoryError, OSError) as error:
            self._matches.page.notes.append(str(error))

    def _consider(self, hour: RecordedHour, rows: Rows) -> None:
        # Unlike a matrix product, this needs no copy in float32, and starts no threads.
        similarities = np.einsum("ij,j->i", rows["vector"], self._text)
        similarities /= np.maximum(rows["length"], 1)

        capacity = _CANDIDATES_PER_MATCH * self._filters.limit
        threshold = self._best[0].similarity if len(self._best) == capacity else -np.inf
        positions = np.flatnonzero(similarities > threshold)
        if not len(positions):
            return

        for position in positions[self._passes_filters(hour, rows[positions])]:
            candidate = _Candidate(float(similarities[position]), int(rows["key"][position]), hour)
            heapq.heappush(self._best, candidate)
            if len(self._best) > capacity:
                heapq.heappop(self._best)

    def _passes_filters(self, hour: RecordedHour, rows: Rows) -> NDArray[np.bool_]:
        filters = self._filters
        passes: NDArray[np.bool_] = rows["state"] == RowState.INDEXED
        passes &= (filters.start_us <= rows["start_us"]) & (rows["start_us"] < filters.end_us)
        if filters.label:
            passes &= rows["label"] == label_hash(filters.label)
        if filters.zone or filters.identity:  # only the results have these
            keys = np.fromiter(self._tracks.of_hour(hour, filters), np.uint64)
            passes &= np.isin(rows["key"], keys)
        return passes

    def _count_waiting(self, hour: RecordedHour, stored: HourVectors) -> int:
        if self._counting_s > _COUNTING_S:
            self._matches.is_estimate = True
            headers = filter(None, map(read_header, result_files(hour.folder)))
            return max(0, max((header.tracks for header in headers), default=0) - len(stored.rows))

        start_s = time.monotonic()
        waiting = self._tracks.waiting(hour, stored, self._filters)
        self._counting_s += time.monotonic() - start_s
        return len(waiting)

    def finish(self) -> NodeMatches:
        """Looks the best candidates up among the events."""
        matches = self._matches
        page = matches.page
        candidates = sorted(self._best, reverse=True)
        found: dict[int, EventRow] = {}  # by the candidates' positions
        examined_hours = set()
        for position, (similarity, _, hour) in enumerate(candidates):
            if len(page.events) == self._filters.limit:
                matches.has_more = True
                break
            if hour not in examined_hours:
                examined_hours.add(hour)
                found |= self._look_up(hour, candidates)

            track = found.get(position)
            if track is not None and track.id not in matches.similarities:
                matches.similarities[track.id] = similarity
                track.title = (page.cameras or {})[track.camera]
                track.place = (page.places or {})[track.camera]
                track.video = "recorded"  # or its vector would have been deleted
                page.events.append(track)

        with suppress(OSError):  # unreadable marks must not hide the events
            show_marks(self._tracks.archive, self._tracks.new_index(), page.events)
        return matches

    def _look_up(self, hour: RecordedHour, candidates: list[_Candidate]) -> dict[int, EventRow]:
        """Returns the tracks of those *candidates* that are in *hour*, by their positions."""
        tracks = self._tracks.of_hour(hour, self._filters)
        return {
            position: tracks[candidate.key]
            for position, candidate in enumerate(candidates)
            if candidate.hour == hour and candidate.key in tracks
        }
