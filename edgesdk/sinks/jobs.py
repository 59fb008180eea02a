"""Buffers the results of assigned applications until the client that assigned them reads them."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import msgspec

from edgesdk.errors import UsageError
from edgesdk.sinks.outbox import DiskOutbox, OutboxLimits
from edgesdk.support.files import free_bytes
from edgesdk.support.records import ResultRecord, SinkStats

BATCH_BYTES = 8 << 20
_BATCH_RECORDS = 4096
_MAX_BYTES = 1 << 30
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class ResultBatch(msgspec.Struct, frozen=True, kw_only=True):
    """The next results of a job, oldest first.

    records: :class:`~edgesdk.support.records.ResultRecord` values in msgpack, with images as bytes.
    offset: pass it in the next request to acknowledge these records.
    left: the number of records still pending after these.
    discarded: records discarded for lack of space since the node started.
    """

    records: list[bytes]
    offset: int
    left: int
    discarded: int


class JobResults:
    """Stores records in *folder*, with one bounded disk outbox per job. Thread-safe.

    A job is an application of an assignment, identified by its name there. Records survive
    restarts.
    """

    def __init__(self, folder: Path, limits: OutboxLimits) -> None:
        self._folder = folder
        # Records include images and must be kept while the client is offline.
        room = min(_MAX_BYTES, free_bytes(folder) // 10)
        self._limits = replace(limits, bytes=max(limits.bytes, room))
        self._lock = threading.Lock()
        self._is_closed = False
        self._active_jobs: frozenset[str] = frozenset()
        self._jobs: dict[str, DiskOutbox] = {}
        self._oversized: dict[str, int] = {}
        for file in folder.glob("*.sqlite"):
            self._open(file.stem)

    def activate(self, jobs: Iterable[str]) -> None:
        """Starts storing the results of *jobs*. Those of other jobs are kept until they are read.

        Raises SinkError if the directory is unusable.
        """
        with self._lock:
            if self._is_closed:  # the node was stopped during an assignment
                return
            self._active_jobs = frozenset(jobs)
            for job in self._active_jobs - self._jobs.keys():
                self._open(job)
            for job in self._jobs.keys() - self._active_jobs:
                self._forget_if_empty(job)

    def outbox(self, job: str) -> DiskOutbox | None:
        """Returns the outbox of *job*; None if there is no such job."""
        return self._jobs.get(job)

    def put_missing(self, records: Iterable[ResultRecord]) -> None:
        """Stores those of *records* that their jobs have not stored before a crash."""
        stored = set().union(*(outbox.recent_ids() for outbox in self._jobs.values()))
        for record in records:
            if record.id not in stored:
                self.put(record)

    def put(self, record: ResultRecord) -> None:
        """Stores *record* if its application is a job. Never blocks."""
        outbox = self._jobs.get(record.app)
        if outbox is None:
            return
        data = msgspec.msgpack.encode(record)
        if len(data) > BATCH_BYTES:
            self._oversized[record.app] = self._oversized.get(record.app, 0) + 1
        else:
            outbox.put(record.id, "", data)

    def read(self, job: str, offset: int) -> ResultBatch:
        """Deletes the acknowledged results up to *offset* and returns the next ones.

        Raises UsageError for an unknown job.
        """
        with self._lock:
            outbox = self._jobs.get(job)
            if outbox is None:
                available = ", ".join(sorted(self._jobs)) or "none"
                raise UsageError(f"this node has no results for job {job!r}; jobs: {available}")
            while True:
                entries = outbox.peek(_BATCH_RECORDS, BATCH_BYTES)
                acknowledged = [e.sequence for e in entries if e.sequence <= offset]
                if not acknowledged:
                    break
                outbox.remove(acknowledged)
            counts = outbox.counts()
            if not entries and job not in self._active_jobs:
                self._forget_if_empty(job)
            return ResultBatch(
                records=[entry.payload for entry in entries],
                offset=entries[-1].sequence if entries else offset,
                left=max(0, counts.pending - len(entries)),
                discarded=counts.discarded + self._oversized.get(job, 0),
            )

    def stats(self) -> dict[str, SinkStats]:
        """Returns the statistics of each job, under names such as ``job:people``."""
        by_name = {}
        for job, outbox in list(self._jobs.items()):
            counts = outbox.counts()
            by_name[f"job:{job}"] = SinkStats(
                name=f"job:{job}",
                kind="job",
                target="its operator",
                state="delivering",
                delivered=0,
                pending=counts.pending,
                discarded=counts.discarded + self._oversized.get(job, 0),
                retries=0,
                undurable=counts.undurable,
                last_error=counts.error,
            )
        return by_name

    def close(self, timeout: float) -> None:
        """Writes buffered records to disk."""
        with self._lock:
            for outbox in self._jobs.values():
                outbox.close(timeout)
            self._jobs = {}
            self._is_closed = True

    def _open(self, job: str) -> None:
        if _NAME.fullmatch(job):
            outbox = DiskOutbox(self._folder / f"{job}.sqlite", self._limits)
            self._jobs = {**self._jobs, job: outbox}

    def _forget_if_empty(self, job: str) -> None:
        if self._jobs[job].counts().pending:
            return
        outbox = self._jobs[job]
        self._jobs = {name: outbox for name, outbox in self._jobs.items() if name != job}
        outbox.close(1.0)
        for file in self._folder.glob(f"{job}.sqlite*"):
            file.unlink(missing_ok=True)
