"""Detects new rings without polling."""

from __future__ import annotations

import ctypes
import os
import re
from contextlib import suppress

# Event masks of inotify(7).
_IN_MOVED_TO = 0x80
_IN_CREATE = 0x100
_READ_BYTES = 65536
_RING_FILE = re.compile(rb"edgesdk\.ring\.([a-z0-9._-]+)\0")


class RingWatch:
    """Has a *descriptor* that becomes readable when a ring is created or moves to a new segment.

    Raises OSError if inotify is unavailable, for example at the user's limit of instances.
    """

    def __init__(self) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        self.descriptor: int = libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        if self.descriptor < 0:
            raise OSError(ctypes.get_errno(), "cannot create an inotify instance")
        if libc.inotify_add_watch(self.descriptor, b"/dev/shm", _IN_MOVED_TO | _IN_CREATE) < 0:
            self.close()
            raise OSError(ctypes.get_errno(), "cannot watch /dev/shm")

    def read(self) -> set[str]:
        """Returns the names of the rings that have appeared since the last call."""
        with suppress(BlockingIOError):
            events = os.read(self.descriptor, _READ_BYTES)
            return {name.decode() for name in _RING_FILE.findall(events)}
        return set()

    def close(self) -> None:
        """Closes the descriptor. Call it once."""
        os.close(self.descriptor)
