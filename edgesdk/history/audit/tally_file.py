"""Reads and writes a tally as a table, with a row for each crossing.

A row whose direction is ``start`` or ``end`` bounds a period in which its line was watched.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from datetime import date, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Literal

from edgesdk.errors import UsageError
from edgesdk.history.audit.tally import (
    MAX_CROSSINGS,
    MAX_NAME,
    CrossingTally,
    TrueCrossing,
    with_periods,
)
from edgesdk.history.audit.tally_rows import COLUMNS, TallyRow, tally_rows
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.support.durations import is_time_of_day, parse_time
from edgesdk.support.spans import united_spans
from edgesdk.support.time_units import HOUR, MILLISECOND
from edgesdk.support.web.spreadsheet import csv_chunks

_DIRECTIONS: dict[str, Literal["in", "out"]] = {"in": "in", "out": "out"}
_BOUNDS = ("start", "end")
_SECONDS = re.compile(r"\d[:.]\d\d[:.]\d\d(?!\d)")
_HOUR_MS = HOUR // MILLISECOND
_MIN_DAYTIME_MS = 6 * _HOUR_MS  # between the end of a night's tally and the time of its beginning
_MAX_MIDNIGHT_GAP_MS = 4 * _HOUR_MS  # rows that are further apart may be of one morning and evening
_MIN_SORTED_NIGHT_GAP_MS = 12 * _HOUR_MS  # between its last row after midnight and its first before
_MIN_STEP_BACK_MS = 21 * _HOUR_MS  # from a row before midnight to the next one after it


def tally_csv(tally: CrossingTally) -> Iterator[bytes]:
    """Yields *tally* as CSV for spreadsheets, in this machine's time zone."""
    # The last number keeps a crossing between the start and the end of its own time.
    rows: list[tuple[int, str, str, str, int]] = [(*crossing, 1) for crossing in tally.crossings]
    for line in tally.lines:
        for start_ms, end_ms in tally.watched_on(line):
            rows += [(start_ms, line, "start", "", 0), (end_ms, line, "end", "", 2)]

    def cells(at_ms: int, *others: object) -> list[object]:
        moment = datetime.fromtimestamp(at_ms / 1000).astimezone()
        return [moment.isoformat(" ", "milliseconds"), *others[:3], tally.camera]

    rows.sort(key=lambda row: (row[0], row[-1]))
    return csv_chunks(COLUMNS, (cells(*row) for row in rows))


def read_tally(file: Path, day: str = "") -> CrossingTally:
    """Reads a CSV or xlsx *file*. Times without a date begin on *day*. The tally's camera is empty
    unless the file names it, and so are its watched periods. Raises UsageError."""
    rows = []
    crossing_count = 0
    for row in tally_rows(file):
        rows.append(row)
        crossing_count += row.cells["direction"].casefold() not in _BOUNDS
        if max(crossing_count, len(rows) - crossing_count) > MAX_CROSSINGS:
            raise UsageError(f"{file} has over {MAX_CROSSINGS} crossings; compare it in parts")
    if not rows:
        raise UsageError(f"{file} has no crossings below its header")

    try:
        return _tally_of(rows, _times_ms(rows, day))
    except ValueError as error:
        raise UsageError(f"{file}, {error}") from None


def _tally_of(rows: Sequence[TallyRow], times_ms: Sequence[int]) -> CrossingTally:
    crossings = []
    bounds: dict[str, list[tuple[str, int]]] = {}  # by line
    lines: dict[str, None] = {}
    camera = ""
    for (place, cells), at_ms in zip(rows, times_ms, strict=True):
        line, direction = cells["line"], cells["direction"].casefold()
        if not line:
            raise ValueError(f"{place}: the line is missing")
        for name in ("line", "class", "camera"):
            if len(cells[name]) > MAX_NAME:
                raise ValueError(
                    f"{place}: the {name} {cells[name][:40]!r}… has over {MAX_NAME} "
                    "characters; shorten it"
                )
        camera = camera or cells["camera"]
        if cells["camera"] not in ("", camera):
            raise ValueError(
                f"{place} names the cameras {[camera, cells['camera']]}; use one file for each"
            )

        if direction in _BOUNDS:
            bounds.setdefault(line.casefold(), []).append((direction, at_ms))
        elif direction in _DIRECTIONS:
            crossings.append(TrueCrossing(at_ms, line, _DIRECTIONS[direction], cells["class"]))
        else:
            raise ValueError(
                f"{place}: the direction is {cells['direction'][:40]!r}; expected in or out"
            )
        lines[line] = None

    tally = CrossingTally(camera=camera, lines=list(lines), crossings=crossings)
    periods = {line: _periods(own) for line, own in bounds.items()}
    # One period of all lines may have its start under one name and its end under another.
    unpaired = [bound for line, own in bounds.items() if not periods[line] for bound in own]
    shared = _periods(unpaired)
    if unpaired and not shared:
        shared = _periods([bound for own in bounds.values() for bound in own])
        periods = {}
    if unpaired and not shared:
        raise ValueError(
            "each row with the direction start needs a later one with end, and a date if that is "
            "on another day"
        )
    return with_periods(
        tally,
        {
            line: periods.get(line.casefold()) or shared
            for line in lines
            if line.casefold() in bounds
        },
    )


def _periods(bounds: Sequence[tuple[str, int]]) -> list[TimeSpan]:
    """Pairs each start with an end. Returns nothing if that is impossible."""
    starts, ends = (sorted(at_ms for word, at_ms in bounds if word == kind) for kind in _BOUNDS)
    if len(starts) != len(ends) or any(map(int.__gt__, starts, ends)):
        return []
    return united_spans(zip(starts, ends, strict=True))


def _times_ms(rows: Sequence[TallyRow], day: str) -> list[int]:
    """Returns the time of each row. Those without a date are of *day*, or of the next morning."""
    times_ms = [_time_ms(row, day) for row in rows]
    undated = [
        index for index, row in enumerate(rows) if _lacks_date(row) and not row.cells["date"]
    ]
    if not undated:
        return times_ms

    evening_ms = _evening_start_ms([rows[i] for i in undated], [times_ms[i] for i in undated])
    for index in undated:
        if times_ms[index] < evening_ms:
            next_day = date.fromtimestamp(times_ms[index] / 1000) + timedelta(days=1)
            times_ms[index] = _time_ms(rows[index], next_day.isoformat())
    return times_ms


def _evening_start_ms(rows: Sequence[TallyRow], times_ms: Sequence[int]) -> int:
    """Returns where a tally begins that passes midnight, given its times as if they were of one
    day; 0 if they are. Raises ValueError if that is uncertain."""
    ordered = sorted(times_ms)
    midnight_gap_ms = 24 * _HOUR_MS - (ordered[-1] - ordered[0])
    gap_ms, gap_end_ms = max(((b - a, b) for a, b in pairwise(ordered)), default=(0, 0))
    fits_night = gap_ms >= max(_MIN_DAYTIME_MS, 2 * midnight_gap_ms) and times_ms[0] >= gap_end_ms
    directions = [row.cells["direction"].casefold() for row in rows]
    lines = {row.cells["line"] for row in rows}
    has_start = directions[0] == "start"
    is_one_period = has_start and directions.count("end") <= len(lines)
    if fits_night and (is_one_period or midnight_gap_ms <= _MAX_MIDNIGHT_GAP_MS):
        return gap_end_ms

    # A spreadsheet sorts the rows after midnight to the top.
    may_be_sorted_night = gap_ms > _MIN_SORTED_NIGHT_GAP_MS and midnight_gap_ms < _HOUR_MS
    if fits_night or (may_be_sorted_night and not has_start) or _steps_back_a_day(rows, times_ms):
        raise ValueError(
            "the times seem to pass midnight, but their days are uncertain; add a column date"
        )
    return 0


def _steps_back_a_day(rows: Sequence[TallyRow], times_ms: Sequence[int]) -> bool:
    """Returns whether a row just before midnight is followed by one that seems to be after it."""
    for (earlier, earlier_ms), (later, later_ms) in pairwise(zip(rows, times_ms, strict=True)):
        # A tally of one whole day may go back to the morning for its next line or direction.
        is_one_series = all(earlier.cells[name] == later.cells[name] for name in COLUMNS[1:])
        begins_late = times_ms[0] - later_ms > _MIN_DAYTIME_MS
        if earlier_ms - later_ms > _MIN_STEP_BACK_MS and (is_one_series or begins_late):
            return True
    return False


def _lacks_date(row: TallyRow) -> bool:
    text = row.cells["time"]
    return is_time_of_day(text) and not re.match(r"\d+\.\d+\.\d{4}", text)


def _time_ms(row: TallyRow, day: str) -> int:
    text = row.cells["time"]
    if not _SECONDS.search(text):
        raise ValueError(
            f"{row.place}: the time {text[:40]!r} has no seconds; expected one such as "
            "2026-12-17 15:26:05. In a spreadsheet, give the column a format that shows them"
        )
    if _lacks_date(row):
        if not (day := row.cells["date"] or day):
            raise ValueError(
                f"{row.place}: the time {text[:40]!r} has no date; add --from DAY, or a column date"
            )
        text = f"{day.removesuffix(' 00:00:00')} {text}"
    try:
        return parse_time(text, time.time_ns()) // MILLISECOND
    except ValueError as error:
        advice = ", or save the spreadsheet as xlsx" if re.match(r"\d\d?[-/]", text) else ""
        raise ValueError(f"{row.place}: the time {text[:40]!r}: {error}{advice}") from None
