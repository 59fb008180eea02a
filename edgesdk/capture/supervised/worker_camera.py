"""Keeps a capture worker running for one camera, and turns its reports into a status."""

from __future__ import annotations

import contextlib
import random
import selectors
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from edgesdk.capture.client.inlet import FrameInlet
from edgesdk.capture.demand import DetailRequest, FrameDemand, detail_ring, private_ring
from edgesdk.capture.fork_server import ForkServer
from edgesdk.capture.network.moved_cameras import MovedCameras
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import CameraState, CameraStatus
from edgesdk.capture.supervised.camera import (
    IDLE_TICK_SECONDS,
    TICK_SECONDS,
    StateCallback,
    SupervisedCamera,
)
from edgesdk.capture.v4l2.ports import CameraPort, is_usb_source
from edgesdk.capture.worker_process import WorkerProcess
from edgesdk.core.ring import unlink
from edgesdk.errors import RingError
from edgesdk.support.backoff import Backoff
from edgesdk.support.durations import format_seconds

# A worker that sends no heartbeat for this long is stuck in a library with the GIL, and is killed.
SILENT_WORKER_SECONDS = 8.0
# If a file's worker dies this often without progress, the file has a frame that crashes the
# decoder.
MAX_DEATHS_AT_ONE_FRAME = 3
# How long a worker may take to stop before it is killed.
STOP_SECONDS = 0.6
NO_FRAMES = FrameDemand(rates=())
"""A worker that only records under this demand buffers its packets, and decodes them on request."""


@dataclass
class CaptureServices:
    """Holds what the cameras of one supervisor share.

    Attributes:
        cameras: Returns all of them.
        selector: The data of each key is the call that reads its descriptor.
        fork_server: Used only by the supervisor's thread: the kernel kills a child when the
            thread that started it exits.
        awaits_ended_rings: See :meth:`CaptureSupervisor.await_ended_rings`.
    """

    on_state: StateCallback | None
    cameras: Callable[[], list[SupervisedCamera]]
    selector: selectors.BaseSelector
    fork_server: ForkServer
    moved_cameras: MovedCameras = field(default_factory=MovedCameras)
    awaits_ended_rings: bool = False


class WorkerCamera(SupervisedCamera):
    """Supervises a camera whose *ring* a worker writes. *settings* are further fields of
    WorkerConfig. Any thread may call :meth:`acknowledge` and :meth:`request_detail`.

    Attributes:
        inlet: Receives the frames of a ``client:`` source.
        port: That of a USB camera.
    """

    def __init__(
        self,
        name: str,
        source: Source,
        ring: str,
        slots: int,
        settings: dict[str, Any],
        demand: FrameDemand | None,
        services: CaptureServices,
    ) -> None:
        super().__init__(name, source, ring, services.on_state)
        self.demand = demand
        self.worker: WorkerProcess | None = None
        self.port = CameraPort(name, source) if is_usb_source(source) else None
        is_client = source.kind is Kind.CLIENT
        self.inlet = FrameInlet(source.location, f"{ring}.in") if is_client else None
        self._slots = slots
        self._settings = settings
        self._services = services

        self._located: Source | None = None  # what the worker reads, perhaps at another address
        self._moves = 0  # the restarts that were due to a changed address
        self._backoff = Backoff(random.random)
        self._restart_at = 0.0  # 0 unless a restart is scheduled
        self._last_report: CameraStatus | None = None  # of the current worker
        # Each worker counts from zero, so its counters are added to those in this status.
        self._status_at_start = CameraStatus()
        # The ring's sequence number before this camera's first frame, or None until that frame.
        self._base_sequence: int | None = None
        self._origin_ns = 0
        self._acknowledged = 0  # the newest sequence number that the reader has taken
        self._worker_demand: FrameDemand | None = None  # the last one that was sent to the worker

    @property
    def _has_ended(self) -> bool:
        return self.status.state is CameraState.ENDED

    @property
    def _awaits_restart(self) -> bool:
        return bool(self._restart_at) and not self._has_ended

    def seconds_until_due(self, now: float) -> float:
        if self.worker is not None:
            return TICK_SECONDS if self.source.lossless else IDLE_TICK_SECONDS
        return self._restart_at - now if self._awaits_restart else IDLE_TICK_SECONDS

    def start(self) -> None:
        super().start()
        self._remove_orphans()
        self._start_worker()

    def close(self, deadline: float) -> None:
        self.worker = None
        super().close(deadline)
        self._remove_orphans()
        if self.inlet is not None:
            self.inlet.close()

    def acknowledge(self, sequence: int) -> None:
        """Lets a worker that waits for the reader continue after the frame *sequence*."""
        is_first_of_file = not self.source.live and not self._acknowledged
        is_awaited = self.source.lossless or is_first_of_file
        if sequence <= self._acknowledged or not is_awaited:
            return

        self._acknowledged = sequence
        worker = self.worker
        # A full pipe is harmless: the supervisor's thread resends the latest number.
        if worker is not None:
            worker.send_command(b"ack %d\n" % sequence)

    def request_detail(self, request: DetailRequest) -> bool:
        """Requests a frame of the main stream. Returns whether that was sent."""
        worker = self.worker
        if worker is None:
            return False
        return worker.send_command(b"detail %b\n" % msgspec.json.encode(request))

    def refresh_client_status(self) -> None:
        """Updates the status of a ``client:`` source, whose client has connected or left."""
        if self.inlet is not None and self._last_report is not None:
            self._apply_report(self._last_report)

    def tend(self, now: float, own_stall_s: float) -> None:
        """Restarts the worker, or checks its heartbeat and sends it the commands that it has not
        received yet."""
        worker = self.worker
        if worker is None:
            if self._awaits_restart and now >= self._restart_at:
                self._restart_at = 0.0
                self._start_worker()
            return

        # Time during which the supervisor itself was stalled does not count as worker silence.
        worker.last_report_at += own_stall_s
        if (located := self._locate()) != self._located:
            self._located = located
            self._moves += 1
            moved = "its USB port has" if self.port else "the cameras' addresses have"
            worker.kill(f"{moved} changed")
        elif now - worker.last_report_at > SILENT_WORKER_SECONDS:
            worker.kill(f"the worker was silent for {SILENT_WORKER_SECONDS:g} s and was killed")
        elif self._acknowledged > worker.acknowledged:
            worker.send_command(b"ack %d\n" % self._acknowledged)

        demand = self.demand
        if demand is not self._worker_demand:
            is_sent = worker.send_command(b"demand %b\n" % msgspec.json.encode(demand))
            if is_sent:
                self._worker_demand = demand

    def _ring_for(self, demand: FrameDemand) -> str:
        self.demand = demand
        return private_ring(self.ring)

    def _locate(self) -> Source | None:
        if self.port is not None:
            cameras = self._services.cameras()
            ports = [other.port for other in cameras if isinstance(other, WorkerCamera)]
            return self.port.locate({port.identity for port in ports if port is not None})
        return self._services.moved_cameras.locate(self.source)

    def _start_worker(self) -> None:
        self._located = self._locate()
        if self._located is None:
            self._restart_at = time.monotonic() + IDLE_TICK_SECONDS
            self.set_status(self._services.moved_cameras.held_status(self.source, self.status))
            return

        if self.inlet is not None:
            try:
                self.inlet.open()
            except RingError as error:
                self._schedule_restart(str(error))
                return

        source = self._source_for_worker()
        is_resuming = self._base_sequence is not None
        self._worker_demand = self.demand
        try:
            worker = WorkerProcess(
                self._services.fork_server,
                self.name,
                source,
                self.ring,
                self._slots,
                base=self._base_sequence or 0,
                resume=is_resuming,
                demand=self._worker_demand,
                sequence=max(0, self.status.sequence),
                epoch=self.status.incarnation,
                origin_ns=self._origin_ns if is_resuming else 0,
                **self._settings,
            )
        except OSError as error:
            self._schedule_restart(f"cannot start a capture worker: {error.strerror}")
            return

        self.worker = worker
        for descriptor in (worker.report_pipe, worker.stderr_pipe):
            read = partial(self._read_worker, descriptor)
            self._services.selector.register(descriptor, selectors.EVENT_READ, read)
        worker.send_command(b"ack %d\n" % self._acknowledged)

    def _read_worker(self, descriptor: int) -> None:
        worker = self.worker
        if worker is None:
            return
        if descriptor == worker.stderr_pipe:
            if not worker.read_stderr():
                self._services.selector.unregister(descriptor)
            return

        reports, is_alive = worker.read_reports()
        for report in reports:
            self._apply_report(report)
        if not is_alive:
            self._handle_exit(worker)

    def _apply_report(self, report: CameraStatus) -> None:
        """Updates the camera's status from its worker's *report*, and logs new damage or loss."""
        self._last_report = report
        if self.inlet is not None:
            report = self.inlet.status(report)

        previous = self.status
        now = time.monotonic()
        self._services.moved_cameras.note_status(self.source, previous, report, now)
        report = self._services.moved_cameras.explain(self.source, report)

        self._origin_ns = report.origin_ns or self._origin_ns
        if report.frames and (self._base_sequence is None or report.sequence < previous.sequence):
            # These are the first frames, or the ring restarted its sequence numbers.
            self._base_sequence = report.sequence - report.frames - previous.frames
        if report.state is CameraState.CONNECTING and previous.state is CameraState.RECONNECTING:
            report = msgspec.structs.replace(
                report,
                state=previous.state,
                reason=previous.reason,
                wrong_camera=previous.wrong_camera,
            )
        self.set_status(self._with_earlier_workers(report))

        self.log.note_damage(previous, self.status, now)
        recorded_camera = self.owner or self
        recorded_camera.log.note_recording(recorded_camera.status, now)
        self.log.note_report(previous, report)

    def _handle_exit(self, worker: WorkerProcess) -> None:
        """Handles a worker's exit, and restarts it unless its source has ended."""
        self._services.selector.unregister(worker.report_pipe)
        with contextlib.suppress(KeyError):
            self._services.selector.unregister(worker.stderr_pipe)
        cause = worker.reap()
        self.worker = None
        self._last_report = None

        status = self.status_with(pid=0, fps=0.0)
        has_progressed = status.frames > self._status_at_start.frames
        self._status_at_start = status
        if self._has_ended:
            self.set_status(status)
            return

        self.set_status(msgspec.structs.replace(status, restarts=status.restarts + 1))
        if has_progressed:
            self._backoff.reset()
        self._schedule_restart(cause)

    def _schedule_restart(self, cause: str) -> None:
        """Schedules a new worker after a backoff, or gives up on a file that keeps crashing it."""
        wait_s = self._backoff.next()
        deaths = self._backoff.failures
        if not self.source.live and deaths >= MAX_DEATHS_AT_ONE_FRAME:
            reason = f"{cause}, {deaths} times at the same frame; giving up on the file"
            status = self.status_with(state=CameraState.ENDED, failed=True, reason=reason)
            self.set_status(status)
            return

        if deaths == 1:
            # Restart immediately, so that a decoder crash costs at most a second.
            wait_s = 0.0
        self._restart_at = time.monotonic() + wait_s

        reason = f"{cause}; restarting it"
        if wait_s:
            reason += f" in {format_seconds(wait_s)}"
        self.set_status(self.status_with(state=CameraState.RECONNECTING, reason=reason))

    def _source_for_worker(self) -> Source:
        """Returns the camera's source with the settings that its next worker needs."""
        source = self._located or self.source
        if source.decode == "auto" and self.status.restarts > self._moves:
            # A hardware decoder's driver may have crashed the worker.
            source = msgspec.structs.replace(source, decode="software")

        if self.inlet is not None:
            inlet_sequence = self.inlet.sequence if self.status.restarts else 0
            source = msgspec.structs.replace(
                source, inlet=self.inlet.ring, inlet_sequence=inlet_sequence
            )
        return source

    def _with_earlier_workers(self, report: CameraStatus) -> CameraStatus:
        """Returns the current worker's *report* with counters that include all earlier workers."""
        previous = self.status
        at_start = self._status_at_start

        frames = previous.frames
        if report.frames:
            # Count by ring sequence, to include frames that a dead worker had not yet reported.
            frames = report.sequence - (self._base_sequence or 0)

        return msgspec.structs.replace(
            report,
            frames=frames,
            damaged=at_start.damaged + report.damaged,
            dropped_full=at_start.dropped_full + report.dropped_full,
            unrecorded=at_start.unrecorded + report.unrecorded,
            restarts=previous.restarts,
            published=report.published or previous.published,
            incarnation=report.incarnation or previous.incarnation,
            sequence=report.sequence if report.sequence > 0 else previous.sequence,
        )

    def _remove_orphans(self) -> None:
        """Removes the camera's rings if they exist and their writer is dead."""
        rings = [self.ring]
        if self.demand is not None:
            rings += [private_ring(self.ring), detail_ring(self.ring)]
        for ring in rings:
            with contextlib.suppress(RingError):
                unlink(ring)


def stop_workers(cameras: Sequence[SupervisedCamera], selector: selectors.BaseSelector) -> None:
    """Stops the workers of *cameras* in parallel, and kills any that outlasts STOP_SECONDS."""
    candidates = [camera.worker for camera in cameras if isinstance(camera, WorkerCamera)]
    workers = [worker for worker in candidates if worker is not None]
    for worker in workers:
        for descriptor in (worker.report_pipe, worker.stderr_pipe):
            with contextlib.suppress(KeyError):
                selector.unregister(descriptor)
        worker.send_command(b"stop\n")

    deadline = time.monotonic() + STOP_SECONDS
    for worker in workers:
        worker.end(deadline)
