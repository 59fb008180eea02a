"""Column generation: finds patterns that lower the cost, and a lower bound.

The master problem is a linear program over patterns (Gilmore and Gomory 1961) that covers each
kind's demand within each type's limit. Its duals assign a value to each kind. For each machine
type, a multidimensional knapsack finds the most valuable pattern, which is added if its value
exceeds the machine's price. An upper bound on the pattern value gives a valid lower bound on the
cost even if the search is stopped early.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.bounds import Cut, LinearProgram, cut_bound
from edgesdk.planner.heuristics import Packed, completed
from edgesdk.planner.items import UNLIMITED, Items, Pattern, as_pattern

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

_EPS = 1e-7
_PRICING_SECONDS = 0.5
_MOST_ITEMS, _MOST_WORK = 8, 15_000_000  # limits for enumerating all patterns
_EXACT_EVERY = 12  # rounds between exact pricing, which is slower but gives a bound
_AT_ONCE = 32  # patterns added per round, over all types


class Columns:
    """The master problem, its patterns and the best *bound* so far. Not thread-safe.

    With *mix*, a machine count per type, it solves a feasibility problem instead: machines are
    free, and each uncovered item has a cost. A bound above zero proves that the mix is
    insufficient.
    """

    def __init__(self, items: Items, *, mix: Ints | None = None) -> None:
        self._items, self._mix = items, mix
        # HiGHS fails on costs in the millions.
        dearest = max(1, int(items.price.max()))
        self._price = items.price * (0.0 if mix is not None else 1 / dearest)
        self._limit = items.limit if mix is None else mix
        self._limited = np.flatnonzero(self._limit < UNLIMITED)
        self._master = self._rows(presolve="off")
        for item in range(items.kinds):
            self._master.add(10.0, [item], [1.0])
        self._pricers = [_pricer(items, kind) for kind in range(items.types)]
        self.patterns: dict[Pattern, float] = {}
        """The patterns found so far, and the machine count of each in the master's solution."""
        self.lacking = math.inf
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
        for turn in count(1):
            solved = self._master.solve()
            values = np.maximum(0.0, solved.duals[: items.kinds])
            rents = np.zeros(items.types)
            rents[self._limited] = np.minimum(0.0, solved.duals[items.kinds :])
            self.lacking = float(solved.values[: items.kinds].sum())
            amounts = solved.values[items.kinds :].tolist()
            self.patterns = dict(zip(self.patterns, amounts, strict=True))
            if expired():
                return False
            costs = self._price - rents + _EPS
            if self.add(self._guess(values, costs)) and turn % _EXACT_EVERY:
                continue
            holds = np.zeros(items.types)
            found = []
            for kind, pricer in enumerate(self._pricers):
                pattern, holds[kind] = pricer.price(values)
                if pattern is not None and pattern @ values > costs[kind]:
                    found.append(as_pattern(kind, pattern))
                if expired():
                    return False
            self._note(Cut(holds, float(values @ items.demand)))
            if self._mix is not None and (self.bound > 0 or self.lacking < 1e-6):
                return True
            if not self.add(found):
                return True
        raise AssertionError  # unreachable: the loop is infinite

    def _guess(self, values: Floats, costs: Floats) -> Iterator[Pattern]:
        """Yields improving patterns. Those of one type have disjoint kinds, to cover more kinds."""
        for kind, pricer in enumerate(self._pricers):
            left = values.copy()
            for _ in range(max(1, _AT_ONCE // self._items.types)):
                pattern = pricer.guess(left)
                if pattern @ left <= costs[kind]:
                    break
                yield as_pattern(kind, pattern)
                left[pattern > 0] = 0.0

    def rounded(self) -> Packed:
        """Rounds the master's solution down and packs the remainder by first fit."""
        whole = {p: int(a + 1e-6) for p, a in self.patterns.items() if a >= 1 - 1e-6}
        return completed(self._items, whole, "columns, rounded", limit=self._limit)

    def choose(self, seconds: float, start: Mapping[Pattern, int] | None = None) -> Packed | None:
        """Returns the cheapest integer selection of patterns found within *seconds*, if any.

        *start* is a selection to start from.
        """
        items = self._items
        program = self._rows(mip_rel_gap=0.0, mip_abs_gap=0.9)
        for pattern in self.patterns:
            price = items.price[pattern[0]] / items.problem.price_step()
            program.add(price, *self._column(pattern), whole=True)
        if start is not None:
            program.begin_from(np.array([float(start.get(p, 0)) for p in self.patterns]))
        solved = program.solve(seconds)
        if not solved.found:
            return None
        counts = np.rint(solved.values).astype(int).tolist()
        chosen = {p: n for p, n in zip(self.patterns, counts, strict=True) if n}
        return completed(items, chosen, "columns, chosen", limit=self._limit)

    def _rows(self, **options: object) -> LinearProgram:
        limits = self._limit[self._limited]
        lower = np.concatenate([self._items.demand, np.full(len(limits), -np.inf)])
        upper = np.concatenate([np.full(self._items.kinds, np.inf), limits])
        return LinearProgram(lower, upper, **options)

    def _column(self, pattern: Pattern) -> tuple[list[int], list[float]]:
        kind, counts = pattern
        rows, amounts = [item for item, _ in counts], [float(count) for _, count in counts]
        if self._limit[kind] < UNLIMITED:
            rows.append(self._items.kinds + int(np.searchsorted(self._limited, kind)))
            amounts.append(1.0)
        return rows, amounts

    def _note(self, cut: Cut) -> None:
        if cut.value <= 0:
            return
        self.cuts.append(cut)
        if self._mix is None:
            self.bound = max(self.bound, cut_bound(self._items, cut))
        else:
            self.bound = max(self.bound, cut.value * (1 - _EPS) - float(cut.holds @ self._mix))


class _PatternList:
    """Finds the most valuable pattern in a complete enumeration.

    *members* holds each pattern's item kinds, shape (n, most), padded with the number of kinds.
    """

    def __init__(self, members: Ints) -> None:
        self._members = members

    def price(self, values: Floats) -> tuple[Ints, float]:
        worth = np.append(values, 0.0)[self._members].sum(axis=1)
        best = int(np.argmax(worth))
        counts = np.bincount(self._members[best], minlength=len(values) + 1)[:-1]
        return counts, float(worth[best]) * (1 + _EPS)

    def guess(self, values: Floats) -> Ints:
        return self.price(values)[0]


def _pricer(items: Items, kind: int) -> _PatternList | _Pricer:
    """Returns an enumerating pricer if type *kind* holds few items and no rules apply."""
    need, most = items.need[kind], items.most[kind]
    able = np.flatnonzero(most > 0)
    left, members = items.room[kind][None, :], np.zeros((1, 0), np.int64)
    levels = [members]
    while len(members) and len(able):
        size = members.shape[1]
        if (
            not items.plain
            or size == _MOST_ITEMS
            or len(members) * len(able) * items.types > _MOST_WORK
        ):
            return _Pricer(items, kind)
        # Extend each pattern by one item, keeping the kinds in ascending order.
        fits = (left[:, None, :] >= need[able]).all(axis=2)
        if size:
            fits &= able >= members[:, -1:]
            fits &= (members[:, :, None] == able).sum(axis=1) < most[able]
        rows, more = np.nonzero(fits)
        left = left[rows] - need[able[more]]
        members = np.column_stack([members[rows], able[more]])
        levels.append(members)
    pad = [((0, 0), (0, len(levels) - 1 - level.shape[1])) for level in levels]
    padded = [np.pad(m, p, constant_values=items.kinds) for m, p in zip(levels, pad, strict=True)]
    return _PatternList(np.concatenate(padded))


class _Pricer:
    """Finds the most valuable pattern for one machine type, subject to the placement rules."""

    def __init__(self, items: Items, kind: int) -> None:
        self._items, self._kind = items, kind
        need, room, most = items.need[kind], items.room[kind], items.most[kind]
        scale = np.maximum(room, 1).astype(float)
        uses, watched = np.argwhere(items.uses), np.array(sorted(items.apart), np.int64)
        pairs = [(one, other) for one in watched for other in items.apart[one] if one < other]
        apart = np.array(pairs, np.int64).reshape(-1, 2)
        # Rows: the resources; a load is present if an item uses it; a kind with an anti-affinity
        # rule is present if it has an item; at most one of two conflicting kinds is present.
        width = len(room)
        upper = np.concatenate(
            [room / scale, np.zeros(len(uses) + len(watched)), np.ones(len(apart))]
        )
        self._program = LinearProgram(-np.inf, upper, mip_rel_gap=1e-5, mip_abs_gap=1e-9)
        self._needs = need.tolist()
        for item in range(items.kinds):
            rows = [*range(width), *(width + np.flatnonzero(uses[:, 0] == item))]
            rows += list(width + len(uses) + np.flatnonzero(watched == item))
            amounts = [*(need[item] / scale), *[1.0] * (len(rows) - width)]
            self._program.add(0.0, rows, amounts, most=float(most[item]), whole=True)
        for load, needs in enumerate(items.loads):
            users = np.flatnonzero(uses[:, 1] == load)
            amounts = [*(needs / scale), *(-np.maximum(1, most[uses[users, 0]]))]
            self._program.add(0.0, [*range(width), *(width + users)], amounts, most=1, whole=True)
        first = width + len(uses) + len(watched)
        for index, item in enumerate(watched.tolist()):
            ruled = first + np.flatnonzero((apart == item).any(axis=1))
            rows = [width + len(uses) + index, *ruled]
            amounts = [-max(1, int(most[item])), *[1.0] * len(ruled)]
            self._program.add(0.0, rows, amounts, most=1, whole=True)

    def guess(self, values: Floats) -> Ints:
        """Returns a greedy pattern, taking as many items as fit in order of value per size."""
        items, kind = self._items, self._kind
        room = items.room[kind] - items.loads.sum(axis=0)  # reserve capacity for all loads
        share = (items.need[kind] / np.maximum(1, room)).sum(axis=1)
        left, most = room.tolist(), items.most[kind]
        counts = np.zeros(items.kinds, np.int64)
        for item in np.argsort(-values / (share + 1e-9)).tolist():
            if values[item] <= 0 or min(left) < 0:
                break
            need = self._needs[item]
            times = [have // each for have, each in zip(left, need, strict=True) if each]
            fit = min([int(most[item]), *times])
            if fit and not counts[items.apart.get(item, [])].any():
                counts[item] = fit
                left = [have - each * fit for have, each in zip(left, need, strict=True)]
        return counts

    def price(self, values: Floats) -> tuple[Ints | None, float]:
        """Returns the best pattern found, and an upper bound on the value of any pattern."""
        unit = max(float(values.max(initial=0.0)), 1e-300)
        self._program.set_costs(-values / unit)
        solved = self._program.solve(_PRICING_SECONDS)
        bound = -solved.bound * unit
        bound += abs(bound) * 1e-7
        if not solved.found:
            return None, bound
        counts = np.rint(solved.values[: self._items.kinds]).astype(np.int64)
        if not self._items.fits(self._kind, counts):
            return None, bound
        return counts, max(bound, float(counts @ values))
