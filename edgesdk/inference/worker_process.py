"""Calls functions in a child process, for runtimes that abort, hang or hold the GIL.

:class:`Worker` is the parent's side and :func:`main` is the child's. They exchange pickles over a
private socket pair.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import os
import pickle
import re
import select
import signal
import socket
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from edgesdk.errors import Cancelled, DeviceLost, EdgeError, InferFailed, WorkerCrashed
from edgesdk.inference.backend import Progress
from edgesdk.inference.discovery import DEVICES, all_declared_devices
from edgesdk.support.child import python_command, receive_into

Explain = Callable[[EdgeError, str], EdgeError]
"""Returns the error to raise for a failed call, given the child's output during that call."""

_OUTPUT_BYTES = 4000
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_CANCEL_POLL_S = 0.1
_NEW_LINE = "new line"
_START = "from edgesdk.inference.worker_process import main; main(int(sys.argv[1]))"
_COUNT = struct.Struct("=Q")


class Line:
    """A connection to one thread of the child. It carries one call at a time."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.lock = threading.Lock()


class Worker:
    """Runs one child process, which exits with its last user or with this process. Thread-safe.

    *name* identifies it in error messages.
    """

    def __init__(self, name: str, explain: Explain | None = None) -> None:
        self._name = name
        self._explain = explain
        self._users = 0
        self._ended = False
        self._state = threading.RLock()
        parent_end, child_end = socket.socketpair()
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as the child
        with child_end:
            self._process = subprocess.Popen(
                python_command(_START, str(child_end.fileno()), unbuffered=True),
                pass_fds=[child_end.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                env={**os.environ, DEVICES: ",".join(all_declared_devices())},
                start_new_session=True,  # the parent handles Ctrl-C
            )
        self._main = Line(parent_end)

    @property
    def alive(self) -> bool:
        """Returns whether the child can accept calls."""
        return not self._ended and self._process.poll() is None

    def call(
        self,
        function: str,
        *arguments: Any,
        seconds: float,
        line: Line | None = None,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Any:
        """Calls *function* (``module:name``) in the child, and returns its result or raises its
        error.

        Raises WorkerCrashed if the child dies. The child is killed if it does not respond within
        *seconds* or reports DeviceLost (both raise DeviceLost), and when *cancel* is set (raises
        Cancelled). *progress* receives the child's calls of :func:`report`.
        """
        line = line or self._main
        with line.lock:
            start = os.fstat(self._output.fileno()).st_size
            try:
                line.connection.settimeout(seconds)
                send(line.connection, (function, arguments))
                error, result = self._answer(line.connection, seconds, progress, cancel)
            except TimeoutError:
                error = DeviceLost(f"{self._name} did not respond within {seconds:g} s")
            except (OSError, EOFError):
                self._kill()
                text = f"the process of {self._name} {self._exit_description()}"
                error = WorkerCrashed(text, detail=self._output_since(0))
            except BaseException:  # its answer would be taken for that of the next call
                self._kill()
                raise
        if error is None:
            return result
        if isinstance(error, DeviceLost):
            self._kill()
        raise self._explain(error, self._output_since(start)) if self._explain else error

    def new_line(self) -> Line:
        """Starts a thread in the child, for calls that must not wait for those of other lines.
        The thread ends when the caller closes the line's connection.
        """
        parent_end, child_end = socket.socketpair()
        # If the child has died, the first call on the line reports it.
        with child_end, self._main.lock, contextlib.suppress(OSError):
            send(self._main.connection, (_NEW_LINE, ()))
            socket.send_fds(self._main.connection, [b"\0"], [child_end.fileno()])
        return Line(parent_end)

    def join(self) -> bool:
        """Adds a user. Returns False if the child has already ended."""
        with self._state:
            self._users += 1
            return self.alive

    def leave(self) -> None:
        """Removes a user; the child ends with the last one."""
        with self._state:
            self._users -= 1
            if self._users <= 0:
                self._kill()
                self._main.connection.close()

    def _answer(
        self,
        connection: socket.socket,
        seconds: float,
        progress: Progress | None,
        cancel: threading.Event | None,
    ) -> tuple[EdgeError | None, Any]:
        """Waits for the outcome of a call, and returns its error or its result."""
        deadline_s = time.monotonic() + seconds
        while True:
            if cancel is not None:
                poller = select.poll()
                poller.register(connection, select.POLLIN)
                while not cancel.is_set() and not poller.poll(_CANCEL_POLL_S * 1000):
                    if time.monotonic() > deadline_s:
                        raise TimeoutError
                if cancel.is_set():
                    raise Cancelled(f"{self._name} was cancelled")
            kind, value = receive(connection)
            if kind == "result":
                return None, value
            if kind == "error":
                return _rebuild_error(*value), None
            if progress is not None:
                progress(*value)

    def _kill(self) -> None:
        with self._state:
            self._ended = True
            with contextlib.suppress(OSError):
                self._main.connection.shutdown(socket.SHUT_RDWR)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(0.5)  # it exits once the connection is closed
            self._process.kill()
            self._process.wait()

    def _exit_description(self) -> str:
        code = self._process.returncode
        if code is not None and code < 0:
            return f"was terminated by {signal.Signals(-code).name}"
        return f"exited with code {code}"

    def _output_since(self, start: int) -> str:
        # pread, because the child shares the file's offset.
        file = self._output.fileno()
        start = max(start, os.fstat(file).st_size - _OUTPUT_BYTES)
        text = os.pread(file, _OUTPUT_BYTES, start).decode("utf-8", "replace")
        return _COLOUR.sub("", text).strip()


def call_once(
    name: str,
    function: str,
    *arguments: Any,
    seconds: float,
    explain: Explain | None = None,
    progress: Progress | None = None,
    cancel: threading.Event | None = None,
) -> Any:
    """Calls *function* in a process of its own; see :meth:`Worker.call`."""
    worker = Worker(name, explain)
    worker.join()
    try:
        return worker.call(function, *arguments, seconds=seconds, progress=progress, cancel=cancel)
    finally:
        worker.leave()


def amended(error: EdgeError, text: str) -> EdgeError:
    """Appends *text* to the message of *error*, and returns it."""
    error.args = (f"{error}; {text}",)
    return error


def _rebuild_error(kind: type[EdgeError], message: str, fields: dict[str, Any]) -> EdgeError:
    # Not by pickle, which cannot pass keyword arguments to an exception's constructor.
    error = kind.__new__(kind)
    error.args = (message,)
    vars(error).update(fields)
    return error


# The following functions run in the child.

_parent: socket.socket | None = None


def resolve_function(function: str) -> Callable[..., Any]:
    """Returns the function that ``module:name`` refers to."""
    module, _, name = function.partition(":")
    target: Callable[..., Any] = getattr(importlib.import_module(module), name)
    return target


def report(fraction: float, description: str) -> None:
    """Sends progress to the caller of the function that runs on the main line."""
    assert _parent is not None
    send(_parent, ("progress", (fraction, description)))


def main(descriptor: int) -> None:
    """Serves the parent's calls until it closes the connection or dies."""
    global _parent
    _parent = socket.socket(fileno=descriptor)
    threading.Thread(target=_exit_with_parent, args=(descriptor,), daemon=True).start()
    _serve(_parent)
    os._exit(0)  # a runtime's own exit handlers may hang


def _exit_with_parent(descriptor: int) -> None:
    """Ends the process even during a call: a hung one or a long build would keep the device."""
    closed = select.poll()
    closed.register(descriptor, select.POLLRDHUP)
    closed.poll()
    os._exit(0)


def _serve(connection: socket.socket) -> None:
    with connection, contextlib.suppress(EOFError, OSError):
        while True:
            function, arguments = receive(connection)
            if function == _NEW_LINE:
                for descriptor in socket.recv_fds(connection, 1, 1)[1]:
                    line = socket.socket(fileno=descriptor)
                    threading.Thread(target=_serve, args=(line,), daemon=True).start()
            else:
                send(connection, _outcome(function, arguments))


def _outcome(function: str, arguments: tuple[Any, ...]) -> tuple[str, Any]:
    error: EdgeError
    try:
        return "result", resolve_function(function)(*arguments)
    except EdgeError as raised:
        error = raised
    except Exception as raised:
        error = InferFailed(f"{type(raised).__name__}: {raised}")
    ctypes.CDLL(None).fflush(None)  # a native library's log is buffered when it goes to a file
    return "error", (type(error), str(error), vars(error))


def send(connection: socket.socket, message: object) -> None:
    """Sends *message*. Arrays are written from their own memory, without a copy into the pickle."""
    buffers: list[pickle.PickleBuffer] = []
    head = pickle.dumps(message, protocol=5, buffer_callback=buffers.append)
    parts = [buffer.raw() for buffer in buffers]
    index = pickle.dumps((head, [part.nbytes for part in parts]))
    connection.sendall(_COUNT.pack(len(index)) + index)
    for part in parts:
        if part.nbytes:
            connection.sendall(part)


def receive(source: socket.socket) -> Any:
    """Returns the next message. Raises EOFError if the other side has closed the socket."""
    (size,) = _COUNT.unpack(_read(source, _COUNT.size))
    head, sizes = pickle.loads(_read(source, size))  # noqa: S301 - from our own process
    return pickle.loads(head, buffers=[_read(source, n) for n in sizes])  # noqa: S301


def _read(source: socket.socket, size: int) -> memoryview:
    buffer = np.empty(size, np.uint8).data
    receive_into(source, buffer)
    return buffer
