"""Runs the inferences of one camera's frames, and the custom operators that go to the balancer.

There are three layers: reuse a value that exists, try each model of a list, and submit one attempt.
All methods run on the dispatcher thread and must not block.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

from edgesdk.graph.frames import FrameView
from edgesdk.graph.ladders import in_classes_of
from edgesdk.graph.plan import PlannedRung
from edgesdk.graph.regions import FramePlan
from edgesdk.graph.regions.mosaic_images import draw_mosaic
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.accounting.stage_latencies import StageLatencies
from edgesdk.runtime.execution.request import ImageRegion, Outcome, SparseImage
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.runtime.models.rescoring import Rescoring
from edgesdk.runtime.pipeline.backlog import OperatorBacklog
from edgesdk.runtime.pipeline.frame_task import FrameTask, Mark, Missing
from edgesdk.runtime.pipeline.inference.failures import StageFailures
from edgesdk.runtime.pipeline.ladders import RungChoice, as_from_last_model, give_up_ns
from edgesdk.runtime.pipeline.regions import RegionFrame, warn_if_downscaled
from edgesdk.runtime.pipeline.services import PipelineServices, Port
from edgesdk.runtime.pipeline.stages import Stage, StageClock, StageGraph
from edgesdk.runtime.pipeline.stored_values import StoredValues
from edgesdk.support.records import Provenance
from edgesdk.values import Detections


@dataclass(eq=False, slots=True)
class Attempt:
    """Holds one model's try at an inference. Each of its requests is a "group" of images.

    Attributes:
        rescoring: The camera's score head for this model.
        region_frame: The inference's regions, fitted to this model.
        values: One per image; None until it has arrived.
        local_groups: The number of groups that have run on the model's own device.
        offloaded: The outcomes of those that ran elsewhere.
        fallback_inputs: The stage's inputs, for as long as the next model may need them.
        give_up_ns: When the frame stops waiting, if it can fall back.
    """

    port: Port
    rescoring: Rescoring | None = None
    region_frame: RegionFrame | None = None
    values: list[Any] = field(default_factory=list)
    groups_pending: int = 0
    local_groups: int = 0
    offloaded: list[Outcome] = field(default_factory=list)
    fallback_inputs: list[Any] | None = None
    give_up_ns: int = 0


@dataclass(eq=False, slots=True)
class Inference:
    """Holds the work of one stage on one frame. Its task owns it, so it must not refer to that.

    Attributes:
        executing_stage: Does the work. It is *stage*, or has the cheaper or better model of *rung*.
        rung: Set if the stage has a ladder or a list of models.
        twin: The exact stage whose value it takes instead of running.
        region_frame: The regions that were chosen for a detector.
        attempt: The latest one, which a fallback replaces. A reused value needs none.
        reused_provenance: That of a value from the history, or from an earlier frame.
        regions: The regions that a detector has processed, as results report them.
    """

    stage: Stage
    executing_stage: Stage
    rung: PlannedRung | None = None
    twin: Stage | None = None
    region_frame: RegionFrame | None = None
    attempt: Attempt | None = None
    reused_provenance: list[Provenance] | None = None
    regions: Detections | None = None


class InferenceOwner(Protocol):
    """Names what an :class:`InferenceRunner` needs of its camera's pipeline."""

    graph: StageGraph
    ports: Mapping[int, Port]
    lossless: bool
    keep_pixels: bool
    ladders: RungChoice
    backlog: OperatorBacklog

    def settle(self, task: FrameTask, stage: Stage, value: Any) -> None: ...


class InferenceRunner:
    """Runs the inferences of *tasks*, which are the frames in flight of *owner*, oldest first.

    A method that submits returns ``Mark.RUNNING``, or the stage's value if that is known at once.
    """

    def __init__(
        self,
        owner: InferenceOwner,
        tasks: Mapping[int, FrameTask],
        services: PipelineServices,
        stage_clocks: Mapping[int, StageClock],
        latencies: StageLatencies,
        clock: Callable[[], int],
    ) -> None:
        # A cycle would keep a replaced pipeline's models and images until a garbage collection.
        self._owner: InferenceOwner = weakref.proxy(owner)
        self._graph = owner.graph
        self._ports = owner.ports
        self._tasks = tasks
        self._services = services
        self._stage_clocks = stage_clocks
        self._latencies = latencies
        self._clock = clock

        self._stored = StoredValues(owner.graph, services)
        self._failures = StageFailures(services.name, owner.graph.camera, clock)
        self._last_sources: dict[int, tuple[PlannedRung, list[Provenance]]] = {}  # of lists
        self.has_warned_of_downscaling = False
        self._checked_widths: dict[int, int] = {}
        """The frame width at which each detector was last checked for excessive downscaling."""

    def start(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        """Starts *stage*. Its value is in *task* at once, or goes to the owner's ``settle``."""
        inference = _inference_of(task, stage)
        rung = self._owner.ladders.chosen.get(stage.index)
        if rung is not None:
            self._use_rung(inference, rung)
        task.computed.append(stage.index)
        task.values[stage.index] = Mark.RUNNING

        stage.use_regions_if_large(inputs[0])
        twin = stage.exact_twin
        is_own_model = inference.executing_stage is stage
        if twin is not None and is_own_model and self._equals_twin(task, stage, twin):
            inference.twin = twin
        elif stage.regions is not None and self._owner.lossless and stage.regions.in_flight.count:
            start = partial(self._start_deferred, task, inference, inputs)
            stage.regions.in_flight.waiting.append(start)
        else:
            task.values[stage.index] = self._guarded(self._reuse_or_submit, task, inference, inputs)

    def give_up_optional_work(self, until_ns: float) -> None:
        """Gives the last model to the frames that can await a better one only up to *until_ns*."""
        for task in list(self._tasks.values()):
            for inference in list(task.inferences.values()):
                attempt = inference.attempt
                if attempt is None or attempt.fallback_inputs is None:
                    continue
                if attempt.give_up_ns <= until_ns:
                    self._fall_back(task, inference, attempt, to_last=True)

    def region_frame(self, task: FrameTask, stage: Stage, view: FrameView) -> RegionFrame:
        """Returns the regions of *stage* for this frame, which are chosen only once."""
        assert stage.regions is not None
        inference = _inference_of(task, stage)
        if inference.region_frame is None:
            port = self._ports[stage.index]
            exact = port.exact or self._owner.lossless
            inference.region_frame = stage.regions.begin(view, task.info, port, exact=exact)
        return inference.region_frame

    def provenance(self, task: FrameTask, stage: Stage) -> list[Provenance]:
        """Returns one entry for each node and runtime that computed part of a stage's value."""
        inference = task.inferences.get(stage.index)
        attempt = None
        if inference is not None:
            if inference.twin is not None:
                return self.provenance(task, inference.twin)
            if inference.reused_provenance is not None:
                return inference.reused_provenance
            stage = inference.executing_stage
            attempt = inference.attempt

        camera = self._graph.camera
        provenance: list[Provenance] = []
        if attempt is None or attempt.local_groups or not attempt.offloaded:
            local_entry = self._services.provenance(stage, camera)
            if local_entry is not None:
                provenance.append(local_entry)
        if attempt is None:
            return provenance

        outcome_by_execution = {outcome.execution: outcome for outcome in attempt.offloaded}
        for outcome in outcome_by_execution.values():
            provenance.append(self._services.provenance_of(stage, camera, outcome))
        if attempt.rescoring is None:
            return provenance
        return [attempt.rescoring.mark_provenance(entry) for entry in provenance]

    def _guarded(
        self, step: Callable[..., Any], task: FrameTask, inference: Inference, argument: object
    ) -> Any:
        """Calls *step* with the other arguments. Returns its result, or Missing if it raises.

        An exception that escaped would leave the frame in flight for ever.
        """
        try:
            return step(task, inference, argument)
        except Exception as error:
            return self._failures.of_error(inference.stage, error)

    # Reusing a value.

    def _equals_twin(self, task: FrameTask, stage: Stage, twin: Stage) -> bool:
        """Returns whether an exact *twin* computes the value of *stage* for this frame anyway."""
        if stage.planned.implies_regions and stage.regions is not None:
            return False
        return twin.planned.exact and twin in task.stages and not self._stored.is_adapted(stage)

    def _start_deferred(self, task: FrameTask, inference: Inference, inputs: list[Any]) -> None:
        if task.key in self._tasks:
            value = self._guarded(self._reuse_or_submit, task, inference, inputs)
            self._owner.settle(task, inference.stage, value)

    def _reuse_or_submit(self, task: FrameTask, inference: Inference, inputs: list[Any]) -> Any:
        stage = inference.stage
        # Regions come later, and may not need the whole frame, which a sub-stream must enlarge.
        images = stage.request_items(inputs, task.info) if stage.regions is None else ()
        if not images and stage.regions is None:
            return []

        value_count = stage.stored_count(len(images))
        stored = self._stored.find(task, stage, inference.executing_stage, value_count)
        if stored is not None:
            inference.reused_provenance = stored.provenance
            return _stage_value(inference, stored.values)

        if stage.regions is not None and not stage.regions.has_room:
            return Missing(End("dropped", "queue"))
        if stage.planned.better_models:
            self._step_down(inference)
        return self._submit_attempt(task, inference, inputs, images)

    # Trying each model.

    def _use_rung(self, inference: Inference, rung: PlannedRung) -> None:
        inference.rung = rung
        inference.executing_stage = self._graph.stages[rung.operator]

    def _step_down(self, inference: Inference, *, to_last: bool = False) -> None:
        """Chooses the best loaded model that *inference* has not tried, or else the last one."""
        for rung in self._owner.ladders.rungs_after(inference.stage, inference.rung):
            if rung.is_optional and to_last:
                continue
            if not rung.is_optional or self._services.is_loaded(self._ports[rung.operator]):
                self._use_rung(inference, rung)
                return

    def _fall_back(
        self, task: FrameTask, inference: Inference, attempt: Attempt, *, to_last: bool = False
    ) -> None:
        """Replaces the *attempt* of a better model, which has not served the frame."""
        inputs = attempt.fallback_inputs
        attempt.fallback_inputs = None  # its open requests must not hold the pixels
        inference.attempt = None

        self._step_down(inference, to_last=to_last)
        value = self._guarded(self._submit_attempt, task, inference, inputs)
        self._owner.settle(task, inference.stage, value)
        self._complete_due(task, inference.stage)

    # Submitting one attempt.

    def _submit_attempt(
        self, task: FrameTask, inference: Inference, inputs: list[Any], images: Sequence[Any] = ()
    ) -> Any:
        """Submits *images*, or a detector's own, to the executing stage."""
        stage = inference.stage
        planned = inference.executing_stage.planned
        is_optional = planned.is_optional
        attempt = Attempt(self._ports[planned.index])
        inference.attempt = attempt
        if planned.kind == "detect" and not stage.on_backbone:
            images = self._detector_images(task, inference, attempt, inputs[0])
        if not images:  # no region was chosen
            is_next = self._running_tasks(task, stage)[0] is task
            return self._complete(task, inference, attempt) if is_next else Mark.RUNNING

        # Each mosaic is a group of its own, since it may run at a smaller input size. A better
        # model gets all images together, because a part of them would be of no use.
        region_frame = attempt.region_frame
        mosaic_count = 0 if region_frame is None or is_optional else len(region_frame.plan.mosaics)
        group_starts = [*range(mosaic_count), *range(mosaic_count, len(images), attempt.port.group)]
        attempt.values = [None] * len(images)
        attempt.groups_pending = len(group_starts)

        now_ns = self._clock()
        deadline_ns = task.next_deadline_ns(stage, now_ns)
        if is_optional:
            last_cost_ns = self._ports[stage.index].cost_ns
            deadline_ns = give_up_ns(task, stage, last_cost_ns, deadline_ns)
            attempt.fallback_inputs = inputs
            attempt.give_up_ns = self._latencies.stage_deadline_ns(stage.index, deadline_ns, now_ns)
        for start, stop in itertools.pairwise([*group_starts, len(images)]):
            self._submit_group(task, inference, start, images[start:stop], deadline_ns)
        return task.values[stage.index]

    def _detector_images(
        self, task: FrameTask, inference: Inference, attempt: Attempt, view: FrameView
    ) -> list[ImageRegion]:
        """Gives *attempt* its regions and its score head. Returns *view* or those regions."""
        stage = inference.stage
        planned = inference.executing_stage.planned
        if stage.regions is not None:
            attempt.region_frame = self.region_frame(task, stage, view)
            if planned.is_optional:
                attempt.region_frame = stage.regions.for_model(attempt.region_frame, planned)
        else:
            self._check_downscaling(stage, view, task.info.width)

        attempt.rescoring = self._rescoring(task, inference.executing_stage, view)
        if attempt.rescoring is not None:
            view = attempt.rescoring.adjust_light(view)
        if attempt.region_frame is None:
            return [ImageRegion(view.source, view.colour, view.box)]
        return _region_images(attempt.region_frame.plan, view)

    def _check_downscaling(self, stage: Stage, view: FrameView, frame_width: int) -> None:
        if self.has_warned_of_downscaling or self._checked_widths.get(stage.index) == frame_width:
            return
        self._checked_widths[stage.index] = frame_width
        self.has_warned_of_downscaling = warn_if_downscaled(stage.planned, view)

    def _rescoring(self, task: FrameTask, stage: Stage, view: FrameView) -> Rescoring | None:
        """Returns the camera's score head for the model of *stage*, if any."""
        heads = self._services.heads
        port = self._ports[stage.index]
        if heads is None or port.exact:
            return None
        rescoring = heads.rescoring(self._graph.camera, stage.planned, task.info, view)
        if rescoring is None:
            return None

        is_local = isinstance(port.model, LoadedModel)
        if stage.planned.is_optional:
            is_local = self._services.is_loaded(port, here=True)
        if rescoring.corrects_classes and not is_local:
            return rescoring.without_classes(self._graph.camera)
        return rescoring

    def _submit_group(
        self, task: FrameTask, inference: Inference, start: int, images: Sequence[Any], due_ns: int
    ) -> None:
        """Submits one request, for the attempt's *images* from the index *start* on."""
        stage = inference.stage
        attempt = inference.attempt
        assert attempt is not None
        port = attempt.port

        holds_frame = False
        can_be_offloaded = port.terms is not None
        if can_be_offloaded:
            due_ns = self._latencies.stage_deadline_ns(stage.index, due_ns, self._clock())
            holds_frame = self._owner.keep_pixels or task.needs_pixels_later()
        if attempt.rescoring is not None:
            port = replace(port, options=attempt.rescoring.options(port.options))
            if attempt.rescoring.corrects_classes and port.terms is not None:
                port = replace(port, terms=replace(port.terms, reach="node"))

        # The bound method keeps the owner alive, since its creator may already have let it go.
        on_done = partial(self._on_group_done, self._owner.settle, task, inference, attempt, start)
        # The window is the last model's. A lossless source counts all, to run one frame at a time.
        if stage.regions is not None and (attempt.fallback_inputs is None or self._owner.lossless):
            stage.regions.in_flight.count += len(images)
            on_done = partial(stage.regions.in_flight.on_group_done, len(images), on_done)
        self._services.infer(port, images, due_ns, on_done, task.started_ns, holds_frame)

    # Collecting an attempt's outcomes.

    def _on_group_done(
        self,
        settle: Callable[[FrameTask, Stage, Any], None],
        task: FrameTask,
        inference: Inference,
        attempt: Attempt,
        start: int,
        outcome: Outcome,
    ) -> None:
        """Handles the outcome of :meth:`_submit_group`. The first without values ends *attempt*."""
        if task.key not in self._tasks or inference.attempt is not attempt:
            return  # the frame was abandoned, or has gone on to another model
        if outcome.values is None and attempt.fallback_inputs is not None:
            self._fall_back(task, inference, attempt)
            return
        if outcome.dropped == "deadline" and self._try_later(task, inference, start, outcome):
            return
        self._record_group(task, inference, attempt, outcome)

        stage = inference.stage
        if outcome.values is not None:
            attempt.values[start : start + len(outcome.values)] = outcome.values
        elif task.values[stage.index] is Mark.RUNNING:
            if stage.regions and attempt.region_frame and outcome.dropped in ("deadline", "queue"):
                stage.regions.record_miss(attempt.region_frame)
            settle(task, stage, self._failures.of_outcome(stage, outcome))

        if attempt.groups_pending == 0:
            attempt.fallback_inputs = None
        self._complete_due(task, stage)

    def _record_group(
        self, task: FrameTask, inference: Inference, attempt: Attempt, outcome: Outcome
    ) -> None:
        """Records that a group has ended, how long it took, and where it ran."""
        if inference.stage.own and outcome.dropped is None:
            self._owner.backlog.record_return(inference.stage, outcome.error, self._clock())

        times = outcome.times
        task.times.append(times)
        stage_clock = self._stage_clocks[inference.executing_stage.index]
        stage_clock.latency.add(times.prepare + times.infer + times.decode)

        attempt.groups_pending -= 1
        if outcome.execution is not None:
            attempt.offloaded.append(outcome)
        elif outcome.values is not None:
            attempt.local_groups += 1

    def _try_later(
        self, task: FrameTask, inference: Inference, start: int, outcome: Outcome
    ) -> bool:
        """Resubmits a dropped group if another application has a later deadline.

        Returns whether it did.
        """
        stage = inference.stage
        request = outcome.request
        assert request is not None
        missed_deadline_ns = request.deadline_ns
        if request.terms is not None:
            # Undo the earlier deadline that _submit_group gives a request that can be offloaded.
            missed_deadline_ns += self._latencies.downstream_ns(stage.index)

        deadline_ns = task.next_deadline_ns(stage, missed_deadline_ns)
        if deadline_ns <= missed_deadline_ns or task.values.get(stage.index) is not Mark.RUNNING:
            return False
        images = request.images if request.shortcut is None else [request.shortcut.image]
        self._submit_group(task, inference, start, images, deadline_ns)
        return True

    def _running_tasks(self, task: FrameTask, stage: Stage) -> list[FrameTask]:
        """Returns the frames in *stage* that must complete in order, among them a running *task*.

        A frame that falls back overtakes those before it. Its regions would then be merged with
        the objects of another moment, which would seem to stand still.
        """
        is_ordered = stage.regions is not None and stage.planned.better_models
        tasks = self._tasks.values() if is_ordered else (task,)
        return [task for task in tasks if task.values.get(stage.index) is Mark.RUNNING]

    def _complete_due(self, changed_task: FrameTask, stage: Stage) -> None:
        """Completes the inferences of *stage* that can end after an event of *changed_task*."""
        for task in self._running_tasks(changed_task, stage):
            inference = task.inferences[stage.index]
            if inference.attempt is None or inference.attempt.groups_pending:
                return
            value = self._guarded(self._complete, task, inference, inference.attempt)
            self._owner.settle(task, stage, value)

    def _complete(self, task: FrameTask, inference: Inference, attempt: Attempt) -> Any:
        """Returns the value of an *attempt* whose groups have all completed, and stores it."""
        stage = inference.stage
        executing_stage = inference.executing_stage
        values = attempt.values
        rescoring = attempt.rescoring
        correct: Callable[[Detections], Detections] | None = None
        if executing_stage.planned.is_optional:
            correct = partial(as_from_last_model, executing_stage, stage, rescoring)
        elif rescoring is not None:
            correct = rescoring.correct_classes

        if stage.regions is not None and attempt.region_frame is not None:
            is_in_time = self._clock() <= task.deadline_ns
            values = stage.regions.finish(
                attempt.region_frame, values, in_time=is_in_time, correct=correct
            )
        elif correct is not None:
            values = [correct(values[0])]
        if rescoring is not None:
            values = [rescoring.rescore(values[0]), *values[1:]]

        get_provenance = partial(self.provenance, task, stage)
        if stage.planned.better_models:
            self._note_source(inference, attempt, get_provenance())
        stored_values = values[:1] if stage.planned.implies_regions else values
        self._stored.keep(task, stage, executing_stage, stored_values, get_provenance)
        return _stage_value(inference, values)

    def _note_source(
        self, inference: Inference, attempt: Attempt, provenance: list[Provenance]
    ) -> None:
        """Records which model of a list has given the detections of *inference*.

        A frame without regions repeats earlier detections, so it gets their rung and provenance.
        """
        index = inference.stage.index
        if attempt.values and inference.rung is not None:
            self._last_sources[index] = inference.rung, provenance
        elif index in self._last_sources:
            rung, inference.reused_provenance = self._last_sources[index]
            self._use_rung(inference, rung)


def _inference_of(task: FrameTask, stage: Stage) -> Inference:
    """Returns the inference of *stage*, which begins with its start or the choice of regions."""
    if stage.index not in task.inferences:
        task.inferences[stage.index] = Inference(stage, stage)
    return task.inferences[stage.index]


def _stage_value(inference: Inference, values: list[Any]) -> Any:
    """Converts an inference's *values* from their stored form to the stage's value.

    That form is one value per image or, with regions, the merged detections and the regions.
    """
    stage = inference.stage
    model = stage.planned.model
    if model is not None and inference.executing_stage is not stage:
        # The cheaper model may number its classes differently.
        values = [in_classes_of(values[0], model.labels), *values[1:]]
    if stage.regions is not None and len(values) > 1:  # implied regions are not stored
        inference.regions = values[1]
    return stage.gathered(values)


def _region_images(plan: FramePlan, view: FrameView) -> list[ImageRegion]:
    """Returns the mosaics of *plan*, which are drawn now, and then its crops."""
    images: list[ImageRegion] = []
    for mosaic in plan.mosaics:
        image = SparseImage(draw_mosaic(mosaic, view, plan.layout.model_size), "BGR")
        image.used_rows = mosaic.height
        images.append(image)
    return images + [ImageRegion(view.source, view.colour, crop.box) for crop in plan.crops]
