"""Assigns streams to machines and ensures that no stream is lost during a migration."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Any

import msgspec

from edgesdk.cluster.status import STATUS
from edgesdk.errors import EdgeError
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.state import FleetState, ManagedMachine
from edgesdk.fleet.providers.interface import Ask, Host
from edgesdk.runtime.pipeline.operator_state import StateBundle

Address = tuple[str, int]

_OPENING_S = 6.0
_POLL_S = 0.1
_STREAMS_PER_REQUEST = 4  # streams per request, to bound the size of the operator state
_PAUSE_S = 30.0  # the old machine resumes if this manager dies before it removes the stream
_DRAINED_S = 3600.0
_RESTART_S = 120.0  # a camera waits this long for a drained state, in case this manager restarts
_RESUME_S = 0.001  # a pause that replaces a longer one

Stream = tuple[str, str]
"""An application and a camera."""


class FleetAssigner:
    """Sends each machine the streams that *state* places on it.

    programs: deploys programs to a machine. Without it, they must already be installed.
    results: whether machines store results until they are fetched.
    journal: holds the states that are between two machines. By default, in memory only.
    """

    def __init__(
        self,
        state: FleetState,
        ask: Ask,
        report: Callable[[str], None],
        programs: ProgramSender | None = None,
        results: bool = False,
        journal: HandoverJournal | None = None,
    ) -> None:
        self._state, self._streams = state, state.streams
        self._ask, self._report = ask, report
        self._programs, self._results = programs, results
        self._revision = 0
        self._journal = journal or HandoverJournal()
        self._rejections: dict[str, str] = {}  # the last one of each machine

    def recover(self, hosts: Mapping[str, Host], running: Mapping[str, list[int]]) -> None:
        """Takes back the streams that an earlier manager assigned without delivering their state.

        They are removed from their machine and from *running*, the streams of each of *hosts*, so
        that their handover is repeated.
        """
        slots = {stream.name: slot for slot, stream in enumerate(self._streams)}
        undone = set()
        for name, handover in list(self._journal.open.items()):
            if slots.get(name) in running.get(handover.target, ()):
                running[handover.target].remove(slots[name])
                undone.add(handover.target)
        for id_ in sorted(undone):
            self._send(hosts[id_], self.document(running[id_]))
        staying = {
            s
            for id_, running_here in running.items()
            if hosts[id_].state == "ready"
            for s in running_here
        }
        for name in list(self._journal.open):
            if name not in slots or slots[name] in staying:
                self._journal.finish(name)
            else:
                self._journal.record(name)
                self._state.park(slots[name])

    def park(self, host: Host, slots: Sequence[int]) -> None:
        """Stops the streams *slots* on *host*, and holds their state until they are assigned."""
        for slot in slots:
            self._state.park(slot)
        for batch in _batches([self._stream_key(s) for s in slots]) if host.live_address else ():
            assert host.address is not None
            self._hold(batch, _take(self._ask, host.address, batch, _DRAINED_S, self._report))

    def _hold(self, batch: Sequence[Stream], states: StateBundle, target: str = "") -> None:
        for stream in batch:
            own_state = _select_states([states], [stream]) if states.states else None
            self._journal.record("/".join(stream), target, own_state)

    def _held_state(self, stream: int) -> StateBundle | None:
        return self._journal.state(self._streams[stream].name)

    def keeps_state(self, stream: int) -> bool:
        """Returns whether the state of *stream* is somewhere other than on its planned machine."""
        return (
            stream in self._state.sources
            or stream in self._state.temporary
            or self._held_state(stream) is not None
        )

    def _stream_key(self, slot: int) -> Stream:
        return self._streams[slot].class_name, self._streams[slot].camera

    def assign(self, hosts: Mapping[str, Host], now_s: float) -> None:
        """Updates the machines whose streams changed, a stream's new machine before its old one.

        A rejected assignment is retried on the next call.
        """
        self._update_changed_machines(hosts, now_s)
        machine_ids = self._state.ids_by_slot()
        arrived = [
            stream
            for stream, machine_id in self._state.temporary.items()
            if self._has_left(stream, machine_id, machine_ids)
        ]
        if arrived:
            for stream in arrived:
                self._state.end_temporary(stream)
            self._update_changed_machines(hosts, now_s)

    def _has_left(self, stream: int, source_id: str, machine_ids: Mapping[int, str]) -> bool:
        """Returns whether the planned machine of *stream* has accepted it, and is not the
        source."""
        planned_id = machine_ids.get(self._state.slot_of(stream), source_id)
        if planned_id == source_id:
            return False
        return stream in (self._state.machines[planned_id].assigned or ())

    def _update_changed_machines(self, hosts: Mapping[str, Host], now_s: float) -> None:
        machines, machine_ids = self._state.machines, self._state.ids_by_slot()
        placed = self._state.arrays.streams_by_machine()
        desired = {id_: set(placed.get(machine.slot, ())) for id_, machine in machines.items()}
        for stream, machine_id in self._state.temporary.items():
            if machine_id in desired:
                desired[machine_id].add(stream)

        gaining, shrinking = [], []
        for machine_id, streams in sorted(desired.items()):
            host, assigned = hosts.get(machine_id), machines[machine_id].assigned
            if host is None or host.state != "ready" or not host.address:
                continue
            if not streams.issubset(assigned or ()):
                gaining.append(machine_id)
            elif tuple(sorted(streams)) != assigned:
                shrinking.append(machine_id)

        for machine_id in gaining + shrinking:
            streams, previous = desired[machine_id], set(machines[machine_id].assigned or ())
            if not all(self._has_left(s, machine_id, machine_ids) for s in previous - streams):
                continue  # the new machine has not accepted it yet, so it keeps running here
            if self._assign_machine(hosts[machine_id], sorted(streams), streams - previous, hosts):
                self._state.record_assignment(machine_id, streams, now_s)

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
            app = apps.setdefault(stream.class_name, {"app": stream.app, "cameras": [], **rate})
            app["cameras"].append(stream.camera)
            if stream.params:
                app["params"] = dict(stream.params)
            if stream.models:
                app["models"] = dict(stream.models)  # earlier releases ignore it
        assignment = {"schema": 1, "revision": self._revision, "cameras": cameras, "apps": apps}
        if self._results:
            assignment["results"] = True
        return {**assignment, "awaits": list(awaits)} if awaits else assignment

    def _sources(self, host: Host, new: set[int], hosts: Mapping[str, Host]) -> dict[str, set[int]]:
        """Groups the streams that are *new* on *host* by the machine that has their state."""
        sources: dict[str, set[int]] = {}
        for stream in sorted(new):
            id_ = self._state.sources.get(stream)
            if self._state.temporary.get(stream, host.id) != host.id and (
                stream in self._state.drained or not self._streams[stream].stateless
            ):
                id_ = self._state.temporary[stream]
            if id_ is None or id_ == host.id:
                continue
            if id_ in hosts and hosts[id_].live_address:
                sources.setdefault(id_, set()).add(stream)
            elif not self._streams[stream].stateless and self._held_state(stream) is None:
                name = self._streams[stream].name
                self._report(f"{name}: starting without its previous state: {id_} is gone")
        return sources

    def _assign_machine(
        self,
        host: Host,
        streams: Sequence[int],
        new: set[int],
        hosts: Mapping[str, Host],
    ) -> bool:
        """Assigns the streams *streams* to *host*, with the state of those that are *new* there."""
        assert host.address is not None  # it is ready
        sources = self._sources(host, new, hosts)
        arriving = set().union(*sources.values(), (s for s in new if self._held_state(s)))
        joining = self._slots_needing_state(host, self._state.machines[host.id], arriving, sources)
        awaited = {self._streams[s].camera for s in arriving - joining}
        is_repeated = any(self._target(s) == host.id for s in arriving)
        is_drained = not self._state.drained.isdisjoint(arriving - joining)
        for stream in arriving:
            self._journal.record(self._streams[stream].name, host.id)
        self._transfer(host, joining, sources, hosts, in_advance=True)
        document = self.document(streams, sorted(awaited))
        if not self._send(host, document | ({"awaits_s": _RESTART_S} if is_drained else {})):
            self._resume(joining, sources, hosts)
            return False
        # Operator states are fetched as late as possible; the old machine goes on until then.
        end = time.monotonic() + _OPENING_S
        while (
            time.monotonic() < end and awaited and not awaited <= streaming(self._ask, host.address)
        ):
            time.sleep(_POLL_S)
        is_whole = self._transfer(host, arriving - joining, sources, hosts)
        if not is_whole and is_drained and not is_repeated:
            return False  # the state is held, for this machine or for its replacement
        for stream in streams:
            self._state.finish_migration(stream, host.id)
            self._journal.finish(self._streams[stream].name)
        return True

    def _slots_needing_state(
        self, host: Host, machine: ManagedMachine, slots: set[int], sources: Mapping[str, set[int]]
    ) -> set[int]:
        """Returns those of *slots* whose state must be sent ahead of the assignment.

        A camera cannot wait for a state if *host* already analyses it, and it starts with the first
        one that arrives, so it cannot wait for those of several machines either.
        """
        assert host.address is not None
        cameras = {s: self._streams[s].camera for s in slots}
        busy = {self._streams[s].camera for s in machine.assigned or ()}
        if slots and machine.assigned is None:
            waiting = {cameras[s] for s in slots if self._target(s) == host.id}
            busy = _cameras(self._ask, host.address).keys() - waiting
        origins = (*sources.values(), slots.difference(*sources.values()))
        parts = Counter(camera for origin in origins for camera in {cameras[s] for s in origin})
        return {s for s, camera in cameras.items() if camera in busy or parts[camera] > 1}

    def _target(self, stream: int) -> str:
        handover = self._journal.open.get(self._streams[stream].name)
        return handover.target if handover else ""

    def _send(self, host: Host, document: dict[str, Any]) -> bool:
        """Sends an assignment and its programs; returns whether *host* accepted it."""
        assert host.address is not None
        self._revision += 1
        try:
            if self._programs is not None:
                stream_of_class = {stream.class_name: stream for stream in self._streams}
                for name, app in document["apps"].items():
                    app |= self._programs.send(host.address, stream_of_class[name])
            self._ask(host.address, "assign", document | {"revision": self._revision})
        except EdgeError as error:
            if self._rejections.get(host.id) != str(error):
                self._rejections[host.id] = str(error)
                self._report(f"{host.id} rejected its streams: {error}")
            return False
        self._rejections.pop(host.id, None)
        return True

    def _transfer(
        self,
        host: Host,
        slots: set[int],
        sources: Mapping[str, set[int]],
        hosts: Mapping[str, Host],
        *,
        in_advance: bool = False,
    ) -> bool:
        """Gives *host* the states of *slots*, from their *sources* or else from the journal;
        returns whether it received them all. *in_advance* is as in :func:`hand_over`."""
        assert host.address is not None
        machines = self._state.machines
        is_whole = True
        for id_, moved in sources.items():
            source = hosts[id_]
            assert source.address is not None
            staying = set(machines[id_].assigned or ()) - moved if id_ in machines else set()
            is_whole &= hand_over(
                self._ask,
                source.address,
                host.address,
                [self._stream_key(s) for s in sorted(moved & slots)],
                self._report,
                pause_s=_DRAINED_S if source.state == "leaving" else _PAUSE_S,
                in_use={self._streams[s].camera for s in staying},
                in_advance=in_advance,
                on_taken=lambda batch, states: self._hold(batch, states, host.id),
            )
        parked = {
            self._stream_key(s): self._held_state(s) for s in slots.difference(*sources.values())
        }
        for batch in _batches(list(parked)):
            states = _select_states(
                [bundle for stream in batch if (bundle := parked[stream])], batch
            )
            is_whole &= _send_states(
                self._ask, host.address, batch, states, self._report, in_advance=in_advance
            )
        return is_whole

    def _resume(
        self, slots: set[int], sources: Mapping[str, set[int]], hosts: Mapping[str, Host]
    ) -> None:
        """Lets the streams of *sources* continue there, of which *slots* have been paused."""
        for id_, moved in sources.items():
            address = hosts[id_].address
            assert address is not None
            for batch in _batches([self._stream_key(s) for s in moved & slots]):
                with suppress(EdgeError):
                    _ask_for_states(self._ask, address, batch, _RESUME_S)
            for stream in moved:
                self._journal.finish(self._streams[stream].name)


def hand_over(
    ask: Ask,
    source: Address,
    target: Address,
    streams: Sequence[Stream],
    report: Callable[[str], None],
    *,
    pause_s: float = 0.0,
    in_use: AbstractSet[str] = frozenset(),
    in_advance: bool = False,
    on_taken: Callable[[Sequence[Stream], StateBundle], object] = lambda batch, states: None,
) -> bool:
    """Moves the state of *streams* (application, camera) from *source* to *target*, and returns
    whether *target* accepted all that was taken.

    The cameras on *target* wait for it (see ``Assignments.awaits``) and then start even if the
    transfer fails. Those on *source* pause for *pause_s*, except the cameras *in_use* by streams
    that stay there. Lost state is reported through *report*, not raised.

    in_advance: the streams are not yet assigned to *target*, which keeps their state until they
        are.
    on_taken: receives each part of the state before *target* does.
    """
    is_whole = True
    for shared, seconds in ((False, pause_s), (True, 0.0)):
        for batch in _batches([stream for stream in streams if (stream[1] in in_use) == shared]):
            states = _take(ask, source, batch, seconds, report)
            on_taken(batch, states)
            is_whole &= _send_states(ask, target, batch, states, report, in_advance=in_advance)
    return is_whole


def _batches(streams: Sequence[Stream]) -> Iterator[list[Stream]]:
    """Splits *streams* into requests. A camera starts with its first state, so it is not split."""
    batch: list[Stream] = []
    for stream in sorted(streams, key=lambda stream: stream[1]):
        if len(batch) >= _STREAMS_PER_REQUEST and batch[-1][1] != stream[1]:
            yield batch
            batch = []
        batch.append(stream)
    if batch:
        yield batch


def _ask_for_states(ask: Ask, source: Address, batch: Sequence[Stream], pause_s: float) -> Any:
    return ask(
        source, "state.take", {"streams": [list(stream) for stream in batch], "pause_s": pause_s}
    )


def _take(
    ask: Ask,
    source: Address,
    batch: Sequence[Stream],
    pause_s: float,
    report: Callable[[str], None],
) -> StateBundle:
    try:
        return msgspec.convert(_ask_for_states(ask, source, batch, pause_s), StateBundle)
    except (EdgeError, msgspec.ValidationError) as error:
        report(f"{', '.join(map('/'.join, batch))}: its state is lost: {error}")
        return StateBundle(cameras=sorted({camera for _, camera in batch}))


def _send_states(
    ask: Ask,
    target: Address,
    batch: Sequence[Stream],
    states: StateBundle,
    report: Callable[[str], None],
    *,
    in_advance: bool,
) -> bool:
    if in_advance:  # no camera waits for them
        states = msgspec.structs.replace(states, cameras=[])
    try:
        ask(target, "state.give", msgspec.to_builtins(states, builtin_types=(bytes,)))
    except EdgeError as error:
        report(f"{', '.join(map('/'.join, batch))}: its state was not delivered: {error}")
        return False
    for state in states.states:
        report(f"{state.camera}: migrated the state of {state.name}")
    for restart in states.anew:
        report(
            f"{restart.camera}: {restart.name} is starting without its previous state: "
            f"{restart.why}"
        )
    return True


def _select_states(bundles: Sequence[StateBundle], batch: Sequence[Stream]) -> StateBundle:
    """Returns the part of the bundles *bundles* that belongs to the streams *batch*."""
    cameras = {camera for _, camera in batch}
    states = {
        (s.camera, s.operator, s.apps): s
        for bundle in bundles
        for s in bundle.states
        if any((app, s.camera) in batch for app in s.apps) or (not s.apps and s.camera in cameras)
    }
    restarts = {
        (s.camera, s.operator): s for bundle in bundles for s in bundle.anew if s.camera in cameras
    }
    return msgspec.structs.replace(
        bundles[0],
        states=list(states.values()),
        anew=list(restarts.values()),
        cameras=sorted(cameras),
    )


def streaming(ask: Ask, address: Address) -> set[str]:
    """Returns the cameras from which the agent gets frames; none if it does not answer."""
    return {camera for camera, state in _cameras(ask, address).items() if state == "streaming"}


def _cameras(ask: Ask, address: Address) -> dict[str, str]:
    """Returns the state of each camera that the agent analyses."""
    try:
        status = STATUS.read_reply(ask(address, STATUS.verb, {}))
    except EdgeError:
        return {}
    return {s.camera: s.camera_state for s in status.streams if s.camera_state not in ("", "ended")}
