"""Holds where a fleet's streams should run, and where they still are. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from edgesdk.cluster.status import MemberStatus
from edgesdk.planner.autoscaler import NOWHERE, LaunchableType, RunningFleet


@dataclass(frozen=True, slots=True)
class ManagedStream:
    """Describes one camera of one class: the application on it, and its desired rate.

    models: the fleet's model for each of the application's requirements; without one, a machine
        chooses.
    params: the application's parameters.
    """

    class_name: str
    camera: str
    uri: str
    app: str
    fps: float
    pixels: int = 0
    stateless: bool = True
    keyframes: bool = False
    models: tuple[tuple[str, str], ...] = ()
    params: dict[str, Any] | None = field(default=None, hash=False)

    @property
    def name(self) -> str:
        return f"{self.class_name}/{self.camera}"


@dataclass(eq=False)
class ManagedMachine:
    """The state of a machine. The fields that describe its responses belong to the observer.

    *unanswered* counts consecutive missed responses, *last_response_s* is the time of the last
    response, and *refuses* is true if the machine is up but no agent listens.
    """

    slot: int
    assigned: tuple[int, ...] | None = None
    """The streams of its last assignment; None before the first."""
    status: MemberStatus | None = None
    status_s: float = 0.0
    """The time of the poll that returned *status*, on the controller's clock."""
    received_s: float = 0.0
    """When *status* arrived, on the monotonic clock."""
    assigned_s: float = 0.0
    adopted_s: float = 0.0
    last_response_s: float = 0.0
    unanswered: int = 0
    refuses: bool = False


class FleetState:
    """The one owner of a fleet's placement. The controller, the observer, the assigner and the
    drainer read it, and change it only through these methods. Not thread-safe.

    Streams are identified by their index in *streams*, and machines by their id. *arrays* is the
    autoscaler's view, in which a machine has a slot.
    """

    def __init__(self, streams: Sequence[ManagedStream], arrays: RunningFleet) -> None:
        self.streams = streams
        self.arrays = arrays
        self._machines: dict[str, ManagedMachine] = {}
        self._sources: dict[int, str] = {}
        self._temporary: dict[int, str] = {}
        self._drained: set[int] = set()

    @property
    def machines(self) -> Mapping[str, ManagedMachine]:
        return self._machines

    @property
    def sources(self) -> Mapping[int, str]:
        """Returns the migrating streams that are stateful or drained, with their source machine."""
        return self._sources

    @property
    def temporary(self) -> Mapping[int, str]:
        """Returns the streams whose machine is not ready, with the machine that runs them now."""
        return self._temporary

    @property
    def drained(self) -> AbstractSet[int]:
        """Returns the streams that come from a leaving machine. They move without an overlap even
        if they are stateless, so that no frame is reported twice."""
        return self._drained

    def ids_by_slot(self) -> dict[int, str]:
        return {machine.slot: machine_id for machine_id, machine in self._machines.items()}

    def slot_of(self, stream: int) -> int:
        """Returns the slot of the machine that *stream* should run on, or NOWHERE."""
        return int(self.arrays.machine[stream])

    def streams_placed_on(self, machine_id: str) -> list[int]:
        """Returns the streams that should run on a machine."""
        placed: list[int] = np.flatnonzero(
            self.arrays.machine == self._machines[machine_id].slot
        ).tolist()
        return placed

    def add_machine(
        self, machine_id: str, type_index: int, machine_type: LaunchableType, now_s: float
    ) -> int:
        """Returns the slot of the new machine."""
        arrays = self.arrays
        arrays.reserve(1)
        slot = int(np.argmin(arrays.present))  # the first free one
        arrays.present[slot] = True
        arrays.kind[slot] = type_index
        arrays.capacity[slot] = machine_type.capacity
        arrays.price[slot] = machine_type.price
        arrays.launched_s[slot] = now_s
        self._machines[machine_id] = ManagedMachine(slot, adopted_s=now_s, last_response_s=now_s)
        return slot

    def remove_machine(self, machine_id: str) -> None:
        """Removes a machine, which leaves its streams unplaced."""
        arrays = self.arrays
        slot = self._machines.pop(machine_id).slot
        arrays.machine[arrays.machine == slot] = NOWHERE
        arrays.present[slot] = False
        arrays.capacity[slot] = 0
        arrays.price[slot] = 0

    def place(self, stream: int, slot: int, *, moved_s: float | None = None) -> None:
        """Decides where *stream* should run. *moved_s* is the time, if this is a migration."""
        self.arrays.machine[stream] = slot
        if moved_s is not None:
            self.arrays.moved_s[stream] = moved_s

    def record_assignment(self, machine_id: str, streams: Iterable[int], now_s: float) -> None:
        """Records that a machine has accepted *streams*."""
        machine = self._machines[machine_id]
        machine.assigned = tuple(sorted(streams))
        machine.assigned_s = now_s

    def forget_assignment(self, machine_id: str) -> None:
        """Records that a machine's agent has restarted, and may have lost its assignment."""
        self._machines[machine_id].assigned = None

    def begin_migration(self, stream: int, source_id: str) -> None:
        """Records where the state of *stream* is, unless it is stateless or already migrating."""
        if not self.streams[stream].stateless:
            self._sources.setdefault(stream, source_id)

    def begin_drain(self, stream: int, source_id: str) -> None:
        """Records that *stream* runs on a machine that is leaving."""
        self._sources[stream] = source_id
        self._drained.add(stream)
        if self._temporary.get(stream) == source_id:
            del self._temporary[stream]

    def park(self, stream: int) -> None:
        """Records that *stream* has stopped, and that the handover journal holds its state."""
        self._sources.pop(stream, None)
        self._drained.add(stream)

    def finish_migration(self, stream: int, machine_id: str) -> None:
        """Records that *stream* runs on a machine, with its state."""
        self._sources.pop(stream, None)
        if self._temporary.get(stream) != machine_id:
            self._drained.discard(stream)

    def begin_temporary(self, stream: int, machine_id: str) -> None:
        self._temporary[stream] = machine_id

    def end_temporary(self, stream: int) -> None:
        del self._temporary[stream]
