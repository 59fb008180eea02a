"""Empties machines that are about to stop, such as the pods of a node that is being drained."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import msgspec

from edgesdk.cluster.enrolment.lease import LeaseReply
from edgesdk.errors import EdgeError
from edgesdk.fleet.control.assigner import FleetAssigner
from edgesdk.fleet.control.state import FleetState
from edgesdk.fleet.providers.interface import Ask, Host

_MARGIN_S = 15.0  # for taking the state and fetching the last results
_PER_STREAM_S = 0.05
_DELIVERY_S = 300.0


class FleetDrainer:
    """Keeps the streams of leaving machines running until their new machines take them over.

    If a machine's time is nearly up before that, its streams stop and *assigner* holds their state.
    A machine also gets time to empty the outboxes of its applications' own sinks. Not thread-safe.
    """

    def __init__(
        self, state: FleetState, assigner: FleetAssigner, ask: Ask, report: Callable[[str], None]
    ) -> None:
        self._state, self._assigner, self._ask, self._report = state, assigner, ask, report
        self.machines: dict[str, list[int]] = {}
        """The leaving machines, with the streams that still run there."""
        self._emptied_s: dict[str, float] = {}

    def begin(self, host: Host, streams: Iterable[int]) -> None:
        """Starts to drain *host*, which runs *streams*."""
        self.machines[host.id] = running = list(streams)
        self._report(f"{host.id} is leaving ({host.reason}); {len(running)} streams move")
        for stream in running:
            self._state.begin_drain(stream, host.id)

    def advance(self, hosts: Mapping[str, Host], now_s: float) -> tuple[set[str], set[int]]:
        """Returns the machines that can be terminated, and their streams that run nowhere now."""
        ended: set[str] = set()
        waiting: set[int] = set()
        for id_, streams in self.machines.items():
            streams[:] = [stream for stream in streams if self._state.sources.get(stream) == id_]
            host = hosts.get(id_)
            if host is None or host.live_address is None:
                if streams:
                    self._report(f"{id_} ended before it handed over {len(streams)} streams")
            elif self._waits(host, len(streams), now_s):
                continue
            else:
                self._hand_over_streams(host, streams)
            ended.add(id_)
            waiting.update(streams)
        for id_ in ended:
            del self.machines[id_]
            self._emptied_s.pop(id_, None)
        return ended, waiting

    def _waits(self, host: Host, streams: int, now_s: float) -> bool:
        """Returns whether *host* has time left, and *streams* or records for its own sinks."""
        if streams:
            return now_s < host.ends_s - _MARGIN_S - _PER_STREAM_S * streams
        end_s = self._emptied_s.setdefault(host.id, now_s) + _DELIVERY_S
        return now_s < min(end_s, host.ends_s - _MARGIN_S) and self._count_undelivered(host) > 0

    def _count_undelivered(self, host: Host) -> int:
        assert host.address is not None
        try:
            return msgspec.convert(self._ask(host.address, "lease", {}), LeaseReply).undelivered
        except (EdgeError, msgspec.ValidationError):
            return 0

    def _hand_over_streams(self, host: Host, streams: list[int]) -> None:
        assert host.address is not None
        self._assigner.park(host, streams)
        if count := self._count_undelivered(host):
            self._report(f"{host.id} ends with {count} records that its sinks could not deliver")
        with suppress(EdgeError):  # it ends the frames in flight, so that no result comes later
            self._ask(host.address, "assign", self._assigner.document([]))
        held_note = (
            f"; {len(streams)} wait for a machine, and their state is held" if streams else ""
        )
        self._report(f"{host.id} has handed over its streams{held_note}")
