"""Finds the objects that several nodes have counted, while they ran one camera at once. Pure.

No node is preferred for a whole period: each may have had a pause that its results do not show, as
when its cable was out. Where their analysed periods overlap, counts are paired by time and
direction instead. A count without a partner stands. Times are UTC microseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import combinations, permutations
from typing import TypeVar

from edgesdk.history.counts.logs import CounterLog, ObjectAttribute, ObjectValues, TimeSpan
from edgesdk.support.spans import common_spans, united_spans

_MIN_OVERLAP_US = 1_000_000  # at a handover, both nodes may analyse a few frames
_SAME_TIME_US = 1_000_000
_CLOCK_ERROR_US = 10_000_000  # a node whose clock is further off reports that
# A node that opens a camera takes the objects that are in a zone already for new ones.
_OPENING_US = 2_000_000

_Item = TypeVar("_Item", ObjectValues, ObjectAttribute)
Repeats = dict[str, dict[int, set[str]]]
"""By source and index in its ``counted``, the other sources that have counted that object."""


def find_repeats(logs: Mapping[str, CounterLog]) -> Repeats:
    """Returns the repeats among one counter's *logs*, which are by source. Each object keeps one
    count, whichever node asks."""
    repeats: Repeats = {source: {} for source in logs}
    for source, other in permutations(logs, 2):
        for index in _present_at_opening(logs[source], logs[other]):
            repeats[source].setdefault(index, set()).add(other)

    counts = {}  # time, direction and index
    for source, log in logs.items():
        numbered = [
            (time_us, direction, i) for i, (time_us, _, direction) in enumerate(log.counted)
        ]
        counts[source] = sorted(count for count in numbered if count[2] not in repeats[source])

    for first, second in combinations(sorted(logs), 2):
        for overlap in common_spans(logs[first].analysed, logs[second].analysed):
            if overlap[1] - overlap[0] < _MIN_OVERLAP_US:
                continue
            for index in _paired(counts[first], counts[second], overlap):
                repeats[second].setdefault(index, set()).add(first)
    return repeats


def combined(logs: Mapping[str, CounterLog]) -> CounterLog:
    """Returns one counter's *logs*, which are by source, as one that has each object once."""
    repeats = find_repeats(logs)
    counted = []
    for source, log in logs.items():
        counted += [item for index, item in enumerate(log.counted) if index not in repeats[source]]
    return CounterLog(
        next(iter(logs.values())).kind,
        sorted(counted),
        united_spans(span for log in logs.values() for span in log.analysed),
        united_spans(span for log in logs.values() for span in log.unreliable),
        _once(logs, lambda log: log.values, lambda item: item.direction),
        _once(logs, lambda log: log.attributes, lambda item: f"{item.direction} {item.name}"),
    )


def _once(
    logs: Mapping[str, CounterLog],
    items_of: Callable[[CounterLog], list[_Item]],
    subject_of: Callable[[_Item], str],
) -> list[_Item]:
    """Pairs the items with equal subjects like crossings, and apart from the counts: a stay ends
    after its entry."""
    as_crossings = {}
    for source, log in logs.items():
        counted = [(item.time_us, "", subject_of(item)) for item in items_of(log)]
        as_crossings[source] = CounterLog("line", counted, log.analysed, [])
    repeats = find_repeats(as_crossings)
    items = []
    for source, log in logs.items():
        items += [item for index, item in enumerate(items_of(log)) if index not in repeats[source]]
    return items


def _present_at_opening(log: CounterLog, other: CounterLog) -> Iterator[int]:
    """Yields the entries of a zone's *log* that the *other* node has counted before."""
    for start_us, _ in log.analysed if log.kind == "zone" else ():
        before_us = start_us - _OPENING_US
        after_us = start_us + _OPENING_US
        if any(first < before_us and after_us < last for first, last in other.analysed):
            for index, (time_us, _, _) in enumerate(log.counted):
                if start_us <= time_us < after_us:
                    yield index


_Count = tuple[int, str, int]


def _paired(first: Sequence[_Count], second: Sequence[_Count], overlap: TimeSpan) -> list[int]:
    """Returns the indexes of the counts in *second* that have a partner in *first*.

    Classes are ignored, because two detections of one object may differ in them.
    """
    start_us, end_us = overlap
    indexes = []
    for margin_us, tolerance_us in ((_SAME_TIME_US, _SAME_TIME_US), (0, _CLOCK_ERROR_US)):
        first = [count for count in first if start_us - margin_us <= count[0] <= end_us + margin_us]
        second = [
            count for count in second if start_us - margin_us <= count[0] <= end_us + margin_us
        ]
        pairs: list[tuple[_Count, _Count]] = []
        for direction in {count[1] for count in second}:
            pairs += _pairs(
                [count for count in first if count[1] == direction],
                [count for count in second if count[1] == direction],
                tolerance_us,
            )
        indexes += [count[2] for _, count in pairs]
        first = sorted(set(first).difference(count for count, _ in pairs))
        second = sorted(set(second).difference(count for _, count in pairs))
    return indexes


def _pairs(
    first: Sequence[_Count], second: Sequence[_Count], tolerance_us: int
) -> Iterator[tuple[_Count, _Count]]:
    """Yields as many pairs of two ordered lists as differ by at most *tolerance_us*."""
    first_index = 0
    for count in second:
        while first_index < len(first) and first[first_index][0] < count[0] - tolerance_us:
            first_index += 1
        if first_index < len(first) and first[first_index][0] <= count[0] + tolerance_us:
            yield first[first_index], count
            first_index += 1
