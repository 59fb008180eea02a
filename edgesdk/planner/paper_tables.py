"""Compares the CAM2 paper's tables 6, 9, 11 and 13 with this planner's results and optima.

Kaseb, Mohan, Koh, Lu (IEEE TCC 2017). Both the requirement vectors (see
:mod:`edgesdk.planner.cam2`) and the paper's strategies are reconstructed, so each row names the
rule that produced its result. The paper's 24-hour run is inconsistent with the vectors and is not
reproduced.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Literal

import msgspec

from edgesdk.planner.cam2 import Scenarios, scenario_problem
from edgesdk.planner.heuristics import RULES, first_fit, in_order
from edgesdk.planner.items import make_items
from edgesdk.planner.problem import Problem, make_plan
from edgesdk.planner.solver import Clock, solve

TABLES = {"A": 6, "B": 6, "C": 6, "1": 9, "2": 11, "3": 13}
_TYPES = ("paper", "all")
FFOD = "FFOD (even first)"


class PaperRow(msgspec.Struct, frozen=True):
    """Holds one published row and ours by *rule*; *reproduced* if the machines are the same."""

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
    """Describes the output of ``edgesdk plan --paper --json``."""

    schema: Literal[1] = 1
    command: Literal["plan"] = "plan"
    vectors: Literal["reconstructed"] = "reconstructed"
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
    """The published rows of one scenario; those without a table of the paper have none."""
    problem = scenario_problem(scenarios, name)
    published = scenarios.scenarios[name].published
    rows = []
    for strategy, counts in published.items():
        if not isinstance(counts, dict):
            continue
        rule, own_result = _by_strategy(problem, strategy, clock)
        prices = {m.name: m.microusd for m in problem.machines}
        rows.append(
            PaperRow(
                TABLES.get(name, 0),
                name,
                strategy,
                dict(counts),
                float(published[f"{strategy}_usd"]),
                rule,
                own_result,
                sum(prices[kind] * count for kind, count in own_result.items()) / 1e6,
                counts == own_result,
            )
        )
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
    type_of_strategy = {"ST1": "m4.xlarge", "ST2": "c4.xlarge", "ST3": "r3.xlarge"}
    if strategy in type_of_strategy:
        return f"{FFOD} on {type_of_strategy[strategy]} alone", _ffod(
            problem, type_of_strategy[strategy]
        )
    if strategy == "heuristic":
        return f"{FFOD}, cheapest type", _cheapest_type(problem, _ffod)
    if strategy == "ST4":
        return f"{FFOD}, each program on its cheapest type", _per_program(problem)
    if strategy == "exact":
        return "exact", solve(problem, clock=clock, seconds=10).instances()
    return (
        "exact, on the cheapest type",
        _cheapest_type(problem, lambda p, kind: _optimal_instances(p, kind, clock)),
    )


def _ffod(problem: Problem, kind: str) -> dict[str, int]:
    single_type = replace(problem, machines=tuple(m for m in problem.machines if m.name == kind))
    items = make_items(single_type)
    packed = first_fit(items, in_order(items, "ordered deviation"), RULES["cheapest"])
    return make_plan(single_type, items.machines(packed.patterns)).instances()


def _optimal_instances(problem: Problem, kind: str, clock: Clock) -> dict[str, int]:
    single_type = replace(problem, machines=tuple(m for m in problem.machines if m.name == kind))
    return solve(single_type, clock=clock, seconds=5).instances()


def _cheapest_type(
    problem: Problem, pack: Callable[[Problem, str], dict[str, int]]
) -> dict[str, int]:
    """The cheapest packing on one type of the size that the paper's heuristic opens."""
    small = min(m.capacity[0] for m in problem.machines)
    kinds = [m for m in problem.machines if m.capacity[0] == small]
    return min(
        (pack(problem, m.name) for m in kinds),
        key=lambda counts: sum(m.microusd * counts.get(m.name, 0) for m in problem.machines),
    )


def _per_program(problem: Problem) -> dict[str, int]:
    total: Counter[str] = Counter()
    for program in dict.fromkeys(c.name.partition("@")[0] for c in problem.classes):
        classes = tuple(c for c in problem.classes if c.name.partition("@")[0] == program)
        total.update(_cheapest_type(replace(problem, classes=classes), _ffod))
    return dict(total)
