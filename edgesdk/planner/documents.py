"""Builds the JSON documents that ``edgesdk plan --json`` prints."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from edgesdk.errors import ConfigError, PlanError, PlanInfeasible
from edgesdk.planner.problem import MICROUSD_PER_USD, PPM, Machine, Plan, Problem, Vector
from edgesdk.planner.replanner import Replan
from edgesdk.support.records import ErrorBody, error_document

Amount = Annotated[float, msgspec.Meta(ge=0)]
Count = Annotated[int, msgspec.Meta(ge=0)]


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """One machine: its stream count per class, and its utilisation per resource.

    *used* is relative to the whole machine, not to the target.
    """

    instance: str
    type: str
    streams: dict[str, int]
    used: dict[str, float]


class PriceSource(msgspec.Struct, frozen=True, kw_only=True):
    """The source of the prices of the machine *types*. *date* is null if unknown."""

    types: list[str]
    source: str
    date: str | None


class NeedsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The source of the requirements of the classes *streams*.

    *evidence* is ``stated`` (in the input), ``real`` (measured), ``stand-in`` (measured on emulated
    hardware) or ``published``.
    """

    streams: list[str]
    evidence: str
    source: str


class TradeOffDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of a plan for a given number of migrated streams."""

    moved: Count
    usd_per_hour: Amount


class PlanDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk plan FILE --json``. Costs are in dollars per hour.

    *status* is ``optimal`` only if the bound proves it. If it is ``infeasible`` (proven) or
    ``unknown``, there is no plan, and *shortages* and *error* give the reason. *gap* is the maximum
    distance from the optimum as a fraction of the cost. *instances* counts machines by type. With
    ``--replan``, *moved* is the number of migrated streams, *fresh_usd_per_hour* the cost of a plan
    from scratch, and *trade_off* the cost with more or fewer migrations. *prices* covers the types
    that can be launched.
    """

    schema: Literal[1] = 1
    command: Literal["plan"] = "plan"
    scenario: str | None = None
    usd_per_hour: Amount | None
    lower_bound_usd_per_hour: Amount | None
    gap: Amount | None
    status: Literal["optimal", "feasible", "infeasible", "unknown"]
    method: str = ""
    target: Amount
    streams: Count
    instances: dict[str, int]
    assignments: list[Assignment]
    shortages: list[str] = []
    moved: int | None = None
    fresh_usd_per_hour: float | None = None
    trade_off: list[TradeOffDocument] = []
    prices: list[PriceSource] = []
    needs: list[NeedsDocument] = []
    verified: bool
    seconds: Amount
    error: ErrorBody | None = None


def refusal_document(
    problem: Problem, error: PlanError, *, scenario: str | None, seconds: float
) -> PlanDocument:
    """Builds the document that explains why there is no plan."""
    proven = isinstance(error, PlanInfeasible)
    return PlanDocument(
        scenario=scenario,
        usd_per_hour=None,
        lower_bound_usd_per_hour=None,
        gap=None,
        status="infeasible" if proven else "unknown",
        target=problem.target_ppm / PPM,
        streams=problem.streams(),
        instances={},
        assignments=[],
        shortages=list(error.shortages) if isinstance(error, PlanInfeasible) else [],
        verified=False,
        seconds=round(seconds, 4),
        error=error_document(error).error,
    )


def earlier_plan(text: str, problem: Problem, *, file: str) -> Plan:
    """Reads the plan in a document that ``edgesdk plan --json`` printed. Raises ConfigError."""
    try:
        document = msgspec.json.decode(text, type=PlanDocument)
    except msgspec.DecodeError as error:
        raise ConfigError(f"{file}: {error}: expected the output of edgesdk plan --json") from None

    instances: set[str] = set()
    for index, assignment in enumerate(document.assignments):
        where = f"{file}: assignments[{index}]"
        if assignment.instance in instances:
            raise ConfigError(
                f"{where}.instance = {assignment.instance!r}: expected unique instance ids"
            )
        instances.add(assignment.instance)
        for name, count in assignment.streams.items():
            if not 1 <= count <= 10**9:
                raise ConfigError(
                    f"{where}.streams.{name} = {count}: expected an integer, 1 or more"
                )

    prices = {machine.name: machine.microusd for machine in problem.machines}
    machines = tuple(
        Machine(assignment.instance, assignment.type, assignment.streams)
        for assignment in document.assignments
    )
    cost = sum(prices.get(machine.type, 0) for machine in machines)
    return Plan(machines, cost, 0, "feasible")


def plan_document(
    problem: Problem, plan: Plan, *, scenario: str | None, replanned: Replan | None = None
) -> PlanDocument:
    """Makes the document of a verified plan."""
    return PlanDocument(
        scenario=scenario,
        usd_per_hour=plan.usd_per_hour,
        lower_bound_usd_per_hour=plan.lower_bound_usd_per_hour,
        gap=plan.gap,
        status=plan.status,
        method=plan.method,
        target=problem.target_ppm / PPM,
        streams=problem.streams(),
        instances=plan.instances(),
        assignments=[
            Assignment(
                instance=machine.id, type=machine.type, streams=dict(machine.streams), used=used
            )
            for machine, used in zip(plan.machines, used_shares(problem, plan), strict=True)
        ],
        moved=replanned.moved if replanned else None,
        fresh_usd_per_hour=replanned.fresh.usd_per_hour if replanned else None,
        trade_off=[
            TradeOffDocument(moved=point.moved, usd_per_hour=point.microusd / MICROUSD_PER_USD)
            for point in (replanned.trade_off if replanned else ())
        ],
        prices=price_sources(problem),
        needs=needs_sources(problem),
        verified=True,
        seconds=round(plan.seconds, 4),
    )


def price_sources(problem: Problem) -> list[PriceSource]:
    """Lists the sources of *problem*'s prices, the types of one source together."""
    types: dict[tuple[str, str], list[str]] = {}
    for machine in problem.machines:
        if machine.microusd:
            types.setdefault((machine.price_source, machine.price_date), []).append(machine.name)
    return [
        PriceSource(types=names, source=source or "the input file", date=date or None)
        for (source, date), names in types.items()
    ]


def needs_sources(problem: Problem) -> list[NeedsDocument]:
    """Lists the sources of *problem*'s needs, the classes of one source together."""
    classes: dict[tuple[str, str], list[str]] = {}
    for stream_class in problem.classes:
        classes.setdefault((stream_class.evidence, stream_class.source), []).append(
            stream_class.name
        )
    return [
        NeedsDocument(streams=names, evidence=evidence, source=source or "the input file")
        for (evidence, source), names in classes.items()
    ]


def used_shares(problem: Problem, plan: Plan) -> list[dict[str, float]]:
    """Returns for each machine of *plan* the share of the whole machine used, by resource."""
    capacities = {machine_type.name: machine_type.capacity for machine_type in problem.machines}
    shares_by_contents: dict[tuple[str, int], dict[str, float]] = {}
    per_machine = []
    for machine in plan.machines:
        key = (machine.type, id(machine.streams))  # equal machines share one mapping
        if key not in shares_by_contents:
            shares_by_contents[key] = _shares_of(problem, machine, capacities[machine.type])
        per_machine.append(shares_by_contents[key])
    return per_machine


def _shares_of(problem: Problem, machine: Machine, capacities: Vector) -> dict[str, float]:
    shares = {}
    amounts = zip(problem.resources, problem.used(machine), capacities, strict=True)
    for resource, used_amount, capacity in amounts:
        shares[resource.name] = round(used_amount / capacity, 6) if capacity else 0.0
    return shares
