"""Column generation: finds patterns that lower the cost, and a lower bound.

A pattern is a machine type with a count for each item kind. The master problem is a linear program
over patterns (Gilmore and Gomory 1961) that covers each item kind's demand within each machine
type's limit. Its duals assign a value to each item kind. For each machine type, a multidimensional
knapsack (the pricing problem) finds the most valuable pattern, which is added if its value exceeds
the machine's price. An upper bound on the pattern value gives a valid lower bound on the cost even
if the search is stopped early.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping

import numpy as np

from edgesdk.planner.bounds import Cut, LinearProgram, cut_bound
from edgesdk.planner.heuristics import Packed, completed
from edgesdk.planner.items import UNLIMITED, Floats, Ints, Items, Pattern, as_pattern

_EPS = 1e-7
_COUNT_TOLERANCE = 1e-6  # of the solver's fractional machine and item counts
_PRICING_SECONDS = 0.5
_MAX_ENUMERATED_ITEMS = 8  # per pattern
_MAX_ENUMERATION_WORK = 15_000_000
_EXACT_EVERY = 12  # rounds between exact pricing, which is slower but gives a bound
_PATTERNS_PER_ROUND = 32  # over all machine types
_UNCOVERED_ITEM_COST = 10.0  # machine prices are scaled to at most 1


class Columns:
    """The master problem, its patterns and the best *bound* so far. Not thread-safe.

    Its rows are the item kinds, followed by the machine types that have a limit. Its columns are
    one slack column per item kind, followed by the patterns.

    With *mix*, a machine count per type, it solves a feasibility problem instead: machines are
    free, and each uncovered item has a cost. A bound above zero proves that the mix is
    insufficient.
    """

    def __init__(self, items: Items, *, mix: Ints | None = None) -> None:
        self._items = items
        self._mix = mix

        # HiGHS fails on costs in the millions.
        highest_price = max(1, int(items.price.max()))
        self._price = items.price * (0.0 if mix is not None else 1 / highest_price)
        self._limit = items.limit if mix is None else mix
        self._limited_types = np.flatnonzero(self._limit < UNLIMITED)

        self._master = self._empty_program(presolve="off")
        for item in range(items.kinds):
            self._master.add(_UNCOVERED_ITEM_COST, [item], [1.0])
        self._pricers = [_pricer(items, machine_type) for machine_type in range(items.types)]

        self.patterns: dict[Pattern, float] = {}
        """The patterns found so far, and the machine count of each in the master's solution."""
        self.uncovered = math.inf
        """Items that the master's solution does not cover."""
        self.bound = 0.0
        self.cuts: list[Cut] = []

    def add(self, patterns: Iterable[Pattern]) -> int:
        """Adds *patterns* to the master and returns how many were new."""
        new = [pattern for pattern in dict.fromkeys(patterns) if pattern not in self.patterns]
        for pattern in new:
            self.patterns[pattern] = 0.0
            self._master.add(self._price[pattern[0]], *self._column(pattern))
        return len(new)

    def generate(self, expired: Callable[[], bool]) -> bool:
        """Adds patterns until none lowers the cost. Returns False if *expired* stopped it first."""
        items = self._items
        rounds = 0
        while True:
            rounds += 1
            item_values, thresholds = self._solve_master()
            if expired():
                return False
            added = self.add(self._greedy_patterns(item_values, thresholds))
            if added and rounds % _EXACT_EVERY:
                continue

            value_bounds = np.zeros(items.types)
            improving = []
            for machine_type, pricer in enumerate(self._pricers):
                counts, value_bounds[machine_type] = pricer.best_pattern(item_values)
                if counts is not None and counts @ item_values > thresholds[machine_type]:
                    improving.append(as_pattern(machine_type, counts))
                if expired():
                    return False
            self._add_cut(Cut(value_bounds, float(item_values @ items.demand)))
            if self._mix is not None and (self.bound > 0 or self.uncovered < _COUNT_TOLERANCE):
                return True  # the mix is proven insufficient, or sufficient
            if not self.add(improving):
                return True

    def rounded(self) -> Packed:
        """Rounds the master's solution down and packs the remainder by first fit."""
        machine_counts = {}
        for pattern, amount in self.patterns.items():
            if amount >= 1 - _COUNT_TOLERANCE:
                machine_counts[pattern] = int(amount + _COUNT_TOLERANCE)
        return completed(self._items, machine_counts, "columns, rounded", limit=self._limit)

    def choose(self, seconds: float, start: Mapping[Pattern, int] | None = None) -> Packed | None:
        """Returns the cheapest integer selection of patterns found within *seconds*, if any.

        *start* is a selection to start from.
        """
        items = self._items
        program = self._empty_program(mip_rel_gap=0.0, mip_abs_gap=0.9)
        for pattern in self.patterns:
            price = items.price[pattern[0]] / items.problem.price_step()
            program.add(price, *self._column(pattern), integer=True)
        if start is not None:
            program.begin_from(np.array([float(start.get(p, 0)) for p in self.patterns]))

        solution = program.solve(seconds)
        if not solution.feasible:
            return None
        counts = np.rint(solution.values).astype(int).tolist()
        chosen = {pattern: n for pattern, n in zip(self.patterns, counts, strict=True) if n}
        return completed(items, chosen, "columns, chosen", limit=self._limit)

    def _solve_master(self) -> tuple[Floats, Floats]:
        """Returns the dual value of each item kind, and for each machine type the value that a
        pattern must exceed to lower the cost."""
        kinds = self._items.kinds
        solution = self._master.solve()
        self.uncovered = float(solution.values[:kinds].sum())
        self.patterns = dict(zip(self.patterns, solution.values[kinds:].tolist(), strict=True))
        item_values = np.maximum(0.0, solution.duals[:kinds])
        limit_duals = np.zeros(self._items.types)  # negative for a type that is used up
        limit_duals[self._limited_types] = np.minimum(0.0, solution.duals[kinds:])
        return item_values, self._price - limit_duals + _EPS

    def _greedy_patterns(self, item_values: Floats, thresholds: Floats) -> Iterator[Pattern]:
        """Yields improving patterns. Those of one machine type have disjoint item kinds, to cover
        more kinds."""
        for machine_type, pricer in enumerate(self._pricers):
            unused_values = item_values.copy()
            for _ in range(max(1, _PATTERNS_PER_ROUND // self._items.types)):
                counts = pricer.greedy_pattern(unused_values)
                if counts @ unused_values <= thresholds[machine_type]:
                    break
                yield as_pattern(machine_type, counts)
                unused_values[counts > 0] = 0.0

    def _empty_program(self, **options: object) -> LinearProgram:
        limits = self._limit[self._limited_types]
        lower = np.concatenate([self._items.demand, np.full(len(limits), -np.inf)])
        upper = np.concatenate([np.full(self._items.kinds, np.inf), limits])
        return LinearProgram(lower, upper, **options)

    def _column(self, pattern: Pattern) -> tuple[list[int], list[float]]:
        """Returns the rows in which *pattern* has a coefficient, and the coefficients."""
        machine_type, item_counts = pattern
        rows = [item for item, _ in item_counts]
        coefficients = [float(count) for _, count in item_counts]
        if self._limit[machine_type] < UNLIMITED:
            rows.append(self._items.kinds + int(np.searchsorted(self._limited_types, machine_type)))
            coefficients.append(1.0)
        return rows, coefficients

    def _add_cut(self, cut: Cut) -> None:
        if cut.value <= 0:
            return
        self.cuts.append(cut)
        if self._mix is None:
            self.bound = max(self.bound, cut_bound(self._items, cut))
        else:
            self.bound = max(self.bound, cut.value * (1 - _EPS) - float(cut.holds @ self._mix))


def _pricer(items: Items, machine_type: int) -> _EnumeratingPricer | _KnapsackPricer:
    patterns = _enumerate_patterns(items, machine_type)
    if patterns is None:
        return _KnapsackPricer(items, machine_type)
    return _EnumeratingPricer(patterns)


def _enumerate_patterns(items: Items, machine_type: int) -> Ints | None:
    """Returns every pattern of *machine_type*, or None if there are too many or rules apply.

    Each row lists the item kinds of one pattern, and is padded with the number of kinds.
    """
    need = items.need[machine_type]
    max_counts = items.max_counts[machine_type]
    allowed_kinds = np.flatnonzero(max_counts > 0)

    # All patterns of one size, starting with the empty one, and the capacity that each leaves.
    patterns = np.zeros((1, 0), np.int64)
    free = items.room[machine_type][None, :]
    patterns_by_size = [patterns]
    while len(patterns) and len(allowed_kinds):
        size = patterns.shape[1]
        work = len(patterns) * len(allowed_kinds) * items.types
        if not items.has_no_rules or size == _MAX_ENUMERATED_ITEMS or work > _MAX_ENUMERATION_WORK:
            return None

        # Extend each pattern by one item, keeping the kinds in ascending order.
        fits = (free[:, None, :] >= need[allowed_kinds]).all(axis=2)
        if size:
            fits &= allowed_kinds >= patterns[:, -1:]
            counts = (patterns[:, :, None] == allowed_kinds).sum(axis=1)
            fits &= counts < max_counts[allowed_kinds]
        rows, columns = np.nonzero(fits)
        added_kinds = allowed_kinds[columns]
        free = free[rows] - need[added_kinds]
        patterns = np.column_stack([patterns[rows], added_kinds])
        patterns_by_size.append(patterns)

    max_size = len(patterns_by_size) - 1
    padded = []
    for size, same_size in enumerate(patterns_by_size):
        padding = ((0, 0), (0, max_size - size))
        padded.append(np.pad(same_size, padding, constant_values=items.kinds))
    return np.concatenate(padded)


class _EnumeratingPricer:
    """Finds the most valuable of the *patterns* from :func:`_enumerate_patterns`."""

    def __init__(self, patterns: Ints) -> None:
        self._patterns = patterns

    def best_pattern(self, item_values: Floats) -> tuple[Ints, float]:
        pattern_values = np.append(item_values, 0.0)[self._patterns].sum(axis=1)
        best = int(np.argmax(pattern_values))
        counts = np.bincount(self._patterns[best], minlength=len(item_values) + 1)[:-1]
        return counts, float(pattern_values[best]) * (1 + _EPS)

    def greedy_pattern(self, item_values: Floats) -> Ints:
        return self.best_pattern(item_values)[0]


class _KnapsackPricer:
    """Finds the most valuable pattern for one machine type, subject to the placement rules."""

    def __init__(self, items: Items, machine_type: int) -> None:
        self._items = items
        self._machine_type = machine_type
        self._needs = items.need[machine_type].tolist()
        self._program = _knapsack_program(items, machine_type)

    def greedy_pattern(self, item_values: Floats) -> Ints:
        """Returns a pattern with as many items as fit, in order of value per size."""
        items = self._items
        machine_type = self._machine_type
        capacity = items.room[machine_type] - items.loads.sum(axis=0)  # room for all shared loads
        sizes = (items.need[machine_type] / np.maximum(1, capacity)).sum(axis=1)
        max_counts = items.max_counts[machine_type]

        free = capacity.tolist()
        counts = np.zeros(items.kinds, np.int64)
        for item in np.argsort(-item_values / (sizes + 1e-9)).tolist():
            if item_values[item] <= 0 or min(free) < 0:
                break
            need = self._needs[item]
            count = int(max_counts[item])
            for available, needed in zip(free, need, strict=True):
                if needed:
                    count = min(count, available // needed)
            if count and not counts[items.conflicts.get(item, [])].any():
                counts[item] = count
                for resource, needed in enumerate(need):
                    free[resource] -= needed * count
        return counts

    def best_pattern(self, item_values: Floats) -> tuple[Ints | None, float]:
        """Returns the best pattern found, and an upper bound on the value of any pattern."""
        unit = max(float(item_values.max(initial=0.0)), 1e-300)
        self._program.set_costs(-item_values / unit)
        solution = self._program.solve(_PRICING_SECONDS)
        bound = -solution.bound * unit
        bound += abs(bound) * _EPS
        if not solution.feasible:
            return None, bound
        counts = np.rint(solution.values[: self._items.kinds]).astype(np.int64)
        if not self._items.fits(self._machine_type, counts):
            return None, bound
        return counts, max(bound, float(counts @ item_values))


def _knapsack_program(items: Items, machine_type: int) -> LinearProgram:
    """Returns the integer program whose first columns are the item counts of one machine.

    Further binary columns say whether each shared load is present, and whether each item kind with
    an anti-affinity rule is. The rows, in order, require that:

    - the resources suffice;
    - a shared load is present if an item uses it;
    - a kind with a rule is present if it has an item;
    - at most one of two conflicting kinds is present.
    """
    need = items.need[machine_type]
    capacity = items.room[machine_type]
    max_counts = items.max_counts[machine_type]
    scale = np.maximum(capacity, 1).astype(float)
    load_uses = np.argwhere(items.uses)  # pairs of item kind and shared load
    ruled_kinds = np.array(sorted(items.conflicts), np.int64)
    pairs = [
        (kind, other) for kind in ruled_kinds for other in items.conflicts[kind] if kind < other
    ]
    conflicts = np.array(pairs, np.int64).reshape(-1, 2)

    resource_rows = range(len(capacity))
    first_load_row = len(capacity)
    first_presence_row = first_load_row + len(load_uses)
    first_conflict_row = first_presence_row + len(ruled_kinds)
    linking_limits = np.zeros(len(load_uses) + len(ruled_kinds))
    upper = np.concatenate([capacity / scale, linking_limits, np.ones(len(conflicts))])
    program = LinearProgram(-np.inf, upper, mip_rel_gap=1e-5, mip_abs_gap=1e-9)

    for item in range(items.kinds):
        load_rows = first_load_row + np.flatnonzero(load_uses[:, 0] == item)
        presence_rows = first_presence_row + np.flatnonzero(ruled_kinds == item)
        rows = [*resource_rows, *load_rows, *presence_rows]
        coefficients = [*(need[item] / scale), *[1.0] * (len(load_rows) + len(presence_rows))]
        program.add(0.0, rows, coefficients, upper=float(max_counts[item]), integer=True)

    for load, load_need in enumerate(items.loads):
        uses = np.flatnonzero(load_uses[:, 1] == load)
        rows = [*resource_rows, *(first_load_row + uses)]
        coefficients = [*(load_need / scale), *(-np.maximum(1, max_counts[load_uses[uses, 0]]))]
        program.add(0.0, rows, coefficients, upper=1, integer=True)

    for index, item in enumerate(ruled_kinds.tolist()):
        conflict_rows = first_conflict_row + np.flatnonzero((conflicts == item).any(axis=1))
        rows = [first_presence_row + index, *conflict_rows]
        coefficients = [-max(1, int(max_counts[item])), *[1.0] * len(conflict_rows)]
        program.add(0.0, rows, coefficients, upper=1, integer=True)
    return program
