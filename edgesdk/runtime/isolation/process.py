"""Holds the agent's side of one worker process: its calls and events."""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import signal
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from edgesdk import errors
from edgesdk.capture.fork_server import ForkServer
from edgesdk.errors import EdgeError, GraphError
from edgesdk.inference.host import helpers
from edgesdk.runtime.isolation.channel import WorkerChannel
from edgesdk.runtime.isolation.protocol import (
    MAX_EVENT_BYTES,
    MAX_REPLY_BYTES,
    MAX_TEXT,
    ObjectHandle,
    WorkerEnded,
    WorkerEvent,
    WorkerLog,
    WorkerReply,
    WorkerSettings,
    receive_message,
    send_message,
)
from edgesdk.runtime.isolation.values import PackedValue, WorkerObject, unpack_value

_EXIT_TIMEOUT_S = 2.0
# Each log record is followed by this pause, so that a flood slows the worker and not the agent.
_LOG_PAUSE_S = 0.0005
_PASSED_ERRORS = ("ProgramError", "SinkError", "UsageError", "ConfigError")
_replies = msgspec.msgpack.Decoder(WorkerReply)
_events: msgspec.msgpack.Decoder[WorkerEvent] = msgspec.msgpack.Decoder(WorkerEvent)


class ApplicationFailed(EdgeError):
    """Reports that an application's worker has ended, or that the application is quarantined."""


class ApplicationProcess:
    """Starts a worker for the application *name*, and sends it the request ``load`` with *load*.

    Thread-safe; calls from different threads run concurrently. Raises OSError.

    *on_end* is called on a thread of its own once the worker and its children are gone.

    Attributes:
        pid: The process that runs the code; 0 until it is known.
        reason: Why it has ended, such as ``exited with code 1``; empty while it lives.
        suspect: The operator or sink that was called last, or that timed out.
    """

    def __init__(
        self,
        forks: ForkServer,
        name: str,
        memory: int,
        load: Sequence[Any],
        on_end: Callable[[ApplicationProcess], None],
    ) -> None:
        self.pid = 0
        self.reason = ""
        self.suspect = ""
        self._on_end = on_end
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._stopped_at = float("inf")
        self._channels: weakref.WeakKeyDictionary[threading.Thread, WorkerChannel] = (
            weakref.WeakKeyDictionary()
        )
        self._released: deque[int] = deque()
        self._handles: dict[int, int] = {}  # by the id of the object that stands in

        self._control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end, contextlib.ExitStack() as on_error:
            on_error.enter_context(self._control)
            self._control.settimeout(_EXIT_TIMEOUT_S)
            self._control.send(msgspec.msgpack.encode(WorkerSettings(memory, os.getpid())))
            self._loading = self._connect()
            send_message(self._loading.socket, pickle.dumps(("load", list(load), {}, ())))
            self._keeper = forks.start(
                f"application {name}", "", streams=(child_end.fileno(), 1, 2)
            )
            on_error.pop_all()
        threading.Thread(target=self._listen, name=f"worker-{name}", daemon=True).start()

    def loaded(self, seconds: float) -> Any:
        """Waits for the reply to ``load``. Call it once. Raises as :meth:`call` does."""
        with self._loading.socket:
            return self._exchange(self._loading, None, "", seconds, "start_timeout")

    def call(
        self,
        subject: str,
        method: str,
        *arguments: Any,
        seconds: float | None,
        setting: str = "",
        convert: bool = False,
    ) -> Any:
        """Calls *method* of the worker for the operator or sink *subject*, and returns its result.

        After *seconds*, the limit named *setting*, the worker is killed. Raises ApplicationFailed
        if it ends, and the error of the application's code as an EdgeError. For *convert*, see
        :meth:`WorkerChannel.share`.
        """
        if self.reason:
            raise self.failure()
        self.suspect = subject or self.suspect

        thread = threading.current_thread()
        try:
            channel = self._channels.get(thread)
            if channel is None:
                channel = self._channels[thread] = self._connect()
        except OSError as error:
            self.stop(f"does not accept calls ({error})")
            raise self.failure() from None

        request = method, [self._reference(argument) for argument in arguments], convert
        return self._exchange(channel, request, subject, seconds, setting)

    def value_of(self, result: Any) -> Any:
        """Returns the value in the *result* of a step. Raises GraphError."""
        try:
            packed = msgspec.convert(result, PackedValue)
            value = unpack_value(packed)
        except (msgspec.ValidationError, ValueError) as error:
            raise GraphError(f"returned {error}"[:MAX_TEXT]) from None
        if packed.handle:
            self._handles[id(value)] = packed.handle
            weakref.finalize(value, self._handles.pop, id(value), None)
            self.release_with(value, packed.handle)
        return value

    def release_with(self, owner: object, number: int) -> None:
        """Lets the worker free its object *number* once *owner* is freed."""
        weakref.finalize(owner, self._released.append, number)

    def stop(self, reason: str = "was stopped", suspect: str = "") -> None:
        """Ends the worker and its children, without waiting. Only the first reason counts."""
        with self._lock:
            if not self.reason:
                self.reason = reason
                self.suspect = suspect or self.suspect
                self._stopped_at = time.monotonic()
            with contextlib.suppress(OSError):
                self._control.shutdown(socket.SHUT_WR)

    def wait(self, timeout: float) -> bool:
        """Returns whether all of its processes have ended within *timeout* seconds."""
        return self._ended.wait(timeout)

    def _reference(self, value: Any) -> Any:
        number = self._handles.get(id(value))
        if number is None and isinstance(value, WorkerObject):
            raise ApplicationFailed("its input was lost with the application's previous worker")
        return value if number is None else ObjectHandle(number)

    def _connect(self) -> WorkerChannel:
        parent_end, child_end = socket.socketpair()
        with child_end:
            channel = WorkerChannel(parent_end)
            level = b"%d" % logging.getLogger().level
            socket.send_fds(self._control, [level], [child_end.fileno()])
        return channel

    def _send(
        self, channel: WorkerChannel, method: str, arguments: list[Any], convert: bool
    ) -> None:
        frames: dict[int, tuple[Any, ...]] = {}  # plain tuples, because classes are slow to pickle
        descriptor = channel.share(arguments, frames, convert=convert)
        try:
            released = []
            with self._lock:
                while self._released:
                    released.append(self._released.popleft())
            request = pickle.dumps((method, arguments, frames, released))
            send_message(channel.socket, request, descriptor)
        finally:
            if descriptor is not None:
                os.close(descriptor)

    def _exchange(
        self,
        channel: WorkerChannel,
        request: tuple[str, list[Any], bool] | None,
        subject: str,
        seconds: float | None,
        setting: str,
    ) -> Any:
        until = None if seconds is None else time.monotonic() + seconds
        try:
            channel.limit(seconds)
            if request is not None:
                self._send(channel, *request)
            data = receive_message(channel.socket, limit=MAX_REPLY_BYTES, until=until)
            reply = _replies.decode(data)
        except (TimeoutError, BlockingIOError):
            limit = f"{seconds:.3g} s"
            if setting:
                limit += f" (the setting {setting})"
            self.stop(f"did not return within {limit} and was killed", subject)
        except (OSError, EOFError):
            if not self._ended.wait(_EXIT_TIMEOUT_S):  # otherwise its keeper has reported the cause
                self.stop("closed its connection", subject)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            self.stop(f"sent a malformed reply ({error!s:.100})", subject)
        else:
            if reply.retained:
                channel.abandon_buffer()
            if reply.error is None:
                return reply.value
            kind, text = reply.error
            error_class = getattr(errors, kind) if kind in _PASSED_ERRORS else GraphError
            raise error_class(text[:MAX_TEXT])
        raise self.failure()

    def failure(self) -> ApplicationFailed:
        """Returns the error of calls to a worker that has ended."""
        return ApplicationFailed(f"the application's worker {self.reason}")

    def _listen(self) -> None:
        """Handles the worker's events until it ends, and then cleans up."""
        self._clean_up(self._read_events())

    def _read_events(self) -> str:
        """Returns why the worker ended, or an empty string if its keeper did not report that."""
        reason = ""
        while not reason and time.monotonic() < self._stopped_at + _EXIT_TIMEOUT_S:
            try:
                data = self._control.recv(MAX_EVENT_BYTES)
                if not data:
                    break
                event = _events.decode(data)
            except (TimeoutError, ConnectionResetError):  # the keeper's last event may follow
                continue
            except OSError:
                break
            except (msgspec.MsgspecError, ValueError):
                self.stop("sent a malformed event")
                continue

            if isinstance(event, WorkerEnded):
                reason = event.reason[:200] or "ended"
            elif isinstance(event, WorkerLog):
                _log(event)
                time.sleep(0 if self.reason else _LOG_PAUSE_S)
            elif not self.pid:
                self.pid = event.pid
                helpers.add(self.pid)
        return reason

    def _clean_up(self, reason: str) -> None:
        if not reason:  # the keeper itself was killed or stopped
            self._keeper.kill()
            with contextlib.suppress(OSError):
                if self.pid > 1:
                    os.killpg(self.pid, signal.SIGKILL)
        self.stop(reason or "was killed")
        helpers.discard(self.pid)

        with self._lock:
            self._control.close()
        self._keeper.close()
        for channel in (self._loading, *list(self._channels.values())):
            with contextlib.suppress(OSError):
                channel.socket.shutdown(socket.SHUT_RDWR)
        self._channels.clear()
        self._ended.set()
        self._on_end(self)


def _log(event: WorkerLog) -> None:
    # Creating loggers by name would let a worker grow the agent's table of them without bound.
    existing = logging.root.manager.loggerDict.get(event.logger)
    logger = existing if isinstance(existing, logging.Logger) else logging.root
    logger.handle(logging.LogRecord(event.logger, event.level, "", 0, event.message, None, None))
