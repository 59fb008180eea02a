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

_JITTER_NS = 5 * SECOND  # between capture times and the clock


class _Running(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Computes five aggregates of *n* numbers as they come, in constant memory."""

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
        if not self.n:
            return None
        aggregates = {"max": self.most, "min": self.least, "sum": self.total, "last": self.last}
        return round(aggregates.get(aggregate, self.total / self.n), 6)


class _WindowState(StateV1, frozen=True):
    """begin_ns: of the open window; None before the first frame."""

    begin_ns: Nanoseconds | None
    length_ns: Annotated[int, msgspec.Meta(ge=1)]
    open: _Running
    closed: _Running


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
        self._has_timezone = timezone is not None
        self._zone = zone_of(timezone or LOCAL)
        self._fits_clock = fits_clock(nanoseconds)
        self._bounds: tuple[int, int] | None = None  # of the open window on the clock, in UTC
        self._nanoseconds = nanoseconds
        self._aggregate = aggregate
        self._field = field
        self._window: int | None = None
        self._open = _Running()
        self._closed = _Running()
        self._phase_ns = 0
        self._begin_ns: int | None = None  # of the open window
        self._was_imported = False

    def export_state(self) -> dict[str, Any]:
        return {
            "v": 1,
            "begin_ns": self._begin_ns,
            "length_ns": self._nanoseconds,
            "open": msgspec.to_builtins(self._open),
            "closed": msgspec.to_builtins(self._closed),
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _WindowState)
        if imported.length_ns != self._nanoseconds:
            raise ValueError("the state was saved with a different window length")
        for sums in (imported.open, imported.closed):
            check_finite(sums.total, sums.least, sums.most, sums.last)
        self._open, self._closed = imported.open, imported.closed
        self._was_imported = imported.begin_ns is not None
        self._begin_ns = None if imported.begin_ns is None else imported.begin_ns + ahead_ns

    def step(self, value: Any, info: FrameInfo) -> Measurement:
        is_live = info.origin_ns == 0 and info.capture_utc_ns > 0
        if self._fits_clock and (is_live or self._has_timezone):
            self._advance_on_clock(info)
        else:
            self._advance(info)
        self._was_imported = False

        for number in self._numbers(value):
            self._open.add(number)
        self._open.frames += 1
        return Measurement(
            "window",
            {
                "aggregate": self._aggregate,
                "seconds": self._nanoseconds / 1e9,
                "value": self._closed.result(self._aggregate),
                "frames": self._closed.frames,
                "running": self._open.result(self._aggregate),
            },
        )

    def _advance(self, info: FrameInfo) -> None:
        if self._was_imported and self._begin_ns is not None:
            self._phase_ns = (self._begin_ns - info.origin_ns) % self._nanoseconds
            self._window = self._number(self._begin_ns, info)
        window = self._number(info.capture_mono_ns, info)
        if self._window is not None and window == self._window - 1:
            window = self._window  # timestamp jitter must not reopen a window
        if self._window is not None and window != self._window:
            self._close(is_adjacent=window == self._window + 1)
        self._window = window
        self._begin_ns = info.origin_ns + self._phase_ns + window * self._nanoseconds

    def _advance_on_clock(self, info: FrameInfo) -> None:
        utc_ns = info.capture_utc_ns
        utc_ahead_ns = utc_ns - info.capture_mono_ns
        if self._was_imported and self._begin_ns is not None:
            begin_ns = min(max(self._begin_ns + utc_ahead_ns + _JITTER_NS, 0), utc_ns)
            self._bounds = window_at(begin_ns, self._nanoseconds, self._zone)

        before = self._bounds
        if before is None or not before[0] - _JITTER_NS <= utc_ns < before[1]:
            bounds = window_at(utc_ns, self._nanoseconds, self._zone)
            if before is not None:
                self._close(is_adjacent=bounds[0] == before[1])
        else:
            bounds = before
        self._bounds = bounds
        self._begin_ns = bounds[0] - utc_ahead_ns

    def _close(self, *, is_adjacent: bool) -> None:
        # If windows in between had no frames, the last complete one is empty.
        self._closed = self._open if is_adjacent else _Running()
        self._open = _Running()

    def _number(self, at_ns: int, info: FrameInfo) -> int:
        return (at_ns - info.origin_ns - self._phase_ns) // self._nanoseconds

    def _numbers(self, value: Any) -> list[float]:
        field = self._field
        if isinstance(value, Detections):
            if field is None or field == "count":
                return [float(len(value))]
            if field == "score":
                return [float(score) for score in value.scores]
            if field in value.attributes:
                return [float(v) for v in value.attributes[field] if _is_number(v)]
            return []
        if isinstance(value, Classification):
            return [value.scores[0]] if value.scores else []
        if isinstance(value, Measurement):
            if field is not None:
                field_value = value.fields.get(field)
                return (
                    [float(field_value)]
                    if field_value is not None and _is_number(field_value)
                    else []
                )
            numbers = [float(v) for v in value.fields.values() if _is_number(v)]
            if len(numbers) > 1:
                raise GraphError(
                    f"window: the measurement {value.kind!r} has several numbers; name one: "
                    f"window(field=...), one of {', '.join(value.fields)}"
                )
            return numbers
        return [float(value)] if _is_number(value) else []


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)
