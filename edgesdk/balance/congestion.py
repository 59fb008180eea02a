"""Congestion control: limits the data sent to peers and predicts when their data will arrive.

The size of the local send queue is known, so a delivery counts as delayed only by the time that
local queueing does not explain.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from edgesdk.balance.settings import Settings
from edgesdk.support.time_units import SECOND

SAME_SITE, CROSS_SITE = 0, 1

_PRESUMED_DECAY_NS = SECOND
_MEASURED_DECAY_NS = 30 * SECOND
_SLOW_NS = 18 * SECOND
_RECENT_NS = 30 * SECOND
_MIN_ARRIVED_SHARE = 0.3
"""The inbound link is constrained if less than this fraction of peers' data arrives in time."""


class LinkClass:
    """The state of the links to one class of peers: this site's, or all others.

    The window of groups in flight is adjusted by delay, as in TCP Vegas.
    """

    def __init__(self, window: float) -> None:
        self.window = window
        self.in_flight = 0
        self.offered = 0
        """Groups with pending offers, which count as in flight while weights are enforced."""
        self.excess_ns = 0
        """Moving average of the delivery time in excess of the expected time."""
        self.learnt_ns = -_RECENT_NS
        self.next_ns = 0
        """When a window below 1 lets the next group pass."""
        self.presumed = False
        """Whether the last excess was presumed because no results came, not measured."""
        self.overdue_at = (-1, -_SLOW_NS)
        """(peer, when) of the last group whose results were overdue."""
        self.slow_ns = -_SLOW_NS
        """When different peers were last overdue soon after each other."""

    def is_slow(self, now_ns: int) -> bool:
        """Returns whether several peers were recently overdue, which indicates a slow link."""
        return now_ns - self.slow_ns < _SLOW_NS


class CongestionControl:
    """Tracks this node's network interface and the two classes of links behind it."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.ns_a_byte = 8e9 / settings.nic_bps
        self.encode_ns = 0
        """How long this node recently needed, at worst, from an acceptance to sending the data."""
        self.busy_ns = 0
        """When this node's transmit queue will be empty."""
        self.pending_ns = 0
        """Transmission time of groups that are being offered, which will queue if accepted."""
        self.classes = (LinkClass(settings.window), LinkClass(settings.window))
        self._arrived_share = 1.0
        self._missed_sender = -1
        self._missed_ns = 0

    def record_encoding(self, elapsed_ns: int) -> None:
        self.encode_ns += (elapsed_ns - self.encode_ns) // (2 if elapsed_ns > self.encode_ns else 8)

    def queue_ns(self, now_ns: int) -> int:
        return max(0, self.busy_ns - now_ns)

    def is_full(self, now_ns: int) -> bool:
        """Returns whether another group would have to wait in the :class:`SendQueue`."""
        return self.busy_ns - now_ns + self.pending_ns > self._settings.queue_ns

    def is_open(self, link: int, now_ns: int) -> bool:
        """Returns whether the window of the class *link* has space.

        A window below 1 admits one group per interval.
        """
        link_state = self.classes[link]
        if link_state.window >= 1.0:
            return link_state.in_flight + link_state.offered < link_state.window
        return link_state.in_flight + link_state.offered == 0 and now_ns >= link_state.next_ns

    def record_arrival(self, sender: int, now_ns: int, *, on_time: bool) -> None:
        """Records whether data that *sender* had a reservation for arrived in time.

        Of several misses of one sender in a row only the first counts, so that no peer alone makes
        this node doubt its network.
        """
        if on_time:
            self._arrived_share += (1.0 - self._arrived_share) * 0.1
        elif sender != self._missed_sender:
            self._missed_sender = sender
            self._missed_ns = now_ns
            self._arrived_share *= 0.8

    def is_constrained(self, now_ns: int, below: float = 1.0) -> bool:
        """Returns whether the network prevents most offloading.

        This is the case while every recently used link class has a window under *below*, or most
        data from peers arrived late. The node then keeps no headroom and loads no models for peers.
        In radio cells of 16 nodes at 50 Mb/s, goodput was up to 5 points below that of standalone
        nodes without this rule, and is 1 to 11 points above with it.
        """
        if self._arrived_share < _MIN_ARRIVED_SHARE and now_ns - self._missed_ns < _RECENT_NS:
            return True
        used = [
            link_state.window
            for link_state in self.classes
            if now_ns - link_state.learnt_ns < _RECENT_NS
        ]
        return bool(used) and max(used) < below

    def decay(self, now_ns: int) -> None:
        """Halves the learnt delays of links that nothing was delivered over for a while.

        Such a link could never show that it is fast again. Measured delays decay more slowly than
        presumed ones, and none while several peers are late: otherwise every node of a crowded
        radio cell tries it each second (0.37 of the frames in time instead of 0.47).
        """
        for link_state in self.classes:
            if link_state.is_slow(now_ns):
                continue
            after = _PRESUMED_DECAY_NS if link_state.presumed else _MEASURED_DECAY_NS
            while link_state.excess_ns and now_ns - link_state.learnt_ns > after:
                link_state.learnt_ns = max(link_state.learnt_ns + after, now_ns - 64 * after)
                link_state.excess_ns //= 2
                link_state.window = max(link_state.window, min(1.0, 2 * link_state.window))

    def transmit_ns(self, payload_bytes: int) -> int:
        return int(payload_bytes * self.ns_a_byte)

    def start_delivery(self, link: int, payload_bytes: int, now_ns: int, rng: random.Random) -> int:
        """Records that a group is sent; returns the time until its last byte has left."""
        link_state = self.classes[link]
        link_state.in_flight += 1
        if link_state.window < 1.0:
            wait = self._settings.pace_ns / link_state.window
            link_state.next_ns = now_ns + int(wait * (0.5 + rng.random()))
        self.busy_ns = max(self.busy_ns, now_ns) + self.transmit_ns(payload_bytes)
        return self.busy_ns - now_ns

    def abandon_delivery(self, link: int) -> None:
        """Records that a delivery ended for a reason that is not the link's."""
        link_state = self.classes[link]
        link_state.in_flight = max(0, link_state.in_flight - 1)

    def record_overdue(self, link: int, peer: int, now_ns: int) -> None:
        link_state = self.classes[link]
        other, time_ns = link_state.overdue_at
        if other != peer and now_ns - time_ns < _SLOW_NS:
            link_state.slow_ns = now_ns
        link_state.overdue_at = (peer, now_ns)

    def finish_delivery(
        self,
        link: int,
        *,
        excess_ns: int | None,
        allowed_ns: int,
        now_ns: int,
        presumed: bool = False,
    ) -> None:
        """Records the end of a delivery and adjusts the window.

        *excess_ns* is the time beyond the expected time, or None if not measured. Up to
        *allowed_ns* does not count as congestion. *presumed* is true if no results arrived to
        confirm it.
        """
        link_state = self.classes[link]
        link_state.in_flight = max(0, link_state.in_flight - 1)
        settings = self._settings
        if excess_ns is None:
            # Without a measurement, the window must still reopen eventually.
            link_state.window = max(
                link_state.window, min(1.0, link_state.window + settings.grow / 4)
            )
            return
        link_state.learnt_ns = now_ns
        link_state.presumed = presumed
        link_state.excess_ns += (excess_ns - link_state.excess_ns) // 4
        link_state.excess_ns = max(0, link_state.excess_ns)
        if excess_ns > allowed_ns:
            link_state.window = max(settings.window_min, link_state.window * settings.shrink)
        else:
            grow = settings.grow * min(1.0, link_state.window)
            link_state.window = min(
                max(settings.window_max, 2 * link_state.in_flight), link_state.window + grow
            )


@dataclass(eq=False, slots=True)
class IncomingData:
    """An expected transfer from a peer: its start, its duration on this interface, and its end."""

    starts_ns: int
    takes_ns: int
    passed_ns: int


class IngressQueue:
    """Predicts when peers' data will arrive, queued after the data of earlier reservations.

    Only the receiver knows that two senders are competing for its link. With 20 Mb/s interfaces, on
    which a group takes 100 ms, goodput is 0.96 with this queue and 0.89 without.
    """

    def __init__(self, settings: Settings) -> None:
        self.ns_a_byte = 8e9 / settings.nic_bps
        self._pushed_ns = settings.displaced_ns
        self._line: list[IncomingData] = []  # in the order of their starts
        self._free_ns = 0  # when the last data arrived

    def fit(self, arrives_ns: int, payload_bytes: int) -> IncomingData | None:
        """Returns the place in line of data that would arrive at *arrives_ns* if alone.

        None if they would delay data that are already expected by more than ``displaced_ns``.
        """
        duration_ns = int(payload_bytes * self.ns_a_byte)
        starts = arrives_ns - duration_ns
        free = self._free_ns
        line = self._line
        index = 0
        while index < len(line) and line[index].starts_ns <= starts:
            free = max(free, line[index].starts_ns) + line[index].takes_ns
            index += 1
        free = passed = max(free, starts) + duration_ns
        for later in line[index:]:
            if later.starts_ns >= free:
                break
            free += later.takes_ns
            if free > later.passed_ns + self._pushed_ns:
                return None
        return IncomingData(starts, duration_ns, passed)

    def add(self, incoming: IncomingData) -> None:
        index = len(self._line)
        while index and self._line[index - 1].starts_ns > incoming.starts_ns:
            index -= 1
        self._line.insert(index, incoming)

    def arrived(self, now_ns: int) -> None:
        self._free_ns = now_ns

    def remove(self, incoming: IncomingData) -> None:
        """Expects *incoming* no more; ignored if it was not expected."""
        if incoming in self._line:
            self._line.remove(incoming)
