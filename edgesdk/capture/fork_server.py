"""A fork server that starts capture and application workers with their imports already loaded.

Starting Python and importing a reader takes 0.4 s of CPU time per camera. A fork takes milliseconds
and shares memory. The server is single-threaded, opens no camera or ring, and exits with its
parent.

A request is the message ``KIND NAME`` with four descriptors: the worker's standard input, output
and error, and a *status pipe*. The server writes two numbers to that pipe: first the worker's pid,
and later its exit code.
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

from edgesdk.errors import EdgeError
from edgesdk.support.child import python_command, set_oom_score, signal_on_parent_exit

__all__ = ["ForkServer", "ForkedProcess", "serve", "serve_forks"]

# The size of the server's last argument, which each worker overwrites with its own name.
_NAME_BYTES = 64
# In /proc/self/stat, arg_end is field 49 of proc(5), and the fields after the command begin with 3.
_ARGUMENTS_END_INDEX = 49 - 3
_WORKER_OOM_SCORE = 800  # it is restarted at once, but a query should go first
_STANDARD_STREAMS = 3
_REQUEST_DESCRIPTORS = _STANDARD_STREAMS + 1
_READ_BYTES = 4096
_START = (
    "import gc; gc.disable();"  # imports create no garbage
    "from edgesdk.capture.fork_server import serve; serve(); gc.enable();"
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
            server_socket, server_pid = self._ensure_server()
            return ForkedProcess(server_socket, server_pid, f"{kind} {name}", streams)

    def prepare(self) -> None:
        """Starts the server, unless it is running. :meth:`start` reports a failure."""
        with self._lock, contextlib.suppress(OSError, EdgeError):
            self._ensure_server()

    def _ensure_server(self) -> tuple[socket.socket, int]:
        """Starts the server unless it is running. Returns its socket and its pid."""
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
            self._process = None
            self._socket = None


class ForkedProcess:
    """A handle like ``subprocess.Popen`` for a forked worker. *parent* is the server's pid."""

    def __init__(
        self, server: socket.socket, parent: int, request: str, streams: Sequence[int] = ()
    ) -> None:
        self.parent = parent
        self.pid = 0
        """The worker's process id, or 0 until :meth:`poll` has read it."""
        self._status_bytes = b""
        self._exit_code: int | None = None
        self._is_kill_requested = False

        child_stdin, self.stdin = os.pipe()
        self.stdout, child_stdout = os.pipe()
        self.stderr, child_stderr = os.pipe()
        self._status_pipe, status_writer = os.pipe()
        os.set_blocking(self._status_pipe, False)

        child_descriptors = [child_stdin, child_stdout, child_stderr, status_writer]
        request_descriptors = [*streams, status_writer] if streams else child_descriptors
        try:
            socket.send_fds(server, [request.encode()], request_descriptors)
        except OSError:
            self.close()
            raise
        finally:
            for descriptor in child_descriptors:
                os.close(descriptor)

    def poll(self) -> int | None:
        """Returns the worker's exit code as ``Popen`` does, or None while it is running."""
        with contextlib.suppress(BlockingIOError):
            while self._exit_code is None:
                self._read_status()

        if self._is_kill_requested and self.pid and self._exit_code is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        return self._exit_code

    def _read_status(self) -> None:
        """Reads the pid and the exit code from the status pipe. Raises BlockingIOError."""
        chunk = os.read(self._status_pipe, 64)
        self._status_bytes += chunk
        fields = self._status_bytes.split()

        self.pid = int(fields[0]) if fields else 0
        if len(fields) > 1:
            self._exit_code = int(fields[1])
        elif not chunk:  # the server has died, and its workers with it
            self._exit_code = -signal.SIGKILL

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the worker to exit, and returns its code. Raises subprocess.TimeoutExpired."""
        deadline_s = None if timeout is None else time.monotonic() + timeout
        while (exit_code := self.poll()) is None:
            remaining_s = None if deadline_s is None else deadline_s - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                raise subprocess.TimeoutExpired("capture worker", timeout or 0.0)
            poller = select.poll()  # select() fails from descriptor 1024 on
            poller.register(self._status_pipe, select.POLLIN)
            poller.poll(None if remaining_s is None else remaining_s * 1000)
        return exit_code

    def kill(self) -> None:
        """Kills the worker now, or else in the first :meth:`poll` that knows its pid."""
        self._is_kill_requested = True
        self.poll()

    def close(self) -> None:
        for descriptor in (self.stdin, self.stdout, self.stderr, self._status_pipe):
            with contextlib.suppress(OSError):
                os.close(descriptor)


def serve() -> None:
    """Serves as the fork server of capture workers; see :func:`serve_forks`."""
    # httpx would otherwise import click, rich and pygments for its command line.
    sys.modules["click"] = None  # type: ignore[assignment]
    importlib.import_module("edgesdk.capture.worker")
    signal_on_parent_exit(signal.SIGTERM)
    serve_forks(_import_reader)
    set_oom_score(_WORKER_OOM_SCORE)


def _import_reader(kind: str) -> None:
    for module in _MODULES.get(kind, _DEFAULT_MODULES):
        with contextlib.suppress(ImportError):  # the worker reports missing modules
            importlib.import_module(module)


def serve_forks(prepare: Callable[[str], None] = lambda kind: None) -> None:
    """Forks for each request on standard input, and exits when that is closed. *prepare* receives
    the request's kind before the fork.

    Returns only in the child processes, with their pipes in place.
    """
    requests = socket.socket(fileno=os.dup(0))
    # A child's exit makes this pipe readable. Python writes to it only if SIGCHLD has a handler.
    wakeup_reader, wakeup_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    status_pipes: dict[int, int] = {}  # by pid

    while True:
        readable, _, _ = select.select([requests.fileno(), wakeup_reader], [], [])
        if wakeup_reader in readable:
            os.read(wakeup_reader, _READ_BYTES)
            _reap_children(status_pipes)
        if requests.fileno() not in readable:
            continue

        request, descriptors, _, _ = socket.recv_fds(requests, _READ_BYTES, _REQUEST_DESCRIPTORS)
        if not request:
            sys.exit(0)
        kind, _, name = request.decode().partition(" ")
        prepare(kind)

        gc.freeze()  # a collection in a child would copy the shared pages
        pid = os.fork()
        if pid == 0:
            _detach_from_server(descriptors[:_STANDARD_STREAMS])
            requests.close()
            _close_all([wakeup_reader, wakeup_writer, *descriptors, *status_pipes.values()])
            _set_process_title(name)
            return

        with contextlib.suppress(OSError):  # the requester has given up
            os.write(descriptors[_STANDARD_STREAMS], b"%d " % pid)
        status_pipes[pid] = descriptors.pop()
        _close_all(descriptors)


def _detach_from_server(standard_streams: Sequence[int]) -> None:
    """Gives a forked worker its own signal handling, session and standard streams."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setsid()
    for target, descriptor in enumerate(standard_streams):
        os.dup2(descriptor, target)


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def _reap_children(status_pipes: dict[int, int]) -> None:
    """Writes the code of each worker that has exited to its status pipe, and closes the pipe."""
    while status_pipes:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return

        status_pipe = status_pipes.pop(pid)
        with contextlib.suppress(OSError):  # the requester no longer listens
            os.write(status_pipe, b"%d " % os.waitstatus_to_exitcode(status))
        os.close(status_pipe)


def _set_process_title(name: str) -> None:
    """Overwrites this process's last argument with *name*, so that ``ps`` shows it."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        stat_line = Path("/proc/self/stat").read_text(errors="replace")
        fields_after_command = stat_line.rpartition(")")[2].split()
        arguments_end = int(fields_after_command[_ARGUMENTS_END_INDEX])

        title_address = arguments_end - _NAME_BYTES - 1  # a zero byte ends the argument
        title = name.encode()[:_NAME_BYTES].ljust(_NAME_BYTES)
        ctypes.memmove(title_address, title, _NAME_BYTES)
