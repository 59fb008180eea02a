"""Reports the progress of long steps as lines of text."""

from __future__ import annotations

import sys
import time

_FIRST_LINE_S = 3.0
_INTERVAL_S = 10.0


class ProgressLines:
    """Prints a step's progress to standard error once it has taken 3 s, then every 10 s.

    Whole lines suit a terminal, a log and a notebook, and do not garble what a loop prints.
    """

    def __init__(self) -> None:
        self._started: dict[str, float] = {}
        self._next_line: dict[str, float] = {}

    def __call__(self, step: str, fraction: float | None) -> None:
        now = time.monotonic()
        elapsed_s = now - self._started.setdefault(step, now)
        if not fraction or fraction >= 1:
            return
        if now >= self._next_line.setdefault(step, now + _FIRST_LINE_S):
            self._next_line[step] = now + _INTERVAL_S
            print(f"{step}: {describe_progress(fraction, elapsed_s)}", file=sys.stderr, flush=True)


def describe_progress(fraction: float, elapsed_s: float) -> str:
    """Returns ``34%, about 2 min left``. *fraction* is above 0."""
    fraction = min(fraction, 1.0)
    return f"{fraction:.0%}, {_rough_duration(elapsed_s * (1 - fraction) / fraction)} left"


def _rough_duration(seconds: float) -> str:
    if seconds < 90:
        return f"about {seconds:.0f} s"
    return f"about {seconds / 60:.0f} min" if seconds < 5400 else f"about {seconds / 3600:.1f} h"
