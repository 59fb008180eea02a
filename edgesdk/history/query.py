"""Runs SQL queries over stored results with DuckDB.

Each application is a table with columns such as ``time``, ``camera`` and ``state``, and one column
per output, such as ``people.total`` or ``len(door.crossed)``. A query can read only these results
and cannot write.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from edgesdk.errors import UsageError
from edgesdk.graph.operators import OPERATORS

if TYPE_CHECKING:
    import duckdb

MOST_ROWS = 10_000
"""The maximum number of rows that :func:`ask` returns."""

# Explicit types: DuckDB's inference fails after a quiet night, when every list was empty.
_ITEM = {
    "box": "DOUBLE[]",
    "score": "DOUBLE",
    "label_id": "INTEGER",
    "label": "VARCHAR",
    "track_id": "BIGINT",
}
_FIELD_TYPES = {
    "int": "BIGINT",
    "float": "DOUBLE",
    "text": "VARCHAR",
    "duration": "DOUBLE",
    "ids": "BIGINT[]",
    "dwell_times": "STRUCT(track_id BIGINT, seconds DOUBLE)[]",
}
_TYPES = {
    **{
        kind: "STRUCT({})".format(
            ", ".join(f'"{name}" {_FIELD_TYPES[one]}' for name, one in spec.fields.items())
        )
        for kind, spec in OPERATORS.items()
        if spec.fields
    },
    "classification": "STRUCT(items STRUCT(label_id INTEGER, label VARCHAR, score DOUBLE)[])",
    "embedding": "STRUCT(vector FLOAT[])",
}
_COLUMNS = {
    "id": "VARCHAR",
    "app": "VARCHAR",
    "camera": "VARCHAR",
    "incarnation": "BIGINT",
    "sequence": "BIGINT",
    "state": "VARCHAR",
    "reason": "VARCHAR",
    "captured": "STRUCT(utc_ns BIGINT, mono_ns BIGINT)",
    "width": "INTEGER",
    "height": "INTEGER",
    "provenance": "JSON",
    "timings_ns": "JSON",
}
_PLAIN = ("id", "camera", "incarnation", "sequence", "state", "reason", "width", "height")
# The number of lines, spread over each file, that are sampled to find an application's outputs.
_SAMPLES = 16
_SAMPLE_BYTES = 1 << 16
_FILES = 64

# `-m` would put the working directory first in the path.
OF_ITS_OWN = (
    "import sys; sys.path = [p for p in sys.path if p];"
    "from edgesdk.history.query import main; main()"
)
"""Runs :func:`main` in a separate process, so that its memory is released afterwards."""


class QueryResult(msgspec.Struct, frozen=True):
    """Holds a query's result: the columns' names, and the rows with Python's own values."""

    columns: list[str]
    rows: list[tuple[Any, ...]]


class CameraRow(NamedTuple):
    """A row of the table ``cameras``. Unknown video properties are NULL."""

    name: str
    place: str = ""
    node: str = ""
    width: int | None = None
    height: int | None = None
    fps: float | None = None
    codec: str | None = None


_CAMERAS = (
    "CREATE TABLE cameras (name VARCHAR, place VARCHAR, node VARCHAR, width INTEGER, "
    "height INTEGER, fps DOUBLE, codec VARCHAR)"
)
_NO_DETECTIONS = (
    "SELECT NULL::TIMESTAMPTZ AS time, '' AS camera, '' AS app, '' AS label, 0::DOUBLE AS score "
    "WHERE false"
)


class ResultTables:
    """Opens stored results as tables, one for each application. For one thread.

    *files* are JSON lines, or Parquet that :func:`pack_hour` made. *cameras*, each the start of a
    :class:`CameraRow`, are a table of that name.
    Raises UsageError where DuckDB is missing, or nothing is there.
    """

    def __init__(self, files: Iterable[Path], cameras: Sequence[tuple[Any, ...]] = ()) -> None:
        self._database = _connect()
        found = [file for file in files if file.stat().st_size]
        if not found and not cameras:
            raise UsageError("no results are stored yet")
        by_app: dict[str, list[Path]] = {}
        for file in found:
            for app in _applications(file):
                by_app.setdefault(app, []).append(file)
        for app, theirs in by_app.items():
            self._add(app, theirs)
        self.names = sorted(by_app)
        if cameras and "cameras" not in by_app:
            rows = [CameraRow(*camera) for camera in cameras]
            self._database.execute(_CAMERAS)
            self._database.executemany("INSERT INTO cameras VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
            self.names.append("cameras")
        allowed = ", ".join(_quoted(str(file)) for file in found)
        for setting in (
            f"SET allowed_paths=[{allowed}]",
            "SET enable_external_access=false",
            "SET lock_configuration=true",
        ):
            self._database.execute(setting)

    def query(self, sql: str) -> QueryResult:
        """Runs one SELECT. Raises UsageError for any other statement, and with DuckDB's message if
        *sql* is invalid.
        """
        if "sightings" in sql and "sightings" not in self.names:
            self._add_sightings()
        if "detections" in sql.lower() and "detections" not in self.names:
            self._add_detections()
        return _selected(self._database, sql, self.names)

    def _add_detections(self) -> None:
        """Adds a table with one row per detection, track or class in any output."""
        parts = [
            f"SELECT time, camera, {_quoted(app)}, item.label, item.score FROM (SELECT time, "
            f"camera, unnest({_name(output)}.items) AS item FROM {_name(app)})"
            for app, output, _ in self._found()
        ]
        union = " UNION ALL ".join([_NO_DETECTIONS, *parts])
        self._database.execute(f"CREATE OR REPLACE VIEW detections AS {union}")

    def _add_sightings(self) -> None:
        """Adds a table with one row per appearance of an identity in a view."""
        parts = [
            # A young track's identity may be revised, and the revision applies retroactively.
            "SELECT camera, time, incarnation, track_id, arg_max(identity, time) OVER ("
            "PARTITION BY camera, incarnation, track_id ORDER BY time "
            "RANGE BETWEEN CURRENT ROW AND INTERVAL 30 SECONDS FOLLOWING) AS identity FROM ("
            f"SELECT camera, time, incarnation, unnest({_name(output)}.items, recursive := true) "
            f"FROM {_name(app)})"
            for app, output, kind in self._found()
            if "identity VARCHAR" in kind.replace('"', "")
        ]
        if not parts:
            raise UsageError(
                "no result has an identity: add tracks.identify(...) to an application"
            )
        self._database.execute(
            "CREATE OR REPLACE VIEW sightings AS SELECT identity, camera, min(time) AS first, "
            f"max(time) AS last, count(*) AS frames FROM ({' UNION ALL BY NAME '.join(parts)}) "
            "WHERE identity IS NOT NULL GROUP BY identity, camera, incarnation, track_id "
            "ORDER BY first"
        )

    def _found(self) -> Iterator[tuple[str, str, str]]:
        """Yields application, output and type of each output that holds detections."""
        for app in self.names:
            for name, kind, *_ in self._database.execute(f"DESCRIBE {_name(app)}").fetchall():
                if str(kind).startswith("STRUCT(items "):
                    yield app, name, str(kind)

    def _add(self, app: str, files: Sequence[Path]) -> None:
        lines = [file for file in files if file.suffix != ".parquet"]
        packed = [file for file in files if file.suffix == ".parquet"]
        parts = []
        if lines:
            parts.append(_select(app, lines))
        # Group files with equal columns: inspecting each file first takes memory and time.
        by_columns: dict[str, list[str]] = {}
        for file in packed:
            columns = file.stem.rpartition(".")[2]
            by_columns.setdefault(columns, []).append(_quoted(str(file)))
        parts += [f"SELECT * FROM read_parquet([{', '.join(f)}])" for f in by_columns.values()]
        name = app.replace('"', '""')
        self._database.execute(f'CREATE VIEW "{name}" AS {" UNION ALL BY NAME ".join(parts)}')


def lacks_results(reason: str) -> bool:
    """Returns whether a node that refused a query for *reason* has nothing to add to the answer: it
    stores no results, or none of that application. Nodes of every release use exactly these words.
    """
    known = "keeps no results|no results are stored yet|Catalog Error: Table with name"
    return re.search(known, reason) is not None


def combined(answers: Mapping[str, QueryResult], sql: str = "SELECT * FROM rows") -> QueryResult:
    """Returns the answer to *sql* over what several nodes answered, by name: the table ``rows``,
    with the column ``node`` before theirs. Raises UsageError."""
    database = _connect()
    with tempfile.NamedTemporaryFile(suffix=".jsonl") as file:
        for node, answer in answers.items():
            for row in answer.rows:
                line = {"node": node, **dict(zip(answer.columns, row, strict=True))}
                file.write(msgspec.json.encode(line) + b"\n")
        file.flush()
        if not file.tell():
            raise UsageError("no node returned any rows")
        database.execute(f"CREATE TABLE rows AS SELECT * FROM read_json({_quoted(file.name)})")
    database.execute("SET enable_external_access=false; SET lock_configuration=true")
    return _selected(database, sql, ["rows"])


def _selected(database: duckdb.DuckDBPyConnection, sql: str, tables: list[str]) -> QueryResult:
    import duckdb

    try:
        statements = database.extract_statements(sql)
        kinds = [statement.type for statement in statements]
        if kinds != [duckdb.StatementType.SELECT]:
            raise UsageError("a query must be one SELECT: results are read-only")
        cursor = database.execute(statements[0])
        # DuckDB calls hour(time) "hour"("time").
        columns = [column[0].replace('"', "") for column in cursor.description or ()]
        return QueryResult(columns, cursor.fetchall())
    except duckdb.Error as error:
        words = f"{str(error).strip()}\navailable tables: {', '.join(tables)}"
        raise UsageError(words) from None


def pack_hour(folder: Path) -> int:
    """Turns the results of an hour that has ended into Parquet: a tenth of the bytes, and queried
    thirty times faster. Returns how many files were packed.

    Each is written aside and renamed, so that a killed process leaves the results as they were; its
    name tells which columns it has: ``people.5b20a39a.parquet``.
    """
    from edgesdk.capture.recording_files import locked_folder
    from edgesdk.history.hour_files import is_results_file

    with locked_folder(folder):
        files = [file for file in sorted(folder.glob("*.jsonl")) if is_results_file(file)]
        _pack(files)
    return len(files)


def _pack(files: Sequence[Path]) -> None:
    database = _connect()
    for file in files:
        columns = repr(sorted(_outputs(file.stem, [file]).items())).encode()
        digest = hashlib.sha256(columns).hexdigest()[:8]
        aside = file.with_suffix(".packing")
        target = file.with_name(f"{file.stem}.{digest}.parquet")
        parts = [_select(file.stem, [file])]
        if target.exists():  # results that came late
            parts.append(f"SELECT * FROM read_parquet({_quoted(str(target))})")
        database.execute(
            f"COPY ({' UNION ALL BY NAME '.join(parts)}) TO {_quoted(str(aside))} "
            "(FORMAT parquet, COMPRESSION zstd)"
        )
        aside.replace(target)
        file.unlink()


def forget_packed(file: Path, start_ns: int, end_ns: int, *, dry_run: bool = False) -> int:
    """Deletes the results of the span from a packed *file*, unless it is a *dry_run*; returns how
    many there were."""
    database = _connect()
    source = f"FROM read_parquet({_quoted(str(file))})"
    inside = f"epoch_us(time) * 1000 >= {start_ns} AND epoch_us(time) * 1000 < {end_ns}"
    found = database.execute(f"SELECT count(*) FILTER ({inside}), count(*) {source}").fetchone()
    count, total = map(int, found or (0, 0))
    if dry_run or not count:
        return count
    if count == total:
        file.unlink()
    else:
        aside = file.with_suffix(".packing")
        database.execute(
            f"COPY (SELECT * {source} WHERE NOT ({inside})) TO {_quoted(str(aside))} "
            "(FORMAT parquet, COMPRESSION zstd)"
        )
        aside.replace(file)
    return count


def packed_frames(file: Path) -> Iterator[tuple[tuple[int, int], int]]:
    """Yields incarnation and sequence of each result in a packed *file*, with its capture time."""
    columns = "incarnation, sequence, epoch_us(time) * 1000"
    rows = _connect().execute(f"SELECT {columns} FROM read_parquet({_quoted(str(file))})")
    for incarnation, sequence, utc_ns in rows.fetchall():
        yield (incarnation, sequence), utc_ns


class _Question(msgspec.Struct):
    """A request to the query process."""

    files: list[str]
    sql: str
    cameras: list[CameraRow] = []


class _Answer(msgspec.Struct):
    columns: list[str] = []
    rows: list[list[Any]] = []
    mistake: str = ""


def ask(files: Sequence[Path], sql: str, *, cameras: Sequence[tuple[Any, ...]] = ()) -> QueryResult:
    """Runs *sql* over *files* in a separate process, to protect the node's memory and CPU time.

    Values are JSON-compatible, with at most ten thousand rows. Raises UsageError,
    also after a timeout of one minute.
    """
    rows = [CameraRow(*camera) for camera in cameras]
    question = _Question([str(file) for file in files], sql, rows)
    try:
        done = subprocess.run(
            [sys.executable, "-c", OF_ITS_OWN],
            input=msgspec.json.encode(question),
            capture_output=True,
            timeout=60,
            check=False,
        )
        answer = msgspec.json.decode(done.stdout, type=_Answer)
    except subprocess.TimeoutExpired:
        raise UsageError(
            "the query timed out after a minute; narrow it, or use edgesdk query"
        ) from None
    except msgspec.MsgspecError:
        words = done.stderr.decode(errors="replace").strip().splitlines()
        raise UsageError(f"the query was aborted: {words[-1] if words else 'killed'}") from None
    if answer.mistake:
        raise UsageError(answer.mistake)
    return QueryResult(answer.columns, [tuple(row) for row in answer.rows])


def _answer(question: _Question) -> _Answer:
    try:
        tables = ResultTables(map(Path, question.files), question.cameras)
        found = tables.query(question.sql)
        return _Answer(found.columns, [list(row) for row in found.rows[:MOST_ROWS]])
    except UsageError as error:
        return _Answer(mistake=str(error))


def main() -> None:
    """Packs the hours whose folders the command line names; without one, answers the question on
    standard input."""
    from edgesdk.history.result_worker import refresh_hour

    for folder in sys.argv[1:]:
        with suppress(FileNotFoundError):  # retention deleted it first
            pack_hour(Path(folder))
        refresh_hour(folder)
    if not sys.argv[1:]:
        question = msgspec.json.decode(sys.stdin.buffer.read(), type=_Question)
        encoder = msgspec.json.Encoder(enc_hook=str, decimal_format="number")
        sys.stdout.buffer.write(encoder.encode(_answer(question)))


def _connect() -> duckdb.DuckDBPyConnection:
    try:
        import duckdb
    except ImportError:
        raise UsageError(
            "querying results needs DuckDB: pip install duckdb (edgesdk's extra 'history')"
        ) from None
    database = duckdb.connect()
    database.execute("SET threads=2; SET memory_limit='1GB'; SET preserve_insertion_order=false")
    # Otherwise large sorts would fill the disk, and queries could read .tmp in the working
    # directory.
    database.execute("SET temp_directory=''")
    return database


def _select(app: str, files: Sequence[Path]) -> str:
    """Returns the SELECT that reads the results of *app* from JSON lines."""
    outputs = _outputs(app, files)
    fields = ", ".join(f"{_name(name)} {kind}" for name, kind in outputs.items())
    columns = {**_COLUMNS, "outputs": f"STRUCT({fields})" if fields else "JSON"}
    types = ", ".join(f"{name}: {_quoted(kind)}" for name, kind in columns.items())
    names = ", ".join(_quoted(str(file)) for file in files)
    shown = ["make_timestamptz(captured.utc_ns // 1000) AS time", *_PLAIN]
    shown += [f"outputs.{_name(name)} AS {_name(_column(name))}" for name in outputs]
    shown += ["provenance", "timings_ns"]
    return (
        f"SELECT {', '.join(shown)} FROM read_json([{names}], format='newline_delimited', "
        f"columns={{{types}}}, ignore_errors=true) WHERE app = {_quoted(app)}"
    )


def _column(output: str) -> str:
    """Returns an output's column name, with a ``_`` added if it clashes with a standard column."""
    taken = {"time", "provenance", "timings_ns", *_PLAIN}
    return f"{output}_" if output in taken else output


def _outputs(app: str, files: Sequence[Path]) -> dict[str, str]:
    """Returns the outputs of *app* and their types, as its results show them."""
    kinds: dict[str, str] = {}
    attributes: dict[str, set[str]] = {}
    measured: dict[str, dict[str, str]] = {}
    step = max(1, len(files) // _FILES)
    for file in files[::step]:
        for record in _samples(file):
            if record.get("app") != app or not isinstance(record.get("outputs"), Mapping):
                continue
            for name, value in record["outputs"].items():
                kind = value.get("type") if isinstance(value, Mapping) else None
                if kind == "detections":
                    found = attributes.setdefault(name, set())
                    found.update(*(item.keys() for item in value["items"]))
                elif isinstance(value, Mapping) and kind not in _TYPES:
                    fields_of = measured.setdefault(name, {})
                    for key, one in value.items():
                        if one is not None or key not in fields_of:
                            fields_of[key] = _kind(one)
                elif value is not None:
                    kinds.setdefault(name, _TYPES.get(str(kind)) or _kind(value))
    for name, fields_of in measured.items():
        fields = ", ".join(f"{_name(key)} {kind}" for key, kind in fields_of.items())
        kinds[name] = f"STRUCT({fields})"
    for name, found in attributes.items():
        extra = dict.fromkeys(sorted(found - _ITEM.keys()), "JSON")
        extra.update({"identity": "VARCHAR"} if "identity" in found else {})
        fields = ", ".join(f"{_name(key)} {kind}" for key, kind in {**_ITEM, **extra}.items())
        kinds[name] = f"STRUCT(items STRUCT({fields})[])"
    return kinds


def _kind(value: Any) -> str:
    """Returns the type of a number or text; JSON for all else."""
    kinds = {bool: "BOOLEAN", int: "DOUBLE", float: "DOUBLE", str: "VARCHAR"}
    return kinds.get(type(value), "JSON")


def _samples(file: Path) -> Iterator[dict[str, Any]]:
    """Yields sample records from throughout a file."""
    size = file.stat().st_size
    with file.open("rb") as stream:
        for part in range(_SAMPLES):
            stream.seek(size * part // _SAMPLES)
            if part:
                stream.readline(_SAMPLE_BYTES)  # the rest of a line
            with suppress(msgspec.DecodeError):
                record = msgspec.json.decode(stream.readline(_SAMPLE_BYTES * 16))
                if isinstance(record, dict):
                    yield record


def _applications(file: Path) -> set[str]:
    if file.suffix == ".parquet":
        return {file.stem.rpartition(".")[0] or file.stem}
    if re.fullmatch(r"[^/]+/\d{4}-\d\d-\d\d/\d\d", _hour(file)):
        return {file.stem}
    return {str(record["app"]) for record in _samples(file) if "app" in record}


def _hour(file: Path) -> str:
    return "/".join(file.parts[-4:-1])


def _name(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


if __name__ == "__main__":
    main()
