"""Congestion control: limits the data sent to peers and predicts when their data will arrive.

A *delivery* is the transfer of one frame group to a peer, and of its results back. Its *excess* is
the time that it took beyond the expected time. The expected time includes the wait in this node's
transmit queue, whose length is known, so the excess measures queueing in the network.

As in TCP Vegas, that delay adjusts a *window*: the number of groups that may be in flight.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from edgesdk.balance.quality import LinkQuality
from edgesdk.balance.settings import Settings
from edgesdk.support.time_units import SECOND

# The link classes, as indices into CongestionControl.link_classes.
SAME_SITE = 0
CROSS_SITE = 1

# The half-lives of the excess of an unused link class.
_PRESUMED_HALF_LIFE_NS = SECOND
_MEASURED_HALF_LIFE_NS = 2 * SECOND
_MAX_HALVINGS = 64

_SLOW_LINK_NS = 18 * SECOND
"""If two peers are overdue within this time, their link class counts as slow for as long."""
_RECENT_NS = 30 * SECOND
"""Older windows do not count in :meth:`CongestionControl.is_constrained`."""
_LATE_ARRIVAL_MEMORY_NS = 6 * SECOND
"""Nor do older late arrivals. A busy node gets no more data that could show a recovery."""
_CONGESTED_NS = 2 * SECOND
"""How long after it has shrunk a full window is blamed on the link."""

_MIN_ARRIVED_SHARE = 0.3
"""The inbound link is constrained if less than this fraction of peers' data arrives in time."""
# The weight of a timely arrival in that fraction, and the factor that a late one applies to it.
_TIMELY_ARRIVAL_WEIGHT = 0.1
_LATE_ARRIVAL_FACTOR = 0.8


def ns_per_byte_at(bits_per_second: float) -> float:
    return 8e9 / bits_per_second


class LinkClass:
    """Holds the state of the links to one class of peers: this site's, or all others."""

    def __init__(self, window: float) -> None:
        self.window = window
        """How many groups may be in flight. Below 1, single groups are sent with pauses between."""
        self.in_flight = 0
        self.offered = 0
        """Groups that await a reply to their offers. They count as in flight while applications
        with different weights compete for the links."""
        self.next_send_ns = 0
        """When a window below 1 lets the next group pass."""
        self.last_congested_ns = -_RECENT_NS
        """When a delivery last made the window shrink."""
        self.quality = LinkQuality()

        self.excess_ns = 0
        """The moving average of the deliveries' excess."""
        self.excess_updated_ns = -_RECENT_NS
        self.is_excess_presumed = False
        """Whether the last excess was presumed because no results came, and not measured."""

        # The last group whose results were overdue.
        self.last_overdue_peer = -1
        self.last_overdue_ns = -_SLOW_LINK_NS
        self.last_slow_ns = -_SLOW_LINK_NS
        """When different peers were last overdue soon after each other."""

    def is_slow(self, now_ns: int) -> bool:
        """Returns whether several peers were recently overdue, which indicates a slow link."""
        return now_ns - self.last_slow_ns < _SLOW_LINK_NS


class CongestionControl:
    """Tracks this node's network interface and the two classes of links behind it.

    A *link* argument is SAME_SITE or CROSS_SITE.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.ns_per_byte = ns_per_byte_at(settings.nic_bps)
        self.encode_ns = 0
        """How long this node recently needed, at worst, from an acceptance to sending the data."""
        self.queue_empty_ns = 0
        """When this node's transmit queue will be empty."""
        self.offered_transmit_ns = 0
        """The transmission time of the groups being offered, which will queue if accepted."""
        self.max_queue_ns = settings.queue_ns
        """With a longer transmit queue, no group is offered."""
        self.link_classes = (LinkClass(settings.window), LinkClass(settings.window))

        # The peers' data for which this node has made reservations.
        self._arrived_share = 1.0
        self._last_late_sender = -1
        self._last_late_arrival_ns = 0

    def record_encoding(self, elapsed_ns: int) -> None:
        """Updates :attr:`encode_ns`, a moving average that rises quickly and falls slowly."""
        smoothing = 2 if elapsed_ns > self.encode_ns else 8
        self.encode_ns += (elapsed_ns - self.encode_ns) // smoothing

    def record_round_trip(self, round_trip_ns: int) -> None:
        """Lets the transmit queue last while an offer is under way, or the link would idle."""
        queue_ns = self._settings.queue_ns
        self.max_queue_ns = queue_ns + min(round_trip_ns, 2 * queue_ns)

    def queue_ns(self, now_ns: int) -> int:
        """Returns the time until this node's transmit queue is empty."""
        return max(0, self.queue_empty_ns - now_ns)

    def transmit_ns(self, payload_bytes: int) -> int:
        """Returns the time that this node's interface needs to send *payload_bytes*."""
        return int(payload_bytes * self.ns_per_byte)

    def departure_delay_ns(self, payload_bytes: int, now_ns: int) -> int:
        """Returns the time until the last of *payload_bytes* would have left, if queued now."""
        return self.queue_ns(now_ns) + self.transmit_ns(payload_bytes)

    def is_full(self, now_ns: int) -> bool:
        """Returns whether the transmit queue is too long to offer another group."""
        return self.queue_empty_ns - now_ns + self.offered_transmit_ns > self.max_queue_ns

    def is_open(self, link: int, now_ns: int) -> bool:
        """Returns whether the window of *link* admits another group."""
        link_class = self.link_classes[link]
        outstanding_groups = link_class.in_flight + link_class.offered
        if link_class.window >= 1.0:
            return outstanding_groups < link_class.window
        return outstanding_groups == 0 and now_ns >= link_class.next_send_ns

    def record_blocked(self, now_ns: int, *, is_urgent: bool) -> None:
        """Records that a group is delayed or dropped. Links that are full get a lower quality.

        One large group fills the transmit queue, so that counts only if the group *is_urgent*.
        """
        is_interface_full = is_urgent and self.is_full(now_ns)
        for link, link_class in enumerate(self.link_classes):
            # A window also fills with the groups that wait at busy peers.
            is_congested = now_ns - link_class.last_congested_ns < _CONGESTED_NS
            if is_interface_full or (is_congested and not self.is_open(link, now_ns)):
                link_class.quality.record_blocked(now_ns)

    def record_arrival(self, sender: int, now_ns: int, *, on_time: bool) -> None:
        """Records whether data that *sender* had a reservation for arrived in time.

        Of consecutive misses by one sender only the first counts, so that no single peer can make
        the network appear constrained.
        """
        if on_time:
            self._arrived_share += (1.0 - self._arrived_share) * _TIMELY_ARRIVAL_WEIGHT
        elif sender != self._last_late_sender:
            self._last_late_sender = sender
            self._last_late_arrival_ns = now_ns
            self._arrived_share *= _LATE_ARRIVAL_FACTOR

    def is_constrained(self, now_ns: int, min_window: float = 1.0) -> bool:
        """Returns whether the network prevents most offloading.

        This is the case while every recently used link class has a window below *min_window*, or
        most data from peers arrived late. The node then keeps no headroom and loads no models for
        peers. Without this rule, goodput in radio cells of 16 nodes at 50 Mb/s was up to 5 points
        below that of standalone nodes.
        """
        had_late_arrival = now_ns - self._last_late_arrival_ns < _LATE_ARRIVAL_MEMORY_NS
        if had_late_arrival and self._arrived_share < _MIN_ARRIVED_SHARE:
            return True

        recent_windows = [
            link_class.window
            for link_class in self.link_classes
            if now_ns - link_class.excess_updated_ns < _RECENT_NS
        ]
        return bool(recent_windows) and max(recent_windows) < min_window

    def decay(self, now_ns: int) -> None:
        """Halves the excess of link classes without recent deliveries, and reopens their windows.

        Otherwise a link that seems too slow to use could never show that it is fast again. Measured
        delays decay more slowly than presumed ones.
        """
        for link_class in self.link_classes:
            is_presumed = link_class.is_excess_presumed
            half_life_ns = _PRESUMED_HALF_LIFE_NS if is_presumed else _MEASURED_HALF_LIFE_NS
            while link_class.excess_ns and now_ns - link_class.excess_updated_ns > half_life_ns:
                link_class.excess_updated_ns = max(
                    link_class.excess_updated_ns + half_life_ns,
                    now_ns - _MAX_HALVINGS * half_life_ns,
                )
                link_class.excess_ns //= 2
                if link_class.window < 1.0:
                    link_class.window = min(1.0, 2 * link_class.window)

    def start_delivery(self, link: int, payload_bytes: int, now_ns: int, rng: random.Random) -> int:
        """Records that a group is sent; returns the time until its last byte has left."""
        link_class = self.link_classes[link]
        link_class.in_flight += 1
        if link_class.window < 1.0:
            mean_pause_ns = self._settings.pace_ns / link_class.window
            jitter = 0.5 + rng.random()
            link_class.next_send_ns = now_ns + int(mean_pause_ns * jitter)

        self.queue_empty_ns = max(self.queue_empty_ns, now_ns) + self.transmit_ns(payload_bytes)
        return self.queue_empty_ns - now_ns

    def abandon_delivery(self, link: int) -> None:
        """Records that a delivery ended for a reason that says nothing about the link."""
        link_class = self.link_classes[link]
        link_class.in_flight = max(0, link_class.in_flight - 1)

    def record_overdue(self, link: int, peer: int, now_ns: int) -> None:
        """Records that *peer* has not returned a group's results by the promised time."""
        link_class = self.link_classes[link]
        is_other_peer = peer != link_class.last_overdue_peer
        if is_other_peer and now_ns - link_class.last_overdue_ns < _SLOW_LINK_NS:
            link_class.last_slow_ns = now_ns
        link_class.last_overdue_peer = peer
        link_class.last_overdue_ns = now_ns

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
        settings = self._settings
        link_class = self.link_classes[link]
        link_class.in_flight = max(0, link_class.in_flight - 1)
        if excess_ns is None:
            # Without a measurement, the window must still reopen eventually.
            if link_class.window < 1.0:
                link_class.window = min(1.0, link_class.window + settings.grow / 4)
            return

        link_class.excess_updated_ns = now_ns
        link_class.is_excess_presumed = presumed
        link_class.excess_ns += (excess_ns - link_class.excess_ns) // 4
        link_class.excess_ns = max(0, link_class.excess_ns)

        if excess_ns > allowed_ns:
            link_class.last_congested_ns = now_ns
            link_class.window = max(settings.window_min, link_class.window * settings.shrink)
        else:
            growth = settings.grow * min(1.0, link_class.window)
            max_window = max(settings.window_max, 2 * link_class.in_flight)
            link_class.window = min(max_window, link_class.window + growth)


@dataclass(eq=False, slots=True)
class IncomingData:
    """Describes the expected transfer of a group's data from a peer."""

    starts_ns: int
    """When its first byte would arrive if there were no other transfers."""
    duration_ns: int
    """How long it occupies this node's interface."""
    arrival_ns: int
    """When its last byte was predicted to arrive, behind the transfers that start earlier."""


class IngressQueue:
    """Predicts when peers' data will arrive, queued after the data of earlier reservations.

    Only the receiver knows that two senders are competing for its link. With 20 Mb/s interfaces, on
    which a group takes 100 ms, goodput is 0.96 with this queue and 0.89 without.
    """

    def __init__(self, settings: Settings) -> None:
        self.ns_per_byte = ns_per_byte_at(settings.nic_bps)
        self._max_delay_ns = settings.displaced_ns
        self._transfers: list[IncomingData] = []  # in the order of their starts
        self._last_arrival_ns = 0

    def fit(self, arrives_ns: int, payload_bytes: int) -> IncomingData | None:
        """Predicts the transfer of data that would arrive at *arrives_ns* on an idle link.

        Returns None if it would delay an expected transfer by more than ``settings.displaced_ns``.
        The queue changes only with :meth:`add`.
        """
        duration_ns = int(payload_bytes * self.ns_per_byte)
        starts_ns = arrives_ns - duration_ns
        transfers = self._transfers

        # The new transfer waits for those that start before it.
        link_free_ns = self._last_arrival_ns
        index = 0
        while index < len(transfers) and transfers[index].starts_ns <= starts_ns:
            earlier = transfers[index]
            link_free_ns = max(link_free_ns, earlier.starts_ns) + earlier.duration_ns
            index += 1
        arrival_ns = max(link_free_ns, starts_ns) + duration_ns

        # It delays those that start after it, up to the first gap.
        link_free_ns = arrival_ns
        for later in transfers[index:]:
            if later.starts_ns >= link_free_ns:
                break
            link_free_ns += later.duration_ns
            if link_free_ns > later.arrival_ns + self._max_delay_ns:
                return None
        return IncomingData(starts_ns, duration_ns, arrival_ns)

    def add(self, incoming: IncomingData) -> None:
        index = len(self._transfers)
        while index and self._transfers[index - 1].starts_ns > incoming.starts_ns:
            index -= 1
        self._transfers.insert(index, incoming)

    def record_arrival(self, now_ns: int) -> None:
        """Records that a transfer has ended, so that the next one cannot have started earlier."""
        self._last_arrival_ns = now_ns

    def remove(self, incoming: IncomingData) -> None:
        """Stops expecting *incoming*. No effect if it was not added."""
        if incoming in self._transfers:
            self._transfers.remove(incoming)
