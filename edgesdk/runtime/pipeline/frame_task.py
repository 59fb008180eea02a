"""Holds the state of one frame in the stages of its camera's pipeline."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any

from edgesdk.graph.counting.crossings import CrossingsByApp
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.objects.crowd import Crowd
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.plan import PlannedRung
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.execution.request import Times

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult, ResultStream
    from edgesdk.runtime.pipeline.frame_views import FrameLease
    from edgesdk.runtime.pipeline.inference.runner import Inference
    from edgesdk.runtime.pipeline.stages import RequestedOutputs, Stage
    from edgesdk.values import Detections, Measurement


class Mark(Enum):
    """A placeholder for a stage value that is not available."""

    RUNNING = "running"
    RELEASED = "gone"  # pixels that were released to the ring


@dataclass(frozen=True, slots=True)
class Missing:
    """Marks a stage that has no value for this frame, with the outcome for results that need it."""

    end: End


@dataclass(eq=False, slots=True)
class PendingResult:
    """Holds the outputs that one application awaits from one frame, and its deadline."""

    stream: ResultStream
    requested: RequestedOutputs
    deadline_ns: int


@dataclass(eq=False, slots=True)
class FrameTask:
    """Holds a frame in flight, with its stage values and pending results. Owned by the dispatcher.

    Dictionaries are keyed by stage index unless noted.

    Attributes:
        key: Increases from frame to frame.
        view: Its pixels, until no stage needs them.
        started_ns: The time from which its deadlines count.
        created_ns: The time at which it entered the pipeline.
        stages: The stages to run, in topological order.
        values: Each stage's value, Mark or Missing. Stages that have not started are absent.
        deadline_ns: The last of its applications' deadlines.
        lease: Covers the pixels of *view*, if they come from a ring. The task holds it until it
            closes.
        results: The results that are no longer pending.
        times: The times of each of its requests to an executor.
        computed: The indices of the stages to list in the provenance.
        inferences: The state of each stage that goes to an executor.
        awaits_detail: Whether stages wait for the main stream's pixels, because *view* is from the
            camera's sub-stream.
        contexts: What each tracker passes on to its counters.
        crowds: What the counters with one input share, by the first of them.
        crossings: Those of each line, which are found together with its group's.
        output_totals: The value of an output whose totals or origins differ from its counter's, by
            application, output name and stage index.
        dropped_by: The threads of custom operators that have dropped it for a newer frame.
    """

    key: int
    info: FrameInfo
    view: FrameView | None
    started_ns: int
    stages: Sequence[Stage]
    values: dict[int, Any]
    pending_results: list[PendingResult]
    deadline_ns: int
    lease: FrameLease | None = None
    created_ns: int = field(default_factory=time.monotonic_ns, kw_only=True)
    results: list[FrameResult] = field(default_factory=list)
    times: list[Times] = field(default_factory=list)
    computed: list[int] = field(default_factory=list)
    inferences: dict[int, Inference] = field(default_factory=dict)
    awaits_detail: bool = False
    contexts: dict[int, TrackContext] = field(default_factory=dict)
    crowds: dict[int, Crowd | None] = field(default_factory=dict)
    crossings: dict[int, CrossingsByApp] = field(default_factory=dict)
    output_totals: dict[tuple[str, str, int], Measurement] = field(default_factory=dict)
    dropped_by: tuple[str, ...] = ()

    @property
    def has_tiles_left(self) -> bool:
        """Returns whether a detector's sweep goes on after this frame."""
        for inference in self.inferences.values():
            if inference.region_frame is not None and inference.region_frame.is_sweeping:
                return True
        return False

    @property
    def regions(self) -> dict[int, Detections]:
        """Returns the regions that each detector has processed."""
        regions = {}
        for index, inference in self.inferences.items():
            if inference.regions is not None:
                regions[index] = inference.regions
        return regions

    def rung_at(self, index: int) -> PlannedRung | None:
        """Returns the rung that the inference *index* has used, if it ran and has a ladder."""
        inference = self.inferences.get(index)
        return None if inference is None else inference.rung

    def view_moves(self, app: str) -> bool:
        """Returns whether the counting of *app* is suspended, because the whole view moves."""
        if not self.contexts:
            return False
        for stage in self.stages:
            context = self.contexts.get(stage.index)
            if context is not None and context.view_moves and app in stage.planned.applications:
                return True
        return False

    def rungs_of(self, app: str) -> list[PlannedRung]:
        """Returns the rungs used for those inferences of *app* that have a ladder."""
        rungs = []
        for stage in self.stages:
            if stage.index in self.inferences and app in stage.planned.applications:
                rung = self.inferences[stage.index].rung
                if rung is not None:
                    rungs.append(rung)
        return rungs

    def regions_of(self, app: str) -> list[Detections]:
        """Returns the regions of each detector of *app* that has regions."""
        regions = []
        for stage in self.stages:
            if stage.regions is None or app not in stage.planned.applications:
                continue
            inference = self.inferences.get(stage.index)
            if inference is not None and inference.twin is not None:
                inference = self.inferences.get(inference.twin.index)
            if inference is not None and inference.regions is not None:
                regions.append(inference.regions)
        return regions

    def next_deadline_ns(self, stage: Stage, after_ns: int) -> int:
        """Returns the earliest deadline after *after_ns* among the applications that need *stage*.

        Returns the frame's last deadline if there is none.
        """
        apps = stage.planned.applications
        if stage.exact_twin is not None and stage.planned.exact:
            apps |= stage.exact_twin.planned.applications
        deadlines_ns = [
            pending.deadline_ns
            for pending in self.pending_results
            if pending.requested.app in apps and pending.deadline_ns > after_ns
        ]
        return min(deadlines_ns, default=self.deadline_ns)

    def is_settled(self, index: int) -> bool:
        """Returns whether stage *index* has finished, with or without a value."""
        return index in self.values and self.values[index] is not Mark.RUNNING

    def needs_pixels_later(self) -> bool:
        """Returns whether a stage that reads the frame still waits for another of its inputs."""
        return any(
            stage.takes_frames and not all(map(self.is_settled, stage.inputs))
            for stage in self.stages
        )

    def is_running(self) -> bool:
        """Returns whether any stage of this frame is still running or queued."""
        return self.awaits_detail or any(value is Mark.RUNNING for value in self.values.values())


def combined_end(missing_values: Sequence[Missing]) -> End:
    """Returns the outcome of a result that lacks these values: the first failure, or else drop."""
    for missing in missing_values:
        if missing.end.state == "failed":
            return missing.end
    return missing_values[0].end
