"""Applies retention to a history folder, and logs every deletion."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import msgspec
from msgspec.structs import replace

from edgesdk.capture.recording.files import video_ms
from edgesdk.config.paths import CLOCK_FILE
from edgesdk.errors import HistoryError
from edgesdk.history.counts.copies import SHARING_FILE
from edgesdk.history.retention import policy
from edgesdk.history.retention.deletion_log import log_deletion
from edgesdk.history.retention.policy import Expiry, FreeSpace, RetentionPlan
from edgesdk.history.retention.problems import (
    clock_problems,
    disk_problems,
    folder_problems,
    pending_reserve_problems,
)
from edgesdk.history.retention.search_vectors import delete_vectors_without_video
from edgesdk.history.store.archive import Archive, Hour
from edgesdk.history.store.hour_files import clean_up_hour, delete_files, hour_files
from edgesdk.history.store.marks import MARK_FILE, FolderMark
from edgesdk.history.store.ownership import CameraFolders, closed_folders, free_and_total_bytes
from edgesdk.support.durations import format_period, format_size
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.retention.clock import DOUBT_NS, SAVE_INTERVAL_NS, ClockRecord, RetentionClock
from edgesdk.support.stores import read_dispensable_document
from edgesdk.support.time_units import DAY, HOUR, MILLISECOND, SECOND

log = logging.getLogger(__name__)

# Room for a starting node's ledger, outboxes and other state.
_START_BYTES = 8 << 20
# A video that has not grown for this long is no longer written.
_CLOSED_S = 15.0


class Housekeeper:
    """Applies retention to the folders of one node. For one thread, which waits for the disk.

    *state* is the node's state directory. *disk_space* returns the free and the total bytes of the
    disk that a folder is on. What cannot be read or deleted is logged once, and left as it is.
    The constructor raises HistoryError where its file in *state* has a newer format.

    Attributes:
        has_room: False if the last sweep left a disk full.
        problems: Where the node keeps less than is configured, or is about to.
        oldest_result_ns: The rules keep no result from before this time; 0 until the first sweep.
    """

    def __init__(
        self,
        folders: CameraFolders,
        state: Path,
        disk_space: Callable[[Path], tuple[int, int]] = free_and_total_bytes,
    ) -> None:
        self.has_room = True
        self.problems = OpenProblems(log)
        self.oldest_result_ns = 0
        self._folders = folders
        self._disk_space = disk_space
        self._archive = Archive(folders.root)
        self._clock_file = state / CLOCK_FILE
        record = read_dispensable_document(
            self._clock_file, ClockRecord, ClockRecord().schema, HistoryError
        )
        self._clock = RetentionClock(record)
        self._boot_ns: int | None = None  # at the last reading
        self._saved_boot_ns = 0
        self._marks: dict[str, FolderMark] = {}
        self._short_since_ns: dict[int, int] = {}  # by device: the boot time
        self._logged: set[str] = set()
        # A year of results is thousands of hours: each is read again only once it has changed.
        self._unchanged_ns: dict[tuple[Path, str], int] = {}

    def observe_clock(self, wall_ns: int, boot_ns: int) -> None:
        """Takes a reading of the wall clock and CLOCK_BOOTTIME; call it every few seconds."""
        is_start = self._boot_ns is None
        self._boot_ns = boot_ns
        jump_ns = self._clock.observe(wall_ns, boot_ns)
        if jump_ns and not (is_start and 0 < jump_ns < DOUBT_NS):
            unit_ns = DAY if abs(jump_ns) > 2 * DAY else SECOND
            log.warning(
                "%s %s by %s%s",
                "since the last run, the clock moved" if is_start else "the system clock jumped",
                "forward" if jump_ns > 0 else "back",
                format_period(round(abs(jump_ns) / unit_ns) * unit_ns),
                "; retention ignores that for a day" if self._clock.record.ahead_ns else "",
            )
        if is_start or jump_ns or boot_ns - self._saved_boot_ns >= SAVE_INTERVAL_NS:
            self.save_clock()

    def save_clock(self) -> None:
        """Stores the last reading, with which the next start compares its first."""
        self._saved_boot_ns = self._boot_ns or 0
        with self._log_errors():
            data = msgspec.json.encode(self._clock.record)
            write_atomically(self._clock_file, data, mode=0o600, durable=True)

    def needs_sweep(self) -> bool:
        """Returns whether a disk is full, or a folder has another owner now. Call it every few
        seconds: it also notes which disks lack their reserve."""
        with suppress(OSError, HistoryError):
            spaces = [space for space, _ in self._disks().values()]
            marks = [self._folders.mark(self._folders.root / name) for name in self._marks]
            has_lost_one = any(mark and mark.owner != self._folders.owner for mark in marks)
            return has_lost_one or any(space.free < space.minimum for space in spaces)
        return False

    def make_room_to_start(self) -> None:
        """Applies the rule ``free``, and no other, until a node that is starting can write its
        state. Nothing is being recorded yet, so the newest video may go too."""
        with self._log_errors():
            root = self._folders.root
            folders = [root, *(root / name for name in self._folders.settings.keep_ns)]
            if all(self._disk_space(one)[0] >= _START_BYTES for one in folders if one.exists()):
                return
            hours = sorted(self._own_hours(), key=lambda hour: hour.begins_ns)
            plan = self._plan(hours, self._marks)
            plan = plan._replace(finished=[hour for hour in hours if hour not in plan.unfinished])
            for space, names in self._disks().values():
                self._make_room(plan, names, min(space.minimum, _START_BYTES), -math.inf)

    def sweep(self) -> list[Hour]:
        """Deletes what has expired, then the oldest video while a disk lacks room. Returns the
        hours that this node owns."""
        hours: list[Hour] = []
        with self._log_errors():
            hours = self._own_hours()
            plan = self._plan(hours, self._marks)
            previous_unchanged_ns = self._unchanged_ns
            self._unchanged_ns = {}
            for expiry in plan.expired:
                with self._log_errors():
                    self._expire(expiry, previous_unchanged_ns)

            problems = self._apply_free_rule(plan)
            self._remove_unused()
            settings = self._folders.settings
            problems += folder_problems(hours, self._marks, settings, self._clock)
            problems += clock_problems(self._clock) if hours else ()
            self.problems.update(problems)
            self.oldest_result_ns = policy.oldest_result_ns(self._marks, settings, self._clock)
        return hours

    def _plan(self, hours: Sequence[Hour], marks: dict[str, FolderMark]) -> RetentionPlan:
        return policy.plan_retention(hours, marks, self._folders.owner, self._clock)

    def _own_hours(self) -> list[Hour]:
        """Updates and reads the marks, and returns the hours that this node may delete from."""
        self._archive.check_version()
        for camera in self._folders.settings.keep_ns:
            with self._log_errors():
                self._folders.refresh(camera)

        self._marks = self._own_marks()
        hours = [hour for name in self._marks for hour in self._archive.hours(name)]
        if not self._clock.record.is_anchored:
            self._clock.anchor(hour.begins_ns + HOUR for hour in hours)
            self.save_clock()
        return [hour for hour in hours if not hour.is_linked]

    def _own_marks(self) -> dict[str, FolderMark]:
        """Returns the marks of this node's folders by name, and reports all other folders."""
        own_marks = {}
        recorded_cameras = self._archive.cameras()
        for folder in self._folders.root.iterdir():
            if folder.name not in recorded_cameras and not (folder / MARK_FILE).is_file():
                continue
            with self._log_errors():
                mark = self._folders.update(folder, self._settled)
                if mark and mark.belongs_to(self._folders.owner, folder.name):
                    own_marks[folder.name] = mark
                else:
                    self._warn_once(
                        f"{folder} {_describe_owner(mark, folder)}; this node never deletes from it"
                    )

        for folder in closed_folders(self._folders.root):
            self._warn_once(
                f"{folder} belongs to another user, so this node never deletes from it; if a start "
                "with sudo has left it, delete it with sudo"
            )

        for name, mark in own_marks.items():
            if mark.keep_ns and name in recorded_cameras and not self._is_recorded(mark):
                period = format_period(mark.keep_ns)
                self._warn_once(
                    f"camera {name} is no longer recorded; its video is retained for {period}"
                )
        return own_marks

    def _settled(self, mark: FolderMark) -> FolderMark:
        new_mark = policy.settled(mark, self._folders.settings, self._clock)
        rules = new_mark.pending
        if rules and rules != mark.pending and rules.keep_ns and rules.keep_ns != mark.keep_ns:
            period = format_period(rules.keep_ns)
            log.warning("camera %s: keep = %s applies in a day", mark.camera, period)
        return new_mark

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

    def _delete(self, hour: Hour, rule: str, *, results: bool, level: int = logging.INFO) -> int:
        """Deletes the recording or the *results* of an hour; returns their size in bytes."""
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
        return size

    def _disks(self) -> dict[int, tuple[FreeSpace, list[str]]]:
        """Returns each disk's free space and this node's folders on it, by device. Notes since when
        it has lacked its reserve. A camera's folder may be a link to another disk."""
        root = self._folders.root
        names_by_device: dict[int, list[str]] = {}
        for name in self._marks:
            with suppress(FileNotFoundError):  # a full disk may not have let it be created
                names_by_device.setdefault((root / name).stat().st_dev, []).append(name)

        disks = {}
        for device, names in names_by_device.items():
            free, total = self._disk_space(root / names[0])
            marks = [self._marks[name] for name in names]
            space = policy.free_space(free, total, self._folders.settings.free, marks)
            disks[device] = space, names
            if space.free < space.reserved:
                self._short_since_ns.setdefault(device, self._boot_ns or 0)
            else:
                self._short_since_ns.pop(device, None)
        return disks

    def _apply_free_rule(self, plan: RetentionPlan) -> list[NodeProblem]:
        problems: list[NodeProblem] = []
        has_room = True
        for device, (space, names) in self._disks().items():
            problems += pending_reserve_problems(self._folders.root / names[0], space)
            if space.free >= max(space.reserved, space.minimum):
                continue
            hours = [hour for hour in (*plan.finished, *plan.unfinished) if hour.camera in names]
            video_bytes = self._video_bytes(hours, space.reserved - space.free)
            now_ns = self._boot_ns or 0
            target = space.target(video_bytes, now_ns - self._short_since_ns.get(device, now_ns))
            has_reached_target = self._make_room(plan, names, target, _CLOSED_S)
            if not has_reached_target and space.free < space.minimum:
                has_room = False
            problems += disk_problems(self._folders.root / names[0], space, video_bytes)
        self.has_room = has_room
        return problems

    def _video_bytes(self, hours: Sequence[Hour], enough: int) -> int:
        """Returns the size of the recordings of *hours*, or any figure from *enough* on."""
        size = 0
        for hour in hours:
            if size < enough:
                with self._log_errors(), locked_folder(hour.folder):
                    size += sum(file.stat().st_size for file in hour_files(hour.folder).recording)
        return size

    def _make_room(
        self, plan: RetentionPlan, names: Sequence[str], target: int, closed_s: float
    ) -> bool:
        """Deletes from the folders *names*, which share a disk, until that has *target* free bytes.
        Returns whether it has deleted enough."""
        rule = f"free = {self._folders.settings.free or format_size(target)}"
        disk = self._folders.root / names[0]
        # btrfs, ZFS and shares report freed space late, so the deleted bytes count too.
        missing_bytes = target - self._disk_space(disk)[0]

        def is_short() -> bool:
            return missing_bytes > 0 and self._disk_space(disk)[0] < target

        for hour in plan.finished:
            with self._log_errors():
                if hour.camera in names and is_short():
                    size = self._delete(hour, rule, results=False, level=logging.WARNING)
                    missing_bytes -= size
                    if size:
                        self._note_cut(hour)

        unfinished = [hour for hour in plan.unfinished if hour.camera in names]
        for begins_ns, ends_ns, hour, file in sorted(self._closed_videos(unfinished, closed_s)):
            with self._log_errors():
                if is_short():
                    size = delete_files([file])
                    missing_bytes -= size
                    span = begins_ns, ends_ns
                    log_deletion(hour.camera, "video", span, size, rule, logging.WARNING)
                    delete_vectors_without_video(file.parent)
                    self._note_cut(hour)

        if is_short():
            self._warn_once(
                f"free disk space is below {rule}, and this node has no older video to delete"
            )
        return not is_short()

    def _note_cut(self, hour: Hour) -> None:
        change = partial(replace, cut_ns=hour.begins_ns + HOUR)
        if mark := self._folders.update(self._folders.root / hour.camera, change):
            self._marks[hour.camera] = mark

    def _closed_videos(
        self, hours: Sequence[Hour], closed_s: float
    ) -> Iterator[tuple[int, int, Hour, Path]]:
        """Yields begin, end, hour and file of each video that is no longer written. The last of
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
                    yield begins_ns, ends_ns, hour, file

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
