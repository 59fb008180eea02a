"""Tracks the frame groups that this node has sent to peers, and assigns the blame for delays.

A peer that accepts an offer reserves device time, and promises when that reservation ends. Results
that have not arrived shortly afterwards are *overdue*. The cause may be the peer, which is then
avoided; the link, whose congestion window then shrinks; or this node, if it sent the data late or
*stalled* (did not run for a while, so that the results may be waiting in its socket).

Results show a slow link only after several more groups have been sent. So the transport is also
asked how much of a group's data has arrived, which is known sooner and does not depend on the
peer's CPU. Data that is *in transit* for too long is reported to :mod:`edgesdk.balance.quality`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import CancelGroup, FrameGroup, SendGroup
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import CancelOffer
from edgesdk.balance.quality import FULL_QUALITY, expected_transfer_ns
from edgesdk.balance.router_queue import GroupState, PendingGroup, SentOffer
from edgesdk.support.time_units import MILLISECOND, SECOND

_USABLE_GRACE_SHARE = 0.8
"""A peer keeps a reservation for a grace period after the data was due. This node still sends data
that is late by no more than this share of that period."""
_MIN_RELIABILITY_TO_BLAME_LINK = 0.6
"""Overdue results indicate a slow link only if the peer's reliability is above this value."""
_MIN_RESULT_TOLERANCE_NS = 20 * MILLISECOND
_RESULT_TOLERANCE_ROUND_TRIPS = 3
_AVOID_OVERDUE_PEER_NS = SECOND
_MAX_QUEUEING_NS = 160 * MILLISECOND
"""The window shrinks if a delivery is this much slower than on an idle link. With less, it shrinks
on a link that just suffices; with more, a full link wastes bytes."""
_SLOW_START_ROUND_TRIPS = 3
"""What TCP needs for a typical frame after a pause, however fast the link is."""


@dataclass(eq=False, slots=True)
class Flight:
    """Holds one attempt to run a group at a peer, from the acceptance of *offer* to its outcome."""

    pending: PendingGroup
    group: FrameGroup
    peer: PeerRecord
    offer: SentOffer
    accepted_ns: int
    stall_count: int
    """The value of ``BalancerContext.stall_count`` on acceptance."""
    peer_work_ns: int
    """The estimated cost of this node's groups at the peer on acceptance, including this one."""
    departure_delay_ns: int
    """The time that the data should need to pass this node's transmit queue."""
    expected_wire_ns: int
    """The expected transfer time of the data and the results."""
    expected_end_ns: int
    """When the peer should finish the group, given the backlog in its reply."""

    sent_ns: int | None = None
    """When the data was handed to the transport."""
    found_slow_ns: int | None = None
    """When the data was first found to be in transit for too long."""
    is_stall_forgiven: bool = False
    """Whether the wait for the results was extended after a stall, which happens at most once."""


class InFlightGroups:
    """Tracks offloaded groups until they return, fail, or outlast their reservation.

    reroute: called with (group, now_ns) for each group that ended without results.
    on_link_freed: called with the current time whenever a group stops using a link.
    try_run_locally: runs a group on this node if it fits, and returns whether it did.
    """

    def __init__(
        self,
        context: BalancerContext,
        *,
        reroute: Callable[[PendingGroup, int], None],
        on_link_freed: Callable[[int], None],
        try_run_locally: Callable[[FrameGroup, int], bool],
    ) -> None:
        self._context = context
        self._reroute = reroute
        self._on_link_freed = on_link_freed
        self._try_run_locally = try_run_locally
        self._flights: dict[int, Flight] = {}  # by group id
        self._in_transit: dict[Flight, int] = {}
        """The sending time of all data that is not known to have arrived, oldest first."""
        self.sent_count = 0
        self.served_count = 0
        self.overdue_count = 0

    def send(
        self, pending: PendingGroup, offer: SentOffer, departure_delay_ns: int, now_ns: int
    ) -> None:
        """Sends the group to the peer that accepted *offer*.

        *departure_delay_ns* is the time until its last byte will have left this node.
        """
        context = self._context
        group = pending.group
        peer = offer.peer
        pending.generation += 1
        pending.state = GroupState.IN_FLIGHT
        peer.in_flight += 1
        peer.add_call(group.payload_bytes)

        send_ns = context.congestion.start_delivery(
            peer.link, offer.payload_bytes, now_ns, context.rng
        )
        network_delay_ns = peer.latency_ns + context.congestion.link_classes[peer.link].excess_ns
        arrival_ns = now_ns + departure_delay_ns + network_delay_ns + offer.ingress_wait_ns
        cost_ns = context.costs.estimate_ns(peer, (group.model, group.items))

        flight = Flight(
            pending,
            group,
            peer,
            offer,
            accepted_ns=now_ns,
            stall_count=context.stall_count,
            peer_work_ns=peer.in_flight * cost_ns,
            departure_delay_ns=send_ns,
            # A delay that the peer announced must not count as link congestion.
            expected_wire_ns=send_ns + 2 * peer.latency_ns + offer.ingress_wait_ns,
            expected_end_ns=max(arrival_ns, now_ns + offer.backlog_ahead_ns) + cost_ns,
        )
        self._flights[group.id] = flight
        peer.add_unreported_work(cost_ns, now_ns)

        self.sent_count += 1
        context.record_destination(group.model, group.items, offloaded=True)
        context.actions.append(
            SendGroup(
                group,
                peer.number,
                offer.token,
                arrival_ns,
                offer.reservation_ends_ns,
                offer.quality,
            )
        )
        self._set_result_timers(flight)

    def expected_ends_ns(self) -> dict[int, int]:
        """Returns, by peer number, when each peer should have finished this node's groups."""
        end_by_peer: dict[int, int] = {}
        for flight in self._flights.values():
            number = flight.peer.number
            end_by_peer[number] = max(end_by_peer.get(number, 0), flight.expected_end_ns)
        return end_by_peer

    def group_ready(self, group_id: int, now_ns: int) -> bool:
        """Returns whether to send a group's data now; see :meth:`Balancer.group_ready`."""
        flight = self._flights.get(group_id)
        if flight is None:
            return False
        self._context.congestion.record_encoding(now_ns - flight.accepted_ns)

        usable_grace_ns = self._context.settings.grace_ns * _USABLE_GRACE_SHARE
        if now_ns > flight.offer.data_ready_ns + usable_grace_ns:
            self._withdraw(flight, now_ns)
            return False
        flight.sent_ns = now_ns
        self._in_transit[flight] = now_ns

        peer = flight.peer
        limit_ns = self._context.max_transfer_ns(flight.group, peer) + peer.min_rtt_ns
        self._call_at(flight, now_ns + limit_ns + 1, partial(self._check_transfer, limit_ns))
        return True

    def check_overlap(self, now_ns: int) -> None:
        """Lowers the quality if earlier groups are slow to arrive. Call it before each offer."""
        for flight, limit_ns in self._older_transfers(self._context.settings.overlap_ns, now_ns):
            self._check_transfer(limit_ns, flight, now_ns)

    def is_link_busy(self, now_ns: int) -> bool:
        """Returns whether a new group would wait notably behind the data of earlier ones."""
        transfers = self._older_transfers(self._context.settings.queue_ns, now_ns)
        return any(self._delivered_share(flight) < 1.0 for flight, _ in transfers)

    def group_finished(self, group_id: int, now_ns: int, wire_ns: int | None) -> None:
        """Completes a group unless it was abandoned; see :meth:`Balancer.group_finished`."""
        flight = self._flights.get(group_id)
        if flight is None:
            return
        group = flight.group
        peer = flight.peer

        self.served_count += 1
        if self._needs_better_link(flight, wire_ns):
            peer.record_failure(now_ns)
        else:
            peer.record_success(now_ns)
        peer.record_cost_ratio(now_ns - flight.accepted_ns, flight.peer_work_ns)
        if group.interactive:
            peer.record_early(flight.expected_end_ns + peer.latency_ns - now_ns)
        if flight.pending.rules.counts_as_demand:
            is_in_time = now_ns <= group.deadline_ns
            self._context.demand.record(group.model, group.items, is_in_time, now_ns)

        excess_ns = None
        # After a stall of this node, the results may have waited in its socket.
        if wire_ns is not None and not self._has_stalled(flight):
            excess_ns = wire_ns - flight.expected_wire_ns
            queueing_ns = min(peer.srtt_ns, wire_ns) - peer.min_rtt_ns
            quality = self._context.congestion.link_classes[peer.link].quality
            quality.record_queueing(peer.number, flight.offer.quality, queueing_ns, now_ns)
        self._remove(flight, excess_ns, now_ns)

    def group_failed(self, group_id: int, now_ns: int, own_fault: bool) -> None:
        """Reroutes a group unless it was abandoned; see :meth:`Balancer.group_failed`."""
        flight = self._flights.get(group_id)
        if flight is None:
            return
        has_lowered_quality = flight.found_slow_ns and flight.group.min_quality < FULL_QUALITY
        if own_fault:
            self._cancel_reservation(flight, now_ns)
        elif self._was_punctual(flight) and not has_lowered_quality:
            flight.peer.record_failure(now_ns)
        self._remove(flight, None, now_ns)
        self._reroute(flight.pending, now_ns)

    def remove_peer(self, peer: PeerRecord, now_ns: int) -> None:
        """Reroutes the groups that are in flight to *peer*."""
        flights = [flight for flight in self._flights.values() if flight.peer is peer]
        for flight in flights:
            self._context.actions.append(CancelGroup(flight.group, peer.number, "left"))
            self._remove(flight, None, now_ns)
            self._reroute(flight.pending, now_ns)

    def _older_transfers(self, delay_ns: int, now_ns: int) -> list[tuple[Flight, int]]:
        """Returns the groups that are over *delay_ns* late if they are still in transit.

        Each comes with the time after its sending at which it became that late.
        """
        transfers = []
        for flight, sent_ns in self._in_transit.items():
            round_trips_ns = _SLOW_START_ROUND_TRIPS * flight.peer.min_rtt_ns
            limit_ns = flight.departure_delay_ns + round_trips_ns + delay_ns
            if now_ns - sent_ns > limit_ns:
                transfers.append((flight, limit_ns))
        return transfers

    def _delivered_share(self, flight: Flight) -> float:
        if flight not in self._in_transit:
            return 1.0
        share = self._context.delivered_share(flight.group.id)
        if share >= 1.0:
            del self._in_transit[flight]
        return share

    def _check_transfer(self, limit_ns: int, flight: Flight, now_ns: int) -> None:
        """Lowers the quality if the data, which was sent over *limit_ns* ago, has not arrived."""
        share = self._delivered_share(flight)
        if share >= 1.0:
            return

        flight.found_slow_ns = flight.found_slow_ns or now_ns
        peer = flight.peer
        elapsed_ns = now_ns - self._in_transit[flight]
        overrun = expected_transfer_ns(elapsed_ns, share) / limit_ns
        quality = self._context.congestion.link_classes[peer.link].quality
        quality.record_slow_transfer(peer.number, flight.offer.quality, overrun, now_ns)

    def _needs_better_link(self, flight: Flight, wire_ns: int | None) -> bool:
        """Returns whether a group of fixed quality was so slow that it missed its reservation."""
        is_fixed = flight.group.min_quality == FULL_QUALITY
        if not is_fixed or flight.found_slow_ns is None or wire_ns is None:
            return False
        usual_excess_ns = self._context.congestion.link_classes[flight.peer.link].excess_ns
        delay_ns = wire_ns - flight.expected_wire_ns - usual_excess_ns
        return delay_ns > self._context.settings.grace_ns

    def _call_at(
        self, flight: Flight, when_ns: int, callback: Callable[[Flight, int], None]
    ) -> None:
        """Schedules ``callback(flight, now_ns)``. The end of the flight cancels it."""
        pending = flight.pending
        generation = pending.generation
        self._context.call_at(when_ns, callback, flight, lambda: pending.generation == generation)

    def _set_result_timers(self, flight: Flight) -> None:
        peer = flight.peer
        round_trip_ns = peer.srtt_ns or 2 * peer.latency_ns
        timeout_ns = peer.latency_ns + _result_tolerance_ns(round_trip_ns)
        self._call_at(flight, flight.offer.reservation_ends_ns + timeout_ns, self._on_overdue)
        if flight.group.interactive:
            self._call_at(flight, flight.expected_end_ns + timeout_ns, self._on_late)

    def _has_stalled(self, flight: Flight) -> bool:
        """Returns whether this node has stalled since the acceptance."""
        return flight.stall_count != self._context.stall_count

    def _was_punctual(self, flight: Flight) -> bool:
        """Returns whether this node was not late with the data, and has not stalled."""
        sent_ns = flight.sent_ns or 0
        is_in_time = sent_ns <= flight.offer.data_ready_ns
        return is_in_time and not self._has_stalled(flight)

    def _withdraw(self, flight: Flight, now_ns: int) -> None:
        """Reroutes a group whose data this node did not have ready in time."""
        self._context.actions.append(CancelGroup(flight.group, flight.peer.number, "delayed"))
        self.group_failed(flight.group.id, now_ns, own_fault=True)

    def _cancel_reservation(self, flight: Flight, now_ns: int) -> None:
        """Releases the reservation. If it expired, the peer would grant this node fewer."""
        offer = flight.offer
        self._context.send_message(offer.peer.number, CancelOffer(offer.number).pack(), now_ns)

    def _on_late(self, flight: Flight, now_ns: int) -> None:
        """Also runs an interactive group locally if it is later than expected, and still fits.

        The first result wins. The peer may be frozen or merely slow, so it is not penalized.
        """
        if self._try_run_locally(flight.group, now_ns):
            self._remove(flight, None, now_ns, adjusts_window=False)

    def _on_overdue(self, flight: Flight, now_ns: int) -> None:
        """Handles a group whose reservation has ended without results."""
        if flight.sent_ns is None:
            self._withdraw(flight, now_ns)
        elif self._has_stalled(flight) and not flight.is_stall_forgiven:
            # The results may be waiting in this node's socket.
            flight.is_stall_forgiven = True
            tolerance_ns = _result_tolerance_ns(flight.peer.srtt_ns)
            self._call_at(flight, now_ns + tolerance_ns, self._on_overdue)
        elif self._is_delayed_by_link(flight, now_ns):
            self._call_at(flight, flight.group.deadline_ns, self._on_overdue)
        else:
            self._abandon(flight, now_ns)

    def _is_delayed_by_link(self, flight: Flight, now_ns: int) -> bool:
        """Returns whether a slow transfer explains overdue results, which may still be in time.

        Sending the group again would then only add to the link's load.
        """
        group = flight.group
        peer = flight.peer
        if flight.found_slow_ns is None or now_ns >= group.deadline_ns:
            return False
        share = self._delivered_share(flight)
        if share >= 1.0:
            return True

        # A peer that is frozen or unplugged has taken a part of the data too.
        if not share or peer.last_message_ns < flight.found_slow_ns:
            return False
        sent_ns = self._in_transit[flight]
        arrival_ns = sent_ns + (now_ns - sent_ns) / share
        cost_ns = self._context.costs.estimate_ns(peer, (group.model, group.items))
        return arrival_ns + cost_ns < group.deadline_ns

    def _abandon(self, flight: Flight, now_ns: int) -> None:
        """Penalizes the peer for overdue results, and reroutes the group."""
        congestion = self._context.congestion
        group = flight.group
        peer = flight.peer

        # If the peer is reliable, the link must be slow. An unreliable peer is no evidence of
        # congestion, and must not throttle offloading to other peers.
        congestion.record_overdue(peer.link, peer.number, now_ns)
        is_reliable = peer.reliability > _MIN_RELIABILITY_TO_BLAME_LINK
        blames_link = is_reliable or congestion.link_classes[peer.link].is_slow(now_ns)

        peer.record_failure(now_ns)
        peer.avoid_until(now_ns + _AVOID_OVERDUE_PEER_NS)
        self.overdue_count += 1

        excess_ns = group.deadline_ns - group.captured_ns
        self._remove(flight, excess_ns, now_ns, is_presumed=True, adjusts_window=blames_link)
        self._context.actions.append(CancelGroup(group, peer.number))
        self._reroute(flight.pending, now_ns)

    def _allowed_excess_ns(self, group: FrameGroup, peer: PeerRecord) -> int:
        """Returns how much longer than expected a delivery may take before the window shrinks.

        That is no less than the delay that lowers the quality. An idle link that is slower than its
        interface would otherwise seem congested.
        """
        settings = self._context.settings
        allowed_ns = max(
            int((group.deadline_ns - group.captured_ns) * settings.excess),
            min(settings.overlap_ns, self._context.max_transfer_ns(group, peer)),
        )
        # A queue that also delays the offers is part of the expected time, and would go unnoticed.
        queueing_ns = max(0, peer.srtt_ns - peer.min_rtt_ns)
        unused_ns = max(allowed_ns, _MAX_QUEUEING_NS) - queueing_ns
        return max(settings.least_excess_ns, min(allowed_ns, unused_ns))

    def _remove(
        self,
        flight: Flight,
        excess_ns: int | None,
        now_ns: int,
        *,
        is_presumed: bool = False,
        adjusts_window: bool = True,
    ) -> None:
        """Stops tracking a group, and reports the end of its transfer to congestion control.

        excess_ns: how much longer than expected the transfer took, or None if that is unknown.
        is_presumed: whether *excess_ns* is a guess, because no results arrived.
        adjusts_window: false if the outcome says nothing about the link.
        """
        group = flight.group
        peer = flight.peer
        if flight.offer.quality > self._context.quality_for(group, peer, now_ns):
            adjusts_window = False  # the quality has fallen meanwhile, which answers this delay

        del self._flights[group.id]
        self._in_transit.pop(flight, None)
        flight.pending.generation += 1
        flight.pending.state = GroupState.ROUTING
        peer.in_flight -= 1
        peer.remove_call(group.payload_bytes)

        congestion = self._context.congestion
        if adjusts_window:
            congestion.finish_delivery(
                peer.link,
                excess_ns=excess_ns,
                allowed_ns=self._allowed_excess_ns(group, peer),
                now_ns=now_ns,
                presumed=is_presumed,
            )
        else:
            congestion.abandon_delivery(peer.link)
        self._on_link_freed(now_ns)


def _result_tolerance_ns(round_trip_ns: int) -> int:
    """Returns how long to wait for results beyond the time at which they should arrive."""
    return max(_MIN_RESULT_TOLERANCE_NS, _RESULT_TOLERANCE_ROUND_TRIPS * round_trip_ns)
