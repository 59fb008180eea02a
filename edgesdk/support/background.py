"""Runs a node's recurring work on threads that no exception ends."""

from __future__ import annotations

import atexit
import logging
import math
import threading
import time
from collections.abc import Callable
from traceback import format_exception_only

from edgesdk.errors import EdgeError
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.redaction import redact
from edgesdk.support.time_units import SECOND

log = logging.getLogger(__name__)

_PERSISTENT_FAILURES = 3  # in a row
_NEW_ERROR_LOG_S = 10.0
_SAME_ERROR_LOG_S = 600.0

Interval = float | None
"""Seconds between two steps. None waits for :meth:`BackgroundLoop.wake`."""

_running: set[BackgroundLoop] = set()
_clock_offset_s = 0.0
# Python aborts if it exits while a thread is in a runtime's native code, so an exiting program
# waits this long. `edgesdk run` does not wait.
EXIT_S = 30.0  # a small board needs ten seconds to compile a model


def loop_time() -> float:
    """Returns the seconds on the loops' monotonic clock. Steps use it for their own deadlines."""
    return time.monotonic() + _clock_offset_s


def loop_time_ns() -> int:
    return round(loop_time() * SECOND)


def advance_loop_time(seconds: float) -> None:
    """Moves the clock of this process's loops forward, so that a test need not wait for them."""
    global _clock_offset_s
    _clock_offset_s += seconds
    for loop in _running.copy():
        loop._notify()


def failing_loops() -> dict[str, str]:
    """Returns the last error of each loop of this process that keeps failing, by its name."""
    return {loop.name: problem for loop in _running.copy() if (problem := loop.problem)}


def start_runtime_thread(name: str, work: Callable[[], None]) -> threading.Thread:
    """Runs *work*, which calls a runtime, on a new thread for which an exiting program waits."""

    def run() -> None:
        try:
            work()
        finally:
            atexit.unregister(thread.join)

    thread = threading.Thread(target=run, name=name, daemon=True)
    atexit.register(thread.join, EXIT_S)
    thread.start()
    return thread


class BackgroundLoop:
    """Calls *step* on a thread of its own, until it is stopped. Thread-safe.

    A step that raises is logged and retried. After three failures in a row, the loop is in
    :func:`failing_loops` until a step succeeds.

    Args:
        name: Names the work in the log and in ``/readyz``, such as ``pool monitor``.
        interval_s: The pause after a step, or a function that returns it.
        delay_s: The pause before the first step.
        gather_s: The pause between a wake-up and its step, so that a burst causes one step.
        retry_s: The pause after a failure. It doubles up to *max_retry_s*, and a wake-up shortens
            it to *retry_s* again.
        on_stop: Runs on the thread after the last step.
    """

    def __init__(
        self,
        name: str,
        step: Callable[[], object],
        interval_s: Interval | Callable[[], Interval],
        *,
        delay_s: Interval = 0.0,
        gather_s: float = 0.0,
        retry_s: float = 0.5,
        max_retry_s: float = 30.0,
        on_stop: Callable[[], object] = lambda: None,
    ) -> None:
        self.name = name
        self.is_stopped = False
        self._delay_s = delay_s
        self._gather_s = gather_s
        self._retry_s = retry_s
        self._max_retry_s = max_retry_s
        self._changed = threading.Condition()
        self._is_woken = False
        self._failures = 0
        self._error = ""
        self._logged_error = ""
        self._logged_s = -math.inf
        # A thread drops its arguments when it ends, so no cycle keeps the loop's owner alive.
        callbacks = step, interval_s, on_stop
        self._thread = threading.Thread(target=self._run, args=callbacks, name=name, daemon=True)

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    @property
    def is_current(self) -> bool:
        """Returns whether the caller runs on the loop's thread."""
        return threading.current_thread() is self._thread

    @property
    def problem(self) -> str:
        """Returns the last error if the loop keeps failing, and otherwise an empty string."""
        is_failing = self._failures >= _PERSISTENT_FAILURES and not self.is_stopped
        return self._error if is_failing and self.is_running else ""

    def start(self) -> None:
        """Starts the thread. Idempotent."""
        with self._changed:
            if self._thread.ident is None:
                self._thread.start()

    def wake(self) -> None:
        """Ends the pause, or causes one more step after the current one. Never waits for a step."""
        if not self._is_woken:  # or each call would wake the thread while it gathers
            self._is_woken = True
            self._notify()

    def stop(self, timeout_s: float | None = 0.0) -> None:
        """Starts no further step, and waits up to *timeout_s* for the thread's end. Idempotent."""
        self.is_stopped = True
        self._notify()
        self.join(timeout_s)

    def join(self, timeout_s: float | None) -> None:
        """Waits up to *timeout_s* for the thread's end; without limit if that is None."""
        if self.is_running and not self.is_current:
            self._thread.join(timeout_s)

    def sleep(self, seconds: float) -> None:
        """Pauses a step on the loops' clock. Only :meth:`stop` ends the pause early."""
        self._wait(seconds, is_wakeable=False)

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _wait(self, seconds: Interval, *, is_wakeable: bool) -> None:
        end_s = math.inf if seconds is None else loop_time() + seconds
        with self._changed:
            while not self.is_stopped and not (is_wakeable and self._is_woken):
                remaining_s = end_s - loop_time()
                if remaining_s <= 0:
                    return
                self._changed.wait(min(remaining_s, threading.TIMEOUT_MAX))

    def _run(
        self,
        step: Callable[[], object],
        interval_s: Interval | Callable[[], Interval],
        on_stop: Callable[[], object],
    ) -> None:
        _running.add(self)
        pause_s = self._delay_s
        while True:
            self._wait(pause_s, is_wakeable=True)
            if self._is_woken:
                self.sleep(self._gather_s)
            if self.is_stopped:
                break

            self._is_woken = False
            try:
                step()
                pause_s = interval_s() if callable(interval_s) else interval_s
            except BaseException as error:  # also SystemExit from an application's module
                self._note_failure(error)
            else:
                self._note_success()

            if self._failures:
                self.sleep(self._retry_s)
                delay_s = backoff_delay(self._failures, self._retry_s, self._max_retry_s)
                pause_s = delay_s - self._retry_s

        _running.discard(self)
        try:
            on_stop()
        except Exception as error:
            self._log_error(error)

    def _note_failure(self, error: BaseException) -> None:
        if self.is_stopped:  # its owner has closed what the step was using
            return
        self._error = _describe(error)
        self._failures += 1

        quiet_s = _SAME_ERROR_LOG_S if self._error == self._logged_error else _NEW_ERROR_LOG_S
        if loop_time() >= self._logged_s + quiet_s:
            self._logged_error = self._error
            self._logged_s = loop_time()
            self._log_error(error)

    def _note_success(self) -> None:
        if self._failures >= _PERSISTENT_FAILURES:
            log.warning("background task %r works again", self.name)
            self._logged_s = -math.inf
        self._failures = 0

    def _log_error(self, error: BaseException) -> None:
        is_expected = isinstance(error, EdgeError | OSError)
        traceback = None if is_expected else error
        log.error("background task %r failed: %s", self.name, _describe(error), exc_info=traceback)


def _describe(error: BaseException) -> str:
    if isinstance(error, EdgeError):
        return redact(str(error))
    return redact("".join(format_exception_only(error)).strip())
