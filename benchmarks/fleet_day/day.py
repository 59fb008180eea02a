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

from edgesdk.planner.autoscaler import NOWHERE, Decisions, LaunchableType, RunningFleet
from edgesdk.planner.items import Bools, Floats, Ints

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
    """The parameters of a simulated day.

    Attributes:
        zones: The cameras' time zone offsets in hours.
        quiet: A stream's CPU use in its quietest hour, relative to its busiest.
        noise: The relative standard deviation of a stream's CPU use in each minute.
        bursts: The number of load bursts in the day.
        burst_streams: The fraction of the streams that a burst affects.
        burst_gain: The factor by which a burst multiplies their CPU use.
        burst_minutes: The duration of a burst.
        turnover_an_hour: The fraction of the streams that arrive, and that leave, per hour.
        losses: The number of machines that fail during the day.
    """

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
    """The streams, load bursts and machine failures of one day, drawn from *seed*.

    The arrays have one element for each stream that runs at any time of the day. A stream runs from
    its minute in *arrives* until just before its minute in *leaves*.
    """

    kinds: tuple[StreamKind, ...]
    seed: int = 0
    settings: DaySettings = field(default_factory=DaySettings)

    def __post_init__(self) -> None:
        rng = np.random.default_rng([self.seed, 0])
        settings = self.settings
        initial_kinds = np.repeat(np.arange(len(self.kinds)), [k.count for k in self.kinds])
        later_kinds, arrival_minutes = self._arrivals(rng, initial_kinds)
        self.kind: Ints = np.concatenate([initial_kinds, later_kinds])
        count = len(self.kind)
        self.zone: Ints = rng.integers(len(settings.zones), size=count)
        self.arrives: Ints = np.concatenate(
            [np.zeros(len(initial_kinds), np.int64), arrival_minutes]
        )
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

    def _arrivals(self, rng: np.random.Generator, initial_kinds: Ints) -> tuple[Ints, Ints]:
        expected = len(initial_kinds) * self.settings.turnover_an_hour * MINUTES / 60
        count = rng.poisson(expected)
        return rng.choice(initial_kinds, size=count), np.sort(rng.integers(1, MINUTES, size=count))

    def _departures(self, rng: np.random.Generator, count: int) -> Ints:
        hours = rng.exponential(1.0 / max(self.settings.turnover_an_hour, 1e-9), size=count)
        stay_minutes = np.minimum(hours * 60, 10 * MINUTES).astype(np.int64) + 1
        return self.arrives + stay_minutes


BOOT_S = 120.0
# How long a migration interrupts a stream.
GAP_STATELESS_S = 10.0
GAP_STATEFUL_S = 60.0
OVERLOAD = 0.9
"""The utilisation of CPU or memory above which a machine is overloaded."""
_FLAPPING_WINDOW_S = 1800.0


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
    """Applies a policy's decisions to the fleet, and accumulates cost and service quality."""

    def __init__(self, day: Day, fleet: RunningFleet, kinds: Sequence[LaunchableType]) -> None:
        self.day = day
        self.fleet = fleet
        self.kinds = kinds
        self.runs_on: Ints = np.full(len(day.kind), NOWHERE, np.int64)
        """Each stream's actual machine. ``fleet.machine`` is its target, which may be booting."""
        self.program = np.array([kind.program for kind in day.kinds])[day.kind]
        self.served = {kind.program: 0.0 for kind in day.kinds}
        self.desired = {kind.program: 0.0 for kind in day.kinds}
        self.machine_minutes = 0
        self.overloaded = 0
        self.usd_per_second_billing = 0.0
        self.usd_hourly_billing = 0.0
        self.migrations = 0
        self.flapping = 0
        self.restarts = 0
        self.boots = 0
        self.releases = 0
        self.peak_machines = 0
        self.leaving: set[int] = set()
        """Released machines, which are terminated once no stream runs on them."""

    def start(self, machine: int, kind: int, now_s: float, ready_s: float) -> None:
        fleet = self.fleet
        fleet.present[machine] = True
        fleet.kind[machine] = kind
        fleet.capacity[machine] = self.kinds[kind].capacity
        fleet.price[machine] = self.kinds[kind].price
        fleet.launched_s[machine] = now_s
        fleet.ready_s[machine] = ready_s

    def end(self, machine: int, now_s: float) -> None:
        """Terminates *machine* and adds its cost under both kinds of billing."""
        fleet = self.fleet
        uptime_s = now_s - float(fleet.launched_s[machine])
        price = float(fleet.price[machine])
        self.usd_per_second_billing += price * uptime_s / 3600
        self.usd_hourly_billing += price * max(1, math.ceil(uptime_s / 3600 - 1e-9))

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
            source = fleet.machine[move.stream]
            if source != NOWHERE and fleet.present[source]:
                self.migrations += 1
                if now_s - fleet.moved_s[move.stream] < _FLAPPING_WINDOW_S:
                    self.flapping += 1
                fleet.moved_s[move.stream] = now_s
            fleet.machine[move.stream] = move.machine
        self.leaving.update(decisions.releases)
        self.releases += len(decisions.releases)

    def minute(self, minute: int) -> None:
        """Simulates one minute: migrates streams, terminates drained machines and measures load."""
        fleet = self.fleet
        now_s = minute * 60.0
        ready = fleet.present & (fleet.ready_s <= now_s)
        rate = self._migrate(ready, now_s)
        for machine in sorted(self.leaving):
            if not (fleet.active & (self.runs_on == machine)).any():
                self.end(machine, now_s)

        measured = np.column_stack([self.day.cpu(minute), self.day.memory])
        used = fleet.sums(measured, self.runs_on)
        capacity = np.maximum(fleet.capacity, 1e-12)
        is_overloaded = (used > OVERLOAD * capacity).any(axis=1) & ready
        self.overloaded += int(is_overloaded.sum())
        self.machine_minutes += int(ready.sum())
        self.peak_machines = max(self.peak_machines, int(fleet.present.sum()))

        # A machine beyond its capacity slows all its streams equally.
        speed = np.minimum(1.0, (capacity / np.maximum(used, 1e-12)).min(axis=1))
        is_placed = fleet.active & (self.runs_on != NOWHERE)
        rate[is_placed] *= speed[self.runs_on[is_placed]]
        rate[~is_placed] = 0.0
        for program in self.served:
            in_program = fleet.active & (self.program == program)
            self.served[program] += float(rate[in_program].sum())
            self.desired[program] += int(in_program.sum())

        fleet.observe(now_s, measured)

    def _migrate(self, ready: Bools, now_s: float) -> Floats:
        """Moves streams to their target machines, where those are *ready*.

        Returns the fraction of this minute for which each stream is not interrupted by its move.
        """
        fleet = self.fleet
        target = fleet.machine
        is_moving = fleet.active & (target != NOWHERE) & (target != self.runs_on)
        is_moving[is_moving] = ready[target[is_moving]]
        self.runs_on[is_moving] = target[is_moving]

        is_new = fleet.started_s == now_s
        gap_s = np.where(fleet.stateless, GAP_STATELESS_S, GAP_STATEFUL_S)
        return np.where(is_moving & ~is_new, 1.0 - gap_s / 60.0, 1.0)

    def come_and_go(self, minute: int) -> None:
        """Starts the streams that arrive in *minute* and removes those that have left."""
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
    stream_minutes = 0
    for minute in range(MINUTES):
        now_s = minute * 60.0
        if minute:
            run.come_and_go(minute)
        while losses and losses[0][0] == minute:
            _, draw = losses.pop(0)
            run.lose(draw, now_s)
        run.minute(minute)
        stream_minutes += int(fleet.active.sum())
        run.carry_out(policy.step(now_s, fleet), now_s)

    machine_mean = run.machine_minutes / MINUTES
    for machine_slot in np.flatnonzero(fleet.present):
        run.end(int(machine_slot), MINUTES * 60.0)
    return DayResult(
        usd_per_second_billing=run.usd_per_second_billing,
        usd_hourly_billing=run.usd_hourly_billing,
        eta={name: run.served[name] / max(run.desired[name], 1) for name in run.served},
        overloaded=run.overloaded / max(run.machine_minutes, 1),
        migrations=run.migrations,
        migrations_a_stream=run.migrations / (stream_minutes / MINUTES),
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
    cpu_need, memory_need = need
    usable = [(OVERLOAD * k.capacity[0], OVERLOAD * k.capacity[1], k.price) for k in kinds]
    least_usd = math.inf
    for cpu, memory, price in usable:
        least_usd = min(least_usd, price * max(cpu_need / cpu, memory_need / memory))

    for (cpu_a, memory_a, price_a), (cpu_b, memory_b, price_b) in combinations(usable, 2):
        # Cramer's rule gives the counts of both kinds that meet both needs exactly.
        determinant = cpu_a * memory_b - cpu_b * memory_a
        if abs(determinant) < 1e-12:
            continue
        count_a = (cpu_need * memory_b - cpu_b * memory_need) / determinant
        count_b = (cpu_a * memory_need - cpu_need * memory_a) / determinant
        if count_a >= 0 and count_b >= 0:
            least_usd = min(least_usd, count_a * price_a + count_b * price_b)
    return least_usd
