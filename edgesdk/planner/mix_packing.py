"""Packs items on a fixed mix of machines, by cosine fit and by exchanges between machines.

**Cosine fit** takes a fixed set of machines and places each item, in order of size, on the machine
whose free capacity best matches the item's proportions, so that no resource runs out before the
others. It is a vector heuristic in the style of Panigrahy, Talwar, Uyeda and Wieder (2011).

**Exchanges** pack nearly full machines. All items are assigned first, exceeding capacity where
necessary. Small sets of items are then swapped between two machines, always choosing the swap that
leaves the least excess. A pair of machines that has just swapped is tabu for a few rounds (for one
resource, this is the tabu search of Alvim, Ribeiro, Glover and Aloise 2004).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import combinations_with_replacement
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.bounds import Cut, best_mix, resource_cuts, split_cut
from edgesdk.planner.heuristics import Packed, completed, in_order
from edgesdk.planner.items import UNLIMITED, Floats, Ints, Items, Pattern, as_pattern

# Cosine fit
_MAX_COSINE_ITEMS = 12_000  # it places them singly; above this, column generation works better
_MAX_COSINE_CELLS = 30_000_000  # machines times kinds
_PART_ITEMS = 6000  # above this, one part is packed and repeated
_SPLIT_SECONDS = 1.0
_MIX_SECONDS = 0.5
# Shares of spare capacity with which machine mixes are tried.
_HEADROOMS = (0.0, 0.003, 0.01, 0.02, 0.03, 0.04, 0.06, 0.08, 0.12, 0.2, 0.3)

# Exchanges
_MAX_EXCHANGE_KINDS = 40
_MAX_EXCHANGE_MACHINES = 500
_MAX_STALLED_ROUNDS = 100  # rounds without reducing the excess
_OUTGOING_SETS = 24  # item sets examined per round
_INCOMING_SETS = 40
_SWAPS_CHECKED = 16  # the best swaps of a round are checked against the kinds' limits
_TABU_ROUNDS = (2, 9)  # the range of rounds for which a pair is tabu
_SLACK_WEIGHT = 0.01  # of concentrated free capacity, relative to the excess


def cosine_fit(
    items: Items, mix: Ints, expired: Callable[[], bool], order: str = "largest"
) -> Packed | None:
    """Places items one by one on *mix* machines of each type. Items that do not fit remain.

    Returns None if there are too many items, streams share loads, or time runs out.
    """
    machine_count = int(mix.sum())
    if not machine_count or items.uses.any():
        return None
    if items.demand.sum() > _MAX_COSINE_ITEMS or machine_count * items.kinds > _MAX_COSINE_CELLS:
        return None

    types = np.repeat(np.arange(items.types), mix)
    free = items.room[types].astype(np.int64)
    counts = np.zeros((machine_count, items.kinds), np.int32)
    unplaced = np.zeros(items.kinds, np.int64)
    needs_by_type = None if items.same_need else np.stack(items.need)
    total_need = items.demand @ items.need[0]
    scale = 1.0 / np.maximum(1, np.maximum(total_need, mix @ items.room))

    for kind in in_order(items, order):
        if expired():
            return None
        max_counts = items.max_counts[types, kind]
        # One row for all machines, or one for each.
        need = items.need[0][kind] if needs_by_type is None else needs_by_type[types, kind]

        for placed_count in range(int(items.demand[kind])):
            has_room = (free >= need).all(axis=1) & (counts[:, kind] < max_counts)
            if kind in items.conflicts:
                has_room &= ~(counts[:, items.conflicts[kind]] > 0).any(axis=1)
            rows = np.flatnonzero(has_room)
            if not len(rows):
                unplaced[kind] = items.demand[kind] - placed_count
                break

            row_needs = need if items.same_need else need[rows]
            row = rows[_best_aligned(free[rows] * scale, row_needs * scale)]
            free[row] -= need if items.same_need else need[row]
            counts[row, kind] += 1

    patterns = _patterns_of(types, counts)
    return Packed(patterns, unplaced, items.cost(patterns), "cosine fit")


def _best_aligned(capacities: Floats, needs: Floats) -> int:
    """Returns the row of *capacities* on whose direction *needs* has the longest projection."""
    lengths = np.sqrt((capacities * capacities).sum(axis=1)) + 1e-300  # never zero
    return int(np.argmax((capacities * needs).sum(axis=1) / lengths))


def _patterns_of(types: Ints, counts: NDArray[np.integer[Any]]) -> Counter[Pattern]:
    """Counts the patterns of the machines that are not empty. *counts* is (machines, kinds)."""
    patterns: Counter[Pattern] = Counter()
    for machine_type, item_counts in zip(types, counts, strict=True):
        if item_counts.any():
            patterns[as_pattern(int(machine_type), item_counts)] += 1
    return patterns


def fit_cheapest_mix(items: Items, expired: Callable[[], bool]) -> Packed | None:
    """Returns the cosine fit for the cheapest machine mix that holds all or nearly all items.

    Mixes are tried cheapest first. Unplaced items go on additional machines by first fit, and the
    cheapest result wins. For very large inputs, one part is packed and repeated before the
    remainder is packed, so a million streams take no longer than thousands. If streams share loads,
    every machine reserves capacity for all loads. Returns None if no packing was found.
    """
    if items.uses.any():
        packed = fit_cheapest_mix(_without_loads(items), expired)
        if packed is None:
            return None
        return completed(items, packed.patterns, packed.method)

    part_count = math.ceil(int(items.demand.sum()) / _PART_ITEMS)
    if part_count > 1 and items.demand.max(initial=0) >= part_count:
        packed = fit_cheapest_mix(_one_part(items, part_count), expired)
        if packed is None:
            return None
        patterns = {pattern: count * part_count for pattern, count in packed.patterns.items()}
        return completed(items, patterns, "cosine fit, repeated")

    return _fit_growing_mixes(items, expired)


def _fit_growing_mixes(items: Items, expired: Callable[[], bool]) -> Packed | None:
    cuts = resource_cuts(items)
    cut_of_split = split_cut(items, seconds=_SPLIT_SECONDS)
    if cut_of_split is not None:
        cuts.append(cut_of_split)

    best: Packed | None = None
    for headroom in _HEADROOMS:
        stricter_cuts = [Cut(cut.holds, cut.value * (1 + headroom)) for cut in cuts]
        mix = best_mix(items, stricter_cuts, seconds=_MIX_SECONDS)
        if mix is None or (best and int(mix.machines @ items.price) >= best.microusd):
            break

        for order in ("largest", "sum"):
            packed = cosine_fit(items, mix.machines, expired, order)
            if packed is None:
                return best
            if not headroom and not packed.is_complete:
                packed = exchange(items, mix.machines, packed, expired) or packed

            candidate = packed
            if not packed.is_complete:
                candidate = completed(items, packed.patterns, packed.method)
            if candidate.is_complete and (best is None or candidate.microusd < best.microusd):
                best = candidate
            if packed.is_complete:  # larger mixes only cost more
                return best
    return best


def _without_loads(items: Items) -> Items:
    """Returns *items* without shared loads, subtracting all loads from each machine's capacity."""
    room = np.maximum(0, items.room - items.loads.sum(axis=0))
    return replace(items, room=room, uses=np.zeros_like(items.uses))


def _one_part(items: Items, part_count: int) -> Items:
    """Returns *items* with the demand and the machines of one of *part_count* equal parts."""
    demand = items.demand // part_count
    limit = np.where(items.limit >= UNLIMITED, items.limit, items.limit // part_count)
    return replace(
        items, demand=demand, limit=limit, max_counts=np.minimum(items.max_counts, demand)
    )


def exchange(items: Items, mix: Ints, start: Packed, expired: Callable[[], bool]) -> Packed | None:
    """Packs all items on *mix* machines of each type, starting from the packing *start*.

    *start* must not exceed *mix*. Returns None if no packing is found, or if the problem has
    unsupported rules (shared loads, anti-affinity, per-device requirements).
    """
    types = np.repeat(np.arange(items.types), mix)
    if not items.has_no_rules or not items.same_need or items.kinds > _MAX_EXCHANGE_KINDS:
        return None
    if not 1 < len(types) <= _MAX_EXCHANGE_MACHINES:
        return None

    search = _ExchangeSearch(items, types, start)
    if not search.run(expired):
        return None
    patterns = _patterns_of(types, search.counts)
    return Packed(patterns, np.zeros_like(items.demand), items.cost(patterns), "exchanges")


class _ExchangeSearch:
    """The tabu search of :func:`exchange`, for machines of the given *types*.

    counts: (machines, kinds), the items on each machine. Every item is placed from the start.
    """

    def __init__(self, items: Items, types: Ints, start: Packed) -> None:
        self._need = items.need[0]
        self._room = items.room[types]
        self._max_counts = items.max_counts[types]
        self._scale = np.maximum(1.0, self._room.max(axis=0))
        self._item_sets = _sets_of_up_to_two(items.kinds)
        self._tabu_until_round = np.zeros((len(types), len(types)), np.int64)
        self._rng = np.random.default_rng(1)

        self.counts = _counts_per_machine(items, types, start)
        for kind in np.repeat(np.arange(items.kinds), start.unplaced).tolist():
            self._place_with_least_excess(kind)

    def run(self, expired: Callable[[], bool]) -> bool:
        """Swaps items until no machine is overfull, and returns whether that was reached."""
        least_excess = np.inf
        last_gain_round = 0
        round_number = 0
        while True:
            round_number += 1
            free = self._room - self.counts @ self._need
            overfull_rows = np.flatnonzero((free < 0).any(axis=1))
            if not len(overfull_rows):
                return True

            excess = -float((np.minimum(free, 0) / self._scale).sum())
            if excess < least_excess:
                least_excess = excess
                last_gain_round = round_number
            if expired() or round_number - last_gain_round > _MAX_STALLED_ROUNDS:
                return False

            row = int(self._rng.choice(overfull_rows))
            self._make_best_swap(row, free / self._scale, round_number)

    def _place_with_least_excess(self, kind: int) -> None:
        spare = (self._room - self.counts @ self._need) / self._scale
        added_penalty = _penalty(spare - self._need[kind] / self._scale) - _penalty(spare)
        is_below_limit = self.counts[:, kind] < self._max_counts[:, kind]
        row = np.argmin(np.where(is_below_limit, added_penalty, np.inf))
        self.counts[row, kind] += 1

    def _make_best_swap(self, row: int, spare: Floats, round_number: int) -> None:
        """Swaps a set of the items of machine *row* for a set of another machine, if any can be."""
        is_partner = self._tabu_until_round[row] <= round_number
        is_partner[row] = False
        partners = np.flatnonzero(is_partner)
        own_sets = self._item_sets[(self._item_sets <= self.counts[row]).all(axis=1)]
        outgoing = self._rng.permutation(own_sets)[:_OUTGOING_SETS]
        incoming = self._rng.permutation(self._item_sets)[:_INCOMING_SETS]
        penalties = self._swap_penalties(row, partners, outgoing, incoming, spare)

        for swap in np.argsort(penalties, axis=None)[:_SWAPS_CHECKED]:
            outgoing_index, partner_index, incoming_index = np.unravel_index(swap, penalties.shape)
            pair = [row, int(partners[partner_index])]
            moved_counts = outgoing[outgoing_index] - incoming[incoming_index]
            new_counts = self.counts[pair] + np.array([-moved_counts, moved_counts])
            if np.isfinite(penalties.flat[swap]) and (new_counts <= self._max_counts[pair]).all():
                self.counts[pair] = new_counts
                tabu_rounds = self._rng.integers(*_TABU_ROUNDS)
                self._tabu_until_round[pair, pair[::-1]] = round_number + 1 + tabu_rounds
                return

    def _swap_penalties(
        self, row: int, partners: Ints, outgoing: Ints, incoming: Ints, spare: Floats
    ) -> Floats:
        """Returns the penalty after each swap, shape (outgoing, partners, incoming).

        It is infinite if the partner lacks the incoming set, or if the swap changes nothing.
        """
        freed = (outgoing[:, None, :] - incoming[None, :, :]) @ self._need / self._scale
        own_penalties = _penalty(spare[row] + freed)[:, None]
        partner_penalties = _penalty(spare[partners, None] - freed[:, None])
        penalties = own_penalties + partner_penalties
        penalties -= _penalty(spare[partners])[:, None]

        partner_has_set = (incoming <= self.counts[partners, None]).all(axis=2)
        penalties[:, ~partner_has_set] = np.inf
        changes_nothing = ~freed.any(axis=2)[:, None]
        penalties[np.broadcast_to(changes_nothing, penalties.shape)] = np.inf
        return penalties


def _sets_of_up_to_two(kind_count: int) -> Ints:
    """Returns the counts of every set of no, one or two items, shape (sets, kinds)."""
    singles = np.eye(kind_count, dtype=np.int64)
    pairs = [first + second for first, second in combinations_with_replacement(singles, 2)]
    return np.array([np.zeros(kind_count, np.int64), *singles, *pairs])


def _counts_per_machine(items: Items, types: Ints, start: Packed) -> Ints:
    """Returns the items on each machine of *start*, shape (machines, kinds)."""
    empty_rows = [
        list(np.flatnonzero(types == machine_type)) for machine_type in range(items.types)
    ]
    counts = np.zeros((len(types), items.kinds), np.int64)
    for pattern, times in start.patterns.items():
        machine_type, _ = pattern
        for _ in range(times):
            counts[empty_rows[machine_type].pop()] = items.dense(pattern)
    return counts


def _penalty(spare: Floats) -> Floats:
    """Returns the excess over capacity, minus a bonus for concentrated free capacity."""
    excess = -np.minimum(spare, 0).sum(axis=-1)
    room = np.maximum(spare, 0).sum(axis=-1)
    penalties: Floats = excess - _SLACK_WEIGHT * room * room
    return penalties
