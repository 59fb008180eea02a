"""Offers stateless custom operators to the cluster.

A stateless operator depends only on its arguments, so any peer that has the same operator can run a
call. (The id covers its source, its parameters and everything upstream.) An executor treats it like
a loaded model, with a measured cost and a place in the scheduler.
"""

from __future__ import annotations

import logging
import platform
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import cache, partial
from typing import Any

import msgspec
import numpy as np

from edgesdk.core.sched import SchedulerFull
from edgesdk.graph.custom import Operator
from edgesdk.graph.frames import FrameView
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.inference.host import processor
from edgesdk.models.wire import travels
from edgesdk.runtime.execution.executor import Executor
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner
from edgesdk.runtime.execution.request import Execution, OperatorCall, Outcome, version_of
from edgesdk.runtime.isolation.proxies import WorkerOperator
from edgesdk.runtime.pipeline.stages import thread_of
from edgesdk.support.images.opencv import active_wheel

# The initial cost of an operator that has never run. A high value would keep it from being tried.
_GUESS_NS = 50_000_000

log = logging.getLogger(__name__)

_LEAVE_S = 1.0


class RemoteOperator:
    """Runs the stateless custom operator *planned* for any camera of a cluster. Thread-safe.

    *run* executes a function on the application's thread, and returns its result or raises its
    exception. Implements :class:`~edgesdk.runtime.execution.request.Runnable`.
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
        self._takes_views = [planned.custom.takes_view(i) for i in range(self.arguments)]
        self.owner = planned.owner
        self._custom = planned.custom
        self._step = planned.start()
        self._run = run
        self._has_known_output = planned.custom.announced is not None

    def rebind(self, planned: PlannedOperator) -> None:
        """Runs the code of *planned*, which has the same id, if its worker is another one."""
        assert planned.custom is not None
        if _supervisor(planned.custom) is not _supervisor(self._custom):
            self._step = planned.start()
            self._custom = planned.custom
            self.owner = planned.owner

    @property
    def instances(self) -> Sequence[RemoteOperator]:
        return (self,)

    def revive(self) -> None:
        """Does nothing: the CPU cannot be lost."""

    def execution(self, node: str = "") -> Execution:
        return msgspec.structs.replace(self._execution, node=node)

    def shrink(self, calls: Sequence[OperatorCall]) -> list[OperatorCall]:
        """Returns the calls with copies of the pixels that they read."""
        return [self._detached(call, copy=True) for call in calls]

    def encode(
        self, calls: Sequence[OperatorCall], *, exact: bool = False, options: object = ()
    ) -> tuple[Any, Sequence[Any]]:
        # Regions of frames are always copied, because sums over an array depend on its strides.
        return [self._detached(call, copy=False) for call in calls], [None] * len(calls)

    def infer(self, inputs: Sequence[OperatorCall], ready_ns: int = 0) -> list[Any]:
        values = [self._run(partial(self._step.step, *call.values, call.info)) for call in inputs]
        if not self._has_known_output:
            # It has no return annotation, so the first values decide.
            can_travel = all(map(travels, values))
            self._has_known_output = True
            self.travels = can_travel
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
                _detached(value, takes_view, copy) if isinstance(value, FrameView) else value
                for value, takes_view in zip(call.values, self._takes_views, strict=True)
            ),
            call.info,
        )


def _supervisor(operator: Operator[Any, Any]) -> object:
    return operator.supervisor if isinstance(operator, WorkerOperator) else None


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
    return f"{platform.python_version()}, numpy {version_of('numpy')}, {active_wheel()}"


def _detached(view: FrameView, takes_view: bool, copy: bool) -> FrameView:
    """Copies the pixels of *view* if it has a box, or if its ring's slot will be released.

    *takes_view*: the operator takes views, in the frame's coordinates; what lies outside the box is
    0.
    """
    image, box = view.image, view.box
    if box is not None:
        region = np.array(view.pixels(), order="C")
        if takes_view:
            x1, y1, x2, y2 = box
            image = np.zeros(image.shape, np.uint8)
            image[y1:y2, x1:x2] = region
        else:
            image = region
            box = None
    elif copy and not image.flags.owndata:
        image = np.array(image, order="C")
    elif not copy:
        return view
    image.flags.writeable = False
    return FrameView(image, view.colour, box)


def placeable(operator: PlannedOperator) -> bool:
    """Returns whether *operator* is a stateless custom operator, which may run on any node."""
    return operator.custom is not None and operator.role == "value"


def _operators_by_id(
    plans: Iterable[ExecutionPlan], is_selected: Callable[[PlannedOperator], bool]
) -> dict[str, PlannedOperator]:
    by_id: dict[str, PlannedOperator] = {}
    for plan in plans:
        by_id |= {planned.id: planned for planned in filter(is_selected, plan.operators)}
    return by_id


class OperatorRegistry:
    """Holds the stateless custom operators that this node can run, on one executor per app.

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
        by_id = _operators_by_id(plans, placeable)
        for planned in by_id.values():
            if planned.id not in self._operators:
                self._add(planned)
        return frozenset(by_id)

    def _add(self, planned: PlannedOperator) -> None:
        if planned.unhashed:
            reads = "; ".join(planned.unhashed)
            log.info("%s runs on this node only, because it reads %s", planned.name, reads)
        app = thread_of(planned)
        operator = RemoteOperator(planned, app, partial(self._operator_runner.run, app))
        try:
            self._executor(app).add_model(operator)
        except SchedulerFull:
            log.warning(
                "%s of %s runs on this node only: the limit of offloadable operators is reached",
                planned.name,
                app,
            )
            return
        self._operators = {**self._operators, planned.id: operator}

    def rebind(self, plans: Iterable[ExecutionPlan]) -> None:
        """Points the operators of *plans*, which now run, to their applications' workers."""
        by_id = _operators_by_id(plans, lambda planned: planned.id in self._operators)
        for planned in by_id.values():
            self._operators[planned.id].rebind(planned)

    def keep(self, operator_ids: AbstractSet[str]) -> None:
        """Removes the operators that are not *operator_ids*. Running calls complete."""
        removed = {
            key: operator for key, operator in self._operators.items() if key not in operator_ids
        }
        if not removed:
            return
        self._operators = {
            key: operator for key, operator in self._operators.items() if key in operator_ids
        }

        used_apps = {operator.runs_on for operator in self._operators.values()}
        unused_executors = [
            executor for app, executor in self.executors.items() if app not in used_apps
        ]
        previous_executors = self.executors
        self.executors = {
            app: executor for app, executor in previous_executors.items() if app in used_apps
        }
        for executor in unused_executors:
            executor.stop(0.0)
        for operator in removed.values():
            executor = previous_executors[operator.runs_on]
            if operator.runs_on in used_apps and not executor.remove_model(operator, _LEAVE_S):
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
