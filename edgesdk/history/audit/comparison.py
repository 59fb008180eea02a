"""Judges the counts of lines by a tally. Pure. Times are UTC milliseconds."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from edgesdk.errors import UsageError
from edgesdk.history.audit.matching import CONFIRMING_FRAMES, SLACK_S, matched_pairs
from edgesdk.history.audit.tally import CrossingTally, TrueCrossing
from edgesdk.history.counts.logs import (
    DIRECTIONS,
    CounterLog,
    TimeSpan,
    spans_without,
    united_spans,
)
from edgesdk.support.model_references import WATCH_FPS

_MAX_EXPLAINED = 50  # misses; each takes a short recount
_Z_95 = 1.96
_MIN_GAP_MS = 2000  # a shorter time without analysis is not listed
_NEAR_MS = 5000  # the counts that a miss could be mistaken for
_MS_US = 1000

LineName = tuple[str, str]
"""An application, and its output."""
Explain = Callable[[LineName, str, int, list[int]], str]
"""Returns why a line has missed a crossing in a direction at a time, given its counts near it."""


class AuditRow(msgspec.Struct):
    """Holds the figures of a *line* in a *direction*. *true* is *matched* plus *missed*, without
    the crossings that were *not_analysed*. Of the matched, *other_class* have another class."""

    line: str
    direction: str
    true: int = 0
    matched: int = 0
    missed: int = 0
    extra: int = 0
    not_analysed: int = 0
    other_class: int = 0


class AuditMistake(msgspec.Struct):
    """Describes a crossing that only the tally has, or an extra count. *reason* may be empty."""

    kind: Literal["missed", "extra", "not analysed"]
    at_ms: int
    line: str
    direction: str
    label: str
    reason: str = ""


class AuditShare(msgspec.Struct):
    """Holds a *share* from 0 to 1, and its 95 % confidence interval by Wilson's method."""

    share: float
    low: float
    high: float


class AuditReport(msgspec.Struct, kw_only=True):
    """Compares the *watched* periods of *camera*, of which some may have been *not_analysed*.

    *counted* is the share of the true crossings that were matched, and *correct* that of the
    counts. Each is None without any.
    """

    camera: str
    watched: list[TimeSpan]
    not_analysed: list[TimeSpan] = []
    rows: list[AuditRow] = []
    counted: AuditShare | None = None
    correct: AuditShare | None = None
    mistakes: list[AuditMistake] = []
    notes: list[str] = []


def compare(
    tally: CrossingTally,
    logs: Mapping[LineName, CounterLog],
    explain: Explain,
    fps: float = WATCH_FPS,
) -> AuditReport:
    """Compares *tally* with the *logs* of its camera's lines, which analyse *fps* frames per
    second. Raises UsageError for a line that is unknown or ambiguous."""
    report = AuditReport(camera=tally.camera, watched=united_spans(tally.watched))
    delay_ms = round(1000 * CONFIRMING_FRAMES / fps)
    crossings: dict[LineName, list[TrueCrossing]] = {}
    names = {
        name: _line_named(name, logs) for name in {*tally.lines, *(c.line for c in tally.crossings)}
    }
    for name in tally.lines:
        crossings[names[name]] = []
    for crossing in tally.crossings:
        crossings.setdefault(names[crossing.line], []).append(crossing)

    explained = 0
    gaps = []
    for line, true in crossings.items():
        log = logs.get(line) or CounterLog("line", [], [], [])
        analysed = [
            (start // _MS_US - delay_ms, end // _MS_US + delay_ms) for start, end in log.analysed
        ]
        gaps += spans_without(report.watched, analysed)
        for direction in DIRECTIONS:
            counts = [(us // _MS_US, label) for us, label, way in log.counted if way == direction]
            own = [crossing for crossing in true if crossing.direction == direction]
            row = AuditRow(line[1], direction)
            for mistake in _judge(row, own, counts, report.watched, analysed, delay_ms):
                if mistake.kind == "missed" and explained < _MAX_EXPLAINED:
                    explained += 1
                    near = [at_ms for at_ms, _ in counts if abs(at_ms - mistake.at_ms) < _NEAR_MS]
                    mistake.reason = explain(line, direction, mistake.at_ms, near)
                report.mistakes.append(mistake)
            report.rows.append(row)

    report.mistakes.sort(key=lambda mistake: mistake.at_ms)
    report.not_analysed = [span for span in united_spans(gaps) if span[1] - span[0] >= _MIN_GAP_MS]
    matched = sum(row.matched for row in report.rows)
    report.counted = _share(matched, sum(row.true for row in report.rows))
    report.correct = _share(matched, matched + sum(row.extra for row in report.rows))
    if sum(row.missed for row in report.rows) > _MAX_EXPLAINED:
        report.notes.append(f"only {_MAX_EXPLAINED} misses have their reasons")
    return report


def _line_named(name: str, lines: Iterable[LineName]) -> LineName:
    """Returns the one of *lines* that is called *name*, or ``APPLICATION.NAME``."""
    lines = list(lines)
    matches = [line for line in lines if name in (line[1], ".".join(line))]
    matches = matches or [line for line in lines if line[1].casefold() == name.casefold()]
    if len(matches) > 1:
        choices = " or ".join(".".join(line) for line in matches)
        raise UsageError(f"several applications have a line {name!r}; write {choices}")
    if not matches and lines:
        outputs = sorted({output for _, output in lines})
        raise UsageError(
            f"there are no counts of a line {name!r}, only of {', '.join(outputs)}. Correct the "
            "tally, or judge a new line with edgesdk counts --compare FILE --recompute"
        )
    return matches[0] if matches else ("", name)  # nothing was analysed


def _judge(
    row: AuditRow,
    true: Sequence[TrueCrossing],
    counts: Sequence[tuple[int, str]],
    watched: Sequence[TimeSpan],
    analysed: Sequence[TimeSpan],
    delay_ms: int,
) -> list[AuditMistake]:
    """Fills in *row*, and returns its mistakes. *counts* are times and classes."""
    slack_ms = 1000 * SLACK_S
    times = [crossing.at_ms for crossing in true], [at_ms for at_ms, _ in counts]
    pairs = matched_pairs(*times, slack_ms, slack_ms + delay_ms)

    mistakes = []
    for index, (at_ms, _, _, label) in enumerate(true):
        if index in pairs:
            row.matched += 1
            row.other_class += label.casefold() not in ("", counts[pairs[index]][1].casefold())
        elif _is_within(at_ms, analysed):
            row.missed += 1
            mistakes.append(AuditMistake("missed", at_ms, row.line, row.direction, label))
        else:
            row.not_analysed += 1
            mistakes.append(AuditMistake("not analysed", at_ms, row.line, row.direction, label))
    row.true = row.matched + row.missed

    matched_counts = set(pairs.values())
    for index, (at_ms, label) in enumerate(counts):
        if index not in matched_counts and _is_within(at_ms - delay_ms, watched):
            row.extra += 1
            mistakes.append(AuditMistake("extra", at_ms, row.line, row.direction, label))
    return mistakes


def _is_within(at_ms: int, spans: Iterable[TimeSpan]) -> bool:
    return any(start_ms <= at_ms <= end_ms for start_ms, end_ms in spans)


def _share(part: int, whole: int) -> AuditShare | None:
    if not whole:
        return None
    centre = (part + _Z_95**2 / 2) / (whole + _Z_95**2)
    radius = _Z_95 * math.sqrt(part * (whole - part) / whole + _Z_95**2 / 4) / (whole + _Z_95**2)
    return AuditShare(
        *(round(value, 4) for value in (part / whole, abs(centre - radius), centre + radius))
    )
