"""Follows every result of a node, for what a snapshot misses: events, occupancy and measures."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.operators.state import track_ids
from edgesdk.integrations.event_images import as_jpeg, marked_copy, when_detailed
from edgesdk.integrations.home_assistant.measures import Measures
from edgesdk.integrations.home_assistant.outputs import output_name
from edgesdk.integrations.object_events import NodeObjectEvents, ObjectEvent, seconds_inside
from edgesdk.integrations.problems import StreamName
from edgesdk.support.log import ThrottledLogger
from edgesdk.values import Measurement

if TYPE_CHECKING:
    from edgesdk.graph.frames import FrameView
    from edgesdk.runtime.delivery.results import FrameResult, ResultOrigin
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline.stages import Stage
    from edgesdk.support.speeds import SpeedUnit

_seldom = ThrottledLogger(logging.getLogger(__name__))

_MAX_EVENTS = 2048  # well above one output's burst, which must not displace the others' events
_EVENT_AGE_S = 30.0  # after a longer outage, a notification would mislead
_VACANT_S = 3.0
# A motion gate may hold all frames after an empty one, so that no second one confirms it.
_UNCONFIRMED_S = 60.0


@dataclass
class _Run:
    """Consecutive frames in which a zone was empty."""

    frames: int = 0
    first_s: float = 0.0

    def extend(self, now_s: float) -> None:
        if not self.frames:
            self.first_s = now_s
        self.frames += 1


class ActivityTracker:
    """Collects results on the dispatcher, for the publisher's thread. Thread-safe.

    *allows_image* returns whether the frames of a camera's events may be published. *feed_of*
    returns the feed of a shared camera, which is a new one whenever it has moved here.
    """

    def __init__(
        self,
        allows_image: Callable[[str], bool],
        clock: Callable[[], float] = time.monotonic,
        feed_of: Callable[[str], CameraFeed | None] = lambda camera: None,
        speed_unit: Callable[[], SpeedUnit] = lambda: "km/h",
    ) -> None:
        self._allows_image = allows_image
        self._clock = clock
        self._speed_unit = speed_unit
        self._lock = threading.Lock()
        self._measures = Measures()
        self._objects = NodeObjectEvents(feed_of)
        self._events: deque[tuple[float, str, dict[str, Any]]] = deque(maxlen=_MAX_EVENTS)
        self._images: dict[str, NDArray[np.uint8]] = {}
        self._empty: dict[str, _Run] = {}  # since each zone was last occupied

    def on_result(self, result: FrameResult) -> None:
        """Takes a result. Never blocks or raises."""
        record = result.record
        stream = record.app, record.camera
        try:
            if result.origin is not None:
                self._take(stream, result.origin, result.values or {})
        except Exception as error:  # a custom operator's tracks must not stop the dispatcher
            message = f"cannot report the events of camera {record.camera} to Home Assistant"
            _seldom.warn(message, error, time.monotonic_ns())

    def is_occupied(self, zone: str) -> bool:
        """Returns whether the zone with this :func:`output_name` has an object, or just had one."""
        with self._lock:
            empty = self._empty.get(zone)
            if empty is None:  # it was never occupied
                return False
            if not empty.frames:
                return True
            hold_s = _UNCONFIRMED_S if empty.frames == 1 else _VACANT_S
            return self._clock() - empty.first_s < hold_s

    def measure(self, sensor: str) -> float | None:
        """Returns the value of a sensor for speeds or stays; None if it has none yet."""
        with self._lock:
            return self._measures.value(sensor, self._speed_unit(), self._clock())

    def take_events(
        self, cameras: Container[str]
    ) -> tuple[dict[str, bytes], list[tuple[str, dict[str, Any]]]]:
        """Returns the newest JPEG of each of *cameras* and their recent events, once."""
        with self._lock:
            images = {name: self._images.pop(name) for name in [*self._images] if name in cameras}
            oldest_s = self._clock() - _EVENT_AGE_S
            recent = [entry for entry in self._events if entry[0] >= oldest_s]
            events = [(camera, event) for _, camera, event in recent if camera in cameras]
            self._events.clear()
            self._events.extend(entry for entry in recent if entry[1] not in cameras)
        return {camera: as_jpeg(image) for camera, image in images.items()}, events

    def _take(self, stream: StreamName, origin: ResultOrigin, outputs: Mapping[str, Any]) -> None:
        app, camera = stream
        events = self._objects.update(app, camera, origin, outputs)
        events = [event for event in events if not event.is_repeat]
        if events:
            view = origin.view if self._allows_image(camera) else None
            when_detailed(view, partial(self._queue_events, camera, events, view))

        occupied = {stage.index for stage in origin.stages if _shows_occupant(stage, origin)}
        counted = {stage.index: stage.planned.counts for stage in origin.stages}
        with self._lock:
            now_s = self._clock()
            for output, index in origin.outputs.items():
                name = output_name(stream, output)
                if index in occupied:
                    self._empty[name] = _Run()
                elif name in self._empty:
                    self._empty[name].extend(now_s)

                value = origin.values.get(index)
                fields = value.fields if isinstance(value, Measurement) else {}
                if counted.get(index) == "zone" and "exits" in fields:
                    self._measures.take_zone(name, fields, now_s)
                elif counted.get(index) == "line" and fields:
                    self._measures.take_line(name, fields)

    def _queue_events(
        self, camera: str, events: Sequence[ObjectEvent], view: FrameView | None
    ) -> None:
        boxes = [box for event in events for box in event.boxes]
        image = None if view is None else marked_copy(view, boxes)
        with self._lock:
            now_s = self._clock()
            unit = self._speed_unit()
            self._events.extend((now_s, camera, event.attributes_in(unit)) for event in events)
            if image is not None:
                self._images[camera] = image


def _shows_occupant(stage: Stage, origin: ResultOrigin) -> bool:
    """Returns whether *stage* is a zone with a track that was detected in this frame.

    A zone also lists a track that was just missed, and a gate may hold all later frames.
    """
    measurement = origin.values.get(stage.index)
    if not stage.planned.is_zone or not isinstance(measurement, Measurement):
        return False
    detected = track_ids(origin.values[stage.inputs[0]])
    return not set(detected).isdisjoint(seconds_inside(measurement.fields))
