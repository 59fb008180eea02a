"""Finds the windows of time that begin at round times of a time zone's clock. Pure."""

from __future__ import annotations

from datetime import datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from edgesdk.support.time_units import DAY, HOUR, SECOND

LOCAL = "local"

_MINUTE = 60 * SECOND


def fits_clock(length_ns: int) -> bool:
    """Returns whether *length_ns* is whole minutes that divide an hour, or hours that divide a
    day."""
    if length_ns <= HOUR:
        return length_ns % _MINUTE == 0 and HOUR % length_ns == 0
    return length_ns % HOUR == 0 and DAY % length_ns == 0


def zone_of(name: str) -> tzinfo | None:
    """Returns an IANA time zone, or None for ``local``. Raises ValueError if it is unknown."""
    try:
        return None if name == LOCAL else ZoneInfo(name)
    except (LookupError, OSError):
        raise ValueError(f"unknown time zone {name!r}") from None


def window_at(utc_ns: int, length_ns: int, zone: tzinfo | None) -> tuple[int, int]:
    """Returns the start and end, in UTC nanoseconds, of the window that contains *utc_ns*.

    *length_ns* must fit the clock. Windows of several hours stretch or shrink when the clock is
    changed, so a day may have 23 or 25 hours. An hour that the clock repeats is two windows.
    """
    moment = datetime.fromtimestamp(utc_ns // SECOND, zone)
    if length_ns <= HOUR:
        offset_in_hour_ns = moment.minute * _MINUTE + moment.second * SECOND + utc_ns % SECOND
        start_ns = utc_ns - offset_in_hour_ns % length_ns
        return start_ns, start_ns + length_ns

    hours = length_ns // HOUR
    start = moment.replace(hour=moment.hour // hours * hours, minute=0, second=0, fold=0)
    end = start + timedelta(hours=hours)  # on the clock, not in elapsed time
    return round(start.timestamp()) * SECOND, round(end.timestamp()) * SECOND
