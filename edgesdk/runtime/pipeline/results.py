"""Builds result records, and delivers them to sinks and firmware in capture order."""

from __future__ import annotations

import hashlib
import logging
import math
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from edgesdk.capture import Kind, Source
from edgesdk.config import Config, ResultsConfig
from edgesdk.core.results import ResultWriter
from edgesdk.core.ring import RingFull
from edgesdk.errors import RingError
from edgesdk.graph import execution_id
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator, PlannedRung
from edgesdk.runtime.accounting.count_rates import CountRates
from edgesdk.runtime.accounting.crossings import UnreportedCrossings
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.accounting.ledger import Channel, End, Journal, UnfinishedEntry, read_tail
from edgesdk.runtime.accounting.recovery import CrashRecovery
from edgesdk.runtime.execution.request import Execution, Times, version_of
from edgesdk.runtime.node_spec import state_directory
from edgesdk.runtime.pipeline.frame_views import FrameLease
from edgesdk.runtime.pipeline.stages import FrameTask, Missing, PendingResult, Stage, worst
from edgesdk.sinks import Sink, SinkSet
from edgesdk.sinks.jobs import JobResults
from edgesdk.sinks.jsonl import JsonLinesSink
from edgesdk.sinks.outbox import Outbox, OutboxLimits
from edgesdk.sinks.rotation import Rotation
from edgesdk.support.durations import parse_size
from edgesdk.support.records import (
    CaptureTime,
    Offload,
    Provenance,
    ResultRecord,
    SinkStats,
    StageTimes,
    UnreliableRecord,
    encode,
)
from edgesdk.values import Detections, Measurement, plain

log = logging.getLogger(__name__)

_TRY_AGAIN_NS = 1_000_000_000
_RESTART = "restart: the process ended before this frame had its result"
# The limit on records awaiting delivery. Beyond it, the oldest is treated as delivered.
_AWAITED = 8192
# How long the records of an earlier run may take to reach the disk before its journal is cleared.
_RECOVER_S = 2.0


def decoder_of(source: Source) -> str:
    """Names the libraries that decode a source, live or recorded. The text is hashed into execution
    ids.
    """
    if source.kind in (Kind.RING, Kind.SYNTHETIC):
        return str(source.kind.value)
    libraries = ("av", "opencv-contrib-python-headless")
    # Resizing the planes gives slightly different pixels than resizing a converted frame.
    parts = [*(f"{name} {version_of(name)}" for name in libraries), "YUV planes"]
    return ", ".join([*parts, "any chip"] if source.decode == "auto" else parts)


def provenance(
    operator: PlannedOperator, execution: Execution, *, decoder: str, offload: Offload | None = None
) -> Provenance:
    """Returns one operator's provenance. Without *offload* it is the same for all frames of a
    camera.

    The execution id covers the operator and everything that affects its output, so equal ids mean
    identical bytes on any node. *decoder* names the camera's video decoder.
    """
    return Provenance(
        operator=operator.name,
        id=operator.id,
        execution_id=execution_id(
            operator.id,
            variant_sha256=execution.model,
            backend=execution.backend,
            backend_version=execution.backend_version,
            device=f"{execution.executed_on} {execution.hardware}",
            precision=execution.precision,
            decoder=decoder,
            codec=execution.codec,
        ),
        model=execution.model,
        card=operator.name if operator.model is None else operator.model.name,
        backend=execution.backend,
        backend_version=execution.backend_version,
        precision=execution.precision,
        executed_on=f"{execution.node}/{execution.backend}:{execution.device}",
        evidence=execution.evidence,
        offload=offload,
    )


def record(
    app: str,
    camera: str,
    info: FrameInfo,
    end: End,
    outputs: Mapping[str, Any] | None = None,
    provenance: Sequence[Provenance] = (),
    times: StageTimes = StageTimes(),  # noqa: B008 - immutable
    rungs: Sequence[PlannedRung] = (),
) -> ResultRecord:
    """Returns the record of one frame. *outputs* are values of :mod:`edgesdk.values` by name, or
    None."""
    return ResultRecord(
        app=app,
        camera=camera,
        incarnation=info.incarnation,
        sequence=info.sequence,
        state=end.state,
        reason=end.reason,
        captured=CaptureTime(utc_ns=info.capture_utc_ns, mono_ns=info.capture_mono_ns),
        width=info.width,
        height=info.height,
        outputs=None if outputs is None else {k: _json(v) for k, v in outputs.items()},
        provenance=list(provenance),
        timings_ns=times,
        rung=max(rung.number for rung in rungs) if rungs else 0,
        accuracy=round(math.prod((r.accuracy for r in rungs), start=1.0), 4) if rungs else 1.0,
    )


def _json(value: Any) -> Any:
    to_json = getattr(value, "to_json", None)
    return value if to_json is None else to_json()


T = TypeVar("T")


class Sequencer(Generic[T]):
    """Reorders one camera's results for one consumer. Pure (``now_ns`` is an argument) and not
    thread-safe.

    Keys are announced in order, settled in any order, and released in order. A missing key is
    skipped only once its deadline has passed and a newer result is waiting behind it.
    """

    def __init__(self) -> None:
        self._deadlines: dict[int, int] = {}
        self._settled: dict[int, T] = {}
        self._last = -1

    def __len__(self) -> int:
        """Returns the number of keys that were announced and not yet released."""
        return len(self._deadlines)

    def expect(self, key: int, deadline_ns: int) -> None:
        """Announces *key*, which must be greater than all earlier keys, with its deadline."""
        if key <= self._last:
            raise ValueError(f"key {key} after {self._last}")
        self._last = key
        self._deadlines[key] = deadline_ns

    def settle(self, key: int, value: T) -> bool:
        """Stores the result for *key*. Returns False if it was already skipped or settled."""
        if key not in self._deadlines or key in self._settled:
            return False
        self._settled[key] = value
        return True

    def ready(self, now_ns: int) -> list[tuple[int, T | None]]:
        """Returns the keys that can be released, in order, with their results; None for a missed
        deadline.
        """
        out: list[tuple[int, T | None]] = []
        while self._settled:
            key, deadline_ns = next(iter(self._deadlines.items()))
            if key not in self._settled and deadline_ns > now_ns:
                break
            del self._deadlines[key]
            out.append((key, self._settled.pop(key, None)))
        return out


class ResultOrigin(NamedTuple):
    """Holds how a frame's outputs were computed. Its pixels are valid only during the delivery.

    Attributes:
        outputs: The index of the stage behind each output, by name.
        values: The value of each of *stages*, by index.
        view: The frame, if the pipeline keeps its pixels.
        view_moves: Whether counting is suspended, because the whole view moves.
    """

    outputs: Mapping[str, int]
    stages: Sequence[Stage]
    values: Mapping[int, Any]
    view: FrameView | None
    view_moves: bool = False


@dataclass(frozen=True, eq=False, slots=True)
class FrameResult:
    """Holds a record and the values behind it (None if it has no outputs).

    *declared* holds the records for the sinks that the application's streams declare. *regions*
    holds the regions of each detector that runs on regions, labelled by kind. *origin* is set only
    while a result with outputs is delivered.
    """

    record: ResultRecord
    values: Mapping[str, Any] | None
    declared: Sequence[tuple[Sink, ResultRecord]]
    regions: Sequence[Detections] = ()
    origin: ResultOrigin | None = None


class ResultStream:
    """Completes the frames of one application on one camera, and delivers their records in order.

    *deliver* is called once per record, in capture order except for records that were skipped for
    lateness. It receives a function to call on the dispatcher once the record has reached its
    sinks. Owned by the dispatcher.
    """

    def __init__(
        self, channel: Channel, deliver: Callable[[FrameResult, Callable[[], None]], None]
    ) -> None:
        self.channel = channel
        self.latency = LatencyHistogram()
        self.count_rates = CountRates()
        self.last_outputs: dict[str, Any] = {}
        self.last_rung = 0, 1.0
        """The rung number and accuracy of the last record."""
        self.last_failure = 0, ""
        """The time and reason of the last failed frame."""
        self.is_failing = False
        """Whether no frame has produced a result since then."""
        self._deliver = deliver
        self._crossings = UnreportedCrossings()
        self._order: Sequencer[tuple[FrameInfo, FrameResult, FrameLease | None]] = Sequencer()

    @property
    def undelivered(self) -> int:
        """Returns the number of frames that are in flight, or wait for an older one."""
        return len(self._order)

    def open(self, task: FrameTask, deadline_ns: int) -> None:
        """Opens a frame's ledger entry."""
        self.channel.open(task.info)
        self._order.expect(task.key, deadline_ns)

    def close(
        self, task: FrameTask, pending: PendingResult, provenance: Sequence[Provenance], now_ns: int
    ) -> FrameResult:
        """Completes *task* for this application and returns its result. All of its stages must be
        settled.
        """
        requested, app = pending.requested, self.channel.app
        values = {}  # by the name of an output or sink, and its stage
        for name, index in (*requested.outputs.items(), *(sink[1:] for sink in requested.sinks)):
            values[name, index] = task.own_totals.get((app, name, index), task.values[index])
        values = self._crossings.added_to(values)
        missing = [value for value in values.values() if isinstance(value, Missing)]
        output_values = {name: values[name, index] for name, index in requested.outputs.items()}
        view_moves = task.view_moves(app)
        self.count_rates.note_view(self.channel.camera, task.info, moves=view_moves)
        elapsed_ns = now_ns - task.started_ns
        problem = None if missing else _encoding_problem(output_values)
        outputs = None
        if missing:
            end = worst(missing)
        elif problem is not None:
            end = End("failed", problem)
        else:
            end, outputs = End("late" if now_ns > pending.deadline_ns else "ok"), output_values
            self.latency.add(elapsed_ns)
        times, rungs = (
            _total_times(task.times, elapsed_ns),
            task.rungs_of(app) if task.rungs else (),
        )
        result_record = record(
            app, self.channel.camera, task.info, end, outputs, provenance, times, rungs
        )
        if self.count_rates.problem:
            result_record = UnreliableRecord(**msgspec.structs.asdict(result_record))
        if outputs is None:
            declared = [
                (sink, result_record) for sink in dict.fromkeys(s for s, *_ in requested.sinks)
            ]
        else:
            declared = [
                (s, _with_output(result_record, name, values[name, i]))
                for s, name, i in requested.sinks
            ]
        result = FrameResult(result_record, outputs, declared, task.regions_of(app))
        if end.state == "failed":
            self.last_failure, self.is_failing = (now_ns, end.reason or ""), True
        elif outputs is not None:
            self.is_failing = False
        is_delivered = self.channel.close(task.info, end)
        if outputs is None or not is_delivered:
            self._crossings.keep(values)
        if is_delivered:
            self.last_rung = result_record.rung, result_record.accuracy
            delivered = result
            if result_record.outputs is not None:
                self.last_outputs = result_record.outputs
                origin = ResultOrigin(
                    requested.outputs, task.stages, task.values, task.view, view_moves
                )
                delivered = replace(result, origin=origin)
            # The result may wait for an older one, and so outlive its task.
            if task.lease is not None:
                task.lease.retain()
            if not self._order.settle(task.key, (task.info, delivered, task.lease)):
                self._hand_over(task.info, delivered, task.lease)
        return result

    def release(self, now_ns: int) -> None:
        """Delivers the records that are next in order."""
        for _, result in self._order.ready(now_ns):
            if result is not None:
                self._hand_over(*result)

    def _hand_over(self, info: FrameInfo, result: FrameResult, lease: FrameLease | None) -> None:
        try:
            self._deliver(result, partial(self.channel.delivered, info))
        finally:
            if lease is not None:
                lease.release()


def _total_times(stage_times: Iterable[Times], elapsed_ns: int) -> StageTimes:
    queue = prepare = infer = decode = wire = 0
    for times in stage_times:
        queue += times.queue
        prepare += times.prepare
        infer += times.infer
        decode += times.decode
        wire += times.wire
    return StageTimes(
        queue=queue,
        prepare=prepare,
        infer=infer,
        decode=decode,
        wire=wire,
        total=max(0, elapsed_ns),
    )


def _with_output(result_record: ResultRecord, output: str, value: Any) -> ResultRecord:
    """Returns a copy of the record *result_record* with one output and a distinct id, because a
    sink may receive several for one frame.
    """
    return msgspec.structs.replace(
        result_record, id=f"{result_record.id}/{output}", outputs={output: _json(value)}
    )


def _encoding_problem(outputs: Mapping[str, Any]) -> str | None:
    """Returns why *outputs* cannot be encoded, or None. Custom operators may return any type."""
    for name, value in outputs.items():
        built_in = isinstance(value, Detections) and not value.attributes
        if not built_in and not _has_json_form(value):
            kind = type(value).__name__
            qualifier = "and its content" if hasattr(value, "to_json") else "which"
            return f"output {name!r} is a {kind}, {qualifier} has no JSON form"
    return None


def _has_json_form(value: Any) -> bool:
    try:
        encode(_of_users(value))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return False
    return True


def _of_users(value: Any) -> Any:
    """Returns the part of *value* that may come from a custom operator."""
    if isinstance(value, Measurement):
        return plain(value.fields)
    if isinstance(value, Detections):
        return plain(value.attributes)
    return None if hasattr(value, "to_json") else value


class ResultsRing:
    """Publishes frame results in ``NAME.results`` for the firmware that writes the ring *ring*.

    The firmware may restart at any time. *epoch_of* maps an incarnation to the ring's epoch. A
    result carries the application's first detections (tracks are preferred) and the first two
    integers of its first measurement. All measurements, and outputs that are a number or a text, go
    to ``NAME.measure``. If another agent owns the results ring, that is logged once and opening is
    retried. Owned by the dispatcher.
    """

    def __init__(self, ring: str, camera: str, epoch_of: Callable[[int], int]) -> None:
        self._ring = ring
        self._camera = camera
        self._epoch_of = epoch_of
        self._writer: ResultWriter | None = None
        self._try_at_ns = 0
        self._failure_logged = False

    def publish(self, result: FrameResult) -> None:
        """Publishes a frame's result. Never blocks or raises."""
        if self._writer is None and time.monotonic_ns() >= self._try_at_ns:
            self._open()
        if self._writer is None:
            return
        record, values = result.record, result.values or {}
        try:
            self._writer.publish(
                record.sequence,
                record.captured.mono_ns,
                record.state,
                _detections(values),
                epoch=max(0, self._epoch_of(record.incarnation)),
                measure=_measure(values),
                application=record.app,
                camera=self._camera,
                measurements=measurements_of(result),
            )
        except RingFull as error:
            log.debug("camera %s: a result was not sent to its firmware: %s", self._camera, error)
        except RingError as error:
            if not self._failure_logged:
                log.warning("camera %s: %s; its firmware misses them", self._camera, error)
            self._failure_logged = True

    def close(self) -> None:
        """Closes the results ring."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def _open(self) -> None:
        try:
            self._writer, self._failure_logged = ResultWriter(self._ring), False
        except (RingError, OSError) as error:
            self._try_at_ns = time.monotonic_ns() + _TRY_AGAIN_NS
            if not self._failure_logged:
                log.warning("camera %s: %s; its firmware receives no results", self._camera, error)
            self._failure_logged = True


def measurements_of(result: FrameResult) -> dict[str, Any]:
    """Returns the outputs that firmware receives by name, as JSON values."""
    return {
        name: _json(value)
        for name, value in (result.values or {}).items()
        if isinstance(value, (Measurement, int, float, str))
    }


def _detections(values: Mapping[str, Any]) -> Detections | None:
    outputs = [value for value in values.values() if isinstance(value, Detections)]
    return next(
        (value for value in outputs if value.track_ids is not None), next(iter(outputs), None)
    )


def _measure(values: Mapping[str, Any]) -> tuple[int, int]:
    for value in values.values():
        if isinstance(value, Measurement):
            first, second, *_ = *(n for n in value.fields.values() if type(n) is int), 0, 0
            return first, second
    return 0, 0


class ResultStore:
    """Delivers each record to its sinks, and tracks the frames whose records are not yet written.

    A frame's journal entry is cleared (see :meth:`Channel.delivered`) once its record is in every
    file, in the history and in every outbox on disk. Owned by the dispatcher, except for
    :meth:`start`, :meth:`open_declared`, :meth:`stats` and :meth:`close`.

    Attributes:
        sinks: All open sinks.
        shared_sinks: The sinks that receive the records of all applications.
        listeners: Called with every result. They must neither block nor raise.
        service_sinks: Those among its sinks that a service fills. A reload leaves them open.
        journal: None if no result outlives the process.
        incarnations: Each camera's last incarnation, including earlier runs.
        jobs: On a standing node, stores results for the cluster's administrators.
        is_backed_up: Returns whether a reader of frames, rather than of records, is behind.
    """

    def __init__(self, config: Config, shared_sinks: Sequence[Sink] = ()) -> None:
        self._state = state_directory(config.node)
        outbox = config.outbox
        self._limits = OutboxLimits(records=outbox.records, bytes=outbox.megabytes << 20)
        self.sinks = SinkSet(self._state, self._limits)
        self.shared_sinks = list(shared_sinks)
        self.listeners: list[Callable[[FrameResult], None]] = []
        self.service_sinks: Sequence[Sink] = ()
        self.jobs: JobResults | None = None
        self.is_backed_up: Callable[[], bool] = lambda: False
        self.journal: Journal | None = None
        self.incarnations: dict[str, int] = {}
        self._rings: dict[str, ResultsRing] = {}
        self._recovery = CrashRecovery()
        self._awaited: deque[tuple[dict[Outbox, int], Callable[[], None]]] = deque()

    def start(
        self,
        plan: ExecutionPlan,
        *,
        node: str,
        out: Path | None,
        on_result: Callable[[dict[str, Any]], object] | None,
        history: Sink | None = None,
        standing: bool = False,
    ) -> None:
        """Opens the journal and the sinks of a run: those of *plan*, *out*, *on_result* and the
        *history*.

        Frames that an earlier run left open get their records. A *standing* node's sinks can
        change, so it has one journal for all of them. Raises SinkError.
        """
        if out is not None:
            self.shared_sinks.append(self.sinks.open("jsonl", {"path": out}))
        if on_result is not None:
            self.shared_sinks.append(self.sinks.open("callback", {"function": on_result}))
        if history is not None:
            self.sinks.add(history)
            self.shared_sinks.append(history)
        if standing:
            self.jobs = JobResults(self._state / "jobs", self._limits)
        sinks = {*self.shared_sinks, *self.open_declared(plan)}
        if not standing and not any(sink.is_durable for sink in sinks):
            return
        files = sorted({sink.target for sink in sinks if sink.writes_file})
        name = "node" if standing else _journal_name(files, plan)
        self.journal = Journal(self._state / "ledger", name, partial(self._recover, plan, node))
        self.incarnations = dict(read_tail(files).incarnations)
        for camera, number in self.journal.incarnations.items():
            self.incarnations[camera] = max(number, self.incarnations.get(camera, 0))

    def _recover(self, plan: ExecutionPlan, node: str, entries: Sequence[UnfinishedEntry]) -> None:
        if not entries:
            return
        end = End("failed", f"{node}: {_RESTART}")
        self._recovery = CrashRecovery(record(*entry, end) for entry in entries)
        self._recovery.complete(self.shared_sinks)
        if self.jobs is not None:
            self.jobs.put_missing(self._recovery.records)
        self.open_declared(plan)
        outboxes = [sink.outbox for sink in self.sinks.opened() if sink.is_durable]
        until = time.monotonic() + _RECOVER_S
        while (
            any(outbox.settled() < outbox.added for outbox in outboxes) and time.monotonic() < until
        ):
            time.sleep(0.01)  # outboxes signal new records, not that they have left memory

    def open_declared(self, plan: ExecutionPlan) -> list[Sink]:
        """Returns the sinks that *plan* declares, in its order. Raises SinkError, UsageError."""
        sinks = [self.sinks.open(planned.kind, planned.params) for planned in plan.sinks]
        self._recovery.complete_declared(plan, sinks, done=self.shared_sinks)
        return sinks

    def rotate(self, results: ResultsConfig) -> None:
        """Applies the rotation of *results* to its file, and to no other."""
        size = None if results.max_size is None else parse_size(results.max_size)
        for sink in self.sinks.opened():
            if isinstance(sink, JsonLinesSink):
                is_named = (
                    results.out and Path(results.out).resolve() == Path(sink.target).resolve()
                )
                rotation = Rotation(size, results.max_age, results.backups)
                sink.set_rotation(rotation if is_named else Rotation())

    def note_incarnation(self, camera: str, number: int) -> None:
        """Records that *camera* reached incarnation *number*."""
        if self.incarnations.get(camera, 0) < number:
            self.incarnations[camera] = number
            if self.journal is not None:
                self.journal.note_incarnation(camera, number)

    def open_ring(self, camera: str, ring: str, epoch_of: Callable[[int], int]) -> None:
        """Starts publishing *camera*'s results to the firmware that writes *ring*."""
        self._rings[camera] = ResultsRing(ring, camera, epoch_of)

    def close_ring(self, camera: str) -> None:
        """Closes the results ring of *camera*, if it has one."""
        if camera in self._rings:
            self._rings.pop(camera).close()

    def deliver(self, result: FrameResult, forget: Callable[[], None]) -> None:
        """Passes *result* to its sinks, and calls *forget* once its journal entry can
        be cleared.
        """
        ring = self._rings.get(result.record.camera)
        if ring is not None:
            ring.publish(result)
        for listener in self.listeners:
            listener(result)
        outboxes: set[Outbox] = set()
        if self.jobs is not None and (job := self.jobs.outbox(result.record.app)) is not None:
            self.jobs.put(result.record)
            outboxes.add(job)
        for sink, sink_record in (
            *((sink, result.record) for sink in self.shared_sinks),
            *result.declared,
        ):
            sink.put(sink_record)
            if sink.is_durable:
                outboxes.add(sink.outbox)
        if not outboxes:
            forget()
            return
        self._awaited.append(({outbox: outbox.added for outbox in outboxes}, forget))
        if len(self._awaited) > _AWAITED:
            self._awaited.popleft()[1]()

    def frames_allowed(self, camera: str, streams: Mapping[tuple[str, str], ResultStream]) -> int:
        """Returns how many more frames the lossless *camera* may start without a consumer losing a
        result. *streams* are the node's, by application and camera."""
        if self.is_backed_up():
            return 0
        allowed = sys.maxsize
        for sink in self._pacing_sinks():
            own = [stream.undelivered for (_, name), stream in streams.items() if name == camera]
            undelivered = sum(stream.undelivered for stream in streams.values())
            room = sink.outbox.room()
            # Within the room that is left, and within its share, so that no camera starves.
            fitting = min((room - undelivered) // len(own), max(1, room // len(streams)) - max(own))
            is_idle = not undelivered and not sink.outbox.counts().pending
            allowed = min(allowed, 1 if is_idle and fitting < 1 else fitting)
        return allowed

    @property
    def has_waiting_callbacks(self) -> bool:
        """Returns whether a working callback has not yet received all of its records."""
        return any(sink.paces_files and sink.stats().pending for sink in self.sinks.opened())

    def _pacing_sinks(self) -> list[Sink]:
        return [sink for sink in (*self.shared_sinks, *self.sinks.opened()) if sink.paces_files]

    def acknowledge(self) -> None:
        """Clears the journal entries whose records have reached all durable sinks."""
        if self.journal is not None:
            self.journal.retry()
        while self._awaited and all(o.settled() >= n for o, n in self._awaited[0][0].items()):
            self._awaited.popleft()[1]()

    def forget(self, sinks: Iterable[Sink]) -> None:
        """Stops waiting for *sinks*, which are closed."""
        for sink in sinks:
            for awaited, _ in self._awaited:
                awaited.pop(sink.outbox, None)
        self.acknowledge()

    def stats(self) -> dict[str, SinkStats]:
        """Returns each sink's delivery counters, by name."""
        return {**self.sinks.stats(), **({} if self.jobs is None else self.jobs.stats())}

    def close(self, timeout: float) -> None:
        """Flushes for up to *timeout* seconds, and closes all sinks.

        A standing node keeps its journal if a record was not delivered. Other journals are removed,
        because the next run with the same file may have different applications.
        """
        for camera in list(self._rings):
            self.close_ring(camera)
        self.sinks.close(timeout)
        if self.jobs is not None:
            self.jobs.close(timeout)
        self.acknowledge()
        if self.journal is not None:
            self.journal.close(clean=self.jobs is None or not self._awaited)


def _journal_name(files: Sequence[str], plan: ExecutionPlan) -> str:
    """Returns a name that is stable across runs with the same files or, without files, the same
    applications and cameras.
    """
    identity = [str(Path(file).resolve()) for file in files] or [
        f"{a}@{c}" for a, c in plan.outputs
    ]
    return hashlib.sha256("\n".join(sorted(identity)).encode()).hexdigest()[:16]
