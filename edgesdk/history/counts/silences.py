"""Stores when a client's camera was connected but sent nothing, because nothing moved.

Such a period has no results, and would otherwise count as not analysed. Times are UTC microseconds.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

import msgspec

from edgesdk.errors import HistoryError
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.support.web.sqlite_file import SqliteFile

SILENCES_FILE = "silences.sqlite"
CHECK_US = 30_000_000
"""The interval at which cameras are checked. With the 10 s between two results of a still scene,
it must stay below ``LONGEST_PAUSE_US``."""
_MARGIN_US = CHECK_US * 3 // 2  # a silence begins and ends between two checks

_SCHEMA = (
    """CREATE TABLE silences (
        camera TEXT, start_us INTEGER, end_us INTEGER NOT NULL, counters TEXT NOT NULL,
        PRIMARY KEY (camera, start_us)
    ) WITHOUT ROWID;""",
)
_REMEDY = "remove it; the silences of clients' cameras then count as not analysed"

CounterName = tuple[str, str]
"""An application and its output."""


class SilenceStore:
    """Writes the silences of the node whose state is in the folder *state*. Not thread-safe."""

    def __init__(self, state: Path) -> None:
        self._file = state / SILENCES_FILE
        self._database: SqliteFile | None = None
        self._current: dict[str, tuple[int, str, int]] = {}  # start, counters and end, by camera

    def add(
        self, counters: Mapping[str, Sequence[CounterName]], span: TimeSpan, oldest_us: int
    ) -> None:
        """Records that the cameras with these *counters* were silent during *span*, and deletes
        their silences before *oldest_us*. Raises EdgeError."""
        current = {}
        for camera, names in counters.items():
            text = msgspec.json.encode(sorted(names)).decode()
            start_us, previous_text, end_us = self._current.get(camera, (0, "", 0))
            is_continued = (previous_text, end_us) == (text, span[0])
            current[camera] = start_us if is_continued else span[0], text, span[1]
        self._current = current

        self._database = self._database or SqliteFile(self._file, _SCHEMA, remedy=_REMEDY)
        try:
            with self._database.write() as connection:
                for camera, (start_us, text, end_us) in current.items():
                    row = camera, start_us, end_us, text
                    connection.execute("REPLACE INTO silences VALUES (?, ?, ?, ?)", row)
                    connection.execute(
                        "DELETE FROM silences WHERE camera = ? AND start_us < ? AND end_us < ?",
                        (camera, oldest_us, oldest_us),
                    )
        except sqlite3.Error as error:
            raise HistoryError(f"{self._file}: {error}; {_REMEDY}") from None


def read_silences(state: Path, camera: str, period: TimeSpan) -> dict[CounterName, list[TimeSpan]]:
    """Returns the silences of each counter of *camera* that touch *period*. Raises EdgeError."""
    file = state / SILENCES_FILE
    if not file.exists():
        return {}

    query = """SELECT counters, start_us - :margin, end_us + :margin FROM silences
        WHERE camera = :camera AND start_us - :margin < :end AND end_us + :margin > :start"""
    values = {"camera": camera, "start": period[0], "end": period[1], "margin": _MARGIN_US}
    by_text: dict[str, list[TimeSpan]] = {}
    silences: dict[CounterName, list[TimeSpan]] = {}
    try:
        with closing(SqliteFile(file, _SCHEMA, remedy=_REMEDY).read) as connection:
            for text, start_us, end_us in connection.execute(query, values):
                by_text.setdefault(text, []).append((start_us, end_us))
        for text, spans in by_text.items():
            for name in msgspec.json.decode(text, type=list[CounterName]):
                silences.setdefault(name, []).extend(spans)
    except (sqlite3.Error, msgspec.DecodeError) as error:
        raise HistoryError(f"{file}: {error}; {_REMEDY}") from None
    return silences
