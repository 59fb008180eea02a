"""Answers the requests in :mod:`~edgesdk.history.view_requests` from one node's history."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from edgesdk.errors import CaptureError, HistoryError, UsageError
from edgesdk.history import view_requests as requests
from edgesdk.history.counts.camera_counts import CameraCounts
from edgesdk.history.counts.copies import CounterId, SourcedLog
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.history.counts.node_counts import CountReader
from edgesdk.history.counts.repeated_events import repeated_crossings
from edgesdk.history.events.heat_maps import HeatMap, read_heat_map
from edgesdk.history.events.index import EventIndex
from edgesdk.history.events.listing import EventQuery, EventRow, bounded_names
from edgesdk.history.events.marks import show_marks
from edgesdk.history.events.summary import PEAK_US, highest
from edgesdk.history.frame_details import FrameDetails
from edgesdk.history.mark_operations import MarkOperations
from edgesdk.history.operation_body import (
    HeatQuery,
    NodeTimeline,
    OperationBody,
    PreparedClip,
    TimelineRow,
)
from edgesdk.history.store.archive import Archive
from edgesdk.history.view_requests import NodeEvents
from edgesdk.support.node_requests import UNKNOWN_VERB
from edgesdk.support.time_units import HOUR, MICROSECOND, MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.video.playback import ClipStore
    from edgesdk.runtime import Node

_TIMELINE_STEPS = 240
_COUNTING_S = 2.0  # a request that takes longer returns what it has
_MAX_NOTES = 5
_OVERLAY_NS = 120 * SECOND
_EventsByHour = dict[tuple[str, int], list[EventRow]]  # by camera and hour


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
        self._index = EventIndex(archive, access.may_save_cache)
        self._counts = CountReader(archive, self._index, access, plan)
        self._frames = FrameDetails(archive, plan, access.line_versions)
        self._marks = MarkOperations(archive, self._index, access, plan, node)
        self._store: ClipStore | None = None
        self._lock = threading.Lock()

    def run(self, operation: str, body: object, caller: str | None = None) -> Any:
        """Answers the request named *operation*. Raises UsageError and HistoryError.

        *body* is validated, unless it is the request's struct already. *caller* is the name of the
        requesting peer, empty for an administrator's certificate, and None for this node's own UI.
        """
        try:
            self._archive.check_version()
            request = requests.BY_NAME.get(operation)
            if request is None:
                raise UsageError(f"the operation {operation[:80]!r} {UNKNOWN_VERB}")

            arguments = request.read_body(body)
            if request not in requests.SUMMARIES and not self._has_frames(arguments.camera, caller):
                if request in requests.CHANGES:
                    camera = arguments.camera[:80]
                    raise UsageError(f"no such frame is recorded: {camera!r} has no history")
                return None

            if request in requests.CHANGES:
                self._marks.begin_change(arguments, caller)
            return self._handlers(caller)[request](arguments)
        except CaptureError:  # the file is damaged, or has just expired
            return None
        except OSError as error:
            raise HistoryError(f"{error.filename}: {error.strerror}") from None

    def _handlers(self, caller: str | None) -> dict[object, Callable[[Any], Any]]:
        frames = self._frames
        bindings = [
            requests.EVENTS.bind(lambda query: self._events(query, caller)),
            requests.COUNTS.bind(lambda body: self._counts.read(body, caller, _COUNTING_S)),
            requests.LEARNING.bind(lambda _: self._marks.status(caller)),
            requests.TIMELINE.bind(lambda body: self._timeline(body.at_ns, body.until_ns, caller)),
            requests.IMAGE.bind(lambda body: frames.image(body.camera, body.at_ns)),
            requests.THUMBNAIL.bind(
                lambda body: frames.thumbnail(body.camera, body.at_ns, body.box, body.outlines)
            ),
            requests.MOMENT.bind(lambda body: frames.frame_outputs(body.camera, body.at_ns)),
            requests.WHY.bind(lambda body: frames.trace(body.camera, body.at_ns, body.place)),
            requests.MISS.bind(frames.miss_reason),
            requests.LOGS.bind(self._logs),
            requests.HEAT.bind(self._heat_map),
            requests.LOCATE.bind(self._locate),
            requests.OVERLAY.bind(self._overlay),
            requests.PLAYBACK.bind(lambda body: self._clips.playback(body)),
            requests.EXPORT.bind(self._export),
            requests.READ.bind(lambda body: self._clips.read(body)),
            requests.ANNOTATE.bind(self._marks.annotate),
            requests.UNMARK.bind(self._marks.remove),
            requests.MARK.bind(self._marks.mark),
            requests.LEARN.bind(self._marks.act),
        ]
        return dict(bindings)

    def _has_frames(self, camera: str, caller: str | None) -> bool:
        """Returns whether *camera* has a history. Raises UsageError if *caller* may not see it."""
        if camera not in self._archive.cameras():
            return False
        if refusal := self._access.refusal(camera, caller):
            raise UsageError(refusal)
        return True

    @property
    def _clips(self) -> ClipStore:
        from edgesdk.history.video.playback import ClipStore  # loads FFmpeg

        with self._lock:
            self._store = self._store or ClipStore(self._archive)
            return self._store

    def _events(self, query: EventQuery, caller: str | None) -> NodeEvents:
        titles = self._access.titles(self._archive.cameras(), caller)
        places = {name: self._access.place(name) for name in titles}
        cameras = [name for name in titles if query.camera in ("", name)]
        cameras = [name for name in cameras if query.place in ("", places[name])]
        # Identities travel only as far as the frames that they were derived from.
        private = {name for name in cameras if self._access.refusal(name, caller)}
        if query.identity:
            cameras = [name for name in cameras if name not in private]
        page = self._index.search(query, cameras, self._access.node)

        for event in page.events:
            if event.camera in private:
                event.identity = ""
            event.title = titles[event.camera]
            event.place = places[event.camera]
        for (camera, _), events in _by_hour(page.events, lambda event: event.best_us).items():
            self._mark_recorded(camera, events, caller)
        with suppress(OSError):  # unreadable marks must not hide the events
            show_marks(self._archive, self._index, page.events)

        repeated: dict[str, list[str]] = {}
        for (camera, _), events in _by_hour(page.events, lambda event: event.start_us).items():
            folder = self._archive.root / camera
            repeated |= repeated_crossings(folder, self._access.owner, events, self._index)

        return NodeEvents(
            events=page.events,
            next=page.next,
            labels=bounded_names(page.choices.labels),
            notes=list(dict.fromkeys([*self._access.disk_notes(), *page.notes]))[:_MAX_NOTES],
            cameras=titles,
            zones=bounded_names(page.choices.zones),
            outputs=bounded_names(page.choices.outputs),
            attributes=bounded_names(page.choices.attributes),
            apps=page.choices.apps(),
            shared=self._access.shared_cameras(),
            source=self._access.owner,
            repeated=repeated,
            places=places,
        )

    def _mark_recorded(self, camera: str, events: list[EventRow], caller: str | None) -> None:
        """Sets ``video`` of those *events* that have a recorded frame within a second, or an image
        that stands for their client's lists."""
        times_ns = np.array([event.best_us * MICROSECOND for event in events])
        span = int(times_ns.min()) - SECOND, int(times_ns.max()) + SECOND
        video: Literal["private", "recorded"] = (
            "private" if self._access.refusal(camera, caller) else "recorded"
        )

        for _, rows in self._archive.indexes(camera, *span):
            frame_times_ns = np.sort(rows["utc_ns"])
            first, end = np.searchsorted(frame_times_ns, [times_ns - SECOND, times_ns + SECOND])
            for index in np.flatnonzero(first < end):
                events[index].video = video

        for event, time_ns in zip(events, times_ns.tolist(), strict=True):
            if event.video == "none" and len(self._archive.images_for_lists(camera, time_ns)):
                event.video = video

    def _timeline(self, start_ns: int, end_ns: int, caller: str | None) -> NodeTimeline:
        """Returns each camera's recorded periods, and its object counts per time step."""
        titles = self._access.titles(self._archive.cameras(), caller)
        start_us = start_ns // 1000
        end_us = end_ns // 1000
        step_us = max(PEAK_US, (end_us - start_us) // _TIMELINE_STEPS)

        timeline = NodeTimeline(step_ms=step_us / 1000)
        peaks: Mapping[str, list[tuple[int, int]]] = {}
        try:
            peaks, timeline.complete = self._index.peaks(list(titles), start_us, end_us, step_us)
        except HistoryError as error:
            timeline.note = str(error)

        for camera, title in titles.items():
            row = TimelineRow(title, refusal=self._access.refusal(camera, caller))
            for first_ns, last_ns in self._archive.recorded(camera, start_ns, end_ns):
                row.video.append((first_ns // MILLISECOND, last_ns // MILLISECOND))

            offsets = [(time_us - start_us, count) for time_us, count in peaks.get(camera, ())]
            for offset_us, count in highest(offsets, step_us):
                row.found.append((offset_us // step_us, count, (start_us + offset_us) // 1000))
            timeline.cameras[camera] = row
        return timeline

    def _logs(self, body: OperationBody) -> list[SourcedLog]:
        """Returns what all nodes are known to have counted in the hour of the requested time."""

        def silences(span: TimeSpan) -> dict[CounterId, list[TimeSpan]]:
            by_name = self._access.silences(body.camera, span)
            return {(app, output, "line"): spans for (app, output), spans in by_name.items()}

        counts = CameraCounts(body.camera, self._archive.root / body.camera, self._index, silences)
        copy = counts.export([body.at_ns // HOUR * HOUR // MICROSECOND])
        return [log for _, logs in copy.hours for log in logs]

    def _heat_map(self, body: HeatQuery) -> HeatMap:
        period = body.at_ns // MICROSECOND, body.until_ns // MICROSECOND
        may_write = self._access.owns(body.camera)
        return read_heat_map(self._archive, body.camera, period, body.label, may_write=may_write)

    def _locate(self, body: OperationBody) -> float | None:
        """Returns the time at which a playback would begin."""
        start_ns = self._archive.playback_start(body.camera, body.at_ns, seek=body.seek)
        return None if start_ns is None else start_ns / 1e6

    def _overlay(self, body: OperationBody) -> dict[str, Any]:
        with suppress(HistoryError):  # the video plays anyway, and the frame's note has the reason
            end_ns = min(body.until_ns, body.at_ns + _OVERLAY_NS)
            return dict(self._frames.overlay(body.camera, body.at_ns, end_ns))
        return {}

    def _export(self, body: OperationBody) -> PreparedClip:
        def overlay(start_ns: int, end_ns: int) -> Any:
            return self._frames.overlay(body.camera, start_ns, end_ns + SECOND)

        return self._clips.export(body, overlay if body.boxes else None)


def _by_hour(events: list[EventRow], time_us: Callable[[EventRow], int]) -> _EventsByHour:
    groups: _EventsByHour = {}
    for event in events:
        groups.setdefault((event.camera, time_us(event) * MICROSECOND // HOUR), []).append(event)
    return groups
