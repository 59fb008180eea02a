"""Routes the inferences of all cameras to executors, custom operators and peers."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import msgspec

from edgesdk.balance.interface import Reach
from edgesdk.balance.ladder import Pressure
from edgesdk.capture import Source
from edgesdk.errors import BackendError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.node import CAMERA_DETECTIONS
from edgesdk.graph.plan import PlannedOperator
from edgesdk.inference.host import processor
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.results import FrameResult, decoder_of, provenance
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner
from edgesdk.runtime.execution.request import Execution, LocalQueue, Outcome, Request, SparseImage
from edgesdk.runtime.executor_pool import ExecutorPool
from edgesdk.runtime.models.device_report import with_lost
from edgesdk.runtime.models.emulator import EmulatedDevice
from edgesdk.runtime.models.loaded_model import KnownModel, LoadedModel, RemoteModel
from edgesdk.runtime.models.manager import ModelManager
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.models.smaller_inputs import shortcut_for
from edgesdk.runtime.pipeline.preview import Previews
from edgesdk.runtime.pipeline.score_heads import ScoreHeads
from edgesdk.runtime.pipeline.services import NO_DEADLINE_NS, FrameHistory, Port
from edgesdk.runtime.pipeline.stages import Stage
from edgesdk.runtime.privacy import CameraPrivacy
from edgesdk.runtime.user_operators import OperatorRegistry, execution_of
from edgesdk.support.records import Offload, Provenance
from edgesdk.support.snapshot import BoxView
from edgesdk.support.time_units import MINUTE

log = logging.getLogger(__name__)

_SMALLER_INPUTS_DELAY_S = 5.0  # compiling them must not compete with the start of the cameras
_CLIENT_MEMORY_NS = 2 * MINUTE  # an NVR sends requests only while it sees motion
_CAMERA_EXECUTION = Execution(
    node="",
    model="",
    backend="camera",
    backend_version="",
    device="camera",
    executed_on="camera",
    hardware="",
    precision="",
)
_MAX_CACHED_EXECUTIONS = 64  # cached per operator and camera
_Offloads = dict[tuple[Execution, Execution | None], tuple[Offload, Provenance]]
Observer = Callable[[str, FrameInfo, FrameView, Sequence[FrameResult]], None]


class ClusterMember(Protocol):
    """Routes each inference of a live camera, and each stateless custom operator call, to a node.

    Every request gets at least one Outcome through ``node.report``: from the local executor
    (:meth:`Executor.submit` and :meth:`Executor.claim` report it themselves), from a peer, or as a
    drop. Only the first outcome counts. Later ones with values are counted as duplicates and
    discarded, so a request that was abandoned on a peer can be retried locally at once.

    The pixels of ``request.images`` are in the camera's ring, which has few slots. Copy them
    early if they are queued or sent (``model.codec.shrink``, or an operator's ``shrink``); the
    request can still run locally afterwards.
    """

    def join(self, node: Any) -> None:
        """Starts peer discovery while *node*, a ``Node``, loads its models.

        Raises EdgeError if it cannot listen; :meth:`close` is then unnecessary.
        """
        ...

    def attach(self) -> None:
        """Starts serving. Called once models and executors are ready, before the first request."""
        ...

    def place(self, request: Request) -> None:
        """Routes *request*, which has terms. Runs on the dispatcher and must not block."""
        ...

    def note_unserved(self, digest: str, frames: int) -> None:
        """Counts *frames* for the model *digest* that were lost before they became requests."""
        ...

    def exchange_pressure(self, pressure: Pressure) -> Sequence[Pressure]:
        """Publishes this node's load pressure to its peers, and returns their last known pressure.

        Called once per second on the dispatcher, if an application allows degradation.
        """
        ...

    def close(self) -> None:
        """Stops within 0.3 s. No more requests follow; those in flight may go unreported."""
        ...


@runtime_checkable
class ModelSharingMember(ClusterMember, Protocol):
    """A member that knows which models its peers have loaded.

    Its :meth:`join` may be called a second time, once the node has its plan.
    """

    def adopt_model(self, requirement: str, cancel: threading.Event, *, must_run_here: bool) -> str:
        """Registers a model that meets *requirement* and is loaded on a peer, and returns its name.

        The result is empty if there is none. May wait a few seconds for peers. Raises EdgeError.
        """
        ...

    def not_ready(self) -> Sequence[str]:
        """Returns the reason for each model that a camera needs and no node runs. Any thread."""
        ...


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
        privacy: CameraPrivacy | None = None,
    ) -> None:
        self.name = name
        self.member = member
        self.history = history
        self.privacy = privacy or CameraPrivacy()
        self.heads: ScoreHeads | None = ScoreHeads(state)
        self._settling = threading.Lock()
        self.inferences: dict[str, int] = {}
        self.has_holder: Callable[[str, Reach], bool] = lambda digest, reach: False
        """Returns whether a peer within that reach has loaded a card. A member sets it."""
        self.optional_refusals: dict[tuple[str, str], tuple[str, str]] = {}
        """The drop reason or error of the last unserved optional request, by camera and card."""
        self.offloaded = 0
        self.duplicates = 0
        self.observers: list[Observer] = []
        self.observes_every_frame = False
        self.operator_runner = UserOperatorRunner(post)
        self.call = self.operator_runner.call
        self.operator_registry = OperatorRegistry(self.operator_runner, self.report)
        self.executor_pool = ExecutorPool(
            self.report,
            operator_registry=None if member is None else self.operator_registry,
            privacy=self.privacy,
        )
        self.model_manager = ModelManager(
            sessions, self.executor_pool, may_offload=member is not None, device=device
        )
        self._device = device
        self._previews = previews
        self._ledger = ledger
        self._post = post
        self._provenance: dict[tuple[str, str], Provenance] = {}
        self._cached_executions = self.model_manager.executions
        self._offloaded: dict[tuple[str, str], _Offloads] = {}
        self._decoders: dict[str, str] = {}

    @property
    def model_sharing_member(self) -> ModelSharingMember | None:
        """Returns the member if it knows its peers' models."""
        member = self.member
        return member if isinstance(member, ModelSharingMember) else None

    def note_sources(self, sources: Mapping[str, Source], cameras: Iterable[str]) -> None:
        """Records the decoders of *cameras*, which are starting with these *sources*."""
        for camera in cameras:
            self._decoders[camera] = decoder_of(sources[camera])
            for cache in (self._provenance, self._offloaded):
                for operator_id, cached_camera in list(cache):
                    if cached_camera == camera:
                        del cache[operator_id, camera]

    def close_member(self) -> None:
        """Stops routing requests to the member, and closes it. Any thread."""
        member, self.member = self.member, None
        if member is not None:
            member.close()

    def infer(
        self,
        port: Port,
        images: Sequence[Any],
        deadline_ns: int,
        done: Callable[[Outcome], None],
        captured_ns: int = 0,
        holds_frame: bool = False,
    ) -> None:
        """Submits a group of images or a custom operator call. *done* runs on the dispatcher."""
        request = Request(port.stream, port.model, images, deadline_ns, done, port.options)
        request.captured_ns = captured_ns
        request.terms = port.terms
        request.exact = port.exact
        request.holds_frame = holds_frame
        request.stays_here = self.privacy.stays_on_node(port.camera)
        if port.smaller_queues and isinstance(images[0], SparseImage):
            self._submit_mosaic(request, port.smaller_queues)
        else:
            self.submit(request)

    def _submit_mosaic(self, request: Request, queues: Sequence[LocalQueue]) -> None:
        """Submits *request* with the shortcut that suits its image, if its model has one.

        The first mosaic has the smaller inputs loaded. That of a lossless source waits for them, so
        that its results do not depend on the machine's speed.
        """
        is_lossless = queues[0].deadline_ns == NO_DEADLINE_NS
        delay_s = 0 if is_lossless else _SMALLER_INPUTS_DELAY_S
        loading = self.model_manager.smaller_inputs(request.model.digest, delay_s)

        def submit(loaded: Future[Sequence[LoadedModel]]) -> None:
            if queues[0].closed:
                self.report([Outcome(request, dropped="shutdown")])
                return
            request.shortcut = shortcut_for(request.images[0], loaded.result(), queues)
            self.submit(request)

        if loading.done():
            submit(loading)
        elif is_lossless:
            loading.add_done_callback(submit)
        else:
            self.submit(request)

    def submit(self, request: Request) -> None:
        """Passes *request* to the member if it has terms, or else to the local executor.

        ``request.done`` runs on the dispatcher. Any thread.
        """
        member = self.member
        terms = request.terms
        try:
            if terms is not None and terms.interactive:
                self._expect_client(request)
            if member is not None and terms is not None:
                member.place(request)
            elif terms is not None and terms.is_optional:
                model = self.model_manager.models.get(request.model.digest)
                self.executor_pool.submit_optional(request, terms, model)
            elif isinstance(request.model, LoadedModel):
                if not self.executor_pool.submit_shortcut(request):
                    self.executor_pool.executor.submit(request)
            elif isinstance(request.model, RemoteModel) and terms is None:
                self.report([Outcome(request, error=BackendError(request.model.obstacle))])
            else:
                self.report([Outcome(request, dropped="shutdown")])
        except Exception as error:
            log.exception("a request could not be routed")
            self.report([Outcome(request, error=error)])

    def _expect_client(self, request: Request) -> None:
        """Keeps optional work from delaying further requests of an NVR or a camera's firmware."""
        model = self.model_manager.models.get(request.model.digest)
        now_ns = time.monotonic_ns()
        allowed_ns = request.deadline_ns - (request.captured_ns or now_ns)
        if model is not None and allowed_ns > model.costs_ns[0]:
            slack_ns = allowed_ns - model.costs_ns[0]
            self.executor_pool.spare_time.expect_required(slack_ns, now_ns, _CLIENT_MEMORY_NS)

    def is_loaded(self, port: Port, *, here: bool = False) -> bool:
        """See :class:`~edgesdk.runtime.pipeline.services.PipelineServices`."""
        digest = port.model.digest
        if digest in self.model_manager.models:
            return True
        return not here and port.terms is not None and self.has_holder(digest, port.terms.reach)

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
                _complete(request, outcome)
            elif request.terms is not None and request.terms.interactive:
                self._settle(request, outcome)
            else:
                calls.append(partial(self._settle, request, outcome))
        if calls:
            self._post(calls)

    def provenance(self, stage: Stage, camera: str) -> Provenance | None:
        """Returns the provenance of *stage* when run locally; None if its model never loaded."""
        if self._cached_executions is not self.model_manager.executions:
            self._cached_executions = self.model_manager.executions
            self._provenance.clear()  # an accelerator may have taken a model over

        key = stage.planned.id, camera
        cached = self._provenance.get(key)
        if cached is None:
            execution = self._execution(stage.planned)
            if execution is None:
                return None
            cached = self._provenance[key] = provenance(
                stage.planned,
                msgspec.structs.replace(execution, node=self.name),
                decoder=self._decoders[camera],
            )
        return cached

    def provenance_of(self, stage: Stage, camera: str, outcome: Outcome) -> Provenance:
        """Returns the provenance of *stage* when run on a peer or on another local device."""
        execution = outcome.execution
        assert execution is not None
        if not execution.node:
            execution = msgspec.structs.replace(execution, node=self.name)
            return provenance(stage.planned, execution, decoder=self._decoders[camera])

        # Hashing the execution id costs more than the rest of a record.
        key = stage.planned.id, camera
        local_execution = self._execution(stage.planned)
        cache = self._offloaded.setdefault(key, {})
        if (execution, local_execution) not in cache:
            if len(cache) >= _MAX_CACHED_EXECUTIONS:
                cache.clear()
            differs = None if local_execution is None else execution.differences(local_execution)
            offload = Offload(origin=self.name, codec=execution.codec, wire_ns=0, differs=differs)
            decoder = self._decoders[camera]
            cache[execution, local_execution] = (
                offload,
                provenance(stage.planned, execution, decoder=decoder),
            )

        offload, offloaded_provenance = cache[execution, local_execution]
        offload = msgspec.structs.replace(offload, wire_ns=outcome.times.wire)
        return msgspec.structs.replace(offloaded_provenance, offload=offload)

    def box(self) -> BoxView:
        """Returns this node's capacity and load for the detector pool. Any thread."""
        executors = list(self.executor_pool.executors.values())
        lost: dict[str, str] = {}
        for executor in executors:
            lost |= {device.name: str(device.lost) for device in executor.devices() if device.lost}

        max_rates: dict[str, float] = {}  # by model
        devices: dict[str, None] = {}
        for executor in executors:
            for model in executor.models():
                if any(instance.runs_on not in lost for instance in model.instances):
                    max_rates[model.name] = max_rates.get(model.name, 0.0) + executor.rate(model)
                devices[model.execution().hardware or executor.device] = None
        if self._device is not None:
            devices = {self._device.name: None}
        return BoxView(
            name=self.name,
            devices=tuple(devices) or (processor(),),
            emulated=self._device is not None,
            load=self.executor_pool.utilisation(),
            detections=sum(executor.executed for executor in executors),
            possible=max_rates,
            loading=tuple(self.model_manager.loading()),
            device_status=with_lost(self.model_manager.device_status(), lost),
        )

    def observed(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        """Passes a frame and its results to previews and observers."""
        self._previews.show(camera, info, view, results)
        if results or self.observes_every_frame:
            for observer in self.observers:
                observer(camera, info, view, results)

    def _execution(self, planned: PlannedOperator) -> Execution | None:
        """Returns the local execution of *planned*, without the node name; None if it never ran."""
        if planned.custom is not None:
            return execution_of(planned.custom)
        if planned.kind == CAMERA_DETECTIONS:
            return _CAMERA_EXECUTION
        return self.model_manager.executions.get(planned.card_digest or "")

    def _settle(self, request: Request, outcome: Outcome) -> None:
        """Delivers the first outcome of *request*; later ones count as duplicates. Any thread."""
        with self._settling:
            is_first = not request.ended
            request.ended = True
            if not is_first and outcome.values is not None and request.terms is not None:
                self.duplicates += 1
                self._ledger.repeated(request.terms.apps, request.terms.camera)
            if is_first and outcome.values is not None:
                if isinstance(request.model, KnownModel):
                    card = request.model.name
                    self.inferences[card] = self.inferences.get(card, 0) + len(outcome.values)
                if outcome.execution is not None and outcome.execution.node != "":
                    self.offloaded += 1
        if outcome.values is None and request.terms is not None and request.terms.is_optional:
            key = request.terms.camera, request.model.digest
            self.optional_refusals[key] = outcome.dropped or "", str(outcome.error or "")
        if is_first:
            _complete(request, outcome)


def _complete(request: Request, outcome: Outcome) -> None:
    try:
        request.complete(outcome)
    except Exception:
        log.exception("a request's completion handler failed")
