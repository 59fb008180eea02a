"""Simulated network links: lossless, first in first out, with a fixed rate.

A transfer crosses the links of its path in a pipelined fashion, starting on the next link before it
has left the previous one. Without contention it takes its size divided by the slowest rate, plus
the latency. Each link is busy for the size divided by its own rate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from edgesdk.sim.events import EventQueue
from edgesdk.sim.workload import SimulationParameters


class NetworkLink:
    """Simulates one queue with one rate. A shared radio cell is one link for all of its nodes."""

    __slots__ = ("busy_ns", "free_at", "ns_per_byte", "queue")

    def __init__(self, mbps: float) -> None:
        self.ns_per_byte = 8000 / mbps
        self.free_at = 0
        self.busy_ns = 0
        self.queue: deque[Transfer] = deque()


class Transfer:
    """A transfer in progress. *arrived* is called with *arguments* when it completes."""

    __slots__ = ("arguments", "arrived", "cancelled", "ends", "has_started", "hop", "route", "size")

    def __init__(
        self,
        size: int,
        route: list[NetworkLink],
        arrived: Callable[..., None],
        arguments: tuple[Any, ...],
    ) -> None:
        self.size = size
        self.route = route
        self.arrived = arrived
        self.arguments = arguments
        self.hop = 0
        self.ends = 0
        """When its last byte arrives, in ns, given the links that it has entered so far."""
        self.has_started = False
        self.cancelled = False

    def delivered_share(self, now_ns: int) -> float:
        """Returns the share of its bytes that has crossed the last link."""
        if self.hop < len(self.route):
            return 0.0
        duration_ns = self.size * max(link.ns_per_byte for link in self.route)
        remaining_ns = max(0, self.ends - now_ns)
        return 1.0 - min(1.0, remaining_ns / max(1.0, duration_ns))

    def cancel(self) -> bool:
        """Takes it out of its first queue; False if bytes have already left."""
        if self.has_started or self.cancelled:
            return False
        self.cancelled = True
        return True


class Network:
    """Simulates the LAN of a cluster: NICs or radio cells, and uplinks between regions."""

    def __init__(
        self, engine: EventQueue, parameters: SimulationParameters, regions: list[int]
    ) -> None:
        self._engine = engine
        self._regions = regions
        self.latency_ns = round(parameters.latency_ms * 1e6)
        self._behind_data = parameters.behind_data

        region_count = max(regions) + 1
        self._cells: list[NetworkLink] = []
        if parameters.radio_mbps:
            self._cells = [NetworkLink(parameters.radio_mbps) for _ in range(region_count)]
            self.out = [self._cells[region] for region in regions]
            self.into = self.out
        else:
            self.out = [NetworkLink(parameters.nic_mbps) for _ in regions]
            self.into = [NetworkLink(parameters.nic_mbps) for _ in regions]

        uplink = parameters.uplink_mbps
        self.up = [NetworkLink(uplink) for _ in range(region_count)] if uplink else []
        self.down = [NetworkLink(uplink) for _ in range(region_count)] if uplink else []

    def route(self, source: int, target: int) -> list[NetworkLink]:
        """Returns the links from node to node.

        In a radio cell the access point repeats everything, so the cell is then listed twice.
        """
        source_region = self._regions[source]
        target_region = self._regions[target]
        if self.up and source_region != target_region:
            return [
                self.out[source],
                self.up[source_region],
                self.down[target_region],
                self.into[target],
            ]
        return [self.out[source], self.into[target]]

    def send(
        self, source: int, target: int, size: int, arrived: Callable[..., None], *arguments: Any
    ) -> Transfer:
        transfer = Transfer(size, self.route(source, target), arrived, arguments)
        self._join(transfer, transfer.route[0])
        return transfer

    def message(
        self, source: int, target: int, size: int, arrived: Callable[..., None], *arguments: Any
    ) -> None:
        """Sends a message or a result: ahead of frames where queues are fair, else behind them."""
        if self._behind_data:
            self.send(source, target, size, arrived, *arguments)
        else:
            duration_ns = round(size * self.out[source].ns_per_byte) + self.latency_ns
            self._engine.call_at(self._engine.now + duration_ns, arrived, *arguments)

    def _join(self, transfer: Transfer, link: NetworkLink) -> None:
        if link.queue or link.free_at > self._engine.now:
            link.queue.append(transfer)
            if len(link.queue) == 1:
                self._engine.call_at(link.free_at, self._serve, link)
        else:
            self._start(transfer, link)

    def _serve(self, link: NetworkLink) -> None:
        while link.queue:
            transfer = link.queue.popleft()
            if not transfer.cancelled:
                self._start(transfer, link)
                break
        if link.queue:
            self._engine.call_at(link.free_at, self._serve, link)

    def _start(self, transfer: Transfer, link: NetworkLink) -> None:
        now = self._engine.now
        duration_ns = round(transfer.size * link.ns_per_byte)
        link.free_at = now + duration_ns
        link.busy_ns += duration_ns
        transfer.has_started = True
        transfer.ends = max(now + duration_ns, transfer.ends)
        transfer.hop += 1
        if transfer.hop < len(transfer.route):
            if transfer.hop == 1:  # all of the latency at once, behind the first link
                transfer.ends += self.latency_ns
                now += self.latency_ns
            self._engine.call_at(now, self._join, transfer, transfer.route[transfer.hop])
        else:
            self._engine.call_at(transfer.ends, transfer.arrived, *transfer.arguments)
