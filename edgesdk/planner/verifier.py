"""Checks a plan against every constraint, in integer units.

It deliberately shares no code with the search. It uses plain loops over Python integers, which
cannot overflow, and works on the original problem.
"""

from __future__ import annotations

from collections.abc import Mapping

from edgesdk.planner.problem import Machine, MachineType, Plan, Problem, StreamClass

_MAX_FAULTS = 20


def verify(problem: Problem, plan: Plan) -> list[str]:
    """Returns up to 20 descriptions of violations in *plan*, or an empty list if it is valid."""
    classes = {c.name: c for c in problem.classes}
    types = {m.name: m for m in problem.machines}
    faults: list[str] = []
    placed = dict.fromkeys(classes, 0)
    used = dict.fromkeys(types, 0)
    cost = 0
    machine_ids: set[str] = set()
    checked: dict[tuple[str, int], list[str]] = {}  # identical machines share one mapping
    for machine in plan.machines:
        if machine.id in machine_ids:
            faults.append(f"machine {machine.id} is listed twice")
        machine_ids.add(machine.id)
        kind = types.get(machine.type)
        if kind is None:
            faults.append(f"machine {machine.id}: no type is named {machine.type}")
            continue
        used[machine.type] += 1
        cost += kind.microusd
        key = (machine.type, id(machine.streams))
        if key not in checked:
            checked[key] = _faults_of(problem, machine, kind, classes)
        faults += [f"machine {machine.id}: {fault}" for fault in checked[key]]
        for name, count in machine.streams.items():
            if name in placed:
                placed[name] += count
    for name, c in classes.items():
        if placed[name] != c.count:
            faults.append(f"class {name}: {placed[name]} of {c.count} streams are placed")
    for name, kind in types.items():
        if kind.limit is not None and used[name] > kind.limit:
            faults.append(
                f"machine type {name}: {used[name]} are used, but the limit is {kind.limit}"
            )
    faults += _apart_pairs(problem, plan)
    if cost != plan.microusd:
        faults.append(
            f"the plan states {plan.microusd} micro-dollars, but its machines cost {cost}"
        )
    if plan.bound_microusd > plan.microusd:
        faults.append(f"the bound {plan.bound_microusd} exceeds the cost {plan.microusd}")
    if plan.status == "optimal" and plan.bound_microusd != plan.microusd:
        faults.append("the plan is marked optimal, but its bound is lower than its cost")
    return faults[:_MAX_FAULTS]


def _faults_of(
    problem: Problem, machine: Machine, kind: MachineType, classes: Mapping[str, StreamClass]
) -> list[str]:
    faults = []
    used = [0] * len(problem.resources)
    loaded: set[str] = set()
    for name, count in machine.streams.items():
        c = classes.get(name)
        if c is None:
            faults.append(f"no class is named {name}")
            continue
        if count < 1:
            faults.append(f"{count} streams of {name}: expected 1 or more")
        if c.machines is not None and kind.name not in c.machines:
            faults.append(f"{name} is not allowed on type {kind.name}")
        if c.at_most is not None and count > c.at_most:
            faults.append(f"{count} streams of {name}: at most {c.at_most} may share a machine")
        needs = c.needs_on.get(kind.device, c.needs)
        for r, need in enumerate(needs):
            used[r] += need * count
        if c.loads:
            loaded.update(c.loads)
    for load in loaded:
        for r, need in enumerate(problem.loads[load]):
            used[r] += need
    for r, resource in enumerate(problem.resources):
        room = kind.capacity[r]
        if not resource.whole:
            room = room * problem.target_ppm // 1_000_000
        if used[r] > room:
            faults.append(f"{resource.name}: {used[r]} of {room} units are used")
    return faults


def _apart_pairs(problem: Problem, plan: Plan) -> list[str]:
    """Finds violations of the *apart* and *together* rules."""
    faults = []
    for machine in plan.machines if problem.apart else ():
        for names in problem.apart:
            shared = [name for name in dict.fromkeys(names) if machine.streams.get(name, 0) > 0]
            if len(shared) > 1:
                faults.append(f"machine {machine.id}: {' and '.join(shared)} must not share it")
    for rule in problem.together:
        totals = {c.name: c.count for c in problem.classes}
        for machine in plan.machines:
            counts = {name: machine.streams.get(name, 0) for name in rule.classes}
            if not any(counts.values()):
                continue
            if rule.each == "stream" and len(set(counts.values())) > 1:
                faults.append(f"machine {machine.id}: {counts} must share stream by stream")
            if rule.each == "all" and counts != {n: totals[n] for n in rule.classes}:
                faults.append(f"machine {machine.id}: {counts} must all share one machine")
    return faults
