"""Aggregates values over time windows."""

from __future__ import annotations

import math
from typing import Annotated, Any

import msgspec

from edgesdk.errors import GraphError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.state import (
    Nanoseconds,
    NonNegative,
    StateV1,
    check_finite,
    read_state,
)
from edgesdk.values import Classification, Detections, Measurement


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
    """Aggregates over consecutive windows of capture time, aligned to multiples of their length.

    Time is CLOCK_MONOTONIC, or counts from the first frame of a recording. ``value`` is the
    aggregate of the last complete window (null if there is none or it had no numbers), ``frames``
    its frame count, and ``running`` the aggregate of the current window. Migrated windows keep
    their bounds.
    """

    def __init__(self, *, nanoseconds: int, aggregate: str, field: str | None) -> None:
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
        if self._was_imported and self._begin_ns is not None:
            self._was_imported = False
            self._phase_ns = (self._begin_ns - info.origin_ns) % self._nanoseconds
            self._window = self._number(self._begin_ns, info)
        window = self._number(info.capture_mono_ns, info)
        if self._window is not None and window == self._window - 1:
            window = self._window  # timestamp jitter must not reopen a window
        if self._window is not None and window != self._window:
            # The windows in between had no frames, so the last complete one is empty.
            self._closed = self._open if window == self._window + 1 else _Running()
            self._open = _Running()
        self._window = window
        self._begin_ns = info.origin_ns + self._phase_ns + window * self._nanoseconds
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
