"""Converts a problem to the integer arrays that the search uses, and explains infeasibility.

Streams that must share a machine form one *item*. Items with equal requirements and rules form one
*kind*, whose demand is their number. A *pattern* is the number of items of each kind on one
machine: int64 of shape (kinds,).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.problem import Machine, Problem, StreamClass

Ints = NDArray[np.int64]
Pattern = tuple[int, tuple[tuple[int, int], ...]]
"""A machine type's index, and (kind, count) pairs sorted by kind."""

Unit = tuple[Mapping[str, int], int]
"""The streams in one item by class, and the number of such items."""

UNLIMITED = np.int64(1) << 50


@dataclass(frozen=True, eq=False)
class Items:
    """Item kinds and machine types as arrays, which must not be modified.

    * demand: (kinds,).
    * need: (kinds, resources) for each type, shared between types with the same device.
    * room: (types, resources).
    * price, limit: (types,).
    * most: (types, kinds), the items of one kind that fit on an empty machine; 0 if not allowed.
    * loads: (groups, resources).
    * uses: (kinds, groups), bool.
    * apart: for each kind with an anti-affinity rule, the kinds that it must not be placed with.
    """

    problem: Problem
    units: tuple[tuple[Unit, ...], ...]
    demand: Ints
    need: tuple[Ints, ...]
    room: Ints
    price: Ints
    limit: Ints
    max_counts: Ints
    loads: Ints
    uses: NDArray[np.bool_]
    conflicts: Mapping[int, list[int]]

    @property
    def kinds(self) -> int:
        return len(self.demand)

    @property
    def types(self) -> int:
        return len(self.price)

    @property
    def has_no_rules(self) -> bool:
        """Whether the problem has neither shared loads nor anti-affinity rules."""
        return not self.uses.any() and not self.conflicts

    @cached_property
    def same_need(self) -> bool:
        """Whether every kind has the same requirements on all machine types."""
        return all(need is self.need[0] for need in self.need)

    def used(self, kind: int, counts: Ints) -> Ints:
        """Returns the resources that *counts* items use on type *kind*, with shared loads once."""
        total: Ints = counts @ self.need[kind]
        if self.uses.size:
            total = total + self.uses[counts > 0].any(axis=0) @ self.loads
        return total

    def fits(self, kind: int, counts: Ints) -> bool:
        if (counts > self.max_counts[kind]).any() or (
            self.used(kind, counts) > self.room[kind]
        ).any():
            return False
        return not any(
            counts[kind] and counts[others].any() for kind, others in self.conflicts.items()
        )

    def dense(self, pattern: Pattern) -> Ints:
        counts = np.zeros(self.kinds, np.int64)
        for item, count in pattern[1]:
            counts[item] = count
        return counts

    def cost(self, patterns: Mapping[Pattern, int]) -> int:
        return sum(int(self.price[kind]) * n for (kind, _), n in patterns.items())

    def machines(self, patterns: Mapping[Pattern, int]) -> list[Machine]:
        """Expands *patterns* and their counts into machines.

        Items in excess of the demand are removed from the last machines, and machines that become
        empty are omitted.
        """
        remaining_units = [list(units) for units in self.units]  # consumed from the end
        machines: list[Machine] = []
        numbers: dict[int, int] = {}
        for (kind, counts), times in sorted(patterns.items(), key=lambda item: -len(item[0][1])):
            name = self.problem.machines[kind].name
            shared: Mapping[str, int] = {}
            for _ in range(times):
                streams: dict[str, int] = {}
                for item, count in counts:
                    _draw(remaining_units[item], count, streams)
                if streams:
                    shared = shared if shared == streams else streams
                    numbers[kind] = numbers.get(kind, 0) + 1
                    machines.append(Machine(f"{name}-{numbers[kind]}", name, shared))
        return machines


def as_pattern(kind: int, counts: Iterable[int]) -> Pattern:
    return kind, tuple((item, int(count)) for item, count in enumerate(counts) if count)


def _draw(remaining_units: list[Unit], count: int, streams: dict[str, int]) -> None:
    while count and remaining_units:
        bundle, available = remaining_units[-1]
        drawn = min(available, count)
        for name, per_item in bundle.items():
            streams[name] = streams.get(name, 0) + per_item * drawn
        count -= drawn
        if drawn == available:
            remaining_units.pop()
        else:
            remaining_units[-1] = (bundle, available - drawn)


def make_items(problem: Problem, *, merged: bool = True) -> Items:
    """Converts *problem* to arrays, omitting kinds without demand.

    With *merged*, interchangeable classes form one kind. Otherwise each kind identifies its class.
    """
    classes = {c.name: c for c in problem.classes}
    apart_of: dict[str, set[str]] = {}
    for names in problem.apart:
        for name in names:
            apart_of.setdefault(name, set()).update(set(names) - {name})
    units_by_key: dict[object, list[Unit]] = {}
    devices = list(dict.fromkeys(m.device for m in problem.machines))
    for bundle, count in _bundles(problem):
        key: object = tuple(bundle)
        if merged:
            members = [(classes[name], per_item) for name, per_item in bundle.items()]
            key = _key(members, devices, apart_of)
        units_by_key.setdefault(key, []).append((bundle, count))
    kinds, types, width = len(units_by_key), len(problem.machines), len(problem.resources)
    # All bundles of a kind are alike, so use the first: one row for each class in it.
    rows = [
        (item, classes[name], per_item)
        for item, units in enumerate(units_by_key.values())
        for name, per_item in units[0][0].items()
    ]
    item_of = {c.name: item for item, c, _ in rows}
    each_of = np.array([per_item for _, _, per_item in rows], np.int64)[:, None]

    def needs(device: str) -> Ints:
        totals = np.zeros((kinds, width), np.int64)
        own = np.array([c.needs_on.get(device, c.needs) for _, c, _ in rows], np.int64)
        np.add.at(totals, list(item_of.values()), own.reshape(-1, width) * each_of)
        return totals

    by_device = {device: needs(device) for device in devices}
    loads = np.array(list(problem.loads.values()), np.int64).reshape(-1, width)
    uses = np.zeros((kinds, len(loads)), bool)
    conflicts: dict[int, list[int]] = {}
    for item, c, _ in rows if problem.loads or apart_of else ():
        if c.loads:
            uses[item] |= [name in c.loads for name in problem.loads]
        others = {item_of.get(name, item) for name in apart_of.get(c.name, ())} - {item}
        if others:
            conflicts[item] = sorted(others.union(conflicts.get(item, ())))
    demand = np.array([sum(n for _, n in units) for units in units_by_key.values()], np.int64)
    total = max(1, int(demand.sum()))
    room = np.array([problem.room(m) for m in problem.machines], np.int64).reshape(types, width)
    need = tuple(by_device[m.device] for m in problem.machines)
    max_counts = np.zeros((types, kinds), np.int64)
    ruled = [row for row in rows if row[1].machines is not None or row[1].at_most is not None]
    for t, machine in enumerate(problem.machines):
        capacity = room[t] - uses @ loads
        fitting = np.where(need[t] > 0, capacity // np.maximum(need[t], 1), UNLIMITED)
        fitting[(capacity < 0).any(axis=1)] = 0
        max_counts[t] = np.clip(fitting.min(axis=1, initial=UNLIMITED), 0, demand)
        for item, c, per_item in ruled:
            if c.machines is not None and machine.name not in c.machines:
                max_counts[t, item] = 0
            if c.at_most is not None:
                max_counts[t, item] = min(max_counts[t, item], c.at_most // per_item)
    return Items(
        problem=problem,
        units=tuple(tuple(reversed(units)) for units in units_by_key.values()),
        demand=demand,
        need=need,
        room=room,
        price=np.array([m.microusd for m in problem.machines], np.int64),
        limit=np.array(
            [UNLIMITED if m.limit is None else min(m.limit, total) for m in problem.machines],
            np.int64,
        ),
        max_counts=max_counts,
        loads=loads,
        uses=uses,
        conflicts=conflicts,
    )


def _bundles(problem: Problem) -> list[Unit]:
    """Returns the streams as bundles: those that must share a machine together, others singly."""
    counts = {c.name: c.count for c in problem.classes}
    bundles: list[Unit] = []
    for rule in problem.together:
        present_counts = {name: counts[name] for name in rule.classes if counts[name]}
        if present_counts and rule.each == "all":
            bundles.append((present_counts, 1))
        elif present_counts:
            bundles.append((dict.fromkeys(rule.classes, 1), next(iter(present_counts.values()))))
        counts.update(dict.fromkeys(rule.classes, 0))
    return bundles + [({name: 1}, count) for name, count in counts.items() if count]


def _key(
    members: Sequence[tuple[StreamClass, int]],
    devices: Sequence[str],
    apart_of: Mapping[str, set[str]],
) -> object:
    """Returns a key that is equal for interchangeable items."""
    if any(c.at_most is not None or c.name in apart_of for c, _ in members):
        return tuple((c.name, per_item) for c, per_item in members)
    return tuple(
        (
            tuple(c.needs_on.get(device, c.needs) for device in devices),
            c.machines,
            frozenset(c.loads),
            per_item,
        )
        for c, per_item in members
    )


def shortages(items: Items) -> list[str]:
    """Lists the causes of infeasibility that can be found without a search.

    * A stream fits on no machine.
    * Streams need more of a resource than all their allowed machines provide.
    * The allowed machines hold fewer streams of a class than it has.
    * An anti-affinity rule needs more machines than are available.
    """
    nowhere = np.flatnonzero(~(items.max_counts > 0).any(axis=0))
    return (
        [_why_nowhere(items, int(item)) for item in nowhere]
        or _too_many(items)
        or _too_few_places(items)
        or _too_few_for_those_apart(items)
    )


def min_machines(items: Items) -> tuple[int, str]:
    """Returns a lower bound on the number of machines, and the class that needs the most.

    Returns zero and no name if no machine is usable.
    """
    if not items.kinds or not items.types:
        return 0, ""
    machines_needed = -(-items.demand // np.maximum(1, items.max_counts.max(axis=0)))
    item = int(np.argmax(machines_needed))
    return int(machines_needed[item]), _name(items, item)


def unplaced(items: Items, unplaced_counts: Ints) -> list[str]:
    """Describes the unplaced streams, given the number *unplaced_counts* of each kind."""
    return [
        f"{unplaced_counts[item]} of {_name(items, int(item))} cannot be placed: "
        + _amounts(items, items.need[0][item] * unplaced_counts[item])
        for item in np.flatnonzero(unplaced_counts)
    ]


def _name(items: Items, item: int) -> str:
    names = list(dict.fromkeys(name for bundle, _ in items.units[item] for name in bundle))
    return " + ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _amounts(items: Items, amounts: Iterable[int]) -> str:
    pairs = zip(items.problem.resources, amounts, strict=True)
    return ", ".join(resource.shown(int(amount)) for resource, amount in pairs)


def _machines(items: Items, types: Iterable[int]) -> str:
    return ", ".join(f"{items.limit[t]} of {items.problem.machines[t].name}" for t in types)


def _members(items: Items, item: int) -> list[tuple[StreamClass, int]]:
    """Returns the classes in one item, with the number of streams of each."""
    classes = {c.name: c for c in items.problem.classes}
    return [(classes[name], per_item) for name, per_item in items.units[item][0][0].items()]


def _why_nowhere(items: Items, item: int) -> str:
    """Explains why *item* fits on no machine, even an empty one."""
    name, members = _name(items, item), _members(items, item)
    allowed = [
        t
        for t, machine in enumerate(items.problem.machines)
        if all(c.machines is None or machine.name in c.machines for c, _ in members)
    ]
    if not allowed:
        return f"{name} is not allowed on any machine type: {_why_not_allowed(items, members)}"
    own = items.uses[item] @ items.loads
    short = []
    for r, resource in enumerate(items.problem.resources):
        largest, kind = max((int(items.room[t, r]), t) for t in allowed)
        need = int((items.need[kind][item] + own)[r])
        if need > largest:
            short.append(
                f"{resource.name}: one needs {resource.shown(need)}, the largest machine "
                f"({items.problem.machines[kind].name}) may be filled to "
                f"{resource.shown(largest)}, "
                f"short by {resource.shown(need - largest)}"
            )
    short = short or [
        f"{per_item} streams of {c.name} must share a machine and at most {c.at_most} may, "
        f"{per_item - c.at_most} too many"
        for c, per_item in members
        if c.at_most is not None and per_item > c.at_most
    ]
    if not short:
        shortages = {t: items.need[t][item] + own - items.room[t] for t in allowed}
        nearest = min(allowed, key=lambda t: (shortages[t] / np.maximum(1, items.room[t])).max())
        pairs = zip(items.problem.resources, shortages[nearest], strict=True)
        phrases = [f"{r.shown(int(lack))} of {r.name}" for r, lack in pairs if lack > 0]
        machine = items.problem.machines[nearest].name
        short = [
            f"no machine has enough of every resource at once; {machine} lacks {', '.join(phrases)}"
        ]
    return f"{name} fits no machine: {'; '.join(short)}"


def _why_not_allowed(items: Items, members: list[tuple[StreamClass, int]]) -> str:
    if not items.types:
        return "none is defined"
    if reasons := [f"for {c.name}, {c.location}" for c, _ in members if c.location]:
        return "; ".join(reasons)
    if len(members) > 1 and all(c.machines != frozenset() for c, _ in members):
        open_to = [
            f"{c.name} on {', '.join(sorted(c.machines or ())) or 'none'}" for c, _ in members
        ]
        return f"they must share a machine, but their allowed types are: {'; '.join(open_to)}"
    return "its location excludes all of them"


def _too_few_places(items: Items) -> list[str]:
    """Reports kinds that exceed the available machines even with those machines to themselves."""
    problems = []
    for item in range(items.kinds):
        types = np.flatnonzero(items.max_counts[:, item] > 0)
        if (items.limit[types] >= UNLIMITED).any():
            continue
        places = sum(int(items.limit[t]) * int(items.max_counts[t, item]) for t in types)
        if places < items.demand[item]:
            needs = items.need[int(types[0])][item] * (items.demand[item] - places)
            problems.append(
                f"{_name(items, item)}: {items.demand[item]} streams, and "
                f"{_machines(items, types)} hold {places} of them at most; short by "
                f"{_amounts(items, needs)}"
            )
    return problems


def _too_few_for_those_apart(items: Items) -> list[str]:
    """Reports anti-affinity rules that need more machines than are available."""
    problems = []
    for names in items.problem.apart:
        units = [set(item_units[0][0]) for item_units in items.units]
        affected = [item for item, own in enumerate(units) if not own.isdisjoint(names)]
        types = np.flatnonzero((items.max_counts[:, affected] > 0).any(axis=1))
        if len(affected) < 2 or (items.limit[types] >= UNLIMITED).any():
            continue
        max_counts = np.maximum(1, items.max_counts[:, affected].max(axis=0))
        needed = int((-(-items.demand[affected] // max_counts)).sum())
        available = int(items.limit[types].sum())
        if needed > available:
            name_list = ", ".join(names[:5]) + (" and others" if len(names) > 5 else "")
            problems.append(
                f"{name_list} must be apart and need {needed} machines, but the limit is "
                f"{_machines(items, types)}; short by {needed - available}"
            )
    return problems


def _too_many(items: Items) -> list[str]:
    """Compares the demand of kinds restricted to a set of types with that set's capacity."""
    problems = []
    masks = {tuple(row) for row in (items.max_counts > 0).T.tolist()}
    for mask in sorted(masks, key=lambda m: -sum(m)):
        types = np.flatnonzero(mask)
        if (items.limit[types] >= UNLIMITED).any():
            continue
        inside = ~((items.max_counts > 0) & ~np.array(mask)[:, None]).any(axis=0)
        min_need = np.min(np.stack([items.need[t] for t in types]), axis=0)
        # Each shared load is needed at least once.
        needed = (items.demand * inside) @ min_need + items.uses[inside].any(axis=0) @ items.loads
        available = items.limit[types].astype(object) @ items.room[types].astype(object)
        for resource, need, room in zip(items.problem.resources, needed, available, strict=True):
            if need > room:
                problems.append(
                    f"{resource.name} is short by {resource.shown(int(need - room))}: "
                    f"{int((items.demand * inside).sum())} streams need "
                    f"{resource.shown(int(need))}, and {_machines(items, types)} hold "
                    f"{resource.shown(int(room))} at {items.problem.target_ppm / 10_000:g} %"
                )
    return list(dict.fromkeys(problems))
