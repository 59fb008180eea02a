"""A versioned SQLite database that the threads of a web server share."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from edgesdk.errors import PortalError
from edgesdk.support.stores import stored_database_version


class SqliteFile:
    """Opens or creates the database *file*. Thread-safe: each thread has its own connection.

    schema: the initial SQL script, followed by one migration per version.
    remedy: ends the message of the PortalError for a file that is damaged or has a newer format.
    Such a file is left untouched.
    """

    def __init__(self, file: Path, schema: Sequence[str], *, remedy: str) -> None:
        self._file = file
        self._threads = threading.local()
        self._writing = threading.RLock()
        try:
            if not file.exists():
                file.touch(mode=0o600)
            version = stored_database_version(file, 30)
            if not 0 <= version <= len(schema):
                raise PortalError(
                    f"{file} has format version {version}, from a newer edgesdk; this one reads up "
                    f"to version {len(schema)}. The file is unchanged: upgrade edgesdk, or {remedy}"
                )
            changes = "".join(schema[version:])
            if changes:
                change = f"BEGIN;{changes}PRAGMA user_version = {len(schema)};COMMIT;"
                self.read.executescript(change)
        except (sqlite3.Error, OSError) as error:
            raise PortalError(f"{file}: {error}; {remedy}") from None

    @property
    def read(self) -> sqlite3.Connection:
        """Returns this thread's connection, which autocommits outside :meth:`write`."""
        connection: sqlite3.Connection | None = getattr(self._threads, "connection", None)
        if connection is None:
            connection = sqlite3.connect(self._file, timeout=30, isolation_level=None)
            connection.row_factory = sqlite3.Row
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = NORMAL")
            # Memory mapping shares the page cache between threads.
            connection.execute("PRAGMA mmap_size = 268435456")
            connection.execute("PRAGMA foreign_keys = ON")
            self._threads.connection = connection
        return connection

    @contextmanager
    def write(self) -> Iterator[sqlite3.Connection]:
        """Yields the connection for one transaction, which is rolled back if the block raises. A
        nested block is part of the outer transaction.
        """
        with self._writing:
            connection = self.read
            if connection.in_transaction:
                yield connection
                return
            connection.execute("BEGIN IMMEDIATE")
            try:
                yield connection
            except BaseException:
                connection.execute("ROLLBACK")
                raise
            connection.execute("COMMIT")
