"""Builds result records, and releases them in capture order.

The *ledger* counts how each frame ends, with one *channel* per application and camera.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
import numpy as np

from edgesdk.capture import Kind, Source
from edgesdk.graph import execution_id
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.plan import PlannedOperator, PlannedRung
from edgesdk.runtime.accounting.count_rates import CountRates
from edgesdk.runtime.accounting.crossings import UnreportedCrossings, unknown_count
from edgesdk.runtime.accounting.event_outputs import EventOutputs
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.accounting.ledger import Channel, End
from edgesdk.runtime.accounting.model_use import ModelUseCounts
from edgesdk.runtime.execution.request import Execution, Times, version_of
from edgesdk.runtime.pipeline.frame_task import FrameTask, Missing, PendingResult, combined_end
from edgesdk.runtime.pipeline.frame_views import FrameLease
from edgesdk.runtime.pipeline.stages import RequestedOutputs, Stage
from edgesdk.sinks import Sink
from edgesdk.support.images.opencv import active_wheel
from edgesdk.support.records import (
    CaptureTime,
    ModelListRecord,
    Offload,
    Provenance,
    ResultRecord,
    StageTimes,
    UnreliableModelListRecord,
    UnreliableRecord,
    encode,
)
from edgesdk.values import Detections, Measurement, plain

_OutputValues = dict[tuple[str, int], Any]
"""The values of an application's outputs and sinks, by (output name, stage index)."""


def decoder_of(source: Source) -> str:
    """Names the libraries that decode a source, live or recorded.

    The text is hashed into execution ids.
    """
    if source.kind in (Kind.RING, Kind.SYNTHETIC):
        return str(source.kind.value)
    parts = [f"av {version_of('av')}", str(active_wheel())]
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
        json_outputs = {name: json_value(value) for name, value in outputs.items()}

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


def json_value(value: Any) -> Any:
    if isinstance(value, np.generic):  # such as the result of a comparison
        return plain(value)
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

    def withdraw(self, key: int) -> None:
        """Forgets the unsettled *key*, which then is no reason to skip an older one."""
        self._deadlines_ns.pop(key, None)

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
        frame: Tells the frame from all others of this process.
    """

    outputs: Mapping[str, int]
    stages: Sequence[Stage]
    values: Mapping[int, Any]
    view: FrameView | None
    view_moves: bool = False
    contexts: Mapping[int, TrackContext] = MappingProxyType({})
    frame: int = 0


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
        self.model_use = ModelUseCounts()
        self.events = EventOutputs(channel.app, channel.camera)
        self.last_outputs: dict[str, Any] = {}
        """The latest value of each output."""
        self.unknown_conditions = 0
        """The crossings and entries that were not counted, because their condition was unknown."""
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
        for (name, _), value in values.items():
            self.events.note(name, value, task.info.capture_utc_ns, now_ns)

        end, outputs = _end_and_outputs(values, requested, is_late=now_ns > pending.deadline_ns)
        self.unknown_conditions += sum(map(unknown_count, (outputs or {}).values()))
        elapsed_ns = now_ns - task.started_ns
        if outputs is not None:
            self.latency.add(elapsed_ns)

        times = _total_times(task.times, elapsed_ns)
        rungs = task.rungs_of(app)
        result_record = record(app, camera, task.info, end, outputs, provenance, times, rungs)
        if outputs is not None and any(rung.model for rung in rungs):
            self.model_use.add(rungs)
            record_type = UnreliableModelListRecord if self.count_rates.problem else ModelListRecord
            fields = msgspec.structs.asdict(result_record)
            result_record = record_type(**fields, model_shares=self.model_use.shares)
        elif self.count_rates.problem:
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
            latest = self.last_outputs | result.record.outputs
            self.last_outputs = {one: latest[one] for one in requested.all_names if one in latest}
            origin = ResultOrigin(
                requested.outputs,
                task.stages,
                task.values,
                task.view,
                view_moves,
                task.contexts,
                task.key,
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
        result_record, id=f"{result_record.id}/{output}", outputs={output: json_value(value)}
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
    return None if hasattr(value, "to_json") else json_value(value)
