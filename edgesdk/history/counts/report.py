"""Merges the nodes' counts into the report that the page, the API and the command show. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Sized
from datetime import date, datetime
from typing import TYPE_CHECKING, Literal

import msgspec
import numpy as np

from edgesdk.errors import UsageError
from edgesdk.graph.place import did_you_mean
from edgesdk.history.counts.distributions import (
    AttributeCounts,
    Distribution,
    Origins,
    step_attributes,
    step_unknown,
    step_values,
)
from edgesdk.history.counts.logs import DIRECTIONS, SECOND_US, TOLERATED_GAP_S, CountMark
from edgesdk.history.counts.node_counts import NodeCounter, NodeCounts, overlaps
from edgesdk.history.counts.origins import TIME_COLUMNS, HeldCounter, MergedCounter, merged_counters
from edgesdk.history.counts.periods import (
    CountQuery,
    ReportPeriods,
    ReportStep,
    UnixPeriod,
    with_offset,
)
from edgesdk.history.events.summary import Column, CounterKind
from edgesdk.history.places.report import PlaceReport
from edgesdk.support.speeds import SpeedUnit

if TYPE_CHECKING:
    from edgesdk.support.snapshot import OwnerPeriod

_WEEK_S = 7 * 24 * 3600


class CountFigures(msgspec.Struct, kw_only=True):
    """Holds the counts of one period, in all and by class.

    ``in`` and ``out`` are null if nothing is known, and ``out`` is null except for a line. *marks*
    is empty if the counts are complete and reliable. Only recomputed counts have *recorded_on*: the
    other nodes with recordings of the period.

    Only ``periods`` and ``total`` have *origins*, *speeds*, *stays* and *attributes*, which are by
    class, and only if something of that kind was measured in the report's time. They have
    *unknown_condition* if that many objects were left out for this reason.
    """

    came_in: int | None = msgspec.field(name="in")
    went_out: int | None = msgspec.field(name="out")
    classes: dict[str, tuple[int, int]]
    marks: list[CountMark]
    missing_seconds: int
    unreliable_seconds: int
    recorded_on: list[str] | msgspec.UnsetType = msgspec.UNSET
    origins: dict[str, Origins] | msgspec.UnsetType = msgspec.UNSET
    speeds: dict[str, Distribution] | msgspec.UnsetType = msgspec.UNSET
    stays: dict[str, Distribution] | msgspec.UnsetType = msgspec.UNSET
    attributes: dict[str, AttributeCounts] | msgspec.UnsetType = msgspec.UNSET
    unknown_condition: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def status(self) -> list[str]:
        """Returns the marks, and where the missing recordings are."""
        return [*self.marks, *(f"recorded on {node}" for node in self.recorded_on or ())]


class CounterReport(msgspec.Struct, kw_only=True):
    """Holds the figures of a line, a zone or own events. *node* is empty for a shared camera.

    *periods* has one item per period of the report, and *total* their sum. *previous* and
    *previous_total* are of the same times a week earlier. *since* is when the camera was set up,
    and is there only if some of those times are before it. They do not count as missing.
    It *is_among_apps* if another application has counted on its camera at the same time.
    """

    node: str
    camera: str
    title: str
    app: str
    name: str
    kind: CounterKind
    today: CountFigures
    total: CountFigures
    previous_total: CountFigures
    periods: list[CountFigures]
    previous: list[CountFigures]
    since: str | msgspec.UnsetType = msgspec.UNSET
    is_among_apps: bool = False

    @property
    def heading(self) -> str:
        """Returns its camera and name, and its application unless that is the only one."""
        needs_app = self.is_among_apps and not self.name.startswith(f"{self.app}.")
        return f"{self.title}: {self.name}" + (f" ({self.app})" if needs_app else "")

    @property
    def all_figures(self) -> list[CountFigures]:
        """Returns the figures in the order of ``ReportPeriods.requested``."""
        return [self.today, self.total, self.previous_total, *self.periods, *self.previous]


class CountReport(msgspec.Struct, kw_only=True):
    """Holds the counts of a site. *periods* has the start and end of each step.

    It is not *complete* while results are still being read; ask again. *absent* names the nodes
    that did not answer, with the reason.
    """

    schema: Literal[1] = 1
    time_zone: str
    today: date
    first: date = msgspec.field(name="from")
    last: date = msgspec.field(name="to")
    step: ReportStep
    periods: list[tuple[str, str]]
    counters: list[CounterReport]
    complete: bool
    absent: dict[str, str]
    notes: list[str]
    places: list[PlaceReport] = []
    speed_unit: SpeedUnit = "km/h"

    @property
    def query(self) -> CountQuery:
        """Returns a query that has the same periods."""
        return CountQuery(first=self.periods[0][0], last=self.periods[-1][1], step=self.step)


def merge_counts(
    periods: ReportPeriods,
    answers: Mapping[str, NodeCounts],
    absent: Mapping[str, str],
    owners: Sequence[OwnerPeriod],
    now_s: float,
    speed_unit: SpeedUnit = "km/h",
) -> CountReport:
    """Returns the report of the nodes' *answers*. *owners* says who ran the shared cameras when."""
    requested = periods.requested()
    elapsed_us = np.minimum(np.array(requested), int(now_s)) * SECOND_US

    counters = []
    notes = []
    is_complete = all(answer.complete for answer in answers.values())
    for camera, merged in _merged_answers(answers, len(requested)):
        # Only a node that has all copies can tell which objects were counted twice.
        active = [part for part in merged.parts if part.is_active]
        is_complete &= not active or not all(part.is_catching_up for part in active)

        absent_spans = []
        was_shared = any(part.is_shared or part.has_copies for part in merged.parts)
        for period in owners:
            if period.camera == camera and period.node in absent and was_shared:
                absent_spans.append((period.start_ms * 1000, period.end_ms * 1000))
        is_elsewhere = (overlaps(absent_spans, elapsed_us) > 0).tolist()

        # An absent node may have run the camera before those that answer.
        set_up_times_us = [part.set_up_us for part in merged.parts if _has_results(part)]
        set_up_us = 0 if any(is_elsewhere) else min(set_up_times_us, default=0)
        starts_us, ends_us = np.maximum(elapsed_us, set_up_us).T
        lengths_us = _with_totals(ends_us - starts_us).tolist()
        is_new = set_up_us > elapsed_us.min() + TOLERATED_GAP_S * SECOND_US

        today, total, previous_total, *steps = _figures(merged, lengths_us, is_elsewhere)
        _add_values([*steps[: len(periods.steps)], total], merged, speed_unit)
        counters.append(
            CounterReport(
                node=merged.node,
                camera=camera,
                title=max(part.title for part in merged.parts) or camera,
                app=merged.parts[0].app,
                name=merged.parts[0].name,
                kind=merged.parts[0].kind,
                today=today,
                total=total,
                previous_total=previous_total,
                periods=steps[: len(periods.steps)],
                previous=steps[len(periods.steps) :],
                since=with_offset(set_up_us // SECOND_US) if is_new else msgspec.UNSET,
                is_among_apps=any(part.is_among_apps for part in merged.parts),
            )
        )
        notes += _change_notes(counters[-1], merged, (periods.steps[0][0], periods.steps[-1][1]))
    counters.sort(key=lambda one: (one.camera, one.node, one.app, one.name, one.kind))
    _distinguish(counters)

    notes = list(dict.fromkeys(notes))  # the lines of a camera share its ground
    places = []
    for node, answer in answers.items():
        notes += [f"{node}: {note}" for note in answer.notes[:5]]
        places += [place for place in answer.places if len(place.periods) == len(periods.steps)]

    now = datetime.fromtimestamp(now_s).astimezone()
    zones = {datetime.fromtimestamp(start).astimezone().tzname() for start, _ in periods.steps}
    return CountReport(
        time_zone=(zones.pop() if len(zones) == 1 else now.tzname()) or "",
        today=now.date(),
        first=periods.first,
        last=periods.last,
        step=periods.step,
        periods=[(with_offset(start), with_offset(end)) for start, end in periods.steps],
        counters=counters,
        complete=is_complete,
        absent=dict(absent),
        notes=notes,
        places=sorted(places, key=lambda place: (place.name, place.node)),
        speed_unit=speed_unit,
    )


def _change_notes(counter: CounterReport, merged: MergedCounter, period: UnixPeriod) -> list[str]:
    """Returns a note for each time from which a line's figures mean something else, in *period* or
    since the week with which it is compared."""
    notes = []
    is_compared = bool(counter.previous_total.came_in or counter.previous_total.went_out)
    # Each node of a shared camera notes the same edits, unless it was off.
    for time_s, change in max((part.changes for part in merged.parts), key=len):
        earlier_s = _WEEK_S if is_compared and change == "reversed" else 0
        if period[0] - earlier_s < time_s < period[1]:
            moment = f"{datetime.fromtimestamp(time_s):%Y-%m-%d %H:%M}"
            notes.append(
                f"{counter.title}: the line {counter.name} was reversed at {moment}, so its "
                "earlier counts have in and out the other way round"
                if change == "reversed"
                else f"{counter.title}: the ground was changed at {moment}, so earlier speeds are "
                "those of the former ground"
            )
    return notes


def with_only_place(report: CountReport, name: str) -> CountReport:
    """Returns *report* without its lines, zones and other places. Raises UsageError."""
    places = [place for place in report.places if place.name == name]
    if not places and report.complete:
        remedy = did_you_mean(name, [place.name for place in report.places])
        if not remedy and not report.notes:
            remedy = "; it needs a [places.NAME] table on a node that is running"
        raise UsageError(". ".join([*report.notes, f"no place {name!r} was found{remedy}"]))
    return msgspec.structs.replace(report, counters=[], places=places)


def with_only_app(report: CountReport, app: str) -> CountReport:
    """Returns *report* without its places and other applications. A note says if *app* has none."""
    counters = [counter for counter in report.counters if counter.app == app]
    notes = list(report.notes)
    if not counters and report.complete:
        remedy = did_you_mean(app, {counter.app for counter in report.counters})
        notes.append(f"the application {app!r} has no counts here in this period{remedy}")
    return msgspec.structs.replace(report, counters=counters, places=[], notes=notes)


def _merged_answers(
    answers: Mapping[str, NodeCounts], period_count: int
) -> Iterator[tuple[str, MergedCounter]]:
    """Yields each line and zone with the name of its camera."""
    held: list[HeldCounter] = []
    for node, answer in answers.items():
        held += [(node, part) for part in answer.counters if _has_length(part, period_count)]

    # A folder may have been renamed on only some of the nodes that have its counts.
    names_in_use = {part.camera for _, part in held if part.is_active and part.has_copies}
    new_names = {}
    for _, part in sorted(held, key=lambda item: len(item[1].former_names)):
        for name in set(part.former_names) - names_in_use:
            new_names[name] = part.camera

    by_name: dict[tuple[str, str, str, CounterKind], list[HeldCounter]] = {}
    for node, part in held:
        camera = new_names.get(part.camera, part.camera) if part.has_copies else part.camera
        by_name.setdefault((camera, part.app, part.name, part.kind), []).append((node, part))
    for (camera, *_), namesakes in by_name.items():
        for merged in merged_counters(namesakes):
            yield camera, merged


def _has_results(part: NodeCounter) -> bool:
    """Returns False for a standby that has no copy of a new line yet."""
    return bool(part.set_up_us) or any(part.analysed_us)


def _has_length(part: NodeCounter, length: int) -> bool:
    columns: list[Sized] = [part.pending]
    for figures in filter(None, (part, *part.origins.values())):
        columns += [figures.analysed_us, figures.unreliable_us, *figures.counts.values()]
    return all(len(column) == length for column in columns)


def _with_totals(rows: Column) -> Column:
    """Returns the *rows* of the requested periods, with each total as the sum of its steps.

    The most complete copies of two steps may be on different nodes.
    """
    today, _, _, *all_steps = rows
    steps, previous = np.split(np.array(all_steps), 2)
    return np.concatenate([[today, steps.sum(axis=0), previous.sum(axis=0)], steps, previous])


def _figures(
    merged: MergedCounter, lengths_us: Sequence[int], is_elsewhere: Sequence[bool]
) -> list[CountFigures]:
    """Returns the figures of each period. It *is_elsewhere* if an absent node had some."""
    parts = merged.parts
    rows = _with_totals(merged.table)
    analysed_us, unreliable_us = rows[:, :TIME_COLUMNS].T.tolist()
    is_pending = np.any([part.pending for part in parts], axis=0).tolist()
    tables = rows[:, TIME_COLUMNS:].reshape(len(rows), len(merged.labels), len(DIRECTIONS))
    counts = dict(zip(merged.labels, tables.swapaxes(0, 1).tolist(), strict=True))

    figures = []
    for index, length_us in enumerate(lengths_us):
        classes = {}
        came_in = 0
        went_out = 0
        for label, table in counts.items():
            inward, outward = table[index]
            if inward or outward:
                classes[label] = inward, outward
                came_in += inward
                went_out += outward

        missing_s = max(0, length_us - analysed_us[index]) // SECOND_US
        is_known = bool(analysed_us[index] or classes) and not is_pending[index]
        marks: list[CountMark] = []
        if is_pending[index]:
            marks.append("pending")
        elif not is_known or missing_s > TOLERATED_GAP_S:
            gap_mark: CountMark = "partly analysed" if is_known else "not analysed"
            marks.append("node off" if is_elsewhere[index] else gap_mark)
        if unreliable_us[index]:
            marks.append("unreliable")

        figures.append(
            CountFigures(
                came_in=came_in if is_known else None,
                went_out=went_out if is_known and parts[0].kind == "line" else None,
                classes=classes if is_known else {},
                marks=marks,
                missing_seconds=missing_s,
                unreliable_seconds=-(-unreliable_us[index] // SECOND_US),
            )
        )
    return figures


def _add_values(figures: Sequence[CountFigures], merged: MergedCounter, unit: SpeedUnit) -> None:
    """Completes the *figures* of each step, and then those of the total."""
    if not len(merged.values.keys):
        return

    is_line = merged.parts[0].kind == "line"
    counts = [one.classes for one in figures]
    origins, distributions = step_values(merged.values, counts, unit if is_line else None)
    attributes = step_attributes(merged.values, counts)
    unknown = step_unknown(merged.values, len(figures) - 1)
    for index, one in enumerate(figures):
        if one.came_in is None:
            continue
        if unknown[index]:
            one.unknown_condition = unknown[index]
            one.marks.append("condition unknown")
        if attributes[index]:
            one.attributes = attributes[index]
        if origins and origins[index]:
            one.origins = origins[index]
        if distributions and is_line:
            one.speeds = distributions[index]
        elif distributions and merged.parts[0].kind == "zone":
            one.stays = distributions[index]


def _distinguish(counters: Sequence[CounterReport]) -> None:
    """Extends the titles and names that would otherwise occur twice."""
    cameras = {(counter.title, counter.camera, counter.node) for counter in counters}
    title_uses = Counter(title for title, _, _ in cameras)
    kind_counts = Counter((one.camera, one.node, one.app, one.name) for one in counters)
    app_counts = Counter((camera, node, name) for camera, node, _, name in kind_counts)
    for counter in counters:
        has_other_kind = kind_counts[counter.camera, counter.node, counter.app, counter.name] > 1
        if title_uses[counter.title] > 1:
            counter.title += f" ({'@'.join(filter(None, (counter.camera, counter.node)))})"
        if app_counts[counter.camera, counter.node, counter.name] > 1:
            counter.name = f"{counter.app}.{counter.name}"
        if has_other_kind:
            counter.name += f" ({counter.kind})"
