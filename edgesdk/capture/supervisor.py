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
from typing import Any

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
from edgesdk.capture.fork_server import ForkServer
from edgesdk.capture.ring_monitor import RingMonitor
from edgesdk.capture.ring_watch import RingWatch
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus
from edgesdk.capture.worker_process import WorkerProcess
from edgesdk.core.ring import RingReader, unlink
from edgesdk.errors import RingError, UsageError
from edgesdk.support.backoff import Backoff

__all__ = ["CaptureSupervisor"]

log = logging.getLogger("edgesdk.capture")

TICK = 0.1
# The tick while nothing is due sooner. Workers' reports wake the supervisor anyway.
IDLE_TICK = 1.0
PUBLIC_RING_SECONDS = 2.0
# A worker that sends no heartbeat for this long is stuck in a library with the GIL, and is killed.
SILENT_WORKER = 8.0
# If a file's worker dies this often without progress, the file has a frame that crashes the
# decoder.
FUTILE_DEATHS = 3
STOP_SECONDS = 0.6
# A camera may be offline for days, so a problem is logged when it starts and then at this interval.
LOG_INTERVAL_S = 60.0


@dataclass(eq=False)
class _Camera:
    """The supervisor's state of one camera.

    Only the supervisor's thread modifies it, except for ``acknowledged``, ``demand`` and
    ``listener``, which the reader sets. *sent* is the demand that the worker has.
    *base* is the ring's sequence number before this camera's first frame, or None until that frame.
    *before* is the status when the current worker started, because each worker counts from zero.
    *problem* is the last logged problem, which is logged again at *next_problem_log_at*.
    *problem_logged* is true if recovery should be logged. *reported* is the worker's last report.
    """

    name: str
    source: Source
    ring: str
    slots: int
    worker_settings: dict[str, Any]  # additional worker configuration
    watch: RingMonitor | None
    status: CameraStatus = CameraStatus()  # noqa: RUF009 - immutable
    worker: WorkerProcess | None = None
    backoff: Backoff = field(default_factory=lambda: Backoff(random.random))
    start_at: float = 0.0
    before: CameraStatus = CameraStatus()  # noqa: RUF009
    next_damage_log_at: float = 0.0
    next_disk_log_at: float = 0.0
    disk_problem_logged: bool = False
    unrecorded_logged: int = 0
    problem: str = ""
    next_problem_log_at: float = 0.0
    problem_logged: bool = False
    base: int | None = None
    acknowledged: int = 0
    demand: FrameDemand | None = None
    sent: FrameDemand | None = None
    origin_ns: int = 0
    listener: Callable[[], object] | None = None
    inlet: FrameInlet | None = None
    reported: CameraStatus | None = None

    @property
    def ended(self) -> bool:
        return self.status.state is CameraState.ENDED

    def seconds_until_due(self, now: float) -> float:
        """Returns how soon it needs the supervisor even without an event."""
        if self.watch is not None:
            return self.watch.next_poll - now
        if self.worker is not None:
            return TICK if self.source.lossless else IDLE_TICK
        return self.start_at - now if self.start_at and not self.ended else IDLE_TICK

    def changed(self, **changes: Any) -> CameraStatus:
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
        inlets: Take the frames of the ``client:`` sources, by camera. Replaced, never mutated.
    """

    def __init__(self, *, on_state: Callable[[str, CameraStatus], None] | None = None) -> None:
        self.inlets: Mapping[str, FrameInlet] = {}
        self._on_state = on_state
        self._lock = threading.Lock()
        self._cameras: dict[str, _Camera] = {}
        self._selector = selectors.DefaultSelector()
        self._wake_read, self._wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._selector.register(self._wake_read, selectors.EVENT_READ, None)
        self._orders: list[Callable[[], None]] = []
        self._tended_at = time.monotonic()
        self._tick = TICK
        self._closing = False
        self._ring_watch: RingWatch | None = None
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
    ) -> None:
        """Starts reading *source* into the ring *ring*, and returns immediately.

        An orphaned ring of that name, left by a killed agent, is removed first. A ``ring:`` source
        starts no worker: its ring is only monitored, and :meth:`ring_name` returns that ring's
        name.

        *record* is a directory in which the stream is recorded without re-encoding. Recorded frames
        have the same numbers as in the results, which add *incarnations_before* to the ring's
        epochs. With *copy*, the stream is recorded but not decoded, and there is no ring.

        With a *demand*, only the frames that it selects are published, in a private ring (see
        :meth:`reader_ring`). That ring has fewer than *slots* slots if the frames are large, but at
        least *min_slots*.

        Raises:
            UsageError: a camera with this name already exists, or the supervisor is closed.
        """
        ring = source.location if source.kind is Kind.RING else ring
        worker_settings = {
            "record": record,
            "incarnations_before": incarnations_before,
            "copy": copy,
        }
        worker_settings["min_slots"] = min_slots
        watch = RingMonitor(ring, source.timeout) if source.kind is Kind.RING else None
        camera = _Camera(
            name, source, ring, slots, worker_settings, watch, demand=None if watch else demand
        )
        with self._lock:
            if self._closing:
                raise UsageError(f"camera {name!r}: the capture supervisor is closed")
            if name in self._cameras:
                raise UsageError(f"camera {name!r} already exists")
            self._cameras[name] = camera
            if source.kind is Kind.CLIENT:
                camera.inlet = FrameInlet(source.location, f"{ring}.in")
                self.inlets = {**self.inlets, name: camera.inlet}
            if self._thread.ident is None:
                self._thread.start()
        self._call(lambda: self._begin(camera))

    def status(self, name: str) -> CameraStatus:
        """Returns the camera's status, at most 0.5 s old. Raises UsageError for an unknown name."""
        return self._get(name).status

    def ring_name(self, name: str) -> str:
        """Returns the name of the camera's ring, which carries every frame as BGR unless another
        process writes it. Raises UsageError for an unknown camera.

        For a camera with a demand, as a node's cameras are, the first call creates that ring, and
        waits up to 2 s for it if the camera is streaming. Its sequence numbers start then.
        """
        camera = self._get(name)
        if self._change_demand(camera, bgr=True):
            until = time.monotonic() + PUBLIC_RING_SECONDS
            while camera.status.state is CameraState.STREAMING and time.monotonic() < until:
                with contextlib.suppress(RingError), RingReader(camera.ring):
                    break
                time.sleep(TICK / 10)
        return camera.ring

    def reader_ring(self, name: str) -> tuple[str, bool]:
        """Returns the ring with the frames that the camera's demand selects, and whether it is a
        private ring, whose frames are tagged. Raises UsageError for an unknown camera."""
        camera = self._get(name)
        return (camera.ring, False) if camera.demand is None else (private_ring(camera.ring), True)

    def detail_ring(self, name: str) -> str:
        """Returns the ring with the answers to :meth:`request_detail`."""
        return detail_ring(self._get(name).ring)

    def request(self, name: str, rates: tuple[Rate, ...] | None, **fields: Any) -> None:
        """Changes the rates, and other *fields*, of the camera's demand, if it has one. Never
        blocks."""
        self._change_demand(self._get(name), rates=rates, **fields)

    def request_detail(self, name: str, request: DetailRequest) -> bool:
        """Asks for a frame of the main stream. Returns whether a worker was told. Never blocks."""
        worker = self._get(name).worker
        return worker is not None and worker.order(b"detail %b\n" % msgspec.json.encode(request))

    def limit_decoding(self, name: str, limit: DecodeLimit | None) -> None:
        """Changes the *limit* of the camera's demand, if it has one. Never blocks."""
        self._change_demand(self._get(name), limit=limit)

    def listen(self, name: str, listener: Callable[[], object]) -> None:
        """Calls *listener* whenever ``on_state`` is due for this camera, on the same terms, and
        when the ring of a ``ring:`` source appears, if :attr:`announces_rings`."""
        self._get(name).listener = listener

    @property
    def announces_rings(self) -> bool:
        """Returns whether listeners are called when another process creates their camera's ring."""
        return self._ring_watch is not None

    def recheck(self, name: str) -> None:
        """Updates the status of a ``ring:`` source within 0.2 s. Never blocks."""
        if (monitor := self._get(name).watch) is not None:
            self._call(monitor.hurry)

    def set_connected_clients(self, clients: Container[str]) -> None:
        """Reports which *clients* are connected, which is their cameras' state. Never blocks."""
        for inlet in self.inlets.values():
            if inlet.is_connected != (inlet.client in clients):
                inlet.is_connected = inlet.client in clients
                self._call(self._show_connections)

    def _show_connections(self) -> None:
        with self._lock:
            cameras = list(self._cameras.values())
        for camera in cameras:
            if camera.inlet is not None and camera.reported is not None:
                self._take(camera, camera.reported)

    def _change_demand(self, camera: _Camera, **changes: Any) -> bool:
        """Applies *changes* to the demand of *camera*, and returns whether it differs now."""
        with self._lock:
            before = camera.demand
            after = before and msgspec.structs.replace(before, **changes)
            if after == before:
                return False
            camera.demand = after
        self._wake()
        return True

    def acknowledge(self, name: str, sequence: int) -> None:
        """Confirms that the reader has taken all frames up to *sequence*.

        Never blocks, and costs almost nothing for sources that are not lossless.
        """
        camera = self._get(name)
        first_of_file = not camera.source.live and not camera.acknowledged
        if sequence <= camera.acknowledged or not (camera.source.lossless or first_of_file):
            return
        camera.acknowledged = sequence
        worker = camera.worker
        # A full pipe is harmless: the supervisor's thread resends the latest number.
        if worker is not None:
            worker.order(b"ack %d\n" % sequence)

    def remove(self, name: str, timeout: float = 2.0) -> None:
        """Stops the camera's worker and removes its ring, which takes at most 1 s.

        Waits up to *timeout* seconds for that. The name can be reused immediately; the new camera
        starts when this one has stopped.
        """
        camera = self._get(name)
        done = threading.Event()

        def order() -> None:
            self._stop([camera])
            done.set()

        with self._lock:
            if self._cameras.pop(name, None) is None:
                return
            if name in self.inlets:
                self.inlets = {key: inlet for key, inlet in self.inlets.items() if key != name}
        self._call(order)
        done.wait(timeout)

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

    def _call(self, order: Callable[[], None]) -> None:
        with self._lock:
            self._orders.append(order)
        self._wake()

    def _wake(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            os.write(self._wake_write, b"\0")

    def _run(self) -> None:
        while not self._closing:
            self._run_once()

        self._run_orders()  # only its order stops a camera that was removed
        with self._lock:
            cameras, self._cameras = list(self._cameras.values()), {}
        self._stop(cameras)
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
            for key, _ in self._selector.select(self._tick):
                if key.data is None:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self._wake_read, 4096)
                elif isinstance(key.data, RingWatch):
                    self._announce_rings(key.data.read())
                else:
                    self._read_worker(*key.data)
            self._run_orders()
            self._run_periodic_tasks()
        except Exception:
            # An error caused by one worker must not stop the supervision of the others.
            log.exception("unexpected error in the capture supervisor; continuing")
            time.sleep(TICK)

    def _run_orders(self) -> None:
        with self._lock:
            orders, self._orders = self._orders, []
        for order in orders:
            try:
                order()
            except Exception:  # noqa: PERF203
                log.exception("unexpected error in the capture supervisor; continuing")

    def _begin(self, camera: _Camera) -> None:
        if self._closing:
            return
        if camera.watch is None:
            _remove_orphans(camera)
            self._start(camera)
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
            if camera.watch is not None:
                camera.watch.hurry()
                if camera.listener is not None:
                    camera.listener()

    def _start(self, camera: _Camera) -> None:
        source = camera.source
        if source.decode == "auto" and camera.status.restarts:
            # A hardware decoder's driver may have crashed the worker.
            source = msgspec.structs.replace(source, decode="software")
        if camera.inlet is not None:
            try:
                camera.inlet.open()
            except RingError as error:
                self._retry(camera, str(error))
                return
            read_before = camera.inlet.sequence if camera.status.restarts else 0
            source = msgspec.structs.replace(
                source, inlet=camera.inlet.ring, inlet_sequence=read_before
            )

        camera.sent = camera.demand
        try:
            worker = WorkerProcess(
                self._fork_server,
                camera.name,
                source,
                camera.ring,
                camera.slots,
                base=camera.base or 0,
                resume=camera.base is not None,
                demand=camera.sent,
                sequence=max(0, camera.status.sequence),
                epoch=camera.status.incarnation,
                origin_ns=0 if camera.base is None else camera.origin_ns,
                **camera.worker_settings,
            )
        except OSError as error:
            self._retry(camera, f"cannot start a capture worker: {error.strerror}")
            return
        camera.worker = worker
        self._selector.register(worker.report, selectors.EVENT_READ, (camera, worker.report))
        self._selector.register(worker.stderr, selectors.EVENT_READ, (camera, worker.stderr))
        worker.order(b"ack %d\n" % camera.acknowledged)

    def _read_worker(self, camera: _Camera, descriptor: int) -> None:
        worker = camera.worker
        if worker is None:
            return
        if descriptor == worker.stderr:
            if not worker.read_stderr():
                self._selector.unregister(descriptor)
            return
        statuses, alive = worker.read_reports()
        for status in statuses:
            self._take(camera, status)
        if not alive:
            self._handle_exit(camera, worker)

    def _take(self, camera: _Camera, reported: CameraStatus) -> None:
        camera.reported = reported
        if camera.inlet is not None:
            reported = camera.inlet.status(reported)

        before = camera.status
        camera.origin_ns = reported.origin_ns or camera.origin_ns
        if reported.frames and (camera.base is None or reported.sequence < before.sequence):
            # These are the first frames, or the ring restarted its sequence numbers.
            camera.base = reported.sequence - reported.frames - before.frames
        if reported.state is CameraState.CONNECTING and before.state is CameraState.RECONNECTING:
            reported = msgspec.structs.replace(reported, state=before.state, reason=before.reason)
        self._set(
            camera,
            msgspec.structs.replace(
                reported,
                # Count by ring sequence, to include frames that a dead worker had not yet reported.
                frames=before.frames
                if reported.frames == 0
                else reported.sequence - (camera.base or 0),
                damaged=camera.before.damaged + reported.damaged,
                dropped_full=camera.before.dropped_full + reported.dropped_full,
                unrecorded=camera.before.unrecorded + reported.unrecorded,
                restarts=before.restarts,
                published=reported.published or before.published,
                incarnation=reported.incarnation or before.incarnation,
                sequence=reported.sequence if reported.sequence > 0 else before.sequence,
            ),
        )
        damaged, now = camera.status.damaged, time.monotonic()
        if damaged > before.damaged and now >= camera.next_damage_log_at:
            camera.next_damage_log_at = now + LOG_INTERVAL_S
            log.warning("camera %s: damaged frames skipped so far: %d", camera.name, damaged)
        _log_recording_problem(camera, now)

    def _handle_exit(self, camera: _Camera, worker: WorkerProcess) -> None:
        """Handles a worker's exit, and restarts it unless its source has ended."""
        self._selector.unregister(worker.report)
        with contextlib.suppress(KeyError):
            self._selector.unregister(worker.stderr)
        cause = worker.reap()
        camera.worker = None
        camera.reported = None
        status = camera.changed(pid=0, fps=0.0)
        progressed = status.frames > camera.before.frames
        camera.before = status
        if camera.ended:
            self._set(camera, status)
            return
        self._set(camera, msgspec.structs.replace(status, restarts=status.restarts + 1))
        if progressed:
            camera.backoff.reset()
        self._retry(camera, cause)

    def _retry(self, camera: _Camera, cause: str) -> None:
        wait, deaths = camera.backoff.next(), camera.backoff.failures
        if not camera.source.live and deaths >= FUTILE_DEATHS:
            reason = f"{cause}, {deaths} times at the same frame; giving up on the file"
            self._set(camera, camera.changed(state=CameraState.ENDED, failed=True, reason=reason))
            return
        if deaths == 1:
            # Restart immediately, so that a decoder crash costs at most a second.
            wait = 0.0
        camera.start_at = time.monotonic() + wait
        reason = f"{cause}; restarting it" + (f" in {wait:.1f} s" if wait else "")
        self._set(camera, camera.changed(state=CameraState.RECONNECTING, reason=reason))

    def _run_periodic_tasks(self) -> None:
        """Runs periodic tasks: restarts, heartbeat checks, and orders that are not sent yet."""
        now = time.monotonic()
        # Time during which the supervisor itself was stalled does not count as worker silence.
        stalled_s = max(0.0, now - self._tended_at - self._tick - TICK)
        self._tended_at = now
        with self._lock:
            cameras = list(self._cameras.values())
        for camera in cameras:
            worker = camera.worker
            if worker is not None:
                worker.last_report_at += stalled_s
            if camera.watch is not None:
                self._set(camera, camera.watch.poll(now, camera.status))
            elif worker is None:
                if camera.start_at and now >= camera.start_at and not camera.ended:
                    camera.start_at = 0.0
                    self._start(camera)
            elif now - worker.last_report_at > SILENT_WORKER:
                worker.kill(f"the worker was silent for {SILENT_WORKER:g} s and was killed")
            elif camera.acknowledged > worker.acknowledged:
                worker.order(b"ack %d\n" % camera.acknowledged)
            demand = camera.demand
            if worker is not None and demand is not camera.sent:
                sent = worker.order(b"demand %b\n" % msgspec.json.encode(demand))
                camera.sent = demand if sent else camera.sent
        self._tick = max(0.0, min([IDLE_TICK, *(c.seconds_until_due(now) for c in cameras)]))

    def _set(self, camera: _Camera, status: CameraStatus) -> None:
        before, camera.status = camera.status, status
        if _what_matters(before) == _what_matters(status):
            return
        if (before.state, before.reason) != (status.state, status.reason):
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
        level, now = logging.INFO, time.monotonic()
        is_impaired = status.state is CameraState.STREAMING and status.reason
        if status.failed or status.state is CameraState.RECONNECTING or is_impaired:
            problem = (status.reason or "").partition(NEXT_TRY)[0]
            level = logging.DEBUG  # for the attempts in between, about one per second
            if problem != camera.problem or now >= camera.next_problem_log_at:
                level, camera.problem_logged = logging.WARNING, True
                camera.problem, camera.next_problem_log_at = problem, now + LOG_INTERVAL_S
        elif status.state is CameraState.STREAMING and camera.problem_logged:
            level, camera.problem_logged = logging.WARNING, False
        message = f" ({status.reason})" if status.reason else ""
        log.log(level, "camera %s: %s%s", camera.name, status.state.value, message)

    def _stop(self, cameras: list[_Camera]) -> None:
        workers = [camera.worker for camera in cameras if camera.worker is not None]
        for worker in workers:
            for descriptor in (worker.report, worker.stderr):
                with contextlib.suppress(KeyError):
                    self._selector.unregister(descriptor)
            worker.order(b"stop\n")
        deadline = time.monotonic() + STOP_SECONDS
        for worker in workers:
            worker.end(deadline)
        for camera in cameras:
            camera.worker = None
            lost = camera.status.unrecorded + camera.status.unwritten
            if lost > camera.unrecorded_logged:
                log.warning("camera %s: recording stopped; %d frames were lost", camera.name, lost)
            if camera.watch is None:
                _remove_orphans(camera)
            if camera.inlet is not None:
                camera.inlet.close()


def _log_recording_problem(camera: _Camera, now: float) -> None:
    """Logs a recording problem once per minute and on recovery, with the frames lost."""
    error, lost = camera.status.disk_error, camera.status.unrecorded
    if not error and camera.disk_problem_logged and camera.status.state is CameraState.STREAMING:
        message = "recording resumed"
    elif (error or lost > camera.unrecorded_logged) and now >= camera.next_disk_log_at:
        message, camera.next_disk_log_at = (
            error or "recording was interrupted",
            now + LOG_INTERVAL_S,
        )
    else:
        return
    camera.disk_problem_logged, camera.unrecorded_logged = bool(error), lost
    log.warning("camera %s: %s; %d frames were lost so far", camera.name, message, lost)


def _what_matters(status: CameraStatus) -> tuple[object, ...]:
    return (
        *(status.state, status.reason, status.failed, status.incarnation, status.restarts),
        *(status.width, status.height, status.codec, status.pid),
    )


def _remove_orphans(camera: _Camera) -> None:
    """Removes the camera's rings if they exist and their writer is dead."""
    rings = [camera.ring]
    if camera.demand is not None:
        rings += [private_ring(camera.ring), detail_ring(camera.ring)]
    for ring in rings:
        with contextlib.suppress(RingError):
            unlink(ring)
