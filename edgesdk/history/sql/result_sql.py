"""Builds the SQL that reads stored results, from JSON lines and from Parquet."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.core.limits import available_bytes
from edgesdk.errors import UsageError
from edgesdk.history.store.column_types import (
    JSON,
    NO_VALUE,
    STORED_WIDE_INTEGER,
    WIDE_INTEGER,
    ColumnType,
    ListType,
    StructType,
    converted,
    distinct_names,
    sql_name,
    sql_text,
    sql_type,
    with_untyped_nulls,
)

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

# The fields of a record that are columns, before and after its outputs.
LEADING = {
    "id": "VARCHAR",
    "camera": "VARCHAR",
    "incarnation": "BIGINT",
    "sequence": "BIGINT",
    "state": "VARCHAR",
    "reason": "VARCHAR",
    "width": "INTEGER",
    "height": "INTEGER",
}
TRAILING = {"provenance": JSON, "timings_ns": JSON}

CAPTURED = StructType({"utc_ns": "BIGINT", "mono_ns": "BIGINT"})
OTHER_FIELDS = "edgesdk.other_fields"
"""The column of a packed file for the remaining fields of its records. Tables do not have it."""

_RESERVED = {"time", OTHER_FIELDS, *LEADING, *TRAILING}
_METADATA_KEY = "edgesdk"
_DEFAULT_LINE_BYTES = 4 << 20  # each thread's buffers are a multiple of this
_MAX_MEMORY_BYTES = 1_000_000_000
_MIN_MEMORY_BYTES = 80_000_000  # enough to pack a busy camera's hour
_THREAD_BYTES = 125_000_000  # DuckDB's advice for each thread


class PackedMetadata(msgspec.Struct, frozen=True):
    """Describes a Parquet file of results, in its key-value metadata.

    *outputs* has their types by name. The file was packed from *source_bytes* of JSON lines with
    the SHA-256 *source_sha256*. *damaged* holds those of its lines that were not records.
    """

    outputs: dict[str, ColumnType]
    source_bytes: int = 0
    source_sha256: str = ""
    damaged: bytes = b""

    def copy_option(self) -> str:
        """Returns the option of DuckDB's COPY that stores it."""
        return f"KV_METADATA {{{_METADATA_KEY}: {sql_text(msgspec.json.encode(self).decode())}}}"


def query_memory_bytes() -> int:
    """Returns the limit for a new database: half of the free memory, since DuckDB does not count
    all that it allocates."""
    return min(_MAX_MEMORY_BYTES, max(_MIN_MEMORY_BYTES, available_bytes() // 2))


def connect(threads: int = 2) -> DuckDBPyConnection:
    """Returns a new, empty database. Raises UsageError if DuckDB is not installed."""
    try:
        import duckdb
    except ImportError:
        raise UsageError(
            "stored results need DuckDB: pip install duckdb (edgesdk's extra 'history')"
        ) from None

    memory = query_memory_bytes()
    settings: dict[str, Any] = {
        "threads": threads if memory >= threads * _THREAD_BYTES else 1,
        "memory_limit": f"{memory}B",
        # Otherwise large sorts would fill the disk, and queries could read .tmp in the working
        # directory.
        "temp_directory": "",
        "autoinstall_known_extensions": False,
    }
    database = duckdb.connect(config=settings)
    database.execute("SET enable_progress_bar=false")
    if "TZ" in os.environ:  # DuckDB reads it only once, and ignores or misreads a POSIX rule
        from edgesdk.config.time_zones import local_zone_name

        with suppress(duckdb.Error):  # it does not know the name
            database.execute(f"SET GLOBAL TimeZone={sql_text(local_zone_name())}")
    return database


def column_names(outputs: Iterable[str]) -> dict[str, str]:
    """Returns the name of each output's column."""
    return distinct_names(outputs, _RESERVED)


def read_metadata(database: DuckDBPyConnection, file: str) -> PackedMetadata:
    """Returns the metadata of a packed *file*; for one of an earlier release, what its columns
    show. Raises duckdb.Error, msgspec.DecodeError and ValueError."""
    stored = database.execute(
        f"SELECT value FROM parquet_kv_metadata({sql_text(file)}) WHERE key = '{_METADATA_KEY}'"
    ).fetchall()
    if stored:
        return msgspec.json.decode(stored[0][0], type=PackedMetadata)

    outputs = {}
    descriptions = database.execute(f"SELECT * FROM {parquet_source([file])} LIMIT 0").description
    if not {"time", *LEADING, *TRAILING} <= {column[0] for column in descriptions}:
        raise ValueError("it does not have the columns of results")
    for name, duckdb_type, *_ in descriptions:
        if name not in _RESERVED:
            was_renamed = name.endswith("_") and name[:-1] in _RESERVED
            outputs[name[:-1] if was_renamed else name] = _column_type(duckdb_type)
    return PackedMetadata(outputs)


def _column_type(duckdb_type: Any) -> ColumnType:
    if duckdb_type.id == "struct":
        return StructType(
            {name: _column_type(column_type) for name, column_type in duckdb_type.children}, None
        )
    if duckdb_type.id == "list":
        return ListType(_column_type(duckdb_type.children[0][1]))
    name = str(duckdb_type)
    return {NO_VALUE: None, STORED_WIDE_INTEGER: WIDE_INTEGER}.get(name, name)


def parquet_source(files: Iterable[str], options: str = "") -> str:
    """Returns the table function that reads packed *files* with equal columns."""
    return f"read_parquet([{', '.join(map(sql_text, files))}], hive_partitioning=false{options})"


def select_packed(files: Iterable[str], outputs: Mapping[str, ColumnType]) -> str:
    """Returns the SELECT of packed *files* that all have *outputs*."""
    values = {}
    for name, column in column_names(outputs).items():
        values[name] = sql_name(column)
        has_wide_integers = sql_type(outputs[name]) != sql_type(outputs[name], STORED_WIDE_INTEGER)
        if has_wide_integers:
            values[name] += f"::{sql_type(outputs[name])}"
    return f"SELECT {select_list(values)} FROM {parquet_source(files)}"


def select_lines(
    app: str,
    files: Iterable[str],
    outputs: Mapping[str, ColumnType],
    longest_line: int,
    other_fields: Sequence[str] | None = None,
) -> str:
    """Returns the SELECT of the records of *app* in *files* of JSON lines. With *other_fields*, it
    also has the column OTHER_FIELDS, with ``captured`` and these."""
    if all(name == column for name, column in distinct_names(outputs, ()).items()):
        outputs_type = sql_type(StructType(dict(outputs)))
        values = {name: f"struct_extract(outputs, {sql_text(name)})" for name in outputs}
    else:  # these names cannot be the fields of a struct
        outputs_type = "MAP(VARCHAR, JSON)"
        values = {}
        for name, column_type in outputs.items():
            structure = sql_text(msgspec.json.encode(sql_type(column_type)).decode())
            values[name] = f"json_transform(outputs[{sql_text(name)}], {structure})"

    columns = {"app": "VARCHAR", "captured": sql_type(CAPTURED), "outputs": outputs_type}
    columns |= LEADING | TRAILING | dict.fromkeys(other_fields or (), JSON)
    selected = select_list(values, time="make_timestamptz(captured.utc_ns // 1000) AS time")
    if other_fields is not None:
        names = map(sql_name, ["captured", *other_fields])
        fields = ", ".join(f"{name} := {name}" for name in names)
        selected += f", struct_pack({fields}) AS {sql_name(OTHER_FIELDS)}"

    types = ", ".join(
        f"{sql_text(name)}: {sql_text(column_type)}" for name, column_type in columns.items()
    )
    return (
        f"SELECT {selected} FROM read_json([{', '.join(map(sql_text, files))}], "
        f"format='newline_delimited', columns={{{types}}}, hive_partitioning=false, "
        f"maximum_object_size={max(_DEFAULT_LINE_BYTES, longest_line)}, ignore_errors=true) "
        f"WHERE app = {sql_text(app)} AND captured.utc_ns IS NOT NULL"
    )


def select_table(
    parts: Sequence[tuple[str, Mapping[str, ColumnType]]], outputs: Mapping[str, ColumnType]
) -> str:
    """Returns the SELECT of a table with *outputs*, from *parts*: each a SELECT and its outputs."""
    selects = []
    for select, part_outputs in parts or [(_NO_ROWS, {})]:
        columns = column_names(part_outputs)
        values = {}
        for name, target in outputs.items():
            if name in part_outputs:
                column = f"part.{sql_name(columns[name])}"
                values[name] = converted(column, part_outputs[name], target)
            else:
                values[name] = f"NULL::{sql_type(target)}"
        selects.append(f"SELECT {select_list(values)} FROM ({select}) part")

    values = {
        name: with_untyped_nulls(f"parts.{sql_name(column_name)}", outputs[name])
        for name, column_name in column_names(outputs).items()
    }
    return f"SELECT {select_list(values)} FROM ({union_all(selects)}) parts"


def union_all(selects: Sequence[str]) -> str:
    """Joins *selects* as a balanced tree, because DuckDB limits the depth of a statement."""
    if len(selects) == 1:
        return selects[0]
    middle = len(selects) // 2
    return f"({union_all(selects[:middle])}) UNION ALL ({union_all(selects[middle:])})"


def select_list(values: Mapping[str, str], time: str = "time") -> str:
    """Returns the columns of a table, with *values* as the expressions of its outputs."""
    outputs = [
        f"{values[name]} AS {sql_name(column)}" for name, column in column_names(values).items()
    ]
    return ", ".join([time, *LEADING, *outputs, *TRAILING])


_NO_ROWS = "SELECT NULL::TIMESTAMPTZ AS time, {} WHERE false".format(
    ", ".join(
        f"NULL::{column_type} AS {name}" for name, column_type in (LEADING | TRAILING).items()
    )
)
