"""Remembers on which mount a folder lies, and notices when only the mount point is left.

Writes below an empty mount point succeed, but fill the system's disk, and are hidden when the
folder's own disk returns.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import time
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
_DAY_FOLDERS = "*/[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]"
_SUBVOLUME_INODE = 256  # of the top folder of each btrfs subvolume


class MountedFolder(msgspec.Struct, frozen=True):
    """Locates a folder: its real *path*, and its path *inside* the file system of the type
    *file_system* from *source*, which is mounted at *point*."""

    path: str
    point: str
    source: str
    file_system: str
    inside: str

    def place_of(self, path: str) -> tuple[str, str, str]:
        """Returns the source, the type and the path inside that *path* has through this mount."""
        inside = os.path.normpath(os.path.join(self.inside, os.path.relpath(path, self.path)))
        return self.source, self.file_system, inside

    @property
    def top(self) -> str:
        """The folder of the file system that is mounted; empty for all of it."""
        return self.place_of(self.point)[2].rstrip("/")


class _Note(msgspec.Struct, frozen=True, kw_only=True):
    """Holds where a *folder* was last. The file *witness* exists only where its content is. The
    folder *is_blank* until it has recordings or results."""

    schema: int = _NOTE_VERSION
    folder: MountedFolder
    witness: str
    is_blank: bool = False


def may_be_mount_point(
    before: MountedFolder,
    now: MountedFolder,
    mounts: Collection[MountedFolder],
    *,
    subvolumes: Collection[str] = (),
    was_blank: bool = False,
) -> bool:
    """Returns whether a folder without the history may *now* be below the bare mount point of the
    disk that it was on *before*, and not on an emptied, replaced or newly chosen one. Pure.

    *mounts* are all present ones, and *subvolumes* the points of those that are whole btrfs
    subvolumes. *was_blank* says that nothing was stored on the former disk.
    """
    if not Path(now.path).is_relative_to(before.point):
        return False  # a symbolic link was changed
    if now.file_system == "autofs":
        return True
    if (now.source, now.inside) == (before.source, before.inside):
        return False
    if now.point != before.point:
        # Release 0.10 noted the mount that systemd makes for the history of a service.
        if before.point == before.path and now.point != "/" and now.inside == before.inside:
            return False
        return Path(before.point).is_relative_to(now.point)  # nothing is mounted there
    whole_mounts = []
    for mount in (*mounts, now):
        if not mount.top or mount.point == "/" or mount.point in subvolumes:
            whole_mounts.append(mount)
    if now in whole_mounts:
        return False  # a whole file system is no bare mount point
    if now.inside == before.inside and _NETWORK_SOURCE.fullmatch(now.source):
        return False  # the share has moved to another server

    # A folder is bound there. A host also has the mount that it comes from.
    origins = _origins(now, whole_mounts)
    if not origins:
        return not was_blank  # a container cannot tell a new volume from the host's mount point
    if not before.top:
        return False  # the owner has bound a folder in place of a whole disk

    is_below_mount_point = now.top != before.top and now.top.endswith(before.top)
    return is_below_mount_point or ("/" in origins and not _origins(before, whole_mounts))


def _origins(folder: MountedFolder, mounts: Collection[MountedFolder]) -> list[str]:
    """Returns the points of those *mounts* that contain *folder*."""
    points = []
    for mount in mounts:
        if mount.source == folder.source and Path(folder.inside).is_relative_to(mount.inside):
            points.append(mount.point)
    return points


def locate(folder: Path) -> MountedFolder | None:
    """Returns where *folder* is, or would be created; None if the system does not tell.

    It waits for the disk. Raises OSError.
    """
    real_folder = Path(os.path.realpath(folder))
    path = _text_of(real_folder)
    for existing in (real_folder, *real_folder.parents):
        with suppress(FileNotFoundError, NotADirectoryError):
            descriptor = os.open(existing, os.O_PATH | os.O_DIRECTORY)  # which starts an automount
            break

    # The mount's id also tells apart mounts that cover one another.
    try:
        details = Path(f"/proc/self/fdinfo/{descriptor}").read_text()
        mounts = read_mounts()
    except OSError:
        return None
    finally:
        os.close(descriptor)

    for mount_id, mount in mounts.items():
        if f"mnt_id:\t{mount_id}\n" in details:
            # systemd binds a service's writable folders onto themselves, which changes no place.
            place = mount.place_of(path)
            above = [m for m in mounts.values() if Path(path).is_relative_to(m.point)]
            points = [m.point for m in above if m.place_of(path) == place]
            return MountedFolder(path, min(points, key=len, default=mount.point), *place)
    return None


def read_mounts() -> dict[str, MountedFolder]:
    """Returns the top folder of each mount by its id, without asking a disk. Raises OSError."""
    mounts = {}
    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        fields = [_unescaped(field) for field in line.split(" ")]
        root, point = fields[3:5]
        file_system, source = fields[-3:-1]
        mounts[fields[0]] = MountedFolder(point, point, source, file_system, root)
    return mounts


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), field)


def _text_of(path: Path | str) -> str:
    return os.fsencode(path).decode(errors="replace")


def short_digest(data: bytes) -> str:
    """Returns eight characters that stand for *data* in a file's name."""
    return hashlib.sha256(data).hexdigest()[:8]


class MountGuard:
    """Checks that *folder* holds the history, or is on the disk that *note* names. Thread-safe.

    One process calls :meth:`remember`, and any may check. The methods wait for the disk. They and
    the constructor raise HistoryError where *note* has a newer format.
    """

    def __init__(self, folder: Path, note: Path) -> None:
        self.note_file = note
        self._folder = folder
        self._note: _Note | None = None
        self._note_device: int | None = None  # of its folder, when it was last read there
        self._checked: tuple[int, int] | None = None  # identities of the folder
        self._remembered: tuple[int, int] | None = None
        self._read_note()

    @property
    def point(self) -> str:
        """The mount point of the remembered disk, or ``/``."""
        return "/" if self._note is None else self._note.folder.point

    @property
    def network_share(self) -> str:
        """The source of the remembered disk if it is a network share, or an empty string."""
        source = "" if self._note is None else self._note.folder.source
        return source if _NETWORK_SOURCE.fullmatch(source) else ""

    @property
    def remedy(self) -> str:
        """The advice for a disk that is not mounted."""
        return (
            "mount it, and restart the node's container if it has one; or, to accept the folder or "
            f"volume that is there now, delete {self.note_file}"
        )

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

    def note_recordings(self) -> None:
        """Notes that the remembered folder has recordings or results, as soon as it has some."""
        with suppress(OSError):
            note = self._note
            if note and note.is_blank and self.is_remembered() and not self._is_blank():
                noted_at = self._noted_at()
                self._save(msgspec.structs.replace(note, is_blank=False))
                os.utime(self.note_file, (noted_at, noted_at))

    def _write_note(self, now: MountedFolder) -> None:
        # A note that lies on the same mount is its own witness, also on another machine.
        witness = Path(os.path.realpath(self.note_file))
        if not witness.is_relative_to(now.point):
            # A device's name can change with each boot, but a backup keeps its witness.
            location = msgspec.json.encode(msgspec.structs.replace(now, source=""))
            witness = Path(now.path, f".mount-{short_digest(location)}")

        if self._note is not None and self._note.witness == _text_of(witness):
            is_blank = self._note.is_blank
        else:
            is_blank = self._is_blank()
        self._save(_Note(folder=now, witness=_text_of(witness), is_blank=is_blank))
        if not witness.exists():
            witness.touch()

    def _save(self, note: _Note) -> None:
        self._note = note
        if note != self._stored_note():
            write_atomically(self.note_file, msgspec.json.encode(note), mode=0o600, durable=True)
        self._note_device = self._device_of_notes()

    def _is_blank(self) -> bool:
        return not any(self._folder.glob(_DAY_FOLDERS))

    def _identity(self) -> tuple[int, int] | None:
        try:
            status = os.stat(self._folder)
        except (FileNotFoundError, NotADirectoryError):
            return None
        return status.st_dev, status.st_ino

    def _checked_location(self) -> MountedFolder | None:
        now = locate(self._folder)
        note = self._read_note()
        if now is None or note is None or os.path.exists(note.witness):
            return now

        mounts = read_mounts().values()
        subvolumes = []
        for mount in mounts:
            if mount.file_system == "btrfs" and mount.source == now.source:
                with suppress(PermissionError):
                    if os.stat(mount.point).st_ino == _SUBVOLUME_INODE:
                        subvolumes.append(mount.point)
        is_doubtful = may_be_mount_point(
            note.folder, now, mounts, subvolumes=subvolumes, was_blank=note.is_blank
        )
        if is_doubtful and not self._holds_history(self._noted_at()):
            raise OSError(errno.ENOMEDIUM, f"{note.folder.point} {NOT_MOUNTED}", str(self._folder))
        return now

    def _noted_at(self) -> float:
        """Returns when the history came to its disk, in seconds since 1970."""
        try:
            return self.note_file.stat().st_mtime
        except OSError:  # the note was on that disk
            return time.time()

    def _holds_history(self, noted_at: float) -> bool:
        """Returns whether the folder has recordings or results from after *noted_at*. Earlier ones
        may be strays below the mount point."""
        first_day = time.strftime("%Y-%m-%d", time.gmtime(noted_at))
        with suppress(OSError):
            days = [day for day in self._folder.glob(_DAY_FOLDERS) if day.name >= first_day]
            # An open file still grows after a disk has covered it, but its hour gets no entries.
            return any(hour.stat().st_mtime > noted_at for day in days for hour in day.iterdir())
        return False

    def _stored_note(self) -> _Note | None:
        return read_dispensable_document(self.note_file, _Note, _NOTE_VERSION, HistoryError)

    def _read_note(self) -> _Note | None:
        """Returns None once the owner has deleted the note, but not if its own disk is absent."""
        stored = self._stored_note()
        device = self._device_of_notes()
        if stored is not None:
            self._note, self._note_device = stored, device
        elif device is not None and device == self._note_device and self._is_note_deleted():
            self._note, self._note_device = None, None
        return self._note

    def _is_note_deleted(self) -> bool:
        with suppress(OSError):
            return self.note_file.name not in os.listdir(self.note_file.parent)
        return False

    def _device_of_notes(self) -> int | None:
        with suppress(OSError):
            return self.note_file.parent.stat().st_dev
        return None
