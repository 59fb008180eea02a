"""Judges the counts of lines by a tally. Pure. Times are UTC milliseconds."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from edgesdk.errors import UsageError
from edgesdk.history.audit.matching import CONFIRMING_FRAMES, SLACK_S
from edgesdk.history.audit.pairing import (
    Approach,
    CountWindow,
    are_different_kinds,
    pairs_of,
    shifts_of,
)
from edgesdk.history.audit.tally import CrossingTally, TrueCrossing
from edgesdk.history.counts.logs import DIRECTIONS, CounterLog, TimeSpan
from edgesdk.support.model_references import WATCH_FPS
from edgesdk.support.spans import spans_without, united_spans

_MAX_EXPLAINED = 50  # misses; each takes a short recount
_Z_95 = 1.96
_MIN_GAP_MS = 2000  # a shorter time without analysis is not listed
_NEAR_MS = 5000  # the counts that a miss could be mistaken for
_TALLY_SHIFTS_MS = -6000, 3000  # a slow key at four times the speed, and a clock that is behind
_MOVED_SHIFTS_MS = -8000, 8000  # of the time at which objects reach a line that was moved
_USUAL_DELAY_S = 0.4  # of a key at the normal speed, which needs no mention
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
    counts. Each is None without any. *delay_seconds* is the median time by which the matched
    crossings were tallied late. *not_analysed_lines* names the lines that have such periods.
    """

    camera: str
    watched: list[TimeSpan]
    not_analysed: list[TimeSpan] = []
    not_analysed_lines: list[str] = []
    delay_seconds: float | None = None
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
    judge.judge_all()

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


class _Direction(NamedTuple):
    """Holds the *approach* of one *line* in one *direction*, with its periods."""

    line: LineName
    direction: str
    approach: Approach
    analysed: list[TimeSpan]
    watched: list[TimeSpan]


class _Judge:
    """Adds the figures and the mistakes of each line to its *report*."""

    def __init__(
        self, tally: CrossingTally, explain: Explain, fps: float, *, may_have_moved: bool
    ) -> None:
        self.report = AuditReport(camera=tally.camera, watched=united_spans(tally.watched))
        self._explain = explain
        self._explained = 0
        self._may_have_moved = may_have_moved
        self._directions: list[_Direction] = []
        self._confirming_ms = round(_SECOND_MS * CONFIRMING_FRAMES / fps)
        late_ms = _SECOND_MS * SLACK_S + self._confirming_ms
        self._noted_from_s = _USUAL_DELAY_S
        if all(crossing.at_ms % _SECOND_MS == 0 for crossing in tally.crossings):
            late_ms += _SECOND_MS  # a clock shows the second that has begun
            self._noted_from_s += 0.5
        self._window = CountWindow(_SECOND_MS * SLACK_S, late_ms)

    def add_line(
        self, line: LineName, true: Sequence[TrueCrossing], log: CounterLog, watched: list[TimeSpan]
    ) -> None:
        margin_ms = self._confirming_ms
        analysed = [(a // _MS_US - margin_ms, b // _MS_US + margin_ms) for a, b in log.analysed]
        gaps = spans_without(watched, analysed)
        if gaps := [(start, end) for start, end in gaps if end - start >= _MIN_GAP_MS]:
            self.report.not_analysed = united_spans([*self.report.not_analysed, *gaps])
            self.report.not_analysed_lines.append(line[1])
        for direction in DIRECTIONS:
            counts = [(us // _MS_US, label) for us, label, way in log.counted if way == direction]
            own = [(one.at_ms, one.label) for one in true if one.direction == direction]
            self._directions.append(
                _Direction(line, direction, Approach(own, counts), analysed, watched)
            )

    def judge_all(self) -> None:
        """Judges the added lines. They share the tally's delay, unless they may have moved."""
        notes = self.report.notes
        if self._may_have_moved:
            for one in self._directions:
                delay_s = self._judge_together([one], _MOVED_SHIFTS_MS) or 0
                if abs(delay_s) > self._noted_from_s:
                    notes.append(
                        f"objects going {one.direction} reach the line {one.line[1]} about "
                        f"{abs(delay_s):g} s {'later' if delay_s < 0 else 'earlier'} than in the "
                        "tally, which was allowed for"
                    )
            return

        self.report.delay_seconds = self._judge_together(self._directions, _TALLY_SHIFTS_MS)
        delay_s = self.report.delay_seconds or 0
        if delay_s > self._noted_from_s:
            notes.append(f"the tally runs about {delay_s:g} s of video late, which was allowed for")
        elif delay_s < -SLACK_S:
            notes.append(
                f"the tally runs about {-delay_s:g} s of video early, or the counts come that "
                "late, which was allowed for"
            )

    def _judge_together(
        self, directions: Sequence[_Direction], limits_ms: tuple[int, int]
    ) -> float | None:
        """Returns the median seconds by which the matched crossings are later than their counts
        suggest; None with fewer than two."""
        delays_s = []
        all_shifts_ms = shifts_of([one.approach for one in directions], self._window, limits_ms)
        for one, shifts_ms in zip(directions, all_shifts_ms, strict=True):
            true, counted = one.approach
            pairs = pairs_of(one.approach, shifts_ms, self._window)
            row = AuditRow(one.line[1], one.direction, matched=len(pairs))
            for index, count_index in pairs.items():
                (at_ms, label), (counted_ms, counted_label) = true[index], counted[count_index]
                if label and label.casefold() != counted_label.casefold():
                    row.other_class += 1
                delays_s.append((at_ms + self._window.middle_ms - counted_ms) / _SECOND_MS)
            self._add_misses(one, row, shifts_ms, pairs)
            shift_ms = round(np.median(shifts_ms or [0]))
            is_shifted = abs(shift_ms) > self._noted_from_s * _SECOND_MS
            self._add_extras(one, row, shift_ms if is_shifted else 0, set(pairs.values()))
            self.report.rows.append(row)
        self._note_changed_delay([ms for shifts_ms in all_shifts_ms for ms in shifts_ms])
        return round(float(np.median(delays_s)), 1) if len(delays_s) > 1 else None

    def _note_changed_delay(self, shifts_ms: Sequence[int]) -> None:
        changes_s = np.abs(np.subtract(shifts_ms, np.median(shifts_ms or [0]))) / _SECOND_MS
        if count := int((changes_s > SLACK_S).sum()):
            self.report.notes.append(
                f"the delay of {count} of the crossings differs from the usual one by up to "
                f"{changes_s.max():.1f} s, which was allowed for. Unless you changed the speed "
                "there, that may hide a miss beside an extra count"
            )

    def _add_misses(
        self, one: _Direction, row: AuditRow, shifts_ms: Sequence[int], pairs: Mapping[int, int]
    ) -> None:
        counted_ms = [at_ms for at_ms, _ in one.approach.counted]
        extras = [one.approach.counted[i] for i in set(range(len(counted_ms))) - {*pairs.values()}]
        for index, (at_ms, label) in enumerate(one.approach.true):
            if index in pairs:
                continue
            reason = NOT_ANALYSED
            crossed_ms = at_ms + shifts_ms[index]
            others = [
                other
                for extra_ms, other in extras
                if -self._window.early_ms <= extra_ms - crossed_ms <= self._window.late_ms
                and are_different_kinds(label, other)
            ]
            if others:
                reason = f"the count at that time has the class {others[0]}; check which is right"
            elif _is_within(crossed_ms, one.analysed):
                reason = self._reason(one.line, row.direction, crossed_ms, counted_ms)
            mistake = AuditMistake("missed", at_ms, row.line, row.direction, label, reason)
            if not self._may_have_moved:
                mistake.at_ms = crossed_ms  # where its video shows it
            if reason == NOT_ANALYSED:
                mistake.kind, mistake.reason = "not analysed", ""
                row.not_analysed += 1
            else:
                row.missed += 1
            self.report.mistakes.append(mistake)
        row.true = row.matched + row.missed

    def _add_extras(
        self, one: _Direction, row: AuditRow, shift_ms: int, matched: Container[int]
    ) -> None:
        for index, (at_ms, label) in enumerate(one.approach.counted):
            crossed_ms = at_ms - self._confirming_ms
            # A late tally can have it only if both the crossing and its key were in watched time.
            was_seen = self._may_have_moved or _is_within(crossed_ms, one.watched)
            if index not in matched and was_seen and _is_within(crossed_ms - shift_ms, one.watched):
                row.extra += 1
                mistake = AuditMistake("extra", at_ms, row.line, row.direction, label)
                self.report.mistakes.append(mistake)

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
