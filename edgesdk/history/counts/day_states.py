"""Tells whether the cache of a day's counts is current.

A subprocess does that for each long report, so this module imports as little as it can.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress

import msgspec

from edgesdk.history.events.cache_parts import read_part

READ_IN_CHILD = f"{__name__}:_read_in_child"
"""Takes folders, a file's name and its tag, and returns the list of their current caches."""


class DayState(msgspec.Struct, frozen=True):
    """Describes the results of a day. *hours* has the modification time of each hour's folder.
    *sizes* has the bytes of each file of JSON lines, which grow without changing that time."""

    hours: dict[str, int]
    sizes: dict[str, int]

    def is_current(self, folder: str) -> bool:
        """Returns whether the day's *folder* still has the results that were counted."""
        try:
            sizes = {name: os.stat(f"{folder}/{name}").st_size for name in self.sizes}
            return sizes == self.sizes and modification_times(folder) == self.hours
        except OSError:
            return False


_STATE_DECODER = msgspec.json.Decoder(DayState)


def modification_times(folder: str) -> dict[str, int]:
    times = {}
    with suppress(OSError), ExitStack() as stack:  # the day has just expired
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)  # saves resolving 24 paths
        stack.callback(os.close, descriptor)
        for name in os.listdir(descriptor):
            if name.isdigit():
                times[name] = os.stat(name, dir_fd=descriptor).st_mtime_ns
    return times


def current_cache(folder: str, name: str, tag: bytes) -> bytes:
    """Returns the JSON after *tag* in the file *name* of a day; null if damaged or outdated."""
    with (
        suppress(OSError, ValueError, msgspec.DecodeError),
        open(f"{folder}/{name}", "rb") as stream,
    ):
        if stream.read(len(tag)) == tag:
            data = read_part(stream)
            if _STATE_DECODER.decode(data).is_current(folder):
                return data
    return b"null"


def _read_in_child(request: bytes) -> bytes:
    folders, name, tag = msgspec.json.decode(request, type=tuple[list[str], str, bytes])
    return b"[%s]" % b",".join(current_cache(folder, name, tag) for folder in folders)
