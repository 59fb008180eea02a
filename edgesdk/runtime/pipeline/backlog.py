"""Bounds the frames that wait for an application's custom operators, and finds slow operators.

Pure: time is an argument.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from edgesdk.runtime.pipeline.frame_task import FrameTask, Mark
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.support.snapshot import ApplicationHealth, ApplicationState
from edgesdk.support.time_units import SECOND

MAX_BACKLOG = 32
"""The limit per application and camera on frames that hold no pixels, or that peers may take."""
_EXTRA_PIXEL_FRAMES = 7
"""Frames with pixels, beyond the camera's queue: the one that runs, and a burst from the ring."""

_MIN_STALL_NS = 3 * SECOND
"""An operator is *stalled* if no call has returned for this long, and for twice its deadline."""
_SLOW_REPORT_NS = 5 * SECOND
"""How long after a dropped frame an operator is reported as *slow*."""
_MIN_FAILED_CALLS = 5
"""An operator is *failing* after this many failed calls in a row."""
_MAX_ERROR_LENGTH = 500


class _Drop(NamedTuple):
    time_ns: int
    blocking_stage: Stage


class _Failures(NamedTuple):
    """Describes the calls of an operator that have failed since its last success."""

    calls: int
    last_error: str


@dataclass(eq=False)
class _OperatorThread:
    """Holds the state of the thread that runs one application's custom operators."""

    stages: list[Stage] = field(default_factory=list)
    needs_pixels: bool = False
    """Whether its waiting frames hold their pixels, for its own stages or later ones."""
    tasks: dict[int, FrameTask] = field(default_factory=dict)
    """The admitted frames that it has not finished, by key, oldest first."""
    last_progress_ns: int = 0
    last_drop: _Drop | None = None

    def has_finished(self, task: FrameTask) -> bool:
        return all(task.is_settled(stage.index) for stage in self.stages if stage in task.stages)

    def blocking_stage(self) -> Stage:
        """Returns the operator that is running, or else that the oldest frame waits for."""
        for stage in self.stages:
            if stage.is_running:
                return stage

        oldest_task = next(iter(self.tasks.values()))
        for stage in self.stages:
            if oldest_task.values.get(stage.index) is Mark.RUNNING:
                return stage
        return self.stages[0]


class OperatorBacklog:
    """Admits the frames of one camera to custom operators. Owned by the dispatcher.

    *queue* is the camera's queue length.
    """

    def __init__(self, graph: StageGraph, queue: int) -> None:
        self._graph = graph
        self._max_pixel_frames = queue + _EXTRA_PIXEL_FRAMES
        self._threads = _operator_threads(graph)
        self._failures: dict[Stage, _Failures] = {}

    def admit(
        self, task: FrameTask, stage: Stage, now_ns: int, *, routed: bool, keeps_pixels: bool
    ) -> bool:
        """Returns whether *task* may wait for the custom *stage*.

        A frame that was admitted to one operator of an application is admitted to all of them.
        *routed* is true if peers may take the call. *keeps_pixels* is true if a preview or an
        observer holds every frame.
        """
        thread = self._threads[stage.thread]
        if task.key in thread.tasks:
            return True

        holds_pixels = (thread.needs_pixels or keeps_pixels) and not routed
        limit = self._max_pixel_frames if holds_pixels else max(MAX_BACKLOG, self._max_pixel_frames)
        if len(thread.tasks) >= limit:
            thread.last_drop = _Drop(now_ns, thread.blocking_stage())
            return False

        if not thread.tasks:
            thread.last_progress_ns = now_ns
        thread.tasks[task.key] = task
        return True

    def remove_if_finished(self, task: FrameTask) -> None:
        """Removes *task* from the threads that have finished with it."""
        for thread in self._threads.values():
            if task.key in thread.tasks and thread.has_finished(task):
                del thread.tasks[task.key]

    def record_return(self, stage: Stage, error: Exception | None, now_ns: int) -> None:
        """Records that a call of the custom *stage* has ended."""
        self._threads[stage.thread].last_progress_ns = now_ns
        if error is None:
            self._failures.pop(stage, None)
            return
        earlier_calls = self._failures[stage].calls if stage in self._failures else 0
        self._failures[stage] = _Failures(earlier_calls + 1, str(error)[:_MAX_ERROR_LENGTH])

    def problems(self, now_ns: int) -> Iterator[tuple[Collection[str], ApplicationHealth]]:
        """Yields each current problem, with the applications that have it."""
        camera = self._graph.camera
        for stage, failures in self._failures.items():
            if failures.calls >= _MIN_FAILED_CALLS:
                yield _problem(stage, "failing", failures.last_error)

        for thread in self._threads.values():
            waited_ns = now_ns - thread.last_progress_ns
            if thread.tasks and waited_ns > _MIN_STALL_NS:
                stage = thread.blocking_stage()
                if waited_ns > 2 * _shortest_deadline_ns(stage, self._graph.deadlines_ns):
                    text = f"has not returned for {waited_ns / SECOND:.0f} s on camera {camera}"
                    yield _problem(stage, "stalled", text)

            drop = thread.last_drop
            if drop is not None and now_ns - drop.time_ns < _SLOW_REPORT_NS:
                text = f"cannot keep up with camera {camera}, so frames are dropped"
                yield _problem(drop.blocking_stage, "slow", text)


def _operator_threads(graph: StageGraph) -> dict[str, _OperatorThread]:
    """Returns the threads of the custom operators in *graph*, by name."""
    threads: dict[str, _OperatorThread] = {}
    # By stage index, the threads that a frame must pass to get that stage's value.
    names_by_stage: dict[int, set[str]] = {}
    for stage in graph.stages.values():
        names: set[str] = set()
        for index in stage.inputs:
            names |= names_by_stage[index]
        if stage.own:
            threads.setdefault(stage.thread, _OperatorThread()).stages.append(stage)
            names.add(stage.thread)
        names_by_stage[stage.index] = names

        if stage.takes_frames:
            for name in names:
                threads[name].needs_pixels = True
    return threads


def _shortest_deadline_ns(stage: Stage, deadlines_ns: Mapping[str, int]) -> int:
    return min(deadlines_ns[app] for app in stage.planned.applications)


def _problem(
    stage: Stage, state: ApplicationState, error: str
) -> tuple[Collection[str], ApplicationHealth]:
    health = ApplicationHealth(state=state, operator=stage.where, error=error)
    return stage.planned.applications, health
