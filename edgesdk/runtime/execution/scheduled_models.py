"""Registers models with an executor's scheduler: their eligible devices and their costs.

A *lane* is a thread that runs batches on a device. The scheduler treats each lane as a device of
its own, and measures a model's *cost*, the time of a batch, separately for each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.core.sched import Scheduler
    from edgesdk.runtime.execution.device_recovery import DeviceRecovery, DeviceState
    from edgesdk.runtime.execution.request import ModelRef, Runnable

_LOWERED_COST_FACTOR = 7 / 8


class ScheduledModels:
    """Holds the models that *scheduler* knows, by its numbers, and the lanes that may run each.

    Not thread-safe: its owner holds the scheduler's lock.
    """

    def __init__(self, scheduler: Scheduler, recovery: DeviceRecovery) -> None:
        self._scheduler = scheduler
        self._recovery = recovery
        self.numbers: dict[Runnable, int] = {}
        self._lanes: dict[Runnable, list[int]] = {}  # the fastest first

    def __contains__(self, model: Runnable) -> bool:
        return model in self.numbers

    def find(self, reference: ModelRef) -> Runnable | None:
        """Returns *reference*, or else the first model with its digest, or None. Needs no lock."""
        first_match = None
        for model in list(self.numbers):
            if model is reference:
                return model
            if first_match is None and model.digest == reference.digest:
                first_match = model
        return first_match

    def add(self, model: Runnable, instances: Sequence[Runnable]) -> None:
        """Adds *model*, to run on the devices of its *instances*."""
        self._recovery.register(model, instances)
        self._register(model, self._recovery.costs_ns(model))

    def remove(self, model: Runnable) -> None:
        """Removes *model*. Raises UsageError while it has streams, reservations or batches."""
        self._scheduler.remove_model(self.numbers[model])
        del self.numbers[model], self._lanes[model]
        self._recovery.forget(model)

    def cost_upper(self, model: Runnable, items: int) -> int:
        """Returns the upper estimate in ns for a batch of *items* on the model's fastest lane."""
        fastest_lane = self._lanes[model][0]
        return self._scheduler.cost_upper(self.numbers[model], items, device=fastest_lane)

    def cost_mean(self, model: Runnable, items: int) -> int:
        """Returns the mean time in ns for a batch of *items* on the model's fastest lane."""
        fastest_lane = self._lanes[model][0]
        return self._scheduler.cost(self.numbers[model], items, device=fastest_lane)

    def lower_costs(self, model: Runnable) -> None:
        """Lowers the estimates of *model* by an eighth, by registering it again.

        It has no effect while the model has streams, reservations or batches.
        """
        lowered_costs = {
            lane: self._upper_costs_ns(model, lane, _LOWERED_COST_FACTOR)
            for lane in self._lanes[model]
        }
        with suppress(UsageError):
            self._scheduler.remove_model(self.numbers[model])
            self._register(model, lowered_costs)

    def align(self, model: Runnable, lane: int, device: DeviceState) -> None:
        """Copies the estimates of *lane* to the lanes of *device* that seem over twice as slow.

        Such an estimate comes from one slow inference, and would keep the lane from running the
        inferences that could correct it.
        """
        number = self.numbers.get(model)
        model_lanes = self._lanes.get(model, ())
        if number is None or lane not in model_lanes:
            return

        max_plausible_ns = 2 * self._scheduler.cost(number, 1, device=lane)
        for other_lane in device.lanes:
            if other_lane not in model_lanes:
                continue
            if self._scheduler.cost(number, 1, device=other_lane) > max_plausible_ns:
                self._scheduler.set_device(number, other_lane, self._upper_costs_ns(model, lane))

    def update(self, device: DeviceState) -> None:
        """Removes *device* from the models' lanes if it is lost, and otherwise restores it."""
        for model, number in self.numbers.items():
            costs_by_lane = self._recovery.costs_ns(model)
            enabled_lanes = set(self._lanes[model])
            for lane in costs_by_lane.keys() & set(device.lanes):
                if device.lost is None:
                    self._scheduler.set_device(number, lane, costs_by_lane[lane])
                    enabled_lanes.add(lane)
                elif self._scheduler.set_device(number, lane, None):  # False for its last lane
                    enabled_lanes.discard(lane)
            self._lanes[model] = [lane for lane in costs_by_lane if lane in enabled_lanes]

    def restrict_to_first_device(self, model: Runnable) -> None:
        """Runs *model* only on the device of its first instance from now on."""
        if len(self._lanes.get(model, ())) < 2:
            return
        for instance in model.instances[1:]:
            if instance.runs_on in self._recovery.devices:
                for lane in self._recovery.devices[instance.runs_on].lanes:
                    self._scheduler.set_device(self.numbers[model], lane, None)
        self._recovery.register(model, [model])
        self._lanes[model] = list(self._recovery.costs_ns(model))

    def _register(self, model: Runnable, costs_by_lane: Mapping[int, Sequence[int]]) -> None:
        first_lane, *other_lanes = costs_by_lane
        number = self._scheduler.add_model(costs_by_lane[first_lane], devices=[first_lane])
        for lane in other_lanes:
            self._scheduler.set_device(number, lane, costs_by_lane[lane])
        self.numbers[model] = number
        self._lanes[model] = list(costs_by_lane)

    def _upper_costs_ns(self, model: Runnable, lane: int, factor: float = 1.0) -> list[int]:
        """Returns the upper estimates for batches of 1, 2, ... on *lane*, times *factor*.

        They are made non-decreasing, because a larger batch can appear cheaper in measurements.
        """
        costs_ns = []
        for size in range(1, model.max_batch + 1):
            cost_ns = self._scheduler.cost_upper(self.numbers[model], size, device=lane)
            costs_ns.append(max(1, int(factor * cost_ns)))
        return list(accumulate(costs_ns, max))
