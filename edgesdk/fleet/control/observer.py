"""Collects the resource use and achieved frame rates of machines and streams from the agents."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import partial
from typing import Any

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

_MIN_INTERVAL_S = 4.0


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
    return before.pid != after.pid or after.seconds < max(before.seconds, 0.9 * apart_s)


class FleetObserver:
    """Tracks each stream's resource use and *rates*, by slot.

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
        self._state, self._streams = state, streams
        self._ask, self._report, self._warm_s = ask, report, warm_s
        scale = np.array([r.scale for r in problem.resources], float)
        classes = {c.name: c for c in problem.classes}
        needs = np.array([classes[s.class_name].needs for s in streams], float)
        self.planned: NDArray[np.float64] = needs.reshape(len(streams), len(scale)) / scale
        self.measured = self.planned.copy()
        self.rates: dict[int, AnalysisRate] = {}
        self._reported: dict[tuple[str, str], str] = {}  # states, by node and application
        names = [r.name for r in problem.resources]
        self._cpu = names.index("cpu") if "cpu" in names else None
        self._memory = names.index("memory") if "memory" in names else None

    def running(self, hosts: Sequence[Host]) -> dict[str, list[int]]:
        """Returns the slots of the streams that an earlier manager gave to each of *hosts*."""
        slots = {
            (stream.class_name, stream.camera): slot for slot, stream in enumerate(self._streams)
        }
        live = [host for host in hosts if host.live_address]
        answers = statuses(self._ask, live)
        # The streams of a machine that does not answer would be started elsewhere, so ask twice.
        answers |= statuses(self._ask, [h for h in live if isinstance(answers[h.id], EdgeError)])
        streams_by_host: dict[str, list[int]] = {host.id: [] for host in hosts}
        for id_, status in answers.items():
            if isinstance(status, MemberStatus):
                running_here = {
                    (s.app, s.camera) for s in status.streams if s.camera_state not in ("", "ended")
                }
                streams_by_host[id_] = sorted(slots[key] for key in running_here if key in slots)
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

        *also* lists further machines to query, and those that do not respond are returned.
        Machines that responded less than *fresh_s* seconds ago are not queried.
        """
        machines = self._state.machines
        # Their use cannot be attributed, because they also run the streams of other machines.
        standing_in = set(self._state.temporary.values())
        ids = [
            id_
            for id_, machine in machines.items()
            if not fresh_s or machine.unanswered or now_s - machine.last_response_s >= fresh_s
        ]
        ids += sorted(also - machines.keys())
        ready = [hosts[id_] for id_ in ids if id_ in hosts and hosts[id_].state == "ready"]
        silent = set()
        request_s, answers = time.monotonic(), statuses(self._ask, ready)
        answered_s = time.monotonic()
        placed = self._state.arrays.streams_by_machine() if answers else {}
        for id_, status in answers.items():
            if id_ not in machines:
                if isinstance(status, EdgeError):
                    silent.add(id_)
                continue
            machine = machines[id_]
            if isinstance(status, EdgeError):
                machine.refuses = isinstance(status, PeerError) and status.cause == "not listening"
                machine.unanswered += 1
                if machine.unanswered == 1:
                    self._report(f"{id_} does not report its state: {status}")
                continue
            machine.unanswered, machine.last_response_s = 0, now_s
            before, before_s = machine.status, machine.at_s
            is_same = before is not None and not has_restarted(
                before, status, request_s - machine.received_s
            )
            if is_same and now_s - before_s < _MIN_INTERVAL_S:
                continue  # a few frames more or less would be a large share of so short a time
            machine.status, machine.at_s, machine.received_s = status, now_s, answered_s
            if before is None:
                continue
            if not is_same:
                self._state.forget_assignment(id_)
            elif id_ not in standing_in:
                self._compare(
                    machine, placed.get(machine.slot, []), before, status, now_s - before_s
                )
        return silent

    def _report_faulty_applications(
        self, before: MemberStatus, after: MemberStatus
    ) -> dict[str, bool]:
        """Reports and returns the applications whose own code has failed between two statuses, each
        with whether it was quarantined all that time."""
        faulty = {}
        for app, now in after.health.items():
            earlier = before.health.get(app, ApplicationHealth())
            key = after.node, app
            if now.is_faulty or earlier.is_faulty or now.restarts > earlier.restarts:
                faulty[app] = now.state == earlier.state == "quarantined"
                if now.error and self._reported.get(key) != now.state:
                    self._reported[key] = now.state
                    state = now.state if now.is_faulty else "running again after a failure"
                    cause = ": ".join(filter(None, (now.operator, now.error)))
                    self._report(
                        f"application {app} is {state} on {after.node} ({cause}); its own code is "
                        "at fault, so it is not moved and no machine is added for it"
                    )
            else:
                self._reported.pop(key, None)
        return faulty

    def _compare(
        self,
        machine: ManagedMachine,
        slots: list[int],
        before: MemberStatus,
        after: MemberStatus,
        seconds: float,
    ) -> None:
        if before.machine is None or after.machine is None or not slots:
            return
        earlier = {(s.app, s.camera): s for s in before.streams}
        now = {(s.app, s.camera): s for s in after.streams}
        faulty = self._report_faulty_applications(before, after)
        for slot in slots:
            stream = self._streams[slot]
            key = (stream.class_name, stream.camera)
            if key in earlier and key in now:
                a, b = earlier[key], now[key]
                frames = FramesSeen(
                    seconds=seconds,
                    captured=b.captured - a.captured,
                    analysed=(b.ok + b.late + b.held) - (a.ok + a.late + a.held),
                    missed=(b.dropped + b.failed) - (a.dropped + a.failed),
                    streaming=b.camera_state == "streaming",
                )
                self.rates[slot] = analysis_rate(frames, stream.fps)
                if stream.class_name in faulty:
                    self.rates[slot] = AnalysisRate(self.rates[slot].eta, "outside")
        if any(self._streams[slot].class_name in faulty for slot in slots):
            # A worker that spins or leaks distorts the whole machine's figures; one that is
            # quarantined uses nothing, and its streams keep their place for a corrected version.
            is_distorted = not all(faulty.values())
            reset = [s for s in slots if is_distorted or self._streams[s].class_name in faulty]
            self.measured[reset] = self.planned[reset]
            slots = sorted(set(slots) - set(reset))
            if not slots:
                return
        used: dict[Any, float] = {
            self._cpu: (after.machine.cpu_seconds - before.machine.cpu_seconds) / seconds,
            self._memory: after.machine.memory / 1e9,
        }
        for resource, amount in used.items():
            if resource is None or machine.at_s - machine.assigned_s < self._warm_s:
                continue
            shares = self.planned[slots, resource]
            total = float(shares.sum())
            for slot, share in zip(slots, shares, strict=True):
                part = amount * (float(share) / total if total else 1 / len(slots))
                if resource == self._cpu and slot in self.rates:
                    part = hidden_need(part, self.rates[slot])
                self.measured[slot, resource] = part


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
