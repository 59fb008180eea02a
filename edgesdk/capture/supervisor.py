"""Supervises one capture worker process per camera and tracks its status."""

from __future__ import annotations

import contextlib
import logging
import os
import random
import selectors
import threading
import time
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.capture.client.inlet import FrameInlet
from edgesdk.capture.demand import (
    DecodeLimit,
    DetailRequest,
    FrameDemand,
    Rate,
    detail_ring,
    private_ring,
)
from edgesdk.capture.firmware.combined_status import with_main_stream
from edgesdk.capture.fork_server import ForkServer
from edgesdk.capture.network.moved_cameras import MovedCameras
from edgesdk.capture.readers.decoder import warn_of_unused_decoders
from edgesdk.capture.ring_monitor import RingMonitor
from edgesdk.capture.ring_watch import RingWatch
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus
from edgesdk.capture.v4l2.ports import CameraPort, is_usb_source
from edgesdk.capture.worker_process import WorkerProcess
from edgesdk.core.ring import RingReader, unlink
from edgesdk.errors import RingError, UsageError
from edgesdk.support.backoff import Backoff
from edgesdk.support.durations import format_seconds

if TYPE_CHECKING:
    from edgesdk.capture.recording.raw_recorder import RawRecorder
    from edgesdk.support.background import BackgroundLoop

__all__ = ["CaptureSupervisor"]

log = logging.getLogger("edgesdk.capture")
_rate_log = logging.getLogger("edgesdk.frame_rate")  # an agent shows only the warnings of the other

# The interval of the periodic tasks, and that interval while nothing is due sooner. Workers'
# reports wake the supervisor anyway.
TICK_SECONDS = 0.1
IDLE_TICK_SECONDS = 1.0
# How long ring_name() waits for a camera's public ring to appear.
PUBLIC_RING_SECONDS = 2.0
# A worker that sends no heartbeat for this long is stuck in a library with the GIL, and is killed.
SILENT_WORKER_SECONDS = 8.0
# If a file's worker dies this often without progress, the file has a frame that crashes the
# decoder.
MAX_DEATHS_AT_ONE_FRAME = 3
# How long a worker may take to stop before it is killed.
STOP_SECONDS = 0.6
# A camera may be offline for days, so a problem is logged when it starts and then at this interval.
LOG_INTERVAL_S = 60.0
# A worker that only records under this demand buffers its packets, and decodes them on request.
_NO_FRAMES = FrameDemand(rates=())
_PREVIEW_SLOTS = 3


@dataclass(eq=False)
class _Camera:
    """The supervisor's state of one camera.

    Only the supervisor's thread modifies it, except for ``acknowledged``, ``demand`` and
    ``listener``, which the reader sets. Fields that end in ``_at`` are monotonic seconds.
    """

    name: str
    source: Source
    ring: str
    slots: int
    worker_settings: dict[str, Any]  # additional fields of WorkerConfig
    monitor: RingMonitor | None  # a ring: source has this instead of a worker
    inlet: FrameInlet | None = None  # a client: source has this beside its worker
    # The encoded video beside a ring is supervised as another camera, which reports to its owner.
    main_stream: _Camera | None = None
    owner: _Camera | None = None
    status: CameraStatus = CameraStatus()  # noqa: RUF009 - immutable
    listener: Callable[[], object] | None = None
    raw_recorder: RawRecorder | None = None
    sampling_loop: BackgroundLoop | None = None  # feeds the raw recorder if no pipeline does

    worker: WorkerProcess | None = None
    located: Source | None = None  # what the worker reads, which may be at another address
    port: CameraPort | None = None  # of a USB camera
    moves: int = 0  # the restarts that were due to a changed address
    backoff: Backoff = field(default_factory=lambda: Backoff(random.random))
    restart_at: float = 0.0  # 0 unless a restart is scheduled
    last_report: CameraStatus | None = None  # of the current worker
    # Each worker counts from zero, so its counters are added to those in this status.
    status_at_start: CameraStatus = CameraStatus()  # noqa: RUF009
    # The ring's sequence number before this camera's first frame, or None until that frame.
    base_sequence: int | None = None
    origin_ns: int = 0

    acknowledged: int = 0  # the newest sequence number that the reader has taken
    demand: FrameDemand | None = None
    worker_demand: FrameDemand | None = None  # the last one that was sent to the worker

    # A problem is logged at most once per LOG_INTERVAL_S, and again when it has ended.
    logged_problem: str = ""
    is_problem_logged: bool = False
    next_problem_log_at: float = 0.0
    is_disk_problem_logged: bool = False
    logged_unrecorded_frames: int = 0
    next_disk_log_at: float = 0.0
    next_damage_log_at: float = 0.0
    logged_advice: set[str] = field(default_factory=set)

    @property
    def streams(self) -> list[_Camera]:
        return [self] if self.main_stream is None else [self, self.main_stream]

    @property
    def has_ended(self) -> bool:
        return self.status.state is CameraState.ENDED

    @property
    def awaits_restart(self) -> bool:
        return bool(self.restart_at) and not self.has_ended

    def seconds_until_due(self, now: float) -> float:
        """Returns how soon it needs the supervisor even without an event."""
        if self.monitor is not None:
            return self.monitor.next_poll_at - now
        if self.worker is not None:
            return TICK_SECONDS if self.source.lossless else IDLE_TICK_SECONDS
        return self.restart_at - now if self.awaits_restart else IDLE_TICK_SECONDS

    def status_with(self, **changes: Any) -> CameraStatus:
        """Returns a copy of the status with *changes* applied."""
        return msgspec.structs.replace(self.status, **changes)


class CaptureSupervisor:
    """Runs and supervises all capture workers of an agent from one thread.

    A source that fails or hangs, or a decoder that crashes, interrupts its camera for about a
    second and does not affect other cameras. All methods are thread-safe, but must not be called
    from ``on_state``. The supervisor's thread calls ``on_state`` with the camera's name whenever
    its state, reason, incarnation or frame size changes. The callback must return quickly, and its
    exceptions are logged.

    **Lossless sources** (``Source.lossless``, that is ``pace=fast``) use backpressure: the worker
    stays only a few frames ahead of the last acknowledgement. The ring's reader calls
    :meth:`acknowledge` after taking frames, and stops taking them while it is busy. Every frame is
    then read exactly once, and none is lost before the reader exists. A file played at its own
    frame rate waits up to a second for its first frame to be acknowledged, so that its start is not
    missed. Live sources never wait, and acknowledging their frames has no cost.

    Attributes:
        inlets: The inlet of each ``client:`` source, by camera name. Replaced, never mutated.
    """

    def __init__(self, *, on_state: Callable[[str, CameraStatus], None] | None = None) -> None:
        self.inlets: Mapping[str, FrameInlet] = {}
        self._on_state = on_state
        self._lock = threading.Lock()
        self._cameras: dict[str, _Camera] = {}
        self._queued_calls: list[Callable[[], None]] = []  # for the supervisor's thread
        self._closing = False

        # A key's data is None for the wake pipe, the RingWatch, or a camera and its worker's pipe.
        self._selector = selectors.DefaultSelector()
        self._wake_read, self._wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._selector.register(self._wake_read, selectors.EVENT_READ, None)
        self._ring_watch: RingWatch | None = None
        self._moved_cameras = MovedCameras()
        self._last_tick_at = time.monotonic()
        self._tick_s = TICK_SECONDS

        # Used only by the supervisor's thread: the kernel kills a child when the *thread* that
        # started it exits.
        self._fork_server = ForkServer()
        self._thread = threading.Thread(target=self._run, name="capture", daemon=True)

    def add(
        self,
        name: str,
        source: Source,
        *,
        ring: str,
        slots: int = 4,
        record: str = "",
        incarnations_before: int = 0,
        copy: bool = False,
        demand: FrameDemand | None = None,
        min_slots: int = 0,
        mount_note: str = "",
    ) -> None:
        """Starts reading *source* into the ring *ring*, and returns immediately.

        An orphaned ring of that name, left by a killed agent, is removed first. A ``ring:`` source
        starts no worker: its ring is only monitored, and :meth:`ring_name` returns that ring's
        name. A worker reads the ring's ``main_stream``, if it has one.

        *record* is a directory in which the stream is recorded without re-encoding. Recorded frames
        have the same numbers as in the results, which add *incarnations_before* to the ring's
        epochs. With *copy*, the stream is recorded but not decoded, and there is no ring. A raw
        camera records the frames that are passed to its :meth:`raw_recorder` or, with *copy*, a
        sample of its frames. Nothing is recorded while the disk that the file *mount_note* names is
        not mounted.

        With a *demand*, only the frames that it selects are published, in a private ring (see
        :meth:`reader_ring`). That ring has fewer than *slots* slots if the frames are large, but at
        least *min_slots*.

        Raises:
            UsageError: a camera with this name already exists, or the supervisor is closed.
        """
        if copy and (source.main_stream is not None or source.kind is Kind.PACKETS):
            source = source.main_stream or source
            demand = _NO_FRAMES

        worker_settings = {
            "record": record,
            "mount_note": mount_note,
            "incarnations_before": incarnations_before,
            "copy": copy,
            "min_slots": min_slots,
        }
        if source.kind is Kind.RING:
            camera = _ring_camera(name, source, ring, worker_settings)
        else:
            camera = _Camera(name, source, ring, slots, worker_settings, None, demand=demand)
        if is_usb_source(source):
            camera.port = CameraPort(name, source)
        warn_of_unused_decoders(name, source, is_recorded=bool(record) and not copy)
        if record and source.is_raw():
            _prepare_raw_recording(camera, Path(record), incarnations_before + 1, copy=copy)

        with self._lock:
            if self._closing:
                raise UsageError(f"camera {name!r}: the capture supervisor is closed")
            if name in self._cameras:
                raise UsageError(f"camera {name!r} already exists")
            self._cameras |= {stream.name: stream for stream in camera.streams}
            if source.kind is Kind.CLIENT:
                camera.inlet = FrameInlet(source.location, f"{ring}.in")
                self.inlets = {**self.inlets, name: camera.inlet}
            if self._thread.ident is None:
                self._thread.start()
        for stream in camera.streams:
            self._call(partial(self._start_camera, stream))

    def status(self, name: str) -> CameraStatus:
        """Returns the camera's status, at most 0.5 s old. Raises UsageError for an unknown name."""
        return self._get(name).status

    def raw_recorder(self, name: str) -> RawRecorder | None:
        """Returns the recorder for the camera's frames if they are raw and to be recorded."""
        camera = self._cameras.get(name)
        if camera is None or not camera.source.is_raw(camera.status.codec):
            return None
        return camera.raw_recorder

    def ring_name(self, name: str) -> str:
        """Returns the name of the camera's ring, which carries every frame as BGR unless another
        process writes it. Raises UsageError for an unknown camera.

        For a camera with a demand, as a node's cameras are, the first call creates that ring, and
        waits up to 2 s for it if the camera is streaming. Its sequence numbers start then.
        """
        camera = self._get(name)
        if self._change_demand(camera, bgr=True):
            deadline = time.monotonic() + PUBLIC_RING_SECONDS
            while camera.status.state is CameraState.STREAMING and time.monotonic() < deadline:
                with contextlib.suppress(RingError), RingReader(camera.ring):
                    break  # it can be opened, so it exists
                time.sleep(TICK_SECONDS / 10)
        return camera.ring

    def reader_ring(self, name: str) -> tuple[str, bool]:
        """Returns the ring with the frames that the camera's demand selects, and whether it is a
        private ring, whose frames are tagged. Raises UsageError for an unknown camera."""
        camera = self._get(name)
        if camera.demand is None:
            return camera.ring, False
        return private_ring(camera.ring), True

    def detail_ring(self, name: str) -> str:
        """Returns the ring with the answers to :meth:`request_detail`."""
        return detail_ring(self._get(name).ring)

    def request(self, name: str, rates: tuple[Rate, ...] | None, **fields: Any) -> None:
        """Changes the rates, and other *fields*, of the camera's demand, if it has one. Never
        blocks."""
        self._change_demand(self._get(name), rates=rates, **fields)

    def show_main_stream(self, name: str, is_shown: bool) -> str:
        """Sets whether the main stream beside the ring of a camera is decoded. Returns the private
        ring that then gets some of its frames, or else an empty string. Never blocks."""
        main_stream = self._get(name).main_stream
        if main_stream is None:
            return ""
        self._change_demand(main_stream, full_frames=is_shown)
        return private_ring(main_stream.ring) if is_shown else ""

    def request_detail(self, name: str, request: DetailRequest) -> bool:
        """Requests a frame of the main stream. Returns whether that was sent. Never blocks."""
        worker = self._get(name).worker
        if worker is None:
            return False
        return worker.send_command(b"detail %b\n" % msgspec.json.encode(request))

    def limit_decoding(self, name: str, limit: DecodeLimit | None) -> None:
        """Changes the *limit* of the camera's demand, if it has one. Never blocks."""
        self._change_demand(self._get(name), limit=limit)

    def listen(self, name: str, listener: Callable[[], object]) -> None:
        """Calls *listener* whenever ``on_state`` is called for this camera, under the same rules.

        If :attr:`announces_rings`, it is also called when the ring of a ``ring:`` source appears.
        """
        self._get(name).listener = listener

    @property
    def announces_rings(self) -> bool:
        """Returns whether listeners are called when another process creates their camera's ring."""
        return self._ring_watch is not None

    def recheck(self, name: str) -> None:
        """Updates the status of a ``ring:`` source within 0.2 s. Never blocks."""
        monitor = self._get(name).monitor
        if monitor is not None:
            self._call(monitor.hurry)

    def set_connected_clients(self, clients: Container[str]) -> None:
        """Sets the state of each ``client:`` camera from the connected *clients*. Never blocks."""
        for inlet in self.inlets.values():
            is_connected = inlet.client in clients
            if inlet.is_connected != is_connected:
                inlet.is_connected = is_connected
                self._call(self._refresh_client_statuses)

    def _refresh_client_statuses(self) -> None:
        with self._lock:
            cameras = list(self._cameras.values())
        for camera in cameras:
            if camera.inlet is not None and camera.last_report is not None:
                self._apply_report(camera, camera.last_report)

    def _change_demand(self, camera: _Camera, **changes: Any) -> bool:
        """Applies *changes* to the demand of *camera*, and returns whether it differs now."""
        with self._lock:
            if camera.demand is None:
                return False
            new_demand = msgspec.structs.replace(camera.demand, **changes)
            if new_demand == camera.demand:
                return False
            camera.demand = new_demand
        self._wake()
        return True

    def acknowledge(self, name: str, sequence: int) -> None:
        """Confirms that the reader has taken all frames up to *sequence*.

        Never blocks, and costs almost nothing for sources that are not lossless.
        """
        camera = self._get(name)
        is_first_of_file = not camera.source.live and not camera.acknowledged
        is_awaited = camera.source.lossless or is_first_of_file
        if sequence <= camera.acknowledged or not is_awaited:
            return

        camera.acknowledged = sequence
        worker = camera.worker
        # A full pipe is harmless: the supervisor's thread resends the latest number.
        if worker is not None:
            worker.send_command(b"ack %d\n" % sequence)

    def remove(self, name: str, timeout: float = 2.0) -> None:
        """Stops the camera's worker and removes its ring, which takes at most 1 s.

        Waits up to *timeout* seconds for that. The name can be reused immediately; the new camera
        starts when this one has stopped.
        """
        camera = self._get(name)
        stopped = threading.Event()

        def stop_camera() -> None:
            self._stop_cameras(camera.streams)
            stopped.set()

        with self._lock:
            if self._cameras.pop(name, None) is None:
                return
            if camera.main_stream is not None:
                del self._cameras[camera.main_stream.name]
            if name in self.inlets:
                self.inlets = {key: inlet for key, inlet in self.inlets.items() if key != name}
        self._call(stop_camera)
        stopped.wait(timeout)

    def close(self) -> None:
        """Stops all workers and removes their rings within 1 s. Idempotent."""
        with self._lock:
            self._closing = True
            if self._thread.ident is None:
                self._thread.start()  # which closes what the constructor opened
        self._wake()
        self._thread.join()

    def __enter__(self) -> CaptureSupervisor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _get(self, name: str) -> _Camera:
        with self._lock:
            camera = self._cameras.get(name)
        if camera is None:
            raise UsageError(f"camera {name!r} is not known")
        return camera

    def _call(self, function: Callable[[], None]) -> None:
        """Queues *function* for the supervisor's thread, and returns immediately."""
        with self._lock:
            self._queued_calls.append(function)
        self._wake()

    def _wake(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            os.write(self._wake_write, b"\0")

    def _run(self) -> None:
        while not self._closing:
            self._run_once()

        self._run_queued_calls()  # a removed camera is stopped only by its queued call
        with self._lock:
            cameras = list(self._cameras.values())
            self._cameras = {}
        self._stop_cameras(cameras)

        self._fork_server.close()
        self._selector.close()
        if self._ring_watch is not None:
            self._ring_watch.close()
        with self._lock:
            os.close(self._wake_read)
            os.close(self._wake_write)
            self._wake_write = -1

    def _run_once(self) -> None:
        try:
            for key, _ in self._selector.select(self._tick_s):
                if key.data is None:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self._wake_read, 4096)
                elif isinstance(key.data, RingWatch):
                    self._announce_rings(key.data.read())
                else:
                    self._read_worker(*key.data)
            self._run_queued_calls()
            self._run_periodic_tasks()
        except Exception:
            # An error caused by one worker must not stop the supervision of the others.
            log.exception("unexpected error in the capture supervisor; continuing")
            time.sleep(TICK_SECONDS)

    def _run_queued_calls(self) -> None:
        with self._lock:
            calls, self._queued_calls = self._queued_calls, []
        for call in calls:
            try:
                call()
            except Exception:  # noqa: PERF203
                log.exception("unexpected error in the capture supervisor; continuing")

    def _start_camera(self, camera: _Camera) -> None:
        if self._closing:
            return
        if camera.sampling_loop is not None:
            camera.sampling_loop.start()
        if camera.monitor is None:
            _remove_orphans(camera)
            self._start_worker(camera)
        elif self._ring_watch is None:
            with contextlib.suppress(OSError):  # readers then poll
                watch = RingWatch()
                self._selector.register(watch.descriptor, selectors.EVENT_READ, watch)
                self._ring_watch = watch
                self._announce_rings({camera.ring})  # it may have appeared just before

    def _announce_rings(self, rings: set[str]) -> None:
        with self._lock:
            cameras = [camera for camera in self._cameras.values() if camera.ring in rings]
        for camera in cameras:
            if camera.monitor is not None:
                camera.monitor.hurry()
                if camera.listener is not None:
                    camera.listener()

    def _locate(self, camera: _Camera) -> Source | None:
        if camera.port is not None:
            ports = [other.port for other in self._cameras.values() if other.port is not None]
            return camera.port.locate({port.identity for port in ports})
        return self._moved_cameras.locate(camera.source)

    def _start_worker(self, camera: _Camera) -> None:
        camera.located = self._locate(camera)
        if camera.located is None:
            camera.restart_at = time.monotonic() + IDLE_TICK_SECONDS
            self._set_status(camera, self._moved_cameras.held_status(camera.source, camera.status))
            return

        if camera.inlet is not None:
            try:
                camera.inlet.open()
            except RingError as error:
                self._schedule_restart(camera, str(error))
                return

        source = _source_for_worker(camera)
        is_resuming = camera.base_sequence is not None
        camera.worker_demand = camera.demand
        try:
            worker = WorkerProcess(
                self._fork_server,
                camera.name,
                source,
                camera.ring,
                camera.slots,
                base=camera.base_sequence or 0,
                resume=is_resuming,
                demand=camera.worker_demand,
                sequence=max(0, camera.status.sequence),
                epoch=camera.status.incarnation,
                origin_ns=camera.origin_ns if is_resuming else 0,
                **camera.worker_settings,
            )
        except OSError as error:
            self._schedule_restart(camera, f"cannot start a capture worker: {error.strerror}")
            return

        camera.worker = worker
        for descriptor in (worker.report_pipe, worker.stderr_pipe):
            self._selector.register(descriptor, selectors.EVENT_READ, (camera, descriptor))
        worker.send_command(b"ack %d\n" % camera.acknowledged)

    def _read_worker(self, camera: _Camera, descriptor: int) -> None:
        worker = camera.worker
        if worker is None:
            return
        if descriptor == worker.stderr_pipe:
            if not worker.read_stderr():
                self._selector.unregister(descriptor)
            return

        reports, is_alive = worker.read_reports()
        for report in reports:
            self._apply_report(camera, report)
        if not is_alive:
            self._handle_exit(camera, worker)

    def _apply_report(self, camera: _Camera, report: CameraStatus) -> None:
        """Updates the camera's status from its worker's *report*, and logs new damage or loss."""
        camera.last_report = report
        if camera.inlet is not None:
            report = camera.inlet.status(report)

        previous = camera.status
        now = time.monotonic()
        self._moved_cameras.note_status(camera.source, previous, report, now)
        report = self._moved_cameras.explain(camera.source, report)

        camera.origin_ns = report.origin_ns or camera.origin_ns
        if report.frames and (camera.base_sequence is None or report.sequence < previous.sequence):
            # These are the first frames, or the ring restarted its sequence numbers.
            camera.base_sequence = report.sequence - report.frames - previous.frames
        if report.state is CameraState.CONNECTING and previous.state is CameraState.RECONNECTING:
            report = msgspec.structs.replace(
                report,
                state=previous.state,
                reason=previous.reason,
                wrong_camera=previous.wrong_camera,
            )
        self._set_status(camera, _with_earlier_workers(camera, report))

        damaged = camera.status.damaged
        if damaged > previous.damaged and now >= camera.next_damage_log_at:
            camera.next_damage_log_at = now + LOG_INTERVAL_S
            log.warning("camera %s: damaged frames skipped so far: %d", camera.name, damaged)
        _log_recording_problem(camera.owner or camera, now)
        for advice in set(report.advice) - camera.logged_advice:
            camera.logged_advice.add(advice)
            if report.reason is None:  # or else that includes it
                log.warning("camera %s: %s", camera.name, advice)
        if report.widened_from and report.widened_from != previous.widened_from:
            log.warning(
                "camera %s: %dx%d is a half-width mode of NVRs, so its frames are widened; set "
                "edge.aspect=square in its URI to prevent that",
                camera.name,
                *report.widened_from,
            )
        if report.raw_rate and report.raw_rate != previous.raw_rate:
            # A stated rate can be wrong too, and a script shows only warnings by default.
            is_warning = report.raw_rate.is_assumed or not _rate_log.isEnabledFor(logging.INFO)
            level = logging.WARNING if is_warning else logging.INFO
            _rate_log.log(level, "camera %s: %s", camera.name, report.raw_rate.note)
        for stream in sorted(set(report.udp_fallbacks) - set(previous.udp_fallbacks)):
            log.warning(
                "camera %s: the %s is read over UDP, which can lose frames, because the camera "
                "refuses TCP; enable RTSP over TCP on the camera, or set edge.transport=udp in the "
                "URI to accept that",
                camera.name,
                stream,
            )

    def _handle_exit(self, camera: _Camera, worker: WorkerProcess) -> None:
        """Handles a worker's exit, and restarts it unless its source has ended."""
        self._selector.unregister(worker.report_pipe)
        with contextlib.suppress(KeyError):
            self._selector.unregister(worker.stderr_pipe)
        cause = worker.reap()
        camera.worker = None
        camera.last_report = None

        status = camera.status_with(pid=0, fps=0.0)
        has_progressed = status.frames > camera.status_at_start.frames
        camera.status_at_start = status
        if camera.has_ended:
            self._set_status(camera, status)
            return

        self._set_status(camera, msgspec.structs.replace(status, restarts=status.restarts + 1))
        if has_progressed:
            camera.backoff.reset()
        self._schedule_restart(camera, cause)

    def _schedule_restart(self, camera: _Camera, cause: str) -> None:
        """Schedules a new worker after a backoff, or gives up on a file that keeps crashing it."""
        wait_s = camera.backoff.next()
        deaths = camera.backoff.failures
        if not camera.source.live and deaths >= MAX_DEATHS_AT_ONE_FRAME:
            reason = f"{cause}, {deaths} times at the same frame; giving up on the file"
            status = camera.status_with(state=CameraState.ENDED, failed=True, reason=reason)
            self._set_status(camera, status)
            return

        if deaths == 1:
            # Restart immediately, so that a decoder crash costs at most a second.
            wait_s = 0.0
        camera.restart_at = time.monotonic() + wait_s

        reason = f"{cause}; restarting it"
        if wait_s:
            reason += f" in {format_seconds(wait_s)}"
        self._set_status(camera, camera.status_with(state=CameraState.RECONNECTING, reason=reason))

    def _run_periodic_tasks(self) -> None:
        """Runs the periodic tasks of each camera, and sets the time until the next tick."""
        now = time.monotonic()
        own_stall_s = max(0.0, now - self._last_tick_at - self._tick_s - TICK_SECONDS)
        self._last_tick_at = now

        with self._lock:
            cameras = list(self._cameras.values())
        for camera in cameras:
            self._tend_camera(camera, now, own_stall_s)
        statuses = ((camera.name, camera.source, camera.status) for camera in cameras)
        self._moved_cameras.search_if_due(statuses, now)

        waits_s = [camera.seconds_until_due(now) for camera in cameras]
        self._tick_s = max(0.0, min([IDLE_TICK_SECONDS, *waits_s]))

    def _tend_camera(self, camera: _Camera, now: float, own_stall_s: float) -> None:
        """Polls a camera's ring, restarts its worker, or checks the worker's heartbeat and sends
        it the commands that it has not received yet."""
        worker = camera.worker
        if worker is not None:
            # Time during which the supervisor itself was stalled does not count as worker silence.
            worker.last_report_at += own_stall_s

        if camera.monitor is not None:
            self._set_status(camera, camera.monitor.poll(now, camera.status))
            _log_recording_problem(camera, now)
        elif worker is None:
            if camera.awaits_restart and now >= camera.restart_at:
                camera.restart_at = 0.0
                self._start_worker(camera)
        elif (located := self._locate(camera)) != camera.located:
            camera.located = located
            camera.moves += 1
            moved = "its USB port has" if camera.port else "the cameras' addresses have"
            worker.kill(f"{moved} changed")
        elif now - worker.last_report_at > SILENT_WORKER_SECONDS:
            worker.kill(f"the worker was silent for {SILENT_WORKER_SECONDS:g} s and was killed")
        elif camera.acknowledged > worker.acknowledged:
            worker.send_command(b"ack %d\n" % camera.acknowledged)

        demand = camera.demand
        if worker is not None and demand is not camera.worker_demand:
            is_sent = worker.send_command(b"demand %b\n" % msgspec.json.encode(demand))
            if is_sent:
                camera.worker_demand = demand

    def _set_status(self, camera: _Camera, status: CameraStatus) -> None:
        """Stores *status*, and logs and announces it if more than its counters has changed."""
        if camera.raw_recorder is not None:
            status = msgspec.structs.replace(status, **camera.raw_recorder.status())
        if camera.main_stream is not None:
            is_recorded = bool(camera.worker_settings["record"])
            status = with_main_stream(status, camera.main_stream.status, is_recorded=is_recorded)
        previous, camera.status = camera.status, status

        if camera.owner is not None:
            self._set_status(camera.owner, camera.owner.status)
            return
        if _announced_fields(previous) == _announced_fields(status):
            return
        if (previous.state, previous.reason) != (status.state, status.reason):
            self._log_status(camera, status)

        try:
            if camera.listener is not None:
                camera.listener()
            if self._on_state is not None:
                self._on_state(camera.name, status)
        except Exception:
            log.exception("camera %s: the state callback failed", camera.name)

    def _log_status(self, camera: _Camera, status: CameraStatus) -> None:
        """Logs state changes. A persistent problem is logged once per minute, and on recovery."""
        level = logging.INFO
        now = time.monotonic()
        is_impaired = status.state is CameraState.STREAMING and status.reason
        if status.failed or status.state is CameraState.RECONNECTING or is_impaired:
            problem = (status.reason or "").partition(NEXT_TRY)[0]
            level = logging.DEBUG  # for the attempts in between, about one per second
            if problem != camera.logged_problem or now >= camera.next_problem_log_at:
                level = logging.WARNING
                camera.is_problem_logged = True
                camera.logged_problem = problem
                camera.next_problem_log_at = now + LOG_INTERVAL_S
        elif status.state is CameraState.STREAMING and camera.is_problem_logged:
            level = logging.WARNING
            camera.is_problem_logged = False

        detail = f" ({status.reason})" if status.reason else ""
        log.log(level, "camera %s: %s%s", camera.name, status.state.value, detail)

    def _stop_cameras(self, cameras: list[_Camera]) -> None:
        deadline = time.monotonic() + STOP_SECONDS
        for camera in cameras:
            if camera.sampling_loop is not None:
                camera.sampling_loop.stop(TICK_SECONDS)
            if camera.raw_recorder is not None:
                camera.raw_recorder.stop()
        self._stop_workers([camera.worker for camera in cameras if camera.worker is not None])

        for camera in cameras:
            camera.worker = None
            if camera.raw_recorder is not None:
                camera.raw_recorder.stop(max(0.0, deadline - time.monotonic()))
                camera.status = camera.status_with(**camera.raw_recorder.status())
            lost_frames = camera.status.unrecorded + camera.status.unwritten
            if camera.owner is None and lost_frames > camera.logged_unrecorded_frames:
                log.warning(
                    "camera %s: recording stopped; %d frames were lost", camera.name, lost_frames
                )
            if camera.monitor is None:
                _remove_orphans(camera)
            if camera.inlet is not None:
                camera.inlet.close()

    def _stop_workers(self, workers: list[WorkerProcess]) -> None:
        """Stops *workers* in parallel, and kills those that take longer than STOP_SECONDS."""
        for worker in workers:
            for descriptor in (worker.report_pipe, worker.stderr_pipe):
                with contextlib.suppress(KeyError):
                    self._selector.unregister(descriptor)
            worker.send_command(b"stop\n")

        deadline = time.monotonic() + STOP_SECONDS
        for worker in workers:
            worker.end(deadline)


def _ring_camera(
    name: str, source: Source, worker_ring: str, worker_settings: dict[str, Any]
) -> _Camera:
    """Returns the state of a ``ring:`` source. The worker of its main stream has *worker_ring*."""
    monitor = RingMonitor(source.location, source.timeout)
    camera = _Camera(name, source, source.location, 0, worker_settings, monitor)
    if source.main_stream is not None:
        camera.main_stream = _Camera(
            f"{name} (main stream)",
            source.main_stream,
            worker_ring,
            _PREVIEW_SLOTS,
            worker_settings | {"copy": True, "min_slots": 0},
            monitor=None,
            owner=camera,
            demand=_NO_FRAMES,
        )
    return camera


def _source_for_worker(camera: _Camera) -> Source:
    """Returns the camera's source with the settings that its next worker needs."""
    source = camera.located or camera.source
    if source.decode == "auto" and camera.status.restarts > camera.moves:
        # A hardware decoder's driver may have crashed the worker.
        source = msgspec.structs.replace(source, decode="software")

    if camera.inlet is not None:
        inlet_sequence = camera.inlet.sequence if camera.status.restarts else 0
        source = msgspec.structs.replace(
            source, inlet=camera.inlet.ring, inlet_sequence=inlet_sequence
        )
    return source


def _with_earlier_workers(camera: _Camera, report: CameraStatus) -> CameraStatus:
    """Returns the current worker's *report* with counters that include all earlier workers."""
    previous = camera.status
    at_start = camera.status_at_start

    frames = previous.frames
    if report.frames:
        # Count by ring sequence, to include frames that a dead worker had not yet reported.
        frames = report.sequence - (camera.base_sequence or 0)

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


def _prepare_raw_recording(camera: _Camera, folder: Path, incarnation: int, *, copy: bool) -> None:
    """Gives *camera* a raw recorder and, with *copy*, a sampler that feeds it as *incarnation*."""
    from edgesdk.capture.recording.raw_recorder import RawRecorder

    mount_note = camera.worker_settings["mount_note"]
    camera.raw_recorder = RawRecorder(folder, camera.source.geometry.rotate, mount_note)
    if not copy:
        return

    from edgesdk.capture.recording.ring_sampler import SAMPLER_DEMAND, RingSampler

    ring = camera.ring
    if camera.monitor is None:
        camera.demand = SAMPLER_DEMAND
        ring = private_ring(ring)
    sampler = RingSampler(ring, camera.raw_recorder, incarnation, camera.source.max_pixels)
    camera.sampling_loop = sampler.loop


def _log_recording_problem(camera: _Camera, now: float) -> None:
    """Logs a recording problem once per minute and on recovery, with the frames lost."""
    error = camera.status.disk_error
    lost_frames = camera.status.unrecorded
    is_streaming = camera.status.state is CameraState.STREAMING
    has_new_loss = lost_frames > camera.logged_unrecorded_frames

    if not error and camera.is_disk_problem_logged and is_streaming:
        message = "recording resumed"
    elif (error or has_new_loss) and now >= camera.next_disk_log_at:
        message = error or "recording was interrupted"
        camera.next_disk_log_at = now + LOG_INTERVAL_S
    else:
        return

    camera.is_disk_problem_logged = bool(error)
    camera.logged_unrecorded_frames = lost_frames
    log.warning("camera %s: %s; %d frames were lost so far", camera.name, message, lost_frames)


def _announced_fields(status: CameraStatus) -> tuple[object, ...]:
    """Returns the part of the status whose changes are passed to ``on_state`` and listeners."""
    return (
        status.state,
        status.reason,
        status.failed,
        status.incarnation,
        status.restarts,
        status.width,
        status.height,
        status.codec,
        status.pid,
        status.is_unverified,
    )


def _remove_orphans(camera: _Camera) -> None:
    """Removes the camera's rings if they exist and their writer is dead."""
    rings = [camera.ring]
    if camera.demand is not None:
        rings += [private_ring(camera.ring), detail_ring(camera.ring)]
    for ring in rings:
        with contextlib.suppress(RingError):
            unlink(ring)
