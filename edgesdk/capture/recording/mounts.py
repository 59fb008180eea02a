"""Remembers on which mount a folder lies, and notices when only the mount point is left.

Writes below an empty mount point succeed, but fill the system's disk, and are hidden when the
folder's own disk returns.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from edgesdk.errors import HistoryError
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

NOT_MOUNTED = "is not mounted"
"""Ends the ``strerror`` of :meth:`MountGuard.check` for an absent disk."""

_NOTE_VERSION = 1
_NETWORK_SOURCE = re.compile(r"//.+|[^/]+:.*")  # SMB; NFS and sshfs


class MountedFolder(msgspec.Struct, frozen=True):
    """Locates a folder: its real *path*, and its path *inside* the file system of the type
    *file_system* from *source*, which is mounted at *point*."""

    path: str
    point: str
    source: str
    file_system: str
    inside: str


class _Note(msgspec.Struct, frozen=True, kw_only=True):
    """Holds where a *folder* was last. The file *witness* exists only where its content is."""

    schema: int = _NOTE_VERSION
    folder: MountedFolder
    witness: str


def is_unmounted(before: MountedFolder, now: MountedFolder, origins: Collection[str] = ()) -> bool:
    """Returns whether a folder is *now* below the empty mount point of the disk that it was on
    *before*. Another disk in that place is not a fault.

    *origins* are the paths of the folder through the mounts that do not begin at ``now.point``.
    """
    is_same_disk = (now.source, now.file_system) == (before.source, before.file_system)
    if is_same_disk and now.inside == before.inside:
        return False
    if not Path(now.path).is_relative_to(before.point):
        return False  # a symbolic link was changed
    if now.file_system == "autofs" or Path(now.point) in Path(before.point).parents:
        return True
    was_whole_disk = before.inside == _moved_path(before.path, before.point, "/")
    if was_whole_disk and origins and now.path not in origins:
        return False  # the owner has bound another folder here

    # A container or a service keeps its mount, which is then bound to the host's mount point. The
    # path of that point precedes the folder's former path inside the file system.
    return now.inside != before.inside and now.inside.endswith(before.inside.rstrip("/"))


def locate(folder: Path) -> MountedFolder | None:
    """Returns where *folder* is, or would be created; None if the system does not tell.

    It waits for the disk. Raises OSError.
    """
    path = Path(os.path.realpath(folder))
    for existing in (path, *path.parents):
        with suppress(FileNotFoundError, NotADirectoryError):
            descriptor = os.open(existing, os.O_PATH | os.O_DIRECTORY)  # which starts an automount
            break

    # The mount's id also tells apart mounts that cover one another.
    try:
        details = Path(f"/proc/self/fdinfo/{descriptor}").read_text()
        mounts = _read_mounts()
    except OSError:
        return None
    finally:
        os.close(descriptor)

    for mount_id, mount in mounts.items():
        if f"mnt_id:\t{mount_id}\n" in details:
            inside = _moved_path(path, mount.point, mount.inside)
            return msgspec.structs.replace(mount, path=_text_of(path), inside=_text_of(inside))
    return None


def _origins_of(folder: MountedFolder) -> set[str]:
    origins = set()
    for mount in _read_mounts().values():
        is_same_disk = (mount.source, mount.file_system) == (folder.source, folder.file_system)
        contains_folder = is_same_disk and Path(folder.inside).is_relative_to(mount.inside)
        if contains_folder and mount.point != folder.point:
            origins.add(_moved_path(folder.inside, mount.inside, mount.point))
    return origins


def _read_mounts() -> dict[str, MountedFolder]:
    """Returns the top folder of each mount, by the mount's id. Raises OSError."""
    mounts = {}
    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        fields = [_unescaped(field) for field in line.split(" ")]
        root, point = fields[3:5]
        file_system, source = fields[-3:-1]
        mounts[fields[0]] = MountedFolder(point, point, source, file_system, root)
    return mounts


def _moved_path(path: Path | str, old_top: str, new_top: str) -> str:
    return os.path.normpath(os.path.join(new_top, os.path.relpath(path, old_top)))


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), field)


def _text_of(path: Path | str) -> str:
    return os.fsencode(path).decode(errors="replace")


def short_digest(data: bytes) -> str:
    """Returns eight characters that stand for *data* in a file's name."""
    return hashlib.sha256(data).hexdigest()[:8]


class MountGuard:
    """Checks that *folder* is on the disk that the file *note* names. Thread-safe.

    One process calls :meth:`remember`, and any may check. The methods wait for the disk. They and
    the constructor raise HistoryError where *note* has a newer format.
    """

    def __init__(self, folder: Path, note: Path) -> None:
        self.note_file = note
        self._folder = folder
        self._note: _Note | None = None
        self._checked: tuple[int, int] | None = None  # identities of the folder
        self._remembered: tuple[int, int] | None = None
        self._read_note()

    @property
    def network_share(self) -> str:
        """The source of the remembered disk if it is a network share, or an empty string."""
        source = "" if self._note is None else self._note.folder.source
        return source if _NETWORK_SOURCE.fullmatch(source) else ""

    @property
    def remedy(self) -> str:
        """The advice for a disk that is not mounted."""
        alternative = f"to go on without that disk, delete {self.note_file} and restart the node"
        return f"mount it; or, {alternative}"

    def check(self) -> None:
        """Raises OSError if the disk is not mounted or fails. Usually it costs one ``stat``."""
        identity = self._identity()
        if identity is None or identity != self._checked:
            self._checked_location()
            self._checked = identity

    def is_remembered(self) -> bool:
        """Returns whether the folder is the one that was noted last. Raises OSError."""
        return self._remembered is not None and self._identity() == self._remembered

    def remember(self) -> None:
        """Checks the disk as :meth:`check` does, and notes it unless a disk refuses that."""
        identity = self._identity()
        now = self._checked_location()
        with suppress(OSError):
            if now is not None:
                self._write_note(now)
            self._remembered = identity

    def _write_note(self, now: MountedFolder) -> None:
        # A note that lies on the same mount is its own witness, also on another machine.
        witness = Path(os.path.realpath(self.note_file))
        if not witness.is_relative_to(now.point):
            # A device's name can change with each boot, but a backup keeps its witness.
            location = msgspec.json.encode(msgspec.structs.replace(now, source=""))
            witness = Path(now.path, f".mount-{short_digest(location)}")

        note = _Note(folder=now, witness=_text_of(witness))
        self._note = note
        if note != self._stored_note():
            write_atomically(self.note_file, msgspec.json.encode(note), durable=True)
        if not witness.exists():
            witness.touch()

    def _identity(self) -> tuple[int, int] | None:
        try:
            status = os.stat(self._folder)
        except (FileNotFoundError, NotADirectoryError):
            return None
        return status.st_dev, status.st_ino

    def _checked_location(self) -> MountedFolder | None:
        now = locate(self._folder)
        note = self._read_note()
        if now is None or note is None:
            return now

        if is_unmounted(note.folder, now, _origins_of(now)) and not os.path.exists(note.witness):
            raise OSError(errno.ENOMEDIUM, f"{note.folder.point} {NOT_MOUNTED}", str(self._folder))
        return now

    def _stored_note(self) -> _Note | None:
        return read_dispensable_document(self.note_file, _Note, _NOTE_VERSION, HistoryError)

    def _read_note(self) -> _Note | None:
        self._note = self._stored_note() or self._note  # its own disk may be absent too
        return self._note
