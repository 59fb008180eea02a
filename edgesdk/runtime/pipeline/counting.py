"""Runs a camera's trackers and counters, with what they need besides their inputs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import TrackCount, ZoneCount
from edgesdk.graph.operators.line_count import LineCount
from edgesdk.graph.operators.track_context import NO_CONTEXT, TrackContext
from edgesdk.graph.operators.view_motion import ViewMotion
from edgesdk.runtime.accounting.totals import TotalName, TotalsStore
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.services import PipelineServices
    from edgesdk.runtime.pipeline.stages import FrameTask, Stage, StageGraph

# For runs over recordings that decode no frames, each frame whose view moves is stored like a
# gate's decision. The value is whether that is a pan.
_VIEW_MOVES = "view moves"

_Counter = TrackCount | ZoneCount | LineCount


class Counting:
    """Connects the counters of *graph* to its trackers and to *totals*. Owned by the dispatcher.

    Without *totals*, each counter starts at 0. The constructor may wait for the disk.
    """

    def __init__(
        self, graph: StageGraph, services: PipelineServices, totals: TotalsStore | None
    ) -> None:
        self._graph = graph
        self._services = services
        self._totals = totals
        self._names = {} if totals is None else total_names(graph)
        if totals is not None and self._names:
            totals.open()
        self._views: dict[int, ViewMotion] = {}  # by tracker
        for stage in graph.stages.values():
            tracker = graph.stages[stage.tracker].step if stage.tracker in graph.stages else None
            if isinstance(tracker, ByteTrack) and not tracker.moving_camera:
                self._views[stage.tracker] = ViewMotion()

    def take_over(self, before: Counting) -> None:
        """Inherits from the pipeline that this one replaces, after the stages have."""
        for stage, previous in self._graph.shared(before._graph):
            if stage.index in self._views and previous.index in before._views:
                self._views[stage.index] = before._views[previous.index]
            stage.has_imported_state = previous.has_imported_state

        # Events would join two objects that have the same id before and after a reload.
        for stage, tracker in _trackers(self._graph):
            for previous, previous_tracker in _trackers(before._graph):
                if stage.planned.applications & previous.planned.applications:
                    tracker.continue_ids(previous_tracker)

    def observe(self, stages: Sequence[Stage], view: FrameView, info: FrameInfo) -> None:
        """Takes the pixels of a frame that is on its way to *stages*."""
        for stage in stages if self._views else ():
            if stage.index in self._views:
                self._views[stage.index].observe(view, info)

    def run(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> Any:
        """Returns the value of any built-in *stage*."""
        if not stage.is_counter:
            value = stage.run(inputs, task.info)
            if isinstance(stage.step, ByteTrack):
                task.contexts[stage.index] = self._context(stage.step, stage, value, task.info)
            return value

        context = task.contexts.get(stage.tracker, NO_CONTEXT)
        if stage.index in self._names and isinstance(stage.step, _Counter):
            return self._count(task, stage, stage.step, inputs[0], context)
        return stage.run(inputs, task.info, context)

    def _context(
        self, tracker: ByteTrack, stage: Stage, tracks: Detections, info: FrameInfo
    ) -> TrackContext:
        if stage.index not in self._views:
            return tracker.context

        history = self._services.history
        camera = self._graph.camera
        view = self._views[stage.index]
        if view.moves(tracks.boxes, info):
            is_pan: bool | None = view.is_pan
            if history is not None:
                history.keep_gate(camera, _VIEW_MOVES, info, view.is_pan)
        else:
            is_pan = None if history is None else history.gate(camera, _VIEW_MOVES, info)

        if is_pan is None:
            return tracker.context
        return tracker.context._replace(view_moves=True, is_pan=is_pan)

    def _count(
        self,
        task: FrameTask,
        stage: Stage,
        counter: _Counter,
        tracks: Detections,
        context: TrackContext,
    ) -> Measurement:
        """Steps a *counter* from its stored totals, and adds its new counts to them.

        Outputs that share the counter may have different totals, so the others get their own value.
        """
        assert self._totals is not None
        first_name, *other_names = self._names[stage.index]
        if stage.has_imported_state:
            stage.has_imported_state = False
            self._adopt(self._names[stage.index], counter.totals)
        else:
            self._resume(counter, first_name)

        before = dict(counter.totals)
        measurement = counter.step(tracks, task.info, context)
        increments = {field: total - before[field] for field, total in counter.totals.items()}
        now = measurement.fields.get("now", 0)
        capture_s = task.info.capture_utc_ns / SECOND
        self._totals.add(first_name, increments, now, capture_s)
        for name in other_names:
            counts = self._totals.add(name, increments, now, capture_s)
            if counts != counter.totals:
                fields = {**measurement.fields, **counts}
                task.own_totals[name.app, name.output, stage.index] = Measurement(name.kind, fields)
        return measurement

    def _resume(self, counter: _Counter, name: TotalName) -> None:
        """Gives *counter* the stored totals. Done for each frame, because they may be reset."""
        total = None if self._totals is None else self._totals.get(name)
        counts = {} if total is None else total.counts
        counter.totals = {field: counts.get(field, 0) for field in counter.totals}
        if total is not None and not isinstance(counter, LineCount):
            counter.counted_before.expect(total.now)

    def _adopt(self, names: Sequence[TotalName], totals: Mapping[str, int]) -> None:
        """Stores *totals* that came from another node, where the stream has run since."""
        assert self._totals is not None
        for name in names:
            total = self._totals.get(name)
            counts = {} if total is None else total.counts
            self._totals.add(name, {f: n - counts.get(f, 0) for f, n in totals.items()}, 0)


def total_names(graph: StageGraph) -> dict[int, list[TotalName]]:
    """Returns the names of the totals of each counter that is an output or has a sink, by index."""
    names: dict[int, list[TotalName]] = {}
    owners: dict[TotalName, int] = {}
    for app, output, index in graph.named_stages():
        stage = graph.stages[index]
        if not isinstance(stage.step, _Counter):
            continue
        name = TotalName(graph.camera, app, output, stage.planned.kind)
        # Unnamed sinks of different counters have the same output name.
        while owners.setdefault(name, index) != index:
            name = name._replace(output=f"{name.output}_")
        if name not in names.setdefault(index, []):
            names[index].append(name)
    return names


def _trackers(graph: StageGraph) -> list[tuple[Stage, ByteTrack]]:
    stages = graph.stages.values()
    return [(stage, stage.step) for stage in stages if isinstance(stage.step, ByteTrack)]
