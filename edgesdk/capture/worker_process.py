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
from edgesdk.capture.status import CameraStatus, WorkerConfig

__all__ = ["WorkerProcess"]

# A status line has about 300 bytes, but a worker compromised by malicious input may write anything.
LINE_BYTES_MAX = 64 * 1024
STDERR_TAIL_BYTES = 2048


class WorkerProcess:
    """A worker process. ``order`` is thread-safe.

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
        self._pending = b""
        self._stderr_tail = b""
        self._verdict: str | None = None
        self.acknowledged = 0
        self.last_report_at = time.monotonic()
        self._process = server.start(name, source.kind.value)
        self._orders = self._process.stdin
        self.report, self.stderr = self._process.stdout, self._process.stderr
        for descriptor in (self._orders, self.report, self.stderr):
            os.set_blocking(descriptor, False)
        config = WorkerConfig(
            name=name,
            source=source,
            ring=ring,
            slots=slots,
            parent=self._process.parent,
            **worker_settings,
        )
        self.order(msgspec.json.encode(config) + b"\n")

    def order(self, line: bytes) -> bool:
        """Sends a command. Returns False if the pipe is full or the worker has exited."""
        with self._lock:
            try:
                os.write(self._orders, line)
            except OSError:
                return False
            if line.startswith(b"ack "):
                self.acknowledged = max(self.acknowledged, int(line[4:]))
        return True

    def read_reports(self) -> tuple[list[CameraStatus], bool]:
        """Returns the received status reports, and whether the worker is still alive."""
        try:
            chunk = os.read(self.report, LINE_BYTES_MAX)
        except BlockingIOError:
            return [], True
        if not chunk:
            return [], False
        self.last_report_at = time.monotonic()
        *lines, self._pending = (self._pending + chunk).split(b"\n")
        try:
            if len(self._pending) > LINE_BYTES_MAX:
                raise msgspec.DecodeError("a status line is too long")
            return [msgspec.json.decode(line, type=CameraStatus) for line in lines], True
        except (msgspec.DecodeError, UnicodeDecodeError):
            self.kill("the worker sent an invalid status and was killed")
            return [], True

    def read_stderr(self) -> bool:
        """Reads the worker's standard error and keeps its tail. Returns False at end of file."""
        try:
            chunk = os.read(self.stderr, 65536)
        except BlockingIOError:
            return True
        self._stderr_tail = (self._stderr_tail + chunk)[-STDERR_TAIL_BYTES:]
        return bool(chunk)

    def kill(self, reason: str) -> None:
        self._verdict = self._verdict or reason
        self._process.kill()

    def reap(self) -> str:
        """Reaps the process and returns a description of why it exited."""
        self.read_stderr()
        try:
            code = self._process.wait(0.5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            code = self._process.wait()
        self._close()
        return self._verdict or self._cause(code)

    def _cause(self, code: int) -> str:
        if code < 0:
            with contextlib.suppress(ValueError):
                return f"the worker was killed by {signal.Signals(-code).name}"
        lines = self._conceal(self._stderr_tail.decode(errors="replace")).strip().splitlines()
        return f"the worker exited with code {code}" + (f" ({lines[-1][:200]})" if lines else "")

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
            self._orders = -1
            self._process.close()
