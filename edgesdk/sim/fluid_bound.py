"""An upper bound for any policy: all accelerators act as one fluid server, without a network."""

from __future__ import annotations

import heapq
from typing import NamedTuple

from edgesdk.sim.hardware import BATCH
from edgesdk.sim.workload import Workload


class _QueuedGroup(NamedTuple):
    """A group of the current busy period. In a heap, the most expensive frames come first."""

    negated_frame_work_ns: float
    order: int
    frames: float
    is_counted: bool


def pooled(workload: Workload) -> float:
    """Returns an upper bound of the goodput on *workload*, ignoring crashes.

    A frame is priced on the cheapest device class that can finish its group in time (see
    :class:`edgesdk.sim.hardware.PooledCapacity`). Groups are taken in deadline order, as in the
    Moore-Hodgson algorithm. When one would be late, the most expensive work of the same busy
    period is shed. Fractions of groups may be shed, which makes the result a bound.
    """
    parameters = workload.parameters
    budget_ns = round(parameters.deadline_ms * 1e6)
    warm_up_ns = round(parameters.warm_up_s * 1e9)
    kinds = {node.kind for node in workload.nodes}
    prices = workload.pool.prices
    costs = workload.service.costs
    cache: dict[tuple[int, int, int], float | None] = {}

    def frame_work_ns(model: int, items: int, remaining_ns: int) -> float | None:
        """Returns the whole pool's time for a frame; None if no class could finish in time."""
        fast_enough = [kind for kind in kinds if costs[kind][model][items - 1] <= remaining_ns]
        if not fast_enough:
            return None
        key = (model, items, sum(1 << kind for kind in fast_enough))
        if key not in cache:
            cache[key] = min(
                prices[kind] * costs[kind][model][BATCH - 1] / BATCH for kind in fast_enough
            )
        return cache[key]

    frames = 0.0
    shed_frames = 0.0
    free_at_ns = 0.0
    busy_period: list[_QueuedGroup] = []
    for order, arrival in enumerate(sorted(workload.arrivals, key=lambda a: a.captured_ns)):
        is_counted = arrival.captured_ns >= warm_up_ns
        counted_frames = arrival.items if is_counted else 0
        frames += counted_frames
        deadline_ns = arrival.captured_ns + budget_ns
        work_ns = frame_work_ns(arrival.model, arrival.items, deadline_ns - arrival.at_ns)
        if work_ns is None:
            shed_frames += counted_frames
            continue

        if free_at_ns <= arrival.at_ns:
            busy_period.clear()
            free_at_ns = float(arrival.at_ns)
        free_at_ns += work_ns * arrival.items
        heapq.heappush(busy_period, _QueuedGroup(-work_ns, order, float(arrival.items), is_counted))

        while free_at_ns > deadline_ns and busy_period:
            victim = heapq.heappop(busy_period)
            victim_work_ns = -victim.negated_frame_work_ns
            excess_frames = victim.frames
            if victim_work_ns:
                excess_frames = min(victim.frames, (free_at_ns - deadline_ns) / victim_work_ns)
            free_at_ns -= victim_work_ns * excess_frames
            if victim.is_counted:
                shed_frames += excess_frames
            if victim.frames > excess_frames:
                heapq.heappush(busy_period, victim._replace(frames=victim.frames - excess_frames))
                break
    return 1.0 - shed_frames / frames if frames else 1.0
