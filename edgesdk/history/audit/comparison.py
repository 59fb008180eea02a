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
_SHIFTS_MS = range(-8000, 8001, 500)  # of the time at which objects reach a line that was moved
_MIN_GAIN = 2  # of pairs, for which a shift is accepted
_MIN_GAIN_SHARE = 0.1
_SECOND_MS = 1000
_MS_US = 1000

NOT_ANALYSED = "not analysed"
"""The reason of a crossing that is no miss."""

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
    *,
    may_have_moved: bool = False,
) -> AuditReport:
    """Compares *tally* with the *logs* of its camera's lines, which analyse *fps* frames per
    second. If the lines *may_have_moved* since the tally, objects reach them earlier or later.
    Raises UsageError for a line that is unknown or ambiguous."""
    names = {*tally.lines, *(crossing.line for crossing in tally.crossings)}
    lines = {name: _line_named(name, logs) for name in names}
    crossings: dict[LineName, list[TrueCrossing]] = {lines[name]: [] for name in tally.lines}
    for crossing in tally.crossings:
        crossings.setdefault(lines[crossing.line], []).append(crossing)

    judge = _Judge(tally, explain, fps, may_have_moved=may_have_moved)
    for line, true in crossings.items():
        own_names = [name for name in names if lines[name] == line]
        watched = united_spans(span for name in own_names for span in tally.watched_on(name))
        judge.add_line(line, true, logs.get(line) or CounterLog("line", [], [], []), watched)

    report = judge.report
    report.mistakes.sort(key=lambda mistake: (mistake.kind == NOT_ANALYSED, mistake.at_ms))
    matched = sum(row.matched for row in report.rows)
    report.counted = _share(matched, sum(row.true for row in report.rows))
    report.correct = _share(matched, matched + sum(row.extra for row in report.rows))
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


class _Judge:
    """Adds the figures and the mistakes of each line to its *report*."""

    def __init__(
        self, tally: CrossingTally, explain: Explain, fps: float, *, may_have_moved: bool
    ) -> None:
        self.report = AuditReport(camera=tally.camera, watched=united_spans(tally.watched))
        self._explain = explain
        self._explained = 0
        self._may_have_moved = may_have_moved
        self._delay_ms = round(_SECOND_MS * CONFIRMING_FRAMES / fps)
        self._late_ms = _SECOND_MS * SLACK_S + self._delay_ms
        if all(crossing.at_ms % _SECOND_MS == 0 for crossing in tally.crossings):
            self._late_ms += _SECOND_MS  # a clock shows the second that has begun

    def add_line(
        self, line: LineName, true: Sequence[TrueCrossing], log: CounterLog, watched: list[TimeSpan]
    ) -> None:
        delay_ms = self._delay_ms
        analysed = [(a // _MS_US - delay_ms, b // _MS_US + delay_ms) for a, b in log.analysed]
        gaps = spans_without(watched, analysed)
        gaps = [(start, end) for start, end in gaps if end - start >= _MIN_GAP_MS]
        self.report.not_analysed = united_spans([*self.report.not_analysed, *gaps])
        for direction in DIRECTIONS:
            counts = [(us // _MS_US, label) for us, label, way in log.counted if way == direction]
            own = [crossing for crossing in true if crossing.direction == direction]
            self._add_direction(line, AuditRow(line[1], direction), own, counts, analysed, watched)

    def _add_direction(
        self,
        line: LineName,
        row: AuditRow,
        true: Sequence[TrueCrossing],
        counts: Sequence[tuple[int, str]],
        analysed: Sequence[TimeSpan],
        watched: Sequence[TimeSpan],
    ) -> None:
        """Fills in and adds *row*. *counts* are times and classes."""
        counted_ms = [at_ms for at_ms, _ in counts]
        shift_ms, pairs = self._match([crossing.at_ms for crossing in true], counted_ms)
        if shift_ms:
            self.report.notes.append(
                f"objects going {row.direction} reach the line {row.line} about "
                f"{abs(shift_ms) / _SECOND_MS:g} s {'later' if shift_ms > 0 else 'earlier'} than "
                "in the tally, which was allowed for"
            )

        for index, (at_ms, _, _, label) in enumerate(true):
            if index in pairs:
                row.matched += 1
                row.other_class += label.casefold() not in ("", counts[pairs[index]][1].casefold())
                continue
            reason = NOT_ANALYSED
            if _is_within(at_ms + shift_ms, analysed):
                reason = self._reason(line, row.direction, at_ms + shift_ms, counted_ms)
            mistake = AuditMistake("missed", at_ms, row.line, row.direction, label, reason)
            if reason == NOT_ANALYSED:
                mistake.kind, mistake.reason = "not analysed", ""
            row.missed += mistake.kind == "missed"
            row.not_analysed += mistake.kind != "missed"
            self.report.mistakes.append(mistake)
        row.true = row.matched + row.missed

        matched_counts = set(pairs.values())
        for index, (at_ms, label) in enumerate(counts):
            seen_ms = at_ms - shift_ms - self._delay_ms
            if index not in matched_counts and _is_within(seen_ms, watched):
                row.extra += 1
                mistake = AuditMistake("extra", at_ms, row.line, row.direction, label)
                self.report.mistakes.append(mistake)
        self.report.rows.append(row)

    def _match(self, true_ms: list[int], counted_ms: list[int]) -> tuple[int, dict[int, int]]:
        """Returns by how much the counts are later than the crossings, and the pairs."""

        def pairs_at(shift_ms: int) -> dict[int, int]:
            shifted_ms = [at_ms + shift_ms for at_ms in true_ms]
            return matched_pairs(shifted_ms, counted_ms, _SECOND_MS * SLACK_S, self._late_ms)

        pairs = pairs_at(0)
        if self._may_have_moved:
            shift_ms = max(sorted(_SHIFTS_MS, key=abs), key=lambda shift: len(pairs_at(shift)))
            shifted = pairs_at(shift_ms)
            # In dense traffic, some shift gains a pair by chance.
            if len(shifted) - len(pairs) >= max(_MIN_GAIN, _MIN_GAIN_SHARE * len(true_ms)):
                return shift_ms, shifted
        return 0, pairs

    def _reason(self, line: LineName, direction: str, at_ms: int, counted_ms: list[int]) -> str:
        self._explained += 1
        if self._explained == _MAX_EXPLAINED + 1:
            self.report.notes.append(f"only {_MAX_EXPLAINED} misses have their reasons")
        if self._explained > _MAX_EXPLAINED:
            return ""
        near_ms = [time_ms for time_ms in counted_ms if abs(time_ms - at_ms) < _NEAR_MS]
        return self._explain(line, direction, at_ms, near_ms)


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
