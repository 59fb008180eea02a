"""Registers models with an executor's scheduler: their eligible devices and their costs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.core.sched import Scheduler
    from edgesdk.runtime.execution.failover import DeviceState, Failover
    from edgesdk.runtime.execution.request import ModelRef, Runnable


class ScheduledModels:
    """Holds the models that *scheduler* knows, by its numbers, and the lanes that may run each.

    Not thread-safe: its owner holds the scheduler's lock.
    """

    def __init__(self, scheduler: Scheduler, failover: Failover) -> None:
        self._scheduler, self._failover = scheduler, failover
        self.numbers: dict[Runnable, int] = {}
        self._lanes: dict[Runnable, list[int]] = {}  # the quickest first

    def __contains__(self, model: Runnable) -> bool:
        return model in self.numbers

    def find(self, reference: ModelRef) -> Runnable | None:
        """Returns the model with the digest of *reference*, or None. Needs no lock."""
        for model in list(self.numbers):
            if model is reference or model.digest == reference.digest:
                return model
        return None

    def add(self, model: Runnable, instances: Sequence[Runnable]) -> None:
        self._failover.register(model, instances)
        self._register(model, self._failover.costs_ns(model))

    def remove(self, model: Runnable) -> None:
        """Raises UsageError while it has streams, reservations or batches."""
        self._scheduler.remove_model(self.numbers[model])
        del self.numbers[model], self._lanes[model]
        self._failover.forget(model)

    def cost_upper(self, model: Runnable, items: int) -> int:
        lane = self._lanes[model][0]
        return self._scheduler.cost_upper(self.numbers[model], items, device=lane)

    def cost_mean(self, model: Runnable, items: int) -> int:
        return self._scheduler.cost(self.numbers[model], items, device=self._lanes[model][0])

    def lower_costs(self, model: Runnable) -> None:
        """Lowers the estimates of *model* by an eighth, unless something of it is about to run."""
        lower = {lane: self._costs(model, lane, 7 / 8) for lane in self._lanes[model]}
        with suppress(UsageError):
            self._scheduler.remove_model(self.numbers[model])
            self._register(model, lower)

    def align(self, model: Runnable, lane: int, device: DeviceState) -> None:
        """Copies the estimate of *lane* to other lanes of *device* whose estimate is more than
        twice as high.

        Such an estimate comes from one slow inference, and would keep the lane from running the
        inferences that could correct it.
        """
        number, lanes = self.numbers.get(model), self._lanes.get(model, ())
        if number is not None and lane in lanes:
            cost = {other: self._scheduler.cost(number, 1, device=other) for other in lanes}
            for other in device.lanes:
                if other in cost and cost[other] > 2 * cost[lane]:
                    self._scheduler.set_device(number, other, self._costs(model, lane))

    def update(self, device: DeviceState) -> None:
        """Removes *device* from the models' lanes if it is lost, and otherwise restores it."""
        for model, number in self.numbers.items():
            costs = self._failover.costs_ns(model)
            lanes = set(self._lanes[model])
            for lane in costs.keys() & set(device.lanes):
                if device.lost is None:
                    self._scheduler.set_device(number, lane, costs[lane])
                    lanes.add(lane)
                elif self._scheduler.set_device(number, lane, None):
                    lanes.discard(lane)
            self._lanes[model] = [lane for lane in costs if lane in lanes]

    def keep_to_first(self, model: Runnable) -> None:
        """Runs *model* on the device of its first instance only, from here on."""
        if len(self._lanes.get(model, ())) < 2:
            return
        for instance in model.instances[1:]:
            if instance.runs_on in self._failover.devices:
                for lane in self._failover.devices[instance.runs_on].lanes:
                    self._scheduler.set_device(self.numbers[model], lane, None)
        self._failover.register(model, [model])
        self._lanes[model] = list(self._failover.costs_ns(model))

    def _register(self, model: Runnable, costs: Mapping[int, Sequence[int]]) -> None:
        (first, cost), *others = costs.items()
        number = self._scheduler.add_model(cost, devices=[first])
        for lane, cost in others:
            self._scheduler.set_device(number, lane, cost)
        self.numbers[model], self._lanes[model] = number, list(costs)

    def _costs(self, model: Runnable, lane: int, part: float = 1.0) -> list[int]:
        """Returns *part* of the upper estimates of batches of 1, 2, ... on *lane*, made
        non-decreasing: in measurements, a larger batch can appear cheaper.
        """
        number, upper = self.numbers[model], self._scheduler.cost_upper
        sizes = range(1, model.max_batch + 1)
        return list(
            accumulate((max(1, int(part * upper(number, n, device=lane))) for n in sizes), max)
        )
