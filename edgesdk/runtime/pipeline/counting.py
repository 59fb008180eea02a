"""Lets a live camera's counters continue across restarts.

Their *totals*, the counts so far, are stored by output name, with the number of objects in view.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from edgesdk.graph.operators.count import TrackCount, ZoneCount
from edgesdk.graph.operators.presence import PresentBefore
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.runtime.accounting.totals import TotalName, TotalsStore
from edgesdk.runtime.pipeline.tracking import (
    CounterWithTotals,
    Tracking,
    trackers_in,
)
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.frame_task import FrameTask
    from edgesdk.runtime.pipeline.services import PipelineServices
    from edgesdk.runtime.pipeline.stages import Stage, StageGraph

# A camera whose first frame comes later may be one that wakes for a visitor, who must be reported.
_PRESENCE_S = 300.0


class Counting:
    """Runs the built-in stages of *graph*, and keeps their *totals*. Owned by the dispatcher.

    Without *totals*, each counter starts at 0. The constructor may wait for the disk.
    """

    def __init__(
        self, graph: StageGraph, services: PipelineServices, totals: TotalsStore | None
    ) -> None:
        self._graph = graph
        self.tracking = Tracking(graph, services.history, has_totals=totals is not None)
        self._totals = totals
        self._total_names = {} if totals is None else total_names(graph)  # by counter
        self._presence_names = {} if totals is None else _presence_names(graph, self._total_names)
        if totals is not None and (self._total_names or self._presence_names):
            totals.open()
        self._present_before: dict[int, PresentBefore] = {}  # by tracker, from its first frame on
        self._created_s = time.monotonic()

    def take_over(self, previous: Counting) -> None:
        """Inherits from the pipeline that this one replaces. Call it after the stages have."""
        self.tracking.take_over(previous.tracking)
        for stage, previous_stage in self._graph.common_stages(previous._graph):
            if previous_stage.index in previous._present_before:
                self._present_before[stage.index] = previous._present_before[previous_stage.index]
            stage.has_imported_state = previous_stage.has_imported_state

    def stored_outputs(self, app: str) -> dict[str, Any]:
        """Returns the stored totals of *app* by output, in the form of a result's outputs."""
        outputs = {}
        for names in self._total_names.values():
            for name in names:
                total = self._totals.get(name) if self._totals and name.app == app else None
                if total is not None:
                    outputs[name.output] = Measurement(name.kind, total.counts).to_json()
        return outputs

    def run(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> Any:
        """Runs any built-in *stage*, and returns its value."""
        if stage.index in self._total_names and isinstance(stage.step, CounterWithTotals):
            value: Any = self._count_with_totals(task, stage, stage.step, inputs)
        else:
            value = self.tracking.run(stage, inputs, task)

        if len(task.crossings.get(stage.index, ())) > 1:
            self._give_own_origins(task, stage, value)
        if (context := task.contexts.get(stage.index)) is not None:
            task.contexts[stage.index] = self._with_presence(context, stage, value, task)
        return value

    def _give_own_origins(self, task: FrameTask, line: Stage, value: Measurement) -> None:
        """Gives each application that shares *line* the crossings with its own names of origins."""
        for app, own in task.crossings[line.index].items():
            shared = value.fields["crossings"]  # which have the attributes
            crossings = [both | origin for both, origin in zip(shared, own, strict=True)]
            if crossings == shared:
                continue
            for key in self._graph.named_stages():
                if (key[0], key[2]) == (app, line.index):
                    fields = task.output_totals.get(key, value).fields
                    task.output_totals[key] = Measurement(
                        value.kind, {**fields, "crossings": crossings}
                    )

    def _with_presence(
        self, context: TrackContext, tracker: Stage, tracks: Detections, task: FrameTask
    ) -> TrackContext:
        """Adds the objects from before a restart to *context*, and stores the present ones."""
        name = self._presence_names.get(tracker.index)
        if self._totals is None or name is None:
            return context

        if tracker.index not in self._present_before:
            total = self._totals.get(name)
            is_recent = time.monotonic() - self._created_s < _PRESENCE_S
            objects = total.now if total is not None and is_recent else 0
            self._present_before[tracker.index] = PresentBefore(objects)
        if name.kind == tracker.planned.kind:  # or else a counter notes them
            self._totals.add(name, {}, len(tracks), created_ns=task.created_ns)

        resting_ids = self._present_before[tracker.index].resting_tracks(tracks, task.info, context)
        return context._replace(resting_ids=resting_ids) if resting_ids else context

    def _count_with_totals(
        self, task: FrameTask, stage: Stage, counter: CounterWithTotals, inputs: Sequence[Any]
    ) -> Measurement:
        """Runs a *counter* from its stored totals, and adds its new counts to them.

        Outputs that share the counter may have different totals. The returned value has those of
        the first, and the others get their own in ``task.output_totals``.
        """
        assert self._totals is not None
        first_name, *other_names = self._total_names[stage.index]
        if stage.has_imported_state:
            stage.has_imported_state = False
            self._store_imported_totals(self._total_names[stage.index], counter.totals)
        else:
            self._load_totals(counter, first_name)

        old_totals = dict(counter.totals)
        measurement: Measurement = self.tracking.run(stage, inputs, task)
        increments = {field: total - old_totals[field] for field, total in counter.totals.items()}

        objects_present = measurement.fields.get("now", 0)
        capture_s = task.info.capture_utc_ns / SECOND
        open_stays = counter.stays.open_stays if isinstance(counter, ZoneCount) else None
        change = increments, objects_present, capture_s, task.created_ns, open_stays
        self._totals.add(first_name, *change)
        for name in other_names:
            counts = self._totals.add(name, *change)
            if counts != counter.totals:
                value = Measurement(name.kind, {**measurement.fields, **counts})
                task.output_totals[name.app, name.output, stage.index] = value
        return measurement

    def _load_totals(self, counter: CounterWithTotals, name: TotalName) -> None:
        """Gives *counter* the stored totals. Done for each frame, because they may be reset."""
        total = None if self._totals is None else self._totals.get(name)
        counts = {} if total is None else total.counts
        counter.totals = {field: counts.get(field, 0) for field in counter.totals}
        if total is not None and isinstance(counter, TrackCount | ZoneCount):
            # The objects that were present when the totals were stored are already counted.
            counter.counted_before.expect(total.now)
        if total is not None and isinstance(counter, ZoneCount):
            counter.stays.inherit(total.open_stays)

    def _store_imported_totals(self, names: Sequence[TotalName], totals: Mapping[str, int]) -> None:
        """Replaces the stored totals by *totals* from another node, which has counted meanwhile."""
        assert self._totals is not None
        for name in names:
            total = self._totals.get(name)
            counts = {} if total is None else total.counts
            increments = {field: count - counts.get(field, 0) for field, count in totals.items()}
            self._totals.add(name, increments, 0)


def total_names(graph: StageGraph) -> dict[int, list[TotalName]]:
    """Returns the names of the totals of each counter that is an output or has a sink, by index."""
    names: dict[int, list[TotalName]] = {}
    counter_by_name: dict[TotalName, int] = {}
    for app, output, index in graph.named_stages():
        stage = graph.stages[index]
        if not isinstance(stage.step, CounterWithTotals):
            continue

        # Unnamed sinks of different counters have the same output name, so make it unique.
        name = TotalName(graph.camera, app, output, stage.planned.kind)
        while name in counter_by_name and counter_by_name[name] != index:
            name = name._replace(output=f"{name.output}_")
        if name not in counter_by_name:
            counter_by_name[name] = index
            names.setdefault(index, []).append(name)
    return names


def _presence_names(
    graph: StageGraph, counters: Mapping[int, Sequence[TotalName]]
) -> dict[int, TotalName]:
    """Returns the total whose ``now`` is the number of each tracker's tracks, by its index.

    That is the total of one of the *counters*, or else one without counts.
    """
    names: dict[int, TotalName] = {}
    apps: list[str] = []
    for stage, _ in trackers_in(graph):
        app = min(stage.planned.applications)
        apps.append(app)
        names[stage.index] = TotalName(graph.camera, app, str(apps.count(app)), stage.planned.kind)

    for index, (name, *_) in counters.items():
        counter = graph.stages[index]
        counts_all = isinstance(counter.step, TrackCount) and not counter.has_condition
        if counts_all and counter.inputs[0] in names:
            names[counter.inputs[0]] = name
    return names
