"""Starts Python subprocesses, and calls a function in one through a private channel.

Libraries, ``sitecustomize`` and users' code all write to standard output, so it carries no reply.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import resource
import runpy
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.files import memory_file

MAX_REPLY_BYTES = 1 << 30

_LENGTH = struct.Struct("<Q")
_ERROR_TAIL_BYTES = 4096
_EXIT_S = 5.0
_LOW_NICE = 10
_PR_SET_PDEATHSIG = 1
MAX_OOM_SCORE = 1000

Priority = Literal["normal", "low", "idle"]

# The death signal survives exec, as do the signals that Python ignores. The parent may have ended
# before the death signal was set.
_EXEC_WHILE_PARENT_LIVES = f"""
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl({_PR_SET_PDEATHSIG}, signal.SIGKILL, 0, 0, 0)
if os.getppid() != int(sys.argv[1]):
    sys.exit(1)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
try:
    os.execv(sys.argv[2], sys.argv[2:])
except OSError as error:
    sys.exit("error: cannot start %s: %s; install it again" % (sys.argv[2], error.strerror))
"""

_WORKER_FLAG = "--edgesdk-worker"
_bundle_runs_workers = False


def is_bundled() -> bool:
    """Returns whether ``sys.executable`` is the user's program, and not an interpreter."""
    return bool(getattr(sys, "frozen", False))


def enter_bundle() -> None:
    """Lets a bundled program act as :func:`interpreter_command`. In a worker, it never returns."""
    global _bundle_runs_workers
    _bundle_runs_workers = True
    if sys.argv[1:2] != [_WORKER_FLAG]:
        return

    option, target, *arguments = sys.argv[2:]
    sys.argv = [option, *arguments]
    if option == "-m":
        runpy.run_module(target, run_name="__main__")
    else:
        exec(target, {"__name__": "__main__"})  # noqa: S102
    sys.exit()


def interpreter_command(*, unbuffered: bool = False) -> list[str]:
    """Returns the start of a command that continues with ``-c CODE`` or ``-m MODULE``.

    Raises UsageError in a bundle that would start the user's program again.
    """
    if not is_bundled():
        return [sys.executable, "-u"] if unbuffered else [sys.executable]
    if not _bundle_runs_workers:
        raise UsageError(
            f"{sys.executable} was bundled without edgesdk's hooks, so it cannot start worker "
            "processes; build it with a PyInstaller that is installed in the same environment as "
            "edgesdk, or run the program with Python"
        )
    return [sys.executable, _WORKER_FLAG]


def python_command(code: str, *arguments: str, unbuffered: bool = False) -> list[str]:
    """Returns the command that runs *code* in this interpreter.

    The working directory is left out of the module path: an edgesdk checkout or a user's file
    there could shadow a module.
    """
    program = f"import sys; sys.path = [p for p in sys.path if p]; {code}"
    return [*interpreter_command(unbuffered=unbuffered), "-c", program, *arguments]


def allow_more_open_files() -> None:
    """Raises this process's limit on open files as far as it may."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def set_oom_score(score: int) -> None:
    """Lets the kernel kill this process before the node if the memory runs out. Of several such
    processes, it prefers that with the highest *score*, which is at most 1000."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(str(score))


def signal_on_parent_exit(signal_number: int) -> None:
    """Has the kernel send this process a signal when the thread that started it ends."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal_number, 0, 0, 0)


def ending_with_parent(command: list[str]) -> list[str]:
    """Wraps *command*, which begins with a path, so that the kernel kills it when the thread that
    starts it ends. Without a plain interpreter, as in a bundle, it is returned unchanged."""
    if is_bundled() or not sys.executable:
        return command
    return [sys.executable, "-S", "-c", _EXEC_WHILE_PARENT_LIVES, str(os.getpid()), *command]


class OwnerProcess:
    """Remembers the process that created an object with threads, which *name* describes.

    A forked child inherits the object without its threads. Using it there would wait for ever, and
    closing it would stop the workers and remove the files that the parent still uses.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._pid = os.getpid()

    @property
    def is_current(self) -> bool:
        return os.getpid() == self._pid

    def require(self) -> None:
        """Raises UsageError in a forked child."""
        if not self.is_current:
            raise UsageError(
                f"{self._name} was started before this process was forked, and cannot be used "
                "here. Start it only in the workers, or create them with the start method "
                '"spawn": multiprocessing.get_context("spawn")'
            )

    def call_if_current(self, function: Callable[[], object]) -> None:
        """Calls *function*, except in a forked child."""
        if self.is_current:
            function()


class ChildFailure(Exception):
    """A child gave no reply.

    exit_code: negative for a signal, and None if it had not ended by itself.
    last_error: the last line of its standard error, which may contain secrets.
    """

    def __init__(self, message: str, exit_code: int | None = None, last_error: str = "") -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.last_error = last_error


class ChildTimeout(ChildFailure):
    """A child gave no reply within its time limit."""


class Child:
    """Starts a process for one call of *function*, ``module:name``. Raises OSError.

    The function takes the request's bytes. It returns the reply's bytes, or sends any number of
    replies with :func:`send_reply`. The request travels through a socket, so it may hold secrets.

    environment: added to this process's.
    priority: ``idle`` gets only the CPU time that nothing else uses.
    max_reply_bytes: a longer reply is a failure, and is not read.
    share_stderr: the child writes to this process's standard error, for work that nobody waits for.
    """

    def __init__(
        self,
        function: str,
        environment: Mapping[str, str] | None = None,
        *,
        priority: Priority = "normal",
        max_reply_bytes: int = MAX_REPLY_BYTES,
        share_stderr: bool = False,
    ) -> None:
        self._max_reply_bytes = max_reply_bytes
        self._channel, child_end = socket.socketpair()
        self._errors = None
        try:
            if not share_stderr:
                self._errors = open(memory_file("child errors"), "rb")  # noqa: SIM115
            arguments = function, str(child_end.fileno()), priority
            self._process = subprocess.Popen(
                python_command(f"from {__name__} import main; main()", *arguments),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._errors,
                pass_fds=[child_end.fileno()],
                env={**os.environ, **(environment or {})},
            )
        except BaseException:
            self._close_files()
            raise
        finally:
            child_end.close()

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def call(self, request: bytes, timeout: float) -> bytes:
        """Returns the reply to *request* within *timeout* seconds, and ends the child.

        Call it exactly once. Raises ChildFailure.
        """
        deadline = time.monotonic() + timeout
        try:
            self.send(request, deadline)
            return self.receive(deadline)
        except BaseException:
            self.kill()
            raise
        finally:
            self.close()

    def start(self, request: bytes) -> None:
        """Sends *request*, and leaves the child to run without a reply."""
        self.send(request)
        self._close_files()

    def send(self, request: bytes, deadline: float | None = None) -> None:
        """Sends the request by *deadline*, on the monotonic clock. :meth:`receive` reports a
        failure."""
        with suppress(OSError):
            _send(self._channel, request, deadline)

    def receive(self, deadline: float | None = None) -> bytes:
        """Returns the next reply by *deadline*, on the monotonic clock. Raises ChildFailure."""
        try:
            return _receive(self._channel, self._max_reply_bytes, deadline)
        except TimeoutError:
            raise ChildTimeout("no reply within its time limit") from None
        except (EOFError, OSError):
            raise self._failure() from None

    def kill(self, wait_s: float = 0.0) -> None:
        """Ends the child, so that :meth:`call` raises ChildFailure. Any thread."""
        self._process.kill()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(wait_s)

    def close(self) -> None:
        """Closes the channel, and kills the child unless it exits within five seconds."""
        self._close_files()
        self._wait_for_exit()

    def _wait_for_exit(self) -> int:
        try:
            return self._process.wait(_EXIT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    def _close_files(self) -> None:
        self._channel.close()
        if self._errors is not None:
            self._errors.close()

    def _failure(self) -> ChildFailure:
        exit_code = self._wait_for_exit()
        last_error = ""
        if self._errors is not None:
            size = os.fstat(self._errors.fileno()).st_size
            start = max(0, size - _ERROR_TAIL_BYTES)
            tail = os.pread(self._errors.fileno(), _ERROR_TAIL_BYTES, start)
            last_error = tail.decode(errors="replace").strip().rpartition("\n")[2]
        if exit_code < 0:
            return ChildFailure("its process was killed", exit_code, last_error)
        message = last_error or f"its process exited with code {exit_code}"
        return ChildFailure(message, exit_code, last_error)


def _limit_wait(channel: socket.socket, deadline: float | None) -> None:
    channel.settimeout(None if deadline is None else max(deadline - time.monotonic(), 1e-6))


def _send(channel: socket.socket, message: bytes, deadline: float | None = None) -> None:
    _limit_wait(channel, deadline)
    channel.sendall(_LENGTH.pack(len(message)) + message, socket.MSG_NOSIGNAL)


def _receive(channel: socket.socket, max_bytes: int, deadline: float | None = None) -> bytes:
    channel.settimeout(None)  # an earlier call may have had a deadline
    (length,) = _LENGTH.unpack(_read(channel, _LENGTH.size, deadline))
    if length > max_bytes:
        raise ChildFailure(f"its message has {length} bytes, more than the limit of {max_bytes}")
    return _read(channel, length, deadline)


def _read(channel: socket.socket, length: int, deadline: float | None) -> bytes:
    data = bytearray(length)
    receive_into(channel, memoryview(data), deadline)
    return bytes(data)


def receive_into(channel: socket.socket, buffer: memoryview, deadline: float | None = None) -> None:
    """Fills *buffer* by *deadline*, on the monotonic clock. Raises EOFError and OSError."""
    while buffer.nbytes:
        if deadline is not None:
            _limit_wait(channel, deadline)
        count = channel.recv_into(buffer)
        if not count:
            raise EOFError
        buffer = buffer[count:]


_parent: socket.socket  # the child's end of the channel


def send_reply(reply: bytes) -> None:
    """In a child: sends one of several replies. It is dropped if the parent no longer reads."""
    with suppress(ConnectionError):
        _send(_parent, reply)


def later_requests() -> Iterator[bytes]:
    """In a child: yields what the parent sends after the request, until it closes the channel."""
    with suppress(EOFError, ConnectionError):
        while True:
            yield _receive(_parent, MAX_REPLY_BYTES)


def wait_for_close() -> None:
    """In a child: returns once the parent has closed the channel, or has ended."""
    with suppress(ConnectionError):
        _parent.recv(1)


def main() -> None:
    """Runs in the child. An EdgeError becomes the message of the ChildFailure."""
    global _parent
    function, descriptor, priority = sys.argv[1:]
    _parent = socket.socket(fileno=int(descriptor))
    _parent.set_inheritable(False)
    try:
        request = _receive(_parent, MAX_REPLY_BYTES)
    except (EOFError, ConnectionError):
        return
    set_oom_score(MAX_OOM_SCORE)

    module, _, name = function.partition(":")
    try:
        # Imported first: a process of low priority may wait long on a busy machine.
        call = getattr(importlib.import_module(module), name)
        if priority == "idle":
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        elif priority == "low":
            os.nice(_LOW_NICE)
        reply = call(request)
    except EdgeError as error:
        sys.exit("\n" + str(error).partition("\n")[0])
    if reply is not None:
        send_reply(reply)
