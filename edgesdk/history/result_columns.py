"""Reads the parts of stored results that events and overlays need, from both file formats."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np

from edgesdk.errors import EdgeError, HistoryError, UsageError
from edgesdk.history.event_summary import Box, Column, Mention, ResultColumns, Sightings

_Number = Annotated[int, msgspec.Meta(ge=-(1 << 62), le=1 << 62)]
_HEAD = ("incarnation", "sequence", "width", "height")


class StoredItem(msgspec.Struct, gc=False):
    """Holds a detection. *box* is None for the items of a classification."""

    box: Box | None = None
    score: float = 0.0
    label: str = ""
    track_id: _Number | None = None


class StoredOutput(msgspec.Struct, gc=False):
    """Holds the fields of detections, ``count`` and ``line_count``; others have none of them."""

    items: list[StoredItem] | None = None
    new: list[_Number] | None = None
    total: _Number = 0
    crossed: list[_Number] | None = None
    came_in: _Number = msgspec.field(default=0, name="in")
    went_out: _Number = msgspec.field(default=0, name="out")


class _Captured(msgspec.Struct, gc=False):
    utc_ns: _Number


class ResultLine(msgspec.Struct, gc=False):
    """Holds a stored result, with its outputs still encoded."""

    captured: _Captured
    incarnation: _Number = 0
    sequence: _Number = 0
    width: _Number = 0
    height: _Number = 0
    state: str = "ok"
    reason: str | None = None
    outputs: dict[str, msgspec.Raw] | None = None

    def decoded_outputs(self) -> Iterator[tuple[str, StoredOutput]]:
        """Yields the outputs by name, without those that custom operators gave another shape."""
        for name, data in (self.outputs or {}).items():
            try:
                yield name, _OUTPUT.decode(data)
            except msgspec.DecodeError:  # noqa: PERF203
                continue


_LINE, _OUTPUT = msgspec.json.Decoder(ResultLine), msgspec.json.Decoder(StoredOutput)


def decode_lines(lines: Iterable[bytes]) -> Iterator[ResultLine]:
    """Yields the results in JSON *lines*, and skips those that a crash has torn."""
    for line in lines:
        try:
            yield _LINE.decode(line)
        except (msgspec.DecodeError, ValueError, RecursionError):  # noqa: PERF203
            continue


def columns_of(results: Iterable[ResultLine]) -> ResultColumns:
    """Returns the columns of the *results* that have outputs."""
    ordered = sorted((one for one in results if one.outputs), key=lambda one: one.captured.utc_ns)
    frames, mentions = [], []
    tracks: dict[str, list[tuple[int, StoredItem]]] = {}
    lines: dict[str, Column] = {}
    for frame, result in enumerate(ordered):
        objects = counted = 0
        for name, output in result.decoded_outputs():
            if output.items and output.items[0].box:
                objects = max(objects, len(output.items))
                tracked = [(frame, i) for i in output.items if i.track_id is not None and i.box]
                tracks.setdefault(name, []).extend(tracked)
            elif output.new is not None:
                counted += output.total
                mentions += [Mention(frame, name, track, False) for track in output.new]
            elif output.crossed is not None:
                counted += output.came_in + output.went_out
                if name not in lines:
                    lines[name] = np.zeros((len(ordered), 2), np.int64)
                lines[name][frame] = output.came_in, output.went_out
                mentions += [Mention(frame, name, track, True) for track in output.crossed]
        head = result.incarnation, result.sequence, result.width, result.height
        frames.append((result.captured.utc_ns // 1000, *head, objects, counted % (1 << 62)))
    table = np.array(frames, np.int64).reshape(-1, 7).T
    sightings = {name: _sightings(rows) for name, rows in tracks.items() if rows}
    return ResultColumns._make((*table, sightings, lines, mentions))


def _sightings(rows: Sequence[tuple[int, StoredItem]]) -> Sightings:
    codes: dict[str, int] = {}
    return Sightings(
        np.array([frame for frame, _ in rows]),
        np.array([item.track_id for _, item in rows]),
        np.array([codes.setdefault(item.label, len(codes)) for _, item in rows]),
        np.array([item.score for _, item in rows]),
        np.array([item.box for _, item in rows]),
        list(codes),
    )


@cache
def _database() -> Any:
    try:
        import duckdb
    except ImportError:
        raise UsageError("packed results need DuckDB: pip install duckdb") from None
    database = duckdb.connect()
    # With one thread, every query returns a file's rows in the same order.
    database.execute("SET threads=1; SET memory_limit='1GB'; SET temp_directory=''")
    return database


class PackedResults:
    """Reads a Parquet file that :func:`~edgesdk.history.query.pack_hour` wrote.

    It loads DuckDB, so a node uses it only in a subprocess. Not thread-safe. Raises UsageError
    without DuckDB, and HistoryError if the file is damaged.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._fields: dict[str, set[str]] = {}
        self._detections: list[str] = []
        for name, kind, *_ in self._select("*", "LIMIT 0").description:
            if kind.id == "struct":
                self._fields[name] = {field for field, _ in kind.children}
                if str(kind).startswith("STRUCT(items STRUCT(box "):
                    self._detections.append(name)
        self._counts = self._having("new", "total")
        self._lines = self._having("crossed", "in", "out")

    def results(self, start_ns: int = 0, end_ns: int = 1 << 62) -> Iterator[ResultLine]:
        """Yields the results from *start_ns* up to *end_ns*. Slower than :meth:`columns`."""
        names = [*self._detections, *self._counts, *self._lines]
        selected = ["epoch_us(time)", *_HEAD, "state", "reason"]
        selected += [f"to_json({_quoted(name)})" for name in names]
        span = f"WHERE epoch_us(time) >= {start_ns // 1000} AND epoch_us(time) * 1000 < {end_ns}"
        for row in self._select(", ".join(selected), span).fetchall():
            outputs = {n: msgspec.Raw(v) for n, v in zip(names, row[7:], strict=True) if v}
            incarnation, sequence, width, height = (number or 0 for number in row[1:5])
            captured = _Captured(row[0] * 1000)
            yield ResultLine(
                captured, incarnation, sequence, width, height, row[5], row[6], outputs
            )

    def columns(self) -> ResultColumns:
        """Returns the columns of all results that have outputs."""
        totals = [f"coalesce({_quoted(name)}.total, 0)" for name in self._counts]
        lines = [f'coalesce({_quoted(n)}."{way}", 0)' for n in self._lines for way in ("in", "out")]
        lengths = [f"len({_quoted(name)}.items)" for name in self._detections]
        present = [f"{_quoted(name)} IS NOT NULL" for name in self._fields]
        *head, has_outputs = self._arrays(
            "epoch_us(time)",
            *(f"coalesce({name}, 0)" for name in _HEAD),
            f"greatest({', '.join(['0', *lengths])})",
            " + ".join(["0", *totals, *lines]),
            *lines,
            " OR ".join(["false", *present]),
        )
        order = np.flatnonzero(has_outputs)
        order = order[np.argsort(head[0][order], kind="stable")]
        frame_of = np.zeros(len(has_outputs), np.int64)
        frame_of[order] = np.arange(len(order))
        table = [column[order].astype(np.int64) for column in head]
        counts = {
            name: np.stack(table[7 + 2 * at : 9 + 2 * at], axis=1)
            for at, name in enumerate(self._lines)
        }
        tracks = {name: self._sightings(name, frame_of) for name in self._detections}
        mentions = [
            Mention(int(frame_of[row]), name, int(track), field == "crossed")
            for field, names in (("new", self._counts), ("crossed", self._lines))
            for name in names
            for row, track in zip(
                *self._arrays("file_row_number", f'unnest({_quoted(name)}."{field}")'), strict=True
            )
        ]
        return ResultColumns._make((*table[:7], tracks, counts, mentions))

    def _sightings(self, output: str, frame_of: Column) -> Sightings:
        items = f"SELECT file_row_number AS row, unnest({_quoted(output)}.items) AS item"
        corners = ", ".join(f"coalesce(item.box[{at}], 0)" for at in range(1, 5))
        found = self._run(
            f"SELECT row, item.track_id, coalesce(item.label, ''), coalesce(item.score, 0), "  # noqa: S608
            f"{corners} FROM ({items} FROM {self._source}) WHERE item.track_id IS NOT NULL"
        )
        rows, track, label, score, *box = found.fetchnumpy().values()
        order = np.argsort(frame_of[rows], kind="stable")
        codes: dict[str, int] = {}
        coded = np.array([codes.setdefault(one, len(codes)) for one in label.tolist()], np.int64)
        columns = frame_of[rows], track, coded, score, np.stack(box, axis=1)
        return Sightings._make((*(np.asarray(column)[order] for column in columns), list(codes)))

    def _having(self, *fields: str) -> list[str]:
        return [name for name, found in self._fields.items() if found.issuperset(fields)]

    @property
    def _source(self) -> str:
        return "read_parquet('{}', file_row_number=true)".format(str(self._file).replace("'", "''"))

    def _arrays(self, *expressions: str) -> list[Column]:
        named = ", ".join(f"{one} AS c{at}" for at, one in enumerate(expressions))
        return [np.asarray(column) for column in self._select(named).fetchnumpy().values()]

    def _select(self, columns: str, rest: str = "") -> Any:
        return self._run(f"SELECT {columns} FROM {self._source} {rest}")  # noqa: S608

    def _run(self, sql: str) -> Any:
        database = _database()
        import duckdb

        try:
            return database.execute(sql)
        except duckdb.Error as error:
            raise HistoryError(f"{self._file} cannot be read: {error}") from None


def main() -> None:
    """Prints the results of the packed files and the period that standard input names."""
    files, *span = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[list[str], int, int])
    try:
        found = [list(PackedResults(Path(file)).results(*span)) for file in files]
    except EdgeError as error:
        sys.exit(str(error).partition("\n")[0])
    sys.stdout.buffer.write(msgspec.json.encode(found))


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
