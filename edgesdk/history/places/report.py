"""Defines a place's figures as the page, the API, the command and the CSV file show them. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Literal

import msgspec

from edgesdk.config.schema import Occupancy, PlaceName
from edgesdk.history.counts.logs import SECOND_US, SLOT_US, TOLERATED_GAP_S, CountMark
from edgesdk.history.counts.periods import with_offset
from edgesdk.support.web.spreadsheet import csv_chunks

if TYPE_CHECKING:
    from edgesdk.config import PlaceConfig
    from edgesdk.history.places.occupancy import PlaceSlot
    from edgesdk.history.places.problems import CounterProblem

_CSV_COLUMNS = ("start", "end", "place", "in", "out", "peak", "occupancy", "status")


class OccupancyCorrection(msgspec.Struct, frozen=True):
    """Sets the *occupancy* of a *place* with doors by hand."""

    place: PlaceName
    occupancy: Occupancy


class PlaceStatus(msgspec.Struct, kw_only=True):
    """Holds the estimated *occupancy* of a place now, which is null if nothing is known.

    *marks* is empty unless the figure is incomplete or unreliable, and *problems* gives the
    reasons. *faults* are those problems that need a change of the configuration. With doors, it
    counts *since* the last reset, the last correction (*is_corrected*) or the first result. The
    *last_reset* has *removed* that many.
    """

    name: str
    node: str
    kind: Literal["doors", "zones"]
    occupancy: int | None = None
    visitors_today: int | None = None
    peak_today: int | None = None
    marks: list[CountMark] = []
    problems: list[str] = []
    faults: list[str] = []
    since: str | None = None
    is_corrected: bool = False
    last_reset: str | None = None
    removed: int | None = None


class PlaceFigures(msgspec.Struct, kw_only=True):
    """Holds the visitors (``in``) of a period, its *peak*, and the *occupancy* at its end.

    All are null if nothing is known, and ``in`` and ``out`` are null while a place has zones.
    *missing_since_reset_seconds* is the time without analysis that the *occupancy* includes.
    """

    came_in: int | None = msgspec.field(default=None, name="in")
    went_out: int | None = msgspec.field(default=None, name="out")
    peak: int | None = None
    occupancy: int | None = None
    marks: list[CountMark] = []
    missing_seconds: int = 0
    unreliable_seconds: int = 0
    missing_since_reset_seconds: int = 0


class PlaceReport(PlaceStatus, kw_only=True):
    """Adds a place's figures of *today*, of each of the report's *periods*, and their *total*."""

    today: PlaceFigures
    total: PlaceFigures
    periods: list[PlaceFigures]


def place_status(
    name: str,
    node: str,
    place: PlaceConfig,
    slot: PlaceSlot | None,
    problems: Sequence[CounterProblem],
) -> PlaceStatus:
    """*slot* is the current one. *problems* has one for each door or zone that is missing."""
    status = PlaceStatus(
        name=name,
        node=node,
        kind="doors" if place.doors else "zones",
        marks=list(dict.fromkeys(problem.mark for problem in problems)),
        problems=list(dict.fromkeys(problem.text for problem in problems)),
        faults=list(dict.fromkeys(problem.text for problem in problems if problem.is_fault)),
    )
    if slot is None:
        status.marks = status.marks or ["pending"]
        return status

    tally = slot.tally
    if (slot.unreliable_us if place.zones else tally.unreliable_us) and not problems:
        status.marks.append("unreliable")
        status.problems.append("the counts of one of its cameras were unreliable")
    if place.zones:
        status.occupancy = tally.inside if len(problems) < len(place.zones) else None
        return status

    status.occupancy = tally.occupancy
    status.since = with_offset(tally.since_us // SECOND_US)
    status.is_corrected = tally.is_corrected
    if tally.reset_us:
        status.last_reset = with_offset(tally.reset_us // SECOND_US)
        status.removed = tally.removed

    missing_s = tally.missing_us // SECOND_US
    if missing_s > TOLERATED_GAP_S and not problems:
        status.marks.append("partly analysed")
        status.problems.append(f"a door was not analysed for {gap_text(missing_s)} of this count")
    return status


def gap_text(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{seconds // 60} min"


def period_figures(
    slots: Sequence[PlaceSlot],
    length_us: int,
    status: PlaceStatus,
    *,
    is_current: bool,
    before_set_up_us: int = 0,
) -> PlaceFigures:
    """Adds up the *slots* of a period, of which *length_us* have passed."""
    without_slots_us = max(0, -(-length_us // SLOT_US) - len(slots)) * SLOT_US
    missing_us = min(length_us, without_slots_us + sum(slot.missing_us for slot in slots))
    missing_us = max(0, missing_us - before_set_up_us)
    figures = PlaceFigures(
        missing_seconds=missing_us // SECOND_US,
        unreliable_seconds=-(-sum(slot.unreliable_us for slot in slots) // SECOND_US),
    )
    if not any(slot.is_analysed for slot in slots):
        figures.marks.append("pending" if "pending" in status.marks else "not analysed")
        return figures

    figures.peak = max(slot.peak for slot in slots)
    tally = slots[-1].tally
    figures.occupancy = status.occupancy if is_current else tally.inside
    if any(status.kind == "doors" if slot.has_doors is None else slot.has_doors for slot in slots):
        figures.came_in = sum(slot.came_in for slot in slots)
        figures.went_out = sum(slot.went_out for slot in slots)
        if tally.in_zones is None:  # a gap stays in the occupancy
            figures.missing_since_reset_seconds = tally.missing_us // SECOND_US
            missing_us = max(missing_us, tally.missing_us)

    if is_current and "node off" in status.marks:
        figures.marks.append("node off")
    elif missing_us // SECOND_US > TOLERATED_GAP_S:
        figures.marks.append("partly analysed")
    if figures.unreliable_seconds:
        figures.marks.append("unreliable")
    return figures


def places_csv(
    places: Sequence[PlaceReport], periods: Sequence[tuple[str, str]]
) -> Iterator[bytes]:
    """Yields the file in chunks. It has a row for every period and place."""
    rows = []
    for place in places:
        for period, figures in zip(periods, place.periods, strict=True):
            numbers = figures.came_in, figures.went_out, figures.peak, figures.occupancy
            rows.append((*period, place.name, *numbers, "; ".join(figures.marks)))
    return csv_chunks(_CSV_COLUMNS, rows)
