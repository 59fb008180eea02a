"""Reads the parts of packed results that events and overlays need, from Parquet files."""
# ruff: noqa: S608 (every name and text in the SQL is quoted)

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from edgesdk.errors import HistoryError, OutOfMemory
from edgesdk.graph.counting.attributes import SETTLED
from edgesdk.graph.events import ATTRIBUTES
from edgesdk.graph.operators import kinds_counting
from edgesdk.graph.operators.objects.conditions import UNKNOWN
from edgesdk.history.events.attributes import attributions_in
from edgesdk.history.events.result_columns import (
    FRAME_FIELD_COUNT,
    HAS_ATTRIBUTES,
    OUTPUT_DECODER,
    ZONE_KINDS,
    ResultLine,
    StoredTime,
    Totals,
    columns_of,
    crossing_mentions,
    event_mentions,
    with_visits,
    zone_reports,
)
from edgesdk.history.events.summary import (
    Attribution,
    Column,
    CounterKind,
    Mention,
    ResultColumns,
    Sightings,
)
from edgesdk.history.events.zones import TrackerOutputs, ZoneReport
from edgesdk.history.sql import result_sql
from edgesdk.history.sql.result_sql import OTHER_FIELDS, column_names, connect, read_metadata
from edgesdk.history.store import column_types
from edgesdk.history.store.column_types import (
    BUILT_IN,
    ColumnType,
    ListType,
    StructType,
    sql_name,
    sql_text,
)

_FRAME_COLUMNS = ("incarnation", "sequence", "width", "height")
_FRAME_SQL = ("epoch_us(time)", *(f"coalesce({name}, 0)" for name in _FRAME_COLUMNS))
_ADDED_FIELDS = frozenset({"crossings"})  # absent from files of releases up to 0.4
# Files of releases up to 0.3 do not record the kind of a column.
_KIND_OF_FIELDS = {
    frozenset({"now", "total"}): "zone_count",
    frozenset({"tracks", "now", "mean", "max"}): "dwell",
}
# The last fields of Sightings, with the type of an output that has each.
_TEXT_COLUMNS = {
    field: StructType({"items": ListType(StructType({field: stored_type}, ""))}, "")
    for field, stored_type in (("identity", "VARCHAR"), (ATTRIBUTES, column_types.JSON))
}
_TRACKERS = msgspec.json.Decoder(list[TrackerOutputs])


@cache
def _database() -> Any:
    return connect(threads=1)  # so that every query returns a file's rows in the same order


class PackedResults:
    """Reads a Parquet file that :func:`~edgesdk.history.sql.packing.pack_file` wrote.

    It loads DuckDB, so a node uses it only in a subprocess. Not thread-safe. Raises UsageError
    without DuckDB, HistoryError if the file is damaged, and OutOfMemory.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._source = result_sql.parquet_source([str(file)], ", file_row_number=true")
        database = _database()
        import duckdb

        try:
            outputs = read_metadata(database, str(file)).outputs
        except (duckdb.Error, msgspec.DecodeError, ValueError) as error:
            raise _read_error(file, error) from None

        self._names = {column: name for name, column in column_names(outputs).items()}
        self._types = {column: outputs[name] for column, name in self._names.items()}

        self._zones = {}  # the SQL for each column's values as column_types.JSON, with their kind
        for name, column_type in self._types.items():
            if zone_type := _zone_type(column_type):
                self._zones[name] = column_types.converted(
                    sql_name(name), zone_type, column_types.JSON
                )

        self._detections = self._columns_of_kinds(["detections"])
        self._counts = self._columns_of_kinds(kinds_counting("tracks"))
        self._lines = self._columns_of_kinds(kinds_counting("line"))
        self._events = self._columns_of_kinds(kinds_counting("events"))
        regular = {*self._detections, *self._counts, *self._lines, *self._events}
        # Outputs that have those shapes in some records only.
        self._irregular = [
            name
            for name, column_type in self._types.items()
            if name not in regular and _may_hold_events(column_type)
        ]

    @property
    def _trackers(self) -> str:
        return self._other_fields.get("trackers", "NULL")

    @property
    def _is_unreliable(self) -> str:
        return f"{self._other_fields.get('counts_unreliable', 'NULL')} IS NOT NULL"

    @cached_property
    def _other_fields(self) -> dict[str, str]:
        """Returns the SQL for each field of a record that has no column of its own."""
        expressions = {}
        for name, stored_type, *_ in self._select("*", "LIMIT 0").description:
            if name == OTHER_FIELDS:
                for field, _ in stored_type.children:
                    expressions[field] = f"{sql_name(OTHER_FIELDS)}.{sql_name(field)}"
        return expressions

    def results(self, start_ns: int = 0, end_ns: int = 1 << 62) -> Iterator[ResultLine]:
        """Yields the results from *start_ns* up to *end_ns*. Slower than :meth:`columns`."""
        names = [*self._detections, *self._counts, *self._lines, *self._irregular]
        values = {name: f"to_json({sql_name(name)})" for name in names} | self._zones
        for name in self._events:  # with their kind
            values[name] = column_types.converted(
                sql_name(name), self._types[name], column_types.JSON
            )
        selected = ["epoch_us(time)", *_FRAME_COLUMNS, "state", "reason", self._trackers]
        selected += [self._is_unreliable, *values.values()]
        span = f"WHERE epoch_us(time) >= {start_ns // 1000} AND epoch_us(time) * 1000 < {end_ns}"

        for row in self._select(", ".join(selected), span).fetchall():
            utc_us, incarnation, sequence, width, height, state, reason, *rest = row
            trackers, is_unreliable, *encoded_outputs = rest
            outputs = {
                self._names[name]: msgspec.Raw(value)
                for name, value in zip(values, encoded_outputs, strict=True)
                if value
            }
            yield ResultLine(
                captured=StoredTime(utc_us * 1000),
                incarnation=incarnation or 0,
                sequence=sequence or 0,
                width=width or 0,
                height=height or 0,
                state=state,
                reason=reason,
                outputs=outputs,
                trackers=_decode_trackers(trackers),
                counts_unreliable=is_unreliable,
            )

    def columns(self) -> ResultColumns:
        """Returns the columns of all results that have outputs."""
        if self._irregular:
            return columns_of(self.results())

        frame_columns, line_columns, has_outputs = self._numbers()
        row_of_frame, frame_of = _frame_order(frame_columns[0], has_outputs)
        table = [column[row_of_frame].astype(np.int64) for column in frame_columns]
        lines = {}
        for index, name in enumerate(self._lines):
            in_and_out = np.stack(line_columns[2 * index : 2 * index + 2], axis=1)
            lines[self._names[name]] = in_and_out[row_of_frame].astype(np.int64)

        tracks = {self._names[name]: self._sightings(name, frame_of) for name in self._detections}
        mentions = self._mentions(frame_of)
        totals, unreliable_frames = self._counters(row_of_frame)
        counters = mentions, totals, unreliable_frames, self._reports(frame_of)
        return with_visits((*table, tracks, lines, *counters, self._attributions()))

    def track_columns(self) -> ResultColumns:
        """Returns only the frames and tracks of :meth:`columns`, in a tenth of its time."""
        if self._irregular:
            return columns_of(self.results())

        *frame_columns, has_outputs = self._arrays(*_FRAME_SQL, self._has_outputs())
        row_of_frame, frame_of = _frame_order(frame_columns[0], has_outputs)
        table = [column[row_of_frame].astype(np.int64) for column in frame_columns]
        zeros = np.zeros_like(row_of_frame)
        tracks = {self._names[name]: self._sightings(name, frame_of) for name in self._detections}
        return with_visits((*table, zeros, zeros, tracks, {}, []))

    def _has_outputs(self) -> str:
        """Returns the SQL for whether a row has any output."""
        tests = ["false"]
        for name, column_type in self._types.items():
            value = sql_name(name)
            if isinstance(column_type, StructType) and column_type.kind:
                # A counter always has this number, which spares DuckDB reading its lists.
                value += next(
                    (f'."{key}"' for key in ("in", "now", "total") if key in column_type.fields), ""
                )
            tests.append(f"{value} IS NOT NULL")
        return " OR ".join(tests)

    def _numbers(self) -> tuple[list[Column], list[Column], Column]:
        """Returns, by row of the file: the first fields of ResultColumns, ``in`` and ``out`` of
        each line, and whether the row has outputs."""
        totals = [f"coalesce({sql_name(name)}.total, 0)" for name in self._counts]
        lines = []
        for name in self._lines:
            lines += [f'coalesce({sql_name(name)}."{field}", 0)' for field in ("in", "out")]
        lengths = [f"len({sql_name(name)}.items)" for name in self._detections]

        *columns, has_outputs = self._arrays(
            *_FRAME_SQL,
            f"greatest({', '.join(['0', *lengths])})",
            " + ".join(["0", *totals, *lines]),
            *lines,
            self._has_outputs(),
        )
        return columns[:FRAME_FIELD_COUNT], columns[FRAME_FIELD_COUNT:], has_outputs

    def _counters(self, row_of_frame: Column) -> tuple[Totals, list[int]]:
        """Returns ``totals`` and ``unreliable_frames``, given the row of each frame."""
        totals: dict[tuple[str, CounterKind], str] = {}
        for name in self._lines:
            totals[name, "line"] = f'{sql_name(name)}."in" + {sql_name(name)}."out"'
        for name in self._events:
            totals[name, "events"] = f"{sql_name(name)}.total"
        for name in self._zones:
            zone_type = _zone_type(self._types[name])
            if zone_type is not None and "total" in zone_type.fields:
                totals[name, "zone"] = f"TRY_CAST({sql_name(name)}.total AS BIGINT)"

        expressions = [f"coalesce({total}, -1)" for total in totals.values()]
        is_unreliable, *columns = self._arrays(self._is_unreliable, *expressions)
        by_output = {}
        for (name, kind), column in zip(totals, columns, strict=True):
            by_output[self._names[name], kind] = column[row_of_frame].astype(np.int64)
        return by_output, np.flatnonzero(is_unreliable[row_of_frame]).tolist()

    def _mentions(self, frame_of: Column) -> list[Mention]:
        mentions = []
        for name in self._counts:
            rows, tracks = self._arrays("file_row_number", f'unnest({sql_name(name)}."new")')
            for row, track in zip(rows, tracks, strict=True):
                mentions.append(Mention(int(frame_of[row]), self._names[name], int(track), False))

        readers = [(name, "crossed", crossing_mentions) for name in self._lines]
        readers += [(name, "events", event_mentions) for name in self._events]
        for name, field, mentions_of in readers:
            column = sql_name(name)
            selected = self._select(
                f"file_row_number, to_json({column})", f"WHERE len({column}.{field}) > 0"
            )
            for row, data in selected.fetchall():
                with suppress(msgspec.DecodeError):  # a custom operator's, with another shape
                    output = OUTPUT_DECODER.decode(data)
                    mentions += mentions_of(int(frame_of[row]), self._names[name], output)
        return mentions

    def _attributions(self) -> list[Attribution]:
        attributions: list[Attribution] = []
        for name in dict.fromkeys([*self._lines, *self._zones, *self._events]):
            stored_type = column_types.sql_type(self._types[name])
            if not any(sql_name(field) in stored_type for field in (ATTRIBUTES, SETTLED, UNKNOWN)):
                continue
            value = f"to_json({sql_name(name)})"
            condition = f"WHERE regexp_matches({value}::VARCHAR, {sql_text(HAS_ATTRIBUTES)})"
            for time_us, data in self._select(f"epoch_us(time), {value}", condition).fetchall():
                attributions += attributions_in(time_us, self._names[name], data)
        return attributions

    def _reports(self, frame_of: Column) -> list[ZoneReport]:
        reports: list[ZoneReport] = []
        for column, value in self._zones.items():
            occupied = f"WHERE TRY_CAST({sql_name(column)}.now AS DOUBLE) > 0"
            for field in ("entries", "exits", "unmeasured"):  # an empty zone may have these
                if field in getattr(self._types[column], "fields", ()):
                    occupied += f" OR len({sql_name(column)}.{field}::VARCHAR) > 2"
            rows = self._select(f"file_row_number, {value}, {self._trackers}", occupied).fetchall()
            for row, data, trackers in rows:
                frame = int(frame_of[row])
                name = self._names[column]
                reports += zone_reports(frame, name, data, _decode_trackers(trackers))
        return sorted(reports, key=lambda report: report.frame)

    def _sightings(self, output: str, frame_of: Column) -> Sightings:
        items = f"SELECT file_row_number AS row, unnest({sql_name(output)}.items) AS item"
        corners = ", ".join(f"item.box[{index}]" for index in range(1, 5))
        tracked_items = f"({items} FROM {self._source}) WHERE item.track_id IS NOT NULL"
        arrays = self._run(
            f"SELECT row, item.track_id, coalesce(item.label, ''), coalesce(item.score, 0), "
            f"{corners} FROM {tracked_items}"
        )

        rows, track, label, score, *box = arrays.fetchnumpy().values()
        order = np.argsort(frame_of[rows], kind="stable")
        labels = label.tolist()
        codes = {name: code for code, name in enumerate(dict.fromkeys(labels))}
        label_codes = np.fromiter(map(codes.__getitem__, labels), np.int64, len(labels))
        boxes = np.stack([np.ma.filled(corner, 0) for corner in box], axis=1)
        columns = frame_of[rows], track, label_codes, score, boxes
        ordered_columns = [np.asarray(column).take(order, axis=0) for column in columns]

        texts: list[Column | None] = []
        for field, shape in _TEXT_COLUMNS.items():
            texts.append(None)
            if _includes(self._types[output], shape):
                sql = f"SELECT coalesce(item.{field}::VARCHAR, '') AS text FROM {tracked_items}"
                texts[-1] = np.asarray(self._run(sql).fetchnumpy()["text"])[order]
        return Sightings._make((*ordered_columns, list(codes), *texts))

    def _columns_of_kinds(self, kinds: Sequence[str]) -> list[str]:
        """Returns the columns with the fields of one of the built-in *kinds*, and perhaps more."""
        return [
            name
            for name, column_type in self._types.items()
            if any(_includes(column_type, BUILT_IN[kind]) for kind in kinds)
        ]

    def _arrays(self, *expressions: str) -> list[Column]:
        select_list = ", ".join(f"{sql} AS c{index}" for index, sql in enumerate(expressions))
        return [np.asarray(column) for column in self._select(select_list).fetchnumpy().values()]

    def _select(self, columns: str, rest: str = "") -> Any:
        return self._run(f"SELECT {columns} FROM {self._source} {rest}")

    def _run(self, sql: str) -> Any:
        database = _database()
        import duckdb

        try:
            return database.execute(sql)
        except duckdb.Error as error:
            raise _read_error(self._file, error) from None


def _frame_order(utc_us: Column, has_outputs: Column) -> tuple[Column, Column]:
    """Returns the row of each frame, and the frame of each row. Frames are ordered by time."""
    rows = np.flatnonzero(has_outputs)
    row_of_frame = rows[np.argsort(utc_us[rows], kind="stable")]
    frame_of = np.zeros(len(has_outputs), np.int64)
    frame_of[row_of_frame] = np.arange(len(row_of_frame))
    return row_of_frame, frame_of


def _read_error(file: Path, error: Exception) -> HistoryError | OutOfMemory:
    """Only a HistoryError marks *file* as damaged in its cache; a lack of memory passes."""
    import duckdb

    if isinstance(error, duckdb.OutOfMemoryException):
        return OutOfMemory(f"there is too little free memory to read {file}; try again later")
    return HistoryError(f"{file} cannot be read: {error}")


def _zone_type(column: ColumnType) -> StructType | None:
    """Returns *column* with its kind, if it may hold the results of a zone."""
    if not isinstance(column, StructType):
        return None
    kind = _KIND_OF_FIELDS.get(frozenset(column.fields)) if column.kind is None else column.kind
    has_several_kinds = column.fields.keys() >= {"type", "now"}
    return StructType(column.fields, kind) if kind in ZONE_KINDS or has_several_kinds else None


def _decode_trackers(data: str | None) -> Sequence[TrackerOutputs]:
    try:
        return _TRACKERS.decode(data) if data else ()
    except msgspec.DecodeError:
        return ()


def _includes(column: ColumnType, declared: ColumnType) -> bool:
    if isinstance(column, ListType) and isinstance(declared, ListType):
        return _includes(column.item, declared.item)
    if isinstance(column, StructType) and isinstance(declared, StructType):
        return all(
            _includes(column.fields.get(name), column_type)
            for name, column_type in declared.fields.items()
            if name not in _ADDED_FIELDS
        )
    return column == declared


def _may_hold_events(column: ColumnType) -> bool:
    if not isinstance(column, StructType):
        return column == column_types.JSON
    has_fields = bool(column.fields.keys() & {"items", "new", "crossed"})
    return has_fields and not _includes(column, BUILT_IN["classification"])
