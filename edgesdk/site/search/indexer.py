"""Stores a vector for each recorded track in the background, newest first.

The files are its only state: a track waits for as long as its hour has no row for it.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path

import numpy as np

from edgesdk.errors import CaptureError, EdgeError, HistoryError
from edgesdk.history.counts.logs import HOUR_US
from edgesdk.history.events.listing import LATEST_US, EventRow
from edgesdk.history.store import vectors
from edgesdk.history.store.hour_files import VECTORS_FILE
from edgesdk.history.store.vectors import RowState
from edgesdk.site.search.holders import ModelHolders
from edgesdk.site.search.tracks import RecordedHour, SearchedTracks, key_of, label_hash, now_us
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.time_units import MICROSECOND, MILLISECOND

log = logging.getLogger(__name__)

_INTERVAL_S = 10.0
_PASS_S = 30.0  # after this long, a pass begins again with the newest tracks
_SWEEP_S = 600.0  # between passes over all hours
_FAILURE_PAUSE_S = 30.0
_MAX_ASKING_PAUSE_S = 240.0
_CONNECTING_S = 15.0  # after a start, until a holder should have connected
_CPU_SHARE = 0.2  # of one core. The thread shares the GIL, so a lower priority would delay frames

_ENDED_US = 5_000_000  # without a sighting
_LONG_TRACK_US = 60_000_000  # a parked car must not wait until it leaves
_WRITING_US = 60_000_000  # newer video may not be on the disk yet


class Indexer:
    """Indexes the searched cameras of *tracks* with *holders*. Thread-safe.

    Attributes:
        problems: Says why tracks wait.
    """

    def __init__(self, tracks: SearchedTracks, holders: ModelHolders) -> None:
        self.problems = OpenProblems(log)
        self._tracks = tracks
        self._holders = holders
        self._swept_cameras: list[str] = []
        self._sweep_at_s = 0.0
        self._ask_at_s = 0.0
        self._report_from_s = loop_time() + (_CONNECTING_S if holders.has_cluster else 0)
        self._questions = 0  # to the peers, since a holder last served every camera
        self._pause_s = _INTERVAL_S
        self._complete: dict[RecordedHour, int] = {}  # with the times of their files
        self._faults: dict[str, str] = {}  # of the current pass, by subject
        self._loop = BackgroundLoop("search index", self._pass, lambda: self._pause_s, gather_s=1)

    def wake(self) -> None:
        """Starts it, or makes it examine all hours and look for a holder now."""
        self._sweep_at_s = 0.0
        self._ask_at_s = 0.0
        self._loop.start()
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def _pass(self) -> None:
        self._faults = {}
        is_finished = False
        try:
            is_finished = self._index(self._served_cameras())
            self._pause_s = _INTERVAL_S if is_finished else 0.0
        except (EdgeError, OSError) as error:
            self._faults[""] = f"events are not being indexed for search: {error}"
            self._pause_s = _FAILURE_PAUSE_S
        finally:
            self._holders.disconnect()
            if not is_finished:
                self._sweep_at_s = 0.0
        if not self._loop.is_stopped:
            self.problems.update(
                NodeProblem("search", f"search {subject}", text)
                for subject, text in self._faults.items()
            )

    def _served_cameras(self) -> list[str]:
        """Returns the searched cameras that have a holder, and reports the others."""
        cameras = list(filter(self._tracks.access.is_searched, self._tracks.archive.cameras()))
        holders = self._holders.known()  # once, or a new one would serve only the later cameras
        is_served = all(self._holder_of(camera, holders) for camera in cameras)
        if not is_served and loop_time() >= self._ask_at_s:
            self._questions += 1
            pause_s = backoff_delay(self._questions, _INTERVAL_S, _MAX_ASKING_PAUSE_S)
            self._ask_at_s = loop_time() + pause_s
            self._holders.ask_peers()
            holders = self._holders.known()

        unserved = [camera for camera in cameras if not self._holder_of(camera, holders)]
        if not unserved:
            self._questions = 0
        elif loop_time() >= self._report_from_s:
            reason = self._holders.lack()
            if holders:
                reason = "their setting frames excludes each node that has the search model"
            self._faults["model"] = f"the events of {', '.join(unserved)} wait for search: {reason}"
        return [camera for camera in cameras if camera not in unserved]

    def _holder_of(self, camera: str, holders: list[str]) -> str:
        """Returns the first holder that may have the frames of *camera*; empty if there is none."""
        access = self._tracks.access
        for holder in holders:
            if holder == access.node or not access.refusal(camera, holder):
                return holder
        return ""

    def _index(self, cameras: list[str]) -> bool:
        """Returns whether it has finished. A sweep covers all hours, and otherwise two suffice."""
        is_sweep = cameras != self._swept_cameras or loop_time() >= self._sweep_at_s
        hours = self._tracks.hours(cameras, 0 if is_sweep else now_us() - 2 * HOUR_US)
        if is_sweep:
            self._swept_cameras = cameras
            self._sweep_at_s = loop_time() + _SWEEP_S
            self._complete = {hour: self._complete[hour] for hour in self._complete.keys() & hours}

        end_s = math.inf
        for _, same_hours in groupby(hours, lambda hour: hour.start_us):
            due = [(track, hour) for hour in same_hours for track in self._due_tracks(hour)]
            for track, hour in sorted(due, key=lambda entry: -entry[0].start_us):
                end_s = min(end_s, loop_time() + _PASS_S)
                if loop_time() > end_s or self._loop.is_stopped:
                    return False
                with self._at_limited_cost():
                    self._index_track(track, hour)
        return True

    def _due_tracks(self, hour: RecordedHour) -> list[EventRow]:
        """Returns the tracks to index now, and marks an hour that is over and needs nothing."""
        folder = Path(hour.folder)
        is_done = self._loop.is_stopped or self._complete.get(hour) == _modified_ns(folder)
        if is_done:
            return []

        try:
            with self._at_limited_cost():
                stored = vectors.read_vectors(folder)
                if stored.is_complete(hour.frames_bytes):
                    self._complete[hour] = _modified_ns(folder)
                    return []
                analysed_us = self._tracks.analysed_until_us(hour)
                waiting = self._tracks.waiting(hour, stored)
        except (HistoryError, OSError):
            return []  # a search reports it, and the other hours go on

        if self._loop.is_stopped:  # which has ended the pause; the file may have another writer now
            return []
        if stored.is_damaged:
            log.warning("%s is damaged, and is computed again", folder / VECTORS_FILE)
            vectors.drop_unusable_rows(folder)
        elif hour.is_over and not waiting:
            vectors.append_rows(folder, vectors.new_row(RowState.COMPLETE, key=hour.frames_bytes))
        return [track for track in waiting if _is_due(track, analysed_us.get(track.app, LATEST_US))]

    def _index_track(self, track: EventRow, hour: RecordedHour) -> None:
        from edgesdk.site.search.crops import crop_of  # loads FFmpeg

        is_recent = now_us() - track.best_us < _WRITING_US
        crop = None
        with suppress(CaptureError):
            crop = crop_of(self._tracks.archive, track, is_being_written=is_recent)
        # A reload may have restricted its frames meanwhile.
        holder = self._holder_of(hour.camera, self._holders.known())
        if not holder or not self._tracks.access.is_searched(hour.camera):
            return

        vector = None if crop is None else self._holders.embed_crop(holder, crop.jpeg)
        if crop is not None and vector is not None:
            row = vectors.new_row(
                RowState.INDEXED,
                key=key_of(track),
                start_us=track.start_us,
                label=label_hash(track.label),
                video_ms=(crop.video_ns - hour.start_us * MICROSECOND) // MILLISECOND,
                vector=np.frombuffer(vector, np.int8),
            )
        elif not is_recent:
            row = vectors.new_row(RowState.WITHOUT_VIDEO, key=key_of(track))
        else:
            return
        vectors.append_rows(Path(hour.folder), row)

    @contextmanager
    def _at_limited_cost(self) -> Iterator[None]:
        """Pauses after the block for as long as its CPU time exceeds the thread's share."""
        start_s = time.monotonic()
        start_cpu_s = time.thread_time()
        yield
        cpu_s = time.thread_time() - start_cpu_s
        self._loop.sleep(cpu_s / _CPU_SHARE - (time.monotonic() - start_s))


def _is_due(track: EventRow, analysed_us: int) -> bool:
    """A track waits for its end, since a better frame may follow."""
    is_in_view = analysed_us - track.end_us < _ENDED_US
    return not is_in_view or track.end_us - track.start_us > _LONG_TRACK_US


def _modified_ns(folder: Path) -> int:
    """Returns the time of the vectors in *folder*; 0 if there are none."""
    with suppress(OSError):
        return (folder / VECTORS_FILE).stat().st_mtime_ns
    return 0
