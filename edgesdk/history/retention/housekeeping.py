"""Applies retention to a history folder, and logs every deletion."""

from __future__ import annotations

import logging
import math
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import msgspec

from edgesdk.capture.recording.files import video_ms
from edgesdk.errors import HistoryError
from edgesdk.history.counts.copies import SHARING_FILE
from edgesdk.history.retention.clock import ClockRecord, RetentionClock
from edgesdk.history.retention.deletion_log import log_deletion
from edgesdk.history.retention.policy import Expiry, RetentionPlan, plan_retention
from edgesdk.history.retention.search_vectors import delete_vectors_without_video
from edgesdk.history.store.archive import Archive, Hour
from edgesdk.history.store.hour_files import clean_up_hour, delete_files, hour_files
from edgesdk.history.store.ownership import MARK_FILE, CameraFolders, FolderMark
from edgesdk.support.durations import format_period
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.stores import read_dispensable_document
from edgesdk.support.time_units import HOUR, MILLISECOND, SECOND

log = logging.getLogger(__name__)

_CLOCK_FILE = "history-clock.json"
# Room for a starting node's ledger, outboxes and other state.
_START_BYTES = 8 << 20
# A video that has not grown for this long is no longer written.
_CLOSED_S = 15.0


def _disk_space(folder: Path) -> tuple[int, int]:
    usage = shutil.disk_usage(folder)
    return usage.free, usage.total


class Housekeeper:
    """Applies retention to the folders of one node. For one thread, which waits for the disk.

    *state* is the node's state directory. *disk_space* returns the free and the total bytes of the
    disk that a folder is on. What cannot be read or deleted is logged once, and left as it is.
    The constructor raises HistoryError where its file in *state* has a newer format.

    Attributes:
        has_room: False if the last sweep could not free the space that ``free`` requires.
    """

    def __init__(
        self,
        folders: CameraFolders,
        state: Path,
        disk_space: Callable[[Path], tuple[int, int]] = _disk_space,
    ) -> None:
        self.has_room = True
        self._folders = folders
        self._disk_space = disk_space
        self._archive = Archive(folders.root)
        self._clock_file = state / _CLOCK_FILE
        record = read_dispensable_document(
            self._clock_file, ClockRecord, ClockRecord().schema, HistoryError
        )
        self._clock = RetentionClock(record)
        self._marks: dict[str, FolderMark] = {}
        self._logged: set[str] = set()
        # A year of results is thousands of hours: each is read again only once it has changed.
        self._unchanged_ns: dict[tuple[Path, str], int] = {}

    def observe_clock(self, wall_ns: int, boot_ns: int) -> None:
        """Takes a reading of the wall clock and CLOCK_BOOTTIME; call it every few seconds."""
        jump_ns = self._clock.observe(wall_ns, boot_ns)
        if not jump_ns:
            return
        log.warning(
            "the system clock jumped %s by %s%s",
            "forward" if jump_ns > 0 else "back",
            format_period(round(abs(jump_ns) / SECOND) * SECOND),
            "; retention ignores the jump for a day" if self._clock.record.ahead_ns else "",
        )
        with self._log_errors():
            write_atomically(self._clock_file, msgspec.json.encode(self._clock.record))

    def is_full(self) -> bool:
        """Returns whether a disk with a folder of this node has less free space than ``free``
        requires.
        """
        with suppress(OSError):
            return any(self._is_full(self._folders.root / name) for name in self._marks)
        return False

    def make_room_to_start(self) -> None:
        """Applies the rule ``free``, and no other, until a node that is starting can write its
        state. Nothing is being recorded yet, so the newest video may go too."""

        def is_full(folder: Path) -> bool:
            return self._disk_space(folder)[0] < _START_BYTES and self._is_full(folder)

        with self._log_errors():
            root = self._folders.root
            folders = [root, *(root / name for name in self._folders.settings.keep_ns)]
            if any(folder.exists() and is_full(folder) for folder in folders):
                hours = sorted(self._own_hours(), key=lambda hour: hour.begins_ns)
                plan = plan_retention(hours, self._marks, self._folders.owner, self._clock)
                ended = [hour for hour in hours if hour not in plan.unfinished]
                self._make_room(plan._replace(finished=ended), is_full, closed_s=-math.inf)

    def sweep(self) -> list[Hour]:
        """Deletes what has expired, then the oldest video while a disk is full. Returns the hours
        that this node owns."""
        hours: list[Hour] = []
        with self._log_errors():
            hours = self._own_hours()
            plan = plan_retention(hours, self._marks, self._folders.owner, self._clock)
            previous_unchanged_ns = self._unchanged_ns
            self._unchanged_ns = {}
            for expiry in plan.expired:
                with self._log_errors():
                    self._expire(expiry, previous_unchanged_ns)
            self.has_room = not self.is_full() or self._make_room(plan, self._is_full, _CLOSED_S)
            self._remove_unused()
        return hours

    def _own_hours(self) -> list[Hour]:
        """Updates and reads the marks, and returns the hours that this node may delete from."""
        self._archive.check_version()
        for camera in self._folders.settings.keep_ns:
            with self._log_errors():
                self._folders.refresh(camera)

        self._marks = self._own_marks()
        hours = (hour for name in self._marks for hour in self._archive.hours(name))
        return [hour for hour in hours if not hour.is_linked]

    def _own_marks(self) -> dict[str, FolderMark]:
        """Returns the marks of this node's folders by name, and reports all other folders."""
        own_marks = {}
        recorded_cameras = self._archive.cameras()
        for folder in self._folders.root.iterdir():
            if folder.name not in recorded_cameras and not (folder / MARK_FILE).is_file():
                continue
            with self._log_errors():
                mark = self._folders.mark(folder)
                if mark and mark.belongs_to(self._folders.owner, folder.name):
                    own_marks[folder.name] = mark
                else:
                    self._warn_once(
                        f"{folder} {_describe_owner(mark, folder)}; this node never deletes from it"
                    )

        for name, mark in own_marks.items():
            if mark.keep_ns and name in recorded_cameras and not self._is_recorded(mark):
                period = format_period(mark.keep_ns)
                self._warn_once(
                    f"camera {name} is no longer recorded; its video is retained for {period}"
                )
        return own_marks

    def _is_recorded(self, mark: FolderMark) -> bool:
        return bool(self._folders.settings.keep_ns.get(mark.camera))

    def _expire(self, expiry: Expiry, previous_unchanged_ns: dict[tuple[Path, str], int]) -> None:
        hour = expiry.hour
        key = (expiry.hour.folder, expiry.rule)
        changed_ns = hour.folder.stat().st_mtime_ns
        if previous_unchanged_ns.get(key) == changed_ns:
            self._unchanged_ns[key] = changed_ns
            return

        rule = f"{expiry.rule} = {format_period(expiry.period_ns)}"
        if not self._delete(hour, rule, results=expiry.rule == "results"):
            self._unchanged_ns[key] = changed_ns

    def _delete(self, hour: Hour, rule: str, *, results: bool, level: int = logging.INFO) -> bool:
        """Deletes the recording or the *results* of an hour; returns whether there were any."""
        with locked_folder(hour.folder):
            contents = hour_files(hour.folder)
            files = contents.results if results else contents.recording
            size = delete_files(files)
        if files:
            if results:
                content = "results"
            else:
                content = "video" if contents.videos else "model outputs"
            span = hour.begins_ns, hour.begins_ns + HOUR
            log_deletion(hour.camera, content, span, size, rule, level)
        if files and not results:
            delete_vectors_without_video(hour.folder)
        clean_up_hour(hour.folder)
        return bool(files)

    def _make_room(
        self, plan: RetentionPlan, is_full: Callable[[Path], bool], closed_s: float
    ) -> bool:
        """Returns whether it has freed enough."""
        rule = f"free = {self._folders.settings.free}"
        for hour in plan.finished:
            with self._log_errors():
                if is_full(hour.folder):
                    self._delete(hour, rule, results=False, level=logging.WARNING)

        videos = sorted(self._closed_videos(plan.unfinished, closed_s))
        for begins_ns, ends_ns, camera, file in videos:
            with self._log_errors():
                if is_full(file.parent):
                    size = delete_files([file])
                    log_deletion(camera, "video", (begins_ns, ends_ns), size, rule, logging.WARNING)
                    delete_vectors_without_video(file.parent)

        is_still_full = any(is_full(self._folders.root / name) for name in self._marks)
        if is_still_full:
            self._warn_once(
                f"free disk space is below {rule}, and this node has no older video to delete"
            )
        return not is_still_full

    def _closed_videos(
        self, hours: Sequence[Hour], closed_s: float
    ) -> Iterator[tuple[int, int, str, Path]]:
        """Yields begin, end, camera and file of each video that is no longer written. The last of
        an hour is, unless it has not changed for *closed_s* seconds."""
        for hour in hours:
            with self._log_errors():
                with locked_folder(hour.folder):
                    videos = hour_files(hour.folder).videos

                times_ns = [
                    hour.begins_ns + (video_ms(video.name) or 0) * MILLISECOND for video in videos
                ]
                if videos:
                    changed_s = videos[-1].stat().st_mtime
                    if time.time() - changed_s > closed_s:
                        times_ns.append(max(times_ns[-1], round(changed_s * SECOND)))

                for file, (begins_ns, ends_ns) in zip(videos, pairwise(times_ns), strict=False):
                    yield begins_ns, ends_ns, hour.camera, file

    def _is_full(self, folder: Path) -> bool:
        free, total = self._disk_space(folder)
        return free < self._folders.settings.free.of(total)

    def _remove_unused(self) -> None:
        """Removes the folders in which only the mark is left, of cameras that are gone."""
        for name, mark in list(self._marks.items()):
            folder = self._folders.root / name
            is_configured = mark.camera in self._folders.settings.keep_ns
            if is_configured or self._folders.claimed_folder(mark.camera) or folder.is_symlink():
                continue
            with suppress(OSError):
                if {entry.name for entry in folder.iterdir()} - {SHARING_FILE} == {MARK_FILE}:
                    (folder / SHARING_FILE).unlink(missing_ok=True)
                    (folder / MARK_FILE).unlink()
                    del self._marks[name]
                    folder.rmdir()

    @contextmanager
    def _log_errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            pass  # deleted meanwhile
        except (OSError, HistoryError) as error:
            self._warn_once(f"retention: {error}")

    def _warn_once(self, message: str) -> None:
        if message not in self._logged:
            self._logged.add(message)
            log.warning("%s", message)


def _describe_owner(mark: FolderMark | None, folder: Path) -> str:
    if mark is None:
        return "has no owner and is not a configured camera"
    if mark.folder != folder.name:
        return f"is a copy of the folder {mark.folder}, or was renamed"
    return f"belongs to another node ({mark.node}, id {mark.owner[:8]})"
