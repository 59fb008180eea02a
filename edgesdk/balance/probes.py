"""Measures the speed of peers that receive no work.

A peer's processing and round-trip times are learnt from its replies to offers. A peer that seems
slow gets no offers, so one slow sample, or a guess from a similar node, would stand forever.

A probe is an offer whose data would arrive at its deadline. Every release rejects it without
reserving anything, and states its cost in the reply.
"""

from __future__ import annotations

from typing import NamedTuple

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import FrameGroup, key_of
from edgesdk.balance.membership import Membership
from edgesdk.balance.membership_peers import NEVER_NS, PeerRecord
from edgesdk.balance.messages import Offer, OfferReply
from edgesdk.support.time_units import MILLISECOND, SECOND


class _Pace(NamedTuple):
    """The minimum time between two probes of this node, and since a peer's last offer."""

    between_ns: int
    unasked_ns: int


# Interactive groups go to the peer that seems fastest, so they depend on every estimate. Others
# go to random peers, and an estimate matters only if it rules a peer out.
_INTERACTIVE = _Pace(50 * MILLISECOND, 250 * MILLISECOND)
_OTHERS = _Pace(SECOND, 10 * SECOND)
_BUDGET = 0.6


class _Probe(NamedTuple):
    peer: PeerRecord
    group: FrameGroup
    sent_ns: int


def is_probe(offer: Offer) -> bool:
    return offer.arrive_ns == offer.left_ns and not offer.payload_bytes


class SpeedProbes:
    """Sends probes, and applies the replies to the estimates of the peers."""

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context, self._membership = context, membership
        self._open: dict[int, _Probe] = {}
        self._last_ns = self._last_rtt_check_ns = NEVER_NS

    def consider(self, group: FrameGroup, now_ns: int) -> None:
        """Probes the holder of *group*'s model that has gone longest without an offer, if due.

        Call it for every interactive group, and for other groups when no peer took them.
        """
        context = self._context
        pace = _INTERACTIVE if group.interactive else _OTHERS
        if now_ns - self._last_ns < pace.between_ns or group.reach == "node":
            return
        self._last_ns = now_ns
        if group.interactive:
            context.local.measure(group.model, now_ns)
        elif context.budget_used(now_ns) > _BUDGET:
            return
        due = [
            peer
            for peer in self._membership.holders(key_of(group.model))
            if self._is_due(peer, group, pace, now_ns)
            and (group.interactive or self._seems_too_slow(peer, group))
        ]
        if due:
            self._send(min(due, key=lambda peer: peer.last_offer_ns), group, now_ns)

    def recheck_distant(self, group: FrameGroup, now_ns: int) -> None:
        """Probes a holder of *group*'s model whose round trip seems too long for it, if due.

        A stall of either node inflates that estimate, and the peer then gets no offer that would
        correct it. Call it for every group that is not interactive.
        """
        if now_ns - self._last_rtt_check_ns < _OTHERS.between_ns or group.reach == "node":
            return
        self._last_rtt_check_ns = now_ns
        # Offer, reply and data cross the link once each; the other half is left for the inference.
        max_latency_ns = (group.deadline_ns - group.captured_ns) // 6
        for peer in self._membership.holders(key_of(group.model)):
            if peer.latency_ns > max_latency_ns and self._is_due(peer, group, _OTHERS, now_ns):
                self._send(peer, group, now_ns)
                return

    def on_reply(self, peer: PeerRecord, reply: OfferReply, now_ns: int) -> bool:
        """Applies *reply* and returns True if it answers a probe."""
        probe = self._open.get(reply.number)
        if probe is None or probe.peer is not peer:
            return False
        del self._open[reply.number]
        peer.refresh_rtt(now_ns - probe.sent_ns)
        if reply.cost_ns:
            self._context.costs.learn(peer, probe.group.model, probe.group.items, reply.cost_ns)
        return True

    def _is_due(self, peer: PeerRecord, group: FrameGroup, pace: _Pace, now_ns: int) -> bool:
        in_reach = group.reach == "cluster" or peer.site == self._context.site
        return in_reach and now_ns - peer.last_offer_ns >= pace.unasked_ns

    def _seems_too_slow(self, peer: PeerRecord, group: FrameGroup) -> bool:
        cost = self._context.costs.estimate_ns(peer, (group.model, group.items))
        return 2 * cost > group.deadline_ns - group.captured_ns

    def _send(self, peer: PeerRecord, group: FrameGroup, now_ns: int) -> None:
        context = self._context
        number, remaining_ns = context.next_offer(), group.deadline_ns - now_ns
        served = context.demand.served_share(group.model, now_ns)
        offer = Offer(number, group.model, 0, group.items, remaining_ns, remaining_ns, 0, served)
        peer.last_offer_ns = now_ns
        self._open[number] = _Probe(peer, group, now_ns)
        context.send_message(peer.number, offer.pack(), now_ns)
        context.call_at(now_ns + SECOND, lambda number, _: self._open.pop(number, None), number)
