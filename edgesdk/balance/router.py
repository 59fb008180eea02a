"""Routes each of this node's frame groups: run locally, offload, defer or drop.

A peer responds to an offer with a reservation or a rejection. The group is sent to the peer with
the best reservation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from edgesdk.balance.context import BalancerContext, DecayingRate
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
from edgesdk.balance.overload import OverloadQueue
from edgesdk.balance.probes import SpeedProbes
from edgesdk.balance.router_candidates import LocalExecution, PeerSelector
from edgesdk.balance.router_in_flight import STALL_FORGIVEN, InFlightGroups
from edgesdk.balance.router_queue import PendingGroup, SendQueue, SentOffer
from edgesdk.support.time_units import MILLISECOND, SECOND

_CLIENTS_MAX = 1024
_OVERSERVED_RATIO = 1.1
_LOST_LATELY_NS = SECOND


class OffloadRouter:
    """Routes the frame groups of this node.

    The options are tried in this order: run locally with headroom, offer to peers for up to four
    rounds, run locally without headroom, defer and retry, drop. After a drop, frames first wait for
    room in the :class:`OverloadQueue`.

    An interactive group runs where it is expected to finish first. The origin tracks the work that
    it sent to each peer and offers the group to the one that should be free first, because random
    selection left three accelerators idle a third of the time while groups were queued. Interactive
    groups are rare enough to be exempt from the control traffic budget.
    """

    def __init__(
        self,
        context: BalancerContext,
        selector: PeerSelector,
        local_execution: LocalExecution,
        probes: SpeedProbes,
    ) -> None:
        self._context, self._congestion, self._probes = context, context.congestion, probes
        self._selector, self._local_execution = selector, local_execution
        self._shares = ClientShares()
        self._pending: dict[int, PendingGroup] = {}
        self._offers: dict[int, SentOffer] = {}
        self._queue = SendQueue(context, lambda pending, now: self._ask_peers(pending, now, True))
        self.overload = OverloadQueue(
            context, candidates=selector.candidates, route=self._route, drop=self._shed
        )
        self.in_flight = InFlightGroups(
            context, reroute=self._reroute, freed=self._queue.drain, run_here=self._run_here
        )

    def route(self, group: FrameGroup, now_ns: int) -> None:
        self._context.groups.add(1, now_ns)
        if not self.overload.take(group, now_ns):
            self._route(group, [], now_ns)

    def _route(self, group: FrameGroup, skipped_peers: list[int], now_ns: int) -> None:
        local_only = self._congestion.is_constrained(now_ns) or self._selector.is_local_only(group)
        pending = PendingGroup(group, tried=skipped_peers)
        if not group.interactive:
            if self._local_execution.try_with_headroom(group, now_ns, local_only=local_only):
                return
        elif wait := self._yield_ns(group, now_ns):
            self._pending[group.id] = pending
            pending.call_at(self._context, now_ns + wait, self._retry)
            return
        elif self._ends_first_here(group, now_ns) and self._run_here(group, now_ns):
            return
        self._pending[group.id] = pending
        self._ask_peers(pending, now_ns)

    def _yield_ns(self, group: FrameGroup, now_ns: int) -> int:
        """Returns how long *group* lets underserved clients go first.

        Afterwards there is still time to run it locally or to offer it to a peer. A group with
        little slack does not wait: the device would idle, and hardly anyone could use the gap.
        """
        if not self._shares.is_ahead(group.app, now_ns):
            return 0
        remaining_ns = group.deadline_ns - now_ns
        cost = self._context.local.cost_ns(group.model, group.items) or remaining_ns // 2
        if remaining_ns - cost < cost // 4:
            return 0
        peers, _ = self._selector.choose(group, (), 1, now_ns, 0.0, self._rank(group, now_ns))
        return (remaining_ns - cost) * (2 if peers else 3) // 4

    def _run_here(self, group: FrameGroup, now_ns: int) -> bool:
        """Runs *group* locally if it fits without headroom, and returns whether it did."""
        fits = self._local_execution.try_run(group, now_ns)
        if fits and group.interactive:
            self._shares.record(group, True, now_ns)
        return fits

    def _ends_first_here(self, group: FrameGroup, now_ns: int) -> bool:
        """Returns whether this node would finish *group* before any peer could."""
        local, model, items = self._context.local, group.model, group.items
        if not (cost := local.cost_ns(model, items)):
            return False
        ends = local.quote(
            model, items, release_ns=now_ns, deadline_ns=group.deadline_ns, now_ns=now_ns
        )
        if ends is None:
            return False
        # An idle local device saves the transfer, so a peer must beat it by the cautious estimate.
        waits = ends > now_ns + cost
        rank = self._rank(group, now_ns, corrected=waits)
        peers, _ = self._selector.choose(group, (), 1, now_ns, 0.0, rank)
        if not peers:
            return True
        # In a close race the peer wins, because it takes longer to supply once it has run dry.
        return ends + waits * min(3 * peers[0].latency_ns, cost // 4) <= rank(peers[0])

    def _rank(
        self, group: FrameGroup, now_ns: int, *, corrected: bool = True
    ) -> Callable[[PeerRecord], int]:
        """Returns a function that estimates when a peer would finish *group*.

        The estimate considers only the work that this node has sent or offered to the peer. It
        is *corrected* by how early the peer's recent results were.
        """
        ends = self.in_flight.ends()
        estimate_ns = self._context.costs.estimate_ns
        for sent in self._offers.values():
            if not sent.answered:
                other, number = sent.pending.group, sent.peer.number
                cost = estimate_ns(sent.peer, (other.model, other.items))
                ends[number] = max(now_ns, ends.get(number, 0)) + cost
        out = self._congestion.queue_ns(now_ns) + self._congestion.transmit_ns(group.payload_bytes)

        def done_ns(peer: PeerRecord) -> int:
            arrives = now_ns + out + 3 * peer.latency_ns
            cost = estimate_ns(peer, (group.model, group.items))
            early = min(peer.early_ns, out + cost // 4) if corrected else 0
            return max(arrives, ends.get(peer.number, 0)) + cost + peer.latency_ns - early

        return done_ns

    def _ask_peers(self, pending: PendingGroup, now_ns: int, had_turn: bool = False) -> None:
        """Sends the next round of offers, queues the group, or falls back.

        *had_turn* is true if the group comes from the send queue.
        """
        pending.step += 1
        context, congestion, group = self._context, self._congestion, pending.group
        settings = context.settings
        # Near the deadline it is harder to predict which peer has capacity, so offers are worth
        # more.
        hurry = max(0.5, min(1.0, (group.deadline_ns - now_ns) / settings.ample_ns))
        budget_used = 0.0 if group.interactive else context.budget_used(now_ns) * hurry
        short = budget_used > 0.8 and pending.rounds > (1 if budget_used < 1.0 else 0)
        if pending.rounds >= settings.rounds or short:
            self._fall_back(pending, now_ns)
            return
        quotes = settings.quotes if pending.rounds and budget_used < 0.6 else settings.first_quotes
        rank = None
        if group.interactive:
            quotes, rank = 1, self._rank(group, now_ns)
        # Backlog reports are stale, so use them only when the control traffic budget is tight.
        backlog_weight = settings.backlog_weight * budget_used
        peers, blocked = self._selector.choose(
            group, pending.tried, quotes, now_ns, backlog_weight, rank
        )
        if not peers and not blocked:
            self._fall_back(pending, now_ns)
        elif (
            not peers
            or (not pending.charged and congestion.is_full(now_ns))
            or (not had_turn and len(self._queue))
        ):
            self._queue.push(pending, had_turn, now_ns)
            # Local capacity may become available while the group is queued.
            pending.call_at(context, now_ns + settings.defer_ns, self._try_locally_again)
        else:
            self._queue.charge(pending)
            pending.rounds += 1
            self._offer(pending, peers, now_ns)

    def _offer(self, pending: PendingGroup, peers: Sequence[PeerRecord], now_ns: int) -> None:
        context, congestion, group = self._context, self._congestion, pending.group
        pending.pending_ns = congestion.transmit_ns(group.payload_bytes)
        congestion.pending_ns += pending.pending_ns
        self._queue.reserve_window(pending, congestion.classes[peers[0].link])
        payload_ns = (
            congestion.queue_ns(now_ns) + congestion.pending_ns + context.settings.margin_ns
        )
        # Limited, or one long delay would rule out the offers that could correct the estimate.
        encode_ns = min(congestion.encode_ns, (group.deadline_ns - now_ns) // 4)
        for peer in peers:
            number, peer.last_offer_ns = context.next_offer(), now_ns
            ready_ns = now_ns + 2 * peer.latency_ns + encode_ns + context.settings.margin_ns
            sent = SentOffer(number, pending, peer, now_ns, context.stalls, payload_ns, ready_ns)
            peer.count_call(group.payload_bytes, 1)
            offer = Offer(
                number,
                group.model,
                group.variant,
                group.items,
                left_ns=group.deadline_ns - now_ns - 2 * peer.latency_ns,
                arrive_ns=encode_ns
                + payload_ns
                + 2 * peer.latency_ns
                + congestion.classes[peer.link].excess_ns,
                payload_bytes=group.payload_bytes,
                served=context.demand.served_share(group.model, now_ns),
            )
            pending.offers.append(sent)
            pending.tried.append(peer.number)
            self._offers[number] = sent
            context.send_message(peer.number, offer.pack(), now_ns)
        timeout_ns = max(peer.reply_timeout_ns(context.settings.silence_ns) for peer in peers)
        pending.call_at(context, now_ns + timeout_ns, self._on_timeout)

    def on_reply(self, peer: PeerRecord, reply: OfferReply, now_ns: int) -> None:
        """Handles the reply to an offer. The caller has already applied the digest in it."""
        sent = self._offers.get(reply.number)
        if sent is None or sent.peer is not peer:
            if not self._probes.on_reply(peer, reply, now_ns) and reply.verdict == ACCEPT:
                self._cancel(peer, reply.number, now_ns)
            return
        del self._offers[reply.number]
        pending, group = sent.pending, sent.pending.group
        if sent.stalls == self._context.stalls:
            peer.record_rtt(now_ns - sent.sent_ns)
        if reply.cost_ns:
            self._context.costs.learn(peer, group.model, group.items, reply.cost_ns)
        sent.answered = True
        if sent not in pending.offers:
            # The reply arrived after its timeout, so the peer is slow but alive.
            peer.avoid_until_ns = now_ns
            if reply.verdict == ACCEPT:
                self._cancel(peer, sent.number, now_ns)
            return
        if reply.cost_ns:
            own_ns = (peer.in_flight + (reply.verdict == ACCEPT)) * reply.cost_ns
            peer.others_until_ns = now_ns + reply.digest.backlog_ns - own_ns
        if reply.verdict == ACCEPT:
            sent.ends_ns = now_ns + reply.ends_ns - peer.latency_ns
            sent.token = reply.token
            sent.wait_ns = min(reply.wait_ns, max(0, group.deadline_ns - now_ns))
            sent.start_ns = max(0, reply.digest.backlog_ns - reply.cost_ns)
            best = pending.best
            if best is None or sent.start_ns < best.start_ns:
                pending.best, sent = sent, best or sent
            if sent is not pending.best:
                self._cancel(sent.peer, sent.number, now_ns)
        else:
            self._on_refusal(peer, group, reply.verdict, now_ns)
        if all(other.answered for other in pending.offers):
            self._decide(pending, now_ns)

    def _on_refusal(self, peer: PeerRecord, group: FrameGroup, verdict: int, now_ns: int) -> None:
        self._context.refusals[peer.number][REFUSALS[verdict]] += 1
        if verdict == VARIANT:
            peer.missing_variants[group.model] = group.variant
        elif verdict in (NOT_RESIDENT, LOADING):
            peer.avoid_until(now_ns)
        else:
            peer.record_refusal(group.model, now_ns)

    def _on_timeout(self, pending: PendingGroup, now_ns: int) -> None:
        """Stops waiting for replies. Peers that did not reply are avoided temporarily."""
        context = self._context
        missing = [sent for sent in pending.offers if not sent.answered]
        stalled = [s for s in missing if s.stalls not in (STALL_FORGIVEN, context.stalls)]
        if stalled:
            # This node stalled, so replies may be waiting in its socket. Extend the timeout only
            # once, or a node that stalls constantly would wait for dead peers forever.
            for sent in stalled:
                sent.stalls = STALL_FORGIVEN
            silence = context.settings.silence_ns
            timeout_ns = max(sent.peer.reply_timeout_ns(silence) for sent in pending.offers)
            pending.call_at(context, now_ns + timeout_ns, self._on_timeout)
            return
        for sent in missing:
            sent.answered = True
            context.refusals[sent.peer.number]["silent"] += 1
            sent.peer.avoid_until(now_ns + context.settings.period_ns // 4)
            context.call_at(
                now_ns + SECOND, lambda number, _: self._offers.pop(number, None), sent.number
            )
        self._decide(pending, now_ns)

    def _decide(self, pending: PendingGroup, now_ns: int) -> None:
        """Sends the group to the best peer that accepted, or continues with more offers."""
        congestion, group, best = self._congestion, pending.group, pending.best
        congestion.pending_ns -= pending.pending_ns
        pending.pending_ns = 0
        self._queue.release_window(pending)
        if best is not None and self._ask_second_peer(pending, best, now_ns):
            return
        pending.best = None
        pending.close_offers()
        if best is None:
            self._ask_peers(pending, now_ns)
            return
        queued = congestion.queue_ns(now_ns) + congestion.transmit_ns(group.payload_bytes)
        late = queued - best.payload_ns
        ends = best.ends_ns + late + best.peer.latency_ns
        if late > self._context.settings.margin_ns and ends > group.deadline_ns:
            self._cancel(best.peer, best.number, now_ns)
            self._ask_peers(pending, now_ns)
            return
        del self._pending[group.id]
        if group.interactive:
            self._shares.record(group, True, now_ns)
        self.in_flight.send(pending, best, queued, now_ns)

    def _ask_second_peer(self, pending: PendingGroup, best: SentOffer, now_ns: int) -> bool:
        """Sends one more offer if the best peer so far has a long backlog."""
        group = pending.group
        good_start = self._context.settings.good_start * (group.deadline_ns - now_ns)
        if (
            pending.offered_second_round
            or group.interactive
            or self._context.budget_used(now_ns) > 0.6
            or best.start_ns <= good_start
        ):
            return False
        pending.offered_second_round = True
        peers, _ = self._selector.choose(group, pending.tried, 1, now_ns, 0.5)
        if peers:
            pending.step += 1
            pending.close_offers(keep=best)
            self._offer(pending, peers, now_ns)
        return bool(peers)

    def remove_peer(self, peer: PeerRecord, now_ns: int) -> None:
        """Reroutes all groups at *peer* and stops waiting for its replies."""
        self.in_flight.remove_peer(peer, now_ns)
        for pending in list(self._pending.values()):
            for sent in pending.offers:
                if sent.peer is peer:
                    sent.answered = True
                    self._offers.pop(sent.number, None)
                    if pending.best is sent:
                        pending.best = None
            if pending.offers and all(sent.answered for sent in pending.offers):
                self._decide(pending, now_ns)

    def _reroute(self, pending: PendingGroup, now_ns: int) -> None:
        """Reroutes a group that its peer did not finish."""
        self._pending[pending.group.id] = pending
        if self._queue.weighted:
            pending.charged = False  # it will use the link again
        pending.rounds = 0
        if pending.group.deadline_ns <= now_ns:
            self._drop(pending, now_ns)
        elif self._run_here(pending.group, now_ns):
            del self._pending[pending.group.id]
        else:
            self._ask_peers(pending, now_ns)

    def _try_locally_again(self, pending: PendingGroup, now_ns: int) -> None:
        if not pending.waits:
            return
        if pending.group.deadline_ns <= now_ns:
            pending.waits = False
            self._drop(pending, now_ns)
        elif self._run_pending_here(pending, now_ns):
            pending.waits = False
        else:
            after = now_ns + self._context.settings.defer_ns
            pending.call_at(self._context, after, self._try_locally_again)

    def _run_pending_here(self, pending: PendingGroup, now_ns: int) -> bool:
        """Runs the group locally if it fits without headroom, which releases its link capacity."""
        if not self._run_here(pending.group, now_ns):
            return False
        self._queue.charge(pending, refund=True)
        del self._pending[pending.group.id]
        return True

    def _fall_back(self, pending: PendingGroup, now_ns: int) -> None:
        """Runs the group locally without headroom, or else defers it, or else drops it."""
        settings, group = self._context.settings, pending.group
        self._probes.consider(group, now_ns)
        if self._run_pending_here(pending, now_ns):
            return
        wait = min(settings.defer_ns, (group.deadline_ns - now_ns) // 6)
        ample = group.interactive or self._context.budget_used(now_ns) < 1.0
        if pending.deferrals < (settings.deferrals if ample else 1) and wait > MILLISECOND:
            pending.deferrals += 1
            pending.call_at(self._context, now_ns + wait, self._retry)
        else:
            self._drop(pending, now_ns)

    def _retry(self, pending: PendingGroup, now_ns: int) -> None:
        pending.rounds = 0
        pending.tried = []
        group = pending.group
        first = not group.interactive or self._ends_first_here(group, now_ns)
        if not (first and self._run_pending_here(pending, now_ns)):
            self._ask_peers(pending, now_ns)

    def _drop(self, pending: PendingGroup, now_ns: int) -> None:
        group = pending.group
        self._queue.charge(pending, refund=True)
        pending.step += 1
        del self._pending[group.id]
        if group.interactive:
            self._shares.record(group, False, now_ns)
        self._report_drop(group, "deadline", now_ns)

    def _shed(self, group: FrameGroup, reason: str, now_ns: int) -> None:
        self._probes.consider(group, now_ns)
        self._report_drop(group, reason, now_ns)

    def _report_drop(self, group: FrameGroup, reason: str, now_ns: int) -> None:
        self.overload.record_drop(group, now_ns)
        self._context.demand.record(group.model, group.items, False, now_ns)
        self._context.actions.append(DropGroup(group, reason))

    def _cancel(self, peer: PeerRecord, number: int, now_ns: int) -> None:
        self._context.send_message(peer.number, CancelOffer(number).pack(), now_ns)


class ClientShares:
    """Tracks which clients received more than their share during overload.

    Interactive clients send requests at fixed intervals. With saturated accelerators, the same
    clients would always be served and others never: at 1.5 times capacity, one client got half of
    the mean rate and another 1.5 times the mean.
    """

    def __init__(self) -> None:
        self._served: dict[int, DecayingRate] = {}
        self._lost: dict[int, int] = {}
        self._lost_ns = 0

    def record(self, group: FrameGroup, served: bool, now_ns: int) -> None:
        counts: dict[int, DecayingRate] | dict[int, int] = self._served if served else self._lost
        if len(counts) >= _CLIENTS_MAX:
            counts.clear()
        if served:
            self._served.setdefault(group.app, DecayingRate()).add(1 / group.weight, now_ns)
        else:
            if now_ns - self._lost_ns > _LOST_LATELY_NS:
                self._served.clear()  # service before the overload was at no client's expense
            self._lost[group.app] = self._lost_ns = now_ns

    def is_ahead(self, app: int, now_ns: int) -> bool:
        """Returns whether an application that recently lost a group was served less than *app*."""
        losing_rates = [
            self._rate(other, now_ns)
            for other, time_ns in self._lost.items()
            if other != app and now_ns - time_ns < _LOST_LATELY_NS
        ]
        return bool(losing_rates) and self._rate(app, now_ns) > _OVERSERVED_RATIO * min(
            losing_rates
        )

    def _rate(self, app: int, now_ns: int) -> float:
        return self._served[app].recent_per_second(now_ns) if app in self._served else 0.0
