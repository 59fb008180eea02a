"""Converts a problem to the integer arrays that the search uses.

Streams that must share a machine form one *item*. Items with equal requirements and rules form one
*kind*, whose demand is their number. A *pattern* is a machine type with the number of items of
each kind on one such machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.problem import Machine, Problem, StreamClass

Ints = NDArray[np.int64]
Floats = NDArray[np.float64]
Bools = NDArray[np.bool_]
Pattern = tuple[int, tuple[tuple[int, int], ...]]
"""A machine type's index, and (kind, count) pairs sorted by kind."""

Unit = tuple[Mapping[str, int], int]
"""The streams in one item by class, and the number of such items."""

UNLIMITED = np.int64(1) << 50


@dataclass(frozen=True, eq=False)
class Items:
    """Item kinds and machine types as arrays, which must not be modified.

    units: for each kind, the streams of its items.
    demand: (kinds,), the number of items.
    need: (kinds, resources) for each type, shared between types with the same device.
    room: (types, resources), the capacity at the planned utilisation.
    price, limit: (types,), micro-dollars per hour and the number of available machines.
    max_counts: (types, kinds), the items that fit on an empty machine; 0 if they are not allowed.
    loads: (loads, resources), the needs that a machine has once, such as a loaded model's.
    uses: (kinds, loads), whether a kind needs a load.
    conflicts: for each kind with an anti-affinity rule, the kinds that it must not be placed with.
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

    def used(self, machine_type: int, counts: Ints) -> Ints:
        """Returns the resources that *counts* items use on one machine, with shared loads once."""
        total: Ints = counts @ self.need[machine_type]
        if self.uses.size:
            total = total + self.uses[counts > 0].any(axis=0) @ self.loads
        return total

    def fits(self, machine_type: int, counts: Ints) -> bool:
        """Returns whether *counts* items of each kind may share one machine."""
        if (counts > self.max_counts[machine_type]).any():
            return False
        if (self.used(machine_type, counts) > self.room[machine_type]).any():
            return False
        return not any(
            counts[kind] and counts[rivals].any() for kind, rivals in self.conflicts.items()
        )

    def dense(self, pattern: Pattern) -> Ints:
        """Returns the number of items of each kind in *pattern*, shape (kinds,)."""
        _, kind_counts = pattern
        counts = np.zeros(self.kinds, np.int64)
        for kind, count in kind_counts:
            counts[kind] = count
        return counts

    def cost(self, patterns: Mapping[Pattern, int]) -> int:
        """Returns the micro-dollars per hour of *patterns* and their machine counts."""
        total = 0
        for (machine_type, _), machine_count in patterns.items():
            total += int(self.price[machine_type]) * machine_count
        return total

    def machines(self, patterns: Mapping[Pattern, int]) -> list[Machine]:
        """Expands *patterns* and their counts into machines.

        Items in excess of the demand are removed from the last machines, and machines that become
        empty are omitted.
        """
        remaining_units = [list(units) for units in self.units]  # consumed from the end
        machines: list[Machine] = []
        last_numbers: Counter[int] = Counter()

        for pattern in sorted(patterns, key=_kinds_in, reverse=True):
            machine_type, kind_counts = pattern
            type_name = self.problem.machines[machine_type].name
            shared_streams: Mapping[str, int] = {}  # one dict for all equal machines
            for _ in range(patterns[pattern]):
                streams: dict[str, int] = {}
                for kind, count in kind_counts:
                    _take_items(remaining_units[kind], count, streams)
                if not streams:
                    continue

                if streams != shared_streams:
                    shared_streams = streams
                last_numbers[machine_type] += 1
                machine_id = f"{type_name}-{last_numbers[machine_type]}"
                machines.append(Machine(machine_id, type_name, shared_streams))
        return machines


def as_pattern(machine_type: int, counts: Iterable[int]) -> Pattern:
    """Returns the pattern of a machine that has *counts* items of each kind."""
    return machine_type, tuple((kind, int(count)) for kind, count in enumerate(counts) if count)


def _kinds_in(pattern: Pattern) -> int:
    _, kind_counts = pattern
    return len(kind_counts)


def _take_items(remaining_units: list[Unit], count: int, streams: dict[str, int]) -> None:
    """Removes up to *count* items from *remaining_units*, and adds their streams to *streams*."""
    while count and remaining_units:
        bundle, available_count = remaining_units[-1]
        taken_count = min(available_count, count)
        for name, per_item in bundle.items():
            streams[name] = streams.get(name, 0) + per_item * taken_count

        count -= taken_count
        if taken_count == available_count:
            remaining_units.pop()
        else:
            remaining_units[-1] = (bundle, available_count - taken_count)


class _Member(NamedTuple):
    """A stream class in the items of one *kind*, and its number of streams *per_item*."""

    kind: int
    stream_class: StreamClass
    per_item: int


def make_items(problem: Problem, *, merged: bool = True) -> Items:
    """Converts *problem* to arrays, omitting kinds without demand.

    With *merged*, interchangeable classes form one kind. Otherwise each kind identifies its class.
    """
    classes = {stream_class.name: stream_class for stream_class in problem.classes}
    devices = list(dict.fromkeys(machine.device for machine in problem.machines))
    rivals_of = _rivals_by_class(problem)

    units_by_key: dict[object, list[Unit]] = {}
    for bundle, count in _bundles(problem):
        key: object = tuple(bundle)
        if merged:
            contents = [(classes[name], per_item) for name, per_item in bundle.items()]
            key = _merge_key(contents, devices, rivals_of)
        units_by_key.setdefault(key, []).append((bundle, count))

    members = []
    for kind, units in enumerate(units_by_key.values()):
        bundle, _ = units[0]  # all bundles of a kind are alike
        for name, per_item in bundle.items():
            members.append(_Member(kind, classes[name], per_item))

    kind_count = len(units_by_key)
    resource_count = len(problem.resources)
    need_by_device = {
        device: _needs_on(device, members, (kind_count, resource_count)) for device in devices
    }
    need = tuple(need_by_device[machine.device] for machine in problem.machines)
    room = np.array([problem.room(machine) for machine in problem.machines], np.int64)
    room = room.reshape(len(problem.machines), resource_count)
    loads = np.array(list(problem.loads.values()), np.int64).reshape(-1, resource_count)
    uses = _load_uses(problem, members, kind_count)

    item_counts = [sum(count for _, count in units) for units in units_by_key.values()]
    demand = np.array(item_counts, np.int64)
    max_counts = _counts_that_fit(need, room, uses @ loads, demand)
    _apply_class_rules(problem, members, max_counts)

    return Items(
        problem=problem,
        units=tuple(tuple(reversed(units)) for units in units_by_key.values()),
        demand=demand,
        need=need,
        room=room,
        price=np.array([machine.microusd for machine in problem.machines], np.int64),
        limit=_machine_limits(problem, max(1, int(demand.sum()))),
        max_counts=max_counts,
        loads=loads,
        uses=uses,
        conflicts=_conflicts(members, rivals_of),
    )


def _rivals_by_class(problem: Problem) -> dict[str, set[str]]:
    """Returns the classes that each class must not share a machine with, by name."""
    rivals_of: dict[str, set[str]] = {}
    for names in problem.apart:
        for name in names:
            rivals_of.setdefault(name, set()).update(set(names) - {name})
    return rivals_of


def _needs_on(device: str, members: Sequence[_Member], shape: tuple[int, int]) -> Ints:
    """Returns what one item of each kind needs on *device*. *shape* is (kinds, resources)."""
    stream_needs = [
        stream_class.needs_on.get(device, stream_class.needs) for _, stream_class, _ in members
    ]
    streams_per_item = np.array([member.per_item for member in members], np.int64)
    member_needs = np.array(stream_needs, np.int64).reshape(-1, shape[1])
    member_needs *= streams_per_item[:, None]

    needs = np.zeros(shape, np.int64)
    np.add.at(needs, [member.kind for member in members], member_needs)
    return needs


def _load_uses(problem: Problem, members: Sequence[_Member], kind_count: int) -> NDArray[np.bool_]:
    uses = np.zeros((kind_count, len(problem.loads)), bool)
    if problem.loads:
        for kind, stream_class, _ in members:
            if stream_class.loads:
                uses[kind] |= [name in stream_class.loads for name in problem.loads]
    return uses


def _conflicts(
    members: Sequence[_Member], rivals_of: Mapping[str, set[str]]
) -> dict[int, list[int]]:
    conflicts: dict[int, list[int]] = {}
    if not rivals_of:
        return conflicts

    kind_of_class = {member.stream_class.name: member.kind for member in members}
    for kind, stream_class, _ in members:
        rival_names = rivals_of.get(stream_class.name, ())
        rival_kinds = {kind_of_class.get(name, kind) for name in rival_names} - {kind}
        if rival_kinds:
            conflicts[kind] = sorted(rival_kinds.union(conflicts.get(kind, ())))
    return conflicts


def _counts_that_fit(need: Sequence[Ints], room: Ints, load_needs: Ints, demand: Ints) -> Ints:
    """Returns how many items fit on an empty machine beside their loads, shape (types, kinds)."""
    max_counts = np.zeros((len(need), len(demand)), np.int64)
    for machine_type, item_needs in enumerate(need):
        capacity = room[machine_type] - load_needs
        per_resource = np.where(item_needs > 0, capacity // np.maximum(item_needs, 1), UNLIMITED)
        per_resource[(capacity < 0).any(axis=1)] = 0
        max_counts[machine_type] = np.clip(per_resource.min(axis=1, initial=UNLIMITED), 0, demand)
    return max_counts


def _apply_class_rules(problem: Problem, members: Sequence[_Member], max_counts: Ints) -> None:
    """Lowers *max_counts* where a class restricts its machine types or its streams per machine."""
    for kind, stream_class, per_item in members:
        if stream_class.machines is not None:
            for machine_type, machine in enumerate(problem.machines):
                if machine.name not in stream_class.machines:
                    max_counts[machine_type, kind] = 0
        if stream_class.at_most is not None:
            max_items = min(stream_class.at_most // per_item, int(UNLIMITED))
            max_counts[:, kind] = np.minimum(max_counts[:, kind], max_items)


def _machine_limits(problem: Problem, item_count: int) -> Ints:
    """Returns each type's number of available machines. No plan needs more than one per item."""
    limits = [
        UNLIMITED if machine.limit is None else min(machine.limit, item_count)
        for machine in problem.machines
    ]
    return np.array(limits, np.int64)


def _bundles(problem: Problem) -> list[Unit]:
    """Returns the streams as bundles: those that must share a machine together, others singly."""
    counts = {stream_class.name: stream_class.count for stream_class in problem.classes}
    bundles: list[Unit] = []
    for rule in problem.together:
        present_counts = {name: counts[name] for name in rule.classes if counts[name]}
        if present_counts and rule.each == "all":
            bundles.append((present_counts, 1))
        elif present_counts:  # the classes of such a rule have equal counts
            bundle_count = next(iter(present_counts.values()))
            bundles.append((dict.fromkeys(rule.classes, 1), bundle_count))
        counts.update(dict.fromkeys(rule.classes, 0))

    return bundles + [({name: 1}, count) for name, count in counts.items() if count]


def _merge_key(
    contents: Sequence[tuple[StreamClass, int]],
    devices: Sequence[str],
    rivals_of: Mapping[str, set[str]],
) -> object:
    """Returns a key that is equal for interchangeable items.

    *contents* are the classes in the item, with the number of streams of each.
    """
    for stream_class, _ in contents:
        if stream_class.at_most is not None or stream_class.name in rivals_of:
            # These rules count streams by class, so no other class can stand in.
            return tuple((stream_class.name, per_item) for stream_class, per_item in contents)

    key = []
    for stream_class, per_item in contents:
        needs = tuple(stream_class.needs_on.get(device, stream_class.needs) for device in devices)
        key.append((needs, stream_class.machines, frozenset(stream_class.loads), per_item))
    return tuple(key)
