"""Lets a lane send its next batch to a worker while the device still runs the one before.

The scheduler gives a lane one batch at a time. So a batch is *released*, which means reported as
done, as soon as another can follow it, and a second thread of the lane takes that one. The lane's
time per batch is then the device's pace, whatever the load.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from edgesdk.runtime.execution.request import MAX_WORKER_BATCH_NS, Runnable

if TYPE_CHECKING:
    from edgesdk.core.sched import Scheduler
    from edgesdk.runtime.execution.device_recovery import ActiveBatch


def can_be_followed(instance: Runnable, items: int) -> bool:
    """Returns whether another batch may start on a lane that runs *items* on *instance*."""
    uses_worker_codec = getattr(instance, "uses_worker_codec", False)
    costs_ns = instance.costs_ns
    return uses_worker_codec and costs_ns[min(items, len(costs_ns)) - 1] <= MAX_WORKER_BATCH_NS


class Lookahead:
    """Reports the ends of batches to *scheduler*. Its owner holds the scheduler's lock.

    Attributes:
        lead_ns: By how much the scheduler is ahead of the devices.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.lead_ns = 0
        self._scheduler = scheduler
        self._ended_ns: dict[str, int] = {}  # the last batch of each device
        # A released batch is timed too late for its own report, so the next one like it has that.
        self._unreported_ns: dict[tuple[str, int, int], int] = {}

    def release(self, active: ActiveBatch, now_ns: int) -> None:
        """Frees the lane of *active*, which goes on running."""
        took_ns = self._unreported_ns.pop(_kind_of(active), 0)
        self._scheduler.done(
            active.batch.id, now_ns, took_ns=took_ns or active.expected_ns, ok=took_ns > 0
        )
        active.holds_lane = False
        self.lead_ns = active.expected_ns

    def end(self, active: ActiveBatch, now_ns: int, took_ns: int, *, updates_cost: bool) -> None:
        """Ends *active*. With *updates_cost*, the scheduler learns from *took_ns*."""
        if active.follows_another:
            since_last_ns = now_ns - self._ended_ns.get(active.device.name, 0)
            took_ns = max(active.device_ns, min(took_ns, since_last_ns))
        self._ended_ns[active.device.name] = now_ns

        if active.holds_lane:
            self._scheduler.done(active.batch.id, now_ns, took_ns=took_ns, ok=updates_cost)
            self.lead_ns = 0
        elif updates_cost:
            self._unreported_ns[_kind_of(active)] = took_ns


def _kind_of(active: ActiveBatch) -> tuple[str, int, int]:
    return active.device.name, active.batch.model, active.batch.items
