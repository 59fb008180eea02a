"""Finds an array of a pool that is no longer in use."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray


def _references(pool: Sequence[object], index: int) -> int:
    return sys.getrefcount(pool[index])


# Measured, because it depends on the Python version which temporary references are counted.
_ONLY_IN_POOL = _references([object()], 0)


def unused_array(pool: Sequence[NDArray[Any]], shape: tuple[int, ...]) -> NDArray[Any] | None:
    """Returns an array of *shape* to which only *pool* refers. The caller holds the pool's lock."""
    for index in range(len(pool)):
        if pool[index].shape == shape and _references(pool, index) == _ONLY_IN_POOL:
            return pool[index]
    return None
