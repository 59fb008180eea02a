"""Finds where a step through a camera's recordings ends, also across a gap. Pure."""

from __future__ import annotations

from collections.abc import Callable


def step_target(
    locate: Callable[[float, bool], float | None], from_ms: float, to_ms: float
) -> float | None:
    """Returns the time of the frame at which a step ends; None without recordings.

    A step into a gap ends on its other side. *locate* takes a time and a flag, and returns the time
    of the nearest frame, or without the flag that of the first one from there on.
    """
    tolerance_ms = max(1.0, abs(to_ms - from_ms) / 2)
    nearest_ms = locate(to_ms, True)
    if nearest_ms is None or abs(nearest_ms - to_ms) < tolerance_ms:
        return nearest_ms
    if to_ms > from_ms:
        return locate(to_ms, False) or nearest_ms

    # Nodes of older releases can only be asked for the nearest frame. Doubling the distance never
    # passes the gap's beginning, since that is the nearest from the gap's middle on.
    first_ms = locate(0, False) or nearest_ms
    distance_ms = tolerance_ms
    while nearest_ms > to_ms > first_ms:
        nearest_ms = locate(max(first_ms, to_ms - distance_ms), True) or first_ms
        if to_ms - distance_ms <= first_ms:
            break
        distance_ms *= 2
    return nearest_ms
