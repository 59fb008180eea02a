"""Supervises a ``ring:`` source, whose ring another program writes, and the video beside it."""

from __future__ import annotations

import contextlib
import selectors
from typing import Any

from msgspec.structs import replace

from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.firmware.combined_status import with_main_stream
from edgesdk.capture.firmware.ring_monitor import RingMonitor
from edgesdk.capture.firmware.ring_watch import RingWatch
from edgesdk.capture.source import Source
from edgesdk.capture.status import CameraState, CameraStatus
from edgesdk.capture.supervised.camera import SupervisedCamera
from edgesdk.capture.supervised.worker_camera import NO_FRAMES, CaptureServices, WorkerCamera

_PREVIEW_SLOTS = 3


class RingCamera(SupervisedCamera):
    """Derives a camera's status from its ring, because it has no worker that reports one.

    Attributes:
        main_stream: The encoded video beside the ring. Its worker records it according to
            *worker_settings*, and decodes it into *worker_ring* only for previews.
    """

    def __init__(
        self,
        name: str,
        source: Source,
        worker_ring: str,
        worker_settings: dict[str, Any],
        services: CaptureServices,
        announcer: RingAnnouncer,
    ) -> None:
        super().__init__(name, source, source.location, services.on_state)
        self.monitor = RingMonitor(source.location, source.timeout)
        self._announcer = announcer
        self._services = services
        self._is_recorded = bool(worker_settings["record"])
        self.main_stream: WorkerCamera | None = None
        if source.main_stream is not None:
            self.main_stream = WorkerCamera(
                f"{name} (main stream)",
                source.main_stream,
                worker_ring,
                _PREVIEW_SLOTS,
                worker_settings | {"copy": True, "min_slots": 0},
                NO_FRAMES,
                services,
            )
            self.main_stream.owner = self

    @property
    def streams(self) -> list[SupervisedCamera]:
        return [self] if self.main_stream is None else [self, self.main_stream]

    def start(self) -> None:
        super().start()
        self._announcer.start(self.ring)

    def tend(self, now: float, own_stall_s: float) -> None:
        status = self.monitor.poll(now, self.status)
        if status.state is CameraState.ENDED and self._services.awaits_ended_rings:
            reason = f"{status.reason}; waiting for its next frame"
            status = replace(status, state=CameraState.RECONNECTING, reason=reason)
        self.set_status(status)
        self.log.note_recording(self.status, now)

    def seconds_until_due(self, now: float) -> float:
        return self.monitor.next_poll_at - now

    def set_status(self, status: CameraStatus) -> None:
        if self.main_stream is not None:
            main_status = self.main_stream.status
            status = with_main_stream(status, main_status, is_recorded=self._is_recorded)
        super().set_status(status)

    def _ring_for(self, demand: FrameDemand) -> str:
        return self.ring


class RingAnnouncer:
    """Calls the listener of a RingCamera when its ring appears. Runs on the supervisor's thread.

    Attributes:
        watch: None before the first such camera, and without inotify. Readers then poll.
    """

    def __init__(self, services: CaptureServices) -> None:
        self.watch: RingWatch | None = None
        self._services = services

    def start(self, ring: str) -> None:
        """Starts to watch for all rings, for the sake of *ring*. Idempotent."""
        if self.watch is not None:
            return
        with contextlib.suppress(OSError):
            watch = RingWatch()
            self._services.selector.register(
                watch.descriptor, selectors.EVENT_READ, lambda: self._announce(watch.read())
            )
            self.watch = watch
            self._announce({ring})  # it may have appeared just before

    def close(self) -> None:
        """Closes the watch. Call it once."""
        if self.watch is not None:
            self.watch.close()

    def _announce(self, rings: set[str]) -> None:
        for camera in self._services.cameras():
            if isinstance(camera, RingCamera) and camera.ring in rings:
                camera.monitor.hurry()
                if camera.listener is not None:
                    camera.listener()
