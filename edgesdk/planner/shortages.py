"""Explains why a problem has no plan, or which of its streams a search could not place.

:mod:`edgesdk.planner.items` defines items and their kinds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.items import UNLIMITED, Ints, Items
from edgesdk.planner.problem import StreamClass

_Contents = Sequence[tuple[StreamClass, int]]
"""The classes in one item, with the number of streams of each."""

_LISTED_CLASSES = 3  # in the name of a kind
_LISTED_RIVALS = 5  # of an anti-affinity rule
_PPM_PER_PERCENT = 10_000


def shortages(items: Items) -> list[str]:
    """Lists the causes of infeasibility that can be found without a search.

    Only the first of these that applies is reported:

    * A stream fits on no machine.
    * Streams need more of a resource than all their allowed machines provide.
    * The allowed machines hold fewer streams of a class than it has.
    * An anti-affinity rule needs more machines than are available.
    """
    fits_somewhere = (items.max_counts > 0).any(axis=0)
    return (
        [_why_no_machine_fits(items, int(kind)) for kind in np.flatnonzero(~fits_somewhere)]
        or _resource_shortages(items)
        or _class_shortages(items)
        or _anti_affinity_shortages(items)
    )


def min_machines(items: Items) -> tuple[int, str]:
    """Returns a lower bound on the number of machines, and the class that needs the most.

    Returns zero and no name if no machine is usable.
    """
    if not items.kinds or not items.types:
        return 0, ""
    machine_counts = _machines_needed(items)
    kind = int(np.argmax(machine_counts))
    return int(machine_counts[kind]), _name(items, kind)


def unplaced(items: Items, unplaced_counts: Ints) -> list[str]:
    """Describes the unplaced streams, given the number *unplaced_counts* of each kind."""
    descriptions = []
    for kind in np.flatnonzero(unplaced_counts):
        count = unplaced_counts[kind]
        item_need = items.need[0][kind]  # it varies by device, so the first type is the example
        needs = _format_amounts(items, item_need * count)
        descriptions.append(f"{count} of {_name(items, int(kind))} cannot be placed: {needs}")
    return descriptions


def _why_no_machine_fits(items: Items, kind: int) -> str:
    """Explains why an item of *kind* fits on no machine, even an empty one."""
    name = _name(items, kind)
    contents = _contents(items, kind)
    allowed_types = [
        machine_type
        for machine_type, machine in enumerate(items.problem.machines)
        if _is_allowed_on(machine.name, contents)
    ]
    if not allowed_types:
        return f"{name} is not allowed on any machine type: {_why_not_allowed(items, contents)}"

    reasons = (
        _needs_beyond_every_machine(items, kind, allowed_types)
        or _exceeded_stream_limits(contents)
        or [_shortage_of_nearest_machine(items, kind, allowed_types)]
    )
    return f"{name} fits no machine: {'; '.join(reasons)}"


def _is_allowed_on(type_name: str, contents: _Contents) -> bool:
    return all(
        stream_class.machines is None or type_name in stream_class.machines
        for stream_class, _ in contents
    )


def _why_not_allowed(items: Items, contents: _Contents) -> str:
    if not items.types:
        return "none is defined"

    classes = [stream_class for stream_class, _ in contents]
    reasons = [
        f"for {stream_class.name}, {stream_class.location}"
        for stream_class in classes
        if stream_class.location
    ]
    if reasons:
        return "; ".join(reasons)

    if len(classes) > 1 and all(stream_class.machines != frozenset() for stream_class in classes):
        permissions = []
        for stream_class in classes:
            type_names = ", ".join(sorted(stream_class.machines or ())) or "none"
            permissions.append(f"{stream_class.name} on {type_names}")
        return f"they must share a machine, but their allowed types are: {'; '.join(permissions)}"
    return "its location excludes all of them"


def _needs_beyond_every_machine(items: Items, kind: int, allowed_types: Sequence[int]) -> list[str]:
    """Reports each resource of which one item needs more than the largest machine has."""
    reasons = []
    for index, resource in enumerate(items.problem.resources):
        room, largest_type = max(
            (int(items.room[machine_type, index]), machine_type) for machine_type in allowed_types
        )
        need = int(_need_with_loads(items, kind, largest_type)[index])
        if need > room:
            reasons.append(
                f"{resource.name}: one needs {resource.shown(need)}, the largest machine "
                f"({items.problem.machines[largest_type].name}) may be filled to "
                f"{resource.shown(room)}, short by {resource.shown(need - room)}"
            )
    return reasons


def _exceeded_stream_limits(contents: _Contents) -> list[str]:
    reasons = []
    for stream_class, per_item in contents:
        limit = stream_class.at_most
        if limit is not None and per_item > limit:
            reasons.append(
                f"{per_item} streams of {stream_class.name} must share a machine and at most "
                f"{limit} may, {per_item - limit} too many"
            )
    return reasons


def _shortage_of_nearest_machine(items: Items, kind: int, allowed_types: Sequence[int]) -> str:
    """Reports what the machine type lacks that comes closest to holding one item of *kind*."""

    def deficits_on(machine_type: int) -> Ints:
        deficits: Ints = _need_with_loads(items, kind, machine_type) - items.room[machine_type]
        return deficits

    def worst_deficit_share(machine_type: int) -> float:
        return float((deficits_on(machine_type) / np.maximum(1, items.room[machine_type])).max())

    nearest_type = min(allowed_types, key=worst_deficit_share)
    phrases = []
    for resource, deficit in zip(items.problem.resources, deficits_on(nearest_type), strict=True):
        if deficit > 0:
            phrases.append(f"{resource.shown(int(deficit))} of {resource.name}")

    type_name = items.problem.machines[nearest_type].name
    return (
        f"no machine has enough of every resource at once; {type_name} lacks {', '.join(phrases)}"
    )


def _resource_shortages(items: Items) -> list[str]:
    """Compares the demand of kinds restricted to a set of types with that set's capacity."""
    is_allowed = items.max_counts > 0  # (types, kinds)
    type_sets = {tuple(row) for row in is_allowed.T.tolist()}
    target_percent = items.problem.target_ppm / _PPM_PER_PERCENT

    problems = []
    for type_set in sorted(type_sets, key=sum, reverse=True):
        types = np.flatnonzero(type_set)
        if _has_unlimited_type(items, types):
            continue

        is_allowed_elsewhere = (is_allowed & ~np.array(type_set)[:, None]).any(axis=0)
        is_confined = ~is_allowed_elsewhere
        demand = items.demand[is_confined]
        needs = _least_needs(items, types, is_confined)
        capacities = _capacities(items, types)

        for resource, need, room in zip(items.problem.resources, needs, capacities, strict=True):
            if need > room:
                problems.append(
                    f"{resource.name} is short by {resource.shown(int(need - room))}: "
                    f"{int(demand.sum())} streams need {resource.shown(int(need))}, and "
                    f"{_format_machines(items, types)} hold {resource.shown(int(room))} at "
                    f"{target_percent:g} %"
                )
    return list(dict.fromkeys(problems))


def _least_needs(items: Items, types: Ints, is_selected: NDArray[np.bool_]) -> Ints:
    """Returns the least that all items of the selected kinds need on *types*, by resource."""
    item_needs = np.min([items.need[machine_type] for machine_type in types], axis=0)
    kind_needs = items.demand[:, None] * item_needs  # (kinds, resources)
    is_loaded = items.uses[is_selected].any(axis=0)  # each load is needed at least once
    needs: Ints = kind_needs[is_selected].sum(axis=0) + items.loads[is_loaded].sum(axis=0)
    return needs


def _capacities(items: Items, types: Ints) -> list[int]:
    """Returns the room of all machines of *types*, by resource."""
    machine_counts = items.limit[types, None].astype(object)  # Python's integers cannot overflow
    return list((machine_counts * items.room[types]).sum(axis=0))


def _class_shortages(items: Items) -> list[str]:
    """Reports kinds that exceed the available machines even with those machines to themselves."""
    problems = []
    for kind in range(items.kinds):
        types = np.flatnonzero(items.max_counts[:, kind] > 0)
        if _has_unlimited_type(items, types):
            continue

        max_items = 0
        for machine_type in types:
            max_items += int(items.limit[machine_type]) * int(items.max_counts[machine_type, kind])
        if max_items < items.demand[kind]:
            deficits = items.need[int(types[0])][kind] * (items.demand[kind] - max_items)
            problems.append(
                f"{_name(items, kind)}: {items.demand[kind]} streams, and "
                f"{_format_machines(items, types)} hold {max_items} of them at most; short by "
                f"{_format_amounts(items, deficits)}"
            )
    return problems


def _anti_affinity_shortages(items: Items) -> list[str]:
    """Reports anti-affinity rules that need more machines than are available."""
    problems = []
    for names in items.problem.apart:
        kinds = []
        for kind, units in enumerate(items.units):
            bundle, _ = units[0]
            if not bundle.keys().isdisjoint(names):
                kinds.append(kind)
        types = np.flatnonzero((items.max_counts[:, kinds] > 0).any(axis=1))
        if len(kinds) < 2 or _has_unlimited_type(items, types):
            continue

        needed_count = int(_machines_needed(items)[kinds].sum())
        available_count = int(items.limit[types].sum())
        if needed_count > available_count:
            name_list = ", ".join(names[:_LISTED_RIVALS])
            if len(names) > _LISTED_RIVALS:
                name_list += " and others"
            problems.append(
                f"{name_list} must be apart and need {needed_count} machines, but the limit is "
                f"{_format_machines(items, types)}; short by {needed_count - available_count}"
            )
    return problems


def _machines_needed(items: Items) -> Ints:
    """Returns how many machines of its roomiest type each kind fills alone, rounded up."""
    per_machine = np.maximum(1, items.max_counts.max(axis=0))
    machine_counts: Ints = -(-items.demand // per_machine)
    return machine_counts


def _has_unlimited_type(items: Items, types: Ints) -> bool:
    return bool((items.limit[types] >= UNLIMITED).any())


def _need_with_loads(items: Items, kind: int, machine_type: int) -> Ints:
    need: Ints = items.need[machine_type][kind] + items.uses[kind] @ items.loads
    return need


def _contents(items: Items, kind: int) -> _Contents:
    classes = {stream_class.name: stream_class for stream_class in items.problem.classes}
    bundle, _ = items.units[kind][0]
    return [(classes[name], per_item) for name, per_item in bundle.items()]


def _name(items: Items, kind: int) -> str:
    """Returns the names of the classes that form *kind*."""
    names = list(dict.fromkeys(name for bundle, _ in items.units[kind] for name in bundle))
    text = " + ".join(names[:_LISTED_CLASSES])
    if len(names) > _LISTED_CLASSES:
        text += f" and {len(names) - _LISTED_CLASSES} more"
    return text


def _format_amounts(items: Items, amounts: Iterable[int]) -> str:
    pairs = zip(items.problem.resources, amounts, strict=True)
    return ", ".join(resource.shown(int(amount)) for resource, amount in pairs)


def _format_machines(items: Items, types: Iterable[int]) -> str:
    return ", ".join(
        f"{items.limit[machine_type]} of {items.problem.machines[machine_type].name}"
        for machine_type in types
    )
