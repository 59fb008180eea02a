"""Tells each cloud instance when the budget ends, so that it powers off even without a manager."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from edgesdk.cluster.enrolment.lease import LEASE, LeaseRequest
from edgesdk.fleet.control.budget import Budget
from edgesdk.fleet.providers.interface import Ask
from edgesdk.support.node_requests import fan_out

_SAME_END_S = 30.0
_BEFORE_POWER_OFF_S = 180.0  # an instance powers off up to two minutes early


class BudgetLeases:
    """Sends the ends of the leases through *ask*, whenever *budget* changes them. The manager
    looks *ahead_s* into the future when it enforces the budget."""

    def __init__(self, budget: Budget, ask: Ask, ahead_s: float) -> None:
        self._budget = budget
        self._ask = ask
        self._ahead_s = ahead_s
        self._ends_s: dict[str, float] = {}
        self._sent_s: dict[str, float] = {}

    def ending(self, now_s: float) -> list[str]:
        """Returns the machines to terminate, since they would soon power off and seem lost."""
        limit_s = now_s + self._ahead_s + _BEFORE_POWER_OFF_S
        return [machine for machine, end_s in self._ends_s.items() if end_s <= limit_s]

    def renew(self, addresses: Mapping[str, tuple[str, int]], now_s: float) -> None:
        """Tells the machines at *addresses*. One that does not answer is told at the next call."""
        if self._ends_s.keys() != set(self._budget.machines):
            self._ends_s = self._budget.covered_until(now_s, self._ahead_s)
        ends_s = self._ends_s
        self._sent_s = {
            machine: sent_s
            for machine, sent_s in self._sent_s.items()
            if machine in ends_s and abs(ends_s[machine] - sent_s) < _SAME_END_S
        }

        def send(machine: str) -> None:
            request = LeaseRequest(paid_for_s=max(0.0, ends_s[machine] - now_s))
            self._ask(addresses[machine], LEASE.verb, msgspec.to_builtins(request))

        due = sorted(addresses.keys() & ends_s.keys() - self._sent_s.keys())
        self._sent_s |= {machine: ends_s[machine] for machine in fan_out(send, due).answers}
