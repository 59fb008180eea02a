"""Chooses machines for individual streams: from a plan, and after a machine is lost. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.autoscaler import RunningFleet

_MAX_SHARE = 2.0
"""The maximum demand for a resource that can be throttled, such as CPU, relative to capacity."""


def failover_targets(
    fleet: RunningFleet, lost: Iterable[int], ready: Sequence[int], hard: NDArray[np.bool_]
) -> dict[int, int]:
    """Picks the least loaded machine in *ready* for each stream in *lost* that fits on one.

    *hard* marks the resources that cannot be oversubscribed, such as memory. Streams that fit
    nowhere are omitted.
    """
    slots = np.array(ready, np.int64)
    used, capacity = fleet.used()[slots], np.maximum(fleet.capacity[slots], 1e-12)
    max_share = np.where(hard, 1.0, _MAX_SHARE)
    targets: dict[int, int] = {}
    for stream in sorted(lost, key=lambda s: float(fleet.need[s].sum())):
        share = (used + fleet.need[stream]) / capacity
        worst = np.where((share <= max_share).all(axis=1), share.max(axis=1, initial=0.0), np.inf)
        if np.isfinite(worst).any():
            best = int(np.argmin(worst))
            targets[stream] = ready[best]
            used[best] += fleet.need[stream]
    return targets


def planned_places(
    classes: Sequence[str],
    planned_counts: Mapping[str, Counter[str]],
    running: Mapping[str, Sequence[int]],
) -> dict[int, str]:
    """Returns the machine of each stream, by slot. Streams without room are omitted.

    classes: the class of each stream.
    planned_counts: how many streams of each class the plan gives each machine.
    running: the streams that run on each machine. They stay where they are if the plan allows it.
    """
    room = {id_: Counter(counts) for id_, counts in planned_counts.items()}
    places: dict[int, str] = {}
    for id_, counts in room.items():
        for stream in running.get(id_, ()):
            if stream not in places and counts[classes[stream]] > 0:
                counts[classes[stream]] -= 1
                places[stream] = id_
    unplaced: dict[str, list[int]] = {}
    for stream, name in enumerate(classes):
        if stream not in places:
            unplaced.setdefault(name, []).append(stream)
    for id_, counts in room.items():
        for name, count in counts.items():
            queue = unplaced.get(name, [])
            places.update((queue.pop(), id_) for _ in range(min(count, len(queue))))
    return places
