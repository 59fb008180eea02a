"""Simulates one day of a cloud fleet, including boot times, stream migrations and cost.

The policy is the planner's production autoscaler. It is compared with a static fleet, the rules of
the CAM2 paper, and the minimum cost with each hour's demand known in advance.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from edgesdk.planner.autoscaler import NOWHERE, Decisions, LaunchableType, RunningFleet

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Bools = NDArray[np.bool_]

MINUTES = 24 * 60


@dataclass(frozen=True)
class StreamKind:
    """A class of streams at its busiest. cpu in cores, memory in GB; *busiest*: hour of day."""

    program: str
    name: str
    count: int
    cpu: float
    memory: float
    fps: float
    pixels: int
    stateless: bool
    busiest: float


@dataclass(frozen=True)
class DaySettings:
    """The parameters of a simulated day. *zones* are the cameras' time zone offsets in hours."""

    zones: tuple[float, ...] = (0.0, 6.0, 12.0, 18.0)
    quiet: float = 0.35
    noise: float = 0.05
    bursts: int = 20
    burst_streams: float = 0.05
    burst_gain: float = 1.6
    burst_minutes: int = 10
    turnover_an_hour: float = 0.02
    losses: int = 3


@dataclass(eq=False)
class Day:
    """The day of *kinds* under *settings* from *seed*.

    Streams are slots 0 to ``len(kind)``; a slot runs from minute *arrives* to before *leaves*.
    """

    kinds: tuple[StreamKind, ...]
    seed: int = 0
    settings: DaySettings = field(default_factory=DaySettings)

    def __post_init__(self) -> None:
        rng = np.random.default_rng([self.seed, 0])
        settings = self.settings
        first = np.repeat(np.arange(len(self.kinds)), [k.count for k in self.kinds])
        later, arrives = self._arrivals(rng, first)
        self.kind: Ints = np.concatenate([first, later])
        count = len(self.kind)
        self.zone: Ints = rng.integers(len(settings.zones), size=count)
        self.arrives: Ints = np.concatenate([np.zeros(len(first), np.int64), arrives])
        self.leaves: Ints = self._departures(rng, count)
        starts = np.sort(rng.integers(MINUTES - settings.burst_minutes, size=settings.bursts))
        self.bursts: list[tuple[int, Bools]] = [
            (int(start), rng.random(count) < settings.burst_streams) for start in starts
        ]
        self.losses: Ints = np.sort(rng.integers(60, MINUTES - 60, size=settings.losses))
        self.loss_draws: Floats = rng.random(settings.losses)
        self.memory: Floats = np.array([k.memory for k in self.kinds])[self.kind]
        self._cpu = np.array([k.cpu for k in self.kinds])[self.kind]
        self._offset = np.array(settings.zones)[self.zone]
        self._busiest = np.array([k.busiest for k in self.kinds])[self.kind]

    def active(self, minute: int) -> Bools:
        return (self.arrives <= minute) & (minute < self.leaves)

    def mean_cpu(self, minute: float) -> Floats:
        """Each stream's CPU without noise and bursts, cores."""
        hour = minute / 60.0 + self._offset - self._busiest
        swing = 0.5 + 0.5 * np.cos(2 * np.pi * hour / 24.0)
        cpu: Floats = self._cpu * (self.settings.quiet + (1 - self.settings.quiet) * swing)
        return cpu

    def cpu(self, minute: int) -> Floats:
        """Each stream's CPU in this minute, cores."""
        rng = np.random.default_rng([self.seed, 1, minute])
        noise = 1.0 + self.settings.noise * rng.standard_normal(len(self.kind))
        cpu = self.mean_cpu(minute) * np.maximum(noise, 0.0)
        for start, streams in self.bursts:
            if start <= minute < start + self.settings.burst_minutes:
                cpu = np.where(streams, cpu * self.settings.burst_gain, cpu)
        return cpu

    def peak(self) -> Floats:
        """The CPU of each stream's busiest hour, without noise and bursts."""
        return self._cpu

    def _arrivals(self, rng: np.random.Generator, first: Ints) -> tuple[Ints, Ints]:
        expected = len(first) * self.settings.turnover_an_hour * MINUTES / 60
        count = rng.poisson(expected)
        return rng.choice(first, size=count), np.sort(rng.integers(1, MINUTES, size=count))

    def _departures(self, rng: np.random.Generator, count: int) -> Ints:
        hours = rng.exponential(1.0 / max(self.settings.turnover_an_hour, 1e-9), size=count)
        stays = np.minimum(hours * 60, 10 * MINUTES).astype(np.int64) + 1
        return self.arrives + stays


BOOT_S = 120.0
GAP_STATELESS_S = 10.0
GAP_STATEFUL_S = 60.0
OVERLOAD = 0.9
_SOON_S = 1800.0


class Policy(Protocol):
    """The interface of a policy, such as :class:`edgesdk.planner.autoscaler.Autoscaler`."""

    def step(self, now_s: float, fleet: RunningFleet) -> Decisions: ...


@dataclass(frozen=True)
class DayResult:
    """The cost and service quality of a simulated day.

    eta: the mean fraction of the desired rate, by program.
    overloaded: the fraction of machine-minutes above 90 % CPU or memory.
    migrations: moves of running streams, excluding those after a machine loss.
    flapping: migrations within 30 minutes of the stream's previous one.
    restarts: streams that moved because their machine was lost.
    """

    usd_per_second_billing: float
    usd_hourly_billing: float
    eta: dict[str, float]
    overloaded: float
    migrations: int
    migrations_a_stream: float
    flapping: int
    restarts: int
    boots: int
    releases: int
    machines_mean: float
    machines_most: int


def fleet_of(day: Day, machines: int) -> RunningFleet:
    """An empty fleet with slots for all streams of *day*; groups are classes by zone."""
    fleet = RunningFleet(
        resources=2,
        streams=len(day.kind),
        machines=machines,
        groups=len(day.kinds) * len(day.settings.zones),
    )
    fleet.group[:] = day.kind * len(day.settings.zones) + day.zone
    for name, dtype in (("fps", float), ("pixels", int), ("stateless", bool)):
        values = np.array([getattr(kind, name) for kind in day.kinds], dtype)
        getattr(fleet, name)[:] = values[day.kind]
    return fleet


class _Run:
    def __init__(self, day: Day, fleet: RunningFleet, kinds: Sequence[LaunchableType]) -> None:
        self.day = day
        self.fleet = fleet
        self.kinds = kinds
        self.runs_on: Ints = np.full(len(day.kind), NOWHERE, np.int64)
        self.program = np.array([kind.program for kind in day.kinds])[day.kind]
        self.served = {kind.program: 0.0 for kind in day.kinds}
        self.desired = {kind.program: 0.0 for kind in day.kinds}
        self.machine_minutes = 0
        self.overloaded = 0
        self.seconds: dict[int, tuple[float, float]] = {}
        self.per_second = 0.0
        self.hourly = 0.0
        self.migrations = self.flapping = self.restarts = self.boots = self.releases = 0
        self.peak_machines = 0
        self.leaving: set[int] = set()

    def start(self, machine: int, kind: int, now_s: float, ready_s: float) -> None:
        fleet = self.fleet
        fleet.present[machine] = True
        fleet.kind[machine] = kind
        fleet.capacity[machine] = self.kinds[kind].capacity
        fleet.price[machine] = self.kinds[kind].price
        fleet.launched_s[machine] = now_s
        fleet.ready_s[machine] = ready_s

    def end(self, machine: int, now_s: float) -> None:
        """Pays for it."""
        fleet = self.fleet
        lasted = now_s - float(fleet.launched_s[machine])
        price = float(fleet.price[machine])
        self.per_second += price * lasted / 3600
        self.hourly += price * max(1, math.ceil(lasted / 3600 - 1e-9))
        fleet.present[machine] = False
        fleet.capacity[machine] = 0
        fleet.price[machine] = 0
        self.leaving.discard(machine)

    def carry_out(self, decisions: Decisions, now_s: float) -> None:
        fleet = self.fleet
        for boot in decisions.boots:
            self.start(boot.machine, boot.kind, now_s, now_s + BOOT_S)
            self.boots += 1
        for move in decisions.moves:
            before = fleet.machine[move.stream]
            if before != NOWHERE and fleet.present[before]:
                self.migrations += 1
                self.flapping += bool(now_s - fleet.moved_s[move.stream] < _SOON_S)
                fleet.moved_s[move.stream] = now_s
            fleet.machine[move.stream] = move.machine
        self.leaving.update(decisions.releases)
        self.releases += len(decisions.releases)

    def minute(self, minute: int) -> None:
        """Streams go where they are meant to be, as far as machines are ready; rates are summed."""
        fleet = self.fleet
        now_s = minute * 60.0
        active = fleet.active
        target = fleet.machine
        ready = fleet.present & (fleet.ready_s <= now_s)
        can = active & (target != NOWHERE) & (target != self.runs_on)
        can[can] = ready[target[can]]
        gap = np.where(fleet.stateless, GAP_STATELESS_S, GAP_STATEFUL_S)
        first = can & (fleet.started_s == now_s)
        rate = np.where(can & ~first, 1.0 - gap / 60.0, 1.0)
        self.runs_on[can] = target[can]
        for machine in sorted(self.leaving):
            if not (active & (self.runs_on == machine)).any():
                self.end(machine, now_s)
        cpu = self.day.cpu(minute)
        measured = np.column_stack([cpu, self.day.memory])
        used = fleet.sums(measured, self.runs_on)
        capacity = np.maximum(fleet.capacity, 1e-12)
        is_overloaded = (used > OVERLOAD * capacity).any(axis=1) & ready
        self.overloaded += int(is_overloaded.sum())
        self.machine_minutes += int(ready.sum())
        slower = np.minimum(1.0, (capacity / np.maximum(used, 1e-12)).min(axis=1))
        placed = active & (self.runs_on != NOWHERE)
        rate[placed] *= slower[self.runs_on[placed]]
        rate[~placed] = 0.0
        for program in self.served:
            in_program = active & (self.program == program)
            self.served[program] += float(rate[in_program].sum())
            self.desired[program] += int(in_program.sum())
        self.peak_machines = max(self.peak_machines, int(fleet.present.sum()))
        fleet.observe(now_s, measured)

    def come_and_go(self, minute: int) -> None:
        fleet = self.fleet
        active = self.day.active(minute)
        departed = fleet.active & ~active
        fleet.machine[departed] = NOWHERE
        self.runs_on[departed] = NOWHERE
        arrived = active & ~fleet.active
        fleet.started_s[arrived] = minute * 60.0
        fleet.active[:] = active

    def lose(self, draw: float, now_s: float) -> None:
        """A machine dies; which is decided by *draw* in [0, 1)."""
        fleet = self.fleet
        running = np.flatnonzero(fleet.present & (fleet.ready_s <= now_s))
        machine = int(running[int(draw * len(running))])
        lost = fleet.active & ((fleet.machine == machine) | (self.runs_on == machine))
        self.restarts += int(lost.sum())
        fleet.machine[lost & (fleet.machine == machine)] = NOWHERE
        self.runs_on[lost & (self.runs_on == machine)] = NOWHERE
        self.end(machine, now_s)


def run_day(
    day: Day,
    policy: Policy,
    kinds: Sequence[LaunchableType],
    initial: Sequence[tuple[int, Ints]],
    *,
    machines: int = 256,
) -> DayResult:
    """Runs *policy* from the fleet *initial*: each a kind's index and the streams on it."""
    fleet = fleet_of(day, machines)
    run = _Run(day, fleet, kinds)
    run.come_and_go(0)
    for machine, (kind, streams) in enumerate(initial):
        run.start(machine, kind, 0.0, 0.0)
        fleet.machine[streams] = machine
        run.runs_on[streams] = machine
    losses = list(zip(day.losses, day.loss_draws, strict=True))
    total = 0
    for minute in range(MINUTES):
        now_s = minute * 60.0
        if minute:
            run.come_and_go(minute)
        while losses and losses[0][0] == minute:
            run.lose(losses.pop(0)[1], now_s)
        run.minute(minute)
        total += int(fleet.active.sum())
        run.carry_out(policy.step(now_s, fleet), now_s)
    machine_mean = run.machine_minutes / MINUTES
    for machine_slot in np.flatnonzero(fleet.present):
        run.end(int(machine_slot), MINUTES * 60.0)
    return DayResult(
        usd_per_second_billing=run.per_second,
        usd_hourly_billing=run.hourly,
        eta={name: run.served[name] / max(run.desired[name], 1) for name in run.served},
        overloaded=run.overloaded / max(run.machine_minutes, 1),
        migrations=run.migrations,
        migrations_a_stream=run.migrations / (total / MINUTES),
        flapping=run.flapping,
        restarts=run.restarts,
        boots=run.boots,
        releases=run.releases,
        machines_mean=machine_mean,
        machines_most=run.peak_machines,
    )


def clairvoyant_usd(day: Day, kinds: Sequence[LaunchableType]) -> float:
    """Returns the minimum cost of 24 hourly fleets, each sized for its hour's busiest minute.

    Streams are divisible and move for free, so this is a lower bound for hourly billing.
    """
    total = 0.0
    for hour in range(24):
        needs = []
        for minute in range(60 * hour, 60 * hour + 60):
            active = day.active(minute)
            cpu = float(day.cpu(minute)[active].sum())
            needs.append((cpu, float(day.memory[active].sum())))
        total += max(fluid_usd(kinds, need) for need in needs)
    return total


def fluid_usd(kinds: Sequence[LaunchableType], need: tuple[float, float]) -> float:
    """Returns the minimum dollars per hour for a total capacity of *need* (two resources).

    A linear program with two rows: one of its optima uses at most two kinds.
    """
    best = math.inf
    rooms = [(OVERLOAD * k.capacity[0], OVERLOAD * k.capacity[1], k.price) for k in kinds]
    for cpu, memory, price in rooms:
        best = min(best, price * max(need[0] / cpu, need[1] / memory))
    for (a, c, p), (b, d, q) in combinations(rooms, 2):
        determinant = a * d - b * c
        if abs(determinant) < 1e-12:
            continue
        x = (need[0] * d - b * need[1]) / determinant
        y = (a * need[1] - need[0] * c) / determinant
        if x >= 0 and y >= 0:
            best = min(best, x * p + y * q)
    return best
