"""Finds, keeps and forgets the hours of a history's folder."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Iterator, Mapping
from datetime import datetime, timezone
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recorder import FRAME_ROW, FRAMES_FILE, video_name
from edgesdk.capture.recording_reader import SELECTED_ROW
from edgesdk.durations import parse_time
from edgesdk.errors import UsageError
from edgesdk.files import write_atomically
from edgesdk.history.values import VALUES_FILE, last_incarnation
from edgesdk.history.verdicts import VERDICTS_FILE

log = logging.getLogger(__name__)

SECOND = 1_000_000_000
HOUR_NS = 3600 * SECOND
# A file of video belongs to the hour in which it begins, and may last beyond it; those that others
# have recorded last up to an hour.
_OVERLAP_NS = HOUR_NS


def parse_moment(text: str, now_ns: int) -> int:
    """Returns the instant that *text* names, as :func:`edgesdk.durations.parse_time` does. Raises
    UsageError."""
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


class Forgotten(NamedTuple):
    """Says how many pictures and results were deleted."""

    pictures: int
    results: int


class Archive:
    """Reads and writes the folder of a node's history. It keeps no state: what lies in the folder
    is the truth."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def cameras(self) -> list[str]:
        """Returns the cameras of which anything is kept, by name."""
        if not self.root.is_dir():
            return []
        folders = (folder for folder in self.root.iterdir() if folder.is_dir())
        return sorted(f.name for f in folders if next(f.glob("????-??-??/??"), None))

    def hours(self, camera: str | None = None) -> Iterator[Hour]:
        """Yields the hours of *camera*, or of all, the oldest first."""
        found = []
        for folder in self.root.glob(f"{camera or '*'}/????-??-??/??"):
            try:
                at = datetime.strptime(f"{folder.parent.name} {folder.name}", "%Y-%m-%d %H")
            except ValueError:
                continue  # somebody else's
            begins = round(at.replace(tzinfo=timezone.utc).timestamp()) * SECOND
            found.append(Hour(folder.parent.parent.name, folder, begins))
        yield from sorted(found, key=lambda hour: (hour.begins_ns, hour.camera))

    def incarnation(self, camera: str) -> int:
        """Returns the last incarnation of *camera* of which anything is kept; 0 if nothing is."""
        files = [*self.root.glob(f"{camera}/????-??-??/??/{FRAMES_FILE}")]
        files += self.root.glob(f"{camera}/????-??-??/??/{VALUES_FILE}")
        found = 0
        # By when they were written: the clock may have been set back.
        for file in sorted(files, key=_written_ns)[-2:]:
            if file.name == FRAMES_FILE:
                found = max(found, *read_rows(file.parent)["incarnation"].tolist(), 0)
            else:
                found = max(found, last_incarnation(file))
        return found

    def results(self, start_ns: int = 0, end_ns: int = 1 << 62) -> list[Path]:
        """Returns the files with the results of all applications, the oldest first; those of whole
        hours, from *start_ns* up to *end_ns*."""
        kinds = ("*.jsonl", "*.parquet")
        return [
            file
            for hour in self.hours()
            if start_ns - HOUR_NS < hour.begins_ns < end_ns
            for kind in kinds
            for file in hour.folder.glob(kind)
        ]

    def verdicts(self) -> list[Path]:
        """Returns the files with what people said of pictures, the oldest first."""
        files = (hour.folder / VERDICTS_FILE for hour in self.hours())
        return [file for file in files if file.exists()]

    def recorded(self, camera: str, start_ns: int, end_ns: int) -> list[tuple[int, int]]:
        """Returns from when to when there is video of *camera*, without a gap of ten seconds."""
        times = np.sort(self.pictures(camera, start_ns, end_ns)["utc_ns"])
        if not len(times):
            return []
        breaks = np.flatnonzero(np.diff(times) > 10 * SECOND)
        first, last = np.r_[0, breaks + 1], np.r_[breaks, len(times) - 1]
        return list(zip(times[first].tolist(), times[last].tolist(), strict=True))

    def nearest(self, camera: str, utc_ns: int) -> int | None:
        """Returns when the picture of *camera* was taken that is nearest to *utc_ns*; None if none
        is kept."""
        best: int | None = None
        hours = sorted(self.hours(camera), key=lambda hour: abs(hour.begins_ns - utc_ns))
        for hour in hours:
            if best is not None and abs(hour.begins_ns - utc_ns) > abs(best - utc_ns) + 2 * HOUR_NS:
                break
            times = _of_hour(hour, 0, 1 << 62)["utc_ns"]
            if len(times):
                found = int(times[abs(times - utc_ns).argmin()])
                best = found if best is None else min(best, found, key=lambda t: abs(t - utc_ns))
        return best

    def bounds(self, camera: str, start_ns: int, end_ns: int) -> tuple[int, int]:
        """Returns the part of *start_ns* to *end_ns* in which pictures of *camera* may be kept;
        equal instants if there is none."""
        found = [
            hour.begins_ns
            for hour in self.hours(camera)
            if (hour.folder / FRAMES_FILE).exists() and len(_of_hour(hour, start_ns, end_ns))
        ]
        if not found:
            return start_ns, start_ns
        return max(start_ns, found[0]), min(end_ns, found[-1] + HOUR_NS + _OVERLAP_NS)

    def pictures(self, camera: str, start_ns: int, end_ns: int) -> NDArray[np.void]:
        """Returns the pictures of *camera* from *start_ns* up to *end_ns*, as rows of SELECTED_ROW,
        in the order of their numbers."""
        parts = [np.zeros(0, SELECTED_ROW)]
        parts += [_of_hour(hour, start_ns, end_ns) for hour in self.hours(camera)]
        found = np.concatenate(parts)
        return found[np.argsort(found, order=("incarnation", "sequence"), kind="stable")]

    def forget(self, camera: str, start_ns: int, end_ns: int) -> Forgotten:
        """Deletes all that is known of *camera* from *start_ns* up to *end_ns*: video, values and
        results.

        Video goes by whole files, so that up to some 20 s beside the span go too; nothing of the
        span itself stays.
        """
        pictures = results = 0
        for hour in list(self.hours(camera)):
            if hour.begins_ns + HOUR_NS + _OVERLAP_NS <= start_ns or hour.begins_ns >= end_ns:
                continue
            if start_ns <= hour.begins_ns and hour.begins_ns + HOUR_NS + _OVERLAP_NS <= end_ns:
                pictures += len(read_rows(hour.folder))
                results += _forget_results(hour.folder, start_ns, end_ns)
                shutil.rmtree(hour.folder)
                continue
            pictures += _forget_pictures(hour.folder, start_ns, end_ns)
            results += _forget_results(hour.folder, start_ns, end_ns)
        _remove_empty(self.root / camera)
        return Forgotten(pictures, results)

    def prune(
        self, now_ns: int, keep_ns: Mapping[str, int], results_ns: int, free: float
    ) -> list[str]:
        """Deletes what is older than its time, and the oldest video while less than the share
        *free* of the disk is free. Returns what was done, for the log.

        *keep_ns*: how long the video and values of each camera are kept. Of the present hour the
        newest file of each camera stays.
        """
        done = []
        for hour in list(self.hours()):
            age = now_ns - hour.begins_ns - HOUR_NS
            if age > max(results_ns, keep_ns.get(hour.camera, 0)):
                shutil.rmtree(hour.folder, ignore_errors=True)
            elif age > keep_ns.get(hour.camera, 0):
                _remove_video(hour.folder)
        present = []
        for hour in list(self.hours()) if self.is_full(free) else ():
            if now_ns - hour.begins_ns < HOUR_NS:
                present.append(hour)
            elif self.is_full(free) and _remove_video(hour.folder):
                done.append(f"{hour.camera}: the video of {hour.name}h went: the disk is full")
        if present and self.is_full(free) and self._remove_oldest(present, free):
            done.append("the disk is full with less than an hour of video: the oldest of it went")
        for camera in self.root.iterdir() if self.root.is_dir() else ():
            _remove_empty(camera)
        return done

    def is_full(self, free: float) -> bool:
        """Returns whether less than the share *free* of the disk is free."""
        usage = shutil.disk_usage(self.root)
        return usage.free < free * usage.total

    def _remove_oldest(self, hours: list[Hour], free: float) -> int:
        """Deletes files of *hours* until the disk is not full, but for the newest of each; returns
        how many."""
        files = [file for hour in hours for file in sorted(hour.folder.glob("*.mp4"))[:-1]]
        gone = 0
        for file in sorted(files, key=lambda file: file.name):
            if not self.is_full(free):
                break
            file.unlink(missing_ok=True)
            gone += 1
        return gone


def _written_ns(file: Path) -> int:
    try:
        return file.stat().st_mtime_ns
    except OSError:  # its time has come meanwhile
        return 0


def _of_hour(hour: Hour, start_ns: int, end_ns: int) -> NDArray[np.void]:
    if hour.begins_ns + HOUR_NS + _OVERLAP_NS <= start_ns or hour.begins_ns >= end_ns:
        return np.zeros(0, SELECTED_ROW)
    rows = read_rows(hour.folder)
    rows = rows[(rows["utc_ns"] >= start_ns) & (rows["utc_ns"] < end_ns)]
    if len(rows):
        there = set(os.listdir(hour.folder))  # files go when the disk is full
        gone = [ms for ms in np.unique(rows["file_ms"]) if video_name(int(ms)) not in there]
        rows = rows[~np.isin(rows["file_ms"], gone)]
    found = np.zeros(len(rows), SELECTED_ROW)
    for name in FRAME_ROW.names or ():
        found[name] = rows[name]
    found["hour"] = hour.name.encode()
    return found


def read_rows(folder: Path) -> NDArray[np.void]:
    """Returns what an hour's *folder* tells of its pictures, as rows of FRAME_ROW."""
    try:
        data = (folder / FRAMES_FILE).read_bytes()
    except OSError:
        return np.zeros(0, FRAME_ROW)
    # A killed process may have left half a row.
    return np.frombuffer(data[: len(data) // FRAME_ROW.itemsize * FRAME_ROW.itemsize], FRAME_ROW)


def _remove_video(folder: Path) -> bool:
    """Deletes video and values of an hour, and leaves its results."""
    files = [*folder.glob("*.mp4"), *folder.glob(f"{VALUES_FILE}*"), folder / FRAMES_FILE]
    there = [file for file in files if file.exists()]
    for file in there:
        file.unlink(missing_ok=True)
    return bool(there)


def _forget_pictures(folder: Path, start_ns: int, end_ns: int) -> int:
    import sqlite3

    rows = read_rows(folder)
    inside = (rows["utc_ns"] >= start_ns) & (rows["utc_ns"] < end_ns)
    gone = np.isin(rows["file_ms"], np.unique(rows["file_ms"][inside]))
    for file_ms in np.unique(rows["file_ms"][inside]):
        (folder / video_name(int(file_ms))).unlink(missing_ok=True)
    if gone.any():
        write_atomically(folder / FRAMES_FILE, rows[~gone].tobytes())
        values = folder / VALUES_FILE
        if values.exists():
            database = sqlite3.connect(values, timeout=10)
            database.execute("PRAGMA secure_delete=ON")
            with database:
                for row in rows[gone]:
                    key = int(row["incarnation"]), int(row["sequence"])
                    for table in ("vals", "gates"):
                        sql = f"DELETE FROM {table} WHERE incarnation=? AND sequence=?"  # noqa: S608
                        database.execute(sql, key)
            database.execute("VACUUM")
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            database.close()
    return int(gone.sum())


def _forget_results(folder: Path, start_ns: int, end_ns: int) -> int:
    """Deletes the results of the span in *folder*; returns how many there were."""
    import msgspec

    count = 0
    for file in folder.glob("*.jsonl"):
        kept = []
        for line in file.read_bytes().splitlines(keepends=True):
            try:
                at = msgspec.json.decode(line)["captured"]["utc_ns"]
            except (msgspec.DecodeError, KeyError, TypeError):
                continue
            if start_ns <= at < end_ns:
                count += 1
            else:
                kept.append(line)
        write_atomically(file, b"".join(kept))
    verdicts = folder / VERDICTS_FILE
    if verdicts.exists():
        lines = verdicts.read_bytes().splitlines(keepends=True)
        kept = [line for line in lines if not start_ns <= _judged_ns(line) < end_ns]
        write_atomically(verdicts, b"".join(kept))
    for file in folder.glob("*.parquet"):
        from edgesdk.history.query import forget_packed

        count += forget_packed(file, start_ns, end_ns)
    return count


def _judged_ns(line: bytes) -> int:
    import msgspec

    try:
        return int(msgspec.json.decode(line)["utc_ns"])
    except (msgspec.DecodeError, KeyError, TypeError, ValueError):
        return 0


def _remove_empty(camera: Path) -> None:
    """Removes folders in which nothing is left."""
    if camera.is_dir() and not camera.is_symlink():
        for folder in (*camera.glob("????-??-??/??"), *camera.glob("????-??-??"), camera):
            if folder.is_dir() and not any(folder.iterdir()):
                folder.rmdir()
