"""Presents stored results as SQL tables, and opens only the files that a query needs."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from edgesdk.errors import UsageError
from edgesdk.history.sql.catalog import FileGroup, ResultCatalog, common_outputs
from edgesdk.history.sql.counted_tables import COUNTED_TABLES, counted_selects
from edgesdk.history.sql.result_sql import (
    column_names,
    connect,
    query_memory_bytes,
    select_table,
    union_all,
)
from edgesdk.history.sql.scope import Hours, either, query_scope
from edgesdk.history.store.column_types import (
    JSON,
    ColumnType,
    ListType,
    StructType,
    converted,
    distinct_names,
    extended_type,
    sql_name,
    sql_text,
)
from edgesdk.history.store.line_types import OutputTypes
from edgesdk.support.durations import format_size

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

# The numbers of recent days searched, in turn, for a table or column that the queried hours lack.
_SEARCHED_DAYS = (0, 2, 32, None)
_ATTEMPTS = 3  # packing and retention may delete a file that a query has listed
_MAX_NOTES = 10
_CAMERAS = (
    "CREATE TABLE cameras (name VARCHAR, place VARCHAR, node VARCHAR, width INTEGER, "
    "height INTEGER, fps DOUBLE, codec VARCHAR)"
)
_NO_DETECTIONS = (
    "SELECT NULL::TIMESTAMPTZ AS time, '' AS camera, '' AS app, '' AS label, 0::DOUBLE AS score "
    "WHERE false"
)
_DERIVED_TABLES = ("crossings", "detections", "events", "sightings", "stays")
_DETECTION_FIELDS = {"label": "VARCHAR", "score": "DOUBLE"}
_SIGHTING_FIELDS = {"track_id": "BIGINT", "identity": "VARCHAR"}

_Collector = Callable[[Iterator[Any]], list[Any]]


class QueryResult(msgspec.Struct, frozen=True):
    """Holds a query's result: the columns' names, and the rows with Python's own values.
    *warnings* names the damaged files whose results it lacks."""

    columns: list[str]
    rows: list[tuple[Any, ...]]
    warnings: list[str] = []


class CameraRow(NamedTuple):
    """A row of the table ``cameras``. Unknown video properties are NULL."""

    name: str
    place: str = ""
    node: str = ""
    width: int | None = None
    height: int | None = None
    fps: float | None = None
    codec: str | None = None


class ResultTables:
    """Queries stored results, with one table for each application. For one thread.

    *source* is a history folder, or files of JSON lines or Parquet. *cameras*, each the start of a
    :class:`CameraRow`, are a table of that name.
    """

    def __init__(
        self, source: Path | Iterable[Path], cameras: Sequence[tuple[Any, ...]] = ()
    ) -> None:
        self._source = source if isinstance(source, Path) else [str(file) for file in source]
        self._cameras = [CameraRow(*camera) for camera in cameras]

    def query(self, sql: str, collect: _Collector = list) -> QueryResult:
        """Runs one SELECT. *collect* makes the result's rows from as many as it wants to take.

        Raises UsageError for any other statement, with DuckDB's message if *sql* is invalid, if
        nothing is stored, and if DuckDB is missing.
        """
        with closing(connect()) as inspector:
            check_is_select(inspector, sql)
            for _ in range(_ATTEMPTS):
                catalog = ResultCatalog(self._source, inspector)
                if not self._cameras and catalog.is_empty():
                    raise UsageError("no results are stored yet")
                scope = query_scope(inspector, sql, catalog.days)
                result = self._run(sql, collect, catalog, scope)
                if all(map(os.path.lexists, catalog.unreadable)):
                    break

        warnings = [f"{file} was skipped: {reason}" for file, reason in catalog.unreadable.items()]
        if len(warnings) > _MAX_NOTES:
            warnings[_MAX_NOTES:] = [f"{len(warnings) - _MAX_NOTES} more files were skipped"]
        return QueryResult(result.columns, result.rows, warnings)

    def _run(
        self, sql: str, collect: _Collector, catalog: ResultCatalog, scope: dict[str, Hours] | None
    ) -> QueryResult:
        import duckdb

        searches = list(_SEARCHED_DAYS)
        while True:
            with closing(connect()) as database:
                views = _Views(database, catalog, catalog.latest(searches[0]), sql)
                try:
                    views.create(scope, self._cameras)
                    return fetch(database, sql, collect)
                except (duckdb.BinderException, duckdb.CatalogException) as error:
                    failure: duckdb.Error = error
                    del searches[0]
                    is_limited = any(hours is not None for hours in (scope or {}).values())
                    may_succeed = bool(searches) and is_limited
                except duckdb.Error as error:
                    failure = error
                    may_succeed = _exclude_damaged(catalog, views.groups, error)
            if not may_succeed:
                tables = list(catalog.applications(None))
                if self._cameras:
                    tables.append("cameras")
                raise query_error(failure, tables)


def check_is_select(database: DuckDBPyConnection, sql: str) -> None:
    """Raises UsageError unless *sql* is one SELECT."""
    import duckdb

    try:
        kinds = [statement.type for statement in database.extract_statements(sql)]
    except duckdb.Error as error:
        raise UsageError(str(error).strip()) from None
    if kinds != [duckdb.StatementType.SELECT] or "\0" in sql:
        raise UsageError("a query must be one SELECT: results are read-only")


def fetch(database: DuckDBPyConnection, sql: str, collect: _Collector = list) -> QueryResult:
    """Runs *sql* without access to other files than those allowed so far. Raises duckdb.Error."""
    database.execute("SET preserve_insertion_order=false; SET enable_external_access=false")
    database.execute("SET lock_configuration=true")
    cursor = database.execute(sql)
    # DuckDB calls hour(time) "hour"("time").
    columns = [column[0].replace('"', "") for column in cursor.description or ()]
    return QueryResult(columns, collect(iter(cursor.fetchone, None)))


def query_error(error: Exception, tables: Iterable[str]) -> UsageError:
    import duckdb

    if isinstance(error, duckdb.OutOfMemoryException):  # its own advice is for settings of DuckDB
        return UsageError(
            f"the query needs more memory than the {format_size(query_memory_bytes())} that it may "
            "use here; select a shorter period or fewer columns, or group by fewer values"
        )
    names = (name if name.isidentifier() else sql_name(name) for name in tables)
    return UsageError(f"{str(error).strip()}\navailable tables: {', '.join(names)}")


def _exclude_damaged(catalog: ResultCatalog, groups: list[FileGroup], error: Exception) -> bool:
    """Marks the files that caused *error* as unreadable, and returns whether there are any."""
    import duckdb

    if isinstance(error, duckdb.OutOfMemoryException | duckdb.PermissionException):
        return False
    is_about_a_value = isinstance(error, duckdb.DataError | duckdb.InvalidInputException)
    if is_about_a_value and not re.search("parquet|file|encoding", str(error), re.IGNORECASE):
        return False

    # Most errors name the file, which saves reading all of them.
    named_files = []
    for group in groups:
        named_files += [group._replace(files=[file]) for file in group.files if file in str(error)]
    return _mark_unreadable(catalog, named_files) or _mark_unreadable(catalog, groups)


def _mark_unreadable(catalog: ResultCatalog, groups: list[FileGroup]) -> bool:
    """Finds the damaged files of *groups* by bisection, and returns whether any was new."""
    known_count = len(catalog.unreadable)
    suspects = list(groups)
    while suspects:
        group = suspects.pop()
        reason = _read_error(group)
        if reason and len(group.files) == 1:
            catalog.unreadable[group.files[0]] = reason
        elif reason:
            suspects.append(group._replace(files=group.files[0::2]))
            suspects.append(group._replace(files=group.files[1::2]))
    return len(catalog.unreadable) > known_count


def _read_error(group: FileGroup) -> str:
    import duckdb

    with closing(connect()) as database:
        try:
            database.execute(f"SELECT max(hash(COLUMNS(*))) FROM ({group.select()})").fetchall()
        except (duckdb.Error, UnicodeError) as error:
            return str(error).partition("\n")[0]
    return ""


class _Views:
    """Creates the tables of the query *sql* in *database*. They also get the columns of the
    hours in *searched*, but not their rows. ``groups`` lists the files that they read."""

    def __init__(
        self, database: DuckDBPyConnection, catalog: ResultCatalog, searched: Hours, sql: str
    ) -> None:
        self._database = database
        self._catalog = catalog
        self._searched = searched
        self._sql = sql
        self.groups: list[FileGroup] = []

    def create(self, scope: dict[str, Hours] | None, cameras: list[CameraRow]) -> None:
        views = {}
        if scope is None:  # the query may read any table
            apps = distinct_names(self._catalog.applications(None), ())
            views = {name: self._application(app, None)[0] for app, name in apps.items()}
            derived_tables = {name for name in _DERIVED_TABLES if name in self._sql.lower()}
            scope = dict.fromkeys(derived_tables - views.keys())

        for name, hours in _merged_spellings(scope).items():
            if select := self._table(name, hours, has_cameras=bool(cameras)):
                views[name] = select

        files = ", ".join(sql_text(file) for group in self.groups for file in group.files)
        self._database.execute(f"SET allowed_paths=[{files}]")
        for name, select in views.items():
            self._database.execute(f"CREATE VIEW {sql_name(name)} AS {select}")
        if cameras and "cameras" not in map(str.lower, views):
            self._database.execute(_CAMERAS)
            self._database.executemany("INSERT INTO cameras VALUES (?, ?, ?, ?, ?, ?, ?)", cameras)

    def _table(self, name: str, hours: Hours, *, has_cameras: bool) -> str:
        """Returns the SELECT of the table *name*; empty if it is unknown, or ``cameras``."""
        is_cameras = has_cameras and name.lower() == "cameras"
        # An application may have that name, but `where` must not list the whole history for it.
        listed_hours = self._catalog.latest(1) if is_cameras else either(hours, self._searched)
        apps = self._catalog.applications(listed_hours)
        namesakes = (app for app in apps if app.lower() == name.lower())
        app = name if name in apps else next(namesakes, None)
        if app is not None:
            return self._application(app, hours)[0]
        if name.lower() in COUNTED_TABLES:
            return self._counted(name.lower(), hours)
        if name.lower() == "detections":
            return self._detections(hours)
        return self._sightings() if name.lower() == "sightings" else ""

    def _application(self, app: str, hours: Hours) -> tuple[str, OutputTypes]:
        groups = self._catalog.groups(app, hours)
        self.groups += groups
        outputs = common_outputs(group.outputs for group in groups)
        if hours is not None:
            others = self._catalog.groups(app, self._searched)
            for name, column in common_outputs(group.outputs for group in others).items():
                outputs[name] = extended_type(outputs.get(name), column)
        return select_table([(group.select(), group.outputs) for group in groups], outputs), outputs

    def _counted(self, name: str, hours: Hours) -> str:
        """Returns one of the tables that have a row for each counted object."""
        parts = []
        for app in self._catalog.applications(hours):
            parts += counted_selects(name, app, *self._application(app, hours), self._sql)
        return union_all([COUNTED_TABLES[name], *parts])

    def _detections(self, hours: Hours) -> str:
        """Returns the table with one row per detection, track or class in any output."""
        parts = [
            f"SELECT time, camera, {sql_text(app)}, label, score FROM ({items})"
            for app, items, _ in self._items(hours, _DETECTION_FIELDS)
        ]
        return union_all([_NO_DETECTIONS, *parts])

    def _sightings(self) -> str:
        """Returns the table with one row per appearance of an identity in a view."""
        parts = [
            # A young track's identity may be revised, and the revision applies retroactively.
            "SELECT camera, time, incarnation, track_id, arg_max(identity, time) OVER ("
            "PARTITION BY camera, incarnation, track_id ORDER BY time RANGE BETWEEN CURRENT ROW "
            f"AND INTERVAL 30 SECONDS FOLLOWING) AS identity FROM ({items})"
            for _, items, item in self._items(None, _SIGHTING_FIELDS)
            if not isinstance(item, StructType) or "identity" in item.fields
        ]
        if not parts:
            raise UsageError(
                "no result has an identity: add tracks.identify(...) to an application"
            )
        return (
            "SELECT identity, camera, min(time) AS first, max(time) AS last, count(*) AS frames "
            f"FROM ({union_all(parts)}) WHERE identity IS NOT NULL "
            "GROUP BY identity, camera, incarnation, track_id ORDER BY first"
        )

    def _items(self, hours: Hours, fields: dict[str, str]) -> Iterator[tuple[str, str, ColumnType]]:
        """Yields, for each output that may hold detections, its application, the SELECT of the
        *fields* of its items, and their type."""
        columns = ", ".join(f"item.{field}" for field in fields)
        as_text = ", ".join(f"item.{field}::VARCHAR" for field in fields)

        for app in self._catalog.applications(hours):
            table, outputs = self._application(app, hours)
            for name, column in column_names(outputs).items():
                output = outputs[name]
                value = f"results.{sql_name(column)}"
                items = output.fields.get("items") if isinstance(output, StructType) else output
                if items != JSON and not isinstance(items, ListType):
                    continue
                item = items.item if isinstance(items, ListType) else JSON
                if not isinstance(item, StructType) or not fields.items() <= item.fields.items():
                    # Its type changes, so take the items that have these fields.
                    structure = sql_text(msgspec.json.encode({"items": [fields]}).decode())
                    value = f"json_transform({converted(value, output, JSON)}, {structure})"

                unnested = f"unnest(struct_extract({value}, 'items')) AS item"
                select = (
                    f"SELECT time, camera, incarnation, {columns} "
                    f"FROM (SELECT time, camera, incarnation, {unnested} FROM ({table}) results) "
                    f"WHERE coalesce({as_text}) NOT NULL"
                )
                yield app, select, item


def _merged_spellings(scope: dict[str, Hours]) -> dict[str, Hours]:
    """Returns *scope* with one spelling of each name, because SQL ignores letter case."""
    spellings: dict[str, str] = {}
    merged: dict[str, Hours] = {}
    for name, hours in scope.items():
        first = spellings.setdefault(name.lower(), name)
        merged[first] = either(merged.get(first, hours), hours)
    return merged
