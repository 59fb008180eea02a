"""Runs a camera's graph over a peer's recorded video, and collects the values for that peer.

Its inferences belong to an *archive* application of the scheduler, which gets only spare capacity.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from edgesdk.capture import Source, parse_source
from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.readers.recordings import SELECTED_ROW
from edgesdk.config import CameraConfig
from edgesdk.errors import Cancelled, UsageError, WireError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.replay.segment_messages import FillAnswer, FilledValue, FillRequest
from edgesdk.history.store.blank_history import BlankHistory
from edgesdk.history.store.values import FrameKey, StoredValue
from edgesdk.models.wire import pack_values, unpack_values
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.results import FrameResult, ResultStream, decoder_of, provenance
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner
from edgesdk.runtime.execution.request import Outcome, Request, SparseImage
from edgesdk.runtime.models.smaller_inputs import shortcut_for
from edgesdk.runtime.pipeline.camera import CameraFeed, slots_needed
from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
from edgesdk.runtime.pipeline.dispatcher import FrameDispatcher
from edgesdk.runtime.pipeline.operator_lifetimes import OperatorLifetimes
from edgesdk.runtime.pipeline.score_heads import ScoreHeads, merge_heads
from edgesdk.runtime.pipeline.services import FrameHistory, Port, Replay
from edgesdk.runtime.pipeline.stages import Stage, StageClock, StageGraph
from edgesdk.runtime.pipeline.stored_values import BY_BOX
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.support.records import Provenance

_POLL_SECONDS = 0.25
_WORKER_NAME = "(a peer's recording)"  # no camera can have this name
_DEFAULT_CAMERA = CameraConfig(uri="")
_WRITER_SLOTS = 2


def process_segment(
    node: Node,
    plan: ExecutionPlan,
    request: FillRequest,
    selection: Path,
    must_stop: Callable[[], bool],
) -> FillAnswer:
    """Runs *plan* over the *selection* of *request*, until it ends or *must_stop*.

    The selection is in a temporary folder, and the models are loaded. Only one call may run at a
    time. Raises EdgeError and OSError.
    """
    try:
        merge_heads(selection.parent, request.camera, request.heads)
    except (ValueError, msgspec.MsgspecError) as error:
        raise WireError(f"malformed score heads: {error}") from None

    graph = StageGraph(plan, request.camera)
    source = parse_source(f"recording:{selection}")
    collected = _Collected(request)
    services = _Services(node, decoder_of(source), collected, ScoreHeads(selection.parent))
    with ExitStack() as stack:
        _start_operators(stack, graph, services)
        ports = node.executor_pool.connect_archive(plan, graph, node.model_manager.models)
        stack.callback(node.executor_pool.disconnect, ports)
        pipeline = _pipeline(graph, request.camera, ports, services)
        return _play(node, source, pipeline, services, must_stop)


def _play(
    node: Node,
    source: Source,
    pipeline: CameraPipeline,
    services: _Services,
    must_stop: Callable[[], bool],
) -> FillAnswer:
    slots = slots_needed(pipeline, _DEFAULT_CAMERA.slots, _DEFAULT_CAMERA.queue, keeps_pixels=False)
    supervisor = node.supervisor
    feed = CameraFeed(_WORKER_NAME, source, pipeline, supervisor, max_held=slots - _WRITER_SLOTS)
    finished = threading.Event()
    answers: list[FillAnswer] = []

    def poll(now_ns: int) -> None:
        if feed.ended or services.failure:
            finished.set()

    def conclude() -> None:
        answers.append(services.collected.answer(pipeline.oldest, has_ended=feed.ended))
        feed.finish()
        pipeline.abandon()

    dispatcher = FrameDispatcher(lambda: [feed], poll)
    with ExitStack() as stack:
        stack.enter_context(services.relay.posting_to(dispatcher))
        supervisor.add(_WORKER_NAME, source, ring=shm_name(), slots=slots, demand=FrameDemand())
        stack.callback(supervisor.remove, _WORKER_NAME)
        stack.callback(services.runner.drop_queued)
        stack.callback(dispatcher.stop, 1.0)
        dispatcher.start()
        while not finished.wait(_POLL_SECONDS) and not must_stop():
            pass

        dispatcher.call(conclude, 5.0)
        failure = services.failure or dispatcher.failure
        if failure or feed.status.failed or not answers:
            raise UsageError(f"it could not process a segment: {failure or feed.status.reason}")
    return answers[0]


def _start_operators(stack: ExitStack, graph: StageGraph, services: _Services) -> None:
    """Constructs the custom operators that inferences depend on, until *stack* closes."""
    operators = OperatorLifetimes(services.runner)
    stack.callback(services.runner.stop)
    stack.callback(operators.keep, ())

    needed_indices = graph.feeding_inferences()
    for index, stage in graph.stages.items():
        if stage.own and stage.stateful and index not in needed_indices:
            stage.step = _UnneededStep()
    operators.start(graph)


def _pipeline(
    graph: StageGraph, camera: str, ports: dict[int, Port], services: _Services
) -> CameraPipeline:
    """Returns a pipeline that drops no frame, and whose results are discarded."""
    clocks = {
        index: StageClock(stage.planned.name, stage.planned.id)
        for index, stage in graph.stages.items()
    }
    ledger = Ledger()
    streams = {
        name: ResultStream(ledger.channel(name, camera), _deliver_nothing)
        for name in graph.deadlines_ns
    }
    return CameraPipeline(graph, streams, ports, clocks, services, lossless=True)


def _deliver_nothing(result: FrameResult, done: Callable[[], None]) -> None:
    done()


class _UnneededStep:
    """Replaces a stateful custom operator that no inference depends on. Only model outputs are
    returned, and the operator could overwrite the files of the run that asked for them."""

    def step(self, *arguments: Any) -> Any:
        raise Cancelled("it runs on the node that reprocesses the recording")


class _CallRelay:
    """Passes calls to a dispatcher while there is one. A lasting reference would be a cycle through
    the pipeline, whose buffers and descriptors only the garbage collector could free."""

    def __init__(self) -> None:
        self._dispatcher: FrameDispatcher | None = None

    @contextmanager
    def posting_to(self, dispatcher: FrameDispatcher) -> Iterator[None]:
        self._dispatcher = dispatcher
        try:
            yield
        finally:
            self._dispatcher = None

    def post(self, calls: Sequence[Callable[[], None]]) -> None:
        if (dispatcher := self._dispatcher) is not None:
            dispatcher.post(calls)


class _Services:
    """Does for a pipeline over archived video what the node does for live ones."""

    def __init__(self, node: Node, decoder: str, collected: _Collected, heads: ScoreHeads) -> None:
        self.name = node.name
        self.failure = ""  # of an inference, whose frame then lacks a value
        self.collected = collected
        self.history: FrameHistory | None = self.collected
        self.heads: ScoreHeads | None = heads
        self.relay = _CallRelay()
        self.post = self.relay.post
        self.runner = UserOperatorRunner(self.post)
        self.call = self.runner.call
        self._node = node
        self._decoder = decoder

    def infer(
        self,
        port: Port,
        images: Sequence[Any],
        deadline_ns: int,
        done: Callable[[Outcome], None],
        captured_ns: int = 0,
        holds_frame: bool = False,
    ) -> None:
        def on_outcome(outcome: Outcome) -> None:
            if outcome.values is None:
                self.failure = str(outcome.error or outcome.dropped)
            self.post([partial(done, outcome)])

        request = Request(port.stream, port.model, images, deadline_ns, on_outcome, port.options)
        request.origin = "archive"  # it is completed immediately, and not counted on this node
        request.exact = port.exact
        request.stays_here = self._node.privacy.stays_on_node(port.camera)
        if isinstance(images[0], SparseImage):
            request.shortcut = shortcut_for(
                images[0], port.model.smaller_inputs, port.smaller_queues
            )
        self._node.inference.submit(request)

    def is_loaded(self, port: Port, *, here: bool = False) -> bool:
        return False  # recordings get a list's last model

    def provenance(self, stage: Stage, camera: str) -> Provenance | None:
        execution = self._node.model_manager.executions.get(stage.planned.card_digest or "")
        if execution is None:
            return None
        execution = msgspec.structs.replace(execution, node=self.name)
        return provenance(stage.planned, execution, decoder=self._decoder)

    def provenance_of(self, stage: Stage, camera: str, outcome: Outcome) -> Provenance:
        assert outcome.execution is not None
        execution = msgspec.structs.replace(outcome.execution, node=self.name)
        return provenance(stage.planned, execution, decoder=self._decoder)

    def observed(self, *frame_results: Any) -> None:
        pass


class _Collected(BlankHistory, Replay):
    """Supplies the stored values of *request*, and collects new ones instead of writing them."""

    def __init__(self, request: FillRequest) -> None:
        self._request = request
        self._stored = {
            (entry.operator, entry.incarnation, entry.sequence): entry.value
            for entry in request.stored
        }
        self._started: set[FrameKey] = set()
        self._values: list[FilledValue] = []
        self._executions: dict[Provenance, int] = {}

    def value(self, camera: str, operator: str, info: FrameInfo, count: int) -> StoredValue | None:
        packed = self._stored_value(operator, info)
        if isinstance(packed, bytes):
            with suppress(WireError):  # a damaged value is computed again
                return StoredValue(unpack_values(packed, expected=count), [])
        return None

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None:
        passed = self._stored_value(operator, info)
        return passed if isinstance(passed, bool) else None

    def _stored_value(self, operator: str, info: FrameInfo) -> bytes | bool | None:
        self._started.add((info.incarnation, info.sequence))
        return self._stored.get((operator, info.incarnation, info.sequence))

    def keep(
        self,
        camera: str,
        operator: str,
        info: FrameInfo,
        values: Sequence[Any],
        provenance: Sequence[Provenance],
    ) -> None:
        numbers = [
            self._executions.setdefault(entry, len(self._executions)) for entry in provenance
        ]
        if operator.endswith(BY_BOX) and not self._request.by_box:
            operator, values = operator.removesuffix(BY_BOX), list(values[0].values())
        self._add(operator, info, pack_values(values), numbers)

    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None:
        self._add(operator, info, passed, [])

    def _add(
        self, operator: str, info: FrameInfo, value: bytes | bool, provenance: list[int]
    ) -> None:
        frame = info.incarnation, info.sequence, info.capture_utc_ns
        self._values.append(FilledValue(operator, *frame, value, provenance))

    def answer(self, oldest: FrameInfo | None, *, has_ended: bool) -> FillAnswer:
        """Returns the values after the lead. *oldest* is the first frame still in flight."""
        rows = np.frombuffer(self._request.rows, SELECTED_ROW)
        frames = list(zip(rows["incarnation"].tolist(), rows["sequence"].tolist(), strict=True))
        if oldest is not None:
            frames = frames[: frames.index((oldest.incarnation, oldest.sequence))]
        while frames and not has_ended and frames[-1] not in self._started:
            frames.pop()

        frames = frames[self._request.lead :]
        completed = set(frames)
        values = [
            value for value in self._values if (value.incarnation, value.sequence) in completed
        ]
        skipped = [index for index, frame in enumerate(frames) if frame not in self._started]
        executions = list(self._executions)
        return FillAnswer(done=len(frames), values=values, executions=executions, skipped=skipped)

    def close(self) -> None:
        pass
