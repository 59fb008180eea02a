"""Simulates applications that degrade gracefully under load."""

from __future__ import annotations

from dataclasses import replace

from edgesdk.balance.ladder import PERIOD_NS, LadderPolicy, Rung
from edgesdk.sim.balancer_policy import BalancerPolicy
from edgesdk.sim.hardware import MODELS, variant_number
from edgesdk.sim.simulation import CAMERA_AWAY, OK, OPEN, Simulation
from edgesdk.sim.workload import GroupArrival, Workload, seeded

RUNGS = ((1.0, 1.0), (0.964, 0.768), (0.880, 0.377), (0.740, 0.235))
"""The accuracy and time of each rung relative to the first. They are those of YOLO11 l, m, s and n,
from the mAP and CPU times that Ultralytics publishes.
"""


def with_ladders(workload: Workload) -> Workload:
    """Returns *workload* on accelerators that have each model on all rungs."""
    service = workload.service.add_variants([share for _, share in RUNGS[1:]])
    return replace(workload, service=service)


class LadderBalancerPolicy(BalancerPolicy):
    """Runs the balancer, and beside it on every node the policy that chooses the rungs.

    *floor* is the lowest relative accuracy that the applications accept.
    """

    def __init__(self, simulation: Simulation, *, floor: float) -> None:
        super().__init__(simulation)
        self._open_groups: list[list[int]] = [[] for _ in simulation.nodes]
        self._ladders = []
        for number, node in enumerate(simulation.nodes):
            ladder = LadderPolicy(seeded(simulation.parameters.seed, "ladder", number))
            for model in {*node.models, *node.shifted}:
                work = MODELS[model].base_ns * simulation.workload.service.scale
                rungs = [Rung(accuracy, share * work) for accuracy, share in RUNGS]
                ladder.add(model, rungs, floor=floor, weight=1.0)
            self._ladders.append(ladder)

    def start(self) -> None:
        super().start()
        for node in range(len(self._ladders)):
            # Nodes were not started in step.
            first_update_ns = PERIOD_NS + PERIOD_NS * node // len(self._ladders)
            self.simulation.engine.call_at(first_update_ns, self._update, node)

    def _model(self, group: int, arrival: GroupArrival) -> int:
        rung = self._ladders[arrival.node].rung(arrival.model)
        self.simulation.ledger.accuracy[group] = RUNGS[rung][0]
        self._open_groups[arrival.node].append(group)
        return variant_number(arrival.model, rung)

    def _update(self, node: int) -> None:
        simulation = self.simulation
        ladder = self._ladders[node]
        balancer = self._members[node].balancer
        still_open = []
        for group in self._open_groups[node]:
            end = simulation.ledger.ends[group]
            arrival = simulation.arrivals[group]
            if end == OPEN:
                still_open.append(group)
            elif end != CAMERA_AWAY:
                missed_frames = 0 if end == OK else arrival.items
                ladder.record(arrival.items, missed_frames)
        self._open_groups[node] = still_open

        now = simulation.engine.now
        ladder.update(balancer.pressures(now), simulation.accelerators[node].utilisation(), now)
        balancer.pressure = ladder.pressure
        simulation.engine.call_at(now + PERIOD_NS, self._update, node)
