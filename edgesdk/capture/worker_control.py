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
from edgesdk.capture.status import CameraState, CameraStatus, WorkerConfig
from edgesdk.support.time_units import SECOND

__all__ = ["WorkerControl", "WorkerStopped"]

HEARTBEAT = 0.5
# The grace period for a stopping worker that is inside a library call.
STOP_GRACE = 0.3
# A call that lasts this much longer than twice the source's timeout is considered hung.
HANG_GRACE = 10.0
# A thread that wakes this much too late shows that the process was paused.
PAUSE_SECONDS = 2.0
HUNG = 70
REASON_MAX = 1000
# The node has stopped waiting for older requests.
_MAX_DETAIL_REQUESTS = 8


class WorkerStopped(BaseException):
    """Ends the worker on an order to stop. Not an Exception, so that no error handler catches
    it."""


class WorkerControl(threading.Thread):
    """Reads commands, sends status reports and detects a stalled source.

    It has its own thread, because the main thread blocks in FFmpeg for seconds at a time. All
    methods are thread-safe, and those that wait raise :class:`WorkerStopped`.
    """

    def __init__(self, orders: int, report: int, config: WorkerConfig, pending: bytes) -> None:
        super().__init__(name="control", daemon=True)
        self._orders, self._report = orders, report
        os.set_blocking(report, False)
        self.demand = config.demand
        """The latest demand of the agent, or None if it wants every frame as BGR."""
        self._source = config.source
        self._pending = pending
        self._changed = threading.Condition()
        self._status = CameraStatus(pid=os.getpid())
        self._acknowledged = 0
        self._detail_requests: deque[DetailRequest] = deque(maxlen=_MAX_DETAIL_REQUESTS)
        self._stopped = self._dismissed = False
        # While True the worker itself waits (for its pace, a reader, the next try): no stall.
        self._idle = False
        self._progress_ns = time.monotonic_ns()
        self._parent = config.parent

    def set(self, **changes: Any) -> None:
        """Changes the status; a new state or reason is sent at once, numbers with the heartbeat."""
        with self._changed:
            before = self._status
            if changes.get("reason"):
                changes["reason"] = changes["reason"][:REASON_MAX]
            self._status = msgspec.structs.replace(before, **changes)
            if _urgent_fields(before) != _urgent_fields(self._status):
                self._send()

    def describe(self, reader: Reader, damaged: int = 0) -> None:
        """Reports *reader*'s properties and damaged frames, plus *damaged* from earlier readers."""
        description = reader.codec, damaged + reader.damaged
        if description != (self._status.codec, self._status.damaged):
            self.set(codec=description[0], damaged=description[1])

    @property
    def watched(self) -> bytes | None:
        """The demand's ``idle``, unless other programs need every frame."""
        demand = self.demand
        return None if demand is None or demand.bgr else demand.idle

    def is_still(self) -> bool:
        """Returns whether the agent has reported that nothing moves."""
        return self.watched is not None

    def progress(self) -> None:
        """Records progress: a connection attempt started or a frame arrived."""
        self._progress_ns = time.monotonic_ns()

    def stalled(self) -> None:
        """Reports that the source is connected and silent."""
        with self._changed:
            if self._status.state is CameraState.STREAMING:
                reason = f"no frame for {self._source.timeout:g} s"
                self.set(state=CameraState.STALLED, reason=reason)

    @property
    def status(self) -> CameraStatus:
        return self._status

    def sleep(self, seconds: float) -> None:
        """Waits for *seconds*."""
        self._wait(lambda: False, seconds)

    def wait_acknowledged(self, sequence: int, timeout: float | None = None) -> None:
        """Waits until the agent has taken frame *sequence*, indefinitely without a *timeout*."""
        self._wait(lambda: self._acknowledged >= sequence, timeout)

    def next_detail_request(self, timeout: float) -> DetailRequest | None:
        """Returns the oldest unanswered request, or None if none comes within *timeout* seconds."""
        self._wait(lambda: bool(self._detail_requests), timeout)
        return self._detail_requests.popleft() if self._detail_requests else None

    def _wait(self, done: Callable[[], bool], timeout: float | None) -> None:
        with self._changed:
            self._idle = True
            self._changed.wait_for(lambda: self._stopped or done(), timeout)
            self._idle = False
            self.progress()
            self.check()

    def check(self) -> None:
        if self._stopped:
            raise WorkerStopped

    def finish(self, **changes: Any) -> None:
        """Sends the last status, even to an agent that is slow; nothing is sent after it."""
        with self._changed:
            os.set_blocking(self._report, True)
            self.set(**changes)
            os.close(self._report)
            self._report = -1

    def stop(self) -> None:
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def is_dismissed(self) -> bool:
        """Returns whether the agent has ordered the stop or is gone, so that no worker follows.
        Waits a moment, since a signal may have been meant for the agent too."""
        hung_up = select.poll()
        hung_up.register(self._orders, select.POLLHUP)
        return self._dismissed or bool(hung_up.poll(1000 * STOP_GRACE / 3))

    def run(self) -> None:
        poll = select.poll()
        poll.register(self._orders, select.POLLIN)
        beat = time.monotonic()
        self._run_commands()
        while True:
            wait_s = self._seconds_to_next_check(beat + HEARTBEAT)
            wakes_at = time.monotonic() + wait_s
            has_commands = poll.poll(1000 * wait_s)
            if time.monotonic() > wakes_at + PAUSE_SECONDS:
                self.progress()  # the silence was this process's, not the source's
            if has_commands:
                chunk = os.read(self._orders, 65536)
                self._pending += chunk
                self._run_commands()
                if not chunk:
                    self.stop()
            if self._stopped:
                time.sleep(STOP_GRACE)
                os._exit(0)
            self._watch()
            if time.monotonic() >= beat + HEARTBEAT:
                beat = time.monotonic()
                with self._changed:
                    self._send()

    def _seconds_to_next_check(self, beat: float) -> float:
        """Returns the seconds to the next heartbeat or check for a silent source."""
        due = beat
        if self._status.state is CameraState.STREAMING and not self._idle:
            due = min(due, self._progress_ns / SECOND + self._source.timeout + 0.001)
        return max(0.001, due - time.monotonic())

    def _run_commands(self) -> None:
        *lines, self._pending = self._pending.split(b"\n")
        for line in lines:
            command, _, value = line.partition(b" ")
            if command == b"stop":
                self._dismissed = True
                self.stop()
            elif command == b"demand":
                self.demand = msgspec.json.decode(value, type=FrameDemand)
            elif command == b"detail":
                with self._changed:
                    self._detail_requests.append(msgspec.json.decode(value, type=DetailRequest))
                    self._changed.notify_all()
            elif command == b"ack":
                with self._changed:
                    self._acknowledged = max(self._acknowledged, int(value))
                    self._changed.notify_all()

    def _watch(self) -> None:
        if os.getppid() != self._parent:
            self.stop()
        silent = (time.monotonic_ns() - self._progress_ns) / SECOND
        if self._idle:
            return
        source = self._source
        if silent > source.timeout * 2 + HANG_GRACE:
            self.set(reason=f"hung for {silent:.0f} s in a library call; restarting the worker")
            os._exit(HUNG)
        if silent > source.timeout:
            self.stalled()

    def _send(self) -> None:
        if self._report < 0:
            return
        line = msgspec.json.encode(self._status) + b"\n"
        try:
            # Whole or not at all, as long as it is below the 4096 bytes of PIPE_BUF.
            os.write(self._report, line)
        except BlockingIOError:
            # The agent is paused (a debugger, SIGSTOP). Keep capturing; the next heartbeat catches
            # up.
            pass
        except OSError:
            self._stopped = True


def _urgent_fields(status: CameraStatus) -> tuple[object, ...]:
    """Returns the part of the status whose changes are sent at once."""
    shape = status.width, status.height, status.origin_ns
    return status.state, status.reason, status.incarnation, *shape
