"""Finds the tables that a SELECT names, and the hours of them that can affect its result.

It reads DuckDB's syntax tree, and errs towards more: what it does not understand reads all hours.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator
from functools import reduce
from typing import TYPE_CHECKING, Any

from edgesdk.history.store.column_types import sql_text
from edgesdk.support.time_units import HOUR

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

Hours = frozenset[int] | None
"""The starts of hours, in nanoseconds since 1970. None stands for all."""

_Node = dict[str, Any]
_IsTime = Callable[[_Node], bool]

_GREATER_OR_EQUAL = "COMPARE_GREATERTHANOREQUALTO"
_LESS_OR_EQUAL = "COMPARE_LESSTHANOREQUALTO"
_ORDERINGS = {_GREATER_OR_EQUAL, _LESS_OR_EQUAL, "COMPARE_GREATERTHAN", "COMPARE_LESSTHAN"}
_MONOTONIC = {"+", "-", "date_trunc", "datetrunc", "time_bucket", "timezone", "year"}
_MONOTONIC |= {"epoch", "epoch_ms", "epoch_us", "epoch_ns"}
# Of the time itself, these are constant within a quarter of an hour, in every time zone.
_CALENDAR_PARTS = {"hour", "day", "month", "dayofweek", "isodow"}
# Only these are evaluated ahead of the query: others may be volatile, or reach files.
_CONSTANT_FUNCTION = re.compile(
    r"[-+*/|]+|now|today|get_current_timestamp|transaction_timestamp|trunc|timezone|time_bucket"
    r"|strptime|year|current_date|(to_|make_|date|epoch)\w*"
)
_KEYWORD_FUNCTIONS = {"current_date", "current_timestamp", "localtimestamp"}
_PLAIN_TABLE_FUNCTIONS = {"unnest", "range", "generate_series", "json_each", "json_tree"}
_QUARTERS_PER_DAY = 96
_QUARTER_US = 15 * 60 * 1_000_000


def intersection(first: Hours, second: Hours) -> Hours:
    """Returns the hours that are in both."""
    if first is None:
        return second
    if second is None:
        return first
    return first & second


def either(first: Hours, second: Hours) -> Hours:
    """Returns the hours that are in at least one."""
    return None if first is None or second is None else first | second


def query_scope(
    database: DuckDBPyConnection, sql: str, days: Collection[int]
) -> dict[str, Hours] | None:
    """Returns the hours that *sql* needs of each table, by its name as written; None if it may read
    any table. *days* are the starts of the days that have data, in nanoseconds since 1970.

    Its comparisons of times are evaluated in *database*.
    """
    try:
        tree = _parse(database, sql)
        if tree.get("error"):
            return None
        finder = _TableFinder(tree, _Conditions(database, days))
        finder.visit(tree, None, ())
    except RecursionError:
        return None
    return None if finder.reads_catalog else finder.tables


def _parse(database: DuckDBPyConnection, sql: str) -> _Node:
    ((text,),) = database.execute(f"SELECT json_serialize_sql({sql_text(sql)})").fetchall()
    tree: _Node = json.loads(text)
    return tree


def _descendants(value: Any) -> Iterator[_Node]:
    """Yields every node in *value*, a part of the tree."""
    if isinstance(value, dict):
        yield value
        for child in value.values():
            yield from _descendants(child)
    elif isinstance(value, list):
        for child in value:
            yield from _descendants(child)


class _TableFinder:
    """Walks a statement, and passes conditions on ``time`` down to the tables that they filter."""

    def __init__(self, tree: _Node, conditions: _Conditions) -> None:
        self.tables: dict[str, Hours] = {}
        self.reads_catalog = False
        self._conditions = conditions
        self._source_hours: dict[int, Hours] = {}  # by the id() of an item of a FROM clause

        self._ctes: dict[str, list[_Node]] = {}
        for node in _descendants(tree):
            for entry in (node.get("cte_map") or {}).get("map", ()):
                self._ctes.setdefault(entry["key"].lower(), []).append(entry["value"])

    def visit(self, value: Any, hours: Hours, open_ctes: tuple[str, ...]) -> None:
        """Visits a part of the tree, of whose rows only those with a ``time`` in *hours* matter."""
        if isinstance(value, list):
            for child in value:
                self.visit(child, None, open_ctes)
        if not isinstance(value, dict):
            return

        kind = value.get("type")
        if kind == "SELECT_NODE":
            self._filter_sources(value, hours)
        elif kind == "BASE_TABLE":
            self._visit_table(value, open_ctes)
        elif kind == "SHOW_REF":
            self.reads_catalog |= not value.get("query")
        elif kind == "TABLE_FUNCTION":
            self.reads_catalog |= _function(value["function"]) not in _PLAIN_TABLE_FUNCTIONS
        elif kind == "SUBQUERY" and id(value) in self._source_hours:
            self.visit(value["subquery"]["node"], self._source_hours[id(value)], open_ctes)
            return

        self.visit([child for key, child in value.items() if key != "cte_map"], None, open_ctes)

    def _visit_table(self, table: _Node, open_ctes: tuple[str, ...]) -> None:
        """Takes the name for a table and for every CTE of that name, whichever is in scope."""
        name = table["table_name"]
        hours = self._source_hours.get(id(table))
        self.reads_catalog |= bool(table.get("schema_name")) or name.startswith("duckdb_")

        if name.lower() in open_ctes:  # it may be recursive
            self.tables[name] = None
            return

        self.tables[name] = either(self.tables.get(name, hours), hours)
        for cte in self._ctes.get(name.lower(), ()):
            body = cte.get("query_node") or cte["query"]["node"]
            self.visit(body, None if cte.get("aliases") else hours, (*open_ctes, name.lower()))

    def _filter_sources(self, select: _Node, hours: Hours) -> None:
        sources = [] if select.get("sample") else _joined_sources(select["from_table"])
        tables = [source for source in sources if source["type"] in ("BASE_TABLE", "SUBQUERY")]
        for source in tables:
            if source.get("sample") or source.get("column_name_alias"):
                continue
            alias = (source.get("alias") or source.get("table_name", "")).lower()

            def is_time(node: _Node, alias: str = alias) -> bool:
                names = [name.lower() for name in node.get("column_names", ())]
                return names in (["time"], [alias, "time"])

            own_hours = self._conditions.hours(select.get("where_clause"), is_time)
            is_alone = len(tables) == 1 and source is sources[0]
            if _passes_time(select, is_time, star_has_time=is_alone):
                own_hours = intersection(own_hours, hours)
            self._source_hours[id(source)] = own_hours


def _joined_sources(source: _Node) -> list[_Node]:
    """Returns the items of a FROM clause whose rows a WHERE clause filters one by one."""
    if source["type"] != "JOIN":
        return [source]
    is_plain = source["ref_type"] in ("REGULAR", "CROSS", "NATURAL") and not source.get("sample")
    if not is_plain or source["join_type"] not in ("INNER", "LEFT", "RIGHT", "OUTER", "FULL"):
        # Placeholders that count as sources, but to which no condition is passed.
        return [{"type": "JOIN"}, {"type": "SUBQUERY", "sample": True}]
    return [*_joined_sources(source["left"]), *_joined_sources(source["right"])]


def _passes_time(select: _Node, is_time: _IsTime, *, star_has_time: bool) -> bool:
    """Returns whether each row of *select* stems from one row of a source, and has its time."""
    if (
        any(select.get(clause) for clause in ("group_expressions", "having", "qualify"))
        or select["aggregate_handling"] != "STANDARD_HANDLING"
        or any(modifier["type"] != "ORDER_MODIFIER" for modifier in select["modifiers"])
        or any(node.get("class") == "WINDOW" for node in _descendants(select["select_list"]))
    ):
        return False

    for item in select["select_list"]:
        if item["class"] == "STAR":
            changes = (value for key, value in item.items() if key.endswith("_list"))
            return star_has_time and not any((*changes, item["columns"], item["relation_name"]))
        name = item.get("alias") or item.get("column_names", [""])[-1]
        if name.lower() == "time":
            return is_time(item)
        if not name:  # COLUMNS(...) or unnest may make a column of that name
            return False
    return False


class _Conditions:
    """Evaluates conditions on ``time`` at both ends of each quarter of an hour of the *days*. One
    that is monotonic in between and false at both ends is false throughout."""

    def __init__(self, database: DuckDBPyConnection, days: Collection[int]) -> None:
        self._database = database
        starts = ", ".join(str(day_ns // 1000) for day_ns in days)
        self._samples = (
            f"SELECT make_timestamptz(day + quarter * {_QUARTER_US} + edge) AS time FROM "
            f"unnest([{starts}]::BIGINT[]) d(day), range({_QUARTERS_PER_DAY}) q(quarter), "
            f"(VALUES (0), ({_QUARTER_US - 1})) e(edge)"
        )

    def hours(self, condition: _Node | None, is_time: _IsTime) -> Hours:
        """Returns the hours in which *condition* may be true."""
        if condition is None:
            return None
        kind = condition["type"]
        if kind in ("CONJUNCTION_AND", "CONJUNCTION_OR"):
            combine = intersection if kind == "CONJUNCTION_AND" else either
            return reduce(combine, (self.hours(child, is_time) for child in condition["children"]))

        if kind == "COMPARE_BETWEEN":
            value = condition["input"]
            lower = condition["lower"]
            upper = condition["upper"]
        elif kind == "COMPARE_EQUAL":
            value = condition["left"]
            lower = condition["right"]
            upper = condition["right"]
        elif kind in _ORDERINGS:
            return self._compare(kind, condition["left"], condition["right"], is_time)
        else:
            return None
        above_lower = self._compare(_GREATER_OR_EQUAL, value, lower, is_time)
        return intersection(above_lower, self._compare(_LESS_OR_EQUAL, value, upper, is_time))

    def _compare(self, kind: str, left: _Node, right: _Node, is_time: _IsTime) -> Hours:
        import duckdb

        if not _has_one_monotonic([left, right], is_time):
            return None

        # DuckDB turns the comparison back into SQL, as the only item of a SELECT.
        statement = _parse(self._database, "SELECT 0 < 0")
        comparison = statement["statements"][0]["node"]["select_list"][0]
        comparison.update(json.loads(json.dumps({"type": kind, "left": left, "right": right})))
        for node in _descendants(comparison):
            if is_time(node):
                node["column_names"] = ["time"]

        try:
            deserialize = f"SELECT json_deserialize_sql({sql_text(json.dumps(statement))}::JSON)"
            ((select,),) = self._database.execute(deserialize).fetchall()
            rows = self._database.execute(
                f"SELECT DISTINCT floor(epoch(time) / 3600)::BIGINT FROM ({self._samples}) "
                f"WHERE {select.removeprefix('SELECT ')}"
            ).fetchall()
        except duckdb.Error:  # the query itself reports it
            return None
        return frozenset(number * HOUR for (number,) in rows)


def _has_one_monotonic(operands: list[_Node], is_time: _IsTime) -> bool:
    varying = [operand for operand in operands if not _is_constant(operand)]
    return len(varying) == 1 and _is_monotonic(varying[0], is_time)


def _is_monotonic(node: _Node, is_time: _IsTime) -> bool:
    if node["class"] == "CAST":
        target = node["cast_type"]["id"] if node.get("cast_type") else ""
        target = (node.get("type_expr") or {}).get("type_name") or target
        is_moment = target.upper().startswith(("DATE", "TIMESTAMP"))
        return is_moment and _is_monotonic(node["child"], is_time)
    if node["class"] == "FUNCTION":
        # DuckDB 2 has arguments where 1 has children.
        operands = node.get("children") or [
            argument["expression"] for argument in node.get("arguments", ())
        ]
        if _function(node) in _CALENDAR_PARTS:
            return len(operands) == 1 and is_time(operands[0])
        return _function(node) in _MONOTONIC and _has_one_monotonic(operands, is_time)
    return is_time(node)


def _is_constant(expression: _Node) -> bool:
    for node in _descendants(expression):
        if node.get("class") == "COLUMN_REF":
            if ".".join(node["column_names"]).lower() not in _KEYWORD_FUNCTIONS:
                return False
        elif node.get("class") == "FUNCTION":
            if not _CONSTANT_FUNCTION.fullmatch(_function(node)):
                return False
        elif node.get("class") not in (None, "CONSTANT", "CAST", "TYPE"):
            return False
    return True


def _function(node: _Node) -> str:
    return str(node.get("function_name", "")).lower()
