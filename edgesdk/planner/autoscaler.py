"""Autoscaling policy: decides which streams to migrate and which machines to start or stop. Pure.

The basic rules follow Kaseb et al. (IEEE TCC 2017). Streams are moved off a machine as soon as any
resource exceeds the threshold. An underused machine is drained and released if that lowers the cost
of the fleet. This policy adds four rules:

* Demand is forecast per group, so that machines boot before they are needed.
* Migrations draw on an allowance, which bounds the disruption caused by small savings.
* A stream that was just migrated is not moved again.
* A machine billed by the hour is kept until the end of its paid hour.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from edgesdk.planner.items import Bools, Floats, Ints

NOWHERE = -1
"""The machine slot of a stream that is not placed."""

# Time constants of two moving averages of demand. Their difference gives its trend.
_FAST_S = 180.0
_SLOW_S = 900.0
_FIRST_INTERVAL_S = 60.0  # assumed for the first observation
_STEADY_DEVIATION = 0.002  # a resource whose use varies by less than this share is constant
_FULL_RATE = 0.98  # this share of the desired frame rate is no shortfall
_MIN_ETA = 0.2  # bounds the extrapolation from a throttled stream
_DRAIN_ATTEMPTS = 12  # machines that one step tries to drain
_FINE_BILLING_S = 60  # with an increment up to this, a machine can be stopped at any time
_SECONDS_PER_DAY = 86400


@dataclass(frozen=True)
class AutoscalerSettings:
    """Autoscaling thresholds, as fractions of capacity, seconds, and moves per stream per day.

    overload: the utilisation that counts as overloaded.
    react: the forecast utilisation at which streams are moved off a machine.
    fill: the target utilisation when placing streams.
    fill_late: the target utilisation when draining another machine.
    brim: the target utilisation for resources whose use is constant.
    horizon_s: how far demand is forecast when placing streams.
    far_s: how far demand is forecast when draining a machine.
    boot_s: the time that a machine takes to boot.
    stay_s: the minimum time between moves of a stream, except after overload or machine loss.
    moves_a_day: the rate at which the allowance of migrations grows.
    consider_every_s: the time between attempts to release machines.
    paid_s: the billing increment.
    """

    overload: float = 0.9
    react: float = 0.884
    fill: float = 0.863
    fill_late: float = 0.858
    brim: float = 0.897
    horizon_s: float = 240.0
    far_s: float = 600.0
    boot_s: float = 120.0
    stay_s: float = 2400.0
    moves_a_day: float = 0.45
    consider_every_s: float = 300.0
    paid_s: float = 1.0


@dataclass(frozen=True, slots=True)
class Boot:
    """A machine to start: its slot and the index of its type."""

    machine: int
    kind: int


@dataclass
class Decisions:
    """The actions of one step. Apply boots first: a move to a new machine waits until it is ready.

    *degraded* lists the streams of a lost machine that overload their temporary machine until a
    replacement is ready. The other lost streams were placed in free capacity.
    """

    boots: list[Boot] = field(default_factory=list)
    moves: list[Migration] = field(default_factory=list)
    releases: list[int] = field(default_factory=list)
    degraded: list[int] = field(default_factory=list)


class Autoscaler:
    """The autoscaler of one fleet. *kinds* are the machine types that it may launch.

    Call :meth:`step` about once per minute.
    """

    def __init__(self, kinds: tuple[LaunchableType, ...], settings: AutoscalerSettings) -> None:
        self.kinds = kinds
        self.settings = settings

        self._capacity: Floats = np.array([kind.capacity for kind in kinds])
        price = np.array([kind.price for kind in kinds])
        # Value a unit of each resource at its lowest price on any type.
        self._weight: Floats = (price[:, None] / self._capacity).min(axis=0)

        self._allowance = 0.0  # migrations that may be spent on saving money
        self._last_step_s: float | None = None
        self._last_release_attempt_s = -np.inf

        # The settings of these names, for each resource.
        resource_count = len(kinds[0].capacity)
        self._fill = np.zeros(resource_count)
        self._fill_late = np.zeros(resource_count)
        self._react = np.zeros(resource_count)

    def step(self, now_s: float, fleet: RunningFleet) -> Decisions:
        """Returns the next actions for the caller to apply. Does not modify the fleet."""
        self._grow_allowance(now_s, fleet)
        self._update_thresholds(fleet)
        rooms = FreeCapacity(fleet, self._expected_need(fleet), self._weight, fleet.present)
        decisions = Decisions()

        unplaced = np.flatnonzero(fleet.active & (fleet.machine == NOWHERE))
        evicted = self._evict_from_overloaded(now_s, fleet, rooms)
        self._place_streams(np.concatenate([unplaced, evicted]), fleet, rooms, decisions)

        has_lost_streams = bool((fleet.started_s[unplaced] < now_s).any())
        is_due = now_s - self._last_release_attempt_s >= self.settings.consider_every_s
        if is_due and not decisions.boots and not has_lost_streams:
            self._last_release_attempt_s = now_s
            self._release_empty_machines(now_s, fleet, rooms, decisions)
            self._drain_one_machine(now_s, fleet, rooms, decisions)

        moved_streams = np.flatnonzero(fleet.active & (rooms.machine != fleet.machine))
        for stream in moved_streams.tolist():
            decisions.moves.append(Migration(stream, int(rooms.machine[stream])))
        self._allowance -= int((fleet.machine[moved_streams] != NOWHERE).sum())
        return decisions

    def _grow_allowance(self, now_s: float, fleet: RunningFleet) -> None:
        if self._last_step_s is not None:
            moves_per_s = self.settings.moves_a_day * int(fleet.active.sum()) / _SECONDS_PER_DAY
            self._allowance += moves_per_s * (now_s - self._last_step_s)
        self._last_step_s = now_s

    def _update_thresholds(self, fleet: RunningFleet) -> None:
        settings = self.settings
        is_steady = fleet.steady()
        self._fill = np.where(is_steady, settings.brim, settings.fill)
        self._fill_late = np.where(is_steady, settings.brim, settings.fill_late)
        self._react = np.where(is_steady, settings.overload, settings.react)

    def _expected_need(self, fleet: RunningFleet) -> Floats:
        """Returns the need to plan with, shape (streams, resources)."""
        need = np.maximum(fleet.need, fleet.forecast(self.settings.horizon_s))

        # Detect current overload from the raw measurements, not the smoothed ones.
        measured_use = fleet.sums(fleet.measured, fleet.machine)
        is_overloaded = np.asarray((measured_use > self.settings.overload * fleet.capacity).any(1))
        on_overloaded = is_overloaded[fleet.machine] & (fleet.machine != NOWHERE)
        need[on_overloaded] = np.maximum(need[on_overloaded], fleet.measured[on_overloaded])
        return need

    def _evict_from_overloaded(
        self, now_s: float, fleet: RunningFleet, rooms: FreeCapacity
    ) -> Ints:
        """Removes and returns streams from machines that are or will soon be overloaded."""
        evicted: list[int] = []

        is_too_full = rooms.used > self._react * rooms.capacity
        for machine in np.flatnonzero(fleet.present & is_too_full.any(axis=1)):
            scarcest_resource = int(np.argmax(rooms.used[machine] / rooms.capacity[machine]))
            streams = rooms.streams_on(int(machine))
            for stream in in_order_of_preference(fleet, streams, rooms.need[:, scarcest_resource]):
                if (rooms.used[machine] <= self._react * rooms.capacity[machine]).all():
                    break
                if now_s - fleet.moved_s[stream] >= self.settings.stay_s:
                    rooms.put(int(stream), NOWHERE)
                    evicted.append(int(stream))
        return np.array(evicted, np.int64)

    def _place_streams(
        self, streams: Ints, fleet: RunningFleet, rooms: FreeCapacity, decisions: Decisions
    ) -> None:
        """Places each of *streams*, booting machines as needed."""
        sizes = (rooms.need[streams] / self._capacity.max(axis=0)).max(axis=1)
        waiting = []
        for stream in streams[np.argsort(-sizes, kind="stable")].tolist():
            old_machine = int(fleet.machine[stream])
            target = rooms.best(stream, self._fill, excluded=old_machine)
            if target == NOWHERE:
                target = rooms.best(stream, self._react, excluded=old_machine)
            if target == NOWHERE:
                waiting.append(stream)
            else:
                rooms.put(stream, target)

        while waiting:
            machine = self._boot(waiting, fleet, rooms, decisions)
            still_unplaced = []
            for stream in waiting:
                free = self._fill * rooms.capacity[machine] - rooms.used[machine]
                if machine != NOWHERE and (rooms.need[stream] <= free).all():
                    rooms.put(stream, machine)
                else:
                    still_unplaced.append(stream)
            if len(still_unplaced) == len(waiting):
                break
            waiting = still_unplaced

        for stream in waiting:  # no machine can be added, so use the least loaded one
            target = int(fleet.machine[stream])
            if target == NOWHERE or not fleet.present[target]:
                target = rooms.emptiest_machine(stream)
            if target != NOWHERE:
                rooms.put(stream, target)
                decisions.degraded.append(stream)

    def _boot(
        self, waiting: list[int], fleet: RunningFleet, rooms: FreeCapacity, decisions: Decisions
    ) -> int:
        """Boots a machine of the cheapest type for these needs. Returns NOWHERE if it cannot."""
        free_slots = np.flatnonzero(~rooms.accepts_streams & ~fleet.present)
        machine_counts = np.bincount(fleet.kind[rooms.accepts_streams], minlength=len(self.kinds))
        total_need = rooms.need[waiting].sum(axis=0)
        largest_need = rooms.need[waiting].max(axis=0)

        cost_by_kind = {}
        for index, kind in enumerate(self.kinds):
            room = self._fill * self._capacity[index]
            is_available = kind.limit is None or machine_counts[index] < kind.limit
            if is_available and (largest_need <= room).all():
                share_per_machine = float((room / np.maximum(total_need, 1e-12)).min())
                cost_by_kind[index] = kind.price / share_per_machine
        if not cost_by_kind or not len(free_slots):
            return NOWHERE

        machine = int(free_slots[0])
        cheapest_kind = min(cost_by_kind, key=lambda index: cost_by_kind[index])
        rooms.capacity = rooms.capacity.copy()  # it was the fleet's own array
        rooms.capacity[machine] = self._capacity[cheapest_kind]
        rooms.accepts_streams[machine] = True
        decisions.boots.append(Boot(machine, cheapest_kind))
        return machine

    def _release_empty_machines(
        self, now_s: float, fleet: RunningFleet, rooms: FreeCapacity, decisions: Decisions
    ) -> None:
        is_used = np.zeros(len(fleet.present), bool)
        is_used[rooms.machine[fleet.active & (rooms.machine != NOWHERE)]] = True
        for machine in np.flatnonzero(fleet.present & ~is_used).tolist():
            if self._may_release(now_s, fleet, machine):
                rooms.accepts_streams[machine] = False
                decisions.releases.append(machine)

    def _drain_one_machine(
        self, now_s: float, fleet: RunningFleet, rooms: FreeCapacity, decisions: Decisions
    ) -> None:
        """Releases one machine whose streams will fit elsewhere for a while, if there is one."""
        long_term_need = np.maximum(rooms.need, fleet.forecast(self.settings.far_s))
        future_rooms = FreeCapacity(fleet, long_term_need, self._weight, rooms.accepts_streams)
        for stream in np.flatnonzero(fleet.active & (rooms.machine != fleet.machine)).tolist():
            future_rooms.put(stream, int(rooms.machine[stream]))

        stream_machines = future_rooms.machine[fleet.active & (future_rooms.machine != NOWHERE)]
        stream_counts = np.bincount(stream_machines, minlength=len(fleet.present))
        candidates = np.flatnonzero(rooms.accepts_streams & fleet.present)
        candidates = candidates[[self._may_release(now_s, fleet, int(slot)) for slot in candidates]]
        price_per_stream = fleet.price[candidates] / np.maximum(stream_counts[candidates], 1)
        may_move = now_s - fleet.moved_s >= self.settings.stay_s

        best_first = candidates[np.argsort(-price_per_stream, kind="stable")]
        for machine in best_first[:_DRAIN_ATTEMPTS].tolist():
            mark = len(future_rooms.moved)
            is_drained = self._drain_machine(future_rooms, machine, may_move)
            if is_drained and len(future_rooms.moved) - mark <= self._allowance:
                for stream, _ in future_rooms.moved[mark:]:
                    rooms.put(stream, int(future_rooms.machine[stream]))
                decisions.releases.append(machine)
                return
            future_rooms.undo(mark)
            future_rooms.accepts_streams[machine] = True

    def _drain_machine(self, rooms: FreeCapacity, machine: int, may_move: Bools) -> bool:
        """Moves streams off *machine*; returns whether all found room elsewhere."""
        streams = rooms.streams_on(machine)
        if not may_move[streams].all():
            return False
        rooms.accepts_streams[machine] = False

        size = rooms.need[streams] @ rooms.weight
        for stream in streams[np.argsort(-size, kind="stable")].tolist():
            target = rooms.best(stream, self._fill_late)
            if target == NOWHERE:
                return False
            rooms.put(stream, target)
        return True

    def _may_release(self, now_s: float, fleet: RunningFleet, machine: int) -> bool:
        """Returns whether the machine's paid period is nearly over, so that it can be stopped."""
        paid_s = self.settings.paid_s
        remaining_s = paid_s - (now_s - float(fleet.launched_s[machine])) % paid_s
        return paid_s <= _FINE_BILLING_S or remaining_s <= 2 * self.settings.consider_every_s


class RunningFleet:
    """The machines and streams of a fleet, as arrays. Not thread-safe; the policy only reads it.

    Per stream: machine (NOWHERE if lost or unplaced), group (streams expected to grow alike, such
    as those of one program, resolution or location), need (streams, resources: current use,
    smoothed over 3 minutes), stateless, fps, pixels, started_s, moved_s (-inf if never moved).

    Per machine: kind (index of the type), capacity (machines, resources), price (dollars per hour),
    launched_s, ready_s.
    """

    def __init__(self, *, resources: int, streams: int, machines: int, groups: int) -> None:
        self.machine: Ints = np.full(streams, NOWHERE, np.int64)
        self.active: Bools = np.zeros(streams, bool)
        self.group: Ints = np.zeros(streams, np.int64)
        self.need: Floats = np.zeros((streams, resources))
        self.stateless: Bools = np.zeros(streams, bool)
        self.fps: Floats = np.zeros(streams)
        self.pixels: Ints = np.zeros(streams, np.int64)
        self.started_s: Floats = np.zeros(streams)
        self.moved_s: Floats = np.full(streams, -np.inf)
        self.present: Bools = np.zeros(machines, bool)
        self.kind: Ints = np.zeros(machines, np.int64)
        self.capacity: Floats = np.zeros((machines, resources))
        self.price: Floats = np.zeros(machines)
        self.launched_s: Floats = np.zeros(machines)
        self.ready_s: Floats = np.zeros(machines)
        self.measured: Floats = np.zeros((streams, resources))
        self._spread: Floats = np.zeros((groups, resources))
        self._fast: Floats = np.zeros((groups, resources))
        self._slow: Floats = np.zeros((groups, resources))
        self._seen_s: float | None = None

    @property
    def resources(self) -> int:
        return int(self.need.shape[1])

    def reserve(self, machines: int) -> None:
        """Makes sure that there are slots for this many more machines."""
        if np.count_nonzero(~self.present) < machines:
            growth = max(machines, len(self.present))
            self.present = np.pad(self.present, (0, growth))
            self.kind = np.pad(self.kind, (0, growth))
            self.capacity = np.pad(self.capacity, [(0, growth), (0, 0)])
            self.price = np.pad(self.price, (0, growth))
            self.launched_s = np.pad(self.launched_s, (0, growth))
            self.ready_s = np.pad(self.ready_s, (0, growth))

    def streams_by_machine(self) -> dict[int, list[int]]:
        """Returns the streams of each machine slot that has any, in ascending order."""
        order = np.argsort(self.machine, kind="stable")
        slots, starts = np.unique(self.machine[order], return_index=True)
        groups = zip(slots.tolist(), np.split(order, starts[1:]), strict=False)
        return {slot: streams.tolist() for slot, streams in groups if slot != NOWHERE}

    def used(self) -> Floats:
        """Returns what the streams on each machine need now, shape (machines, resources)."""
        return self.sums(self.need, self.machine)

    def sums(self, amounts: Floats, machine: Ints) -> Floats:
        """Sums *amounts* (streams, resources) of the active streams by *machine*."""
        is_placed = self.active & (machine != NOWHERE)

        slots = machine[is_placed]
        count = len(self.present)
        # bincount returns integers for empty input.
        return np.column_stack(
            [np.bincount(slots, column[is_placed], minlength=count) for column in amounts.T]
        ).astype(np.float64)

    def observe(self, now_s: float, measured: Floats) -> None:
        """Records each stream's resource use (streams, resources) since the last call."""
        active = self.active
        elapsed_s = _FIRST_INTERVAL_S
        if self._seen_s is not None:
            elapsed_s = max(now_s - self._seen_s, 1e-9)
        is_unmeasured = active & (self.need.sum(axis=1) == 0)

        weight = 1.0 - np.exp(-elapsed_s / _FAST_S)
        self.need[active] += weight * (measured[active] - self.need[active])
        self.need[is_unmeasured] = measured[is_unmeasured]
        self.measured[:] = measured

        deviations = np.abs(measured - self.need) / np.maximum(self.need, 1e-12)
        self._spread += weight * (self._group_means(deviations) - self._spread)
        means = self._group_means(measured)

        if self._seen_s is None:
            self._fast[:] = means
            self._slow[:] = means
        else:
            self._fast += weight * (means - self._fast)
            self._slow += (1.0 - np.exp(-elapsed_s / _SLOW_S)) * (means - self._slow)
        self._seen_s = now_s

    def steady(self) -> Bools:
        """Returns the resources whose use is constant for all streams, and need no headroom."""
        is_steady: Bools = np.asarray((self._spread < _STEADY_DEVIATION).all(axis=0))
        return is_steady

    def growth(self) -> Floats:
        """Returns the relative growth per second of each need, shape (streams, resources).

        It is computed per group, because one stream's noise and bursts are not a trend.
        """
        slope = (self._fast - self._slow) / (_SLOW_S - _FAST_S)
        relative = np.divide(slope, self._fast, out=np.zeros_like(slope), where=self._fast > 0)
        return relative[self.group]

    def forecast(self, horizon_s: float) -> Floats:
        """Predicts each stream's need *horizon_s* from now, if its group's trend continues."""
        return self.need * np.maximum(0.0, 1.0 + self.growth() * (horizon_s + _FAST_S))

    def _group_means(self, measured: Floats) -> Floats:
        group_count = len(self._fast)
        stream_groups = self.group[self.active]
        group_sizes = np.maximum(np.bincount(stream_groups, minlength=group_count), 1)
        return np.column_stack(
            [
                np.bincount(stream_groups, column[self.active], minlength=group_count) / group_sizes
                for column in measured.T
            ]
        )


@dataclass(frozen=True, slots=True)
class LaunchableType:
    """A machine type that can be launched: its price per hour, and at most *limit* instances."""

    name: str
    capacity: tuple[float, ...]
    price: float
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class Migration:
    """Names a stream's slot and the slot of the machine it goes to."""

    stream: int
    machine: int


def in_order_of_preference(fleet: RunningFleet, streams: Ints, need: Floats) -> Ints:
    """Sorts *streams* in the order in which they should migrate.

    The five preferences of Kaseb et al. (IEEE TCC 2017), each breaking the ties of the one before:
    stateless first, then the lowest frame rate, the largest *need* (one amount a stream), the
    highest resolution, the most recently started.
    """
    keys = (
        -fleet.started_s[streams],
        -fleet.pixels[streams],
        -need[streams],
        fleet.fps[streams],
        ~fleet.stateless[streams],
    )
    return streams[np.lexsort(keys)]


class FreeCapacity:
    """The free capacity of each machine during a decision. The fleet itself is not modified.

    *need* (streams, resources) is each stream's assumed requirement, and *weight* the value of one
    unit of each resource. ``machine`` is the tentative placement.
    """

    def __init__(
        self, fleet: RunningFleet, need: Floats, weight: Floats, open_to_all: Bools
    ) -> None:
        self.fleet = fleet
        self.need = need
        self.weight = weight
        self.machine: Ints = fleet.machine.copy()
        self.used: Floats = fleet.sums(need, self.machine)
        self.accepts_streams: Bools = open_to_all.copy()
        self.moved: list[tuple[int, int]] = []
        self.capacity: Floats = fleet.capacity

    def put(self, stream: int, machine: int) -> None:
        before = int(self.machine[stream])
        self.moved.append((stream, before))
        if before != NOWHERE:
            self.used[before] -= self.need[stream]
        if machine != NOWHERE:
            self.used[machine] += self.need[stream]
        self.machine[stream] = machine

    def undo(self, mark: int) -> None:
        """Reverts the placements made since ``len(moved)`` was *mark*."""
        for stream, before in reversed(self.moved[mark:]):
            self.put(stream, before)
        del self.moved[mark:]

    def best(self, stream: int, share: Floats, *, excluded: int = NOWHERE) -> int:
        """Returns the best-fit machine: the one left with the least weighted free capacity.

        *share* is the maximum utilisation of each resource.
        """
        remaining = share * self.capacity - self.used - self.need[stream]
        fits = self.accepts_streams & (remaining >= 0).all(axis=1)
        if excluded != NOWHERE:
            fits[excluded] = False
        candidates = np.flatnonzero(fits)
        if not len(candidates):
            return NOWHERE
        return int(candidates[np.argmin(remaining[candidates] @ self.weight)])

    def emptiest_machine(self, stream: int) -> int:
        """Returns the least loaded machine, for a lost machine's stream that fits nowhere."""
        share = (self.used + self.need[stream]) / np.maximum(self.capacity, 1e-12)
        worst = np.where(self.accepts_streams, share.max(axis=1), np.inf)
        machine = int(np.argmin(worst))
        return machine if np.isfinite(worst[machine]) else NOWHERE

    def streams_on(self, machine: int) -> Ints:
        return np.flatnonzero(self.fleet.active & (self.machine == machine))


@dataclass(frozen=True, slots=True)
class FramesSeen:
    """One stream's frames over *seconds*: received, analysed or held by a gate, and missed."""

    seconds: float
    captured: int
    analysed: int
    missed: int
    streaming: bool


@dataclass(frozen=True, slots=True)
class AnalysisRate:
    """The achieved fraction of the desired rate, *eta* in [0, 1], and the *cause* of a shortfall.

    The cause is ``machine`` if frames arrived but were not analysed in time, and ``outside`` if
    they did not arrive (the camera, the network or its other users).
    """

    eta: float
    cause: Literal["none", "machine", "outside"]


def analysis_rate(frames: FramesSeen, fps: float) -> AnalysisRate:
    """Returns the achieved fraction of *fps*, the desired rate.

    eta is defined as in Kaseb et al. (IEEE TCC 2017). A camera that delivers too few frames also
    lowers eta, which more capacity cannot fix.
    """
    expected_frames = max(fps * frames.seconds, 1e-9)
    eta = min(1.0, frames.analysed / expected_frames)
    if eta >= _FULL_RATE:
        return AnalysisRate(eta, "none")
    captured_share = min(1.0, frames.captured / expected_frames)
    missed_share = frames.missed / max(frames.analysed + frames.missed, 1)
    if not frames.streaming or captured_share < _FULL_RATE:
        # If both are at fault, a slow camera must not mask a machine that loses frames.
        return AnalysisRate(eta, "machine" if missed_share > 1 - _FULL_RATE else "outside")
    return AnalysisRate(eta, "machine" if frames.missed else "outside")


def hidden_need(need: float, rate: AnalysisRate) -> float:
    """Estimates a stream's use at its full rate. A throttled stream uses less than it needs."""
    return need / max(rate.eta, _MIN_ETA) if rate.cause == "machine" else need
