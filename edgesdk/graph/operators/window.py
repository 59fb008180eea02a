"""Aggregates values over time windows."""

from __future__ import annotations

import math
from typing import Annotated, Any

import msgspec

from edgesdk.errors import GraphError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.clock_windows import LOCAL, fits_clock, window_at, zone_of
from edgesdk.graph.operators.state import (
    Nanoseconds,
    NonNegative,
    StateV1,
    check_finite,
    read_state,
)
from edgesdk.support.time_units import SECOND
from edgesdk.values import Classification, Detections, Measurement

_JITTER_NS = 5 * SECOND  # the tolerated difference between capture times and the clock


class _Aggregates(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Aggregates the numbers of one window in constant memory. It is exported, so its fields must
    not change.

    Attributes:
        frames: The number of frames in the window.
        n: How many numbers they had.
        total: The sum of the numbers.
        least: Their minimum.
        most: Their maximum.
        last: The latest one.
    """

    frames: NonNegative = 0
    n: NonNegative = 0
    total: float = 0.0
    least: float = 0.0
    most: float = 0.0
    last: float = 0.0

    def add(self, number: float) -> None:
        self.least = min(self.least, number) if self.n else number
        self.most = max(self.most, number) if self.n else number
        self.n += 1
        self.total += number
        self.last = number

    def result(self, aggregate: str) -> float | None:
        """Returns ``max``, ``min``, ``sum``, ``last`` or ``mean``; None without numbers."""
        if not self.n:
            return None
        aggregates = {"max": self.most, "min": self.least, "sum": self.total, "last": self.last}
        return round(aggregates.get(aggregate, self.total / self.n), 6)


class _WindowState(StateV1, frozen=True):
    """Holds the exported state. *begin_ns* is the start of the *open* window, or None before the
    first frame. *closed* is the last complete window."""

    begin_ns: Nanoseconds | None
    length_ns: Annotated[int, msgspec.Meta(ge=1)]
    open: _Aggregates
    closed: _Aggregates


class Window:
    """Aggregates over consecutive windows of capture time.

    Windows follow the clock of *timezone*. Without one, they follow the local clock if their length
    fits it and the source is live. Otherwise they begin at multiples of their length on
    CLOCK_MONOTONIC, or from the first frame of a file. ``value`` is the aggregate of the last
    complete window (null if there is none or it had no numbers), ``frames`` its frame count, and
    ``running`` the aggregate of the current window. Migrated windows keep their bounds.
    """

    def __init__(
        self, *, nanoseconds: int, aggregate: str, field: str | None, timezone: str | None = None
    ) -> None:
        self._length_ns = nanoseconds
        self._aggregate = aggregate
        self._field = field
        self._has_timezone = timezone is not None
        self._zone = zone_of(timezone or LOCAL)
        self._fits_clock = fits_clock(nanoseconds)

        self._open = _Aggregates()
        self._closed = _Aggregates()
        self._begin_ns: int | None = None  # of the open window, on CLOCK_MONOTONIC
        self._was_imported = False  # since the last step

        # Windows that follow the clock: the start and end of the open one, in UTC.
        self._utc_bounds: tuple[int, int] | None = None
        # Other windows: the index of the open one, and the offset of all from the stream's origin.
        self._index: int | None = None
        self._phase_ns = 0

    def export_state(self) -> dict[str, Any]:
        return {
            "v": 1,
            "begin_ns": self._begin_ns,
            "length_ns": self._length_ns,
            "open": msgspec.to_builtins(self._open),
            "closed": msgspec.to_builtins(self._closed),
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _WindowState)
        if imported.length_ns != self._length_ns:
            raise ValueError("the state was saved with a different window length")
        for window in (imported.open, imported.closed):
            check_finite(window.total, window.least, window.most, window.last)

        self._open = imported.open
        self._closed = imported.closed
        self._was_imported = imported.begin_ns is not None
        self._begin_ns = None if imported.begin_ns is None else imported.begin_ns + ahead_ns

    def step(self, value: Any, info: FrameInfo) -> Measurement:
        is_live = info.origin_ns == 0 and info.capture_utc_ns > 0
        if self._fits_clock and (is_live or self._has_timezone):
            self._advance_on_clock(info)
        else:
            self._advance_from_origin(info)
        self._was_imported = False

        for number in _numbers_in(value, self._field):
            self._open.add(number)
        self._open.frames += 1
        return Measurement(
            "window",
            {
                "aggregate": self._aggregate,
                "seconds": self._length_ns / 1e9,
                "value": self._closed.result(self._aggregate),
                "frames": self._closed.frames,
                "running": self._open.result(self._aggregate),
            },
        )

    def _advance_from_origin(self, info: FrameInfo) -> None:
        """Opens the frame's window, among those that are counted from the stream's origin."""
        if self._was_imported and self._begin_ns is not None:
            self._phase_ns = (self._begin_ns - info.origin_ns) % self._length_ns
            self._index = self._index_at(self._begin_ns, info)

        index = self._index_at(info.capture_mono_ns, info)
        if self._index is not None and index == self._index - 1:
            index = self._index  # timestamp jitter must not reopen a window
        if self._index is not None and index != self._index:
            self._close(is_adjacent=index == self._index + 1)
        self._index = index
        self._begin_ns = info.origin_ns + self._phase_ns + index * self._length_ns

    def _advance_on_clock(self, info: FrameInfo) -> None:
        """Opens the frame's window, among those that follow the time zone's clock."""
        utc_ns = info.capture_utc_ns
        utc_offset_ns = utc_ns - info.capture_mono_ns
        if self._was_imported and self._begin_ns is not None:
            # Without the jitter, the converted start might fall into the previous window.
            within_window_ns = self._begin_ns + utc_offset_ns + _JITTER_NS
            within_window_ns = min(max(within_window_ns, 0), utc_ns)
            self._utc_bounds = window_at(within_window_ns, self._length_ns, self._zone)

        if self._utc_bounds is None:
            self._utc_bounds = window_at(utc_ns, self._length_ns, self._zone)
        else:
            start_ns, end_ns = self._utc_bounds
            if not start_ns - _JITTER_NS <= utc_ns < end_ns:
                self._utc_bounds = window_at(utc_ns, self._length_ns, self._zone)
                self._close(is_adjacent=self._utc_bounds[0] == end_ns)
        self._begin_ns = self._utc_bounds[0] - utc_offset_ns

    def _close(self, *, is_adjacent: bool) -> None:
        # If windows in between had no frames, the last complete one is empty.
        self._closed = self._open if is_adjacent else _Aggregates()
        self._open = _Aggregates()

    def _index_at(self, time_ns: int, info: FrameInfo) -> int:
        return (time_ns - info.origin_ns - self._phase_ns) // self._length_ns


def _numbers_in(value: Any, field: str | None) -> list[float]:
    """Returns the numbers that one frame's *value* contributes to a window over *field*."""
    if isinstance(value, Detections):
        return _numbers_in_detections(value, field)
    if isinstance(value, Classification):
        return [value.scores[0]] if value.scores else []
    if isinstance(value, Measurement):
        return _numbers_in_measurement(value, field)
    return [float(value)] if _is_number(value) else []


def _numbers_in_detections(detections: Detections, field: str | None) -> list[float]:
    if field is None or field == "count":
        return [float(len(detections))]
    if field == "score":
        return [float(score) for score in detections.scores]
    return [float(value) for value in detections.attributes.get(field, ()) if _is_number(value)]


def _numbers_in_measurement(measurement: Measurement, field: str | None) -> list[float]:
    """Raises GraphError if there is no *field* to choose among several numbers."""
    if field is not None:
        value = measurement.fields.get(field)
        return [float(value)] if value is not None and _is_number(value) else []

    numbers = [float(value) for value in measurement.fields.values() if _is_number(value)]
    if len(numbers) > 1:
        raise GraphError(
            f"window: the measurement {measurement.kind!r} has several numbers; name one: "
            f"window(field=...), one of {', '.join(measurement.fields)}"
        )
    return numbers


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)
