"""Tells each cloud instance when the budget ends, so that it powers off even without a manager."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from edgesdk.cluster.enrolment.lease import LEASE, LeaseRequest
from edgesdk.fleet.control.budget import Budget
from edgesdk.fleet.providers.interface import Ask
from edgesdk.support.node_requests import fan_out

_SAME_END_S = 30.0


class BudgetLeases:
    """Sends the ends of the leases through *ask*, whenever *budget* changes them. The manager
    itself terminates an instance *ahead_s* before that."""

    def __init__(self, budget: Budget, ask: Ask, ahead_s: float) -> None:
        self._budget = budget
        self._ask = ask
        self._ahead_s = ahead_s
        self._ends_s: dict[str, float] = {}
        self._sent_s: dict[str, float] = {}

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
