"""Passes records to a Python function on a dedicated thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from edgesdk.sinks.base import DeliveryReport, RecordWriter, Sink, WriterUnavailable
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits

_ATTEMPTS = 3


class CallbackSink(Sink):
    """Calls *function* with each record on a dedicated thread.

    Each call receives a new dict (docs/reference/result-records.md). If the function raises, it is
    retried, and after three attempts the record is discarded and counted. A slow function does not
    block live cameras: records are buffered up to *limits*, and then the oldest are discarded.
    Lossless sources wait for it, unless it is failing.
    """

    def __init__(
        self,
        function: Callable[[dict[str, Any]], object],
        *,
        name: str | None = None,
        limits: OutboxLimits | None = None,
    ) -> None:
        writer = _FunctionWriter(function)
        outbox = Outbox(limits or OutboxLimits(records=10_000))
        super().__init__(name or f"callback:{writer.target}", writer, outbox)

    @property
    def paces_files(self) -> bool:
        return self._last_error is None


class _FunctionWriter(RecordWriter):
    kind = "callback"
    batch_records = 1
    batch_bytes = 1 << 30
    longest_pause_s = 2.0

    def __init__(self, function: Callable[[dict[str, Any]], object]) -> None:
        self.target = getattr(function, "__qualname__", None) or type(function).__name__
        self._function = function
        self._attempts = (0, 0)  # the latest record's sequence number, and its attempts

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        (entry,) = entries
        sequence, attempts = self._attempts
        attempts = attempts + 1 if sequence == entry.sequence else 1
        self._attempts = (entry.sequence, attempts)
        try:
            self._function(msgspec.json.decode(entry.payload))
        except Exception as error:
            text = f"{self.target} raised {type(error).__name__}: {error}"
            if attempts >= _ATTEMPTS:
                return DeliveryReport(refused={entry.sequence: f"{text} (record {entry.id})"})
            raise WriterUnavailable(text) from error
        return DeliveryReport(done=[entry.sequence])
