"""Routes each of this node's frame groups: run locally, offload, defer or drop.

A group that should not run here is *offered* to peers, in rounds of one or two peers. An offer is a
small message without the frames. A peer either refuses it, or accepts it with a *reservation*: a
promise of device time before the group's deadline. The frames are sent to the accepting peer with
the shortest backlog, and the other reservations are cancelled.

Offers and replies count against a *control traffic budget*. As it runs out, fewer are sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import DropGroup, FrameGroup
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import (
    ACCEPT,
    LOADING,
    NOT_RESIDENT,
    REFUSALS,
    VARIANT,
    CancelOffer,
    Offer,
    OfferReply,
)
from edgesdk.balance.overload import ClientShares, OverloadQueue
from edgesdk.balance.probes import SpeedProbes
from edgesdk.balance.quality import FULL_QUALITY
from edgesdk.balance.router_candidates import LocalExecution, PeerSelector
from edgesdk.balance.router_in_flight import InFlightGroups
from edgesdk.balance.router_queue import GroupState, PendingGroup, SendQueue, SentOffer, rules_of
from edgesdk.balance.standing_queue import has_spare_time
from edgesdk.support.time_units import MILLISECOND, SECOND

# The used shares of the control traffic budget from which a group is offered to only one peer at a
# time, for only two rounds, and for only one round.
_BUDGET_FOR_ONE_PEER = 0.6
_BUDGET_FOR_TWO_ROUNDS = 0.8
_BUDGET_EXHAUSTED = 1.0
_URGENT_BUDGET_FACTOR = 0.5
"""For the most urgent groups, the used share of the budget is multiplied by this."""

_SECOND_PEER_BACKLOG_WEIGHT = 0.5
"""The share of its estimated backlog that counts against a peer as an alternative to the first."""
_ONE_WAY_TRIPS_TO_ARRIVAL = 3
"""The offer, the reply and the data each cross the link once."""
_LATE_REPLY_NS = SECOND
"""How long an offer is remembered after its timeout, so that a late reply is recognized."""

_OPTIONAL_DEFERRALS = 2  # the cameras of one node sample together, and fill its link for a moment
_WEAK_LINK_MEMORY_NS = 30 * SECOND


class OffloadRouter:
    """Routes the frame groups of this node.

    The options are tried in this order: run locally with "headroom" (time to spare for later
    groups), offer to peers for up to four rounds, run locally without headroom, defer and retry,
    drop. After a drop, the model's frames first wait for capacity in the :class:`OverloadQueue`.
    While the local queue stands, a group first goes to a peer that would finish it earlier.

    Interactive and optional groups differ from that as their ``RoutingRules`` say.
    """

    def __init__(
        self,
        context: BalancerContext,
        selector: PeerSelector,
        local_execution: LocalExecution,
        probes: SpeedProbes,
    ) -> None:
        self._context = context
        self._congestion = context.congestion
        self._selector = selector
        self._local_execution = local_execution
        self._probes = probes
        self._client_shares = ClientShares()
        self._link_weak_until_ns = 0
        self._pending: dict[int, PendingGroup] = {}
        """The groups that are being offered, are queued or are deferred, by id."""
        self._open_offers: dict[int, SentOffer] = {}
        """The offers to which no reply has arrived, by number."""

        self._send_queue = SendQueue(context, dispatch=self._on_turn)
        self.overload = OverloadQueue(
            context, candidates=selector.candidates, route=self._route, drop=self._shed
        )
        self.in_flight = InFlightGroups(
            context,
            reroute=self._reroute,
            on_link_freed=self._send_queue.drain,
            try_run_locally=self._try_run_locally,
        )

    def route(self, group: FrameGroup, now_ns: int) -> None:
        """Starts to route a new group; see :meth:`Balancer.route`."""
        self._context.group_rate.add(1, now_ns)
        rules = rules_of(group)
        if not rules.counts_as_demand:
            self._pending[group.id] = PendingGroup(group, rules)
            self._retry(self._pending[group.id], now_ns)
        elif not self.overload.take(group, now_ns):
            self._route(group, [], now_ns)

    def remove_peer(self, peer: PeerRecord, now_ns: int) -> None:
        """Reroutes all groups at *peer* and stops waiting for its replies."""
        self.in_flight.remove_peer(peer, now_ns)
        for pending in list(self._pending.values()):
            for offer in pending.offers:
                if offer.peer is peer:
                    offer.is_answered = True
                    self._open_offers.pop(offer.number, None)
                    if pending.best_offer is offer:
                        pending.best_offer = None
            if pending.offers and all(offer.is_answered for offer in pending.offers):
                self._finish_round(pending, now_ns)

    # The first choice: here or elsewhere.

    def _route(self, group: FrameGroup, skipped_peers: list[int], now_ns: int) -> None:
        pending = PendingGroup(group, rules_of(group), tried_peers=skipped_peers)
        if pending.rules.seeks_earliest:
            self._route_to_earliest(pending, now_ns)
        elif not self._try_drain(pending, now_ns):
            self._run_or_offer(pending, now_ns)

    def _run_or_offer(self, pending: PendingGroup, now_ns: int) -> None:
        group = pending.group
        local_only = self._congestion.is_constrained(now_ns) or self._selector.is_local_only(group)
        if not self._local_execution.try_with_headroom(group, now_ns, local_only=local_only):
            self._pending[group.id] = pending
            self._start_round(pending, now_ns)

    def _try_drain(self, pending: PendingGroup, now_ns: int) -> bool:
        """Offers a group that would join a standing queue, and returns whether it did.

        That only makes results earlier, so it uses only idle peers, links and control budget.
        """
        group = pending.group
        local_end_ns = self._local_execution.end_behind_standing_queue(group, now_ns)
        if (
            local_end_ns is None
            or self.overload.is_overloaded(group.model, now_ns)
            or self._context.budget_used(now_ns) > _BUDGET_FOR_ONE_PEER
            or self._congestion.is_constrained(now_ns)
            or self._must_queue(pending, False, now_ns)
            or self.in_flight.is_link_busy(now_ns)
        ):
            return False

        peer = self._earlier_idle_peer(group, local_end_ns, now_ns)
        if peer is None:
            return False

        self._pending[group.id] = pending
        pending.state = GroupState.DRAINING
        pending.local_end_ns = local_end_ns
        self._send_queue.charge(pending)
        self._send_offers(pending, [peer], now_ns)
        return True

    def _earlier_idle_peer(
        self, group: FrameGroup, local_end_ns: int, now_ns: int
    ) -> PeerRecord | None:
        """Returns the least busy of the idle peers that should finish before *local_end_ns*."""
        idle_peers = []
        for peer in self._selector.candidates(group, now_ns):
            # Assume no new work since the peer's last report. Its reply will correct that.
            backlog_ns = peer.backlog_ns - (now_ns - peer.last_message_ns)
            result_ns = self._result_by_backlog_ns(group, peer, backlog_ns, now_ns)
            result_ns += 2 * peer.latency_ns  # the offer and its reply
            if has_spare_time(peer, now_ns) and result_ns < local_end_ns:
                idle_peers.append(peer)

        def weight(peer: PeerRecord) -> float:
            return peer.preference * peer.reliability / (1 + peer.calls)

        return max(idle_peers, key=weight, default=None)

    def _result_by_backlog_ns(
        self, group: FrameGroup, peer: PeerRecord, backlog_ns: int, now_ns: int
    ) -> int:
        """Estimates when the results of *group* would be back, if it were sent to *peer* now.

        It counts the peer's reported *backlog_ns*, which has every node's work, and the queues in
        the network. That caution suits a group that would also be in time here.
        """
        congestion = self._congestion
        transfer_ns = congestion.departure_delay_ns(group.payload_bytes, now_ns)
        transfer_ns += congestion.link_classes[peer.link].excess_ns + peer.latency_ns
        cost_ns = self._context.costs.estimate_ns(peer, (group.model, group.items))
        return now_ns + max(transfer_ns, backlog_ns) + cost_ns + peer.latency_ns

    def _route_to_earliest(self, pending: PendingGroup, now_ns: int) -> None:
        group = pending.group
        delay_ns = self._fairness_delay_ns(group, now_ns) if pending.rules.shares_by_client else 0
        if delay_ns:
            self._pending[group.id] = pending
            self._defer(pending, now_ns + delay_ns)
            return

        if self._ends_first_locally(group, now_ns) and self._try_run_locally(group, now_ns):
            return
        self._pending[group.id] = pending
        self._start_round(pending, now_ns)

    def _fairness_delay_ns(self, group: FrameGroup, now_ns: int) -> int:
        """Returns how long an interactive *group* lets underserved clients go first.

        Afterwards there is still time to run it locally or to offer it to a peer. A group with
        little slack does not wait: the device would idle, and hardly anyone could use the gap.
        """
        if not self._client_shares.is_ahead(group.app, now_ns):
            return 0

        remaining_ns = group.deadline_ns - now_ns
        cost_ns = self._context.local.cost_ns(group.model, group.items) or remaining_ns // 2
        slack_ns = remaining_ns - cost_ns
        if slack_ns < cost_ns // 4:
            return 0

        result_time_ns = self._estimator_by_own_work(group, now_ns)
        if self._earliest_peer(group, result_time_ns, now_ns) is not None:
            return slack_ns // 2
        return slack_ns * 3 // 4

    def _ends_first_locally(self, group: FrameGroup, now_ns: int) -> bool:
        """Returns whether this node would finish *group* before any peer could."""
        cost_ns, local_end_ns = self._context.quote_locally(group, group.deadline_ns, now_ns)
        if local_end_ns is None:
            return False

        # An idle local device saves the transfer, so a peer must beat it by the cautious estimate.
        is_device_busy = local_end_ns > now_ns + cost_ns
        result_time_ns = self._estimator_by_own_work(group, now_ns, corrected=is_device_busy)
        peer = self._earliest_peer(group, result_time_ns, now_ns)
        if peer is None:
            return True

        # In a close race the peer wins, because it takes longer to supply with work once it idles.
        peer_advantage_ns = 0
        if is_device_busy:
            peer_advantage_ns = min(_ONE_WAY_TRIPS_TO_ARRIVAL * peer.latency_ns, cost_ns // 4)
        return local_end_ns + peer_advantage_ns <= result_time_ns(peer)

    def _earliest_peer(
        self, group: FrameGroup, result_time_ns: Callable[[PeerRecord], int], now_ns: int
    ) -> PeerRecord | None:
        """Returns the eligible peer for *group* with the lowest *result_time_ns*, if any."""
        peers, _ = self._selector.choose(group, now_ns, count=1, rank=result_time_ns)
        return peers[0] if peers else None

    def _estimator_by_own_work(
        self, group: FrameGroup, now_ns: int, *, corrected: bool = True
    ) -> Callable[[PeerRecord], int]:
        """Returns a function that estimates when a peer's results for *group* would arrive.

        It ranks peers before an offer, when their reported backlogs are stale. So unlike
        :meth:`_result_by_backlog_ns`, it counts only the work that this node has sent or offered.
        It is *corrected* by how early the peer's recent results were.
        """
        free_ns_by_peer = self._peer_free_times_ns(now_ns)
        departure_delay_ns = self._congestion.departure_delay_ns(group.payload_bytes, now_ns)

        def result_time_ns(peer: PeerRecord) -> int:
            arrival_ns = now_ns + departure_delay_ns + _ONE_WAY_TRIPS_TO_ARRIVAL * peer.latency_ns
            start_ns = max(arrival_ns, free_ns_by_peer.get(peer.number, 0))
            cost_ns = self._context.costs.estimate_ns(peer, (group.model, group.items))
            early_ns = min(peer.early_ns, departure_delay_ns + cost_ns // 4) if corrected else 0
            return start_ns + cost_ns + peer.latency_ns - early_ns

        return result_time_ns

    def _peer_free_times_ns(self, now_ns: int) -> dict[int, int]:
        """Returns, by peer number, when this node's sent and offered groups should end there."""
        free_ns_by_peer = self.in_flight.expected_ends_ns()
        for offer in self._open_offers.values():
            if offer.is_answered:
                continue
            group = offer.pending.group
            cost_ns = self._context.costs.estimate_ns(offer.peer, (group.model, group.items))
            start_ns = max(now_ns, free_ns_by_peer.get(offer.peer.number, 0))
            free_ns_by_peer[offer.peer.number] = start_ns + cost_ns
        return free_ns_by_peer

    # Sending offers.

    def _on_turn(self, pending: PendingGroup, now_ns: int) -> None:
        self._start_round(pending, now_ns, had_turn=True)

    def _start_round(self, pending: PendingGroup, now_ns: int, *, had_turn: bool = False) -> None:
        """Sends the next round of offers, queues the group for the links, or falls back.

        *had_turn* is true if the group comes from the send queue.
        """
        pending.generation += 1
        budget_used = self._budget_used_for(pending, now_ns)
        if not self._may_start_round(pending, budget_used):
            self._fall_back(pending, now_ns)
            return

        peers, is_blocked_by_links = self._choose_peers(pending, budget_used, now_ns)
        if not peers and not is_blocked_by_links:
            self._fall_back(pending, now_ns)
        elif pending.rules.uses_spare_only and not self._has_spare_link(pending, peers, now_ns):
            self._congestion.record_blocked(now_ns, is_urgent=False)
            self._fall_back(pending, now_ns, is_link_full=True)
        elif not peers or self._must_queue(pending, had_turn, now_ns):
            self._send_queue.push(pending, had_turn, now_ns)
            self._recheck_queued_later(pending, now_ns)
        else:
            self._send_queue.charge(pending)
            pending.state = GroupState.OFFERED
            pending.rounds += 1
            self._send_offers(pending, peers, now_ns)

    def _budget_used_for(self, pending: PendingGroup, now_ns: int) -> float:
        """Returns the used share of the control traffic budget, as it counts for *pending*.

        Near the deadline it is harder to predict which peer has capacity. Offers are then worth
        more, so the share is discounted.
        """
        if not pending.rules.obeys_control_budget:
            return 0.0
        relative_time_left = (pending.group.deadline_ns - now_ns) / self._context.settings.ample_ns
        discount = max(_URGENT_BUDGET_FACTOR, min(1.0, relative_time_left))
        return self._context.budget_used(now_ns) * discount

    def _may_start_round(self, pending: PendingGroup, budget_used: float) -> bool:
        max_rounds = self._context.settings.rounds
        if budget_used >= _BUDGET_EXHAUSTED:
            max_rounds = min(max_rounds, 1)
        elif budget_used > _BUDGET_FOR_TWO_ROUNDS:
            max_rounds = min(max_rounds, 2)
        return pending.rounds < max_rounds

    def _choose_peers(
        self, pending: PendingGroup, budget_used: float, now_ns: int
    ) -> tuple[list[PeerRecord], bool]:
        """Returns the peers for the next round, and whether full links excluded any."""
        settings = self._context.settings
        group = pending.group
        rank = None
        if pending.rules.seeks_earliest:
            count = 1
            rank = self._estimator_by_own_work(group, now_ns)
        elif pending.rounds and budget_used < _BUDGET_FOR_ONE_PEER:
            count = settings.quotes
        else:
            count = settings.first_quotes

        return self._selector.choose(
            group,
            now_ns,
            count=count,
            tried_peers=pending.tried_peers,
            # Backlog reports are stale, so use them only when the budget is tight.
            backlog_weight=settings.backlog_weight * budget_used,
            rank=rank,
        )

    def _has_spare_link(
        self, pending: PendingGroup, peers: Sequence[PeerRecord], now_ns: int
    ) -> bool:
        """Returns whether an optional group can go to *peers* without delaying required ones."""
        self.in_flight.check_overlap(now_ns)
        if not peers or self._must_queue(pending, False, now_ns):
            return False

        is_busy = self.in_flight.is_link_busy(now_ns)
        if is_busy or self._context.quality_for(pending.group, peers[0], now_ns) < FULL_QUALITY:
            self._link_weak_until_ns = now_ns + _WEAK_LINK_MEMORY_NS
        # A weak link may be a radio cell, which the node that is losing frames needs too.
        is_weak = now_ns < self._link_weak_until_ns
        return not is_busy and not (is_weak and self._selector.has_unmet_demand(now_ns))

    def _must_queue(self, pending: PendingGroup, had_turn: bool, now_ns: int) -> bool:
        """Returns whether the group must wait for the transmit queue, or behind other groups."""
        if not pending.is_charged and self._congestion.is_full(now_ns):
            return True
        return not had_turn and len(self._send_queue) > 0

    def _send_offers(self, pending: PendingGroup, peers: Sequence[PeerRecord], now_ns: int) -> None:
        """Offers the group to *peers*, and books its link capacity until the round ends."""
        settings = self._context.settings
        congestion = self._congestion
        group = pending.group

        self.in_flight.check_overlap(now_ns)
        qualities = [self._context.quality_for(group, peer, now_ns) for peer in peers]
        pending.offered_transmit_ns = congestion.transmit_ns(group.bytes_at(max(qualities)))
        congestion.offered_transmit_ns += pending.offered_transmit_ns
        self._send_queue.reserve_window(pending, congestion.link_classes[peers[0].link])

        departure_delay_ns = (
            congestion.queue_ns(now_ns) + congestion.offered_transmit_ns + settings.margin_ns
        )
        # Limited, or one long delay would rule out the offers that could correct the estimate.
        encode_ns = min(congestion.encode_ns, (group.deadline_ns - now_ns) // 4)
        for peer, quality in zip(peers, qualities, strict=True):
            self._send_offer(pending, peer, quality, encode_ns, departure_delay_ns, now_ns)

        timeout_ns = max(peer.reply_timeout_ns(settings.silence_ns) for peer in peers)
        # The offer and its reply may each wait behind frames, even if the last ones did not.
        network_queue_ns = max(congestion.link_classes[peer.link].excess_ns for peer in peers)
        remaining_ns = group.deadline_ns - now_ns
        timeout_ns += min(2 * network_queue_ns, remaining_ns // 4)
        if pending.rules.min_reply_share:
            timeout_ns = max(timeout_ns, int(pending.rules.min_reply_share * remaining_ns))
        # After one slow reply the timeout can be seconds, for which later results would wait.
        timeout_ns = min(timeout_ns, max(settings.silence_ns, remaining_ns))
        pending.call_at(self._context, now_ns + timeout_ns, self._on_reply_timeout)

    def _send_offer(
        self,
        pending: PendingGroup,
        peer: PeerRecord,
        quality: int,
        encode_ns: int,
        departure_delay_ns: int,
        now_ns: int,
    ) -> None:
        """Offers the group to *peer* at the JPEG *quality*.

        The offer allows *encode_ns* to encode the data after an acceptance, and then
        *departure_delay_ns* until its last byte has left this node.
        """
        context = self._context
        group = pending.group
        round_trip_ns = 2 * peer.latency_ns
        offer = SentOffer(
            number=context.next_offer_number(),
            pending=pending,
            peer=peer,
            sent_ns=now_ns,
            stall_count=context.stall_count,
            departure_delay_ns=departure_delay_ns,
            data_ready_ns=now_ns + round_trip_ns + encode_ns + context.settings.margin_ns,
            quality=quality,
        )
        peer.last_offer_ns = now_ns
        peer.add_call(group.payload_bytes)
        pending.offers.append(offer)
        pending.tried_peers.append(peer.number)
        self._open_offers[offer.number] = offer

        network_queue_ns = self._congestion.link_classes[peer.link].excess_ns
        message = Offer(
            offer.number,
            group.model,
            group.variant,
            group.items,
            left_ns=group.deadline_ns - now_ns - round_trip_ns,
            arrive_ns=encode_ns + departure_delay_ns + round_trip_ns + network_queue_ns,
            payload_bytes=offer.payload_bytes,
            served=context.demand.served_share(group.model, now_ns),
        )
        if pending.rules.uses_spare_only:
            message = message._replace(stream=group.stream, weight=group.weight)
        context.send_message(peer.number, message.pack(), now_ns)

    # Replies.

    def on_reply(self, peer: PeerRecord, reply: OfferReply, now_ns: int) -> None:
        """Handles the reply to an offer. The caller has already applied the digest in it."""
        is_accepted = reply.verdict == ACCEPT
        offer = self._open_offers.get(reply.number)
        if offer is None or offer.peer is not peer:
            answers_probe = self._probes.on_reply(peer, reply, now_ns)
            if is_accepted and not answers_probe:
                self._cancel_reservation(peer, reply.number, now_ns)
            return

        del self._open_offers[reply.number]
        offer.is_answered = True
        self._update_estimates(offer, reply, now_ns)

        pending = offer.pending
        if offer not in pending.offers:
            # The reply arrived after its timeout, so the peer is slow but alive.
            peer.avoid_until_ns = now_ns
            if is_accepted:
                self._cancel_reservation(peer, offer.number, now_ns)
            return

        if reply.cost_ns:
            own_groups = peer.in_flight + 1 if is_accepted else peer.in_flight
            other_work_ns = reply.digest.backlog_ns - own_groups * reply.cost_ns
            peer.other_work_ends_ns = now_ns + other_work_ns
        if is_accepted:
            self._on_acceptance(offer, reply, now_ns)
        else:
            self._on_refusal(peer, pending.group, reply.verdict, now_ns)

        if all(round_offer.is_answered for round_offer in pending.offers):
            self._finish_round(pending, now_ns)

    def _update_estimates(self, offer: SentOffer, reply: OfferReply, now_ns: int) -> None:
        """Learns the peer's round-trip time, unless this node stalled meanwhile, and its cost."""
        if offer.stall_count == self._context.stall_count:
            offer.peer.record_rtt(now_ns - offer.sent_ns, now_ns)
            self._congestion.record_round_trip(offer.peer.srtt_ns)
        if reply.cost_ns:
            group = offer.pending.group
            self._context.costs.learn(offer.peer, group.model, group.items, reply.cost_ns)

    def _on_acceptance(self, offer: SentOffer, reply: OfferReply, now_ns: int) -> None:
        """Keeps the better of this reservation and the best one so far, and cancels the other."""
        pending = offer.pending
        offer.reservation_ends_ns = now_ns + reply.ends_ns - offer.peer.latency_ns
        offer.token = reply.token
        offer.ingress_wait_ns = min(reply.wait_ns, max(0, pending.group.deadline_ns - now_ns))
        offer.backlog_ahead_ns = max(0, reply.digest.backlog_ns - reply.cost_ns)

        previous_best = pending.best_offer
        if previous_best is None:
            pending.best_offer = offer
        elif offer.backlog_ahead_ns < previous_best.backlog_ahead_ns:
            pending.best_offer = offer
            self._cancel_reservation(previous_best.peer, previous_best.number, now_ns)
        else:
            self._cancel_reservation(offer.peer, offer.number, now_ns)

    def _on_refusal(self, peer: PeerRecord, group: FrameGroup, verdict: int, now_ns: int) -> None:
        self._context.refusals[peer.number][REFUSALS[verdict]] += 1
        if verdict == VARIANT:
            peer.missing_variants[group.model] = group.variant
        elif verdict not in (NOT_RESIDENT, LOADING):  # digests show which models a peer holds
            peer.record_refusal(group.model, now_ns)

    def _on_reply_timeout(self, pending: PendingGroup, now_ns: int) -> None:
        """Stops waiting for replies. Peers that did not reply are avoided temporarily."""
        context = self._context
        unanswered_offers = [offer for offer in pending.offers if not offer.is_answered]
        if self._extend_timeout_after_stall(pending, unanswered_offers, now_ns):
            return

        for offer in unanswered_offers:
            offer.is_answered = True
            context.refusals[offer.peer.number]["silent"] += 1
            offer.peer.avoid_until(now_ns + context.settings.period_ns // 4)
            context.call_at(now_ns + _LATE_REPLY_NS, self._forget_offer, offer.number)
        self._finish_round(pending, now_ns)

    def _extend_timeout_after_stall(
        self, pending: PendingGroup, unanswered_offers: list[SentOffer], now_ns: int
    ) -> bool:
        """Restarts the reply timeout if this node has stalled; returns whether it did.

        In a stall this node does not run, so replies may be waiting in its socket. The timeout is
        extended only once, or a node that stalls constantly would wait for dead peers forever.
        """
        context = self._context
        offers_before_stall = [
            offer
            for offer in unanswered_offers
            if offer.stall_count != context.stall_count and not offer.is_stall_forgiven
        ]
        if not offers_before_stall:
            return False

        for offer in offers_before_stall:
            offer.is_stall_forgiven = True
        min_timeout_ns = context.settings.silence_ns
        timeout_ns = max(offer.peer.reply_timeout_ns(min_timeout_ns) for offer in pending.offers)
        pending.call_at(context, now_ns + timeout_ns, self._on_reply_timeout)
        return True

    def _forget_offer(self, number: int, now_ns: int) -> None:
        self._open_offers.pop(number, None)

    def _cancel_reservation(self, peer: PeerRecord, offer_number: int, now_ns: int) -> None:
        self._context.send_message(peer.number, CancelOffer(offer_number).pack(), now_ns)

    # The end of a round.

    def _finish_round(self, pending: PendingGroup, now_ns: int) -> None:
        """Sends the group to the best peer that accepted, or continues with more offers."""
        self._congestion.offered_transmit_ns -= pending.offered_transmit_ns
        pending.offered_transmit_ns = 0
        self._send_queue.release_window(pending)

        was_draining = pending.state is GroupState.DRAINING
        pending.state = GroupState.ROUTING
        if was_draining:
            self._finish_draining_round(pending, now_ns)
            return

        best_offer = pending.best_offer
        if best_offer is not None and self._try_second_peer(pending, best_offer, now_ns):
            return

        pending.best_offer = None
        pending.close_offers()
        if best_offer is None:
            self._start_round(pending, now_ns)
        else:
            self._use_reservation(pending, best_offer, now_ns)

    def _finish_draining_round(self, pending: PendingGroup, now_ns: int) -> None:
        """Sends the group if the reply confirms an earlier result, or else routes it as usual."""
        group = pending.group
        offer = pending.best_offer
        pending.best_offer = None
        pending.close_offers()

        if offer is not None:
            result_ns = self._result_by_backlog_ns(
                group, offer.peer, offer.backlog_ahead_ns, now_ns
            )
            if result_ns < pending.local_end_ns and has_spare_time(offer.peer, now_ns):
                self._use_reservation(pending, offer, now_ns)
                return
            self._cancel_reservation(offer.peer, offer.number, now_ns)

        pending.generation += 1
        pending.tried_peers = []
        self._send_queue.refund(pending)
        del self._pending[group.id]
        self._run_or_offer(pending, now_ns)

    def _try_second_peer(self, pending: PendingGroup, best_offer: SentOffer, now_ns: int) -> bool:
        """Sends one more offer if the best peer has a long backlog; returns whether it did."""
        group = pending.group
        acceptable_backlog_ns = self._context.settings.good_start * (group.deadline_ns - now_ns)
        if (
            pending.has_sought_second_peer
            or pending.rules.seeks_earliest
            or self._context.budget_used(now_ns) > _BUDGET_FOR_ONE_PEER
            or best_offer.backlog_ahead_ns <= acceptable_backlog_ns
        ):
            return False

        pending.has_sought_second_peer = True
        peers, _ = self._selector.choose(
            group,
            now_ns,
            count=1,
            tried_peers=pending.tried_peers,
            backlog_weight=_SECOND_PEER_BACKLOG_WEIGHT,
        )
        if not peers:
            return False

        pending.generation += 1
        pending.state = GroupState.OFFERED
        pending.close_offers(keep=best_offer)
        self._send_offers(pending, peers, now_ns)
        return True

    def _use_reservation(self, pending: PendingGroup, offer: SentOffer, now_ns: int) -> None:
        """Sends the group to the peer that accepted *offer*, if its results can still be in time.

        The transmit queue may have grown since the offer. If that would make the results late, the
        reservation is cancelled and another round starts.
        """
        group = pending.group
        self.in_flight.check_overlap(now_ns)
        offer.quality = min(offer.quality, self._context.quality_for(group, offer.peer, now_ns))

        departure_delay_ns = self._congestion.departure_delay_ns(offer.payload_bytes, now_ns)
        extra_delay_ns = departure_delay_ns - offer.departure_delay_ns
        result_ns = offer.reservation_ends_ns + extra_delay_ns + offer.peer.latency_ns
        if extra_delay_ns > self._context.settings.margin_ns and result_ns > group.deadline_ns:
            self._cancel_reservation(offer.peer, offer.number, now_ns)
            self._start_round(pending, now_ns)
            return

        del self._pending[group.id]
        if pending.rules.shares_by_client:
            self._client_shares.record(group, served=True, now_ns=now_ns)
        self.in_flight.send(pending, offer, departure_delay_ns, now_ns)

    # Groups that no peer has taken.

    def _reroute(self, pending: PendingGroup, now_ns: int) -> None:
        """Reroutes a group that its peer did not finish."""
        self._pending[pending.group.id] = pending
        if self._send_queue.is_weighted:
            pending.is_charged = False  # it will use the link again
        pending.rounds = 0

        if not pending.rules.is_rerouted:
            self._drop(pending, now_ns, "silent")
        elif pending.group.deadline_ns <= now_ns:
            self._drop(pending, now_ns)
        elif self._try_run_locally(pending.group, now_ns):
            del self._pending[pending.group.id]
        else:
            self._start_round(pending, now_ns)

    def _recheck_queued_later(self, pending: PendingGroup, now_ns: int) -> None:
        due_ns = now_ns + self._context.settings.defer_ns
        pending.call_at(self._context, due_ns, self._recheck_queued)

    def _recheck_queued(self, pending: PendingGroup, now_ns: int) -> None:
        """Drops a group in the send queue that has expired, or runs it here if it fits by now."""
        if pending.state is not GroupState.QUEUED:
            return
        group = pending.group
        is_urgent = group.deadline_ns - now_ns < now_ns - group.captured_ns
        self._congestion.record_blocked(now_ns, is_urgent=is_urgent)

        if group.deadline_ns <= now_ns:
            pending.state = GroupState.ROUTING
            self._drop(pending, now_ns)
        elif self._try_run_pending_locally(pending, now_ns):
            pending.state = GroupState.ROUTING
        else:
            self._recheck_queued_later(pending, now_ns)

    def _fall_back(self, pending: PendingGroup, now_ns: int, *, is_link_full: bool = False) -> None:
        """Runs the group locally without headroom, or else defers it, or else drops it."""
        settings = self._context.settings
        group = pending.group
        self._probes.consider(group, now_ns)
        if self._try_run_pending_locally(pending, now_ns):
            return

        delay_ns = min(settings.defer_ns, (group.deadline_ns - now_ns) // 6)
        is_exempt = not pending.rules.obeys_control_budget
        has_budget = is_exempt or self._context.budget_used(now_ns) < _BUDGET_EXHAUSTED
        max_deferrals = settings.deferrals if has_budget else 1
        reason = "deadline"
        if pending.rules.uses_spare_only:
            max_deferrals = _OPTIONAL_DEFERRALS if is_link_full else 0
            is_out_of_reach = now_ns < self._link_weak_until_ns and not pending.tried_peers
            reason = "link" if is_link_full or is_out_of_reach else "busy"

        if pending.deferrals < max_deferrals and delay_ns > MILLISECOND:
            pending.deferrals += 1
            self._defer(pending, now_ns + delay_ns)
        else:
            self._drop(pending, now_ns, reason)

    def _defer(self, pending: PendingGroup, until_ns: int) -> None:
        pending.state = GroupState.DEFERRED
        pending.call_at(self._context, until_ns, self._retry)

    def _retry(self, pending: PendingGroup, now_ns: int) -> None:
        """Routes a deferred group afresh, except that it needs no headroom to run locally."""
        pending.state = GroupState.ROUTING
        pending.rounds = 0
        pending.tried_peers = []
        group = pending.group
        prefers_local = not pending.rules.seeks_earliest or self._ends_first_locally(group, now_ns)
        if prefers_local and self._try_run_pending_locally(pending, now_ns):
            return
        self._start_round(pending, now_ns)

    def _try_run_locally(self, group: FrameGroup, now_ns: int) -> bool:
        """Runs *group* locally if it fits without headroom, and returns whether it did."""
        fits = self._local_execution.try_run(group, now_ns)
        if fits and rules_of(group).shares_by_client:
            self._client_shares.record(group, served=True, now_ns=now_ns)
        return fits

    def _try_run_pending_locally(self, pending: PendingGroup, now_ns: int) -> bool:
        """Acts like :meth:`_try_run_locally`, and on success ends the routing of the group."""
        if not self._try_run_locally(pending.group, now_ns):
            return False
        self._send_queue.refund(pending)
        del self._pending[pending.group.id]
        return True

    def _drop(self, pending: PendingGroup, now_ns: int, reason: str = "deadline") -> None:
        group = pending.group
        self._send_queue.refund(pending)
        pending.generation += 1
        del self._pending[group.id]
        if pending.rules.shares_by_client:
            self._client_shares.record(group, served=False, now_ns=now_ns)
        self._report_drop(group, reason, now_ns)

    def _shed(self, group: FrameGroup, reason: str, now_ns: int) -> None:
        """Drops a group that has waited in the overload queue and was never routed."""
        self._probes.consider(group, now_ns)
        self._report_drop(group, reason, now_ns)

    def _report_drop(self, group: FrameGroup, reason: str, now_ns: int) -> None:
        if rules_of(group).counts_as_demand:
            self.overload.record_drop(group, now_ns)
            self._congestion.record_blocked(now_ns, is_urgent=True)
            self._context.demand.record(group.model, group.items, served=False, now_ns=now_ns)
        self._context.actions.append(DropGroup(group, reason))
