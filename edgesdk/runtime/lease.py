"""Ties the life of an agent that a manager started to that manager."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

log = logging.getLogger(__name__)

_POLL_S = 0.1


class ManagerLease:
    """Records when the manager last renewed this agent's lease, and whether it has released it.

    Thread-safe. *clock* returns seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._renewed_s = clock()
        self._exit_at_s: float | None = None
        self._released = threading.Event()
        self.on_released: Callable[[], object] = lambda: None

    def renew(self, *, release: bool = False) -> float | None:
        """Renews the lease. Returns the seconds until the agent exits; None unless it is leaving.

        release: the manager needs nothing more from this agent.
        """
        now_s = self._clock()
        self._renewed_s = now_s
        if release:
            self._released.set()
            self.on_released()
        return None if self._exit_at_s is None else max(0.0, self._exit_at_s - now_s)

    def remaining_s(self, lease_s: float) -> float:
        """Returns the seconds until a lease of *lease_s* expires unless it is renewed."""
        return 0.0 if self._released.is_set() else self._renewed_s + lease_s - self._clock()

    def has_ended(self, lease_s: float) -> bool:
        """Returns whether the agent was released, or not renewed for *lease_s*, and logs which."""
        if self._released.is_set():
            log.info("stopping: the manager has released this node")
            return True
        if self._clock() - self._renewed_s > lease_s:
            log.warning("stopping: no manager has renewed the lease for %g s", lease_s)
            return True
        return False

    def drain(self, within_s: float, has_work: Callable[[], bool]) -> None:
        """Waits for the manager to take over the agent's streams and results, and release it.

        Returns early once *has_work* is false, and after *within_s* seconds in any case.
        """
        self._exit_at_s = self._clock() + within_s
        while not self._released.is_set() and has_work():
            if self._clock() >= self._exit_at_s:
                log.warning(
                    "no manager took over within %g s: operator state and unfetched results are "
                    "not handed over",
                    within_s,
                )
                return
            self._released.wait(_POLL_S)
