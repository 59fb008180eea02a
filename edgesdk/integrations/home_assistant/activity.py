"""Follows every result of a node, for what a snapshot misses: events, occupancy and failures."""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.operators.state import track_ids
from edgesdk.integrations.home_assistant.events import ObjectEvent, ObjectEvents, tracks_inside
from edgesdk.integrations.home_assistant.outputs import StreamName, output_name
from edgesdk.support.log import ThrottledLogger
from edgesdk.values import Measurement

if TYPE_CHECKING:
    from edgesdk.graph.frames import FrameView
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline.results import FrameResult, ResultOrigin
    from edgesdk.runtime.pipeline.stages import Stage

_seldom = ThrottledLogger(logging.getLogger(__name__))

_MAX_EVENTS = 256
_EVENT_AGE_S = 30.0  # after a longer outage, a notification would mislead
_IMAGE_SIDE = 1280
_BOX_COLOUR = (60, 220, 255)
_VACANT_S = 3.0
# A motion gate may hold all frames after an empty one, so that no second one confirms it.
_UNCONFIRMED_S = 60.0
_FAILING_FRAMES, _FAILING_S = 5, 10.0


@dataclass
class _Run:
    """Consecutive frames that have something in common."""

    frames: int = 0
    first_s: float = 0.0
    last_s: float = 0.0
    reason: str = ""

    def extend(self, now_s: float, reason: str = "") -> None:
        if not self.frames:
            self.first_s = now_s
        self.frames += 1
        self.last_s, self.reason = now_s, reason


class ActivityTracker:
    """Collects results on the dispatcher, for the publisher's thread. Thread-safe.

    allows_image: returns whether the frames of a camera's events may be published.
    feed_of: returns the feed of a shared camera, which is a new one whenever it has moved here.
    """

    def __init__(
        self,
        allows_image: Callable[[str], bool],
        clock: Callable[[], float] = time.monotonic,
        feed_of: Callable[[str], CameraFeed | None] = lambda camera: None,
    ) -> None:
        self._allows_image, self._clock = allows_image, clock
        self._feed_of = feed_of
        self._seen_feeds: WeakSet[CameraFeed] = WeakSet()
        self._lock = threading.Lock()
        self._objects: defaultdict[str, ObjectEvents] = defaultdict(ObjectEvents)
        self._events: deque[tuple[float, str, dict[str, Any]]] = deque(maxlen=_MAX_EVENTS)
        self._images: dict[str, NDArray[np.uint8]] = {}
        self._empty: dict[str, _Run] = {}  # since each zone was last occupied
        self._unanalysed: defaultdict[StreamName, _Run] = defaultdict(_Run)

    def on_result(self, result: FrameResult) -> None:
        """Takes a result. Never blocks or raises."""
        record = result.record
        stream = record.app, record.camera
        try:
            if result.origin is not None:
                self._take(stream, result.origin, result.values or {})
                return
            with self._lock:
                self._unanalysed[stream].extend(self._clock(), f"{record.state} ({record.reason})")
        except Exception as error:  # a custom operator's tracks must not stop the dispatcher
            message = f"cannot report the events of camera {record.camera} to Home Assistant"
            _seldom.warn(message, error, time.monotonic_ns())

    def is_occupied(self, zone: str) -> bool:
        """Returns whether the zone with this :func:`output_name` has an object, or just had one."""
        with self._lock:
            empty = self._empty.get(zone)
            if empty is None or not empty.frames:
                return empty is not None
            return self._clock() - empty.first_s < (
                _UNCONFIRMED_S if empty.frames == 1 else _VACANT_S
            )

    def failures(self) -> dict[StreamName, str]:
        """Returns the reason for each stream whose frames have long been dropped or failing."""
        with self._lock:
            return {
                stream: f"no frame is analysed; the last one: {run.reason}"
                for stream, run in self._unanalysed.items()
                if run.frames >= _FAILING_FRAMES and run.last_s - run.first_s >= _FAILING_S
            }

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
        return {camera: _jpeg(image) for camera, image in images.items()}, events

    def _take(self, stream: StreamName, origin: ResultOrigin, outputs: Mapping[str, Any]) -> None:
        app, camera = stream
        feed = self._feed_of(camera)
        if feed is not None and feed not in self._seen_feeds:
            self._seen_feeds.add(feed)
            self._objects[camera] = ObjectEvents(is_continued=feed.has_predecessor)
        events = self._objects[camera].update(app, origin, outputs)
        if events:
            view = origin.view if self._allows_image(camera) else None
            if view is not None and view.reduced is not None and view.reduced.lacks_detail():
                view.reduced.request_detail(partial(self._queue_events, camera, events, view))
            else:
                self._queue_events(camera, events, view)

        occupied = {stage.index for stage in origin.stages if _shows_occupant(stage, origin)}
        with self._lock:
            now_s = self._clock()
            self._unanalysed.pop(stream, None)
            for output, index in origin.outputs.items():
                zone = output_name(stream, output)
                if index in occupied:
                    self._empty[zone] = _Run()
                elif zone in self._empty:
                    self._empty[zone].extend(now_s)

    def _queue_events(
        self, camera: str, events: Sequence[ObjectEvent], view: FrameView | None
    ) -> None:
        image = None if view is None else _marked_copy(view, events)
        with self._lock:
            now_s = self._clock()
            self._events.extend((now_s, camera, event.attributes) for event in events)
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
    return not set(detected).isdisjoint(tracks_inside(measurement.fields))


def _marked_copy(view: FrameView, events: Sequence[ObjectEvent]) -> NDArray[np.uint8]:
    """Returns the frame in BGR, small enough for a notification, with the objects' boxes."""
    import cv2

    height, width = view.image.shape[:2]
    scale = min(1.0, _IMAGE_SIDE / max(width, height))
    size = max(1, round(width * scale)), max(1, round(height * scale))
    image = cv2.resize(view.image, size)
    if view.colour != "BGR":
        conversion = cv2.COLOR_RGB2BGR if view.colour == "RGB" else cv2.COLOR_GRAY2BGR
        image = cv2.cvtColor(image, conversion)
    for box in (event.box for event in events if event.box is not None):
        corners = np.clip(np.nan_to_num(box) * scale, 0, _IMAGE_SIDE).astype(int).tolist()
        cv2.rectangle(image, corners[:2], corners[2:], _BOX_COLOUR, 2)
    return np.asarray(image, np.uint8)


def _jpeg(image: NDArray[np.uint8]) -> bytes:
    import cv2

    return cv2.imencode(".jpg", image, (cv2.IMWRITE_JPEG_QUALITY, 80))[1].tobytes()
