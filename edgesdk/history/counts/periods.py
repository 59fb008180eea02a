"""Divides days into the periods of a report, by the clock of this machine's time zone."""

from __future__ import annotations

import math
from datetime import date, datetime, time, timedelta
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from edgesdk.errors import UsageError

_MAX_DAYS = {"hour": 62, "day": 1900}
_HOURLY_BY_DEFAULT = 2  # days
_FIRST_DAY = date(1971, 1, 1)
_HOUR_S = 3600
_WEEK = timedelta(days=7)

UnixPeriod = tuple[int, int]


class CountQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the days from *first* to *last*, which default to today, and one *camera* and *name*
    or all, or else one *place*. *step* defaults to hours for up to two days."""

    first: date | None = msgspec.field(default=None, name="from")
    last: date | None = msgspec.field(default=None, name="to")
    step: Literal["hour", "day"] | None = None
    camera: Annotated[str, Meta(max_length=1000)] = ""
    name: Annotated[str, Meta(max_length=1000)] = ""
    place: Annotated[str, Meta(max_length=1000)] = ""


class ReportPeriods(NamedTuple):
    """Holds the *steps* that have begun, and the same times a week earlier (*previous*)."""

    first: date
    last: date
    step: Literal["hour", "day"]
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
    last = min(query.last or today, today)
    first = query.first or query.last or today
    if not _FIRST_DAY <= first <= last:
        raise UsageError(f"the first day is {first}; expected one from {_FIRST_DAY} to {last}")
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
            steps.append((day_start, day_end))
            previous.append(_bounds(day - _WEEK))
            continue
        for start in range(day_start, min(day_end, int(now_s) + 1), _HOUR_S):
            end = min(start + _HOUR_S, day_end)
            steps.append((start, end))
            previous.append((_week_before(start), _week_before(start) + end - start))

    # A step that has not ended is compared with as much of the earlier one.
    if steps[-1][1] > now_s:
        start, end = previous[-1]
        previous[-1] = start, min(end, max(start + 1, _week_before(math.ceil(now_s))))
    return ReportPeriods(first, last, step, steps, previous, _bounds(today))


def _bounds(day: date) -> UnixPeriod:
    start = datetime.combine(day, time())
    return round(start.timestamp()), round((start + timedelta(days=1)).timestamp())


def _week_before(unix_s: int) -> int:
    return round((datetime.fromtimestamp(unix_s) - _WEEK).timestamp())


def with_offset(unix_s: int) -> str:
    """Returns the local time in ISO 8601, with its UTC offset."""
    return datetime.fromtimestamp(unix_s).astimezone().isoformat()
