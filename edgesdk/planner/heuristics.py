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

_MOST_STEPS = 12_000  # one item per step; above this, column generation works better
_MOST_CELLS = 30_000_000
_PART = 6000  # items packed individually; above this, one part is packed and repeated
_SPLIT_SECONDS = 1.0
_INFLATED = (0.0, 0.003, 0.01, 0.02, 0.03, 0.04, 0.06, 0.08, 0.12, 0.2, 0.3)
_MOST_KINDS, _MOST_MACHINES = 40, 500
_PATIENCE = 100  # rounds without reducing the excess
_GIVEN, _TAKEN = 24, 40  # item sets examined per round
_RESTS = (2, 9)  # rounds for which a pair is tabu
_SLACK = 0.01  # weight of concentrated free capacity, relative to the excess
_MANY_KINDS = 300  # Above this, only one rule is tried, and only one order for a remainder.


@dataclass(frozen=True)
class Packed:
    """Patterns with their machine counts, and the number of unplaced items of each kind."""

    patterns: Mapping[Pattern, int]
    left: Ints
    microusd: int
    method: str

    @property
    def whole(self) -> bool:
        return not self.left.any()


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
    found: list[int] = np.argsort(-ORDERS[order](sizes(items)), kind="stable").tolist()
    return found


Rule = Callable[[Items, Ints, int, Ints], NDArray[Any]]
RULES: dict[str, Rule] = {
    "cheapest": lambda items, types, item, waiting: items.price[types],
    "per item": lambda items, types, item, waiting: items.price[types] / items.most[types, item],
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


class OpenMachines:
    """The free capacity of open machines. Row i represents *times[i]* identical machines.

    The arrays grow by doubling. Not thread-safe.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self.size = 0
        self.kind = np.zeros(64, np.int64)
        self.times = np.zeros(64, np.int64)
        self.left = np.zeros((64, items.room.shape[1]), np.int64)
        self.counts = np.zeros((64, items.kinds), np.int64 if items.kinds < 256 else np.int32)

    def append(self, kind: int, times: int, like: int | None = None) -> int:
        """Adds an empty row, or a copy of row *like*, and returns its index."""
        if self.size == len(self.kind):
            for name in ("kind", "times", "left", "counts"):
                old = getattr(self, name)
                setattr(self, name, np.concatenate([old, np.zeros_like(old)]))
        row = self.size
        self.size += 1
        self.kind[row], self.times[row] = kind, times
        if like is None:
            self.left[row] = self._items.room[kind]
        else:
            self.left[row] = self.left[like]
            self.counts[row] = self.counts[like]
        return row

    def fitting(self, item: int) -> Ints:
        """Returns, for each row, how many more of *item* fit on one machine."""
        items, end = self._items, self.size
        kinds, left, counts = self.kind[:end], self.left[:end], self.counts[:end]
        if items.uses[item].any():
            left = left - (items.uses[item] & ~((counts > 0) @ items.uses)) @ items.loads
        if items.same_need:
            needs = items.need[0][item]
            there = np.flatnonzero((left >= needs).all(axis=1))
            needs = needs[None, :]
        else:
            needs = np.array([items.need[k][item] for k in kinds]).reshape(len(kinds), -1)
            there = np.flatnonzero((left >= needs).all(axis=1))
            needs = needs[there]
        fit = np.zeros(len(kinds), np.int64)
        if not len(there):
            return fit
        shares = np.where(needs > 0, left[there] // np.maximum(needs, 1), UNLIMITED)
        fit[there] = shares.min(axis=1, initial=int(UNLIMITED))
        fit = np.minimum(fit, items.most[kinds, item] - counts[:, item])
        if item in items.apart:
            fit[(counts[:, items.apart[item]] > 0).any(axis=1)] = 0
        found: Ints = np.maximum(fit, 0).astype(np.int64)
        return found

    def put(self, row: int, item: int, each: int) -> None:
        """Adds *each* of *item* to every machine of the row. A negative count removes items."""
        self.counts[row, item] += each
        if self._items.uses.size:
            self.recount(row)
        else:
            self.left[row] -= self._items.need[self.kind[row]][item] * each

    def recount(self, row: int) -> None:
        """Recomputes the row's free capacity from its contents."""
        kind = int(self.kind[row])
        self.left[row] = self._items.room[kind] - self._items.used(kind, self.counts[row])

    def fill(self, row: int, item: int, each: int, waiting: int) -> int:
        """Adds up to *each* of *item* to every machine of the row; returns the number left."""
        full, rest = divmod(waiting, each)
        times = int(self.times[row])
        if full >= times:
            self.put(row, item, each)
            return waiting - each * times
        self.times[row] = full
        if rest:
            self.put(self.append(int(self.kind[row]), 1, like=row), item, rest)
        if times - full - (rest > 0):
            self.append(int(self.kind[row]), times - full - (rest > 0), like=row)
        if full:
            self.put(row, item, each)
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
            candidates = np.flatnonzero(usable & (free > 0) & (items.most[:, item] > 0))
            if not len(candidates):
                break
            existing = candidates[items.price[candidates] == 0]
            waiting[item] = need
            candidates = existing if len(existing) else candidates
            kind = int(candidates[np.argmin(rule(items, candidates, item, waiting))])
            each = min(int(items.most[kind, item]), need)
            times = max(1, min(int(free[kind]), need // each))
            free[kind] -= times
            cost += int(items.price[kind]) * times
            stacks.put(stacks.append(kind, times), item, each)
            need -= each * times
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
            able = np.flatnonzero((items.most[:, items.demand > 0] > 0).all(axis=1)).tolist()
            trials += [(items.problem.machines[t].name, RULES["cheapest"], [t]) for t in able]
        for rule_name, rule, types in trials:
            found = first_fit(
                items,
                order,
                rule,
                types=types,
                demand=demand,
                limit=limit,
                below=best.microusd if best is not None and best.whole else None,
                method=f"FFD by {name}, {rule_name}",
            )
            if best is None or (found.left.sum(), found.microusd) < (
                best.left.sum(),
                best.microusd,
            ):
                best = found
    assert best is not None
    return best


def completed(
    items: Items, patterns: Mapping[Pattern, int], method: str, *, limit: Ints | None = None
) -> Packed:
    """Returns *patterns* plus additional machines for the remaining items, packed by first fit."""
    limit = items.limit if limit is None else limit
    held = np.zeros_like(items.demand)
    there = np.zeros(items.types, np.int64)
    for (kind, counts), times in patterns.items():
        there[kind] += times
        for item, count in counts:
            held[item] += count * times
    free = np.where(limit >= UNLIMITED, limit, np.maximum(0, limit - there))
    rest = np.maximum(0, items.demand - held)
    tail = best_first_fit(items, demand=rest, limit=free, quick=items.kinds > _MANY_KINDS)
    total = Counter(patterns)
    total.update(tail.patterns)
    return Packed(total, tail.left, items.cost(total), method)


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
    places = (np.minimum(items.limit, items.demand.sum())[:, None] * items.most).sum(axis=0)
    confined = (items.limit[:, None] * (items.most > 0)).sum(axis=0) < UNLIMITED
    tight = np.where(confined, items.demand / np.maximum(1, places), 0.0)
    priority = rank + tight + confined
    priority[start.left > 0] += _A_STEP
    rules = list(RULES.values())
    for trial in range(trials):
        if trial >= atleast and expired():
            break
        found = first_fit(
            items,
            np.argsort(-priority, kind="stable").tolist(),
            rules[trial % len(rules)],
            method="FFD by insistence",
        )
        if found.left.sum() < best.left.sum():
            best = found
        if found.whole:
            return found
        priority[found.left > 0] += _A_STEP
    return best


def cosine_fit(
    items: Items, mix: Ints, expired: Callable[[], bool], order: str = "largest"
) -> Packed | None:
    """Places items one by one on *mix* machines of each type. Items that do not fit remain.

    Returns None if there are too many items, streams share loads, or time runs out.
    """
    size = int(mix.sum())
    steps = int(items.demand.sum())
    if steps > _MOST_STEPS or items.uses.any() or size * items.kinds > _MOST_CELLS or not size:
        return None
    kinds = np.repeat(np.arange(items.types), mix)
    left = items.room[kinds].astype(np.int64)
    counts = np.zeros((size, items.kinds), np.int32)
    needs = None if items.same_need else np.stack(items.need)
    total = items.demand @ items.need[0]
    scale = 1.0 / np.maximum(1, np.maximum(total, mix @ items.room))
    over, apart = np.zeros(items.kinds, np.int64), items.apart
    for item in in_order(items, order):
        if expired():
            return None
        most = items.most[kinds, item]
        need = items.need[0][item] if needs is None else needs[kinds, item]
        for placed in range(int(items.demand[item])):
            free = (left >= need).all(axis=1) & (counts[:, item] < most)
            if item in apart:
                free &= ~(counts[:, apart[item]] > 0).any(axis=1)
            rows = np.flatnonzero(free)
            if not len(rows):
                over[item] = items.demand[item] - placed
                break
            there = left[rows] * scale
            own = (need if needs is None else need[rows]) * scale
            length = np.sqrt((there * there).sum(axis=1)) + 1e-300
            row = rows[np.argmax((there * own).sum(axis=1) / length)]
            left[row] -= need if needs is None else need[row]
            counts[row, item] += 1
    patterns: Counter[Pattern] = Counter()
    for row in range(size):
        if counts[row].any():
            patterns[as_pattern(int(kinds[row]), counts[row])] += 1
    return Packed(patterns, over, items.cost(patterns), "cosine fit")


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
        part = _less(items, items.demand // times, items.limit // times)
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
            if not inflated and not packed.whole:
                packed = exchange(items, mix.machines, packed, expired) or packed
            whole = packed if packed.whole else completed(items, packed.patterns, packed.method)
            if whole.whole and (best is None or whole.microusd < best.microusd):
                best = whole
            if packed.whole:
                return best
    return best


def _without_loads(items: Items) -> Items:
    """Returns *items* without shared loads, subtracting all loads from each machine's capacity."""
    room = np.maximum(0, items.room - items.loads.sum(axis=0))
    return replace(items, room=room, uses=np.zeros_like(items.uses))


def _less(items: Items, demand: Ints, limit: Ints) -> Items:
    limit = np.where(items.limit >= UNLIMITED, items.limit, limit)
    return replace(items, demand=demand, limit=limit, most=np.minimum(items.most, demand))


def exchange(items: Items, mix: Ints, start: Packed, expired: Callable[[], bool]) -> Packed | None:
    """Packs all items on *mix* machines of each type, starting from the packing *start*.

    *start* must not exceed *mix*. Returns None if no packing is found, or if the problem has
    unsupported rules (shared loads, anti-affinity, per-device requirements).
    """
    types = np.repeat(np.arange(items.types), mix)
    if not items.plain or not items.same_need or items.kinds > _MOST_KINDS:
        return None
    if not 1 < len(types) <= _MOST_MACHINES:
        return None
    need, room, most = items.need[0], items.room[types], items.most[types]
    rng = np.random.default_rng(1)
    scale = np.maximum(1.0, room.max(axis=0))
    counts = _spread(items, types, start)
    for item in np.repeat(np.arange(items.kinds), start.left):
        left = (room - counts @ need) / scale
        harm = _harm(left - need[item] / scale) - _harm(left)
        counts[np.argmin(np.where(counts[:, item] < most[:, item], harm, np.inf)), item] += 1
    one = np.eye(items.kinds, dtype=np.int64)
    pairs = [one[i] + one[j] for i, j in combinations_with_replacement(range(items.kinds), 2)]
    sets = np.array([0 * one[0], *one, *pairs])
    rests = np.zeros((len(types), len(types)), np.int64)  # tabu until this round
    turn, least, since = 0, np.inf, 0
    while True:
        turn += 1
        free = room - counts @ need
        over = np.flatnonzero((free < 0).any(axis=1))
        if not len(over):
            return _packed(items, types, counts)
        excess = -float((np.minimum(free, 0) / scale).sum())
        if excess < least:
            least, since = excess, turn
        if expired() or turn - since > _PATIENCE:
            return None
        row = int(rng.choice(over))
        others = np.flatnonzero((rests[row] <= turn) & (np.arange(len(types)) != row))
        given = rng.permutation(sets[(sets <= counts[row]).all(axis=1)])[:_GIVEN]
        taken = rng.permutation(sets)[:_TAKEN]
        # Axes: set given, other machine, set taken.
        change = (given[:, None, :] - taken[None, :, :]) @ need / scale
        left = free / scale
        harm = _harm(left[row] + change)[:, None] + _harm(left[others, None] - change[:, None])
        harm -= _harm(left[others])[:, None]
        there = (taken <= counts[others, None]).all(axis=2)
        harm[:, ~there] = np.inf
        harm[np.broadcast_to(~change.any(axis=2)[:, None], harm.shape)] = np.inf
        for choice in np.argsort(harm, axis=None)[:16] if harm.size else ():
            mine, other, theirs = np.unravel_index(choice, harm.shape)
            pair = [row, int(others[other])]
            moved = given[mine] - taken[theirs]
            after = counts[pair] + np.array([-moved, moved])
            if np.isfinite(harm[mine, other, theirs]) and (after <= most[pair]).all():
                counts[pair] = after
                rests[pair, pair[::-1]] = turn + 1 + rng.integers(*_RESTS)
                break


def _spread(items: Items, types: Ints, start: Packed) -> Ints:
    """Returns the items on each machine of *start*, shape (machines, kinds)."""
    counts = np.zeros((len(types), items.kinds), np.int64)
    free = [list(np.flatnonzero(types == kind)) for kind in range(items.types)]
    for pattern, times in start.patterns.items():
        for _ in range(times):
            counts[free[pattern[0]].pop()] = items.dense(pattern)
    return counts


def _packed(items: Items, types: Ints, counts: Ints) -> Packed:
    patterns: Counter[Pattern] = Counter(
        as_pattern(int(kind), there)
        for kind, there in zip(types, counts, strict=True)
        if there.any()
    )
    return Packed(patterns, np.zeros_like(items.demand), items.cost(patterns), "exchanges")


def _harm(left: Floats) -> Floats:
    """Returns the excess over capacity, minus a bonus for concentrated free capacity."""
    room = np.maximum(left, 0).sum(axis=-1)
    harm: Floats = -np.minimum(left, 0).sum(axis=-1) - _SLACK * room * room
    return harm
