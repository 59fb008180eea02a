"""Counts the events of a custom operator, and limits their rate in capture time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from edgesdk.graph.events import Event
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators import EVENT_COUNT
from edgesdk.graph.operators.state import NonNegative, StateV1, read_state, track_ids
from edgesdk.support.time_units import MINUTE
from edgesdk.values import Detections, Measurement

MAX_PER_MINUTE = 300


class _EventCountState(StateV1, frozen=True):
    total: NonNegative


class EventCount:
    """Lists a frame's ``events``, each with the ``boxes`` of its visible tracks, and their
    ``total``. A frame that exceeds the limit has the number of ``discarded`` events."""

    def __init__(self) -> None:
        self.totals = {"total": 0}
        self._allowance = float(MAX_PER_MINUTE)
        self._last_ns = 0

    def export_state(self) -> dict[str, Any]:
        return {"v": 1, **self.totals}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        self.totals = {"total": read_state(state, _EventCountState).total}

    def step(self, events: Sequence[Event], *others: Any) -> Measurement:
        """*others* are the streams of tracks before the operator, and the FrameInfo."""
        *sources, info = others
        accepted = events[: self._admit(len(events), info)]
        self.totals["total"] += len(accepted)

        boxes: dict[int, list[float]] = {}
        for tracks in sources if accepted else ():
            boxes |= _boxes_by_track(tracks)
        items = []
        for event in accepted:
            visible = [boxes[track] for track in event.tracks if track in boxes]
            items.append({**event.to_json(), "boxes": visible})
        fields: dict[str, Any] = {**self.totals, "events": items}
        if len(accepted) < len(events):
            fields["discarded"] = len(events) - len(accepted)
        return Measurement(EVENT_COUNT, fields)

    def _admit(self, count: int, info: FrameInfo) -> int:
        """Returns how many of *count* events a token bucket lets through."""
        earned = MAX_PER_MINUTE * max(info.capture_mono_ns - self._last_ns, 0) / MINUTE
        self._last_ns = info.capture_mono_ns
        self._allowance = min(self._allowance + earned, MAX_PER_MINUTE)
        admitted = min(count, int(self._allowance + 1e-6))  # five fifths may be less than one
        self._allowance -= admitted
        return admitted


def events_of(value: Measurement) -> list[Event]:
    """Returns the events that an :class:`EventCount` has listed."""
    items = value.fields["events"]
    return [Event(one["label"], one["tracks"], one["fields"], one["attributes"]) for one in items]


def is_event_count(value: object) -> bool:
    return isinstance(value, Measurement) and value.kind == EVENT_COUNT and "events" in value.fields


def _boxes_by_track(tracks: Detections) -> dict[int, list[float]]:
    boxes = tracks.boxes.astype(float).round(2).tolist()
    return dict(zip(track_ids(tracks), boxes, strict=False))
