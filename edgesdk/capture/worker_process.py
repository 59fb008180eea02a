"""The supervisor's handle of one capture worker: its pipes, and the cause of its exit."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import threading
import time
from typing import Any

import msgspec

from edgesdk.capture.fork_server import ForkServer
from edgesdk.capture.source import Source
from edgesdk.capture.status import HUNG_EXIT_CODE, CameraStatus, WorkerConfig

__all__ = ["WorkerProcess"]

# A status line has about 300 bytes, but a worker compromised by malicious input may write anything.
LINE_BYTES_MAX = 64 * 1024
STDERR_TAIL_BYTES = 2048
_STDERR_READ_BYTES = 65536
_MAX_QUOTED_CHARACTERS = 200
_EXIT_WAIT_S = 0.5
_ACK_PREFIX = b"ack "


class WorkerProcess:
    """A worker process. Only :meth:`send_command` is thread-safe.

    Attributes:
        acknowledged: The highest sequence number that was sent to it with ``ack``.
        last_report_at: When it last sent data, in monotonic seconds.
        report_pipe: The descriptor for :meth:`read_reports`.
        stderr_pipe: The descriptor for :meth:`read_stderr`.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self,
        server: ForkServer,
        name: str,
        source: Source,
        ring: str,
        slots: int,
        **worker_settings: Any,
    ) -> None:
        self._conceal = source.conceal
        self._lock = threading.Lock()
        self._partial_line = b""
        self._stderr_tail = b""
        self._kill_reason: str | None = None
        self.acknowledged = 0
        self.last_report_at = time.monotonic()

        self._process = server.start(name, source.kind.value)
        self._command_pipe = self._process.stdin
        self.report_pipe = self._process.stdout
        self.stderr_pipe = self._process.stderr
        for descriptor in (self._command_pipe, self.report_pipe, self.stderr_pipe):
            os.set_blocking(descriptor, False)

        config = WorkerConfig(
            name=name,
            source=source,
            ring=ring,
            slots=slots,
            parent=self._process.parent,
            **worker_settings,
        )
        self.send_command(msgspec.json.encode(config) + b"\n")

    def send_command(self, line: bytes) -> bool:
        """Sends a command. Returns False if the pipe is full or the worker has exited."""
        with self._lock:
            try:
                os.write(self._command_pipe, line)
            except OSError:
                return False
            if line.startswith(_ACK_PREFIX):
                self.acknowledged = max(self.acknowledged, int(line.removeprefix(_ACK_PREFIX)))
        return True

    def read_reports(self) -> tuple[list[CameraStatus], bool]:
        """Returns the received status reports, and whether the worker is still alive."""
        try:
            chunk = os.read(self.report_pipe, LINE_BYTES_MAX)
        except BlockingIOError:
            return [], True
        if not chunk:
            return [], False

        self.last_report_at = time.monotonic()
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        try:
            if len(self._partial_line) > LINE_BYTES_MAX:
                raise msgspec.DecodeError("a status line is too long")
            return [msgspec.json.decode(line, type=CameraStatus) for line in lines], True
        except (msgspec.DecodeError, UnicodeDecodeError):
            self.kill("the worker sent an invalid status and was killed")
            return [], True

    def read_stderr(self) -> bool:
        """Reads the worker's standard error and keeps its tail. Returns False at end of file."""
        try:
            chunk = os.read(self.stderr_pipe, _STDERR_READ_BYTES)
        except BlockingIOError:
            return True
        self._stderr_tail = (self._stderr_tail + chunk)[-STDERR_TAIL_BYTES:]
        return bool(chunk)

    def kill(self, reason: str) -> None:
        """Kills the worker. :meth:`reap` then returns the first *reason* that was given."""
        self._kill_reason = self._kill_reason or reason
        self._process.kill()

    def reap(self) -> str:
        """Reaps the process and returns a description of why it exited."""
        self.read_stderr()
        try:
            exit_code = self._process.wait(_EXIT_WAIT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            exit_code = self._process.wait()
        self._close()
        return self._kill_reason or self._describe_exit(exit_code)

    def _describe_exit(self, exit_code: int) -> str:
        if exit_code == HUNG_EXIT_CODE:
            return "the source sent no frame, and its worker hung while waiting for one"
        if exit_code < 0:
            with contextlib.suppress(ValueError):
                return f"the worker was killed by {signal.Signals(-exit_code).name}"

        description = f"the worker exited with code {exit_code}"
        stderr_text = self._conceal(self._stderr_tail.decode(errors="replace"))
        lines = stderr_text.strip().splitlines()
        if lines:
            description += f" ({lines[-1][:_MAX_QUOTED_CHARACTERS]})"
        return description

    def end(self, deadline: float) -> None:
        """Waits until *deadline* (monotonic) for a stopping worker to exit, then kills it."""
        try:
            self._process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._close()

    def _close(self) -> None:
        with self._lock:
            self._command_pipe = -1
            self._process.close()
