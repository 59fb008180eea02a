"""Compares the CAM2 paper's tables 6, 9, 11 and 13 with this planner's results and optima.

Kaseb, Mohan, Koh, Lu (IEEE TCC 2017). Both the requirement vectors (see
:mod:`edgesdk.planner.cam2`) and the paper's strategies are reconstructed, so each row names the
rule that produced its result. The paper's 24-hour run is inconsistent with the vectors and is not
reproduced.

usage: python benchmarks/paper_tables.py
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import msgspec

from edgesdk.planner.cam2 import Scenarios, builtin_scenarios, scenario_problem
from edgesdk.planner.heuristics import RULES, first_fit, in_order
from edgesdk.planner.items import make_items
from edgesdk.planner.problem import MICROUSD_PER_USD, Problem, StreamClass, make_plan
from edgesdk.planner.solver import Clock, solve

TABLES = {"A": 6, "B": 6, "C": 6, "1": 9, "2": 11, "3": 13}
_TYPES = ("paper", "all")
FFOD = "FFOD (even first)"
"""First fit by ordered deviation, which places the items with the most even needs first."""


class PaperRow(msgspec.Struct, frozen=True):
    """A published row beside ours, made by *rule*. *reproduced* means equal machine counts."""

    table: int
    scenario: str
    strategy: str
    published: dict[str, int]
    published_usd: float = msgspec.field(name="published_usd_per_hour")
    rule: str
    ours: dict[str, int]
    ours_usd: float = msgspec.field(name="ours_usd_per_hour")
    reproduced: bool


class Optimum(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the best plan of a scenario with the ``paper``'s machine types, or with ``all``."""

    table: int
    scenario: str
    types: str
    usd_per_hour: float
    lower_bound_usd_per_hour: float
    status: str
    instances: dict[str, int]
    seconds: float


class PaperDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the rows and optima of all scenarios."""

    reproduced: int
    rows: list[PaperRow]
    optima: list[Optimum]


def paper_document(scenarios: Scenarios, *, clock: Clock) -> PaperDocument:
    """Returns the published rows beside ours, and both optima, of every scenario."""
    names = scenarios.scenarios
    rows = [row for name in names for row in paper_rows(scenarios, name, clock=clock)]
    optima = [_optimum(scenarios, name, types, clock) for name in names for types in _TYPES]
    return PaperDocument(reproduced=sum(row.reproduced for row in rows), rows=rows, optima=optima)


def paper_rows(scenarios: Scenarios, name: str, *, clock: Clock) -> list[PaperRow]:
    """Returns the paper's rows for one scenario, if it published any, beside our results."""
    problem = scenario_problem(scenarios, name)
    published = scenarios.scenarios[name].published
    rows = []
    for strategy, counts in published.items():
        if not isinstance(counts, dict):
            continue
        rule, own_counts = _by_strategy(problem, strategy, clock)
        row = PaperRow(
            table=TABLES.get(name, 0),
            scenario=name,
            strategy=strategy,
            published=dict(counts),
            published_usd=float(published[f"{strategy}_usd"]),
            rule=rule,
            ours=own_counts,
            ours_usd=_microusd(problem, own_counts) / MICROUSD_PER_USD,
            reproduced=counts == own_counts,
        )
        rows.append(row)
    return rows


def _optimum(scenarios: Scenarios, name: str, types: str, clock: Clock) -> Optimum:
    plan = solve(
        scenario_problem(scenarios, name, all_types=types == "all"), clock=clock, seconds=20
    )
    return Optimum(
        table=TABLES.get(name, 0),
        scenario=name,
        types=types,
        usd_per_hour=plan.usd_per_hour,
        lower_bound_usd_per_hour=plan.lower_bound_usd_per_hour,
        status=plan.status,
        instances=plan.instances(),
        seconds=round(plan.seconds, 3),
    )


def _by_strategy(problem: Problem, strategy: str, clock: Clock) -> tuple[str, dict[str, int]]:
    """Returns the name of our rule for the paper's *strategy*, and its machine counts by type."""
    type_of_strategy = {"ST1": "m4.xlarge", "ST2": "c4.xlarge", "ST3": "r3.xlarge"}
    if strategy in type_of_strategy:
        type_name = type_of_strategy[strategy]
        return f"{FFOD} on {type_name} alone", _ffod(problem, type_name)
    if strategy == "heuristic":
        return f"{FFOD}, cheapest type", _cheapest_type(problem, _ffod)
    if strategy == "ST4":
        return f"{FFOD}, each program on its cheapest type", _per_program(problem)
    if strategy == "exact":
        return "exact", solve(problem, clock=clock, seconds=10).instances()
    pack_optimally = partial(_optimal_instances, clock=clock)
    return "exact, on the cheapest type", _cheapest_type(problem, pack_optimally)


def _with_one_type(problem: Problem, type_name: str) -> Problem:
    machines = tuple(machine for machine in problem.machines if machine.name == type_name)
    return replace(problem, machines=machines)


def _ffod(problem: Problem, type_name: str) -> dict[str, int]:
    single_type = _with_one_type(problem, type_name)
    items = make_items(single_type)
    packed = first_fit(items, in_order(items, "ordered deviation"), RULES["cheapest"])
    return make_plan(single_type, items.machines(packed.patterns)).instances()


def _optimal_instances(problem: Problem, type_name: str, clock: Clock) -> dict[str, int]:
    return solve(_with_one_type(problem, type_name), clock=clock, seconds=5).instances()


def _microusd(problem: Problem, machine_counts: dict[str, int]) -> int:
    prices = {machine.name: machine.microusd for machine in problem.machines}
    return sum(prices[type_name] * count for type_name, count in machine_counts.items())


def _cheapest_type(
    problem: Problem, pack: Callable[[Problem, str], dict[str, int]]
) -> dict[str, int]:
    """Returns the cheapest packing on one type of the size that the paper's heuristic opens."""
    cores_by_type = {machine.name: machine.capacity[0] for machine in problem.machines}
    min_cores = min(cores_by_type.values())
    packings = [pack(problem, name) for name, cores in cores_by_type.items() if cores == min_cores]
    return min(packings, key=partial(_microusd, problem))


def _per_program(problem: Problem) -> dict[str, int]:
    classes_by_program: dict[str, list[StreamClass]] = {}
    for stream_class in problem.classes:
        program, _, _ = stream_class.name.partition("@")
        classes_by_program.setdefault(program, []).append(stream_class)

    total: Counter[str] = Counter()
    for classes in classes_by_program.values():
        total.update(_cheapest_type(replace(problem, classes=tuple(classes)), _ffod))
    return dict(total)


def show_paper(document: PaperDocument) -> None:
    """Prints each published row beside ours, then the optima."""
    for row in document.rows:
        print(
            f"table {row.table:2} {row.scenario} {row.strategy:9} ${row.published_usd:6.2f} "
            f"{'=' if row.reproduced else '≠'} ours ${row.ours_usd:6.3f}, {row.rule}: {row.ours}"
        )
    print(f"{document.reproduced} of {len(document.rows)} rows reproduced")
    for best in document.optima:
        types = "all types" if best.types == "all" else "paper's types"
        print(f"{best.scenario} {types:13} ${best.usd_per_hour:.3f} {best.status} {best.instances}")


if __name__ == "__main__":
    show_paper(paper_document(builtin_scenarios(), clock=time.monotonic))
