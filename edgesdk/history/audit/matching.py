"""Pairs true crossings with counts by their times, for audits and for the benchmarks. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

SLACK_S = 1.5
"""Between a true crossing and its count, besides the frames that confirm it."""
CONFIRMING_FRAMES = 2

Worth = Callable[[int, int, float], float]
"""Rates the pair of a crossing and a count, given their indices and their distance, which is 0 in
the middle of the allowed time and 1 at its ends. A pair that is worth 0 is never made."""


class _Pairing(NamedTuple):
    """Holds the total *worth* of a *pair* and all *earlier* ones."""

    worth: float
    pair: tuple[int, int] = (-1, -1)
    earlier: _Pairing | None = None


def _nearly_equal_worth(true_index: int, count_index: int, distance: float) -> float:
    return 1 - distance * 1e-6


def matched_pairs(
    true: Sequence[float],
    counted: Sequence[float],
    early: float,
    late: float,
    worth: Worth = _nearly_equal_worth,
) -> dict[int, int]:
    """Returns the index of the count of each paired *true* time, by its index.

    A count may be up to *early* before its crossing, and up to *late* after it. The pairs keep the
    order of time, and have the highest total *worth*. By default, that makes as many as possible.
    """
    count_order = sorted(range(len(counted)), key=counted.__getitem__)
    times = [counted[index] for index in count_order]

    best = [_Pairing(0.0)]  # among the crossings so far and the first 0, 1, 2... counts
    for true_index in sorted(range(len(true)), key=true.__getitem__):
        time = true[true_index]
        first, end = bisect_left(times, time - early), bisect_right(times, time + late)
        best += best[-1:] * (end + 1 - len(best))
        without_crossing = best[first:end]
        for position, earlier in enumerate(without_crossing, first):
            pair = true_index, count_order[position]
            distance = abs(2 * (times[position] - time) - (late - early)) / (late + early)
            paired = _Pairing(earlier.worth + worth(*pair, distance), pair, earlier)
            options = best[position + 1], best[position], paired
            best[position + 1] = max(options, key=lambda pairing: pairing.worth)

    pairs = {}
    pairing = best[-1]
    while pairing.earlier is not None:
        pairs[pairing.pair[0]] = pairing.pair[1]
        pairing = pairing.earlier
    return pairs
