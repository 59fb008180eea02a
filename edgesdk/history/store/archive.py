"""Finds the hours, frames and results in a history folder."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import SELECTED_ROW
from edgesdk.capture.recording.files import HOUR_MS, video_ms
from edgesdk.capture.recording.recorder import FRAME_ROW, FRAMES_FILE, video_name
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.store.frame_annotations import VERDICTS_FILE
from edgesdk.history.store.hour_files import read_rows
from edgesdk.history.store.hour_folders import (
    HISTORY_VERSION,
    days_of,
    hours_of,
    names_in,
    results_of,
    until_changed,
)
from edgesdk.history.store.marks import MARK_FILE
from edgesdk.history.store.small_frames import REACH_NS, joined_with_images, joined_with_video
from edgesdk.history.store.values import (
    VALUES_FILE,
    last_incarnation,
    sample_incarnations,
    small_frames,
)
from edgesdk.support.durations import parse_time
from edgesdk.support.spans import united_spans
from edgesdk.support.stores import check_document, check_folder
from edgesdk.support.time_units import HOUR, MILLISECOND, SECOND

# A video file belongs to the hour in which it starts and may extend beyond it. Files from other
# NVRs last up to an hour.
_OVERLAP_NS = HOUR
_GAP_NS = 10 * SECOND
# The periods of a longer time range are found from file names: indexes have megabytes per hour.
_EXACT_NS = 2 * HOUR
_USUAL_FILE_NS = 30 * SECOND
_SAME_CLOCK_NS = 30 * SECOND  # a larger change between the two clocks is a jump
_FOREVER_NS = 1 << 62


def parse_moment(text: str, now_ns: int) -> int:
    """Returns the instant that *text* names, as :func:`edgesdk.support.durations.parse_time` does.
    Raises UsageError."""
    try:
        return parse_time(text, now_ns)
    except ValueError as error:
        raise UsageError(f"{text!r}: {error}") from None


class Hour(NamedTuple):
    """An hour of a camera: its folder, and when it begins, in nanoseconds since 1970."""

    camera: str
    folder: Path
    begins_ns: int

    @property
    def name(self) -> str:
        """Returns ``2026-12-17/15``."""
        return f"{self.folder.parent.name}/{self.folder.name}"

    @property
    def is_linked(self) -> bool:
        """Returns whether the hour or its day is a symbolic link, which edgesdk never makes."""
        return self.folder.is_symlink() or self.folder.parent.is_symlink()


class Archive:
    """Reads a node's history folder. The files are the only source of truth."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def check_version(self, cameras: Iterable[str] = ()) -> None:
        """Raises HistoryError where the folder, or that of one of *cameras*, has a newer format."""
        check_folder(self.root, HISTORY_VERSION, HistoryError)
        for camera in cameras:
            check_document(self.root / camera / MARK_FILE, HISTORY_VERSION, HistoryError)

    def cameras(self) -> list[str]:
        """Returns the names of the cameras that have stored data."""
        if not self.root.is_dir():
            return []
        folders = (folder for folder in self.root.iterdir() if folder.is_dir())
        return sorted(folder.name for folder in folders if next(folder.glob("????-??-??/??"), None))

    def hours(self, camera: str | None = None) -> Iterator[Hour]:
        """Yields the hours of *camera*, or of all, the oldest first."""
        hours = [
            Hour(name, Path(folder), begins_ns)
            for name in ([camera] if camera else names_in(self.root))
            for begins_ns, folder in self.hour_paths(name)
            if os.path.isdir(folder)
        ]
        yield from sorted(hours, key=lambda hour: (hour.begins_ns, hour.camera))

    def hour_paths(self, camera: str) -> Iterator[tuple[int, str]]:
        """Yields start and path of each entry that is named like an hour of *camera*, in any order.
        Much faster than :meth:`hours`."""
        for day in days_of(str(self.root / camera)):
            yield from hours_of(*day)

    def incarnation(self, camera: str) -> int:
        """Returns the last incarnation of *camera* that has stored data, or 0."""

        def latest_files(name: str) -> list[Path]:
            # By when they were written: the clock may have been set back.
            return sorted(self.root.glob(f"{camera}/????-??-??/??/{name}"), key=_written_ns)[-2:]

        last = max(map(last_incarnation, latest_files(VALUES_FILE)), default=0)
        for file in latest_files(FRAMES_FILE):
            last = max(last, *read_rows(file.parent)["incarnation"].tolist(), 0)
        return last

    def results(self, start_ns: int = 0, end_ns: int = _FOREVER_NS) -> list[Path]:
        """Returns the files with the results of all applications, the oldest first; those of whole
        hours, from *start_ns* up to *end_ns*."""
        hours = (hour for hour in self.hours() if start_ns - HOUR < hour.begins_ns < end_ns)
        return [Path(file) for hour in hours for _, file in results_of(str(hour.folder))]

    def verdicts(self, camera: str | None = None) -> list[Path]:
        """Returns the annotation files of *camera*, or of all, oldest first."""
        files = (hour.folder / VERDICTS_FILE for hour in self.hours(camera))
        return [file for file in files if file.exists()]

    def recorded(self, camera: str, start_ns: int, end_ns: int) -> list[tuple[int, int]]:
        """Returns the recorded periods of *camera*, split at gaps of ten seconds or more."""
        periods: list[tuple[int, int]] = []
        for hour in self._hours_of(camera, start_ns, end_ns):
            if end_ns - start_ns > _EXACT_NS:
                with suppress(OSError):  # no index
                    index_bytes = os.stat(f"{hour.folder}/{FRAMES_FILE}").st_size
                    periods += _named_periods(str(hour.folder), hour.begins_ns, index_bytes)
            else:
                periods += _indexed_periods(hour, start_ns, end_ns)

        return [
            (max(first_ns, start_ns), min(last_ns, end_ns))
            for first_ns, last_ns in united_spans(periods, _GAP_NS)
            if first_ns < end_ns and last_ns >= start_ns
        ]

    def extent(self) -> tuple[int, int] | None:
        """Returns the times of the first and the last recorded frame of any camera, or None."""
        periods = [one for name in self.cameras() for one in self.recorded(name, 0, _FOREVER_NS)]
        return (min(periods)[0], max(end_ns for _, end_ns in periods)) if periods else None

    def playback_start(self, camera: str, utc_ns: int, *, seek: bool) -> int | None:
        """Returns the time of the first frame from *utc_ns* on or, with *seek*, of the nearest."""
        if seek:
            return self.nearest(camera, utc_ns)
        later = self.indexes(camera, utc_ns, _FOREVER_NS)
        return next((int(rows["utc_ns"].min()) for _, rows in later), None)

    def indexes(
        self, camera: str, start_ns: int, end_ns: int
    ) -> Iterator[tuple[Hour, NDArray[np.void]]]:
        """Yields each hour that has frames of *camera* from *start_ns* up to *end_ns*, oldest
        first, and those frames as rows of FRAME_ROW."""
        for hour in self._hours_of(camera, start_ns, end_ns):
            if len(rows := _stored_rows(hour, start_ns, end_ns)):
                yield hour, rows

    def nearest(self, camera: str, utc_ns: int) -> int | None:
        """Returns the capture time of *camera*'s recorded frame nearest to *utc_ns*, or None."""
        nearby_times = self.video_rows(camera, utc_ns - SECOND, utc_ns + SECOND)["utc_ns"]
        if len(nearby_times):
            return _nearest_time(nearby_times, utc_ns)

        def distance_ns(time_ns: int) -> int:
            return abs(time_ns - utc_ns)

        best_ns: int | None = None
        for hour in sorted(self.hours(camera), key=lambda hour: distance_ns(hour.begins_ns)):
            if (
                best_ns is not None
                and distance_ns(hour.begins_ns) > distance_ns(best_ns) + 2 * HOUR
            ):
                break
            times = _stored_rows(hour, 0, _FOREVER_NS)["utc_ns"]
            if not len(times):
                continue
            candidate_ns = _nearest_time(times, utc_ns)
            if best_ns is None or distance_ns(candidate_ns) < distance_ns(best_ns):
                best_ns = candidate_ns
        return best_ns

    def bounds(self, camera: str, start_ns: int, end_ns: int) -> tuple[int, int]:
        """Returns the part of *start_ns* to *end_ns* in which *camera* may have recordings; two
        equal times if there is none.
        """
        hour_starts = [
            hour.begins_ns
            for hour in self.hours(camera)
            if ((hour.folder / FRAMES_FILE).exists() and len(_stored_rows(hour, start_ns, end_ns)))
            or len(_small_rows([hour], start_ns, end_ns, needs_video=False))
        ]
        if not hour_starts:
            has_small_frames = len(self.frame_rows(camera, start_ns, end_ns)) > 0
            return start_ns, end_ns if has_small_frames else start_ns
        first_ns = max(start_ns, hour_starts[0] - REACH_NS)
        return first_ns, min(end_ns, hour_starts[-1] + HOUR + _OVERLAP_NS)

    def frame_rows(self, camera: str, start_ns: int, end_ns: int) -> NDArray[np.void]:
        """Returns the frames of *camera* from *start_ns* up to *end_ns*, as rows of SELECTED_ROW,
        in the order of their numbers.

        Where the period was analysed from small frames beside the video, these replace the video's
        own, because stored values and results refer to them.
        """
        small = _small_rows(self._hours_of(camera, start_ns, end_ns), start_ns, end_ns)
        listed = self.listed_rows(camera, start_ns, end_ns)
        if not len(small) and not len(listed):
            return self.video_rows(camera, start_ns, end_ns)

        rows = self.video_rows(camera, start_ns - REACH_NS, end_ns + REACH_NS)
        if len(small):
            rows = joined_with_video(small, rows)
        if len(listed):
            rows = joined_with_images(listed, rows)
        return _by_number(rows[(rows["utc_ns"] >= start_ns) & (rows["utc_ns"] < end_ns)])

    def listed_rows(self, camera: str, start_ns: int, end_ns: int) -> NDArray[np.void]:
        """Returns the frames that a client has sent as lists of detections, in time order and
        without a place in the video."""
        hours = self._hours_of(camera, start_ns, end_ns)
        return _small_rows(hours, start_ns, end_ns, needs_video=False)

    def images_for_lists(self, camera: str, utc_ns: int) -> NDArray[np.void]:
        """Returns the images within a minute, if a client has sent lists around *utc_ns*."""
        listed = self.listed_rows(camera, utc_ns - SECOND, utc_ns + SECOND)
        if not len(listed):
            return listed
        return self.video_rows(camera, utc_ns - REACH_NS, utc_ns + REACH_NS)

    def video_rows(self, camera: str, start_ns: int, end_ns: int) -> NDArray[np.void]:
        """Returns the video's own frames, as :meth:`frame_rows` does."""
        # Whole hours, because frames outside the period may have the same ids.
        hours = self._hours_of(camera, start_ns, end_ns)
        indexes = {hour: _plausible_rows(hour) for hour in hours if _reaches(hour, start_ns)}
        indexes = {hour: rows for hour, rows in indexes.items() if len(rows)}
        if not indexes:
            return np.zeros(0, SELECTED_ROW)

        incarnation_at: dict[int, int] = {}
        for hour in indexes:
            incarnation_at |= sample_incarnations(hour.folder / VALUES_FILE)
        incarnations = live_incarnations(list(indexes.values()), incarnation_at)

        parts = []
        for hour, rows in indexes.items():
            hour_incarnations = incarnations[: len(rows)]
            incarnations = incarnations[len(rows) :]
            positions = _rows_with_video(hour, rows, start_ns, end_ns)
            part = _selection(hour, rows[positions])
            part["incarnation"] = hour_incarnations[positions]
            parts.append(part)

        return _by_number(np.concatenate(parts))

    def _hours_of(self, camera: str, start_ns: int, end_ns: int) -> list[Hour]:
        """Returns the hours whose files may reach into the period."""
        since_ns = start_ns - HOUR - _OVERLAP_NS
        hours = sorted(entry for entry in self.hour_paths(camera) if since_ns < entry[0] < end_ns)
        return [Hour(camera, Path(folder), begins_ns) for begins_ns, folder in hours]


def _small_rows(
    hours: Iterable[Hour], start_ns: int, end_ns: int, *, needs_video: bool = True
) -> NDArray[np.void]:
    period = max(start_ns, 0), min(end_ns, _FOREVER_NS)
    parts = [
        small_frames(hour.folder / VALUES_FILE, *period, needs_video=needs_video)
        for hour in hours
        if start_ns < hour.begins_ns + HOUR and hour.begins_ns < end_ns
    ]
    return np.concatenate([np.zeros(0, SELECTED_ROW), *parts])


def _by_number(rows: NDArray[np.void]) -> NDArray[np.void]:
    return rows[np.lexsort((rows["sequence"], rows["incarnation"]))]


def _nearest_time(times_ns: NDArray[np.int64], utc_ns: int) -> int:
    return int(times_ns[abs(times_ns - utc_ns).argmin()])


def _indexed_periods(hour: Hour, start_ns: int, end_ns: int) -> Iterator[tuple[int, int]]:
    """Yields the periods in which an hour's index has frames without a gap."""
    times_ns = np.sort(_stored_rows(hour, start_ns, end_ns)["utc_ns"])
    if len(times_ns):
        for run in np.split(times_ns, np.flatnonzero(np.diff(times_ns) > _GAP_NS) + 1):
            yield int(run[0]), int(run[-1])


@until_changed
def _named_periods(folder: str, begins_ns: int, index_bytes: int) -> list[tuple[int, int]]:
    """Returns the periods of an hour's video files, and looks up only the ends before a pause.
    Raises OSError."""
    runs: list[list[int]] = []  # the starts of consecutive files, in milliseconds of the hour
    for file_ms in sorted(ms for ms in map(video_ms, names_in(folder)) if ms is not None):
        if not runs or (file_ms - runs[-1][-1]) * MILLISECOND > _USUAL_FILE_NS:
            runs.append([])
        runs[-1].append(file_ms)

    periods = []
    with suppress(ValueError):  # an empty index
        row_count = index_bytes // FRAME_ROW.itemsize
        rows = np.memmap(f"{folder}/{FRAMES_FILE}", FRAME_ROW, "r", shape=row_count)
        file_of_row = np.asarray(rows["file_ms"])
        for run in runs:
            last_file_ms = run[-1]
            last_ns = begins_ns + last_file_ms * MILLISECOND
            last_row = bisect_right(file_of_row, last_file_ms) - 1
            if file_of_row[last_row] == last_file_ms:
                last_ns = max(last_ns, int(rows["utc_ns"][last_row]))
            periods.append((begins_ns + run[0] * MILLISECOND, last_ns))
    return periods


def _written_ns(file: Path) -> int:
    try:
        return file.stat().st_mtime_ns
    except OSError:  # it expired in the meantime
        return 0


def _last_ns(hour: Hour) -> int:
    """Returns the time of the last row of the index; far in the future if it is implausible."""
    with suppress(OSError, IndexError, ValueError):
        index = hour.folder / FRAMES_FILE
        offset = (index.stat().st_size // FRAME_ROW.itemsize - 1) * FRAME_ROW.itemsize
        last_ns = int(np.fromfile(index, FRAME_ROW, 1, offset=offset)["utc_ns"][0])
        if last_ns >= hour.begins_ns + HOUR - _USUAL_FILE_NS:
            return last_ns
    return _FOREVER_NS


def _reaches(hour: Hour, start_ns: int) -> bool:
    """Returns whether *hour* may have frames from *start_ns* on, without reading its index."""
    if hour.begins_ns + HOUR + _OVERLAP_NS <= start_ns:
        return False
    return hour.begins_ns + HOUR >= start_ns or _last_ns(hour) >= start_ns - 2 * _USUAL_FILE_NS


def _plausible_rows(hour: Hour) -> NDArray[np.void]:
    """Returns the index of *hour* without the garbage that a power cut may leave."""
    rows = read_rows(hour.folder)
    is_valid = (rows["file_ms"] < HOUR_MS) & (rows["utc_ns"] > 0)
    return rows if is_valid.all() else rows[is_valid]


def _stored_rows(hour: Hour, start_ns: int, end_ns: int) -> NDArray[np.void]:
    if hour.begins_ns >= end_ns or not _reaches(hour, start_ns):
        return np.zeros(0, FRAME_ROW)
    rows = read_rows(hour.folder)
    return rows[_rows_with_video(hour, rows, start_ns, end_ns)]


def _rows_with_video(
    hour: Hour, rows: NDArray[np.void], start_ns: int, end_ns: int
) -> NDArray[np.intp]:
    """Returns the positions of those *rows* that are in the period and still have their video."""
    positions = np.flatnonzero((rows["utc_ns"] >= start_ns) & (rows["utc_ns"] < end_ns))
    if not len(positions):
        return positions
    files = rows["file_ms"][positions]
    names = set(names_in(hour.folder))
    # Files are deleted when the disk is full.
    deleted = [ms for ms in np.unique(files) if video_name(int(ms)) not in names]
    return positions[~np.isin(files, deleted)]


def _selection(hour: Hour, rows: NDArray[np.void]) -> NDArray[np.void]:
    selection = np.zeros(len(rows), SELECTED_ROW)
    for name in FRAME_ROW.names or ():
        selection[name] = rows[name]
    selection["hour"] = hour.name.encode()
    return selection


def live_incarnations(
    hours: Sequence[NDArray[np.void]], incarnation_at: Mapping[int, int]
) -> NDArray[np.uint64]:
    """Returns the incarnation that each row had live, so that no two have the same id.

    Up to release 0.3, a recorder began again at its first ids if the camera's ring was lost,
    while results and stored values went on to the next incarnation.

    *hours* are indexes that are not empty, with rows of FRAME_ROW in the order of recording.
    *incarnation_at* has the incarnations of some frames, by capture time. Pure.
    """
    indexed, sequence, mono_ns, utc_ns = (
        np.concatenate([rows[name] for rows in hours])
        for name in ("incarnation", "sequence", "mono_ns", "utc_ns")
    )

    is_same = indexed[1:] == indexed[:-1]
    goes_back = (indexed[1:] < indexed[:-1]) | (is_same & (sequence[1:] <= sequence[:-1]))
    # Ids also go back at the B-frames of a stream that is not decoded, and between two hours that
    # were recorded before and after the clock was set back.
    restarts = goes_back & (mono_ns[1:] > mono_ns[:-1])
    for index in np.cumsum([len(rows) for rows in hours[:-1]]):
        offset_ns = utc_ns[index] - mono_ns[index]
        previous_offset_ns = utc_ns[index - 1] - mono_ns[index - 1]
        if abs(offset_ns - previous_offset_ns) > _SAME_CLOCK_NS:
            restarts[index - 1] = False

    # After a reload, the old recorder may append its last rows behind the new one's first.
    for index in np.flatnonzero(restarts & ~is_same) + 1:
        earlier_sequences = sequence[:index][indexed[:index] == indexed[index]]
        if len(earlier_sequences) and sequence[index] > earlier_sequences[-1]:
            restarts[index - 1] = False

    restored: NDArray[np.uint64] = indexed.copy()
    for index in np.flatnonzero(np.isin(utc_ns, list(incarnation_at))):
        stored_incarnation = incarnation_at[int(utc_ns[index])]
        if stored_incarnation <= indexed[index]:
            continue
        # A ring that is reopened at once delivers its last frames to both incarnations.
        if stored_incarnation not in indexed[utc_ns == utc_ns[index]]:
            restored[index] = stored_incarnation

    if restarts.any() or (restored != indexed).any():
        previous = 0
        for run in np.split(restored, np.flatnonzero(restarts | ~is_same) + 1):
            incarnation = max(int(run.max()), previous + 1)
            run[:] = incarnation
            previous = incarnation
    return restored
