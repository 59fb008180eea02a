"""Holds the state of one frame in the stages of its camera's pipeline."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.plan import PlannedRung
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.execution.request import Outcome, Times
from edgesdk.support.records import Provenance

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult, ResultStream
    from edgesdk.runtime.models.rescoring import Rescoring
    from edgesdk.runtime.pipeline.frame_views import FrameLease
    from edgesdk.runtime.pipeline.regions import RegionFrame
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
        inference_groups: The progress of each stage that was submitted to an executor.
        stored_provenance: The provenance of values that were read from the history.
        rungs: The degradation level used for each stage that has a ladder.
        rescored: The score head applied to each stage.
        regions: The regions that each detector processed.
        value_sources: For a stage that is not run, the exact twin whose value it takes.
        region_frames: The regions that were chosen for each detector.
        awaits_detail: Whether stages wait for the main stream's pixels, because *view* is from the
            camera's sub-stream.
        contexts: What each tracker passes on to its counters.
        output_totals: The value of an output whose totals differ from its counter's, by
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
    inference_groups: dict[int, InferenceGroups] = field(default_factory=dict)
    stored_provenance: dict[int, list[Provenance]] = field(default_factory=dict)
    rungs: dict[int, PlannedRung] = field(default_factory=dict)
    rescored: dict[int, Rescoring] = field(default_factory=dict)
    regions: dict[int, Detections] = field(default_factory=dict)
    value_sources: dict[int, Stage] = field(default_factory=dict)
    region_frames: dict[int, RegionFrame] = field(default_factory=dict)
    awaits_detail: bool = False
    contexts: dict[int, TrackContext] = field(default_factory=dict)
    output_totals: dict[tuple[str, str, int], Measurement] = field(default_factory=dict)
    dropped_by: tuple[str, ...] = ()

    @property
    def has_tiles_left(self) -> bool:
        """Returns whether a detector's search goes on after this frame."""
        return any(frame.is_searching for frame in self.region_frames.values())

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
        return [
            self.rungs[stage.index]
            for stage in self.stages
            if stage.index in self.rungs and app in stage.planned.applications
        ]

    def regions_of(self, app: str) -> list[Detections]:
        """Returns the regions of each detector of *app* that has regions."""
        if not self.regions:
            return []
        regions = []
        for stage in self.stages:
            source = self.value_sources.get(stage.index, stage)
            if app in stage.planned.applications and source.index in self.regions:
                regions.append(self.regions[source.index])
        return regions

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


@dataclass(eq=False, slots=True)
class InferenceGroups:
    """Collects the outcomes of one stage's requests for one frame, until all have completed.

    Each request is a "group" of the stage's images: the frame, its crops or its regions.

    Attributes:
        values: One per image; None until it has arrived.
        local_groups: The number of groups that have run on the model's own device.
        offloaded: The outcomes of those that ran elsewhere.
        region_frame: Set if the images are a detector's regions.
        fallback_inputs: The stage's inputs, for as long as a better model is being tried.
        give_up_ns: When the frame stops waiting for that model.
    """

    values: list[Any]
    groups_pending: int
    local_groups: int = 0
    offloaded: list[Outcome] = field(default_factory=list)
    region_frame: RegionFrame | None = None
    fallback_inputs: list[Any] | None = None
    give_up_ns: int = 0


def combined_end(missing_values: Sequence[Missing]) -> End:
    """Returns the outcome of a result that lacks these values: the first failure, or else drop."""
    for missing in missing_values:
        if missing.end.state == "failed":
            return missing.end
    return missing_values[0].end
