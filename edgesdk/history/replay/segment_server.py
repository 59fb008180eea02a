"""Processes a segment of a peer's recorded video with this node's spare capacity.

The request has the video, its frame numbers and the address of an application that this node also
has; no code is transferred. The graph runs as an *archive* application of the scheduler. Gate
decisions and model outputs are returned, and nothing is stored on this node.
"""

from __future__ import annotations

import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from edgesdk.capture import CaptureSupervisor, Source, parse_source
from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.readers.recordings import SELECTED_ROW, VIDEO_FOLDER
from edgesdk.capture.recording.recorder import video_name
from edgesdk.errors import Cancelled, UsageError, WireError
from edgesdk.graph import Application, compile_applications
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.store.blank_history import BlankHistory
from edgesdk.models.wire import pack_values
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.results import FrameResult, ResultStream, decoder_of, provenance
from edgesdk.runtime.execution.executor import Executor
from edgesdk.runtime.execution.request import MAX_GROUP, Outcome, Request
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.loader import load_entry
from edgesdk.runtime.pipeline.camera import CameraFeed, slots_needed
from edgesdk.runtime.pipeline.camera_pipeline import (
    LOSSLESS_OPEN,
    NO_DEADLINE_NS,
    CameraPipeline,
    FrameHistory,
    Port,
)
from edgesdk.runtime.pipeline.dispatcher import FrameDispatcher
from edgesdk.runtime.pipeline.operator_lifetimes import OperatorLifetimes
from edgesdk.runtime.pipeline.score_heads import ScoreHeads
from edgesdk.runtime.pipeline.stages import Stage, StageClock, StageGraph
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.runtime.user_operators import UserOperatorRunner
from edgesdk.support.records import Provenance

# No segment is started while live work uses more than this fraction of the devices.
_MAX_UTILISATION = 0.7
_MAX_SEGMENT_SECONDS = 60.0
# After any live frame is lost, no segment is accepted for this long.
_PAUSE_SECONDS = 10.0
_POLL_SECONDS = 0.5
# The number of crops that one frame may have queued.
_MAX_CROPS = 64


class FillRequest(msgspec.Struct, frozen=True):
    """Requests the values that *app* (``FILE.py:NAME``, without folders) computes on frames of
    *camera*.

    *rows* are SELECTED_ROW rows, of which the first *lead* only warm up gates. *files* has the
    video by hour and number: ``2026-12-17/15/1565248``. *operators* are the requested ids, which
    differ if this node has a different application of that name.
    """

    app: str
    camera: str
    operators: list[str]
    rows: bytes
    lead: int
    files: dict[str, bytes]


class FilledValue(msgspec.Struct, frozen=True, array_like=True):
    """Holds an operator's result for a frame: packed values with provenance indices, or a gate
    decision.
    """

    operator: str
    incarnation: int
    sequence: int
    utc_ns: int
    value: bytes | bool
    provenance: list[int] = []


class FillAnswer(msgspec.Struct, frozen=True):
    """Holds the values of a video segment. *busy* means that the node has no capacity for it now.

    *done* is the number of completed rows after the lead. A node that is busy with live cameras may
    not finish a segment in time. Releases up to 0.6 lack *applies_geometry*.
    """

    busy: bool = False
    done: int = 0
    values: list[FilledValue] = []
    executions: list[Provenance] = []
    applies_geometry: bool = False


class FillServer:
    """Serves ``history.fill`` for *node*, one segment at a time. Thread-safe."""

    def __init__(self, node: Callable[[], Node]) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._apps: dict[Executor, int] = {}
        self._lost = 0  # live frames, at the last look
        self._lost_at = -_PAUSE_SECONDS

    def answer(self, body: Any) -> Any:
        """Returns a FillAnswer to a FillRequest, both of msgpack's types. Raises WireError and
        UsageError: the caller asks another node."""
        try:
            request = msgspec.convert(body, FillRequest)
        except msgspec.ValidationError as error:
            raise WireError(f"malformed request: {error}") from None

        node = self._node()
        busy = node.executor_pool.utilisation() > _MAX_UTILISATION or self._is_losing_frames(node)
        if busy or not self._lock.acquire(blocking=False):
            return msgspec.to_builtins(FillAnswer(busy=True))
        try:
            return msgspec.to_builtins(self._run(node, request), builtin_types=(bytes,))
        finally:
            self._lock.release()

    def _is_losing_frames(self, node: Node) -> bool:
        """Returns whether live cameras have lost frames recently, which gives them the
        whole node.
        """
        now = time.monotonic()
        counts = [channel.counts for channel in node.ledger.channels()]
        lost = sum(frame_counts.late + frame_counts.dropped for frame_counts in counts)

        if lost != self._lost:
            self._lost = lost
            self._lost_at = now
        return now < self._lost_at + _PAUSE_SECONDS

    def _run(self, node: Node, request: FillRequest) -> FillAnswer:
        # The file may have another path on this node; the ids show whether it is the same.
        file, _, name = request.app.rpartition(":")
        for configured in node.config.apps.values():
            path, _, _ = configured.app.rpartition(":")
            if Path(path).name == file:
                break
        else:
            raise UsageError(f"{file} is not among the applications of {node.name}")
        address = f"{path}:{name}"

        # Only runs with the parameters and the rate in their code are shared.
        entry = msgspec.structs.replace(
            configured, app=address, params=None, fps=None, keyframes=False
        )
        with ApplicationWorkers() as workers:
            return self._fill(node, request, load_entry(name, entry, workers))

    def _fill(self, node: Node, request: FillRequest, app: Application[Any]) -> FillAnswer:
        plan = compile_applications([(app, request.camera)], node.registry.resolve)
        missing = set(request.operators) - {planned.id for planned in plan.operators}
        if missing:
            raise UsageError(f"{request.app} is a different application on {node.name}")
        graph = StageGraph(plan, request.camera)
        if self._load(node, graph):
            return FillAnswer(busy=True)

        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="edgesdk-")))
            source = parse_source(f"recording:{_unpack(request, folder)}")
            services = _Services(node, decoder_of(source))
            _start_operators(stack, graph, services)
            ports = stack.enter_context(self._ports(node, graph))
            pipeline = _pipeline(graph, request.camera, ports, services)
            started_rows, oldest_open = self._play(node, request.camera, source, pipeline, services)
        return services.collected.answer(request, started_rows, oldest_open)

    def _play(
        self, node: Node, camera: str, source: Source, pipeline: CameraPipeline, services: _Services
    ) -> tuple[int, FrameInfo | None]:
        """Feeds *source* to *pipeline* until it ends, time is up, or live cameras lose frames.

        Returns the number of frames that were started, and the oldest one that is unfinished.
        """
        with CaptureSupervisor() as supervisor, ExitStack() as stack:
            slots = slots_needed(pipeline, 4, 1, keeps_pixels=False)
            feed = CameraFeed(camera, source, pipeline, supervisor, max_held=slots - 2)
            finished = threading.Event()

            def poll(now_ns: int) -> None:
                if feed.ended:
                    finished.set()

            dispatcher = FrameDispatcher(lambda: [feed], poll)
            stack.callback(dispatcher.stop, 1.0)
            services.post = dispatcher.post
            supervisor.add(camera, source, ring=shm_name(), slots=slots, demand=FrameDemand())
            dispatcher.start()

            deadline_s = time.monotonic() + _MAX_SEGMENT_SECONDS
            while not finished.wait(_POLL_SECONDS) and time.monotonic() < deadline_s:
                if self._is_losing_frames(node):
                    break

            open_frames: list[FrameInfo | None] = []
            dispatcher.call(lambda: open_frames.append(pipeline.oldest), 5.0)
            started_rows = feed.frames
            dispatcher.stop(1.0)
            services.runner.drop_queued()
            if dispatcher.failure is not None or feed.status.failed or not open_frames:
                raise UsageError(f"{node.name} did not finish: {feed.status.reason}")
        return started_rows, open_frames[0]

    @staticmethod
    def _load(node: Node, graph: StageGraph) -> bool:
        """Starts loading the models that *graph* needs, and returns whether any were missing.
        Raises UsageError if there is no capacity.
        """
        manager = node.model_manager
        cards = [stage.planned.model for stage in graph.inferences]
        missing = [card for card in cards if card is not None and card.digest not in manager.models]
        for card in missing:
            manager.load_soon(card)
        return bool(missing)

    @contextmanager
    def _ports(self, node: Node, graph: StageGraph) -> Iterator[dict[int, Port]]:
        """Yields a port for each inference of *graph*, as an archive application that uses spare
        capacity.
        """
        ports: dict[int, Port] = {}
        try:
            for stage in graph.inferences:
                model = node.model_manager.models[stage.planned.card_digest or ""]
                number = node.executor_pool.add_model(model)
                executor = node.executor_pool.executor
                if executor not in self._apps:
                    self._apps[executor] = executor.add_app(1.0, archive=True)
                stream = executor.add_stream(
                    self._apps[executor],
                    number,
                    period_ns=0,
                    deadline_ns=NO_DEADLINE_NS,
                    depth=LOSSLESS_OPEN * (_MAX_CROPS if stage.crops else 1),
                )
                group = min(MAX_GROUP, model.max_batch)
                ports[stage.index] = Port(stream, group, model, stage.options)
            yield ports
        finally:
            for port in ports.values():
                node.executor_pool.executor.remove_stream(port.stream)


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


def _unpack(request: FillRequest, folder: Path) -> Path:
    """Writes video and selection of *request* to *folder*; returns the selection's file."""
    try:
        rows = np.frombuffer(request.rows, SELECTED_ROW)
    except ValueError:
        raise WireError("malformed list of frames") from None

    for name in {(row["hour"].decode("ascii", "replace"), int(row["file_ms"])) for row in rows}:
        hour, file_ms = name
        data = request.files.get(f"{hour}/{file_ms}")
        # A peer chose the name, and it becomes a path.
        if not re.fullmatch(r"[0-9]{4}-[0-9]{2}-[0-9]{2}/[0-9]{2}", hour):
            raise WireError(f"{hour!r} is not an hour such as 2026-12-17/15")
        if data is None:
            raise WireError("the video of a frame is missing")
        videos = folder / VIDEO_FOLDER / hour
        videos.mkdir(parents=True, exist_ok=True)
        (videos / video_name(file_ms)).write_bytes(data)

    selection = folder / "selection"
    selection.write_bytes(request.rows)
    return selection


def _deliver_nothing(result: FrameResult, done: Callable[[], None]) -> None:
    done()


class _UnneededStep:
    """Replaces a stateful custom operator that no inference depends on. Only model outputs are
    returned, and the operator could overwrite the files of the run that asked for them."""

    def step(self, *arguments: Any) -> Any:
        raise Cancelled("it runs on the node that reprocesses the recording")


class _Services:
    """Does for a pipeline over archived video what the node does for live ones."""

    def __init__(self, node: Node, decoder: str) -> None:
        self.name = node.name
        self.collected = _Collected()
        self.history: FrameHistory | None = self.collected
        self.heads: ScoreHeads | None = None  # the camera's own node has them
        self.post: Callable[[Sequence[Callable[[], None]]], None] = lambda calls: None
        self.runner = UserOperatorRunner(lambda calls: self.post(calls))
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
            self.post([partial(done, outcome)])

        request = Request(port.stream, port.model, images, deadline_ns, on_outcome, port.options)
        request.origin = "archive"  # it is completed immediately, and not counted on this node
        request.exact = port.exact
        self._node.executor_pool.executor.submit(request)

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


class _Collected(BlankHistory):
    """Collects the values that the pipeline stores, instead of writing them."""

    def __init__(self) -> None:
        self._values: list[FilledValue] = []
        self._executions: dict[Provenance, int] = {}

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
        self._add(operator, info, pack_values(values), numbers)

    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None:
        self._add(operator, info, passed, [])

    def _add(
        self, operator: str, info: FrameInfo, value: bytes | bool, provenance: list[int]
    ) -> None:
        frame = info.incarnation, info.sequence, info.capture_utc_ns
        self._values.append(FilledValue(operator, *frame, value, provenance))

    def answer(
        self, request: FillRequest, started_rows: int, oldest: FrameInfo | None
    ) -> FillAnswer:
        """Returns the values after the lead of *request*. *started_rows* rows were started, and all
        before *oldest* have completed.
        """
        rows = np.frombuffer(request.rows, SELECTED_ROW)[:started_rows]
        frames = list(zip(rows["incarnation"].tolist(), rows["sequence"].tolist(), strict=True))
        if oldest is not None:
            frames = frames[: frames.index((oldest.incarnation, oldest.sequence))]
        requested = set(frames[request.lead :])
        values = [
            value for value in self._values if (value.incarnation, value.sequence) in requested
        ]
        return FillAnswer(
            done=len(requested),
            values=values,
            executions=list(self._executions),
            applies_geometry=True,
        )

    def close(self) -> None:
        pass
