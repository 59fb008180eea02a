"""Prints the places of ``edgesdk counts``, and sets an occupancy by hand."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from edgesdk.cli.display import print_table
from edgesdk.errors import UsageError
from edgesdk.history.operation_body import converted
from edgesdk.history.places.report import OccupancyCorrection, PlaceFigures, PlaceReport, gap_text
from edgesdk.site.places.offline import store_correction

if TYPE_CHECKING:
    from edgesdk.config import Config


def set_occupancy(settings: Config, place: str, occupancy: int) -> None:
    if not place:
        raise UsageError("--set needs the place's name: --place shop --set 12")
    correction = converted({"place": place, "occupancy": occupancy}, OccupancyCorrection)
    store_correction(settings, correction)


def print_place(place: PlaceReport, labels: Sequence[str], time_zone: str) -> None:
    """Prints the occupancy now, and a row for each period, which has one of the *labels*."""
    figure = "unknown" if place.occupancy is None else f"{place.occupancy} (an estimate)"
    print(f"Place {place.name}: occupancy now {figure}")
    for problem in place.problems:
        print(f"Incomplete: {problem}")
    if place.since and place.is_corrected:
        print(f"It was set by hand at {_to_the_minute(place.since)}.")
    if place.last_reset:
        print(f"The last reset, at {_to_the_minute(place.last_reset)}, removed {place.removed}.")

    rows = []
    for label, figures in zip([*labels, "total"], [*place.periods, place.total], strict=True):
        if label != "total" and figures.marks == ["not analysed"] and not figures.missing_seconds:
            continue  # it is before the first result
        numbers = figures.came_in, figures.went_out, figures.peak, figures.occupancy
        cells = ["-" if number is None else number for number in numbers]
        rows.append([label, *cells, _status_text(figures)])
    print_table([time_zone, "in", "out", "peak", "at its end", "status"], rows)
    print()


def _status_text(figures: PlaceFigures) -> str:
    gap = f"{gap_text(figures.missing_seconds)} missing"
    if figures.missing_since_reset_seconds > figures.missing_seconds:
        gap = f"{gap_text(figures.missing_since_reset_seconds)} missing since the reset"
    texts = [f"{mark} ({gap})" if mark == "partly analysed" else mark for mark in figures.marks]
    return ", ".join(texts)


def _to_the_minute(time: str) -> str:
    return time[: len("2000-01-01 00:00")].replace("T", " ")
