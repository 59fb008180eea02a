"""Baseline policies for comparison with the balancer: simple ones and two published ones.

All of them send a group to a peer without requesting a reservation first.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass

from edgesdk.sim.balancer_policy import draw_views
from edgesdk.sim.simulation import DispatchPolicy, Simulation
from edgesdk.sim.workload import GroupArrival, seeded


class Dispatcher(DispatchPolicy):
    """Sends each group once, to the node that :meth:`choose` names; all nodes use the same
    scheduler: earliest deadline first, same-model batches, nothing starts that would be late."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        parameters = simulation.parameters
        self.random = seeded(parameters.seed, "policy")
        self.latency_ns = simulation.network.latency_ns
        self.frame_bytes = parameters.frame_bytes
        costs = simulation.workload.service.costs
        self.costs = [costs[node.kind] for node in simulation.nodes]
        self.holders: dict[int, list[int]] = {}
        for number, node in enumerate(simulation.nodes):
            for model in node.residents:
                self.holders.setdefault(model, []).append(number)

    @abstractmethod
    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        """Returns the node to run *group* on, or None if no node can."""

    def arrive(self, group: int, arrival: GroupArrival) -> None:
        target = self.choose(group, arrival)
        if target is None:
            self.simulation.ledger.drop(group, "model")
        elif target == arrival.node:
            self._submit(group, arrival, target)
        else:
            size = arrival.items * self.frame_bytes
            self.simulation.send(arrival.node, target, size, self._submit, group, arrival, target)

    def holds(self, node: int, model: int) -> bool:
        return model in self.simulation.nodes[node].residents

    def fits_at_home(self, group: int, arrival: GroupArrival) -> bool:
        """Whether the camera's own accelerator would end *group* in time."""
        simulation = self.simulation
        return (
            simulation.accelerators[arrival.node].quote(
                arrival.model,
                arrival.items,
                simulation.engine.now,
                simulation.ledger.deadline_ns(group),
            )
            is not None
        )

    def remote_ns(self, arrival: GroupArrival, node: int) -> int:
        """Returns the time that *arrival* takes on an idle *node*, including both transfers."""
        ns_per_byte = self.simulation.network.out[arrival.node].ns_per_byte
        wire_ns = round(arrival.items * self.frame_bytes * ns_per_byte) + 2 * self.latency_ns
        return wire_ns + self.costs[node][arrival.model][arrival.items - 1]

    def _submit(self, group: int, arrival: GroupArrival, target: int) -> None:
        simulation = self.simulation
        if not simulation.alive[target]:
            return  # lost without notice
        deadline = simulation.ledger.deadline_ns(group)
        if target != arrival.node:
            deadline -= self.latency_ns
        simulation.accelerators[target].submit(group, arrival.model, arrival.items, deadline)


_S = 1_000_000_000
_DIGEST_BYTES = 32


class Local(Dispatcher):
    """No offloading: each group runs on its camera's node."""

    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        return arrival.node if self.holds(arrival.node, arrival.model) else None


class Static(Dispatcher):
    """Round-robin over all holders of the model, including the local node, regardless of load."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._next_index: dict[tuple[int, int], int] = {}

    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        holders = self.holders.get(arrival.model)
        if not holders:
            return None
        key = arrival.node, arrival.model
        index = self._next_index.get(key)
        if index is None:
            index = self.random.randrange(len(holders))
        self._next_index[key] = (index + 1) % len(holders)
        return holders[index]


class Weighted(Dispatcher):
    """A random holder, in proportion to its speed."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._speeds = {
            model: [
                1e9 / self.costs[node][model][simulation.parameters.group - 1]
                for node in model_holders
            ]
            for model, model_holders in self.holders.items()
        }

    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        holders = self.holders.get(arrival.model)
        if not holders:
            return None
        return self.random.choices(holders, self._speeds[arrival.model])[0]


@dataclass(slots=True)
class _Digest:
    at_ns: int
    backlog_ns: int


class Overflow(Dispatcher):
    """Offloads the groups that do not fit locally to a watched peer, chosen by stale digests.

    Each node sends its watchers a digest every *period_s*. A peer that misses three is avoided.
    """

    period_s = 4.0

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self.views = draw_views(simulation, self.random)
        self.watchers: list[list[int]] = [[] for _ in self.views]
        for node, view in enumerate(self.views):
            for peer in view:
                self.watchers[peer].append(node)
        self.period_ns = round((simulation.parameters.gossip_s or self.period_s) * _S)
        self.digests: list[_Digest | None] = [None] * len(self.views)

    def start(self) -> None:
        for node in range(len(self.views)):
            self.simulation.engine.call_at(
                self.random.randrange(self.period_ns), self._report_load, node
            )

    def restarted(self, node: int) -> None:
        self.digests[node] = None

    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        if self.fits_at_home(group, arrival):
            return arrival.node
        now = self.simulation.engine.now
        remaining_ns = self.simulation.ledger.deadline_ns(group) - now
        candidates = [
            peer
            for peer in self.views[arrival.node]
            if self._is_candidate(peer, arrival, now, remaining_ns)
        ]
        if candidates:
            return self.pick(candidates, arrival)
        return arrival.node if self.holds(arrival.node, arrival.model) else None

    def _is_candidate(self, peer: int, arrival: GroupArrival, now: int, remaining_ns: int) -> bool:
        digest = self.digests[peer]
        if not self.holds(peer, arrival.model) or digest is None:
            return False
        is_fresh = now - digest.at_ns <= 3 * self.period_ns
        return is_fresh and self.remote_ns(arrival, peer) <= remaining_ns

    def pick(self, candidates: list[int], arrival: GroupArrival) -> int:
        return self.random.choice(candidates)

    def expected_ns(self, peer: int, arrival: GroupArrival) -> int:
        """When *peer* would end the group, by its digest."""
        digest = self.digests[peer]
        backlog = digest.backlog_ns if digest else 0
        return backlog + self.remote_ns(arrival, peer)

    def _report_load(self, node: int) -> None:
        simulation = self.simulation
        now = simulation.engine.now
        simulation.engine.call_at(now + self.period_ns, self._report_load, node)
        if not simulation.alive[node]:
            return
        self.digests[node] = _Digest(now, simulation.accelerators[node].backlog_ns())
        for watcher in self.watchers[node]:
            simulation.control.add(node, watcher, _DIGEST_BYTES, simulation.engine.now)


class UniformRandom(Overflow):
    """A random holder of the view."""


class TwoChoices(Overflow):
    """The better of two random holders of the view, by stale digests."""

    def pick(self, candidates: list[int], arrival: GroupArrival) -> int:
        two = self.random.sample(candidates, min(2, len(candidates)))
        return min(two, key=lambda peer: self.expected_ns(peer, arrival))


class Argmin(Overflow):
    """The best holder of the view, by stale digests: it herds."""

    def pick(self, candidates: list[int], arrival: GroupArrival) -> int:
        return min(candidates, key=lambda peer: self.expected_ns(peer, arrival))


class Distream(Overflow):
    """Distream (Zeng et al., SenSys 2020), run by each node on its view of 24 peers.

    Every 500 ms each camera compares loads. If the imbalance index, max / mean - 1, exceeds 0.1,
    the most loaded node passes up to 15 items to the least loaded: the next ones that would have to
    wait.
    """

    period_s = 0.5
    _max_items = 15
    _threshold = 0.1

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._allowed: list[dict[int, int]] = [{} for _ in self.views]
        """Items that may go to a peer until the next comparison, by node."""

    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        home = arrival.node
        is_resident = self.holds(home, arrival.model)
        allowed = self._allowed[home]
        for peer, items in allowed.items():
            if items >= arrival.items and self.holds(peer, arrival.model):
                backlog_ns = self.simulation.accelerators[home].backlog_ns()
                peer_ns = self._backlog(peer) + self.remote_ns(arrival, peer)
                if is_resident and backlog_ns <= peer_ns:
                    continue
                allowed[peer] = items - arrival.items
                return peer
        return home if is_resident else super().choose(group, arrival)

    def _backlog(self, peer: int) -> int:
        digest = self.digests[peer]
        return digest.backlog_ns if digest else 0

    def _report_load(self, node: int) -> None:
        super()._report_load(node)
        if not self.simulation.alive[node]:
            return
        own_load = self.simulation.accelerators[node].backlog_ns()
        loads = {peer: self._backlog(peer) for peer in self.views[node] if self.digests[peer]}
        all_loads = [own_load, *loads.values()]
        mean = sum(all_loads) / len(all_loads)
        self._allowed[node] = {}
        if mean and max(all_loads) / mean - 1 > self._threshold and own_load > mean:
            lightest = sorted(loads, key=lambda peer: (loads[peer], peer))
            self._allowed[node] = dict.fromkeys(lightest[:4], self._max_items)


class VideoJam(Overflow):
    """A policy in the style of VideoJam (2024).

    Each node predicts its load from recent arrivals and their trend, and sends it to its neighbours
    every second. It divides its excess among them in proportion to their predicted spare capacity.
    """

    period_s = 1.0

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._work = [0] * len(self.views)  # offered by the camera since the last digest, ns
        self._level = [0.0] * len(self.views)
        self._trend = [0.0] * len(self.views)
        self._spare = [0.0] * len(self.views)

    def choose(self, group: int, arrival: GroupArrival) -> int | None:
        home = arrival.node
        self._work[home] += self.costs[home][arrival.model][arrival.items - 1]
        if self.holds(home, arrival.model) and self.random.random() < self._share_kept(home):
            return home
        return super().choose(group, arrival)

    def pick(self, candidates: list[int], arrival: GroupArrival) -> int:
        return self.random.choices(
            candidates, [max(self._spare[peer], 0.01) for peer in candidates]
        )[0]

    def _share_kept(self, home: int) -> float:
        predicted = self._level[home] + self._trend[home]
        return 1.0 if predicted <= 1.0 else 1.0 / predicted

    def _report_load(self, node: int) -> None:
        super()._report_load(node)
        offered = self._work[node] / self.period_ns
        self._work[node] = 0
        # Holt's linear smoothing.
        level = 0.5 * offered + 0.5 * (self._level[node] + self._trend[node])
        self._trend[node] = 0.3 * (level - self._level[node]) + 0.7 * self._trend[node]
        self._level[node] = level
        busy = self.simulation.accelerators[node].utilisation()
        self._spare[node] = 1.0 - max(level + self._trend[node], busy)


BASELINES: dict[str, type[DispatchPolicy]] = {
    "local": Local,
    "static": Static,
    "speed-weighted": Weighted,
    "random": UniformRandom,
    "two-choices": TwoChoices,
    "argmin": Argmin,
    "distream": Distream,
    "videojam": VideoJam,
}
