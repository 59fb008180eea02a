"""Handles SIGINT, SIGTERM and SIGHUP for commands that run until they are stopped."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

_START_CANCEL_S = 1.0
_SHOW_CURSOR = b"\x1b[?25h"  # a live table hides the cursor


class Interrupts:
    """Context manager that sets :attr:`requested` on the first SIGINT or SIGTERM. A second signal
    exits the process immediately. Enter it on the main thread.

    ``left_behind`` is true if a thread is stuck in a library, so the process must exit without
    joining it. After :meth:`heed_hangups`, each SIGHUP sets :attr:`hung_up`; until then, SIGHUP has
    its default effect.
    """

    def __init__(self) -> None:
        self.requested = threading.Event()
        self.hung_up = threading.Event()
        self.left_behind = False
        self._before: dict[int, Any] = {}

    def __enter__(self) -> Interrupts:
        for number in (signal.SIGINT, signal.SIGTERM):
            self._before[number] = signal.signal(number, self._handle)
        return self

    def heed_hangups(self) -> None:
        """Makes SIGHUP request a reload. Call it on the main thread, while entered."""
        self._before[signal.SIGHUP] = signal.signal(
            signal.SIGHUP, lambda number, frame: self.hung_up.set()
        )

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for number, before in self._before.items():
            signal.signal(number, before)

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
    leftovers = sys.modules.get("edgesdk.runtime.shm_cleanup")
    if leftovers is not None and hasattr(leftovers, "remove_own"):
        leftovers.remove_own()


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
