"""Bounds the frames that wait for an application's custom operators, and finds slow operators.

The calls of a live camera wait here, and go to their thread one at a time, oldest frame first. An
operator that is slow now and then gets every waiting frame, however late, because any of them may
hold an event. Under lasting overload, a queue adds no results and only makes them older, so waiting
frames then give way to the newest.

Pure: time is an argument.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from edgesdk.runtime.pipeline.frame_task import FrameTask, Mark
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.support.snapshot import ApplicationHealth, ApplicationState
from edgesdk.support.time_units import SECOND

MAX_BACKLOG = 32
"""The limit per application and camera on frames that hold no pixels, or that peers may take."""
_EXTRA_PIXEL_FRAMES = 7
"""Frames with pixels, beyond the camera's queue: the one that runs, and a burst from the ring."""
_BURST_PIXELS = 8 * 1280 * 720
"""More frames may wait if they have at most this many pixels in total."""

_TIMED_FRAMES = 32
"""Overload is judged by the run times of this many frames."""
_PASSING_SLOW_FRAMES = 8
"""This many of them may be slow without being lasting overload."""
_PASSING_BUSY_NS = 10 * SECOND
"""An operator that has kept up before gets this long to catch up, however many frames are slow."""
_LONGEST_BURST_NS = 30 * SECOND
"""One that is behind for longer, not counting its longest call, is always overloaded."""
_RELAPSE_NS = 2 * SECOND
"""An overload goes on if the thread falls behind before it has been idle for this long in all."""
_WARM_UP_CALLS = 5
"""An operator that is slow on every frame from its start gets this many calls to warm up."""

_MIN_STALL_NS = 3 * SECOND
"""An operator is *stalled* if no call has returned for this long, and for twice its deadline."""
_SLOW_REPORT_NS = 5 * SECOND
"""How long after a dropped frame an operator is reported as *slow*."""
_MIN_FAILED_CALLS = 5
"""An operator is *failing* after this many failed calls in a row."""
_MAX_ERROR_LENGTH = 500


class WaitingCall(NamedTuple):
    task: FrameTask
    stage: Stage
    inputs: Sequence[Any]


class _Drop(NamedTuple):
    time_ns: int
    blocking_stage: Stage


class _Failures(NamedTuple):
    """Describes the calls of an operator that have failed since its last success."""

    calls: int
    last_error: str


@dataclass(eq=False)
class _BusyPeriod:
    """Measures the load of a thread since it was last idle."""

    started_ns: int
    has_kept_up: bool
    """Whether the thread has had an earlier period, and the last one was without overload."""
    is_relapse: bool
    arrivals: int = 1
    """The frames that were offered to the thread, whether it had room for them or not."""
    last_arrival_ns: int = 0
    calls: int = 0
    longest_call_ns: int = 0
    has_overflowed: bool = False
    is_overloaded: bool = False
    frame_times_ns: Counter[int] = field(default_factory=Counter)
    """The run time of the latest frames, by key."""
    stage_times_ns: Counter[Stage] = field(default_factory=Counter)

    def add_call(self, key: int, stage: Stage, run_time_ns: int) -> None:
        self.calls += 1
        self.longest_call_ns = max(self.longest_call_ns, run_time_ns)
        self.stage_times_ns[stage] += run_time_ns
        self.frame_times_ns[key] += run_time_ns
        if len(self.frame_times_ns) > _TIMED_FRAMES:
            del self.frame_times_ns[min(self.frame_times_ns)]

    def slowest_stage(self) -> Stage:
        return self.stage_times_ns.most_common(1)[0][0]

    def usual_frame_time_ns(self) -> int:
        """Returns the mean of recent frames without the longest, which may have loaded a model."""
        times_ns = sorted(self.frame_times_ns.values())[:-1]
        return sum(times_ns) // max(1, len(times_ns))

    def shows_lasting_overload(self, now_ns: int) -> bool:
        """Returns whether frames keep arriving faster than the thread finishes them."""
        if self.is_relapse:
            return True

        busy_ns = now_ns - self.started_ns
        if busy_ns - self.longest_call_ns > _LONGEST_BURST_NS:
            return True

        interval_ns = busy_ns // self.arrivals
        usual_ns = self.usual_frame_time_ns()
        has_burst_ended = now_ns - self.last_arrival_ns > usual_ns
        if usual_ns <= interval_ns or has_burst_ended:
            return False

        slow_frames = sum(time_ns > interval_ns for time_ns in self.frame_times_ns.values())
        is_often_slow = slow_frames > _PASSING_SLOW_FRAMES
        if self.has_kept_up:
            return is_often_slow and busy_ns > _PASSING_BUSY_NS
        is_always_slow = slow_frames == len(self.frame_times_ns) and self.calls > _WARM_UP_CALLS
        return is_often_slow or is_always_slow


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
    waiting: dict[FrameTask, dict[Stage, Sequence[Any]]] = field(default_factory=dict)
    """The inputs of the calls that have not started."""
    busy: _BusyPeriod | None = None
    """None while it is idle."""
    has_kept_up: bool = False
    relapse_until_ns: int = 0
    current_key: int = -1
    """The frame of its latest call."""
    newest_key: int = -1
    """The newest frame that was offered to it."""
    overflow_key: int = -1
    """The newest frame that found the backlog full. It waits too, in case the overload lasts."""

    def note_arrival(self, task: FrameTask, now_ns: int) -> None:
        if self.busy is not None and task.key > self.newest_key:
            self.busy.arrivals += 1
            self.busy.last_arrival_ns = now_ns
        self.newest_key = max(self.newest_key, task.key)

    def waiting_tasks(self) -> list[FrameTask]:
        return sorted(self.waiting, key=lambda task: task.key)

    def remaining_stages(self, task: FrameTask) -> set[Stage]:
        stages = (stage for stage in self.stages if stage in task.stages)
        return {stage for stage in stages if not task.is_settled(stage.index)}

    def replacement_of(self, task: FrameTask) -> FrameTask | None:
        """Returns the next frame that waits for the same operators, unless *task* is under way."""
        if task.key == self.current_key:
            return None
        for newer in self.waiting_tasks():
            if (
                newer.key > task.key
                and self.waiting[newer].keys() >= self.waiting[task].keys()
                and self.remaining_stages(newer) >= self.remaining_stages(task)
            ):
                return newer
        return None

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
        self._dropped: list[tuple[FrameTask, Stage]] = []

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
        if stage.thread in task.dropped_by:
            return False

        thread.note_arrival(task, now_ns)
        holds_pixels = (thread.needs_pixels or keeps_pixels) and not routed
        burst = self._burst_frames(thread, task, now_ns) if holds_pixels else MAX_BACKLOG
        limit = max(burst, self._max_pixel_frames)
        if len(thread.tasks.keys() - {thread.overflow_key}) >= limit:
            thread.last_drop = _Drop(now_ns, thread.blocking_stage())
            if not self._make_room(stage.thread, task, limit):
                return False

        if not thread.tasks:
            thread.last_progress_ns = now_ns
        thread.tasks[task.key] = task
        return True

    def enqueue(self, call: WaitingCall) -> bool:
        """Lets an admitted *call* wait. Returns whether to start it now, on its idle thread."""
        task, stage, inputs = call
        thread = self._threads[stage.thread]
        if stage.thread in task.dropped_by:
            self._dropped.append((task, stage))
            return False
        if thread.busy is not None:
            thread.waiting.setdefault(task, {})[stage] = inputs
            return False

        # On an idle thread, the admission or the previous call has just set that time.
        started_ns = thread.last_progress_ns
        is_relapse = started_ns < thread.relapse_until_ns
        thread.busy = _BusyPeriod(started_ns, thread.has_kept_up, is_relapse)
        thread.current_key = task.key
        return True

    def next_call(self, ended_stage: Stage, run_time_ns: int, now_ns: int) -> WaitingCall | None:
        """Returns the call to start after one of *ended_stage*, and drops outdated frames."""
        thread = self._threads[ended_stage.thread]
        busy = thread.busy
        if busy is None:  # the calls of a lossless source do not wait here
            return None

        busy.add_call(thread.current_key, ended_stage, run_time_ns)
        if not busy.is_overloaded and self._is_behind(thread, busy, now_ns):
            busy.is_overloaded = busy.shows_lasting_overload(now_ns)

        for task in thread.waiting_tasks():
            if busy.is_overloaded and thread.replacement_of(task):
                thread.last_drop = _Drop(now_ns, busy.slowest_stage())
                self._drop(ended_stage.thread, task)
                continue

            stage = next(iter(thread.waiting[task]))
            inputs = thread.waiting[task].pop(stage)
            if not thread.waiting[task]:
                del thread.waiting[task]
            thread.current_key = task.key
            return WaitingCall(task, stage, inputs)

        thread.busy = None
        thread.has_kept_up = not busy.is_overloaded
        if busy.is_overloaded:
            thread.relapse_until_ns = now_ns + _RELAPSE_NS
        elif busy.is_relapse:
            thread.relapse_until_ns += now_ns - busy.started_ns
        return None

    def take_dropped(self) -> list[tuple[FrameTask, Stage]]:
        """Returns the waiting calls that were dropped, once. The pipeline must settle them."""
        dropped = self._dropped
        self._dropped = []
        return dropped

    def _make_room(self, thread_name: str, task: FrameTask, limit: int) -> bool:
        """Returns whether *task* can replace a frame in a backlog that has reached its *limit*."""
        thread = self._threads[thread_name]
        if thread.busy is None:
            return False
        thread.busy.has_overflowed = True

        if thread.busy.is_overloaded:
            while len(thread.tasks) >= limit:
                oldest = next(filter(thread.replacement_of, thread.waiting_tasks()), None)
                if oldest is None:
                    return False
                self._drop(thread_name, oldest)
            return True

        if not thread.busy.calls:  # its only call may hang, so it keeps no burst
            for newest in reversed(thread.waiting_tasks()):
                if len(thread.tasks) > limit and newest.key != thread.current_key:
                    self._drop(thread_name, newest)
            return False

        previous = thread.tasks.get(thread.overflow_key)
        if previous is not None:
            if previous not in thread.waiting or previous.key == thread.current_key:
                return False
            self._drop(thread_name, previous)
        thread.overflow_key = task.key
        return True

    def _is_behind(self, thread: _OperatorThread, busy: _BusyPeriod, now_ns: int) -> bool:
        """Returns whether the backlog has overflowed, or its oldest frame will be late."""
        if not thread.waiting:
            return False
        oldest_ns = min(task.started_ns for task in thread.waiting)
        age_ns = now_ns + busy.usual_frame_time_ns() - oldest_ns
        return busy.has_overflowed or age_ns > self._longest_deadline_ns(thread)

    def _burst_frames(self, thread: _OperatorThread, task: FrameTask, now_ns: int) -> int:
        """Returns how many frames like *task* fit a burst; 0 if a call outlasts the deadline."""
        if now_ns - thread.last_progress_ns > self._longest_deadline_ns(thread):
            return 0
        return min(MAX_BACKLOG, _BURST_PIXELS // max(1, task.info.width * task.info.height))

    def _longest_deadline_ns(self, thread: _OperatorThread) -> int:
        return max(self._graph.deadlines_ns[app] for app in thread.stages[0].planned.applications)

    def _drop(self, thread_name: str, task: FrameTask) -> None:
        thread = self._threads[thread_name]
        thread.tasks.pop(task.key, None)
        task.dropped_by += (thread_name,)
        self._dropped += [(task, stage) for stage in thread.waiting.pop(task)]

    def remove_if_finished(self, task: FrameTask) -> None:
        """Removes *task* from the threads that have finished with it."""
        for thread in self._threads.values():
            if task.key in thread.tasks and not thread.remaining_stages(task):
                del thread.tasks[task.key]
                thread.waiting.pop(task, None)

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
