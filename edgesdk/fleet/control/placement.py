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
    used = fleet.used()[slots]  # of shape (machines, resources)
    capacity = np.maximum(fleet.capacity[slots], 1e-12)
    max_share = np.where(hard, 1.0, _MAX_SHARE)

    targets: dict[int, int] = {}
    for stream in sorted(lost, key=lambda stream: float(fleet.need[stream].sum())):
        shares = (used + fleet.need[stream]) / capacity
        fits = (shares <= max_share).all(axis=1)
        # A machine's load is the share of its scarcest resource.
        loads = np.where(fits, shares.max(axis=1, initial=0.0), np.inf)
        if np.isfinite(loads).any():
            best = int(np.argmin(loads))
            targets[stream] = ready[best]
            used[best] += fleet.need[stream]
    return targets


def planned_places(
    classes: Sequence[str],
    planned_counts: Mapping[str, Counter[str]],
    running: Mapping[str, Sequence[int]],
) -> dict[int, str]:
    """Returns the machine of each stream, by index. Streams without room are omitted.

    classes: the class of each stream.
    planned_counts: how many streams of each class the plan gives each machine.
    running: the streams that run on each machine. They stay where they are if the plan allows it.
    """
    free_counts = {machine_id: Counter(counts) for machine_id, counts in planned_counts.items()}
    placement: dict[int, str] = {}
    for machine_id, counts in free_counts.items():
        for stream in running.get(machine_id, ()):
            if stream not in placement and counts[classes[stream]] > 0:
                counts[classes[stream]] -= 1
                placement[stream] = machine_id

    unplaced: dict[str, list[int]] = {}
    for stream, class_name in enumerate(classes):
        if stream not in placement:
            unplaced.setdefault(class_name, []).append(stream)
    for machine_id, counts in free_counts.items():
        for class_name, count in counts.items():
            queue = unplaced.get(class_name, [])
            for _ in range(min(count, len(queue))):
                placement[queue.pop()] = machine_id
    return placement
