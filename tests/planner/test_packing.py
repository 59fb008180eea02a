"""The search: proven optima, rules kept, bounds that hold, infeasibility said in amounts."""

from __future__ import annotations

import itertools
import time
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.planner_problems import large_fleet, own_vectors, random_problem
from edgesdk.errors import PlanError, PlanInfeasible, UsageError
from edgesdk.planner import (
    MachineType,
    Plan,
    Problem,
    Resource,
    StreamClass,
    Together,
    solve,
    verify,
)
from edgesdk.planner.cam2 import builtin_scenarios, scenario_problem
from edgesdk.planner.heuristics import best_first_fit
from edgesdk.planner.items import make_items

CPU_MEMORY = (Resource("cpu"), Resource("memory"))


def plan_of(problem: Problem, seconds: float = 20.0, **options: float) -> Plan:
    """A plan within *seconds* of CPU, so that a busy machine finds the same."""
    return solve(problem, clock=time.process_time, seconds=seconds, **options)


OPTIMA = {  # dollars an hour, with the paper's types and with all six
    "A": (4.600, 4.600),
    "B": (3.972, 3.972),
    "C": (0.627, 0.627),
    "1": (14.630, 13.825),
    "2": (9.563, 9.549),
    "3": (12.514, 12.514),
}


@pytest.mark.slow
@pytest.mark.parametrize("every", [False, True], ids=["paper's types", "all six"])
@pytest.mark.parametrize("scenario", OPTIMA)
def test_each_scenario_of_the_paper_is_solved_to_its_proven_optimum(
    scenario: str, every: bool
) -> None:
    problem = scenario_problem(builtin_scenarios(), scenario, all_types=every)
    plan = plan_of(problem, 60.0)
    assert plan.status == "optimal"
    assert plan.usd_per_hour == pytest.approx(OPTIMA[scenario][every], abs=1e-9)
    assert verify(problem, plan) == []


def brute_force(problem: Problem) -> int | None:
    """The cheapest cost of at most four machines, by every way to split the streams."""
    best: int | None = None
    for size in range(5):
        for kinds in itertools.combinations_with_replacement(problem.machines, size):
            cost = sum(m.microusd for m in kinds)
            if best is not None and cost >= best:
                continue
            if any(
                m.limit is not None and sum(k is m for k in kinds) > m.limit
                for m in problem.machines
            ):
                continue
            if fits_somehow(problem, [list(problem.room(m)) for m in kinds], kinds, 0):
                best = cost
    return best


def fits_somehow(
    problem: Problem, left: list[list[int]], kinds: tuple[MachineType, ...], at: int
) -> bool:
    streams = [c for c in problem.classes for _ in range(c.count)]
    if at == len(streams):
        return True
    for room, kind in zip(left, kinds, strict=True):
        c = streams[at]
        if c.machines is not None and kind.name not in c.machines:
            continue
        if all(have >= need for have, need in zip(room, c.needs, strict=True)):
            for r, need in enumerate(c.needs):
                room[r] -= need
            found = fits_somehow(problem, left, kinds, at + 1)
            for r, need in enumerate(c.needs):
                room[r] += need
            if found:
                return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_small_problems_agree_with_trying_everything(seed: int) -> None:
    rng = np.random.default_rng(seed)
    machines = tuple(
        MachineType(
            f"t{t}",
            tuple(int(n) for n in rng.integers(8, 20, 2)),
            int(rng.integers(1, 9)) * 1000,
            int(rng.integers(1, 3)) if rng.random() < 0.4 else None,
        )
        for t in range(3)
    )
    classes = tuple(
        StreamClass(
            f"c{c}",
            int(rng.integers(1, 4)),
            tuple(int(n) for n in rng.integers(0, 9, 2)),
            machines=frozenset({"t0", "t1"}) if rng.random() < 0.2 else None,
        )
        for c in range(3)
    )
    problem = Problem(CPU_MEMORY, classes, machines, target_ppm=1_000_000)
    expected = brute_force(problem)
    try:
        plan = plan_of(problem)
    except PlanInfeasible:
        assert expected is None
        return
    assert verify(problem, plan) == []
    assert plan.status == "optimal"
    if len(plan.machines) <= 4:
        assert plan.microusd == expected
    elif expected is not None:
        assert plan.microusd < expected


@pytest.mark.slow
@pytest.mark.parametrize("rules", [False, True], ids=["plain", "with rules"])
def test_random_problems_break_no_rule_and_are_never_dearer_than_first_fit(rules: bool) -> None:
    solved = 0
    for seed in range(16):
        problem = random_problem(np.random.default_rng(seed), rules=rules)
        try:
            plan = plan_of(problem, 0.05)
        except PlanError:
            continue
        solved += 1
        assert verify(problem, plan) == []
        items = make_items(problem)
        first = best_first_fit(items, quick=True)
        if first.is_complete:
            assert plan.microusd <= first.microusd
    assert solved > 4


@pytest.mark.slow
def test_a_plan_that_is_valid_comes_first_and_cheaper_ones_follow() -> None:
    problem = scenario_problem(builtin_scenarios(), "3")
    seen: list[Plan] = []
    last = solve(problem, clock=time.process_time, seconds=1.5, progress=seen.append)
    costs = [plan.microusd for plan in seen]
    assert costs == sorted(costs, reverse=True)
    assert costs[-1] == last.microusd
    assert all(verify(problem, plan) == [] for plan in seen)
    assert all(plan.bound_microusd <= last.microusd for plan in seen)


@pytest.mark.slow
def test_a_slow_progress_callback_is_called_less_often() -> None:
    problem = large_fleet(np.random.default_rng(2), streams=3000, classes=50)
    told: list[Plan] = []
    late = 0.0

    def slow(plan: Plan) -> None:
        nonlocal late
        told.append(plan)
        late += 100.0

    def until_second() -> float:
        return time.process_time() + 1000 * (len(told) > 1)

    solve(problem, clock=until_second, seconds=2, progress=told.append)
    assert len(told) > 1  # there is news
    told.clear()
    solve(problem, clock=lambda: time.process_time() + late, seconds=1000, gap=0.02, progress=slow)
    assert len(told) == 1


def test_time_comes_from_the_clock_that_is_given() -> None:
    ticks = itertools.count()
    plan = solve(
        scenario_problem(builtin_scenarios(), "3"), clock=lambda: float(next(ticks)), seconds=3
    )
    assert plan.seconds >= 1
    assert plan.status == "feasible"


@pytest.mark.slow
def test_a_hundred_thousand_streams_come_within_a_quarter_percent_of_a_bound() -> None:
    problem = large_fleet(np.random.default_rng(0))
    plan = plan_of(problem, 60.0, gap=0.0025)
    assert verify(problem, plan) == []
    assert plan.gap <= 0.0025


@pytest.mark.slow
def test_streams_with_vectors_of_their_own_come_within_three_percent_of_a_bound() -> None:
    problem = own_vectors(
        np.random.default_rng(0), scenario_problem(builtin_scenarios(), "3"), spread=0.2
    )
    assert len(problem.classes) == 5310
    plan = plan_of(problem, 30.0, gap=0.03)
    assert verify(problem, plan) == []
    assert plan.gap <= 0.03


def test_too_few_machines_are_refused_with_the_resource_and_the_shortfall() -> None:
    problem = scenario_problem(builtin_scenarios(), "3", all_types=True, target_ppm=700_000)
    machines = tuple(replace(m, limit=5) for m in problem.machines if "2xlarge" in m.name)
    with pytest.raises(PlanInfeasible) as refused:
        plan_of(replace(problem, machines=machines))
    assert "cpu is short by 114.119 cores" in str(refused.value)
    assert "need 198.119 cores" in str(refused.value)
    assert "hold 84 cores at 70 %" in str(refused.value)


def test_a_stream_that_fits_no_machine_is_named_with_its_shortfall() -> None:
    problem = Problem(
        CPU_MEMORY, (StreamClass("huge", 1, (11, 1)),), (MachineType("m", (10, 10), 1000),)
    )
    with pytest.raises(PlanInfeasible, match=r"huge fits no machine: cpu: .* short by 4 cpu"):
        plan_of(problem)


def test_where_every_machine_lacks_something_else_the_nearest_is_named() -> None:
    machines = (MachineType("lean", (9, 2), 1000), MachineType("slow", (7, 16), 1000))
    problem = Problem(CPU_MEMORY, (StreamClass("c", 1, (8, 8)),), machines, target_ppm=1_000_000)
    with pytest.raises(PlanInfeasible, match=r"every resource at once; slow lacks 1 cpu of cpu$"):
        plan_of(problem)


def test_limits_that_no_split_satisfies_are_proven_so() -> None:
    classes = (StreamClass("a", 3, (6, 1)),)  # two fit no machine together, and there are two
    problem = Problem(
        CPU_MEMORY, classes, (MachineType("m", (10, 10), 1000, limit=2),), target_ppm=1_000_000
    )
    with pytest.raises(
        PlanInfeasible, match=r"a: 3 streams, .* hold 2 of them at most; short by 6"
    ):
        plan_of(problem)
    mixed = replace(problem, classes=(StreamClass("a", 1, (6, 1)), StreamClass("b", 2, (6, 2))))
    with pytest.raises(PlanInfeasible, match=r"1 of . cannot be placed: 6 cpu"):
        plan_of(mixed)


def test_rules_that_ask_for_more_machines_than_there_are_are_named() -> None:
    box = MachineType("box", (100, 100), 0, limit=2)
    streams = tuple(StreamClass(name, 1, (10, 10)) for name in "abc")
    apart = Problem(CPU_MEMORY, streams, (box,), apart=(("a", "b", "c"),))
    with pytest.raises(PlanInfeasible, match=r"must be apart and need 3 machines.* short by 1"):
        plan_of(apart)
    loads = {f"model-{name}": (0, 60) for name in "abc"}
    loaded = tuple(replace(c, loads=(f"model-{c.name}",)) for c in streams)
    with pytest.raises(PlanInfeasible, match="memory is short by 70 memory: 3 streams need 210"):
        plan_of(Problem(CPU_MEMORY, loaded, (box,), loads=loads))
    assert plan_of(replace(apart, machines=(replace(box, limit=3),))).status == "optimal"


@pytest.mark.slow
def test_scarce_machines_go_to_those_that_may_be_nowhere_else() -> None:
    found = 0
    for seed in (1378, 1849, 2065, 2206, 3259, 3418, 3441, 3668, 3741, 3772):
        problem = random_problem(np.random.default_rng(seed), rules=seed % 4 == 3)
        plan = solve(problem, clock=time.process_time, seconds=0.05)
        found += verify(problem, plan) == []
    assert found == 10


@pytest.mark.slow
def test_patterns_that_leave_nothing_are_found_whatever_their_neighbours() -> None:
    rng = np.random.default_rng(5)
    parts = rng.integers(20, 40, (30, 2, 3))
    thirds = 100 - parts.sum(axis=1)
    needs = [*parts.reshape(-1, 3), *thirds]
    classes = tuple(
        StreamClass(f"item-{i}", 1, tuple(int(n) for n in row)) for i, row in enumerate(needs)
    )
    bins = (MachineType("bin", (100, 100, 100), 1_000_000),)
    resources = (Resource("x"), Resource("y"), Resource("z"))
    plan = plan_of(Problem(resources, classes, bins, target_ppm=1_000_000), 10.0)
    assert len(plan.machines) == 30
    assert plan.status == "optimal"


def test_a_plan_of_more_machines_than_can_be_listed_is_refused() -> None:
    many = StreamClass("many", 10**9, (50, 50))
    with pytest.raises(UsageError, match="class many: its streams alone need 1,000,000,000"):
        plan_of(Problem(CPU_MEMORY, (many,), (MachineType("m", (100, 100), 1),)))


def test_a_model_is_loaded_once_a_machine_for_all_its_streams() -> None:
    classes = (
        StreamClass("a", 4, (1, 1), loads=("model",)),
        StreamClass("b", 4, (1, 1), loads=("model",)),
    )
    machines = (MachineType("m", (10, 10), 1000),)
    problem = Problem(CPU_MEMORY, classes, machines, target_ppm=1_000_000, loads={"model": (2, 0)})
    plan = plan_of(problem)
    assert plan.microusd == 1000  # 8 streams and one load fill it exactly
    assert plan.status == "optimal"
    more = replace(problem, classes=(replace(classes[0], count=5), classes[1]))
    assert plan_of(more).microusd == 2000


def test_streams_apart_and_together_are_kept_so() -> None:
    classes = (
        StreamClass("a", 3, (1, 1)),
        StreamClass("b", 3, (1, 1)),
        StreamClass("c", 3, (1, 1), at_most=2),
    )
    problem = Problem(
        CPU_MEMORY,
        classes,
        (MachineType("m", (10, 10), 1000),),
        target_ppm=1_000_000,
        apart=(("a", "c"),),
        together=(Together(("a", "b")),),
    )
    plan = plan_of(problem)
    assert verify(problem, plan) == []
    assert plan.microusd == 3000  # a with b on one, c on two more


def test_free_machines_are_used_before_any_is_launched() -> None:
    problem = Problem(
        CPU_MEMORY,
        (StreamClass("a", 7, (2, 2)),),
        (MachineType("box", (4, 4), 0, limit=3), MachineType("rented", (20, 20), 1000)),
        target_ppm=1_000_000,
    )
    plan = plan_of(problem)
    assert plan.microusd == 1000
    assert plan.status == "optimal"


def test_another_device_class_has_needs_of_its_own() -> None:
    problem = Problem(
        CPU_MEMORY,
        (StreamClass("a", 4, (9, 1), {"npu": (2, 1)}),),
        (MachineType("plain", (10, 10), 1000), MachineType("chip", (10, 10), 1500, device="npu")),
        target_ppm=1_000_000,
    )
    plan = plan_of(problem)
    assert plan.instances() == {"chip": 1}
    assert plan.status == "optimal"
