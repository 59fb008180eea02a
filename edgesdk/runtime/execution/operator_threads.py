"""Runs custom operators on one thread per application and camera, so that they cannot delay each
other.

An application's operators are called one at a time for each camera, so per-camera state needs no
locks. Stateful operators run in capture order, and stateless ones as their inputs arrive. An
exception fails that frame for that application only. An operator that never returns blocks only
that application on that camera.

The threads of an isolated application wait for its worker.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from edgesdk.errors import Cancelled, GraphError
from edgesdk.runtime.execution.request import Outcome, Times

# Calls that may wait on one thread. Pipelines bound their frames sooner, but a thread that hangs
# outlives them.
_WAITING = 256
_QueuedCall = tuple[Callable[[], Any], Callable[[Outcome], None]]
"""A call, and its completion callback on the application's thread."""


class _Calls(queue.Queue[_QueuedCall | None]):
    """Queues calls in the order of arrival, with urgent ones first."""

    def put_first(self, item: _QueuedCall) -> None:
        with self.mutex:
            self.queue.appendleft(item)
            self.unfinished_tasks += 1
            self.not_empty.notify()


class UserOperatorRunner:
    """Calls custom operators on named threads, such as ``people/door``. Thread-safe."""

    def __init__(self, post: Callable[[list[Callable[[], None]]], None]) -> None:
        self._post = post
        self._queues: dict[str, _Calls] = {}

    def call(
        self,
        thread: str,
        function: Callable[[], Any],
        done: Callable[[Outcome], None],
        *,
        lossless: bool = False,
    ) -> None:
        """Runs *function* on *thread*, and posts *done* with its value or error. If *lossless*, the
        queue has no limit, because the caller bounds it.
        """
        calls = self._calls(thread)
        if lossless or calls.qsize() < _WAITING:
            calls.put((function, self._via_dispatcher(done)))
        else:
            self._post([partial(done, Outcome(dropped="backlog"))])

    def interject(
        self, thread: str, function: Callable[[], Any], done: Callable[[Outcome], None]
    ) -> None:
        """Calls *function* after the current call of *thread*, before all that wait."""
        self._calls(thread).put_first((function, self._via_dispatcher(done)))

    def run(self, thread: str, function: Callable[[], Any]) -> Any:
        """Runs *function* on *thread* ahead of queued calls, and returns its result or raises its
        exception. Raises Cancelled if the node stops first.
        """
        ended: queue.SimpleQueue[Outcome] = queue.SimpleQueue()
        self._calls(thread).put_first((function, ended.put))
        outcome = ended.get()
        if outcome.error is not None:
            raise outcome.error
        if outcome.values is None:
            raise Cancelled("the node was stopped")
        return outcome.values[0]

    def _via_dispatcher(self, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
        return lambda outcome: self._post([partial(done, outcome)])

    def _calls(self, thread: str) -> _Calls:
        calls = self._queues.get(thread)
        if calls is None:
            calls = self._queues[thread] = _Calls()
            server = threading.Thread(target=self._serve, args=(calls,), name=f"app-{thread}")
            # A call that never returns must not keep the process from ending.
            server.daemon = True
            server.start()
        return calls

    def waiting(self) -> int:
        return sum(calls.qsize() for calls in self._queues.values())

    def drop_queued(self) -> None:
        """Drops the calls that have not started (``shutdown``)."""
        for calls in list(self._queues.values()):
            while True:
                try:
                    item = calls.get_nowait()
                except queue.Empty:
                    break
                if item is not None:
                    item[1](Outcome(dropped="shutdown"))

    def stop(self) -> None:
        """Drops queued calls (``shutdown``), and stops each thread after its current call."""
        self.drop_queued()
        for calls in list(self._queues.values()):
            calls.put_nowait(None)
        self._queues.clear()

    def _serve(self, calls: _Calls) -> None:
        while (item := calls.get()) is not None:
            function, done = item
            done(run_call(function))


def run_call(function: Callable[[], Any]) -> Outcome:
    """Calls *function*, and returns its value or error and its duration."""
    # Do not bind the outcome to a variable: an error's traceback references this frame, and the
    # cycle would hold the camera frame's ring slot until the next garbage collection, if there is
    # one.
    started = time.monotonic_ns()
    try:
        return Outcome(values=[function()], times=Times(infer=time.monotonic_ns() - started))
    except BaseException as error:  # such as asyncio's CancelledError, which would end the thread
        return Outcome(error=_as_exception(error), times=Times(infer=time.monotonic_ns() - started))


def _as_exception(error: BaseException) -> Exception:
    if isinstance(error, Exception):
        return error
    return GraphError(f"{type(error).__name__}: {error}")
