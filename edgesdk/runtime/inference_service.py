"""Runs the inferences of all cameras: executors, models, users' operators, and other nodes."""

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
    """Decides for each inference of a live camera, and each call of a user's operator without
    state, on which node it runs.

    A request that it was given ends in at least one Outcome, told by ``node.report``: from here, by
    :meth:`Executor.submit` or :meth:`Executor.claim` (which report by themselves), from a peer, or
    dropped. The first one counts; later ones with values are counted as duplicates and reach
    nobody, so what was given up on a peer may be run here at once.

    The pixels of ``request.pictures`` lie in the camera's ring, whose slots are few: copy what is
    kept or sent soon (``model.codec.shrink``, or an operator's ``shrink``), after which the request
    can run here all the same.
    """

    def join(self, node: Node) -> None:
        """Begins to find other nodes, and to be found, while *node* loads its models. Raises
        EdgeError where it cannot listen; then it needs no :meth:`close`."""
        ...

    def attach(self) -> None:
        """Begins to serve: models are loaded, executors are there, no request came yet."""
        ...

    def place(self, request: Request) -> None:
        """Takes *request*, which has terms. On the dispatcher's thread: must not block."""
        ...

    def exchange_pressure(self, pressure: Pressure) -> Sequence[Pressure]:
        """Tells other nodes how this one's cameras fare; returns how theirs do, as far as is known.

        Called once a second, on the dispatcher's thread, where an application may be less exact."""
        ...

    def close(self) -> None:
        """Ends within 0.3 s; no more requests come. What it has under way may be reported, or
        not."""
        ...


class ExecutorPool:
    """Holds the executor of a node's devices, and the streams, models and applications that it
    knows.

    *report* is the executor's. *operator_registry* is given where a member decides on inferences of
    live cameras and on users' operators: these have terms instead of streams, and the executor has
    one lane. Any thread; :meth:`connect` and what undoes it, one at a time.
    """

    def __init__(
        self,
        report: Callable[[Sequence[Outcome]], None],
        *,
        operator_registry: OperatorRegistry | None = None,
    ) -> None:
        self.executors: Mapping[str, Executor] = {}
        """By device: one for all, as soon as there is a model."""
        self._operator_registry = operator_registry
        self._report = report
        self._lock = threading.Lock()
        self._started = False
        self._apps: dict[str, tuple[int, float]] = {}  # number and weight

    @property
    def executor(self) -> Executor:
        """Returns the executor; there is one as soon as there is a model."""
        return next(iter(self.executors.values()))

    def utilisation(self) -> float:
        """Returns the share of the last seconds in which it worked, 0 to 1."""
        return max((one.utilisation() for one in self.executors.values()), default=0.0)

    def add_model(self, model: LoadedModel) -> int:
        """Adds *model* to the scheduler; returns its number there."""
        with self._lock:
            if not self.executors:
                alone = self._operator_registry is not None or isinstance(model, StandInModel)
                # One more than run at once: its batch is encoded, or decoded, meanwhile.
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
        """Returns the ports of *graph*, by stage index, with a scheduler's stream for each.

        *models* are by card digest. Raises AdmissionRefused, with the operator and the figure,
        where a deadline cannot be kept on this node, and UsageError where a model is not here and
        must be; then nothing is left of them.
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
                        f"model {model.card.name!r} on this node, which has no room for it"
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
        """Removes the streams of *ports*; what is queued there is dropped (``shutdown``)."""
        for port in ports.values():
            if port.stream != NO_STREAM:
                self.executor.remove_stream(port.stream)

    def weigh(self, plan: ExecutionPlan) -> None:
        """Gives the applications of *plan* their weights, and forgets those that it lacks."""
        for app, (number, before) in list(self._apps.items()):
            if app not in plan.applications:
                # While a batch of it runs it has to wait for the next time.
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
    """Weights matter relative to each other only; the scheduler takes 0.001 to 1000."""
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
    """Runs the inferences of all pipelines, and the operators that users bring: here, or where
    *member* says.

    *post* runs calls on the dispatcher, which owns this object but for :meth:`submit` and
    :meth:`report`. *device*: an emulated one that all models run on. *ledger* is the node's, and
    *state* its folder.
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
        """Notes what decodes *cameras*, which begin with these *sources*."""
        for camera in cameras:
            self._decoders[camera] = decoder_of(sources[camera])
            for key in [key for key in self._provenance if key[1] == camera]:
                del self._provenance[key]

    def close_member(self) -> None:
        """Gives the member no more requests, and closes it. Any thread."""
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
        """Submits one group of pictures, or one call of a user's operator; *done* is called on the
        dispatcher."""
        request = Request(port.stream, port.model, pictures, deadline_ns, done, port.options)
        request.captured_ns, request.terms, request.exact = captured_ns, port.terms, port.exact
        self.submit(request)

    def submit(self, request: Request) -> None:
        """Gives *request* to the member if it has terms, else, or where there is none, to this
        node's executor; ``request.done`` is called on the dispatcher. Any thread."""
        member = self.member
        try:
            if member is not None and request.terms is not None:
                member.place(request)
            elif isinstance(request.model, LoadedModel):
                self.executor_pool.executor.submit(request)
            else:
                self.report([Outcome(request, dropped="shutdown")])
        except Exception as error:
            log.exception("a request was not placed")
            self.report([Outcome(request, error=error)])

    def report(self, outcomes: Sequence[Outcome]) -> None:
        """Takes the outcomes of requests, from executors and routers. Any thread.

        Requests of other nodes and programs are told at once, on the caller's thread: somebody
        waits for them. Those of this node's cameras are told on the dispatcher's.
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
        """Returns the entry of what does *stage* here; None where its model never was here."""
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
        """Returns the entry of what did *stage* on another node, or on another device of this
        one."""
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
        """Describes what this node can do for other programs, and how busy it is. Any thread."""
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
        """Shows a frame with its results to previews and observers."""
        self._previews.show(camera, info, view, results)
        for observer in self.observers if results else ():
            observer(camera, info, view, results)

    def _execution(self, planned: PlannedOperator) -> Execution | None:
        """Returns what runs *planned* on this node, without the node's name; None if it never
        ran."""
        if planned.custom is not None:
            return execution_of(planned.custom)
        return self.model_manager.executions.get(planned.card_digest or "")

    def _settle(self, request: Request, outcome: Outcome) -> None:
        """Tells the first outcome of *request*, and counts it. Any thread."""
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
        log.exception("the handler of a request's outcome failed")
