"""Runs custom operators on one thread per application and camera.

An application's operators are called one at a time for each camera, so per-camera state needs no
locks. Stateful operators run in capture order, and stateless ones as their inputs arrive. An
exception fails that frame for that application only. An operator that never returns blocks only
that application on that camera.

The threads of an isolated application pass each call to its worker process, and wait for it.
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
_MAX_QUEUED_CALLS = 256
_QueuedCall = tuple[Callable[[], Any], Callable[[Outcome], None]]
"""A function, and the callback that receives its outcome on the operator's thread."""


class _CallQueue(queue.Queue[_QueuedCall | None]):
    """Queues calls in the order of arrival, with urgent ones first. None stops the thread."""

    def put_first(self, item: _QueuedCall) -> None:
        with self.mutex:
            self.queue.appendleft(item)
            self.unfinished_tasks += 1
            self.not_empty.notify()


class UserOperatorRunner:
    """Calls custom operators on named threads, such as ``people/door``. Thread-safe.

    *post* runs callbacks on the dispatcher thread.
    """

    def __init__(self, post: Callable[[list[Callable[[], None]]], None]) -> None:
        self._post = post
        self._queues: dict[str, _CallQueue] = {}  # by thread name

    def call(
        self,
        thread: str,
        function: Callable[[], Any],
        done: Callable[[Outcome], None],
        *,
        lossless: bool = False,
    ) -> None:
        """Runs *function* on *thread*, and then *done* with its outcome on the dispatcher.

        The call is dropped (``backlog``) if the thread's queue is full. If *lossless*, the queue
        has no limit, because the caller bounds it.
        """
        calls = self._queue_of(thread)
        if lossless or calls.qsize() < _MAX_QUEUED_CALLS:
            calls.put((function, self._via_dispatcher(done)))
        else:
            self._post([partial(done, Outcome(dropped="backlog"))])

    def interject(
        self, thread: str, function: Callable[[], Any], done: Callable[[Outcome], None]
    ) -> None:
        """Acts like :meth:`call`, but *function* runs before all calls that wait."""
        self._queue_of(thread).put_first((function, self._via_dispatcher(done)))

    def run(self, thread: str, function: Callable[[], Any]) -> Any:
        """Runs *function* on *thread* ahead of queued calls, and waits for it.

        Returns its result or raises its exception. Raises Cancelled if the node stops first.
        """
        outcomes: queue.SimpleQueue[Outcome] = queue.SimpleQueue()
        self._queue_of(thread).put_first((function, outcomes.put))
        outcome = outcomes.get()
        if outcome.error is not None:
            raise outcome.error
        if outcome.values is None:
            raise Cancelled("the node was stopped")
        return outcome.values[0]

    def waiting(self) -> int:
        """Returns the number of queued calls of all threads."""
        return sum(calls.qsize() for calls in self._queues.values())

    def drop_queued(self) -> None:
        """Drops the calls that have not started (``shutdown``)."""
        for calls in list(self._queues.values()):
            while True:
                try:
                    queued_call = calls.get_nowait()
                except queue.Empty:
                    break
                if queued_call is not None:
                    _, done = queued_call
                    done(Outcome(dropped="shutdown"))

    def stop(self) -> None:
        """Drops queued calls (``shutdown``), and stops each thread after its current call."""
        self.drop_queued()
        for calls in list(self._queues.values()):
            calls.put_nowait(None)
        self._queues.clear()

    def _via_dispatcher(self, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
        return lambda outcome: self._post([partial(done, outcome)])

    def _queue_of(self, thread: str) -> _CallQueue:
        """Returns the queue of *thread*, which is started on first use."""
        calls = self._queues.get(thread)
        if calls is None:
            calls = _CallQueue()
            self._queues[thread] = calls
            # It is a daemon, because a call that never returns must not keep the process alive.
            threading.Thread(
                target=self._serve, args=(calls,), name=f"app-{thread}", daemon=True
            ).start()
        return calls

    def _serve(self, calls: _CallQueue) -> None:
        while (queued_call := calls.get()) is not None:
            function, done = queued_call
            done(run_call(function))


def run_call(function: Callable[[], Any]) -> Outcome:
    """Calls *function*, and returns its value or error and its duration."""
    # Do not bind the outcome to a variable. An error's traceback references this stack frame, and
    # that cycle would hold the camera frame's ring slot until a garbage collection.
    started_ns = time.monotonic_ns()
    try:
        return Outcome(values=[function()], times=_times_since(started_ns))
    except BaseException as error:  # such as asyncio's CancelledError, which would end the thread
        return Outcome(error=_as_exception(error), times=_times_since(started_ns))


def _times_since(started_ns: int) -> Times:
    return Times(infer=time.monotonic_ns() - started_ns)


def _as_exception(error: BaseException) -> Exception:
    if isinstance(error, Exception):
        return error
    return GraphError(f"{type(error).__name__}: {error}")
