"""Lists the hours and the tracks of a history that a search covers."""

from __future__ import annotations

import hashlib
import os
import time
import zlib
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from edgesdk.capture.recording.files import FRAMES_FILE
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.counts.logs import HOUR_US
from edgesdk.history.events.cache import result_files
from edgesdk.history.events.index import EventIndex
from edgesdk.history.events.listing import LATEST_US, EventQuery, EventRow
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_folders import days_of, hours_of
from edgesdk.history.store.vectors import HourVectors
from edgesdk.support.time_units import DAY, MICROSECOND

# Results can arrive this long after their hour has ended.
_LATE_US = 600_000_000
_GROWING_S = 10.0
_ALL_TRACKS = EventQuery()


class RecordedHour(NamedTuple):
    """Names an hour that may have video. *frames_bytes* is the size of its index of frames."""

    start_us: int
    camera: str
    folder: str
    frames_bytes: int

    @property
    def is_over(self) -> bool:
        """Returns whether all of its results have arrived."""
        return self.start_us + HOUR_US + _LATE_US < now_us()


def now_us() -> int:
    return time.time_ns() // MICROSECOND


def key_of(track: EventRow) -> int:
    """Identifies *track* in its hour. A change of its class makes it another one."""
    facts = f"{track.app}/{track.track}/{track.start_us}/{track.label}"
    return int.from_bytes(hashlib.blake2b(facts.encode(), digest_size=8).digest(), "little")


def label_hash(label: str) -> int:
    return zlib.crc32(label.casefold().encode(errors="replace"))


class SearchedTracks:
    """Reads the tracks in *archive*. Thread-safe. Methods raise HistoryError."""

    def __init__(self, archive: Archive, access: CameraAccess) -> None:
        self.archive = archive
        self.access = access
        self._recent = 0, self.new_index()

    def new_index(self) -> EventIndex:
        return EventIndex(self.archive, self.access.may_save_cache)

    def hours(
        self, cameras: Iterable[str], start_us: int = 0, end_us: int = LATEST_US
    ) -> list[RecordedHour]:
        """Returns the hours of *cameras* that overlap the period, newest first."""
        hours = []
        for camera in cameras:
            last_recorded_us = None
            for hour_us, folder in self._hour_folders(camera, start_us - 2 * HOUR_US, end_us):
                frames_bytes = _frames_bytes(folder)
                # The last video file of an hour reaches into the next.
                has_video = frames_bytes or last_recorded_us == hour_us - HOUR_US
                if has_video and start_us - HOUR_US < hour_us:
                    hours.append(RecordedHour(hour_us, camera, folder, frames_bytes))
                if frames_bytes:
                    last_recorded_us = hour_us
        return sorted(hours, reverse=True)

    def has_recordings(self, camera: str) -> bool:
        return any(_frames_bytes(folder) for _, folder in self.archive.hour_paths(camera))

    def _hour_folders(self, camera: str, after_us: int, end_us: int) -> list[tuple[int, str]]:
        """Returns start and folder of the hours that begin in the period, oldest first."""
        folders = []
        for day_ns, day_folder in days_of(str(self.archive.root / camera)):
            if after_us * MICROSECOND < day_ns + DAY:
                for hour_ns, folder in hours_of(day_ns, day_folder):
                    folders.append((hour_ns // MICROSECOND, folder))
        return sorted(entry for entry in folders if after_us < entry[0] < end_us)

    def of_hour(self, hour: RecordedHour, filters: EventQuery = _ALL_TRACKS) -> dict[int, EventRow]:
        """Returns the tracks of *filters* that begin in *hour* and have a box, by their keys."""
        query = replace(filters, kind="track")
        index = self._index_for(hour)
        tracks = index.events_of_hour(query, hour.folder, hour.start_us, self.access.node)
        return {key_of(track): track for track in tracks if track.box}

    def waiting(
        self, hour: RecordedHour, vectors: HourVectors, filters: EventQuery = _ALL_TRACKS
    ) -> list[EventRow]:
        """Returns those tracks of *hour* for which *vectors* has no row."""
        indexed_keys = set(vectors.rows["key"].tolist())
        tracks = self.of_hour(hour, filters)
        return [track for key, track in tracks.items() if key not in indexed_keys]

    def analysed_until_us(self, hour: RecordedHour) -> dict[str, int]:
        """Returns the time of the last result of each application that still adds some to *hour*.

        It may be far from the clock, as for a video file. Raises OSError.
        """
        times_us = {}
        for files in result_files(hour.folder):
            if files.lines and _is_growing(files.path(".jsonl")):
                last_result = self._index_for(hour).header(files).outline.last
                times_us[files.app] = 0 if last_result is None else last_result.utc_us
        return times_us

    def _index_for(self, hour: RecordedHour) -> EventIndex:
        """An index keeps what it has read, which is worth its memory only while results grow."""
        if hour.is_over:
            return self.new_index()
        current_hour = now_us() // HOUR_US
        if self._recent[0] != current_hour:
            self._recent = current_hour, self.new_index()
        return self._recent[1]


def _is_growing(path: str) -> bool:
    try:
        return time.time() - os.stat(path).st_mtime < _GROWING_S
    except FileNotFoundError:  # it has just been packed
        return False


def _frames_bytes(folder: str) -> int:
    try:
        return os.stat(f"{folder}/{FRAMES_FILE}").st_size
    except OSError:
        return 0
