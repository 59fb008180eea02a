"""A capture worker's control channel: receives commands and sends status reports."""

from __future__ import annotations

import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from edgesdk.capture.demand import DetailRequest, FrameDemand
from edgesdk.capture.frames import Reader
from edgesdk.capture.status import HUNG_EXIT_CODE, CameraState, CameraStatus, WorkerConfig
from edgesdk.core.heap import RELEASE_INTERVAL_S, release_memory
from edgesdk.support.time_units import SECOND

__all__ = ["WorkerControl", "WorkerStopped"]

HEARTBEAT_S = 0.5
# The grace period for a stopping worker that is inside a library call.
STOP_GRACE_S = 0.3
_DISMISSAL_WAIT_MS = 1000 * STOP_GRACE_S / 3
# A call that lasts this much longer than twice the source's timeout is considered hung.
_HANG_GRACE_S = 10.0
# A thread that wakes this much too late shows that the process was paused.
_PAUSE_S = 2.0
_MIN_WAIT_S = 0.001
_MAX_REASON_CHARACTERS = 1000
_READ_BYTES = 65536
# The node has stopped waiting for older requests.
_MAX_DETAIL_REQUESTS = 8


class WorkerStopped(BaseException):
    """Ends the worker on an order to stop. Not an Exception, so that no error handler catches
    it."""


class WorkerControl(threading.Thread):
    """Reads commands, sends status reports and detects a stalled source.

    It has its own thread, because the main thread blocks in FFmpeg for seconds at a time. All
    methods are thread-safe, and those that wait raise :class:`WorkerStopped`.

    *command_pipe* and *report_pipe* are descriptors. *command_bytes* is the input that was read
    together with the configuration.
    """

    def __init__(
        self, command_pipe: int, report_pipe: int, config: WorkerConfig, command_bytes: bytes
    ) -> None:
        super().__init__(name="control", daemon=True)
        self._command_pipe = command_pipe
        self._command_bytes = command_bytes  # read, but not executed yet
        self._report_pipe = report_pipe
        os.set_blocking(report_pipe, False)

        self.demand = config.demand
        """The agent's latest demand, or None if it needs every frame as BGR."""
        self._source = config.source
        self._parent_pid = config.parent

        self._changed = threading.Condition()
        self._status = CameraStatus(pid=os.getpid())
        self._acknowledged_sequence = 0
        self._detail_requests: deque[DetailRequest] = deque(maxlen=_MAX_DETAIL_REQUESTS)
        self._is_stopping = False
        self._has_stop_command = False

        # While the worker waits on purpose (for its pace, a reader or a retry), it is not stalled.
        self._is_waiting = False
        self._last_progress_ns = time.monotonic_ns()

    @property
    def status(self) -> CameraStatus:
        return self._status

    def update_status(self, **changes: Any) -> None:
        """Changes the status; a new state or reason is sent at once, numbers with the heartbeat."""
        with self._changed:
            previous_status = self._status
            if changes.get("reason"):
                changes["reason"] = changes["reason"][:_MAX_REASON_CHARACTERS]
            self._status = msgspec.structs.replace(previous_status, **changes)
            if _urgent_fields(previous_status) != _urgent_fields(self._status):
                self._send_status()

    def report_reader(self, reader: Reader, damaged_before: int = 0) -> None:
        """Reports *reader*'s codec and damaged frames. Earlier readers had *damaged_before*."""
        codec = reader.codec
        damaged = damaged_before + reader.damaged
        if (codec, damaged) != (self._status.codec, self._status.damaged):
            self.update_status(codec=codec, damaged=damaged)

        converter = getattr(reader, "converter", None)  # only readers that decode have one
        widened_from = None if converter is None else converter.widened_from
        if widened_from not in (None, self._status.widened_from):
            self.update_status(widened_from=widened_from)

        raw_rate = getattr(reader, "raw_rate", None)  # only readers of files have one
        if raw_rate not in (None, self._status.raw_rate):
            self.update_status(raw_rate=raw_rate)

        advice = getattr(reader, "advice", ())  # only FFmpeg's readers have any
        if advice != self._status.advice:
            self.update_status(advice=advice)

    def report_transport(self, reader: Reader, stream: str = "stream") -> None:
        """Reports whether the new *reader* of the camera's *stream* has fallen back to UDP."""
        with self._changed:
            streams = set(self._status.udp_fallbacks) - {stream}
            if getattr(reader, "is_udp_fallback", False):  # only FFmpeg's readers have it
                streams.add(stream)
            self.update_status(udp_fallbacks=tuple(sorted(streams)))

    def report_stall(self) -> None:
        """Reports that the source is connected and silent."""
        with self._changed:
            if self._status.state is CameraState.STREAMING:
                reason = f"no frame for {self._source.timeout:g} s"
                self.update_status(state=CameraState.STALLED, reason=reason)

    def note_progress(self) -> None:
        """Records that a connection attempt started or a frame arrived."""
        self._last_progress_ns = time.monotonic_ns()

    @property
    def idle_mask(self) -> bytes | None:
        """The demand's ``idle`` mask; None during motion, or if other programs need every frame."""
        demand = self.demand
        return None if demand is None or demand.bgr else demand.idle

    def is_still(self) -> bool:
        """Returns whether the agent has reported that nothing moves."""
        return self.idle_mask is not None

    def sleep(self, seconds: float) -> None:
        """Waits for *seconds*."""
        self._wait(lambda: False, seconds)

    def wait_acknowledged(self, sequence: int, timeout: float | None = None) -> None:
        """Waits until the agent has taken frame *sequence*, indefinitely without a *timeout*."""
        self._wait(lambda: self._acknowledged_sequence >= sequence, timeout)

    def next_detail_request(self, timeout: float) -> DetailRequest | None:
        """Returns the oldest unanswered request, or None if none comes within *timeout* seconds."""
        self._wait(lambda: bool(self._detail_requests), timeout)
        return self._detail_requests.popleft() if self._detail_requests else None

    def _wait(self, is_done: Callable[[], bool], timeout: float | None) -> None:
        with self._changed:
            self._is_waiting = True
            self._changed.wait_for(lambda: self._is_stopping or is_done(), timeout)
            self._is_waiting = False
            self.note_progress()
            self.raise_if_stopped()

    def raise_if_stopped(self) -> None:
        if self._is_stopping:
            raise WorkerStopped

    def finish(self, **changes: Any) -> None:
        """Sends the last status, even to an agent that is slow; nothing is sent after it."""
        with self._changed:
            os.set_blocking(self._report_pipe, True)
            self.update_status(**changes)
            os.close(self._report_pipe)
            self._report_pipe = -1

    def stop(self) -> None:
        with self._changed:
            self._is_stopping = True
            self._changed.notify_all()

    def is_dismissed(self) -> bool:
        """Returns whether the agent has ordered the stop or is gone, so that no worker follows.

        Waits a moment for the agent to exit, since it may have received the same signal.
        """
        hang_up_poller = select.poll()
        hang_up_poller.register(self._command_pipe, select.POLLHUP)
        return self._has_stop_command or bool(hang_up_poller.poll(_DISMISSAL_WAIT_MS))

    def run(self) -> None:
        poller = select.poll()
        poller.register(self._command_pipe, select.POLLIN)
        last_heartbeat_s = time.monotonic()
        last_release_s = last_heartbeat_s
        self._run_commands()

        while True:
            next_heartbeat_s = last_heartbeat_s + HEARTBEAT_S
            if self._wait_for_commands(poller, self._seconds_to_next_check(next_heartbeat_s)):
                self._read_commands()
            if self._is_stopping:
                time.sleep(STOP_GRACE_S)
                os._exit(0)

            self._check_parent_and_progress()
            if time.monotonic() >= next_heartbeat_s:
                last_heartbeat_s = time.monotonic()
                with self._changed:
                    self._send_status()
                    self._changed.notify_all()  # to handle a SIGTERM that another thread has taken
            if last_heartbeat_s >= last_release_s + RELEASE_INTERVAL_S:
                last_release_s = last_heartbeat_s
                release_memory()  # of the decoders of earlier connections

    def _seconds_to_next_check(self, next_heartbeat_s: float) -> float:
        """Returns the seconds to the next heartbeat or check for a silent source."""
        due_s = next_heartbeat_s
        if self._status.state is CameraState.STREAMING and not self._is_waiting:
            stall_s = self._last_progress_ns / SECOND + self._source.timeout
            due_s = min(due_s, stall_s + _MIN_WAIT_S)
        return max(_MIN_WAIT_S, due_s - time.monotonic())

    def _wait_for_commands(self, poller: select.poll, timeout_s: float) -> bool:
        """Returns whether the command pipe became readable within *timeout_s*."""
        deadline_s = time.monotonic() + timeout_s
        events = poller.poll(1000 * timeout_s)
        if time.monotonic() > deadline_s + _PAUSE_S:
            self.note_progress()  # the silence was this process's, not the source's
        return bool(events)

    def _read_commands(self) -> None:
        chunk = os.read(self._command_pipe, _READ_BYTES)
        self._command_bytes += chunk
        self._run_commands()
        if not chunk:  # the agent has exited
            self.stop()

    def _run_commands(self) -> None:
        *lines, self._command_bytes = self._command_bytes.split(b"\n")
        for line in lines:
            command, _, value = line.partition(b" ")
            if command == b"stop":
                self._has_stop_command = True
                self.stop()
            elif command == b"demand":
                self.demand = msgspec.json.decode(value, type=FrameDemand)
            elif command == b"detail":
                with self._changed:
                    self._detail_requests.append(msgspec.json.decode(value, type=DetailRequest))
                    self._changed.notify_all()
            elif command == b"ack":
                with self._changed:
                    self._acknowledged_sequence = max(self._acknowledged_sequence, int(value))
                    self._changed.notify_all()

    def _check_parent_and_progress(self) -> None:
        """Stops an orphaned worker, ends a hung one, and reports a stalled source."""
        if os.getppid() != self._parent_pid:
            self.stop()

        silence_s = (time.monotonic_ns() - self._last_progress_ns) / SECOND
        if self._is_waiting:
            return
        timeout_s = self._source.timeout
        if silence_s > timeout_s * 2 + _HANG_GRACE_S:
            reason = f"hung for {silence_s:.0f} s in a library call; restarting the worker"
            self.update_status(reason=reason)
            os._exit(HUNG_EXIT_CODE)
        if silence_s > timeout_s:
            self.report_stall()

    def _send_status(self) -> None:
        if self._report_pipe < 0:
            return

        line = msgspec.json.encode(self._status) + b"\n"
        try:
            # The write is atomic as long as the line is below the 4096 bytes of PIPE_BUF.
            os.write(self._report_pipe, line)
        except BlockingIOError:
            pass  # the agent is paused (a debugger, SIGSTOP); the next heartbeat catches up
        except OSError:
            self._is_stopping = True


def _urgent_fields(status: CameraStatus) -> tuple[object, ...]:
    """Returns the part of the status whose changes are sent at once."""
    return (
        status.state,
        status.reason,
        status.incarnation,
        status.width,
        status.height,
        status.origin_ns,
        status.raw_rate,
        status.codec,  # it decides whether the node records a V4L2 device's first frame
    )
