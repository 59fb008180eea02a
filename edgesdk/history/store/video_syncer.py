"""Makes the video of people and moving objects survive a power cut, and syncs no still scene."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike, NDArray

from edgesdk.capture.recording.files import FRAMES_FILE, hour_folder, video_ms
from edgesdk.errors import HistoryError
from edgesdk.graph.operators.objects.classes import PEOPLE
from edgesdk.history.store.file_syncer import FileSyncer
from edgesdk.history.store.hour_folders import names_in
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.time_units import HOUR, MILLISECOND, SECOND

# Half of the 5 s that a cut may cost. The rest is for the recorder's batches and a slow card.
_INTERVAL_S = 2.5
HOLD_S = 10.0
"""How long video is synced after an active object, which may be missed, or be analysed seldom."""
_PERSON_HOLD_S = 25.0  # a gate passes a still scene every 10 s, and one such frame may miss them
_STAY_S = 60.0  # until an object that has stopped counts as parked
_PERSON_STAY_S = 3600.0  # without a person's movement, until those in view count as posters
_START_S = 5.0  # objects that a stream shows this early were parked before
_WRITEBACK_NS = 35 * SECOND  # Linux has written older data by itself
# A detector's jitter: a share of the box's width or height, and a minimum.
_JITTER_SHARE = 0.15
_JITTER_PIXELS = 4.0
# A place where an object was seen gains 1 in each frame that shows one there. A movement clears
# those without credit: that keeps a car that is found in over a third of the frames, but no trail.
_PLACE = np.dtype(
    [("box", np.float32, 4), ("credit", np.float32), ("parked_s", np.float64), ("was_there", bool)]
)
_MISS_COST = 0.5
_MAX_CREDIT = 50


class MovementDetector:
    """Tells the moving objects of one stream of boxes from parked ones. Pure."""

    def __init__(self) -> None:
        self._places = np.zeros(0, _PLACE)
        self._start_s = math.inf
        self._people_parked_s = -math.inf

    def hold_s(self, boxes: ArrayLike, labels: Sequence[str], now_s: float) -> float:
        """Returns how long to sync after a frame with these *boxes* (x1, y1, x2, y2 in pixels).

        That is 0 unless one has moved, or has come to rest within the last minute; within the last
        hour if it is a person. Slow movement adds up, and a parked car may be missed at times.
        """
        self._start_s = min(self._start_s, now_s)
        corners = np.asarray(boxes, np.float32).reshape(-1, 4)
        if not len(corners):
            return 0.0

        places = self._places
        resting, taken = _near_pairs(corners, places["box"])
        change = np.full(len(places), -_MISS_COST)
        change[taken] = 1
        places["credit"] = np.clip(places["credit"] + change, 0, _MAX_CREDIT)

        is_person = np.array([label.lower() in PEOPLE for label in labels])
        moved = np.delete(corners, resting, axis=0)
        if not len(moved):
            # A poster was there from the start, and a passer-by says nothing about it.
            has_visitor = (is_person[resting] & ~places["was_there"][taken]).any()
            if has_visitor and now_s < self._people_parked_s:
                return _PERSON_HOLD_S
            return HOLD_S if (places["parked_s"][taken] > now_s).any() else 0.0

        is_start = now_s < self._start_s + _START_S
        if not is_start and np.delete(is_person, resting).any():
            self._people_parked_s = now_s + _PERSON_STAY_S
        new = np.zeros(len(moved), _PLACE)
        new["box"] = moved
        new["credit"] = 1
        new["was_there"] = is_start
        new["parked_s"] = now_s if is_start else now_s + _STAY_S
        self._places = np.concatenate([places[places["credit"] > 0], new])
        return HOLD_S


def _near_pairs(
    boxes: NDArray[np.float32], places: NDArray[np.float32]
) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Returns the indexes of the *boxes* (n, 4) and *places* (m, 4) that differ only by jitter."""
    sizes = np.tile(boxes[:, 2:] - boxes[:, :2], 2)
    jitter = np.maximum(_JITTER_SHARE * sizes, _JITTER_PIXELS)
    # The left edge rules out most pairs of a crowd, at a fraction of the cost of all four.
    box, place = np.nonzero(abs(boxes[:, :1] - places[:, 0].copy()) <= jitter[:, :1])
    is_near = (abs(boxes[box] - places[place]) <= jitter[box]).all(axis=1)
    return box[is_near], place[is_near]


class VideoSyncer:
    """Syncs the newest video of active cameras with *syncer*, on a thread that starts with the
    first one. *folder_of* returns a camera's folder, and may wait. Thread-safe.

    It finds the files by their names, so it serves the recorders of all processes.
    """

    def __init__(self, folder_of: Callable[[str], Path], syncer: FileSyncer) -> None:
        self._folder_of = folder_of
        self._syncer = syncer
        self._activity: dict[str, tuple[int, float]] = {}  # the last capture time, and the end
        self._synced_sizes: dict[Path, int] = {}
        self._loop = BackgroundLoop("video sync", self._sync, None, delay_s=None)

    def note_activity(self, camera: str, utc_ns: int, hold_s: float) -> None:
        """Syncs the video around the capture time *utc_ns*, and the next *hold_s*. Never waits."""
        _, end_s = self._activity.get(camera, (0, 0.0))
        self._activity[camera] = utc_ns, max(end_s, loop_time() + hold_s)
        self._loop.start()
        self._loop.wake()

    def close(self) -> None:
        """Starts no further sync. Idempotent."""
        self._loop.stop()

    def _sync(self) -> None:
        start_s = loop_time()
        sizes = {}
        for camera, (utc_ns, end_s) in self._activity.copy().items():
            if start_s < end_s:
                self._loop.wake()
                with suppress(OSError, HistoryError):  # the recorder reports an absent disk
                    for file in _files_around(self._folder_of(camera), utc_ns):
                        with suppress(FileNotFoundError):
                            sizes[file] = file.stat().st_size

        for file, size in sizes.items():
            if size != self._synced_sizes.get(file):
                self._syncer.sync_now(file, is_new=file not in self._synced_sizes)
        self._synced_sizes = sizes
        self._loop.sleep(start_s + _INTERVAL_S - loop_time())


def _files_around(camera: Path, utc_ns: int) -> list[Path]:
    """Returns the indexes, and then the videos, that may have unsynced frames near *utc_ns*."""
    videos: list[Path] = []
    hour_ns = utc_ns - utc_ns % HOUR
    for start_ns in (hour_ns - HOUR, hour_ns, hour_ns + HOUR):
        hour = hour_folder(camera, start_ns)
        for name in sorted(names_in(hour)):
            if (file_ms := video_ms(name)) is None:
                continue
            age_ns = utc_ns - start_ns - file_ms * MILLISECOND
            if age_ns > _WRITEBACK_NS:
                videos = [hour / name]  # only the last of these can still have been written
            elif age_ns > -_WRITEBACK_NS:  # later ones are from before the clock was set back
                videos.append(hour / name)
    return [*{video.with_name(FRAMES_FILE) for video in videos}, *videos]
