"""Applies and supervises a plan: starts machines, assigns streams and replaces lost machines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from edgesdk.errors import EdgeError, ProviderError
from edgesdk.fleet.control.assigner import FleetAssigner
from edgesdk.fleet.control.budget import Budget
from edgesdk.fleet.control.budget_leases import BudgetLeases
from edgesdk.fleet.control.drainer import FleetDrainer
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.control.observer import FleetObserver, Loss
from edgesdk.fleet.control.placement import failover_targets, planned_places
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.report import ManageDocument, RateDocument
from edgesdk.fleet.control.state import FleetState, ManagedMachine, ManagedStream
from edgesdk.fleet.providers.interface import Ask, Host, Provider
from edgesdk.planner.autoscaler import (
    NOWHERE,
    AnalysisRate,
    Autoscaler,
    AutoscalerSettings,
    Decisions,
    LaunchableType,
    RunningFleet,
)
from edgesdk.planner.matching import partners
from edgesdk.planner.problem import Machine, Plan, Problem
from edgesdk.support.durations import format_count

__all__ = ["FleetController", "ManageDocument", "RateDocument", "failover_targets"]

_FREE_SLOTS = 256  # the most machines that the autoscaler may add in one step
_REPORT_INTERVAL_S = 60.0  # a recurring problem is reported at most this often
# A refused connection shows that no agent is running, so only this share of the timeout applies.
_REFUSED_SHARE = 0.4
_BOOT_TIME_FACTOR = 5  # give up on a machine after this multiple of the boot time


@dataclass(eq=False)
class FleetController:
    """Keeps a fleet running as planned, or at lower cost. Not thread-safe.

    Call :meth:`step` periodically with the current time in seconds.

    streams: all streams. Elsewhere a stream is identified by its index here.
    report: receives a human-readable message for each action.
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
    report: Callable[[str], None] = lambda message: None
    warm_s: float = 15.0
    silent_s: float = 15.0
    programs: ProgramSender | None = None
    results: bool = False
    journal: HandoverJournal | None = None

    def __post_init__(self) -> None:
        # The machine types by name, in the order of the autoscaler's type indices.
        self.kinds = _machine_types(self.problem)
        self._leases = BudgetLeases(self.budget, self.ask, self.settings.boot_s)
        self.autoscaler = Autoscaler(tuple(self.kinds.values()), self.settings)
        self.state = FleetState(self.streams, _initial_arrays(self.problem, self.streams))
        self.migrations = 0
        self.losses: list[Loss] = []
        self.last_failure = ""
        """Why the most recent machine was lost or could not be started."""

        self.observer = FleetObserver(self.problem, self.state, self.ask, self.report, self.warm_s)
        self.assigner = FleetAssigner(
            self.state, self.ask, self.report, self.programs, self.results, self.journal
        )
        self.drainer = FleetDrainer(self.state, self.assigner, self.ask, self.report)
        self._is_hard_limit = np.array([r.name != "cpu" for r in self.problem.resources])

        # Machines, by id.
        self._scaling_down: set[str] = set()  # being emptied to save money
        self._to_terminate: set[str] = set()
        self._unresponsive: set[str] = set()  # lost, but still listed by the provider
        self._unresponsive_before: set[str] = set()  # at the previous step
        self._new_losses: dict[str, set[int]] = {}  # with their streams; not reported yet
        self._stranded_streams: set[int] = set()  # of lost machines, and running nowhere yet
        self._reported_s: dict[str, float] = {}  # by message

    @property
    def fleet(self) -> RunningFleet:
        return self.state.arrays

    @property
    def machines(self) -> Mapping[str, ManagedMachine]:
        return self.state.machines

    @property
    def rates(self) -> dict[int, AnalysisRate]:
        """Returns each stream's latest fraction of its target rate, by index; 0 if unplaced."""
        rates = dict(self.observer.rates)
        for stream in np.flatnonzero(self.fleet.machine == NOWHERE).tolist():
            if stream not in self.state.temporary:
                rates[stream] = AnalysisRate(0.0, "machine")
        return rates

    @property
    def has_missed_response(self) -> bool:
        """Returns whether a machine missed its last response, so the next check should be soon."""
        return any(machine.unanswered for machine in self.machines.values())

    @property
    def has_started_streams(self) -> bool:
        """Returns whether any stream has been assigned to a machine, or the plan has none."""
        return not self.streams or any(machine.assigned for machine in self.machines.values())

    @property
    def settled(self) -> bool:
        """Returns whether every stream has been assigned to a machine."""
        if not self.streams:
            return all(machine.assigned == () for machine in self.machines.values())
        if (self.fleet.machine == NOWHERE).any():
            return False
        placed = self.fleet.streams_by_machine()
        for machine in self.machines.values():
            if not set(placed.get(machine.slot, ())).issubset(machine.assigned or ()):
                return False
        return True

    def where(self) -> dict[str, str]:
        """Returns the machine of each camera; cameras without one are absent."""
        machine_ids = self.state.ids_by_slot()
        placed = zip(self.streams, self.fleet.machine.tolist(), strict=True)
        return {stream.name: machine_ids[slot] for stream, slot in placed if slot in machine_ids}

    def carry_out(self, plan: Plan, now_s: float, *, resume: bool = False) -> None:
        """Starts or adopts the machines that *plan* needs, and assigns their streams.

        resume: an earlier manager applied the same plan. If any of its streams still run, they all
            stay where they are, and the autoscaler places the others.
        """
        hosts = {id_: host for id_, host in self.provider.hosts().items() if host.state != "gone"}
        running = self.observer.running(list(hosts.values()))
        self.assigner.recover(hosts, running)
        # These machines are about to stop, so they no longer count as running anything.
        leaving_streams = {}
        for host in hosts.values():
            if host.state == "leaving":
                leaving_streams[host] = running.pop(host.id)
        usable_types = {id_: hosts[id_].kind for id_ in running if hosts[id_].kind in self.kinds}

        self.fleet.started_s[:] = now_s
        with self.budget.batched():
            if resume and any(running.values()):
                placement = {}
                for machine_id in usable_types:
                    placement.update(dict.fromkeys(running[machine_id], machine_id))
            else:
                placement = self._provide_machines(plan, usable_types, running, now_s)
            # Also adopt instances that an earlier manager launched, to use or terminate them.
            for machine_id, machine_type in usable_types.items():
                if machine_id not in self.machines:
                    self._adopt(machine_id, machine_type, now_s)

        for stream, machine_id in placement.items():
            self.state.place(stream, self.machines[machine_id].slot)
        self._migrate_misplaced_streams(running, now_s)

        streams_running_elsewhere = set().union(*running.values())
        for host, streams in leaving_streams.items():
            to_drain = [stream for stream in streams if stream not in streams_running_elsewhere]
            self.drainer.begin(host, to_drain)
        self.fleet.observe(now_s, self.observer.planned)

    def step(self, now_s: float, *, fresh_s: float = 0.0) -> Decisions:
        """Checks every machine and applies the autoscaler's decisions.

        Machines that responded less than *fresh_s* seconds ago are not queried again. Machine
        errors are reported, not raised.
        """
        try:
            hosts = self.provider.hosts()
        except ProviderError as error:
            self._report_problem(f"cannot list the machines: {error}", now_s)
            self._enforce_budget(now_s)
            return Decisions()

        # Keep querying lost machines while they are listed.
        self._unresponsive &= {id_ for id_, host in hosts.items() if host.state == "ready"}
        silent_ids = self.observer.poll(hosts, now_s, also=self._unresponsive, fresh_s=fresh_s)
        self._remove_lost_machines(hosts, now_s)
        self._replace_leaving_machines(hosts, now_s)
        if not self.provider.owns:
            self._adopt_available_machines(hosts, silent_ids, now_s)

        self.fleet.observe(now_s, self.observer.measured)
        self.fleet.reserve(_FREE_SLOTS)
        decisions = self.autoscaler.step(now_s, self.fleet)
        with self.budget.batched():
            self._apply_decisions(decisions, now_s)
        self._place_stranded_streams(hosts)
        self._report_losses(decisions)
        self._enforce_budget(now_s)
        if self.provider.name == "cloud":  # other machines end with their manager, or their lease
            answering = (host for host in hosts.values() if host.id not in silent_ids)
            addresses = {host.id: host.live_address for host in answering if host.live_address}
            self._leases.renew(addresses, now_s)

        self.assigner.assign(hosts, now_s)
        drained_machines, parked_streams = self.drainer.advance(hosts, now_s)
        self._to_terminate |= drained_machines
        self._stranded_streams |= parked_streams
        self._release_emptied_machines(now_s)
        self._terminate_pending(now_s)
        return decisions

    def _provide_machines(
        self,
        plan: Plan,
        existing_types: Mapping[str, str],
        running: Mapping[str, list[int]],
        now_s: float,
    ) -> dict[int, str]:
        """Matches the machines of *plan* with those that exist, launches the rest, and returns each
        stream's machine."""
        classes = [stream.class_name for stream in self.streams]
        existing = []
        for machine_id, machine_type in existing_types.items():
            class_counts = Counter(classes[stream] for stream in running[machine_id])
            existing.append(Machine(machine_id, machine_type, class_counts))
        matches = partners(existing, plan.machines)
        planned_counts: dict[str, Counter[str]] = {}
        for machine in plan.machines:
            actual_id = matches.get(machine.id) or self._launch(machine.type, now_s)
            if actual_id is not None:
                self._adopt(actual_id, machine.type, now_s)
                planned_counts[actual_id] = Counter(machine.streams)
        return planned_places(classes, planned_counts, running)

    def _migrate_misplaced_streams(
        self, running: Mapping[str, Sequence[int]], now_s: float
    ) -> None:
        """Migrates streams that run elsewhere than planned: each keeps running until its new
        machine has taken it over with its state."""
        machine_ids = self.state.ids_by_slot()
        for source_id, streams in running.items():
            if source_id not in self.machines:
                continue
            targets = {}
            for stream in streams:
                target_id = machine_ids.get(self.state.slot_of(stream), source_id)
                if target_id != source_id:
                    targets[stream] = target_id
            if targets:
                self.state.record_assignment(source_id, streams, now_s)
            for stream, target_id in targets.items():
                self.migrations += 1
                self.state.begin_migration(stream, source_id)
                self.report(f"{self.streams[stream].name}: {source_id} -> {target_id}")

    def _report_problem(self, message: str, now_s: float) -> None:
        """Reports a recurring problem at most once per minute."""
        if now_s - self._reported_s.get(message, -np.inf) < _REPORT_INTERVAL_S:
            return
        self._reported_s = {
            text: time_s
            for text, time_s in self._reported_s.items()
            if now_s - time_s < _REPORT_INTERVAL_S
        }
        self._reported_s[message] = now_s
        self.report(message)

    def _launch(self, machine_type: str, now_s: float) -> str | None:
        """Returns the new machine's id, or None after reporting why there is none."""
        price = self.kinds[machine_type].price
        if price and not self.budget.may_launch(price, now_s):
            message = (
                f"cannot start a machine of type {machine_type}: the budget of "
                f"${self.budget.usd:g} is used up"
            )
            self.last_failure = self.last_failure or message
            self._report_problem(message, now_s)
            return None
        try:
            machine_id = self.provider.start(machine_type)
        except EdgeError as error:
            self.last_failure = str(error)
            self._report_problem(str(error), now_s)
            return None
        self.report(f"started {machine_id} ({machine_type})")
        return machine_id

    def _adopt(self, machine_id: str, type_name: str, now_s: float) -> int:
        """Manages a machine from now on, and pays for it; returns its slot."""
        machine_type = self.kinds[type_name]
        type_index = list(self.kinds).index(type_name)
        slot = self.state.add_machine(machine_id, type_index, machine_type, now_s)
        if machine_type.price and not self.budget.is_billed(machine_id):
            self.budget.record_launch(machine_id, machine_type.price, now_s)
        return slot

    def _replace_leaving_machines(self, hosts: Mapping[str, Host], now_s: float) -> None:
        """Moves the streams of each leaving machine to a new one of its type, if one can start."""
        for machine_id, machine in list(self.machines.items()):
            host = hosts.get(machine_id)
            if host is None or host.state != "leaving":
                continue
            streams = self.state.streams_placed_on(machine_id)
            running: Sequence[int] | None = machine.assigned
            if running is None:  # it may still run what an earlier manager gave it
                running = self.observer.running([host])[machine_id]
            self.drainer.begin(host, running)
            self.state.remove_machine(machine_id)
            self.migrations += len(streams)
            replacement_id = self._launch(host.kind, now_s) if streams else None
            if replacement_id is not None:
                slot = self._adopt(replacement_id, host.kind, now_s)
                for stream in streams:
                    self.state.place(stream, slot)

    def _remove_lost_machines(self, hosts: Mapping[str, Host], now_s: float) -> None:
        for machine_id, machine in list(self.machines.items()):
            host = hosts.get(machine_id)
            if host is not None and host.state == "booting" and host.reason:
                self.last_failure = f"a machine of type {host.kind} is waiting: {host.reason}"
                self._report_problem(self.last_failure, now_s)
            reason = self._loss_reason(machine, host, now_s)
            if reason is None:
                continue

            streams = set(self.state.streams_placed_on(machine_id))
            self.last_failure = f"{machine_id}: {reason}"
            moves = format_count(len(streams), "stream moves", "streams move")
            self.report(f"lost {self.last_failure}; {moves}")
            self._report_lost_state(machine_id, streams.intersection(machine.assigned or ()))
            self._new_losses[machine_id] = streams
            self._stranded_streams |= streams
            self.state.remove_machine(machine_id)
            if host is None or host.state == "gone":
                self.budget.returned(machine_id, now_s)
            elif self.provider.owns:
                self._to_terminate.add(machine_id)
            else:
                self._unresponsive.add(machine_id)  # it may recover

    def _report_lost_state(self, machine_id: str, running: set[int]) -> None:
        names = []
        for stream in sorted(running):
            if not self.streams[stream].stateless and not self.assigner.keeps_state(stream):
                names.append(self.streams[stream].name)
        if names:
            self.report(f"{', '.join(names)}: their state was on {machine_id} and is lost")

    def _loss_reason(self, machine: ManagedMachine, host: Host | None, now_s: float) -> str | None:
        """Returns why *machine* counts as lost; None if it does not."""
        if host is None:
            return "the machine no longer exists"
        if host.state == "gone":
            return host.reason
        if host.state == "booting":
            waited_s = now_s - machine.adopted_s
            if waited_s > (host.boot_limit_s or _BOOT_TIME_FACTOR * self.settings.boot_s):
                return f"its agent did not start within {waited_s:.0f} s"
            return None
        silent_s = now_s - machine.last_response_s
        limit_s = self.silent_s * (_REFUSED_SHARE if machine.refuses else 1.0)
        if machine.unanswered > 1 and silent_s >= limit_s:
            return f"no response for {silent_s:.0f} s"
        return None

    def _adopt_available_machines(
        self, hosts: Mapping[str, Host], silent_ids: set[str], now_s: float
    ) -> None:
        """Adopts new machines, and lost ones that have responded again.

        *silent_ids* are the lost machines that did not respond in this step.
        """
        recovered_ids = (self._unresponsive - silent_ids) & self._unresponsive_before
        for machine_id in sorted(recovered_ids):
            self._unresponsive.discard(machine_id)
            self.report(f"{machine_id} is responding again")
        self._unresponsive_before = set(self._unresponsive)
        for machine_id, host in hosts.items():
            is_new = machine_id not in self.machines and machine_id not in self._unresponsive
            if is_new and host.state == "ready" and host.kind in self.kinds:
                self._adopt(machine_id, host.kind, now_s)

    def _apply_decisions(self, decisions: Decisions, now_s: float) -> None:
        # The autoscaler names a new machine by a free slot, which may not be the one that it gets.
        actual_slots: dict[int, int] = {}
        for boot in decisions.boots:
            machine_type = list(self.kinds)[boot.kind]
            machine_id = self._launch(machine_type, now_s)
            if machine_id is None:
                actual_slots[boot.machine] = NOWHERE
            else:
                actual_slots[boot.machine] = self._adopt(machine_id, machine_type, now_s)

        machine_ids = self.state.ids_by_slot()
        for move in decisions.moves:
            target = actual_slots.get(move.machine, move.machine)
            if target == NOWHERE:
                continue
            source = self.state.slot_of(move.stream)
            if source == NOWHERE:
                self.state.place(move.stream, target)
            else:
                self.migrations += 1
                self.state.place(move.stream, target, moved_s=now_s)
                if source in machine_ids:
                    self.state.begin_migration(move.stream, machine_ids[source])
            route = f"{machine_ids.get(source, 'nowhere')} -> {machine_ids.get(target, 'nowhere')}"
            degraded = ", degraded" if move.stream in decisions.degraded else ""
            self.report(f"{self.streams[move.stream].name}: {route}{degraded}")

        if self.provider.spends:
            for slot in decisions.releases:
                if slot in machine_ids:
                    self._scaling_down.add(machine_ids[slot])

    def _place_stranded_streams(self, hosts: Mapping[str, Host]) -> None:
        """Runs the streams of lost machines on others until their replacements are ready."""
        machine_ids = self.state.ids_by_slot()
        ready_slots = set()
        for slot, machine_id in machine_ids.items():
            if machine_id in hosts and hosts[machine_id].state == "ready":
                ready_slots.add(slot)
        for stream, machine_id in list(self.state.temporary.items()):
            if machine_id not in self.machines:
                self.state.end_temporary(stream)
                self._stranded_streams.add(stream)

        waiting = set()
        for stream in self._stranded_streams - self.state.temporary.keys():
            if self.state.slot_of(stream) not in ready_slots:
                waiting.add(stream)
        targets = failover_targets(self.fleet, waiting, sorted(ready_slots), self._is_hard_limit)
        for stream, slot in targets.items():
            self.state.begin_temporary(stream, machine_ids[slot])
            self.report(f"{self.streams[stream].name}: runs on {machine_ids[slot]} until then")
        self._stranded_streams = waiting - targets.keys()

    def _report_losses(self, decisions: Decisions) -> None:
        """Reports where the streams of lost machines were placed."""
        for machine_id, streams in self._new_losses.items():
            degraded = streams & (set(decisions.degraded) | self.state.temporary.keys())
            waiting = (streams & self._stranded_streams) - degraded
            in_free_capacity = len(streams) - len(degraded) - len(waiting)
            self.losses.append(Loss(machine_id, in_free_capacity, len(degraded), len(waiting)))
            self.report(str(self.losses[-1]))
        self._new_losses.clear()

    def _enforce_budget(self, now_s: float) -> None:
        ending = self._leases.ending(now_s)
        for machine_id in (*ending, *self.budget.must_stop(now_s, self.settings.boot_s)):
            if machine_id in self.machines:
                self._release(machine_id, now_s, f"the budget of ${self.budget.usd:g} is used up")

    def _release_emptied_machines(self, now_s: float) -> None:
        """Terminates the machines of a scale-down once nothing runs on them."""
        for machine_id in sorted(self._scaling_down):
            if machine_id not in self.machines or self.state.streams_placed_on(machine_id):
                self._scaling_down.discard(machine_id)
            elif not self.machines[machine_id].assigned:
                self._scaling_down.discard(machine_id)
                self._release(machine_id, now_s, "the fleet is cheaper without it")

    def _release(self, machine_id: str, now_s: float, reason: str) -> None:
        self.report(f"released {machine_id}: {reason}")
        self.state.remove_machine(machine_id)
        self._to_terminate.add(machine_id)
        self._terminate_pending(now_s)

    def _terminate_pending(self, now_s: float) -> None:
        """Terminates machines. A failed termination is retried, because it is still billed."""
        for machine_id in sorted(self._to_terminate):
            try:
                self.provider.stop(machine_id)
            except ProviderError as error:
                self._report_problem(str(error), now_s)
                continue
            self._to_terminate.discard(machine_id)
            self.budget.returned(machine_id, now_s)


def _machine_types(problem: Problem) -> dict[str, LaunchableType]:
    """Returns the machine types of *problem* in the autoscaler's units, by name."""
    scale = np.array([resource.scale for resource in problem.resources], float)
    types = {}
    for machine in problem.machines:
        capacity = tuple(np.array(machine.capacity) / scale)
        usd_per_hour = machine.microusd / 1e6
        types[machine.name] = LaunchableType(
            machine.name, capacity, usd_per_hour, limit=machine.limit
        )
    return types


def _initial_arrays(problem: Problem, streams: Sequence[ManagedStream]) -> RunningFleet:
    """Returns the autoscaler's view of *streams*, without any machine."""
    class_names = dict.fromkeys(stream.class_name for stream in streams)
    class_indices = {name: index for index, name in enumerate(class_names)}
    arrays = RunningFleet(
        resources=len(problem.resources),
        streams=len(streams),
        machines=_FREE_SLOTS,
        groups=max(len(class_indices), 1),
    )
    arrays.group[:] = [class_indices[stream.class_name] for stream in streams]
    arrays.fps[:] = [stream.fps for stream in streams]
    arrays.pixels[:] = [stream.pixels for stream in streams]
    arrays.stateless[:] = [stream.stateless for stream in streams]
    arrays.active[:] = True
    return arrays
