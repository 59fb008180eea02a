"""``edgesdk counts --compare``: judges the counts of one camera by a tally in a file."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import msgspec
from msgspec.structs import astuple, replace

from edgesdk.cli.display import print_table
from edgesdk.cli.recount import recounted_lines
from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.audit.audits import audit, audited_spans
from edgesdk.history.audit.comparison import AuditReport, AuditShare, LineName, compare
from edgesdk.history.audit.tally import CrossingTally, times_by_line, with_periods
from edgesdk.history.audit.tally_file import read_tally
from edgesdk.history.counts.logs import SECOND_US, SLOT_US, CounterLog, TimeSpan
from edgesdk.history.counts.periods import with_offset
from edgesdk.history.counts.report import CountReport
from edgesdk.history.replay.configured import (
    applications_on,
    camera_folders,
    present_settings,
    recording_plan,
)
from edgesdk.history.replay.counter_findings import miss_reason
from edgesdk.history.replay.trails import StoredTrail
from edgesdk.history.store.archive import Archive, parse_moment
from edgesdk.history.store.location import history_root
from edgesdk.history.web_view import HistoryPage
from edgesdk.support.durations import format_time, is_whole_day
from edgesdk.support.model_references import WATCH_FPS
from edgesdk.support.records import print_line
from edgesdk.support.spans import spans_without, united_spans
from edgesdk.support.time_units import DAY, MILLISECOND

_LEAD_MS = 3000  # a link's video begins this long before the crossing
_MIN_TURN_CROSSINGS = 5  # fewer may miss each other's time by chance
_SLOT_S = SLOT_US // SECOND_US


class AuditOptions(NamedTuple):
    """Holds the options of ``edgesdk counts`` that apply."""

    first: str | None
    last: str | None
    camera: str
    name: str
    recompute: bool
    model: str
    as_json: bool


def audit_file(settings: Config, history: Path | None, file: Path, options: AuditOptions) -> None:
    """Prints how the counts compare with the tally in *file*. Raises EdgeError."""
    start_ms = _moment_ms(options.first)
    day = "" if start_ms is None else datetime.fromtimestamp(start_ms / 1000).date().isoformat()
    whole_tally = read_tally(file, day)
    tally = _in_period(_of_line(whole_tally, options.name), options)

    archive = Archive(history_root(settings, history))
    folders = camera_folders(settings, archive)
    stored = _stored_report(HistoryPage(archive.root, lambda: None, config=settings), tally)
    camera = _camera_of(options.camera or tally.camera, whole_tally, stored, folders)
    tally = replace(tally, camera=folders[camera])

    @cache
    def plan() -> ExecutionPlan | None:
        apps = applications_on(settings, camera, tally.camera)
        return recording_plan(settings, archive, apps, tally.camera) if apps else None

    if options.recompute:
        report = _recomputed(settings, history, stored, tally, camera, options.model)
    else:
        report = audit(tally, HistoryPage(archive.root, plan, config=settings).call)

    for note in report.notes:
        print(f"warning: {note}", file=sys.stderr)
    links = [_video_link(settings, tally.camera, mistake.at_ms) for mistake in report.mistakes]
    if options.as_json:
        document = msgspec.to_builtins(report)
        for mistake, link in zip(document["mistakes"], links, strict=True):
            mistake["video"] = link
        print_line({"command": "counts", **document})
    else:
        _print_report(report, links)


def _moment_ms(text: str | None) -> int | None:
    return None if text is None else parse_moment(text, time.time_ns()) // MILLISECOND


def _of_line(tally: CrossingTally, name: str) -> CrossingTally:
    """Returns the part of *tally* for the line *name*. A tally of one line judges any line."""
    if not name:
        return tally
    own = [line for line in tally.lines if line.casefold() == name.casefold()] or tally.lines
    if len({line.casefold() for line in own}) > 1:
        raise UsageError(f"--name {name}: the tally has the lines {', '.join(tally.lines)}")
    crossings = [true._replace(line=name) for true in tally.crossings if true.line in own]
    watched = united_spans(span for line in own for span in tally.watched_on(line))
    return replace(tally, lines=[name], crossings=crossings, watched=watched, watched_by_line={})


def _in_period(tally: CrossingTally, options: AuditOptions) -> CrossingTally:
    """Applies ``--from`` and ``--to``. A time states when the watching began or ended, if the file
    does not. Otherwise that is the tally's first or last crossing."""
    start_ms = _moment_ms(options.first) or 0
    end_ms = _moment_ms(options.last) or sys.maxsize
    if options.last and is_whole_day(options.last):
        end_ms += DAY // MILLISECOND
    crossings = [true for true in tally.crossings if start_ms <= true.at_ms <= end_ms]
    tally = replace(tally, crossings=crossings)
    if tally.watched:
        outside = [(-1, start_ms), (end_ms, sys.maxsize)]
        periods = {line: spans_without(tally.watched_on(line), outside) for line in tally.lines}
    else:
        has_start, has_end = (text and not is_whole_day(text) for text in options[:2])
        periods = _implied_periods(
            tally, start_ms if has_start else None, end_ms if has_end else None
        )
    if not any(periods.values()):
        raise UsageError("the tally has nothing between --from and --to")
    return with_periods(tally, periods)


def _implied_periods(
    tally: CrossingTally, start_ms: int | None, end_ms: int | None
) -> dict[str, list[TimeSpan]]:
    """Returns the period of each line of a tally that states none. All lines share one, unless they
    were evidently tallied in turn."""
    by_line = times_by_line(tally)
    turns = united_spans((min(times_ms), max(times_ms)) for times_ms in by_line.values())
    if not turns:
        return {}
    if min(map(len, by_line.values())) < _MIN_TURN_CROSSINGS:
        turns = [(turns[0][0], turns[-1][1])]
    if len(turns) > 1:
        print(
            "warning: the lines were tallied at different times, so each is judged only for its "
            "own; to state other periods, add rows with the directions start and end",
            file=sys.stderr,
        )
    turns[0] = start_ms or turns[0][0], turns[0][1]
    turns[-1] = turns[-1][0], end_ms or turns[-1][1]
    return {
        line: [(a, b) for a, b in turns if a <= times_ms[0] <= b]
        for line, times_ms in by_line.items()
    }


def _stored_report(page: HistoryPage, tally: CrossingTally) -> CountReport:
    """Returns the usual report of the quarter hours around *tally*."""
    spans = audited_spans(tally)
    start_s = spans[0][0] // 1000 // _SLOT_S * _SLOT_S
    end_s = (spans[-1][1] // 1000 // _SLOT_S + 1) * _SLOT_S
    if start_s > time.time():
        raise UsageError(
            f"the tally begins at {_time_text(spans[0][0])}, in the future; check its time zone"
        )
    query = {"from": with_offset(start_s), "to": with_offset(end_s), "step": "day"}
    report = page.counts(query)
    while not report.complete:
        report = page.counts(query)
    return report


def _camera_of(
    named: str, tally: CrossingTally, stored: CountReport, cameras: Iterable[str]
) -> str:
    """Returns the one of this node's *cameras* that is *named*, or else that has the lines."""
    cameras = sorted(cameras)
    titles = {counter.title.casefold(): counter.camera for counter in stored.counters}
    lines = {line.casefold() for line in tally.lines}
    with_lines = {line.camera for line in stored.counters if line.name.casefold() in lines}
    if named:
        candidates = {named if named in cameras else titles.get(named.casefold(), named)}
    else:
        candidates = with_lines or set(cameras)
    if len(candidates) == 1 and candidates <= set(cameras):
        return candidates.pop()

    if named or not cameras:
        raise UsageError(
            f"this machine has no results of {f'a camera {named!r}' if named else 'any camera'}; "
            "run the command on the camera's node, or use the web UI's page Audit"
        )
    raise UsageError(f"add --camera with one of {', '.join(sorted(candidates))}")


def _recomputed(
    settings: Config,
    history: Path | None,
    stored: CountReport,
    tally: CrossingTally,
    camera: str,
    model: str,
) -> AuditReport:
    recount = recounted_lines(settings, history, stored, camera, model)
    archive = Archive(history_root(settings, history))
    present = present_settings(settings, archive)
    lines = [name for name, kind in recount.counters.items() if kind == "line"]
    if not lines:
        raise UsageError(f"camera {camera} has no line now; name the node's file with --config")

    def explain(line: LineName, direction: str, at_ms: int, counted: list[int]) -> str:
        trail = StoredTrail(archive, recount.plans[line[0]], tally.camera, *line, present)
        counted_ns = [time_ms * MILLISECOND for time_ms in counted]
        return miss_reason(trail, direction, at_ms * MILLISECOND, counted_ns)

    logs = {line: recount.logs.get(line, CounterLog("line", [], [], [])) for line in lines}
    operators = (operator for plan in recount.plans.values() for operator in plan.operators)
    rates = [operator.params["fps"] for operator in operators if operator.kind == "sample"]
    report = compare(tally, logs, explain, min([WATCH_FPS, *rates]), may_have_moved=True)
    report.notes += recount.notes
    if report.not_analysed:
        report.notes.append(
            "a recount covers only the video that this node has: the camera needs keep, and a "
            "shared camera's other times are on its other nodes"
        )
    return report


def _video_link(settings: Config, camera: str, at_ms: int) -> str:
    """Returns the address of that time on the page Recordings; only its path without a web UI."""
    path = f"/past?{urlencode({'camera': camera, 'at': at_ms - _LEAD_MS})}"
    return f"http://{settings.web.listen}{path}" if settings.web.listen else path


def _time_text(at_ms: int) -> str:
    return format_time(at_ms * MILLISECOND)


def _print_report(report: AuditReport, links: list[str]) -> None:
    for start_ms, end_ms in report.watched:
        print(f"{report.camera}, from {_time_text(start_ms)} to {_time_text(end_ms)}")
    columns = [
        "line",
        "direction",
        "true",
        "matched",
        "missed",
        "extra",
        "not analysed",
        "other class",
    ]
    rows = [astuple(row) for row in report.rows]
    print_table(columns, [*rows, ("total", "", *map(sum, list(zip(*rows, strict=True))[2:]))])
    print()

    _print_share("of the true crossings were counted", report.counted)
    _print_share("of the counts were true crossings", report.correct)
    for start_ms, end_ms in report.not_analysed:
        print(f"Not analysed, and not judged: {_time_text(start_ms)} to {_time_text(end_ms)}")
    if report.not_analysed:
        lines = ", ".join(report.not_analysed_lines)
        print(
            f"That concerns {lines}. For a line that was drawn or renamed later, add --recompute."
        )

    for mistake, link in zip(report.mistakes, links, strict=True):
        subject = " ".join(filter(None, [mistake.label, mistake.direction, "at", mistake.line]))
        print(f"\n{mistake.kind}: {subject}, {_time_text(mistake.at_ms)}")
        print(*(f"  {text}" for text in (mistake.reason, link) if text), sep="\n")


def _print_share(meaning: str, share: AuditShare | None) -> None:
    if share is not None:
        value, low, high = (int(100 * part + 0.5) for part in astuple(share))  # as the page rounds
        print(
            f"{value} % {meaning}. With this many, the share lies between {low} and {high} % "
            "(95 % confidence)."
        )
