"""Runs the dispatcher: the one thread that starts and completes the frames of all cameras.

It waits on one bell for all rings, and receives the executors' outcomes. Selectors, the ledger,
reordering and built-in stateful operators run on this thread, so they need no locks. An exception
in one camera's pipeline does not affect other cameras.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from edgesdk.core.ring import Bell
from edgesdk.runtime.pipeline.camera import BUSY_POLL_NS, HEARTBEAT_NS, IDLE_POLL_NS, CameraFeed
from edgesdk.runtime.shm_cleanup import shm_name

log = logging.getLogger(__name__)

_POLL_S = 0.05
_SWEEP_NS = 100_000_000


class FrameDispatcher:
    """Polls the cameras that *feeds* returns, on a dedicated thread, until :meth:`stop`.

    *sweep* is called with the current time within 0.1 s of any event, and otherwise with the
    cameras' polls, at least every 2 s. ``swept_ns`` is the last sweep's time. ``listeners`` are
    called after each sweep and after a failure of the thread; they must not block or raise.
    """

    def __init__(
        self,
        feeds: Callable[[], Sequence[CameraFeed]],
        sweep: Callable[[int], object],
        listeners: Sequence[Callable[[], object]] = (),
    ) -> None:
        self.failure: BaseException | None = None
        self.swept_ns = 0
        self.listeners = list(listeners)
        self._bell: Bell | None = None
        self._feeds = feeds
        self._sweep = sweep
        self._inbox: deque[Callable[[], object]] = deque()
        self._sweep_at_ns = 0
        self._stopping = False
        # The bell is shared memory: this lock keeps it mapped while another thread rings it.
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="dispatcher", daemon=True)

    def start(self) -> None:
        """Creates the bell that signals new work, and starts the thread."""
        self._bell = Bell(shm_name())
        self._thread.start()

    @property
    def running(self) -> bool:
        return self._thread.is_alive()

    def post(self, calls: Sequence[Callable[[], object]]) -> None:
        """Queues *calls* to run in order on the dispatcher. Any thread."""
        with self._lock:
            self._inbox.extend(calls)
            if self._bell is not None:
                self._bell.ring()

    def call(self, function: Callable[[], object], timeout: float) -> bool:
        """Runs *function* on the dispatcher and returns whether it finished within *timeout*
        seconds. Must be called from another thread.
        """
        done = threading.Event()
        self.post([function, done.set])
        end = time.monotonic() + timeout
        while not done.wait(_POLL_S) and self.running and time.monotonic() < end:
            pass
        return done.is_set()

    def stop(self, timeout: float) -> None:
        """Stops the thread after its queued calls, waiting up to *timeout* seconds."""
        self._stopping = True
        self.post(())
        if self.running:
            self._thread.join(timeout)

    def _run(self) -> None:
        bell = self._bell
        assert bell is not None
        try:
            rung: Sequence[object] = ()
            while not self._stopping:
                self._drain()
                wake_at_ns = self._poll_due(rung, bell)
                rung = ()
                if not self._inbox:
                    remaining_ns = wake_at_ns - time.monotonic_ns()
                    if remaining_ns > 0 and bell.wait(remaining_ns / 1e9):
                        rung = bell.rung()
                # No effect if the wait ran until the sweep was due.
                self._sweep_at_ns = min(self._sweep_at_ns, time.monotonic_ns() + _SWEEP_NS)
            self._drain()
        except BaseException as error:
            if not self._stopping:  # during shutdown, its resources may already be closed
                self.failure = error
                log.critical("the dispatcher thread failed", exc_info=True)
                self._notify()
        finally:
            with self._lock:  # closed by this thread, the only one that waits on it
                self._bell = None
                bell.close()

    def _poll_due(self, rung: Sequence[object], bell: Bell) -> int:
        """Polls the cameras that have news or are due. Returns when to do so again."""
        now = time.monotonic_ns()
        wake_at_ns = now + HEARTBEAT_NS
        for feed in self._feeds():
            # From half the interval on, so that cameras share their wake-ups.
            due = 2 * (now - feed.polled_ns) >= feed.interval_ns
            if due or feed.was_rung(rung) or feed.touched:
                try:
                    feed.poll(now, bell, self._wake)
                except Exception as error:
                    feed.broken(error)
                feed.polled_ns, feed.interval_ns = now, feed.poll_interval_ns
                if feed.touched:
                    wake_at_ns = now
            elif feed.interval_ns == BUSY_POLL_NS:  # its frames may have completed since
                feed.interval_ns = feed.poll_interval_ns
            wake_at_ns = min(wake_at_ns, feed.polled_ns + feed.interval_ns)
        # Early if the thread is awake anyway, so that a poll needs no second wake-up for its sweep.
        if now >= self._sweep_at_ns or 2 * (now - self.swept_ns) >= IDLE_POLL_NS:
            self._sweep_at_ns = now + HEARTBEAT_NS
            self.swept_ns = now
            try:
                self._sweep(now)
            except Exception:
                if not self._stopping:
                    log.exception("completing frames failed")
            self._notify()
        return min(wake_at_ns, self._sweep_at_ns)

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    def _wake(self) -> None:
        self.post(())

    def _drain(self) -> None:
        while self._inbox:
            call = self._inbox.popleft()
            try:
                call()
            except Exception:
                log.exception("a result could not be handled")
