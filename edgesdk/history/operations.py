"""The requests of the web UI about one node's history, from that node or from a peer."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import numpy as np

from edgesdk.errors import CaptureError, HistoryError, UsageError
from edgesdk.history.counts.node_counts import CountReader, CountRequest
from edgesdk.history.counts.repeated_events import repeated_crossings
from edgesdk.history.events.index import (
    MAX_EVENTS,
    EventIndex,
    EventQuery,
    EventRow,
    Position,
    bounded_names,
)
from edgesdk.history.events.marks import show_marks
from edgesdk.history.events.summary import PEAK_US, highest
from edgesdk.history.frame_details import FrameDetails
from edgesdk.history.mark_operations import CHANGES, MarkOperations
from edgesdk.history.operation_body import BoundedName, OperationBody, converted
from edgesdk.history.store.archive import Archive
from edgesdk.support.snapshot import OwnerPeriod
from edgesdk.support.time_units import HOUR, MICROSECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.video.playback import ClipStore
    from edgesdk.runtime import Node

_TIMELINE_STEPS = 240
_COUNTING_S = 2.0  # a request that takes longer returns what it has
_MAX_NOTES = 5
_OVERLAY_NS = 120 * SECOND


class NodeEvents(msgspec.Struct):
    """Holds one node's page of events; see :class:`~edgesdk.history.events.index.FoundEvents`.

    *cameras* maps the names of those with stored data to their titles. It is None if the node has
    no history. *zones* is None in the replies of releases that ignore the filter by zone.
    *shared* names the cameras that have ``nodes``, and *duplicates* the periods in which the node
    ran one at the same time as a node that kept it, if either has release 0.5. Later releases have
    a *source*, and name the other sources that have the *repeated* crossings, by event id.
    """

    events: Annotated[list[EventRow], msgspec.Meta(max_length=MAX_EVENTS)] = []
    next: Position | None = None
    labels: list[BoundedName] = []
    notes: list[str] = []
    cameras: dict[BoundedName, BoundedName] | None = None
    zones: list[BoundedName] | None = None
    shared: list[BoundedName] = []
    duplicates: list[OwnerPeriod] = []
    source: BoundedName | None = None
    repeated: dict[str, list[BoundedName]] = {}


class HistoryOperations:
    """Runs operations on *archive*; *plan* returns what the node runs now. Thread-safe."""

    def __init__(
        self,
        archive: Archive,
        plan: Callable[[], ExecutionPlan | None],
        access: CameraAccess,
        node: Node | None = None,
    ) -> None:
        self._archive = archive
        self._access = access
        self._index = EventIndex(archive, access.owns)
        self._counts = CountReader(archive, self._index, access, plan)
        self._frames = FrameDetails(archive, plan)
        self._marks = MarkOperations(archive, self._index, access, plan, node)
        self._store: ClipStore | None = None
        self._lock = threading.Lock()

    def run(self, operation: str, body: Any, caller: str | None = None) -> Any:
        """Returns the result as plain data or structs. Raises UsageError and HistoryError.

        *caller* is the name of the requesting peer, empty for an administrator's certificate, and
        None for this node's own UI.
        """
        try:
            self._archive.check_version()
            if operation == "events":
                return self._events(converted(body, EventQuery), caller)
            if operation == "counts":
                return self._counts.read(converted(body, CountRequest), caller, _COUNTING_S)
            if operation == "learning":
                return self._marks.status(caller)
            if operation in CHANGES:
                return self._marks.change(operation, body, caller)

            request = converted(body, OperationBody)
            if operation == "timeline":
                return self._timeline(request.at_ns, request.until_ns, caller)

            camera_operation = self._camera_operation(operation, request)
            if camera_operation is None:
                raise UsageError(f"the operation {operation[:80]!r} is unknown to this version")
            if request.camera not in self._archive.cameras():
                return None
            if refusal := self._access.refusal(request.camera, caller):
                raise UsageError(refusal)
            return camera_operation()
        except CaptureError:  # the file is damaged, or has just expired
            return None
        except OSError as error:
            raise HistoryError(f"{error.filename}: {error.strerror}") from None

    def _camera_operation(self, name: str, body: OperationBody) -> Callable[[], Any] | None:
        """Returns the operation *name* on one camera, whose frames need permission."""
        frames = self._frames
        camera = body.camera
        operations: dict[str, Callable[[], Any]] = {
            "image": lambda: frames.image(camera, body.at_ns),
            "thumbnail": lambda: frames.thumbnail(camera, body.at_ns, body.box),
            "moment": lambda: frames.frame_outputs(camera, body.at_ns),
            "why": lambda: frames.trace(camera, body.at_ns, body.place),
            "locate": lambda: self._locate(body),
            "overlay": lambda: self._overlay(body),
            "playback": lambda: self._clips.playback(
                camera, body.at_ns, body.codecs, seek=body.seek
            ),
            "export": lambda: self._export(body),
            "read": lambda: self._clips.read(camera, body.clip, body.offset, body.length),
        }
        return operations.get(name)

    @property
    def _clips(self) -> ClipStore:
        from edgesdk.history.video.playback import ClipStore  # loads FFmpeg

        with self._lock:
            self._store = self._store or ClipStore(self._archive)
            return self._store

    def _events(self, query: EventQuery, caller: str | None) -> NodeEvents:
        titles = self._access.titles(self._archive.cameras(), caller)
        cameras = [name for name in titles if query.camera in ("", name)]
        page = self._index.search(query, cameras, self._access.node)

        events_by_hour: dict[tuple[str, int], list[EventRow]] = {}
        for event in page.events:
            event.title = titles[event.camera]
            hour = event.best_us * MICROSECOND // HOUR
            events_by_hour.setdefault((event.camera, hour), []).append(event)
        for (camera, _), events in events_by_hour.items():
            self._mark_recorded(camera, events, caller)
        with suppress(OSError):  # unreadable marks must not hide the events
            show_marks(self._archive, self._index, page.events)

        return NodeEvents(
            events=page.events,
            next=page.next,
            labels=bounded_names(page.labels),
            notes=list(dict.fromkeys(page.notes))[:_MAX_NOTES],
            cameras=titles,
            zones=bounded_names(page.zones),
            shared=self._access.shared_cameras(),
            duplicates=self._access.duplicate_periods(),
            source=self._access.owner,
            repeated=self._repeated(page.events),
        )

    def _repeated(self, events: list[EventRow]) -> dict[str, list[str]]:
        events_by_hour: dict[tuple[str, int], list[EventRow]] = {}
        for event in events:
            hour = event.start_us * MICROSECOND // HOUR
            events_by_hour.setdefault((event.camera, hour), []).append(event)

        repeated: dict[str, list[str]] = {}
        for (camera, _), hour_events in events_by_hour.items():
            folder = self._archive.root / camera
            repeated |= repeated_crossings(folder, self._access.owner, hour_events, self._index)
        return repeated

    def _mark_recorded(self, camera: str, events: list[EventRow], caller: str | None) -> None:
        """Sets ``video`` of those *events* that have a recorded frame within a second."""
        times_ns = np.array([event.best_us * MICROSECOND for event in events])
        span = int(times_ns.min()) - SECOND, int(times_ns.max()) + SECOND
        is_private = bool(self._access.refusal(camera, caller))

        for _, rows in self._archive.indexes(camera, *span):
            frame_times_ns = np.sort(rows["utc_ns"])
            first, end = np.searchsorted(frame_times_ns, [times_ns - SECOND, times_ns + SECOND])
            for index in np.flatnonzero(first < end):
                events[index].video = "private" if is_private else "recorded"

    def _timeline(self, start_ns: int, end_ns: int, caller: str | None) -> Mapping[str, Any]:
        """Returns each camera's recorded periods, and its object counts per time step."""
        titles = self._access.titles(self._archive.cameras(), caller)
        start_us = start_ns // 1000
        end_us = end_ns // 1000
        step_us = max(PEAK_US, (end_us - start_us) // _TIMELINE_STEPS)

        peaks: Mapping[str, list[tuple[int, int]]] = {}
        note = ""
        is_complete = True
        try:
            peaks, is_complete = self._index.peaks(list(titles), start_us, end_us, step_us)
        except HistoryError as error:
            note = str(error)

        cameras = {}
        for camera, title in titles.items():
            relative_peaks = (
                (time_us - start_us, count) for time_us, count in peaks.get(camera, ())
            )
            periods = self._archive.recorded(camera, start_ns, end_ns)
            cameras[camera] = {
                "title": title,
                "video": [[begin // 1_000_000, end // 1_000_000] for begin, end in periods],
                "found": [
                    [time_us // step_us, count, (start_us + time_us) // 1000]
                    for time_us, count in highest(relative_peaks, step_us)
                ],
                "refusal": self._access.refusal(camera, caller),
            }
        return {
            "step_ms": step_us / 1000,
            "cameras": cameras,
            "note": note,
            "complete": is_complete,
        }

    def _locate(self, body: OperationBody) -> float | None:
        """Returns the time at which a playback would begin."""
        start_ns = self._archive.playback_start(body.camera, body.at_ns, seek=body.seek)
        return None if start_ns is None else start_ns / 1e6

    def _overlay(self, body: OperationBody) -> Any:
        with suppress(HistoryError):  # the video plays anyway, and the frame's note has the reason
            end_ns = min(body.until_ns, body.at_ns + _OVERLAY_NS)
            return self._frames.overlay(body.camera, body.at_ns, end_ns)
        return {}

    def _export(self, body: OperationBody) -> Any:
        def overlay(start_ns: int, end_ns: int) -> Any:
            return self._frames.overlay(body.camera, start_ns, end_ns + SECOND)

        span = body.at_ns, body.until_ns
        return self._clips.export(body.camera, *span, overlay if body.boxes else None)
