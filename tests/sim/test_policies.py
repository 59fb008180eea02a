"""What policies make of one workload, and that every group ends once under all of them."""

import pytest

from benchmarks.baseline_policies import BASELINES
from edgesdk.sim.balancer_policy import BalancerPolicy
from edgesdk.sim.fluid_bound import pooled
from edgesdk.sim.omniscient import Omniscient
from edgesdk.sim.report import Figures, figures, run_balancer, run_omniscient, run_policy
from edgesdk.sim.simulation import CAMERA_AWAY, LOST, OK, Simulation
from edgesdk.sim.workload import CASES, Workload, case, draw

POLICIES = {**BASELINES, "balancer": BalancerPolicy, "omniscient": Omniscient}


def simulate(workload: Workload, name: str) -> Figures:
    if name == "balancer":
        return run_balancer(workload)
    if name == "omniscient":
        return run_omniscient(workload)[0]
    return run_policy(workload, name, BASELINES[name])


@pytest.fixture(scope="module")
def reference() -> Workload:
    return draw(case("reference", nodes=24, seed=101, duration_s=14))


@pytest.fixture(scope="module")
def goodputs(reference: Workload) -> dict[str, float]:
    return {name: simulate(reference, name).goodput for name in POLICIES}


@pytest.mark.slow
def test_policies_come_in_the_order_of_the_independent_study(goodputs: dict[str, float]) -> None:
    order = ("local", "argmin", "random", "two-choices", "balancer")
    found = [goodputs[name] for name in order]
    assert found == sorted(found)
    assert goodputs["static"] < goodputs["speed-weighted"] < goodputs["balancer"]
    assert goodputs["local"] < min(goodputs["distream"], goodputs["videojam"])


@pytest.mark.slow
def test_no_policy_beats_the_fluid_bound(reference: Workload, goodputs: dict[str, float]) -> None:
    assert max(goodputs.values()) <= pooled(reference)


def test_the_bound_falls_below_one_when_the_load_does_not_fit() -> None:
    workload = draw(case("overload13", nodes=64, seed=3))
    assert 0.8 < pooled(workload) < 0.95


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        name
        for name in CASES
        # Some are others with another figure; of two the other tests ask more.
        if name
        not in (
            *("shift", "everywhere", "diurnal", "regional"),
            *("latency20", "nic20", "radio150", "uplink100", "reference", "crash10"),
        )
    ],
)
def test_the_balancer_is_never_below_local(name: str) -> None:
    """Over two seeds: sixteen nodes and ten seconds are few."""
    gains = []
    for seed in (101, 102):
        workload = draw(case(name, nodes=16, duration_s=12, seed=seed))
        ours, local = (simulate(workload, policy).goodput for policy in ("balancer", "local"))
        gains.append(ours - local)
    assert sum(gains) / len(gains) >= -0.005


@pytest.mark.slow
@pytest.mark.parametrize("name", ["crashes", "crash10"])
@pytest.mark.parametrize("chosen", ["local", "two-choices", "balancer", "omniscient"])
def test_every_group_ends_once_while_nodes_crash_and_return(name: str, chosen: str) -> None:
    changes = {"crashes_per_minute": 4.0, "repair_s": 3.0} if name == "crashes" else {}
    changes["crash_at_s"] = 6.0
    workload = draw(case(name, nodes=16, seed=7, duration_s=12, **changes))
    assert workload.crashes
    simulation = Simulation(workload, POLICIES[chosen])
    simulation.run()
    ends = simulation.ledger.ends
    assert len(ends) == len(workload.arrivals)
    assert all(ends)
    assert ends.count(CAMERA_AWAY) > 0
    found = figures(chosen, simulation)
    assert found.groups == len(ends)
    # What ran nowhere cannot be ok, and what ran twice is told.
    assert ends.count(OK) <= found.executed
    if chosen == "local":
        assert ends.count(LOST) == 0


@pytest.mark.slow
def test_the_balancer_recovers_the_groups_of_a_crashed_node() -> None:
    workload = draw(case("crash10", nodes=30, seed=5, duration_s=20, crash_at_s=8))
    found = simulate(workload, "balancer")
    after = [moment.goodput for moment in found.timeline if moment.at_s >= 13]
    assert min(after) > 0.9
    assert found.goodput > simulate(workload, "local").goodput + 0.2


@pytest.mark.slow
def test_equal_seeds_give_equal_figures_and_others_do_not(reference: Workload) -> None:
    again = draw(reference.parameters)
    assert again.arrivals == reference.arrivals
    small = case("crashes", nodes=12, seed=9, duration_s=10, crashes_per_minute=5.0)
    assert simulate(draw(small), "balancer") == simulate(draw(small), "balancer")
    other = draw(case("reference", nodes=24, seed=100, duration_s=14))
    assert other.arrivals != reference.arrivals
    assert len(other.nodes) == len(reference.nodes)


@pytest.mark.slow
def test_the_offered_work_is_the_load_asked_for() -> None:
    workload = draw(case("reference", nodes=150, seed=1, duration_s=120, load=0.6))
    pool, costs = workload.pool, workload.service.costs
    work = 0.0
    for arrival in workload.arrivals:
        cheapest = min(
            price * costs[kind][arrival.model][7] / 8 for kind, price in enumerate(pool.prices)
        )
        work += arrival.items * cheapest
    assert abs(work / 120e9 / 0.6 - 1) < 0.05


def test_half_of_the_cameras_shift_to_models_that_one_node_each_holds() -> None:
    workload = draw(case("shift", nodes=40, seed=1, shift_at_s=5, duration_s=8, warm_up_s=1))
    turning = [node for node in workload.nodes if node.models != node.shifted]
    assert len(turning) == 20
    for twin in {model for node in turning for model in node.shifted}:
        assert sum(twin in node.residents for node in workload.nodes) == 1
    asked = {a.model for a in workload.arrivals if a.captured_ns >= 5_000_000_000}
    assert max(a.model for a in workload.arrivals if a.captured_ns < 5_000_000_000) < 6
    assert asked > set(range(6))


def test_cameras_of_a_region_move_together_where_that_is_asked() -> None:
    together = draw(case("reference", nodes=64, seed=1, correlation=1.0))
    alone = draw(case("reference", nodes=64, seed=1))

    def spread(workload: Workload) -> float:
        counts = [[0] * 40 for _ in range(4)]
        for arrival in workload.arrivals:
            region = counts[workload.nodes[arrival.node].region]
            region[min(arrival.captured_ns // 10**9, 39)] += arrival.items
        flat = [count for region in counts for count in region]
        mean = sum(flat) / len(flat)
        return sum((count - mean) ** 2 for count in flat) / len(flat) / mean**2

    assert spread(together) > 4 * spread(alone)
