"""What-if analysis: fleet cost for other frame rates, targets, sizes, goodput or hardware.

Each variation is planned again, so every figure comes from a verified plan with a lower bound.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Literal

import msgspec

from edgesdk.errors import EdgeError
from edgesdk.planner.plan_file import Estimator, PlanInput, problem_of
from edgesdk.planner.problem import MachineType, Problem, StreamClass
from edgesdk.planner.solver import Clock, solve

_SOLVE_SECONDS = 5.0
_ACCEPTED_GAP = 0.002
_RATES = (0.25, 0.5, 0.75, 1.0, 1.25, 1.5, 2.0)
_CAPS = (0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
_SIZES = (0.5, 0.75, 1.0, 1.25, 1.5, 2.0)
_GOODPUTS = (1.0, 0.99, 0.95, 0.9, 0.8, 0.7)


Dollars = Annotated[float, msgspec.Meta(ge=0)]


class CostPoint(msgspec.Struct, frozen=True):
    """The fleet's hourly cost at *x*, which is a factor, a utilisation target or a goodput.

    If there is no plan, the costs are None and *why* gives the reason. *left_out* counts, by class,
    the streams that the cheapest fleet for a goodput does not serve.
    """

    x: float
    usd_per_hour: Dollars | None
    lower_bound_usd_per_hour: Dollars | None
    machines: int | None
    why: str = ""
    left_out: dict[str, int] = {}


class Upgrade(msgspec.Struct, frozen=True):
    """The fleet's cost and saving if one machine of *type* had twice the capacity.

    *usd_per_hour* is None if there is no plan even with the upgrade, and *saves_usd_per_hour* is
    None if there is no plan without it.
    """

    type: str
    usd_per_hour: Dollars | None
    saves_usd_per_hour: float | None


class WhatIfDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Cost against frame rate, target utilisation, stream count and goodput, and the best upgrades.

    *plots* lists the plot files.
    """

    schema: Literal[1] = 1
    command: Literal["plan-what-if"] = "plan-what-if"
    rates: tuple[CostPoint, ...]
    caps: tuple[CostPoint, ...]
    sizes: tuple[CostPoint, ...]
    goodputs: tuple[CostPoint, ...]
    upgrades: tuple[Upgrade, ...]
    plots: tuple[str, ...] = ()
    seconds: Annotated[float, msgspec.Meta(ge=0)]


def answer_what_if(
    problem: Problem,
    plan_input: PlanInput | None,
    clock: Clock,
    estimate: Estimator | None = None,
    progress: Callable[[str], None] = lambda step: None,
) -> WhatIfDocument:
    """Runs every what-if analysis for *problem*. *progress* receives the name of each.

    The frame rate analysis runs only if the plan file *plan_input* has frame rates.
    """
    start_s = clock()
    rates: list[CostPoint] = []
    if plan_input is not None and any(stream.fps for stream in plan_input.streams.values()):
        progress("cost against frame rate")
        rates = cost_of_rates(plan_input, _RATES, clock, estimate)
    progress("cost against target utilisation")
    caps = cost_of_caps(problem, _CAPS, clock)
    progress("cost against the number of streams")
    sizes = cost_of_sizes(problem, _SIZES, clock)
    progress("the cheapest fleet for a goodput")
    goodputs = cost_of_goodputs(problem, _GOODPUTS, clock)
    progress("what to upgrade first")
    return WhatIfDocument(
        rates=tuple(rates),
        caps=tuple(caps),
        sizes=tuple(sizes),
        goodputs=tuple(goodputs),
        upgrades=tuple(upgrades(problem, clock)),
        seconds=round(clock() - start_s, 3),
    )


def cost_of_rates(
    plan_input: PlanInput, factors: Sequence[float], clock: Clock, estimate: Estimator | None = None
) -> list[CostPoint]:
    """Computes the cost with every stream's frame rate multiplied."""

    def at_factor(factor: float) -> Problem:
        streams = {
            name: msgspec.structs.replace(
                stream, fps=None if stream.fps is None else stream.fps * factor
            )
            for name, stream in plan_input.streams.items()
        }
        return problem_of(msgspec.structs.replace(plan_input, streams=streams), estimate=estimate)

    return made_monotonic(
        [_cost_point(factor, partial(at_factor, factor), clock) for factor in factors]
    )


def cost_of_caps(problem: Problem, caps: Sequence[float], clock: Clock) -> list[CostPoint]:
    """Computes the cost with machines planned to be this full."""
    targets = [(cap, partial(replace, problem, target_ppm=round(cap * 1e6))) for cap in caps]
    return made_monotonic(
        [_cost_point(cap, changed, clock) for cap, changed in targets], hardest=min
    )


def cost_of_sizes(problem: Problem, factors: Sequence[float], clock: Clock) -> list[CostPoint]:
    """Computes the cost with every class's number of streams multiplied, rounded up."""

    def sized(factor: float) -> Problem:
        classes = (
            replace(stream_class, count=math.ceil(stream_class.count * factor))
            for stream_class in problem.classes
        )
        return replace(problem, classes=tuple(classes))

    return made_monotonic(
        [_cost_point(factor, partial(sized, factor), clock) for factor in factors]
    )


def cost_of_goodputs(problem: Problem, goodputs: Sequence[float], clock: Clock) -> list[CostPoint]:
    """Computes the cheapest fleet that serves this share of the streams.

    Streams count equally regardless of frame rate, because counting frames would exclude the
    slowest programs entirely. The most expensive streams, each priced on its cheapest machine, are
    excluded first.
    """
    most_expensive_first = sorted(
        problem.classes,
        key=lambda stream_class: _cost_per_stream(problem, stream_class),
        reverse=True,
    )
    points = []
    for goodput in goodputs:
        spare_count = int((1.0 - goodput) * problem.streams() + 1e-9)
        left_out: dict[str, int] = {}
        for stream_class in most_expensive_first:
            if count := min(stream_class.count, spare_count):
                left_out[stream_class.name] = count
                spare_count -= count
        classes = (
            replace(stream_class, count=stream_class.count - left_out.get(stream_class.name, 0))
            for stream_class in problem.classes
        )
        reduced_problem = partial(replace, problem, classes=tuple(classes))
        point = _cost_point(goodput, reduced_problem, clock)
        points.append(msgspec.structs.replace(point, left_out=left_out))
    return made_monotonic(points)


def upgrades(problem: Problem, clock: Clock) -> list[Upgrade]:
    """Computes the saving from doubling one machine of each existing type, best first.

    If the fleet is infeasible, upgrades that make it feasible come first.
    """
    current_cost = _cost_point(0.0, lambda: problem, clock).usd_per_hour
    results: list[Upgrade] = []
    for machine in problem.machines:
        if machine.microusd or machine.limit == 0:
            continue
        upgraded_problem = partial(_with_larger_machine, problem, machine)
        cost = _cost_point(0.0, upgraded_problem, clock).usd_per_hour
        saving = None
        if current_cost is not None:
            saving = 0.0 if cost is None else current_cost - cost
        results.append(Upgrade(machine.name, cost, saving))

    def rank(upgrade: Upgrade) -> tuple[bool, float]:
        return upgrade.usd_per_hour is None, -(upgrade.saves_usd_per_hour or 0.0)

    return sorted(results, key=rank)


def made_monotonic(
    answers: Sequence[CostPoint], *, hardest: Callable[[float, float], float] = max
) -> list[CostPoint]:
    """Returns *answers* adjusted so that none costs more than a harder case, whose plan also works.

    This is needed because plans are near-optimal to varying degrees. *hardest* picks the harder of
    two values of x.
    """
    point_by_x: dict[float, CostPoint] = {}
    cheapest: CostPoint | None = None  # among the harder cases that have a plan
    for answer in sorted(answers, key=lambda point: point.x, reverse=hardest is max):
        cost = answer.usd_per_hour
        if cost is not None and (cheapest is None or cost <= (cheapest.usd_per_hour or 0.0)):
            cheapest = answer

        if cheapest is None or cheapest is answer:
            point_by_x[answer.x] = answer
        else:
            point_by_x[answer.x] = msgspec.structs.replace(
                cheapest,
                x=answer.x,
                lower_bound_usd_per_hour=answer.lower_bound_usd_per_hour or 0.0,
                left_out=answer.left_out,
            )
    return [point_by_x[answer.x] for answer in answers]


def _with_larger_machine(problem: Problem, machine: MachineType) -> Problem:
    """Returns *problem* with one *machine* of twice the capacity in the place of an equal one."""
    upgraded = replace(
        machine,
        name=f"{machine.name} (upgraded)",
        capacity=tuple(2 * amount for amount in machine.capacity),
        limit=1,
    )
    others = replace(machine, limit=None if machine.limit is None else machine.limit - 1)
    machines = [others if entry is machine else entry for entry in problem.machines]

    classes = []
    for stream_class in problem.classes:
        if stream_class.machines is not None and machine.name in stream_class.machines:
            stream_class = replace(stream_class, machines=stream_class.machines | {upgraded.name})
        classes.append(stream_class)
    return replace(problem, machines=(*machines, upgraded), classes=tuple(classes))


def _cost_per_stream(problem: Problem, stream_class: StreamClass) -> float:
    """Returns the cost of one stream's share of the cheapest suitable cloud machine."""
    costs = []
    for machine in problem.machines:
        is_allowed = stream_class.machines is None or machine.name in stream_class.machines
        if machine.microusd and is_allowed:
            pairs = zip(stream_class.needs_at(machine), problem.room(machine), strict=True)
            shares = [need / room if room else math.inf for need, room in pairs if need]
            costs.append(machine.microusd * max(shares, default=0.0))
    return min(costs, default=0.0)


def _cost_point(x: float, problem: Callable[[], Problem], clock: Clock) -> CostPoint:
    try:
        plan = solve(problem(), clock=clock, seconds=_SOLVE_SECONDS, gap=_ACCEPTED_GAP)
    except EdgeError as error:
        return CostPoint(x, None, None, None, str(error))
    return CostPoint(x, plan.usd_per_hour, plan.lower_bound_usd_per_hour, len(plan.machines))
