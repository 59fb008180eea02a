"""Runs SQL queries over stored results in a separate process, and combines the answers of nodes.

Each application is a table with columns such as ``time``, ``camera`` and ``state``, and one column
per output, such as ``people.total`` or ``len(door.crossed)``. A query can read only these results
and cannot write.
"""

from __future__ import annotations

import re
import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import UsageError
from edgesdk.history.sql.result_sql import connect
from edgesdk.history.sql.tables import (
    CameraRow,
    QueryResult,
    ResultTables,
    check_is_select,
    fetch,
    query_error,
)
from edgesdk.history.store.column_types import sql_text
from edgesdk.support.child import Child, ChildFailure, ChildTimeout
from edgesdk.support.durations import format_size

__all__ = [
    "MAX_ROWS",
    "CameraRow",
    "EncodedResult",
    "QueryResult",
    "ResultTables",
    "ask",
    "ask_encoded",
    "combined",
    "lacks_results",
    "pack_hour",
]

MAX_ROWS = 10_000
"""The maximum number of rows that :func:`ask` returns."""

_MAX_ANSWER_BYTES = 32_000_000  # of JSON, which the node holds a few times over
_TIMEOUT_S = 60.0


class EncodedResult(msgspec.Struct, frozen=True):
    """Holds a :class:`QueryResult` whose *rows* are still JSON arrays, which take a seventh of the
    memory. *truncated* is whether the query has further rows."""

    columns: list[str]
    rows: list[msgspec.Raw]
    warnings: list[str]
    truncated: bool

    def decoded_rows(self) -> Iterator[tuple[Any, ...]]:
        return (tuple(msgspec.json.decode(row)) for row in self.rows)


def pack_hour(folder: Path) -> int:
    """Calls :func:`edgesdk.history.sql.packing.pack_hour`, whose imports would slow down each
    query."""
    from edgesdk.history.sql import packing

    return packing.pack_hour(folder)


def lacks_results(reason: str) -> bool:
    """Returns whether a node that refused a query for *reason* has nothing to add to the answer: it
    stores no results, or none of that application. Nodes of every release use exactly these words.
    """
    pattern = "keeps no results|no results are stored yet|Catalog Error: Table with name"
    return re.search(pattern, reason) is not None


def combined(answers: Mapping[str, QueryResult], sql: str = "SELECT * FROM rows") -> QueryResult:
    """Returns the answer to *sql* over what several nodes answered, by name: the table ``rows``,
    with the column ``node`` before theirs. Raises UsageError."""
    with closing(connect()) as database, tempfile.NamedTemporaryFile(suffix=".jsonl") as file:
        import duckdb

        check_is_select(database, sql)
        for node, answer in answers.items():
            for row in answer.rows:
                line = {"node": node, **dict(zip(answer.columns, row, strict=True))}
                file.write(msgspec.json.encode(line) + b"\n")
        file.flush()
        if not file.tell():
            raise UsageError("no node returned any rows")
        # Without a sample and without maps, so that rare columns and fields are kept.
        options = "sample_size=-1, map_inference_threshold=-1, field_appearance_threshold=0"
        try:
            database.execute(
                f"CREATE TABLE rows AS SELECT * FROM read_json({sql_text(file.name)}, {options})"
            )
            return fetch(database, sql)
        except duckdb.Error as error:
            raise query_error(error, ["rows"]) from None


class _Question(msgspec.Struct):
    source: str | list[str]
    sql: str
    cameras: list[CameraRow]


def ask(
    source: Path | Sequence[Path], sql: str, *, cameras: Sequence[tuple[Any, ...]] = ()
) -> QueryResult:
    """Returns the result of :func:`ask_encoded` with JSON-compatible values."""
    result = ask_encoded(source, sql, cameras=cameras)
    return QueryResult(result.columns, list(result.decoded_rows()), result.warnings)


def ask_encoded(
    source: Path | Sequence[Path], sql: str, *, cameras: Sequence[tuple[Any, ...]] = ()
) -> EncodedResult:
    """Runs *sql* as :class:`ResultTables` does, in a separate process to protect the node's memory
    and CPU time.

    The result has at most ten thousand rows and 32 MB; a warning names the second limit. Raises
    UsageError, also after a timeout of one minute.
    """
    paths = str(source) if isinstance(source, Path) else [str(file) for file in source]
    question = _Question(paths, sql, [CameraRow(*camera) for camera in cameras])
    try:
        reply = Child(f"{__name__}:_answer").call(msgspec.json.encode(question), _TIMEOUT_S)
    except ChildTimeout:
        raise UsageError(
            "the query timed out after a minute; narrow it, or use edgesdk query"
        ) from None
    except (ChildFailure, OSError) as error:
        was_killed = isinstance(error, ChildFailure) and error.exit_code == -signal.SIGKILL
        cause = ", probably for lack of memory; narrow the query" if was_killed else ""
        raise UsageError(f"the query was aborted: {error}{cause}") from None
    answer: EncodedResult | str = msgspec.json.decode(reply, type=EncodedResult | str)
    if isinstance(answer, str):
        raise UsageError(answer)
    return answer


def _answer(request: bytes) -> bytes:
    question = msgspec.json.decode(request, type=_Question)
    paths = question.source
    source = Path(paths) if isinstance(paths, str) else map(Path, paths)
    encoder = msgspec.json.Encoder(enc_hook=str, decimal_format="number")
    size = 0

    def encoded_rows(rows: Iterator[Any]) -> list[msgspec.Raw]:
        nonlocal size
        size = 0  # a query may run again
        encoded = []
        for row in islice(rows, MAX_ROWS):
            data = encoder.encode(row)
            size += len(data)
            if size > _MAX_ANSWER_BYTES:
                break
            encoded.append(msgspec.Raw(data))
        return encoded

    try:
        result: Any = ResultTables(source, question.cameras).query(question.sql, encoded_rows)
    except UsageError as error:
        return encoder.encode(str(error))

    is_too_large = size > _MAX_ANSWER_BYTES
    if is_too_large:
        result.warnings.append(
            f"the answer ends after {len(result.rows)} rows, because it may have "
            f"{format_size(_MAX_ANSWER_BYTES)}; select fewer columns"
        )
    is_truncated = is_too_large or len(result.rows) == MAX_ROWS
    return encoder.encode(EncodedResult(result.columns, result.rows, result.warnings, is_truncated))
