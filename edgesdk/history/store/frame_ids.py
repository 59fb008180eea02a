"""Restores the incarnations in an index that has reused frame ids.

Up to release 7956fbe8, a recorder began again at its first ids if the camera's ring was lost, while
results and stored values went on to the next incarnation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

_SAME_CLOCK_NS = 30_000_000_000


def live_incarnations(
    hours: Sequence[NDArray[np.void]], incarnation_at: Mapping[int, int]
) -> NDArray[np.uint64]:
    """Returns the incarnation that each row had live, so that no two have the same id.

    *hours* are indexes that are not empty, with rows of FRAME_ROW in the order of recording.
    *incarnation_at* has the incarnations of some frames, by capture time. Pure.
    """
    indexed, sequence, mono_ns, utc_ns = (
        np.concatenate([rows[name] for rows in hours])
        for name in ("incarnation", "sequence", "mono_ns", "utc_ns")
    )
    is_same = indexed[1:] == indexed[:-1]
    goes_back = (indexed[1:] < indexed[:-1]) | (is_same & (sequence[1:] <= sequence[:-1]))
    # Ids also go back at the B-frames of a stream that is not decoded, and between two hours that
    # were recorded before and after the clock was set back.
    restarts = goes_back & (mono_ns[1:] > mono_ns[:-1])
    for at in np.cumsum([len(rows) for rows in hours[:-1]]):
        if abs(utc_ns[at] - mono_ns[at] - utc_ns[at - 1] + mono_ns[at - 1]) > _SAME_CLOCK_NS:
            restarts[at - 1] = False
    restored: NDArray[np.uint64] = indexed.copy()
    for at in np.flatnonzero(np.isin(utc_ns, list(incarnation_at))):
        restored[at] = max(int(indexed[at]), incarnation_at[int(utc_ns[at])])
    if restarts.any() or (restored != indexed).any():
        previous = 0
        for run in np.split(restored, np.flatnonzero(restarts | ~is_same) + 1):
            run[:] = previous = max(int(run.max()), previous + 1)
    return restored
