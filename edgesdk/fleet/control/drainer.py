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
from edgesdk.support.durations import format_count

# A machine is stopped this long before its end, for taking the state and fetching the last results.
_MARGIN_S = 15.0
_MARGIN_PER_STREAM_S = 0.05
_SINK_DELIVERY_TIMEOUT_S = 300.0  # the longest wait for an emptied machine's outboxes


class FleetDrainer:
    """Keeps the streams of leaving machines running until their new machines take them over.

    If a machine's time is nearly up before that, its streams stop and *assigner* holds their state.
    A machine also gets time to empty the outboxes of its applications' own sinks. Not thread-safe.
    """

    def __init__(
        self, state: FleetState, assigner: FleetAssigner, ask: Ask, report: Callable[[str], None]
    ) -> None:
        self._state = state
        self._assigner = assigner
        self._ask = ask
        self._report = report
        self.machines: dict[str, list[int]] = {}
        """The leaving machines, with the streams that still run there."""
        self._emptied_s: dict[str, float] = {}  # when each machine was first seen without streams

    def begin(self, host: Host, streams: Iterable[int]) -> None:
        """Starts to drain *host*, which runs *streams*."""
        running = list(streams)
        self.machines[host.id] = running
        self._report(
            f"{host.id} is leaving ({host.reason}); "
            f"{format_count(len(running), 'stream moves', 'streams move')}"
        )
        for stream in running:
            self._state.begin_drain(stream, host.id)

    def advance(self, hosts: Mapping[str, Host], now_s: float) -> tuple[set[str], set[int]]:
        """Returns the machines that can be terminated, and their streams that run nowhere now."""
        ended_ids: set[str] = set()
        unplaced_streams: set[int] = set()
        for machine_id, streams in self.machines.items():
            streams[:] = [
                stream for stream in streams if self._state.sources.get(stream) == machine_id
            ]
            host = hosts.get(machine_id)
            if host is None or host.live_address is None:
                if streams:
                    self._report(
                        f"{machine_id} ended before it handed over "
                        f"{format_count(len(streams), 'stream')}"
                    )
            elif self._should_wait(host, len(streams), now_s):
                continue
            else:
                self._hand_over_streams(host, streams)
            ended_ids.add(machine_id)
            unplaced_streams.update(streams)

        for machine_id in ended_ids:
            del self.machines[machine_id]
            self._emptied_s.pop(machine_id, None)
        return ended_ids, unplaced_streams

    def _should_wait(self, host: Host, stream_count: int, now_s: float) -> bool:
        """Returns whether *host* has time left, and either streams or records for its own sinks."""
        if stream_count:
            return now_s < host.ends_s - _MARGIN_S - _MARGIN_PER_STREAM_S * stream_count
        end_s = self._emptied_s.setdefault(host.id, now_s) + _SINK_DELIVERY_TIMEOUT_S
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
            self._report(
                f"{host.id} ends with {format_count(count, 'record')} that its sinks could not "
                "deliver"
            )
        with suppress(EdgeError):  # it ends the frames in flight, so that no result comes later
            self._ask(host.address, "assign", self._assigner.document([]))
        held_note = (
            f"; {len(streams)} wait for a machine, and their state is held" if streams else ""
        )
        self._report(f"{host.id} has handed over its streams{held_note}")
