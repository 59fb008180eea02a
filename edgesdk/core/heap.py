"""Returns the C heap's free memory to the system."""

from __future__ import annotations

import ctypes

RELEASE_INTERVAL_S = 10.0
"""How often a long-lived process calls :func:`release_memory`."""

_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # musl has none, and needs none


def release_memory() -> None:
    """Returns the heap's free pages to the system.

    By itself, glibc shrinks a heap only from its top. One small object above the freed frames or
    weights keeps them all resident, which looks like a leak.
    """
    if _malloc_trim is not None:
        _malloc_trim(0)
