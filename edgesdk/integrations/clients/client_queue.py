"""Makes a client's requests wait behind its own, instead of ahead of everybody else's."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

# The balancer reserves time in order of arrival, so a client with more could book every accelerator
# up to its deadline. The second request is decoded while the first one runs.
MAX_RUNNING = 2


class ClientQueue:
    """Starts one client's requests in order on its own thread, and limits how many of them the
    balancer has at a time. Thread-safe."""

    def __init__(self) -> None:
        self._worker = ThreadPoolExecutor(1, "client-requests")
        self._changed = threading.Condition()
        self._running = 0
        self._closed = False

    def submit(self, start: Callable[[], object]) -> None:
        self._worker.submit(start)

    def take_turn(self, until_ns: int) -> bool:
        """Waits until another request may run; False at the monotonic time *until_ns*."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._running < MAX_RUNNING or self._closed,
                (until_ns - time.monotonic_ns()) / 1e9,
            )
            has_turn = self._running < MAX_RUNNING
            if has_turn:
                self._running += 1
            return has_turn

    def end_turn(self) -> None:
        with self._changed:
            self._running -= 1
            self._changed.notify()

    def close(self) -> None:
        """Ends the thread once the submitted requests have been started or refused."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._worker.shutdown(wait=False)
