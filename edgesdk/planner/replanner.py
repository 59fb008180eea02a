"""Updates a plan with few migrations after machines are lost or requirements change.

A stream moves only if it has to, or if moving it saves money within the allowed churn. Existing
machines keep their ids, and new machines get new ids.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations, count

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import PlanError, UsageError
from edgesdk.planner.heuristics import OpenMachines, Packed, best_first_fit, exchange
from edgesdk.planner.items import Pattern, as_pattern, make_items, unplaced
from edgesdk.planner.problem import Machine, Plan, Problem, make_plan
from edgesdk.planner.solver import Clock, solve
from edgesdk.planner.verifier import verify

Ints = NDArray[np.int64]

_SHARES = (0.9, 0.5, 0.2, 0.7)  # fractions of the churn spent on draining machines
_NEAR = 0.003  # this close to a fresh plan's cost is good enough
_RESTORING = 0.1  # fraction of the time limit
_REST_SECONDS = 1.0
_QUICKLY = 40  # Above this number of kinds, trying every order and rule exceeds the 50 ms budget.


def repair(problem: Problem, plan: Plan, lost: Collection[str]) -> Plan:
    """Returns *plan* without the machines whose ids are in *lost*. Only their streams move.

    The streams go to the remaining free capacity by best fit, and then to new machines. A lost
    existing (free) machine is not replaced; a cloud type can be launched again. Raises PlanError if
    the streams cannot be placed, and UsageError for an id that is not in the plan.
    """
    ids = {machine.id for machine in plan.machines}
    if unknown := sorted(set(lost) - ids):
        raise UsageError(f"the plan has no machine {', '.join(unknown)}")
    fleet = _Fleet(problem, [m for m in plan.machines if m.id not in lost])
    fleet.place()
    free = {m.name for m in problem.machines if not m.microusd}
    used = Counter(m.type for m in plan.machines if m.id not in lost or m.type in free)
    added = _new_machines(problem, fleet.missing(), used, ids)
    return _build_plan(problem, [*fleet.machines(), *added], "repaired")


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
    budget = int(churn * sum(sum(m.streams.values()) for m in plan.machines))
    prices = {m.name: m.microusd for m in problem.machines}
    candidates: list[tuple[TradeOff, list[Machine]]] = []

    def add(machines: list[Machine]) -> None:
        cost = sum(prices[m.type] for m in machines)
        candidates.append((TradeOff(moved_streams(plan.machines, machines), cost), machines))

    def home(machines: Sequence[Machine]) -> list[Machine]:
        until = clock() + _RESTORING * seconds
        renamed = matched(plan.machines, machines)
        return restored(problem, plan.machines, renamed, lambda: clock() > until)

    add(home(fresh_plan.machines))
    add_kept = partial(_adapt_plan, problem, plan, clock=clock)
    attempts: list[Callable[[], list[Machine]]] = [
        partial(add_kept, 0),
        lambda: home(_move_to_types(problem, plan, fresh_plan, lambda: clock() > end)),
        *(partial(add_kept, int(budget * share)) for share in _SHARES),
    ]
    for number, attempt in enumerate(attempts):
        enough = any(
            t.moved <= budget and t.microusd <= fresh_plan.microusd * (1 + _NEAR)
            for t, _ in candidates
        )
        if number and (enough or clock() > end):
            break
        # The remainder may not fit beside the streams that stay.
        with contextlib.suppress(PlanError):
            add(attempt())
    fewest_moves = min(t.moved for t, _ in candidates)
    change, machines = min(
        (f for f in candidates if f[0].moved <= max(budget, fewest_moves)),
        key=lambda f: (f[0].microusd, f[0].moved),
    )
    points = sorted({t for t, _ in candidates}, key=lambda t: (t.moved, t.microusd))
    front = [t for t in points if all(t.microusd < o.microusd for o in points if o.moved < t.moved)]
    chosen = _build_plan(problem, machines, "replanned").bounded(fresh_plan.bound_microusd)
    fresh_plan = replace(fresh_plan, machines=tuple(candidates[0][1]))
    return Replan(chosen, change.moved, fresh_plan, tuple(front))


def _move_to_types(
    problem: Problem, plan: Plan, fresh_plan: Plan, expired: Callable[[], bool]
) -> list[Machine]:
    """Returns the streams of *plan* on machines of the types of *fresh_plan*, after few
    exchanges."""
    fleet = _Fleet(problem, _with_retained_streams(problem, plan.machines))
    fleet.depart()
    instances = fresh_plan.instances()
    mix = np.array([instances.get(machine.name, 0) for machine in problem.machines])
    unfilled = mix.copy()
    patterns: Counter[Pattern] = Counter()
    unplaced = fleet.items.demand.copy()
    for kind, counts in zip(fleet.kind[: fleet.size].tolist(), fleet.counts, strict=False):
        if unfilled[kind]:
            unfilled[kind] -= 1
            unplaced -= counts
            patterns[as_pattern(kind, counts)] += 1
    packed = exchange(fleet.items, mix, Packed(patterns, unplaced, 0, ""), expired)
    if packed is None:
        raise PlanError("no sequence of exchanges reaches a valid plan")
    return fleet.items.machines(packed.patterns)


def _adapt_plan(problem: Problem, plan: Plan, budget: int, *, clock: Clock) -> list[Machine]:
    """Adapts *plan* to *problem*, after draining machines with up to *budget* streams in total."""
    fleet = _Fleet(problem, _with_retained_streams(problem, plan.machines))
    fleet.depart()
    fleet.dissolve(budget - fleet.evict())
    fleet.place()
    kinds = fleet.kind[: fleet.size][fleet.times[: fleet.size] > 0]
    used = Counter(problem.machines[kind].name for kind in kinds)
    ids = {m.id for m in plan.machines}
    return [*fleet.machines(), *_new_machines(problem, fleet.missing(), used, ids, clock)]


class _Fleet(OpenMachines):
    """Holds the machines of a plan while streams are moved: row i is the i-th of them."""

    def __init__(self, problem: Problem, machines: Sequence[Machine]) -> None:
        self.items = make_items(problem, merged=False)
        super().__init__(self.items)
        self._ids = [machine.id for machine in machines]
        self._bundles = [units[0][0] for units in self.items.units]
        types = {m.name: kind for kind, m in enumerate(problem.machines)}
        place = {
            name: (item, per_item)
            for item, bundle in enumerate(self._bundles)
            for name, per_item in bundle.items()
        }
        for machine in machines:
            row = self.append(types[machine.type], 1)
            for name in machine.streams.keys() & place.keys():
                item, per_item = place[name]
                self.counts[row, item] = machine.streams[name] // per_item
            self.recount(row)

    def machines(self) -> list[Machine]:
        """Returns the machines as they are now, without empty ones."""
        machines = []
        for row, id_ in enumerate(self._ids):
            streams = self._stream_counts(self.counts[row])
            if streams:
                machines.append(
                    Machine(id_, self.items.problem.machines[self.kind[row]].name, streams)
                )
        return machines

    def missing(self) -> dict[str, int]:
        """Returns the unplaced streams by class."""
        return self._stream_counts(self._unplaced_counts())

    def place(self) -> None:
        """Places the unplaced streams by best fit, largest first."""
        waiting = self._unplaced_counts()
        scale = np.maximum(1, self.free[: self.size].max(axis=0, initial=0))
        order = np.argsort(-(self.items.need[0] / scale).max(axis=1), kind="stable")
        for item in order[waiting[order] > 0].tolist():
            fit = self.fitting(item) * self.times[: self.size]
            rows = np.flatnonzero(fit)
            room = (self.free[rows] / np.maximum(1, self.free[rows].max(axis=0, initial=0))).sum(
                axis=1
            )
            for row in rows[np.argsort(room, kind="stable")].tolist():
                if not waiting[item]:
                    break
                placed = min(int(waiting[item]), int(fit[row]))
                self.put(row, item, placed)
                waiting[item] -= placed

    def depart(self) -> None:
        """Removes departed streams from the least used machines."""
        departed = np.maximum(0, -self._unplaced_counts())
        for row in np.argsort(-self.free[: self.size].sum(axis=1)) if departed.any() else ():
            removed = np.minimum(self.counts[row], departed)
            self.counts[row] -= removed
            departed -= removed
            self.recount(row)

    def evict(self) -> int:
        """Removes the fewest streams that make overfull machines fit; returns their number."""
        evicted = 0
        for row in np.flatnonzero((self.free[: self.size] < 0).any(axis=1)).tolist():
            need, room = self.items.need[self.kind[row]], self.items.room[self.kind[row]]
            while (self.free[row] < 0).any() and self.counts[row].any():
                short = np.maximum(0, -self.free[row])
                relief = np.minimum(need, short) / np.maximum(1, short)
                benefit = (relief - 1e-3 * need / np.maximum(1, room)).sum(axis=1)
                item = int(np.argmax(np.where(self.counts[row] > 0, benefit, -np.inf)))
                self.put(row, item, -1)
                evicted += sum(self._bundles[item].values())
        return evicted

    def dissolve(self, budget: int) -> None:
        """Drains machines, worst cost per load first, moving at most *budget* streams."""
        if budget <= 0 or not self.size:
            return
        kinds = self.kind[: self.size]
        prices, rooms = self.items.price[kinds], self.items.room[kinds]
        used = rooms - self.free[: self.size]
        streams = np.array([sum(bundle.values()) for bundle in self._bundles], np.int64)
        sizes = np.maximum(1, self.counts[: self.size] @ streams)
        # Value a unit of each resource at its price on the type that is cheapest for all streams.
        room = np.maximum(1, self.items.room)
        cheapest = np.argmin(self.items.price * (used.sum(axis=0) / room).max(axis=1))
        resource_values = self.items.price[cheapest] / room[cheapest] / room.shape[1]
        for row in np.argsort(-(prices - used @ resource_values) / sizes, kind="stable").tolist():
            if prices[row] and sizes[row] <= budget:
                budget -= int(sizes[row])
                self.counts[row] = self.free[row] = self.times[row] = 0

    def _unplaced_counts(self) -> Ints:
        """Returns the number of unplaced items of each kind. Negative means too many are placed."""
        waiting: Ints = self.items.demand - self.counts[: self.size].sum(axis=0)
        return waiting

    def _stream_counts(self, counts: Ints) -> dict[str, int]:
        present_items = np.flatnonzero(counts)
        return {
            name: per_item * count
            for item, count in zip(
                present_items.tolist(), counts[present_items].tolist(), strict=True
            )
            for name, per_item in self._bundles[item].items()
        }


def _new_machines(
    problem: Problem,
    counts: Mapping[str, int],
    used: Counter[str],
    ids: set[str],
    clock: Clock | None = None,
) -> list[Machine]:
    """Returns new machines for *counts* streams of each class, with ids that are not in *ids*.

    With a *clock*, the machines are found by a search.
    """
    if not counts:
        return []
    classes = tuple(replace(c, count=counts[c.name]) for c in problem.classes if c.name in counts)
    rest = replace(
        problem,
        classes=classes,
        machines=tuple(
            m if m.limit is None else replace(m, limit=max(0, m.limit - used[m.name]))
            for m in problem.machines
        ),
        apart=tuple(tuple(n for n in group if n in counts) for group in problem.apart),
        together=tuple(rule for rule in problem.together if counts.keys() >= set(rule.classes)),
    )
    if clock is not None:
        return renamed(solve(rest, clock=clock, seconds=_REST_SECONDS).machines, ids)
    items = make_items(rest)
    packed = best_first_fit(items, quick=items.kinds > _QUICKLY)
    if not packed.is_complete:
        shortage = "; ".join(unplaced(items, packed.unplaced))
        raise PlanError(f"no capacity for the streams of the lost machines: {shortage}")
    return renamed(items.machines(packed.patterns), ids)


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
    remaining_limits = {m.name: np.inf if m.limit is None else m.limit for m in problem.machines}
    carried: list[Machine] = []
    for machine in sorted(machines, key=lambda m: -sum(m.streams.values())):
        if remaining_limits.get(machine.type, 0) > 0:
            remaining_limits[machine.type] -= 1
            streams = _permitted_streams(problem, machine.type, dict(machine.streams))
            carried.append(Machine(machine.id, machine.type, streams))
    return carried


def _permitted_streams(problem: Problem, kind: str, streams: dict[str, int]) -> dict[str, int]:
    classes = {c.name: c for c in problem.classes}
    for name, number in list(streams.items()):
        c = classes.get(name)
        if c is None or number < 1 or (c.machines is not None and kind not in c.machines):
            del streams[name]
        elif c.at_most is not None:
            streams[name] = min(number, c.at_most)
    for names in problem.apart:
        present = sorted((n for n in set(names) if n in streams), key=lambda n: (-streams[n], n))
        for name in present[1:]:
            del streams[name]
    for rule in problem.together:
        counts = [streams.pop(name, 0) for name in rule.classes]
        if rule.each == "stream" and min(counts) > 0:
            streams.update(dict.fromkeys(rule.classes, min(counts)))
        elif rule.each == "all" and counts == [classes[n].count for n in rule.classes]:
            streams.update((n, k) for n, k in zip(rule.classes, counts, strict=True) if k)
    return streams


_MAX_WORK = 3 * 10**8  # machine pairs times classes; above this, ids are not matched
_MAX_SWAPS = 150  # attempts to make room for one stream


def moved_streams(before: Iterable[Machine], after: Iterable[Machine]) -> int:
    """Counts the streams of *before* that are on a machine with a different id in *after*."""
    old = {m.id: m.streams for m in before}
    previous_counts: Counter[str] = Counter()
    for streams in old.values():
        previous_counts.update(streams)
    gained: Counter[str] = Counter()
    now: Counter[str] = Counter()
    for machine in after:
        previous = old.get(machine.id, {})
        for name, number in machine.streams.items():
            now[name] += number
            gained[name] += max(0, number - previous.get(name, 0))
    return sum(max(0, gained[name] - max(0, now[name] - previous_counts[name])) for name in gained)


def matched(before: Sequence[Machine], after: Sequence[Machine]) -> list[Machine]:
    """Renames the machines of *after* to the ids of their :func:`partners` in *before*.

    A machine without a partner gets an id that neither plan uses.
    """
    names = partners(before, after)
    unmatched = [m for m in after if m.id not in names]
    with_old_ids = [Machine(names[m.id], m.type, m.streams) for m in after if m.id in names]
    return with_old_ids + renamed(unmatched, {m.id for m in (*before, *after)})


def partners(before: Sequence[Machine], after: Sequence[Machine]) -> dict[str, str]:
    """Matches machines of *after* to machines of the same type in *before*, minimizing moves.

    The pairs that share the most streams are matched first. Few remain unmatched if *before* has
    enough machines.
    """
    partner_ids: dict[str, str] = {}
    for kind in dict.fromkeys(m.type for m in after):
        old = [m for m in before if m.type == kind]
        new = [m for m in after if m.type == kind]
        place = {n: i for i, n in enumerate({n: 0 for m in (*old, *new) for n in m.streams})}
        if not old or len(old) * len(new) * len(place) > _MAX_WORK:
            partner_ids.update((n.id, o.id) for n, o in zip(new, old, strict=False))
            continue
        previous, now = _counts(old, place), _counts(new, place)
        shared = np.array([np.minimum(now, row).sum(axis=1) for row in previous]).T
        used: set[int] = set()
        for pair in np.argsort(-shared, axis=None, kind="stable"):
            row, other = divmod(int(pair), len(old))
            if new[row].id not in partner_ids and other not in used:
                partner_ids[new[row].id] = old[other].id
                used.add(other)
                if len(used) == min(len(old), len(new)):
                    break
    return partner_ids


def renamed(machines: Iterable[Machine], ids: set[str]) -> list[Machine]:
    """Returns *machines* under names that are not in *ids*."""
    numbers: dict[str, Iterator[str]] = {}
    new = []
    for machine in machines:
        free = numbers.setdefault(machine.type, _free_names(machine.type, ids))
        new.append(replace(machine, id=next(free)))
    return new


def _free_names(kind: str, ids: set[str]) -> Iterator[str]:
    return (name for i in count(1) if (name := f"{kind}-{i}") not in ids)


def _counts(machines: Iterable[Machine], place: Mapping[str, int]) -> NDArray[np.int32]:
    """Returns how many streams of each class each machine has, shape (machines, classes)."""
    rows = list(machines)
    counts = np.zeros((len(rows), len(place)), np.int32)
    for row, machine in enumerate(rows):
        for name, number in machine.streams.items():
            counts[row, place[name]] = number
    return counts


def restored(
    problem: Problem,
    before: Sequence[Machine],
    after: Sequence[Machine],
    expired: Callable[[], bool],
) -> list[Machine]:
    """Returns *after* with as many streams as possible moved back to their machine in *before*.

    A stream moves back if there is capacity, or if it can swap with one or two newly placed
    streams. *after* is returned unchanged if the problem has unsupported rules: loads, apart,
    together, at_most, or per-device requirements.
    """
    ruled = problem.loads or problem.apart or problem.together
    if ruled or any(c.at_most is not None or c.needs_on for c in problem.classes):
        return list(after)
    place = {c.name: column for column, c in enumerate(problem.classes)}
    types = {m.name: m for m in problem.machines}
    homes = {m.id: {n: k for n, k in m.streams.items() if n in place} for m in before}
    previous = _counts([replace(m, streams=homes.get(m.id, {})) for m in after], place).astype(
        np.int64
    )
    now = _counts(after, place).astype(np.int64)
    need = np.array([c.needs for c in problem.classes], np.int64)
    spare = np.array([problem.room(types[m.type]) for m in after], np.int64) - now @ need
    is_allowed = {
        t: [c.machines is None or t in c.machines for c in problem.classes] for t in types
    }
    allowed = np.array([is_allowed[m.type] for m in after], bool)

    def bring_home(row: int, item: int) -> bool:
        """Moves one stream of *item* back to machine *row*, if possible."""
        short = need[item] - spare[row]
        guests = np.flatnonzero(now[row] > previous[row])
        for other in np.flatnonzero(now[:, item] > previous[:, item]):
            # Prefer streams that were originally on the other machine.
            open_to = guests[allowed[other, guests]]
            moves_back = previous[other, open_to] > now[other, open_to]
            candidates = open_to[np.argsort(~moves_back, kind="stable")].tolist()
            swaps = [(), *((guest,) for guest in candidates), *combinations(candidates[:16], 2)]
            for swapped in swaps[:_MAX_SWAPS]:
                total = need[list(swapped)].sum(axis=0)
                if (total >= short).all() and (total <= spare[other] + need[item]).all():
                    change = -np.bincount(swapped, minlength=len(place)).astype(np.int64)
                    change[item] += 1
                    now[row] += change
                    now[other] -= change
                    spare[row] -= change @ need
                    spare[other] += change @ need
                    return True
        return False

    gained = True
    while gained and not expired():
        gained = False
        for row, item in np.argwhere(previous > now).tolist():
            while previous[row, item] > now[row, item] and not expired() and bring_home(row, item):
                gained = True
    names = list(place)
    streams = [
        {names[i]: int(row_counts[i]) for i in np.flatnonzero(row_counts)} for row_counts in now
    ]
    return [replace(m, streams=s) for m, s in zip(after, streams, strict=True) if s]
