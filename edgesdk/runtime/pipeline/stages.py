"""Describes the stages of one camera's pipeline, and the state of one frame in them."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any

from edgesdk.capture.demand import Rate
from edgesdk.errors import EdgeError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.gate import Gate
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator, PlannedRung, Step, Verdict
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.accounting.track_scores import TrackScoreCheck
from edgesdk.runtime.execution.request import ImageRegion, OperatorCall, Outcome, Times
from edgesdk.runtime.pipeline.regions import RegionControl, RegionFrame, downscale
from edgesdk.support.records import Provenance

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.frame_views import FrameLease
    from edgesdk.runtime.pipeline.results import FrameResult, ResultStream
    from edgesdk.runtime.pipeline.score_heads import Rescoring
    from edgesdk.runtime.pipeline.services import FrameHistory
    from edgesdk.sinks import Sink
    from edgesdk.values import Detections, Measurement

log = logging.getLogger(__name__)

_POLL_INTERVAL_NS = 500_000_000
# A call shorter than this runs locally: offloading would take longer, and it easily fits between
# other calls.
_BRIEF_NS = 2_000_000
_HANDING_ON_NS = 10_000_000
_STILL_NS = 3_000_000_000


def thread_of(planned: PlannedOperator) -> str:
    """Names the thread of a custom operator. One that applications share has a thread of its own,
    so that it does not wait for the other operators of any of them."""
    return "+".join(sorted(planned.applications))


class Stage:
    """Runs one planned operator on one camera, and holds its state.

    Attributes:
        index: Its index in the plan.
        inputs: The indices of its input stages.
        step: Its state. A stateful custom operator, whose constructor may open files, has none
            until :meth:`start` or its first frame.
        thread: For a custom operator, the name of the thread that calls it.
        is_running: Whether that thread is calling it now.
        boxes: For an inference on *crops*, the stage that provides their boxes.
        regions: Set for a detector that runs on regions.
        score_check: Set for a tracker.
        tracker: For a counter, the index of the built-in tracker before it; otherwise -1.
        has_imported_state: Whether its state came from another node, and has not been used yet.
        exact_twin: The stage of the same detector for applications with the opposite ``exact``, if
            any.
    """

    def __init__(self, plan: ExecutionPlan, planned: PlannedOperator) -> None:
        self.planned = planned
        self.index = planned.index
        self.inputs = tuple(planned.inputs)
        self.takes_frames = any(plan.operators[i].gives == "frames" for i in planned.inputs)
        self.stateful = planned.role == "stateful"
        self.own = planned.custom is not None
        self.is_counter = planned.counts is not None
        first = planned
        while first.role == "inference" and plan.operators[first.inputs[0]].role == "inference":
            first = plan.operators[first.inputs[0]]
        self.on_backbone = first is not planned
        self.boxes = first.inputs[-1] if first.inputs else -1
        self.crops = first.role == "inference" and len(first.inputs) > 1
        self.thread = f"{thread_of(planned)}/{planned.camera}"
        self.is_running = False
        runs_here = planned.role not in ("source", "inference")
        starts_now = runs_here and not (self.own and self.stateful)
        self.step: Step | None = planned.start() if starts_now else None
        thresholds = ((name, planned.params.get(name)) for name in ("score", "iou"))
        self.options = tuple((name, value) for name, value in thresholds if value is not None)
        has_regions = planned.role == "inference" and "regions" in planned.params
        self.regions = RegionControl(plan, planned) if has_regions else None
        is_tracker = planned.kind == "track" and not self.own
        self.score_check = TrackScoreCheck(planned) if is_tracker else None
        self.tracker = _tracker_before(plan, planned) if self.is_counter else -1
        self.has_imported_state = False
        self.exact_twin: Stage | None = None

    def start(self) -> Step:
        """Returns its state, which is created if necessary. Raises GraphError."""
        if self.step is None:
            self.step = self.planned.start()
        return self.step

    def run(self, inputs: Sequence[Any], info: FrameInfo, *context: TrackContext) -> Any:
        self.is_running = True
        try:
            return (self.step or self.start()).step(*inputs, info, *context)
        finally:
            self.is_running = False

    def discard(self) -> None:
        """Closes and forgets a state that no other thread uses. A failure is logged."""
        step, self.step = self.step, None
        try:
            getattr(step, "close", lambda: None)()
        except EdgeError as error:
            log.error("%s", self.not_closed(str(error)))

    def not_closed(self, reason: str) -> str:
        """Returns the message for a ``close()`` that has failed."""
        return (
            f"closing {self.where} on camera {self.planned.camera} failed, so its output may be "
            f"incomplete: {reason}"
        )

    def asks(self, inputs: Sequence[Any], info: FrameInfo) -> Sequence[ImageRegion | OperatorCall]:
        """Returns the items of this stage's request: the frame, one crop per detection, the
        backbone's outputs for these, or a custom operator's call.
        """
        if self.own:
            return [OperatorCall(tuple(inputs), info)]
        if self.on_backbone:
            return list(inputs[0]) if self.crops else [inputs[0]]
        view: FrameView = inputs[0]
        if not self.crops:
            return [ImageRegion(view.source, view.colour, view.box)]
        width, height = view.size
        pad = float(self.planned.params.get("pad", 0.0))
        return [
            ImageRegion(view.source, view.colour, _crop(box, pad, width, height))
            for box in inputs[1].boxes.tolist()
        ]

    def finest_scale(self, inputs: Sequence[Any]) -> float:
        """Returns the least factor by which it scales down the pixels of its frame, unless it has
        regions: 0 if it may use every pixel, and infinite if it reads none."""
        if self.planned.kind == "crop" and not self.own:
            return math.inf
        if self.own or self.planned.role != "inference":
            return 0.0
        boxes = inputs[1].boxes.tolist() if self.crops else [inputs[0].area]
        scales = (downscale(self.planned, x2 - x1, y2 - y1) for x1, y1, x2, y2 in boxes)
        return min(scales, default=math.inf)

    def stored_count(self, images: int) -> int:
        """Returns how many values the history holds for a frame with this many *images*; a
        detector with regions stores its merged detections and its regions."""
        return images if self.regions is None else 2

    def gathered(self, values: list[Any]) -> Any:
        """Combines the per-image *values* into the stage's value."""
        return values if self.crops else values[0]

    @property
    def where(self) -> str:
        """Returns the operator's name and source location, for messages."""
        return f"{self.planned.name} ({self.planned.location})"


def _tracker_before(plan: ExecutionPlan, planned: PlannedOperator) -> int:
    while planned.kind != "track":
        if not planned.inputs:
            return -1
        planned = plan.operators[planned.inputs[0]]
    return planned.index


def _crop(
    box: Sequence[float], pad: float, width: int, height: int
) -> tuple[float, float, float, float]:
    """Returns *box* with a margin, clipped to the frame, and at least one pixel large."""
    x1, y1, x2, y2 = box
    dx, dy = pad * (x2 - x1), pad * (y2 - y1)
    left, top = min(max(x1 - dx, 0.0), width - 1.0), min(max(y1 - dy, 0.0), height - 1.0)
    right, bottom = max(min(x2 + dx, width), left + 1.0), max(min(y2 + dy, height), top + 1.0)
    return left, top, right, bottom


@dataclass(frozen=True, slots=True)
class RequestedOutputs:
    """Lists the outputs that one application needs from a frame.

    *outputs* maps output names to operator indices. *sinks* lists the sinks that its streams
    declare, each with an output name and operator index. *operators* holds all of these indices.
    """

    app: str
    verdict: Verdict
    outputs: Mapping[str, int]
    sinks: Sequence[tuple[Sink, str, int]]
    operators: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ActiveStages:
    """Lists the outputs and stages for frames that passed one set of selectors.

    *held_counters* are the counting stages from which a gate, rather than a sample, keeps them.
    """

    requested: tuple[RequestedOutputs, ...]
    stages: tuple[Stage, ...]
    held_counters: tuple[Stage, ...] = ()


class StageGraph:
    """Holds the part of *plan* for *camera*. Owned by the dispatcher, because selectors have state.

    *sinks* are the plan's declared sinks, in order.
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
        self.stages = {p.index: Stage(plan, p) for p in plan.operators if p.camera == camera}
        self.inferences = [s for s in self.stages.values() if s.planned.role == "inference"]
        detectors = {(s.planned.key, s.planned.exact): s for s in self.inferences}
        for stage in self.inferences:
            if stage.planned.kind == "detect":
                stage.exact_twin = detectors.get((stage.planned.key, not stage.planned.exact))
        self.has_code = any(stage.own for stage in self.stages.values())
        own = [s for s in self.stages.values() if s.own and s.takes_frames]
        self.pixel_stages = [*(s for s in self.inferences if s.takes_frames), *own]
        """The stages that hold a frame's pixels while they wait or run on another thread."""
        self.source = next(
            (s.index for s in self.stages.values() if s.planned.role == "source"), -1
        )
        self._selectors = [self.stages[i] for i in plan.selectors_of[camera]]
        self._choices: dict[frozenset[int], ActiveStages] = {}
        self.heads: dict[int, list[Stage]] = {}
        """For each backbone whose outputs feed only other inferences, those inferences."""
        output_maps = (
            outputs
            for (_, output_camera), outputs in plan.outputs.items()
            if output_camera == camera
        )
        output_indices = {index for outputs in output_maps for index in outputs.values()}
        for stage in self.inferences:
            after = [s for s in self.stages.values() if stage.index in s.inputs]
            if after and all(s.on_backbone for s in after) and stage.index not in output_indices:
                self.heads[stage.index] = after
        self.ladders = {i: plan.ladders[i] for i in self.stages if i in plan.ladders}
        self.sampled_fps = {app: self._sampled_fps(app) for app in self.deadlines_ns}
        """The highest rate at which each application samples; infinite for all frames."""
        self._is_gated = self._has_only_gated_work()

    def fresh_copy(self) -> StageGraph:
        """Returns a graph whose built-in operators have seen no frame. Custom ones are shared,
        because their constructors may be slow or open files."""
        graph = StageGraph(self._plan, self.camera)
        graph._sinks = self._sinks
        for index, stage in self.stages.items():
            if stage.own:
                graph.stages[index].step = stage.step
        return graph

    @property
    def is_still(self) -> bool:
        """Returns whether all work is behind gates, none of which has seen motion lately."""
        return self._is_gated and all(gate.still_ns >= _STILL_NS for gate in self.gates)

    @property
    def gates(self) -> list[Gate]:
        return [stage.step for stage in self._selectors if isinstance(stage.step, Gate)]

    @property
    def still_ns(self) -> int:
        """Returns for how long the whole scene is known not to have changed."""
        sees_all = all(
            stage.inputs == (self.source,) and stage.planned.params["zone"] is None
            for stage in self._selectors
            if isinstance(stage.step, Gate)
        )
        if not sees_all or not self.is_still:
            return 0
        return min((gate.still_ns for gate in self.gates), default=0)

    @property
    def copies_before_gate(self) -> bool:
        """Returns whether a ``zone`` copies frames for a gate, which cannot wait for detail."""
        for stage in self._selectors:
            upstream = (self.stages[index] for index in _upstream_stages(self, stage.index))
            if any(before.planned.kind == "zone" for before in upstream):
                return True
        return False

    def _has_only_gated_work(self) -> bool:
        passed: set[int] = set()
        for stage in self._selectors:
            if stage.planned.kind != "gate" and stage.planned.selectors <= passed:
                passed.add(stage.index)
        ungated = self._choose(frozenset(passed))
        return all(requested.verdict != "passed" for requested in ungated.requested)

    def _sampled_fps(self, app: str) -> float:
        selector_sets = list(self._plan.selectors[app, self.camera].values())
        for planned, _ in self._sinks:
            if planned.application == app:
                selector_sets.append(planned.selectors)
        return max(map(self._fps_through, selector_sets), default=math.inf)

    def _fps_through(self, selectors: Iterable[int]) -> float:
        fps = math.inf
        for index in selectors:
            planned = self.stages[index].planned
            fps = min(fps, self._fps_through(planned.selectors))
            if planned.kind == "sample":
                fps = min(fps, planned.params["fps"])
        return fps

    def shared(self, other: StageGraph) -> list[tuple[Stage, Stage]]:
        """Returns the pairs of stages, here and in *other*, with the same operator and
        start time.
        """

        def identity(stage: Stage) -> object:
            return stage.planned.key, stage.planned.exact, stage.planned.owner

        other_stages = {identity(stage): stage for stage in other.stages.values()}
        own_stages = ((stage, identity(stage)) for stage in self.stages.values())
        return [(stage, other_stages[key]) for stage, key in own_stages if key in other_stages]

    def feeding_inferences(self) -> set[int]:
        """Returns the stages on whose values an inference depends."""
        return {i for stage in self.inferences for i in _upstream_stages(self, stage.index)}

    def rates(self) -> tuple[Rate, ...] | None:
        """Returns the rates that select every frame which any stage or output needs, or None if
        something reads the camera without sampling it first."""
        first = [stage.planned for stage in self._selectors if not stage.planned.selectors]
        unselected = self._choose(frozenset())
        if unselected.stages or any(r.verdict != "skipped_sample" for r in unselected.requested):
            return None
        if any(planned.kind != "sample" for planned in first):
            return None
        return tuple(dict.fromkeys(Rate(**planned.params) for planned in first))

    def named_stages(self) -> list[tuple[str, str, int]]:
        """Returns the application, name and stage of each output, and then of each sink."""
        named = []
        for app in self.deadlines_ns:
            outputs = self._plan.outputs[app, self.camera]
            named += [(app, name, index) for name, index in outputs.items()]
        return named + [(sink.application, sink.output, sink.operator) for sink, _ in self._sinks]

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
        for stage in self._selectors:
            if stage.planned.selectors <= passed:
                gate_history = history if stage.planned.kind == "gate" else None
                passes = gate_history and gate_history.gate(self.camera, stage.planned.id, info)
                if passes is None:
                    inputs = [self._view(i, info, values) for i in stage.inputs]
                    passes = stage.run(inputs, info)
                    if gate_history is not None:
                        gate_history.keep_gate(self.camera, stage.planned.id, info, passes)
                if passes:
                    passed.add(stage.planned.index)
        key = frozenset(passed)
        choice = self._choices.get(key)
        if choice is None:
            choice = self._choices[key] = self._choose(key)
        return choice, values

    def _view(self, index: int, info: FrameInfo, values: dict[int, Any]) -> Any:
        if index not in values:
            stage = self.stages[index]
            inputs = [self._view(i, info, values) for i in stage.inputs]
            values[index] = stage.run(inputs, info)
        return values[index]

    def _choose(self, passed: frozenset[int]) -> ActiveStages:
        plan = self._plan
        requested = []
        for app in self.deadlines_ns:
            outputs = plan.outputs_of(app, self.camera, passed)
            sinks = [
                (sink, planned.output, planned.operator)
                for planned, sink in self._sinks
                if planned.application == app and planned.selectors <= passed
            ]
            verdict = "passed" if sinks else plan.verdict(app, self.camera, passed)
            operators = tuple(dict.fromkeys((*outputs.values(), *(index for *_, index in sinks))))
            requested.append(RequestedOutputs(app, verdict, outputs, sinks, operators))
        stages = tuple(self.stages[i] for i in plan.wanted(self.camera, passed))
        counters = (stage for stage in self.stages.values() if stage.is_counter)
        gated = tuple(stage for stage in counters if self._is_held(stage.planned, passed))
        return ActiveStages(tuple(requested), stages, gated)

    def _is_held(self, planned: PlannedOperator, passed: frozenset[int]) -> bool:
        """Returns whether a selector of *planned*, other than a sample, has rejected the frame."""
        for index in planned.selectors - passed:
            selector = self.stages[index].planned
            has_run = selector.selectors <= passed
            if selector.kind != "sample" if has_run else self._is_held(selector, passed):
                return True
        return False


class StageLatencies:
    """Estimates the run time of custom operators, to give earlier stages earlier deadlines.

    In a cluster, an executor may defer work until just before its deadline. If that were the
    frame's deadline, all downstream operators would be late. Owned by the dispatcher. It costs
    nothing if there are no custom operators.
    """

    def __init__(self) -> None:
        self._next_poll_ns = 0
        self._previous_totals: dict[int, tuple[int, int]] = {}  # call count and total time
        self._durations_ns: dict[int, int] = {}
        self._tails: dict[int, int] = {}

    def is_brief(self, index: int) -> bool:
        """Returns whether operator *index* is too fast to be worth offloading."""
        return self._durations_ns.get(index, _BRIEF_NS) < _BRIEF_NS

    def after(self, index: int) -> int:
        """Returns the nanoseconds that the operators after stage *index* take."""
        return self._tails.get(index, 0)

    def until(self, index: int, deadline_ns: int, now_ns: int) -> int:
        """Returns when stage *index* must finish for its frame to meet *deadline_ns*, or
        *deadline_ns* itself if that time has already passed.
        """
        sooner = deadline_ns - self.after(index)
        return sooner if sooner > now_ns else deadline_ns

    def update(self, graph: StageGraph, clocks: Mapping[int, StageClock], now_ns: int) -> None:
        """Updates the estimates from recent run times, at most twice per second."""
        if now_ns < self._next_poll_ns:
            return
        self._next_poll_ns = now_ns + _POLL_INTERVAL_NS
        own = [stage.index for stage in graph.stages.values() if stage.own]
        for index in own:
            latency = clocks[index].latency
            calls, total_ns = self._previous_totals.get(index, (0, 0))
            self._previous_totals[index] = latency.count, latency.total_ns
            if latency.count > calls:
                mean = (latency.total_ns - total_ns) // (latency.count - calls)
                self._durations_ns[index] = (self._durations_ns.get(index, mean) + mean) // 2
        after: dict[int, set[int]] = {}
        for index in own:
            for before in _upstream_stages(graph, index):
                after.setdefault(before, set()).add(index)
        # The operators share one thread, so a call may have to wait for the longest of them.
        longest = max((self._durations_ns.get(index, 0) for index in own), default=0)
        wait = longest + longest // 16 + _HANDING_ON_NS
        self._tails = {
            index: wait + sum(self._durations_ns.get(later, 0) for later in later)
            for index, later in after.items()
        }


def _upstream_stages(graph: StageGraph, index: int) -> set[int]:
    """Returns the stages on whose values stage *index* depends."""
    ancestors: set[int] = set()
    waiting = list(graph.stages[index].inputs)
    while waiting:
        ancestor = waiting.pop()
        if ancestor not in ancestors:
            ancestors.add(ancestor)
            waiting += graph.stages[ancestor].inputs
    return ancestors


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

    Attributes:
        key: Increases from frame to frame.
        stages: The stages to run, in topological order.
        values: By stage index; stages that have not started are absent.
        lease: Covers the pixels of *view*, if they come from a ring. The task holds it until it
            closes.
        computed: The stages to list in the provenance.
        stored_provenance: The provenance of values that were read from the history.
        rungs: The rung used for each stage that has a ladder.
        rescored: The score head applied to each stage.
        regions: The regions that each detector processed.
        follows: The stages that take their twin's value.
        region_frames: The regions that were chosen before the frame's detail was requested.
        awaits_detail: Whether stages wait for the main stream's pixels.
        contexts: What each tracker passes on to its counters.
        own_totals: The value of an output whose totals differ from its counter's, by application,
            output and stage.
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
    ended: list[FrameResult] = field(default_factory=list)
    times: list[Times] = field(default_factory=list)
    computed: list[int] = field(default_factory=list)
    crops: dict[int, CropResults] = field(default_factory=dict)
    stored_provenance: dict[int, list[Provenance]] = field(default_factory=dict)
    rungs: dict[int, PlannedRung] = field(default_factory=dict)
    rescored: dict[int, Rescoring] = field(default_factory=dict)
    regions: dict[int, Detections] = field(default_factory=dict)
    follows: dict[int, Stage] = field(default_factory=dict)
    region_frames: dict[int, RegionFrame] = field(default_factory=dict)
    awaits_detail: bool = False
    contexts: dict[int, TrackContext] = field(default_factory=dict)
    own_totals: dict[tuple[str, str, int], Measurement] = field(default_factory=dict)

    def view_moves(self, app: str) -> bool:
        """Returns whether the counting of *app* is suspended in this frame."""
        for stage in self.stages if self.contexts else ():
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
        return [
            self.regions[index]
            for stage in (self.stages if self.regions else ())
            if app in stage.planned.applications
            and (index := self.follows.get(stage.index, stage).index) in self.regions
        ]

    def settled(self, index: int) -> bool:
        """Returns whether stage *index* has finished, with or without a value."""
        return index in self.values and self.values[index] is not Mark.RUNNING

    def needs_pixels_later(self) -> bool:
        """Returns whether a stage that reads the frame still waits for another of its inputs."""
        return any(s.takes_frames and not all(map(self.settled, s.inputs)) for s in self.stages)

    def running(self) -> bool:
        """Returns whether any stage of this frame is still running or queued."""
        return self.awaits_detail or any(value is Mark.RUNNING for value in self.values.values())


@dataclass(eq=False, slots=True)
class CropResults:
    """Collects the groups of crops of one stage until all have completed.

    *local_groups* counts the groups that ran locally, and *offloaded* holds the other outcomes.
    *frame* is set if the crops are a detector's regions.
    """

    values: list[Any]
    groups_pending: int
    local_groups: int = 0
    offloaded: list[Outcome] = field(default_factory=list)
    frame: RegionFrame | None = None


def worst(missing: Sequence[Missing]) -> End:
    """Combines several outcomes into one; a failure takes precedence over a drop."""
    failed = [m.end for m in missing if m.end.state == "failed"]
    return (failed or [m.end for m in missing])[0]


@dataclass(eq=False, slots=True)
class StageClock:
    """Measures how long a stage takes; one for each planned operator and camera."""

    kind: str
    id: str
    latency: LatencyHistogram = field(default_factory=LatencyHistogram)
