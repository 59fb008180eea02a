"""Connects the stages of a node's pipelines to the executor of its devices."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from edgesdk.balance.interface import Reach
from edgesdk.core.sched import SchedulerFull
from edgesdk.errors import AdmissionRefused, BackendUnavailable, UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.inference.backend import PROCESSOR
from edgesdk.runtime.execution.executor import MAX_LANES, Executor
from edgesdk.runtime.execution.request import (
    MAX_GROUP,
    ImageRegion,
    LocalQueue,
    Outcome,
    Request,
    Runnable,
    Terms,
)
from edgesdk.runtime.execution.spare_time import WAITING_FRAMES, SpareTime
from edgesdk.runtime.models.loaded_model import KnownModel, LoadedModel, RemoteModel
from edgesdk.runtime.models.smaller_inputs import HEIGHT_SHARES
from edgesdk.runtime.node_spec import NodeSpec
from edgesdk.runtime.pipeline.feed.load_control import DeviceLoad
from edgesdk.runtime.pipeline.regions import SweepBudget
from edgesdk.runtime.pipeline.services import LOSSLESS_OPEN, NO_DEADLINE_NS, Port
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.runtime.privacy import CameraPrivacy

if TYPE_CHECKING:
    from edgesdk.runtime.user_operators import OperatorRegistry

log = logging.getLogger(__name__)

_CROPS_WAITING = 64
_UNUSED_LOAD = 0.02  # reached 20 to 40 s after the last optional work
_ESTIMATE_MARGIN = 1.25
NO_STREAM = -1


class ExecutorPool:
    """Holds the executor of a node's devices, with its streams, models and applications.

    *report* is passed to the executor. *operator_registry* is given if a cluster member routes live
    inferences and custom operators. These then have terms instead of streams (see
    :meth:`submit_queued`). Thread-safe, except that :meth:`connect` and its inverse must not run
    concurrently.
    """

    def __init__(
        self,
        report: Callable[[Sequence[Outcome]], None],
        *,
        operator_registry: OperatorRegistry | None = None,
        privacy: CameraPrivacy | None = None,
    ) -> None:
        self.executors: Mapping[str, Executor] = {}
        """By device name. One executor serves all devices; it is created with the first model."""
        self.on_backlog: Callable[[Runnable, int], None] | None = None
        """Passed to the executor; see :class:`Executor`."""
        self.spare_time = SpareTime()
        self._operator_registry = operator_registry
        self._report = report
        self._privacy = privacy
        self._lock = threading.Lock()
        self._started = False
        self._apps: dict[str, tuple[int, float]] = {}  # number and weight
        self._archive_app: int | None = None
        self._open: dict[LocalQueue, tuple[int, Runnable]] = {}  # the streams opened on demand
        # The digests and deadlines that were accepted before a build had ended.
        self._unchecked_deadlines: set[tuple[str, int]] = set()
        self._leaving: set[Runnable] = set()
        self._sweep_budget = SweepBudget(self._is_idle)

    @property
    def executor(self) -> Executor:
        """Returns the executor, which exists once a model has been added."""
        return next(iter(self.executors.values()))

    def utilisation(self) -> float:
        """Returns the utilisation over the last few seconds, from 0 to 1."""
        return max((executor.utilisation() for executor in self.executors.values()), default=0.0)

    def device_load(self) -> DeviceLoad:
        """Returns the present load of the devices. Never waits."""
        if not self.executors:
            return DeviceLoad()
        executor = self.executor
        busy_ns = executor.device_ns // max(1, len(executor.devices()))
        return DeviceLoad(executor.waiting(), executor.executed, busy_ns)

    def required_utilisation(self) -> float:
        """Returns the utilisation without optional work, which gives way to other work."""
        return max(0.0, self.utilisation() - self.spare_time.load(time.monotonic_ns()))

    def admit_optional(
        self,
        model: Runnable | None,
        items: int,
        stream: Hashable,
        weight: float,
        left_ns: int,
        now_ns: int,
    ) -> bool:
        """Returns whether *stream* may have spare time for *items* that are due in *left_ns*."""
        if model is None:
            return False
        if self.spare_time.load(now_ns) < _UNUSED_LOAD:
            # One slow run would rule the model out for good. An estimate below the time that was
            # measured at its load could delay required work.
            self.executor.reconsider(model, 1, int(_ESTIMATE_MARGIN * model.costs_ns[0]))
        if self.executor.cost_ns(model, items) > left_ns:
            return False

        return self.spare_time.admit(
            stream,
            weight,
            cost_ns=self.executor.mean_cost_ns(model, items),
            backlog_ns=self.executor.backlog_ns(now_ns),
            left_ns=left_ns,
            uses_cpu=model.runs_on == PROCESSOR,
            now_ns=now_ns,
        )

    def submit_optional(self, request: Request, terms: Terms, model: Runnable | None) -> None:
        """Runs a standalone node's optional *request* on the loaded *model*, or drops it."""
        now_ns = time.monotonic_ns()
        left_ns = request.deadline_ns - now_ns
        stream = terms.camera, terms.operator
        if self.admit_optional(model, len(request.images), stream, terms.weight, left_ns, now_ns):
            self.executor.submit(request)
        else:
            self._report([Outcome(request, dropped="busy")])

    def _is_idle(self) -> bool:
        return all(executor.is_idle for executor in self.executors.values())

    def add_model(self, model: LoadedModel) -> int:
        """Adds *model* to the scheduler; returns its number there."""
        with self._lock:
            if not self.executors:
                is_member = self._operator_registry is not None
                lanes = 1 if is_member else max(instance.lanes for instance in model.instances)
                executor = Executor(
                    model.runs_on, self._report, lanes=lanes, devices=MAX_LANES, overlap=lanes == 1
                )
                executor.on_backlog = self.on_backlog
                self.executors = {model.runs_on: executor}
                if self._started:
                    executor.start()
        return self.executor.add_model(model)

    def remove_model(self, model: LoadedModel, timeout: float) -> bool:
        """Removes *model* with its smaller inputs, as :meth:`Executor.remove_model` does."""
        if not all(self.remove_model(smaller, timeout) for smaller in model.smaller_inputs):
            return False
        with self._lock:
            self._leaving.add(model)
            queues = [queue for queue, (_, used) in self._open.items() if used is model]
        try:
            for queue in queues:
                self._close(queue)
            return not self.executors or self.executor.remove_model(model, timeout)
        finally:
            self._leaving.discard(model)

    def submit_queued(self, request: Request, model: Runnable, queue: LocalQueue) -> bool:
        """Queues a member's *request* for the loaded *model* as on a standalone node.

        It needs no reservation, and has the length and weight of *queue*.

        Returns False, without taking the request, if the queue cannot be opened.
        """
        with self._lock:
            if queue.closed or model in self._leaving:
                return False
            if queue not in self._open:
                if not self.executor.has_model(model):
                    return False
                try:
                    self._open[queue] = self._add_stream(queue, model), model
                except (AdmissionRefused, SchedulerFull):
                    return False
            request.stream, request.model = self._open[queue]
        try:
            self.executor.submit(request)
        except UsageError:  # the stream has just been closed
            request.stream = NO_STREAM
            return False
        return True

    def submit_shortcut(self, request: Request) -> bool:
        """Queues *request* at a smaller input size. Returns False, without taking it, if it has no
        such shortcut, or that is gone."""
        if request.shortcut is None:
            return False
        (pixels, colour, _), model, rows, queue = request.shortcut
        before = request.stream, request.model, request.images
        request.images = [ImageRegion(pixels, colour, (0, 0, pixels.shape[1], rows))]
        if self.submit_queued(request, model, queue):
            return True
        request.stream, request.model, request.images = before
        return False

    def _close(self, queue: LocalQueue) -> None:
        with self._lock:
            entry = self._open.pop(queue, None)
        if entry is not None:
            stream, _ = entry
            self.executor.remove_stream(stream)

    def start(self) -> None:
        """Starts the executor, now or as soon as there is one."""
        with self._lock:
            self._started = True
            for executor in self.executors.values():
                executor.start()

    def connect(
        self,
        plan: ExecutionPlan,
        graph: StageGraph,
        models: Mapping[str, KnownModel],
        spec: NodeSpec,
    ) -> dict[int, Port]:
        """Returns the ports of *graph* by stage index, with a scheduler stream for each.

        *models* is keyed by card digest. Raises AdmissionRefused, naming the operator and the
        required time, if this node cannot meet a deadline, and UsageError or BackendUnavailable if
        a model must be local but is not loaded. After an error, no streams remain.
        """
        lossless = spec.sources[graph.camera].lossless
        camera = spec.cameras[graph.camera]
        registry = None if lossless else self._operator_registry
        if len(spec.cameras) > 1:
            self._sweep_budget.expect_start()

        ports: dict[int, Port] = {}
        try:
            for stage in graph.inferences:
                model = models[stage.planned.card_digest or ""]
                terms = _terms(plan, stage, camera.frames, self._privacy)
                if isinstance(model, LoadedModel):
                    self.add_model(model)
                elif isinstance(model, RemoteModel) and not model.is_interim:
                    _require_offloading(model, terms, camera.frames, lossless)
                queue = _queue(plan, stage, terms.app, camera.queue, lossless)
                if model.is_interim:
                    self._unchecked_deadlines.add((model.digest, queue.deadline_ns))
                has_no_device = isinstance(model, RemoteModel) and registry is None
                if model.is_interim and (terms.exact or has_no_device):
                    port = _waiting_port(stage, model)
                elif registry is not None:
                    terms = replace(terms, queue=queue, queued_frames=camera.queue)
                    port = Port(NO_STREAM, MAX_GROUP, model, stage.options, terms, terms.exact)
                elif isinstance(model, LoadedModel):
                    port = self._local_port(stage, model, queue, exact=terms.exact)
                else:
                    raise UsageError(
                        f"camera {graph.camera} waits for each result (pace=fast), so it needs "
                        f"model {model.card.name!r} on this node, which has no capacity for it"
                    )
                is_auto = stage.planned.params.get("regions") == "auto"
                if (is_auto or stage.planned.implies_regions) and not terms.exact:
                    port = replace(
                        port,
                        smaller_queues=tuple(replace(queue) for _ in HEIGHT_SHARES),
                        sweep_budget=None if lossless else self._sweep_budget,
                    )
                ports[stage.index] = port
            for stage in graph.optional_inferences:
                terms = _terms(plan, stage, camera.frames, self._privacy)
                ports[stage.index] = self._optional_port(plan, stage, terms, lossless)
        except BaseException:
            self.disconnect(ports)
            raise

        if registry is not None:
            for stage in graph.stages.values():
                operator = registry.find(stage.planned.id)
                if operator is not None:
                    terms = _terms(plan, stage, camera.frames, self._privacy)
                    port = Port(NO_STREAM, 1, operator, terms=terms, exact=terms.exact)
                    ports[stage.index] = port
        return {index: replace(port, camera=graph.camera) for index, port in ports.items()}

    def connect_archive(
        self, plan: ExecutionPlan, graph: StageGraph, models: Mapping[str, LoadedModel]
    ) -> dict[int, Port]:
        """Returns ports as :meth:`connect` does, for recordings, which get only spare capacity."""
        ports: dict[int, Port] = {}
        try:
            for stage in graph.inferences:
                model = models[stage.planned.card_digest or ""]
                self.add_model(model)
                queue = _queue(plan, stage, min(stage.planned.applications), 1, lossless=True)
                queue.is_archive = True
                port = self._local_port(stage, model, queue, exact=stage.planned.exact)
                if not port.exact:
                    port = replace(
                        port, smaller_queues=tuple(replace(queue) for _ in HEIGHT_SHARES)
                    )
                ports[stage.index] = replace(port, camera=graph.camera)
        except BaseException:
            self.disconnect(ports)
            raise
        return ports

    def _optional_port(
        self, plan: ExecutionPlan, stage: Stage, terms: Terms, lossless: bool
    ) -> Port:
        """Returns the port of a better model, which for a live camera may be loaded anywhere."""
        card = stage.planned.model
        assert card is not None
        for model in self.executor.models() if lossless else ():
            if isinstance(model, LoadedModel) and model.digest == card.digest:
                queue = _queue(plan, stage, terms.app, 1, lossless)
                return self._local_port(stage, model, queue, exact=False)

        terms = replace(terms, is_optional=True, reach="node" if lossless else terms.reach)
        return Port(NO_STREAM, MAX_GROUP, KnownModel.of(card), stage.options, terms)

    def _local_port(
        self, stage: Stage, model: LoadedModel, queue: LocalQueue, *, exact: bool
    ) -> Port:
        """Returns a port with a stream of its own on this node. Raises AdmissionRefused."""
        try:
            stream = self._add_stream(queue, model)
        except AdmissionRefused as error:
            if model.is_interim:  # the accelerator may meet the deadline
                return _waiting_port(stage, model)
            message = f"{stage.planned.location}: {stage.planned.name}: {error}"
            if (model.digest, queue.deadline_ns) in self._unchecked_deadlines:
                # It is too late to refuse the configuration, whose other streams must go on.
                log.error("%s", message)
                return _waiting_port(stage, model, message)
            raise AdmissionRefused(message, needed_ns=error.needed_ns) from None
        # The executor splits a group until the model's larger batches are loaded.
        group_size = MAX_GROUP if model.load_batched else min(MAX_GROUP, model.max_batch)
        return Port(stream, group_size, model, stage.options, exact=exact)

    def disconnect(self, ports: Mapping[int, Port]) -> None:
        """Removes the streams of *ports*; their queued requests are dropped (``shutdown``)."""
        for port in ports.values():
            if port.stream != NO_STREAM:
                self.executor.remove_stream(port.stream)
            elif port.terms is not None and port.terms.queue is not None:
                port.terms.queue.closed = True
                self._close(port.terms.queue)
            for queue in port.smaller_queues:
                queue.closed = True
                self._close(queue)

    def weigh(self, plan: ExecutionPlan) -> None:
        """Applies the weights of the applications in *plan*, and removes all other applications."""
        with self._lock:
            for app, (number, previous_weight) in list(self._apps.items()):
                if app not in plan.applications:
                    # If one of its batches is running, it is removed on the next call.
                    with contextlib.suppress(UsageError):
                        self.executor.remove_app(number)
                        del self._apps[app]
                elif previous_weight != _weight(plan, app):
                    self._apps[app] = number, _weight(plan, app)
                    self.executor.set_weight(number, _weight(plan, app))

    def _app_number(self, queue: LocalQueue) -> int:
        if queue.is_archive:
            if self._archive_app is None:
                self._archive_app = self.executor.add_app(1.0, archive=True)
            return self._archive_app

        if queue.app not in self._apps:
            self._apps[queue.app] = self.executor.add_app(queue.weight), queue.weight
        app_number, _ = self._apps[queue.app]
        return app_number

    def _add_stream(self, queue: LocalQueue, model: Runnable) -> int:
        return self.executor.add_stream(
            self._app_number(queue),
            self.executor.add_model(model),
            period_ns=0,
            deadline_ns=queue.deadline_ns,
            depth=queue.depth,
        )


def _waiting_port(stage: Stage, model: KnownModel, failure: str = "") -> Port:
    """Returns a port whose requests fail with *failure*, or because *model* is being built."""
    if not isinstance(model, RemoteModel):
        model = RemoteModel.awaiting_device(model, failure)
    return Port(NO_STREAM, MAX_GROUP, model, stage.options)


def _require_offloading(model: RemoteModel, terms: Terms, frames: Reach, lossless: bool) -> None:
    """Raises BackendUnavailable if no peer could ever run *model* on these terms."""
    if lossless:
        cause = f"camera {terms.camera} waits for each result (pace=fast)"
    elif frames == "node":
        cause = f'camera {terms.camera} has frames = "node"'
    elif terms.exact:
        cause = "exact=True requires results that equal this node's"
    elif terms.reach == "node" or not model.travels:
        cause = "its input is private or a backbone's output, and stays on this node"
    else:
        return
    raise BackendUnavailable(
        f"{model.obstacle}. Peers cannot run it instead: {cause}", reason="package"
    )


def _queue(plan: ExecutionPlan, stage: Stage, app: str, depth: int, lossless: bool) -> LocalQueue:
    """Describes the stream of *stage*. That of a *lossless* camera has no deadline."""
    depth = max(depth, LOSSLESS_OPEN if lossless else 1)
    if stage.crops or stage.regions or stage.spare_regions:
        depth *= _CROPS_WAITING
    if plan.has_model_lists:
        depth = max(depth, WAITING_FRAMES)
    deadline_ns = min(plan.applications[name].deadline_ns for name in stage.planned.applications)
    return LocalQueue(app, _weight(plan, app), NO_DEADLINE_NS if lossless else deadline_ns, depth)


def _weight(plan: ExecutionPlan, app: str) -> float:
    """Scales the weight of *app* to the scheduler's range, 0.001 to 1000. Only ratios matter."""
    heaviest = max(application.weight for application in plan.applications.values())
    return max(0.001, 1000 * plan.applications[app].weight / heaviest)


def _terms(plan: ExecutionPlan, stage: Stage, reach: Reach, privacy: CameraPrivacy | None) -> Terms:
    """Returns the terms of *stage*. A merged operator is charged to its heaviest application."""
    apps = {name: plan.applications[name] for name in sorted(stage.planned.applications)}
    payer = max(apps, key=lambda name: apps[name].weight)
    return Terms(
        camera=stage.planned.camera,
        app=payer,
        apps=stage.planned.applications,
        weight=apps[payer].weight,
        operator=stage.planned.id,
        reach="node" if stage.on_backbone or stage.planned.is_private else reach,
        exact=any(app.exact for app in apps.values()),
        privacy=privacy,
    )
