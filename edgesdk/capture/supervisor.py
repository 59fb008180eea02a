"""Supervises all cameras of an agent from one thread, and answers requests about them."""

from __future__ import annotations

import contextlib
import logging
import os
import selectors
import threading
import time
from collections.abc import Callable, Container, Mapping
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
from edgesdk.capture.firmware.ring_camera import RingAnnouncer, RingCamera
from edgesdk.capture.fork_server import ForkServer
from edgesdk.capture.network.shared_login import LoginTable
from edgesdk.capture.readers.decoder import warn_of_unused_decoders
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import CameraState, CameraStatus
from edgesdk.capture.supervised.camera import IDLE_TICK_SECONDS, TICK_SECONDS, SupervisedCamera
from edgesdk.capture.supervised.worker_camera import (
    NO_FRAMES,
    STOP_SECONDS,
    CaptureServices,
    WorkerCamera,
    stop_workers,
)
from edgesdk.core.ring import RingReader
from edgesdk.errors import RingError, UsageError

if TYPE_CHECKING:
    from edgesdk.capture.recording.raw_recorder import RawRecorder

__all__ = ["CaptureSupervisor"]

log = logging.getLogger("edgesdk.capture")

# How long ring_name() waits for a camera's public ring to appear.
PUBLIC_RING_SECONDS = 2.0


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
        logins: Lets the workers of one account take turns.
    """

    def __init__(self, *, on_state: Callable[[str, CameraStatus], None] | None = None) -> None:
        self.inlets: Mapping[str, FrameInlet] = {}
        self._lock = threading.Lock()
        self._cameras: dict[str, SupervisedCamera] = {}
        self._queued_calls: list[Callable[[], None]] = []  # for the supervisor's thread
        self._closing = False
        self.logins = LoginTable()

        selector = selectors.DefaultSelector()
        self._services = CaptureServices(on_state, self._all_cameras, selector, ForkServer())
        self._ring_announcer = RingAnnouncer(self._services)
        self._wake_read, self._wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        selector.register(self._wake_read, selectors.EVENT_READ, self._read_wake_ups)
        self._last_tick_at = time.monotonic()
        self._tick_s = TICK_SECONDS
        self._thread = threading.Thread(target=self._run, name="capture", daemon=True)

    def await_ended_rings(self) -> None:
        """Treats a ``ring:`` camera whose writer has ended the stream as reconnecting, and not as
        ended, because firmware may be started again."""
        self._services.awaits_ended_rings = True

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
            demand = NO_FRAMES

        worker_settings = {
            "record": record,
            "mount_note": mount_note,
            "incarnations_before": incarnations_before,
            "copy": copy,
            "min_slots": min_slots,
            "logins": self.logins.path,
        }
        services = self._services
        camera: SupervisedCamera
        if source.kind is Kind.RING:
            camera = RingCamera(name, source, ring, worker_settings, services, self._ring_announcer)
        else:
            camera = WorkerCamera(name, source, ring, slots, worker_settings, demand, services)
        warn_of_unused_decoders(name, source, is_recorded=bool(record) and not copy)
        if record and source.is_raw():
            camera.record_raw(Path(record), mount_note, incarnations_before + 1, copy=copy)

        with self._lock:
            if self._closing:
                raise UsageError(f"camera {name!r}: the capture supervisor is closed")
            if name in self._cameras:
                raise UsageError(f"camera {name!r} already exists")
            self._cameras |= {stream.name: stream for stream in camera.streams}
            if isinstance(camera, WorkerCamera) and camera.inlet is not None:
                self.inlets = {**self.inlets, name: camera.inlet}
            if self._thread.ident is None:
                self._thread.start()
        for stream in camera.streams:
            self._call(partial(self._start_camera, stream))

    def prepare_workers(self) -> None:
        """Has the workers' imports loaded ahead of the first camera. Returns immediately."""
        with self._lock:
            if self._thread.ident is None:
                self._thread.start()
        self._call(self._services.fork_server.prepare)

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
        camera = self._get(name)
        if not isinstance(camera, RingCamera) or camera.main_stream is None:
            return ""
        self._change_demand(camera.main_stream, full_frames=is_shown)
        return private_ring(camera.main_stream.ring) if is_shown else ""

    def request_detail(self, name: str, request: DetailRequest) -> bool:
        """Requests a frame of the main stream. Returns whether that was sent. Never blocks."""
        camera = self._get(name)
        return isinstance(camera, WorkerCamera) and camera.request_detail(request)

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
        return self._ring_announcer.watch is not None

    def recheck(self, name: str) -> None:
        """Updates the status of a ``ring:`` source within 0.2 s. Never blocks."""
        camera = self._get(name)
        if isinstance(camera, RingCamera):
            self._call(camera.monitor.hurry)

    def set_connected_clients(self, clients: Container[str]) -> None:
        """Sets the state of each ``client:`` camera from the connected *clients*. Never blocks."""
        for inlet in self.inlets.values():
            is_connected = inlet.client in clients
            if inlet.is_connected != is_connected:
                inlet.is_connected = is_connected
                self._call(self._refresh_client_statuses)

    def _refresh_client_statuses(self) -> None:
        for camera in self._all_cameras():
            if isinstance(camera, WorkerCamera):
                camera.refresh_client_status()

    def _change_demand(self, camera: SupervisedCamera, **changes: Any) -> bool:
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
        if isinstance(camera, WorkerCamera):
            camera.acknowledge(sequence)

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
            for owned_stream in camera.streams[1:]:
                del self._cameras[owned_stream.name]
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

    def _get(self, name: str) -> SupervisedCamera:
        with self._lock:
            camera = self._cameras.get(name)
        if camera is None:
            raise UsageError(f"camera {name!r} is not known")
        return camera

    def _all_cameras(self) -> list[SupervisedCamera]:
        with self._lock:
            return list(self._cameras.values())

    def _call(self, function: Callable[[], None]) -> None:
        """Queues *function* for the supervisor's thread, and returns immediately."""
        with self._lock:
            self._queued_calls.append(function)
        self._wake()

    def _wake(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            os.write(self._wake_write, b"\0")

    def _read_wake_ups(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._wake_read, 4096)

    def _run(self) -> None:
        while not self._closing:
            self._run_once()

        self._run_queued_calls()  # a removed camera is stopped only by its queued call
        with self._lock:
            cameras = list(self._cameras.values())
            self._cameras = {}
        self._stop_cameras(cameras)

        self._services.fork_server.close()
        self._services.selector.close()
        self._ring_announcer.close()
        self.logins.close()
        with self._lock:
            os.close(self._wake_read)
            os.close(self._wake_write)
            self._wake_write = -1

    def _run_once(self) -> None:
        try:
            for key, _ in self._services.selector.select(self._tick_s):
                key.data()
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

    def _start_camera(self, camera: SupervisedCamera) -> None:
        if not self._closing:
            camera.start()

    def _run_periodic_tasks(self) -> None:
        """Runs the periodic tasks of each camera, and sets the time until the next tick."""
        now = time.monotonic()
        own_stall_s = max(0.0, now - self._last_tick_at - self._tick_s - TICK_SECONDS)
        self._last_tick_at = now

        cameras = self._all_cameras()
        for camera in cameras:
            camera.tend(now, own_stall_s)
        statuses = ((camera.name, camera.source, camera.status) for camera in cameras)
        self._services.moved_cameras.search_if_due(statuses, now)

        waits_s = [camera.seconds_until_due(now) for camera in cameras]
        self._tick_s = max(0.0, min([IDLE_TICK_SECONDS, *waits_s]))

    def _stop_cameras(self, cameras: list[SupervisedCamera]) -> None:
        deadline = time.monotonic() + STOP_SECONDS
        for camera in cameras:
            camera.stop_recording()
        stop_workers(cameras, self._services.selector)
        for camera in cameras:
            camera.close(deadline)
