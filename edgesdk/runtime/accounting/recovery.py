"""Completes the records of frames that were open when the previous process was killed.

Sinks write at different moments, so some may have a frame's record and others not. Each durable
sink that lacks it gets the record from one that has it, or else a ``failed`` record.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from edgesdk.graph.plan import ExecutionPlan, PlannedSink
from edgesdk.sinks import Sink
from edgesdk.support.records import ResultRecord

log = logging.getLogger(__name__)

_READ_S = 5.0


class CrashRecovery:
    """Holds the *failed* records of the open frames, until each has reached its sinks."""

    def __init__(self, failed: Iterable[ResultRecord] = ()) -> None:
        self.records = list(failed)
        """The record of each frame; the real one once :meth:`complete` has found it."""

    def complete(self, sinks: Sequence[Sink]) -> None:
        """Brings the *sinks* that receive every record up to date."""
        stored = {sink: _stored_in(sink, self.records) for sink in sinks}
        for index, record in enumerate(self.records):
            for lines in stored.values():
                with suppress(KeyError, msgspec.DecodeError):
                    self.records[index] = msgspec.json.decode(lines[record.id], type=ResultRecord)
                    break

        for record in self.records:
            # A callback keeps nothing, and has probably had the real record.
            was_written = any(record.id in lines for lines in stored.values())
            for sink in sinks:
                if record.id not in stored[sink] and (sink.is_durable or not was_written):
                    sink.put(record)

    def complete_declared(
        self, plan: ExecutionPlan, sinks: Sequence[Sink], done: Sequence[Sink]
    ) -> None:
        """Brings the *sinks* that *plan* declares, in its order, up to date, except those *done*.

        Applications that are deployed or assigned start later, so their records wait for their
        plan.
        """
        due = [record for record in self.records if (record.app, record.camera) in plan.outputs]
        self.records = [
            record for record in self.records if (record.app, record.camera) not in plan.outputs
        ]
        if not due:
            return

        for sink in dict.fromkeys(sinks):
            if sink not in done:
                pairs = zip(plan.sinks, sinks, strict=True)
                streams = [planned_sink for planned_sink, opened in pairs if opened is sink]
                _complete_sink(sink, streams, plan, due)


def _complete_sink(
    sink: Sink, streams: Sequence[PlannedSink], plan: ExecutionPlan, records: Sequence[ResultRecord]
) -> None:
    """Gives *sink*, which receives *streams*, what it lacks of *records*."""
    stored = _stored_in(sink, records)
    for record in records:
        if record.id in stored or (record.outputs is not None and not sink.is_durable):
            continue
        missing_by_id = {}
        for stream in streams:
            missing = _record_for(stream, plan, record, stored)
            if missing is not None:
                missing_by_id[missing.id] = missing
        for missing in missing_by_id.values():
            sink.put(missing)


def _record_for(
    stream: PlannedSink, plan: ExecutionPlan, record: ResultRecord, stored: dict[str, bytes]
) -> ResultRecord | None:
    """Returns what the sink of *stream* lacks of *record*."""
    stream_id = f"{record.id}/{stream.output}"
    if (stream.application, stream.camera) != (record.app, record.camera) or stream_id in stored:
        return None
    if record.outputs is None:
        return record
    outputs = plan.outputs[record.app, record.camera]
    name = next((name for name, operator in outputs.items() if operator == stream.operator), None)
    if name is None:
        reason = "restart: the process ended before this sink had the frame's result"
        return msgspec.structs.replace(record, state="failed", reason=reason, outputs=None)
    if name not in record.outputs:  # the frame did not pass the stream's selectors
        return None
    return msgspec.structs.replace(
        record, id=stream_id, outputs={stream.output: record.outputs[name]}
    )


def _stored_in(sink: Sink, records: Sequence[ResultRecord]) -> dict[str, bytes]:
    """Calls :meth:`Sink.stored`, without letting a disk that hangs prevent the start."""
    results: list[dict[str, bytes]] = []
    reader = threading.Thread(
        target=lambda: results.append(sink.stored(records)), name="recovery", daemon=True
    )
    reader.start()
    reader.join(_READ_S)
    if not results:
        log.warning("sink %s does not respond, so it may get some records twice", sink.name)
    return results[0] if results else {}
