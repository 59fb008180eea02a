"""Chooses a bounded amount of common busy time for each pair of cameras. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from itertools import combinations

import numpy as np

from edgesdk.history.overlaps.steps import MINUTE_TICKS, Array, TrackSteps, steps_of

MAX_HOURS = 6
"""The number of hours that are read of one camera."""

_MINUTES = 60
_ENOUGH_POINTS = 5000  # in the quieter camera of a pair
_MAX_POINTS = 15_000  # in the busier one

CameraPair = tuple[str, str]


class TrafficSample:
    """Collects points hour by hour. *traffic* has the number of tracks, by camera and hour."""

    def __init__(self, traffic: Mapping[str, Mapping[int, float]]) -> None:
        self.pairs = list(combinations(traffic, 2))
        self._unread = {camera: dict(hours) for camera, hours in traffic.items()}
        self._points: dict[str, dict[int, Array]] = {camera: {} for camera in traffic}
        self._minutes: dict[CameraPair, dict[int, list[int]]] = {pair: {} for pair in self.pairs}
        self._filled = dict.fromkeys(self.pairs, 0.0)  # the used part of each pair's budget

    def next_hour(self) -> tuple[int, list[str]] | None:
        """Returns the hour that adds most to the pairs that lack traffic, and their cameras."""
        gains: dict[int, float] = defaultdict(float)
        cameras: dict[int, set[str]] = defaultdict(set)
        for pair, filled in self._filled.items():
            if filled >= 1:
                continue
            first, second = (self._unread[camera] for camera in pair)
            need = (1 - filled) / (1 + len(self._minutes[pair]))
            for hour in first.keys() & second.keys():
                gains[hour] += need * min(first[hour], second[hour]) ** 0.5
                cameras[hour].update(pair)

        if not gains:
            return None
        best = max(gains, key=lambda hour: (gains[hour], hour))
        return best, sorted(cameras[best])

    def add(self, hour: int, points: Mapping[str, Array]) -> None:
        """Takes the *points* of the cameras of :meth:`next_hour`, and keeps those that it needs."""
        minutes = {camera: rows["tick"] // MINUTE_TICKS for camera, rows in points.items()}
        counts = {camera: np.bincount(minutes[camera], minlength=_MINUTES) for camera in points}
        needed: dict[str, set[int]] = defaultdict(set)
        for pair in self.pairs:
            if points.keys() >= set(pair):
                chosen = self._choose_minutes(pair, counts)
                self._minutes[pair][hour] = chosen
                for camera in pair:
                    needed[camera].update(chosen)

        for camera, rows in points.items():
            self._points[camera][hour] = _in_minutes(rows, list(needed[camera]))
            del self._unread[camera][hour]
            if len(self._points[camera]) == MAX_HOURS:
                self._unread[camera].clear()

    def _choose_minutes(self, pair: CameraPair, counts: Mapping[str, Array]) -> list[int]:
        chosen = []
        for minute in range(_MINUTES):
            fewer, more = sorted(int(counts[camera][minute]) for camera in pair)
            if fewer and self._filled[pair] < 1:
                chosen.append(minute)
                self._filled[pair] += max(fewer / _ENOUGH_POINTS, more / _MAX_POINTS)
        return chosen

    def steps(self, pair: CameraPair) -> list[TrackSteps]:
        """Returns the steps of both cameras; nothing if they never had traffic together."""
        minutes = self._minutes[pair]
        if not any(minutes.values()):
            return []

        steps = []
        for camera in pair:
            points = self._points[camera]
            chosen = {hour: _in_minutes(points[hour], minutes[hour]) for hour in minutes}
            steps.append(steps_of(chosen))
        return steps


def _in_minutes(points: Array, minutes: list[int]) -> Array:
    return points[np.isin(points["tick"] // MINUTE_TICKS, minutes)]
