"""Runs functions by priority on one thread."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from enum import IntEnum
from itertools import count
from queue import PriorityQueue

from edgesdk.errors import EdgeError

log = logging.getLogger(__name__)


class Priority(IntEnum):
    """The priority of work in a :class:`PriorityWorker`. Equal priorities run oldest first."""

    SEND = 0  # a peer has reserved time for it
    DETACH = 1  # a slot of the ring is held until then
    SPECULATIVE = 2  # speculative work


class PriorityWorker:
    """Runs functions by priority on a dedicated thread. Thread-safe."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._work: PriorityQueue[tuple[int, int, Callable[[], object]]] = PriorityQueue()
        self._numbers = count()
        self._closed = False
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def submit(self, priority: int, work: Callable[[], object]) -> None:
        self._work.put((priority, next(self._numbers), work))

    def close(self) -> None:
        """Forgets work that has not begun. Does not wait. Idempotent."""
        self._closed = True
        self.submit(-1, lambda: None)  # wakes the thread

    def _run(self) -> None:
        while True:
            *_, work = self._work.get()
            if self._closed:
                return
            try:
                work()
            except EdgeError as error:  # such as a registry on a disk that has failed
                log.error("%s: %s", self._name, error)
            except Exception:
                log.exception("unexpected error in thread %s (a bug in edgesdk)", self._name)
            del work  # release its references before waiting
