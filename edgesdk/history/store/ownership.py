"""Gives a node its id, and claims the folders of its cameras with it."""

from __future__ import annotations

import logging
import os
import secrets
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from edgesdk.config.schema import DEFAULT_RESULTS_NS
from edgesdk.errors import HistoryError
from edgesdk.history.store import adoption
from edgesdk.history.store.hour_folders import days_of, names_in
from edgesdk.history.store.marks import (
    FOREVER_NS,
    MARK_FILE,
    FolderMark,
    FreeRule,
    RetentionSettings,
    read_mark,
)
from edgesdk.support.durations import DiskSpace
from edgesdk.support.files import other_user, write_atomically

log = logging.getLogger(__name__)

_KEPT_NAME_LENGTH = 55  # with the owner's id, 64 characters, like the longest name of a camera

_ID_FILE = "history-owner"


def read_owner_id(state: Path) -> str:
    """Returns the id of the node with the state directory *state*; empty if it has none."""
    try:
        return (state / _ID_FILE).read_text(encoding="ascii", errors="replace").strip()
    except (FileNotFoundError, NotADirectoryError):
        return ""


def new_owner_id() -> str:
    return secrets.token_hex(16)


def owner_id(state: Path, proposed: str = "") -> str:
    """Returns the id that marks this node's folders. The first time, it stores the *proposed* one,
    or a new one. Raises OSError."""
    if not read_owner_id(state):
        file = state / _ID_FILE
        with suppress(FileExistsError):  # another process was first
            new = f"{proposed or new_owner_id()}\n".encode()
            write_atomically(file, new, mode=0o600, durable=True, replace=file.exists())
    return read_owner_id(state)


def free_and_total_bytes(folder: Path) -> tuple[int, int]:
    usage = shutil.disk_usage(folder)
    return usage.free, usage.total


def _user_of(folder: Path) -> str:
    """Returns the Unix user whose node has marked *folder*; empty if that is this process's."""
    with suppress(OSError):
        return other_user(folder / MARK_FILE)
    return ""


def closed_folders(root: Path, camera: str = "*") -> list[Path]:
    """Returns the folders ``CAMERA.ID`` under *root* that this user cannot read, such as those that
    a start with sudo has left."""
    folders = sorted(root.glob(f"{camera[:55]}.{'[0-9a-f]' * 8}/"))
    return [folder for folder in folders if not os.access(folder, os.R_OK | os.X_OK)]


class CameraFolders:
    """Finds and marks the folders under *root* that the node *owner*, named *node*, writes to.

    A camera's folder has the camera's name. Where that belongs to another node it is
    ``CAMERA.ID``, so that two nodes never share one. Thread-safe; all methods but
    :meth:`claimed_folder` wait for the disk, and raise OSError where it cannot be read.
    ``settings`` may be replaced at any time. No mark is written unless ``is_owner_stored``: the
    next process would have another id. *check_disk* raises OSError while nothing may be written.
    *is_on_share* returns whether *root* is on a network share, and *disk_space* the free and the
    total bytes of a folder's disk.
    """

    def __init__(
        self,
        root: Path,
        owner: str,
        node: str,
        settings: RetentionSettings,
        check_disk: Callable[[], None] = lambda: None,
        is_on_share: Callable[[], bool] = lambda: False,
        disk_space: Callable[[Path], tuple[int, int]] = free_and_total_bytes,
    ) -> None:
        self.root = root
        self.owner = owner
        self.settings = settings
        self.is_owner_stored = True
        self._node = node
        self._check_disk = check_disk
        self._is_on_share = is_on_share
        self._disk_space = disk_space
        self._lock = threading.RLock()
        self._folders: dict[str, Path] = {}
        # A mark cannot be written to a full disk, which must not stop the free rule from freeing
        # space.
        self._unsaved: dict[Path, FolderMark] = {}

    def claimed_folder(self, camera: str) -> Path | None:
        """Returns the folder of *camera* if it was claimed before. Never waits."""
        return self._folders.get(camera)

    def folder(self, camera: str) -> Path:
        """Returns the folder of *camera*, and claims it the first time."""
        self._check_disk()
        return self.claimed_folder(camera) or self.claim(camera)

    def mark(self, folder: Path) -> FolderMark | None:
        """Returns the mark of *folder*, as :func:`read_mark`; also one that could not be saved."""
        saved = read_mark(folder)
        unsaved = self._unsaved.get(folder)
        if unsaved is None:
            return saved
        owners = self.owner, unsaved.former and unsaved.former.owner
        return unsaved if saved is None or saved.owner in owners else saved

    def claim(self, camera: str, settings: RetentionSettings | None = None) -> Path:
        """Marks the folder of *camera* with this node and any longer periods, and returns it.

        It adopts an unmarked folder, and one from before a reinstallation; that by the *settings*
        of a reload, if they are not in force yet. Raises HistoryError where no folder is available.
        """
        with self._lock:
            conflict = ""
            usual_folder = self._first_choice(camera, settings or self.settings)
            for folder in dict.fromkeys((usual_folder, self._alternative_folder(camera))):
                try:
                    self._mark(folder, camera)
                except HistoryError as error:
                    conflict = conflict or str(error)
                    continue
                if conflict:
                    log.warning("camera %s is stored in %s, because %s", camera, folder, conflict)
                self._folders[camera] = folder
                return folder
            raise HistoryError(conflict)

    def refresh(self, camera: str) -> None:
        """Claims the folder of *camera* if it is recorded, or has a folder already."""
        usual_folder = self.claimed_folder(camera) or self.root / camera
        if self.settings.keep_ns.get(camera) or usual_folder.exists():
            self.claim(camera)

    def update(self, folder: Path, change: Callable[[FolderMark], FolderMark]) -> FolderMark | None:
        """Applies *change* to the mark of *folder* if that is this node's, and returns the mark.

        Raises HistoryError as :func:`read_mark` does.
        """
        with self._lock:
            mark = self.mark(folder)
            if mark is not None and mark.belongs_to(self.owner, folder.name):
                mark = change(mark)
                self._save(folder, mark)
            return mark

    def _alternative_folder(self, camera: str) -> Path:
        return self.root / f"{camera[:_KEPT_NAME_LENGTH]}.{self.owner[:8]}"

    def _first_choice(self, camera: str, settings: RetentionSettings) -> Path:
        """Returns the folder to try first for *camera*, and takes it over if that is due."""
        self._check_disk()
        claimed = self.claimed_folder(camera)
        with suppress(HistoryError):
            if claimed and ((mark := self.mark(claimed)) is None or mark.owner == self.owner):
                return claimed

        # Reading all marks for each of some hundred cameras would take many seconds.
        marks = self._marks(camera[:_KEPT_NAME_LENGTH])
        if not self._folders or any(mark.owner != self.owner for mark in marks.values()):
            marks = self._marks()
        for folder, mark in marks.items():
            if mark.former and mark.former.owner == self.owner and not other_user(folder):
                log.warning("%s was adopted by another node, and is this node's again", folder)
                marks[folder] = adoption.taken_over(mark, self.owner, folder)
                self._save(folder, marks[folder])

        usual_folder = self.root / camera
        device = settings.devices.get(camera, "")
        candidates = [folder for folder, mark in marks.items() if mark.camera == camera]
        candidates.sort(key=lambda folder: marks[folder].device != device)
        if own_folders := [folder for folder in candidates if marks[folder].owner == self.owner]:
            return own_folders[0] if usual_folder in marks else usual_folder

        own_cameras = {mark.camera for mark in marks.values() if mark.owner == self.owner}
        for folder in candidates:
            if _user_of(folder):
                continue  # a start with sudo has another state folder, but is no reinstallation
            former = {
                other: mark for other, mark in marks.items() if mark.owner == marks[folder].owner
            }
            if self._is_abandoned(folder, former, device):
                for other, mark in former.items():
                    if mark.camera not in own_cameras:
                        log.warning("%s is from an earlier installation, and is adopted", other)
                        adopted = adoption.taken_over(mark, self.owner, other)
                        # A new reserve applies to the old video too, so it waits like any change.
                        # The marks of 0.10 do not say what it was, so it keeps what is free now.
                        free = mark.free or FreeRule(DiskSpace(size=self._disk_space(other)[0]))
                        self._save(other, replace(settings.applied_to(adopted), free=free))
                return folder
        return usual_folder

    def _marks(self, prefix: str = "") -> dict[Path, FolderMark]:
        """Returns the readable marks by folder, in the order of the names, without copies. Only
        names with *prefix* count."""
        marks = {}
        for name in sorted(name for name in names_in(self.root) if name.startswith(prefix)):
            with suppress(HistoryError, OSError):
                mark = self.mark(self.root / name)
                if mark is not None and mark.folder == name:
                    marks[self.root / name] = mark
        return marks

    def _is_abandoned(self, folder: Path, marks: dict[Path, FolderMark], device: str) -> bool:
        """Returns whether the node that has *marks*, and among them *folder*, was this one."""
        mark = marks[folder]
        # Either a clone has taken it back, or the node's disk was mounted only after its start.
        is_in_use_here = folder == self.claimed_folder(mark.camera)
        if mark.node != self._node or (is_in_use_here and mark.former and not mark.former.owner):
            return False

        idle_ns, latest_folder = min((adoption.idle_time_ns(other), other) for other in marks)
        if is_in_use_here:
            idle_ns = adoption.IDLE_NS  # the latest writes are its own
        if not adoption.may_adopt(mark, device, idle_ns, is_on_share=self._is_on_share()):
            return False
        return idle_ns >= adoption.IDLE_NS or not adoption.is_being_written(latest_folder)

    def _mark(self, folder: Path, camera: str) -> None:
        self._check_disk()
        if folder.is_file():
            raise HistoryError(f"{folder} is a file")
        mark = self.mark(folder) or self._first_mark(folder, camera)
        if mark.owner != self.owner:
            conflict = f"{folder} belongs to another node ({mark.node}, id {mark.owner[:8]})"
            if user := _user_of(folder):
                raise HistoryError(
                    f"{conflict} of the user {user}. To record there, start the node as that user, "
                    "without sudo"
                )
            raise HistoryError(
                f"{conflict}. If that was this node before its state directory was lost, remove "
                f"{folder / MARK_FILE} and restart"
            )

        device = self.settings.devices.get(camera, mark.device)
        mark = replace(mark, node=self._node, camera=camera, folder=folder.name, device=device)
        if not self._save(folder, self.settings.lengthened(mark)):
            self._mark(folder, camera)

    def _first_mark(self, folder: Path, camera: str) -> FolderMark:
        mark = FolderMark(owner=self.owner, camera=camera, folder=folder.name)
        mark = self.settings.applied_to(mark)
        if not any(days_of(str(folder))):
            return mark
        # The periods of what it holds are not known, so today's may be shorter.
        has_video = any(folder.glob("*/*/*.mp4"))
        keep_ns = FOREVER_NS if mark.keep_ns and has_video else mark.keep_ns
        # The default never shortens a period, so it would not replace this one.
        results_ns = FOREVER_NS if mark.results_ns < DEFAULT_RESULTS_NS else mark.results_ns
        return replace(mark, keep_ns=keep_ns, results_ns=results_ns)

    def _save(self, folder: Path, mark: FolderMark) -> bool:
        """Writes *mark*, or holds it in memory. Returns False if another node was first."""
        saved = read_mark(folder)
        if not self.is_owner_stored:
            self._unsaved[folder] = mark
            return True

        try:
            if mark != saved:
                folder.mkdir(parents=True, exist_ok=True, mode=0o700)
                data = msgspec.json.encode(mark) + b"\n"
                write_atomically(folder / MARK_FILE, data, durable=True, replace=saved is not None)
        except OSError as error:
            if isinstance(error, FileExistsError) and (folder / MARK_FILE).exists():
                return False
            if folder not in self._unsaved:
                log.warning("%s cannot be written yet: %s", folder / MARK_FILE, error.strerror)
            self._unsaved[folder] = mark
        else:
            self._unsaved.pop(folder, None)
        return True
