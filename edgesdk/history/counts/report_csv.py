"""Writes the report of counts as CSV for spreadsheets. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from edgesdk.history.counts.distributions import SPEED_STEP, Distribution
from edgesdk.history.counts.logs import DIRECTIONS
from edgesdk.history.places.report import places_csv
from edgesdk.support.web.spreadsheet import csv_chunks

if TYPE_CHECKING:
    from edgesdk.history.counts.report import CounterReport, CountFigures, CountReport

_APP_COLUMN = "application"
_COUNT_COLUMNS = ("start", "end", "camera", "name", "class", "in", "out", "status")

_Cells = dict[str, object]  # by column


def report_csv(report: CountReport, *, of_places: bool = False) -> Iterator[bytes]:
    """Yields the file in chunks. It has a row for every period, counter and class. Columns for
    origins, speeds, stays and attributes follow the counts if the report has any. The last one
    names the application if a camera has several."""
    if of_places:
        return places_csv(report.places, report.periods)

    columns = _value_columns(report)
    if any(counter.is_among_apps for counter in report.counters):
        columns.append(_APP_COLUMN)
    return csv_chunks((*_COUNT_COLUMNS, *columns), _rows(report, columns))


def _rows(report: CountReport, value_columns: Sequence[str]) -> Iterator[tuple[object, ...]]:
    for index, (start, end) in enumerate(report.periods):
        for counter in report.counters:
            figures = counter.periods[index]
            labels = dict.fromkeys([*counter.total.classes, *(counter.total.stays or ())])
            for label in labels or _other_classes(counter):
                inward, outward = figures.classes.get(label, (0, 0))
                values = _value_cells(figures, label, report.speed_unit)
                values[_APP_COLUMN] = counter.app
                yield (
                    *(start, end, counter.title, counter.name, label),
                    None if figures.came_in is None else inward,
                    None if figures.went_out is None else outward,
                    "; ".join(figures.status),
                    *(_cell(values, column) for column in value_columns),
                )
    for node, reason in report.absent.items():
        yield (f"Incomplete: node {node} is missing: {reason}",)


def _cell(values: _Cells, column: str) -> object:
    """A range above a counter's own histogram has no objects, which is not the same as no value."""
    name, _, _ = column.partition(" from ")
    return values.get(column, 0 if f"{name} measured" in values else None)


def _other_classes(counter: CounterReport) -> list[str]:
    """Returns the classes for the rows of a counter whose total is 0 or unknown."""
    all_figures = (counter.today, counter.previous_total, *counter.periods)
    return sorted({label for figures in all_figures for label in figures.classes}) or [""]


def _value_columns(report: CountReport) -> list[str]:
    totals = [counter.total for counter in report.counters]
    lines = {
        line for total in totals for origins in (total.origins or {}).values() for line in origins
    }
    columns = [_origin_column(line, way) for line in sorted(lines) for way in DIRECTIONS]

    speeds = [values for total in totals for values in (total.speeds or {}).values()]
    stays = [values for total in totals for values in (total.stays or {}).values()]
    for name, unit, distributions in (("speed", report.speed_unit, speeds), ("stay", "s", stays)):
        if distributions:
            widest = max(
                distributions, key=lambda values: [start for start, _ in values.histogram[-1:]]
            )
            columns += _distribution_cells(name, unit, widest)

    attributes = {
        (name, value)
        for total in totals
        for by_name in (total.attributes or {}).values()
        for name, values in by_name.items()
        for value in values
    }
    for name, value in sorted(attributes):
        columns += [_attribute_column(name, value, way) for way in DIRECTIONS]
    return columns


def _attribute_column(name: str, value: str, direction: str) -> str:
    return f"{direction} with {name}={value}" if value else f"{direction} without {name}"


def _origin_column(line: str, direction: str) -> str:
    return f"{direction} from {line}" if line else f"{direction} without origin"


def _value_cells(figures: CountFigures, label: str, speed_unit: str) -> _Cells:
    cells: _Cells = {}
    for line, counts in (figures.origins or {}).get(label, {}).items():
        for direction, count in zip(DIRECTIONS, counts, strict=True):
            cells[_origin_column(line, direction)] = count
    for name, values in (figures.attributes or {}).get(label, {}).items():
        for value, counts in values.items():
            for direction, count in zip(DIRECTIONS, counts, strict=True):
                if direction == "in" or figures.went_out is not None:
                    cells[_attribute_column(name, value, direction)] = count
    if figures.speeds and label in figures.speeds:
        cells |= _distribution_cells("speed", speed_unit, figures.speeds[label])
    if figures.stays and label in figures.stays:
        cells |= _distribution_cells("stay", "s", figures.stays[label])
    return cells


def _distribution_cells(name: str, unit: str, distribution: Distribution) -> _Cells:
    cells: _Cells = {
        f"{name} measured": distribution.count,
        f"{name} without value": distribution.without_value,
        f"{name} median ({unit})": distribution.median,
        f"{name} 85th percentile ({unit})": distribution.p85,
    }
    step = SPEED_STEP if name == "speed" else 1  # slow and fast classes share these columns
    ranges: Counter[str] = Counter()
    for start, count in distribution.histogram:
        ranges[f"{name} from {start - start % step} {unit}"] += count
    return {**cells, **ranges}
