"""Routes the inferences of all cameras to executors, custom operators and peers."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from edgesdk.balance.interface import Reach
from edgesdk.balance.ladder import Pressure
from edgesdk.capture import Source
from edgesdk.errors import AdmissionRefused, UsageError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.inference.host import processor
from edgesdk.records import Offload, Provenance
from edgesdk.runtime.emulator import EmulatedDevice, StandInModel
from edgesdk.runtime.executor import MAX_LANES, Executor
from edgesdk.runtime.ledger import Ledger
from edgesdk.runtime.model_manager import ModelManager
from edgesdk.runtime.model_session import KnownModel, LoadedModel, ModelLoader
from edgesdk.runtime.node_spec import NodeSpec
from edgesdk.runtime.pipeline import LOSSLESS_OPEN, NO_DEADLINE_NS, FrameHistory, Port
from edgesdk.runtime.pipeline_stages import Stage, StageGraph
from edgesdk.runtime.preview import Previews
from edgesdk.runtime.request import MAX_GROUP, Execution, Outcome, Request, Terms
from edgesdk.runtime.results import FrameResult, decoder_of, provenance
from edgesdk.runtime.score_heads import ScoreHeads
from edgesdk.runtime.user_operators import OperatorRegistry, UserOperatorRunner, execution_of
from edgesdk.snapshot import BoxView

if TYPE_CHECKING:
    from edgesdk.runtime.node import Node

log = logging.getLogger(__name__)

_CROPS_WAITING = 64
NO_STREAM = -1
Observer = Callable[[str, FrameInfo, FrameView, Sequence[FrameResult]], None]


class ClusterMember(Protocol):
    """Routes each inference of a live camera, and each stateless custom operator call, to a node.

    Every request gets at least one Outcome through ``node.report``: from the local executor
    (:meth:`Executor.submit` and :meth:`Executor.claim` report it themselves), from a peer, or as a
    drop. Only the first outcome counts. Later ones with values are counted as duplicates and
    discarded, so a request that was abandoned on a peer can be retried locally at once.

    The pixels of ``request.pictures`` are in the camera's ring, which has few slots. Copy them
    early if they are queued or sent (``model.codec.shrink``, or an operator's ``shrink``); the
    request can still run locally afterwards.
    """

    def join(self, node: Node) -> None:
        """Starts peer discovery while *node* loads its models.

        Raises EdgeError if it cannot listen; :meth:`close` is then unnecessary.
        """
        ...

    def attach(self) -> None:
        """Starts serving. Called once models and executors are ready, before the first request."""
        ...

    def place(self, request: Request) -> None:
        """Routes *request*, which has terms. Runs on the dispatcher and must not block."""
        ...

    def exchange_pressure(self, pressure: Pressure) -> Sequence[Pressure]:
        """Publishes this node's load pressure to its peers, and returns their last known pressure.

        Called once per second on the dispatcher, if an application allows degradation.
        """
        ...

    def close(self) -> None:
        """Stops within 0.3 s. No more requests follow; those in flight may go unreported."""
        ...


class ExecutorPool:
    """Holds the executor of a node's devices, with its streams, models and applications.

    *report* is passed to the executor. *operator_registry* is given if a cluster member routes live
    inferences and custom operators. These then have terms instead of streams, and the executor has
    one lane. Thread-safe, except that :meth:`connect` and its inverse must not run concurrently.
    """

    def __init__(
        self,
        report: Callable[[Sequence[Outcome]], None],
        *,
        operator_registry: OperatorRegistry | None = None,
    ) -> None:
        self.executors: Mapping[str, Executor] = {}
        """By device name. One executor serves all devices; it is created with the first model."""
        self._operator_registry = operator_registry
        self._report = report
        self._lock = threading.Lock()
        self._started = False
        self._apps: dict[str, tuple[int, float]] = {}  # number and weight

    @property
    def executor(self) -> Executor:
        """Returns the executor, which exists once a model has been added."""
        return next(iter(self.executors.values()))

    def utilisation(self) -> float:
        """Returns the utilisation over the last few seconds, from 0 to 1."""
        return max((one.utilisation() for one in self.executors.values()), default=0.0)

    def add_model(self, model: LoadedModel) -> int:
        """Adds *model* to the scheduler; returns its number there."""
        with self._lock:
            if not self.executors:
                alone = self._operator_registry is not None or isinstance(model, StandInModel)
                # One lane more than concurrent inferences, for encoding and decoding.
                lanes = 1 if alone else max(one.lanes for one in model.instances)
                executor = Executor(model.runs_on, self._report, lanes=lanes, devices=MAX_LANES)
                self.executors = {model.runs_on: executor}
                if self._started:
                    executor.start()
        return self.executor.add_model(model)

    def remove_model(self, model: LoadedModel, timeout: float) -> bool:
        """Removes *model*, as :meth:`Executor.remove_model` does."""
        return not self.executors or self.executor.remove_model(model, timeout)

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
        required time, if this node cannot meet a deadline, and UsageError if a model must be local
        but is not loaded. After an error, no streams remain.
        """
        lossless = spec.sources[graph.camera].lossless
        camera = spec.cameras[graph.camera]
        registry = None if lossless else self._operator_registry
        ports: dict[int, Port] = {}
        try:
            for stage in graph.inferences:
                model = models[stage.planned.card_digest or ""]
                terms = _terms(plan, stage, camera.frames)
                if isinstance(model, LoadedModel):
                    self.add_model(model)
                if registry is not None:
                    port = Port(NO_STREAM, MAX_GROUP, model, stage.options, terms, terms.exact)
                elif isinstance(model, LoadedModel):
                    stream = self._add_stream(plan, stage, terms.app, model, camera.queue, lossless)
                    group = min(MAX_GROUP, model.max_batch)
                    port = Port(stream, group, model, stage.options, exact=terms.exact)
                else:
                    raise UsageError(
                        f"camera {graph.camera} waits for each result (pace=fast), so it needs "
                        f"model {model.card.name!r} on this node, which has no capacity for it"
                    )
                ports[stage.index] = port
        except BaseException:
            self.disconnect(ports)
            raise
        for stage in graph.stages.values() if registry is not None else ():
            operator = registry and registry.find(stage.planned.id)
            if operator is not None:
                terms = _terms(plan, stage, camera.frames)
                ports[stage.index] = Port(NO_STREAM, 1, operator, terms=terms, exact=terms.exact)
        return ports

    def disconnect(self, ports: Mapping[int, Port]) -> None:
        """Removes the streams of *ports*; their queued requests are dropped (``shutdown``)."""
        for port in ports.values():
            if port.stream != NO_STREAM:
                self.executor.remove_stream(port.stream)

    def weigh(self, plan: ExecutionPlan) -> None:
        """Applies the weights of the applications in *plan*, and removes all other applications."""
        for app, (number, before) in list(self._apps.items()):
            if app not in plan.applications:
                # If one of its batches is running, it is removed on the next call.
                with contextlib.suppress(UsageError):
                    self.executor.remove_app(number)
                    del self._apps[app]
            elif before != _weight(plan, app):
                self._apps[app] = number, _weight(plan, app)
                self.executor.set_weight(number, _weight(plan, app))

    def _add_stream(
        self,
        plan: ExecutionPlan,
        stage: Stage,
        app: str,
        model: LoadedModel,
        depth: int,
        waits: bool,
    ) -> int:
        if app not in self._apps:
            weight = _weight(plan, app)
            self._apps[app] = self.executor.add_app(weight), weight
        depth = max(depth, LOSSLESS_OPEN if waits else 1)
        shortest = min(plan.applications[app].deadline_ns for app in stage.planned.applications)
        try:
            return self.executor.add_stream(
                self._apps[app][0],
                self.executor.add_model(model),
                period_ns=0,
                deadline_ns=NO_DEADLINE_NS if waits else shortest,
                depth=depth * _CROPS_WAITING if stage.crops or stage.regions else depth,
            )
        except AdmissionRefused as error:
            message = f"{stage.planned.location}: {stage.planned.name}: {error}"
            raise AdmissionRefused(message, needed_ns=error.needed_ns) from None


def _weight(plan: ExecutionPlan, app: str) -> float:
    """Scales the weight of *app* to the scheduler's range, 0.001 to 1000. Only ratios matter."""
    heaviest = max(found.weight for found in plan.applications.values())
    return max(0.001, 1000 * plan.applications[app].weight / heaviest)


def _terms(plan: ExecutionPlan, stage: Stage, reach: Reach) -> Terms:
    """Returns the terms of *stage*. A merged operator is charged to the application with the
    largest weight."""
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
    )


class InferenceService:
    """Runs the inferences and custom operators of all pipelines, locally or through *member*.

    *post* runs calls on the dispatcher, which owns this object except for :meth:`submit` and
    :meth:`report`. *device* is an emulated accelerator that runs all models. *ledger* and *state*
    are the node's ledger and state directory.
    """

    def __init__(
        self,
        name: str,
        sessions: ModelLoader,
        previews: Previews,
        ledger: Ledger,
        post: Callable[[Sequence[Callable[[], None]]], None],
        *,
        member: ClusterMember | None = None,
        device: EmulatedDevice | None = None,
        history: FrameHistory | None = None,
        state: Path,
    ) -> None:
        self.name = name
        self.member = member
        self.history = history
        self.heads: ScoreHeads | None = ScoreHeads(state)
        self._settling = threading.Lock()
        self.inferences: dict[str, int] = {}
        self.offloaded = 0
        self.duplicates = 0
        self.observers: list[Observer] = []
        self.operator_runner = UserOperatorRunner(post)
        self.call = self.operator_runner.call
        self.operator_registry = OperatorRegistry(self.operator_runner, self.report)
        self.executor_pool = ExecutorPool(
            self.report, operator_registry=None if member is None else self.operator_registry
        )
        self.model_manager = ModelManager(
            sessions, self.executor_pool, elsewhere=member is not None, device=device
        )
        self._device = device
        self._previews = previews
        self._ledger = ledger
        self._post = post
        self._provenance: dict[tuple[str, str], Provenance] = {}
        self._decoders: dict[str, str] = {}

    def note_sources(self, sources: Mapping[str, Source], cameras: Iterable[str]) -> None:
        """Records the decoders of *cameras*, which are starting with these *sources*."""
        for camera in cameras:
            self._decoders[camera] = decoder_of(sources[camera])
            for key in [key for key in self._provenance if key[1] == camera]:
                del self._provenance[key]

    def close_member(self) -> None:
        """Stops routing requests to the member, and closes it. Any thread."""
        member, self.member = self.member, None
        if member is not None:
            member.close()

    def infer(
        self,
        port: Port,
        pictures: Sequence[Any],
        deadline_ns: int,
        done: Callable[[Outcome], None],
        captured_ns: int = 0,
    ) -> None:
        """Submits one group of images or one custom operator call. *done* runs on the
        dispatcher.
        """
        request = Request(port.stream, port.model, pictures, deadline_ns, done, port.options)
        request.captured_ns, request.terms, request.exact = captured_ns, port.terms, port.exact
        self.submit(request)

    def submit(self, request: Request) -> None:
        """Passes *request* to the member if there is one and the request has terms, otherwise to
        the local executor. ``request.done`` runs on the dispatcher. Any thread.
        """
        member = self.member
        try:
            if member is not None and request.terms is not None:
                member.place(request)
            elif isinstance(request.model, LoadedModel):
                self.executor_pool.executor.submit(request)
            else:
                self.report([Outcome(request, dropped="shutdown")])
        except Exception as error:
            log.exception("a request could not be routed")
            self.report([Outcome(request, error=error)])

    def report(self, outcomes: Sequence[Outcome]) -> None:
        """Accepts request outcomes from executors and routers. Any thread.

        Requests from peers and pool clients complete immediately on the caller's thread, because
        their sender is waiting. Requests from this node's cameras complete on the dispatcher.
        """
        calls = []
        for outcome in outcomes:
            request = outcome.request
            assert request is not None
            if request.origin:
                _tell(request, outcome)
            elif request.terms is not None and request.terms.interactive:
                self._settle(request, outcome)
            else:
                calls.append(partial(self._settle, request, outcome))
        if calls:
            self._post(calls)

    def provenance(self, stage: Stage, camera: str) -> Provenance | None:
        """Returns the provenance of *stage* when run locally, or None if its model was never
        loaded.
        """
        key = stage.planned.id, camera
        found = self._provenance.get(key)
        if found is None:
            ran = self._execution(stage.planned)
            if ran is None:
                return None
            found = self._provenance[key] = provenance(
                stage.planned,
                msgspec.structs.replace(ran, node=self.name),
                decoder=self._decoders[camera],
            )
        return found

    def provenance_of(self, stage: Stage, camera: str, outcome: Outcome) -> Provenance:
        """Returns the provenance of *stage* when run on a peer or on another local device."""
        ran = outcome.execution
        assert ran is not None
        offload = None
        if ran.node:
            mine = self._execution(stage.planned)
            offload = Offload(
                origin=self.name,
                codec=ran.codec,
                wire_ns=outcome.times.wire,
                differs=None if mine is None else ran.differences(mine),
            )
        else:
            ran = msgspec.structs.replace(ran, node=self.name)
        return provenance(stage.planned, ran, decoder=self._decoders[camera], offload=offload)

    def box(self) -> BoxView:
        """Returns this node's capacity and load for the detector pool. Any thread."""
        executors = list(self.executor_pool.executors.values())
        possible: dict[str, float] = {}
        devices: dict[str, None] = {}
        for executor in executors:
            for model in executor.models():
                possible[model.name] = possible.get(model.name, 0.0) + executor.rate(model)
                devices[model.execution().hardware or executor.device] = None
        if self._device is not None:
            devices = {self._device.name: None}
        return BoxView(
            name=self.name,
            devices=tuple(devices) or (processor(),),
            emulated=self._device is not None,
            load=self.executor_pool.utilisation(),
            detections=sum(executor.executed for executor in executors),
            possible=possible,
            loading=tuple(self.model_manager.loading()),
        )

    def observed(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        """Passes a frame and its results to previews and observers."""
        self._previews.show(camera, info, view, results)
        for observer in self.observers if results else ():
            observer(camera, info, view, results)

    def _execution(self, planned: PlannedOperator) -> Execution | None:
        """Returns the local execution of *planned*, without the node name; None if it never ran."""
        if planned.custom is not None:
            return execution_of(planned.custom)
        return self.model_manager.executions.get(planned.card_digest or "")

    def _settle(self, request: Request, outcome: Outcome) -> None:
        """Delivers the first outcome of *request*, and counts later ones as duplicates.
        Any thread.
        """
        with self._settling:
            first, request.ended = not request.ended, True
            if not first and outcome.values is not None and request.terms is not None:
                self.duplicates += 1
                self._ledger.repeated(request.terms.apps, request.terms.camera)
            if first and outcome.values is not None:
                if isinstance(request.model, KnownModel):
                    card = request.model.name
                    self.inferences[card] = self.inferences.get(card, 0) + len(outcome.values)
                self.offloaded += outcome.execution is not None and outcome.execution.node != ""
        if first:
            _tell(request, outcome)


def _tell(request: Request, outcome: Outcome) -> None:
    try:
        request.done(outcome)
    except Exception:
        log.exception("a request's completion handler failed")
