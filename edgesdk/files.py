"""Writes files atomically."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path


def write_atomically(
    file: Path, data: bytes, *, mode: int = 0o666, durable: bool = False, replace: bool = True
) -> None:
    """Writes *file*, in a folder that is made for it: whoever reads it sees all of *data*, or what
    was there before, and so does who comes after a killed process.

    mode: who may read it, less the umask. durable: it outlives a power cut. Without *replace* a
    file that is there stays, also if two processes write at once: raises FileExistsError. Raises
    OSError.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    beside = file.with_name(f".{file.name}.{os.getpid()}.{threading.get_native_id()}")
    beside.unlink(missing_ok=True)
    descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(descriptor, "wb") as out:
            out.write(data)
            if durable:
                out.flush()
                os.fsync(out.fileno())
        if replace:
            beside.replace(file)
        else:
            _link(beside, file)
    finally:
        beside.unlink(missing_ok=True)
    if durable:
        folder = os.open(file.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        with suppress(OSError):  # some file systems cannot
            os.fsync(folder)
        os.close(folder)


def _link(beside: Path, file: Path) -> None:
    try:
        os.link(beside, file)
    except PermissionError:  # a file system without hard links
        if file.exists():
            raise FileExistsError from None
        beside.rename(file)
