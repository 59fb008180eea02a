"""Parses time ranges of recordings."""

from __future__ import annotations

import time
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.errors import UsageError
from edgesdk.support.durations import is_time_of_day

if TYPE_CHECKING:
    from edgesdk.history.store.archive import Archive


class Span(NamedTuple):
    """A time range of an archive, in UTC nanoseconds."""

    archive: Archive
    start_ns: int
    end_ns: int

    def __str__(self) -> str:
        return f"{_local(self.start_ns)} to {_local(self.end_ns)}"


def _local(utc_ns: int) -> str:
    return datetime.fromtimestamp(utc_ns / 1e9).strftime("%Y-%m-%d %H:%M")


def parse_span(since: str, until: str | None) -> tuple[int, int]:
    """Returns ``--from`` and ``--to`` in UTC nanoseconds.

    Raises UsageError if they are ambiguous or in the wrong order.
    """
    from edgesdk.history.store.archive import parse_moment

    now = time.time_ns()
    start = parse_moment(since, now)
    end = now if until is None else parse_moment(until, now)

    day, _, _ = _local(start).partition(" ")
    # Only a relative time changes when the current time moves by a nanosecond.
    is_absolute = parse_moment(since, now + 1) == start
    is_another_day = is_absolute and not _local(now).startswith(day)
    if is_another_day and until is not None and is_time_of_day(until):
        raise UsageError(
            f"{until!r} has no date, but {since!r} is on another day: write "
            f'"{day} {until}" or "today {until}"'
        )
    if start >= end:
        raise UsageError(
            f"{since!r} is {_local(start)}, which is not before {until or 'now'!r}, {_local(end)}"
        )
    return start, end
