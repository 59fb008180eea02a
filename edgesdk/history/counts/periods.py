"""Divides days into the periods of a report, by the clock of this machine's time zone."""

from __future__ import annotations

import math
import re
from datetime import date, datetime, time, timedelta
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from edgesdk.errors import UsageError
from edgesdk.history.counts.logs import SECOND_US, SLOT_US
from edgesdk.support.durations import is_whole_day, parse_time
from edgesdk.support.time_units import SECOND

_MAX_DAYS = {"quarter": 14, "hour": 62, "day": 1900}
_HOURLY_BY_DEFAULT = 2  # days
_FIRST_DAY = date(1971, 1, 1)
_SLOT_S = SLOT_US // SECOND_US
_STEP_S = {"quarter": _SLOT_S, "hour": 3600}
_WEEK = timedelta(days=7)

ReportStep = Literal["quarter", "hour", "day"]
UnixPeriod = tuple[int, int]
_Time = Annotated[str, Meta(max_length=100)]


class CountQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the time from *first* to *last*, and one *camera*, *app* and *name* or all, or else
    one *place*. Each is a whole day, by default today, or a time at a quarter of an hour. *step*
    defaults to hours for up to two days."""

    first: _Time | None = msgspec.field(default=None, name="from")
    last: _Time | None = msgspec.field(default=None, name="to")
    step: ReportStep | None = None
    camera: Annotated[str, Meta(max_length=1000)] = ""
    name: Annotated[str, Meta(max_length=1000)] = ""
    place: Annotated[str, Meta(max_length=1000)] = ""
    app: Annotated[str, Meta(max_length=1000)] = ""


class ReportPeriods(NamedTuple):
    """Holds the *steps* that have begun, and the same times a week earlier (*previous*)."""

    first: date
    last: date
    step: ReportStep
    steps: list[UnixPeriod]
    previous: list[UnixPeriod]
    today: UnixPeriod

    def requested(self) -> list[UnixPeriod]:
        """Returns today, the sum of all steps, that of all previous ones, and then each of both."""
        total = self.steps[0][0], self.steps[-1][1]
        previous_total = self.previous[0][0], self.previous[-1][1]
        return [self.today, total, previous_total, *self.steps, *self.previous]


def report_periods(query: CountQuery, now_s: float) -> ReportPeriods:
    """Returns the periods of *query* at the Unix time *now_s*. Raises UsageError."""
    today = datetime.fromtimestamp(now_s).date()
    to_text = query.last if query.last and query.last.strip().lower() != "now" else "today"
    _, end_s = _span_of(to_text, now_s, is_end=True)
    last = _day_of(end_s - 1)
    start_s, _ = _span_of(query.first or last.isoformat(), now_s)
    first = _day_of(start_s)
    last = min(last, today)
    if not _FIRST_DAY <= first <= last:
        raise UsageError(f"the first day is {first}; expected one from {_FIRST_DAY} to {last}")
    if start_s >= end_s or start_s > now_s:
        latest = with_offset(min(end_s, int(now_s)))
        raise UsageError(
            f"the period begins at {with_offset(start_s)}; expected a time before {latest}"
        )

    day_count = (last - first).days + 1
    step = query.step or ("hour" if day_count <= _HOURLY_BY_DEFAULT else "day")
    if day_count > _MAX_DAYS[step]:
        raise UsageError(f"{day_count} days were requested; by {step}, at most {_MAX_DAYS[step]}")

    steps = []
    previous = []
    for number in range(day_count):
        day = first + timedelta(days=number)
        day_start, day_end = _bounds(day)
        if step == "day":
            start, end = _bounds(day - _WEEK)
            steps.append((max(day_start, start_s), min(day_end, end_s)))
            previous.append(
                (
                    _week_before(start_s) if start_s > day_start else start,
                    _week_before(end_s) if end_s < day_end else end,
                )
            )
            continue
        for step_start in range(day_start, min(day_end, int(now_s) + 1), _STEP_S[step]):
            start = max(step_start, start_s)
            end = min(step_start + _STEP_S[step], day_end, end_s)
            if start < end:
                steps.append((start, end))
                previous.append((_week_before(start), _week_before(start) + end - start))

    # A step that has not ended is compared with as much of the earlier one.
    if steps[-1][1] > now_s:
        start, end = previous[-1]
        previous[-1] = start, min(end, max(start + 1, _week_before(math.ceil(now_s))))
    return ReportPeriods(first, last, step, steps, previous, _bounds(today))


def with_quarters_of(query: CountQuery, start_ns: int, end_ns: int) -> CountQuery:
    """Returns *query* for the quarters of an hour from that of *start_ns* to that of *end_ns*."""
    first_s = start_ns // SECOND // _SLOT_S * _SLOT_S
    last_s = end_ns // SECOND // _SLOT_S * _SLOT_S
    first, last = with_offset(first_s), with_offset(last_s + _SLOT_S)
    return msgspec.structs.replace(query, first=first, last=last)


def absolute_time(text: str, now_s: float, *, is_end: bool = False) -> str:
    """Returns a day or time of a query in ISO 8601. Raises UsageError."""
    start_s, end_s = _span_of(text, now_s, is_end=is_end)
    return with_offset(start_s) if start_s == end_s else _day_of(start_s).isoformat()


def _span_of(text: str, now_s: float, *, is_end: bool = False) -> UnixPeriod:
    """Returns the bounds of a day, or a time twice. Raises UsageError."""
    # A query string turns the plus of an offset into a space.
    text = re.sub(r"(T[0-9:]+) (?=[0-9]{2}:[0-9]{2}$)", r"\1+", text)
    try:
        unix_s, rest_ns = divmod(parse_time(text, round(now_s * SECOND)), SECOND)
    except ValueError as error:
        raise UsageError(f"{text!r}: {error}") from None
    if is_whole_day(text):
        return _bounds(_day_of(unix_s))

    _, midnight_s = _bounds(_day_of(unix_s))
    if is_end and midnight_s - unix_s in (1, 60):  # 23:59:59 and 23:59 mean the end of the day
        return midnight_s, midnight_s

    before_s = unix_s - unix_s % _SLOT_S
    if rest_ns or before_s != unix_s:
        choices = (
            f"{datetime.fromtimestamp(s):%Y-%m-%d %H:%M}" for s in (before_s, before_s + _SLOT_S)
        )
        raise UsageError(
            f"{text!r}: counts are reported by quarters of an hour; write {' or '.join(choices)}. "
            "For any other period, query the SQL table crossings"
        )
    return unix_s, unix_s


def _day_of(unix_s: int) -> date:
    return datetime.fromtimestamp(unix_s).date()


def _bounds(day: date) -> UnixPeriod:
    start = datetime.combine(day, time())
    return round(start.timestamp()), round((start + timedelta(days=1)).timestamp())


def _week_before(unix_s: int) -> int:
    return round((datetime.fromtimestamp(unix_s) - _WEEK).timestamp())


def with_offset(unix_s: int) -> str:
    """Returns the local time in ISO 8601, with its UTC offset."""
    return datetime.fromtimestamp(unix_s).astimezone().isoformat()
