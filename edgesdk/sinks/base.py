"""The delivery logic common to all sinks, and the set of a node's sinks.

A :class:`Sink` has an outbox and a thread that passes pending records to its :class:`RecordWriter`,
oldest first. Delivery is at least once: a record is removed from the outbox only after the writer
has acknowledged it, so after a crash it may be delivered again with the same id.
"""

from __future__ import annotations

import hashlib
import logging
import os
import random
import re
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from edgesdk.errors import EdgeError, SinkError, UsageError
from edgesdk.sinks.outbox import DiskOutbox, Outbox, OutboxCounts, OutboxEntry, OutboxLimits
from edgesdk.sinks.silence import Silence
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.records import ResultRecord, SinkState, SinkStats, encode, record_id
from edgesdk.support.redaction import redact, redact_url

Record = ResultRecord | Mapping[str, Any]

_log = logging.getLogger("edgesdk.sinks")

THREAD_NAME = "sink "  # prefix; the sink's name follows
_BACKOFF_FIRST_S = 0.25
_COLLECT_S = 0.05
_STEADY_WRITES = 16  # this many writes in quick succession make a steady stream
_IDLE_S = 60.0
_LOG_INTERVAL_S = 10.0


class WriterUnavailable(Exception):
    """The receiver is temporarily unavailable. *retry_after* is its requested delay in seconds."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class OutcomeUnknown(WriterUnavailable):
    """The receiver has not answered a request, so it may or may not have taken the records."""

    def __init__(
        self, message: str, retry_after: float = 0.0, *, silence: Silence | None = None
    ) -> None:
        super().__init__(message, retry_after)
        self.silence = silence


@dataclass
class DeliveryReport:
    """The outcome of delivering a batch.

    *done* holds the sequence numbers that were delivered, and *refused* those that were permanently
    rejected, with the reason. All others are retried after a pause; *away* gives the cause.
    """

    done: list[int] = field(default_factory=list)
    refused: dict[int, str] = field(default_factory=dict)
    away: WriterUnavailable | None = None


class RecordWriter(ABC):
    """Writes records to one receiver: the protocol-specific part of a sink.

    A subclass sets *kind* and *target* and implements :meth:`deliver`. The other methods have
    defaults. :meth:`deliver` and :meth:`close` are called on the sink's thread, :meth:`open` on the
    thread that starts the node, and :meth:`route` and :meth:`encode` on the dispatcher.
    """

    kind: str
    target: str  # without credentials
    # If true, *target* is a file, and a frame stays in the journal until its record is written.
    writes_file = False
    secrets: frozenset[str] = frozenset()  # redacted from library error messages
    batch_records = 64
    batch_bytes = 1 << 20
    longest_pause_s = 30.0  # maximum delay between retries

    def open(self) -> None:  # noqa: B027  # optional for subclasses
        """Validates the configuration. Raises SinkError or UsageError if it can never work."""

    def route(self, record: Record) -> str:
        """Returns routing information that is stored with a record, such as an MQTT topic."""
        return ""

    def encode(self, record: Record) -> bytes:
        """Serializes a record to the payload passed to :meth:`deliver`. Images are base64."""
        return encode(record)

    @abstractmethod
    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport | None:
        """Delivers as many records as possible in bounded time.

        Returns None if all were delivered. On an exception all are retried.
        """

    def abort(self) -> None:  # noqa: B027
        """Interrupts a running :meth:`deliver`. Called from another thread."""

    def close(self) -> None:  # noqa: B027
        """Releases the writer's resources. Idempotent."""


class Sink:
    """Delivers records through *writer*, buffering them in *outbox* until they are acknowledged.

    Thread-safe. ``start`` raises :class:`~edgesdk.errors.SinkError` if the configuration can never
    work. ``put`` never blocks or raises. Records that are undelivered at close remain in the outbox
    if it is on disk.
    """

    def __init__(self, name: str, writer: RecordWriter, outbox: Outbox) -> None:
        self.name = name
        self.kind = writer.kind
        self.target = writer.target
        self.writes_file = writer.writes_file
        self._writer = writer
        self.outbox = outbox
        self.is_durable = self.writes_file or isinstance(outbox, DiskOutbox)
        """Whether its records outlive the process once they have left the outbox's memory."""
        self._state: SinkState = "starting"
        self._lock = threading.Lock()
        self._delivered = 0
        self._refused = 0
        self._unwritable = 0
        self._being_removed = 0  # records being removed from the outbox and not yet counted
        self._retries = 0
        self._last_error: str | None = None
        self._quiet_until = 0.0
        self._discards_logged = 0
        self._written_at = 0.0
        self._quick_writes = 0
        self._failures = 0  # of deliveries in a row
        self._try_now = threading.Event()
        self._empty = threading.Condition(self._lock)
        self._loop = BackgroundLoop(
            f"{THREAD_NAME}{name}", self._deliver_next, 0.0, on_stop=writer.close
        )

    @property
    def paces_files(self) -> bool:
        """Returns whether lossless sources wait for it, so that it discards no record."""
        return False

    def start(self) -> None:
        """Starts the delivery thread. Raises SinkError or UsageError if it can never work."""
        self._writer.open()
        self._loop.start()

    def put(self, record: Record) -> None:
        """Queues a record for delivery. Thread-safe; never blocks or raises."""
        try:
            writer = self._writer
            self.outbox.put(record_id(record), writer.route(record), self._writer.encode(record))
        except Exception as error:
            with self._lock:
                self._unwritable += 1
            self._record_error(f"discarded a record that cannot be serialized: {error}")

    def stored(self, records: Sequence[ResultRecord]) -> dict[str, bytes]:
        """Returns the latest records by id, so that they are not put again after a crash.

        They include at least those of the frames of *records*. A value is the record as JSON, or
        empty if the sink knows only the id.
        """
        return dict.fromkeys(self.outbox.recent_ids(), b"")

    def retry_now(self) -> None:
        """Ends the pause after a failed delivery. Thread-safe."""
        self._try_now.set()

    def flush(self, timeout: float) -> bool:
        """Waits until all queued records are delivered or discarded. Returns False on timeout."""
        deadline = time.monotonic() + timeout
        self._try_now.set()
        with self._empty:
            while self._counts().pending:
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0 or not self._loop.is_running:
                    return False
                self._empty.wait(min(remaining_s, 0.05))
        return True

    def close(self, timeout: float = 1.0) -> None:
        """Stops within *timeout* seconds, using up to half of that time to deliver. Idempotent."""
        deadline = time.monotonic() + timeout
        if self._state == "delivering" or not self._retries:
            self.flush(timeout / 2)
        self._loop.stop()
        self._try_now.set()
        self.outbox.wake()
        if self._loop.is_running:
            self._writer.abort()
            self._loop.join(max(0.0, deadline - time.monotonic()))
        self.outbox.close(max(0.1, deadline - time.monotonic()))
        with self._lock:
            self._state = "closed"

    def stats(self) -> SinkStats:
        """Returns the sink's state and counters. Thread-safe."""
        with self._lock:
            counts = self._counts()
            return SinkStats(
                name=self.name,
                kind=self.kind,
                target=self.target,
                writes_file=self.writes_file,
                state=self._state,
                delivered=self._delivered,
                pending=counts.pending,
                discarded=counts.discarded + self._refused + self._unwritable,
                retries=self._retries,
                undurable=counts.undurable,
                last_error=counts.error or self._last_error,
            )

    def _counts(self) -> OutboxCounts:
        """Returns the outbox's counts, in which a record is pending until it has been counted as
        delivered or discarded. Requires _lock, which is not held while the disk is written."""
        counts = self.outbox.counts()
        return replace(counts, pending=max(counts.pending, self._being_removed))

    def _deliver_next(self) -> None:
        if not self.outbox.wait(_IDLE_S):
            return
        self._log_discards()
        delivery = self._deliver()
        if delivery.away is None:
            self._failures = 0
            self._collect()
        else:
            self._failures = 1 if delivery.done or delivery.refused else self._failures + 1
            self._pause(self._failures, delivery.away)

    def _collect(self) -> None:
        """Lets a steady stream of records accumulate between writes to a file: waking this thread
        for each one costs more than encoding and writing it."""
        previous_write_at = self._written_at
        self._written_at = time.monotonic()
        if self._written_at - previous_write_at < 2 * _COLLECT_S:
            self._quick_writes += 1
        else:
            self._quick_writes = 0

        if (
            self.writes_file
            and self._quick_writes > _STEADY_WRITES
            and not self.outbox.counts().pending
        ):
            self._try_now.wait(_COLLECT_S)
            self._try_now.clear()

    def _deliver(self) -> DeliveryReport:
        """Delivers the oldest records."""
        entries = self.outbox.peek(self._writer.batch_records, self._writer.batch_bytes)
        if not entries:
            # Records are pending but cannot be read from the disk. Back off instead of retrying in
            # a tight loop.
            error = self.outbox.counts().error
            return DeliveryReport(away=None if error is None else WriterUnavailable(error))

        try:
            delivery = _report_of(self._writer.deliver(entries), entries)
        except WriterUnavailable as unavailable:
            delivery = DeliveryReport(away=unavailable)
        except Exception as error:
            delivery = DeliveryReport(away=WriterUnavailable(f"{type(error).__name__}: {error}"))
        if len(delivery.done) + len(delivery.refused) < len(entries) and delivery.away is None:
            delivery.away = WriterUnavailable("the receiver did not acknowledge every record")
        self._settle(delivery)
        return delivery

    def _settle(self, delivery: DeliveryReport) -> None:
        """Removes delivered and rejected records from the outbox, and updates the counters."""
        for reason in set(delivery.refused.values()):
            self._record_error(f"permanently rejected and discarded: {reason}")
        with self._lock:
            self._being_removed = len(delivery.done) + len(delivery.refused)
        delivered = self.outbox.remove(delivery.done)
        refused = self.outbox.remove(delivery.refused)

        with self._empty:
            self._being_removed = 0
            self._delivered += delivered
            self._refused += refused
            if delivery.away is None:
                self._state = "delivering"
            elif not self._loop.is_stopped:
                self._state = "retrying"
                self._retries += 1
                self._last_error = redact(str(delivery.away), self._writer.secrets)
            if delivered and delivery.away is None and not delivery.refused:
                self._last_error = None
            self._empty.notify_all()

    def _pause(self, failures: int, unavailable: WriterUnavailable) -> None:
        if self._loop.is_stopped:
            return
        self._record_error(str(unavailable), log=failures == 1)
        pause = backoff_delay(failures, _BACKOFF_FIRST_S, self._writer.longest_pause_s)
        pause *= random.uniform(0.8, 1.2)  # noqa: S311  # jitter, not cryptography
        self._try_now.wait(max(pause, unavailable.retry_after))
        self._try_now.clear()

    def _log_discards(self) -> None:
        discarded = self.outbox.counts().discarded
        new_discards = discarded - self._discards_logged
        if not new_discards:
            return
        text = f"the outbox is full: {new_discards} of the oldest records were discarded"
        if self._log_throttled(text):
            self._discards_logged = discarded

    def _record_error(self, text: str, *, log: bool = True) -> None:
        text = redact(text, self._writer.secrets)
        with self._lock:
            self._last_error = text
        if log:
            self._log_throttled(text)

    def _log_throttled(self, text: str) -> bool:
        """Logs *text*, rate-limited so that a failure does not log one line per record."""
        now = time.monotonic()
        with self._lock:
            if now < self._quiet_until:
                return False
            self._quiet_until = now + _LOG_INTERVAL_S
        _log.warning("sink %s: %s", self.name, text)
        return True


def _report_of(returned: object, entries: Sequence[OutboxEntry]) -> DeliveryReport:
    if returned is None:
        return DeliveryReport(done=[entry.sequence for entry in entries])
    if not isinstance(returned, DeliveryReport):
        raise TypeError(f"deliver returned {returned!r:.60}; expected None or a DeliveryReport")
    return returned


def close_all(sinks: Iterable[Sink], timeout: float) -> None:
    """Flushes and closes *sinks* concurrently, within about *timeout* seconds."""
    deadline = time.monotonic() + timeout
    closers = [threading.Thread(target=s.close, args=(timeout,), daemon=True) for s in sinks]
    for thread in closers:
        thread.start()
    for thread in closers:
        thread.join(max(0.0, deadline - time.monotonic()))


_PASSWORD = re.compile(r"^(\w+://)([^/:@]*):[^/]*@")


class SinkSet:
    """Opens sinks by kind and parameters, sharing one sink among equal requests. Thread-safe.

    Outboxes are stored in the ``outbox`` directory under *state*, one file per destination, and are
    kept if the destination's password changes. *limits* applies to each outbox.
    """

    def __init__(self, state: Path, limits: OutboxLimits | None = None) -> None:
        self._outboxes = state / "outbox"
        self._limits = limits or OutboxLimits()
        self._sinks: dict[object, Sink] = {}
        self._lock = threading.Lock()

    def open(self, kind: str, params: Mapping[str, Any]) -> Sink:
        """Returns the running sink of *kind*: jsonl, callback, mqtt, webhook or sink.

        The parameters are ``path`` for jsonl, ``function`` for callback, ``url`` and ``topic`` for
        mqtt, ``url`` with optional ``batch`` and ``headers`` for webhook, and for sink ``custom``,
        whose ``writer`` is a :class:`RecordWriter`. Raises SinkError or UsageError if the
        configuration can never work.
        """
        key: object = kind, tuple(sorted((name, repr(value)) for name, value in params.items()))
        if "path" in params:
            key = kind, os.path.realpath(params["path"])
        elif kind == "callback":
            key = kind, params["function"]

        with self._lock:
            if key not in self._sinks:
                sink = self._create_sink(kind, params)
                try:
                    sink.start()
                except BaseException as error:
                    sink.close(0.1)
                    if isinstance(error, Exception) and not isinstance(error, EdgeError):
                        text = f"sink {sink.name} cannot be opened: {type(error).__name__}: {error}"
                        raise SinkError(redact(text, sink._writer.secrets)) from error
                    raise
                self._sinks[key] = sink
            return self._sinks[key]

    def add(self, sink: Sink) -> None:
        """Starts and manages a *sink* that no application declared."""
        with self._lock:
            sink.start()
            self._sinks[sink.name] = sink

    def opened(self) -> list[Sink]:
        with self._lock:
            return list(self._sinks.values())

    def stats(self) -> dict[str, SinkStats]:
        """Returns the statistics of each sink by name. Names are unique within the set."""
        with self._lock:
            return {sink.name: sink.stats() for sink in self._sinks.values()}

    def close_some(self, sinks: Iterable[Sink], timeout: float) -> None:
        """Closes only *sinks*. Opening an equal sink later creates a new one."""
        closing = set(sinks)
        with self._lock:
            close_all(closing, timeout)
            self._sinks = {key: sink for key, sink in self._sinks.items() if sink not in closing}

    def close(self, timeout: float = 1.5) -> None:
        """Flushes and stops all sinks within *timeout* seconds. Disk outboxes keep the rest."""
        with self._lock:
            close_all(self._sinks.values(), timeout)

    def _create_sink(self, kind: str, params: Mapping[str, Any]) -> Sink:
        if kind == "jsonl":
            from edgesdk.sinks.jsonl import JsonLinesSink

            path = Path(params["path"])
            return JsonLinesSink(path, name=self._name(f"jsonl:{path}"), limits=self._limits)

        if kind == "callback":
            from edgesdk.sinks.callback import CallbackSink

            function = params["function"]
            function_name = getattr(function, "__qualname__", type(function).__name__)
            return CallbackSink(function, name=self._name(f"callback:{function_name}"))

        if kind == "sink":
            writer: RecordWriter = params["custom"].writer
            outbox = DiskOutbox(self._outbox("sink", writer.target, writer.kind), self._limits)
            sink = Sink(self._name(f"{writer.kind}:{redact(writer.target)}"), writer, outbox)
            sink.target = redact(writer.target)
            return sink

        if kind not in ("mqtt", "webhook"):
            raise UsageError(f"sink {kind!r}: expected jsonl, callback, mqtt or webhook")
        url = params["url"]
        topic = params.get("topic")
        destination = redact_url(url) if topic is None else f"{redact_url(url)}/{topic}"
        options: dict[str, Any] = {
            "outbox": self._outbox(kind, url, *([] if topic is None else [topic])),
            "name": self._name(f"{kind}:{destination}"),
            "limits": self._limits,
            **params,
        }
        if kind == "webhook":
            from edgesdk.sinks.webhook import WebhookSink

            return WebhookSink(**options)
        from edgesdk.sinks.mqtt import MqttSink

        return MqttSink(**options)

    def _name(self, base_name: str) -> str:
        used_names = {sink.name for sink in self._sinks.values()}
        names = (base_name if n == 1 else f"{base_name}#{n}" for n in range(1, len(used_names) + 2))
        return next(name for name in names if name not in used_names)

    def _outbox(self, kind: str, url: str, *parts: str) -> Path:
        """Returns the outbox of a destination, identified without its password."""
        destination = "\n".join((kind, _PASSWORD.sub(r"\1\2@", url), *parts))
        return self._outboxes / f"{hashlib.sha256(destination.encode()).hexdigest()[:16]}.sqlite"
