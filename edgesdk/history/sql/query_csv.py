"""Formats the result of a query as CSV for spreadsheets. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from decimal import Decimal
from typing import Any

import msgspec

from edgesdk.support.web.spreadsheet import csv_chunks

# The query process returns times as JSON text, in the node's zone.
_TIME = re.compile(r"(\d{4}-\d\d-\d\d)T(\d\d:\d\d:\d\d)(?:\.\d+)?(Z|[+-]\d\d:\d\d)?")


def table_csv(columns: Iterable[str], rows: Iterable[Iterable[Any]]) -> Iterator[bytes]:
    """Yields the file in chunks. Nested values are JSON, and times are local whole seconds, with
    their UTC offset if they have a zone."""
    return csv_chunks(columns, (map(_cell, row) for row in rows))


def _cell(value: Any) -> Any:
    # Without its offset, a time is ambiguous when daylight saving time ends.
    if isinstance(value, datetime):
        return value.isoformat(" ", "seconds")
    if isinstance(value, str) and (time := _TIME.fullmatch(value)):
        offset = (time[3] or "").replace("Z", "+00:00")
        return f"{time[1]} {time[2]}{offset}"
    if isinstance(value, list | dict):
        return msgspec.json.encode(value, enc_hook=str).decode()
    return float(value) if isinstance(value, Decimal) else value
