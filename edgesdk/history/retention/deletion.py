"""Deletes a camera's video, model outputs and results for a time span."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import video_ms
from edgesdk.capture.recording.recorder import FILE_SECONDS
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.counts.copies import (
    SHARING_FILE,
    copies_without,
    encode_copies,
    note_forgotten,
    read_copies,
)
from edgesdk.history.retention.deletion_log import log_deletion
from edgesdk.history.retention.search_vectors import delete_vectors_without_video
from edgesdk.history.sql.packing import forget_packed, packed_frames
from edgesdk.history.store.archive import Archive, Hour
from edgesdk.history.store.frame_annotations import VERDICTS_FILE, Verdict
from edgesdk.history.store.hour_files import (
    COPIES_FILE,
    HourFiles,
    clean_up_hour,
    delete_files,
    hour_files,
    read_rows,
    stored_result,
)
from edgesdk.history.store.marks import FolderMark, read_mark
from edgesdk.history.store.values import STORED_WITHIN_NS, FrameKey, delete_values, stored_frames
from edgesdk.support.durations import format_count
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.stores import FOLDER_MARK
from edgesdk.support.time_units import HOUR, MICROSECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.history.store.archive import Archive


class Erasure(msgspec.Struct, kw_only=True):
    """Counts the data that was or would be deleted.

    *video_bytes* and *frames* refer to video, which is deleted in whole files: *frames_beyond* of
    the frames are outside the span, which they extend to *first_ns* and *last_ns*. *values* counts
    model outputs and gate decisions, and *copied_counts* the objects that other nodes have counted.
    *kept* lists the files in the span's folders that edgesdk did not write.
    """

    frames: int = 0
    video_bytes: int = 0
    values: int = 0
    results: int = 0
    annotations: int = 0
    frames_beyond: int = 0
    first_ns: int = 0
    last_ns: int = 0
    kept: list[str] = []
    copied_counts: int = 0

    def __bool__(self) -> bool:
        amounts = self.frames, self.video_bytes, self.values, self.results, self.annotations
        return any((*amounts, self.copied_counts))


def folders_of(archive: Archive, camera: str) -> dict[str, FolderMark | None]:
    """Returns the folders with recordings of *camera*, by name, and their marks: several nodes may
    have a camera of that name."""
    marks: dict[str, FolderMark | None] = {}
    # A standby that has no data yet must still refuse the copies of a forgotten span.
    shared = [file.parent.name for file in archive.root.glob(f"*/{SHARING_FILE}")]
    for name in sorted({*archive.cameras(), *shared}):
        mark = None
        with suppress(HistoryError, OSError):
            mark = read_mark(archive.root / name)
        if name == camera or (mark and (mark.camera, mark.folder) == (camera, name)):
            marks[name] = mark
    return marks


def forget_span(
    archive: Archive, folders: list[str], start_ns: int, end_ns: int, *, dry_run: bool = False
) -> Erasure:
    """Deletes what the cameras' *folders* hold from *start_ns* up to *end_ns*; nothing in a
    *dry_run*. Safe beside a node that records.

    Raises HistoryError where any of it has a newer format, and UsageError where packed results need
    DuckDB, both before anything is deleted; and OSError.
    """
    archive.check_version(folders)
    preview = _Eraser(start_ns, end_ns, dry_run=True).run(archive, folders)
    if dry_run:
        return preview

    now_ns = time.time_ns()
    if preview and start_ns < now_ns:
        time.sleep(max(0, min(end_ns, now_ns) + STORED_WITHIN_NS - now_ns) / SECOND)

    def note_span() -> None:
        for name in folders:
            note_forgotten(archive.root / name, [(start_ns // MICROSECOND, end_ns // MICROSECOND)])

    with suppress(OSError):  # a full disk has room afterwards
        note_span()
    erasure = _Eraser(start_ns, end_ns, dry_run=False).run(archive, folders)
    note_span()
    if erasure:
        with suppress(OSError):  # places then copy their doors' counts again
            os.utime(archive.root / FOLDER_MARK)
    return erasure


def log_erasure(camera: str, erasure: Erasure) -> None:
    """Logs a deletion requested by an administrator, as retention logs its own."""
    content = (
        f"{format_count(erasure.frames, 'frame')}, "
        f"{format_count(erasure.values, 'model output')}, "
        f"{format_count(erasure.results, 'result')}"
    )
    log_deletion(
        camera, content, (erasure.first_ns, erasure.last_ns), erasure.video_bytes, "forget"
    )


class _Eraser:
    def __init__(self, start_ns: int, end_ns: int, *, dry_run: bool) -> None:
        self._start_ns = start_ns
        self._end_ns = end_ns
        self._dry_run = dry_run
        self._erasure = Erasure(first_ns=start_ns, last_ns=end_ns)

    def run(self, archive: Archive, folders: list[str]) -> Erasure:
        for name in folders:
            # Video that begins in the hour before may reach into the span.
            since_ns = self._start_ns - 2 * HOUR
            hours = [
                hour for hour in archive.hours(name) if since_ns < hour.begins_ns < self._end_ns
            ]
            # The newest first: an hour's first frames are in the index of the one before.
            for hour, previous_hour in reversed(list(zip(hours, [None, *hours], strict=False))):
                if hour.is_linked:
                    self._erasure.kept.append(str(hour.folder))
                    continue
                with suppress(FileNotFoundError), locked_folder(hour.folder):  # it may expire now
                    self._erase(hour, previous_hour)
                if not self._dry_run:
                    delete_vectors_without_video(hour.folder)
                    clean_up_hour(hour.folder)
        return self._erasure

    def _erase(self, hour: Hour, previous_hour: Hour | None) -> None:
        files = hour_files(hour.folder)
        whole_hour = self._start_ns <= hour.begins_ns and hour.begins_ns + HOUR <= self._end_ns
        rows = read_rows(hour.folder)
        rows = rows if files.frames else rows[:0]

        self._erase_video(hour, files, rows, whole_hour)  # first: it frees space on a full disk
        if hour.begins_ns + HOUR <= self._start_ns:
            return

        self._erasure.kept += map(str, files.foreign)
        if files.values:
            indexed = (
                rows
                if previous_hour is None
                else np.concatenate([read_rows(previous_hour.folder), rows])
            )
            self._erase_values(files, indexed, whole_hour)

        for file in files.results:
            if file.suffix == ".parquet":
                span = (0, 1 << 62) if whole_hour else (self._start_ns, self._end_ns)
                self._erasure.results += forget_packed(file, *span, dry_run=self._dry_run)
            elif file.name == VERDICTS_FILE:
                self._erasure.annotations += self._erase_lines(file, _annotated_ns, whole_hour)
            elif file.suffix == ".jsonl":
                self._erasure.results += self._erase_lines(file, _captured_ns, whole_hour)
            elif file.name == COPIES_FILE:
                self._erase_copies(file)
            else:
                self._delete([file])

    def _erase_copies(self, file: Path) -> None:
        before = read_copies(file.parent)
        span = self._start_ns // MICROSECOND, self._end_ns // MICROSECOND
        after = copies_without(before, [span])
        self._erasure.copied_counts += sum(len(copy.log.counted) for copy in before)
        self._erasure.copied_counts -= sum(len(copy.log.counted) for copy in after)
        if after != before or not after:
            self._rewrite(file, encode_copies(after))

    def _erase_video(
        self, hour: Hour, files: HourFiles, rows: NDArray[np.void], whole_hour: bool
    ) -> None:
        erasure = self._erasure
        is_erased = np.zeros(len(rows), np.bool_)
        inside = (rows["utc_ns"] >= self._start_ns) & (rows["utc_ns"] < self._end_ns)

        for file in files.videos:
            file_ms = video_ms(file.name) or 0
            in_file = rows["file_ms"] == file_ms
            if in_file.any():
                first_ns = int(rows["utc_ns"][in_file].min())
                last_ns = int(rows["utc_ns"][in_file].max())
            else:
                first_ns = hour.begins_ns + file_ms * 1_000_000
                last_ns = first_ns + int(FILE_SECONDS * SECOND)

            if whole_hour or (first_ns < self._end_ns and last_ns >= self._start_ns):
                is_erased |= in_file
                erasure.frames += int(in_file.sum())
                erasure.frames_beyond += int((in_file & ~inside).sum())
                erasure.video_bytes += file.stat().st_size
                erasure.first_ns = min(erasure.first_ns, first_ns)
                erasure.last_ns = max(erasure.last_ns, last_ns)
                self._delete([file])

        is_erased |= inside | whole_hour
        if is_erased.any():
            self._rewrite(files.frames[0], rows[~is_erased].tobytes())

    def _erase_values(self, files: HourFiles, rows: NDArray[np.void], whole_hour: bool) -> None:
        try:
            counts, times = stored_frames(files.values[0])
        except sqlite3.DatabaseError:  # its content could still be recovered, so all of it goes
            counts = {}
            times = {}
            whole_hour = True

        if not whole_hour and counts.keys() - times.keys():
            # Release 0.2 stored no times with them.
            columns = (rows[name].tolist() for name in ("incarnation", "sequence", "utc_ns"))
            indexed = {
                (incarnation, sequence): utc_ns
                for incarnation, sequence, utc_ns in zip(*columns, strict=True)
            }
            times = dict(_result_frames(files)) | indexed | times

        frames = list(counts)
        if not whole_hour:
            frames = frames_in_span(counts, times, self._start_ns, self._end_ns)
        self._erasure.values += sum(counts[frame] for frame in frames)
        if whole_hour:
            self._delete(files.values)
        elif frames and not self._dry_run:
            delete_values(files.values[0], frames)

    def _erase_lines(self, file: Path, time_of: Callable[[bytes], int], whole_hour: bool) -> int:
        remaining = []
        count = 0
        lines = file.read_bytes().splitlines(keepends=True)
        for line in lines:
            with suppress(msgspec.DecodeError, ValueError):  # a torn line may be of the span
                if self._start_ns <= time_of(line) < self._end_ns or whole_hour:
                    count += 1
                else:
                    remaining.append(line)

        if len(remaining) < len(lines):
            self._rewrite(file, b"".join(remaining))
        return count

    def _rewrite(self, file: Path, data: bytes) -> None:
        if not data:
            self._delete([file])
        elif not self._dry_run:
            old_status = file.stat()
            write_atomically(file, data)
            with suppress(OSError):  # run as root, it must leave a file that the node can append to
                os.chown(file, old_status.st_uid, old_status.st_gid)

    def _delete(self, files: list[Path]) -> None:
        if not self._dry_run:
            delete_files(files)


def frames_in_span(
    frames: dict[FrameKey, int], times: dict[FrameKey, int], start_ns: int, end_ns: int
) -> list[FrameKey]:
    """Returns those of *frames* that may have been captured from *start_ns* up to *end_ns*.

    A frame that is not in *times* lies between its neighbours of the same incarnation that are.
    """
    ordered = sorted(frames.keys() | times.keys())
    earliest = _carry_times_along(ordered, times, unknown_ns=0)
    latest = _carry_times_along(ordered[::-1], times, unknown_ns=1 << 62)
    return [frame for frame in frames if earliest[frame] < end_ns and latest[frame] >= start_ns]


def _carry_times_along(
    frames: list[FrameKey], times: dict[FrameKey, int], unknown_ns: int
) -> dict[FrameKey, int]:
    """Gives each of *frames* its own time, or else that of the one before it in its incarnation."""
    time_by_frame = {}
    current_incarnation = None
    last_ns = unknown_ns
    for frame in frames:
        incarnation, _ = frame
        if incarnation != current_incarnation:
            current_incarnation = incarnation
            last_ns = unknown_ns
        last_ns = times.get(frame, last_ns)
        time_by_frame[frame] = last_ns
    return time_by_frame


def _result_frames(files: HourFiles) -> Iterator[tuple[FrameKey, int]]:
    """Yields each frame that has a result, with its capture time."""
    for file in files.results:
        if file.suffix == ".parquet":
            yield from packed_frames(file)
        elif file.suffix == ".jsonl":
            for line in file.read_bytes().splitlines():
                with suppress(msgspec.DecodeError, ValueError):
                    result = stored_result(line)
                    yield (result.incarnation, result.sequence), result.captured.utc_ns


def _captured_ns(line: bytes) -> int:
    return stored_result(line).captured.utc_ns


def _annotated_ns(line: bytes) -> int:
    return msgspec.json.decode(line, type=Verdict).utc_ns


def own_folders(config: Config, camera: str) -> list[Path]:
    """Returns the folders of *camera* in the history of the node with *config*, without those of
    other nodes on the same disk."""
    from edgesdk.config import state_directory
    from edgesdk.history.store.ownership import read_owner_id
    from edgesdk.runtime.node_spec import node_name

    if config.history is None:
        return []
    archive = Archive(Path(config.history.path))
    owner = read_owner_id(state_directory(config.node))
    folders = []
    for name, mark in folders_of(archive, camera).items():
        folder = archive.root / name
        # A reinstalled node has a new id. Its name alone is no proof: it may be a common host name.
        is_shared = (folder / SHARING_FILE).exists()
        if not mark or mark.owner == owner or (is_shared and mark.node == node_name(config.node)):
            folders.append(folder)
    return folders


def folders_to_forget(
    archive: Archive, camera: str, settings: Config, *, any_owner: bool, as_node: bool
) -> tuple[list[str], str]:
    """Returns the folders to delete from, and a warning if others are left out. Raises UsageError.

    as_node: *settings* identify the node. Otherwise the caller may be an administrator who owns
    none of the folders.
    """
    from edgesdk.config import state_directory
    from edgesdk.history.store.location import read_note
    from edgesdk.history.store.ownership import closed_folders, read_owner_id

    folders = folders_of(archive, camera)
    if not folders:
        camera_list = ", ".join(archive.cameras()) or "none"
        raise UsageError(
            f"there are no recordings of camera {camera!r}; recorded cameras: {camera_list}"
        )

    note = None if as_node else read_note(settings)
    owner = note.owner if note and note.owner else read_owner_id(state_directory(settings.node))
    foreign_marks = {name: mark for name, mark in folders.items() if mark and mark.owner != owner}
    if any_owner or (len(folders) == 1 and not as_node):
        foreign_marks = {}

    other_folders = ", ".join(
        f"{archive.root / name} ({mark.node})" for name, mark in foreign_marks.items()
    )
    message = f"another node recorded {other_folders}; --any-owner deletes there too"
    if len(foreign_marks) == len(folders):
        raise UsageError(message)

    warnings = [message] if foreign_marks else []
    for folder in closed_folders(archive.root, camera):
        warnings.append(f"{folder} belongs to another user; run this with sudo and --any-owner")
    return [name for name in folders if name not in foreign_marks], "; ".join(warnings)
