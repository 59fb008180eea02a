"""Searches for the cheapest plan: first fit, cosine fit, then columns and mixes of machines.

Any-time: whatever is found is told through *progress* at once, cheaper and cheaper, each with the
bound that is proven by then. Time comes in through *clock*; HiGHS is given what is left of it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable

from edgesdk import deprecated
from edgesdk.errors import PlanError, PlanInfeasible, UsageError
from edgesdk.planner.bounds import best_mix, cut_bound, resource_cuts, round_up, split_cut
from edgesdk.planner.columns import Columns
from edgesdk.planner.heuristics import (
    Packed,
    best_first_fit,
    cosine_fit,
    exchange,
    fit_cheapest_mix,
    squeaky_wheel_fit,
)
from edgesdk.planner.items import least_machines, make_items, shortages, unplaced
from edgesdk.planner.problem import Plan, Problem, make_plan
from edgesdk.planner.verifier import verify

Clock = Callable[[], float]

_TELLING = 0.25  # of the time so far
_TRIALS = 30  # of first fit where machines are scarce, however little time there is
_MOST_MACHINES = 1_000_000  # each is listed
_MANY_KINDS = 1200  # beyond, a master with a row a kind is no use
_CHOOSE_FIRST = 20  # with more kinds a choice of columns finds more than a mix's packing
_MOST_UNRESOLVED = 6  # mixes that neither hold all streams nor are proven not to


def solve(
    problem: Problem,
    *,
    clock: Clock,
    seconds: float = 30.0,
    gap: float = 0.0,
    progress: Callable[[Plan], None] | None = None,
    seed: int = 1,
) -> Plan:
    """Returns the cheapest plan found within about *seconds* of *clock*, verified.

    It ends earlier where the plan is proven to be within *gap* (a share of its cost) of the
    cheapest, and where it gets no better. *progress* is called with better plans as they come, the
    first of them always, and takes a quarter of the time at most. Raises PlanInfeasible where no
    plan exists, with what is short; PlanError where none was found, UsageError where a plan would
    list more than a million machines. *seed* is deprecated and without effect.
    """
    if seed != 1:
        deprecated.warn("solve(seed=)")
    return _Search(problem, clock, seconds, gap, progress).run()


class _Search:
    def __init__(
        self,
        problem: Problem,
        clock: Clock,
        seconds: float,
        gap: float,
        progress: Callable[[Plan], None] | None,
    ) -> None:
        self._problem, self._clock, self._gap, self._progress = problem, clock, gap, progress
        self._start = clock()
        self._end = self._start + seconds
        self._items = make_items(problem)
        self._best: Packed | None = None
        self._partial: Packed | None = None
        self._bound = 0
        self._cuts = resource_cuts(self._items) if problem.machines else []
        self._telling = 0.0

    def run(self) -> Plan:
        items = self._items
        if short := shortages(items):
            raise PlanInfeasible("no plan exists: " + "; ".join(short), shortages=tuple(short))
        least, name = least_machines(items)
        if least > _MOST_MACHINES:
            raise UsageError(
                f"class {name}: its streams alone need {least:,} machines: expected a plan of "
                f"{_MOST_MACHINES:,} at most; lower its count, or plan for larger machines"
            )
        for cut in self._cuts:
            self._raise_bound(cut_bound(items, cut))
        self._offer(best_first_fit(items, quick=True))
        if items.kinds <= _MANY_KINDS and not self._proven():
            self._offer(best_first_fit(items))  # however little time there is
        if self._best is None:
            assert self._partial is not None  # first fit leaves one or the other
            trials = _TRIALS if items.kinds <= _MANY_KINDS else 1
            expired = self._after(self._left() / 4)
            self._offer(squeaky_wheel_fit(items, self._partial, expired, trials=90, atleast=trials))
        with contextlib.suppress(ImportError):  # without HiGHS first fit is what there is
            self._improve()
        return self._plan()

    def _improve(self) -> None:
        items = self._items
        if (cut := split_cut(items, seconds=max(0.1, self._left() / 10))) is not None:
            self._cuts.append(cut)
        if (mix := best_mix(items, self._cuts, seconds=1.0)) is not None:
            self._raise_bound(mix.bound)
        if not self._done():
            self._offer(fit_cheapest_mix(items, self._after(self._left() / 2)))
        if self._done() or items.kinds > _MANY_KINDS:
            return
        columns = Columns(items)
        for packed in (self._best, self._partial):
            columns.add(packed.patterns if packed is not None else ())
        columns.generate(self._after(self._left() * 0.4))
        self._raise_bound(columns.bound)
        self._cuts += columns.cuts[-40:]
        if items.kinds > _CHOOSE_FIRST:
            self._choose(columns)
        self._try_mixes(columns)

    def _choose(self, columns: Columns) -> None:
        if not self._done():
            self._offer(columns.rounded())
        if not self._done():
            start = None if self._best is None else self._best.patterns
            self._offer(columns.choose(self._left() / 4, start))

    def _try_mixes(self, columns: Columns) -> None:
        """Mixes of machines from the cheapest up: packed, or cut off as proven not to do."""
        items = self._items
        unresolved, over = 0, 0.0
        while not self._done() and unresolved < _MOST_UNRESOLVED:
            mix = best_mix(items, self._cuts, seconds=self._left(), over=over)
            if mix is None:
                if not over:
                    self._raise_bound(math.inf)
                return
            if not over:
                self._raise_bound(mix.bound)
            cost = int(mix.machines @ items.price)
            if self._done() or (self._best is not None and cost >= self._best.microusd):
                return
            fixed = Columns(items, mix=mix.machines)
            fixed.add(columns.patterns)
            fixed.generate(self._after(self._left()))
            columns.add(fixed.patterns)
            if fixed.bound > 0:
                self._cuts += fixed.cuts[-3:]
                continue
            expired = self._after(self._left())
            packed = cosine_fit(items, mix.machines, expired)
            if packed is not None and not packed.whole:
                packed = exchange(items, mix.machines, packed, expired)
            if packed is None:
                packed = fixed.choose(max(0.1, self._left() / 4))
            self._offer(packed)
            if packed is None or not packed.whole:
                unresolved += 1
                self._choose(columns)
                best = self._best.microusd if self._best else 2 * cost
                over = (cost + best) / 2 if best > cost else cost + 1
            elif over:
                return

    def _after(self, seconds: float) -> Callable[[], bool]:
        end = self._clock() + seconds
        return lambda: self._clock() > end

    def _left(self) -> float:
        return self._end - self._clock()

    def _done(self) -> bool:
        return self._left() <= 0 or self._proven()

    def _proven(self) -> bool:
        best = self._best
        return best is not None and best.microusd - self._bound <= self._gap * best.microusd

    def _raise_bound(self, bound: float) -> None:
        most = math.inf if self._best is None else self._best.microusd
        if min(bound, most) == math.inf:
            words = self._left_over()
            raise PlanInfeasible(
                "no plan exists: the machines' limits do not hold all streams, however they are "
                f"split. In the best attempt {'; '.join(words)}",
                shortages=tuple(words),
            )
        whole = most if bound > most else round_up(bound, self._problem.price_step())
        self._bound = max(self._bound, int(min(whole, most)))

    def _offer(self, packed: Packed | None) -> None:
        if packed is None:
            return
        if not packed.whole:
            if self._partial is None or packed.left.sum() < self._partial.left.sum():
                self._partial = packed
        elif self._best is None or packed.microusd < self._best.microusd:
            self._best = packed
            self._bound = min(self._bound, packed.microusd)
            self._tell()

    def _tell(self) -> None:
        """Progress, where it does not take more than its share of the time: to list and verify the
        machines of a million streams takes as long as to find better ones."""
        now = self._clock()
        if self._progress is None or self._telling > _TELLING * (now - self._start):
            return
        self._progress(self._plan())
        self._telling += self._clock() - now

    def _plan(self) -> Plan:
        if self._best is None:
            raise PlanError(
                "no plan was found in the time given, nor proven that none exists. In the best "
                f"attempt {'; '.join(self._left_over())}"
            )
        plan = make_plan(
            self._problem,
            self._items.machines(self._best.patterns),
            bound_microusd=self._bound,
            seconds=self._clock() - self._start,
            method=self._best.method,
        )
        if faults := verify(self._problem, plan):
            raise PlanError(f"a plan that breaks rules was found, a bug: {'; '.join(faults)}")
        return plan

    def _left_over(self) -> list[str]:
        return [] if self._partial is None else unplaced(self._items, self._partial.left)
