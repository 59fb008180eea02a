"""Reads and writes a tally as a table, with a row for each crossing.

A row whose direction is ``start`` or ``end`` bounds a period in which its line was watched.
"""

from __future__ import annotations

import csv
import io
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Literal

from edgesdk.errors import UsageError
from edgesdk.history.audit.tally import MAX_CROSSINGS, CrossingTally, TrueCrossing
from edgesdk.history.counts.logs import united_spans
from edgesdk.support.durations import is_time_of_day, parse_time
from edgesdk.support.time_units import MILLISECOND
from edgesdk.support.web.spreadsheet import csv_chunks

_COLUMNS = ("time", "line", "direction", "class", "camera")
_REQUIRED = _COLUMNS[:3]
_SYNONYMS = {"timestamp": "time", "label": "class", "day": "date"}
_DIRECTIONS: dict[str, Literal["in", "out"]] = {"in": "in", "out": "out"}
_MAX_BYTES = 8 << 20
_SECONDS = re.compile(r"\d[:.]\d\d[:.]\d\d(?!\d)")
_Row = tuple[int, dict[str, str]]  # its number, and its cells by column


def tally_csv(tally: CrossingTally) -> Iterator[bytes]:
    """Yields *tally* as CSV for spreadsheets, in this machine's time zone."""
    # The last number keeps a crossing between the start and the end of its own time.
    rows: list[tuple[int, str, str, str, int]] = [(*crossing, 1) for crossing in tally.crossings]
    for start_ms, end_ms in tally.watched:
        for line in tally.lines:
            rows += [(start_ms, line, "start", "", 0), (end_ms, line, "end", "", 2)]

    def cells(at_ms: int, *others: object) -> list[object]:
        moment = datetime.fromtimestamp(at_ms / 1000).astimezone()
        return [moment.isoformat(" ", "milliseconds"), *others[:3], tally.camera]

    rows.sort(key=lambda row: (row[0], row[-1]))
    return csv_chunks(_COLUMNS, (cells(*row) for row in rows))


def read_tally(file: Path, day: str = "") -> CrossingTally:
    """Reads a CSV or xlsx *file*. Times without a date are of *day*. The tally's camera is empty
    unless the file names it, and so are its watched periods. Raises UsageError."""
    crossings = []
    bounds: dict[str, list[int]] = {"start": [], "end": []}
    lines: dict[str, None] = {}
    cameras = set()
    for number, cells in _rows(file):
        try:
            at_ms = _time_ms(cells["time"], cells.get("date") or day)
            direction = cells["direction"].casefold()
            if not cells["line"]:
                raise ValueError("the line is missing")
            if direction in bounds:
                bounds[direction].append(at_ms)
            elif direction in _DIRECTIONS:
                crossings.append(
                    TrueCrossing(
                        at_ms, cells["line"], _DIRECTIONS[direction], cells.get("class", "")
                    )
                )
            else:
                raise ValueError(
                    f"the direction is {cells['direction'][:40]!r}; expected in or out"
                )
        except ValueError as error:
            raise UsageError(f"{file}, row {number}: {error}") from None
        lines[cells["line"]] = None
        cameras.add(cells.get("camera", ""))
        if len(crossings) > MAX_CROSSINGS:
            raise UsageError(f"{file} has over {MAX_CROSSINGS} crossings; compare it in parts")

    cameras.discard("")
    if not lines:
        raise UsageError(f"{file} has no crossings below its header")
    if len(cameras) > 1:
        raise UsageError(f"{file} names the cameras {sorted(cameras)}; use one file for each")
    starts, ends = map(sorted, bounds.values())
    if len(starts) != len(ends) or any(map(int.__gt__, starts, ends)):
        raise UsageError(f"{file}: each row with the direction start needs a later one with end")
    watched = united_spans(zip(starts, ends, strict=True))
    return CrossingTally(
        camera="".join(cameras), lines=list(lines), watched=watched, crossings=crossings
    )


def _time_ms(text: str, day: str) -> int:
    if not _SECONDS.search(text):
        raise ValueError(
            f"the time {text[:40]!r} has no seconds; expected one such as 2026-12-17 15:26:05. In "
            "a spreadsheet, give the column a format that shows them"
        )
    if is_time_of_day(text) and not re.match(r"\d+\.\d+\.\d{4}", text):
        if not day:
            raise ValueError(
                f"the time {text[:40]!r} has no date; add --from DAY, or a column date"
            )
        text = f"{day.removesuffix(' 00:00:00')} {text}"
    try:
        return parse_time(text, time.time_ns()) // MILLISECOND
    except ValueError as error:
        raise ValueError(f"the time {text[:40]!r}: {error}") from None


def _rows(file: Path) -> Iterator[_Row]:
    """Yields the filled rows below the header, which may follow a title."""
    try:
        with file.open("rb") as stream:
            data = stream.read(_MAX_BYTES + 1)
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}") from None
    if len(data) > _MAX_BYTES:
        raise UsageError(f"{file} is larger than {_MAX_BYTES >> 20} MB; compare it in parts")

    try:
        for table in _sheets(data) if data.startswith(b"PK") else _separated(data):
            numbered = enumerate(table, 1)
            if header := next(filter(None, (_header(row) for _, row in numbered)), None):
                return iter(list(_below(header, numbered)))
    except UnicodeError:
        raise UsageError(f'{file} is not in UTF-8; save it as "CSV UTF-8" or as xlsx') from None
    except (csv.Error, ValueError) as error:
        raise UsageError(f"{file} cannot be read: {error}") from None
    raise UsageError(f"{file} has no header with the columns {', '.join(_REQUIRED)}")


def _header(row: Sequence[str]) -> list[str]:
    names = [_SYNONYMS.get(name, name) for name in (cell.strip().casefold() for cell in row)]
    return names if set(_REQUIRED) <= set(names) else []


def _below(header: list[str], rows: Iterable[tuple[int, Sequence[str]]]) -> Iterator[_Row]:
    for name in {*_COLUMNS, "date"}:
        if header.count(name) > 1:
            raise ValueError(f"it has two columns {name}")
    for number, row in rows:
        # A downloaded tally guards names against formulas with an apostrophe.
        texts = [re.sub(r"^'(?=[=+\-@])", "", cell.strip()) for cell in row]
        cells = dict.fromkeys(header, "") | dict(zip(header, texts, strict=False))
        if any(cells[name] for name in _REQUIRED) and not _header(row):
            yield number, cells


def _separated(data: bytes) -> Iterator[Iterable[Sequence[str]]]:
    """Yields the text as a table for each separator that spreadsheets use."""
    text = data.decode("utf-8-sig").rstrip("\x1a")
    for separator in ",;\t|":
        yield csv.reader(io.StringIO(text, newline=""), delimiter=separator, skipinitialspace=True)


def _sheets(data: bytes) -> Iterator[Iterable[Sequence[str]]]:
    try:
        import openpyxl

        book = openpyxl.load_workbook(io.BytesIO(data), read_only=True, data_only=True)
        for sheet in book.worksheets:
            rows = sheet.iter_rows(max_row=2 * MAX_CROSSINGS, max_col=100, values_only=True)
            yield [["" if value is None else str(value) for value in row] for row in rows]
    except Exception as error:  # openpyxl raises many types for a damaged file
        raise ValueError(f"{error}; save the spreadsheet as CSV") from None
