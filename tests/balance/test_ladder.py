"""Who becomes less exact while not all can be served, and when that ends."""

import random

from edgesdk.balance.ladder import PERIOD_NS, LadderPolicy, Pressure, Rung
from tests.balance.nodes import MILLISECOND, Machine, Net

RUNGS = (
    Rung(1.0, 40 * MILLISECOND),
    Rung(0.95, 28 * MILLISECOND),
    Rung(0.85, 15 * MILLISECOND),
    Rung(0.6, 8 * MILLISECOND),
)


class Cameras:
    """Equal cameras that share an accelerator, which serves what fits."""

    def __init__(self, weights: list[float], *, floor: float = 0.8, seed: int = 1) -> None:
        self.policy = LadderPolicy(random.Random(seed))
        self.keys = range(len(weights))
        self.now = 0
        for key, weight in enumerate(weights):
            self.policy.add(key, RUNGS, floor=floor, weight=weight)

    def rungs(self) -> list[int]:
        return [self.policy.rung(key) for key in self.keys]

    def run(self, seconds: int, load: float, peers: tuple[Pressure, ...] = ()) -> list[list[int]]:
        """Returns the rungs after each second; *load* is that of the most exact work."""
        seen = []
        for _ in range(seconds):
            work = sum(RUNGS[rung].work_ns for rung in self.rungs())
            needed = load * work / (len(self.keys) * RUNGS[0].work_ns)
            lost = max(0.0, 1 - 1 / needed) if needed else 0.0
            self.policy.record(1000, round(1000 * lost))
            self.now += PERIOD_NS
            self.policy.update(peers, min(1.0, needed), self.now)
            seen.append(self.rungs())
        return seen


def test_nothing_changes_while_all_are_served() -> None:
    assert set(map(tuple, Cameras([1.0] * 4).run(60, 0.99))) == {(0, 0, 0, 0)}


def test_under_load_results_become_less_exact_until_they_fit_and_never_below_the_floor() -> None:
    for load in (1.2, 1.6, 2.2, 9.0):
        cameras = Cameras([1.0] * 8)
        seen = cameras.run(40, load)
        work = sum(RUNGS[rung].work_ns for rung in seen[-1]) / (8 * RUNGS[0].work_ns)
        assert load * work <= 1.1 or load > 2
        assert max(max(rungs) for rungs in seen) <= 2


def test_those_of_least_weight_go_first() -> None:
    seen = Cameras([1.0, 1.0, 20.0, 20.0]).run(40, 1.3)
    assert all(light >= heavy for rungs in seen for light in rungs[:2] for heavy in rungs[2:])
    assert seen[-1][2:] == [0, 0]


def test_all_are_exact_again_after_the_load_but_not_at_once() -> None:
    cameras = Cameras([1.0] * 4)
    assert sum(cameras.run(30, 1.8)[-1]) > 4
    after = [sum(rungs) for rungs in cameras.run(60, 0.4)]
    assert after[1] > 0
    assert after[-1] == 0
    assert after == sorted(after, reverse=True)


def test_a_long_overload_takes_no_longer_to_come_back_from() -> None:
    cameras = Cameras([1.0] * 4)
    cameras.run(30, 9.0)
    assert cameras.run(40, 0.4)[-1] == [0, 0, 0, 0]


def test_more_exact_results_are_not_tried_while_they_would_not_fit() -> None:
    cameras = Cameras([1.0])
    seen = [rungs[0] for rungs in cameras.run(200, 1.5)]
    assert set(seen[20:]) == {seen[-1]}
    assert seen[-1] > 0
    assert cameras.run(60, 0.6)[-1] == [0]


def test_a_node_that_serves_all_helps_those_that_cannot() -> None:
    """Its loss may be the cheapest in the cluster."""
    cameras = Cameras([1.0] * 4)
    assert cameras.run(20, 0.8, peers=(Pressure(0.3, 30.0, 1.0),) * 5)[-1] != [0, 0, 0, 0]


def test_one_node_in_trouble_is_no_overload_of_the_cluster() -> None:
    cameras = Cameras([1.0] * 4)
    assert cameras.run(20, 1.3, peers=(Pressure(0.0, 0.0),) * 20)[-1] == [0, 0, 0, 0]


def test_nodes_hear_how_others_fare_while_it_is_news() -> None:
    net = Net()
    for node in (1, 2, 3):
        net.add(node, Machine({5: 30 * MILLISECOND}))
    net.balancers[1].pressure = Pressure(0.2, 12.5)
    net.machines[1].busy = 1.0
    heard = set()
    while net.now < 20 * PERIOD_NS:
        net.run(net.now + PERIOD_NS)
        heard.add(tuple(net.balancers[2].pressures(net.now)))
    assert heard == {(), (Pressure(0.2, 12.5, 1.0),)}
