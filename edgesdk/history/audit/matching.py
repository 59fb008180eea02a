"""Pairs true crossings with counts by their times, for audits and for the benchmarks. Pure."""

from __future__ import annotations

from collections.abc import Sequence

SLACK_S = 1.5
"""Between a true crossing and its count, besides the frames that confirm it."""
CONFIRMING_FRAMES = 2


def matched_pairs(
    true: Sequence[float], counted: Sequence[float], early: float, late: float
) -> dict[int, int]:
    """Returns the index of the count for as many *true* times as possible, by their indices. A
    count may be up to *early* before its crossing, and up to *late* after it."""
    true_order = sorted(range(len(true)), key=true.__getitem__)
    count_order = sorted(range(len(counted)), key=counted.__getitem__)

    def distance(true_index: int, count_index: int) -> float:
        delay = counted[count_index] - true[true_index]
        return abs(delay - (late - early) / 2) if -early <= delay <= late else float("inf")

    pairs: list[tuple[int, int]] = []  # of positions in the two orders
    position = 0
    for true_position, true_index in enumerate(true_order):
        while position < len(counted) and counted[count_order[position]] < true[true_index] - early:
            position += 1
        if position < len(counted) and counted[count_order[position]] <= true[true_index] + late:
            pairs.append((true_position, position))
            position += 1

    # That has taken the earliest partners. Where a later one is free and nearer, it takes over, so
    # that a mistake is reported for the right one of two objects that follow each other.
    next_true, next_count = len(true), len(counted)
    matches = {}
    for true_position, position in reversed(pairs):
        count_index = count_order[position]
        next_true = min(
            range(true_position, next_true), key=lambda i: distance(true_order[i], count_index)
        )
        true_index = true_order[next_true]
        next_count = min(
            range(position, next_count), key=lambda i: distance(true_index, count_order[i])
        )
        matches[true_index] = count_order[next_count]
    return matches
