"""Learns the transitions between cameras and their travel times.

A person who leaves a view is then matched on a few cameras only, for a short time (S. Jain et al.,
"Spatula: Efficient cross-camera video analytics on large camera networks", SEC 2020). Only counts
are stored: transitions per camera pair and travel time. They identify nobody.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

Counts = Mapping[str, Mapping[str, Mapping[int, float]]]

# Travel-time bins: the first is half a second long, and each later one ends 20 % later.
_FIRST_S, _RATIO = 0.5, 1.2
_LAST = 70  # two days; longer travel times fall into the last bin
# Matching is limited to the bins that cover this fraction of arrivals.
_COVERED = 0.97
# A bin counts if it has this many times the arrivals of a uniform distribution. False matches are
# uniform, and rarer.
_DENSE = 0.5
# With fewer arrivals from a camera, its people are matched on all cameras.
_LEARNT = 40
# Beyond this total the counts are halved, because routes change.
_MAX_OBSERVATIONS = 1000


class TravelTimes:
    """Counts transitions between cameras by travel time. Not thread-safe.

    *counts* is the result of :meth:`export`: by origin camera, target camera and bin.
    """

    def __init__(self, counts: Counts | None = None) -> None:
        self._counts: dict[str, dict[str, dict[int, float]]] = {
            origin: {target: dict(spans) for target, spans in targets.items()}
            for origin, targets in (counts or {}).items()
        }
        self._expected: dict[str, frozenset[tuple[str, int]] | None] = {}

    def observe(self, origin: str, target: str, seconds: float) -> None:
        """Records that a person reached *target* *seconds* after leaving *origin*; 0 if the views
        overlap.
        """
        targets = self._counts.setdefault(origin, {})
        spans = targets.setdefault(target, {})
        span = _span(seconds)
        spans[span] = spans.get(span, 0.0) + 1
        if _total(targets) > _MAX_OBSERVATIONS:
            self._counts[origin] = {
                name: {span: n / 2 for span, n in spans.items()} for name, spans in targets.items()
            }
        self._expected.pop(origin, None)

    def expects(self, origin: str, target: str, seconds: float) -> bool:
        """Returns whether people who left *origin* that long ago should be matched on *target*."""
        expected = self._expected_from(origin)
        return expected is None or (target, _span(seconds)) in expected

    def next_places(self, origin: str) -> set[str] | None:
        """Returns the cameras on which people who left *origin* are matched; None (all) if not yet
        learnt.
        """
        expected = self._expected_from(origin)
        return None if expected is None else {target for target, _ in expected}

    def export(self) -> Counts:
        """Returns the counts, as plain data."""
        return self._counts

    def _expected_from(self, origin: str) -> frozenset[tuple[str, int]] | None:
        if origin not in self._expected:
            self._expected[origin] = _dense_spans(self._counts.get(origin, {}))
        return self._expected[origin]


def _span(seconds: float) -> int:
    return min(_LAST, max(0, math.ceil(math.log(max(seconds, 1e-9) / _FIRST_S, _RATIO))))


def _total(targets: Mapping[str, Mapping[int, float]]) -> float:
    return sum(n for spans in targets.values() for n in spans.values())


def _dense_spans(targets: Mapping[str, Mapping[int, float]]) -> frozenset[tuple[str, int]] | None:
    """Returns the cameras and bins with the most arrivals per second, up to the
    required coverage.
    """
    total = _total(targets)
    if total < _LEARNT:
        return None
    smooth: dict[tuple[str, int], float] = {}
    for target, spans in targets.items():
        for span, n in spans.items():
            for near, share in ((span - 1, 0.25), (span, 0.5), (span + 1, 0.25)):
                key = target, min(_LAST, max(0, near))
                smooth[key] = smooth.get(key, 0.0) + n * share
    longest = _FIRST_S * _RATIO ** max(span for _, span in smooth)
    even = total / (len(targets) * longest)
    dense = {key: n for key, n in smooth.items() if n / _seconds(key[1]) > _DENSE * even}
    required = _COVERED * sum(dense.values())
    chosen = set()
    covered = 0.0
    for key in sorted(dense, key=lambda key: (-dense[key] / _seconds(key[1]), key)):
        if covered >= required:
            break
        covered += dense[key]
        chosen.add(key)
    return frozenset(chosen)


def _seconds(span: int) -> float:
    """Returns the length of a bin in seconds."""
    return _FIRST_S if span == 0 else _FIRST_S * (_RATIO**span - _RATIO ** (span - 1))
