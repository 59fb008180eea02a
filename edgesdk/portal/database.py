"""The portal's SQLite database of cameras, accounts and jobs."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import PortalError

__all__ = ["Database"]

# The initial schema, followed by one migration per version.
_SCHEMA = (
    """
CREATE TABLE camera (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL, lat REAL, lon REAL, heading REAL,
    place TEXT NOT NULL DEFAULT '', country TEXT NOT NULL DEFAULT '',
    width INTEGER NOT NULL DEFAULT 0, height INTEGER NOT NULL DEFAULT 0, fps REAL,
    tags TEXT NOT NULL DEFAULT '', licence TEXT NOT NULL DEFAULT '',
    source TEXT NOT NULL, source_key TEXT NOT NULL,
    trusted INTEGER NOT NULL DEFAULT 0,
    state INTEGER NOT NULL DEFAULT 0, cause TEXT NOT NULL DEFAULT '',
    seen_at REAL, failures INTEGER NOT NULL DEFAULT 0, check_at REAL NOT NULL DEFAULT 0,
    UNIQUE (source, source_key));
CREATE INDEX camera_check ON camera (check_at);
CREATE INDEX camera_state ON camera (state);
CREATE INDEX camera_tags ON camera (tags);
-- With their passwords; only what opens cameras reads it.
CREATE TABLE address (
    camera INTEGER PRIMARY KEY REFERENCES camera ON DELETE CASCADE,
    uri TEXT NOT NULL, snapshot TEXT NOT NULL DEFAULT '');
CREATE VIRTUAL TABLE camera_text USING fts5 (
    name, place, country, tags, source, content='camera', content_rowid='id',
    tokenize='unicode61 remove_diacritics 2');
CREATE TABLE user (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE COLLATE NOCASE, role TEXT NOT NULL,
    most_cameras INTEGER NOT NULL DEFAULT 100, password BLOB, token BLOB UNIQUE,
    invitation BLOB UNIQUE);
CREATE TABLE session (
    id BLOB PRIMARY KEY, user INTEGER NOT NULL REFERENCES user ON DELETE CASCADE,
    expires REAL NOT NULL);
CREATE TABLE job (
    id INTEGER PRIMARY KEY, user INTEGER REFERENCES user ON DELETE SET NULL,
    program TEXT NOT NULL, fps REAL NOT NULL, seconds REAL NOT NULL, cameras TEXT NOT NULL,
    trial INTEGER NOT NULL DEFAULT 0, state TEXT NOT NULL, reason TEXT NOT NULL DEFAULT '',
    created REAL NOT NULL, started REAL, ended REAL, starts INTEGER NOT NULL DEFAULT 0);
-- What a program needed here: cores a camera, core-seconds a frame, GB a camera, GB a machine.
CREATE TABLE need (
    program TEXT PRIMARY KEY, cameras INTEGER NOT NULL, camera_cpu REAL NOT NULL,
    frame_cpu REAL NOT NULL, camera_memory REAL NOT NULL, base_memory REAL NOT NULL);
""",
    """
ALTER TABLE job ADD COLUMN on_nodes INTEGER NOT NULL DEFAULT 0;
ALTER TABLE job ADD COLUMN usd_per_hour REAL NOT NULL DEFAULT 0;
ALTER TABLE user ADD COLUMN tag TEXT NOT NULL DEFAULT '';
ALTER TABLE user ADD COLUMN most_usd REAL;
""",
    # A cloud job's budget, replaced by its actual cost when it ends.
    "ALTER TABLE job ADD COLUMN rented_usd REAL;",
    # Who may change a camera list or a script. Earlier versions did not record it: a list that no
    # admin imported goes to the only author who sees all of its cameras, if there is exactly one.
    """
CREATE TABLE owner (
    kind TEXT NOT NULL, name TEXT NOT NULL, user INTEGER REFERENCES user ON DELETE SET NULL,
    PRIMARY KEY (kind, name));
INSERT INTO owner
SELECT 'list', list.source, min(user.id)
FROM (SELECT source FROM camera GROUP BY source HAVING NOT max(trusted)) AS list
JOIN user ON role = 'author' AND password IS NOT NULL AND (tag = '' OR NOT EXISTS (
    SELECT 1 FROM camera
    WHERE source = list.source AND NOT instr(' ' || tags || ' ', ' ' || tag || ' ')))
GROUP BY list.source HAVING count(*) = 1;
""",
)


class Database:
    """Opens or creates the database *file*. Thread-safe: each thread has its own connection.

    Migrates an older format. Raises PortalError if the file is not a portal database or has a newer
    format; such a file is left untouched.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._threads = threading.local()
        self._writing = threading.RLock()
        try:
            if not file.exists():
                file.touch(mode=0o600)
            version = _stored_version(file)
            if not 0 <= version <= len(_SCHEMA):
                raise PortalError(
                    f"{file} has format version {version}, from a newer edgesdk; this one reads up "
                    f"to version {len(_SCHEMA)}. The file is unchanged: upgrade edgesdk, or choose "
                    "another folder for the portal"
                )
            changes = "".join(_SCHEMA[version:])
            if changes:
                change = f"BEGIN;{changes}PRAGMA user_version = {len(_SCHEMA)};COMMIT;"
                self.read.executescript(change)
        except (sqlite3.Error, OSError) as error:
            raise PortalError(f"{file}: {error}; choose another folder for the portal") from None

    @property
    def read(self) -> sqlite3.Connection:
        """Returns this thread's connection, which autocommits outside :meth:`write`."""
        found: sqlite3.Connection | None = getattr(self._threads, "connection", None)
        if found is None:
            found = sqlite3.connect(self._file, timeout=30, isolation_level=None)
            found.row_factory = sqlite3.Row
            found.execute("PRAGMA journal_mode = WAL")
            found.execute("PRAGMA synchronous = NORMAL")
            found.execute("PRAGMA mmap_size = 268435456")  # shares the page cache between threads
            found.execute("PRAGMA foreign_keys = ON")
            self._threads.connection = found
        return found

    def numbers(self, query: str, values: Sequence[object] = ()) -> NDArray[np.float64]:
        """Returns what *query* selects as an array [rows, columns]; NULL is NaN."""
        cursor = self.read.cursor()
        cursor.row_factory = None
        found = cursor.execute(query, values).fetchall()
        return np.array(found, np.float64).reshape(len(found), len(cursor.description))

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


def _stored_version(file: Path) -> int:
    """Returns the format version without writing to *file*: an ordinary connection would set its
    journal mode, and merge its write-ahead log on closing."""
    # Without a log, "immutable" also keeps SQLite from creating one.
    has_log = Path(f"{file.resolve()}-wal").exists()
    uri = f"{file.absolute().as_uri()}?{'mode=ro' if has_log else 'immutable=1'}"
    with closing(sqlite3.connect(uri, uri=True, timeout=30)) as connection:
        return int(connection.execute("PRAGMA user_version").fetchone()[0])
