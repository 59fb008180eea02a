"""Builds the report of counts that were computed again from one node's recordings. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial

import numpy as np

from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.counts.days import DayCounts, add_hour
from edgesdk.history.counts.logs import SECOND_US, CounterLog, TimeSpan, in_slots, joined_logs
from edgesdk.history.counts.node_counts import (
    NodeCounter,
    NodeCounts,
    node_counters,
    overlaps,
)
from edgesdk.history.counts.periods import ReportPeriods
from edgesdk.history.counts.report import CounterReport, CountReport, merge_counts
from edgesdk.history.counts.silences import CounterName
from edgesdk.history.events.summary import Column, CounterKind
from edgesdk.support.time_units import DAY, MICROSECOND


@dataclass
class CameraRecount:
    """Collects the new counts of a *camera* on *node*, which is empty if the camera is shared.

    Attributes:
        counters: Its present lines and zones.
        days: Their counts, by the start of each day of UTC.
        reanalysed: When its video was analysed again, so that frames lost live do not matter.
        elsewhere: When other nodes have recorded it, by their names.
    """

    node: str
    camera: str
    title: str
    counters: dict[CounterName, CounterKind] = field(default_factory=dict)
    days: dict[int, DayCounts] = field(default_factory=dict)
    reanalysed: list[TimeSpan] = field(default_factory=list)
    elsewhere: Mapping[str, Sequence[TimeSpan]] = field(default_factory=dict)

    def add(self, app: str, output: str, hour_us: int, log: CounterLog) -> None:
        """Adds an output's *log* of its next hour, which includes the time *hour_us*."""
        day_us = hour_us - hour_us % (DAY // MICROSECOND)
        day = self.days.setdefault(day_us, DayCounts({}, {}, {}, []))
        add_hour(day.counters.setdefault(app, {}), hour_us, output, in_slots(log))


@dataclass
class LineRecount(CameraRecount):
    """Keeps the *logs* of the lines themselves, with the *plans* by application that gave them."""

    logs: dict[CounterName, CounterLog] = field(default_factory=dict)
    plans: dict[str, ExecutionPlan] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def add(self, app: str, output: str, hour_us: int, log: CounterLog) -> None:
        if log.kind == "line":
            earlier = self.logs.get((app, output), CounterLog("line", [], [], []))
            self.logs[app, output] = joined_logs({output: earlier}, {output: log})[output]


def report_of(
    recounts: Sequence[CameraRecount], periods: ReportPeriods, stored: CountReport, now_s: float
) -> CountReport:
    """Returns the report of *recounts* up to *now_s*. *stored* is the usual one of *periods*."""
    periods_us = np.array(periods.requested(), np.int64) * SECOND_US
    answers: dict[str, NodeCounts] = {}
    for recount in recounts:
        new_counter = partial(
            NodeCounter,
            camera=recount.camera,
            title=recount.title,
            is_shared=not recount.node,
            pending=[False] * len(periods_us),
            set_up_us=_set_up_us(_counters_of(stored, recount)),
        )
        counters = node_counters(new_counter, recount.days, recount.counters, "", {}, periods_us)
        answers.setdefault(recount.node, NodeCounts([])).counters.extend(counters)

    report = merge_counts(periods, answers, stored.absent, (), now_s, stored.speed_unit)
    for recount in recounts:
        for counter in _counters_of(report, recount):
            _mark_unreliable(
                counter, _counters_of(stored, recount), overlaps(recount.reanalysed, periods_us)
            )
            _mark_elsewhere(counter, recount.elsewhere, periods_us)
    return report


def _counters_of(report: CountReport, recount: CameraRecount) -> list[CounterReport]:
    camera = recount.node, recount.camera
    return [counter for counter in report.counters if (counter.node, counter.camera) == camera]


def _set_up_us(stored: Iterable[CounterReport]) -> int:
    """Returns when the first of a camera's *stored* counters was set up; 0 if that is unknown."""
    times = [counter.since for counter in stored if isinstance(counter.since, str)]
    return (
        min((round(datetime.fromisoformat(one).timestamp()) for one in times), default=0)
        * SECOND_US
    )


def _mark_unreliable(
    counter: CounterReport, stored: Iterable[CounterReport], reanalysed_us: Column
) -> None:
    """Copies the mark from the camera's *stored* counters, whose lost frames are still missing."""
    totals = (counter.total, counter.periods), (counter.previous_total, counter.previous)
    for live_counter in stored:
        for figures, live, new_us in zip(
            counter.all_figures, live_counter.all_figures, reanalysed_us, strict=False
        ):
            if figures.came_in is not None and not new_us:
                figures.unreliable_seconds = max(
                    figures.unreliable_seconds, live.unreliable_seconds
                )
    for total, steps in totals:
        total.unreliable_seconds = sum(step.unreliable_seconds for step in steps)

    for figures in counter.all_figures:
        if figures.unreliable_seconds and "unreliable" not in figures.marks:
            figures.marks.append("unreliable")


def _mark_elsewhere(
    counter: CounterReport, elsewhere: Mapping[str, Sequence[TimeSpan]], periods_us: Column
) -> None:
    recorded_us = {node: overlaps(spans, periods_us) for node, spans in sorted(elsewhere.items())}
    for index, figures in enumerate(counter.all_figures):
        nodes = [node for node, lengths_us in recorded_us.items() if lengths_us[index]]
        figures.recorded_on = nodes if figures.missing_seconds else []
