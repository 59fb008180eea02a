"""Builds result records, and delivers them to sinks and firmware in capture order.

The *ledger* counts how each frame ends, with one *channel* per application and camera. Its
*journal* keeps the frames whose records are not yet on disk, so that a run after a crash can give
them one. Each sink has an *outbox*: its queue of undelivered records.
"""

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
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from edgesdk.capture import Kind, Source
from edgesdk.config import Config, ResultsConfig
from edgesdk.core.results import ResultWriter
from edgesdk.core.ring import RingFull
from edgesdk.errors import RingError
from edgesdk.graph import execution_id
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator, PlannedRung
from edgesdk.runtime.accounting.count_rates import CountRates
from edgesdk.runtime.accounting.crossings import UnreportedCrossings
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.accounting.ledger import Channel, End, Journal, UnfinishedEntry, read_tail
from edgesdk.runtime.accounting.recovery import CrashRecovery
from edgesdk.runtime.execution.request import Execution, Times, version_of
from edgesdk.runtime.node_spec import state_directory
from edgesdk.runtime.pipeline.frame_views import FrameLease
from edgesdk.runtime.pipeline.stages import (
    FrameTask,
    Missing,
    PendingResult,
    RequestedOutputs,
    Stage,
    combined_end,
)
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
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement, plain

log = logging.getLogger(__name__)

_RING_RETRY_NS = SECOND
_RESTART_REASON = "restart: the process ended before this frame had its result"
_MAX_UNWRITTEN_FRAMES = 8192
"""The limit on frames whose records await their sinks. Beyond it, the oldest counts as written."""
_RECOVERY_TIMEOUT_S = 2.0
"""How long the records of an earlier run may take to reach the disk before its journal is reset."""
_RECOVERY_POLL_S = 0.01

_OutputValues = dict[tuple[str, int], Any]
"""The values of an application's outputs and sinks, by (output name, stage index)."""


def decoder_of(source: Source) -> str:
    """Names the libraries that decode a source, live or recorded.

    The text is hashed into execution ids.
    """
    if source.kind in (Kind.RING, Kind.SYNTHETIC):
        return str(source.kind.value)
    libraries = ("av", "opencv-contrib-python-headless")
    parts = [f"{name} {version_of(name)}" for name in libraries]
    # Resizing the planes gives slightly different pixels than resizing a converted frame.
    parts.append("YUV planes")
    if source.decode == "auto":
        parts.append("any chip")
    return ", ".join(parts)


def provenance(
    operator: PlannedOperator, execution: Execution, *, decoder: str, offload: Offload | None = None
) -> Provenance:
    """Returns one operator's provenance. Without *offload*, it is the same for a camera's frames.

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
    """Returns the record of one frame.

    *outputs* are values of :mod:`edgesdk.values` by name, or None. *rungs* are the degradation
    levels at which its inferences ran.
    """
    json_outputs = None
    if outputs is not None:
        json_outputs = {name: _to_json(value) for name, value in outputs.items()}

    rung_number = 0
    accuracy = 1.0
    if rungs:
        rung_number = max(rung.number for rung in rungs)
        accuracy = round(math.prod((rung.accuracy for rung in rungs), start=1.0), 4)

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
        outputs=json_outputs,
        provenance=list(provenance),
        timings_ns=times,
        rung=rung_number,
        accuracy=accuracy,
    )


def _to_json(value: Any) -> Any:
    to_json = getattr(value, "to_json", None)
    return value if to_json is None else to_json()


T = TypeVar("T")


class Sequencer(Generic[T]):
    """Reorders one camera's results for one consumer.

    Keys are announced in order, "settled" with their results in any order, and released in order. A
    missing key is skipped only once its deadline has passed and a newer result is waiting behind
    it. Pure (``now_ns`` is an argument) and not thread-safe.
    """

    def __init__(self) -> None:
        self._deadlines_ns: dict[int, int] = {}  # of all unreleased keys, in order
        self._results: dict[int, T] = {}
        self._last_key = -1

    def __len__(self) -> int:
        """Returns the number of keys that were announced and not yet released."""
        return len(self._deadlines_ns)

    def expect(self, key: int, deadline_ns: int) -> None:
        """Announces *key*, which must be greater than all earlier keys, with its deadline."""
        if key <= self._last_key:
            raise ValueError(f"key {key} after {self._last_key}")
        self._last_key = key
        self._deadlines_ns[key] = deadline_ns

    def settle(self, key: int, value: T) -> bool:
        """Stores the result for *key*. Returns False if it was already skipped or settled."""
        if key not in self._deadlines_ns or key in self._results:
            return False
        self._results[key] = value
        return True

    def ready(self, now_ns: int) -> list[tuple[int, T | None]]:
        """Releases the keys whose turn has come, each with its result or, if skipped, None."""
        released: list[tuple[int, T | None]] = []
        while self._results:
            key, deadline_ns = next(iter(self._deadlines_ns.items()))
            if key not in self._results and deadline_ns > now_ns:
                break
            del self._deadlines_ns[key]
            released.append((key, self._results.pop(key, None)))
        return released


class ResultOrigin(NamedTuple):
    """Holds how a frame's outputs were computed. Its pixels are valid only during the delivery.

    Attributes:
        outputs: The index of the stage behind each output, by name.
        values: The value of each of *stages*, by index.
        view: The frame, if the pipeline keeps its pixels.
        view_moves: Whether counting is suspended, because the whole view moves.
        contexts: The context of each built-in tracker among *stages*, by index.
    """

    outputs: Mapping[str, int]
    stages: Sequence[Stage]
    values: Mapping[int, Any]
    view: FrameView | None
    view_moves: bool = False
    contexts: Mapping[int, TrackContext] = MappingProxyType({})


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
        self.last_rung = (0, 1.0)
        """The degradation level and accuracy of the last record."""
        self.last_failure = (0, "")
        """The time and reason of the last failed frame."""
        self.is_failing = False
        """Whether no frame has produced a result since then."""
        self._deliver = deliver
        self._unreported_crossings = UnreportedCrossings()
        self._sequencer: Sequencer[tuple[FrameInfo, FrameResult, FrameLease | None]] = Sequencer()

    @property
    def undelivered(self) -> int:
        """Returns the number of frames that are in flight, or wait for an older one."""
        return len(self._sequencer)

    def open(self, task: FrameTask, deadline_ns: int) -> None:
        """Opens a frame's ledger entry."""
        self.channel.open(task.info)
        self._sequencer.expect(task.key, deadline_ns)

    def close(
        self, task: FrameTask, pending: PendingResult, provenance: Sequence[Provenance], now_ns: int
    ) -> FrameResult:
        """Completes *task* for this application and returns its result.

        All stages that the application needs must have finished.
        """
        app = self.channel.app
        camera = self.channel.camera
        requested = pending.requested
        values = self._unreported_crossings.added_to(self._values_of(task, requested))
        view_moves = task.view_moves(app)
        self.count_rates.note_view(camera, task.info, moves=view_moves)

        end, outputs = _end_and_outputs(values, requested, is_late=now_ns > pending.deadline_ns)
        elapsed_ns = now_ns - task.started_ns
        if outputs is not None:
            self.latency.add(elapsed_ns)

        times = _total_times(task.times, elapsed_ns)
        rungs = task.rungs_of(app) if task.rungs else ()
        result_record = record(app, camera, task.info, end, outputs, provenance, times, rungs)
        if self.count_rates.problem:
            result_record = UnreliableRecord(**msgspec.structs.asdict(result_record))
        sink_records = _sink_records(result_record, requested, values)
        result = FrameResult(result_record, outputs, sink_records, task.regions_of(app))

        if end.state == "failed":
            self.last_failure = (now_ns, end.reason or "")
            self.is_failing = True
        elif outputs is not None:
            self.is_failing = False

        is_deliverable = self.channel.close(task.info, end)
        if outputs is None or not is_deliverable:
            self._unreported_crossings.keep(values)  # for the next result
        if is_deliverable:
            self._queue_for_delivery(task, requested, result, view_moves)
        return result

    def release(self, now_ns: int) -> None:
        """Delivers the records that are next in order."""
        for _, delivery in self._sequencer.ready(now_ns):
            if delivery is not None:
                self._hand_over(*delivery)

    def _values_of(self, task: FrameTask, requested: RequestedOutputs) -> _OutputValues:
        app = self.channel.app
        names_and_stages = list(requested.outputs.items())
        names_and_stages += [(name, index) for _, name, index in requested.sinks]
        return {
            (name, index): task.output_totals.get((app, name, index), task.values[index])
            for name, index in names_and_stages
        }

    def _queue_for_delivery(
        self, task: FrameTask, requested: RequestedOutputs, result: FrameResult, view_moves: bool
    ) -> None:
        """Queues *result* in capture order, or delivers it now if its turn has been skipped."""
        self.last_rung = (result.record.rung, result.record.accuracy)
        if result.record.outputs is not None:
            self.last_outputs = result.record.outputs
            origin = ResultOrigin(
                requested.outputs, task.stages, task.values, task.view, view_moves, task.contexts
            )
            result = replace(result, origin=origin)

        # The result may wait for an older one, and so outlive its task.
        if task.lease is not None:
            task.lease.retain()
        if not self._sequencer.settle(task.key, (task.info, result, task.lease)):
            self._hand_over(task.info, result, task.lease)

    def _hand_over(self, info: FrameInfo, result: FrameResult, lease: FrameLease | None) -> None:
        try:
            self._deliver(result, partial(self.channel.delivered, info))
        finally:
            if lease is not None:
                lease.release()


def _end_and_outputs(
    values: _OutputValues, requested: RequestedOutputs, *, is_late: bool
) -> tuple[End, dict[str, Any] | None]:
    """Returns how a frame ends, and its outputs by name unless it was dropped or has failed."""
    missing_values = [value for value in values.values() if isinstance(value, Missing)]
    if missing_values:
        return combined_end(missing_values), None

    outputs = {name: values[name, index] for name, index in requested.outputs.items()}
    problem = _encoding_problem(outputs)
    if problem is not None:
        return End("failed", problem), None
    return End("late" if is_late else "ok"), outputs


def _sink_records(
    result_record: ResultRecord, requested: RequestedOutputs, values: _OutputValues
) -> list[tuple[Sink, ResultRecord]]:
    """Returns the records for the sinks that an application's streams declare.

    Each declaration gets a record with its one output. A record without outputs goes to each sink
    only once.
    """
    if result_record.outputs is None:
        distinct_sinks = dict.fromkeys(sink for sink, _, _ in requested.sinks)
        return [(sink, result_record) for sink in distinct_sinks]
    return [
        (sink, _with_output(result_record, name, values[name, index]))
        for sink, name, index in requested.sinks
    ]


def _total_times(stage_times: Iterable[Times], elapsed_ns: int) -> StageTimes:
    queue = 0
    prepare = 0
    infer = 0
    decode = 0
    wire = 0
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
    """Returns a copy of *result_record* with only one output.

    It has a distinct id, because a sink may receive several for one frame.
    """
    return msgspec.structs.replace(
        result_record, id=f"{result_record.id}/{output}", outputs={output: _to_json(value)}
    )


def _encoding_problem(outputs: Mapping[str, Any]) -> str | None:
    """Returns why *outputs* cannot be encoded, or None. Custom operators may return any type."""
    for name, value in outputs.items():
        is_built_in = isinstance(value, Detections) and not value.attributes
        if not is_built_in and not _has_json_form(value):
            kind = type(value).__name__
            qualifier = "and its content" if hasattr(value, "to_json") else "which"
            return f"output {name!r} is a {kind}, {qualifier} has no JSON form"
    return None


def _has_json_form(value: Any) -> bool:
    try:
        encode(_custom_part(value))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return False
    return True


def _custom_part(value: Any) -> Any:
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
        self._retry_at_ns = 0
        self._has_logged_failure = False

    def publish(self, result: FrameResult) -> None:
        """Publishes a frame's result. Never blocks or raises."""
        if self._writer is None and time.monotonic_ns() >= self._retry_at_ns:
            self._open()
        if self._writer is None:
            return

        record = result.record
        values = result.values or {}
        try:
            self._writer.publish(
                record.sequence,
                record.captured.mono_ns,
                record.state,
                _main_detections(values),
                epoch=max(0, self._epoch_of(record.incarnation)),
                measure=_first_two_integers(values),
                application=record.app,
                camera=self._camera,
                measurements=measurements_of(result),
            )
        except RingFull as error:
            log.debug("camera %s: a result was not sent to its firmware: %s", self._camera, error)
        except RingError as error:
            if not self._has_logged_failure:
                log.warning("camera %s: %s; its firmware misses them", self._camera, error)
            self._has_logged_failure = True

    def close(self) -> None:
        """Closes the results ring."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def _open(self) -> None:
        try:
            self._writer = ResultWriter(self._ring)
            self._has_logged_failure = False
        except (RingError, OSError) as error:
            self._retry_at_ns = time.monotonic_ns() + _RING_RETRY_NS
            if not self._has_logged_failure:
                log.warning("camera %s: %s; its firmware receives no results", self._camera, error)
            self._has_logged_failure = True


def measurements_of(result: FrameResult) -> dict[str, Any]:
    """Returns the outputs that firmware receives by name, as JSON values."""
    return {
        name: _to_json(value)
        for name, value in (result.values or {}).items()
        if isinstance(value, (Measurement, int, float, str))
    }


def _main_detections(values: Mapping[str, Any]) -> Detections | None:
    """Returns the first output with tracks, or else the first with detections."""
    outputs = [value for value in values.values() if isinstance(value, Detections)]
    for detections in outputs:
        if detections.track_ids is not None:
            return detections
    return outputs[0] if outputs else None


def _first_two_integers(values: Mapping[str, Any]) -> tuple[int, int]:
    """Returns the first two integer fields of the first measurement; 0 for each that it lacks."""
    for value in values.values():
        if isinstance(value, Measurement):
            integers = [field for field in value.fields.values() if type(field) is int]
            integers += (0, 0)
            return integers[0], integers[1]
    return 0, 0


class _UnwrittenFrame(NamedTuple):
    """A frame whose records are in the outboxes of durable sinks, but perhaps not on disk."""

    outbox_positions: dict[Outbox, int]
    """The number of records that each outbox had received, up to and including this frame's."""
    clear_journal_entry: Callable[[], None]

    def is_written(self) -> bool:
        return all(outbox.settled() >= count for outbox, count in self.outbox_positions.items())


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
        jobs: Stores results for the cluster's administrators. Only a *standing* node has it: one
            whose applications and sinks can change while it runs.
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
        self._rings: dict[str, ResultsRing] = {}  # by camera
        self._recovery = CrashRecovery()
        self._unwritten: deque[_UnwrittenFrame] = deque()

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
        """Opens the journal, and the sinks of *plan*, *out*, *on_result* and the *history*.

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
        if standing or any(sink.is_durable for sink in sinks):
            files = sorted({sink.target for sink in sinks if sink.writes_file})
            self._open_journal(plan, node, files, standing=standing)

    def _open_journal(
        self, plan: ExecutionPlan, node: str, files: list[str], *, standing: bool
    ) -> None:
        """Opens the journal, and reads the cameras' incarnations from it and the result *files*."""
        name = "node" if standing else _journal_name(files, plan)
        self.journal = Journal(self._state / "ledger", name, partial(self._recover, plan, node))
        self.incarnations = dict(read_tail(files).incarnations)
        for camera, number in self.journal.incarnations.items():
            self.incarnations[camera] = max(number, self.incarnations.get(camera, 0))

    def _recover(self, plan: ExecutionPlan, node: str, entries: Sequence[UnfinishedEntry]) -> None:
        """Records the frames that an earlier run left open as failed, in every sink."""
        if not entries:
            return
        end = End("failed", f"{node}: {_RESTART_REASON}")
        self._recovery = CrashRecovery(record(*entry, end) for entry in entries)
        self._recovery.complete(self.shared_sinks)
        if self.jobs is not None:
            self.jobs.put_missing(self._recovery.records)
        self.open_declared(plan)

        # This polls, because outboxes signal new records, but not that they have left memory.
        outboxes = [sink.outbox for sink in self.sinks.opened() if sink.is_durable]
        give_up_s = time.monotonic() + _RECOVERY_TIMEOUT_S
        while any(outbox.settled() < outbox.added for outbox in outboxes):
            if time.monotonic() >= give_up_s:
                break
            time.sleep(_RECOVERY_POLL_S)

    def open_declared(self, plan: ExecutionPlan) -> list[Sink]:
        """Returns the sinks that *plan* declares, in its order. Raises SinkError, UsageError."""
        sinks = [self.sinks.open(planned.kind, planned.params) for planned in plan.sinks]
        self._recovery.complete_declared(plan, sinks, done=self.shared_sinks)
        return sinks

    def rotate(self, results: ResultsConfig) -> None:
        """Applies the rotation of *results* to its file, and to no other."""
        max_size = None if results.max_size is None else parse_size(results.max_size)
        for sink in self.sinks.opened():
            if not isinstance(sink, JsonLinesSink):
                continue
            if results.out and Path(results.out).resolve() == Path(sink.target).resolve():
                sink.set_rotation(Rotation(max_size, results.max_age, results.backups))
            else:
                sink.set_rotation(Rotation())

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
        """Passes *result* to its sinks, and calls *forget* once the journal may drop its frame."""
        ring = self._rings.get(result.record.camera)
        if ring is not None:
            ring.publish(result)
        for listener in self.listeners:
            listener(result)

        durable_outboxes = self._put_records(result)
        if not durable_outboxes:
            forget()
            return

        positions = {outbox: outbox.added for outbox in durable_outboxes}
        self._unwritten.append(_UnwrittenFrame(positions, forget))
        if len(self._unwritten) > _MAX_UNWRITTEN_FRAMES:
            self._unwritten.popleft().clear_journal_entry()

    def _put_records(self, result: FrameResult) -> set[Outbox]:
        """Queues the records of *result* for their sinks. Returns the durable outboxes used."""
        durable_outboxes: set[Outbox] = set()
        if self.jobs is not None:
            job_outbox = self.jobs.outbox(result.record.app)
            if job_outbox is not None:
                self.jobs.put(result.record)
                durable_outboxes.add(job_outbox)

        sink_records = [(sink, result.record) for sink in self.shared_sinks]
        sink_records += result.declared
        for sink, sink_record in sink_records:
            sink.put(sink_record)
            if sink.is_durable:
                durable_outboxes.add(sink.outbox)
        return durable_outboxes

    def frames_allowed(self, camera: str, streams: Mapping[tuple[str, str], ResultStream]) -> int:
        """Returns how many more frames *camera* may start without a consumer losing a result.

        The camera is "lossless": it waits for its consumers. *streams* are the node's, by
        application and camera.
        """
        if self.is_backed_up():
            return 0
        return min(
            (_frames_fitting(sink.outbox, camera, streams) for sink in self._pacing_sinks()),
            default=sys.maxsize,
        )

    @property
    def has_waiting_callbacks(self) -> bool:
        """Returns whether a working callback has not yet received all of its records."""
        return any(sink.paces_files and sink.stats().pending for sink in self.sinks.opened())

    def _pacing_sinks(self) -> list[Sink]:
        """Returns the sinks for which lossless sources wait."""
        return [sink for sink in (*self.shared_sinks, *self.sinks.opened()) if sink.paces_files]

    def acknowledge(self) -> None:
        """Clears the journal entries whose records have reached all durable sinks."""
        if self.journal is not None:
            self.journal.retry()
        while self._unwritten and self._unwritten[0].is_written():
            self._unwritten.popleft().clear_journal_entry()

    def forget(self, sinks: Iterable[Sink]) -> None:
        """Stops waiting for *sinks*, which are closed."""
        for sink in sinks:
            for frame in self._unwritten:
                frame.outbox_positions.pop(sink.outbox, None)
        self.acknowledge()

    def stats(self) -> dict[str, SinkStats]:
        """Returns each sink's delivery counters, by name."""
        stats = dict(self.sinks.stats())
        if self.jobs is not None:
            stats.update(self.jobs.stats())
        return stats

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
            self.journal.close(clean=self.jobs is None or not self._unwritten)


def _frames_fitting(
    outbox: Outbox, camera: str, streams: Mapping[tuple[str, str], ResultStream]
) -> int:
    """Returns for how many more frames of *camera* the *outbox* has room. It may be negative."""
    # Each frame yields one record for each of the camera's streams.
    camera_backlogs = [
        stream.undelivered for (_, name), stream in streams.items() if name == camera
    ]
    total_backlog = sum(stream.undelivered for stream in streams.values())
    room = outbox.room()

    # Within the room that is left, and within a stream's share of it, so that no camera starves.
    frames_in_room = (room - total_backlog) // len(camera_backlogs)
    frames_in_share = max(1, room // len(streams)) - max(camera_backlogs)
    frames = min(frames_in_room, frames_in_share)

    is_idle = not total_backlog and not outbox.counts().pending
    return max(1, frames) if is_idle else frames


def _journal_name(files: Sequence[str], plan: ExecutionPlan) -> str:
    """Returns a name that is stable across runs with the same result *files*.

    Without files, it is stable across runs with the same applications and cameras.
    """
    if files:
        identity = [str(Path(file).resolve()) for file in files]
    else:
        identity = [f"{app}@{camera}" for app, camera in plan.outputs]
    return hashlib.sha256("\n".join(sorted(identity)).encode()).hexdigest()[:16]
