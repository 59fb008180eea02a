"""Delivers records: the part that all sinks share, and the set of a node's sinks.

A :class:`Sink` has an outbox and a thread that hands what waits there to its
:class:`RecordWriter`, oldest first. Delivery is at least once: a record leaves the outbox when the
writer has acknowledged it, so a crash between the two delivers it again, under the same id.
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
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from edgesdk import deprecated
from edgesdk.errors import UsageError
from edgesdk.records import ResultRecord, SinkState, SinkStats, encode, record_id
from edgesdk.redaction import redact, redact_url
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits

Record = ResultRecord | Mapping[str, Any]

_log = logging.getLogger("edgesdk.sinks")

THREAD_NAME = "sink "  # followed by the sink's own
_BACKOFF_FIRST_S = 0.25
_IDLE_S = 60.0
_QUIET_S = 10.0


class WriterUnavailable(Exception):
    """Reports that nothing can be delivered now; *retry_after*: the receiver's seconds."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


@dataclass
class DeliveryReport:
    """Says what became of a batch: *done* are sequences that were delivered, *refused* those that
    never will be, with the reason.

    What is in neither is tried again, after a pause that *away* explains.
    """

    done: list[int] = field(default_factory=list)
    refused: dict[int, str] = field(default_factory=dict)
    away: WriterUnavailable | None = None


class RecordWriter(ABC):
    """Writes records to one receiver: the part of a sink that is its own.

    A subclass names its *kind* and *target* and writes :meth:`deliver`; the rest has defaults. One
    thread calls it, except for :meth:`abort`.
    """

    kind: str
    target: str  # without credentials
    writes_file = False  # the file *target*: a frame is remembered until its record is in there
    secrets: frozenset[str] = frozenset()  # to be hidden in messages of libraries
    batch_records = 64
    batch_bytes = 1 << 20
    longest_pause_s = 30.0  # between two tries

    def open(self) -> None:  # noqa: B027  # nothing to check is as good
        """Checks at once whether this can ever work; raises SinkError or UsageError if not."""

    def route(self, record: Record) -> str:
        """Returns what the receiver needs to know of a record beside its bytes, such as a topic."""
        return ""

    def encode(self, record: Record) -> bytes:
        """Returns the bytes that :meth:`deliver` is given of a record; pictures are base64."""
        return encode(record)

    @abstractmethod
    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        """Delivers what it can, in bounded time; any exception means: none, try again."""

    def abort(self) -> None:  # noqa: B027
        """Makes a :meth:`deliver` in progress end soon; called from another thread."""

    def close(self) -> None:  # noqa: B027
        """Releases what it holds; idempotent."""


class Sink:
    """Delivers an application's records through *writer*, and keeps them in *outbox* until they
    arrived. Thread-safe.

    ``start`` raises :class:`~edgesdk.errors.SinkError` where it can never work. ``put`` never
    blocks and never raises. What was not delivered when it closes stays in the outbox, if that is
    on disk.
    """

    @deprecated.keyword("Sink(receiver=)", "receiver", "writer")
    def __init__(self, name: str, writer: RecordWriter, outbox: Outbox) -> None:
        self.name = name
        self.kind = writer.kind
        self.target = writer.target
        # A receiver written for release 161d4af has neither of these.
        self.writes_file: bool = getattr(writer, "writes_file", False)
        self._encode = getattr(writer, "encode", encode)
        self._writer = writer
        self._outbox = outbox
        self._state: SinkState = "starting"
        self._lock = threading.Lock()
        self._delivered = 0
        self._refused = 0
        self._unwritable = 0
        self._retries = 0
        self._last_error: str | None = None
        self._quiet_until = 0.0
        self._discards_told = 0
        self._closing = threading.Event()
        self._try_now = threading.Event()
        self._empty = threading.Condition(self._lock)
        self._thread = threading.Thread(target=self._run, name=f"{THREAD_NAME}{name}", daemon=True)

    def start(self) -> None:
        """Begins to deliver, on a thread of its own. Raises SinkError or UsageError where it
        never can.
        """
        self._writer.open()
        self._thread.start()

    def put(self, record: Record) -> None:
        """Takes a record on its way; never blocks, never raises. Any thread."""
        try:
            writer = self._writer
            self._outbox.put(record_id(record), writer.route(record), self._encode(record))
        except Exception as error:
            with self._lock:
                self._unwritable += 1
            self._tell(f"a record that cannot be written is discarded: {error}")

    def flush(self, timeout: float) -> bool:
        """Waits until all put so far was delivered or discarded; False if time ran out first."""
        deadline = time.monotonic() + timeout
        self._try_now.set()
        with self._empty:
            while self._outbox.counts().pending:
                left = deadline - time.monotonic()
                if left <= 0 or not self._thread.is_alive():
                    return False
                self._empty.wait(min(left, 0.05))
        return True

    def close(self, timeout: float = 1.0) -> None:
        """Stops within *timeout* seconds; a receiver that answers may use half. Idempotent."""
        deadline = time.monotonic() + timeout
        if self._state == "delivering" or not self._retries:
            self.flush(timeout / 2)
        self._closing.set()
        self._try_now.set()
        self._outbox.wake()
        if self._thread.is_alive():
            self._writer.abort()
            self._thread.join(max(0.0, deadline - time.monotonic()))
        self._outbox.close(max(0.1, deadline - time.monotonic()))
        with self._lock:
            self._state = "closed"

    def stats(self) -> SinkStats:
        """Returns where it stands now. Any thread."""
        counts = self._outbox.counts()
        with self._lock:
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

    def _run(self) -> None:
        failures = 0
        while not self._closing.is_set():
            if self._outbox.wait(_IDLE_S):
                self._tell_discards()
                delivery = self._deliver()
                if delivery.away is None:
                    failures = 0
                else:
                    failures = 1 if delivery.done or delivery.refused else failures + 1
                    self._pause(failures, delivery.away)
        self._writer.close()

    def _deliver(self) -> DeliveryReport:
        """Delivers the oldest records."""
        entries = self._outbox.peek(self._writer.batch_records, self._writer.batch_bytes)
        if not entries:
            # It said that something waits: the disk will not show it, and must not be asked in a
            # tight loop.
            error = self._outbox.counts().error
            return DeliveryReport(away=None if error is None else WriterUnavailable(error))
        try:
            delivery = self._writer.deliver(entries)
        except WriterUnavailable as away:
            delivery = DeliveryReport(away=away)
        except Exception as error:
            delivery = DeliveryReport(away=WriterUnavailable(f"{type(error).__name__}: {error}"))
        if len(delivery.done) + len(delivery.refused) < len(entries) and delivery.away is None:
            delivery.away = WriterUnavailable("the receiver did not acknowledge every record")
        delivered = self._outbox.remove(delivery.done)
        refused = self._outbox.remove(delivery.refused)
        with self._empty:
            self._delivered += delivered
            self._refused += refused
            if delivery.away is None:
                self._state = "delivering"
            elif not self._closing.is_set():
                self._state = "retrying"
                self._retries += 1
            if delivered and delivery.away is None and not delivery.refused:
                self._last_error = None
            self._empty.notify_all()
        for reason in set(delivery.refused.values()):
            self._tell(f"refused permanently and discarded: {reason}")
        return delivery

    def _pause(self, failures: int, away: WriterUnavailable) -> None:
        if self._closing.is_set():
            return
        self._tell(str(away), log=failures == 1)
        pause = min(self._writer.longest_pause_s, _BACKOFF_FIRST_S * 2.0 ** min(failures - 1, 20))
        pause *= random.uniform(0.8, 1.2)  # noqa: S311  # spreads the nodes, hides nothing
        self._try_now.wait(max(pause, away.retry_after))
        self._try_now.clear()

    def _tell_discards(self) -> None:
        discarded = self._outbox.counts().discarded
        more = discarded - self._discards_told
        if more and self._say(f"the outbox is full: {more} of the oldest records were discarded"):
            self._discards_told = discarded

    def _tell(self, text: str, *, log: bool = True) -> None:
        text = redact(text, self._writer.secrets)
        with self._lock:
            self._last_error = text
        if log:
            self._say(text)

    def _say(self, text: str) -> bool:
        """Logs *text* unless a line was logged a moment ago: not one line for each record."""
        now = time.monotonic()
        with self._lock:
            if now < self._quiet_until:
                return False
            self._quiet_until = now + _QUIET_S
        _log.warning("sink %s: %s", self.name, text)
        return True


def close_all(sinks: Iterable[Sink], timeout: float) -> None:
    """Flushes and closes *sinks*, all at once, within about *timeout* seconds."""
    deadline = time.monotonic() + timeout
    closers = [threading.Thread(target=s.close, args=(timeout,), daemon=True) for s in sinks]
    for thread in closers:
        thread.start()
    for thread in closers:
        thread.join(max(0.0, deadline - time.monotonic()))


_PASSWORD = re.compile(r"^(\w+://)([^/:@]*):[^/]*@")


class SinkSet:
    """Opens sinks by kind and parameters; equal ones are the same sink. Thread-safe.

    Outboxes lie in the folder ``outbox`` of *state*, one file for each place; a password may
    change over a restart. *limits* bound each outbox.
    """

    def __init__(self, state: Path, limits: OutboxLimits | None = None) -> None:
        self._outboxes = state / "outbox"
        self._limits = limits or OutboxLimits()
        self._sinks: dict[object, Sink] = {}
        self._lock = threading.Lock()

    def open(self, kind: str, params: Mapping[str, Any]) -> Sink:
        """Returns the started sink of *kind* (jsonl, callback, mqtt, webhook).

        params: ``path``; ``function``; ``url`` and ``topic``; ``url`` and perhaps ``batch`` and
        ``headers``. Raises SinkError or UsageError where it can never work.
        """
        key: object = kind, tuple(sorted((name, repr(value)) for name, value in params.items()))
        if "path" in params:
            key = kind, os.path.realpath(params["path"])
        elif kind == "callback":
            key = kind, params["function"]
        with self._lock:
            if key not in self._sinks:
                sink = self._new(kind, params)
                try:
                    sink.start()
                except BaseException:
                    sink.close(0.1)
                    raise
                self._sinks[key] = sink
            return self._sinks[key]

    def add(self, sink: Sink) -> None:
        """Starts *sink*, which no application declared, and keeps it with the others."""
        with self._lock:
            sink.start()
            self._sinks[sink.name] = sink

    def opened(self) -> list[Sink]:
        with self._lock:
            return list(self._sinks.values())

    def stats(self) -> dict[str, SinkStats]:
        """Returns where each sink stands, by its name, which is unique within the set."""
        with self._lock:
            return {sink.name: sink.stats() for sink in self._sinks.values()}

    def close_some(self, sinks: Iterable[Sink], timeout: float) -> None:
        """Closes *sinks* only; equal ones that are opened later are new."""
        leaving = set(sinks)
        with self._lock:
            close_all(leaving, timeout)
            self._sinks = {key: sink for key, sink in self._sinks.items() if sink not in leaving}

    def close(self, timeout: float = 1.5) -> None:
        """Delivers what can be delivered within *timeout* seconds, and stops; the rest is kept."""
        with self._lock:
            close_all(self._sinks.values(), timeout)

    def _new(self, kind: str, params: Mapping[str, Any]) -> Sink:
        if kind == "jsonl":
            from edgesdk.sinks.jsonl import JsonLinesSink

            path = Path(params["path"])
            return JsonLinesSink(path, name=self._name(f"jsonl:{path}"), limits=self._limits)
        if kind == "callback":
            from edgesdk.sinks.callback import CallbackSink

            function = params["function"]
            called = getattr(function, "__qualname__", type(function).__name__)
            return CallbackSink(function, name=self._name(f"callback:{called}"))
        if kind not in ("mqtt", "webhook"):
            raise UsageError(f"sink {kind!r}: expected jsonl, callback, mqtt or webhook")
        url, topic = params["url"], params.get("topic")
        where = redact_url(url) if topic is None else f"{redact_url(url)}/{topic}"
        options: dict[str, Any] = {
            "outbox": self._outbox(kind, url, *([] if topic is None else [topic])),
            "name": self._name(f"{kind}:{where}"),
            "limits": self._limits,
            **params,
        }
        if kind == "webhook":
            from edgesdk.sinks.webhook import WebhookSink

            return WebhookSink(**options)
        from edgesdk.sinks.mqtt import MqttSink

        return MqttSink(**options)

    def _name(self, wanted: str) -> str:
        taken = {sink.name for sink in self._sinks.values()}
        names = (wanted if n == 1 else f"{wanted}#{n}" for n in range(1, len(taken) + 2))
        return next(name for name in names if name not in taken)

    def _outbox(self, kind: str, url: str, *more: str) -> Path:
        """Returns the outbox of a destination, whose password may change."""
        place = "\n".join((kind, _PASSWORD.sub(r"\1\2@", url), *more))
        return self._outboxes / f"{hashlib.sha256(place.encode()).hexdigest()[:16]}.sqlite"
