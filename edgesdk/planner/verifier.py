"""Checks a plan against every constraint, in integer units.

It deliberately shares no code with the search. It uses plain loops over Python integers, which
cannot overflow, and works on the original problem.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from edgesdk.planner.problem import PPM, Machine, MachineType, Plan, Problem, StreamClass

_MAX_FAULTS = 20


def verify(problem: Problem, plan: Plan) -> list[str]:
    """Returns up to 20 descriptions of violations in *plan*, or an empty list if it is valid."""
    faults = [
        *_machine_faults(problem, plan),
        *_count_faults(problem, plan),
        *_apart_faults(problem, plan),
        *_together_faults(problem, plan),
        *_cost_faults(problem, plan),
    ]
    return faults[:_MAX_FAULTS]


def _machine_faults(problem: Problem, plan: Plan) -> Iterator[str]:
    classes = {stream_class.name: stream_class for stream_class in problem.classes}
    types = {machine_type.name: machine_type for machine_type in problem.machines}
    machine_ids: set[str] = set()
    faults_by_contents: dict[tuple[str, int], list[str]] = {}  # equal machines share one mapping

    for machine in plan.machines:
        if machine.id in machine_ids:
            yield f"machine {machine.id} is listed twice"
        machine_ids.add(machine.id)
        if machine.type not in types:
            yield f"machine {machine.id}: no type is named {machine.type}"
            continue

        key = (machine.type, id(machine.streams))
        if key not in faults_by_contents:
            faults_by_contents[key] = _faults_of(problem, machine, types[machine.type], classes)
        for fault in faults_by_contents[key]:
            yield f"machine {machine.id}: {fault}"


def _faults_of(
    problem: Problem,
    machine: Machine,
    machine_type: MachineType,
    classes: Mapping[str, StreamClass],
) -> list[str]:
    faults = []
    used = [0] * len(problem.resources)
    loads: set[str] = set()
    for name, count in machine.streams.items():
        stream_class = classes.get(name)
        if stream_class is None:
            faults.append(f"no class is named {name}")
            continue

        faults += _class_faults(stream_class, count, machine_type)
        needs = stream_class.needs_on.get(machine_type.device, stream_class.needs)
        for index, need in enumerate(needs):
            used[index] += need * count
        loads.update(stream_class.loads)

    for load in loads:
        for index, need in enumerate(problem.loads[load]):
            used[index] += need

    for index, resource in enumerate(problem.resources):
        room = machine_type.capacity[index]
        if not resource.whole:
            room = room * problem.target_ppm // PPM
        if used[index] > room:
            faults.append(f"{resource.name}: {used[index]} of {room} units are used")
    return faults


def _class_faults(
    stream_class: StreamClass, count: int, machine_type: MachineType
) -> Iterator[str]:
    name = stream_class.name
    if count < 1:
        yield f"{count} streams of {name}: expected 1 or more"
    if stream_class.machines is not None and machine_type.name not in stream_class.machines:
        yield f"{name} is not allowed on type {machine_type.name}"
    if stream_class.at_most is not None and count > stream_class.at_most:
        yield f"{count} streams of {name}: at most {stream_class.at_most} may share a machine"


def _count_faults(problem: Problem, plan: Plan) -> Iterator[str]:
    """Checks that every stream is placed once, and that no type exceeds its limit."""
    machine_counts = {machine_type.name: 0 for machine_type in problem.machines}
    stream_counts: dict[str, int] = defaultdict(int)
    for machine in plan.machines:
        if machine.type in machine_counts:
            machine_counts[machine.type] += 1
            for name, count in machine.streams.items():
                stream_counts[name] += count

    for stream_class in problem.classes:
        count = stream_counts[stream_class.name]
        if count != stream_class.count:
            yield f"class {stream_class.name}: {count} of {stream_class.count} streams are placed"

    for machine_type in problem.machines:
        count = machine_counts[machine_type.name]
        limit = machine_type.limit
        if limit is not None and count > limit:
            yield f"machine type {machine_type.name}: {count} are used, but the limit is {limit}"


def _apart_faults(problem: Problem, plan: Plan) -> Iterator[str]:
    for machine in plan.machines:
        for names in problem.apart:
            rivals = [name for name in dict.fromkeys(names) if machine.streams.get(name, 0) > 0]
            if len(rivals) > 1:
                yield f"machine {machine.id}: {' and '.join(rivals)} must not share it"


def _together_faults(problem: Problem, plan: Plan) -> Iterator[str]:
    totals = {stream_class.name: stream_class.count for stream_class in problem.classes}
    for rule in problem.together:
        for machine in plan.machines:
            counts = {name: machine.streams.get(name, 0) for name in rule.classes}
            if not any(counts.values()):
                continue
            if rule.each == "stream" and len(set(counts.values())) > 1:
                yield f"machine {machine.id}: {counts} must share stream by stream"
            if rule.each == "all" and counts != {name: totals[name] for name in rule.classes}:
                yield f"machine {machine.id}: {counts} must all share one machine"


def _cost_faults(problem: Problem, plan: Plan) -> Iterator[str]:
    prices = {machine_type.name: machine_type.microusd for machine_type in problem.machines}
    cost = sum(prices.get(machine.type, 0) for machine in plan.machines)
    if cost != plan.microusd:
        yield f"the plan states {plan.microusd} micro-dollars, but its machines cost {cost}"
    if plan.bound_microusd > plan.microusd:
        yield f"the bound {plan.bound_microusd} exceeds the cost {plan.microusd}"
    if plan.status == "optimal" and plan.bound_microusd != plan.microusd:
        yield "the plan is marked optimal, but its bound is lower than its cost"
