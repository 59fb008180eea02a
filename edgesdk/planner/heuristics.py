"""Fast packing heuristics: first fit, cosine fit, and exchanges between machines.

**First fit** places identical items in bulk, filling the first machines that have space. Identical
machines are represented as one *stack*, so a million streams in fifty classes take no longer than
fifty streams.

**Cosine fit** takes a fixed set of machines and places each item, in order of size, on the machine
whose free capacity best matches the item's proportions, so that no resource runs out before the
others. It is a vector heuristic in the style of Panigrahy, Talwar, Uyeda and Wieder (2011).

**Exchanges** pack nearly full machines. All items are assigned first, exceeding capacity where
necessary. Small sets of items are then swapped between two machines, always choosing the swap that
leaves the least excess. A pair of machines that has just swapped is tabu for a few rounds (for one
resource, this is the tabu search of Alvim, Ribeiro, Glover and Aloise 2004).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations_with_replacement
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.bounds import Cut, best_mix, resource_cuts, split_cut
from edgesdk.planner.items import UNLIMITED, Items, Pattern, as_pattern

Ints = NDArray[np.int64]
Floats = NDArray[np.float64]

_MAX_STEPS = 12_000  # one item per step; above this, column generation works better
_MAX_CELLS = 30_000_000
_PART = 6000  # items packed individually; above this, one part is packed and repeated
_SPLIT_SECONDS = 1.0
_INFLATED = (0.0, 0.003, 0.01, 0.02, 0.03, 0.04, 0.06, 0.08, 0.12, 0.2, 0.3)
_MAX_KINDS, _MAX_MACHINES = 40, 500
_MAX_STALLED_ROUNDS = 100  # rounds without reducing the excess
_OUTGOING_SETS, _INCOMING_SETS = 24, 40  # item sets examined per round
_RESTS = (2, 9)  # rounds for which a pair is tabu
_SLACK = 0.01  # weight of concentrated free capacity, relative to the excess
_MANY_KINDS = 300  # Above this, only one rule is tried, and only one order for a remainder.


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


Rule = Callable[[Items, Ints, int, Ints], NDArray[Any]]
RULES: dict[str, Rule] = {
    "cheapest": lambda items, types, item, waiting: items.price[types],
    "per item": lambda items, types, item, waiting: (
        items.price[types] / items.max_counts[types, item]
    ),
    "per rest": lambda items, types, item, waiting: np.array(
        [
            items.price[t] * (waiting @ items.need[t] / np.maximum(items.room[t], 1)).max()
            for t in types
        ]
    ),
}
"""Rules for the machine type to open when an item fits on no open machine: the lowest price, the
lowest price per item of this kind, or the lowest cost for all remaining items on that type alone.
"""


def _doubled(rows: Ints) -> Ints:
    return np.concatenate([rows, np.zeros_like(rows)])


class OpenMachines:
    """The free capacity of open machines. Row i represents *times[i]* identical machines.

    The arrays grow by doubling. Not thread-safe.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self.size = 0
        self.kind = np.zeros(64, np.int64)
        self.times = np.zeros(64, np.int64)
        self.free = np.zeros((64, items.room.shape[1]), np.int64)
        self.counts = np.zeros((64, items.kinds), np.int64 if items.kinds < 256 else np.int32)

    def append(self, kind: int, times: int, copy_of: int | None = None) -> int:
        """Adds an empty row, or a copy of row *copy_of*, and returns its index."""
        if self.size == len(self.kind):
            self.kind = _doubled(self.kind)
            self.times = _doubled(self.times)
            self.free = _doubled(self.free)
            self.counts = _doubled(self.counts)
        row = self.size
        self.size += 1
        self.kind[row], self.times[row] = kind, times
        if copy_of is None:
            self.free[row] = self._items.room[kind]
        else:
            self.free[row] = self.free[copy_of]
            self.counts[row] = self.counts[copy_of]
        return row

    def fitting(self, item: int) -> Ints:
        """Returns, for each row, how many more of *item* fit on one machine."""
        items, end = self._items, self.size
        kinds, free, counts = self.kind[:end], self.free[:end], self.counts[:end]
        if items.uses[item].any():
            free = free - (items.uses[item] & ~((counts > 0) @ items.uses)) @ items.loads
        if items.same_need:
            needs = items.need[0][item]
            rows_with_room = np.flatnonzero((free >= needs).all(axis=1))
            needs = needs[None, :]
        else:
            needs = np.array([items.need[k][item] for k in kinds]).reshape(len(kinds), -1)
            rows_with_room = np.flatnonzero((free >= needs).all(axis=1))
            needs = needs[rows_with_room]
        fit = np.zeros(len(kinds), np.int64)
        if not len(rows_with_room):
            return fit
        shares = np.where(needs > 0, free[rows_with_room] // np.maximum(needs, 1), UNLIMITED)
        fit[rows_with_room] = shares.min(axis=1, initial=int(UNLIMITED))
        fit = np.minimum(fit, items.max_counts[kinds, item] - counts[:, item])
        if item in items.conflicts:
            fit[(counts[:, items.conflicts[item]] > 0).any(axis=1)] = 0
        fitting_counts: Ints = np.maximum(fit, 0).astype(np.int64)
        return fitting_counts

    def put(self, row: int, item: int, per_machine: int) -> None:
        """Adds *per_machine* of *item* to every machine of the row. A negative count removes
        items."""
        self.counts[row, item] += per_machine
        if self._items.uses.size:
            self.recount(row)
        else:
            self.free[row] -= self._items.need[self.kind[row]][item] * per_machine

    def recount(self, row: int) -> None:
        """Recomputes the row's free capacity from its contents."""
        kind = int(self.kind[row])
        self.free[row] = self._items.room[kind] - self._items.used(kind, self.counts[row])

    def fill(self, row: int, item: int, per_machine: int, waiting: int) -> int:
        """Adds up to *per_machine* of *item* to every machine of the row; returns the number
        left."""
        full, rest = divmod(waiting, per_machine)
        times = int(self.times[row])
        if full >= times:
            self.put(row, item, per_machine)
            return waiting - per_machine * times
        self.times[row] = full
        if rest:
            self.put(self.append(int(self.kind[row]), 1, copy_of=row), item, rest)
        if times - full - (rest > 0):
            self.append(int(self.kind[row]), times - full - (rest > 0), copy_of=row)
        if full:
            self.put(row, item, per_machine)
        return 0


def first_fit(
    items: Items,
    order: Sequence[int],
    rule: Rule,
    *,
    types: Sequence[int] | None = None,
    demand: Ints | None = None,
    limit: Ints | None = None,
    below: int | None = None,
    method: str = "first fit",
) -> Packed:
    """Packs *demand* (default: all) by first fit in *order*, opening machines by *rule*.

    Free machines are opened first. *types* restricts the machine types, and *limit* their numbers.
    Packing stops, leaving streams unplaced, as soon as the cost reaches *below*.
    """
    waiting = (items.demand if demand is None else demand).copy()
    free = (items.limit if limit is None else limit).copy()
    usable = np.zeros(items.types, bool)
    usable[list(range(items.types)) if types is None else list(types)] = True
    stacks = OpenMachines(items)
    cost = 0
    for item in order:
        need = int(waiting[item])
        if not need:
            continue
        if below is not None and cost >= below:
            break
        if stacks.size:
            fit = stacks.fitting(item)
            for row in np.flatnonzero(fit):
                need = stacks.fill(int(row), item, int(fit[row]), need)
                if not need:
                    break
        while need:
            candidates = np.flatnonzero(usable & (free > 0) & (items.max_counts[:, item] > 0))
            if not len(candidates):
                break
            existing = candidates[items.price[candidates] == 0]
            waiting[item] = need
            candidates = existing if len(existing) else candidates
            kind = int(candidates[np.argmin(rule(items, candidates, item, waiting))])
            per_machine = min(int(items.max_counts[kind, item]), need)
            times = max(1, min(int(free[kind]), need // per_machine))
            free[kind] -= times
            cost += int(items.price[kind]) * times
            stacks.put(stacks.append(kind, times), item, per_machine)
            need -= per_machine * times
        waiting[item] = need
    patterns: Counter[Pattern] = Counter()
    for stack in range(stacks.size):
        if stacks.times[stack]:
            pattern = as_pattern(int(stacks.kind[stack]), stacks.counts[stack])
            patterns[pattern] += int(stacks.times[stack])
    return Packed(patterns, waiting, items.cost(patterns), method)


def best_first_fit(
    items: Items, *, demand: Ints | None = None, limit: Ints | None = None, quick: bool = False
) -> Packed:
    """Returns the cheapest first fit over all orders, rules and single machine types.

    A complete packing beats an incomplete one, and the result's method names the winning variant.
    *quick* tries only a few variants.
    """
    best: Packed | None = None
    rules = RULES if items.kinds <= _MANY_KINDS else {"per rest": RULES["per rest"]}
    for name in ("largest",) if quick else ORDERS:
        order = in_order(items, name)
        trials: list[tuple[str, Rule, list[int] | None]] = [(n, r, None) for n, r in rules.items()]
        if name in ("largest", "sum") and items.types <= 32 and not quick:
            suitable_types = np.flatnonzero(
                (items.max_counts[:, items.demand > 0] > 0).all(axis=1)
            ).tolist()
            trials += [
                (items.problem.machines[t].name, RULES["cheapest"], [t]) for t in suitable_types
            ]
        for rule_name, rule, types in trials:
            attempt = first_fit(
                items,
                order,
                rule,
                types=types,
                demand=demand,
                limit=limit,
                below=best.microusd if best is not None and best.is_complete else None,
                method=f"FFD by {name}, {rule_name}",
            )
            if best is None or (attempt.unplaced.sum(), attempt.microusd) < (
                best.unplaced.sum(),
                best.microusd,
            ):
                best = attempt
    assert best is not None
    return best


def completed(
    items: Items, patterns: Mapping[Pattern, int], method: str, *, limit: Ints | None = None
) -> Packed:
    """Returns *patterns* plus additional machines for the remaining items, packed by first fit."""
    limit = items.limit if limit is None else limit
    placed = np.zeros_like(items.demand)
    machine_counts = np.zeros(items.types, np.int64)
    for (kind, counts), times in patterns.items():
        machine_counts[kind] += times
        for item, count in counts:
            placed[item] += count * times
    free = np.where(limit >= UNLIMITED, limit, np.maximum(0, limit - machine_counts))
    rest = np.maximum(0, items.demand - placed)
    tail = best_first_fit(items, demand=rest, limit=free, quick=items.kinds > _MANY_KINDS)
    total = Counter(patterns)
    total.update(tail.patterns)
    return Packed(total, tail.unplaced, items.cost(total), method)


_A_STEP = 0.3  # fraction of the order by which an unplaced item moves forward


def squeaky_wheel_fit(
    items: Items, start: Packed, expired: Callable[[], bool], *, trials: int, atleast: int
) -> Packed:
    """Repeats first fit up to *trials* times, moving unplaced items towards the front.

    Returns the packing with the fewest unplaced items, or *start* if none is better. Stops at the
    first complete packing, or when *expired* after at least *atleast* trials.
    """
    best = start
    rank = 1 - np.argsort(in_order(items, "sum")) / max(1, items.kinds)
    places = (np.minimum(items.limit, items.demand.sum())[:, None] * items.max_counts).sum(axis=0)
    confined = (items.limit[:, None] * (items.max_counts > 0)).sum(axis=0) < UNLIMITED
    tight = np.where(confined, items.demand / np.maximum(1, places), 0.0)
    priority = rank + tight + confined
    priority[start.unplaced > 0] += _A_STEP
    rules = list(RULES.values())
    for trial in range(trials):
        if trial >= atleast and expired():
            break
        attempt = first_fit(
            items,
            np.argsort(-priority, kind="stable").tolist(),
            rules[trial % len(rules)],
            method="FFD by insistence",
        )
        if attempt.unplaced.sum() < best.unplaced.sum():
            best = attempt
        if attempt.is_complete:
            return attempt
        priority[attempt.unplaced > 0] += _A_STEP
    return best


def cosine_fit(
    items: Items, mix: Ints, expired: Callable[[], bool], order: str = "largest"
) -> Packed | None:
    """Places items one by one on *mix* machines of each type. Items that do not fit remain.

    Returns None if there are too many items, streams share loads, or time runs out.
    """
    size = int(mix.sum())
    steps = int(items.demand.sum())
    if steps > _MAX_STEPS or items.uses.any() or size * items.kinds > _MAX_CELLS or not size:
        return None
    kinds = np.repeat(np.arange(items.types), mix)
    spare = items.room[kinds].astype(np.int64)
    counts = np.zeros((size, items.kinds), np.int32)
    needs = None if items.same_need else np.stack(items.need)
    total = items.demand @ items.need[0]
    scale = 1.0 / np.maximum(1, np.maximum(total, mix @ items.room))
    unplaced, conflicts = np.zeros(items.kinds, np.int64), items.conflicts
    for item in in_order(items, order):
        if expired():
            return None
        max_counts = items.max_counts[kinds, item]
        need = items.need[0][item] if needs is None else needs[kinds, item]
        for placed in range(int(items.demand[item])):
            free = (spare >= need).all(axis=1) & (counts[:, item] < max_counts)
            if item in conflicts:
                free &= ~(counts[:, conflicts[item]] > 0).any(axis=1)
            rows = np.flatnonzero(free)
            if not len(rows):
                unplaced[item] = items.demand[item] - placed
                break
            scaled_spare = spare[rows] * scale
            own = (need if needs is None else need[rows]) * scale
            length = np.sqrt((scaled_spare * scaled_spare).sum(axis=1)) + 1e-300
            row = rows[np.argmax((scaled_spare * own).sum(axis=1) / length)]
            spare[row] -= need if needs is None else need[row]
            counts[row, item] += 1
    patterns: Counter[Pattern] = Counter()
    for row in range(size):
        if counts[row].any():
            patterns[as_pattern(int(kinds[row]), counts[row])] += 1
    return Packed(patterns, unplaced, items.cost(patterns), "cosine fit")


def fit_cheapest_mix(items: Items, expired: Callable[[], bool]) -> Packed | None:
    """Returns the cosine fit for the cheapest machine mix that holds all or nearly all items.

    Mixes are tried cheapest first. Unplaced items go on additional machines by first fit, and the
    cheapest result wins. For very large inputs, one part is packed and repeated before the
    remainder is packed, so a million streams take no longer than thousands. If streams share loads,
    every machine reserves capacity for all loads. Returns None if no packing was found.
    """
    if items.uses.any():
        packed = fit_cheapest_mix(_without_loads(items), expired)
        return packed and completed(items, packed.patterns, packed.method)
    times = -(-int(items.demand.sum()) // _PART)
    if times > 1 and items.demand.max(initial=0) >= times:
        part = _with_demand(items, items.demand // times, items.limit // times)
        packed = fit_cheapest_mix(part, expired)
        if packed is None:
            return None
        patterns = Counter({pattern: count * times for pattern, count in packed.patterns.items()})
        return completed(items, patterns, "cosine fit, repeated")
    cuts = resource_cuts(items)
    if (split := split_cut(items, seconds=_SPLIT_SECONDS)) is not None:
        cuts.append(split)
    best: Packed | None = None
    for inflated in _INFLATED:
        mix = best_mix(items, [Cut(c.holds, c.value * (1 + inflated)) for c in cuts], seconds=0.5)
        if mix is None or (best and int(mix.machines @ items.price) >= best.microusd):
            break
        for order in ("largest", "sum"):
            packed = cosine_fit(items, mix.machines, expired, order)
            if packed is None:
                return best
            if not inflated and not packed.is_complete:
                packed = exchange(items, mix.machines, packed, expired) or packed
            complete = (
                packed if packed.is_complete else completed(items, packed.patterns, packed.method)
            )
            if complete.is_complete and (best is None or complete.microusd < best.microusd):
                best = complete
            if packed.is_complete:
                return best
    return best


def _without_loads(items: Items) -> Items:
    """Returns *items* without shared loads, subtracting all loads from each machine's capacity."""
    room = np.maximum(0, items.room - items.loads.sum(axis=0))
    return replace(items, room=room, uses=np.zeros_like(items.uses))


def _with_demand(items: Items, demand: Ints, limit: Ints) -> Items:
    limit = np.where(items.limit >= UNLIMITED, items.limit, limit)
    return replace(
        items, demand=demand, limit=limit, max_counts=np.minimum(items.max_counts, demand)
    )


def exchange(items: Items, mix: Ints, start: Packed, expired: Callable[[], bool]) -> Packed | None:
    """Packs all items on *mix* machines of each type, starting from the packing *start*.

    *start* must not exceed *mix*. Returns None if no packing is found, or if the problem has
    unsupported rules (shared loads, anti-affinity, per-device requirements).
    """
    types = np.repeat(np.arange(items.types), mix)
    if not items.has_no_rules or not items.same_need or items.kinds > _MAX_KINDS:
        return None
    if not 1 < len(types) <= _MAX_MACHINES:
        return None
    need, room, max_counts = items.need[0], items.room[types], items.max_counts[types]
    rng = np.random.default_rng(1)
    scale = np.maximum(1.0, room.max(axis=0))
    counts = _spread(items, types, start)
    for item in np.repeat(np.arange(items.kinds), start.unplaced):
        spare = (room - counts @ need) / scale
        added_penalty = _penalty(spare - need[item] / scale) - _penalty(spare)
        counts[
            np.argmin(np.where(counts[:, item] < max_counts[:, item], added_penalty, np.inf)), item
        ] += 1
    unit_vectors = np.eye(items.kinds, dtype=np.int64)
    pairs = [
        unit_vectors[i] + unit_vectors[j]
        for i, j in combinations_with_replacement(range(items.kinds), 2)
    ]
    sets = np.array([0 * unit_vectors[0], *unit_vectors, *pairs])
    rests = np.zeros((len(types), len(types)), np.int64)  # tabu until this round
    rounds, best_excess, since = 0, np.inf, 0
    while True:
        rounds += 1
        free = room - counts @ need
        overfull = np.flatnonzero((free < 0).any(axis=1))
        if not len(overfull):
            return _to_packed(items, types, counts)
        excess = -float((np.minimum(free, 0) / scale).sum())
        if excess < best_excess:
            best_excess, since = excess, rounds
        if expired() or rounds - since > _MAX_STALLED_ROUNDS:
            return None
        row = int(rng.choice(overfull))
        others = np.flatnonzero((rests[row] <= rounds) & (np.arange(len(types)) != row))
        outgoing = rng.permutation(sets[(sets <= counts[row]).all(axis=1)])[:_OUTGOING_SETS]
        incoming = rng.permutation(sets)[:_INCOMING_SETS]
        # Axes: set given, other machine, set taken.
        change = (outgoing[:, None, :] - incoming[None, :, :]) @ need / scale
        spare = free / scale
        added_penalty = _penalty(spare[row] + change)[:, None] + _penalty(
            spare[others, None] - change[:, None]
        )
        added_penalty -= _penalty(spare[others])[:, None]
        is_available = (incoming <= counts[others, None]).all(axis=2)
        added_penalty[:, ~is_available] = np.inf
        added_penalty[np.broadcast_to(~change.any(axis=2)[:, None], added_penalty.shape)] = np.inf
        for choice in np.argsort(added_penalty, axis=None)[:16] if added_penalty.size else ():
            outgoing_index, other, incoming_index = np.unravel_index(choice, added_penalty.shape)
            pair = [row, int(others[other])]
            moved = outgoing[outgoing_index] - incoming[incoming_index]
            after = counts[pair] + np.array([-moved, moved])
            if (
                np.isfinite(added_penalty[outgoing_index, other, incoming_index])
                and (after <= max_counts[pair]).all()
            ):
                counts[pair] = after
                rests[pair, pair[::-1]] = rounds + 1 + rng.integers(*_RESTS)
                break


def _spread(items: Items, types: Ints, start: Packed) -> Ints:
    """Returns the items on each machine of *start*, shape (machines, kinds)."""
    counts = np.zeros((len(types), items.kinds), np.int64)
    free = [list(np.flatnonzero(types == kind)) for kind in range(items.types)]
    for pattern, times in start.patterns.items():
        for _ in range(times):
            counts[free[pattern[0]].pop()] = items.dense(pattern)
    return counts


def _to_packed(items: Items, types: Ints, counts: Ints) -> Packed:
    patterns: Counter[Pattern] = Counter(
        as_pattern(int(kind), item_counts)
        for kind, item_counts in zip(types, counts, strict=True)
        if item_counts.any()
    )
    return Packed(patterns, np.zeros_like(items.demand), items.cost(patterns), "exchanges")


def _penalty(spare: Floats) -> Floats:
    """Returns the excess over capacity, minus a bonus for concentrated free capacity."""
    room = np.maximum(spare, 0).sum(axis=-1)
    penalties: Floats = -np.minimum(spare, 0).sum(axis=-1) - _SLACK * room * room
    return penalties
