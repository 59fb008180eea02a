"""Assigns streams to machines and ensures that no stream is lost during a migration."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from edgesdk.cluster.status import MemberStatus
from edgesdk.errors import EdgeError
from edgesdk.planner.autoscaler import RunningFleet
from edgesdk.provision.fleet_observer import ManagedMachine, ManagedStream
from edgesdk.provision.programs import ProgramSender
from edgesdk.provision.provider import Ask, Host
from edgesdk.runtime.operator_state import StateBundle

Address = tuple[str, int]

_OPENING_S = 6.0
_LOOK_S = 0.1
_AT_ONCE = 4  # streams per request, to bound the size of the operator state


class FleetAssigner:
    """Applies the stream placement in *fleet*, which it does not modify.

    programs: deploys programs to a machine. Without it, they must already be installed.
    results: whether machines store results until they are fetched.
    left: stateful streams that are migrating, with their source machine.
    guests: streams whose machine is not ready, with their temporary machine.
    """

    def __init__(
        self,
        streams: Sequence[ManagedStream],
        fleet: RunningFleet,
        ask: Ask,
        told: Callable[[str], None],
        programs: ProgramSender | None = None,
        results: bool = False,
    ) -> None:
        self._streams, self._fleet, self._ask, self._told = streams, fleet, ask, told
        self._programs, self._results = programs, results
        self._revision = 0
        self.left: dict[int, str] = {}
        self.guests: dict[int, str] = {}

    def assign(
        self, machines: Mapping[str, ManagedMachine], hosts: Mapping[str, Host], now_s: float
    ) -> None:
        """Updates the machines whose streams changed, a stream's new machine before its old one.

        A rejected assignment is retried on the next call.
        """
        self._tell_changed(machines, hosts, now_s)
        if gone := [s for s, id_ in self.guests.items() if self._runs_elsewhere(s, id_, machines)]:
            for stream in gone:
                del self.guests[stream]
            self._tell_changed(machines, hosts, now_s)

    def _tell_changed(
        self, machines: Mapping[str, ManagedMachine], hosts: Mapping[str, Host], now_s: float
    ) -> None:
        changed = []
        for id_, machine in machines.items():
            placed = set(np.flatnonzero(self._fleet.machine == machine.slot).tolist())
            mine = placed | {s for s, at in self.guests.items() if at == id_}
            host = hosts.get(id_)
            if (
                tuple(sorted(mine)) != machine.told
                and host
                and host.state == "ready"
                and host.address
            ):
                changed.append((mine <= set(machine.told or ()), id_, host, mine))
        for _, id_, host, mine in sorted(changed, key=lambda item: item[:2]):
            before = set(machines[id_].told or ())
            if any(not self._runs_elsewhere(s, id_, machines) for s in before - mine):
                continue  # the new machine has not accepted it yet, so it keeps running here
            if self._tell(host, sorted(mine), mine - before, hosts):
                machines[id_].told, machines[id_].told_s = tuple(sorted(mine)), now_s

    def document(self, slots: Sequence[int], awaits: Sequence[str] = ()) -> dict[str, Any]:
        """Makes the assignment for a machine that has the streams *slots*: see
        :mod:`edgesdk.runtime.agent`."""
        cameras = {self._streams[s].camera: {"uri": self._streams[s].uri} for s in slots}
        apps: dict[str, Any] = {}
        for s in slots:
            stream = self._streams[s]
            rate = {"fps": stream.fps} if stream.fps else {}
            if stream.fps and stream.keyframes:
                rate["keyframes"] = True  # earlier releases ignore it
            app = apps.setdefault(stream.klass, {"app": stream.app, "cameras": [], **rate})
            app["cameras"].append(stream.camera)
        found = {"schema": 1, "revision": self._revision, "cameras": cameras, "apps": apps}
        if self._results:
            found["results"] = True
        return {**found, "awaits": list(awaits)} if awaits else found

    def _tell(
        self, host: Host, mine: Sequence[int], new: set[int], hosts: Mapping[str, Host]
    ) -> bool:
        """Assigns the streams *mine* to *host*, with the state of those that are *new* there."""
        assert host.address is not None  # it is ready
        guests = {
            s: id_
            for s, id_ in self.guests.items()
            if id_ != host.id and not self._streams[s].stateless
        }
        origins: dict[int, Address] = {}
        for stream, id_ in sorted((self.left | guests).items()):
            source = hosts.get(id_)
            if stream in new and source is not None and source.state == "ready" and source.address:
                origins[stream] = source.address
            elif stream in new:
                name = self._streams[stream].name
                self._told(f"{name}: starting without its previous state: {id_} is gone")
        cameras = {self._streams[s].camera for s in origins}
        self._revision += 1
        try:
            document = self.document(mine, sorted(cameras))
            if self._programs is not None:
                for app in document["apps"].values():
                    app["app"] = self._programs.send(host.address, app["app"])
            self._ask(host.address, "assign", document)
        except EdgeError as error:
            self._told(f"{host.id} rejected its streams: {error}")
            return False
        # Operator states are fetched as late as possible; the old machine goes on until then.
        end = time.monotonic() + _OPENING_S
        while (
            time.monotonic() < end and cameras and not cameras <= streaming(self._ask, host.address)
        ):
            time.sleep(_LOOK_S)
        for source_address in dict.fromkeys(origins.values()):
            moved = [self._streams[s] for s, origin in origins.items() if origin == source_address]
            named = [(stream.klass, stream.camera) for stream in moved]
            hand_over(self._ask, source_address, host.address, named, self._told)
        for stream in mine:
            self.left.pop(stream, None)
        return True

    def _runs_elsewhere(
        self, stream: int, but: str, machines: Mapping[str, ManagedMachine]
    ) -> bool:
        """Returns whether *stream* has been assigned to its planned machine."""
        place = int(self._fleet.machine[stream])
        return any(
            id_ != but and m.slot == place and stream in (m.told or ())
            for id_, m in machines.items()
        )


def hand_over(
    ask: Ask,
    source: Address,
    target: Address,
    streams: Sequence[tuple[str, str]],
    told: Callable[[str], None],
) -> None:
    """Moves the state of *streams* (application, camera) from *source* to *target*.

    The cameras on *target* wait for it (see ``Assignments.awaits``) and then start even if the
    transfer fails. Lost state is reported through *told*, not raised.
    """
    for start in range(0, len(streams), _AT_ONCE):
        some = streams[start : start + _AT_ONCE]
        named = ", ".join(f"{app}/{camera}" for app, camera in some)
        states = StateBundle(cameras=sorted({camera for _, camera in some}))
        try:
            body = ask(source, "state.take", {"streams": [list(stream) for stream in some]})
            states = msgspec.convert(body, StateBundle)
        except (EdgeError, msgspec.ValidationError) as error:
            told(f"{named}: its state is lost: {error}")
        try:
            ask(target, "state.give", msgspec.to_builtins(states, builtin_types=(bytes,)))
        except EdgeError as error:
            told(f"{named}: its state is lost: {error}")
            continue
        for state in states.states:
            told(f"{state.camera}: migrated the state of {state.name}")
        for one in states.anew:
            told(f"{one.camera}: {one.name} is starting without its previous state: {one.why}")


def streaming(ask: Ask, address: Address) -> set[str]:
    """Returns the cameras from which the agent gets frames; none if it does not answer."""
    try:
        seen = msgspec.convert(ask(address, "status", {}), MemberStatus)
    except (EdgeError, msgspec.ValidationError):
        return set()
    return {s.camera for s in seen.streams if s.camera_state == "streaming"}
