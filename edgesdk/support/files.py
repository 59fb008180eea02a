"""Writes, sorts and follows files, recognises a full or failed disk, and asks devices."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import pwd
import re
import shutil
import stat
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePath

_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
# EUCLEAN and EBADMSG are ext4's errors for a corrupt structure and a wrong checksum.
_DISK_FAULTS = (errno.EROFS, errno.EIO, errno.EUCLEAN, errno.EBADMSG, errno.ESTALE, errno.ENOTCONN)


def is_disk_full(error: OSError) -> bool:
    """Returns whether *error* is due to a lack of space or quota."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def is_disk_fault(error: OSError) -> bool:
    """Returns whether *error* is due to a disk that has failed, is gone or is read-only."""
    return error.errno in _DISK_FAULTS


def is_disk_unavailable(error: OSError, folder: Path) -> bool:
    """Returns whether a write below *folder* failed because of its disk, and not of a wrong path.

    A node then runs from memory. A folder that a read-only disk lacks is taken for a wrong path.
    """
    if error.errno == errno.EROFS:
        return os.path.isdir(folder)
    return is_disk_full(error) or is_disk_fault(error)


def check_writable(file: Path) -> None:
    """Raises OSError if the existing *file* cannot be changed. It writes nothing.

    It drops this process's POSIX locks on the file, so never pass an open SQLite database.
    """
    os.close(os.open(file, os.O_WRONLY | os.O_CLOEXEC))


def make_private(folder: Path) -> None:
    """Creates *folder*, or closes it to other users. Raises OSError.

    One that is another user's, or is set up for several (sticky or set-group-ID), stays as it is.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not folder.stat().st_mode & (stat.S_ISVTX | stat.S_ISGID):
        close_to_others(folder)


def close_to_others(path: Path) -> None:
    """Takes all rights on a file or folder from other users, as far as this user can."""
    with suppress(OSError):  # FAT has no modes
        status = path.stat()
        if status.st_mode & 0o077 and status.st_uid == os.geteuid():
            path.chmod(stat.S_IMODE(status.st_mode) & 0o700)


def other_user(path: Path) -> str:
    """Returns the name of the owner of *path* if this process writes as another user there, and
    otherwise an empty string. Raises OSError if *path* does not exist.

    FAT, and a share that maps ids, give all files one owner, so a new file shows who we are there.
    """
    owner = path.stat().st_uid
    if owner == os.geteuid():
        return ""
    try:
        with tempfile.TemporaryFile(dir=path if path.is_dir() else path.parent) as new_file:
            if os.fstat(new_file.fileno()).st_uid == owner:
                return ""
    except PermissionError:
        pass
    except OSError:
        return ""  # a full disk tells nothing

    try:
        return pwd.getpwuid(owner).pw_name
    except KeyError:
        return str(owner)


def free_bytes(path: Path) -> int:
    """Returns the free space of the disk on which *path* is, or would be created."""
    existing = next(place for place in (path, *path.absolute().parents) if place.exists())
    return shutil.disk_usage(existing).free


def can_write(folder: Path, needed_bytes: int) -> bool:
    """Returns whether *folder* is writable, and its disk has *needed_bytes* free."""
    with suppress(OSError):
        return os.access(folder, os.W_OK) and shutil.disk_usage(folder).free >= needed_bytes
    return False


def device_ioctl(device: Path | str, code: int, request: bytes) -> bytes:
    """Opens *device* for one ioctl, and returns the reply. Raises OSError."""
    descriptor = os.open(device, os.O_RDWR | os.O_NONBLOCK)
    try:
        return fcntl.ioctl(descriptor, code, request)
    finally:
        os.close(descriptor)


def memory_file(name: str) -> int:
    """Returns the descriptor of a new file in memory, which may be sealed. Raises OSError."""
    # Python builds for old C libraries, such as conda-forge's, have no os.memfd_create.
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor: int = libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


@contextmanager
def in_memory(data: bytes) -> Iterator[str]:
    """Exposes bytes under a file path without using the disk, for APIs that require a path."""
    descriptor = memory_file("edgesdk")
    try:
        os.write(descriptor, data)
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def write_atomically(
    file: Path, data: bytes, *, mode: int = 0o666, durable: bool = False, replace: bool = True
) -> None:
    """Writes *data* to *file* atomically, creating its folder if needed.

    Readers see either the old or the complete new content, even if the process is killed. *mode* is
    the permission mode, before the umask. With *durable*, the file survives a power failure.
    Without *replace*, an existing file is kept and FileExistsError is raised, also if two processes
    write at once. Raises OSError.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{os.getpid()}.{threading.get_native_id()}")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(descriptor, "wb") as out:
            out.write(data)
            if durable:
                out.flush()
                os.fsync(out.fileno())
        if replace:
            temporary.replace(file)
        else:
            _link(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)
    if durable:
        folder = os.open(file.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        with suppress(OSError):  # unsupported on some file systems
            os.fsync(folder)
        os.close(folder)


def _link(temporary: Path, file: Path) -> None:
    try:
        os.link(temporary, file)
    except PermissionError:  # a file system without hard links
        if file.exists():
            raise FileExistsError from None
        temporary.rename(file)


class GrowingFile:
    """Reads the lines that another process appends to *file*, which may not exist yet."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._offset = 0

    def new_lines(self) -> Iterator[bytes]:
        """Yields each complete line once."""
        with suppress(FileNotFoundError), self._file.open("rb") as lines:
            lines.seek(self._offset)
            for line in lines:
                if not line.endswith(b"\n"):
                    break
                self._offset += len(line)
                yield line


def natural_order(path: PurePath) -> list[object]:
    """Returns a key that sorts ``frame2`` before ``frame10``."""
    parts = re.split(r"(\d+)", str(path))
    return [int(part) if position % 2 else part for position, part in enumerate(parts)]
