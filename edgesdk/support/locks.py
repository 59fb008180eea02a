"""Exclusive locks between processes. The kernel releases a lock when its holder dies."""

from __future__ import annotations

import fcntl
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def lock_descriptor(descriptor: int, *, wait: bool) -> None:
    """Locks an open file until it is closed. Without *wait*, raises BlockingIOError if it is
    locked."""
    fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)


def open_locked(file: Path, *, wait: bool, mode: int = 0o600) -> int:
    """Opens or creates *file*, locks it, and returns the descriptor, which the caller closes.

    Raises OSError: without *wait*, BlockingIOError if the file is locked.
    """
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode)
    try:
        lock_descriptor(descriptor, wait=wait)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


@contextmanager
def locked_file(file: Path, *, wait: bool = True, mode: int = 0o600) -> Iterator[None]:
    """Holds the lock of :func:`open_locked` during the block."""
    descriptor = open_locked(file, wait=wait, mode=mode)
    try:
        yield
    finally:
        os.close(descriptor)


def refuses_lock_upgrades(folder: Path) -> bool:
    """Returns whether the disk of *folder* keeps a process from turning its own read lock into a
    write lock, as SMB does without the option ``nobrl``. SQLite cannot write there."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1)
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
        except (PermissionError, BlockingIOError):
            return True
    return False


@contextmanager
def locked_folder(folder: Path | str) -> Iterator[None]:
    """Locks *folder* itself against other threads and processes, which needs no space on its disk.

    Raises OSError.
    """
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # some network file systems have no locks
            lock_descriptor(descriptor, wait=True)
        yield
    finally:
        os.close(descriptor)
