"""Handles SIGINT, SIGTERM and SIGHUP for commands that run until they are stopped."""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any

_START_CANCEL_S = 1.0
_MAX_POLL_S = 86_400.0  # poll refuses more than 24 days
_SHOW_CURSOR = b"\x1b[?25h"  # a live table hides the cursor


class _SignalledEvent(threading.Event):
    """An event that a signal handler sets, and for which any thread may wait.

    The main thread must not wait for a plain event. Only that thread runs handlers, so it would
    sleep through a signal that another thread takes, and a handler could need the lock it holds.
    """

    def __init__(self, owner: Interrupts) -> None:
        super().__init__()
        self._owner = owner

    def set(self) -> None:
        super().set()
        self._owner.wake()

    def wait(self, timeout: float | None = None) -> bool:
        if threading.current_thread() is not threading.main_thread():
            return super().wait(timeout)

        end_s = None if timeout is None else time.monotonic() + timeout
        while not self.is_set():
            remaining_s = None if end_s is None else end_s - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                return False
            self._owner.wait(remaining_s)
        return True


class Interrupts:
    """Context manager that sets :attr:`requested` on the first SIGINT or SIGTERM. A second signal
    exits the process immediately. Enter it on the main thread, which must then wait through
    :attr:`requested` or :meth:`wait`, or else in short steps.

    ``left_behind`` is true if a thread is stuck in a library, so the process must exit without
    joining it. After :meth:`heed_hangups`, each SIGHUP sets :attr:`hung_up`; until then, SIGHUP has
    its default effect.
    """

    def __init__(self) -> None:
        self.requested: threading.Event = _SignalledEvent(self)
        self.hung_up = threading.Event()
        self.left_behind = False
        self._previous_handlers: dict[int, Any] = {}
        self._pipe: tuple[int, int] | None = None

    def wait(self, timeout: float | None) -> bool:
        """Waits for any signal or :meth:`wake`, for up to *timeout* seconds, and returns whether
        stopping is requested. Call it on the main thread."""
        if self._pipe is None:
            self._pipe = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
            return self.requested.is_set()  # the caller may have missed a wake()
        # The kernel may deliver a signal to another thread, which would not interrupt this one.
        previous_descriptor = signal.set_wakeup_fd(self._pipe[1], warn_on_full_buffer=False)
        try:
            # This changes no mask, but runs the handler of a signal that came before the last line.
            signal.pthread_sigmask(signal.SIG_BLOCK, ())
            events = select.poll()
            events.register(self._pipe[0], select.POLLIN)
            if events.poll(None if timeout is None else min(max(0.0, timeout), _MAX_POLL_S) * 1000):
                os.read(self._pipe[0], 4096)
        finally:
            signal.set_wakeup_fd(previous_descriptor)
        return self.requested.is_set()

    def wake(self) -> None:
        """Ends the current or the next :meth:`wait`. Any thread, or a signal handler."""
        if self._pipe is not None:
            with suppress(BlockingIOError):
                os.write(self._pipe[1], b"\0")

    def __enter__(self) -> Interrupts:
        for number in (signal.SIGINT, signal.SIGTERM):
            self._previous_handlers[number] = signal.signal(number, self._handle)
        return self

    def heed_hangups(self) -> None:
        """Makes SIGHUP request a reload. Call it on the main thread, while entered."""
        self._previous_handlers[signal.SIGHUP] = signal.signal(signal.SIGHUP, self._handle_hangup)

    def _handle_hangup(self, number: int, frame: FrameType | None) -> None:
        self.hung_up.set()
        self.wake()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self.requested.is_set():
            # The capture workers detect our exit and remove their own rings.
            clear_shared_memory()
            if sys.stderr.isatty():
                os.write(sys.stderr.fileno(), _SHOW_CURSOR)
            os._exit(128 + number)
        self.requested.set()


def clear_shared_memory() -> None:
    """Unlinks the shared memory of a node that exits without closing it."""
    # Do not import it here: an import may be the call that hangs.
    shm_cleanup = sys.modules.get("edgesdk.runtime.shm_cleanup")
    if shm_cleanup is not None and hasattr(shm_cleanup, "remove_own"):
        shm_cleanup.remove_own()


interrupts = Interrupts()
"""The process's signal state, entered by commands that run until they are stopped."""


def in_background(work: Callable[[], object]) -> bool:
    """Runs *work* in a thread, so that a signal can interrupt even a call that hangs in a library.

    Returns False if a signal arrived, and otherwise re-raises any exception from *work*. Work that
    ignores the signal is abandoned (see :class:`~edgesdk.cli.interrupts.Interrupts`).
    """
    failures: list[BaseException] = []

    def run() -> None:
        try:
            work()
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=run, name="start", daemon=True)
    thread.start()
    while thread.is_alive() and not interrupts.requested.is_set():
        thread.join(0.05)
    if interrupts.requested.is_set():
        thread.join(_START_CANCEL_S)
        interrupts.left_behind = thread.is_alive()
        return False
    if failures:
        raise failures[0]
    return True
