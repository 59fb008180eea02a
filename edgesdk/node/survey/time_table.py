"""Reads the table in which a user states when each file of a survey began."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from edgesdk.errors import UsageError
from edgesdk.support.durations import is_time_of_day, is_whole_day
from edgesdk.support.tables.encoding import decode
from edgesdk.support.tables.limits import MAX_SHEET_ROWS, check_count, is_archive, open_archive
from edgesdk.support.tables.text import SEPARATORS, Line, csv_lines, stated_separator

COLUMNS = ("file", "start")
_SUFFIXES = (".csv", ".tsv", ".txt", ".xlsx")
_MAX_BYTES = 8 << 20


def is_time_table(start: str) -> bool:
    """Returns whether the value of ``--start`` names a table."""
    return start.lower().endswith(_SUFFIXES)


def read_time_table(table: Path, paths: Sequence[str]) -> dict[str, str]:
    """Returns the time that a CSV or xlsx *table* has for each of the absolute *paths*, as text.

    A row names its file by any end of its path that no other file has. Raises UsageError.
    """
    try:
        with table.open("rb") as stream:
            data = stream.read(_MAX_BYTES + 1)
        check_count(len(data), "bytes", _MAX_BYTES)
        return _times_by_path(_rows(data), paths)
    except OSError as error:
        raise UsageError(f"{table} cannot be read: {error.strerror}") from None
    except ImportError:
        raise UsageError(f'{table}: save it as "CSV UTF-8", or install edgesdk[web]') from None
    except UsageError as error:
        raise UsageError(f"{table}: {error}") from None


def _sheets(data: bytes) -> Iterator[Iterator[Line]]:
    """Yields the rows of each way to read *data*."""
    if is_archive(data):
        from edgesdk.support.tables.workbook import sheet_lines, worksheets

        with open_archive(data) as archive:
            for sheet in worksheets(data, archive, MAX_SHEET_ROWS):
                yield sheet_lines(archive, sheet)
    else:
        text, *_ = decode(data)
        stated, start = stated_separator(text)
        for separator in stated + SEPARATORS:
            yield csv_lines(text, separator, start)


def _rows(data: bytes) -> Iterator[tuple[int, str, str]]:
    """Yields the number, the file and the time of each filled row below the header."""
    for lines in _sheets(data):
        for _, cells in lines:
            header = [cell.strip().casefold() for cell in cells]
            if not set(COLUMNS) <= set(header):
                continue
            for number, row in lines:
                named = dict(zip(header, map(str.strip, row), strict=False))
                if any(named.values()):
                    yield number, named.get("file", ""), named.get("start", "")
            return
    raise UsageError(f"it has no header with the columns {' and '.join(COLUMNS)}")


def _times_by_path(rows: Iterable[tuple[int, str, str]], paths: Sequence[str]) -> dict[str, str]:
    by_name: dict[str, list[str]] = {}
    for path in paths:
        by_name.setdefault(os.path.basename(path).casefold(), []).append(path)

    times: dict[str, str] = {}
    for number, name, start in rows:
        # A spreadsheet's apostrophe guards a name that begins like a formula.
        end = os.path.normpath(name.removeprefix("'").replace("\\", "/")).casefold().lstrip("./")
        candidates = by_name.get(os.path.basename(end), [])
        matches = [path for path in candidates if path.casefold().endswith(f"/{end}")]
        if len(matches) > 1:
            raise UsageError(f"row {number}: several files are named {name}; add their folders")
        if matches and (not start or is_time_of_day(start) or is_whole_day(start)):
            raise UsageError(
                f"row {number}: {name} has the start {start[:40]!r}; expected a date and a time, "
                "such as 2027-01-03 07:00:00"
            )
        if matches and times.setdefault(matches[0], start) != start:
            raise UsageError(f"row {number}: {name} has another start in an earlier row")

    for path in paths:
        if path not in times:
            raise UsageError(f"it has no row for {path}; add one, or leave that file out")
    return times
