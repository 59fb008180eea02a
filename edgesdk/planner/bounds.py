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

from edgesdk.planner.items import UNLIMITED, Floats, Ints, Items

_FEASIBLE_STATUS = 2  # highspy's kSolutionStatusFeasible

_SAFE = 1e-9  # relative margin for double-precision rounding errors
_ABSOLUTE_MARGIN = 1e-6  # the same for values near zero
_MAX_TYPE_SETS = 32  # sets of allowed types; above this, no cuts are made for them
_MAX_VARIABLES = 20_000  # above this, the split's linear program is too slow
# Kinds are grouped by each resource's share of their need, in quarter octaves. All shares below a
# sixteenth count as equal.
_STEPS_PER_OCTAVE = 4
_LOWEST_STEP = -16
_MIN_SHARE = 1e-12  # keeps the logarithm finite
_MIN_SOLVER_SECONDS = 0.01


@dataclass(frozen=True, eq=False)
class Cut:
    """A constraint that every plan satisfies: ``sum(holds[t] * machines[t]) >= value``.

    *holds* is the most value that one machine of each type can hold, and *value* that of all items.
    """

    holds: Floats
    value: float


def cut_bound(items: Items, cut: Cut) -> float:
    """Returns the minimum cost in micro-dollars of fractional machines that satisfy *cut*.

    Types are used in order of price per value, each up to its limit. The result is infinite if all
    types together cannot hold the value, in which case no plan exists.
    """
    with np.errstate(divide="ignore", invalid="ignore"):
        price_per_value = np.where(cut.holds > 0, items.price / cut.holds, np.inf)

    remaining_value = cut.value * (1 - _SAFE)
    cost = 0.0
    for machine_type in np.argsort(price_per_value, kind="stable"):
        if remaining_value <= 0 or not np.isfinite(price_per_value[machine_type]):
            break
        machines = min(remaining_value / cut.holds[machine_type], _limit(items, machine_type))
        cost += machines * float(items.price[machine_type])
        remaining_value -= machines * cut.holds[machine_type]

    if remaining_value > abs(cut.value) * _SAFE:
        return math.inf
    return cost * (1 - _SAFE)


def round_up(bound: float, step: int) -> int:
    """Rounds *bound* up to a multiple of *step*, allowing for floating-point error."""
    margin = max(_ABSOLUTE_MARGIN, abs(bound) * _SAFE)
    return max(0, math.ceil((bound - margin) / step)) * step


def _limit(items: Items, machine_type: int) -> float:
    limit = items.limit[machine_type]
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
    distinct_needs = {id(need): need for need in items.need}  # types of one device share theirs
    min_need = np.min(np.stack(list(distinct_needs.values())), axis=0)
    is_allowed = (items.max_counts > 0).T  # (kinds, types)

    cuts = []
    all_types = np.ones(items.types, bool)
    for type_set in (all_types, *_restricted_type_sets(is_allowed)):
        is_confined = ~(is_allowed & ~type_set).any(axis=1)
        total_need = items.demand[is_confined] @ min_need[is_confined]
        for resource in np.flatnonzero(total_need > 0):
            capacities = items.room[:, resource] * type_set.astype(np.float64)
            cuts.append(Cut(capacities, float(total_need[resource])))
    return cuts


def _restricted_type_sets(is_allowed: NDArray[np.bool_]) -> list[NDArray[np.bool_]]:
    """Returns the distinct rows of *is_allowed* that allow some types, but not all."""
    type_sets = np.unique(is_allowed, axis=0)
    is_restricted = type_sets.any(axis=1) & ~type_sets.all(axis=1)
    if is_restricted.sum() > _MAX_TYPE_SETS:
        return []
    return list(type_sets[is_restricted])


def best_mix(
    items: Items, cuts: Sequence[Cut], *, seconds: float, lower_bound: float = 0.0
) -> MachineMix | None:
    """Finds the cheapest integer machine counts that satisfy all *cuts*, or returns None.

    *lower_bound* is a known lower bound on the cost, which need not be proven again.
    """
    # Prices are whole multiples of the step, so a gap of half a step proves the optimum.
    step = items.problem.price_step()
    prices = items.price / step

    # One row per cut, scaled to a right-hand side of 1, and a last row for the cost.
    rows = np.array([*(cut.holds / cut.value for cut in cuts), prices])
    row_minimums = [1 - _SAFE] * len(cuts)
    row_minimums.append(lower_bound / step - _ABSOLUTE_MARGIN)
    program = LinearProgram(row_minimums, np.inf, mip_rel_gap=0.0, mip_abs_gap=0.5)
    for machine_type in range(items.types):
        program.add(
            prices[machine_type],
            range(len(rows)),
            rows[:, machine_type],
            upper=_limit(items, machine_type),
            integer=True,
        )

    solution = program.solve(seconds)
    if not solution.possible:
        return None

    bound = solution.bound if math.isfinite(solution.bound) else lower_bound / step
    machines = np.rint(solution.values).astype(np.int64)
    if not solution.feasible:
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
    group_of_kind = _group_of_each_kind(items)
    group_count = int(group_of_kind.max()) + 1
    if group_count * items.types > _MAX_VARIABLES:
        return None

    room = items.room
    if items.uses.size:  # a machine with any stream also carries that stream's loads
        smallest_loads = (items.uses @ items.loads).min(axis=0)
        room = np.maximum(0, room - smallest_loads)
    resource_prices = _split_prices(items, room, group_of_kind, seconds)
    if resource_prices is None:
        return None

    # An item is worth the price of its resources on the cheapest type that allows it.
    item_values = np.full(items.kinds, np.inf)
    for machine_type in range(items.types):
        is_allowed = items.max_counts[machine_type] > 0
        values_on_type = items.need[machine_type] @ resource_prices[machine_type]
        item_values[is_allowed] = np.minimum(item_values[is_allowed], values_on_type[is_allowed])

    cut = Cut((resource_prices * room).sum(axis=1), float(item_values @ items.demand))
    return cut if np.isfinite(cut.value) and cut.value > 0 else None


def _group_of_each_kind(items: Items) -> Ints:
    """Returns a group number per kind. A group has similar needs and the same allowed types."""
    total_need = np.maximum(1, items.demand @ items.need[0])
    shares = np.maximum(items.need[0] / total_need, _MIN_SHARE)
    proportions = shares / shares.sum(axis=1)[:, None]
    steps = np.rint(_STEPS_PER_OCTAVE * np.log2(proportions)).astype(np.int64)

    allowed_types = (items.max_counts > 0).T.astype(np.int64)
    keys = np.concatenate([allowed_types, np.maximum(steps, _LOWEST_STEP)], axis=1)
    _, groups = np.unique(keys, axis=0, return_inverse=True)
    return np.asarray(groups, np.int64).reshape(-1)


def _split_prices(items: Items, room: Ints, group_of_kind: Ints, seconds: float) -> Floats | None:
    """Returns micro-dollars per unit of each resource on each type, shape (types, resources)."""
    resource_count = room.shape[1]
    group_count = int(group_of_kind.max()) + 1
    # HiGHS needs coefficients near 1.
    need_scale = np.maximum(1.0, items.demand @ items.need[0])
    price_scale = max(1.0, float(items.price.max()))

    # Rows: each group is fully assigned, and each type's machines cover its use of each resource.
    row_counts = group_count, items.types * resource_count
    row_minimums = np.repeat([1.0, -np.inf], row_counts)
    row_maximums = np.repeat([np.inf, 0.0], row_counts)
    program = LinearProgram(row_minimums, row_maximums)

    # Columns of each type: the share of each group that it takes, and its number of machines.
    for machine_type in range(items.types):
        resource_rows = group_count + machine_type * resource_count + np.arange(resource_count)
        group_needs = np.zeros((group_count, resource_count))
        np.add.at(group_needs, group_of_kind, items.need[machine_type] * items.demand[:, None])
        for group in np.unique(group_of_kind[items.max_counts[machine_type] > 0]):
            program.add(0.0, [group, *resource_rows], [1.0, *(group_needs[group] / need_scale)])

        price = float(items.price[machine_type]) / price_scale
        capacities = room[machine_type] / need_scale
        program.add(price, resource_rows, -capacities, upper=_limit(items, machine_type))

    solution = program.solve(seconds)
    if not math.isfinite(solution.bound):
        return None
    duals = -solution.duals[group_count:].reshape(items.types, resource_count)
    prices: Floats = np.maximum(0.0, duals) * price_scale / need_scale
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

        no_columns = np.zeros(0, np.int32)
        for low, high in np.broadcast(np.asarray(lower, float), np.asarray(upper, float)):
            self._highs.addRow(float(low), float(high), 0, no_columns, np.zeros(0))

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
        """Solves the program, and returns the best solution that was found within *seconds*."""
        import highspy

        highs = self._highs
        if np.isfinite(seconds):  # the limit covers the time of all solves
            time_limit = highs.getRunTime() + max(_MIN_SOLVER_SECONDS, seconds)
            highs.setOptionValue("time_limit", time_limit)
        highs.run()
        if highs.getModelStatus() == highspy.HighsModelStatus.kSolveError:
            highs.clearSolver()  # the previous basis caused the failure
            highs.run()

        info = highs.getInfo()
        status = highs.getModelStatus()
        if self._has_integers:
            bound = info.mip_dual_bound
        elif status == highspy.HighsModelStatus.kOptimal:
            bound = info.objective_function_value
        else:
            bound = -np.inf

        solution = highs.getSolution()
        values = np.array(solution.col_value)
        return LinearSolution(
            values=values,
            duals=np.array(solution.row_dual),
            bound=float(bound),
            feasible=(
                info.primal_solution_status == _FEASIBLE_STATUS and len(values) == self._columns
            ),
            possible=status != highspy.HighsModelStatus.kInfeasible,
        )
