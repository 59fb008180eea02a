"""Learns the transitions between cameras and their travel times.

A person who leaves a view is then matched on a few cameras only, for a short time (S. Jain et al.,
"Spatula: Efficient cross-camera video analytics on large camera networks", SEC 2020). Only counts
are stored: transitions per camera pair and travel time. They identify nobody.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import chain

Counts = Mapping[str, Mapping[str, Mapping[int, float]]]
"""The number of transitions by origin camera, target camera and travel-time bin."""

_Route = tuple[str, int]  # a target camera and a travel-time bin

# Travel-time bins: the first is half a second long, and each later one ends 20 % later.
_FIRST_BIN_S = 0.5
_BIN_RATIO = 1.2
_LAST_BIN = 70  # two days; longer travel times fall into it too
# Each count is spread over its neighbouring bins: the offset of a bin, and its share.
_SMOOTHING = ((-1, 0.25), (0, 0.5), (1, 0.25))
# Matching is limited to the bins that cover this fraction of arrivals.
_COVERAGE = 0.97
# A bin counts if it has this many times the arrivals of a uniform distribution. False matches are
# uniform, and rarer.
_MIN_RELATIVE_DENSITY = 0.5
# With fewer arrivals from a camera, its people are matched on all cameras.
_MIN_OBSERVATIONS = 40
# Beyond this total the counts are halved, because routes change.
_MAX_OBSERVATIONS = 1000


class TravelTimes:
    """Counts transitions between cameras by travel time. Not thread-safe.

    *counts* is the result of an earlier :meth:`export`.
    """

    def __init__(self, counts: Counts | None = None) -> None:
        self._counts: dict[str, dict[str, dict[int, float]]] = {}
        for origin, targets in (counts or {}).items():
            self._counts[origin] = {target: dict(bins) for target, bins in targets.items()}
        self._routes_cache: dict[str, frozenset[_Route] | None] = {}  # by origin

    def observe(self, origin: str, target: str, seconds: float) -> None:
        """Records that a person reached *target* *seconds* after leaving *origin*; 0 if the views
        overlap.
        """
        targets = self._counts.setdefault(origin, {})
        bins = targets.setdefault(target, {})
        index = _bin_index(seconds)
        bins[index] = bins.get(index, 0.0) + 1

        if _total(targets) > _MAX_OBSERVATIONS:
            self._counts[origin] = {camera: _halved(targets[camera]) for camera in targets}
        self._routes_cache.pop(origin, None)

    def expects(self, origin: str, target: str, seconds: float) -> bool:
        """Returns whether people who left *origin* that long ago should be matched on *target*."""
        routes = self._routes_from(origin)
        return routes is None or (target, _bin_index(seconds)) in routes

    def next_places(self, origin: str) -> set[str] | None:
        """Returns the cameras on which people who left *origin* are matched; None (all) if not yet
        learnt.
        """
        routes = self._routes_from(origin)
        return None if routes is None else {target for target, _ in routes}

    def export(self) -> Counts:
        """Returns the counts, as plain data."""
        return self._counts

    def _routes_from(self, origin: str) -> frozenset[_Route] | None:
        if origin not in self._routes_cache:
            self._routes_cache[origin] = _likely_routes(self._counts.get(origin, {}))
        return self._routes_cache[origin]


def _bin_index(seconds: float) -> int:
    exponent = math.log(max(seconds, 1e-9) / _FIRST_BIN_S, _BIN_RATIO)
    return min(_LAST_BIN, max(0, math.ceil(exponent)))


def _bin_length_s(index: int) -> float:
    if index == 0:
        return _FIRST_BIN_S
    return _FIRST_BIN_S * (_BIN_RATIO**index - _BIN_RATIO ** (index - 1))


def _halved(bins: Mapping[int, float]) -> dict[int, float]:
    return {index: count / 2 for index, count in bins.items()}


def _total(targets: Mapping[str, Mapping[int, float]]) -> float:
    return sum(chain.from_iterable(bins.values() for bins in targets.values()))


def _smoothed(targets: Mapping[str, Mapping[int, float]]) -> dict[_Route, float]:
    counts: dict[_Route, float] = {}
    for target, bins in targets.items():
        for index, count in bins.items():
            for offset, share in _SMOOTHING:
                route = target, min(_LAST_BIN, max(0, index + offset))
                counts[route] = counts.get(route, 0.0) + count * share
    return counts


def _likely_routes(targets: Mapping[str, Mapping[int, float]]) -> frozenset[_Route] | None:
    """Returns the routes from one camera that have the most arrivals per second of their bins, up
    to the required coverage. None if there are too few observations."""
    total = _total(targets)
    if total < _MIN_OBSERVATIONS:
        return None

    counts = _smoothed(targets)
    densities = {
        (target, index): count / _bin_length_s(index) for (target, index), count in counts.items()
    }
    longest_s = _FIRST_BIN_S * _BIN_RATIO ** max(index for _, index in counts)
    uniform_density = total / (len(targets) * longest_s)
    min_density = _MIN_RELATIVE_DENSITY * uniform_density
    dense_routes = [route for route in counts if densities[route] > min_density]

    required_count = _COVERAGE * sum(counts[route] for route in dense_routes)
    routes = set()
    covered_count = 0.0
    for route in sorted(dense_routes, key=lambda route: (-densities[route], route)):
        if covered_count >= required_count:
            break
        covered_count += counts[route]
        routes.add(route)
    return frozenset(routes)
