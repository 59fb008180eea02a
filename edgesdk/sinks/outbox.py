"""Bounded buffers for undelivered records. When one is full, the oldest records are discarded.

:class:`Outbox` is in memory and serves local receivers. :class:`DiskOutbox` survives receiver
outages, restarts and ``kill -9``: a background thread writes its records to an SQLite file. With
WAL and ``synchronous=NORMAL``, a power failure can lose the latest writes but does not corrupt the
file. While the disk fails, records are buffered in memory and delivered from there.
"""

from __future__ import annotations

import json
import logging
import os
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgesdk.errors import SinkError
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.files import check_writable, is_disk_fault, is_disk_unavailable
from edgesdk.support.locks import lock_descriptor
from edgesdk.support.redaction import redact
from edgesdk.support.stores import check_database, open_without_shared_memory

_log = logging.getLogger("edgesdk.store")

_FORMAT = 1
_RETRY_DISK_S = 1.0
_WRITE_RECORDS = 512
_WRITE_BYTES = 4 << 20
_SCHEMA = """
CREATE TABLE IF NOT EXISTS records (
    sequence INTEGER PRIMARY KEY,
    id TEXT NOT NULL,
    route TEXT NOT NULL,
    payload BLOB NOT NULL
)
"""
# A ring of the latest ids, so that a restarted process does not add those records again. Releases
# up to 0.3 lack and ignore it.
_RECENT_SCHEMA = "CREATE TABLE IF NOT EXISTS recent (slot INTEGER PRIMARY KEY, id TEXT NOT NULL)"
_RECENT_IDS = 8192
_PRAGMAS = (
    "PRAGMA auto_vacuum = INCREMENTAL",
    "PRAGMA journal_mode = WAL",
    "PRAGMA synchronous = NORMAL",
    "PRAGMA journal_size_limit = 4194304",
    "PRAGMA temp_store = MEMORY",
)


@dataclass(frozen=True)
class OutboxEntry:
    """A pending record. *sequence* orders the outbox, and *route* is passed to the writer."""

    sequence: int
    id: str
    route: str
    payload: bytes

    @property
    def record(self) -> Any:
        """Returns the payload decoded from JSON: a new dict (docs/reference/result-records.md)."""
        return json.loads(self.payload)


@dataclass(frozen=True)
class OutboxLimits:
    """The maximum number of records and of payload bytes in an outbox."""

    records: int = 100_000
    bytes: int = 64 << 20


@dataclass(frozen=True)
class OutboxCounts:
    """Record counters. *undurable* is the number of *pending* records that are only in memory."""

    pending: int
    undurable: int
    discarded: int
    error: str | None


class EntryQueue:
    """A bounded in-memory queue of entries. Not thread-safe."""

    def __init__(self, limits: OutboxLimits) -> None:
        self._limits = limits
        self._entries: deque[OutboxEntry] = deque()
        self._bytes = 0
        self._largest = 0

    def __len__(self) -> int:
        return len(self._entries)

    def room(self) -> int:
        """Returns how many entries as large as the largest so far still fit.

        Before the first entry, whose size is unknown, that is one.
        """
        by_size = (self._limits.bytes - self._bytes) // self._largest if self._largest else 1
        return min(self._limits.records - len(self._entries), by_size)

    def append(self, entry: OutboxEntry) -> int:
        """Adds *entry* and returns the number discarded: the oldest, or *entry* if too large."""
        if len(entry.payload) > self._limits.bytes:
            return 1
        self._entries.append(entry)
        self._bytes += len(entry.payload)
        self._largest = max(self._largest, len(entry.payload))

        discarded = 0
        while len(self._entries) > self._limits.records or self._bytes > self._limits.bytes:
            self._bytes -= len(self._entries.popleft().payload)
            discarded += 1
        return discarded

    def head(self, records: int, size: int) -> list[OutboxEntry]:
        """Returns the oldest entries, up to *records* entries and *size* payload bytes."""
        entries: list[OutboxEntry] = []
        for entry in self._entries:
            size -= len(entry.payload)
            if len(entries) == records or (entries and size < 0):
                break
            entries.append(entry)
        return entries

    def remove(self, sequences: Collection[int]) -> int:
        """Removes the given entries and returns how many were present."""
        count_before = len(self._entries)
        to_remove = set(sequences)
        while self._entries and self._entries[0].sequence in to_remove:  # the common case
            self._bytes -= len(self._entries.popleft().payload)
        for entry in [entry for entry in self._entries if entry.sequence in to_remove]:
            self._entries.remove(entry)
            self._bytes -= len(entry.payload)
        return count_before - len(self._entries)


class Outbox:
    """An in-memory outbox. Thread-safe for one consumer and any number of producers."""

    def __init__(self, limits: OutboxLimits) -> None:
        self._limits = limits
        self._queue = EntryQueue(limits)
        self._changed = threading.Condition()
        self.added = 0
        """How many records were put into it."""
        self._sequence = 0
        self._discarded = 0
        self._woken = False
        self._closed = False

    def put(self, id: str, route: str, payload: bytes) -> None:
        """Adds a record without waiting for disk I/O. Overflow is discarded and counted."""
        with self._changed:
            if self._closed or len(payload) > self._limits.bytes:
                self._discarded += 1
                return
            self._sequence += 1
            self.added += 1
            self._discarded += self._queue.append(OutboxEntry(self._sequence, id, route, payload))
            self._changed.notify_all()

    def peek(self, records: int, size: int) -> list[OutboxEntry]:
        """Returns the oldest entries: at least one, up to *records* and *size* payload bytes."""
        with self._changed:
            return self._queue.head(records, size)

    def remove(self, sequences: Collection[int]) -> int:
        """Removes the given entries and returns how many were present."""
        with self._changed:
            return self._queue.remove(sequences)

    def wait(self, timeout: float) -> bool:
        """Waits until :meth:`peek` may return entries, or until :meth:`wake` is called."""
        with self._changed:
            is_ready = self._changed.wait_for(lambda: self._woken or self._has_entries(), timeout)
            self._woken = False
            return is_ready

    def wake(self) -> None:
        """Interrupts :meth:`wait`."""
        with self._changed:
            self._woken = True
            self._changed.notify_all()

    def counts(self) -> OutboxCounts:
        """Returns the numbers of pending and discarded records."""
        with self._changed:
            return OutboxCounts(len(self._queue), 0, self._discarded, None)

    def room(self) -> int:
        """Returns an estimate of how many more records fit into its memory."""
        with self._changed:
            return self._queue.room()

    def settled(self) -> int:
        """Returns how many of the ``added`` records a crash can no longer lose: they were
        delivered, stored on disk or discarded."""
        with self._changed:
            return self.added - len(self._queue)

    def recent_ids(self) -> set[str]:
        """Returns the ids of the latest records that reached the disk, delivered or not."""
        return set()

    def close(self, timeout: float) -> None:
        """Writes buffered records to disk, if there is a file. Later records are discarded."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def _has_entries(self) -> bool:
        return len(self._queue) > 0


_MEMORY_LIMITS = OutboxLimits(records=8192, bytes=16 << 20)


class DiskOutbox(Outbox):
    """An outbox stored in the file *path*, which only one process can use at a time.

    A corrupt or non-database file is renamed and replaced. Raises SinkError if another process uses
    the file, the file has a newer format, or its directory cannot be created. A full or failed disk
    does not raise; it is reported by :meth:`counts`.
    """

    def __init__(
        self, path: Path, limits: OutboxLimits, *, on_note: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(limits)
        self._path = path
        self._note = on_note or _log.warning
        self._lock_file = _lock(path)
        try:
            check_database(path, _FORMAT, SinkError)
        except SinkError:
            if self._lock_file >= 0:
                os.close(self._lock_file)
            raise

        # _changed guards the counters and the in-memory queue, and is never held during disk I/O.
        # _disk guards the database and is acquired before _changed.
        self._disk = threading.Lock()
        self._database: sqlite3.Connection | None = None
        self._queue = EntryQueue(
            OutboxLimits(
                min(limits.records, _MEMORY_LIMITS.records), min(limits.bytes, _MEMORY_LIMITS.bytes)
            )
        )
        self._removed: set[int] = set()  # delivered, but deleting them from the disk failed
        self._stored = 0
        self._stored_bytes = 0
        # Start above any sequence number of an earlier run, even if the file is unreadable now.
        self._sequence = time.time_ns()
        self._error: str | None = None
        self._failed_disk_reader: sqlite3.Connection | None = None
        self._is_backlog_readable = True

        with self._disk:
            self._try_open()
        self._writer = BackgroundLoop("outbox", self._write, 0.0)
        self._writer.start()

    def peek(self, records: int, size: int) -> list[OutboxEntry]:
        entries: list[OutboxEntry] = []
        with self._disk:
            if self._database is not None and self._stored:
                try:
                    entries = self._read(self._safe_connection(), records, size)
                    self._is_backlog_readable = True
                except sqlite3.Error as error:
                    self._is_backlog_readable = self._disk_works()
                    self._fail(error)
            with self._changed:
                size -= sum(len(entry.payload) for entry in entries)
                if self._error is not None and len(entries) < records and (size > 0 or not entries):
                    entries += self._queue.head(records - len(entries), size)
        return entries

    def remove(self, sequences: Collection[int]) -> int:
        to_remove = set(sequences)
        with self._disk:
            removed = 0
            if self._database is not None and to_remove:
                try:
                    removed = self._forget(self._safe_connection(), to_remove)
                except sqlite3.Error as error:
                    self._fail(error)
            with self._changed:
                return removed + self._queue.remove(to_remove)

    def recent_ids(self) -> set[str]:
        with self._disk, suppress(sqlite3.Error):
            if self._database is not None:
                return {id for (id,) in self._database.execute("SELECT id FROM recent")}
        return set()

    def counts(self) -> OutboxCounts:
        with self._changed:
            undurable = len(self._queue)
            return OutboxCounts(self._stored + undurable, undurable, self._discarded, self._error)

    def close(self, timeout: float) -> None:
        super().close(timeout)
        self._writer.join(timeout)
        if self._writer.is_running:  # the disk hangs; the daemon thread exits with the process
            return
        with self._disk:
            with self._changed:
                self._discarded += len(self._queue)
                self._queue = EntryQueue(self._limits)
            self._close_failed_disk_reader()
            if self._database is not None:
                self._database.close()
                self._database = None
            if self._lock_file >= 0:
                os.close(self._lock_file)
                self._lock_file = -1

    def _has_entries(self) -> bool:
        can_read_stored = self._stored > 0 and (self._is_backlog_readable or self._error is None)
        return can_read_stored or (self._error is not None and len(self._queue) > 0)

    def _write(self) -> None:
        """Waits for records, and moves them to the disk. The last ones end the writer thread."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._closed or len(self._queue) > 0 or self._error is not None
            )
            if self._error is not None:
                self._changed.wait_for(lambda: self._closed, _RETRY_DISK_S)
            is_closed = self._closed

        is_stored = False
        try:
            is_stored = self._store_tail()
        finally:
            if is_closed and (not is_stored or not len(self._queue)):
                self._writer.stop()

    def _store_tail(self) -> bool:
        """Moves the oldest in-memory records to the disk. Returns False if the write fails."""
        with self._disk:
            if self._database is None and not self._try_open():
                return False
            if not self._disk_works():
                return False
            assert self._database is not None
            with self._changed:
                entries = self._queue.head(_WRITE_RECORDS, _WRITE_BYTES)

            try:
                if self._removed:
                    self._forget(self._database, set())
                self._insert(self._database, entries)
            except sqlite3.Error as error:
                self._fail(error)
                return False

            with self._changed:
                moved = self._queue.remove([entry.sequence for entry in entries])
                # Records that put() discarded during the write reached the disk after all.
                self._discarded -= len(entries) - moved
                self._changed.notify_all()
            self._note_recovery()
        return True

    def _insert(self, database: sqlite3.Connection, entries: list[OutboxEntry]) -> None:
        size = sum(len(entry.payload) for entry in entries)
        with database:
            discarded, freed_bytes = self._make_room(database, len(entries), size)
            database.executemany(
                "INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?)",
                [(e.sequence, e.id, e.route, e.payload) for e in entries],
            )
            database.execute(_RECENT_SCHEMA)
            database.executemany(
                "INSERT OR REPLACE INTO recent VALUES (?, ?)",
                [(e.sequence % _RECENT_IDS, e.id) for e in entries],
            )

        with self._changed:
            self._discarded += discarded
            self._stored += len(entries) - discarded
            self._stored_bytes += size - freed_bytes

    def _make_room(self, database: sqlite3.Connection, records: int, size: int) -> tuple[int, int]:
        """Deletes the oldest stored records until *records* more, of *size* bytes, fit.

        Returns the number and the payload bytes of the undelivered records that it deleted.
        """
        excess_records = self._stored + records - self._limits.records
        excess_bytes = self._stored_bytes + size - self._limits.bytes
        if excess_records <= 0 and excess_bytes <= 0:
            return 0, 0

        discarded = 0
        freed_bytes = 0
        last_sequence = 0
        for sequence, length in database.execute(
            "SELECT sequence, LENGTH(payload) FROM records ORDER BY sequence"
        ):
            if discarded >= excess_records and freed_bytes >= excess_bytes:
                break
            last_sequence = sequence
            if sequence not in self._removed:
                discarded += 1
                freed_bytes += length
        database.execute("DELETE FROM records WHERE sequence <= ?", (last_sequence,))
        return discarded, freed_bytes

    def _read(self, database: sqlite3.Connection, records: int, size: int) -> list[OutboxEntry]:
        entries: list[OutboxEntry] = []
        for row in database.execute("SELECT * FROM records ORDER BY sequence"):
            entry = OutboxEntry(*row)
            if entry.sequence in self._removed:
                continue
            size -= len(entry.payload)
            if len(entries) == records or (entries and size < 0):
                break
            entries.append(entry)
        return entries

    def _forget(self, database: sqlite3.Connection, to_remove: set[int]) -> int:
        """Deletes *to_remove*. If that fails, marks the records as delivered in memory."""
        sizes = {
            sequence: length
            for sequence, length in database.execute(
                "SELECT sequence, LENGTH(payload) FROM records"
                " WHERE sequence IN (SELECT value FROM json_each(?))",
                (json.dumps(sorted(to_remove)),),
            )
            if sequence not in self._removed
        }
        if to_remove and not sizes:  # they were delivered from memory, which can go on for weeks
            return 0

        with self._changed:
            self._stored -= len(sizes)
            self._stored_bytes -= sum(sizes.values())

        self._removed.update(sizes)
        try:
            with database:
                database.executemany(
                    "DELETE FROM records WHERE sequence = ?", [(s,) for s in self._removed]
                )
        except sqlite3.Error as error:
            self._fail(error)
        else:
            self._removed.clear()
            self._note_recovery()
        return len(sizes)

    def _disk_works(self) -> bool:
        """Returns whether the database may be used. Requires _disk.

        SQLite stores to a mapped file even to read, which a failed disk answers with SIGBUS.
        """
        try:
            check_writable(_lock_file_of(self._path))
        except OSError as error:
            if is_disk_fault(error):
                self._fail(error)
                return False

        self._close_failed_disk_reader()
        return True

    def _safe_connection(self) -> sqlite3.Connection:
        """Returns the database, or a reader of it if its disk has failed. Raises sqlite3.Error."""
        assert self._database is not None
        if self._disk_works():
            return self._database
        if self._failed_disk_reader is None:
            self._failed_disk_reader = open_without_shared_memory(self._path)
        return self._failed_disk_reader

    def _close_failed_disk_reader(self) -> None:
        if self._failed_disk_reader is not None:
            self._failed_disk_reader.close()
            self._failed_disk_reader = None

    def _try_open(self) -> bool:
        try:
            self._open()
        except (sqlite3.Error, OSError, SinkError) as error:
            self._fail(error)
        return self._database is not None

    def _open(self) -> None:
        if self._lock_file < 0:
            self._lock_file = _lock(self._path)
        if self._lock_file < 0:
            raise SinkError("the disk is full or cannot be written")
        check_database(self._path, _FORMAT, SinkError)  # again: the disk may have been unavailable

        os.close(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        database = sqlite3.connect(self._path, timeout=1.0, check_same_thread=False)
        try:
            for pragma in _PRAGMAS:
                database.execute(pragma)
            with database:
                database.execute(_SCHEMA)
            if not database.execute("PRAGMA user_version").fetchone()[0]:
                with suppress(sqlite3.OperationalError):  # delivery must also work on a full disk
                    database.execute(f"PRAGMA user_version = {_FORMAT}")
            stored, size, last_sequence = database.execute(
                "SELECT COUNT(*), SUM(LENGTH(payload)), MAX(sequence) FROM records"
            ).fetchone()
        except BaseException:
            database.close()
            raise

        self._database = database
        with self._changed:
            self._stored = stored
            self._stored_bytes = size or 0
            self._sequence = max(self._sequence, last_sequence or 0)
            self._changed.notify_all()

    def _fail(self, error: sqlite3.Error | OSError | SinkError) -> None:
        """Records a disk error and renames a corrupt database. Requires _disk."""
        text = f"outbox {self._path}: {error}"
        # Subclasses of DatabaseError, such as OperationalError, do not indicate corruption.
        is_corrupt = type(error) is sqlite3.DatabaseError
        if is_corrupt:
            if self._database is not None:
                self._database.close()
                self._database = None
            renamed = self._path.with_name(f"{self._path.name}.broken-{time.time_ns()}")
            try:
                self._path.rename(renamed)
                for suffix in ("-wal", "-shm"):
                    self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)
                text = f"{text}; set aside as {renamed.name}"
            except OSError as rename_error:
                text = f"{text}; renaming it failed: {rename_error.strerror}"

        with self._changed:
            if is_corrupt:
                self._discarded += self._stored
                self._stored = 0
                self._stored_bytes = 0
                self._removed.clear()
            is_first_error = self._error is None
            self._error = redact(text)
            self._changed.notify_all()
        if is_first_error:
            self._note(self._error)

    def _note_recovery(self) -> None:
        with self._changed:
            previous_error, self._error = self._error, None
        if previous_error is not None:
            self._note(f"outbox {self._path}: writing to the disk works again")


def _lock_file_of(path: Path) -> Path:
    return path.with_name(path.name + ".lock")


def _lock(path: Path) -> int:
    """Locks *path* until the returned descriptor is closed or the process dies. Returns -1 if the
    disk is full, read-only or has failed."""
    lock = _lock_file_of(path)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        if is_disk_unavailable(error, path.parent.parent):
            return -1
        raise SinkError(
            f"cannot create an outbox in {path.parent}: {error.strerror}; configure another state "
            "directory for the node"
        ) from None
    try:
        lock_descriptor(descriptor, wait=False)
    except OSError:
        os.close(descriptor)
        raise SinkError(
            f"the outbox {path} is used by another agent; stop it, or configure another state "
            "directory for this one"
        ) from None
    return descriptor
