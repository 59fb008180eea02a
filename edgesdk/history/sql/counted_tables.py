"""Makes the SELECTs of the tables with a row for each crossing, stay and own event. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from edgesdk.graph.operators import EVENT_COUNT, kinds_counting
from edgesdk.history.sql.result_sql import column_names, union_all
from edgesdk.history.store.column_types import (
    BUILT_IN,
    CROSSING,
    EVENT,
    EXIT,
    JSON,
    ColumnType,
    ListType,
    StructType,
    converted,
    extended_type,
    sql_name,
    sql_text,
)
from edgesdk.history.store.line_types import OutputTypes

_FRAME = "NULL::TIMESTAMPTZ AS time, '' AS camera, '' AS app"
_END = "NULL::JSON AS attributes WHERE false"
COUNTED_TABLES = {
    "crossings": (
        f"SELECT {_FRAME}, '' AS line, 0::BIGINT AS track_id, '' AS label, '' AS direction, "
        f"'' AS origin, 0::DOUBLE AS speed, {_END}"
    ),
    "stays": (
        f"SELECT {_FRAME}, '' AS zone, 0::BIGINT AS track_id, '' AS label, 0::DOUBLE AS seconds, "
        f"{_END}"
    ),
    "events": (
        f"SELECT {_FRAME}, '' AS output, '' AS label, []::BIGINT[] AS tracks, "
        f"NULL::JSON AS fields, {_END}"
    ),
}
"""The empty SELECT that names the columns of each table."""

_ATTRIBUTES = {"attributes": JSON}
_CROSSINGS = {"crossings": ListType(StructType(CROSSING.fields | _ATTRIBUTES))}
_PLAIN_LINES = {kind: BUILT_IN[kind] for kind in kinds_counting("line")}
_LINES_WITH_ATTRIBUTES = {
    kind: StructType(line.fields | _CROSSINGS, kind) for kind, line in _PLAIN_LINES.items()
}
_SETTLED = [{"tracks": ["BIGINT"], "seconds": "DOUBLE", **_ATTRIBUTES}]


def counted_selects(name: str, app: str, table: str, outputs: OutputTypes, sql: str) -> list[str]:
    """Returns the parts of the table *name* from the *table* of *app*, for the query *sql*."""
    if name == "stays":
        return list(_stays(app, table, outputs))
    if name == "events":
        return list(_events(app, table, outputs))

    # Converting a line's items costs more than reading them, so only those with attributes are.
    plain = _declared_lines(outputs, _PLAIN_LINES)
    others = _declared_lines(outputs, _LINES_WITH_ATTRIBUTES)
    structure = {"crossed": ["BIGINT"], "crossings": [CROSSING.fields | _ATTRIBUTES]}
    for line, output in outputs.items():
        if line in plain:
            del others[line]
        elif line not in others and _has_field(output, "crossed"):
            others[line] = f"({_transformed(_column(outputs, line), structure)})"

    parts = []
    for lines, attributes in (plain, "NULL::JSON"), (others, "item.attributes"):
        for line in list(lines):
            # A query for one line reads only its columns. The other lines share a scan.
            if sql_text(line) in sql or _has_field(outputs[line], "settled"):
                select = _crossings(app, table, {line: lines.pop(line)}, attributes)
                parts.append(_with_settled(select, "[track_id]", table, outputs, line))
        if lines:
            parts.append(_crossings(app, table, lines, attributes))
    return parts


def _has_field(output: ColumnType, field: str) -> bool:
    return output == JSON or field in getattr(output, "fields", ())


def _transformed(value: str, structure: object) -> str:
    """Returns the SQL for those parts of *value*, whose type varies, that have this *structure*."""
    return f"json_transform(to_json({value}), {sql_text(msgspec.json.encode(structure).decode())})"


def _column(outputs: OutputTypes, name: str) -> str:
    return f"results.{sql_name(column_names(outputs)[name])}"


def _declared_lines(outputs: OutputTypes, types: Mapping[str, StructType]) -> dict[str, str]:
    """Returns the SQL for each line that fits one of the *types*, as a struct of that type."""
    values = {}
    for name, column in column_names(outputs).items():
        output = outputs[name]
        declared = types.get(getattr(output, "kind", ""))
        if declared and extended_type(output, declared) == declared:  # it may lack newer fields
            values[name] = f"({converted(f'results.{sql_name(column)}', output, declared)})"
    return values


def _crossings(app: str, table: str, lines: dict[str, str], attributes: str) -> str:
    """Returns the SELECT of the crossings of *lines*, which has the SQL for a struct with
    ``crossed`` and ``crossings`` by each name. *attributes* is the SQL for those of an ``item``."""
    counts = ", ".join(f"len({value}.crossed)" for value in lines.values())
    entries = ", ".join(
        f"{{'name': {sql_text(name)}, 'ids': {value}.crossed, 'items': {value}.crossings}}"
        for name, value in lines.items()
    )
    by_line = (
        f"SELECT time, camera, unnest([{entries}]) AS line FROM ({table}) results "
        f"WHERE greatest({counts}) > 0"
    )
    # If a condition leaves none of these names, the join reads no file.
    names = union_all([f"SELECT {sql_text(name)} AS name" for name in lines])
    return (
        f"SELECT time, camera, {sql_text(app)}, names.name, track_id, item.label, item.direction, "
        f"item.origin, item.speed, {attributes} AS attributes "
        "FROM (SELECT time, camera, line.name, unnest(line.ids) AS track_id, "
        f"unnest(line.items) AS item FROM ({by_line})) JOIN ({names}) names USING (name)"
    )


def _items(app: str, name: str, table: str, items: str, columns: str) -> str:
    """Returns the SELECT of the *columns* of each ``item`` in the list *items* of an output."""
    return (
        f"SELECT time, camera, {sql_text(app)}, {sql_text(name)}, {columns} FROM (SELECT time, "
        f"camera, unnest({items}) AS item FROM ({table}) results)"
    )


def _stays(app: str, table: str, outputs: OutputTypes) -> Iterator[str]:
    """Yields the stays of each zone, at the time of their exits."""
    for name, output in outputs.items():
        if not _has_field(output, "exits"):
            continue
        exits, attributes = f"{_column(outputs, name)}.exits", "NULL::JSON"
        if getattr(output, "fields", {}).get("exits") != ListType(EXIT):
            exits, attributes = _transformed(exits, [EXIT.fields | _ATTRIBUTES]), "item.attributes"
        columns = f"item.track_id, item.label, item.seconds, {attributes}"
        yield f"{_items(app, name, table, exits, columns)} WHERE item.seconds NOT NULL"


def _events(app: str, table: str, outputs: OutputTypes) -> Iterator[str]:
    structure = [{"label": "VARCHAR", "tracks": ["BIGINT"], "fields": JSON, **_ATTRIBUTES}]
    for name, output in outputs.items():
        column = _column(outputs, name)
        if output == JSON:  # it was a plain value at other times
            events = _transformed(f"{column}.events", structure)
            events = f"CASE WHEN {column}->>'type' = {sql_text(EVENT_COUNT)} THEN {events} END"
        elif getattr(output, "fields", {}).get("events") == ListType(EVENT):
            events = f"{column}.events"
        else:
            continue
        select = _items(
            app, name, table, events, "item.label, item.tracks, item.fields, item.attributes"
        )
        yield _with_settled(select, "tracks", table, outputs, name)


def _with_settled(select: str, tracks: str, table: str, outputs: OutputTypes, name: str) -> str:
    """Returns *select* with the attributes that the output *name* has reported after it counted.
    *tracks* is the SQL for the list of a row's track ids."""
    if not _has_field(outputs[name], "settled"):
        return select
    items = _transformed(f"{_column(outputs, name)}.settled", _SETTLED)
    settled = _items("", name, table, items, "item.tracks AS ids, item.seconds, item.attributes")
    # A dropped frame's counts are in a later result, and times are rounded.
    patches = (
        f"SELECT list(late.attributes) FROM ({settled}) late WHERE late.camera = counted.camera "
        f"AND late.ids = {tracks} AND epoch(late.time) - epoch(counted.time) BETWEEN 0 AND "
        "late.seconds + 0.001"
    )
    merged = (
        f"list_reduce(list_append(coalesce(({patches}), []), counted.attributes), "
        "lambda merged, patch: json_merge_patch(merged, patch))"
    )
    return f"SELECT * REPLACE ({merged} AS attributes) FROM ({select}) counted"
