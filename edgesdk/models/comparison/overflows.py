"""Notices float16 that overflows on a camera's frames, although it passed the comparison."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

# Rarer failures are not worth the speed that float32 costs.
_MAX_OVERFLOWS = 3
_PERIOD_S = 60.0


class OverflowCounter:
    """Calls *on_frequent* once, when a session's output has often been not finite."""

    def __init__(self, on_frequent: Callable[[], object]) -> None:
        self._on_frequent = on_frequent
        self._times_s: deque[float] = deque(maxlen=_MAX_OVERFLOWS)
        self._has_reported = False

    def count(self) -> None:
        now_s = time.monotonic()
        self._times_s.append(now_s)
        is_frequent = len(self._times_s) == _MAX_OVERFLOWS and now_s - self._times_s[0] < _PERIOD_S
        if is_frequent and not self._has_reported:
            self._has_reported = True
            self._on_frequent()
