"""Collects the resource use and achieved frame rates of machines and streams from the agents."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import partial

import numpy as np
from numpy.typing import NDArray

from edgesdk.cluster.status import STATUS, MemberStatus
from edgesdk.errors import EdgeError, PeerError
from edgesdk.fleet.control.state import FleetState, ManagedMachine
from edgesdk.fleet.providers.interface import Ask, Host
from edgesdk.planner.autoscaler import AnalysisRate, FramesSeen, analysis_rate, hidden_need
from edgesdk.planner.problem import Problem
from edgesdk.support.node_requests import fan_out
from edgesdk.support.snapshot import ApplicationHealth

# Statuses are compared over at least this time. In less, a few frames would be a large share.
_MIN_INTERVAL_S = 4.0
_UPTIME_TOLERANCE = 0.9  # a process that kept running has at least this share of the elapsed time


def status_of(ask: Ask, host: Host) -> MemberStatus:
    """Returns a host's status. Raises EdgeError if the response is missing or unreadable."""
    if host.address is None:
        raise PeerError(f"{host.id} has no address yet", cause="unreachable")
    return STATUS.read_reply(ask(host.address, STATUS.verb, {}))


def statuses(ask: Ask, hosts: Sequence[Host]) -> dict[str, MemberStatus | EdgeError]:
    """Returns the status of each of *hosts*, or why it gave none, by id."""
    replies = fan_out(partial(status_of, ask), hosts)
    outcomes: dict[Host, MemberStatus | EdgeError] = {**replies.answers, **replies.errors}
    return {host.id: outcomes[host] for host in hosts}


def has_restarted(before: MemberStatus, after: MemberStatus, apart_s: float) -> bool:
    """Returns whether two statuses, at least *apart_s* seconds apart, are of different processes.

    The uptime decides where the pid cannot: in a container it is always the same.
    """
    min_uptime_s = max(before.seconds, _UPTIME_TOLERANCE * apart_s)
    return before.pid != after.pid or after.seconds < min_uptime_s


class FleetObserver:
    """Tracks each stream's resource use and *rates*, by index.

    *measured* has shape (streams, resources) in the fleet's units; *planned* is used until there is
    a measurement.

    warm_s: see :class:`~edgesdk.fleet.control.fleet.FleetController`.
    """

    def __init__(
        self,
        problem: Problem,
        state: FleetState,
        ask: Ask,
        report: Callable[[str], None],
        warm_s: float,
    ) -> None:
        streams = state.streams
        self._state = state
        self._streams = streams
        self._ask = ask
        self._report = report
        self._warm_s = warm_s

        scale = np.array([r.scale for r in problem.resources], float)
        classes = {c.name: c for c in problem.classes}
        needs = np.array([classes[s.class_name].needs for s in streams], float)
        self.planned: NDArray[np.float64] = needs.reshape(len(streams), len(scale)) / scale
        self.measured = self.planned.copy()
        self.rates: dict[int, AnalysisRate] = {}

        self._reported: dict[tuple[str, str], str] = {}  # states, by node and application
        resource_names = [resource.name for resource in problem.resources]
        self._cpu_column = resource_names.index("cpu") if "cpu" in resource_names else None
        self._memory_column = resource_names.index("memory") if "memory" in resource_names else None

    def running(self, hosts: Sequence[Host]) -> dict[str, list[int]]:
        """Returns the indices of the streams that an earlier manager gave to each of *hosts*."""
        indices = {
            (stream.class_name, stream.camera): index for index, stream in enumerate(self._streams)
        }

        live_hosts = [host for host in hosts if host.live_address]
        answers = statuses(self._ask, live_hosts)
        # The streams of a machine that does not answer would be started elsewhere, so ask twice.
        silent_hosts = [host for host in live_hosts if isinstance(answers[host.id], EdgeError)]
        answers |= statuses(self._ask, silent_hosts)

        streams_by_host: dict[str, list[int]] = {host.id: [] for host in hosts}
        for id_, status in answers.items():
            if isinstance(status, MemberStatus):
                running_here = {
                    (s.app, s.camera) for s in status.streams if s.camera_state not in ("", "ended")
                }
                streams_by_host[id_] = sorted(
                    indices[key] for key in running_here if key in indices
                )
        return streams_by_host

    def poll(
        self,
        hosts: Mapping[str, Host],
        now_s: float,
        *,
        also: AbstractSet[str] = frozenset(),
        fresh_s: float = 0.0,
    ) -> set[str]:
        """Queries all ready machines, keeping the previous values of those that do not respond.

        *also* lists further machines to query; returns those of them that do not respond.
        Machines that responded less than *fresh_s* seconds ago are not queried.
        """
        machines = self._state.machines
        # Their use cannot be attributed, because they also run the streams of other machines.
        failover_ids = set(self._state.temporary.values())
        ready_hosts = self._hosts_to_poll(hosts, now_s, also, fresh_s)
        request_s = time.monotonic()
        answers = statuses(self._ask, ready_hosts)
        answered_s = time.monotonic()
        streams_by_slot = self._state.arrays.streams_by_machine() if answers else {}

        silent_ids = set()
        for machine_id, status in answers.items():
            if machine_id not in machines:
                if isinstance(status, EdgeError):
                    silent_ids.add(machine_id)
                continue
            machine = machines[machine_id]
            if isinstance(status, EdgeError):
                self._record_missed_response(machine_id, status)
                continue
            machine.unanswered = 0
            machine.last_response_s = now_s

            previous_status = machine.status
            interval_s = now_s - machine.status_s
            is_same_process = previous_status is not None and not has_restarted(
                previous_status, status, request_s - machine.received_s
            )
            if is_same_process and interval_s < _MIN_INTERVAL_S:
                continue
            machine.status = status
            machine.status_s = now_s
            machine.received_s = answered_s

            if previous_status is None:
                continue
            if not is_same_process:
                self._state.forget_assignment(machine_id)
            elif machine_id not in failover_ids:
                indices = streams_by_slot.get(machine.slot, [])
                self._measure(machine, indices, previous_status, status, interval_s)
        return silent_ids

    def _hosts_to_poll(
        self, hosts: Mapping[str, Host], now_s: float, also: AbstractSet[str], fresh_s: float
    ) -> list[Host]:
        machines = self._state.machines
        ids = []
        for machine_id, machine in machines.items():
            if not fresh_s or machine.unanswered or now_s - machine.last_response_s >= fresh_s:
                ids.append(machine_id)
        ids += sorted(also - machines.keys())
        return [hosts[id_] for id_ in ids if id_ in hosts and hosts[id_].state == "ready"]

    def _record_missed_response(self, machine_id: str, error: EdgeError) -> None:
        machine = self._state.machines[machine_id]
        machine.refuses = isinstance(error, PeerError) and error.cause == "not listening"
        machine.unanswered += 1
        if machine.unanswered == 1:
            self._report(f"{machine_id} does not report its state: {error}")

    def _report_faulty_applications(
        self, before: MemberStatus, after: MemberStatus
    ) -> dict[str, bool]:
        """Reports and returns the applications whose own code has failed between two statuses, each
        with whether it was quarantined all that time."""
        faulty_apps = {}
        for app, health in after.health.items():
            earlier = before.health.get(app, ApplicationHealth())
            key = after.node, app
            if health.is_faulty or earlier.is_faulty or health.restarts > earlier.restarts:
                faulty_apps[app] = health.state == earlier.state == "quarantined"
                if health.error and self._reported.get(key) != health.state:
                    self._reported[key] = health.state
                    state = health.state if health.is_faulty else "running again after a failure"
                    cause = ": ".join(filter(None, (health.operator, health.error)))
                    self._report(
                        f"application {app} is {state} on {after.node} ({cause}); its own code is "
                        "at fault, so it is not moved and no machine is added for it"
                    )
            else:
                self._reported.pop(key, None)
        return faulty_apps

    def _measure(
        self,
        machine: ManagedMachine,
        indices: list[int],
        before: MemberStatus,
        after: MemberStatus,
        seconds: float,
    ) -> None:
        """Updates the rates and resource use of the streams *indices* of *machine*, from two
        statuses that are *seconds* apart."""
        if before.machine is None or after.machine is None or not indices:
            return
        faulty_apps = self._report_faulty_applications(before, after)
        self._update_rates(indices, before, after, seconds, faulty_apps.keys())

        faulty_indices = [
            index for index in indices if self._streams[index].class_name in faulty_apps
        ]
        if faulty_indices:
            # A worker that spins or leaks distorts the whole machine's figures; one that is
            # quarantined uses nothing, and its streams keep their place for a corrected version.
            are_all_quarantined = all(faulty_apps.values())
            reset_indices = faulty_indices if are_all_quarantined else indices
            self.measured[reset_indices] = self.planned[reset_indices]
            indices = sorted(set(indices) - set(reset_indices))
            if not indices:
                return

        cores = (after.machine.cpu_seconds - before.machine.cpu_seconds) / seconds
        memory_gb = after.machine.memory / 1e9
        if machine.status_s - machine.assigned_s < self._warm_s:
            return
        if self._cpu_column is not None:
            self._attribute_use(indices, self._cpu_column, cores)
        if self._memory_column is not None:
            self._attribute_use(indices, self._memory_column, memory_gb)

    def _update_rates(
        self,
        indices: list[int],
        before: MemberStatus,
        after: MemberStatus,
        seconds: float,
        faulty_apps: AbstractSet[str],
    ) -> None:
        streams_before = {(stream.app, stream.camera): stream for stream in before.streams}
        streams_after = {(stream.app, stream.camera): stream for stream in after.streams}
        for index in indices:
            stream = self._streams[index]
            key = (stream.class_name, stream.camera)
            if key not in streams_before or key not in streams_after:
                continue
            old = streams_before[key]
            new = streams_after[key]
            frames = FramesSeen(
                seconds=seconds,
                captured=new.captured - old.captured,
                analysed=(new.ok + new.late + new.held) - (old.ok + old.late + old.held),
                missed=(new.dropped + new.failed) - (old.dropped + old.failed),
                streaming=new.camera_state == "streaming",
            )
            self.rates[index] = analysis_rate(frames, stream.fps)
            if stream.class_name in faulty_apps:
                self.rates[index] = AnalysisRate(self.rates[index].eta, "outside")

    def _attribute_use(self, indices: list[int], column: int, machine_use: float) -> None:
        """Divides a machine's use of the resource *column* among its streams *indices*, in
        proportion to their planned needs."""
        planned_needs = self.planned[indices, column]
        total_need = float(planned_needs.sum())
        for index, planned_need in zip(indices, planned_needs, strict=True):
            share = float(planned_need) / total_need if total_need else 1 / len(indices)
            stream_use = machine_use * share
            if column == self._cpu_column and index in self.rates:
                stream_use = hidden_need(stream_use, self.rates[index])
            self.measured[index, column] = stream_use


@dataclass(frozen=True, slots=True)
class Loss:
    """Counts a lost machine's streams: placed in free capacity, degraded, or waiting for a boot."""

    machine: str
    headroom: int
    degraded: int
    waiting: int

    def __str__(self) -> str:
        parts = (
            (self.headroom, "were placed on other machines"),
            (self.degraded, "run at a reduced rate, as do others, until a machine is available"),
            (self.waiting, "are waiting for a machine to boot"),
        )
        phrases = [f"{count} {phrase}" for count, phrase in parts if count]
        return f"{self.machine}: {', '.join(phrases) or 'it had no streams'}"
