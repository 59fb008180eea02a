"""The free space that stored data leaves on its disk by default."""

from __future__ import annotations

DEFAULT_FREE_SHARE = 0.05
MAX_DEFAULT_FREE_BYTES = 5 * 10**9


def default_reserve(total: int) -> int:
    """Returns the bytes to keep free on a disk of *total* bytes."""
    return min(round(DEFAULT_FREE_SHARE * total), MAX_DEFAULT_FREE_BYTES)
