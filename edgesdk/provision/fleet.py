"""Applies and supervises a plan: starts machines, assigns streams and replaces lost machines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import EdgeError, ProviderError
from edgesdk.planner.autoscaler import (
    NOWHERE,
    AnalysisRate,
    Autoscaler,
    AutoscalerSettings,
    Decisions,
    RentableMachine,
    RunningFleet,
)
from edgesdk.planner.problem import Machine, Plan, Problem
from edgesdk.planner.replanner import partners
from edgesdk.provision.budget import Budget
from edgesdk.provision.fleet_assigner import FleetAssigner
from edgesdk.provision.fleet_observer import (
    FleetObserver,
    Loss,
    ManagedMachine,
    ManagedStream,
    status_of,
)
from edgesdk.provision.programs import ProgramSender
from edgesdk.provision.provider import Ask, Host, Provider

_MACHINES = 512
_SAY_S = 60.0
_REFUSED = 0.4  # fraction of the timeout: a refused connection shows that no agent is running
_BOOTS = 5  # give up on a machine after this multiple of the boot time


@dataclass(eq=False)
class FleetController:
    """Keeps a fleet running as planned, or at lower cost. Not thread-safe.

    Call :meth:`step` periodically with the current time in seconds.

    streams: in slot order.
    told: receives a human-readable message for each action.
    warm_s: a machine's use is ignored for this long after an assignment, because starting
        cameras and loading models costs more than running them.
    silent_s: a machine is lost after not responding for this long, to at least two requests.
    programs, results: see :class:`FleetAssigner`.
    """

    problem: Problem
    streams: Sequence[ManagedStream]
    provider: Provider
    ask: Ask
    budget: Budget = field(default_factory=Budget)
    settings: AutoscalerSettings = field(default_factory=AutoscalerSettings)
    told: Callable[[str], None] = lambda words: None
    warm_s: float = 15.0
    silent_s: float = 15.0
    programs: ProgramSender | None = None
    results: bool = False

    def __post_init__(self) -> None:
        problem, streams = self.problem, self.streams
        scale = np.array([r.scale for r in problem.resources], float)
        self.kinds = {
            m.name: RentableMachine(
                m.name, tuple(np.array(m.capacity) / scale), m.microusd / 1e6, limit=m.limit
            )
            for m in problem.machines
        }
        self.autoscaler = Autoscaler(tuple(self.kinds.values()), self.settings)
        classes = list(dict.fromkeys(s.klass for s in streams))
        self.fleet = fleet = RunningFleet(
            resources=len(problem.resources),
            streams=len(streams),
            machines=_MACHINES,
            groups=max(len(classes), 1),
        )
        fleet.group[:] = [classes.index(s.klass) for s in streams]
        fleet.fps[:] = [s.fps for s in streams]
        fleet.pixels[:] = [s.pixels for s in streams]
        fleet.stateless[:] = [s.stateless for s in streams]
        fleet.active[:] = True
        self.machines: dict[str, ManagedMachine] = {}
        self.migrations = 0
        self.losses: list[Loss] = []
        self.trouble = ""
        """Why the most recent machine was lost or could not be started."""
        self.observer = FleetObserver(problem, streams, fleet, self.ask, self.told, self.warm_s)
        self.assigner = FleetAssigner(
            streams, fleet, self.ask, self.told, self.programs, self.results
        )
        self._leaving: set[str] = set()
        self._lost: dict[str, set[int]] = {}
        self._uncovered: set[int] = set()  # lost streams that run nowhere yet
        self._hard = np.array([r.name != "cpu" for r in problem.resources])
        self._silent: set[str] = set()  # lost, but still listed
        self._asked: set[str] = set()  # the subset to query at the next check
        self._unreturned: set[str] = set()
        self._said: dict[str, float] = {}

    @property
    def rates(self) -> dict[int, AnalysisRate]:
        """Returns each stream's latest fraction of its target rate, by slot; 0 if unplaced."""
        nowhere = np.flatnonzero(self.fleet.machine == NOWHERE).tolist()
        lacking = {
            s: AnalysisRate(0.0, "machine") for s in nowhere if s not in self.assigner.guests
        }
        return {**self.observer.rates, **lacking}

    @property
    def troubled(self) -> bool:
        """Returns whether a machine missed its last response, so the next check should be soon."""
        return any(machine.unanswered for machine in self.machines.values())

    @property
    def works(self) -> bool:
        """Returns whether any stream has been assigned to a machine, or the plan has none."""
        return not self.streams or any(machine.told for machine in self.machines.values())

    @property
    def settled(self) -> bool:
        """Returns whether every stream has been assigned to a machine."""
        if not self.streams:
            return all(machine.told == () for machine in self.machines.values())
        told = {m.slot: m.told or () for m in self.machines.values()}
        placed = self.fleet.machine.tolist()
        return all(stream in told.get(slot, ()) for stream, slot in enumerate(placed))

    def where(self) -> dict[str, str]:
        """Returns the machine of each camera; cameras without one are absent."""
        names = self._names()
        placed = zip(self.streams, self.fleet.machine.tolist(), strict=True)
        return {stream.name: names[slot] for stream, slot in placed if slot in names}

    def carry_out(self, plan: Plan, now_s: float) -> None:
        """Starts or adopts the machines that *plan* needs, and assigns their streams."""
        hosts = {id_: host for id_, host in self.provider.hosts().items() if host.state != "gone"}
        running = {id_: self._running(host) for id_, host in hosts.items()}
        there = [
            Machine(id_, hosts[id_].kind, Counter(self.streams[s].klass for s in here))
            for id_, here in running.items()
        ]
        known = partners(there, plan.machines)
        self.fleet.started_s[:] = now_s
        wanted: dict[str, Counter[str]] = {}
        for machine in plan.machines:
            id_ = known.get(machine.id) or self._start(machine.type, now_s)
            if id_ is not None:
                self._adopt(id_, machine.type, now_s)
                wanted[id_] = Counter(machine.streams)
        left = set(range(len(self.streams)))

        def place(id_: str, candidates: Iterable[int]) -> None:
            for stream in candidates:
                name = self.streams[stream].klass
                if stream in left and wanted[id_][name] > 0:
                    left.discard(stream)
                    wanted[id_][name] -= 1
                    self.fleet.machine[stream] = self.machines[id_].slot

        for id_ in wanted:  # running streams stay where they are if the plan allows it
            place(id_, running.get(id_, ()))
        for id_ in wanted:
            place(id_, sorted(left, reverse=True))
        for id_, host in hosts.items():
            if host.kind in self.kinds and id_ not in self.machines:
                # Also adopt instances that an earlier manager launched, to use or terminate them.
                self._adopt(id_, host.kind, now_s)
        self._move_what_runs(running, now_s)
        self.fleet.observe(now_s, self.observer.planned)

    def _running(self, host: Host) -> list[int]:
        """Returns the slots of the streams that an earlier manager gave to *host*."""
        if host.state != "ready":
            return []
        try:
            seen = status_of(self.ask, host)
        except EdgeError:
            return []
        here = {(s.app, s.camera) for s in seen.streams if s.camera_state not in ("", "ended")}
        return [i for i, s in enumerate(self.streams) if (s.klass, s.camera) in here]

    def _move_what_runs(self, running: Mapping[str, Sequence[int]], now_s: float) -> None:
        """Migrates streams that run elsewhere than planned: each keeps running until its new
        machine has taken it over with its state."""
        names = self._names()
        for id_, here in running.items():
            places = {stream: names.get(int(self.fleet.machine[stream]), id_) for stream in here}
            leaving = {stream: place for stream, place in places.items() if place != id_}
            if id_ not in self.machines or not leaving:
                continue
            self.machines[id_].told, self.machines[id_].told_s = tuple(sorted(here)), now_s
            for stream, place in leaving.items():
                self.migrations += 1
                if not self.streams[stream].stateless:
                    self.assigner.left.setdefault(stream, id_)
                self.told(f"{self.streams[stream].name}: {id_} -> {place}")

    def step(self, now_s: float) -> Decisions:
        """Checks every machine and applies the autoscaler's decisions.

        Machine errors are reported through *told*, not raised.
        """
        try:
            hosts = self.provider.hosts()
        except ProviderError as error:
            self._complain(f"cannot list the machines: {error}", now_s)
            self._stop_for_money(now_s)
            return Decisions()
        # Keep querying lost machines while they are listed.
        self._silent &= {id_ for id_, host in hosts.items() if host.state == "ready"}
        guests = set(self.assigner.guests.values())
        silent = self.observer.look(self.machines, hosts, now_s, also=self._silent, guests=guests)
        self._note_losses(hosts, now_s)
        if not self.provider.owns:
            self._welcome(hosts, silent, now_s)
        self.fleet.observe(now_s, self.observer.measured)
        decisions = self.autoscaler.step(now_s, self.fleet)
        self._do(decisions, now_s)
        self._cover(hosts)
        self._say_what_covers(decisions)
        self._stop_for_money(now_s)
        self.assigner.assign(self.machines, hosts, now_s)
        self._release(now_s)
        self._return(now_s)
        return decisions

    def _names(self) -> dict[int, str]:
        """Returns the machines' ids by slot."""
        return {machine.slot: id_ for id_, machine in self.machines.items()}

    def _complain(self, words: str, now_s: float) -> None:
        """Reports a recurring problem at most once per minute."""
        if now_s - self._said.get(words, -np.inf) >= _SAY_S:
            self._said[words] = now_s
            self.told(words)

    def _start(self, kind: str, now_s: float) -> str | None:
        price = self.kinds[kind].price
        if price and not self.budget.may_rent(price, now_s):
            words = (
                f"cannot start a machine of type {kind}: the budget of ${self.budget.usd:g} is "
                "used up"
            )
            self.trouble = self.trouble or words
            self._complain(words, now_s)
            return None
        try:
            found = self.provider.start(kind)
        except EdgeError as error:
            self.trouble = str(error)
            self._complain(str(error), now_s)
            return None
        self.told(f"started {found} ({kind})")
        return found

    def _adopt(self, id_: str, kind: str, now_s: float) -> int:
        """Manages machine *id_* from now on, and pays for it; returns its slot."""
        fleet, price = self.fleet, self.kinds[kind].price
        slot = int(np.flatnonzero(~fleet.there)[0])
        fleet.there[slot] = True
        fleet.kind[slot] = list(self.kinds).index(kind)
        fleet.capacity[slot], fleet.price[slot] = self.kinds[kind].capacity, price
        fleet.began_s[slot] = now_s
        self.machines[id_] = ManagedMachine(slot, began_s=now_s, heard_s=now_s)
        if price and not self.budget.knows(id_):
            self.budget.rented(id_, price, now_s)
        return slot

    def _drop(self, id_: str) -> None:
        fleet, slot = self.fleet, self.machines.pop(id_).slot
        fleet.machine[fleet.machine == slot] = NOWHERE
        fleet.there[slot] = False
        fleet.capacity[slot] = fleet.price[slot] = 0

    def _note_losses(self, hosts: Mapping[str, Host], now_s: float) -> None:
        for id_, machine in list(self.machines.items()):
            host = hosts.get(id_)
            why = self._loss(machine, host, now_s)
            if why is None:
                continue
            mine = set(np.flatnonzero(self.fleet.machine == machine.slot).tolist())
            self.trouble = f"{id_}: {why}"
            self.told(f"lost {self.trouble}; {len(mine)} streams move")
            self._lost[id_] = mine
            self._uncovered |= mine
            self._drop(id_)
            if host is None or host.state == "gone":
                self.budget.returned(id_, now_s)
            else:  # a replacement is started, or it may recover
                (self._unreturned if self.provider.owns else self._silent).add(id_)

    def _loss(self, machine: ManagedMachine, host: Host | None, now_s: float) -> str | None:
        """Returns why *machine* counts as lost; None if it does not."""
        if host is None:
            return "the machine no longer exists"
        if host.state == "gone":
            return host.reason
        if host.state == "booting":
            waited = now_s - machine.began_s
            late = waited > _BOOTS * self.settings.boot_s
            return f"its agent did not start within {waited:.0f} s" if late else None
        silent = now_s - machine.heard_s
        limit = self.silent_s * (_REFUSED if machine.refuses else 1.0)
        return (
            (f"no response for {silent:.0f} s")
            if machine.unanswered > 1 and silent >= limit
            else None
        )

    def _welcome(self, hosts: Mapping[str, Host], silent: set[str], now_s: float) -> None:
        """Assigns streams to new machines, and to lost ones that have responded twice."""
        for id_ in sorted((self._silent - silent) & self._asked):
            self._silent.discard(id_)
            self.told(f"{id_} is responding again")
        self._asked = set(self._silent)
        for id_, host in hosts.items():
            new = id_ not in self.machines and id_ not in self._silent
            if new and host.state == "ready" and host.kind in self.kinds:
                self._adopt(id_, host.kind, now_s)

    def _do(self, decisions: Decisions, now_s: float) -> None:
        slots: dict[int, int] = {}
        for boot in decisions.boots:
            kind = list(self.kinds)[boot.kind]
            started = self._start(kind, now_s)
            slots[boot.machine] = NOWHERE if started is None else self._adopt(started, kind, now_s)
        names = self._names()
        for move in decisions.moves:
            target = slots.get(move.machine, move.machine)
            if target == NOWHERE:
                continue
            stream = self.streams[move.stream]
            before = int(self.fleet.machine[move.stream])
            self.fleet.machine[move.stream] = target
            if before != NOWHERE:
                self.migrations += 1
                self.fleet.moved_s[move.stream] = now_s
                if not stream.stateless and before in names:
                    self.assigner.left.setdefault(move.stream, names[before])
            degraded = ", degraded" if move.stream in decisions.degraded else ""
            way = f"{names.get(before, 'nowhere')} -> {names.get(target, 'nowhere')}"
            self.told(f"{stream.name}: {way}{degraded}")
        if self.provider.spends:
            self._leaving.update(names[slot] for slot in decisions.releases if slot in names)

    def _cover(self, hosts: Mapping[str, Host]) -> None:
        """Runs the streams of lost machines on others until their replacements are ready."""
        names, guests = self._names(), self.assigner.guests
        ready = {s for s, id_ in names.items() if id_ in hosts and hosts[id_].state == "ready"}
        for stream in [stream for stream, id_ in guests.items() if id_ not in self.machines]:
            del guests[stream]
            self._uncovered.add(stream)
        waiting = {s for s in self._uncovered if int(self.fleet.machine[s]) not in ready}
        targets = failover_targets(self.fleet, waiting, sorted(ready), self._hard)
        for stream, slot in targets.items():
            guests[stream] = names[slot]
            self.told(f"{self.streams[stream].name}: runs on {names[slot]} until then")
        self._uncovered = waiting - guests.keys()

    def _say_what_covers(self, decisions: Decisions) -> None:
        """Reports where the streams of lost machines were placed."""
        for id_, streams in self._lost.items():
            degraded = streams & (set(decisions.degraded) | self.assigner.guests.keys())
            waiting = (streams & self._uncovered) - degraded
            headroom = len(streams) - len(degraded) - len(waiting)
            self.losses.append(Loss(id_, headroom, len(degraded), len(waiting)))
            self.told(str(self.losses[-1]))
            if keep := [self.streams[s].name for s in streams if not self.streams[s].stateless]:
                self.told(f"{', '.join(keep)}: their state was on {id_} and is lost")
        self._lost.clear()

    def _give_back(self, id_: str, now_s: float, why: str) -> None:
        self.told(f"released {id_}: {why}")
        self._drop(id_)
        self._unreturned.add(id_)
        self._return(now_s)

    def _return(self, now_s: float) -> None:
        """Terminates machines. A failed termination is retried, because it is still billed."""
        for id_ in sorted(self._unreturned):
            try:
                self.provider.stop(id_)
            except ProviderError as error:
                self._complain(str(error), now_s)
                continue
            self._unreturned.discard(id_)
            self.budget.returned(id_, now_s)

    def _stop_for_money(self, now_s: float) -> None:
        for id_ in self.budget.must_stop(now_s, self.settings.boot_s):
            if id_ in self.machines:
                self._give_back(id_, now_s, f"the budget of ${self.budget.usd:g} is used up")

    def _release(self, now_s: float) -> None:
        """Terminates drained machines once nothing runs on them."""
        for id_ in sorted(self._leaving):
            machine = self.machines.get(id_)
            if machine is None or (self.fleet.machine == machine.slot).any():
                self._leaving.discard(id_)
            elif not machine.told:
                self._leaving.discard(id_)
                self._give_back(id_, now_s, "the fleet is cheaper without it")


_MOST_SHARE = 2.0
"""The maximum demand for a resource that can be throttled, such as CPU, relative to capacity."""


def failover_targets(
    fleet: RunningFleet, lost: Iterable[int], ready: Sequence[int], hard: NDArray[np.bool_]
) -> dict[int, int]:
    """Picks the least loaded machine in *ready* for each stream in *lost* that fits on one.

    *hard* marks the resources that cannot be oversubscribed, such as memory. Streams that fit
    nowhere are omitted.
    """
    used = fleet.used()
    most = np.where(hard, 1.0, _MOST_SHARE)
    found: dict[int, int] = {}
    for stream in sorted(lost, key=lambda s: float(fleet.need[s].sum())):
        best, least = None, np.inf
        for slot in ready:
            share = (used[slot] + fleet.need[stream]) / np.maximum(fleet.capacity[slot], 1e-12)
            if (share <= most).all() and float(share.max()) < least:
                best, least = slot, float(share.max())
        if best is not None:
            found[stream] = best
            used[best] += fleet.need[stream]
    return found


Count = Annotated[int, msgspec.Meta(ge=0)]


class RateDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An application's final rates: *eta* is the mean over its streams.

    The counts are the streams that fell short for lack of capacity, and for outside causes (the
    camera, the network or the camera's other users).
    """

    eta: Annotated[float, msgspec.Meta(ge=0, le=1)]
    short_of_machine: Count
    short_outside: Count


class ManageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk manage --json``. *machines* is the planned count per type.

    The fields after *streams* describe the final state. If *applied* is false, only *where* is set,
    as planned. *where* maps each ``class/camera`` to its machine. *eta* is the mean fraction of the
    desired rates in the last period, *spent_usd* the amount due, and *released* whether the
    launched instances were terminated.
    """

    schema: Literal[1] = 1
    command: Literal["manage"] = "manage"
    applied: bool
    provider: str
    usd_per_hour: Annotated[float, msgspec.Meta(ge=0)]
    machines: dict[str, Count]
    streams: Count
    where: dict[str, str] = {}
    migrations: Count = 0
    eta: float | None = None
    programs: dict[str, RateDocument] = {}
    losses: list[Loss] = []
    spent_usd: float = 0.0
    released: bool = False
    seconds: float = 0.0
