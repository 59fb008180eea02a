"""Unites, intersects and subtracts spans of time. Pure.

A span is a pair of its start and its end. The spans of one call have the same unit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import TypeVar

_Time = TypeVar("_Time", bound=float)


def united_spans(
    spans: Iterable[tuple[_Time, _Time]], max_gap: float = 0
) -> list[tuple[_Time, _Time]]:
    """Returns *spans* in order. Those that overlap, or are at most *max_gap* apart, become one."""
    united: list[tuple[_Time, _Time]] = []
    for start, end in sorted(spans):
        if united and start - united[-1][1] <= max_gap:
            united[-1] = united[-1][0], max(end, united[-1][1])
        else:
            united.append((start, end))
    return united


def common_spans(
    first: Sequence[tuple[int, int]], second: Sequence[tuple[int, int]]
) -> Iterator[tuple[int, int]]:
    """Yields the spans that are in both lists, each of which must be in order."""
    first_index = 0
    second_index = 0
    while first_index < len(first) and second_index < len(second):
        start = max(first[first_index][0], second[second_index][0])
        end = min(first[first_index][1], second[second_index][1])
        if start < end:
            yield start, end
        if first[first_index][1] == end:
            first_index += 1
        else:
            second_index += 1


def any_overlap(groups: Iterable[Iterable[tuple[int, int]]]) -> bool:
    """Returns whether spans of two different *groups* overlap."""
    spans = sorted(span for group in groups for span in united_spans(group))
    return any(later[0] < earlier[1] for earlier, later in pairwise(spans))


def spans_without(
    spans: list[tuple[int, int]], excluded: Iterable[tuple[int, int]]
) -> list[tuple[int, int]]:
    """Returns the parts of *spans* that are outside all *excluded* ones."""
    for cut_start, cut_end in excluded:
        parts = []
        for start, end in spans:
            if start < cut_start:
                parts.append((start, min(end, cut_start)))
            if end > cut_end:
                parts.append((max(start, cut_end), end))
        spans = parts
    return spans
