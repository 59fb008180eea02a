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
_SUBVOLUME = re.compile(r"^/@[^/]*")  # of btrfs, by convention
# Hosts keep mount points and containers' files there; Fedora's system is in the subvolume "root".
_SYSTEM_FOLDER = re.compile(r"(/@[^/]*|/root)?/(etc|mnt|opt|srv|usr|var)(/|$)")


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
    """Holds where a *folder* was last. The file *witness* exists only where its content is."""

    schema: int = _NOTE_VERSION
    folder: MountedFolder
    witness: str


def may_be_mount_point(
    before: MountedFolder, now: MountedFolder, mounts: Collection[MountedFolder], *, is_unused: bool
) -> bool:
    """Returns whether a folder without the history is *now* below the bare mount point of the disk
    that it was on *before*, and not on an emptied, replaced or newly chosen one. Pure.

    *mounts* are all present ones. *is_unused* says that the top folder of its mount has been empty
    since the history came to that disk, as a mount point is that the disk has covered.
    """
    if not Path(now.path).is_relative_to(before.point):
        return False  # a symbolic link was changed
    if now.file_system == "autofs":
        return True
    # Release 0.10 noted the mount that systemd makes for the history of a service.
    is_same_point = now.point == before.point or (before.point == before.path and now.point != "/")
    if now.inside == before.inside and (now.source == before.source or is_same_point):
        return False
    if now.point != before.point:
        return Path(before.point).is_relative_to(now.point)  # nothing is mounted there

    # A container always has a mount, which is bound to the host's mount point without the disk.
    path = _SUBVOLUME.sub("", now.top)
    if not path:
        return False  # a whole disk or subvolume
    # Docker creates a volume's missing folder, which is then new, but ends with its former path.
    former_path = _SUBVOLUME.sub("", before.top)
    if path != former_path and before.top and path.endswith(before.top):
        return True
    is_on_system_disk = _is_on_system_disk(now, mounts)
    if path != former_path and former_path and path.endswith(former_path) and is_on_system_disk:
        return True

    # On a host, the origin of a binding shows whether the owner has chosen it.
    others = [m for m in mounts if m.source == now.source and m.point != now.point]
    origins = [m.point for m in others if Path(now.inside).is_relative_to(m.inside)]
    if not before.top:
        return not origins
    is_gone = all(mount.source != before.source for mount in mounts)
    is_chosen = bool(origins) and "/" not in origins
    return is_unused and is_gone and not is_chosen and is_on_system_disk


def _is_on_system_disk(folder: MountedFolder, mounts: Collection[MountedFolder]) -> bool:
    """Returns whether *mounts* show that *folder* is on the host's system disk, which has the mount
    points, or in its memory. Without such a sign it counts as a data disk. Pure."""
    if _NETWORK_SOURCE.fullmatch(folder.source) or folder.file_system.startswith("fuse"):
        return False
    if folder.file_system == "tmpfs":
        return True
    signs = [mount for mount in mounts if _SYSTEM_FOLDER.match(mount.inside)]
    # Docker's btrfs driver has a container's root beside its other data, on any disk.
    signs += [m for m in mounts if m.point == "/" and "/btrfs/subvolumes/" not in m.inside]
    # Docker and Kubernetes bind this file from /var, which is the surest sign.
    surest = [mount for mount in signs if mount.point == "/etc/hosts"]
    return any(mount.source == folder.source for mount in surest or signs)


def _is_unused(folder: MountedFolder, since: float) -> bool:
    """Returns whether the top of the mount of *folder* is unchanged *since* that time, and holds
    nothing but strays of the history. Raises OSError."""
    top = Path(folder.point)
    way_down = Path(folder.path).relative_to(top).parts[:1]
    with suppress(PermissionError):
        has_strays = not way_down and any(top.glob(_DAY_FOLDERS))
        if not has_strays and any(entry.name not in way_down for entry in top.iterdir()):
            return False
    return top.stat().st_mtime <= since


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
        if now is None or note is None or os.path.exists(note.witness):
            return now

        noted_at = self._noted_at()
        is_unused = _is_unused(now, noted_at)
        is_doubtful = may_be_mount_point(
            note.folder, now, read_mounts().values(), is_unused=is_unused
        )
        if is_doubtful and not self._holds_history(noted_at):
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
        self._note = self._stored_note() or self._note  # its own disk may be absent too
        return self._note
