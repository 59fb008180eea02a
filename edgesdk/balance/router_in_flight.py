"""Tracks the frame groups that this node has sent to peers, and assigns the blame for delays.

A peer that accepts an offer reserves device time, and promises when that reservation ends. Results
that have not arrived shortly afterwards are *overdue*. The cause may be the peer, which is then
avoided; the link, whose congestion window then shrinks; or this node, if it sent the data late or
*stalled* (did not run for a while, so that the results may be waiting in its socket).

Results show a slow link only after several more groups have been sent. So the transport is also
asked how much of a group's data has arrived, which is known sooner and does not depend on the
peer's CPU. Data that is *in transit* for too long lowers the JPEG quality.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import CancelGroup, FrameGroup, SendGroup
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import CancelOffer
from edgesdk.balance.quality import FULL_QUALITY
from edgesdk.balance.router_queue import GroupState, PendingGroup, SentOffer
from edgesdk.support.time_units import MILLISECOND, SECOND

STALL_FORGIVEN = -1
"""Replaces a recorded stall count once a timeout has been extended because of a stall, so that it
is not extended again."""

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
_FULL_LINK_QUEUEING_NS = 80 * MILLISECOND
_SLOW_START_ROUND_TRIPS = 3
"""What TCP needs for a typical frame after a pause, however fast the link is."""
_MIN_EXTRAPOLATED_SHARE = 0.25
"""A transfer that has come less far may only have waited for the one before it."""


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
        self._pending: dict[int, PendingGroup] = {}  # by group id
        self._in_transit: dict[PendingGroup, None] = {}
        """The groups whose data was sent and is not known to have arrived, oldest first."""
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
        self._add(pending, offer, now_ns)

        send_ns = context.congestion.start_delivery(
            peer.link, offer.payload_bytes, now_ns, context.rng
        )
        pending.departure_delay_ns = send_ns
        # A delay that the peer announced must not count as link congestion.
        pending.expected_wire_ns = send_ns + 2 * peer.latency_ns + offer.ingress_wait_ns
        network_delay_ns = peer.latency_ns + context.congestion.link_classes[peer.link].excess_ns
        arrival_ns = now_ns + departure_delay_ns + network_delay_ns + offer.ingress_wait_ns

        cost_ns = context.costs.estimate_ns(peer, (group.model, group.items))
        pending.expected_end_ns = max(arrival_ns, now_ns + offer.backlog_ahead_ns) + cost_ns
        pending.peer_work_ns = peer.in_flight * cost_ns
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
        self._set_result_timers(pending, offer)

    def expected_ends_ns(self) -> dict[int, int]:
        """Returns, by peer number, when each peer should have finished this node's groups."""
        end_by_peer: dict[int, int] = {}
        for pending in self._pending.values():
            if pending.peer is not None:
                number = pending.peer.number
                end_by_peer[number] = max(end_by_peer.get(number, 0), pending.expected_end_ns)
        return end_by_peer

    def group_ready(self, group_id: int, now_ns: int) -> bool:
        """Returns whether to send a group's data now; see :meth:`Balancer.group_ready`."""
        pending = self._pending.get(group_id)
        if pending is None:
            return False
        assert pending.accepted_offer is not None
        self._context.congestion.record_encoding(now_ns - pending.accepted_ns)

        usable_grace_ns = self._context.settings.grace_ns * _USABLE_GRACE_SHARE
        if now_ns > pending.accepted_offer.data_ready_ns + usable_grace_ns:
            self._withdraw(pending, now_ns)
            return False
        pending.sent_ns = now_ns
        self._in_transit[pending] = None

        peer = pending.accepted_offer.peer
        limit_ns = self._context.max_transfer_ns(pending.group, peer) + peer.min_rtt_ns
        pending.call_at(
            self._context, now_ns + limit_ns + 1, partial(self._check_transfer, limit_ns)
        )
        return True

    def check_overlap(self, now_ns: int) -> None:
        """Lowers the quality if earlier groups are slow to arrive. Call it before each offer."""
        for pending, limit_ns in self._older_transfers(self._context.settings.overlap_ns, now_ns):
            self._check_transfer(limit_ns, pending, now_ns)

    def is_link_busy(self, now_ns: int) -> bool:
        """Returns whether a new group would wait notably behind the data of earlier ones."""
        transfers = self._older_transfers(self._context.settings.queue_ns, now_ns)
        return any(self._delivered_share(pending) < 1.0 for pending, _ in transfers)

    def group_finished(self, group_id: int, now_ns: int, wire_ns: int | None) -> None:
        """Completes a group unless it was abandoned; see :meth:`Balancer.group_finished`."""
        pending = self._pending.get(group_id)
        if pending is None or pending.accepted_offer is None:
            return
        group = pending.group
        peer = pending.accepted_offer.peer

        self.served_count += 1
        if self._needs_better_link(pending, peer, wire_ns):
            peer.record_failure(now_ns)
        else:
            peer.record_success(now_ns)
        peer.record_cost_ratio(now_ns - pending.accepted_ns, pending.peer_work_ns)
        if group.interactive:
            peer.record_early(pending.expected_end_ns + peer.latency_ns - now_ns)
        if pending.rules.counts_as_demand:
            is_in_time = now_ns <= group.deadline_ns
            self._context.demand.record(group.model, group.items, is_in_time, now_ns)

        excess_ns = None
        # After a stall of this node, the results may have waited in its socket.
        if wire_ns is not None and pending.stall_count == self._context.stall_count:
            excess_ns = wire_ns - pending.expected_wire_ns
            self._check_shared_queue(pending.accepted_offer, wire_ns, now_ns)
        self._remove(pending, excess_ns, now_ns)

    def group_failed(self, group_id: int, now_ns: int, own_fault: bool) -> None:
        """Reroutes a group unless it was abandoned; see :meth:`Balancer.group_failed`."""
        pending = self._pending.get(group_id)
        if pending is None or pending.peer is None:
            return
        has_lowered_quality = pending.found_slow_ns and pending.group.min_quality < FULL_QUALITY
        if own_fault:
            self._cancel_reservation(pending, now_ns)
        elif self._was_punctual(pending) and not has_lowered_quality:
            pending.peer.record_failure(now_ns)
        self._remove(pending, None, now_ns)
        self._reroute(pending, now_ns)

    def remove_peer(self, peer: PeerRecord, now_ns: int) -> None:
        """Reroutes the groups that are in flight to *peer*."""
        groups_at_peer = [pending for pending in self._pending.values() if pending.peer is peer]
        for pending in groups_at_peer:
            self._context.actions.append(CancelGroup(pending.group, peer.number, "left"))
            self._remove(pending, None, now_ns)
            self._reroute(pending, now_ns)

    def _older_transfers(self, delay_ns: int, now_ns: int) -> list[tuple[PendingGroup, int]]:
        """Returns the groups that are over *delay_ns* late if they are still in transit.

        Each comes with the time after its sending at which it became that late.
        """
        transfers = []
        for pending in self._in_transit:
            assert pending.peer is not None
            assert pending.sent_ns is not None
            round_trips_ns = _SLOW_START_ROUND_TRIPS * pending.peer.min_rtt_ns
            limit_ns = pending.departure_delay_ns + round_trips_ns + delay_ns
            if now_ns - pending.sent_ns > limit_ns:
                transfers.append((pending, limit_ns))
        return transfers

    def _delivered_share(self, pending: PendingGroup) -> float:
        if pending not in self._in_transit:
            return 1.0
        share = self._context.delivered_share(pending.group.id)
        if share >= 1.0:
            del self._in_transit[pending]
        return share

    def _check_transfer(self, limit_ns: int, pending: PendingGroup, now_ns: int) -> None:
        """Lowers the quality if the data, which was sent over *limit_ns* ago, has not arrived."""
        offer = pending.accepted_offer
        assert offer is not None
        assert pending.sent_ns is not None
        share = self._delivered_share(pending)
        if share >= 1.0:
            return

        pending.found_slow_ns = pending.found_slow_ns or now_ns
        duration_ns = (now_ns - pending.sent_ns) / max(share, _MIN_EXTRAPOLATED_SHARE)
        quality = self._context.congestion.link_classes[offer.peer.link].quality
        quality.record_slow_transfer(
            offer.peer.number, offer.quality, duration_ns / limit_ns, now_ns
        )

    def _needs_better_link(
        self, pending: PendingGroup, peer: PeerRecord, wire_ns: int | None
    ) -> bool:
        """Returns whether a group of fixed quality was so slow that it missed its reservation."""
        is_fixed = pending.group.min_quality == FULL_QUALITY
        if not is_fixed or pending.found_slow_ns is None or wire_ns is None:
            return False
        usual_excess_ns = self._context.congestion.link_classes[peer.link].excess_ns
        delay_ns = wire_ns - pending.expected_wire_ns - usual_excess_ns
        return delay_ns > self._context.settings.grace_ns

    def _check_shared_queue(self, offer: SentOffer, wire_ns: int, now_ns: int) -> None:
        """Keeps a lowered quality low while offers and results alike meet a queue.

        On a full link, a node whose groups happen to be in time would otherwise raise its quality
        at the cost of the other nodes' frames.
        """
        peer = offer.peer
        queueing_ns = min(peer.srtt_ns, wire_ns) - peer.min_rtt_ns
        if offer.quality < FULL_QUALITY and queueing_ns > _FULL_LINK_QUEUEING_NS:
            overrun = queueing_ns / _FULL_LINK_QUEUEING_NS
            quality = self._context.congestion.link_classes[peer.link].quality
            quality.record_slow_transfer(peer.number, offer.quality, overrun, now_ns)

    def _set_result_timers(self, pending: PendingGroup, offer: SentOffer) -> None:
        peer = offer.peer
        round_trip_ns = peer.srtt_ns or 2 * peer.latency_ns
        timeout_ns = peer.latency_ns + _result_tolerance_ns(round_trip_ns)
        pending.call_at(self._context, offer.reservation_ends_ns + timeout_ns, self._on_overdue)
        if pending.group.interactive:
            pending.call_at(self._context, pending.expected_end_ns + timeout_ns, self._on_late)

    def _was_punctual(self, pending: PendingGroup) -> bool:
        """Returns whether this node was not late with the data, and has not stalled."""
        assert pending.accepted_offer is not None
        sent_ns = pending.sent_ns or 0
        is_in_time = sent_ns <= pending.accepted_offer.data_ready_ns
        return is_in_time and pending.stall_count == self._context.stall_count

    def _withdraw(self, pending: PendingGroup, now_ns: int) -> None:
        """Reroutes a group whose data this node did not have ready in time."""
        assert pending.peer is not None
        self._context.actions.append(CancelGroup(pending.group, pending.peer.number, "delayed"))
        self.group_failed(pending.group.id, now_ns, own_fault=True)

    def _cancel_reservation(self, pending: PendingGroup, now_ns: int) -> None:
        """Releases the reservation. If it expired, the peer would grant this node fewer."""
        offer = pending.accepted_offer
        assert offer is not None
        self._context.send_message(offer.peer.number, CancelOffer(offer.number).pack(), now_ns)

    def _on_late(self, pending: PendingGroup, now_ns: int) -> None:
        """Also runs an interactive group locally if it is later than expected, and still fits.

        The first result wins. The peer may be frozen or merely slow, so it is not penalized.
        """
        if self._try_run_locally(pending.group, now_ns):
            self._remove(pending, None, now_ns, adjusts_window=False)

    def _on_overdue(self, pending: PendingGroup, now_ns: int) -> None:
        """Handles a group whose reservation has ended without results."""
        context = self._context
        peer = pending.peer
        assert peer is not None

        if pending.sent_ns is None:
            self._withdraw(pending, now_ns)
        elif pending.stall_count not in (STALL_FORGIVEN, context.stall_count):
            # This node has stalled since the acceptance, so wait for the results once more.
            pending.stall_count = STALL_FORGIVEN
            pending.call_at(context, now_ns + _result_tolerance_ns(peer.srtt_ns), self._on_overdue)
        elif self._is_delayed_by_link(pending, peer, now_ns):
            pending.call_at(context, pending.group.deadline_ns, self._on_overdue)
        else:
            self._abandon(pending, peer, now_ns)

    def _is_delayed_by_link(self, pending: PendingGroup, peer: PeerRecord, now_ns: int) -> bool:
        """Returns whether a slow transfer explains overdue results, which may still be in time.

        Sending the group again would then only add to the link's load.
        """
        assert pending.sent_ns is not None
        group = pending.group
        if pending.found_slow_ns is None or now_ns >= group.deadline_ns:
            return False
        share = self._delivered_share(pending)
        if share >= 1.0:
            return True

        # A peer that is frozen or unplugged has taken a part of the data too.
        if not share or peer.last_message_ns < pending.found_slow_ns:
            return False
        arrival_ns = pending.sent_ns + (now_ns - pending.sent_ns) / share
        cost_ns = self._context.costs.estimate_ns(peer, (group.model, group.items))
        return arrival_ns + cost_ns < group.deadline_ns

    def _abandon(self, pending: PendingGroup, peer: PeerRecord, now_ns: int) -> None:
        """Penalizes *peer* for overdue results, and reroutes the group."""
        congestion = self._context.congestion
        group = pending.group

        # If the peer is reliable, the link must be slow. An unreliable peer is no evidence of
        # congestion, and must not throttle offloading to other peers.
        congestion.record_overdue(peer.link, peer.number, now_ns)
        is_reliable = peer.reliability > _MIN_RELIABILITY_TO_BLAME_LINK
        blames_link = is_reliable or congestion.link_classes[peer.link].is_slow(now_ns)

        peer.record_failure(now_ns)
        peer.avoid_until(now_ns + _AVOID_OVERDUE_PEER_NS)
        self.overdue_count += 1

        excess_ns = group.deadline_ns - group.captured_ns
        self._remove(pending, excess_ns, now_ns, is_presumed=True, adjusts_window=blames_link)
        self._context.actions.append(CancelGroup(group, peer.number))
        self._reroute(pending, now_ns)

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

    def _add(self, pending: PendingGroup, offer: SentOffer, now_ns: int) -> None:
        self._pending[pending.group.id] = pending
        pending.generation += 1
        pending.state = GroupState.IN_FLIGHT
        pending.peer = offer.peer
        pending.accepted_offer = offer
        pending.accepted_ns = now_ns
        pending.sent_ns = None
        pending.found_slow_ns = None
        pending.stall_count = self._context.stall_count
        offer.peer.in_flight += 1
        offer.peer.add_call(pending.group.payload_bytes)

    def _remove(
        self,
        pending: PendingGroup,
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
        group = pending.group
        peer = pending.peer
        assert peer is not None
        assert pending.accepted_offer is not None
        if pending.accepted_offer.quality > self._context.quality_for(group, peer, now_ns):
            adjusts_window = False  # the quality has fallen meanwhile, which answers this delay

        del self._pending[group.id]
        self._in_transit.pop(pending, None)
        pending.generation += 1
        pending.state = GroupState.ROUTING
        pending.peer = None
        pending.accepted_offer = None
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
