"""Gives each frame the values that its camera's signals had at its capture time."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Mapping

SIGNALS_KEY = "signals"
"""The key under which the history has a frame's signals, as one dictionary by name."""

SignalValues = Mapping[str, str | None]

_MAX_CHANGES = 4096  # frames are at most seconds late


class SignalTimeline:
    """Remembers the latest values of a signal, with None for unknown. Thread-safe."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, str | None]] = deque(maxlen=_MAX_CHANGES)
        self._lock = threading.Lock()

    def set(self, value: str | None) -> None:
        """Notes that the signal has *value* from now on."""
        with self._lock:
            if not self._changes or self._changes[-1][1] != value:
                self._changes.append((time.monotonic_ns(), value))

    def at(self, mono_ns: int) -> str | None:
        with self._lock:
            for time_ns, value in reversed(self._changes):
                if time_ns <= mono_ns:
                    return value
        return None


class NodeSignals:
    """Holds the signals of all cameras. *timelines*, by camera and name, is only ever replaced."""

    def __init__(self) -> None:
        self.timelines: Mapping[str, Mapping[str, SignalTimeline]] = {}

    def at(self, camera: str, mono_ns: int) -> SignalValues:
        return {name: one.at(mono_ns) for name, one in self.timelines.get(camera, {}).items()}
