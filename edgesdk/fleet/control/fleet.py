"""Applies and supervises a plan: starts machines, assigns streams and replaces lost machines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from edgesdk.errors import EdgeError, ProviderError
from edgesdk.fleet.control.assigner import FleetAssigner
from edgesdk.fleet.control.budget import Budget
from edgesdk.fleet.control.drainer import FleetDrainer
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.control.observer import FleetObserver, Loss, ManagedMachine, ManagedStream
from edgesdk.fleet.control.placement import failover_targets, planned_places
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.report import ManageDocument, RateDocument
from edgesdk.fleet.providers.interface import Ask, Host, Provider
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

__all__ = ["FleetController", "ManageDocument", "RateDocument", "failover_targets"]

_FREE_SLOTS = 256  # the most machines that the autoscaler may add in one step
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
    programs, results, journal: see :class:`FleetAssigner`.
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
    journal: HandoverJournal | None = None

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
        classes = {name: i for i, name in enumerate(dict.fromkeys(s.klass for s in streams))}
        self.fleet = fleet = RunningFleet(
            resources=len(problem.resources),
            streams=len(streams),
            machines=_FREE_SLOTS,
            groups=max(len(classes), 1),
        )
        fleet.group[:] = [classes[s.klass] for s in streams]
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
            streams, fleet, self.ask, self.told, self.programs, self.results, self.journal
        )
        self.drainer = FleetDrainer(self.assigner, self.ask, self.told)
        self._leaving: set[str] = set()  # emptied to save money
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
        placed = self.fleet.streams_by_machine()
        return not (self.fleet.machine == NOWHERE).any() and all(
            set(m.told or ()).issuperset(placed.get(m.slot, ())) for m in self.machines.values()
        )

    def where(self) -> dict[str, str]:
        """Returns the machine of each camera; cameras without one are absent."""
        names = self._names()
        placed = zip(self.streams, self.fleet.machine.tolist(), strict=True)
        return {stream.name: names[slot] for stream, slot in placed if slot in names}

    def carry_out(self, plan: Plan, now_s: float, *, resume: bool = False) -> None:
        """Starts or adopts the machines that *plan* needs, and assigns their streams.

        resume: an earlier manager applied the same plan. If any of its streams still run, they all
            stay where they are, and the autoscaler places the others.
        """
        hosts = {id_: host for id_, host in self.provider.hosts().items() if host.state != "gone"}
        running = self.observer.running(list(hosts.values()))
        self.assigner.recover(hosts, running)
        leaving = [host for host in hosts.values() if host.state == "leaving"]
        drained = {host.id: running.pop(host.id) for host in leaving}
        usable = {id_: hosts[id_].kind for id_ in running if hosts[id_].kind in self.kinds}
        self.fleet.started_s[:] = now_s
        with self.budget.batched():
            if resume and any(running.values()):
                places = {stream: id_ for id_ in usable for stream in running[id_]}
            else:
                places = self._follow(plan, usable, running, now_s)
            for id_ in [id_ for id_ in usable if id_ not in self.machines]:
                # Also adopt instances that an earlier manager launched, to use or terminate them.
                self._adopt(id_, usable[id_], now_s)
        for stream, id_ in places.items():
            self.fleet.machine[stream] = self.machines[id_].slot
        self._move_what_runs(running, now_s)
        taken_over = {stream for here in running.values() for stream in here}
        for host in leaving:
            self.drainer.begin(host, [s for s in drained[host.id] if s not in taken_over])
        self.fleet.observe(now_s, self.observer.planned)

    def _follow(
        self, plan: Plan, kinds: Mapping[str, str], running: Mapping[str, list[int]], now_s: float
    ) -> dict[int, str]:
        """Matches the machines of *plan* with those that exist, starts the rest, and returns each
        stream's machine."""
        classes = [stream.klass for stream in self.streams]
        there = [Machine(i, kinds[i], Counter(classes[s] for s in running[i])) for i in kinds]
        known = partners(there, plan.machines)
        wanted: dict[str, Counter[str]] = {}
        for machine in plan.machines:
            id_ = known.get(machine.id) or self._start(machine.type, now_s)
            if id_ is not None:
                self._adopt(id_, machine.type, now_s)
                wanted[id_] = Counter(machine.streams)
        return planned_places(classes, wanted, running)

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

    def step(self, now_s: float, *, fresh_s: float = 0.0) -> Decisions:
        """Checks every machine and applies the autoscaler's decisions.

        Machines that responded less than *fresh_s* seconds ago are not queried again. Machine
        errors are reported through *told*, not raised.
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
        silent = self.observer.look(
            self.machines, hosts, now_s, also=self._silent, guests=guests, fresh_s=fresh_s
        )
        self._note_losses(hosts, now_s)
        self._replace_leaving(hosts, now_s)
        if not self.provider.owns:
            self._welcome(hosts, silent, now_s)
        self.fleet.observe(now_s, self.observer.measured)
        self.fleet.reserve(_FREE_SLOTS)
        decisions = self.autoscaler.step(now_s, self.fleet)
        with self.budget.batched():
            self._do(decisions, now_s)
        self._cover(hosts)
        self._say_what_covers(decisions)
        self._stop_for_money(now_s)
        self.assigner.assign(self.machines, hosts, now_s)
        ended, waiting = self.drainer.advance(hosts, now_s)
        self._unreturned |= ended
        self._uncovered |= waiting
        self._release(now_s)
        self._return(now_s)
        return decisions

    def _names(self) -> dict[int, str]:
        """Returns the machines' ids by slot."""
        return {machine.slot: id_ for id_, machine in self.machines.items()}

    def _complain(self, words: str, now_s: float) -> None:
        """Reports a recurring problem at most once per minute."""
        if now_s - self._said.get(words, -np.inf) >= _SAY_S:
            self._said = {w: s for w, s in self._said.items() if now_s - s < _SAY_S}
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
        fleet.reserve(1)
        slot = int(np.argmin(fleet.there))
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

    def _replace_leaving(self, hosts: Mapping[str, Host], now_s: float) -> None:
        """Moves the streams of each leaving machine to a new one of its type, if one can start."""
        for host in [hosts[i] for i in self.machines if i in hosts and hosts[i].state == "leaving"]:
            machine = self.machines[host.id]
            mine = np.flatnonzero(self.fleet.machine == machine.slot)
            self.drainer.begin(host, machine.told or ())
            self._drop(host.id)
            if len(mine) and (started := self._start(host.kind, now_s)) is not None:
                slot = self._adopt(started, host.kind, now_s)
                self.fleet.machine[mine] = slot
            self.migrations += len(mine)

    def _note_losses(self, hosts: Mapping[str, Host], now_s: float) -> None:
        for id_, machine in list(self.machines.items()):
            host = hosts.get(id_)
            if host is not None and host.state == "booting" and host.reason:
                self.trouble = f"a machine of type {host.kind} is waiting: {host.reason}"
                self._complain(self.trouble, now_s)
            why = self._loss(machine, host, now_s)
            if why is None:
                continue
            mine = set(np.flatnonzero(self.fleet.machine == machine.slot).tolist())
            self.trouble = f"{id_}: {why}"
            self.told(f"lost {self.trouble}; {len(mine)} streams move")
            ran = sorted(mine.intersection(machine.told or ()))
            stateful = [s for s in ran if not self.streams[s].stateless]
            if keep := [self.streams[s].name for s in stateful if not self.assigner.keeps_state(s)]:
                self.told(f"{', '.join(keep)}: their state was on {id_} and is lost")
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
            late = waited > (host.boot_limit_s or _BOOTS * self.settings.boot_s)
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
        self._uncovered -= guests.keys()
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
