"""Computes lower bounds on the cost of any plan.

Assign a value to each item kind, and find the maximum value that one machine of each type can hold.
The machines of any plan must together hold at least the value of the demand, which gives a *cut* on
the number of machines of each type. The best fractional solution under one cut is Farley's bound
(Farley 1990, with machine limits as in Vanderbeck and Wolsey). The best integer solution under all
cuts is a small integer program, whose bound is often the optimum.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from edgesdk.planner.items import UNLIMITED, Items

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
_FEASIBLE_STATUS = 2  # highspy's kSolutionStatusFeasible

_SAFE = 1e-9  # relative margin for double-precision rounding errors
_MAX_MASKS = 32  # sets of allowed types; above this, no cuts are made for them
_MAX_VARIABLES = 20_000  # above this, the split's linear program is too slow


@dataclass(frozen=True, eq=False)
class Cut:
    """A constraint that every plan satisfies: ``sum(holds[t] * machines[t]) >= value``."""

    holds: Floats
    value: float


def cut_bound(items: Items, cut: Cut) -> float:
    """Returns the minimum cost in micro-dollars of fractional machines that satisfy *cut*.

    Types are used in order of price per value, each up to its limit. The result is infinite if all
    types together cannot hold the value, in which case no plan exists.
    """
    remaining = cut.value * (1 - _SAFE)
    cost = 0.0
    with np.errstate(divide="ignore", invalid="ignore"):
        rate = np.where(cut.holds > 0, items.price / cut.holds, np.inf)
    for kind in np.argsort(rate, kind="stable"):
        if remaining <= 0 or not np.isfinite(rate[kind]):
            break
        used = min(remaining / cut.holds[kind], _limit(items, kind))
        cost += used * float(items.price[kind])
        remaining -= used * cut.holds[kind]
    return math.inf if remaining > abs(cut.value) * _SAFE else cost * (1 - _SAFE)


def round_up(bound: float, step: int) -> int:
    """Rounds *bound* up to a multiple of *step*, allowing for floating-point error."""
    return max(0, math.ceil((bound - max(1e-6, abs(bound) * _SAFE)) / step)) * step


def _limit(items: Items, kind: int) -> float:
    limit = items.limit[kind]
    return math.inf if limit >= UNLIMITED else float(limit)


@dataclass(frozen=True, eq=False)
class MachineMix:
    """The number of machines of each type, int64 (types,), and a lower bound on any plan's cost."""

    machines: Ints
    bound: int


def resource_cuts(items: Items) -> list[Cut]:
    """Returns per-resource cuts: the total capacity must cover the total requirement.

    One cut covers all streams, and the others cover streams that are restricted to certain types.
    If requirements differ by device, the smallest is used. Shared loads are ignored.
    """
    min_need = np.min(np.stack(list({id(need): need for need in items.need}.values())), axis=0)
    open_to = (items.max_counts > 0).T
    masks = np.unique(open_to, axis=0)
    masks = masks[masks.any(axis=1) & ~masks.all(axis=1)]
    if len(masks) > _MAX_MASKS:
        masks = masks[:0]
    cuts = []
    for mask in (np.ones(items.types, bool), *masks):
        confined = ~(open_to & ~mask).any(axis=1)
        total = items.demand[confined] @ min_need[confined]
        cuts += [
            Cut(items.room[:, r] * mask.astype(np.float64), float(total[r]))
            for r in np.flatnonzero(total > 0)
        ]
    return cuts


def best_mix(
    items: Items, cuts: Sequence[Cut], *, seconds: float, lower_bound: float = 0.0
) -> MachineMix | None:
    """Finds the cheapest integer machine counts that satisfy all *cuts*, or returns None.

    *lower_bound* is a known lower bound on the cost, which need not be proven again.
    """
    step = items.problem.price_step()
    prices = items.price / step
    rows = np.array([*(cut.holds / cut.value for cut in cuts), prices])
    lower = [*[1 - _SAFE] * len(cuts), lower_bound / step - 1e-6]
    program = LinearProgram(lower, np.inf, mip_rel_gap=0.0, mip_abs_gap=0.5)
    for kind in range(items.types):
        limit = _limit(items, kind)
        program.add(prices[kind], range(len(rows)), rows[:, kind], upper=limit, integer=True)
    solved = program.solve(seconds)
    if not solved.possible:
        return None
    bound = solved.bound if math.isfinite(solved.bound) else lower_bound / step
    machines = np.rint(solved.values).astype(np.int64)
    if not solved.feasible:
        machines = np.zeros(items.types, np.int64)
    return MachineMix(machines, round_up(bound, 1) * step)


def split_cut(items: Items, *, seconds: float) -> Cut | None:
    """Returns a cut from the cheapest fractional split of the streams between machine types.

    Unlike the per-resource cuts, it captures that a surplus on one type cannot offset a shortage on
    another. A linear program splits groups of streams with similar resource proportions. Its duals
    price each resource on each type, which gives every individual stream a valid value, so the cut
    holds for any grouping. Returns None if no cut is found within *seconds*.
    """
    if not items.kinds or not items.types:
        return None
    group = _groups(items)
    if (int(group.max()) + 1) * items.types > _MAX_VARIABLES:
        return None
    room = items.room
    if items.uses.size:  # a machine with any stream also carries that stream's loads
        room = np.maximum(0, room - (items.uses @ items.loads).min(axis=0))
    prices = _split_prices(items, room, group, seconds)
    if prices is None:
        return None
    item_values = np.full(items.kinds, np.inf)
    for kind in range(items.types):
        is_allowed = items.max_counts[kind] > 0
        item_values[is_allowed] = np.minimum(
            item_values[is_allowed], (items.need[kind] @ prices[kind])[is_allowed]
        )
    cut = Cut((prices * room).sum(axis=1), float(item_values @ items.demand))
    return cut if np.isfinite(cut.value) and cut.value > 0 else None


def _groups(items: Items) -> Ints:
    """Returns each kind's group. A group has similar requirements and the same allowed types."""
    total = np.maximum(1, items.demand @ items.need[0])
    share = np.maximum(items.need[0] / total, 1e-12)
    proportions = np.rint(4 * np.log2(share / share.sum(axis=1)[:, None])).astype(np.int64)
    keys = np.concatenate(
        [(items.max_counts > 0).T.astype(np.int64), np.maximum(proportions, -16)], axis=1
    )
    groups: Ints = np.unique(keys, axis=0, return_inverse=True)[1].reshape(-1).astype(np.int64)
    return groups


def _split_prices(items: Items, room: Ints, group: Ints, seconds: float) -> Floats | None:
    """Returns micro-dollars per unit of each resource on each type, shape (types, resources)."""
    resources, groups = room.shape[1], int(group.max()) + 1
    scale = np.maximum(1.0, items.demand @ items.need[0])
    unit = max(1.0, float(items.price.max()))
    # Rows: each group is fully assigned, and each type's machines cover its use of each resource.
    sizes = groups, items.types * resources
    program = LinearProgram(np.repeat([1.0, -np.inf], sizes), np.repeat([np.inf, 0.0], sizes))
    for kind in range(items.types):
        rows = groups + kind * resources + np.arange(resources)
        total = np.zeros((groups, resources))
        np.add.at(total, group, items.need[kind] * items.demand[:, None])
        for group_id in np.unique(group[items.max_counts[kind] > 0]):
            program.add(0.0, [group_id, *rows], [1.0, *(total[group_id] / scale)])
        price = float(items.price[kind]) / unit
        program.add(price, rows, -room[kind] / scale, upper=_limit(items, kind))
    solved = program.solve(seconds)
    if not math.isfinite(solved.bound):
        return None
    duals = -solved.duals[groups:].reshape(items.types, resources)
    prices: Floats = np.maximum(0.0, duals) * unit / scale
    return prices


@dataclass(frozen=True, eq=False)
class LinearSolution:
    """The column *values*, the row *duals*, and a lower *bound* on the cost of any solution.

    *feasible* is whether the values are feasible. *possible* is False if infeasibility is proven.
    """

    values: Floats
    duals: Floats
    bound: float
    feasible: bool
    possible: bool


class LinearProgram:
    """Minimises the cost of non-negative columns, with row sums between *lower* and *upper*.

    The program can be solved again with new columns and costs, using a warm start. *options* are
    passed to HiGHS. Not thread-safe. Raises ImportError if highspy is not installed.
    """

    def __init__(self, lower: ArrayLike, upper: ArrayLike, **options: object) -> None:
        import highspy

        solver: Any = highspy.Highs
        self._highs = solver()
        self._highs.silent()
        for name, value in {"threads": 1, **options}.items():
            self._highs.setOptionValue(name, value)
        none = np.zeros(0, np.int32)
        for low, high in np.broadcast(np.asarray(lower, float), np.asarray(upper, float)):
            self._highs.addRow(float(low), float(high), 0, none, np.zeros(0))
        self._columns = 0
        self._has_integers = False

    def add(
        self,
        cost: float,
        rows: Sequence[int] | NDArray[Any],
        amounts: ArrayLike,
        *,
        upper: float = np.inf,
        integer: bool = False,
    ) -> None:
        """Adds a column with *amounts* in *rows* and upper bound *upper*; integer if *integer*."""
        amounts = np.asarray(amounts, np.float64)
        self._highs.addCol(
            float(cost), 0.0, float(upper), len(rows), np.asarray(rows, np.int32), amounts
        )
        if integer:
            import highspy

            self._highs.changeColIntegrality(self._columns, highspy.HighsVarType.kInteger)
            self._has_integers = True
        self._columns += 1

    def set_costs(self, costs: Floats) -> None:
        """Changes the costs of the first columns."""
        self._highs.changeColsCost(len(costs), np.arange(len(costs), dtype=np.int32), costs)

    def begin_from(self, values: Floats) -> None:
        """Sets a known solution as the starting point of the next solve."""
        self._highs.setSolution(len(values), np.arange(len(values), dtype=np.int32), values)

    def solve(self, seconds: float = np.inf) -> LinearSolution:
        import highspy

        highs = self._highs
        if np.isfinite(seconds):
            highs.setOptionValue("time_limit", highs.getRunTime() + max(0.01, seconds))
        highs.run()
        if highs.getModelStatus() == highspy.HighsModelStatus.kSolveError:
            highs.clearSolver()  # the previous basis caused the failure
            highs.run()
        info, solution, status = highs.getInfo(), highs.getSolution(), highs.getModelStatus()
        values = np.array(solution.col_value)
        feasible = info.primal_solution_status == _FEASIBLE_STATUS and len(values) == self._columns
        if self._has_integers:
            bound = info.mip_dual_bound
        else:
            optimal = status == highspy.HighsModelStatus.kOptimal
            bound = info.objective_function_value if optimal else -np.inf
        possible = status != highspy.HighsModelStatus.kInfeasible
        return LinearSolution(values, np.array(solution.row_dual), float(bound), feasible, possible)
