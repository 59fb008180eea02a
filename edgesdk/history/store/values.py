"""Stores model outputs and gate decisions.

Runs over recordings reuse them, so a different threshold, line or tracker needs no inference. Each
hour of a camera has one SQLite file, keyed by the operator id and the frame's incarnation and
sequence.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import NEEDS_NO_VIDEO_KEY, SELECTED_ROW
from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError, WireError
from edgesdk.graph.frames import FrameInfo
from edgesdk.support.locks import locked_folder, refuses_lock_upgrades
from edgesdk.support.records import Provenance
from edgesdk.support.stores import check_version, open_without_shared_memory
from edgesdk.support.time_units import HOUR, SECOND
from edgesdk.values import Detections

log = logging.getLogger(__name__)

VALUES_FILE = "values.sqlite"
VALUES_VERSION = 1
FrameKey = tuple[int, int]
"""A frame's incarnation and sequence."""

# Files of release 0.2 lack the last two tables, and that release ignores them. ``replayed``
# lists what runs over recordings have added.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS executions(
    id INTEGER PRIMARY KEY, provenance BLOB NOT NULL UNIQUE);
CREATE TABLE IF NOT EXISTS vals(
    operator TEXT, incarnation INTEGER, sequence INTEGER, executions TEXT, value BLOB,
    PRIMARY KEY(operator, incarnation, sequence)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS gates(
    operator TEXT, incarnation INTEGER, sequence INTEGER, passed INTEGER,
    PRIMARY KEY(operator, incarnation, sequence)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS frame_times(
    incarnation INTEGER, sequence INTEGER, utc_ns INTEGER,
    PRIMARY KEY(incarnation, sequence)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS replayed(
    operator TEXT, incarnation INTEGER, sequence INTEGER,
    PRIMARY KEY(operator, incarnation, sequence)) WITHOUT ROWID;
"""
# Only the files of a camera that is analysed from small frames beside its video have this table.
_SMALL_FRAMES_SCHEMA = """
CREATE TABLE IF NOT EXISTS small_frames(
    utc_ns INTEGER, incarnation INTEGER, sequence INTEGER, mono_ns INTEGER, origin_ns INTEGER,
    width INTEGER, height INTEGER, rate REAL,
    PRIMARY KEY(utc_ns, incarnation, sequence)) WITHOUT ROWID
"""
_SMALL_FRAME_COLUMNS = (
    "utc_ns",
    "incarnation",
    "sequence",
    "mono_ns",
    "origin_ns",
    "width",
    "height",
    "rate",
)
# The limit on values waiting to be written. Further ones are dropped and counted.
_WAITING = 20_000
# Each transaction rewrites its pages and their log, so short batches wear out flash storage. With
# the time to write it, a crash loses at most ten seconds.
_LIVE_BATCH_SECONDS = 9.0
_REPLAY_BATCH_SECONDS = 0.5
_COLLECT_S = 1.0  # in which the queue cannot fill
STORED_WITHIN_NS = 12 * SECOND
"""A running node has stored a frame's values within this time of its capture."""
_VALUE = "SELECT executions, value FROM vals WHERE operator=? AND incarnation=? AND sequence=?"
_FRAMES = """
SELECT incarnation, sequence FROM vals UNION SELECT incarnation, sequence FROM gates
"""
_FRAMES_OF_OPERATOR = """
SELECT incarnation, sequence FROM vals WHERE operator=?
UNION ALL SELECT incarnation, sequence FROM gates WHERE operator=?
"""
_NEAREST_FRAMES = """
SELECT max(CASE WHEN sequence<=?3 THEN sequence END), min(CASE WHEN sequence>=?3 THEN sequence END)
FROM vals WHERE operator=?1 AND incarnation=?2 AND sequence BETWEEN ?3-?4 AND ?3+?4
"""
_LOG_INTERVAL_S = 60.0
_LOCKS_FAULT = (
    "its file system refuses SQLite's locks; mount an SMB share with the option nobrl, or use NFS "
    "or a local disk"
)


class StoredValue(NamedTuple):
    """Holds one operator's values for a frame, one per input image."""

    values: list[Any]
    provenance: list[Provenance]


class KeptValue(NamedTuple):
    """Holds a pending write: values (or their packed bytes from a peer) with provenance, a gate
    decision, or a small frame's identity. None deletes a value.
    """

    camera: str
    utc_ns: int
    incarnation: int
    sequence: int
    operator: str
    content: tuple[Sequence[Any] | bytes, Sequence[Provenance]] | bool | FrameInfo | None


class ValueWriter:
    """Writes values on a background thread, so that pipelines never wait for the disk.

    *folder_of* returns a camera's folder. *live* is False in a run over recordings. A failed or
    hung disk loses values but no frames; the losses are counted in ``lost`` and logged.

    Attributes:
        fault: Why the disk can store no values at all, with the remedy; empty if it can.
        stored: The number of entries that were written, by camera.
    """

    def __init__(self, folder_of: Callable[[str], Path], *, live: bool = True) -> None:
        self.lost = 0
        self.fault = ""
        self.stored: Counter[str] = Counter()
        self._failed_cameras: set[str] = set()  # whose last write failed
        self._write_start_s: float | None = None
        self._hour_written: int | None = None  # that of the last batch, unless it failed
        self._folder_of = folder_of
        self._live = live
        self._queue: queue.Queue[KeptValue | None] = queue.Queue(_WAITING)
        self._batch_size = 0  # of the batch that is being written
        self._next_log_at = 0.0
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)
        self._thread.start()

    def keep(
        self,
        camera: str,
        operator: str,
        info: FrameInfo,
        values: Sequence[Any],
        provenance: Sequence[Provenance],
    ) -> None:
        """Stores an operator's values for a frame, one per image. Never blocks or raises."""
        self._put(camera, operator, info, (values, provenance))

    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None:
        """Stores whether a gate passed a frame. Never blocks or raises."""
        self._put(camera, operator, info, passed)

    def keep_frame(self, camera: str, info: FrameInfo) -> None:
        """Stores the identity of a small frame beside the video. Never blocks or raises."""
        self._put(camera, "", info, info)

    def delete(self, camera: str, operator: str, info: FrameInfo) -> None:
        """Deletes a value that cannot be read. Never blocks or raises."""
        self._put(camera, operator, info, None)

    def is_failing(self, camera: str, hang_s: float) -> bool:
        """Returns whether the last write for *camera* failed, or one has taken *hang_s* so far."""
        start_s = self._write_start_s
        is_hanging = start_s is not None and time.monotonic() - start_s > hang_s
        return is_hanging or camera in self._failed_cameras

    def close(self, timeout: float = 1.0) -> None:
        """Flushes for up to *timeout* seconds, and stops. Idempotent."""
        if self._closing.is_set():
            return
        self._closing.set()
        deadline_s = time.monotonic() + timeout
        with contextlib.suppress(queue.Full):
            self._queue.put(None, timeout=timeout)
        self._thread.join(max(0.0, deadline_s - time.monotonic()))

        if self._thread.is_alive():
            self._next_log_at = 0.0
            waiting_count = max(0, self._queue.qsize() - 1)  # one entry only marks the end
            self._count_lost(self._batch_size + waiting_count, "the disk is too slow")

    def _put(self, camera: str, operator: str, info: FrameInfo, content: Any) -> None:
        frame = info.capture_utc_ns, info.incarnation, info.sequence
        try:
            self._queue.put_nowait(KeptValue(camera, *frame, operator, content))
        except queue.Full:
            self._count_lost(1, "the disk is too slow")

    def _count_lost(self, count: int, reason: object) -> None:
        self.lost += count
        if count and time.monotonic() >= self._next_log_at:
            self._next_log_at = time.monotonic() + _LOG_INTERVAL_S
            log.warning("%d model outputs could not be stored so far: %s", self.lost, reason)

    def _run(self) -> None:
        ended = False
        while not ended:
            entries, ended = self._next_batch()
            self._batch_size = len(entries)
            by_hour: dict[tuple[str, int], list[KeptValue]] = {}
            for entry in entries:
                by_hour.setdefault((entry.camera, entry.utc_ns // HOUR), []).append(entry)
            for hour_entries in by_hour.values():
                self._write(hour_entries)
            self._batch_size = 0

    def _next_batch(self) -> tuple[list[KeptValue], bool]:
        """Returns the entries of the next batch, and whether they are the last."""
        first = self._queue.get()
        if first is None:
            return [], True

        entries = [first]
        deadline_s = time.monotonic() + (
            _LIVE_BATCH_SECONDS if self._live else _REPLAY_BATCH_SECONDS
        )
        while (remaining_s := deadline_s - time.monotonic()) > 0 and len(entries) < _WAITING:
            # Waking for each entry would cost more than storing it.
            if self._queue.empty():
                self._closing.wait(min(remaining_s, _COLLECT_S))
                if self._queue.empty() and not self._closing.is_set():
                    continue
            entry = self._queue.get()
            if entry is None:
                return entries, True
            entries.append(entry)
        return entries, False

    def _write(self, entries: Sequence[KeptValue]) -> None:
        camera = entries[0].camera
        self._write_start_s = time.monotonic()
        try:
            folder = hour_folder(self._folder_of(camera), entries[0].utc_ns)
            hour = entries[0].utc_ns // HOUR
            if hour != self._hour_written:
                self._check_locks(folder)
            self.lost += write_values(folder, entries, live=self._live)
            self._hour_written = hour
            self.stored[camera] += len(entries)
            self._failed_cameras.discard(camera)
        except Exception as error:  # also a value that cannot be packed must not end the thread
            self._hour_written = None
            self._failed_cameras.add(camera)
            self._count_lost(len(entries), error)
        self._write_start_s = None

    def _check_locks(self, folder: Path) -> None:
        """Raises HistoryError where SQLite would wait in vain, and hold up the recorder too."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.fault = _LOCKS_FAULT if refuses_lock_upgrades(folder) else ""
        if self.fault:
            raise HistoryError(f"{folder}: {self.fault}")


def write_values(folder: Path, entries: Sequence[KeptValue], *, live: bool = True) -> int:
    """Writes *entries* of one camera to the hour in *folder*; returns how many have no form in
    which they can be stored. *live*: see :class:`ValueWriter`. Raises OSError, sqlite3.Error, and
    HistoryError where the file has a newer format."""
    lost = 0
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with locked_folder(folder), _write_transaction(folder / VALUES_FILE) as database, database:
        frames = {(entry.incarnation, entry.sequence, entry.utc_ns) for entry in entries}
        database.executemany("INSERT OR IGNORE INTO frame_times VALUES(?,?,?)", frames)
        for entry in entries:
            key = entry.operator, entry.incarnation, entry.sequence
            try:
                if _store(database, key, entry) and not live:
                    database.execute("INSERT OR IGNORE INTO replayed VALUES(?,?,?)", key)
            except WireError:
                lost += 1
    return lost


def _store(database: sqlite3.Connection, key: tuple[str, int, int], entry: KeptValue) -> bool:
    """Writes one entry; returns whether it was added. Raises WireError."""
    # These import OpenCV, which a query does not need.
    from edgesdk.models.wire import pack_values
    from edgesdk.runtime.pipeline.stored_values import BY_BOX

    if entry.content is None:
        database.execute("DELETE FROM vals WHERE operator=? AND incarnation=? AND sequence=?", key)
        return False

    if isinstance(entry.content, FrameInfo):
        _store_small_frame(database, entry.content)
        return True

    if isinstance(entry.content, bool):
        # Keep the live decision: a gate started at another frame may decide differently.
        sql = "INSERT OR IGNORE INTO gates VALUES(?,?,?,?)"
        return database.execute(sql, (*key, entry.content)).rowcount > 0

    values, provenance = entry.content
    data = values if isinstance(values, bytes) else pack_values(values)
    numbers = ",".join(str(_execution_id(database, execution)) for execution in provenance)
    if entry.operator.endswith(BY_BOX):
        numbers, data = _with_stored_crops(database, key, numbers, data)
    database.execute("INSERT OR REPLACE INTO vals VALUES(?,?,?,?,?)", (*key, numbers, data))
    return True


def _with_stored_crops(
    database: sqlite3.Connection, key: tuple[str, int, int], numbers: str, data: bytes
) -> tuple[str, bytes]:
    """Adds the crops that the frame already has, which a run with the earlier boxes still needs."""
    from edgesdk.models.wire import pack_values, unpack_values

    if row := database.execute(_VALUE, key).fetchone():
        with contextlib.suppress(WireError, TypeError):  # a damaged value is replaced
            (stored,), (new,) = (unpack_values(part, expected=1) for part in (row[1], data))
            all_numbers = dict.fromkeys(filter(None, f"{row[0]},{numbers}".split(",")))
            return ",".join(all_numbers), pack_values([new | stored])
    return numbers, data


def _store_small_frame(database: sqlite3.Connection, info: FrameInfo) -> None:
    key = info.capture_utc_ns, info.incarnation, info.sequence
    facts = info.capture_mono_ns, info.origin_ns, info.width, info.height, info.frame_rate
    database.execute(_SMALL_FRAMES_SCHEMA)
    database.execute("INSERT OR IGNORE INTO small_frames VALUES(?,?,?,?,?,?,?,?)", (*key, *facts))


@contextlib.contextmanager
def _write_transaction(file: Path) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(file, timeout=10)) as database:
        marked = _version(database, file)
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=NORMAL")
        if not marked:
            database.executescript(f"BEGIN;{_SCHEMA}PRAGMA user_version={VALUES_VERSION};COMMIT;")
        yield database


def _open_to_read(file: Path, *, locked: bool = False) -> sqlite3.Connection:
    """Opens *file*, also on a read-only disk. *locked*: nobody writes meanwhile. Raises
    sqlite3.Error, and HistoryError where it has a newer format."""
    # Otherwise SQLite creates its side files first, and fails where it cannot.
    is_unwritten = locked or not os.access(file.parent, os.W_OK)
    is_immutable = is_unwritten and not os.path.exists(f"{file}-wal")
    uri = f"{file.absolute().as_uri()}?mode=ro&immutable={int(is_immutable)}"
    database = sqlite3.connect(uri, uri=True, check_same_thread=False)
    try:
        _version(database, file)
    except BaseException:
        database.close()
        raise
    return database


def _open_on_full_disk(file: Path) -> sqlite3.Connection:
    """Opens *file* in a locked folder as :func:`_open_to_read` does, also without room for the
    shared-memory file that a write-ahead log usually needs."""
    try:
        return _open_to_read(file, locked=True)
    except sqlite3.OperationalError:
        database = open_without_shared_memory(file)
    try:
        _version(database, file)
    except BaseException:
        database.close()
        raise
    return database


def _version(database: sqlite3.Connection, file: Path) -> int:
    """Returns the format version, 0 if unmarked. Raises HistoryError for a newer one."""
    version = int(database.execute("PRAGMA user_version").fetchone()[0])
    check_version(file, version, VALUES_VERSION, HistoryError)
    return version


def _tables(database: sqlite3.Connection) -> set[str]:
    return {name for (name,) in database.execute("SELECT name FROM sqlite_master")}


def is_value_store(file: Path) -> bool:
    """Returns whether edgesdk wrote *file*, in a folder that the caller has locked. Raises
    HistoryError where it has a newer format, or cannot be read now."""
    try:
        with contextlib.closing(_open_on_full_disk(file)) as database:
            tables = _tables(database)
    except sqlite3.OperationalError as error:
        raise HistoryError(f"{file} cannot be read: {error}") from None
    except sqlite3.DatabaseError as error:
        return "malformed" in str(error)  # damaged, as opposed to "not a database"
    return not tables or {"vals", "executions"} <= tables


def stored_frames(file: Path) -> tuple[dict[FrameKey, int], dict[FrameKey, int]]:
    """Returns how many values and gate decisions each frame has in *file*, and the capture times
    that it knows. The caller has locked the folder. Raises sqlite3.Error and HistoryError."""
    counts: Counter[FrameKey] = Counter()
    with contextlib.closing(_open_on_full_disk(file)) as database:
        tables = _tables(database)
        for table in tables & {"vals", "gates"}:
            counts.update(database.execute(f"SELECT incarnation, sequence FROM {table}"))  # noqa: S608
        if "small_frames" in tables:
            for frame in database.execute("SELECT incarnation, sequence FROM small_frames"):
                counts.setdefault(frame, 0)
        rows = database.execute("SELECT * FROM frame_times") if "frame_times" in tables else ()
        return counts, {(incarnation, sequence): utc_ns for incarnation, sequence, utc_ns in rows}


def delete_values(file: Path, frames: Sequence[FrameKey]) -> None:
    """Deletes and overwrites all that *file* has of *frames*. Raises HistoryError."""
    try:
        with _write_transaction(file) as database:
            database.executescript(
                "PRAGMA secure_delete=ON; PRAGMA temp_store=MEMORY;"
                "CREATE TEMP TABLE gone(incarnation INTEGER, sequence INTEGER)"
            )
            with database:
                database.executemany("INSERT INTO gone VALUES(?,?)", frames)
                tables = {"vals", "gates", "frame_times", "replayed", "small_frames"}
                for table in tables & _tables(database):
                    where = "(incarnation, sequence) IN (SELECT * FROM gone)"
                    database.execute(f"DELETE FROM {table} WHERE {where}")  # noqa: S608
            database.execute("VACUUM")  # pages that were freed before hold old copies
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        raise HistoryError(f"{file}: model outputs were not deleted: {error}") from None


def _execution_id(database: sqlite3.Connection, provenance: Provenance) -> int:
    data = msgspec.json.encode(provenance)
    database.execute("INSERT OR IGNORE INTO executions(provenance) VALUES(?)", (data,))
    cursor = database.execute("SELECT id FROM executions WHERE provenance = ?", (data,))
    return int(cursor.fetchone()[0])


def sample_incarnations(file: Path) -> dict[int, int]:
    """Returns the incarnation of the first and last frame of each in a file of values, by capture
    time. Empty if it cannot be read, or has no times."""
    samples = {}
    with (
        contextlib.suppress(sqlite3.Error, HistoryError),
        contextlib.closing(_open_to_read(file, locked=True)) as database,
    ):
        for incarnation, first_ns, last_ns in database.execute(
            "SELECT incarnation, min(utc_ns), max(utc_ns) FROM frame_times GROUP BY 1 ORDER BY 1"
        ):
            samples[first_ns] = incarnation
            samples[last_ns] = incarnation
    return samples


def last_incarnation(file: Path) -> int:
    """Returns the highest incarnation in a file of values; 0 where it has none."""
    try:
        with contextlib.closing(_open_to_read(file)) as database:
            table = "frame_times" if "small_frames" in _tables(database) else "vals"
            cursor = database.execute(f"SELECT max(incarnation) FROM {table}").fetchone()  # noqa: S608
            return int(cursor[0] or 0)
    except (sqlite3.Error, HistoryError):
        return 0


def small_frames(
    file: Path, start_ns: int, end_ns: int, *, needs_video: bool = True
) -> NDArray[np.void]:
    """Returns the small frames of a period in a file of values, in time order, as rows of
    SELECTED_ROW without a place in the video. Empty if it has none, or cannot be read.

    Without *needs_video*, returns those of a client that has sent its detections instead.
    """
    sql = (
        "SELECT * FROM small_frames AS f WHERE utc_ns >= ? AND utc_ns < ? AND ? != EXISTS("
        "SELECT 1 FROM gates WHERE operator=? AND incarnation=f.incarnation AND sequence=f.sequence"
        ") ORDER BY utc_ns"
    )
    frames = []
    with (
        contextlib.suppress(sqlite3.Error, HistoryError),
        contextlib.closing(_open_to_read(file)) as database,
    ):
        frames = database.execute(
            sql, (start_ns, end_ns, needs_video, NEEDS_NO_VIDEO_KEY)
        ).fetchall()

    rows = np.zeros(len(frames), SELECTED_ROW)
    rows[list(_SMALL_FRAME_COLUMNS)] = frames
    return rows


class ValueReader:
    """Reads the values of one camera. For one thread; damaged values count as missing.

    Its methods raise HistoryError where a file has a newer format. ``damage`` describes the
    last file that could not be read.
    """

    def __init__(self, camera: Path) -> None:
        self.damage = ""
        self._camera = camera
        self._hours: dict[Path, sqlite3.Connection | None] = {}
        self._tables: dict[Path, set[str]] = {}
        self._provenance: dict[tuple[Path, str], Provenance] = {}

    def detections(self, operator: str, info: FrameInfo) -> Detections | None:
        """Returns the one value of the detector *operator* for a frame, if it is stored."""
        stored = self.value(operator, (info.incarnation, info.sequence), info.capture_utc_ns, 1)
        return None if stored is None else stored.values[0]

    def value(
        self, operator: str, frame: tuple[int, int], utc_ns: int, expected: int
    ) -> StoredValue | None:
        """Returns the values of *operator* for the *expected* images of *frame*; None if they are
        not stored.
        """
        from edgesdk.models.wire import unpack_values

        folder = hour_folder(self._camera, utc_ns)
        row = self._fetch_one(folder, _VALUE, (operator, *frame))
        if row is None:
            return None

        execution_ids, data = row
        try:
            provenance = self._provenance_of(folder, execution_ids)
            return StoredValue(unpack_values(data, expected=expected), provenance)
        except (WireError, LookupError, msgspec.MsgspecError) as error:
            log.warning("history: a value of %s is damaged: %s", folder, error)
            return None

    def values_around(self, operator: str, info: FrameInfo, reach: int) -> tuple[Any, Any]:
        """Returns the one value of *operator* in the nearest frames up to and from *info*, within
        *reach* sequence numbers and its hour. Each is None if there is no such frame."""
        key = operator, info.incarnation, info.sequence, reach
        folder = hour_folder(self._camera, info.capture_utc_ns)
        values = []
        for sequence in self._fetch_one(folder, _NEAREST_FRAMES, key) or (None, None):
            stored = None
            if sequence is not None:
                stored = self.value(operator, (info.incarnation, sequence), info.capture_utc_ns, 1)
            values.append(None if stored is None else stored.values[0])
        return values[0], values[1]

    def provenance(
        self, operator: str, frame: tuple[int, int], utc_ns: int
    ) -> list[Provenance] | None:
        """Returns the provenance of the values of *operator* for *frame*; None without values."""
        folder = hour_folder(self._camera, utc_ns)
        sql = "SELECT executions FROM vals WHERE operator=? AND incarnation=? AND sequence=?"
        row = self._fetch_one(folder, sql, (operator, *frame))
        with contextlib.suppress(LookupError, msgspec.MsgspecError):
            if row is not None:
                return self._provenance_of(folder, row[0])
        return None

    def packed_value(self, operator: str, frame: tuple[int, int], utc_ns: int) -> bytes | None:
        """Returns the values of *operator* for *frame* as they are stored, or None."""
        sql = "SELECT value FROM vals WHERE operator=? AND incarnation=? AND sequence=?"
        row = self._fetch_one(hour_folder(self._camera, utc_ns), sql, (operator, *frame))
        return None if row is None else bytes(row[0])

    def has_value(self, operator: str, frame: tuple[int, int], utc_ns: int) -> bool:
        """Returns whether a value of *operator* is stored for *frame*."""
        sql = "SELECT 1 FROM vals WHERE operator=? AND incarnation=? AND sequence=?"
        row = self._fetch_one(hour_folder(self._camera, utc_ns), sql, (operator, *frame))
        return row is not None

    def is_replayed(self, operator: str, frame: tuple[int, int], utc_ns: int) -> bool:
        """Returns whether a run over recordings stored this value or decision, not a live one."""
        folder = hour_folder(self._camera, utc_ns)
        if self._open(folder) is None or "replayed" not in self._tables[folder]:
            return False
        sql = "SELECT 1 FROM replayed WHERE operator=? AND incarnation=? AND sequence=?"
        return self._fetch_one(folder, sql, (operator, *frame)) is not None

    def has_any_value(self, rows: NDArray[np.void]) -> NDArray[np.bool_]:
        """Returns for each of *rows* (SELECTED_ROW) whether any value or gate decision
        is stored.
        """
        return self._selected(rows, _FRAMES)

    def has_result(self, rows: NDArray[np.void], operator: str) -> NDArray[np.bool_]:
        """Returns for each of *rows* whether a value or a decision of *operator* is stored."""
        return self._selected(rows, _FRAMES_OF_OPERATOR, operator, operator)

    def has_passed(self, rows: NDArray[np.void], gate: str) -> NDArray[np.bool_]:
        """Returns for each of *rows* whether the operator *gate* is known to have let it pass."""
        sql = "SELECT incarnation, sequence FROM gates WHERE operator=? AND passed"
        return self._selected(rows, sql, gate)

    def _selected(self, rows: NDArray[np.void], sql: str, *parameters: str) -> NDArray[np.bool_]:
        is_stored = np.zeros(len(rows), np.bool_)
        frames = list(zip(rows["incarnation"].tolist(), rows["sequence"].tolist(), strict=True))
        hours = rows["utc_ns"] // HOUR
        for hour in np.unique(hours).tolist():
            folder = hour_folder(self._camera, hour * HOUR)
            database = self._open(folder)
            try:
                stored = set() if database is None else set(database.execute(sql, parameters))
            except sqlite3.Error as error:
                self._report(folder / VALUES_FILE, error)
                continue
            indices = np.flatnonzero(hours == hour)
            is_stored[indices] = [frames[index] in stored for index in indices]
        return is_stored

    def gate(self, operator: str, frame: tuple[int, int], utc_ns: int) -> bool | None:
        """Returns whether gate *operator* let *frame* pass; None if it never saw it."""
        sql = "SELECT passed FROM gates WHERE operator=? AND incarnation=? AND sequence=?"
        row = self._fetch_one(hour_folder(self._camera, utc_ns), sql, (operator, *frame))
        return None if row is None else bool(row[0])

    def decision_in(self, operator: str, incarnations: range, utc_ns: int) -> bool | None:
        """Returns whether gate *operator* passed any frame of these *incarnations* in the hour of
        *utc_ns*; None if it saw none."""
        sql = "SELECT max(passed) FROM gates WHERE operator=? AND incarnation>=? AND incarnation<?"
        key = operator, incarnations.start, incarnations.stop
        row = self._fetch_one(hour_folder(self._camera, utc_ns), sql, key)
        return None if row is None or row[0] is None else bool(row[0])

    def close(self) -> None:
        """Closes the files. Idempotent."""
        for database in self._hours.values():
            if database is not None:
                database.close()
        self._hours.clear()

    def _open(self, folder: Path) -> sqlite3.Connection | None:
        if folder not in self._hours:
            if len(self._hours) > 2:  # frames come in order
                self.close()

            # A missing or empty file is not remembered, because a peer's values may yet arrive.
            file = folder / VALUES_FILE
            if not file.exists():
                return None
            try:
                database = _open_to_read(file)
                self._tables[folder] = _tables(database)
                if "gates" not in self._tables[folder]:
                    database.close()
                    return None
                self._hours[folder] = database
            except sqlite3.Error as error:
                self._report(file, error)
                self._hours[folder] = None
        return self._hours[folder]

    def _fetch_one(self, folder: Path, sql: str, key: tuple[Any, ...]) -> Any:
        database = self._open(folder)
        try:
            return None if database is None else database.execute(sql, key).fetchone()
        except sqlite3.Error as error:
            self._report(folder / VALUES_FILE, error)
            self._hours[folder] = None
            return None

    def _report(self, file: Path, error: sqlite3.Error) -> None:
        self.damage = f"{file} cannot be read: {error}"
        log.warning("history: %s", self.damage)

    def _provenance_of(self, folder: Path, execution_ids: str) -> list[Provenance]:
        numbers = filter(None, execution_ids.split(","))
        return [self._read_provenance(folder, number) for number in numbers]

    def _read_provenance(self, folder: Path, number: str) -> Provenance:
        key = folder, number
        if key not in self._provenance:
            row = self._fetch_one(folder, "SELECT provenance FROM executions WHERE id=?", (number,))
            if row is None:
                raise LookupError(f"execution {number} is missing")
            self._provenance[key] = msgspec.json.decode(row[0], type=Provenance)
        return self._provenance[key]
