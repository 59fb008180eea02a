"""Waits on many rings at once. The C interface is ``native/include/edgesdk/bell.h``."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from edgesdk.core._native import ffi, lib
from edgesdk.core.codes import check, timeout_ns
from edgesdk.errors import RingBusy

if TYPE_CHECKING:
    from edgesdk.core.ring import RingReader

_MAX_TAGS_PER_WAIT = 256


class Bell:
    """Waits on many rings at once. Pass it to each :class:`RingReader`, then call :meth:`wait`.

    Supports up to 4096 readers. Only one thread may wait; any thread may call :meth:`ring`.
    """

    def __init__(self, name: str) -> None:
        out = ffi.new("edge_bell **")
        check(lib.edge_bell_create(out, name.encode(), 0), f"bell {name!r}")
        self.name = name
        self._bell = ffi.gc(out[0], lib.edge_bell_close)
        self._tags = ffi.new("uint32_t[]", _MAX_TAGS_PER_WAIT)
        self._readers: dict[int, RingReader] = {}  # by tag, the number with which each is signalled
        self._rung: list[RingReader] = []

    def wait(self, timeout: float) -> bool:
        """Waits up to *timeout* seconds. Returns True if a ring that is still open was signalled.

        Returns False if :meth:`ring` ended the wait. :meth:`rung` lists the signalled readers.
        """
        code = lib.edge_bell_wait(self.pointer(), timeout_ns(timeout), self._tags, len(self._tags))
        tag_count = check(code, f"bell {self.name!r}")

        readers = [self._readers.get(tag) for tag in self._tags[0:tag_count]]
        self._rung = [reader for reader in readers if reader is not None]
        return bool(self._rung)

    @property
    def is_deleted(self) -> bool:
        """Whether its file is gone, so that a writer that starts later cannot signal it."""
        return not os.path.exists(f"/dev/shm/edgesdk.bell.{self.name}")  # noqa: S108

    def rung(self) -> list[RingReader]:
        """Returns the distinct readers that were signalled in the last :meth:`wait`."""
        return self._rung

    def ring(self) -> None:
        """Wakes the waiting thread. Thread-safe."""
        check(lib.edge_bell_ring(self.pointer(), lib.EDGE_BELL_TAGS), f"bell {self.name!r}")

    def close(self) -> None:
        """Removes the bell. Its readers remain usable but are no longer signalled."""
        if self._bell is not None:
            ffi.release(self._bell)
            self._bell = None

    def __enter__(self) -> Bell:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def pointer(self) -> Any:
        """Returns the C bell, for :class:`RingReader`."""
        if self._bell is None:
            raise ValueError(f"bell {self.name!r} is closed")
        return self._bell

    def admit(self, reader: RingReader) -> int:
        """Allocates a tag for *reader*, which must call :meth:`dismiss` when it closes."""
        for tag in range(lib.EDGE_BELL_TAGS):
            if tag not in self._readers:
                self._readers[tag] = reader
                return tag
        raise RingBusy(f"bell {self.name!r} already has the maximum of {lib.EDGE_BELL_TAGS} rings")

    def dismiss(self, tag: int) -> None:
        """Removes the reader with *tag*."""
        self._readers.pop(tag, None)
