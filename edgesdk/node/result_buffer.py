"""Buffers result records for :meth:`edgesdk.RunningNode.results`."""

from __future__ import annotations

import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from edgesdk.config import OutboxConfig
from edgesdk.errors import UsageError
from edgesdk.sinks.base import DeliveryReport, RecordWriter, Sink
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits

log = logging.getLogger(__name__)

# How long after the first record files wait for a program that has not asked for its results yet.
_FIRST_READ_S = 10.0


class ResultBuffer(Sink):
    """A sink that is never started: records wait in memory until :meth:`read` takes them.

    Beyond *limits*, the oldest are discarded. Because a program may never read its results,
    lossless sources wait only while an iterator exists, or may be about to. Thread-safe.
    """

    def __init__(self, limits: OutboxConfig) -> None:
        outbox = Outbox(OutboxLimits(records=limits.records, bytes=limits.megabytes << 20))
        super().__init__("results()", _NoWriter(), outbox)
        self._reading = threading.Lock()
        self._warned = False
        self._is_of_files = False
        self._readers: dict[int, weakref.ref[Iterator[dict[str, Any]]]] = {}  # by thread
        self._expects_reader_until = math.inf

    @property
    def paces_files(self) -> bool:
        now = time.monotonic()
        if self.outbox.added:
            self._expects_reader_until = min(self._expects_reader_until, now + _FIRST_READ_S)
        if now < self._expects_reader_until:
            return True
        return any(reader() is not None for reader in list(self._readers.values()))

    def release_thread(self) -> None:
        """Stops lossless sources from waiting for the iterator that this thread has opened."""
        self._expects_reader_until = 0.0
        self._readers.pop(threading.get_ident(), None)

    def read(
        self, ended: Callable[[], bool], recheck_s: float = 0.05, *, is_of_files: bool = False
    ) -> Iterator[dict[str, Any]]:
        """Yields each record once, oldest first, until none is left and *ended* returns true.

        While it waits, it calls *ended* after ``outbox.wake()`` and every *recheck_s* seconds.
        With *is_of_files*, it raises UsageError once if records were discarded.
        """
        self._is_of_files = is_of_files
        records = self._records(ended, recheck_s)
        self._readers[threading.get_ident()] = weakref.ref(records)
        self._expects_reader_until = 0.0
        return records

    def _records(self, ended: Callable[[], bool], recheck_s: float) -> Iterator[dict[str, Any]]:
        while True:
            entry = self._take()
            # Take again: the last records may have arrived between the two calls.
            if entry is None and ended() and (entry := self._take()) is None:
                self.outbox.wake()  # one wake() ends the wait of only one thread's iterator
                return
            if entry is None:
                self.outbox.wait(recheck_s)
            else:
                yield msgspec.json.decode(entry.payload)

    def _take(self) -> OutboxEntry | None:
        with self._reading:
            if not self._warned and (discarded := self.outbox.counts().discarded):
                self._warned = True
                if self._is_of_files:  # their results would look complete
                    raise UsageError(
                        f"results(): {discarded} records were discarded before they were read. To "
                        "lose none, give the files pace=fast, and iterate with `for record in "
                        "node.results():` right after start_node, without wait() before it"
                    )
                log.warning(
                    "results() is behind, and the %d oldest records were discarded; read faster, "
                    "or raise records and megabytes in [outbox]",
                    discarded,
                )
            # A full outbox may discard the entry meanwhile; it has then been counted as lost.
            while entries := self.outbox.peek(1, 0):
                if self.outbox.remove([entries[0].sequence]):
                    return entries[0]
        return None


class _NoWriter(RecordWriter):
    kind = "callback"  # like a callback's, these records do not outlive the process
    target = "results()"

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        return DeliveryReport()
