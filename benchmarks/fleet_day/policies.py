"""Fleets and policies for the simulated day, and the report that compares the policies."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from edgesdk.planner.autoscaler import (
    NOWHERE,
    Autoscaler,
    AutoscalerSettings,
    Boot,
    Decisions,
    LaunchableType,
    Migration,
    RunningFleet,
    in_order_of_preference,
)
from edgesdk.planner.cam2 import builtin_scenarios
from edgesdk.planner.heuristics import RULES, first_fit, in_order
from edgesdk.planner.items import Bools, Floats, Ints, make_items
from edgesdk.planner.problem import Machine, MachineType, Problem, Resource, StreamClass
from edgesdk.planner.solver import Clock, solve

from .day import Day, DayResult, DaySettings, StreamKind, clairvoyant_usd, run_day

InitialFleet = list[tuple[int, Ints]]
"""For each machine the index of its kind and the streams on it."""

_RESOURCES = (Resource("cpu", "cores", 1_000_000), Resource("memory", "GB", 1_000_000))


def ffod_fleet(
    day: Day, kinds: Sequence[LaunchableType], cpu: Floats, active: Bools, share: float
) -> InitialFleet:
    """Packs by the CAM2 paper's strategy ST4, each program on its cheapest machine type.

    ST4 is first fit by ordered deviation (FFOD). *share* is the target utilisation.

    *cpu* is each stream's assumed requirement. A class uses the maximum of its streams.
    """
    initial: InitialFleet = []
    program = np.array([kind.program for kind in day.kinds])[day.kind]
    for name in dict.fromkeys(kind.program for kind in day.kinds):
        in_program = active & (program == name)
        fleets = []
        for kind in kinds:
            members = _members(day, in_program)
            problem = _problem(day, [kind], cpu, members, np.max, (share, share))
            items = make_items(problem)
            packed = first_fit(items, in_order(items, "ordered deviation"), RULES["cheapest"])
            fleets.append((packed.microusd, kind, items.machines(packed.patterns), members))
        _, kind, machines, members = min(fleets, key=lambda fleet: fleet[0])
        initial += _draw_initial_fleet(machines, members, [k.name for k in kinds])
    return initial


def planned_fleet(
    day: Day,
    kinds: Sequence[LaunchableType],
    cpu: Floats,
    active: Bools,
    shares: tuple[float, float],
    clock: Clock,
) -> InitialFleet:
    """The planner's plan for the classes' mean needs.

    A class's streams are distributed over the machines round-robin by time zone, so that their
    peaks offset each other. *shares* are the target utilisations of CPU and memory.
    """
    members = _members(day, active)
    problem = _problem(day, kinds, cpu, members, np.mean, shares)
    plan = solve(problem, clock=clock, seconds=10.0, gap=0.002)
    return _draw_initial_fleet(plan.machines, members, [k.name for k in kinds])


def _members(day: Day, active: Bools) -> dict[str, list[int]]:
    """Returns the active streams of each class, with its time zones evenly interleaved."""
    by_class = {}
    for index, kind in enumerate(day.kinds):
        streams = np.flatnonzero(active & (day.kind == index))
        rank = np.zeros(len(streams))
        for zone in range(len(day.settings.zones)):
            in_zone = day.zone[streams] == zone
            rank[in_zone] = (np.arange(int(in_zone.sum())) + 0.5) / max(int(in_zone.sum()), 1)
        if len(streams):
            by_class[kind.name] = [int(s) for s in streams[np.argsort(rank, kind="stable")]]
    return by_class


def _problem(
    day: Day,
    kinds: Sequence[LaunchableType],
    cpu: Floats,
    members: Mapping[str, list[int]],
    statistic: Callable[[Floats], np.floating],
    shares: tuple[float, float],
) -> Problem:
    classes = tuple(
        StreamClass(
            name,
            len(streams),
            (
                int(np.ceil(statistic(cpu[streams]) * 1e6)),
                int(np.ceil(day.memory[streams[0]] * 1e6)),
            ),
        )
        for name, streams in members.items()
    )
    machines = tuple(
        MachineType(
            kind.name,
            (int(kind.capacity[0] * shares[0] * 1e6), int(kind.capacity[1] * shares[1] * 1e6)),
            round(kind.price * 1e6),
            kind.limit,
        )
        for kind in kinds
    )
    return Problem(_RESOURCES, classes, machines, target_ppm=1_000_000)


def _draw_initial_fleet(
    machines: Sequence[Machine], members: Mapping[str, list[int]], names: Sequence[str]
) -> InitialFleet:
    remaining = {name: list(streams) for name, streams in members.items()}
    initial: InitialFleet = []
    for machine in machines:
        streams: list[int] = []
        for class_name, count in machine.streams.items():
            streams += [remaining[class_name].pop() for _ in range(count)]
        initial.append((names.index(machine.type), np.array(streams, int)))
    return initial


OVERLOAD = 0.9
IDLE = 0.5
_IDLE_FOR_S = 600.0


class _FirstFit:
    """Streams go to the first machine with room, else to a new one, by the paper's FFOD."""

    def __init__(
        self, fleet: RunningFleet, need: Floats, kinds: tuple[LaunchableType, ...]
    ) -> None:
        self.fleet = fleet
        self.need = need
        self.kinds = kinds
        self.machine = fleet.machine.copy()
        self.capacity = fleet.capacity.copy()
        self.present = fleet.present.copy()
        self.used = fleet.sums(need, self.machine)
        self.boots: list[Boot] = []

    def place(self, stream: int) -> None:
        need = self.need[stream]
        fits = self.present & (self.used + need <= OVERLOAD * self.capacity).all(axis=1)
        candidates = np.flatnonzero(fits)
        machine = int(candidates[0]) if len(candidates) else self._boot(need)
        if machine != NOWHERE:
            self.put(stream, machine)

    def put(self, stream: int, machine: int) -> None:
        source = self.machine[stream]
        if source != NOWHERE:
            self.used[source] -= self.need[stream]
        if machine != NOWHERE:
            self.used[machine] += self.need[stream]
        self.machine[stream] = machine

    def drain(self, machine: int) -> bool:
        """Moves all streams off *machine*. Undoes that and returns False if it needs a boot."""
        streams = np.flatnonzero(self.fleet.active & (self.machine == machine))
        saved_placement = self.machine.copy()
        saved_usage = self.used.copy()
        boot_count = len(self.boots)

        self.present[machine] = False
        for stream in streams:
            self.place(int(stream))
        if len(self.boots) == boot_count:
            return True

        self.machine = saved_placement
        self.used = saved_usage
        for boot in self.boots[boot_count:]:
            self.present[boot.machine] = False
        del self.boots[boot_count:]
        self.present[machine] = True
        return False

    def _boot(self, need: Floats) -> int:
        """Boots the kind with the lowest price per stream of this *need*; NOWHERE if none can."""
        free_slots = np.flatnonzero(~self.present)
        if not len(free_slots):
            return NOWHERE

        usable_capacities = OVERLOAD * np.array([kind.capacity for kind in self.kinds])
        stream_counts = np.floor((usable_capacities / np.maximum(need, 1e-12)).min(axis=1))
        prices = np.array([kind.price for kind in self.kinds])
        kind = int(
            np.argmin(np.where(stream_counts >= 1, prices / np.maximum(stream_counts, 1), np.inf))
        )

        machine = int(free_slots[0])
        self.present[machine] = True
        self.capacity[machine] = self.kinds[kind].capacity
        self.boots.append(Boot(machine, kind))
        return machine

    def decisions(self, releases: tuple[int, ...] = ()) -> Decisions:
        changed = np.flatnonzero(self.fleet.active & (self.machine != self.fleet.machine))
        moves = [Migration(int(s), int(self.machine[s])) for s in changed]
        return Decisions(boots=list(self.boots), moves=moves, releases=list(releases))


class StaticFleet:
    """A fleet sized for the peak. Only new streams and those of lost machines are placed.

    *need* is each stream's peak requirement, shape (streams, resources).
    """

    def __init__(self, kinds: tuple[LaunchableType, ...], need: Floats) -> None:
        self._kinds = kinds
        self._need = need

    def step(self, now_s: float, fleet: RunningFleet) -> Decisions:
        fit = _FirstFit(fleet, self._need, self._kinds)
        for stream in np.flatnonzero(fleet.active & (fleet.machine == NOWHERE)):
            fit.place(int(stream))
        return fit.decisions()


class PaperRules:
    """The resource manager of Kaseb et al. (IEEE TCC 2017), as published.

    Streams are moved off a machine above 90 % CPU or memory, in the order of the five preferences,
    until it is below that. A machine below 50 % of both for ten minutes is drained and released if
    its streams fit elsewhere. Both rules place streams by first fit.
    """

    def __init__(self, kinds: tuple[LaunchableType, ...]) -> None:
        self._kinds = kinds
        self._idle_since: dict[int, float] = {}

    def step(self, now_s: float, fleet: RunningFleet) -> Decisions:
        fit = _FirstFit(fleet, fleet.measured.copy(), self._kinds)
        waiting = [int(s) for s in np.flatnonzero(fleet.active & (fleet.machine == NOWHERE))]
        is_overloaded = (fit.used > OVERLOAD * fit.capacity).any(axis=1) & fleet.present
        for machine in np.flatnonzero(is_overloaded):
            scarcest_resource = int(np.argmax(fit.used[machine] / fit.capacity[machine]))
            streams = np.flatnonzero(fleet.active & (fleet.machine == machine))
            for stream in in_order_of_preference(fleet, streams, fit.need[:, scarcest_resource]):
                if (fit.used[machine] <= OVERLOAD * fit.capacity[machine]).all():
                    break
                fit.put(int(stream), NOWHERE)
                waiting.append(int(stream))
        for stream in waiting:
            fit.place(stream)
        return fit.decisions(self._release(now_s, fleet, fit))

    def _release(self, now_s: float, fleet: RunningFleet, fit: _FirstFit) -> tuple[int, ...]:
        """Drains and returns one machine that has been idle for long enough, if there is one."""
        ready = fleet.present & (fleet.ready_s <= now_s)
        idle = ready & (fit.used < IDLE * np.maximum(fit.capacity, 1e-12)).all(axis=1)
        self._idle_since = {
            int(machine): self._idle_since.get(int(machine), now_s)
            for machine in np.flatnonzero(idle)
        }

        for machine, since_s in self._idle_since.items():
            if now_s - since_s >= _IDLE_FOR_S and fit.drain(machine):
                return (machine,)
        return ()


_SCENARIO = "3"
# An assumption that the paper does not state: trackers and background models are stateful, and
# single-frame detectors and frame differencing are not.
_STATELESS = {"HD", "ME"}
_BUSIEST_HOUR = {"ME": 14.0, "MOD": 15.0, "FT": 16.0, "HD": 13.0}
_TARGET_UTILISATION = 0.9


@dataclass(frozen=True)
class DayPolicy:
    """One policy's result under one kind of *billing*.

    *below_static* and *below_paper* are the fractions that *usd* saves against those policies.
    *over_clairvoyant* is the fraction by which it exceeds the lower bound.
    """

    policy: str
    billing: Literal["second", "hour"]
    usd: float
    below_static: float
    below_paper: float
    over_clairvoyant: float
    result: DayResult


@dataclass(frozen=True)
class DayReport:
    """Holds all policies' days; the autoscaler's are named ``ours``."""

    scenario: str
    streams: int
    clairvoyant_usd: float
    policies: list[DayPolicy]


def day_report(seed: int, zones: tuple[float, ...], *, clock: Clock) -> DayReport:
    """Compares the autoscaler with a static fleet, the paper's rules and the clairvoyant bound.

    Each policy runs the day of *seed*, billed by the second and by the hour. This takes about half
    a minute.
    """
    day = Day(_streams(), seed=seed, settings=DaySettings(zones=zones))
    kinds = _kinds()
    active = day.active(0)
    initial_cpu = day.mean_cpu(0)
    peak = np.column_stack([day.peak(), day.memory])
    bound_usd = clairvoyant_usd(day, kinds)

    static = run_day(
        day,
        StaticFleet(kinds, peak),
        kinds,
        ffod_fleet(day, kinds, day.peak(), active, _TARGET_UTILISATION),
    )
    paper = run_day(
        day,
        PaperRules(kinds),
        kinds,
        ffod_fleet(day, kinds, initial_cpu, active, _TARGET_UTILISATION),
    )

    billings: tuple[tuple[Literal["second", "hour"], float], ...] = (("second", 1), ("hour", 3600))
    baselines = ("static FFOD", static), ("paper's rules", paper)
    runs = [(name, billing, result) for name, result in baselines for billing, _ in billings]
    for billing, paid_s in billings:
        settings = AutoscalerSettings(paid_s=paid_s)
        fleet = planned_fleet(
            day, kinds, initial_cpu, active, (settings.fill, settings.brim), clock
        )
        runs.append(("ours", billing, run_day(day, Autoscaler(kinds, settings), kinds, fleet)))

    rows = []
    for name, billing, result in runs:
        usd = _usd(result, billing)
        below_static = 1 - usd / _usd(static, billing)
        below_paper = 1 - usd / _usd(paper, billing)
        rows.append(
            DayPolicy(name, billing, usd, below_static, below_paper, usd / bound_usd - 1, result)
        )
    return DayReport(_SCENARIO, int(active.sum()), bound_usd, rows)


def _usd(result: DayResult, billing: str) -> float:
    return result.usd_per_second_billing if billing == "second" else result.usd_hourly_billing


def _streams() -> tuple[StreamKind, ...]:
    streams = []
    for stream_class in builtin_scenarios().scenarios[_SCENARIO].classes:
        width, _, height = stream_class.resolution.partition("x")
        streams.append(
            StreamKind(
                program=stream_class.program,
                name=f"{stream_class.program}@{stream_class.resolution}",
                count=stream_class.streams,
                cpu=stream_class.cpu_microcores / 1e6,
                memory=stream_class.mem_kb / 1e6,
                fps=stream_class.fps,
                pixels=int(width) * int(height),
                stateless=stream_class.program in _STATELESS,
                busiest=_BUSIEST_HOUR[stream_class.program],
            )
        )
    return tuple(streams)


def _kinds() -> tuple[LaunchableType, ...]:
    scenarios = builtin_scenarios()
    allowed = scenarios.scenarios[_SCENARIO].types
    return tuple(
        LaunchableType(kind.name, (float(kind.cores), float(kind.mem_gb)), kind.usd_per_hour)
        for kind in scenarios.instance_types
        if kind.name in allowed
    )
