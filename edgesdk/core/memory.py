"""Passes NumPy's memory to the kernels, which allocate none of their own, and reuses arrays."""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi

_RETAINED_BYTES = 1 << 20  # per thread; pages that are never touched use no memory
_thread_local = threading.local()


def scratch(size: int) -> tuple[Any, int]:
    """Returns a kernel's pointer and size arguments for *size* bytes of uninitialised scratch
    memory, which is valid until this thread's next call."""
    if size > _RETAINED_BYTES:
        return ffi.from_buffer(np.empty(size, np.uint8)), size

    memory = getattr(_thread_local, "memory", None)
    if memory is None:
        memory = ffi.from_buffer(np.empty(_RETAINED_BYTES, np.uint8))
        _thread_local.memory = memory
    return memory, size


def dense(values: Any, dtype: type[np.generic]) -> NDArray[Any]:
    """Returns *values* as a C-contiguous, aligned array of *dtype*; a copy only if necessary."""
    array = np.ascontiguousarray(values, dtype)
    return array if array.flags.aligned else array.copy()


def check_sizes(code: int, subject: str) -> int:
    """Returns a kernel's result, or raises ValueError if it refused the sizes of *subject*."""
    if code < 0:
        raise ValueError(f"cannot process {subject}: a size is zero, too large or out of bounds")
    return code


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
