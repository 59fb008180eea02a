"""Delivers result records to their sinks, also across a crash.

The ledger's *journal* keeps the frames whose records are not yet on disk, so that the next run can
give them one. Each sink has an *outbox*: its queue of undelivered records.
"""

from __future__ import annotations

import hashlib
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.config import Config, ResultsConfig, state_directory
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.accounting.failing_streams import FailureTracker
from edgesdk.runtime.accounting.ledger import End, Journal, UnfinishedEntry, read_tail
from edgesdk.runtime.accounting.recovery import CrashRecovery
from edgesdk.runtime.delivery.results import FrameResult, ResultStream, record
from edgesdk.runtime.delivery.results_ring import ResultsRing
from edgesdk.sinks import Sink, SinkSet
from edgesdk.sinks.jobs import JobResults
from edgesdk.sinks.jsonl import JsonLinesSink
from edgesdk.sinks.outbox import Outbox, OutboxLimits
from edgesdk.sinks.rotation import Rotation
from edgesdk.support.durations import parse_size
from edgesdk.support.records import SinkStats

_RESTART_REASON = "restart: the process ended before this frame had its result"
_MAX_UNWRITTEN_FRAMES = 8192
"""The limit on frames whose records await their sinks. Beyond it, the oldest counts as written."""
_RECOVERY_TIMEOUT_S = 2.0
"""How long the records of an earlier run may take to reach the disk before its journal is reset."""
_RECOVERY_POLL_S = 0.01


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
        failing_streams: Knows the streams whose results have long been failures. Any thread.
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
        self.failing_streams = FailureTracker()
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
        self.failing_streams.note(result, time.monotonic())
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
