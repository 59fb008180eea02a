"""A fork server that starts capture and application workers with their imports already loaded.

Starting Python and importing a reader takes 0.4 s of CPU time per camera. A fork takes milliseconds
and shares memory. The server is single-threaded, opens no camera or ring, and exits with its
parent.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from edgesdk.support.child import python_command

__all__ = ["ForkServer", "ForkedProcess", "serve", "serve_forks"]

_NAME_BYTES = 64
_PR_SET_PDEATHSIG = 1
_START = (
    "from edgesdk.capture.fork_server import serve; serve();"
    "from edgesdk.capture.worker import main; sys.exit(main())"
)
# Each reader's imports, including lazy ones. GStreamer is excluded because it starts threads.
_MODULES = {
    "http": ("edgesdk.capture.readers.http", "httpcore", "av"),
    "synthetic": ("edgesdk.capture.readers.synthetic",),
    "pipe": ("edgesdk.capture.readers.pipe",),
    "gst": (),
}
_DEFAULT_MODULES = ("edgesdk.capture.readers.ffmpeg", "edgesdk.capture.readers.buffered", "av")
_ONE_THREAD = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}


class ForkServer:
    """Starts workers. Thread-safe, but the capture server ends with the thread that started it.

    *program* is Python code that calls :func:`serve_forks`, then runs a worker. *title* names the
    server in ``ps``, and *environment* is added to its environment.
    """

    def __init__(
        self,
        program: str = _START,
        title: str = "capture worker",
        environment: Mapping[str, str] = _ONE_THREAD,
    ) -> None:
        self._command = python_command(program, title.ljust(_NAME_BYTES))
        self._environment = environment
        self._lock = threading.RLock()
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None

    def start(self, name: str, kind: str, streams: Sequence[int] = ()) -> ForkedProcess:
        """Starts the worker *name*, for a camera whose source is of *kind*. *streams* become its
        standard input, output and error instead of pipes. Raises OSError."""
        with self._lock:
            return ForkedProcess(*self._server(), f"{kind} {name}", streams)

    def _server(self) -> tuple[socket.socket, int]:
        if self._process is None or self._process.poll() is not None:
            self.close()
            self._socket, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with server_end:
                self._process = subprocess.Popen(
                    self._command,
                    stdin=server_end.fileno(),
                    stdout=subprocess.DEVNULL,
                    # Ctrl-C in a terminal goes to the agent, which then stops its workers in order.
                    start_new_session=True,
                    env={**os.environ, **self._environment},
                )
        assert self._socket is not None
        return self._socket, self._process.pid

    def close(self) -> None:
        """Ends the server; capture workers end with it."""
        with self._lock:
            if self._socket is not None:
                self._socket.shutdown(socket.SHUT_RDWR)  # a forked child may hold a copy
                self._socket.close()
            if self._process is not None:
                self._process.wait()
            self._process = self._socket = None


class ForkedProcess:
    """A handle like ``subprocess.Popen`` for a forked worker. *parent* is the server's pid."""

    def __init__(
        self, server: socket.socket, parent: int, order: str, streams: Sequence[int] = ()
    ) -> None:
        self.parent = parent
        self.pid = 0
        """0 until it is known."""
        orders, self.stdin = os.pipe()
        self.stdout, report = os.pipe()
        self.stderr, stderr_writer = os.pipe()
        self._life, life = os.pipe()
        os.set_blocking(self._life, False)
        self._status_bytes = b""
        self._code: int | None = None
        self._killed = False
        child_descriptors = [orders, report, stderr_writer, life]
        try:
            socket.send_fds(
                server, [order.encode()], [*streams, life] if streams else child_descriptors
            )
        except OSError:
            self.close()
            raise
        finally:
            for descriptor in child_descriptors:
                os.close(descriptor)

    def poll(self) -> int | None:
        """Returns its exit code as ``Popen`` does; None while it lives."""
        with contextlib.suppress(BlockingIOError):
            while self._code is None:
                chunk = os.read(self._life, 64)
                self._status_bytes += chunk
                fields = self._status_bytes.split()
                self.pid = int(fields[0]) if fields else 0
                if len(fields) > 1 or not chunk:  # else the server has died, and all with it
                    self._code = int(fields[1]) if len(fields) > 1 else -signal.SIGKILL
        if self._killed and self.pid and self._code is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        return self._code

    def wait(self, timeout: float | None = None) -> int:
        """Waits for its end. Raises subprocess.TimeoutExpired."""
        end = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            remaining_s = None if end is None else end - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                raise subprocess.TimeoutExpired("capture worker", timeout or 0.0)
            select.select([self._life], [], [], remaining_s)
        return code

    def kill(self) -> None:
        """Kills it, as soon as its pid is known."""
        self._killed = True
        self.poll()

    def close(self) -> None:
        for descriptor in (self.stdin, self.stdout, self.stderr, self._life):
            with contextlib.suppress(OSError):
                os.close(descriptor)


def serve() -> None:
    """Serves as the fork server of capture workers; see :func:`serve_forks`."""
    # httpx would otherwise import click, rich and pygments for its command line.
    sys.modules["click"] = None  # type: ignore[assignment]
    importlib.import_module("edgesdk.capture.worker")
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    serve_forks(_import_reader)


def _import_reader(kind: str) -> None:
    for module in _MODULES.get(kind, _DEFAULT_MODULES):
        with contextlib.suppress(ImportError):  # the worker reports missing modules
            importlib.import_module(module)


def serve_forks(prepare: Callable[[str], None] = lambda kind: None) -> None:
    """Forks for each request on standard input, and exits when that is closed. *prepare* receives
    the request's kind before the fork.

    Returns only in the child processes, with their pipes in place.
    """
    orders = socket.socket(fileno=os.dup(0))
    awake, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    lives: dict[int, int] = {}
    while True:
        ready, _, _ = select.select([orders.fileno(), awake], [], [])
        if awake in ready:
            os.read(awake, 4096)
            _reap_children(lives)
        if orders.fileno() not in ready:
            continue
        order, child_descriptors, _, _ = socket.recv_fds(orders, 4096, 4)
        if not order:
            sys.exit(0)
        kind, _, name = order.decode().partition(" ")
        prepare(kind)
        gc.freeze()  # a collection in a child would copy the shared pages
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.setsid()
            for target, descriptor in enumerate(child_descriptors[:3]):
                os.dup2(descriptor, target)
            orders.close()
            for descriptor in (awake, wake, *child_descriptors, *lives.values()):
                os.close(descriptor)
            _show(name)
            return
        with contextlib.suppress(OSError):  # the requester has given up
            os.write(child_descriptors[3], b"%d " % pid)
        lives[pid] = child_descriptors.pop()
        for descriptor in child_descriptors:
            os.close(descriptor)


def _reap_children(lives: dict[int, int]) -> None:
    while lives:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        life = lives.pop(pid)
        with contextlib.suppress(OSError):  # the requester no longer listens
            os.write(life, b"%d " % os.waitstatus_to_exitcode(status))
        os.close(life)


def _show(name: str) -> None:
    """Has ``ps`` show the worker's name."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        fields = Path("/proc/self/stat").read_text(errors="replace").rpartition(")")[2].split()
        end = int(fields[46])  # of the arguments: field 49 of proc(5)
        ctypes.memmove(
            end - _NAME_BYTES - 1, name.encode()[:_NAME_BYTES].ljust(_NAME_BYTES), _NAME_BYTES
        )
