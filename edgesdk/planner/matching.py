"""Matches the machines of a new plan to those of a running one, so that few streams migrate."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.items import Ints
from edgesdk.planner.problem import Machine, Problem

_MAX_WORK = 3 * 10**8  # machine pairs times classes; above this, machines are matched in order
_MAX_SWAPS = 150  # attempts to make room for one stream
_PAIRED_CANDIDATES = 16  # only the first candidates for a swap are also tried in pairs


def moved_streams(before: Iterable[Machine], after: Iterable[Machine]) -> int:
    """Counts the streams of *before* that are on a machine with a different id in *after*."""
    old_streams_by_id = {machine.id: machine.streams for machine in before}
    old_totals: Counter[str] = Counter()
    for streams in old_streams_by_id.values():
        old_totals.update(streams)

    new_totals: Counter[str] = Counter()
    arrivals: Counter[str] = Counter()
    for machine in after:
        old_streams = old_streams_by_id.get(machine.id, {})
        for name, count in machine.streams.items():
            new_totals[name] += count
            arrivals[name] += max(0, count - old_streams.get(name, 0))

    # Streams that were added to a class arrive without moving.
    added_streams = new_totals - old_totals
    return (arrivals - added_streams).total()


def matched(before: Sequence[Machine], after: Sequence[Machine]) -> list[Machine]:
    """Renames the machines of *after* to the ids of their :func:`partners` in *before*.

    A machine without a partner gets an id that neither plan uses.
    """
    old_ids = partners(before, after)
    with_old_ids = []
    without_partner = []
    for machine in after:
        if machine.id in old_ids:
            with_old_ids.append(Machine(old_ids[machine.id], machine.type, machine.streams))
        else:
            without_partner.append(machine)

    used_ids = {machine.id for machine in (*before, *after)}
    return with_old_ids + renamed(without_partner, used_ids)


def partners(before: Sequence[Machine], after: Sequence[Machine]) -> dict[str, str]:
    """Returns the id in *before* for ids of *after*: machines of one type, minimizing moves.

    The pairs that share the most streams are matched first. Few remain unmatched if *before* has
    enough machines.
    """
    old_ids: dict[str, str] = {}
    for type_name in dict.fromkeys(machine.type for machine in after):
        old_machines = [machine for machine in before if machine.type == type_name]
        new_machines = [machine for machine in after if machine.type == type_name]
        old_ids.update(_partners_of_one_type(old_machines, new_machines))
    return old_ids


def _partners_of_one_type(
    old_machines: Sequence[Machine], new_machines: Sequence[Machine]
) -> dict[str, str]:
    columns: dict[str, int] = {}
    for machine in (*old_machines, *new_machines):
        for name in machine.streams:
            columns.setdefault(name, len(columns))
    if not old_machines or len(old_machines) * len(new_machines) * len(columns) > _MAX_WORK:
        return {new.id: old.id for new, old in zip(new_machines, old_machines, strict=False)}

    old_counts = _count_matrix([machine.streams for machine in old_machines], columns)
    new_counts = _count_matrix([machine.streams for machine in new_machines], columns)
    shared_counts = np.array([np.minimum(new_counts, row).sum(axis=1) for row in old_counts]).T

    old_ids: dict[str, str] = {}
    matched_old_rows: set[int] = set()
    for pair in np.argsort(-shared_counts, axis=None, kind="stable"):
        new_row, old_row = divmod(int(pair), len(old_machines))
        if new_machines[new_row].id in old_ids or old_row in matched_old_rows:
            continue
        old_ids[new_machines[new_row].id] = old_machines[old_row].id
        matched_old_rows.add(old_row)
        if len(old_ids) == min(len(old_machines), len(new_machines)):
            break
    return old_ids


def renamed(machines: Iterable[Machine], ids: set[str]) -> list[Machine]:
    """Returns *machines* under names that are not in *ids*."""
    free_ids_by_type: dict[str, Iterator[str]] = {}
    renamed_machines = []
    for machine in machines:
        free_ids = free_ids_by_type.setdefault(machine.type, _free_ids(machine.type, ids))
        renamed_machines.append(replace(machine, id=next(free_ids)))
    return renamed_machines


def _free_ids(type_name: str, used_ids: set[str]) -> Iterator[str]:
    for number in itertools.count(1):
        machine_id = f"{type_name}-{number}"
        if machine_id not in used_ids:
            yield machine_id


def _count_matrix(
    streams_by_machine: Sequence[Mapping[str, int]], columns: Mapping[str, int]
) -> NDArray[np.int32]:
    """Returns each machine's streams of the classes in *columns*, shape (machines, classes)."""
    counts = np.zeros((len(streams_by_machine), len(columns)), np.int32)
    for row, streams in enumerate(streams_by_machine):
        for name, count in streams.items():
            if name in columns:
                counts[row, columns[name]] = count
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
    if problem.loads or problem.apart or problem.together:
        return list(after)
    for stream_class in problem.classes:
        if stream_class.at_most is not None or stream_class.needs_on:
            return list(after)

    placement = _Placement(problem, before, after)
    placement.move_streams_back(expired)

    machines = []
    for row, machine in enumerate(after):
        if streams := placement.streams_on(row):
            machines.append(replace(machine, streams=streams))
    return machines


class _Placement:
    """The streams of the machines *after*, beside those that the same ids had *before*.

    Rows are machines, and columns are stream classes.
    """

    def __init__(
        self, problem: Problem, before: Sequence[Machine], after: Sequence[Machine]
    ) -> None:
        self._class_names = [stream_class.name for stream_class in problem.classes]
        columns = {name: column for column, name in enumerate(self._class_names)}
        old_streams_by_id = {machine.id: machine.streams for machine in before}
        old_streams = [old_streams_by_id.get(machine.id, {}) for machine in after]
        new_streams = [machine.streams for machine in after]
        self._old_counts = _count_matrix(old_streams, columns).astype(np.int64)
        self._counts = _count_matrix(new_streams, columns).astype(np.int64)

        types = {machine_type.name: machine_type for machine_type in problem.machines}
        room = np.array([problem.room(types[machine.type]) for machine in after], np.int64)
        self._needs = np.array([stream_class.needs for stream_class in problem.classes], np.int64)
        self._free = room - self._counts @ self._needs

        allowed_by_type = {}
        for type_name in types:
            allowed_by_type[type_name] = [
                stream_class.machines is None or type_name in stream_class.machines
                for stream_class in problem.classes
            ]
        self._is_allowed = np.array([allowed_by_type[machine.type] for machine in after], bool)

    def streams_on(self, row: int) -> dict[str, int]:
        counts = self._counts[row]
        return {self._class_names[column]: int(counts[column]) for column in np.flatnonzero(counts)}

    def move_streams_back(self, expired: Callable[[], bool]) -> None:
        has_moved = True
        while has_moved and not expired():
            has_moved = False
            for row, column in np.argwhere(self._old_counts > self._counts).tolist():
                while self._old_counts[row, column] > self._counts[row, column] and not expired():
                    if not self._move_one_back(row, column):
                        break
                    has_moved = True

    def _move_one_back(self, home_row: int, column: int) -> bool:
        """Moves one stream of a class back to *home_row*, and returns whether that was possible."""
        need = self._needs[column]
        deficits = need - self._free[home_row]
        newcomers = np.flatnonzero(self._counts[home_row] > self._old_counts[home_row])

        has_surplus = self._counts[:, column] > self._old_counts[:, column]
        for host_row in np.flatnonzero(has_surplus).tolist():
            for swapped_columns in self._swaps(newcomers, host_row):
                swapped_need = self._needs[list(swapped_columns)].sum(axis=0)
                makes_room = (swapped_need >= deficits).all()
                if makes_room and (swapped_need <= self._free[host_row] + need).all():
                    self._swap(home_row, host_row, column, swapped_columns)
                    return True
        return False

    def _swaps(self, newcomers: Ints, host_row: int) -> list[tuple[int, ...]]:
        """Lists sets of up to two classes of *newcomers* that could go to *host_row* in return."""
        candidates = newcomers[self._is_allowed[host_row, newcomers]]
        came_from_host = self._old_counts[host_row, candidates] > self._counts[host_row, candidates]
        columns = candidates[np.argsort(~came_from_host, kind="stable")].tolist()  # those first

        singles = [(column,) for column in columns]
        pairs = itertools.combinations(columns[:_PAIRED_CANDIDATES], 2)
        return [(), *singles, *pairs][:_MAX_SWAPS]

    def _swap(
        self, home_row: int, host_row: int, column: int, swapped_columns: tuple[int, ...]
    ) -> None:
        change = -np.bincount(swapped_columns, minlength=len(self._class_names)).astype(np.int64)
        change[column] += 1
        self._counts[home_row] += change
        self._counts[host_row] -= change
        self._free[home_row] -= change @ self._needs
        self._free[host_row] += change @ self._needs
