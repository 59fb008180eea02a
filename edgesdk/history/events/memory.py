"""Remembers the values that were stored last, within a limit."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class Memory(Generic[K, V]):
    """Forgets its oldest values once the sum of their *size* exceeds *limit*. Thread-safe."""

    def __init__(self, limit: int, size: Callable[[V], int] = lambda value: 1) -> None:
        self._room = limit
        self._size = size
        self._lock = threading.Lock()
        self._values: dict[K, V] = {}

    def get(self, key: K) -> V | None:
        return self._values.get(key)

    def put(self, key: K, value: V | None) -> None:
        """Replaces the value of *key*. None removes it."""
        with self._lock:
            if key in self._values:
                self._room += self._size(self._values.pop(key))
            if value is not None:
                self._values[key] = value
                self._room -= self._size(value)
            while self._room < 0:
                self._room += self._size(self._values.pop(next(iter(self._values))))
