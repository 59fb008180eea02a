"""Stores the copies of places' doors and zones, and the figures that were computed from them.

The owner's corrections, the places' former definitions and the copies from nodes that are gone
cannot be rebuilt from the nodes' histories. Times are UTC microseconds.
"""

from __future__ import annotations

import sqlite3
import threading
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.history.counts.logs import HOUR_US, SECOND_US, SLOT_US, TimeSpan
from edgesdk.history.places.listings import Listing
from edgesdk.history.places.logs import (
    OWN_NODE,
    CopyCursor,
    CounterHistory,
    CounterUpdate,
    PlaceCounter,
    history_without,
    merged_history,
)
from edgesdk.history.places.occupancy import OccupancyStep, PlaceSlot
from edgesdk.support.stores import stored_database_version
from edgesdk.support.web.sqlite_file import SqliteFile

_SCHEMA = (
    """CREATE TABLE senders (
        counter TEXT, sender TEXT, node TEXT, revision TEXT, hour_us INTEGER,
        PRIMARY KEY (counter, sender));
    CREATE TABLE hours (
        counter TEXT, hour_us INTEGER, sender TEXT, history BLOB,
        PRIMARY KEY (counter, hour_us, sender));
    CREATE TABLE places (place TEXT PRIMARY KEY, definition TEXT);
    CREATE TABLE slots (
        place TEXT, start_us INTEGER, slot BLOB, PRIMARY KEY (place, start_us)) WITHOUT ROWID;
    CREATE TABLE corrections (
        place TEXT, time_us INTEGER, occupancy INTEGER, PRIMARY KEY (place, time_us));
    CREATE TABLE alarms (rule TEXT PRIMARY KEY);""",
    "CREATE TABLE former_definitions (place TEXT, until_us INTEGER, definition TEXT);",
)
_REMEDY = (
    "remove it and restart the node, which loses the occupancies that were set by hand and the "
    "counts of former doors"
)
_BUSY_S = 10.0
_RETYPING_US = 120 * SECOND_US
_RETYPING_FACTOR = 2
_CARRIED_US = 2 * HOUR_US  # slots outlive their results, to pass on an occupancy without a reset
_HISTORY = msgspec.msgpack.Decoder(CounterHistory)
_SLOT = msgspec.msgpack.Decoder(PlaceSlot)


class PlaceStore:
    """Opens the database *file*, or with *is_copy* a temporary copy of it. Raises EdgeError.

    Only the node *migrates* the file, which a node of an earlier release would then refuse.
    With *is_copy*, only the copy is migrated.

    Call its methods inside :meth:`transaction`, from any thread.
    """

    def __init__(self, file: Path | None, *, is_copy: bool = False, migrates: bool = True) -> None:
        self._file = file
        self._lock = threading.Lock()
        if file is None:
            self._connection = sqlite3.connect("", check_same_thread=False)
            self._connection.executescript("".join(_SCHEMA))
            return

        version = len(_SCHEMA)
        if (is_copy or not migrates) and file.exists():
            with self._errors():
                version = stored_database_version(file, _BUSY_S) or version

        schema = _SCHEMA[:version]
        with self._errors(), closing(SqliteFile(file, schema, remedy=_REMEDY).read) as stored:
            target = "" if is_copy else file
            self._connection = sqlite3.connect(target, timeout=_BUSY_S, check_same_thread=False)
            self._connection.execute("PRAGMA synchronous = NORMAL")
            if is_copy:
                stored.backup(self._connection)
                self._connection.executescript("".join(_SCHEMA[version:]))

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.OperationalError as error:
            raise HistoryError(f"{self._file}: {error}; check its disk and permissions") from None
        except (sqlite3.Error, zlib.error, msgspec.DecodeError) as error:
            raise HistoryError(f"{self._file}: {error}; {_REMEDY}") from None

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Raises HistoryError."""
        with self._lock, self._errors(), self._connection:
            yield

    def close(self) -> None:
        with self._lock:
            self._connection.close()

    def _run(self, sql: str, *values: object) -> list[Any]:
        arguments = [_text(value) if isinstance(value, PlaceCounter) else value for value in values]
        return self._connection.execute(sql, arguments).fetchall()

    def version(self) -> object:
        """Returns a value that changes with every write, also by another process."""
        return self._connection.total_changes, self._run("PRAGMA data_version")

    def definitions(self) -> dict[str, str]:
        return dict(self._run("SELECT place, definition FROM places"))

    def former_definitions(self) -> list[tuple[str, int, str]]:
        """Returns the place, the end and the text of each, the oldest first. An empty text ends
        when the place was created."""
        query = "SELECT place, until_us, definition FROM former_definitions ORDER BY rowid"
        return self._run(query)

    def define(self, definitions: Mapping[str, str], now_us: int) -> None:
        """Ends the definitions that have changed or are missing. Discards the slots of each place
        with a new one, as far as the stored results reach back."""
        stored = self.definitions()
        for place, definition in stored.items() - definitions.items():
            last = self.last_slot(place, 1 << 62)
            until_us = max(now_us, last.start_us if last else 0)  # a board may boot without a clock
            self._run(
                "INSERT INTO former_definitions VALUES (?, ?, ?)", place, until_us, definition
            )
            self._run("DELETE FROM places WHERE place = ?", place)

        known = {*stored, *(place for place, _, _ in self.former_definitions())}
        for place in definitions.keys() - known:
            self._run("INSERT INTO former_definitions VALUES (?, ?, '')", place, now_us)

        ((first_us,),) = self._run("SELECT coalesce(min(hour_us), 0) FROM hours")
        for place, definition in definitions.items() - stored.items():
            self.discard_slots(place, first_us)
            self._run("INSERT INTO places VALUES (?, ?)", place, definition)

    def rename(self, place: str, new_name: str) -> None:
        for table in ("places", "former_definitions", "slots", "corrections"):
            query = f"UPDATE OR REPLACE {table} SET place = ? WHERE place = ?"  # noqa: S608
            self._run(query, new_name, place)

    def expire(self, oldest_us: int, counters: Iterable[PlaceCounter]) -> None:
        """Deletes what is older than *oldest_us*, and the copies of all but the *counters* of
        present and former definitions, which ``forget`` would no longer reach."""
        used = set(map(_text, counters))
        for (counter,) in self._run("SELECT DISTINCT counter FROM senders"):
            if counter not in used:
                self._run("DELETE FROM senders WHERE counter = ?", counter)
                self._run("DELETE FROM hours WHERE counter = ?", counter)
        self._run("DELETE FROM hours WHERE hour_us < ?", oldest_us)
        self._run("DELETE FROM slots WHERE start_us < ?", oldest_us - _CARRIED_US)
        self._run("DELETE FROM corrections WHERE time_us < ?", oldest_us)
        self._run("DELETE FROM former_definitions WHERE until_us < ?", oldest_us)

    def cursor(self, counter: PlaceCounter, sender: str) -> CopyCursor:
        query = "SELECT revision, hour_us FROM senders WHERE counter = ? AND sender = ?"
        rows = self._run(query, counter, sender)
        return CopyCursor(*rows[0]) if rows else CopyCursor()

    def nodes(self, counter: PlaceCounter) -> list[str]:
        return [row[0] for row in self._run("SELECT node FROM senders WHERE counter = ?", counter)]

    def has_results(self, counter: PlaceCounter) -> bool:
        return bool(self._run("SELECT 1 FROM hours WHERE counter = ? LIMIT 1", counter))

    def add(self, node: str, update: CounterUpdate) -> int | None:
        """Applies the *update* of *node*. Returns the first hour that has changed, if any."""
        key = update.counter, update.sender
        in_period = "counter = ? AND sender = ? AND hour_us >= ? AND hour_us < ?"
        query = f"SELECT hour_us, history FROM hours WHERE {in_period}"  # noqa: S608
        stored = dict(self._run(query, *key, *update.period))

        changed = []
        for hour_us, unchanged_count, history in update.hours:
            old_data = stored.pop(hour_us, None)
            earlier = _unpacked(old_data).changes[:unchanged_count] if old_data else []
            if len(earlier) != unchanged_count:
                raise HistoryError(f"an update of camera {update.counter.camera} was lost")

            whole = replace(history, changes=earlier + history.changes)
            data = _packed(whole)
            if data != old_data:
                self._run("REPLACE INTO hours VALUES (?, ?, ?, ?)", key[0], hour_us, key[1], data)
                changed.append(hour_us)
        for hour_us in stored:
            self._run(f"DELETE FROM hours WHERE {in_period}", *key, hour_us, hour_us + 1)  # noqa: S608

        cursor = update.cursor.revision, update.cursor.hour_us
        self._run("REPLACE INTO senders VALUES (?, ?, ?, ?, ?)", *key, node, *cursor)
        return min([*changed, *stored], default=None)

    def forget(self, counter: PlaceCounter, span: TimeSpan, *, dry_run: bool) -> int:
        """Deletes *span* from the peers' copies of *counter*, and returns how many crossings or
        levels they had there. A *dry_run* only counts."""
        query = (
            "SELECT hours.rowid, hours.hour_us, history FROM hours JOIN senders "
            "USING (counter, sender) WHERE counter = ? AND node != ? AND hours.hour_us > ? "
            "AND hours.hour_us < ?"
        )
        count = 0
        for row, hour_us, data in self._run(query, counter, OWN_NODE, span[0] - HOUR_US, span[1]):
            history = _unpacked(data)
            count += sum(span[0] <= change[0] < span[1] for change in history.changes)
            if dry_run:
                continue

            remaining = history_without(history, counter.kind, span)
            if remaining.analysed:
                self._run("UPDATE hours SET history = ? WHERE rowid = ?", _packed(remaining), row)
            else:
                self._run("DELETE FROM hours WHERE rowid = ?", row)
            self._run("DELETE FROM slots WHERE start_us >= ?", hour_us - SLOT_US)
        return count

    def history(self, counter: PlaceCounter, period: TimeSpan) -> CounterHistory:
        """Returns the hours of *period*, and the adjacent ones, which show its edges' analysis."""
        query = "SELECT hour_us, history FROM hours WHERE counter = ? AND hour_us BETWEEN ? AND ?"
        first_us = (period[0] - 1) // HOUR_US * HOUR_US
        hours: dict[int, list[CounterHistory]] = {}
        for hour_us, data in self._run(query, counter, first_us, period[1] + HOUR_US):
            hours.setdefault(hour_us, []).append(_unpacked(data))
        return merged_history(hours)

    def first_us(self, place: str, listings: Iterable[Listing]) -> int | None:
        """Returns the time of a place's first result or correction."""
        times_us = [step.time_us for step in self.corrections(place, (0, 1 << 62))]
        for listing in listings:
            query = "SELECT hour_us FROM hours WHERE counter = ? ORDER BY hour_us LIMIT 1"
            for (hour_us,) in self._run(query, listing.counter):
                analysed = self.history(listing.counter, (hour_us, hour_us)).analysed
                times_us += [max(spans[0][0], listing.since_us) for spans in analysed.values()]
        return min(times_us, default=None)

    def slots(self, place: str, period: TimeSpan) -> list[PlaceSlot]:
        query = "SELECT slot FROM slots WHERE place = ? AND start_us >= ? AND start_us < ?"
        rows = self._run(f"{query} ORDER BY start_us", place, *period)
        return [_SLOT.decode(data) for (data,) in rows]

    def last_slot(self, place: str, before_us: int) -> PlaceSlot | None:
        query = "SELECT slot FROM slots WHERE place = ? AND start_us < ?"
        rows = self._run(f"{query} ORDER BY start_us DESC LIMIT 1", place, before_us)
        return _SLOT.decode(rows[0][0]) if rows else None

    def add_slot(self, place: str, slot: PlaceSlot) -> None:
        data = msgspec.msgpack.encode(slot)
        self._run("REPLACE INTO slots VALUES (?, ?, ?)", place, slot.start_us, data)

    def discard_slots(self, place: str, start_us: int) -> None:
        self._run("DELETE FROM slots WHERE place = ? AND start_us >= ?", place, start_us)

    def corrections(self, place: str, period: TimeSpan) -> list[OccupancyStep]:
        query = "SELECT time_us, occupancy FROM corrections WHERE place = ?"
        rows = self._run(f"{query} AND time_us BETWEEN ? AND ?", place, *period)
        return [OccupancyStep(time_us, "correction", occupancy) for time_us, occupancy in rows]

    def add_correction(self, place: str, time_us: int, occupancy: int) -> None:
        """Replaces a recent, much larger one, or a typing error would stay in the peak."""
        query = "DELETE FROM corrections WHERE place = ? AND time_us > ? AND occupancy > ?"
        self._run(query, place, time_us - _RETYPING_US, _RETYPING_FACTOR * occupancy)
        self._run("REPLACE INTO corrections VALUES (?, ?, ?)", place, time_us, occupancy)

    def alarms(self) -> set[str]:
        """Returns the rules that have reported a limit which is still exceeded."""
        return {rule for (rule,) in self._run("SELECT rule FROM alarms")}

    def set_alarms(self, rules: Collection[str]) -> None:
        if self.alarms() != set(rules):
            self._run("DELETE FROM alarms")
            for rule in rules:
                self._run("INSERT INTO alarms VALUES (?)", rule)


def _text(counter: PlaceCounter) -> str:
    return msgspec.json.encode(counter).decode()


def _packed(history: CounterHistory) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(history), 1)


def _unpacked(data: bytes) -> CounterHistory:
    return _HISTORY.decode(zlib.decompress(data))
