"""Searches for the cheapest plan: first fit, cosine fit, column generation and machine mixes.

This is an anytime algorithm: cheaper plans are reported through *progress* as they are found, each
with the lower bound proven so far. Time comes from *clock*, and HiGHS gets the remaining time.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable

from edgesdk.errors import PlanError, PlanInfeasible, UsageError
from edgesdk.planner.bounds import best_mix, cut_bound, resource_cuts, round_up, split_cut
from edgesdk.planner.columns import Columns
from edgesdk.planner.heuristics import Packed, best_first_fit, squeaky_wheel_fit
from edgesdk.planner.items import Ints, make_items
from edgesdk.planner.mix_packing import cosine_fit, exchange, fit_cheapest_mix
from edgesdk.planner.problem import Plan, Problem, make_plan
from edgesdk.planner.shortages import min_machines, shortages, unplaced
from edgesdk.planner.verifier import verify

Clock = Callable[[], float]

_MAX_PROGRESS_SHARE = 0.25  # the maximum fraction of the elapsed time spent on progress reports
_MIN_TRIALS = 30  # of first fit when machines are scarce, regardless of the time limit
_MAX_TRIALS = 90
_MAX_MACHINES = 1_000_000  # a plan lists every machine
_MANY_KINDS = 1200  # above this, a master problem with one row per kind is too slow
_CHOOSE_FIRST = 20  # above this number of kinds, choosing columns beats packing a mix
_MAX_UNRESOLVED = 6  # mixes that were neither packed nor proven infeasible
_CUTS_FROM_COLUMNS = 40  # of the cuts that column generation finds, the latest are kept
_CUTS_FROM_INFEASIBLE_MIX = 3
_MIN_STEP_SECONDS = 0.1


def solve(
    problem: Problem,
    *,
    clock: Clock,
    seconds: float = 30.0,
    gap: float = 0.0,
    progress: Callable[[Plan], None] | None = None,
) -> Plan:
    """Returns the cheapest verified plan found within about *seconds* on *clock*.

    The search ends early if the plan is proven to be within *gap* (a fraction of its cost) of the
    optimum, or if it stops improving. *progress* is called with the first plan and then with better
    ones, using at most a quarter of the time.

    Raises PlanInfeasible, naming the shortage, if no plan exists. Raises PlanError if none was
    found in time, and UsageError if a plan would have more than a million machines.
    """
    return _Search(problem, clock, seconds, gap, progress).run()


class _Search:
    """One call of :func:`solve`. Each step gets a share of the time that remains when it starts."""

    def __init__(
        self,
        problem: Problem,
        clock: Clock,
        seconds: float,
        gap: float,
        progress: Callable[[Plan], None] | None,
    ) -> None:
        self._problem = problem
        self._clock = clock
        self._gap = gap
        self._progress = progress
        self._start = clock()
        self._end = self._start + seconds
        self._progress_time = 0.0

        self._items = make_items(problem)
        self._best: Packed | None = None  # the cheapest complete packing
        self._partial: Packed | None = None  # the incomplete one with the fewest unplaced items
        self._bound = 0
        self._cuts = resource_cuts(self._items) if problem.machines else []

    def run(self) -> Plan:
        self._check_problem()
        for cut in self._cuts:
            self._raise_bound(cut_bound(self._items, cut))

        self._pack_by_first_fit()
        with contextlib.suppress(ImportError):  # without HiGHS, only first fit is available
            self._improve()
        return self._plan()

    def _check_problem(self) -> None:
        """Raises if the problem is plainly infeasible, or its plan would be too large."""
        if causes := shortages(self._items):
            raise PlanInfeasible("no plan exists: " + "; ".join(causes), shortages=tuple(causes))

        min_count, name = min_machines(self._items)
        if min_count > _MAX_MACHINES:
            raise UsageError(
                f"class {name}: its streams alone need {min_count:,} machines: expected a plan of "
                f"at most {_MAX_MACHINES:,}; lower its count, or plan for larger machines"
            )

    def _pack_by_first_fit(self) -> None:
        items = self._items
        self._offer(best_first_fit(items, quick=True))
        if items.kinds <= _MANY_KINDS and not self._is_proven():
            self._offer(best_first_fit(items))  # regardless of the time limit
        if self._best is not None:
            return

        assert self._partial is not None  # first fit yields a full or a partial plan
        min_trials = _MIN_TRIALS if items.kinds <= _MANY_KINDS else 1
        expired = self._timeout_check(self._remaining_s() / 4)
        packed = squeaky_wheel_fit(
            items, self._partial, expired, max_trials=_MAX_TRIALS, min_trials=min_trials
        )
        self._offer(packed)

    def _improve(self) -> None:
        items = self._items
        cut = split_cut(items, seconds=max(_MIN_STEP_SECONDS, self._remaining_s() / 10))
        if cut is not None:
            self._cuts.append(cut)
        mix = best_mix(items, self._cuts, seconds=1.0)
        if mix is not None:
            self._raise_bound(mix.bound)

        if not self._is_done():
            self._offer(fit_cheapest_mix(items, self._timeout_check(self._remaining_s() / 2)))
        if self._is_done() or items.kinds > _MANY_KINDS:
            return

        columns = self._generate_columns()
        if items.kinds > _CHOOSE_FIRST:
            self._choose(columns)
        self._try_mixes(columns)

    def _generate_columns(self) -> Columns:
        columns = Columns(self._items)
        for packed in (self._best, self._partial):
            if packed is not None:
                columns.add(packed.patterns)

        columns.generate(self._timeout_check(self._remaining_s() * 0.4))
        self._raise_bound(columns.bound)
        self._cuts += columns.cuts[-_CUTS_FROM_COLUMNS:]
        return columns

    def _choose(self, columns: Columns) -> None:
        """Makes plans from the patterns of *columns*: by rounding, then by an integer program."""
        if not self._is_done():
            self._offer(columns.rounded())
        if not self._is_done():
            start = None if self._best is None else self._best.patterns
            self._offer(columns.choose(self._remaining_s() / 4, start))

    def _try_mixes(self, columns: Columns) -> None:
        """Tries machine mixes, cheapest first. Each is packed, or excluded if proven infeasible."""
        items = self._items
        unresolved_count = 0
        # Rises to skip an unresolved mix. The cheapest mix then no longer bounds the optimum.
        min_cost = 0.0

        while not self._is_done() and unresolved_count < _MAX_UNRESOLVED:
            mix = best_mix(items, self._cuts, seconds=self._remaining_s(), lower_bound=min_cost)
            if not min_cost:
                self._raise_bound(math.inf if mix is None else mix.bound)
            if mix is None:
                return
            cost = int(mix.machines @ items.price)
            if self._is_done() or (self._best is not None and cost >= self._best.microusd):
                return

            mix_columns = Columns(items, mix=mix.machines)
            mix_columns.add(columns.patterns)
            mix_columns.generate(self._timeout_check(self._remaining_s()))
            columns.add(mix_columns.patterns)
            if mix_columns.bound > 0:  # the mix is proven too small
                self._cuts += mix_columns.cuts[-_CUTS_FROM_INFEASIBLE_MIX:]
                continue

            packed = self._pack_mix(mix.machines, mix_columns)
            self._offer(packed)
            if packed is None or not packed.is_complete:
                unresolved_count += 1
                self._choose(columns)
                best_cost = self._best.microusd if self._best else 2 * cost
                min_cost = (cost + best_cost) / 2 if best_cost > cost else cost + 1
            elif min_cost:
                return

    def _pack_mix(self, machine_counts: Ints, mix_columns: Columns) -> Packed | None:
        expired = self._timeout_check(self._remaining_s())
        packed = cosine_fit(self._items, machine_counts, expired)
        if packed is not None and not packed.is_complete:
            packed = exchange(self._items, machine_counts, packed, expired)
        if packed is None:
            packed = mix_columns.choose(max(_MIN_STEP_SECONDS, self._remaining_s() / 4))
        return packed

    def _timeout_check(self, seconds: float) -> Callable[[], bool]:
        end = self._clock() + seconds
        return lambda: self._clock() > end

    def _remaining_s(self) -> float:
        return self._end - self._clock()

    def _is_done(self) -> bool:
        return self._remaining_s() <= 0 or self._is_proven()

    def _is_proven(self) -> bool:
        best = self._best
        return best is not None and best.microusd - self._bound <= self._gap * best.microusd

    def _raise_bound(self, bound: float) -> None:
        """Adopts a proven lower *bound*. An infinite one without a plan raises PlanInfeasible."""
        best_cost = math.inf if self._best is None else self._best.microusd
        if min(bound, best_cost) == math.inf:
            causes = self._unplaced_streams()
            raise PlanInfeasible(
                "no plan exists: the streams do not fit within the machine limits in any "
                f"assignment. In the best attempt {'; '.join(causes)}",
                shortages=tuple(causes),
            )

        rounded = best_cost if bound > best_cost else round_up(bound, self._problem.price_step())
        self._bound = max(self._bound, int(min(rounded, best_cost)))

    def _offer(self, packed: Packed | None) -> None:
        """Keeps *packed* if it is better than the best so far."""
        if packed is None:
            return
        if not packed.is_complete:
            if self._partial is None or packed.unplaced.sum() < self._partial.unplaced.sum():
                self._partial = packed
        elif self._best is None or packed.microusd < self._best.microusd:
            self._best = packed
            self._bound = min(self._bound, packed.microusd)
            self._report_progress()

    def _report_progress(self) -> None:
        """Reports progress within its time budget.

        Listing and verifying the machines for a million streams takes as long as improving the
        plan.
        """
        now = self._clock()
        budget_s = _MAX_PROGRESS_SHARE * (now - self._start)
        if self._progress is None or self._progress_time > budget_s:
            return
        self._progress(self._plan())
        self._progress_time += self._clock() - now

    def _plan(self) -> Plan:
        if self._best is None:
            raise PlanError(
                "no plan was found within the time limit, but one may exist. In the best attempt "
                f"{'; '.join(self._unplaced_streams())}"
            )

        plan = make_plan(
            self._problem,
            self._items.machines(self._best.patterns),
            bound_microusd=self._bound,
            seconds=self._clock() - self._start,
            method=self._best.method,
        )
        if faults := verify(self._problem, plan):
            raise PlanError(
                f"the plan violates its constraints (a bug in edgesdk): {'; '.join(faults)}"
            )
        return plan

    def _unplaced_streams(self) -> list[str]:
        return [] if self._partial is None else unplaced(self._items, self._partial.unplaced)
