"""Exponential backoff. Pure: randomness is passed in."""

from __future__ import annotations

import math
from collections.abc import Callable

_MAX_DOUBLINGS = 30


def backoff_delay(failures: int, first: float, cap: float = math.inf) -> float:
    """Returns the delay after *failures* in a row: *first* after one, doubling up to *cap*."""
    return min(cap, first * 2.0 ** min(failures - 1, _MAX_DOUBLINGS))


class Backoff:
    """Doubles from *first* to *cap* seconds.

    With *random*, each delay is shortened at random by up to the share *jitter*. That keeps fifty
    cameras behind one switch from reconnecting in the same instant.
    """

    def __init__(
        self,
        random: Callable[[], float] | None = None,
        *,
        first: float = 0.25,
        cap: float = 15.0,
        jitter: float = 0.3,
    ) -> None:
        self._random = random
        self._first = first
        self._cap = cap
        self._jitter = jitter
        self.failures = 0

    def next(self) -> float:
        """Returns the seconds to wait after one more failure."""
        self.failures += 1
        delay = backoff_delay(self.failures, self._first, self._cap)
        return delay if self._random is None else delay * (1.0 - self._jitter * self._random())

    def reset(self) -> None:
        """Starts again from the shortest delay, after a success."""
        self.failures = 0
