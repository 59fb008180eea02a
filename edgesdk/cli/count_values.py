"""Prints the origins, events, attributes, speeds and stays of ``edgesdk counts``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from edgesdk.cli.display import print_table

if TYPE_CHECKING:
    from edgesdk.history.counts.distributions import Distribution
    from edgesdk.history.counts.report import CounterReport, CountFigures, CountReport

_BAR_LENGTH = 30


def print_values(report: CountReport, *, with_histograms: bool) -> None:
    """Prints the tables of the report's whole time, as far as it has such values."""
    movements = []
    for counter in report.counters:
        for label, origins in (counter.total.origins or {}).items():
            for line, counts in origins.items():
                if any(counts):
                    route = counter.title, line or "(no origin)", counter.name
                    movements.append([*route, label, *counts])
    if movements:
        print("Movements")
        print_table(["camera", "from", "to", "class", "in", "out"], movements)
        print()

    _print_events(report)
    _print_attributes(report)
    for kind, title in (("line", f"Speeds in {report.speed_unit}"), ("zone", "Stays in seconds")):
        rows = []
        for counter in report.counters:
            for label, values in (
                _distributions(counter.total).items() if counter.kind == kind else ()
            ):
                numbers = values.count, values.without_value, *_percentiles(values)
                rows.append([counter.heading, label, *numbers])
        if rows:
            print(title)
            columns = [kind, "class", "measured", "without value", "median", "85th percentile"]
            print_table(columns, rows)
            print()

    for counter in report.counters if with_histograms else ():
        _print_histograms(counter, report.speed_unit)


def _print_events(report: CountReport) -> None:
    rows = []
    for counter in report.counters:
        for label, (count, _) in counter.total.classes.items() if counter.kind == "events" else ():
            rows.append([counter.heading, label, count])
    if rows:
        print("Events")
        print_table(["output", "label", "events"], rows)
        print()


def _print_attributes(report: CountReport) -> None:
    rows = []
    for counter in report.counters:
        for label, by_name in (counter.total.attributes or {}).items():
            for name, values in by_name.items():
                for value, (inward, outward) in values.items():
                    subject = counter.heading, label, name, value or "(unsure)"
                    if inward or outward:
                        rows.append([*subject, inward, outward if counter.kind == "line" else "-"])
    if rows:
        print("Attributes")
        print_table(["output", "class", "attribute", "value", "in", "out"], rows)
        print()


def period_columns(counter: CounterReport, speed_unit: str) -> list[str]:
    """Returns the headings of :func:`period_cells`."""
    unit = speed_unit if counter.kind == "line" else "s"
    return [f"{label}: median, 85 % ({unit})" for label in _distributions(counter.total)]


def period_cells(counter: CounterReport, figures: CountFigures) -> list[str]:
    """Returns the two percentiles of each class in one period."""
    by_class = _distributions(figures)
    cells = []
    for label in _distributions(counter.total):
        has_values = label in by_class and by_class[label].count
        cells.append(", ".join(_percentiles(by_class[label])) if has_values else "-")
    return cells


def _distributions(figures: CountFigures) -> Mapping[str, Distribution]:
    return dict(sorted((figures.speeds or figures.stays or {}).items()))


def _percentiles(distribution: Distribution) -> Sequence[str]:
    return [
        "-" if value is None else str(value) for value in (distribution.median, distribution.p85)
    ]


def _print_histograms(counter: CounterReport, speed_unit: str) -> None:
    noun, unit = ("speeds", speed_unit) if counter.kind == "line" else ("stays", "s")
    for label, distribution in _distributions(counter.total).items():
        highest = max((count for _, count in distribution.histogram), default=0)
        rows: list[list[object]] = []
        for start, count in distribution.histogram:
            if count or rows:
                rows.append([start, count, "#" * round(_BAR_LENGTH * count / highest)])
        if rows:
            print(f"{counter.title}: {counter.name}, {noun} of {label}")
            print_table([f"from ({unit})", noun, ""], rows)
            print()
