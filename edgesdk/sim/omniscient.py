"""Simulates a central dispatcher with instant knowledge of every queue and link.

The dispatcher is greedy, so it is not an upper bound: a policy can beat it when the network is the
bottleneck. The *oracle* figure is the best result of :data:`RULES` on the same workload.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from edgesdk.core.sched import Reservation
from edgesdk.sim.simulation import DispatchPolicy, Simulation
from edgesdk.sim.workload import GroupArrival

_MAX_CANDIDATES = 12
_RESULT_SEND_NS = 100_000


@dataclass(frozen=True, slots=True)
class DispatchRule:
    """The order in which nodes are tried.

    With *home*, the camera's own node is tried first, with *headroom* as a fraction of the
    remaining time. Otherwise nodes are ordered *by* when they would "end" or "start" the group, or,
    among those that meet the deadline, by the number of models that they hold ("flexibility").
    """

    home: bool
    headroom: float
    by: str


RULES = (
    DispatchRule(False, 0.0, "start"),
    DispatchRule(True, 0.3, "start"),
    DispatchRule(True, 0.1, "start"),
    DispatchRule(True, 0.0, "start"),
    DispatchRule(False, 0.0, "end"),
    DispatchRule(True, 0.0, "flexibility"),
)


class Omniscient(DispatchPolicy):
    """Places each group at once, on a reservation that the target's scheduler has checked."""

    def __init__(self, simulation: Simulation, rule: DispatchRule = RULES[0]) -> None:
        super().__init__(simulation)
        self._rule = rule
        nodes = simulation.nodes
        costs = simulation.workload.service.costs
        self._costs = np.array(
            [[costs[node.kind][m] for m in range(len(costs[0]))] for node in nodes], dtype=np.int64
        )  # node, model, items - 1
        self._flexibility = np.array([len(node.residents) for node in nodes])
        holders: dict[int, list[int]] = {}
        for number, node in enumerate(nodes):
            for model in node.residents:
                holders.setdefault(model, []).append(number)
        self._holders = {model: np.array(numbers) for model, numbers in holders.items()}
        self._alive = np.ones(len(nodes), dtype=bool)
        self._free_at_ns = np.zeros(len(nodes), dtype=np.int64)

        # When each link is next free. The nodes of a radio cell share one link for both directions.
        self._region = np.array([node.region for node in nodes])
        regions = int(self._region.max()) + 1
        self._has_radio_cells = bool(simulation.parameters.radio_mbps)
        self._access_link = self._region if self._has_radio_cells else np.arange(len(nodes))
        self._out_free_ns = np.zeros(max(len(nodes), regions), dtype=np.int64)
        self._in_free_ns = self._out_free_ns if self._has_radio_cells else self._out_free_ns.copy()
        self._up_free_ns = np.zeros(regions, dtype=np.int64)
        self._down_free_ns = np.zeros(regions, dtype=np.int64)

        self._latency_ns = simulation.network.latency_ns + _RESULT_SEND_NS
        self._reservations: dict[tuple[int, int], Reservation] = {}

    def arrive(self, group: int, arrival: GroupArrival) -> None:
        home = arrival.node
        now = self.simulation.engine.now
        deadline = self.simulation.ledger.deadline_ns(group)
        is_resident = arrival.model in self.simulation.nodes[home].residents
        if is_resident and self._rule.home:
            latest = deadline - round(self._rule.headroom * (deadline - now))
            if self._place(group, arrival, home, now, latest):
                return

        holders = self._holders.get(arrival.model)
        if holders is not None and self._offload(group, arrival, holders, deadline):
            return
        if is_resident and self._rule.headroom and self._place(group, arrival, home, now, deadline):
            return
        self.simulation.ledger.drop(group, "deadline" if holders is not None else "model")

    def ended(self, node: int, job: int, has_run: bool) -> None:
        self._refresh_backlog(node)
        super().ended(node, job, has_run)

    def crashed(self, node: int) -> None:
        self._alive[node] = False

    def restarted(self, node: int) -> None:
        self._alive[node] = True
        self._refresh_backlog(node)

    def _offload(
        self, group: int, arrival: GroupArrival, holders: np.ndarray, deadline: int
    ) -> bool:
        now = self.simulation.engine.now
        size = arrival.items * self.simulation.parameters.frame_bytes
        arrival_ns = self._arrivals(arrival.node, holders, now, size)
        start_ns = np.maximum(arrival_ns, self._free_at_ns[holders])
        end_ns = (
            start_ns + self._costs[holders, arrival.model, arrival.items - 1] + self._latency_ns
        )
        end_ns[holders == arrival.node] -= self._latency_ns

        fits = np.flatnonzero((end_ns <= deadline) & self._alive[holders])
        if self._rule.by == "start":
            order = np.argsort(start_ns[fits], kind="stable")
        elif self._rule.by == "end":
            order = np.argsort(end_ns[fits], kind="stable")
        else:
            order = np.lexsort((end_ns[fits], self._flexibility[holders[fits]]))

        for candidate in fits[order[:_MAX_CANDIDATES]]:
            node = int(holders[candidate])
            latest = deadline - (0 if node == arrival.node else self._latency_ns)
            if self._place(group, arrival, node, int(arrival_ns[candidate]), latest):
                return True
        return False

    def _arrivals(self, home: int, holders: np.ndarray, now: int, size: int) -> np.ndarray:
        """Returns when *size* bytes that are sent now would reach each of *holders*."""
        network = self.simulation.network
        duration_ns = np.full(len(holders), size * network.out[home].ns_per_byte)
        departure_ns = max(int(self._out_free_ns[self._access_link[home]]), now)
        start_ns = np.maximum(self._in_free_ns[self._access_link[holders]], departure_ns)

        if network.up:
            uplink_ns = size * network.up[0].ns_per_byte
            is_cross_region = self._region[holders] != self._region[home]
            uplink_start_ns = max(int(self._up_free_ns[self._region[home]]), departure_ns)
            cross_region_start = np.maximum(
                np.maximum(self._down_free_ns[self._region[holders]], uplink_start_ns), start_ns
            )
            start_ns = np.where(is_cross_region, cross_region_start, start_ns)
            duration_ns = np.where(is_cross_region, np.maximum(uplink_ns, duration_ns), duration_ns)

        if self._has_radio_cells:
            # Within a cell, data crosses the one channel twice: to the access point and from it.
            is_same_cell = self._region[holders] == self._region[home]
            duration_ns = np.where(is_same_cell, 2 * duration_ns, duration_ns)

        arrival_ns: np.ndarray = (start_ns + duration_ns).astype(np.int64) + self._latency_ns
        arrival_ns[holders == home] = now
        return arrival_ns

    def _place(
        self, group: int, arrival: GroupArrival, node: int, release: int, latest: int
    ) -> bool:
        simulation = self.simulation
        reservation = simulation.accelerators[node].reserve(
            arrival.model, arrival.items, release, latest
        )
        if reservation is None:
            return False
        self._reservations[group, node] = reservation
        if node == arrival.node:
            self._claim(group, node)
            return True

        size = arrival.items * simulation.parameters.frame_bytes
        self._occupy(arrival.node, node, size)
        simulation.send(arrival.node, node, size, self._claim, group, node)
        self._refresh_backlog(node)
        return True

    def _occupy(self, source: int, target: int, size: int) -> None:
        """Marks the links from *source* to *target* as busy for a transfer of *size* bytes."""
        network = self.simulation.network
        now = self.simulation.engine.now
        source_region = self._region[source]
        target_region = self._region[target]
        route = [(self._out_free_ns, self._access_link[source], network.out[source])]
        if network.up and source_region != target_region:
            route += [
                (self._up_free_ns, source_region, network.up[0]),
                (self._down_free_ns, target_region, network.up[0]),
            ]
        route.append((self._in_free_ns, self._access_link[target], network.out[source]))
        for free_ns, index, link in route:
            free_ns[index] = max(free_ns[index], now) + round(size * link.ns_per_byte)

    def _claim(self, group: int, node: int) -> None:
        reservation = self._reservations.pop((group, node))
        if not self.simulation.alive[node]:
            return  # lost on its way
        if not self.simulation.accelerators[node].claim(reservation, group):
            self.simulation.ledger.drop(group, "deadline")
        self._refresh_backlog(node)

    def _refresh_backlog(self, node: int) -> None:
        now = self.simulation.engine.now
        self._free_at_ns[node] = now + self.simulation.accelerators[node].backlog_ns()
