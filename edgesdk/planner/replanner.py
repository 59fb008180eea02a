"""Updates a plan with few migrations after machines are lost or requirements change.

A stream moves only if it has to, or if moving it saves money within the allowed churn. Existing
machines keep their ids, and new machines get new ids.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from edgesdk.errors import PlanError, UsageError
from edgesdk.planner.heuristics import OpenMachines, Packed, best_first_fit
from edgesdk.planner.items import Ints, Pattern, as_pattern, make_items
from edgesdk.planner.matching import matched, moved_streams, renamed, restored
from edgesdk.planner.mix_packing import exchange
from edgesdk.planner.problem import Machine, Plan, Problem, make_plan
from edgesdk.planner.shortages import unplaced
from edgesdk.planner.solver import Clock, solve
from edgesdk.planner.verifier import verify

_DRAIN_SHARES = (0.9, 0.5, 0.2, 0.7)  # fractions of the churn spent on draining machines
_GOOD_ENOUGH = 0.003  # a plan within this fraction of a fresh plan's cost ends the search
_RESTORE_SHARE = 0.1  # of the time limit, for each attempt to move streams back
_NEW_MACHINES_SECONDS = 1.0
_MANY_KINDS = 40  # above this, trying every order and rule exceeds the 50 ms budget of a repair
_SIZE_WEIGHT = 1e-3  # of two evictions with equal relief, the smaller item wins


def repair(problem: Problem, plan: Plan, lost: Collection[str]) -> Plan:
    """Returns *plan* without the machines whose ids are in *lost*. Only their streams move.

    The streams go to the remaining free capacity by best fit, and then to new machines. A lost
    existing (free) machine is not replaced; a cloud type can be launched again. Raises PlanError if
    the streams cannot be placed, and UsageError for an id that is not in the plan.
    """
    ids = {machine.id for machine in plan.machines}
    if unknown_ids := sorted(set(lost) - ids):
        raise UsageError(f"the plan has no machine {', '.join(unknown_ids)}")

    fleet = _Fleet(problem, [machine for machine in plan.machines if machine.id not in lost])
    fleet.place_waiting()

    existing_types = {machine.name for machine in problem.machines if not machine.microusd}
    used_counts: Counter[str] = Counter()
    for machine in plan.machines:
        if machine.id not in lost or machine.type in existing_types:
            used_counts[machine.type] += 1
    new_machines = _new_machines(problem, fleet.waiting_streams(), used_counts, ids)
    return _build_plan(problem, [*fleet.machines(), *new_machines], "repaired")


@dataclass(frozen=True, slots=True)
class TradeOff:
    """A candidate plan: the number of streams that it migrates, and its cost."""

    moved: int
    microusd: int


@dataclass(frozen=True, slots=True)
class Replan:
    """The result of :func:`replan`: the new *plan*, which migrates *moved* running streams.

    *fresh* is a plan computed from scratch. *trade_off* lists intermediate plans by the number of
    migrations, showing what more churn would save.
    """

    plan: Plan
    moved: int
    fresh: Plan
    trade_off: tuple[TradeOff, ...]


def replan(
    problem: Problem, plan: Plan, *, clock: Clock, seconds: float = 10.0, churn: float = 0.1
) -> Replan:
    """Updates *plan* for *problem*, whose requirements or stream counts have changed.

    At most the fraction *churn* of the running streams is migrated, unless more have to be. Classes
    are matched by name, and added or removed streams do not count as migrations. Raises the same
    errors as ``solve``.
    """
    end = clock() + seconds
    fresh_plan = solve(problem, clock=clock, seconds=seconds / 2)
    max_moves = int(churn * sum(_stream_count(machine) for machine in plan.machines))
    good_cost = fresh_plan.microusd * (1 + _GOOD_ENOUGH)

    def with_fewest_moves(machines: Sequence[Machine]) -> list[Machine]:
        until = clock() + _RESTORE_SHARE * seconds
        with_old_ids = matched(plan.machines, machines)
        return restored(problem, plan.machines, with_old_ids, lambda: clock() > until)

    def exchanged_onto_fresh_mix() -> list[Machine]:
        return with_fewest_moves(_move_to_types(problem, plan, fresh_plan, lambda: clock() > end))

    attempts: list[Callable[[], list[Machine]]] = [
        partial(_adapt_plan, problem, plan, 0, clock),
        exchanged_onto_fresh_mix,
    ]
    for share in _DRAIN_SHARES:
        attempts.append(partial(_adapt_plan, problem, plan, int(max_moves * share), clock))

    fresh_machines = with_fewest_moves(fresh_plan.machines)
    candidates = {_trade_off(problem, plan, fresh_machines): fresh_machines}
    for number, attempt in enumerate(attempts):
        has_good_plan = any(
            candidate.moved <= max_moves and candidate.microusd <= good_cost
            for candidate in candidates
        )
        if number and (has_good_plan or clock() > end):
            break
        # The remainder may not fit beside the streams that stay.
        with contextlib.suppress(PlanError):
            machines = attempt()
            candidates.setdefault(_trade_off(problem, plan, machines), machines)

    best = _cheapest_within(candidates, max_moves)
    new_plan = _build_plan(problem, candidates[best], "replanned")
    return Replan(
        plan=new_plan.bounded(fresh_plan.bound_microusd),
        moved=best.moved,
        fresh=replace(fresh_plan, machines=tuple(fresh_machines)),
        trade_off=_pareto_front(candidates),
    )


def _stream_count(machine: Machine) -> int:
    return sum(machine.streams.values())


def _trade_off(problem: Problem, old_plan: Plan, machines: Sequence[Machine]) -> TradeOff:
    prices = {machine_type.name: machine_type.microusd for machine_type in problem.machines}
    cost = sum(prices[machine.type] for machine in machines)
    return TradeOff(moved_streams(old_plan.machines, machines), cost)


def _cheapest_within(candidates: Collection[TradeOff], max_moves: int) -> TradeOff:
    """Returns the cheapest with at most *max_moves*, or else among those with the fewest."""
    max_moves = max(max_moves, min(candidate.moved for candidate in candidates))
    permitted = [candidate for candidate in candidates if candidate.moved <= max_moves]
    return min(permitted, key=lambda candidate: (candidate.microusd, candidate.moved))


def _pareto_front(candidates: Collection[TradeOff]) -> tuple[TradeOff, ...]:
    """Returns the candidates that are cheaper than all with fewer moves, in order of moves."""
    front = []
    for candidate in sorted(candidates, key=lambda point: (point.moved, point.microusd)):
        calmer_costs = [point.microusd for point in candidates if point.moved < candidate.moved]
        if all(candidate.microusd < cost for cost in calmer_costs):
            front.append(candidate)
    return tuple(front)


def _move_to_types(
    problem: Problem, plan: Plan, fresh_plan: Plan, expired: Callable[[], bool]
) -> list[Machine]:
    """Moves the streams of *plan* onto the machine mix of *fresh_plan*, with few exchanges."""
    fleet = _Fleet(problem, _with_retained_streams(problem, plan.machines))
    fleet.remove_departed()
    instances = fresh_plan.instances()
    mix = np.array([instances.get(machine.name, 0) for machine in problem.machines])

    # Keep the running machines that the mix has a place for.
    vacancies = mix.copy()
    patterns: Counter[Pattern] = Counter()
    unplaced_counts = fleet.items.demand.copy()
    for row in range(fleet.size):
        machine_type = int(fleet.types[row])
        if vacancies[machine_type]:
            vacancies[machine_type] -= 1
            unplaced_counts -= fleet.counts[row]
            patterns[as_pattern(machine_type, fleet.counts[row])] += 1

    packed = exchange(fleet.items, mix, Packed(patterns, unplaced_counts, 0, ""), expired)
    if packed is None:
        raise PlanError("no sequence of exchanges reaches a valid plan")
    return fleet.items.machines(packed.patterns)


def _adapt_plan(problem: Problem, plan: Plan, max_moves: int, clock: Clock) -> list[Machine]:
    """Adapts *plan* to *problem*, after draining machines with up to *max_moves* streams in all."""
    fleet = _Fleet(problem, _with_retained_streams(problem, plan.machines))
    fleet.remove_departed()
    evicted_count = fleet.evict_from_overfull()
    fleet.drain(max_moves - evicted_count)
    fleet.place_waiting()

    used_counts: Counter[str] = Counter()
    for row in range(fleet.size):
        if fleet.times[row]:
            used_counts[fleet.type_name(row)] += 1
    ids = {machine.id for machine in plan.machines}
    new_machines = _new_machines(problem, fleet.waiting_streams(), used_counts, ids, clock)
    return [*fleet.machines(), *new_machines]


class _Fleet(OpenMachines):
    """Holds the machines of a plan while streams are moved: row i is the i-th of them."""

    def __init__(self, problem: Problem, machines: Sequence[Machine]) -> None:
        self.items = make_items(problem, merged=False)
        super().__init__(self.items)
        self._ids = [machine.id for machine in machines]
        # The streams in one item of each kind. Without merging, all units of a kind have the same.
        self._bundles = [bundle for (bundle, _), *_ in self.items.units]

        type_indices = {machine.name: index for index, machine in enumerate(problem.machines)}
        kind_of_class = {}
        for kind, bundle in enumerate(self._bundles):
            kind_of_class.update(dict.fromkeys(bundle, kind))

        for machine in machines:
            row = self.append(type_indices[machine.type], 1)
            for name in machine.streams.keys() & kind_of_class.keys():
                kind = kind_of_class[name]
                self.counts[row, kind] = machine.streams[name] // self._bundles[kind][name]
            self.recount(row)

    def type_name(self, row: int) -> str:
        return self.items.problem.machines[int(self.types[row])].name

    def machines(self) -> list[Machine]:
        """Returns the machines as they are now, without empty ones."""
        machines = []
        for row, machine_id in enumerate(self._ids):
            if streams := self._stream_counts(self.counts[row]):
                machines.append(Machine(machine_id, self.type_name(row), streams))
        return machines

    def waiting_streams(self) -> dict[str, int]:
        """Returns the unplaced streams by class."""
        return self._stream_counts(self._unplaced_counts())

    def place_waiting(self) -> None:
        """Places the unplaced streams by best fit, largest first."""
        waiting = self._unplaced_counts()
        scale = np.maximum(1, self.free[: self.size].max(axis=0, initial=0))
        order = np.argsort(-(self.items.need[0] / scale).max(axis=1), kind="stable")

        for kind in order[waiting[order] > 0].tolist():
            fit = self.fitting(kind) * self.times[: self.size]  # drained machines take nothing
            for row in self._fullest_first(np.flatnonzero(fit)):
                if not waiting[kind]:
                    break
                placed_count = min(int(waiting[kind]), int(fit[row]))
                self.put(row, kind, placed_count)
                waiting[kind] -= placed_count

    def remove_departed(self) -> None:
        """Removes the streams that the problem no longer has, from the least used machines."""
        departed_counts = np.maximum(0, -self._unplaced_counts())
        if not departed_counts.any():
            return
        for row in np.argsort(-self.free[: self.size].sum(axis=1)):
            removed_counts = np.minimum(self.counts[row], departed_counts)
            self.counts[row] -= removed_counts
            departed_counts -= removed_counts
            self.recount(row)

    def evict_from_overfull(self) -> int:
        """Removes the fewest streams that make overfull machines fit; returns their number."""
        evicted_count = 0
        for row in np.flatnonzero((self.free[: self.size] < 0).any(axis=1)).tolist():
            need = self.items.need[self.types[row]]
            room = self.items.room[self.types[row]]
            while (self.free[row] < 0).any() and self.counts[row].any():
                deficits = np.maximum(0, -self.free[row])
                relief = np.minimum(need, deficits) / np.maximum(1, deficits)
                benefit = (relief - _SIZE_WEIGHT * need / np.maximum(1, room)).sum(axis=1)
                kind = int(np.argmax(np.where(self.counts[row] > 0, benefit, -np.inf)))
                self.put(row, kind, -1)
                evicted_count += sum(self._bundles[kind].values())
        return evicted_count

    def drain(self, max_moves: int) -> None:
        """Empties the machines that waste most per stream, moving at most *max_moves* streams."""
        if max_moves <= 0 or not self.size:
            return
        types = self.types[: self.size]
        prices = self.items.price[types]
        used = self.items.room[types] - self.free[: self.size]
        streams_per_item = np.array([sum(bundle.values()) for bundle in self._bundles], np.int64)
        stream_counts = np.maximum(1, self.counts[: self.size] @ streams_per_item)

        # Value a unit of each resource at its price on the type that is cheapest for all streams.
        room = np.maximum(1, self.items.room)
        cheapest_type = np.argmin(self.items.price * (used.sum(axis=0) / room).max(axis=1))
        resource_values = self.items.price[cheapest_type] / room[cheapest_type] / room.shape[1]
        waste_per_stream = (prices - used @ resource_values) / stream_counts

        for row in np.argsort(-waste_per_stream, kind="stable").tolist():
            if prices[row] and stream_counts[row] <= max_moves:
                max_moves -= int(stream_counts[row])
                self.counts[row] = 0
                self.free[row] = 0
                self.times[row] = 0

    def _fullest_first(self, rows: Ints) -> list[int]:
        free = self.free[rows]
        free_shares = (free / np.maximum(1, free.max(axis=0, initial=0))).sum(axis=1)
        sorted_rows: list[int] = rows[np.argsort(free_shares, kind="stable")].tolist()
        return sorted_rows

    def _unplaced_counts(self) -> Ints:
        """Returns the number of unplaced items of each kind. Negative means too many are placed."""
        waiting: Ints = self.items.demand - self.counts[: self.size].sum(axis=0)
        return waiting

    def _stream_counts(self, item_counts: Ints) -> dict[str, int]:
        streams = {}
        for kind in np.flatnonzero(item_counts).tolist():
            item_count = int(item_counts[kind])
            for name, per_item in self._bundles[kind].items():
                streams[name] = per_item * item_count
        return streams


def _new_machines(
    problem: Problem,
    stream_counts: Mapping[str, int],
    used_counts: Counter[str],
    ids: set[str],
    clock: Clock | None = None,
) -> list[Machine]:
    """Returns new machines for *stream_counts* of each class, with ids that are not in *ids*.

    *used_counts* are the machines of each type that count against its limit. With a *clock*, the
    machines are found by a search.
    """
    if not stream_counts:
        return []
    remainder = _remaining_problem(problem, stream_counts, used_counts)
    if clock is not None:
        return renamed(solve(remainder, clock=clock, seconds=_NEW_MACHINES_SECONDS).machines, ids)

    items = make_items(remainder)
    packed = best_first_fit(items, quick=items.kinds > _MANY_KINDS)
    if not packed.is_complete:
        shortage = "; ".join(unplaced(items, packed.unplaced))
        raise PlanError(f"no capacity for the streams of the lost machines: {shortage}")
    return renamed(items.machines(packed.patterns), ids)


def _remaining_problem(
    problem: Problem, stream_counts: Mapping[str, int], used_counts: Counter[str]
) -> Problem:
    classes = tuple(
        replace(stream_class, count=stream_counts[stream_class.name])
        for stream_class in problem.classes
        if stream_class.name in stream_counts
    )

    machine_types = []
    for machine_type in problem.machines:
        if machine_type.limit is not None:
            limit = max(0, machine_type.limit - used_counts[machine_type.name])
            machine_type = replace(machine_type, limit=limit)
        machine_types.append(machine_type)

    apart = [tuple(name for name in names if name in stream_counts) for names in problem.apart]
    together = [rule for rule in problem.together if stream_counts.keys() >= set(rule.classes)]
    return replace(
        problem,
        classes=classes,
        machines=tuple(machine_types),
        apart=tuple(apart),
        together=tuple(together),
    )


def _build_plan(problem: Problem, machines: list[Machine], method: str) -> Plan:
    plan = make_plan(problem, machines, method=method)
    if faults := verify(problem, plan):
        raise PlanError(
            f"the new plan violates its constraints (a bug in edgesdk): {'; '.join(faults)}"
        )
    return plan


def _with_retained_streams(problem: Problem, machines: Iterable[Machine]) -> list[Machine]:
    """Returns *machines* with only the streams that may stay. The others must be placed again.

    A stream is removed if *problem* no longer has it, does not allow it there, or has an affinity
    or anti-affinity rule that it violates. If a type exceeds its limit, its least loaded machines
    are removed. Capacity is not checked.
    """
    remaining_limits = {
        machine_type.name: np.inf if machine_type.limit is None else machine_type.limit
        for machine_type in problem.machines
    }

    retained_machines: list[Machine] = []
    for machine in sorted(machines, key=_stream_count, reverse=True):
        if remaining_limits.get(machine.type, 0) > 0:
            remaining_limits[machine.type] -= 1
            streams = _permitted_streams(problem, machine)
            retained_machines.append(Machine(machine.id, machine.type, streams))
    return retained_machines


def _permitted_streams(problem: Problem, machine: Machine) -> dict[str, int]:
    classes = {stream_class.name: stream_class for stream_class in problem.classes}
    streams = {}
    for name, count in machine.streams.items():
        stream_class = classes.get(name)
        if stream_class is None or count < 1:
            continue
        if stream_class.machines is not None and machine.type not in stream_class.machines:
            continue
        streams[name] = count if stream_class.at_most is None else min(count, stream_class.at_most)

    # Of the classes that must be apart, the one with the most streams stays.
    for names in problem.apart:
        rivals = sorted(streams.keys() & set(names), key=lambda name: (-streams[name], name))
        for name in rivals[1:]:
            del streams[name]

    # Streams that must be together stay only as complete bundles.
    for rule in problem.together:
        counts = {name: streams.pop(name, 0) for name in rule.classes}
        if rule.each == "stream" and min(counts.values()) > 0:
            streams.update(dict.fromkeys(rule.classes, min(counts.values())))
        elif rule.each == "all" and all(counts[name] == classes[name].count for name in counts):
            streams.update({name: count for name, count in counts.items() if count})
    return streams
