"""Runs one camera's pipeline, from a frame in the ring to the results of every application.

All methods of a :class:`CameraPipeline` run on the dispatcher thread and must not block. Slow work
(inference, custom operators) runs on other threads and completes with a call on the dispatcher.
"""

from __future__ import annotations

import itertools
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from edgesdk.core.sampling import periods_between
from edgesdk.errors import BackendError, EdgeError, PeerFailed, ProgramError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.ladders import in_classes_of
from edgesdk.graph.plan import PlannedOperator
from edgesdk.runtime.accounting.count_rates import CountRates
from edgesdk.runtime.accounting.ledger import DECODING, End
from edgesdk.runtime.accounting.totals import TotalsStore
from edgesdk.runtime.execution.request import MAX_GROUP, ImageRegion, Outcome
from edgesdk.runtime.isolation.proxies import continued
from edgesdk.runtime.pipeline.backlog import OperatorBacklog
from edgesdk.runtime.pipeline.counting import Counting
from edgesdk.runtime.pipeline.frame_views import FrameLease
from edgesdk.runtime.pipeline.ladders import RungChoice
from edgesdk.runtime.pipeline.regions import RegionFrame, warn_if_downscaled
from edgesdk.runtime.pipeline.results import ResultStream, Sequencer
from edgesdk.runtime.pipeline.services import FrameHistory as FrameHistory
from edgesdk.runtime.pipeline.services import PipelineServices
from edgesdk.runtime.pipeline.services import Port as Port
from edgesdk.runtime.pipeline.stages import (
    CropResults,
    FrameTask,
    Mark,
    Missing,
    PendingResult,
    RequestedOutputs,
    Stage,
    StageClock,
    StageGraph,
    StageLatencies,
)
from edgesdk.runtime.pipeline.stored_values import StoredValues
from edgesdk.support.log import ThrottledLogger
from edgesdk.support.records import Provenance

_seldom = ThrottledLogger(logging.getLogger(__name__))

# The limit on concurrent inferences when all sources are lossless (pace=fast). More would gain
# little, because each inference uses several threads.
MAX_PARALLEL = 4
# The ring slots that a lossless source may hold: one per running inference, plus the next frame,
# one being prepared and one waiting.
LOSSLESS_HELD = MAX_PARALLEL + 3
# The frames in flight per lossless source: a full batch per lane. Most are already resized and hold
# no slot.
LOSSLESS_OPEN = (MAX_PARALLEL + 1) * MAX_GROUP
# A lossless source waits for the pipeline, so its frames cannot be late.
NO_DEADLINE_NS = 3600 * 1_000_000_000
# Global, so that keys keep increasing when a new pipeline takes over a result stream.
_keys = itertools.count()


class CameraPipeline:
    """Runs the stages of one camera's frames.

    *ports* has an entry for each stage that an executor runs: every inference and, in a cluster,
    every stateless custom operator. *result_streams* is keyed by application. *queue* is the
    camera's queue length. With *totals*, its counters continue from those. A camera that
    *may_pause* sends nothing while nothing moves.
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
        self._clocks = clocks
        self._services = services
        self._latencies = StageLatencies()
        self._order: dict[int, Sequencer[Any]] = {
            stage.index: Sequencer() for stage in graph.stages.values() if stage.stateful
        }
        self._tasks: dict[int, FrameTask] = {}
        self._stored = StoredValues(graph, services)
        self._counting = Counting(graph, services, totals)
        self._warned = False  # about excessive downscaling
        self._checked: dict[int, int] = {}  # the frame width at which each detector was checked

    def take_over(self, before: CameraPipeline) -> None:
        """Inherits the state of each operator that *before* also has."""
        for stage, previous in self.graph.shared(before.graph):
            stage.step = continued(stage.step, previous.step)
            stage.score_check = previous.score_check
            if stage.regions is not None and previous.regions is not None:
                stage.regions.planner = previous.regions.planner
        self._counting.take_over(before._counting)
        self.keep_pixels, self._warned = before.keep_pixels, before._warned

    def fresh_copy(self) -> CameraPipeline:
        """Returns a lossless pipeline for a frame that is unrelated to all others. It shares the
        result streams, the models and the custom operators."""
        pipeline = CameraPipeline(
            self.graph.fresh_copy(),
            self.result_streams,
            self.ports,
            self._clocks,
            self._services,
            lossless=True,
        )
        pipeline._warned = self._warned
        self._warned = True  # or each copy would warn
        return pipeline

    def frame(
        self,
        info: FrameInfo,
        view: FrameView,
        now_ns: int,
        lease: FrameLease | None = None,
        delay_ns: int = 0,
    ) -> None:
        """Runs the selectors on a frame from the ring, and starts the stages that it needs.

        The *lease* of *view* is retained for as long as the frame is in flight. *delay_ns* is
        the time for which its source has buffered it on purpose; deadlines count from its end.
        """
        choice, values = self.graph.select(info, view, self._services.history)
        for counter, rates in self._count_rates(choice.held_counters):
            rates.hold(counter, info)
        choice = self.ladders.thinned(choice, info.capture_mono_ns)
        # Firmware may use another clock; the deadline then counts from now.
        available_ns = info.capture_mono_ns + delay_ns
        has_capture_time = not self.lossless and 0 < available_ns <= now_ns
        base = available_ns if has_capture_time else now_ns
        pending_results: list[PendingResult] = []
        for requested in choice.requested:
            stream = self.result_streams[requested.app]
            if requested.verdict == "skipped_sample":
                stream.channel.skip(info)
            elif requested.verdict == "held":
                stream.channel.hold(info)
            else:
                deadline = self.graph.deadlines_ns[requested.app]
                allowance_ns = NO_DEADLINE_NS if self.lossless else deadline
                pending_results.append(PendingResult(stream, requested, base + allowance_ns))
        if choice.stages:
            self._counting.observe(choice.stages, view, info)
            self._start(info, view, base, pending_results, choice.stages, values, lease)
        elif self.keep_pixels:
            self._services.observed(self.graph.camera, info, view, ())

    def abandon(self) -> None:
        """Drops all frames in flight (``shutdown``)."""
        missing = Missing(End("dropped", "shutdown"))
        for task in list(self._tasks.values()):
            task.awaits_detail = False
            for stage in task.stages:
                if not task.settled(stage.index):
                    task.values[stage.index] = missing
            self._advance(task)

    @property
    def open_tasks(self) -> int:
        return len(self._tasks)

    @property
    def oldest(self) -> FrameInfo | None:
        """Returns the oldest frame in flight, or None."""
        task = next(iter(self._tasks.values()), None)
        return None if task is None else task.info

    def skipped(self, frames: int) -> None:
        """Counts *frames* that the capture worker left out because no sampler picks them."""
        for stream in self.result_streams.values():
            stream.channel.skip_unseen(frames)

    def shed(self, frames: int, after_ns: int, before_ns: int) -> None:
        """Counts *frames* that the capture worker could not decode between two capture times. An
        application has lost one for each of its sampling periods in between."""
        for app, stream in self.result_streams.items():
            fps = self.graph.sampled_fps[app]
            needed = frames
            if math.isfinite(fps):
                needed = min(frames, periods_between(after_ns, before_ns, fps))
            if needed:
                stream.channel.drop_unseen(needed, DECODING)
            stream.channel.skip_unseen(frames - needed)

    def lost(self, frames: int) -> None:
        """Counts *frames* that were overwritten in the ring before this node read them."""
        for stream in self.result_streams.values():
            stream.channel.lose(frames, "overrun")

    def reject(self, info: FrameInfo, reason: str) -> None:
        """Fails a frame whose pixels cannot be read, for every application."""
        now = time.monotonic_ns()
        missing = Missing(End("failed", f"{self._services.name}: {reason}"[:500]))
        pending_results = []
        for app, stream in self.result_streams.items():
            sinks = [(sink, output, -1) for sink, output in self.graph.sinks_of(app)]
            requested = RequestedOutputs(app, "passed", {"": -1}, sinks, (-1,))
            pending_results.append(PendingResult(stream, requested, now))
        self._start(info, None, now, pending_results, (), {-1: missing})

    def tick(self, now_ns: int) -> None:
        """Stops waiting for results that have missed their deadline and block newer ones."""
        self._latencies.update(self.graph, self._clocks, now_ns)
        for index in self._order if self._tasks else ():
            self._run_in_order(self.graph.stages[index], now_ns)
        for stream in self.result_streams.values():
            stream.release(now_ns)

    def _start(
        self,
        info: FrameInfo,
        view: FrameView | None,
        base_ns: int,
        pending_results: list[PendingResult],
        stages: Sequence[Stage],
        values: dict[int, Any],
        lease: FrameLease | None = None,
    ) -> None:
        key = next(_keys)
        deadline = (
            max(w.deadline_ns for w in pending_results)
            if pending_results
            else base_ns + self._longest_deadline_ns
        )
        task = FrameTask(key, info, view, base_ns, stages, values, pending_results, deadline, lease)
        self._tasks[key] = task
        if lease is not None:
            lease.retain()
        for w in pending_results:
            w.stream.open(task, w.deadline_ns)
        for stage in stages:
            if stage.stateful:
                self._order[stage.index].expect(key, deadline)
        for counter, rates in self._count_rates(stages):
            rates.offer(counter, info, may_pause=self._may_pause)
        self._advance(task)

    def _count_rates(self, stages: Sequence[Stage]) -> list[tuple[PlannedOperator, CountRates]]:
        """Returns the counting operators among *stages*, once for each of their applications."""
        return [
            (stage.planned, self.result_streams[app].count_rates)
            for stage in stages
            if stage.is_counter
            for app in stage.planned.applications
        ]

    def _advance(self, task: FrameTask) -> None:
        """Starts every stage whose inputs are ready, and closes the results that are complete."""
        for stage in task.stages:
            if stage.index not in task.values and all(map(task.settled, stage.inputs)):
                inputs = [task.values[i] for i in stage.inputs]
                if not (stage.takes_frames and self._awaits_detail(task, stage, inputs)):
                    self._begin(task, stage, inputs)
        for index, twin_index in task.follows.items():
            if task.settled(twin_index.index) and not task.settled(index):
                task.values[index] = task.values[twin_index.index]
                return self._advance(task)
        self.backlog.advanced(task)
        if task.view is not None and not self.keep_pixels:
            self._release_pixels(task)
        self._close(task)

    def _awaits_detail(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> bool:
        """Returns whether *stage* must wait for the main stream's pixels, and requests them."""
        reduced = None if task.view is None else task.view.reduced
        if reduced is None or not reduced.lacks_detail():
            return False
        if any(isinstance(value, Missing) for value in inputs):
            return False

        control = stage.regions
        if control is None:
            scale = stage.finest_scale(inputs)
        elif stage.index in task.region_frames or control.has_room:
            scale = self._region_frame(task, stage, inputs[0]).plan.finest_scale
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

    def _region_frame(self, task: FrameTask, stage: Stage, view: FrameView) -> RegionFrame:
        """Returns the regions of *stage* for this frame, which are chosen only once."""
        assert stage.regions is not None
        if stage.index not in task.region_frames:
            is_exact = self.ports[stage.index].exact or self.lossless
            task.region_frames[stage.index] = stage.regions.begin(view, task.info, exact=is_exact)
        return task.region_frames[stage.index]

    def _begin(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        missing = [value for value in inputs if isinstance(value, Missing)]
        routed = stage.index in self.ports and (not stage.own or self._is_routed(stage))
        if stage.own and not missing and not self.lossless:
            now, keeps = time.monotonic_ns(), self.keep_pixels
            if not self.backlog.admit(task, stage, now, routed=routed, keeps_pixels=keeps):
                missing = [Missing(End("dropped", "backlog"))]
        if stage.own and stage.takes_frames and not missing and task.lease is not None:
            task.lease.lend()
        if stage.stateful:
            # A frame without input ends now: it must not hold its pixels while it waits its turn.
            task.values[stage.index] = missing[0] if missing else Mark.RUNNING
            self._order[stage.index].settle(task.key, missing[0] if missing else inputs)
            self._run_in_order(stage, time.monotonic_ns())
        elif missing:
            task.values[stage.index] = missing[0]
        elif routed:
            self._infer(task, stage, inputs)
        elif stage.own:
            task.computed.append(stage.index)
            task.values[stage.index] = Mark.RUNNING
            self._call(task, stage, inputs)
        else:
            task.values[stage.index] = self._run(task, stage, inputs)

    def _is_routed(self, stage: Stage) -> bool:
        """Returns whether calls of the custom *stage*, which has a port, go to the balancer."""
        # The port of an id leads to one application's worker, which others must not depend on.
        owner = getattr(self.ports[stage.index].model, "owner", "")
        return owner == stage.planned.owner and not self._latencies.is_brief(stage.index)

    def _run(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> Any:
        """Runs a built-in operator on the dispatcher. Returns its value, or Missing if it fails."""
        started = time.monotonic_ns()
        try:
            output = self._counting.run(task, stage, inputs)
            if stage.score_check is not None:
                stage.score_check.observe(inputs[0], output)
            return output
        except Exception as error:
            return self._failure(stage, error)
        finally:
            self._clocks[stage.index].latency.add(time.monotonic_ns() - started)

    def _infer(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        runs = self.ladders.begin(task, stage)
        task.computed.append(stage.index)
        task.values[stage.index] = Mark.RUNNING
        control = stage.regions
        if stage.exact_twin is not None and self._equals_twin(task, stage, stage.exact_twin, runs):
            task.follows[stage.index] = stage.exact_twin
        elif control is not None and self.lossless and control.in_flight:
            control.waiting.append(partial(self._resume, task, stage, inputs))
        else:
            task.values[stage.index] = self._submit(task, stage, inputs)

    def _equals_twin(self, task: FrameTask, stage: Stage, exact_twin: Stage, runs: Stage) -> bool:
        """Returns whether the exact *exact_twin* computes the value of *stage* for this frame
        anyway."""
        same = exact_twin.planned.exact and runs is stage and exact_twin in task.stages
        return same and not self._stored.is_adapted(stage)

    def _resume(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        if task.key in self._tasks:
            self._settle(task, stage, self._submit(task, stage, inputs))

    def _value_of(self, stage: Stage, compute: Callable[[], Any]) -> Any:
        """Returns the result of *compute*, or Missing if it raises. An exception that escaped would
        leave the frame in flight for ever."""
        try:
            return compute()
        except Exception as error:
            return self._failure(stage, error)

    def _submit(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> Any:
        """Submits the groups of an inference. Returns its value if it is available immediately,
        otherwise ``Mark.RUNNING``.
        """
        return self._value_of(stage, partial(self._submit_groups, task, stage, inputs))

    def _submit_groups(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> Any:
        runs = self.ladders.runs(task, stage)
        port, control = self.ports[runs.index], stage.regions
        images = stage.asks(inputs, task.info)
        if not images:
            return []
        stored = self._stored.find(task.info, stage, runs, stage.stored_count(len(images)))
        if stored is not None:
            task.stored_provenance[stage.index] = stored.provenance
            return self._value(task, stage, stored.values)
        if control is not None and not control.has_room:
            return Missing(End("dropped", "queue"))
        frame = None
        if runs.planned.kind == "detect" and not stage.on_backbone:
            view: FrameView = inputs[0]
            if control is not None:
                frame = self._region_frame(task, stage, view)
            elif not self._warned and self._checked.get(stage.index) != task.info.width:
                self._checked[stage.index] = task.info.width
                self._warned = warn_if_downscaled(stage.planned, view)
            view = self._adapt(task, stage, runs, view)
            boxes = [view.box] if frame is None else [region.box for region in frame.plan.regions]
            images = [ImageRegion(view.source, view.colour, box) for box in boxes]
        starts = range(0, len(images), port.group)
        task.crops[stage.index] = CropResults([None] * len(images), len(starts), frame=frame)
        if not images:
            return self._complete(task, stage)
        deadline = self._job_deadline(task, stage, time.monotonic_ns())
        for first in starts:
            self._ask(task, stage, first, images[first : first + port.group], deadline)
        return task.values[stage.index]

    def _adapt(self, task: FrameTask, stage: Stage, runs: Stage, view: FrameView) -> FrameView:
        """Attaches the camera's score head to *task*, if there is one. Returns the detector's
        input."""
        heads = self._services.heads
        if heads is None or self.ports[runs.index].exact:
            return view
        rescoring = heads.rescoring(self.graph.camera, runs.planned, task.info, view)
        if rescoring is None:
            return view
        task.rescored[stage.index] = rescoring
        return rescoring.adjust_light(view)

    def _ask(
        self, task: FrameTask, stage: Stage, first: int, images: Sequence[Any], deadline_ns: int
    ) -> None:
        port = self.ports[self.ladders.runs(task, stage).index]
        holds_frame = False
        if port.terms is not None:
            deadline_ns = self._latencies.until(stage.index, deadline_ns, time.monotonic_ns())
            holds_frame = self.keep_pixels or task.needs_pixels_later()
        if stage.index in task.rescored:
            port = replace(port, options=task.rescored[stage.index].options(port.options))
        done = partial(self._on_inference_done, task, stage, first)
        if stage.regions is not None:
            stage.regions.in_flight += len(images)
            done = partial(stage.regions.ended, len(images), done)
        self._services.infer(port, images, deadline_ns, done, task.started_ns, holds_frame)

    def _job_deadline(self, task: FrameTask, stage: Stage, after_ns: int) -> int:
        """Returns the earliest deadline after *after_ns* among the applications that need this
        stage, or the frame's last deadline if there is none.
        """
        apps = stage.planned.applications
        if stage.exact_twin is not None and stage.planned.exact:
            apps |= stage.exact_twin.planned.applications
        deadlines = [w.deadline_ns for w in task.pending_results if w.requested.app in apps]
        return min((d for d in deadlines if d > after_ns), default=task.deadline_ns)

    def _on_inference_done(
        self, task: FrameTask, stage: Stage, first: int, outcome: Outcome
    ) -> None:
        if task.key not in self._tasks:
            return  # the frame was abandoned
        if outcome.dropped == "deadline" and self._try_later(task, stage, first, outcome):
            return
        if stage.own and outcome.dropped is None:
            self.backlog.returned(stage, outcome.error, time.monotonic_ns())
        gathered = task.crops[stage.index]
        gathered.groups_pending -= 1
        task.times.append(outcome.times)
        runs = self.ladders.runs(task, stage)
        clock = self._clocks[runs.index]
        clock.latency.add(outcome.times.prepare + outcome.times.infer + outcome.times.decode)
        if outcome.execution is not None:
            gathered.offloaded.append(outcome)
        else:
            gathered.local_groups += outcome.values is not None
        if outcome.values is not None:
            gathered.values[first : first + len(outcome.values)] = outcome.values
        elif task.values[stage.index] is Mark.RUNNING:
            if stage.regions and gathered.frame and outcome.dropped in ("deadline", "queue"):
                stage.regions.missed(gathered.frame)
            self._settle(task, stage, self._missing_value(stage, outcome))
        if gathered.groups_pending == 0 and task.values[stage.index] is Mark.RUNNING:
            self._settle(task, stage, self._value_of(stage, partial(self._complete, task, stage)))

    def _complete(self, task: FrameTask, stage: Stage) -> Any:
        """Returns the value of an inference whose groups have all completed, and stores it."""
        gathered = task.crops[stage.index]
        values = gathered.values
        if stage.regions is not None and gathered.frame is not None:
            in_time = time.monotonic_ns() <= task.deadline_ns
            values = stage.regions.finish(gathered.frame, values, in_time=in_time)
        if stage.index in task.rescored:
            values = [task.rescored[stage.index].rescore(values[0]), *values[1:]]
        runs = self.ladders.runs(task, stage)
        self._stored.keep(task.info, stage, runs, values, partial(self._stage_made_by, task, stage))
        return self._value(task, stage, values)

    def _value(self, task: FrameTask, stage: Stage, values: list[Any]) -> Any:
        """Converts an inference's *values* from their stored form to the stage's value."""
        model = stage.planned.model
        if model is not None and self.ladders.runs(task, stage) is not stage:
            values = [in_classes_of(values[0], model.labels), *values[1:]]
        if stage.regions is not None:
            task.regions[stage.index] = values[1]
        return stage.gathered(values)

    def _try_later(self, task: FrameTask, stage: Stage, first: int, outcome: Outcome) -> bool:
        """Resubmits a dropped request if another application has a later deadline."""
        request = outcome.request
        assert request is not None
        placed = request.terms is not None
        used_deadline = request.deadline_ns + (self._latencies.after(stage.index) if placed else 0)
        later = self._job_deadline(task, stage, used_deadline)
        if later <= used_deadline or task.values.get(stage.index) is not Mark.RUNNING:
            return False
        self._ask(task, stage, first, request.images, later)
        return True

    def _call(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> None:
        run = partial(stage.run, inputs, task.info)
        self._services.call(
            stage.thread, run, partial(self._on_call_done, task, stage), lossless=self.lossless
        )

    def _on_call_done(self, task: FrameTask, stage: Stage, outcome: Outcome) -> None:
        if task.key not in self._tasks:
            return  # the frame was abandoned
        self._clocks[stage.index].latency.add(outcome.times.infer)
        if outcome.dropped is None:
            self.backlog.returned(stage, outcome.error, time.monotonic_ns())
        value = outcome.values[0] if outcome.values else self._missing_value(stage, outcome)
        self._settle(task, stage, value)

    def _settle(self, task: FrameTask, stage: Stage, value: Any) -> None:
        if task.key not in self._tasks:
            return  # the frame was abandoned
        task.values[stage.index] = value
        self._advance(task)
        # Only then can frames be waiting in the ring for the room that this one has made.
        self.touched = self.touched or self.lossless or bool(self._tasks)

    def _run_in_order(self, stage: Stage, now_ns: int) -> None:
        for key, value in self._order[stage.index].ready(now_ns):
            task = self._tasks.get(key)
            if task is None:
                continue  # the frame was abandoned
            if value is None:
                self._settle(task, stage, Missing(End("dropped", "deadline")))
            elif isinstance(value, Missing):
                continue  # settled when it arrived
            elif stage.own:
                self._call(task, stage, value)
            else:
                self._settle(task, stage, self._run(task, stage, value))

    def _missing_value(self, stage: Stage, outcome: Outcome) -> Missing:
        if outcome.dropped is not None:
            return Missing(End("dropped", outcome.dropped))
        assert outcome.error is not None
        return self._failure(stage, outcome.error)

    def _failure(self, stage: Stage, error: Exception) -> Missing:
        node = error.node if isinstance(error, PeerFailed) else self._services.name
        # A script's error already includes the location in the user's file.
        where = node if isinstance(error, ProgramError) else f"{node}: {stage.where}"
        if isinstance(error, BackendError) and error.backend:
            where += f": {error.backend}:{error.device}"
        reason = str(error) if isinstance(error, EdgeError) else f"{type(error).__name__}: {error}"
        if not isinstance(error, EdgeError):
            message = f"{stage.where} failed on {self.graph.camera}"
            _seldom.warn(message, error, time.monotonic_ns())
        # The traceback holds the frame's pixels, and often the error itself.
        error.__traceback__ = None
        return Missing(End("failed", f"{where}: {' '.join(reason.split())}"[:500]))

    def _release_pixels(self, task: FrameTask) -> None:
        for stage in task.stages:
            waits = stage.stateful and task.values.get(stage.index) is Mark.RUNNING
            if stage.takes_frames and (waits or stage.index not in task.values):
                return
        for index, value in task.values.items():
            if isinstance(value, FrameView):
                task.values[index] = Mark.RELEASED
        task.view = None

    def _close(self, task: FrameTask) -> None:
        for pending in list(task.pending_results):
            if all(map(task.settled, pending.requested.operators)):
                task.pending_results.remove(pending)
                now = time.monotonic_ns()
                provenance = self._provenance_for(task, pending.requested.app)
                task.ended.append(pending.stream.close(task, pending, provenance, now))
                pending.stream.release(now)
        if task.pending_results or task.key not in self._tasks or task.running():
            return
        del self._tasks[task.key]
        for counter, rates in self._count_rates(task.stages):
            rates.finish(counter, analysed=not isinstance(task.values.get(counter.index), Missing))
        try:
            if task.view is not None:
                self._services.observed(self.graph.camera, task.info, task.view, task.ended)
        finally:
            task.view = None
            if task.lease is not None:
                task.lease.release()

    def _provenance_for(self, task: FrameTask, app: str) -> list[Provenance]:
        return [
            provenance
            for stage in task.stages
            if stage.index in task.computed and app in stage.planned.applications
            for provenance in self._stage_made_by(task, stage)
        ]

    def _stage_made_by(self, task: FrameTask, stage: Stage) -> list[Provenance]:
        stage = task.follows.get(stage.index, stage)
        if stage.index in task.stored_provenance:
            return task.stored_provenance[stage.index]
        runs = self.ladders.runs(task, stage)
        provenance: list[Provenance] = []
        gathered = task.crops.get(stage.index)
        offloaded = gathered.offloaded if gathered else []
        camera = self.graph.camera
        if not offloaded or (gathered and gathered.local_groups):
            local = self._services.provenance(runs, camera)
            provenance += () if local is None else (local,)
        once = {outcome.execution: outcome for outcome in offloaded}
        provenance += [self._services.provenance_of(runs, camera, o) for o in once.values()]
        rescoring = task.rescored.get(stage.index)
        return provenance if rescoring is None else [*map(rescoring.mark_provenance, provenance)]
