"""Preprocesses and decodes beside an executor's lanes, so that its devices stay busy.

A *lane* is a thread that runs batches on a device. A second lane per device would hide that work
too, but a lane's time would then include waiting for the other lane. The scheduler would learn
costs that depend on the load, and promise peers twice the time that the device has. With this
stage, a lane's time is the device's.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial

from edgesdk.runtime.execution.batch import InferredBatch, prepare
from edgesdk.runtime.execution.request import Outcome, Request

log = logging.getLogger(__name__)

# With more work than this waiting, the host is the bottleneck and a lane decodes its own batch.
_MAX_QUEUED_WORK = 2


class HostStage:
    """Runs the host's part of batches on one thread, which starts on first use.

    Args:
        name: The thread's name.
        lock: The executor's lock. It guards :meth:`prepare_upcoming` and *upcoming_requests*.
        upcoming_requests: Returns the waiting requests that are likely to run next, in order.
        deliver: Receives the outcomes of decoded batches, without the lock.

    Attributes:
        hidden_ns: The recent host time per batch that the lanes did not see. A batch may take that
            much longer than the scheduler's estimate.
    """

    def __init__(
        self,
        name: str,
        lock: threading.Condition,
        upcoming_requests: Callable[[], Sequence[Request]],
        deliver: Callable[[list[Outcome]], None],
    ) -> None:
        self.hidden_ns = 0
        self._lock = lock
        self._upcoming_requests = upcoming_requests
        self._deliver = deliver
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._is_closed = False
        self._is_preparation_scheduled = False
        self._request_in_preparation: Request | None = None
        self._preparation_lock = threading.Lock()  # held while that request is prepared

    def prepare_upcoming(self) -> None:
        """Starts preprocessing the upcoming requests. The caller holds the lock."""
        if not self._is_preparation_scheduled:
            self._is_preparation_scheduled = True
            self._schedule(self._prepare_next)

    def wait_for(self, requests: Sequence[Request]) -> None:
        """Returns once none of *requests*, which have left the queue, is being preprocessed."""
        if self._request_in_preparation in requests:
            with self._preparation_lock:
                pass

    def decode(self, batch: InferredBatch) -> bool:
        """Takes *batch*, to decode and deliver it. Returns False if the stage is busy or closed."""
        with self._lock:
            if self._work.qsize() > _MAX_QUEUED_WORK:
                return False
            return self._schedule(partial(self._decode, batch))

    def close(self, timeout: float) -> bool:
        """Delivers the remaining batches. Returns False if that takes over *timeout* seconds."""
        with self._lock:
            self._is_closed = True
        self._work.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout)
        return not self._thread.is_alive()

    def _schedule(self, work: Callable[[], None]) -> bool:
        """Queues *work* for the thread, unless the stage is closed; returns whether it did."""
        if self._is_closed:
            return False
        if self._thread.ident is None:
            self._thread.start()
        self._work.put(work)
        return True

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            try:
                work()
            except Exception:
                log.exception("unexpected error in thread %s (a bug in edgesdk)", self._thread.name)
            del work  # it may hold a ring slot

    def _prepare_next(self) -> None:
        """Preprocesses one upcoming request, and queues itself again until none is left."""
        with self._lock:
            request = self._first_unprepared_request()
            if request is None:
                self._is_preparation_scheduled = False
                return
            request.preparation_tried = True
            self._request_in_preparation = request
            self._preparation_lock.acquire()

        try:
            with contextlib.suppress(Exception):  # the lane repeats the work and reports the error
                prepare(request)
        finally:
            self._request_in_preparation = None
            self._preparation_lock.release()
        self._work.put(self._prepare_next)  # behind the batches that wait to be decoded

    def _first_unprepared_request(self) -> Request | None:
        for request in self._upcoming_requests():
            if not request.preparation_tried:
                return request
        return None

    def _decode(self, batch: InferredBatch) -> None:
        started_ns = time.monotonic_ns()
        outcomes = batch.outcomes()
        host_ns = time.monotonic_ns() - started_ns + batch.early_prepare_ns

        # Limited to the batch's own time, so that one hiccup does not tighten every deadline.
        host_ns = min(host_ns, batch.inferred_ns - batch.started_ns)
        self.hidden_ns += (host_ns - self.hidden_ns) // 8
        self._deliver(outcomes)
