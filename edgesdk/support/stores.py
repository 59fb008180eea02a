"""Checks and records the format versions of stored data; docs/reference/stores.md lists them.

A store without a mark is version 1. Check before opening a store for writing: a newer one must
stay as it is, so that the release that wrote it can still use it. Each check raises *error*, the
exception class that its caller documents.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.files import write_atomically

FOLDER_MARK = ".format-version"
"""The file that holds the version of a folder's files, as a decimal number.

The files themselves have no field for it, and release 0.2 takes an unknown one for damage."""

_SQLITE_MAGIC = b"SQLite format 3\0"
_USER_VERSION = slice(60, 64)  # https://www.sqlite.org/fileformat.html#the_database_header
_MAX_DOCUMENT_BYTES = 16 << 20

T = TypeVar("T")


class DamagedDocument(ValueError):
    """A state file is not the document that it should be. The message names the fault."""


class _Marked(msgspec.Struct):
    schema: int = 1


def check_version(
    path: Path, version: int, supported: int, error: type[EdgeError] = UsageError
) -> None:
    """Raises *error* if the store at *path*, of version *version*, is newer than *supported*."""
    if version > supported:
        raise error(
            f"{path} has format version {version}, but this edgesdk reads up to version "
            f"{supported}. "
            "It was left unchanged: upgrade edgesdk, or move it away to start without it"
        )


def check_document(file: Path, supported: int, error: type[EdgeError] = UsageError) -> None:
    """Checks the ``schema`` field of a JSON file; the reader reports a missing or damaged one."""
    with suppress(OSError, ValueError, RecursionError, msgspec.DecodeError), file.open("rb") as f:
        marked = msgspec.json.decode(f.read(_MAX_DOCUMENT_BYTES), type=_Marked)
        check_version(file, marked.schema, supported, error)


def read_document(
    file: Path,
    kind: type[T],
    supported: int,
    error: type[EdgeError] = UsageError,
    *,
    max_bytes: int = _MAX_DOCUMENT_BYTES,
) -> T | None:
    """Returns the JSON state *file* as *kind*, or None if there is no such file.

    Raises *error* if its ``schema`` is newer than *supported*, DamagedDocument and OSError.
    """
    try:
        with file.open("rb") as stream:
            data = stream.read(max_bytes)
    except FileNotFoundError:
        return None
    try:
        # A newer document need not fit *kind*, so its version is read on its own.
        with suppress(msgspec.ValidationError):
            check_version(file, msgspec.json.decode(data, type=_Marked).schema, supported, error)
        return msgspec.json.decode(data, type=kind)
    except (ValueError, RecursionError, msgspec.DecodeError) as fault:
        check_document(file, supported, error)  # it may only be longer than this release allows
        raise DamagedDocument(str(fault)) from None


def read_dispensable_document(
    file: Path, kind: type[T], supported: int, error: type[EdgeError] = UsageError
) -> T | None:
    """Reads a state file that can be rebuilt: None also if it is damaged or unreadable.

    Raises *error* if it is newer than *supported*.
    """
    try:
        return read_document(file, kind, supported, error)
    except (DamagedDocument, OSError):
        return None


def stored_database_version(file: Path, timeout_s: float) -> int:
    """Returns ``PRAGMA user_version`` without writing to *file*. Raises sqlite3.Error.

    An ordinary connection would create files, and merge the write-ahead log on closing.
    """
    # Without a log, "immutable" also keeps SQLite from creating one.
    has_log = Path(f"{file.resolve()}-wal").exists()
    uri = f"{file.absolute().as_uri()}?{'mode=ro' if has_log else 'immutable=1'}"
    with closing(sqlite3.connect(uri, uri=True, timeout=timeout_s)) as database:
        return int(database.execute("PRAGMA user_version").fetchone()[0])


def open_without_shared_memory(file: Path) -> sqlite3.Connection:
    """Opens an SQLite file to read, on a disk that cannot be written. Nobody may write meanwhile.

    Raises sqlite3.Error.
    """
    # https://www.sqlite.org/wal.html#use_of_wal_without_shared_memory
    uri = f"{file.absolute().as_uri()}?mode=ro&vfs=unix-none"
    database = sqlite3.connect(uri, uri=True, check_same_thread=False)
    database.execute("PRAGMA locking_mode=EXCLUSIVE")
    return database


def check_database(file: Path, supported: int, error: type[EdgeError] = UsageError) -> None:
    """Checks ``PRAGMA user_version`` of an SQLite file; its reader reports other faults.

    This process must have no connection to *file*: closing the file here would drop its locks.
    """
    with suppress(OSError, sqlite3.Error):
        # An ordinary connection would create files, or checkpoint the write-ahead log.
        with file.open("rb") as stream:
            header = stream.read(_USER_VERSION.stop)
        if header.startswith(_SQLITE_MAGIC):
            check_version(file, int.from_bytes(header[_USER_VERSION], "big"), supported, error)
        if file.with_name(f"{file.name}-wal").exists():  # a killed writer: the header may be stale
            check_version(file, stored_database_version(file, 1.0), supported, error)


def check_folder(folder: Path, supported: int, error: type[EdgeError] = UsageError) -> None:
    """Checks the :data:`FOLDER_MARK` of *folder*; a mark that is not a number is refused too."""
    mark = folder / FOLDER_MARK
    try:
        with mark.open("rb") as stream:
            text = stream.read(20).strip() or b"1"  # empty after a power cut
    except OSError:
        return
    if not text.isdigit():
        raise error(
            f"{mark} contains {text.decode(errors='replace')!r}, not a format version. The folder "
            "was left unchanged: restore the file, or remove it if this edgesdk wrote the folder"
        )
    check_version(folder, int(text), supported, error)


def mark_folder(folder: Path, version: int, error: type[EdgeError] = UsageError) -> None:
    """Checks *folder* before a write, and marks it if it is unmarked. Also raises OSError."""
    check_folder(folder, version, error)
    if not (folder / FOLDER_MARK).exists():
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(folder / FOLDER_MARK, f"{version}\n".encode())
