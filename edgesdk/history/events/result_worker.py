"""Updates the caches of events and counts ahead of the requests for them."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from edgesdk.errors import EdgeError
from edgesdk.history.counts.days import count_day, is_day_cached, save_day
from edgesdk.history.counts.logs import CounterLog, SlotCounts
from edgesdk.history.events import cache
from edgesdk.history.events.cache import ResultFiles, read_cache, read_header, result_files
from edgesdk.history.store.hour_files import EVENTS_SUFFIX, EVENTS_TAG, is_cache_file
from edgesdk.history.store.line_types import line_types
from edgesdk.support.child import Child

# Fewer new results than this are read when they are requested.
_BEHIND_BYTES = 256 << 10


class _Refresh(msgspec.Struct):
    folders: list[str]
    days: list[str]
    parent: int


def _is_behind(files: ResultFiles) -> bool:
    """Returns whether the cache of *files* is worth updating ahead of a request."""
    header = read_header(files)
    if header is None or not cache.applies_to(header, files):
        is_unusable = is_cache_file(Path(files.path(EVENTS_SUFFIX)), EVENTS_TAG)
        return is_unusable or bool(files.packed) or files.lines > _BEHIND_BYTES
    return files.lines - header.read > _BEHIND_BYTES


def refresh_hour(folder: str) -> None:
    """Updates the caches in an hour's *folder*, in this process."""
    for files in filter(_is_behind, result_files(folder)):
        with suppress(EdgeError, OSError):  # a request for these events reports it
            cache.save_cache(files, cache.updated(files, read_cache(files)))
            if files.lines:
                line_types(files.path(".jsonl"), remember=True)


class CacheRefresher:
    """Updates event caches ahead of requests, in a subprocess of low priority. For one thread."""

    def __init__(self) -> None:
        self._process: Child | None = None
        self._settled_ns: dict[str, int] = {}  # the modification times of up-to-date folders
        self._uncounted: set[str] = set()  # tried already, so that a full disk starts no process

    def start(self, folders: Sequence[str], days: Sequence[str] = ()) -> None:
        """Starts on those hours' *folders* that need it, in order, unless it is still busy.

        It then caches the counts in those folders of *days* that have none.
        """
        if self._process is not None and self._process.is_running:
            return

        hours = self._hours_to_refresh(folders)
        uncounted = [day for day in days if not is_day_cached(day)]
        if hours or not self._uncounted.issuperset(uncounted):
            self._process = Child(f"{__name__}:_refresh", priority="low", share_stderr=True)
            self._process.start(msgspec.json.encode(_Refresh(hours, uncounted, os.getpid())))
        self._uncounted = set(uncounted)

    def _hours_to_refresh(self, folders: Sequence[str]) -> list[str]:
        """Returns the first of *folders* that is behind, and the later ones that may be."""
        settled_ns: dict[str, int] = {}
        for index, folder in enumerate(folders):
            with suppress(OSError):
                modified_ns = os.stat(folder).st_mtime_ns
                is_unchanged = self._settled_ns.get(folder) == modified_ns
                changed_files = [] if is_unchanged else result_files(folder)
                if any(map(_is_behind, changed_files)):
                    self._settled_ns.update(settled_ns)
                    later_hours = folders[index + 1 :]
                    return [folder, *(hour for hour in later_hours if hour not in self._settled_ns)]

                # Appending leaves a folder's time as it is, so only a packed hour is settled.
                if not any(files.lines for files in changed_files):
                    settled_ns[folder] = modified_ns

        self._settled_ns = settled_ns  # a complete pass forgets the folders that have expired
        return []

    def close(self) -> None:
        """Ends the subprocess."""
        if self._process is not None:
            self._process.kill(wait_s=0.2)


def _refresh(data: bytes) -> None:
    def read_hour(files: ResultFiles) -> tuple[dict[str, SlotCounts], str]:
        header = read_header(files)
        if header is None or header.read < files.lines or not cache.applies_to(header, files):
            header = cache.updated(files, read_cache(files)).header
        return header.counts, header.error

    def read_logs(files: ResultFiles) -> Mapping[str, CounterLog]:
        return cache.updated(files, read_cache(files)).logs

    request = msgspec.json.decode(data, type=_Refresh)
    for folder in request.folders:
        if os.getppid() != request.parent:
            return
        refresh_hour(folder)

    for folder in request.days:
        if os.getppid() != request.parent:
            return
        with suppress(EdgeError, OSError):  # a request for these counts reports it
            save_day(folder, count_day(folder, read_hour, read_logs))
