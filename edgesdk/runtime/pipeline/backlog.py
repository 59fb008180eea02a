"""Bounds the frames that wait for an application's custom operators, and tells which is at fault.

Pure: time is an argument.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from edgesdk.runtime.pipeline.stages import FrameTask, Mark, Stage, StageGraph
from edgesdk.support.snapshot import ApplicationHealth, ApplicationState

MAX_BACKLOG = 32
"""Frames per application and camera that hold no pixels, or that peers may take."""
# Frames with pixels, beyond the camera's queue: the one that runs, and a burst from the ring.
_EXTRA_FRAMES = 7
_STALLED_NS = 3_000_000_000
_RECENT_NS = 5_000_000_000
_FAILING_CALLS = 5


@dataclass(eq=False)
class _Thread:
    """Holds the frames in flight on one operator thread, oldest first."""

    stages: list[Stage] = field(default_factory=list)
    needs_pixels: bool = False
    tasks: dict[int, FrameTask] = field(default_factory=dict)
    progress_ns: int = 0
    dropped: tuple[int, Stage] | None = None


class OperatorBacklog:
    """Admits the frames of one camera to custom operators. Owned by the dispatcher.

    *queue* is the camera's queue length.
    """

    def __init__(self, graph: StageGraph, queue: int) -> None:
        self._graph = graph
        self._pixel_limit = queue + _EXTRA_FRAMES
        self._threads: dict[str, _Thread] = {}
        self._failures: dict[Stage, tuple[int, str]] = {}
        upstream: dict[int, set[str]] = {}
        for stage in graph.stages.values():
            names = upstream[stage.index] = {n for i in stage.inputs for n in upstream[i]}
            if stage.own:
                self._threads.setdefault(stage.thread, _Thread()).stages.append(stage)
                names.add(stage.thread)
            for name in names if stage.takes_frames else ():
                self._threads[name].needs_pixels = True

    def admit(
        self, task: FrameTask, stage: Stage, now_ns: int, *, routed: bool, keeps_pixels: bool
    ) -> bool:
        """Returns whether *task* may wait for the custom *stage*. A frame that was admitted to one
        operator of an application is admitted to all of them.

        *routed*: peers may take the call. *keeps_pixels*: a preview or observer holds every frame.
        """
        thread = self._threads[stage.thread]
        if task.key in thread.tasks:
            return True
        holds = (thread.needs_pixels or keeps_pixels) and not routed
        if len(thread.tasks) >= (
            self._pixel_limit if holds else max(MAX_BACKLOG, self._pixel_limit)
        ):
            thread.dropped = now_ns, self._busiest(thread)
            return False
        if not thread.tasks:
            thread.progress_ns = now_ns
        thread.tasks[task.key] = task
        return True

    def advanced(self, task: FrameTask) -> None:
        """Removes *task* from the threads that have finished with it."""
        for thread in self._threads.values():
            if task.key in thread.tasks and all(
                task.settled(stage.index) for stage in thread.stages if stage in task.stages
            ):
                del thread.tasks[task.key]

    def returned(self, stage: Stage, error: Exception | None, now_ns: int) -> None:
        """Notes that a call of the custom *stage* has ended."""
        self._threads[stage.thread].progress_ns = now_ns
        if error is None:
            self._failures.pop(stage, None)
        else:
            self._failures[stage] = self._failures.get(stage, (0, ""))[0] + 1, str(error)[:500]

    def problems(self, now_ns: int) -> Iterator[tuple[Collection[str], ApplicationHealth]]:
        """Yields each current problem, with the applications that have it."""
        camera = self._graph.camera
        for stage, (count, error) in self._failures.items():
            if count >= _FAILING_CALLS:
                yield _problem(stage, "failing", error)
        for thread in self._threads.values():
            waited = now_ns - thread.progress_ns
            if thread.tasks and waited > _STALLED_NS:
                stage = self._busiest(thread)
                if waited > 2 * _deadline_ns(stage, self._graph.deadlines_ns):
                    text = f"has not returned for {waited / 1e9:.0f} s on camera {camera}"
                    yield _problem(stage, "stalled", text)
            if thread.dropped is not None and now_ns - thread.dropped[0] < _RECENT_NS:
                text = f"cannot keep up with camera {camera}, so frames are dropped"
                yield _problem(thread.dropped[1], "slow", text)

    @staticmethod
    def _busiest(thread: _Thread) -> Stage:
        """Returns the operator that is running, or else that the oldest frame waits for."""
        running = next((stage for stage in thread.stages if stage.is_running), None)
        oldest = next(iter(thread.tasks.values()))
        waiting = (s for s in thread.stages if oldest.values.get(s.index) is Mark.RUNNING)
        return running or next(waiting, thread.stages[0])


def _deadline_ns(stage: Stage, deadlines_ns: Mapping[str, int]) -> int:
    return min(deadlines_ns[app] for app in stage.planned.applications)


def _problem(
    stage: Stage, state: ApplicationState, error: str
) -> tuple[Collection[str], ApplicationHealth]:
    return stage.planned.applications, ApplicationHealth(
        state=state, operator=stage.where, error=error
    )
