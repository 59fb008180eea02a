"""Runs custom operators on one thread per application and camera, so that they cannot delay each
other.

An application's operators are called one at a time for each camera, so per-camera state needs no
locks. Stateful operators run in capture order, and stateless ones as their inputs arrive. An
exception fails that frame for that application only. An operator that never returns blocks only
that application on that camera.

A stateless operator depends only on its arguments, so any peer that has the same operator can run a
call. (The id covers its source, its parameters and everything upstream.) An executor treats it like
a loaded model, with a measured cost and a place in the scheduler.
"""

from __future__ import annotations

import logging
import platform
import queue
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import cache, partial
from typing import Any

import msgspec
import numpy as np

from edgesdk.core.sched import SchedulerFull
from edgesdk.errors import Cancelled
from edgesdk.graph.custom import Operator
from edgesdk.graph.frames import FrameView
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.inference.host import processor
from edgesdk.models.wire import travels
from edgesdk.runtime.executor import Executor
from edgesdk.runtime.request import Execution, OperatorCall, Outcome, Times, version_of

# The initial cost of an operator that has never run. A high value would keep it from being tried.
_GUESS_NS = 50_000_000

log = logging.getLogger(__name__)

# Calls that may wait for one application; further frames are dropped ("queue").
_WAITING = 32
_QueuedCall = tuple[Callable[[], Any], Callable[[Outcome], None]]
"""A call, and its completion callback on the application's thread."""
_LEAVE_S = 1.0


class RemoteOperator:
    """Runs the stateless custom operator *planned* for any camera of a cluster. Thread-safe.

    *run* executes a function on the application's thread, and returns its result or raises its
    exception. Implements :class:`~edgesdk.runtime.request.Runnable`.
    """

    max_batch = 1
    costs_ns = (_GUESS_NS,)

    def __init__(
        self, planned: PlannedOperator, runs_on: str, run: Callable[[Callable[[], Any]], Any]
    ) -> None:
        assert planned.custom is not None
        self.digest = planned.id
        self.name = planned.name
        self.arguments = len(planned.inputs)
        self.runs_on = runs_on
        self.settled = False
        self.travels = True
        self._execution = execution_of(planned.custom)
        self._whole = [planned.custom.takes_view(i) for i in range(self.arguments)]
        self._step = planned.start()
        self._run = run
        self._seen = planned.custom.announced is not None

    @property
    def instances(self) -> Sequence[RemoteOperator]:
        return (self,)

    def revive(self) -> None:
        """Does nothing: the CPU cannot be lost."""

    def execution(self, node: str = "") -> Execution:
        return msgspec.structs.replace(self._execution, node=node)

    def shrink(self, pictures: Sequence[OperatorCall]) -> list[OperatorCall]:
        """Returns the calls with copies of the pixels that they read."""
        return [self._detached(call, copy=True) for call in pictures]

    def encode(
        self, pictures: Sequence[OperatorCall], *, exact: bool = False
    ) -> tuple[Any, Sequence[Any]]:
        # Regions of frames are always copied, because sums over an array depend on its strides.
        return [self._detached(call, copy=False) for call in pictures], [None] * len(pictures)

    def infer(self, inputs: Sequence[OperatorCall], ready_ns: int = 0) -> list[Any]:
        values = [self._run(partial(self._step.step, *call.values, call.info)) for call in inputs]
        if not self._seen:
            # It has no return annotation, so the first values decide.
            self._seen, self.travels = True, all(map(travels, values))
        return values

    def decode(
        self, outputs: Any, geometries: Sequence[Any], options: tuple[tuple[str, Any], ...]
    ) -> Sequence[Any]:
        # The first call includes the operator's imports, so only later ones are representative.
        self.settled = True
        values: Sequence[Any] = outputs
        return values

    def _detached(self, call: OperatorCall, *, copy: bool) -> OperatorCall:
        return OperatorCall(
            tuple(
                _detached(value, whole, copy) if isinstance(value, FrameView) else value
                for value, whole in zip(call.values, self._whole, strict=True)
            ),
            call.info,
        )


def execution_of(operator: Operator[Any, Any]) -> Execution:
    """Returns the local execution of *operator*, without the node name."""
    return Execution(
        node="",
        model=operator.source,
        backend="python",
        backend_version=_python(),
        device="CPU",
        executed_on="CPU",
        hardware=processor()[:256],
        precision="",
    )


@cache
def _python() -> str:
    """Describes the interpreter, and the libraries that process an operator's arrays."""
    names = "numpy", "opencv-contrib-python-headless"
    return ", ".join((platform.python_version(), *(f"{n} {version_of(n)}" for n in names)))


def _detached(view: FrameView, whole: bool, copy: bool) -> FrameView:
    """Copies the pixels of *view* if it has a box, or if its ring's slot will be released.

    *whole*: the operator takes views, in the frame's coordinates; what lies outside the box is 0.
    """
    image, box = view.image, view.box
    if box is not None:
        part = np.array(view.pixels(), order="C")
        if whole:
            x1, y1, x2, y2 = box
            image = np.zeros(image.shape, np.uint8)
            image[y1:y2, x1:x2] = part
        else:
            image, box = part, None
    elif copy and not image.flags.owndata:
        image = np.array(image, order="C")
    elif not copy:
        return view
    image.flags.writeable = False
    return FrameView(image, view.colour, box)


class _Calls(queue.Queue[_QueuedCall | None]):
    """Queues calls in the order of arrival, with urgent ones first."""

    def put_first(self, item: _QueuedCall) -> None:
        with self.mutex:
            self.queue.appendleft(item)
            self.unfinished_tasks += 1
            self.not_empty.notify()


class UserOperatorRunner:
    """Calls custom operators on named threads, such as ``people/door``. Thread-safe."""

    def __init__(self, post: Callable[[list[Callable[[], None]]], None]) -> None:
        self._post = post
        self._queues: dict[str, _Calls] = {}

    def call(
        self,
        thread: str,
        function: Callable[[], Any],
        done: Callable[[Outcome], None],
        *,
        lossless: bool = False,
    ) -> None:
        """Runs *function* on *thread*, and posts *done* with its value or error. If *lossless*, the
        queue has no limit, because the caller bounds it.
        """
        calls = self._calls(thread)
        if lossless or calls.qsize() < _WAITING:
            calls.put((function, self._posting(done)))
        else:
            self._post([partial(done, Outcome(dropped="queue"))])

    def interject(
        self, thread: str, function: Callable[[], Any], done: Callable[[Outcome], None]
    ) -> None:
        """Calls *function* after the current call of *thread*, before all that wait."""
        self._calls(thread).put_first((function, self._posting(done)))

    def run(self, thread: str, function: Callable[[], Any]) -> Any:
        """Runs *function* on *thread* ahead of queued calls, and returns its result or raises its
        exception. Raises Cancelled if the node stops first.
        """
        ended: queue.SimpleQueue[Outcome] = queue.SimpleQueue()
        self._calls(thread).put_first((function, ended.put))
        outcome = ended.get()
        if outcome.error is not None:
            raise outcome.error
        if outcome.values is None:
            raise Cancelled("the node was stopped")
        return outcome.values[0]

    def _posting(self, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
        return lambda outcome: self._post([partial(done, outcome)])

    def _calls(self, thread: str) -> _Calls:
        calls = self._queues.get(thread)
        if calls is None:
            calls = self._queues[thread] = _Calls()
            server = threading.Thread(target=self._serve, args=(calls,), name=f"app-{thread}")
            # A call that never returns must not keep the process from ending.
            server.daemon = True
            server.start()
        return calls

    def waiting(self) -> int:
        return sum(calls.qsize() for calls in self._queues.values())

    def stop(self) -> None:
        """Drops queued calls (``shutdown``), and stops each thread after its current call."""
        for calls in self._queues.values():
            while True:
                try:
                    item = calls.get_nowait()
                except queue.Empty:
                    break
                if item is not None:
                    item[1](Outcome(dropped="shutdown"))
            calls.put_nowait(None)
        self._queues.clear()

    def _serve(self, calls: _Calls) -> None:
        while (item := calls.get()) is not None:
            function, done = item
            done(run_call(function))


def run_call(function: Callable[[], Any]) -> Outcome:
    """Calls *function*, and returns its value or error and its duration."""
    # Do not bind the outcome to a variable: an error's traceback references this frame, and the
    # cycle would hold the camera frame's ring slot until the next garbage collection, if there is
    # one.
    started = time.monotonic_ns()
    try:
        return Outcome(values=[function()], times=Times(infer=time.monotonic_ns() - started))
    except Exception as error:
        return Outcome(error=error, times=Times(infer=time.monotonic_ns() - started))


def placeable(operator: PlannedOperator) -> bool:
    """Returns whether *operator* is a stateless custom operator, which may run on any node."""
    return operator.custom is not None and operator.role == "value"


class OperatorRegistry:
    """Holds the stateless custom operators that this node can run, with one executor per
    application.

    ``executors``, by application, is replaced, never mutated. One thread at a time may change the
    registry; any may read it. *report* is passed to the executors.
    """

    def __init__(
        self, operator_runner: UserOperatorRunner, report: Callable[[Sequence[Outcome]], None]
    ) -> None:
        self.executors: Mapping[str, Executor] = {}
        self._operator_runner = operator_runner
        self._report = report
        self._operators: Mapping[str, RemoteOperator] = {}

    def find(self, operator_id: str) -> RemoteOperator | None:
        return self._operators.get(operator_id)

    @property
    def ids(self) -> frozenset[str]:
        return frozenset(self._operators)

    def add(self, plans: Iterable[ExecutionPlan]) -> frozenset[str]:
        """Adds the operators of *plans*, and returns their ids."""
        wanted = {o.id: o for plan in plans for o in plan.operators if placeable(o)}
        for planned in wanted.values():
            if planned.id not in self._operators:
                app = min(planned.applications)
                operator = RemoteOperator(planned, app, partial(self._operator_runner.run, app))
                try:
                    self._executor(app).add_model(operator)
                except SchedulerFull:
                    log.warning(
                        "%s of %s runs on this node only: the limit of offloadable operators is "
                        "reached",
                        planned.name,
                        app,
                    )
                    continue
                self._operators = {**self._operators, planned.id: operator}
        return frozenset(wanted)

    def keep(self, wanted: AbstractSet[str]) -> None:
        """Removes the operators that are not *wanted*. Running calls complete."""
        gone = {key: found for key, found in self._operators.items() if key not in wanted}
        if not gone:
            return
        self._operators = {k: found for k, found in self._operators.items() if k in wanted}
        used = {operator.runs_on for operator in self._operators.values()}
        left = [executor for app, executor in self.executors.items() if app not in used]
        before = self.executors
        self.executors = {app: executor for app, executor in before.items() if app in used}
        for executor in left:
            executor.stop(0.0)
        for operator in gone.values():
            executor = before[operator.runs_on]
            if operator.runs_on in used and not executor.remove_model(operator, _LEAVE_S):
                log.warning(
                    "%s of %s was removed while running and has not returned",
                    operator.name,
                    operator.runs_on,
                )

    def stop(self) -> None:
        """Stops starting calls. It does not wait for user code, which may take arbitrarily long."""
        for executor in self.executors.values():
            executor.stop(0.0)

    def _executor(self, app: str) -> Executor:
        executor = self.executors.get(app)
        if executor is None:
            executor = Executor(f"app {app}", self._report, lanes=1)
            executor.start()
            self.executors = {**self.executors, app: executor}
        return executor
