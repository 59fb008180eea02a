"""Runs one camera's pipeline: from a frame in the ring to the results of every application.

A :class:`CameraPipeline` belongs to the dispatcher: all its methods run on that thread, and nothing
in it blocks. What takes time (inference, users' operators) is handed to other threads and comes
back as a call on the dispatcher.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from edgesdk.errors import BackendError, EdgeError, PeerFailed, ProgramError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.log import ThrottledLogger
from edgesdk.records import Provenance
from edgesdk.runtime.ladders import RungChoice
from edgesdk.runtime.ledger import End
from edgesdk.runtime.pipeline_stages import (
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
from edgesdk.runtime.request import MAX_GROUP, ImageRegion, Outcome, Terms
from edgesdk.runtime.results import FrameResult, ResultStream, Sequencer
from edgesdk.runtime.score_heads import ScoreHeads
from edgesdk.sinks import Sink

_seldom = ThrottledLogger(logging.getLogger(__name__))

# Where all sources wait for us, at most so many inferences run at once; more would gain little, as
# each has several threads then.
MAX_PARALLEL = 4
# Of a source that waits for us so many frames may be held in its ring: those, one that is next, one
# that is being prepared, and one that waits.
LOSSLESS_HELD = MAX_PARALLEL + 3
# So many are on their way together, most of them resized already: a full batch for each lane.
LOSSLESS_OPEN = (MAX_PARALLEL + 1) * MAX_GROUP
# A source that waits for us (pace=fast) has no clock that its frames could be late by.
NO_DEADLINE_NS = 3600 * 1_000_000_000
# Rise from frame to frame, also where another pipeline takes over the results of one before.
_keys = itertools.count()


class PipelineServices(Protocol):
    """Does what a pipeline cannot do on the dispatcher's thread; see
    :class:`~edgesdk.runtime.inference_service.InferenceService`."""

    name: str
    history: FrameHistory | None
    heads: ScoreHeads | None

    def call(
        self,
        thread: str,
        function: Callable[[], Any],
        done: Callable[[Outcome], None],
        *,
        lossless: bool,
    ) -> None: ...
    def infer(
        self,
        port: Port,
        pictures: Sequence[Any],
        deadline_ns: int,
        done: Callable[[Outcome], None],
        captured_ns: int = 0,
    ) -> None: ...

    def provenance(self, stage: Stage, camera: str) -> Provenance | None: ...
    def provenance_of(self, stage: Stage, camera: str, outcome: Outcome) -> Provenance: ...
    def observed(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None: ...


class FrameHistory(Protocol):
    """Remembers what was made of a camera's frames; :mod:`edgesdk.history` implements it.

    Called on the dispatcher: nothing here waits. *operator* is an operator's id. ``sink`` gets all
    results; None if they are not kept. ``record`` returns the folder in which a camera's stream is
    kept, empty if it is not; ``incarnation`` the last one of which anything is kept, or 0.
    ``value`` returns what is known of the *count* pictures that an operator looks at, as ``values``
    and ``made_by``, None if it has to be computed; ``gate`` whether one let a frame pass, None if
    it has to look.
    """

    @property
    def sink(self) -> Sink | None: ...
    def record(self, camera: str) -> str: ...
    def incarnation(self, camera: str) -> int: ...
    def value(self, camera: str, operator: str, info: FrameInfo, count: int) -> Any | None: ...
    def keep(
        self,
        camera: str,
        operator: str,
        info: FrameInfo,
        values: Sequence[Any],
        made_by: Sequence[Provenance],
    ) -> None: ...
    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None: ...
    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Port:
    """Says where the requests of one stage of one camera enter a scheduler.

    *group*: the most pictures of a request. *terms*: given where other nodes may do them too.
    *exact*: see :class:`~edgesdk.runtime.request.Request`.
    """

    stream: int
    group: int  # pictures a request may have
    model: Any  # a ModelRef
    options: tuple[tuple[str, Any], ...] = ()
    terms: Terms | None = None
    exact: bool = False


class CameraPipeline:
    """Runs the stages of one camera's frames.

    *ports* has an entry for each stage that an executor runs: each inference and, where other nodes
    may do it, each user's operator without state. *result_streams* are by application.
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
    ) -> None:
        self.graph = graph
        self.result_streams = result_streams
        self.ports = ports
        self.keep_pixels = False
        self.touched = False
        self.lossless = lossless
        self.ladders = RungChoice(graph)
        self._patience_ns = max(graph.deadlines_ns.values())
        self._clocks = clocks
        self._services = services
        self._latencies = StageLatencies()
        self._order: dict[int, Sequencer[Any]] = {
            stage.index: Sequencer() for stage in graph.stages.values() if stage.stateful
        }
        self._tasks: dict[int, FrameTask] = {}

    def take_over(self, before: CameraPipeline) -> None:
        """Goes on with the state of each operator that *before* has too."""
        for mine, theirs in self.graph.shared(before.graph):
            mine.step = theirs.step
        self.keep_pixels = before.keep_pixels

    def frame(self, info: FrameInfo, view: FrameView, now_ns: int) -> None:
        """Takes a frame from the ring."""
        choice, values = self.graph.look(info, view, self._services.history)
        choice = self.ladders.thinned(choice, info.capture_mono_ns)
        # A firmware that leaves the time out, or another clock: its frames are taken as new.
        known = not self.lossless and 0 < info.capture_mono_ns <= now_ns
        base = info.capture_mono_ns if known else now_ns
        wanted: list[PendingResult] = []
        for requested in choice.requested:
            stream = self.result_streams[requested.app]
            if requested.verdict == "skipped_sample":
                stream.channel.skip(info)
            elif requested.verdict == "held":
                stream.channel.hold(info)
            else:
                deadline = self.graph.deadlines_ns[requested.app]
                patience = NO_DEADLINE_NS if self.lossless else deadline
                wanted.append(PendingResult(stream, requested, base + patience))
        if choice.stages:
            self._start(info, view, base, wanted, choice.stages, values)
        elif self.keep_pixels:
            self._services.observed(self.graph.camera, info, view, ())

    def abandon(self) -> None:
        """Ends what is still open as dropped (``shutdown``)."""
        missing = Missing(End("dropped", "shutdown"))
        for task in list(self._tasks.values()):
            for stage in task.stages:
                if not task.settled(stage.index):
                    task.values[stage.index] = missing
            self._advance(task)

    @property
    def open_tasks(self) -> int:
        return len(self._tasks)

    @property
    def oldest(self) -> FrameInfo | None:
        """Returns the first frame that is still on its way; None if there is none."""
        task = next(iter(self._tasks.values()), None)
        return None if task is None else task.info

    def lost(self, frames: int) -> None:
        """Counts *frames* that were overwritten in the ring before this node saw them."""
        for stream in self.result_streams.values():
            stream.channel.lose(frames, "overrun")

    def reject(self, info: FrameInfo, reason: str) -> None:
        """Ends a frame whose pixels cannot be read as failed, for every application."""
        now = time.monotonic_ns()
        missing = Missing(End("failed", f"{self._services.name}: {reason}"[:500]))
        wanted = []
        for app, stream in self.result_streams.items():
            sinks = [(sink, output, -1) for sink, output in self.graph.sinks_of(app)]
            requested = RequestedOutputs(app, "passed", {"": -1}, sinks, (-1,))
            wanted.append(PendingResult(stream, requested, now))
        self._start(info, None, now, wanted, (), {-1: missing})

    def tick(self, now_ns: int) -> None:
        """Gives up waiting for results whose deadline has passed and that block newer ones."""
        self._latencies.look(self.graph, self._clocks, now_ns)
        for index in self._order:
            self._run_in_order(self.graph.stages[index], now_ns)
        for stream in self.result_streams.values():
            stream.release(now_ns)

    def _start(
        self,
        info: FrameInfo,
        view: FrameView | None,
        base_ns: int,
        wanted: list[PendingResult],
        stages: Sequence[Stage],
        values: dict[int, Any],
    ) -> None:
        key = next(_keys)
        deadline = max(w.deadline_ns for w in wanted) if wanted else base_ns + self._patience_ns
        task = FrameTask(key, info, view, base_ns, stages, values, wanted, deadline)
        self._tasks[key] = task
        for w in wanted:
            w.stream.open(task, w.deadline_ns)
        for stage in stages:
            if stage.stateful:
                self._order[stage.index].expect(key, deadline)
        self._advance(task)

    def _advance(self, task: FrameTask) -> None:
        """Starts every stage whose inputs are there, and ends what can end."""
        for stage in task.stages:
            if stage.index not in task.values and all(map(task.settled, stage.inputs)):
                self._begin(task, stage, [task.values[i] for i in stage.inputs])
        if task.view is not None and not self.keep_pixels:
            self._release_pixels(task)
        self._close(task)

    def _begin(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        missing = [value for value in inputs if isinstance(value, Missing)]
        if stage.stateful:
            task.values[stage.index] = Mark.RUNNING
            self._order[stage.index].settle(task.key, missing[0] if missing else inputs)
            self._run_in_order(stage, time.monotonic_ns())
        elif missing:
            task.values[stage.index] = missing[0]
        elif stage.index in self.ports and not self._latencies.is_brief(stage.index):
            self._infer(task, stage, inputs)
        elif stage.own:
            task.made.append(stage.index)
            task.values[stage.index] = Mark.RUNNING
            self._call(task, stage, inputs)
        else:
            task.values[stage.index] = self._run(task, stage, inputs)

    def _run(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> Any:
        """Returns the value of an operator that is quick, or what is Missing instead."""
        started = time.monotonic_ns()
        try:
            return stage.run(inputs, task.info)
        except Exception as error:
            return self._failure(stage, error)
        finally:
            self._clocks[stage.index].latency.add(time.monotonic_ns() - started)

    def _infer(self, task: FrameTask, stage: Stage, inputs: list[Any]) -> None:
        runs = self.ladders.begin(task, stage)
        port = self.ports[runs.index]
        pictures = stage.asks(inputs, task.info)
        task.made.append(stage.index)
        if not pictures:
            task.values[stage.index] = []
            return
        history = self._history_of(stage)
        if history is not None:
            try:
                known = self._known(task, stage, runs, len(pictures))
            except EdgeError as error:
                task.values[stage.index] = self._failure(stage, error)
                return
            if known is not None:
                task.known[stage.index] = known.made_by
                task.values[stage.index] = stage.gathered(known.values)
                return
        heads = None if port.exact else self._services.heads
        if runs.planned.kind == "detect" and heads is not None and task.view is not None:
            rescoring = heads.look(self.graph.camera, runs.planned, task.info, task.view)
            if rescoring is not None:
                task.rescored[stage.index] = rescoring
                pictures = [rescoring.lit(one) for one in pictures if isinstance(one, ImageRegion)]
        task.values[stage.index] = Mark.RUNNING
        groups = [
            (first, pictures[first : first + port.group])
            for first in range(0, len(pictures), port.group)
        ]
        task.crops[stage.index] = CropResults([None] * len(pictures), len(groups))
        deadline = self._job_deadline(task, stage, time.monotonic_ns())
        for first, group in groups:
            self._ask(task, stage, first, group, deadline)

    def _history_of(self, stage: Stage) -> FrameHistory | None:
        return None if stage.own or stage.planned.is_private else self._services.history

    def _known(self, task: FrameTask, stage: Stage, runs: Stage, count: int) -> Any | None:
        """Returns what history has of *stage*. A backbone's values are not there: it need not run
        where what all heads made of them is."""
        history, camera = self._services.history, self.graph.camera
        assert history is not None
        known = history.value(camera, self._key(stage, runs), task.info, count)
        for head in self.graph.heads.get(stage.index, ()) if known else ():
            if history.value(camera, head.planned.id, task.info, count) is None:
                return None
        return known

    def _key(self, stage: Stage, runs: Stage) -> str:
        """Returns under what history has a stage. Of a backbone that only heads want it has what
        made it, not its many numbers: what the heads made of them is there."""
        return runs.planned.id + (" for heads" if stage.index in self.graph.heads else "")

    def _ask(
        self, task: FrameTask, stage: Stage, first: int, pictures: Sequence[Any], deadline_ns: int
    ) -> None:
        port = self.ports[self.ladders.runs(task, stage).index]
        if port.terms is not None:
            deadline_ns = self._latencies.until(stage.index, deadline_ns, time.monotonic_ns())
        if stage.index in task.rescored:
            port = replace(port, options=task.rescored[stage.index].options(port.options))
        done = partial(self._inferred, task, stage, first)
        self._services.infer(port, pictures, deadline_ns, done, task.started_ns)

    def _job_deadline(self, task: FrameTask, stage: Stage, after_ns: int) -> int:
        """Returns the earliest deadline after *after_ns* of the applications that want this stage,
        else the last."""
        apps = stage.planned.applications
        wanting = [w.deadline_ns for w in task.wanted if w.requested.app in apps]
        return min((d for d in wanting if d > after_ns), default=task.deadline_ns)

    def _inferred(self, task: FrameTask, stage: Stage, first: int, outcome: Outcome) -> None:
        if task.key not in self._tasks:
            return  # given up
        if outcome.dropped == "deadline" and self._try_later(task, stage, first, outcome):
            return
        gathered = task.crops[stage.index]
        gathered.left -= 1
        task.times.append(outcome.times)
        runs = self.ladders.runs(task, stage)
        clock = self._clocks[runs.index]
        clock.latency.add(outcome.times.prepare + outcome.times.infer + outcome.times.decode)
        if outcome.execution is not None:
            gathered.elsewhere.append(outcome)
        else:
            gathered.here += outcome.values is not None
        if outcome.values is not None:
            gathered.values[first : first + len(outcome.values)] = outcome.values
        elif task.values[stage.index] is Mark.RUNNING:
            self._settle(task, stage, self._missing(stage, outcome))
        if gathered.left == 0 and task.values[stage.index] is Mark.RUNNING:
            if stage.index in task.rescored:
                gathered.values = [*map(task.rescored[stage.index].scored, gathered.values)]
            history = self._history_of(stage)
            if history is not None:
                made_by = self._stage_made_by(task, stage)
                camera, operator = self.graph.camera, self._key(stage, runs)
                only_heads = stage.index in self.graph.heads
                values = [None] * len(gathered.values) if only_heads else gathered.values
                history.keep(camera, operator, task.info, values, made_by)
            self._settle(task, stage, stage.gathered(gathered.values))

    def _try_later(self, task: FrameTask, stage: Stage, first: int, outcome: Outcome) -> bool:
        """Asks again where another application has a later deadline than the one given up."""
        request = outcome.request
        assert request is not None
        placed = request.terms is not None
        given = request.deadline_ns + (self._latencies.after(stage.index) if placed else 0)
        later = self._job_deadline(task, stage, given)
        if later <= given or task.values.get(stage.index) is not Mark.RUNNING:
            return False
        self._ask(task, stage, first, request.pictures, later)
        return True

    def _call(self, task: FrameTask, stage: Stage, inputs: Sequence[Any]) -> None:
        run = partial(stage.run, inputs, task.info)
        self._services.call(
            stage.thread, run, partial(self._called, task, stage), lossless=self.lossless
        )

    def _called(self, task: FrameTask, stage: Stage, outcome: Outcome) -> None:
        if task.key not in self._tasks:
            return  # given up
        self._clocks[stage.index].latency.add(outcome.times.infer)
        value = outcome.values[0] if outcome.values else self._missing(stage, outcome)
        self._settle(task, stage, value)

    def _settle(self, task: FrameTask, stage: Stage, value: Any) -> None:
        if task.key not in self._tasks:
            return  # given up
        task.values[stage.index] = value
        self.touched = True
        self._advance(task)

    def _run_in_order(self, stage: Stage, now_ns: int) -> None:
        for key, found in self._order[stage.index].ready(now_ns):
            task = self._tasks.get(key)
            if task is None:
                continue  # given up
            if found is None:
                self._settle(task, stage, Missing(End("dropped", "deadline")))
            elif isinstance(found, Missing):
                self._settle(task, stage, found)
            elif stage.own:
                self._call(task, stage, found)
            else:
                self._settle(task, stage, self._run(task, stage, found))

    def _missing(self, stage: Stage, outcome: Outcome) -> Missing:
        if outcome.dropped is not None:
            return Missing(End("dropped", outcome.dropped))
        assert outcome.error is not None
        return self._failure(stage, outcome.error)

    def _failure(self, stage: Stage, error: Exception) -> Missing:
        node = error.node if isinstance(error, PeerFailed) else self._services.name
        # A script's error says where in the user's own file it is.
        where = node if isinstance(error, ProgramError) else f"{node}: {stage.where}"
        if isinstance(error, BackendError) and error.backend:
            where += f": {error.backend}:{error.device}"
        what = str(error) if isinstance(error, EdgeError) else f"{type(error).__name__}: {error}"
        if not isinstance(error, EdgeError):
            words = f"{stage.where} failed on {self.graph.camera}"
            _seldom.warn(words, error, time.monotonic_ns())
        return Missing(End("failed", f"{where}: {' '.join(what.split())}"[:500]))

    def _release_pixels(self, task: FrameTask) -> None:
        for stage in task.stages:
            waits = stage.stateful and task.values.get(stage.index) is Mark.RUNNING
            if stage.takes_frames and (waits or stage.index not in task.values):
                return
        for index, value in task.values.items():
            if isinstance(value, FrameView):
                task.values[index] = Mark.GONE
        task.view = None

    def _close(self, task: FrameTask) -> None:
        for wanted in list(task.wanted):
            if all(map(task.settled, wanted.requested.operators)):
                task.wanted.remove(wanted)
                now = time.monotonic_ns()
                made_by = self._made_by(task, wanted.requested.app)
                task.ended.append(wanted.stream.close(task, wanted, made_by, now))
                wanted.stream.release(now)
        if task.wanted or task.key not in self._tasks or task.running():
            return
        del self._tasks[task.key]
        if task.view is not None:
            self._services.observed(self.graph.camera, task.info, task.view, task.ended)
            task.view = None

    def _made_by(self, task: FrameTask, app: str) -> list[Provenance]:
        return [
            provenance
            for stage in task.stages
            if stage.index in task.made and app in stage.planned.applications
            for provenance in self._stage_made_by(task, stage)
        ]

    def _stage_made_by(self, task: FrameTask, stage: Stage) -> list[Provenance]:
        if stage.index in task.known:
            return task.known[stage.index]
        runs = self.ladders.runs(task, stage)
        made_by: list[Provenance] = []
        gathered = task.crops.get(stage.index)
        elsewhere = gathered.elsewhere if gathered else []
        camera = self.graph.camera
        if not elsewhere or (gathered and gathered.here):
            here = self._services.provenance(runs, camera)
            made_by += () if here is None else (here,)
        once = {outcome.execution: outcome for outcome in elsewhere}
        made_by += [self._services.provenance_of(runs, camera, o) for o in once.values()]
        rescoring = task.rescored.get(stage.index)
        return made_by if rescoring is None else [*map(rescoring.made_by, made_by)]
