"""Finds the events that differ between two runs of an application on the same clip. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.regions.merging import iou
from edgesdk.history.corrections.report import ChangedEvent
from edgesdk.history.events.summary import ResultColumns, StoredEvent, summarise
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.support.time_units import MICROSECOND

_SAME_OBJECT_IOU = 0.5
_SAME_MOMENT_US = 2_000_000


class _Event(NamedTuple):
    """An event with its track's times and boxes, which a crossing and a mere count lack."""

    stored: StoredEvent
    times_us: NDArray[Any]
    boxes: NDArray[Any]

    @property
    def kind(self) -> tuple[str, str, str]:
        """Its class and, of a crossing, its line and direction."""
        line = self.stored.outputs[0] if self.stored.crossing else ""
        return self.stored.label, line, self.stored.direction

    def agreement(self, other: _Event) -> float:
        """Returns in how many frames both have one box; without boxes, their nearness in time."""
        if not len(self.times_us) and not len(other.times_us):
            return max(0, 1 - abs(self.stored.start_us - other.stored.start_us) / _SAME_MOMENT_US)
        _, rows, other_rows = np.intersect1d(self.times_us, other.times_us, return_indices=True)
        return int((iou(self.boxes[rows], other.boxes[other_rows]) > _SAME_OBJECT_IOU).sum())


@dataclass
class EventChanges:
    """Collects the changes of all clips.

    Attributes:
        repeated: How many of the tracks that appear follow an object that already has one.
        seconds: The length of the clips.
        failure: Why a frame had no result, if one had none.
    """

    marks: Sequence[Verdict]
    events: list[ChangedEvent] = field(default_factory=list)
    unchanged: int = 0
    repeated: int = 0
    seconds: float = 0.0
    failure: str = ""

    def add(self, before: ResultColumns, after: ResultColumns) -> None:
        """Compares one application's results on one clip."""
        old_events = dict(enumerate(_events_of(before)))
        new_events = dict(enumerate(_events_of(after)))
        pairs = []
        for old_index, old in old_events.items():
            for new_index, new in new_events.items():
                if old.kind == new.kind:
                    pairs.append((old.agreement(new), old_index, new_index))

        remaining_events = []
        for agreement, old_index, new_index in sorted(pairs, reverse=True):
            if agreement > 0 and old_index in old_events and new_index in new_events:
                remaining_events.append(old_events.pop(old_index))
                del new_events[new_index]
        self.unchanged += len(remaining_events)

        for old in old_events.values():
            self.events.append(_changed(old, "vanishes", marked=self._is_marked_wrong(old.stored)))
        for new in new_events.values():
            self.events.append(_changed(new, "appears", marked=False))
            if half_length := len(new.times_us) / 2:
                self.repeated += any(old.agreement(new) > half_length for old in remaining_events)

    def _is_marked_wrong(self, event: StoredEvent) -> bool:
        """Returns whether *event* is a part of a marked track, between its marked frames."""
        times_by_event: dict[str | int, list[int]] = {}
        for mark in self.marks:
            is_candidate = mark.verdict == "wrong" and mark.label == event.label and event.box
            if is_candidate and iou(np.array(mark.box), np.array(event.box)) > _SAME_OBJECT_IOU:
                times_us = times_by_event.setdefault(mark.event or mark.utc_ns, [])
                times_us.append(mark.utc_ns // MICROSECOND)

        return any(
            min(times_us) <= event.end_us and event.start_us <= max(times_us)
            for times_us in times_by_event.values()
        )


def _events_of(results: ResultColumns) -> list[_Event]:
    events = []
    for stored in summarise(results).events:
        sightings = results.tracks.get(stored.outputs[0])
        if stored.crossing or sightings is None:
            events.append(_Event(stored, np.zeros(0, np.int64), np.zeros((0, 4))))
        else:
            rows = sightings.track == stored.track
            events.append(
                _Event(stored, results.utc_us[sightings.frame[rows]], sightings.box[rows])
            )
    return events


def _changed(
    event: _Event, change: Literal["appears", "vanishes"], *, marked: bool
) -> ChangedEvent:
    label, line, direction = event.kind
    return ChangedEvent(
        change=change,
        label=label,
        line=line,
        direction=direction,
        utc_ns=event.stored.best_us * MICROSECOND,
        box=event.stored.box,
        marked=marked,
    )
