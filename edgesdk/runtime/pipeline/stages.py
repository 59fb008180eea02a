"""Describes the stages of one camera's pipeline.

A *stage* is one operator of the execution plan on one camera, and is named by its index in the
plan. *Selectors* are the stages that decide whether a frame is processed: samplers and gates. Each
other stage runs only on the frames that have passed all of its selectors.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from edgesdk.capture.demand import Rate
from edgesdk.errors import EdgeError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.node import ANALYSED_BY_CAMERA, CAMERA_DETECTIONS, SIGNAL
from edgesdk.graph.operators.gate import Gate
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator, Step, Verdict
from edgesdk.graph.regions import Layout
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.accounting.track_scores import TrackScoreCheck
from edgesdk.runtime.execution.request import ImageRegion, OperatorCall
from edgesdk.runtime.pipeline.feed.overload import CameraClaim
from edgesdk.runtime.pipeline.regions import RegionControl, downscale
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.services import FrameHistory
    from edgesdk.sinks import Sink

log = logging.getLogger(__name__)

_MIN_STILL_NS = 3 * SECOND
"""How long the gates must have seen no motion for a camera to count as still."""


def thread_of(planned: PlannedOperator) -> str:
    """Names the thread of a custom operator.

    An operator that applications share has a thread of its own, so that it does not wait for the
    other operators of any of them.
    """
    return "+".join(sorted(planned.applications))


class Stage:
    """Runs one planned operator on one camera, and holds its state.

    Attributes:
        index: Its index in the plan.
        inputs: The indices of its input stages.
        takes_frames: Whether one of its inputs is a frame's pixels.
        own: Whether it is a custom operator, written by the user.
        is_counter: Whether it is a built-in counter of tracks.
        has_condition: Whether that has a ``when``, as its second input.
        on_backbone: Whether it is an inference on the outputs of another one, its "backbone".
        crops: Whether it is an inference on one crop per detection, directly or by its backbone.
        has_sampled_crops: Whether those are the few crops from which an attribute settles.
        boxes: For an inference on crops, the index of the stage that provides their boxes.
        box_sources: For an inference on crops, the operators on which their boxes depend.
        options: For an inference, the thresholds with which its outputs are decoded.
        regions: Set for a detector that runs on regions of the frame.
        exact_twin: The stage of the same detector for applications with the opposite ``exact``, if
            any.
        score_check: Set for a tracker.
        model_list: For a tracker, the detector before it, if that has a list of models.
        tracker: For an operator that takes its context, the index of the tracker before it, or -1.
        thread: For a custom operator, the name of the thread that calls it.
        is_running: Whether that thread is calling it now.
        step: The operator's instance, which holds its state and has a ``step`` method. Sources,
            signals and inferences have none. A stateful custom operator, whose constructor may open
            files, has none until :meth:`start` or its first frame.
        has_imported_state: Whether its state came from another node, and has not been used yet.
    """

    def __init__(self, plan: ExecutionPlan, planned: PlannedOperator) -> None:
        self.planned = planned
        self.index = planned.index
        self.inputs = tuple(planned.inputs)
        self.takes_frames = any(plan.operators[index].gives == "frames" for index in self.inputs)
        self.stateful = planned.role == "stateful"
        self.own = planned.custom is not None
        self.is_counter = planned.counts not in (None, "events")
        self.has_condition = self.is_counter and "when" in planned.params
        self.thread = f"{thread_of(planned)}/{planned.camera}"
        self.is_running = False

        backbone = _backbone_of(plan, planned)
        self.on_backbone = backbone is not planned
        self.crops = backbone.role == "inference" and len(backbone.inputs) > 1
        self.boxes = backbone.inputs[-1] if backbone.inputs else -1
        self.box_sources = _sources_of(plan, self.boxes) if self.crops else []
        self.has_sampled_crops = self.crops and plan.operators[self.boxes].kind == "crop_sample"

        has_step = planned.role not in ("source", "inference") and planned.kind != SIGNAL
        starts_later = self.own and self.stateful
        self.step: Step | None = planned.start() if has_step and not starts_later else None
        self.has_imported_state = False

        thresholds = ((name, planned.params.get(name)) for name in ("score", "iou"))
        self.options = tuple((name, value) for name, value in thresholds if value is not None)
        has_regions = planned.role == "inference" and "regions" in planned.params
        self.regions = RegionControl(plan, planned) if has_regions else None
        self.spare_regions = RegionControl(plan, planned) if planned.implies_regions else None
        """Becomes :attr:`regions` with the first large frame."""
        self.exact_twin: Stage | None = None

        is_tracker = planned.kind == "track" and not self.own
        self.score_check = TrackScoreCheck(planned) if is_tracker else None
        self.model_list = _model_list_before(plan, planned) if is_tracker else None
        takes_context = self.is_counter or planned.kind in ("speed", "on_ground", "alive")
        self.tracker = _tracker_before(plan, planned) if takes_context else -1

    def start(self) -> Step:
        """Returns :attr:`step`, which is created if necessary. Raises GraphError."""
        if self.step is None:
            self.step = self.planned.start()
        return self.step

    def run(self, inputs: Sequence[Any], info: FrameInfo, *context: object) -> Any:
        """Calls the operator on one frame and returns its value. The *context* is its tracker's,
        for a counter with the crowd, or for a tracker the rank of the frame's model."""
        self.is_running = True
        try:
            return (self.step or self.start()).step(*inputs, info, *context)
        finally:
            self.is_running = False

    def discard(self) -> None:
        """Closes and forgets :attr:`step`, which no other thread may use. A failure is logged."""
        step, self.step = self.step, None
        try:
            if step is not None and hasattr(step, "close"):
                step.close()
        except EdgeError as error:
            log.error("%s", self.close_failure_message(str(error)))

    def close_failure_message(self, reason: str) -> str:
        """Returns the message for a ``close()`` that has failed."""
        return (
            f"closing {self.where} on camera {self.planned.camera} failed, so its output may be "
            f"incomplete: {reason}"
        )

    def use_regions_if_large(self, view: FrameView) -> None:
        """Gives a detector with implied regions its :attr:`regions`, if *view* needs several."""
        if self.regions is None and self.spare_regions is not None:
            assert self.planned.model is not None
            if not Layout(view.area, self.planned.model.input_size).is_small:
                self.regions = self.spare_regions

    def request_items(
        self, inputs: Sequence[Any], info: FrameInfo
    ) -> Sequence[ImageRegion | OperatorCall]:
        """Returns the items that an executor processes for this stage.

        They are the frame, one crop per detection, the backbone's outputs for these, or a custom
        operator's call.
        """
        if self.own:
            return [OperatorCall(tuple(inputs), info)]
        if self.on_backbone:
            return list(inputs[0]) if self.crops else [inputs[0]]

        view: FrameView = inputs[0]
        if not self.crops:
            return [ImageRegion(view.source, view.colour, view.box)]

        detections = inputs[1]
        width, height = view.size
        pad = float(self.planned.params.get("pad", 0.0))
        return [
            ImageRegion(view.source, view.colour, _padded_box(box, pad, width, height))
            for box in detections.boxes.tolist()
        ]

    def finest_scale(self, inputs: Sequence[Any]) -> float:
        """Returns the least factor by which this stage scales down the pixels of its frame.

        It is 0 if the stage may use every pixel, and infinite if it reads none. It does not apply
        to a detector with regions.
        """
        if self.planned.kind == "crop" and not self.own:
            return math.inf
        if self.own or self.planned.role != "inference":
            return 0.0
        boxes = inputs[1].boxes.tolist() if self.crops else [inputs[0].area]
        scales = (downscale(self.planned, x2 - x1, y2 - y1) for x1, y1, x2, y2 in boxes)
        return min(scales, default=math.inf)

    def stored_count(self, images: int) -> int:
        """Returns how many values the history holds for a frame with this many *images*.

        A detector with regions stores two: its merged detections, and its regions. If these are
        only implied, it stores the detections alone, as its id promises.
        """
        if self.planned.implies_regions:
            return 1
        return images if self.regions is None else 2

    def gathered(self, values: list[Any]) -> Any:
        """Combines the per-image *values* into the stage's value."""
        return values if self.crops else values[0]

    @property
    def boxes_depend_on_state(self) -> bool:
        """Returns whether a run that begins at another frame may have other crops."""
        return any(planned.role == "stateful" for planned in self.box_sources)

    @property
    def where(self) -> str:
        """Returns the operator's name and source location, for messages."""
        return f"{self.planned.name} ({self.planned.location})"


def _backbone_of(plan: ExecutionPlan, planned: PlannedOperator) -> PlannedOperator:
    """Returns the first in a chain of inferences that ends with *planned*; otherwise *planned*."""
    while planned.role == "inference" and plan.operators[planned.inputs[0]].role == "inference":
        planned = plan.operators[planned.inputs[0]]
    return planned


def _sources_of(plan: ExecutionPlan, index: int) -> list[PlannedOperator]:
    """Returns the operator *index* with its inputs, direct or not."""
    indices = [index]
    for known in indices:
        indices += {*plan.operators[known].inputs} - {*indices}
    return [plan.operators[known] for known in indices]


def _tracker_before(plan: ExecutionPlan, planned: PlannedOperator) -> int:
    """Returns the index of the tracker from which the first input of *planned* stems, or -1."""
    while planned.kind != "track":
        if not planned.inputs:
            return -1
        planned = plan.operators[planned.inputs[0]]
    return planned.index


def _model_list_before(plan: ExecutionPlan, planned: PlannedOperator) -> PlannedOperator | None:
    """Returns a detector with a list of models on which *planned* depends, if there is one."""
    if planned.better_models:
        return planned
    for index in planned.inputs:
        if (detector := _model_list_before(plan, plan.operators[index])) is not None:
            return detector
    return None


def _padded_box(
    box: Sequence[float], pad: float, width: int, height: int
) -> tuple[float, float, float, float]:
    """Returns *box* with a margin, clipped to the frame, and at least one pixel large."""
    x1, y1, x2, y2 = box
    margin_x = pad * (x2 - x1)
    margin_y = pad * (y2 - y1)
    left = min(max(x1 - margin_x, 0.0), width - 1.0)
    top = min(max(y1 - margin_y, 0.0), height - 1.0)
    right = max(min(x2 + margin_x, width), left + 1.0)
    bottom = max(min(y2 + margin_y, height), top + 1.0)
    return left, top, right, bottom


@dataclass(frozen=True, slots=True)
class RequestedOutputs:
    """Lists the outputs that one application needs from a frame.

    Attributes:
        verdict: Whether the frame has ``passed`` the application's selectors, was left out by a
            sampler (``skipped_sample``), or was ``held`` back by a gate.
        outputs: The index of the stage behind each output, by name.
        sinks: The sinks that its streams declare, each with an output name and a stage index.
        operators: All of these stage indices.
        all_names: Those of all its outputs, of which a frame behind a gate may have only some.
    """

    app: str
    verdict: Verdict
    outputs: Mapping[str, int]
    sinks: Sequence[tuple[Sink, str, int]]
    operators: tuple[int, ...]
    all_names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ActiveStages:
    """Lists the outputs and stages for frames that passed one set of selectors.

    *gated_counters* are the counters that miss these frames because of a gate, and not a sampler.
    """

    requested: tuple[RequestedOutputs, ...]
    stages: tuple[Stage, ...]
    gated_counters: tuple[Stage, ...] = ()


class StageGraph:
    """Holds the part of *plan* for *camera*. Owned by the dispatcher, because selectors have state.

    *sinks* are the plan's declared sinks, in order.

    Attributes:
        deadlines_ns: The time from capture to result that each application on the camera allows.
        stages: By index, in topological order.
        source: The index of the stage that yields the camera's frames.
        camera_detector: The stage of the camera's own detections, if an application uses them.
        signals: The name of each signal that an application uses, by stage index.
        optional_inferences: Those of the better models in lists. ``inferences`` has the others.
        pixel_stages: The stages that hold a frame's pixels while they wait or run on another
            thread.
        heads: For each backbone whose outputs feed only other inferences, those inferences.
        ladders: The cheaper configurations of each inference that may degrade, by stage index.
        sampled_fps: The highest rate at which each application samples; infinite for all frames.
    """

    def __init__(
        self, plan: ExecutionPlan, camera: str, *, sinks: Sequence[Sink] | None = None
    ) -> None:
        self.camera = camera
        self.deadlines_ns = {
            app: plan.applications[app].deadline_ns for app in plan.applications_on(camera)
        }
        self._plan = plan
        self._sinks = [
            (planned, sink)
            for planned, sink in zip(plan.sinks, sinks or (), strict=sinks is not None)
            if planned.camera == camera
        ]

        self.stages = {
            planned.index: Stage(plan, planned)
            for planned in plan.operators
            if planned.camera == camera
        }
        stages = self.stages.values()
        self.source = next((stage.index for stage in stages if stage.planned.role == "source"), -1)
        self.signals: dict[int, str] = {
            stage.index: stage.planned.params["name"]
            for stage in stages
            if stage.planned.kind == SIGNAL
        }
        inferences = [stage for stage in stages if stage.planned.role == "inference"]
        self.camera_detector = next(
            (stage for stage in inferences if stage.planned.kind == CAMERA_DETECTIONS), None
        )
        inferences = [stage for stage in inferences if stage is not self.camera_detector]
        self.inferences = [stage for stage in inferences if not stage.planned.is_optional]
        self.optional_inferences = [stage for stage in inferences if stage.planned.is_optional]
        custom_stages = [stage for stage in stages if stage.own]
        self.has_custom_operators = bool(custom_stages)
        self.pixel_stages = [
            stage for stage in (*self.inferences, *custom_stages) if stage.takes_frames
        ]

        self._link_exact_twins()
        self.heads = self._heads_by_backbone()
        self.ladders = {
            index: plan.ladders[index] for index in self.stages if index in plan.ladders
        }

        self._selectors = [self.stages[index] for index in plan.selectors_of[camera]]
        self._active_stages_cache: dict[frozenset[int], ActiveStages] = {}  # by passed selectors
        self.sampled_fps = {app: self._sampled_fps(app) for app in self.deadlines_ns}
        self._is_gated = self._has_only_gated_work()
        self._gated_detectors = self._pair_gates_with_detectors()

    def _pair_gates_with_detectors(self) -> list[tuple[Stage, RegionControl]]:
        """Pairs each gate with the detectors with regions that all its applications have behind
        it. One application's detector must not change the frames that another one gets."""
        pairs = []
        for stage in self.inferences:
            regions = stage.regions or stage.spare_regions
            for index in self.needed_by([stage.index, *stage.planned.implied_selectors]):
                gate = self.stages[index]
                has_all_applications = {*gate.planned.applications} <= {*stage.planned.applications}
                if isinstance(gate.step, Gate) and regions and has_all_applications:
                    pairs.append((gate, regions))
        return pairs

    def _link_exact_twins(self) -> None:
        inferences = {(stage.planned.key, stage.planned.exact): stage for stage in self.inferences}
        for stage in self.inferences:
            if stage.planned.kind == "detect":
                stage.exact_twin = inferences.get((stage.planned.key, not stage.planned.exact))

    def _heads_by_backbone(self) -> dict[int, list[Stage]]:
        output_indices: set[int] = set()
        for (_, camera), outputs in self._plan.outputs.items():
            if camera == self.camera:
                output_indices.update(outputs.values())

        heads = {}
        for inference in self.inferences:
            if inference.index in output_indices:
                continue
            consumers = [stage for stage in self.stages.values() if inference.index in stage.inputs]
            if consumers and all(stage.on_backbone for stage in consumers):
                heads[inference.index] = consumers
        return heads

    def fresh_copy(self) -> StageGraph:
        """Returns a graph whose built-in operators have seen no frame.

        Custom operators are shared, because their constructors may be slow or open files.
        """
        graph = StageGraph(self._plan, self.camera)
        graph._sinks = self._sinks
        for index, stage in self.stages.items():
            if stage.own:
                graph.stages[index].step = stage.step
        return graph

    @property
    def is_still(self) -> bool:
        """Returns whether all work is behind gates, none of which has seen motion lately."""
        return self._is_gated and all(gate.still_ns >= _MIN_STILL_NS for gate in self.gates)

    @cached_property
    def claim(self) -> CameraClaim:
        """Returns what the camera's applications ask of the scheduler."""
        cameras = Counter(app for app, _ in self._plan.outputs)
        share = max(self._plan.applications[app].weight / cameras[app] for app in self.deadlines_ns)
        interval_ns = round(SECOND / max(self.sampled_fps.values()))
        return CameraClaim(share, min(self.deadlines_ns.values()), interval_ns)

    @cached_property
    def has_unshared_inferences(self) -> bool:
        """Returns whether an application does without one of the camera's inferences."""
        apps = set(self.deadlines_ns)
        return any(not apps <= stage.planned.applications for stage in self.inferences)

    @property
    def gates(self) -> list[Gate]:
        return [stage.step for stage in self._selectors if isinstance(stage.step, Gate)]

    def gates_before(self, stage: Stage) -> list[Gate]:
        """Returns the gates that a frame must pass to reach *stage*."""
        gates = []
        for index in stage.planned.selectors | stage.planned.implied_selectors:
            selector = self.stages[index]
            if isinstance(selector.step, Gate):
                gates.append(selector.step)
            gates += self.gates_before(selector)
        return gates

    def expect_motion(self, now_ns: int) -> None:
        """Lets the gates whose detectors follow moving objects assume motion in the next frame."""
        for gate, regions in self._gated_detectors:
            if regions.motion.has_moving_objects and isinstance(gate.step, Gate):
                gate.step.expect_motion(now_ns)

    @property
    def still_ns(self) -> int:
        """Returns for how long the whole scene is known not to have changed."""
        gates_see_whole_frame = all(
            stage.inputs == (self.source,) and stage.planned.params["zone"] is None
            for stage in self._selectors
            if isinstance(stage.step, Gate)
        )
        if not gates_see_whole_frame or not self.is_still:
            return 0
        return min((gate.still_ns for gate in self.gates), default=0)

    @property
    def copies_before_gate(self) -> bool:
        """Returns whether a ``zone`` copies frames for a gate.

        A gate cannot wait for the pixels of the camera's main stream, so it needs full frames.
        """
        for selector in self._selectors:
            upstream = (self.stages[index] for index in self.upstream_of(selector.index))
            if any(stage.planned.kind == "zone" for stage in upstream):
                return True
        return False

    def _has_only_gated_work(self) -> bool:
        """Returns whether no application needs a frame that passes every selector but the gates."""
        passed: set[int] = set()
        for stage in self._selectors:
            if stage.planned.kind != "gate" and stage.planned.selectors <= passed:
                passed.add(stage.index)
        ungated_work = self._active_stages(frozenset(passed))
        return all(requested.verdict != "passed" for requested in ungated_work.requested)

    def _sampled_fps(self, app: str) -> float:
        selector_sets = list(self._plan.selectors[app, self.camera].values())
        for planned, _ in self._sinks:
            if planned.application == app:
                selector_sets.append(planned.selectors)
        return max(map(self._fps_through, selector_sets), default=math.inf)

    def _fps_through(self, selectors: Iterable[int]) -> float:
        """Returns the highest rate at which frames can pass all *selectors*."""
        fps = math.inf
        for index in selectors:
            planned = self.stages[index].planned
            fps = min(fps, self._fps_through(planned.selectors))
            if planned.kind == "sample":
                fps = min(fps, planned.params["fps"])
        return fps

    def common_stages(self, other: StageGraph) -> list[tuple[Stage, Stage]]:
        """Returns the pairs of stages, here and in *other*, that are the same operator instance.

        After a reload, the new stage of such a pair continues with the state of the old one.
        """

        def identity(stage: Stage) -> object:
            return stage.planned.key, stage.planned.exact, stage.planned.owner

        other_stages = {identity(stage): stage for stage in other.stages.values()}
        partners: dict[int, Stage] = {}
        for stage in self.stages.values():
            if other_stage := other_stages.pop(identity(stage), None):
                partners[stage.index] = other_stage

        for stage in self.stages.values():
            if stage.planned.counts != "line" or stage.index in partners:
                continue
            for key, other_stage in other_stages.items():
                if _differ_only_in_ground(stage.planned, other_stage.planned, partners):
                    partners[stage.index] = other_stages.pop(key)
                    break
        return [(self.stages[index], partners[index]) for index in sorted(partners)]

    def feeding_inferences(self) -> set[int]:
        """Returns the indices of the stages on whose values an inference depends."""
        indices: set[int] = set()
        for stage in self.inferences:
            indices.update(self.upstream_of(stage.index))
        return indices

    def upstream_of(self, index: int) -> set[int]:
        """Returns the indices of the stages on whose values stage *index* depends."""
        ancestors: set[int] = set()
        unvisited = list(self.stages[index].inputs)
        while unvisited:
            ancestor = unvisited.pop()
            if ancestor not in ancestors:
                ancestors.add(ancestor)
                unvisited += self.stages[ancestor].inputs
        return ancestors

    def needed_by(self, indices: Iterable[int]) -> set[int]:
        """Returns *indices* with those of their inputs and selectors, direct or not."""
        needed = set(indices)
        for stage in reversed(self.stages.values()):
            if stage.index in needed:
                needed.update(stage.inputs, stage.planned.selectors)
        return needed

    def rates(self) -> tuple[Rate, ...] | None:
        """Returns the sampling rates that select every frame which any stage or output needs.

        Returns None if something reads the camera without sampling it first. The frames that the
        camera has analysed itself are taken for all of its frames.
        """
        analysed = frozenset(
            stage.index for stage in self._selectors if stage.planned.kind == ANALYSED_BY_CAMERA
        )
        unselected_work = self._active_stages(analysed)
        if unselected_work.stages:
            return None
        if any(requested.verdict != "skipped_sample" for requested in unselected_work.requested):
            return None

        first_selectors = [
            stage.planned
            for stage in self._selectors
            if stage.planned.selectors <= analysed and stage.index not in analysed
        ]
        if any(planned.kind != "sample" for planned in first_selectors):
            return None
        return tuple(dict.fromkeys(Rate(**planned.params) for planned in first_selectors))

    def named_stages(self) -> list[tuple[str, str, int]]:
        """Returns the application, name and stage index of each output, and then of each sink."""
        entries = []
        for app in self.deadlines_ns:
            for name, index in self._plan.outputs[app, self.camera].items():
                entries.append((app, name, index))
        for planned, _ in self._sinks:
            entries.append((planned.application, planned.output, planned.operator))
        return entries

    def sinks_of(self, app: str) -> list[tuple[Sink, str]]:
        """Returns the sinks that *app* declares on this camera, with their output names."""
        return [
            (sink, planned.output) for planned, sink in self._sinks if planned.application == app
        ]

    def select(
        self, info: FrameInfo, view: FrameView, history: FrameHistory | None = None
    ) -> tuple[ActiveStages, dict[int, Any]]:
        """Runs the selectors on a frame, reusing the gate decisions stored in *history*.

        Returns the stages that the frame needs, and the views computed so far, by index.
        """
        values: dict[int, Any] = {self.source: view}
        passed: set[int] = set()
        for selector in self._selectors:
            is_reached = selector.planned.selectors <= passed
            if is_reached and self._passes(selector, info, values, history):
                passed.add(selector.index)

        cache_key = frozenset(passed)
        active_stages = self._active_stages_cache.get(cache_key)
        if active_stages is None:
            active_stages = self._active_stages(cache_key)
            self._active_stages_cache[cache_key] = active_stages
        return active_stages, values

    def _passes(
        self, selector: Stage, info: FrameInfo, values: dict[int, Any], history: FrameHistory | None
    ) -> bool:
        """Returns whether a frame passes *selector*. A gate's decision is kept in *history*."""
        if history is None or selector.planned.kind != "gate":
            return bool(self._compute(selector, info, values))

        passes = history.gate(self.camera, selector.planned.id, info)
        if passes is None:
            passes = self._compute(selector, info, values)
            history.keep_gate(self.camera, selector.planned.id, info, passes)
        return bool(passes)

    def _compute(self, stage: Stage, info: FrameInfo, values: dict[int, Any]) -> Any:
        """Returns the value of *stage*, after adding the views that it reads to *values*."""
        for index in stage.inputs:
            if index not in values:
                values[index] = self._compute(self.stages[index], info, values)
        return stage.run([values[index] for index in stage.inputs], info)

    def _active_stages(self, passed: frozenset[int]) -> ActiveStages:
        """Returns the work for a frame that has passed the selectors with these indices."""
        requested = tuple(self._requested_outputs(app, passed) for app in self.deadlines_ns)
        stages = tuple(self.stages[index] for index in self._plan.wanted(self.camera, passed))
        counters = (stage for stage in self.stages.values() if stage.is_counter)
        gated = tuple(stage for stage in counters if self._is_gated_out(stage.planned, passed))
        return ActiveStages(requested, stages, gated)

    def _requested_outputs(self, app: str, passed: frozenset[int]) -> RequestedOutputs:
        outputs = self._plan.outputs_of(app, self.camera, passed)
        sinks = [
            (sink, planned.output, planned.operator)
            for planned, sink in self._sinks
            if planned.application == app and planned.selectors <= passed
        ]
        verdict = "passed" if sinks else self._plan.verdict(app, self.camera, passed)
        sink_indices = [index for _, _, index in sinks]
        operators = tuple(dict.fromkeys([*outputs.values(), *sink_indices]))
        all_names = tuple(self._plan.outputs[app, self.camera])
        return RequestedOutputs(app, verdict, outputs, sinks, operators, all_names)

    def _is_gated_out(self, planned: PlannedOperator, passed: frozenset[int]) -> bool:
        """Returns whether a selector of *planned*, other than a sampler, has rejected the frame."""
        for index in planned.selectors - passed:
            selector = self.stages[index].planned
            has_run = selector.selectors <= passed
            if has_run and selector.kind not in ("sample", ANALYSED_BY_CAMERA):
                return True
            if not has_run and self._is_gated_out(selector, passed):
                return True
        return False


@dataclass(eq=False, slots=True)
class StageClock:
    """Measures how long a stage takes; one for each planned operator and camera."""

    kind: str
    id: str
    latency: LatencyHistogram = field(default_factory=LatencyHistogram)


def _differ_only_in_ground(
    line: PlannedOperator, other: PlannedOperator, partners: Mapping[int, Stage]
) -> bool:
    """Returns whether *line* counts as *other* did. *partners* has the others of its inputs."""

    def others_of(indices: Iterable[int]) -> list[int]:
        return [partners[index].index if index in partners else -1 for index in indices]

    return (
        line.params.get("ground") != other.params.get("ground")
        and {**line.params, "ground": None} == {**other.params, "ground": None}
        and others_of(line.inputs) == list(other.inputs)
        and set(others_of(line.selectors)) == other.selectors
    )
