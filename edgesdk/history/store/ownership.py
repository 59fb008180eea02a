"""Records in each camera's folder which node owns it, and for how long its content is retained.

Retention reads the periods from there and not from the configuration, so that a camera that is
missing from today's file loses nothing.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from edgesdk.config.schema import DEFAULT_RESULTS_NS as DEFAULT_RESULTS_NS
from edgesdk.errors import HistoryError
from edgesdk.history.store.hour_folders import HISTORY_VERSION as HISTORY_VERSION
from edgesdk.support.durations import DiskSpace, format_period
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, read_document

log = logging.getLogger(__name__)

MARK_FILE = ".owner.json"
_ID_FILE = "history-owner"
_FOREVER_NS = 1 << 62
_MARK_BYTES = 4096

_Period = Annotated[int, msgspec.Meta(gt=0)]


class FolderMark(msgspec.Struct, frozen=True, kw_only=True):
    """Maps the file ``.owner.json`` of a camera's folder.

    *owner* is the node's stored id; *node* its name at the time, for messages. *folder* is the
    folder's own name: a copy under another name belongs to whoever made it. *keep_ns* is None where
    no period was ever set for the video.
    """

    schema: int = HISTORY_VERSION
    owner: str
    node: str = ""
    camera: str
    folder: str
    keep_ns: _Period | None = None
    results_ns: _Period = DEFAULT_RESULTS_NS

    def belongs_to(self, owner: str, folder: str) -> bool:
        """Returns whether the node *owner* may delete from *folder*, in which this mark lies."""
        return (self.owner, self.folder) == (owner, folder)


class RetentionSettings(NamedTuple):
    """Holds the currently configured retention settings. *keep_ns* has every configured camera,
    with None if it is not recorded. *results_ns* is None if no period is configured.
    *camera_results_ns* has the cameras with a period of their own.
    """

    keep_ns: Mapping[str, int | None]
    results_ns: int | None
    free: DiskSpace
    camera_results_ns: Mapping[str, int] = {}

    def applied_to(self, mark: FolderMark) -> FolderMark:
        """Returns *mark* with these periods. A setting that is absent shortens nothing."""
        keep_ns = self.keep_ns.get(mark.camera) or mark.keep_ns
        results_ns = self.camera_results_ns.get(mark.camera) or self.results_ns
        results_ns = results_ns or max(mark.results_ns, DEFAULT_RESULTS_NS)
        return msgspec.structs.replace(
            mark,
            keep_ns=min(keep_ns, _FOREVER_NS) if keep_ns else None,
            results_ns=min(results_ns, _FOREVER_NS),
        )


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
            write_atomically(file, new, durable=True, replace=file.exists())
    return read_owner_id(state)


def read_mark(folder: Path) -> FolderMark | None:
    """Returns the mark of a camera's *folder*; None if it has none.

    Raises HistoryError where it is damaged or of a newer format, and OSError.
    """
    file = folder / MARK_FILE
    try:
        return read_document(file, FolderMark, HISTORY_VERSION, HistoryError, max_bytes=_MARK_BYTES)
    except DamagedDocument as error:
        raise HistoryError(
            f"{file} is damaged ({error}); remove it to let a node adopt the folder"
        ) from None


class CameraFolders:
    """Finds and marks the folders under *root* that the node *owner*, named *node*, writes to.

    A camera's folder has the camera's name. Where that belongs to another node it is
    ``CAMERA.ID``, so that two nodes never share one. Thread-safe; all methods but
    :meth:`claimed_folder` wait for the disk, and raise OSError where it cannot be read.
    ``settings`` may be replaced at any time. No mark is written unless ``is_owner_stored``: the
    next process would have another id. *check_disk* raises OSError while nothing may be written.
    """

    def __init__(
        self,
        root: Path,
        owner: str,
        node: str,
        settings: RetentionSettings,
        check_disk: Callable[[], None] = lambda: None,
    ) -> None:
        self.root = root
        self.owner = owner
        self.settings = settings
        self.is_owner_stored = True
        self._node = node
        self._check_disk = check_disk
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
        return unsaved if unsaved and (saved is None or saved.owner == self.owner) else saved

    def claim(self, camera: str) -> Path:
        """Marks the folder of *camera* with this node and the present periods, and returns it. An
        unmarked folder is adopted. Raises HistoryError where no folder is available."""
        with self._lock:
            conflict = ""
            usual_folder = self.claimed_folder(camera) or self.root / camera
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
        """Claims the folder of *camera* if it is recorded, or has a folder already; and updates
        the periods of the one beside it, which an earlier process may have used."""
        usual_folder = self.claimed_folder(camera) or self.root / camera
        if self.settings.keep_ns.get(camera) or usual_folder.exists():
            self.claim(camera)
        if (self._alternative_folder(camera) / MARK_FILE).exists():
            with self._lock:
                self._mark(self._alternative_folder(camera), camera)

    def _alternative_folder(self, camera: str) -> Path:
        # 64 characters at most, like a camera's name.
        return self.root / f"{camera[:55]}.{self.owner[:8]}"

    def _mark(self, folder: Path, camera: str) -> None:
        self._check_disk()
        if folder.is_file():
            raise HistoryError(f"{folder} is a file")
        saved = read_mark(folder)
        if saved is not None and saved.owner != self.owner:
            raise HistoryError(
                f"{folder} belongs to another node ({saved.node}, id {saved.owner[:8]}). If that "
                "was this node before its state directory was lost, remove "
                f"{folder / MARK_FILE} and restart"
            )

        mark = self._updated_mark(self._unsaved.get(folder) or saved, folder, camera)
        if not self.is_owner_stored:
            self._unsaved[folder] = mark
            return

        try:
            if mark != saved:
                folder.mkdir(parents=True, exist_ok=True, mode=0o700)
                data = msgspec.json.encode(mark) + b"\n"
                write_atomically(folder / MARK_FILE, data, durable=True, replace=saved is not None)
        except OSError as error:
            if isinstance(error, FileExistsError) and (folder / MARK_FILE).exists():
                self._mark(folder, camera)  # another node was first
                return
            if folder not in self._unsaved:
                log.warning("%s cannot be written yet: %s", folder / MARK_FILE, error.strerror)
            self._unsaved[folder] = mark
        else:
            self._unsaved.pop(folder, None)

    def _updated_mark(self, old_mark: FolderMark | None, folder: Path, camera: str) -> FolderMark:
        """Returns the mark with the current names and periods, and logs a changed retention."""
        mark = old_mark or FolderMark(owner=self.owner, camera=camera, folder=folder.name)
        mark = msgspec.structs.replace(mark, node=self._node, camera=camera, folder=folder.name)
        mark = self.settings.applied_to(mark)

        if old_mark and old_mark.keep_ns and mark.keep_ns and old_mark.keep_ns != mark.keep_ns:
            periods = format_period(old_mark.keep_ns), format_period(mark.keep_ns)
            log.warning("camera %s: retention changes from %s to %s", camera, *periods)
        return mark
