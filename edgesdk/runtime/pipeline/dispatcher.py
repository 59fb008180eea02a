"""Runs the dispatcher: the one thread that starts and completes the frames of all cameras.

It waits on one *bell*, a wake-up signal in shared memory that all frame rings and other threads can
ring, and it receives the executors' outcomes. Selectors, the ledger, reordering and built-in
stateful operators run on this thread, so they need no locks. An exception in one camera's pipeline
does not affect other cameras.

A *pass* serves all cameras that have had an event since the one before. On a busy node, passes keep
a least distance, and only posted calls run between them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Sequence

from edgesdk.core.ring import Bell
from edgesdk.runtime.pipeline.camera import BUSY_POLL_NS, HEARTBEAT_NS, CameraFeed
from edgesdk.runtime.pipeline.feed.load_control import LoadControl
from edgesdk.runtime.pipeline.feed.overload import MIN_CAMERAS, FramesToRead
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.support.time_units import MILLISECOND, SECOND

log = logging.getLogger(__name__)

_LIVENESS_CHECK_S = 0.05
"""How often a waiting caller checks that the dispatcher still runs."""
_MAX_SWEEP_DELAY_NS = 100 * MILLISECOND
# Live cameras do not wait for a sweep, so it can share the wake-up of their next frame.
_MAX_LIVE_SWEEP_DELAY_NS = 250 * MILLISECOND
_MIN_SWEEP_INTERVAL_NS = 150 * MILLISECOND


class FrameDispatcher:
    """Polls the cameras that *feeds* returns, on a dedicated thread, until :meth:`stop`.

    *sweep* does the node's periodic work on that thread. It is called with the current time within
    0.1 s of any event, or 0.25 s while all cameras are live. Otherwise it runs along with the
    cameras' polls, at least every 2 s.

    Attributes:
        failure: The exception that has ended the thread, if any.
        swept_ns: The time of the last sweep.
        listeners: Called after each sweep and after a failure. They must not block or raise.
    """

    def __init__(
        self,
        feeds: Callable[[], Sequence[CameraFeed]],
        sweep: Callable[[int], object],
        listeners: Sequence[Callable[[], object]] = (),
        load: LoadControl | None = None,
    ) -> None:
        self.failure: BaseException | None = None
        self.swept_ns = 0
        self.listeners = list(listeners)
        self._bell: Bell | None = None
        self._feeds = feeds
        self._sweep = sweep
        self._load = load or LoadControl()
        self._is_between_passes = False  # it then waits for _posted instead of the bell
        self._are_all_live = False
        self._inbox: deque[Callable[[], object]] = deque()
        self._next_sweep_ns = 0
        self._is_bell_deleted = False
        self._next_bell_check_ns = 0
        self._is_stopping = False
        # The bell is shared memory: this lock keeps it mapped while another thread rings it.
        self._lock = threading.Lock()
        self._posted = threading.Condition(self._lock)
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
            if self._is_between_passes:
                self._posted.notify()
            elif self._bell is not None:
                self._bell.ring()

    def call(self, function: Callable[[], object], timeout: float) -> bool:
        """Runs *function* on the dispatcher. Must be called from another thread.

        Returns whether it finished within *timeout* seconds.
        """
        done = threading.Event()
        self.post([function, done.set])
        give_up_s = time.monotonic() + timeout
        while not done.wait(_LIVENESS_CHECK_S):
            if not self.running or time.monotonic() >= give_up_s:
                break
        return done.is_set()

    def stop(self, timeout: float) -> None:
        """Stops the thread after its queued calls, waiting up to *timeout* seconds."""
        self._is_stopping = True
        self.wake()
        if self.running:
            self._thread.join(timeout)

    def _run(self) -> None:
        bell = self._bell
        assert bell is not None
        try:
            self._loop(bell)
        except BaseException as error:
            if not self._is_stopping:  # during shutdown, its resources may already be closed
                self.failure = error
                log.critical("the dispatcher thread failed", exc_info=True)
                self._notify_listeners()
        finally:
            with self._lock:  # closed by this thread, the only one that waits on it
                self._bell = None
                bell.close()

    def _loop(self, bell: Bell) -> None:
        signalled_readers: Container[object] = ()
        while not self._is_stopping:
            start_ns = time.monotonic_ns()
            self._run_posted_calls()
            now_ns = time.monotonic_ns()
            feeds = self._feeds()
            next_poll_ns = self._poll_feeds(feeds, signalled_readers, bell, now_ns)
            self._load.adjust(feeds, now_ns)
            self._sweep_if_due(now_ns)
            self._check_bell(bell, now_ns)

            if self._load.pacing.pass_ns:
                self._run_posted_calls_until(start_ns + self._load.pacing.pass_ns)
                next_poll_ns = 0  # the bell has not been rung for what has happened meanwhile
            remaining_ns = min(next_poll_ns, self._next_sweep_ns) - time.monotonic_ns()
            bell.wait(0 if self._inbox else max(0, remaining_ns) / SECOND)
            signalled_readers = set(bell.rung())

            # Sweep soon after an event. No effect if the wait ran until the sweep was due.
            delay_ns = _MAX_LIVE_SWEEP_DELAY_NS if self._are_all_live else _MAX_SWEEP_DELAY_NS
            self._next_sweep_ns = min(self._next_sweep_ns, time.monotonic_ns() + delay_ns)
        self._run_posted_calls()

    def _run_posted_calls_until(self, next_pass_ns: int) -> None:
        while (remaining_ns := next_pass_ns - time.monotonic_ns()) > 0:
            with self._lock:
                self._is_between_passes = True
                if not self._inbox:
                    self._posted.wait(remaining_ns / SECOND)
                self._is_between_passes = False
            self._run_posted_calls()

    def _poll_feeds(
        self, feeds: Sequence[CameraFeed], signalled: Container[object], bell: Bell, now_ns: int
    ) -> int:
        """Polls the cameras that have had an event or are due. Returns when to do so again."""
        has_turns = len(feeds) >= MIN_CAMERAS
        waiting_feeds = self._load.turns.waiting
        due_feeds = []
        for feed in feeds:
            # From half the interval on, so that cameras share their wake-ups.
            is_due = 2 * (now_ns - feed.polled_ns) >= feed.interval_ns
            if is_due or feed.touched or feed.detail_reader in signalled:
                due_feeds.append(feed)
            elif feed.reader not in signalled:
                if feed.interval_ns == BUSY_POLL_NS:  # its frames may have completed since
                    feed.interval_ns = self._poll_interval_ns(feed)
                continue

            if has_turns and self._load.must_wait(feed):
                waiting_feeds.add(feed)
            else:
                waiting_feeds.discard(feed)
                self._poll_feed(feed, bell, now_ns, "all")

        if waiting_feeds:
            self._load.give_turns(
                feeds, lambda feed, frames: self._poll_feed(feed, bell, now_ns, frames), now_ns
            )
            for feed in waiting_feeds.intersection(due_feeds):  # for its deadlines, or a reload
                self._poll_feed(feed, bell, now_ns, "none")

        self._are_all_live = all(feed.is_live for feed in feeds)
        if waiting_feeds or any(feed.touched for feed in feeds):
            return now_ns
        next_polls_ns = [feed.polled_ns + feed.interval_ns for feed in feeds]
        return min([now_ns + HEARTBEAT_NS, *next_polls_ns])

    def _poll_feed(self, feed: CameraFeed, bell: Bell, now_ns: int, frames: FramesToRead) -> int:
        """Returns the number of frames that have passed a sampler."""
        was_live = feed.is_live
        sampled_before = feed.sampled_frames
        unread_before = feed.unread_frames
        try:
            feed.poll(now_ns, bell, self.wake, frames)
        except Exception as error:
            feed.on_poll_error(error)
        feed.interval_ns = self._poll_interval_ns(feed)
        feed.polled_ns = now_ns
        if was_live and not feed.is_live:  # listeners wait for its end, and no next frame comes
            self._next_sweep_ns = now_ns

        sampled_frames = feed.sampled_frames - sampled_before
        self._load.note_poll(feed, sampled_frames, feed.unread_frames - unread_before)
        return sampled_frames

    def _poll_interval_ns(self, feed: CameraFeed) -> int:
        if self._is_bell_deleted and feed.reader is not None:
            return min(feed.poll_interval_ns, BUSY_POLL_NS)
        return feed.poll_interval_ns

    def _check_bell(self, bell: Bell, now_ns: int) -> None:
        """Notices a deleted bell. A new one would be lost on writers with an older library."""
        if self._is_bell_deleted or now_ns < self._next_bell_check_ns:
            return

        self._next_bell_check_ns = now_ns + SECOND
        self._is_bell_deleted = bell.is_deleted
        if self._is_bell_deleted:
            log.warning(
                "this node's files in /dev/shm were deleted, so it polls its cameras until its "
                "next start; systemd deletes them at a logout, unless you run: "
                "sudo loginctl enable-linger $USER"
            )

    def _sweep_if_due(self, now_ns: int) -> None:
        # Early if the thread is awake anyway, so that a poll needs no second wake-up for its sweep.
        may_sweep_early = now_ns - self.swept_ns >= _MIN_SWEEP_INTERVAL_NS
        if now_ns < self._next_sweep_ns and not may_sweep_early:
            return

        self._next_sweep_ns = now_ns + HEARTBEAT_NS
        self.swept_ns = now_ns
        try:
            self._sweep(now_ns)
        except Exception:
            if not self._is_stopping:
                log.exception("completing frames failed")
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for listener in self.listeners:
            listener()

    def wake(self) -> None:
        """Makes the thread poll the cameras that have had an event. Any thread."""
        self.post(())

    def _run_posted_calls(self) -> None:
        while self._inbox:
            call = self._inbox.popleft()
            try:
                call()
            except Exception:
                log.exception("a result could not be handled")
