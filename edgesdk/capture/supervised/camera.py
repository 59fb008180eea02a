"""Keeps, logs and announces a camera's status, whoever writes its ring."""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.source import Source
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus

if TYPE_CHECKING:
    from edgesdk.capture.recording.raw_recorder import RawRecorder
    from edgesdk.support.background import BackgroundLoop

log = logging.getLogger("edgesdk.capture")
_rate_log = logging.getLogger("edgesdk.frame_rate")  # an agent shows only the warnings of the other

# A camera may be offline for days, so a problem is logged when it starts and then at this interval.
LOG_INTERVAL_S = 60.0
# The interval of the periodic tasks, and that interval while nothing is due sooner. Workers'
# reports wake the supervisor anyway.
TICK_SECONDS = 0.1
IDLE_TICK_SECONDS = 1.0

StateCallback: TypeAlias = Callable[[str, CameraStatus], None]


class SupervisedCamera(ABC):
    """Keeps the status of one camera, announces its changes, and owns its raw recording.

    Only the supervisor's thread modifies it, except for ``demand`` and ``listener``, which the
    reader sets. Times are monotonic seconds.

    Attributes:
        owner: The camera that logs and announces this one's status as a part of its own.
    """

    def __init__(
        self, name: str, source: Source, ring: str, on_state: StateCallback | None
    ) -> None:
        self.name = name
        self.source = source
        self.ring = ring
        self.status = CameraStatus()
        self.log = StatusLog(name)
        self.owner: SupervisedCamera | None = None
        self.demand: FrameDemand | None = None
        self.listener: Callable[[], object] | None = None
        self.raw_recorder: RawRecorder | None = None
        self._sampling_loop: BackgroundLoop | None = None  # feeds that if no pipeline does
        self._on_state = on_state

    @property
    def streams(self) -> list[SupervisedCamera]:
        """Returns this camera and those that it owns, which start and stop together."""
        return [self]

    @abstractmethod
    def tend(self, now: float, own_stall_s: float) -> None:
        """Runs its periodic tasks. The supervisor has just been stalled for *own_stall_s*."""

    @abstractmethod
    def seconds_until_due(self, now: float) -> float:
        """Returns how soon it needs the supervisor even without an event."""

    @abstractmethod
    def _ring_for(self, demand: FrameDemand) -> str:
        """Returns a ring that will carry at least the frames of *demand*."""

    def record_raw(self, folder: Path, mount_note: str, incarnation: int, *, copy: bool) -> None:
        """Creates a raw recorder and, with *copy*, a sampler that feeds it as *incarnation*."""
        from edgesdk.capture.recording.raw_recorder import RawRecorder

        self.raw_recorder = RawRecorder(folder, self.source.geometry.rotate, mount_note)
        if copy:
            from edgesdk.capture.recording.ring_sampler import SAMPLER_DEMAND, RingSampler

            ring = self._ring_for(SAMPLER_DEMAND)
            sampler = RingSampler(ring, self.raw_recorder, incarnation, self.source.max_pixels)
            self._sampling_loop = sampler.loop

    def start(self) -> None:
        """Starts to record and to read."""
        if self._sampling_loop is not None:
            self._sampling_loop.start()

    def stop_recording(self) -> None:
        """Begins to stop the raw recording. :meth:`close` waits for the disk."""
        if self._sampling_loop is not None:
            self._sampling_loop.stop(TICK_SECONDS)
        if self.raw_recorder is not None:
            self.raw_recorder.stop()

    def close(self, deadline: float) -> None:
        """Waits until *deadline* for the raw recording, and logs the frames that were lost."""
        if self.raw_recorder is not None:
            self.raw_recorder.stop(max(0.0, deadline - time.monotonic()))
            self.status = self.status_with(**self.raw_recorder.status())
        if self.owner is None:
            self.log.note_stop(self.status)

    def status_with(self, **changes: Any) -> CameraStatus:
        """Returns a copy of the status with *changes* applied."""
        return msgspec.structs.replace(self.status, **changes)

    def set_status(self, status: CameraStatus) -> None:
        """Stores *status*, and logs and announces it if more than its counters has changed."""
        if self.raw_recorder is not None:
            status = msgspec.structs.replace(status, **self.raw_recorder.status())
        previous, self.status = self.status, status

        if self.owner is not None:
            self.owner.set_status(self.owner.status)
            return
        if _announced_fields(previous) == _announced_fields(status):
            return
        if (previous.state, previous.reason) != (status.state, status.reason):
            self.log.note_state(status)

        try:
            if self.listener is not None:
                self.listener()
            if self._on_state is not None:
                self._on_state(self.name, status)
        except Exception:
            log.exception("camera %s: the state callback failed", self.name)


class StatusLog:
    """Logs a problem of the camera *name* at most once per LOG_INTERVAL_S, and again when it has
    ended. Not thread-safe. Times are monotonic seconds."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._logged_problem = ""
        self._is_problem_logged = False
        self._next_problem_log_at = 0.0
        self._is_disk_problem_logged = False
        self._logged_unrecorded_frames = 0
        self._next_disk_log_at = 0.0
        self._next_damage_log_at = 0.0
        self._logged_advice: set[str] = set()

    def note_state(self, status: CameraStatus) -> None:
        """Logs state changes. A persistent problem is logged once per minute, and on recovery."""
        level = logging.INFO
        now = time.monotonic()
        is_impaired = status.state is CameraState.STREAMING and status.reason
        if status.failed or status.state is CameraState.RECONNECTING or is_impaired:
            problem = (status.reason or "").partition(NEXT_TRY)[0]
            level = logging.DEBUG  # for the attempts in between, about one per second
            if problem != self._logged_problem or now >= self._next_problem_log_at:
                level = logging.WARNING
                self._is_problem_logged = True
                self._logged_problem = problem
                self._next_problem_log_at = now + LOG_INTERVAL_S
        elif status.state is CameraState.STREAMING and self._is_problem_logged:
            level = logging.WARNING
            self._is_problem_logged = False

        detail = f" ({status.reason})" if status.reason else ""
        log.log(level, "camera %s: %s%s", self._name, status.state.value, detail)

    def note_damage(self, previous: CameraStatus, status: CameraStatus, now: float) -> None:
        """Logs the number of damaged frames if it has grown."""
        damaged = status.damaged
        if damaged > previous.damaged and now >= self._next_damage_log_at:
            self._next_damage_log_at = now + LOG_INTERVAL_S
            log.warning("camera %s: damaged frames skipped so far: %d", self._name, damaged)

    def note_report(self, previous: CameraStatus, report: CameraStatus) -> None:
        """Logs the advice and the fallbacks that are new in a worker's *report*."""
        for advice in set(report.advice) - self._logged_advice:
            self._logged_advice.add(advice)
            if report.reason is None:  # or else that includes it
                log.warning("camera %s: %s", self._name, advice)
        if report.widened_from and report.widened_from != previous.widened_from:
            log.warning(
                "camera %s: %dx%d is a half-width mode of NVRs, so its frames are widened; set "
                "edge.aspect=square in its URI to prevent that",
                self._name,
                *report.widened_from,
            )
        if report.raw_rate and report.raw_rate != previous.raw_rate:
            # A stated rate can be wrong too, and a script shows only warnings by default.
            is_warning = report.raw_rate.is_assumed or not _rate_log.isEnabledFor(logging.INFO)
            level = logging.WARNING if is_warning else logging.INFO
            _rate_log.log(level, "camera %s: %s", self._name, report.raw_rate.note)
        for stream in sorted(set(report.udp_fallbacks) - set(previous.udp_fallbacks)):
            log.warning(
                "camera %s: the %s is read over UDP, which can lose frames, because the camera "
                "refuses TCP; enable RTSP over TCP on the camera, or set edge.transport=udp in the "
                "URI to accept that",
                self._name,
                stream,
            )

    def note_recording(self, status: CameraStatus, now: float) -> None:
        """Logs a recording problem once per minute and on recovery, with the frames lost."""
        error = status.disk_error
        lost_frames = status.unrecorded
        is_streaming = status.state is CameraState.STREAMING
        has_new_loss = lost_frames > self._logged_unrecorded_frames

        if not error and self._is_disk_problem_logged and is_streaming:
            message = "recording resumed"
        elif (error or has_new_loss) and now >= self._next_disk_log_at:
            message = error or "recording was interrupted"
            self._next_disk_log_at = now + LOG_INTERVAL_S
        else:
            return

        self._is_disk_problem_logged = bool(error)
        self._logged_unrecorded_frames = lost_frames
        log.warning("camera %s: %s; %d frames were lost so far", self._name, message, lost_frames)

    def note_stop(self, status: CameraStatus) -> None:
        """Logs the frames that the recording has lost, if that number is new."""
        lost_frames = status.unrecorded + status.unwritten
        if lost_frames > self._logged_unrecorded_frames:
            log.warning(
                "camera %s: recording stopped; %d frames were lost", self._name, lost_frames
            )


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
