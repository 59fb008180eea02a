"""Calls functions in a child process, for runtimes that abort, hang or hold the GIL.

:class:`Worker` is the parent's side and :func:`main` is the child's. They exchange pickles over a
private socket pair.

A *line* is a connection to one thread of the child, which runs its calls one at a time. A line has
up to two *side lines*. Their calls overlap, get their large arrays through shared memory, and pass
only their use of the runtime to the line's thread, because some runtimes are bound to one thread.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import importlib
import mmap
import os
import pickle
import queue
import re
import select
import signal
import socket
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeVar

import numpy as np

from edgesdk.errors import Cancelled, DeviceLost, EdgeError, InferFailed, WorkerCrashed
from edgesdk.inference.backend import Progress
from edgesdk.inference.discovery import DEVICES, all_declared_devices
from edgesdk.support.child import python_command, receive_into
from edgesdk.support.files import memory_file

Explain = Callable[[EdgeError, str], EdgeError]
"""Returns the error to raise for a failed call, given the child's output during that call."""
PackedError = tuple[type[EdgeError], str, dict[str, Any]]

_OUTPUT_BYTES = 4000
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_CANCEL_POLL_S = 0.1
_NEW_LINE = "new line"
_NEW_SIDE_LINE = "new side line"
_START = "from edgesdk.inference.worker_process import main; main(int(sys.argv[1]))"
_COUNT = struct.Struct("=Q")
_SMALL_ARRAY_BYTES = 16 << 10  # up to this size, a copy in the pickle costs less than a write

SIDE_LINES = 2
_T = TypeVar("_T")
_Tasks = queue.SimpleQueue[Callable[[], None] | None]


class SharedMemory:
    """Holds the file *descriptor*, which it owns. The file has no name, so that it disappears with
    the last process that has it open."""

    def __init__(self, descriptor: int) -> None:
        self.file = os.fdopen(descriptor, "r+b", buffering=0)
        self._view = memoryview(b"")

    def write(self, parts: list[memoryview]) -> None:
        """Stores *parts* one after another, without holding the GIL. Raises OSError."""
        if os.pwritev(self.file.fileno(), parts, 0) < sum(part.nbytes for part in parts):
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    def parts(self, sizes: list[int]) -> list[memoryview]:
        """Returns views of the written parts, which have these *sizes* in bytes."""
        if sum(sizes) > len(self._view):
            self._view = memoryview(mmap.mmap(self.file.fileno(), 0))

        parts = []
        start = 0
        for size in sizes:
            parts.append(self._view[start : start + size])
            start += size
        return parts

    def close(self) -> None:
        self._view = memoryview(b"")
        self.file.close()


class Line:
    """Carries the calls to one thread of the child. Only a side line has *memory*. Thread-safe."""

    def __init__(self, connection: socket.socket, memory: SharedMemory | None = None) -> None:
        self.connection = connection
        self.memory = memory
        self.lock = threading.Lock()
        self._side_lines: list[Line] = []
        self._idle_side_lines: queue.SimpleQueue[Line] = queue.SimpleQueue()

    @contextlib.contextmanager
    def alone(self) -> Iterator[Line]:
        """Yields this line once no other call is in flight on it or its side lines. The time limit
        of a call thus never includes a load that is ahead of it."""
        with self.lock, contextlib.ExitStack() as stack:
            for _ in self._side_lines:
                stack.callback(self._idle_side_lines.put, self._idle_side_lines.get())
            yield self

    @contextlib.contextmanager
    def side_line(self) -> Iterator[Line]:
        """Yields an idle side line. Raises OSError if it lacks memory or descriptors for one."""
        with self.lock:
            if self._idle_side_lines.empty() and len(self._side_lines) < SIDE_LINES:
                memory = SharedMemory(memory_file("edgesdk-images"))
                line = Line(self.branch(_NEW_SIDE_LINE, memory.file.fileno()), memory)
                self._side_lines.append(line)
            else:
                line = self._idle_side_lines.get()
        try:
            yield line
        finally:
            self._idle_side_lines.put(line)

    def branch(self, kind: str, *descriptors: int) -> socket.socket:
        """Returns a new connection of that *kind* to the child. The caller holds the lock."""
        parent_end, child_end = socket.socketpair()
        # If the child has died, the first call on the connection reports it.
        with child_end, contextlib.suppress(OSError):
            send(self.connection, (kind, ()))
            socket.send_fds(self.connection, [b"\0"], [child_end.fileno(), *descriptors])
        return parent_end

    def close(self) -> None:
        """Closes it with its side lines, which ends their threads in the child."""
        for line in self._side_lines:
            line.close()
        self.connection.close()
        if self.memory is not None:
            self.memory.close()


class Worker:
    """Runs one child process, which exits with its last user or with this process. Thread-safe.

    *name* identifies it in error messages.
    """

    def __init__(self, name: str, explain: Explain | None = None) -> None:
        self._name = name
        self._explain = explain
        self._users = 0
        self._ended = False
        self._loss: EdgeError | None = None  # why it was killed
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
        overlaps: bool = False,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Any:
        """Calls *function* (``module:name``) in the child, and returns its result or raises its
        error.

        Raises WorkerCrashed if the child dies. The child is killed if it does not respond within
        *seconds* or reports DeviceLost (both raise DeviceLost), and when *cancel* is set (raises
        Cancelled). *progress* receives the child's calls of :func:`report`. A call that *overlaps*
        runs on a side line, and must not keep the arrays among its *arguments*.
        """
        line = line or self._main
        with line.side_line() if overlaps else line.alone() as line:
            start = os.fstat(self._output.fileno()).st_size
            try:
                if line.connection.gettimeout() != seconds:
                    line.connection.settimeout(seconds)
                send(line.connection, (function, arguments), line.memory)
                error, result = self._answer(line.connection, seconds, progress, cancel)
            except TimeoutError:
                error = DeviceLost(f"{self._name} did not respond within {seconds:g} s")
            except (OSError, EOFError):
                self._kill()
                text = f"the process of {self._name} {self._exit_description()}"
                error = WorkerCrashed(text, detail=self._output_since(0))
                if self._loss is not None:  # it was killed for another call in flight
                    error = unpacked_error(*packed_error(self._loss))
            except BaseException:  # its answer would be taken for that of the next call
                self._kill()
                raise
        if error is None:
            return result
        if isinstance(error, DeviceLost):
            self._loss = self._loss or unpacked_error(*packed_error(error))
            self._kill()
        raise self._explain(error, self._output_since(start)) if self._explain else error

    def new_line(self) -> Line:
        """Starts a thread in the child, for calls that must not wait for those of other lines.
        The thread ends when the caller closes the line.
        """
        with self._main.lock:
            return Line(self._main.branch(_NEW_LINE))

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
                self._main.close()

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
                return unpacked_error(*value), None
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


def packed_error(error: EdgeError) -> PackedError:
    """Returns *error* in the form that can be pickled, for :func:`unpacked_error`."""
    return type(error), str(error), vars(error)


def unpacked_error(kind: type[EdgeError], message: str, fields: dict[str, Any]) -> EdgeError:
    """Returns the error that :func:`packed_error` has taken apart."""
    # Not by pickle, which cannot pass keyword arguments to an exception's constructor.
    error = kind.__new__(kind)
    error.args = (message,)
    vars(error).update(fields)
    return error


# The following functions run in the child.

_parent: socket.socket | None = None
_side_line = threading.local()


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


def run_on_line(function: Callable[[], _T]) -> _T:
    """Calls *function* on the thread of the line to which the caller's side line belongs."""
    answers: queue.SimpleQueue[_T | Exception] = queue.SimpleQueue()

    def run() -> None:
        try:
            answers.put(function())
        except Exception as error:
            answers.put(error)

    _side_line.tasks.put(run)
    answer = answers.get()
    if isinstance(answer, Exception):
        raise answer
    return answer


def _serve(connection: socket.socket) -> None:
    """Runs the calls of a line, and the tasks of its side lines."""
    tasks = _Tasks()
    threading.Thread(target=_read_calls, args=(connection, tasks), daemon=True).start()
    with connection, contextlib.suppress(OSError):
        while (task := tasks.get()) is not None:
            task()
            del task  # its arguments may be large


def _read_calls(connection: socket.socket, tasks: _Tasks) -> None:
    try:
        with contextlib.suppress(EOFError, OSError):
            while True:
                _read_call(connection, tasks)
    finally:
        tasks.put(None)


def _read_call(connection: socket.socket, tasks: _Tasks) -> None:
    function, arguments = receive(connection)
    if function not in (_NEW_LINE, _NEW_SIDE_LINE):
        tasks.put(lambda: send(connection, _outcome(function, arguments)))
        return

    descriptors = socket.recv_fds(connection, 1, 2)[1]
    line = socket.socket(fileno=descriptors[0])
    if function == _NEW_LINE:
        serve = partial(_serve, line)
    else:
        serve = partial(_serve_side_line, line, SharedMemory(descriptors[1]), tasks)
    threading.Thread(target=serve, daemon=True).start()


def _serve_side_line(connection: socket.socket, memory: SharedMemory, tasks: _Tasks) -> None:
    _side_line.tasks = tasks
    with connection, contextlib.closing(memory), contextlib.suppress(EOFError, OSError):
        while True:
            send(connection, _outcome(*receive(connection, memory)))


def _outcome(function: str, arguments: tuple[Any, ...]) -> tuple[str, Any]:
    error: EdgeError
    try:
        return "result", resolve_function(function)(*arguments)
    except EdgeError as raised:
        error = raised
    except Exception as raised:
        error = InferFailed(f"{type(raised).__name__}: {raised}")
    ctypes.CDLL(None).fflush(None)  # a native library's log is buffered when it goes to a file
    return "error", packed_error(error)


def send(connection: socket.socket, message: object, memory: SharedMemory | None = None) -> None:
    """Sends *message*. Large arrays go through *memory*, or else are written from their own memory,
    without a copy into the pickle."""
    parts: list[memoryview] = []

    def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
        part = buffer.raw()
        if part.nbytes > _SMALL_ARRAY_BYTES:
            parts.append(part)
        return part.nbytes <= _SMALL_ARRAY_BYTES

    head = pickle.dumps(message, protocol=5, buffer_callback=stays_in_pickle)
    sizes = [part.nbytes for part in parts]
    if memory is not None:
        memory.write(parts)
        parts.clear()

    index = pickle.dumps((head, sizes))
    connection.sendall(_COUNT.pack(len(index)) + index)
    for part in parts:
        connection.sendall(part)


def receive(source: socket.socket, memory: SharedMemory | None = None) -> Any:
    """Returns the next message. Arrays in *memory* are valid until the one after it. Raises
    EOFError if the other side has closed the socket."""
    (size,) = _COUNT.unpack(_read(source, _COUNT.size))
    head, sizes = pickle.loads(_read(source, size))  # noqa: S301 - from our own process
    parts = [_read(source, size) for size in sizes] if memory is None else memory.parts(sizes)
    return pickle.loads(head, buffers=parts)  # noqa: S301


def _read(source: socket.socket, size: int) -> memoryview:
    buffer = np.empty(size, np.uint8).data
    receive_into(source, buffer)
    return buffer
