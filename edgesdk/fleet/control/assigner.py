"""Assigns streams to machines and ensures that no stream is lost during a migration.

A stream migrates in three steps. Its new machine gets an assignment in which the camera waits for
operator state. The old machine pauses the stream, and its state is passed on. Finally the old
machine gets an assignment without the stream. A stream is identified by its index in the fleet's
streams. Only machines have slots.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Any

import msgspec

from edgesdk.cluster.addresses import Address
from edgesdk.cluster.status import STATUS
from edgesdk.errors import EdgeError
from edgesdk.fleet.control.handovers import HandoverJournal, HandoverPlan
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.state import FleetState
from edgesdk.fleet.providers.interface import Ask, Host
from edgesdk.runtime.pipeline.operator_state import StateBundle

_CAMERA_OPEN_TIMEOUT_S = 6.0  # the longest wait for a new machine's cameras before state is taken
_POLL_S = 0.1
_STREAMS_PER_REQUEST = 4  # bounds the size of the operator state in a request

# How long the old machine pauses a stream whose state has been taken.
_MIGRATION_PAUSE_S = 30.0  # it resumes if this manager dies before it removes the stream
_DRAIN_PAUSE_S = 3600.0  # on a machine that is leaving
_RESUME_PAUSE_S = 0.001  # replaces a longer pause, and so resumes the stream

# A camera waits this long for the state of a drained stream, in case this manager restarts.
_DRAINED_STATE_WAIT_S = 120.0

StreamKey = tuple[str, str]
"""An application and a camera, which identify a stream in requests to an agent."""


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
        self._state = state
        self._streams = state.streams
        self._ask = ask
        self._report = report
        self._programs = programs
        self._results = results
        self._revision = 0
        self._journal = journal or HandoverJournal()
        self._rejections: dict[str, str] = {}  # the last one of each machine

    def recover(self, hosts: Mapping[str, Host], running: Mapping[str, list[int]]) -> None:
        """Takes back the streams that an earlier manager assigned without delivering their state.

        They are removed from their machine and from *running*, the streams of each of *hosts*, so
        that their handover is repeated.
        """
        indices = {stream.name: index for index, stream in enumerate(self._streams)}
        changed_ids = set()
        for name, handover in list(self._journal.open.items()):
            if indices.get(name) in running.get(handover.target, ()):
                running[handover.target].remove(indices[name])
                changed_ids.add(handover.target)
        for machine_id in sorted(changed_ids):
            self._send(hosts[machine_id], self.document(running[machine_id]))

        staying_streams: set[int] = set()
        for machine_id, streams in running.items():
            if hosts[machine_id].state == "ready":
                staying_streams.update(streams)
        for name in list(self._journal.open):
            if name not in indices or indices[name] in staying_streams:
                self._journal.finish(name)
            else:
                self._journal.record(name)
                self._state.park(indices[name])

    def park(self, host: Host, streams: Sequence[int]) -> None:
        """Stops *streams* on *host*, and holds their state until they are assigned."""
        for stream in streams:
            self._state.park(stream)
        if not host.live_address:
            return
        for batch in _batches([self._stream_key(stream) for stream in streams]):
            assert host.address is not None
            states = _take_states(self._ask, host.address, batch, _DRAIN_PAUSE_S, self._report)
            self._hold(batch, states)

    def _hold(self, batch: Sequence[StreamKey], states: StateBundle, target: str = "") -> None:
        """Records each stream's part of *states* in the journal, for the machine *target*."""
        for key in batch:
            own_state = _select_states([states], [key]) if states.states else None
            self._journal.record("/".join(key), target, own_state)

    def _held_state(self, stream: int) -> StateBundle | None:
        return self._journal.state(self._streams[stream].name)

    def keeps_state(self, stream: int) -> bool:
        """Returns whether the state of *stream* is somewhere other than on its planned machine."""
        return (
            stream in self._state.sources
            or stream in self._state.temporary
            or self._held_state(stream) is not None
        )

    def _stream_key(self, stream: int) -> StreamKey:
        return self._streams[stream].class_name, self._streams[stream].camera

    def assign(self, hosts: Mapping[str, Host], now_s: float) -> None:
        """Updates the machines whose streams changed, a stream's new machine before its old one.

        A rejected assignment is retried on the next call.
        """
        self._update_changed_machines(hosts, now_s)
        machine_ids = self._state.ids_by_slot()
        moved_streams = [
            stream
            for stream, machine_id in self._state.temporary.items()
            if self._has_left(stream, machine_id, machine_ids)
        ]
        if moved_streams:
            for stream in moved_streams:
                self._state.end_temporary(stream)
            self._update_changed_machines(hosts, now_s)

    def _has_left(self, stream: int, source_id: str, machine_ids: Mapping[int, str]) -> bool:
        """Returns whether the planned machine of *stream* has accepted it, and is not the machine
        *source_id*. *machine_ids* are by slot."""
        planned_id = machine_ids.get(self._state.slot_of(stream), source_id)
        if planned_id == source_id:
            return False
        return stream in (self._state.machines[planned_id].assigned or ())

    def _update_changed_machines(self, hosts: Mapping[str, Host], now_s: float) -> None:
        machines = self._state.machines
        machine_ids = self._state.ids_by_slot()
        streams_by_slot = self._state.arrays.streams_by_machine()
        desired_streams = {
            id_: set(streams_by_slot.get(machine.slot, ())) for id_, machine in machines.items()
        }
        for stream, machine_id in self._state.temporary.items():
            if machine_id in desired_streams:
                desired_streams[machine_id].add(stream)

        gaining_ids = []
        shrinking_ids = []
        for machine_id, streams in sorted(desired_streams.items()):
            host = hosts.get(machine_id)
            assigned = machines[machine_id].assigned
            if host is None or host.state != "ready" or not host.address:
                continue
            if not streams.issubset(assigned or ()):
                gaining_ids.append(machine_id)
            elif tuple(sorted(streams)) != assigned:
                shrinking_ids.append(machine_id)

        for machine_id in gaining_ids + shrinking_ids:
            streams = desired_streams[machine_id]
            previous_streams = set(machines[machine_id].assigned or ())
            removed_streams = previous_streams - streams
            have_left = (self._has_left(s, machine_id, machine_ids) for s in removed_streams)
            if not all(have_left):
                continue  # the new machine has not accepted it yet, so it keeps running here
            new_streams = streams - previous_streams
            if self._assign_machine(hosts[machine_id], sorted(streams), new_streams, hosts):
                self._state.record_assignment(machine_id, streams, now_s)

    def document(self, streams: Sequence[int], awaits: Sequence[str] = ()) -> dict[str, Any]:
        """Returns the assignment for a machine that has *streams*: see
        :mod:`edgesdk.runtime.management.assignment`. The cameras *awaits* wait for their state."""
        cameras = {}
        apps: dict[str, Any] = {}
        for index in streams:
            stream = self._streams[index]
            cameras[stream.camera] = {"uri": stream.uri}
            rate = {"fps": stream.fps} if stream.fps else {}
            if stream.fps and stream.keyframes:
                rate["keyframes"] = True
            app = apps.setdefault(stream.class_name, {"app": stream.app, "cameras": [], **rate})
            app["cameras"].append(stream.camera)
            if stream.params:
                app["params"] = dict(stream.params)
            if stream.models:
                app["models"] = dict(stream.models)

        assignment = {"schema": 1, "revision": self._revision, "cameras": cameras, "apps": apps}
        if self._results:
            assignment["results"] = True
        return {**assignment, "awaits": list(awaits)} if awaits else assignment

    def _sources(
        self, host: Host, new_streams: set[int], hosts: Mapping[str, Host]
    ) -> dict[str, set[int]]:
        """Groups the *new_streams* of *host* by the machine that has their state."""
        sources: dict[str, set[int]] = {}
        for index in sorted(new_streams):
            stream = self._streams[index]
            source_id = self._state.sources.get(index)
            temporary_id = self._state.temporary.get(index, host.id)
            needs_handover = index in self._state.drained or not stream.stateless
            if temporary_id != host.id and needs_handover:
                source_id = temporary_id
            if source_id is None or source_id == host.id:
                continue

            if source_id in hosts and hosts[source_id].live_address:
                sources.setdefault(source_id, set()).add(index)
            elif not stream.stateless and self._held_state(index) is None:
                self._report(
                    f"{stream.name}: starting without its previous state: {source_id} is gone"
                )
        return sources

    def _assign_machine(
        self,
        host: Host,
        streams: Sequence[int],
        new_streams: set[int],
        hosts: Mapping[str, Host],
    ) -> bool:
        """Assigns *streams* to *host*, with the state of the *new_streams* among them.

        Returns False if the assignment must be repeated.
        """
        assert host.address is not None  # it is ready
        plan = self._plan_handover(host, new_streams, hosts)
        for stream in plan.early | plan.late:
            self._journal.record(self._streams[stream].name, host.id)
        self._transfer(host, plan.early, plan.sources, hosts, in_advance=True)

        document = self.document(streams, sorted(plan.waiting_cameras))
        if plan.awaits_drained_state:
            document["awaits_s"] = _DRAINED_STATE_WAIT_S
        if not self._send(host, document):
            self._resume(plan.early, plan.sources, hosts)
            return False

        # Operator states are fetched as late as possible; the old machine goes on until then.
        self._wait_for_cameras(host.address, plan.waiting_cameras)
        is_delivered = self._transfer(host, plan.late, plan.sources, hosts)
        if not is_delivered and plan.awaits_drained_state and not plan.is_retry:
            return False  # the state is held, for this machine or for its replacement

        for stream in streams:
            self._state.finish_migration(stream, host.id)
            self._journal.finish(self._streams[stream].name)
        return True

    def _wait_for_cameras(self, address: Address, cameras: set[str]) -> None:
        """Waits until the agent at *address* gets frames from *cameras*, or until the timeout."""
        deadline_s = time.monotonic() + _CAMERA_OPEN_TIMEOUT_S
        while cameras and time.monotonic() < deadline_s:
            if cameras <= streaming(self._ask, address):
                return
            time.sleep(_POLL_S)

    def _plan_handover(
        self, host: Host, new_streams: set[int], hosts: Mapping[str, Host]
    ) -> HandoverPlan:
        """Gathers the facts for the plan by which *host* gets the state of *new_streams*."""
        assert host.address is not None
        sources = self._sources(host, new_streams, hosts)
        held_streams = {stream for stream in new_streams if self._held_state(stream)}
        moving_streams = held_streams.union(*sources.values())
        cameras = {stream: self._streams[stream].camera for stream in moving_streams}
        retried_cameras = {
            cameras[stream] for stream in cameras if self._handover_target(stream) == host.id
        }

        assigned = self._state.machines[host.id].assigned
        running_cameras = {self._streams[stream].camera for stream in assigned or ()}
        if moving_streams and assigned is None:  # only its agent knows what it runs
            running_cameras = _camera_states(self._ask, host.address).keys() - retried_cameras
        return HandoverPlan(
            cameras, sources, running_cameras, self._state.drained, is_retry=bool(retried_cameras)
        )

    def _handover_target(self, stream: int) -> str:
        """Returns the target machine of the open handover of *stream*; empty if there is none."""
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
        streams: set[int],
        sources: Mapping[str, set[int]],
        hosts: Mapping[str, Host],
        *,
        in_advance: bool = False,
    ) -> bool:
        """Gives *host* the states of *streams*, from their *sources* or else from the journal;
        returns whether it received them all. *in_advance* is as in :func:`hand_over`."""
        assert host.address is not None
        machines = self._state.machines
        is_delivered = True
        for source_id, moving_streams in sources.items():
            source = hosts[source_id]
            assert source.address is not None
            staying_streams = set()
            if source_id in machines:
                staying_streams = set(machines[source_id].assigned or ()) - moving_streams
            is_delivered &= hand_over(
                self._ask,
                source.address,
                host.address,
                [self._stream_key(stream) for stream in sorted(moving_streams & streams)],
                self._report,
                pause_s=_DRAIN_PAUSE_S if source.state == "leaving" else _MIGRATION_PAUSE_S,
                in_use={self._streams[stream].camera for stream in staying_streams},
                in_advance=in_advance,
                on_taken=lambda batch, states: self._hold(batch, states, host.id),
            )

        parked_streams = streams.difference(*sources.values())
        held_states = {
            self._stream_key(stream): self._held_state(stream) for stream in parked_streams
        }
        for batch in _batches(list(held_states)):
            bundles = [bundle for key in batch if (bundle := held_states[key])]
            states = _select_states(bundles, batch)
            is_delivered &= _send_states(
                self._ask, host.address, batch, states, self._report, in_advance=in_advance
            )
        return is_delivered

    def _resume(
        self, streams: set[int], sources: Mapping[str, set[int]], hosts: Mapping[str, Host]
    ) -> None:
        """Cancels the handovers from *sources*, and resumes the paused *streams* there."""
        for source_id, moving_streams in sources.items():
            address = hosts[source_id].address
            assert address is not None
            keys = [self._stream_key(stream) for stream in moving_streams & streams]
            for batch in _batches(keys):
                with suppress(EdgeError):
                    _ask_for_states(self._ask, address, batch, _RESUME_PAUSE_S)
            for stream in moving_streams:
                self._journal.finish(self._streams[stream].name)


def hand_over(
    ask: Ask,
    source: Address,
    target: Address,
    streams: Sequence[StreamKey],
    report: Callable[[str], None],
    *,
    pause_s: float = 0.0,
    in_use: AbstractSet[str] = frozenset(),
    in_advance: bool = False,
    on_taken: Callable[[Sequence[StreamKey], StateBundle], object] = lambda batch, states: None,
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
    exclusive_streams = [(app, camera) for app, camera in streams if camera not in in_use]
    shared_streams = [(app, camera) for app, camera in streams if camera in in_use]
    is_delivered = True
    for group, group_pause_s in ((exclusive_streams, pause_s), (shared_streams, 0.0)):
        for batch in _batches(group):
            states = _take_states(ask, source, batch, group_pause_s, report)
            on_taken(batch, states)
            is_delivered &= _send_states(ask, target, batch, states, report, in_advance=in_advance)
    return is_delivered


def _batches(streams: Sequence[StreamKey]) -> Iterator[list[StreamKey]]:
    """Splits *streams* into requests. A camera starts with its first state, so it is not split."""
    batch: list[StreamKey] = []
    previous_camera = None
    for app, camera in sorted(streams, key=lambda stream: stream[1]):
        if len(batch) >= _STREAMS_PER_REQUEST and camera != previous_camera:
            yield batch
            batch = []
        batch.append((app, camera))
        previous_camera = camera
    if batch:
        yield batch


def _ask_for_states(ask: Ask, source: Address, batch: Sequence[StreamKey], pause_s: float) -> Any:
    return ask(
        source, "state.take", {"streams": [list(stream) for stream in batch], "pause_s": pause_s}
    )


def _take_states(
    ask: Ask,
    source: Address,
    batch: Sequence[StreamKey],
    pause_s: float,
    report: Callable[[str], None],
) -> StateBundle:
    """Returns the states of *batch*. If that fails, reports it and returns an empty bundle."""
    try:
        return msgspec.convert(_ask_for_states(ask, source, batch, pause_s), StateBundle)
    except (EdgeError, msgspec.ValidationError) as error:
        report(f"{', '.join(map('/'.join, batch))}: its state is lost: {error}")
        return StateBundle(cameras=sorted({camera for _, camera in batch}))


def _send_states(
    ask: Ask,
    target: Address,
    batch: Sequence[StreamKey],
    states: StateBundle,
    report: Callable[[str], None],
    *,
    in_advance: bool,
) -> bool:
    """Gives *states* to *target*, reports the outcome, and returns whether it accepted them."""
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


def _select_states(bundles: Sequence[StateBundle], batch: Sequence[StreamKey]) -> StateBundle:
    """Returns the part of *bundles* that belongs to the streams *batch*, without duplicates."""
    cameras = {camera for _, camera in batch}
    states = {}
    restarts = {}
    for bundle in bundles:
        for state in bundle.states:
            if state.apps:
                is_selected = any((app, state.camera) in batch for app in state.apps)
            else:
                is_selected = state.camera in cameras
            if is_selected:
                states[state.camera, state.operator, state.apps] = state
        for restart in bundle.anew:
            if restart.camera in cameras:
                restarts[restart.camera, restart.operator] = restart

    return msgspec.structs.replace(
        bundles[0],
        states=list(states.values()),
        anew=list(restarts.values()),
        cameras=sorted(cameras),
    )


def streaming(ask: Ask, address: Address) -> set[str]:
    """Returns the cameras from which the agent gets frames; none if it does not answer."""
    states = _camera_states(ask, address)
    return {camera for camera, state in states.items() if state == "streaming"}


def _camera_states(ask: Ask, address: Address) -> dict[str, str]:
    """Returns the state of each camera that the agent analyses."""
    try:
        status = STATUS.read_reply(ask(address, STATUS.verb, {}))
    except EdgeError:
        return {}
    return {s.camera: s.camera_state for s in status.streams if s.camera_state not in ("", "ended")}
