"""Tells other processes, such as ``edgesdk doctor``, which builds are in progress.

A marker is a file with one sentence. It counts only while it is locked, so a crash leaves no claim.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from edgesdk.support.locks import open_locked

_FOLDER = "builds"
_MAX_CHARACTERS = 1000


@contextmanager
def build_marker(cache: Path | None, description: str) -> Iterator[None]:
    """Publishes *description* during the block, unless the folder *cache* is not writable."""
    with ExitStack() as closing:
        if cache is not None:
            with suppress(OSError):
                descriptor = _lock_free_marker(cache / _FOLDER)
                closing.callback(os.close, descriptor)
                os.ftruncate(descriptor, 0)
                os.write(descriptor, description.encode())
        yield


def _lock_free_marker(folder: Path) -> int:
    folder.mkdir(parents=True, exist_ok=True)
    numbers = count()
    while True:
        with suppress(BlockingIOError, IsADirectoryError):
            return open_locked(folder / str(next(numbers)), wait=False, mode=0o644)


def builds_in_progress(cache: Path) -> list[str]:
    """Describes the builds of all processes that use the folder *cache*."""
    descriptions = []
    with suppress(OSError):
        for path in sorted((cache / _FOLDER).iterdir()):
            with suppress(OSError), path.open(encoding="utf-8", errors="replace") as marker:
                try:
                    fcntl.flock(marker, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    descriptions.append(marker.read(_MAX_CHARACTERS))
    return descriptions
