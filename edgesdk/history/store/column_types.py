"""Finds the SQL type that holds every value of an output, and converts between types. Pure.

An output that is an object becomes a struct. Numbers, text and booleans in it get their own SQL
types. Everything else, and whatever changes its type, is JSON, which can hold any value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import msgspec

from edgesdk.graph.operators import OPERATORS, FieldType

JSON = "JSON"
WIDE_INTEGER = "HUGEINT"
STORED_WIDE_INTEGER = "DECIMAL(38,0)"
"""DuckDB writes a HUGEINT to Parquet as a DOUBLE, which loses digits."""
NO_VALUE = "TINYINT"
"""The SQL type of what has only been null."""

_MAX_FIELDS = 500
_EXACT_IN_DOUBLE = 1 << 53
_WIDE_INTEGER_LIMIT = 10**38  # that of STORED_WIDE_INTEGER
_INTEGERS = ("INTEGER", "BIGINT", WIDE_INTEGER)
_FIT_DOUBLE = ("INTEGER", "BIGINT", "FLOAT", "DOUBLE")
_SCALARS = {bool: "BOOLEAN", float: "DOUBLE", str: "VARCHAR"}


class ListType(msgspec.Struct, frozen=True, tag=True):
    """The type of a list in a built-in value."""

    item: ColumnType


class StructType(msgspec.Struct, frozen=True, tag=True):
    """The type of an object.

    *kind* is the ``type`` that all its values have, if that is a built-in one; it is then no field.
    It is None in files of releases up to 0.3, which did not record it.
    """

    fields: dict[str, ColumnType]
    kind: str | None = ""


ColumnType = str | ListType | StructType | None
"""An SQL scalar type, a list or a struct. None if every value so far was null."""

_CLASS: dict[str, ColumnType] = {"label_id": "INTEGER", "label": "VARCHAR", "score": "DOUBLE"}
DETECTION = StructType(
    {
        "box": ListType("DOUBLE"),
        "score": "DOUBLE",
        "label_id": "INTEGER",
        "label": "VARCHAR",
        "track_id": "BIGINT",
    }
)
CROSSING = StructType(
    {
        "track_id": "BIGINT",
        "label": "VARCHAR",
        "direction": "VARCHAR",
        "origin": "VARCHAR",
        "speed": "DOUBLE",
    }
)
EXIT = StructType({"track_id": "BIGINT", "label": "VARCHAR", "seconds": "DOUBLE"})
EVENT = StructType(
    {
        "label": "VARCHAR",
        "tracks": ListType("BIGINT"),
        "fields": JSON,
        "attributes": JSON,
        "boxes": ListType(ListType("DOUBLE")),
    }
)
_POSE = StructType({**DETECTION.fields, "keypoints": ListType(ListType("DOUBLE"))})
_COLUMN_OF_FIELD: dict[FieldType, ColumnType] = {
    "int": "BIGINT",
    "total": "BIGINT",
    "float": "DOUBLE",
    "duration": "DOUBLE",
    "period": "DOUBLE",
    "text": "VARCHAR",
    "ids": ListType("BIGINT"),
    "dwell_times": ListType(StructType({"track_id": "BIGINT", "seconds": "DOUBLE"})),
    "crossings": ListType(CROSSING),
    "entries": ListType(StructType({"track_id": "BIGINT", "label": "VARCHAR"})),
    "durations": ListType("DOUBLE"),
    "exits": ListType(EXIT),
    "events": ListType(EVENT),
}
# Declared, so that the columns exist after a quiet night, when every list was empty.
_BUILT_IN_FIELDS: dict[str, dict[str, ColumnType]] = {
    "detections": {"items": ListType(DETECTION)},
    "classification": {"items": ListType(StructType(_CLASS))},
    "embedding": {"vector": ListType("DOUBLE")},
}
_BUILT_IN_FIELDS |= {
    kind: {name: _COLUMN_OF_FIELD[field_type] for name, field_type in spec.fields.items()}
    for kind, spec in OPERATORS.items()
    if spec.fields
}
BUILT_IN = {kind: StructType(fields, kind) for kind, fields in _BUILT_IN_FIELDS.items()}


def type_of_output(value: Any) -> ColumnType:
    """Returns the type of one output of one record, as decoded from JSON."""
    if type(value) is not dict:
        return _scalar_type(value)

    kind = value.get("type")
    declared = BUILT_IN.get(kind) if type(kind) is str else None
    if declared is None:
        return _struct({name: _scalar_type(field_value) for name, field_value in value.items()}, "")

    fields = dict(declared.fields)
    if kind == "detections" and "keypoint_count" in value:  # else "keypoints" is an attribute
        fields["items"] = ListType(_POSE)
    for name, field_value in value.items():
        if name == "type":
            continue
        if name in fields:
            fields[name] = _widen_type(fields[name], field_value)
        else:
            fields[name] = _scalar_type(field_value)
    return _struct(fields, kind)


def _scalar_type(value: Any) -> ColumnType:
    if type(value) is int:
        if abs(value) <= _EXACT_IN_DOUBLE:
            return "BIGINT"
        return WIDE_INTEGER if abs(value) < _WIDE_INTEGER_LIMIT else JSON
    return None if value is None else _SCALARS.get(type(value), JSON)


def _widen_type(declared: ColumnType, value: Any) -> ColumnType:
    """Returns a type for *value* and all that *declared*, a part of a built-in type, holds."""
    if value is None or declared == JSON:
        return declared

    if isinstance(declared, ListType) and type(value) is list:
        item = declared.item
        for element in value:
            item = _widen_type(item, element)
        return declared if item is declared.item else ListType(item)

    if isinstance(declared, StructType) and type(value) is dict:
        changed = {}
        for name, element in value.items():
            field_type = declared.fields.get(name)
            # Besides identities, the attributes of a detection are JSON.
            wider_type = _widen_type(
                field_type or ("VARCHAR" if name == "identity" else JSON), element
            )
            if wider_type is not field_type:
                changed[name] = wider_type
        return _struct(declared.fields | changed, "") if changed else declared

    if declared == "INTEGER" and type(value) is int and abs(value) < 1 << 31:
        return declared
    return common_type(declared, _scalar_type(value))


def _struct(fields: dict[str, ColumnType], kind: str | None) -> ColumnType:
    """Returns JSON where SQL could not tell the *fields* apart, or they are data, not names."""
    names = {name.lower() for name in fields if name and name.isprintable()}
    return StructType(fields, kind) if len(fields) == len(names) <= _MAX_FIELDS else JSON


def common_type(first: ColumnType, second: ColumnType) -> ColumnType:
    """Returns the narrowest type that holds the values of both."""
    if second is None or first == second:
        return first
    if first is None:
        return second

    if isinstance(first, StructType) and isinstance(second, StructType):
        fields = dict(first.fields)
        for name, field_type in second.fields.items():
            fields[name] = common_type(fields.get(name), field_type)
        kinds = {first.kind, second.kind} - {None}
        if len(kinds) > 1:  # the kind varies, so it becomes a field
            fields["type"] = common_type(fields.get("type"), "VARCHAR")
            return _struct(fields, "")
        return _struct(fields, next(iter(kinds), None))

    if isinstance(first, ListType) and isinstance(second, ListType):
        return ListType(common_type(first.item, second.item))
    if first in _INTEGERS and second in _INTEGERS:
        return max(str(first), str(second), key=_INTEGERS.index)
    return "DOUBLE" if first in _FIT_DOUBLE and second in _FIT_DOUBLE else JSON


def extended_type(own: ColumnType, other: ColumnType) -> ColumnType:
    """Returns *own* with the fields that only *other* has. The types in *own* stay."""
    if isinstance(own, ListType) and isinstance(other, ListType):
        return ListType(extended_type(own.item, other.item))
    if isinstance(own, StructType) and isinstance(other, StructType):
        fields = dict(own.fields)
        for name, field_type in other.fields.items():
            fields[name] = extended_type(fields.get(name), field_type)
        extended = _struct(fields, own.kind)
        return own if extended == JSON else extended
    return other if own is None else own


def sql_type(column: ColumnType, wide: str = WIDE_INTEGER) -> str:
    """Returns the name of the type in DuckDB, with *wide* for large integers."""
    if isinstance(column, ListType):
        return f"{sql_type(column.item, wide)}[]"
    if isinstance(column, StructType):
        fields = (
            f"{sql_name(name)} {sql_type(field_type, wide)}"
            for name, field_type in column.fields.items()
        )
        return f"STRUCT({', '.join(fields)})" if column.fields else JSON
    return wide if column == WIDE_INTEGER else column or NO_VALUE


def converted(value: str, source: ColumnType, target: ColumnType, depth: int = 0) -> str:
    """Returns SQL that converts the expression *value* to a *target* type that holds it."""
    if source is None:
        return f"NULL::{sql_type(target)}"
    if sql_type(source) == sql_type(target):
        return value

    if isinstance(source, ListType) and isinstance(target, ListType):
        item = f"item{depth}"
        return f"[{converted(item, source.item, target.item, depth + 1)} FOR {item} IN {value}]"

    if isinstance(source, StructType) and isinstance(target, StructType):
        fields = {}
        for name, field_type in target.fields.items():
            if name == "type" and source.kind:
                fields[name] = converted(sql_text(source.kind), "VARCHAR", field_type)
            else:
                field = f"struct_extract({value}, {sql_text(name)})"
                fields[name] = converted(field, source.fields.get(name), field_type, depth)
        return _struct_literal(value, fields)

    if target == JSON and isinstance(source, StructType) and source.kind:
        value = converted(value, source, StructType({"type": "VARCHAR", **source.fields}), depth)
    return f"to_json({value})" if target == JSON else f"CAST({value} AS {sql_type(target)})"


def with_untyped_nulls(value: str, column: ColumnType) -> str:
    """Returns *value* with a plain NULL for what has only been null, so that a query may compare it
    with text as well as with a number."""
    if isinstance(column, StructType) and None in column.fields.values():
        fields = {
            name: with_untyped_nulls(f"struct_extract({value}, {sql_text(name)})", field_type)
            for name, field_type in column.fields.items()
        }
        return _struct_literal(value, fields)
    return "NULL" if column is None else value


def _struct_literal(unless_null: str, fields: dict[str, str]) -> str:
    field_list = ", ".join(f"{sql_name(name)} := {value}" for name, value in fields.items())
    return f"CASE WHEN {unless_null} IS NOT NULL THEN struct_pack({field_list}) END"


def distinct_names(names: Iterable[str], reserved: Collection[str]) -> dict[str, str]:
    """Returns an SQL name for each of *names*: itself, with ``_`` added while that is taken. SQL
    ignores letter case, so a name in lower case has priority."""
    used_names = set(reserved)
    sql_names = dict.fromkeys(names, "")
    for name in sorted(sql_names, key=lambda name: (name != name.lower(), name)):
        candidate = "".join(letter if letter.isprintable() else "_" for letter in name) or "_"
        while candidate.lower() in used_names:
            candidate += "_"
        used_names.add(candidate.lower())
        sql_names[name] = candidate
    return sql_names


def sql_name(text: str) -> str:
    """Returns *text* as a quoted identifier."""
    return '"' + text.replace('"', '""') + '"'


def sql_text(text: str) -> str:
    """Returns *text* as a string expression."""
    if "\0" in text:
        return f"decode(from_hex('{text.encode().hex()}'))"
    return "'" + text.replace("'", "''") + "'"
