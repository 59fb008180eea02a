"""Fast packing heuristics that open machines as needed: first fit and its variants.

**First fit** places identical items in bulk, filling the first machines that have space. Identical
machines are represented as one *stack*, so a million streams in fifty classes take no longer than
fifty streams.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.items import UNLIMITED, Floats, Ints, Items, Pattern, as_pattern

_MANY_KINDS = 300  # above this, only one rule is tried, and only one order for a remainder
_MAX_TYPES_TRIED_ALONE = 32
_INITIAL_ROWS = 64
_WIDE_COUNTS_KINDS = 256  # from this number of kinds, counts are int32 to save memory
_PROMOTION = 0.3  # fraction of the order by which an unplaced item moves forward


@dataclass(frozen=True)
class Packed:
    """Patterns with their machine counts, and the number of unplaced items of each kind."""

    patterns: Mapping[Pattern, int]
    unplaced: Ints
    microusd: int
    method: str

    @property
    def is_complete(self) -> bool:
        return not self.unplaced.any()


def sizes(items: Items) -> Floats:
    """Returns each kind's needs relative to the largest machine, shape (kinds, resources)."""
    shares: Floats = items.need[0] / np.maximum(items.room.max(axis=0), 1)
    return shares


ORDERS: dict[str, Callable[[Floats], Floats]] = {
    "largest": lambda size: size.max(axis=1),
    "sum": lambda size: size.sum(axis=1),
    "product": lambda size: size.prod(axis=1),
    "first": lambda size: size[:, 0],
    "last": lambda size: size[:, -1],
    "deviation": lambda size: size.max(axis=1) - size.min(axis=1),
    "ordered deviation": lambda size: np.log(
        np.maximum(size, 1e-9).min(axis=1) / np.maximum(size, 1e-9).max(axis=1)
    ),
}
"""Sort keys for first fit, computed from :func:`sizes`. Kinds are sorted in descending order.

The last two are variants of first fit by ordered deviation (Han, Diehr and Cook 1994), whose rule
is not fully public. One sorts by the difference between an item's largest and smallest share of a
machine, largest first. The other sorts by their ratio, most even first, and reproduces the CAM2
paper's tables.
"""


def in_order(items: Items, order: str) -> list[int]:
    """Returns the kinds sorted by one of the ORDERS."""
    kinds: list[int] = np.argsort(-ORDERS[order](sizes(items)), kind="stable").tolist()
    return kinds


def _price(items: Items, types: Ints, kind: int, waiting: Ints) -> Ints:
    return items.price[types]


def _price_per_item(items: Items, types: Ints, kind: int, waiting: Ints) -> Floats:
    prices: Floats = items.price[types] / items.max_counts[types, kind]
    return prices


def _cost_of_waiting_items(items: Items, types: Ints, kind: int, waiting: Ints) -> Floats:
    costs = []
    for machine_type in types:
        total_need = waiting @ items.need[machine_type]
        machines = (total_need / np.maximum(items.room[machine_type], 1)).max()
        costs.append(items.price[machine_type] * machines)
    return np.array(costs)


Rule = Callable[[Items, Ints, int, Ints], NDArray[Any]]
"""Scores candidate types for an item of one kind, given the waiting items. The lowest wins."""

RULES: dict[str, Rule] = {
    "cheapest": _price,
    "per item": _price_per_item,
    "per rest": _cost_of_waiting_items,
}
"""Rules for the machine type to open when an item fits on no open machine: the lowest price, the
lowest price per item of this kind, or the lowest cost for all remaining items on that type alone.
"""


def _doubled(rows: Ints) -> Ints:
    return np.concatenate([rows, np.zeros_like(rows)])


class OpenMachines:
    """The contents and free capacity of open machines. A row is a stack of identical machines.

    The arrays grow by doubling, so only their first *size* rows are valid. Not thread-safe.

    types: (rows,), the machine type.
    times: (rows,), the number of machines in the stack.
    free: (rows, resources), the free capacity of each machine.
    counts: (rows, kinds), the items on each machine.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self.size = 0
        self.types = np.zeros(_INITIAL_ROWS, np.int64)
        self.times = np.zeros(_INITIAL_ROWS, np.int64)
        self.free = np.zeros((_INITIAL_ROWS, items.room.shape[1]), np.int64)
        count_type = np.int64 if items.kinds < _WIDE_COUNTS_KINDS else np.int32
        self.counts: Ints = np.zeros((_INITIAL_ROWS, items.kinds), count_type)

    def append(self, machine_type: int, times: int, copy_of: int | None = None) -> int:
        """Adds an empty row, or a copy of row *copy_of*, and returns its index."""
        if self.size == len(self.types):
            self.types = _doubled(self.types)
            self.times = _doubled(self.times)
            self.free = _doubled(self.free)
            self.counts = _doubled(self.counts)

        row = self.size
        self.size += 1
        self.types[row] = machine_type
        self.times[row] = times
        if copy_of is None:
            self.free[row] = self._items.room[machine_type]
        else:
            self.free[row] = self.free[copy_of]
            self.counts[row] = self.counts[copy_of]
        return row

    def fitting(self, kind: int) -> Ints:
        """Returns, for each row, how many more items of *kind* fit on one machine."""
        items = self._items
        types = self.types[: self.size]
        counts = self.counts[: self.size]
        free = self.free[: self.size]
        if items.uses[kind].any():
            has_load = (counts > 0) @ items.uses
            free = free - (items.uses[kind] & ~has_load) @ items.loads

        if items.same_need:
            needs = items.need[0][kind][None, :]
            rows_with_room = np.flatnonzero((free >= needs).all(axis=1))
        else:
            needs = np.array([items.need[machine_type][kind] for machine_type in types])
            needs = needs.reshape(len(types), -1)
            rows_with_room = np.flatnonzero((free >= needs).all(axis=1))
            needs = needs[rows_with_room]
        fit = np.zeros(len(types), np.int64)
        if not len(rows_with_room):
            return fit

        per_resource = np.where(needs > 0, free[rows_with_room] // np.maximum(needs, 1), UNLIMITED)
        fit[rows_with_room] = per_resource.min(axis=1, initial=int(UNLIMITED))
        fit = np.minimum(fit, items.max_counts[types, kind] - counts[:, kind])
        if kind in items.conflicts:
            has_rival = (counts[:, items.conflicts[kind]] > 0).any(axis=1)
            fit[has_rival] = 0
        fitting_counts: Ints = np.maximum(fit, 0).astype(np.int64)
        return fitting_counts

    def put(self, row: int, kind: int, per_machine: int) -> None:
        """Adds *per_machine* items to every machine of the row. A negative count removes them."""
        self.counts[row, kind] += per_machine
        if self._items.uses.size:
            self.recount(row)
        else:
            self.free[row] -= self._items.need[self.types[row]][kind] * per_machine

    def recount(self, row: int) -> None:
        """Recomputes the row's free capacity from its contents."""
        machine_type = int(self.types[row])
        used = self._items.used(machine_type, self.counts[row])
        self.free[row] = self._items.room[machine_type] - used

    def fill(self, row: int, kind: int, per_machine: int, waiting_count: int) -> int:
        """Adds up to *per_machine* items to every machine of the row; returns how many still wait.

        If the items run out, the stack is split into filled, partly filled and untouched machines.
        """
        filled_machines, remainder = divmod(waiting_count, per_machine)
        times = int(self.times[row])
        if filled_machines >= times:
            self.put(row, kind, per_machine)
            return waiting_count - per_machine * times

        machine_type = int(self.types[row])
        self.times[row] = filled_machines
        untouched_machines = times - filled_machines
        if remainder:
            self.put(self.append(machine_type, 1, copy_of=row), kind, remainder)
            untouched_machines -= 1
        if untouched_machines:
            self.append(machine_type, untouched_machines, copy_of=row)
        if filled_machines:
            self.put(row, kind, per_machine)
        return 0

    def fill_in_order(self, kind: int, waiting_count: int) -> int:
        """Puts items on the first rows that have room, and returns how many still wait."""
        if not self.size:
            return waiting_count
        fit = self.fitting(kind)
        for row in np.flatnonzero(fit):
            waiting_count = self.fill(int(row), kind, int(fit[row]), waiting_count)
            if not waiting_count:
                break
        return waiting_count

    def patterns(self) -> Counter[Pattern]:
        """Returns the number of machines with each pattern."""
        patterns: Counter[Pattern] = Counter()
        for row in range(self.size):
            if self.times[row]:
                pattern = as_pattern(int(self.types[row]), self.counts[row])
                patterns[pattern] += int(self.times[row])
        return patterns


def first_fit(
    items: Items,
    order: Sequence[int],
    rule: Rule,
    *,
    types: Sequence[int] | None = None,
    demand: Ints | None = None,
    limit: Ints | None = None,
    max_cost: int | None = None,
    method: str = "first fit",
) -> Packed:
    """Packs *demand* (default: all) by first fit in *order*, opening machines by *rule*.

    Machines that cost nothing are opened first. *types* restricts the machine types, and *limit*
    their numbers. Packing stops, leaving streams unplaced, as soon as the cost reaches *max_cost*.
    """
    waiting = (items.demand if demand is None else demand).copy()
    unopened = (items.limit if limit is None else limit).copy()
    is_usable = np.zeros(items.types, bool)
    is_usable[list(range(items.types) if types is None else types)] = True
    stacks = OpenMachines(items)
    cost = 0

    for kind in order:
        if not waiting[kind]:
            continue
        if max_cost is not None and cost >= max_cost:
            break

        waiting[kind] = stacks.fill_in_order(kind, int(waiting[kind]))
        while waiting_count := int(waiting[kind]):
            can_open = is_usable & (unopened > 0) & (items.max_counts[:, kind] > 0)
            candidates = _preferring_existing(items, np.flatnonzero(can_open))
            if not len(candidates):
                break

            machine_type = int(candidates[np.argmin(rule(items, candidates, kind, waiting))])
            per_machine = min(int(items.max_counts[machine_type, kind]), waiting_count)
            times = max(1, min(int(unopened[machine_type]), waiting_count // per_machine))
            stacks.put(stacks.append(machine_type, times), kind, per_machine)
            unopened[machine_type] -= times
            cost += int(items.price[machine_type]) * times
            waiting[kind] -= per_machine * times

    patterns = stacks.patterns()
    return Packed(patterns, waiting, items.cost(patterns), method)


def _preferring_existing(items: Items, types: Ints) -> Ints:
    """Returns those of *types* that cost nothing, or else all of them."""
    existing_types: Ints = types[items.price[types] == 0]
    return existing_types if len(existing_types) else types


def best_first_fit(
    items: Items, *, demand: Ints | None = None, limit: Ints | None = None, quick: bool = False
) -> Packed:
    """Returns the cheapest first fit over all orders, rules and single machine types.

    A complete packing beats an incomplete one, and the result's method names the winning variant.
    *quick* tries only a few variants.
    """
    best: Packed | None = None
    for order_name in ("largest",) if quick else ORDERS:
        order = in_order(items, order_name)
        with_single_types = order_name in ("largest", "sum") and not quick
        for rule_name, rule, types in _opening_variants(items, with_single_types):
            attempt = first_fit(
                items,
                order,
                rule,
                types=types,
                demand=demand,
                limit=limit,
                max_cost=best.microusd if best is not None and best.is_complete else None,
                method=f"FFD by {order_name}, {rule_name}",
            )
            if best is None or _rank(attempt) < _rank(best):
                best = attempt

    assert best is not None
    return best


def _opening_variants(
    items: Items, with_single_types: bool
) -> Iterator[tuple[str, Rule, list[int] | None]]:
    """Yields the name, the rule and the permitted types of each way to open machines."""
    for name, rule in RULES.items():
        if items.kinds <= _MANY_KINDS or name == "per rest":
            yield name, rule, None

    if with_single_types and items.types <= _MAX_TYPES_TRIED_ALONE:
        holds_every_kind = (items.max_counts[:, items.demand > 0] > 0).all(axis=1)
        for machine_type in np.flatnonzero(holds_every_kind).tolist():
            yield items.problem.machines[machine_type].name, RULES["cheapest"], [machine_type]


def _rank(packed: Packed) -> tuple[int, int]:
    return int(packed.unplaced.sum()), packed.microusd


def completed(
    items: Items, patterns: Mapping[Pattern, int], method: str, *, limit: Ints | None = None
) -> Packed:
    """Returns *patterns* plus additional machines for the remaining items, packed by first fit."""
    placed_counts = np.zeros_like(items.demand)
    machine_counts = np.zeros(items.types, np.int64)
    for (machine_type, kind_counts), times in patterns.items():
        machine_counts[machine_type] += times
        for kind, count in kind_counts:
            placed_counts[kind] += count * times

    limit = items.limit if limit is None else limit
    unopened = np.where(limit >= UNLIMITED, limit, np.maximum(0, limit - machine_counts))
    waiting = np.maximum(0, items.demand - placed_counts)
    remainder = best_first_fit(
        items, demand=waiting, limit=unopened, quick=items.kinds > _MANY_KINDS
    )

    all_patterns = Counter(patterns)
    all_patterns.update(remainder.patterns)
    return Packed(all_patterns, remainder.unplaced, items.cost(all_patterns), method)


def squeaky_wheel_fit(
    items: Items, start: Packed, expired: Callable[[], bool], *, max_trials: int, min_trials: int
) -> Packed:
    """Repeats first fit up to *max_trials* times, moving unplaced items towards the front.

    Returns the packing with the fewest unplaced items, or *start* if none is better. Stops at the
    first complete packing, or when *expired* after at least *min_trials* trials.
    """
    priority = _initial_priorities(items)
    priority[start.unplaced > 0] += _PROMOTION
    rules = list(RULES.values())

    best = start
    for trial in range(max_trials):
        if trial >= min_trials and expired():
            break
        order = np.argsort(-priority, kind="stable").tolist()
        attempt = first_fit(items, order, rules[trial % len(rules)], method="FFD by insistence")
        if attempt.is_complete:
            return attempt

        if attempt.unplaced.sum() < best.unplaced.sum():
            best = attempt
        priority[attempt.unplaced > 0] += _PROMOTION
    return best


def _initial_priorities(items: Items) -> Floats:
    """Ranks kinds by size, and ahead of the others those whose machines are limited in number."""
    size_rank = 1 - np.argsort(in_order(items, "sum")) / max(1, items.kinds)

    machine_counts = np.minimum(items.limit, items.demand.sum())
    max_items = (machine_counts[:, None] * items.max_counts).sum(axis=0)
    is_confined = (items.limit[:, None] * (items.max_counts > 0)).sum(axis=0) < UNLIMITED
    scarcity = np.where(is_confined, items.demand / np.maximum(1, max_items), 0.0)

    priorities: Floats = size_rank + scarcity + is_confined.astype(float)
    return priorities
