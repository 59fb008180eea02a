"""Converts an hour's results from JSON lines to Parquet, and deletes time spans from that.

The lines are deleted only after each record has been read back from the new file and compared.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import count, zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.errors import HistoryError
from edgesdk.history.sql.result_sql import (
    CAPTURED,
    LEADING,
    OTHER_FIELDS,
    TRAILING,
    PackedMetadata,
    column_names,
    connect,
    parquet_source,
    query_memory_bytes,
    read_metadata,
    select_lines,
    select_list,
)
from edgesdk.history.store.column_types import (
    JSON,
    STORED_WIDE_INTEGER,
    ColumnType,
    ListType,
    StructType,
    sql_name,
    sql_text,
    sql_type,
)
from edgesdk.history.store.hour_files import is_results_file
from edgesdk.history.store.hour_folders import results_of
from edgesdk.history.store.line_types import decode_json, line_types
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

log = logging.getLogger(__name__)

_FORMAT = "FORMAT parquet, COMPRESSION zstd, PARQUET_VERSION V2"  # V2 stores times as differences
_MAX_DAMAGED_BYTES = 1 << 20
_MIN_GROUP_ROWS = 2048
_MAX_GROUP_ROWS = 122_880  # DuckDB's default
_ROW_GROUP_SHARE = 16  # DuckDB holds a whole group in memory: its lines may take 1/16 of the limit
_IN_COLUMNS = {"app", "captured", "outputs", *LEADING, *TRAILING}


def pack_hour(folder: Path) -> int:
    """Packs each application's results in the *folder* of an hour that has ended, and returns how
    many files were packed. One that fails is logged and stays. Raises UsageError without DuckDB."""
    packed = 0
    for file in sorted(folder.glob("*.jsonl")):
        try:
            packed += pack_file(file)
        except HistoryError as error:  # noqa: PERF203
            log.warning("%s", error)
    return packed


def pack_file(file: Path) -> bool:
    """Replaces the JSON lines *file* by ``APPLICATION.5b20a39a.parquet``. Files with the same
    digits have the same columns. Returns False if it is gone, or is not edgesdk's.

    If the process is killed, every record stays in at least one of the two files. Raises
    HistoryError, and leaves *file* then; UsageError without DuckDB.
    """
    # One thread keeps the rows in the order of the lines.
    with closing(connect(threads=1)) as database:
        import duckdb

        try:
            with locked_folder(file.parent):
                if not is_results_file(file):
                    return False
                _drop_packed_lines(database, file)
                if file.stat().st_size:
                    _write_verified(database, file)
                file.unlink()
        except FileNotFoundError:  # retention was first
            return False
        except (duckdb.Error, OSError, ValueError, RecursionError) as error:
            reason = str(error).partition("\n")[0]
            raise HistoryError(f"{file} was not packed and stays as it is: {reason}") from None
    return True


def _drop_packed_lines(database: DuckDBPyConnection, file: Path) -> None:
    """Removes the lines that a killed process has packed, but did not delete."""
    import duckdb

    for app, packed in results_of(str(file.parent)):
        if app == file.stem and packed.endswith(".parquet"):
            with suppress(duckdb.Error, msgspec.DecodeError, ValueError):
                metadata = read_metadata(database, packed)
                if _sha256(file, metadata.source_bytes) == metadata.source_sha256:
                    write_atomically(file, file.read_bytes()[metadata.source_bytes :], durable=True)


def _write_verified(database: DuckDBPyConnection, file: Path) -> None:
    types = line_types(str(file))
    outputs = types.apps.get(file.stem, {})
    rows, fields, damaged = _survey(file)
    other_fields = sorted(fields - _IN_COLUMNS)
    size = file.stat().st_size
    metadata = PackedMetadata(outputs, size, _sha256(file, size), damaged)

    lines = select_lines(file.stem, [str(file)], outputs, types.longest, other_fields)
    values = {
        name: f"{sql_name(column)}::{sql_type(outputs[name], STORED_WIDE_INTEGER)}"
        for name, column in column_names(outputs).items()
    }
    select = f"SELECT {select_list(values)}, {sql_name(OTHER_FIELDS)} FROM ({lines})"
    group_bytes = query_memory_bytes() // _ROW_GROUP_SHARE
    group_rows = min(_MAX_GROUP_ROWS, max(_MIN_GROUP_ROWS, rows * group_bytes // size))

    draft = file.with_suffix(".packing")
    try:
        _copy(database, select, draft, f"{metadata.copy_option()}, ROW_GROUP_SIZE {group_rows}")
        _verify(database, draft, file, outputs, other_fields)
        _publish(draft, _free_name(file, [outputs, other_fields]))
    finally:
        draft.unlink(missing_ok=True)


def _survey(file: Path) -> tuple[int, set[str], bytes]:
    """Returns the number of records, all their fields, and the lines that are not records."""
    rows = 0
    fields: set[str] = set()
    damaged = bytearray()
    for line, record in _records(file):
        if record is None:
            damaged += line
            if len(damaged) > _MAX_DAMAGED_BYTES:
                raise ValueError("more than 1 MB of it are not results of this application")
        else:
            fields.update(record)
            rows += 1
    return rows, fields, bytes(damaged)


def _records(file: Path) -> Iterator[tuple[bytes, dict[str, Any] | None]]:
    """Yields each line with its record; with None if it is not a result of the application."""
    with file.open("rb") as lines:
        for line in lines:
            try:
                record = decode_json(line)
                is_result = record["app"] == file.stem and record["captured"]["utc_ns"] is not None
            except (ValueError, KeyError, TypeError):
                is_result = False
            yield line, record if is_result else None


def _verify(
    database: DuckDBPyConnection,
    packed: Path,
    file: Path,
    outputs: dict[str, ColumnType],
    other_fields: Sequence[str],
) -> None:
    """Raises ValueError unless the rows of *packed* hold the records of *file*, in order."""
    columns = {"time": "BIGINT", **LEADING, **TRAILING}
    record_type = StructType({"captured": CAPTURED, **columns, **dict.fromkeys(other_fields, JSON)})
    selected = ["epoch_us(time)", *LEADING, *TRAILING, sql_name(OTHER_FIELDS)]
    selected += map(sql_name, column_names(outputs).values())
    cursor = database.execute(f"SELECT {', '.join(selected)} FROM {parquet_source([str(packed)])}")

    records = (record for _, record in _records(file) if record is not None)
    for number, (record, row) in enumerate(zip_longest(records, iter(cursor.fetchone, None)), 1):
        if record is None or row is None:
            raise ValueError("the packed file has another number of records")

        stored = dict(zip(columns, row, strict=False)) | row[len(columns)]
        stored_outputs = dict(zip(outputs, row[len(columns) + 1 :], strict=True))
        del record["app"]  # it is the file's name
        values = record.pop("outputs", None) or {}
        has_fields = _holds_fields(stored, record_type, record)
        if not (has_fields and _holds_outputs(stored_outputs, outputs, values)):
            raise ValueError(f"record {number} differs in the packed file")


def _holds_fields(stored: dict[str, Any], record_type: StructType, record: dict[str, Any]) -> bool:
    utc_ns = record["captured"]["utc_ns"]
    if "time" in record or type(utc_ns) is not int:  # the column time is made from utc_ns
        return False
    return _holds(stored, record_type, record | {"time": utc_ns // 1000})


def _holds_outputs(stored: dict[str, Any], types: dict[str, ColumnType], values: Any) -> bool:
    if not isinstance(values, dict) or not values.keys() <= types.keys():
        return False
    return all(_holds(stored[name], types[name], values.get(name)) for name in types)


def _holds(stored: Any, column: ColumnType, value: Any) -> bool:
    """Returns whether *stored*, read from a *column*, is *value*. An absent field equals null."""
    if stored is None:
        return value is None

    if isinstance(column, ListType):
        if not isinstance(value, list) or len(stored) != len(value):
            return False
        has_plain_items = isinstance(column.item, str) and column.item != JSON
        if has_plain_items and stored == value:  # the quick way for embeddings
            return True
        pairs = zip(stored, value, strict=True)
        return all(_holds(stored_item, column.item, item) for stored_item, item in pairs)

    if isinstance(column, StructType) and column.fields:
        if not isinstance(value, dict):
            return False
        implied = {"type": column.kind} if column.kind else {}
        if {name: value[name] for name in value.keys() - column.fields.keys()} != implied:
            return False
        return all(
            _holds(stored[name], field_type, value.get(name))
            for name, field_type in column.fields.items()
        )

    if column == JSON or isinstance(column, StructType):
        stored = decode_json(stored)
    # NaN differs from itself, but its text does not.
    return bool(stored == value) or json.dumps(stored, default=str) == json.dumps(value)


def _free_name(file: Path, columns: object) -> Path:
    """Returns a name for packing *file*. Results that came late get a file of their own."""
    for attempt in count():
        digest = hashlib.sha256(msgspec.json.encode([columns, attempt])).hexdigest()[:8]
        name = file.with_name(f"{file.stem}.{digest}.parquet")
        if not os.path.lexists(name):
            break
    return name


def _sha256(file: Path, size: int) -> str:
    digest = hashlib.sha256()
    with file.open("rb") as stream:
        while part := stream.read(min(1 << 20, size - stream.tell())):
            digest.update(part)
    return digest.hexdigest()


def _copy(database: DuckDBPyConnection, select: str, draft: Path, options: str) -> None:
    draft.unlink(missing_ok=True)  # of a killed process
    target = sql_text(str(draft))
    database.execute(f"COPY ({select}) TO {target} ({_FORMAT}, {options})")


def _publish(draft: Path, target: Path) -> None:
    """Renames *draft*, so that it survives a power cut that follows the deletion of its source."""
    with draft.open("rb") as stream:
        os.fsync(stream.fileno())
    draft.replace(target)
    folder = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    with suppress(OSError):  # unsupported on some file systems
        os.fsync(folder)
    os.close(folder)


def forget_packed(file: Path, start_ns: int, end_ns: int, *, dry_run: bool = False) -> int:
    """Deletes the results of the span from a packed *file*, unless it is a *dry_run*; returns how
    many there were. Raises HistoryError if it cannot be read or rewritten."""
    source = f"FROM {parquet_source([str(file)])}"
    in_span = f"epoch_us(time) * 1000 >= {start_ns} AND epoch_us(time) * 1000 < {end_ns}"
    draft = file.with_suffix(".packing")
    with closing(connect()) as database:
        import duckdb

        try:
            counts = database.execute(f"SELECT count(*) FILTER ({in_span}), count(*) {source}")
            ((deleted_count, total_count),) = counts.fetchall()
            if deleted_count == total_count and not dry_run:
                file.unlink()
            elif deleted_count and not dry_run:
                # A damaged line may be of the span.
                metadata = msgspec.structs.replace(read_metadata(database, str(file)), damaged=b"")
                rest = f"SELECT * {source} WHERE NOT ({in_span})"
                _copy(database, rest, draft, metadata.copy_option())
                _publish(draft, file)
        except (duckdb.Error, msgspec.DecodeError, ValueError) as error:
            reason = str(error).partition("\n")[0]
            raise HistoryError(f"{file}: {reason}; if it is damaged, delete it") from None
    return int(deleted_count)


def packed_frames(file: Path) -> Iterator[tuple[tuple[int, int], int]]:
    """Yields incarnation and sequence of each result in a packed *file*, with its capture time."""
    columns = "incarnation, sequence, epoch_us(time) * 1000"
    rows = connect().execute(f"SELECT {columns} FROM {parquet_source([str(file)])}")
    for incarnation, sequence, utc_ns in rows.fetchall():
        yield (incarnation, sequence), utc_ns
