"""Preprocesses and decodes beside an executor's lanes, so that its devices stay busy.

A second lane per device would hide that work too, but a lane's time would then include waiting
for the other lane. The scheduler would learn costs that depend on the load, and promise peers twice
the time that the device has. With this stage, a lane's time is the device's.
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

# With more batches waiting to be decoded, the host is the bottleneck and a lane decodes its own.
_UNDECODED = 2


class HostStage:
    """Runs the host's part of batches on one thread, which starts on first use.

    Args:
        name: The thread's name.
        lock: The executor's lock. It guards :meth:`prepare_upcoming` and *upcoming*.
        upcoming: Returns the waiting requests that are likely to run next, in order.
        deliver: Receives the outcomes of decoded batches, without the lock.

    Attributes:
        hidden_ns: The recent host time per batch that the lanes did not see. A batch may take that
            much longer than the scheduler's estimate.
    """

    def __init__(
        self,
        name: str,
        lock: threading.Condition,
        upcoming: Callable[[], Sequence[Request]],
        deliver: Callable[[list[Outcome]], None],
    ) -> None:
        self.hidden_ns = 0
        self._lock, self._upcoming, self._deliver = lock, upcoming, deliver
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._looking = self._closed = False
        self._preparing: Request | None = None
        self._prepared = threading.Lock()  # held while that request is prepared

    def prepare_upcoming(self) -> None:
        """Starts preprocessing the upcoming requests. The caller holds the lock."""
        if not self._looking:
            self._looking = True
            self._put(self._prepare_next)

    def wait_for(self, requests: Sequence[Request]) -> None:
        """Returns once none of *requests*, which have left the queue, is being preprocessed."""
        if self._preparing in requests:
            with self._prepared:
                pass

    def decode(self, batch: InferredBatch) -> bool:
        """Takes *batch*, to decode and deliver it. Returns False if the stage is too busy."""
        with self._lock:
            return self._work.qsize() <= _UNDECODED and self._put(partial(self._decode, batch))

    def close(self, timeout: float) -> bool:
        """Delivers the remaining batches. Returns False if that takes over *timeout* seconds."""
        with self._lock:
            self._closed = True
        self._work.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout)
        return not self._thread.is_alive()

    def _put(self, work: Callable[[], None]) -> bool:
        if self._closed:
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
        with self._lock:
            request = next(
                (candidate for candidate in self._upcoming() if not candidate.preparation_tried),
                None,
            )
            if request is None:
                self._looking = False
                return
            request.preparation_tried = True
            self._preparing = request
            self._prepared.acquire()
        try:
            with contextlib.suppress(Exception):  # the lane repeats the work and reports the error
                prepare(request)
        finally:
            self._preparing = None
            self._prepared.release()
        self._work.put(self._prepare_next)  # behind the batches that wait to be decoded

    def _decode(self, batch: InferredBatch) -> None:
        start_ns = time.monotonic_ns()
        outcomes = batch.outcomes()
        hidden = time.monotonic_ns() - start_ns + batch.ahead_ns
        # Limited to the batch's own time, so that one stall does not tighten every deadline.
        hidden = min(hidden, batch.inferred_ns - batch.started_ns)
        self.hidden_ns += (hidden - self.hidden_ns) // 8
        self._deliver(outcomes)
