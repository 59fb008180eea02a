"""Runs one camera's pipeline, from a frame in the ring to the results of every application.

Each frame becomes a *task*. A *stage* (one operator) starts when all of its inputs are *settled*:
they have a value, or are ``Missing`` because they were dropped or failed. A stage with a missing
input is missing too. An application's result is closed once the stages of its outputs are settled.

All methods of a :class:`CameraPipeline` run on the dispatcher thread and must not block. Slow work
(inference, custom operators) runs on other threads and completes with a call on the dispatcher.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import Any

from edgesdk.core.sampling import periods_between
from edgesdk.graph.frames import FrameInfo, FrameView, camera_detections_of, with_camera_detections
from edgesdk.graph.operators.identify import SKIPPED, Identify
from edgesdk.graph.operators.reporting.settle import Settle
from edgesdk.graph.plan import PlannedOperator
from edgesdk.runtime.accounting.count_rates import CountRates
from edgesdk.runtime.accounting.ledger import DECODING, End
from edgesdk.runtime.accounting.stage_latencies import StageLatencies
from edgesdk.runtime.accounting.totals import TotalsStore
from edgesdk.runtime.delivery.results import ResultStream, Sequencer
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.isolation.proxies import continued
from edgesdk.runtime.pipeline.backlog import OperatorBacklog, WaitingCall
from edgesdk.runtime.pipeline.counting import Counting
from edgesdk.runtime.pipeline.feed.signals import SIGNALS_KEY, NodeSignals, SignalValues
from edgesdk.runtime.pipeline.frame_task import FrameTask, Mark, Missing, PendingResult
from edgesdk.runtime.pipeline.frame_views import FrameLease
from edgesdk.runtime.pipeline.inference.failures import MAX_REASON_LENGTH, StageFailures
from edgesdk.runtime.pipeline.inference.runner import InferenceRunner
from edgesdk.runtime.pipeline.ladders import RungChoice
from edgesdk.runtime.pipeline.services import (
    NO_DEADLINE_NS,
    PipelineServices,
    Port,
    replay_of,
)
from edgesdk.runtime.pipeline.stages import RequestedOutputs, Stage, StageClock, StageGraph
from edgesdk.support.records import Provenance
from edgesdk.values import Detections

_BACKLOG_DROP = Missing(End("dropped", "backlog"))
_ABANDONED = Missing(End("dropped", "shutdown"))  # which is no sign of a low frame rate
_REJECTED_STAGE = -1
"""The stage index under which the task of an unreadable frame holds its failure."""
# Global, so that keys keep increasing when a new pipeline takes over a result stream.
_task_keys = itertools.count()


class CameraPipeline:
    """Runs the stages of one camera's frames.

    Args:
        graph: The camera's stages.
        result_streams: The receivers of the results, by application.
        ports: Where a stage's requests enter an executor, by stage index. Every inference has one
            and, in a cluster, every stateless custom operator.
        clocks: Measure the stages, by stage index.
        services: Do the work that would block the dispatcher.
        lossless: Whether the source waits for the pipeline, so that no frame is dropped.
        queue: The camera's queue length.
        totals: The stored totals from which its counters continue.
        may_pause: Whether the camera sends nothing while nothing moves.
        signals: Has the live values from outside the video.
        clock: Returns the monotonic time in nanoseconds, by which deadlines pass.

    Attributes:
        keep_pixels: Whether a preview or an observer needs each frame's pixels with its results.
        touched: Whether there was progress since the camera's last poll that may allow more frames
            to be read. The poll resets it.
    """

    def __init__(
        self,
        graph: StageGraph,
        result_streams: Mapping[str, ResultStream],
        ports: Mapping[int, Port],
        clocks: Mapping[int, StageClock],
        services: PipelineServices,
        *,
        lossless: bool = False,
        queue: int = 1,
        totals: TotalsStore | None = None,
        may_pause: bool = False,
        signals: NodeSignals | None = None,
        clock: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self.graph = graph
        self.result_streams = result_streams
        self.ports = ports
        self.keep_pixels = False
        self.touched = False
        self.lossless = lossless
        self.ladders = RungChoice(graph)
        self.backlog = OperatorBacklog(graph, queue)
        self._longest_deadline_ns = max(graph.deadlines_ns.values())
        self._may_pause = may_pause
        self._signals = signals or NodeSignals()
        self._queue = queue
        self._inferred_in_a_row = 0  # of the frames that have passed a sampler
        self._stage_clocks = clocks
        self._services = services
        self._clock = clock

        self._latencies = StageLatencies()
        self._sequencers: dict[int, Sequencer[Any]] = {
            stage.index: Sequencer() for stage in graph.stages.values() if stage.stateful
        }
        """Put the inputs of each stateful stage into capture order, by stage index."""
        self._tasks: dict[int, FrameTask] = {}  # the frames in flight by key, oldest first
        self._counting = Counting(graph, services, totals)
        self.tracking = self._counting.tracking
        for app, stream in result_streams.items():  # a dead camera has no first frame to show them
            stream.last_outputs = stream.last_outputs or self._counting.stored_outputs(app)
        self._failures = StageFailures(services.name, graph.camera, clock)
        self._runner = InferenceRunner(self, self._tasks, services, clocks, self._latencies, clock)

    def take_over(self, previous: CameraPipeline) -> None:
        """Inherits the state of each operator that the *previous* pipeline also has."""
        for stage, previous_stage in self.graph.common_stages(previous.graph):
            stage.step = continued(stage.step, previous_stage.step)
            stage.score_check = previous_stage.score_check
            if stage.spare_regions is not None and previous_stage.regions is not None:
                stage.regions = stage.spare_regions
            if stage.regions is not None and previous_stage.regions is not None:
                stage.regions.planner = previous_stage.regions.planner

        previous_ids = {stage.planned.id for stage in previous.graph.stages.values()}
        for counter, rates in self._count_rates(list(self.graph.stages.values())):
            if counter.id not in previous_ids:
                rates.restart(counter)

        self._counting.take_over(previous._counting)
        self.keep_pixels = previous.keep_pixels
        self._runner.has_warned_of_downscaling = previous._runner.has_warned_of_downscaling

    def fresh_copy(self) -> CameraPipeline:
        """Returns a lossless pipeline for a frame that is unrelated to all others.

        It shares the result streams, the models and the custom operators.
        """
        graph = self.graph.fresh_copy()
        for stage in graph.inferences:
            stage.spare_regions = None  # a photo has no motion to choose regions by
        pipeline = CameraPipeline(
            graph,
            self.result_streams,
            self.ports,
            self._stage_clocks,
            self._services,
            lossless=True,
            signals=self._signals,
            clock=self._clock,
        )
        pipeline._runner.has_warned_of_downscaling = self._runner.has_warned_of_downscaling
        self._runner.has_warned_of_downscaling = True  # or each copy would warn
        return pipeline

    def frame(
        self,
        info: FrameInfo,
        view: FrameView,
        now_ns: int,
        lease: FrameLease | None = None,
        delay_ns: int = 0,
    ) -> bool:
        """Runs the selectors on a frame from the ring, and starts the stages that it needs. Returns
        whether it has passed a sampler.

        The *lease* of *view* is retained for as long as the frame is in flight. *delay_ns* is
        the time for which its source has buffered it on purpose; deadlines count from its end.
        """
        detector = self.graph.camera_detector
        if detector is not None and (replay := replay_of(self._services.history)):
            stored = replay.camera_detections(self.graph.camera, detector.planned.id, info)
            view = with_camera_detections(view, stored)

        self._open_gates_for_sweeps(info)
        # A file is gated ahead of its detector, by a distance that depends on the machine's speed.
        if not self.lossless:
            self.graph.expect_motion(info.capture_mono_ns)
        active, values = self.graph.select(info, view, self._services.history)
        is_blind = detector is not None and camera_detections_of(view) is None
        for counter, rates in self._count_rates(active.gated_counters):
            rates.hold(counter, info)
            is_blind |= rates.is_frozen
        active = self.ladders.thinned(active, info.capture_mono_ns)
        if replay_of(self._services.history) is not None:
            if not self.graph.gates:  # it would not get the held frames; the live gaps are stored
                self.tracking.note_arrival(active, info)
        elif is_blind:
            self.tracking.arrivals.note_loss()
        else:
            self.tracking.note_arrival(active, info)

        # Firmware may use another clock; the deadline then counts from now.
        available_ns = info.capture_mono_ns + delay_ns
        has_capture_time = not self.lossless and 0 < available_ns <= now_ns
        started_ns = available_ns if has_capture_time else now_ns
        pending_results = self._apply_verdicts(active.requested, info, started_ns)

        is_sampled = any(requested.verdict != "skipped_sample" for requested in active.requested)
        if is_sampled or active.stages:
            signals = self._signals_of(info)
            for index, name in self.graph.signals.items():
                values[index] = signals.get(name)

        if active.stages:
            self.tracking.observe(active.stages, view, info)
            self._start_task(
                info, view, now_ns, started_ns, pending_results, active.stages, values, lease
            )
            self._settle_dropped_calls()
        elif self.keep_pixels:
            self._services.observed(self.graph.camera, info, view, ())

        if any(stage.planned.model is not None for stage in active.stages):
            self._inferred_in_a_row += 1
        elif is_sampled:
            self._inferred_in_a_row = 0
        return is_sampled

    def _signals_of(self, info: FrameInfo) -> SignalValues:
        """Returns a frame's signals. Live, it stores all, since a later program may use any."""
        camera, history = self.graph.camera, self._services.history
        if replay := replay_of(history):
            return replay.signals(camera, info) if self.graph.signals else {}
        signals = self._signals.at(camera, info.capture_mono_ns)
        if signals and history is not None:
            history.keep(camera, SIGNALS_KEY, info, [signals], ())
        return signals

    def abandon(self) -> None:
        """Drops all frames in flight (``shutdown``)."""
        self._settle_dropped_calls()
        for task in list(self._tasks.values()):
            task.awaits_detail = False
            for stage in task.stages:
                if not task.is_settled(stage.index):
                    task.values[stage.index] = _ABANDONED
            self._advance(task)

    @property
    def open_tasks(self) -> int:
        """Returns the number of frames in flight."""
        return len(self._tasks)

    @property
    def keeps_inferring(self) -> bool:
        """Returns whether its next frame probably needs a model. A gate lets single frames through
        from time to time."""
        return self._inferred_in_a_row > 1

    @property
    def has_full_queue(self) -> bool:
        """Returns whether another frame might replace one that still waits for its first model."""
        if self.graph.optional_inferences:  # those wait for spare time, and then for another model
            return False
        waiting_frames = 0
        for task in self._tasks.values():
            if task.inferences and not any(map(task.is_settled, task.inferences)):
                waiting_frames += 1
        return waiting_frames >= self._queue

    @property
    def oldest(self) -> FrameInfo | None:
        """Returns the oldest frame in flight, or None."""
        task = next(iter(self._tasks.values()), None)
        return None if task is None else task.info

    def has_timely_frames(self, apps: Container[str], now_ns: int) -> bool:
        """Returns whether one of *apps* has a frame in flight that can still meet its deadline."""
        for task in self._tasks.values():
            for pending in task.pending_results:
                if pending.requested.app in apps and now_ns < pending.deadline_ns:
                    return True
        return False

    def count_skipped(self, frames: int) -> None:
        """Counts *frames* that the capture worker left out because no sampler picks them."""
        for stream in self.result_streams.values():
            stream.channel.skip_unseen(frames)

    def count_shed(self, frames: int, after_ns: int, before_ns: int) -> None:
        """Counts *frames* that the capture worker could not decode between two capture times."""
        self.count_missed(frames, after_ns, before_ns, DECODING)

    def count_missed(self, frames: int, after_ns: int, before_ns: int, reason: str) -> None:
        """Counts *frames* between two capture times that this node has not seen, for *reason*.

        An application has lost one for each of its sampling periods in between.
        """
        for app, stream in self.result_streams.items():
            fps = self.graph.sampled_fps[app]
            needed_frames = frames
            if math.isfinite(fps):
                needed_frames = min(frames, periods_between(after_ns, before_ns, fps))
            if needed_frames:
                stream.channel.drop_unseen(needed_frames, reason)
                self.tracking.arrivals.note_loss()
            stream.channel.skip_unseen(frames - needed_frames)

    def count_lost(self, frames: int) -> None:
        """Counts *frames* of the ring that this node has not read."""
        self.tracking.arrivals.note_loss()
        for stream in self.result_streams.values():
            stream.channel.lose(frames, "overrun")

    def reject(self, info: FrameInfo, reason: str) -> None:
        """Fails a frame whose pixels cannot be read, for every application."""
        self.tracking.arrivals.note_loss()
        now_ns = self._clock()
        missing = Missing(End("failed", f"{self._services.name}: {reason}"[:MAX_REASON_LENGTH]))

        # The task has no stages, only one missing value on which every output and sink depends.
        pending_results = []
        for app, stream in self.result_streams.items():
            sinks = [(sink, output, _REJECTED_STAGE) for sink, output in self.graph.sinks_of(app)]
            outputs = {"": _REJECTED_STAGE}
            requested = RequestedOutputs(app, "passed", outputs, sinks, (_REJECTED_STAGE,))
            pending_results.append(PendingResult(stream, requested, now_ns))
        self._start_task(
            info, None, now_ns, now_ns, pending_results, (), {_REJECTED_STAGE: missing}
        )

    def tick(self, now_ns: int) -> None:
        """Stops waiting for results that have missed their deadline and block newer ones."""
        self._latencies.update(self.graph, self._stage_clocks, now_ns)
        if self._tasks:
            self._settle_dropped_calls()
            self.give_up_optional_work(now_ns)
            for index in self._sequencers:
                self._run_in_order(self.graph.stages[index], now_ns)
        for stream in self.result_streams.values():
            stream.release(now_ns)

    def give_up_optional_work(self, until_ns: float = math.inf) -> None:
        """Gives the last model to the frames that can await a better one only up to *until_ns*."""
        if self.graph.optional_inferences and not self.lossless:
            self._runner.give_up_optional_work(until_ns)

    # Starting tasks and stages.

    def _open_gates_for_sweeps(self, info: FrameInfo) -> None:
        """Lets a still camera's frame through if it is that camera's turn to sweep its tiles."""
        for stage in self.graph.inferences:
            if stage.regions is not None and stage.regions.has_sweep_turn(self.ports[stage.index]):
                for gate in self.graph.gates_before(stage):
                    gate.open_briefly(info.capture_mono_ns)

    def _apply_verdicts(
        self, all_requested: Sequence[RequestedOutputs], info: FrameInfo, started_ns: int
    ) -> list[PendingResult]:
        """Returns the results that applications await from a frame, and counts it for the rest."""
        pending_results = []
        for requested in all_requested:
            stream = self.result_streams[requested.app]
            if requested.verdict == "skipped_sample":
                stream.channel.skip(info)
            elif requested.verdict == "held":
                stream.channel.hold(info)
            else:
                app_deadline_ns = self.graph.deadlines_ns[requested.app]
                allowed_ns = NO_DEADLINE_NS if self.lossless else app_deadline_ns
                pending_results.append(PendingResult(stream, requested, started_ns + allowed_ns))
        return pending_results

    def _start_task(
        self,
        info: FrameInfo,
        view: FrameView | None,
        entered_ns: int,
        started_ns: int,
        pending_results: list[PendingResult],
        stages: Sequence[Stage],
        values: dict[int, Any],
        lease: FrameLease | None = None,
    ) -> None:
        key = next(_task_keys)
        deadline_ns = max(
            (pending.deadline_ns for pending in pending_results),
            default=started_ns + self._longest_deadline_ns,
        )
        task = FrameTask(
            key, info, view, started_ns, stages, values, pending_results, deadline_ns, lease
        )
        task.created_ns = entered_ns  # the node may have been frozen while the selectors ran
        self._tasks[key] = task
        if lease is not None:
            lease.retain()

        for pending in pending_results:
            pending.stream.open(task, pending.deadline_ns)
        for stage in stages:
            if stage.stateful:
                self._sequencers[stage.index].expect(key, deadline_ns)
        for counter, rates in self._count_rates(stages):
            rates.offer(counter, info, may_pause=self._may_pause)
        self._advance(task)

    def _count_rates(self, stages: Sequence[Stage]) -> list[tuple[PlannedOperator, CountRates]]:
        """Returns the counters among *stages*, once with each of their applications' CountRates."""
        counters = []
        for stage in stages:
            if stage.is_counter:
                for app in stage.planned.applications:
                    counters.append((stage.planned, self.result_streams[app].count_rates))
        return counters

    def _advance(self, task: FrameTask) -> None:
        """Starts every stage whose inputs are ready, and closes the results that are complete."""
        for stage in task.stages:
            if stage.index not in task.values and all(map(task.is_settled, stage.inputs)):
                inputs = [task.values[index] for index in stage.inputs]
                if not (stage.takes_frames and self._awaits_detail(task, stage, inputs)):
                    self._start_stage(task, stage, inputs)

        for index, inference in task.inferences.items():
            twin = inference.twin
            if twin is not None and task.is_settled(twin.index) and not task.is_settled(index):
                task.values[index] = task.values[twin.index]
                self._advance(task)  # further stages may be ready now
                return

        self.backlog.remove_if_finished(task)
        if task.view is not None and not self.keep_pixels:
            self._release_unneeded_pixels(task)
        self._close_complete_results(task)
        if not task.pending_results and task.key in self._tasks and not task.is_running():
            self._close_task(task)

    def _awaits_detail(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> bool:
        """Returns whether *stage* must wait for the frame's "detail", and requests that.

        A frame from a camera's sub-stream is reduced. Its detail is the main stream's pixels.
        """
        reduced = None if task.view is None else task.view.reduced
        if reduced is None or not reduced.lacks_detail():
            return False
        if any(isinstance(value, Missing) for value in inputs):
            return False

        if stage.regions is None:
            scale = stage.finest_scale(inputs)
        elif stage.index in task.inferences or stage.regions.has_room:  # it has or gets regions
            scale = self._runner.region_frame(task, stage, inputs[0]).plan.finest_scale
        else:
            return False  # the frame is dropped
        if not reduced.lacks_detail(scale):
            return False

        if not task.awaits_detail:
            task.awaits_detail = True
            reduced.request_detail(partial(self._on_detail, task))
        return True

    def _on_detail(self, task: FrameTask) -> None:
        task.awaits_detail = False
        if task.key in self._tasks:
            self._advance(task)

    def _start_stage(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        """Runs *stage*, or passes it to an executor, a thread or the queue of a stateful stage."""
        if _has_optional_crops(stage) and _is_dropped(inputs[-1]):
            inputs = [*inputs[:-1], SKIPPED]

        missing = _first_missing(inputs)
        uses_executor = stage.index in self.ports and (not stage.own or self._is_routed(stage))
        if stage.own and missing is None and not self._admit_custom(task, stage, uses_executor):
            missing = _BACKLOG_DROP

        if stage.stateful:
            # A frame without input ends now: it must not hold its pixels while it waits its turn.
            task.values[stage.index] = Mark.RUNNING if missing is None else missing
            sequencer = self._sequencers[stage.index]
            if missing is _BACKLOG_DROP:  # it must not displace the frame that is being computed
                sequencer.withdraw(task.key)
            else:
                sequencer.settle(task.key, inputs if missing is None else missing)
            self._run_in_order(stage, self._clock(), advancing=task)
        elif missing is not None:
            task.values[stage.index] = missing
        elif uses_executor:
            self._runner.start(task, stage, inputs)
        elif stage.own:
            task.computed.append(stage.index)
            task.values[stage.index] = Mark.RUNNING
            self._call_custom(task, stage, inputs)
        elif stage is self.graph.camera_detector:
            self._take_camera_detections(task, stage, inputs[0])
        else:
            task.values[stage.index] = self._run_built_in(task, stage, inputs)

    def _take_camera_detections(self, task: FrameTask, stage: Stage, view: FrameView) -> None:
        """Makes the frame's list the value of *stage*, and stores it like a model's output."""
        detections = camera_detections_of(view)
        task.computed.append(stage.index)
        task.values[stage.index] = detections
        history = self._services.history
        if history is not None and replay_of(history) is None:
            provenance = self._runner.provenance(task, stage)
            history.keep(self.graph.camera, stage.planned.id, task.info, [detections], provenance)

    def settle(self, task: FrameTask, stage: Stage, value: Any) -> None:
        """Stores a value that arrives after the start of its stage, and advances the task."""
        if task.key not in self._tasks:
            return  # the frame was abandoned
        task.values[stage.index] = value
        self._advance(task)

        # Only in these cases can frames be waiting in the ring for the room that this one has made.
        if self.lossless or self._tasks:
            self.touched = True

    # Built-in, custom and stateful operators.

    def _run_built_in(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> Any:
        """Runs a built-in operator on the dispatcher. Returns its value, or Missing if it fails."""
        started_ns = self._clock()
        try:
            output = self._counting.run(task, stage, inputs)
            if stage.score_check is not None:
                stage.score_check.observe(inputs[0], output)
            return output
        except Exception as error:
            return self._failures.of_error(stage, error)
        finally:
            self._stage_clocks[stage.index].latency.add(self._clock() - started_ns)

    def _is_routed(self, stage: Stage) -> bool:
        """Returns whether calls of the custom *stage*, which has a port, go to the balancer."""
        # Isolated applications with the same operator share its port, but that leads to the worker
        # process of one of them, the owner. The others must not depend on that process.
        port_owner = getattr(self.ports[stage.index].model, "owner", "")
        return port_owner == stage.planned.owner and not self._latencies.is_brief(stage.index)

    def _admit_custom(self, task: FrameTask, stage: Stage, is_routed: bool) -> bool:
        """Returns whether the custom *stage* has room for *task*. If so, it may keep the pixels."""
        is_admitted = self.lossless or self.backlog.admit(
            task, stage, self._clock(), routed=is_routed, keeps_pixels=self.keep_pixels
        )
        if is_admitted and stage.takes_frames and task.lease is not None:
            task.lease.lend()
        return is_admitted

    def _call_custom(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> None:
        """Runs a custom operator on its thread, once it is the frame's turn."""
        if self.lossless or self.backlog.enqueue(WaitingCall(task, stage, inputs)):
            self._start_call(task, stage, inputs)

    def _start_call(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> None:
        run = partial(stage.run, inputs, task.info)
        on_done = partial(self._on_call_done, task, stage)
        self._services.call(stage.thread, run, on_done, lossless=self.lossless)

    def _on_call_done(self, task: FrameTask, stage: Stage, outcome: Outcome) -> None:
        try:
            # This comes first, so that the frame's next operator runs before newer frames.
            self._settle_call(task, stage, outcome)
        finally:
            call = self.backlog.next_call(stage, outcome.times.infer, self._clock())
            if call is not None:
                self._start_call(*call)
        self._settle_dropped_calls()

    def _settle_dropped_calls(self) -> None:
        for task, stage in self.backlog.take_dropped():
            self.settle(task, stage, _BACKLOG_DROP)

    def _settle_call(self, task: FrameTask, stage: Stage, outcome: Outcome) -> None:
        if task.key not in self._tasks:
            return  # the frame was abandoned
        self._stage_clocks[stage.index].latency.add(outcome.times.infer)
        if outcome.dropped is None:
            self.backlog.record_return(stage, outcome.error, self._clock())
        value = outcome.values[0] if outcome.values else self._failures.of_outcome(stage, outcome)
        self.settle(task, stage, value)

    def _run_in_order(self, stage: Stage, now_ns: int, advancing: FrameTask | None = None) -> None:
        """Runs the stateful *stage* on the frames whose turn has come, in capture order. The caller
        goes on with the later stages of the task that it is *advancing*."""
        for key, inputs in self._sequencers[stage.index].ready(now_ns):
            task = self._tasks.get(key)
            if task is None:
                continue  # the frame was abandoned
            if inputs is None and _has_optional_crops(stage):
                inputs = _without_crops(task, stage)
            if inputs is None:  # they did not arrive in time, and a newer frame is waiting
                self.settle(task, stage, Missing(End("dropped", "deadline")))
            elif isinstance(inputs, Missing):
                continue  # _start_stage has settled it
            elif stage.own:
                self._call_custom(task, stage, inputs)
            elif stage.is_counter and task is advancing:  # or each counter would revisit all stages
                task.values[stage.index] = self._run_built_in(task, stage, inputs)
            else:
                self.settle(task, stage, self._run_built_in(task, stage, inputs))

    # Closing results and tasks.

    def _release_unneeded_pixels(self, task: FrameTask) -> None:
        """Drops the task's references to its pixels, unless a stage has yet to receive them."""
        for stage in task.stages:
            if not stage.takes_frames:
                continue
            may_await_turn = stage.stateful and task.values.get(stage.index) is Mark.RUNNING
            if may_await_turn or stage.index not in task.values:
                return

        for index, value in task.values.items():
            if isinstance(value, FrameView):
                task.values[index] = Mark.RELEASED
        task.view = None

    def _close_complete_results(self, task: FrameTask) -> None:
        for pending in list(task.pending_results):
            if all(map(task.is_settled, pending.requested.operators)):
                task.pending_results.remove(pending)
                now_ns = self._clock()
                provenance = self._app_provenance(task, pending.requested.app)
                task.results.append(pending.stream.close(task, pending, provenance, now_ns))
                pending.stream.release(now_ns)

    def _close_task(self, task: FrameTask) -> None:
        """Forgets a finished task, shows its frame to the observers, and releases its lease."""
        del self._tasks[task.key]
        for counter, rates in self._count_rates(task.stages):
            value = task.values.get(counter.index)
            is_lost = isinstance(value, Missing) and value is not _ABANDONED
            rates.finish(counter, analysed=not is_lost)

        try:
            if task.view is not None:
                self._services.observed(self.graph.camera, task.info, task.view, task.results)
        finally:
            task.view = None
            if task.lease is not None:
                task.lease.release()

    def _app_provenance(self, task: FrameTask, app: str) -> list[Provenance]:
        provenance = []
        for stage in task.stages:
            if stage.index in task.computed and app in stage.planned.applications:
                provenance += self._runner.provenance(task, stage)
        return provenance


def _has_optional_crops(stage: Stage) -> bool:
    """Tracks, their counts and their alarms must not be lost because a second model had no time."""
    return isinstance(stage.step, Identify | Settle)


def _is_dropped(value: Any) -> bool:
    return isinstance(value, Missing) and value.end.state == "dropped"


def _without_crops(task: FrameTask, stage: Stage) -> list[Any] | None:
    """Returns the inputs of *stage*, if only the outputs for its crops are overdue."""
    tracks = [task.values.get(index) for index in stage.inputs[:-1]]
    return [*tracks, SKIPPED] if all(isinstance(one, Detections) for one in tracks) else None


def _first_missing(values: Sequence[Any]) -> Missing | None:
    for value in values:
        if isinstance(value, Missing):
            return value
    return None
