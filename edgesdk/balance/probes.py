"""Measures the speed of peers that receive no work.

A peer's processing and round-trip times are learnt from its replies to *offers*, which ask it to
reserve time for a frame group. A peer that seems slow gets no offers, so one slow sample, or a
guess from a similar node, would never be corrected.

A probe is an offer whose data would arrive at its deadline. Peers of every release reject it
without reserving anything, and state the group's cost in the reply.
"""

from __future__ import annotations

from typing import NamedTuple

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import FrameGroup, key_of
from edgesdk.balance.membership import Membership
from edgesdk.balance.membership_peers import NEVER_NS, PeerRecord
from edgesdk.balance.messages import Offer, OfferReply
from edgesdk.support.time_units import MILLISECOND, SECOND


class _ProbeIntervals(NamedTuple):
    """Limits how often probes are sent."""

    between_probes_ns: int
    """The minimum time between two probes of this node."""
    since_last_offer_ns: int
    """The minimum time for which a peer has had no offer before it is probed."""


# Interactive groups go to the peer that seems fastest, so they depend on every estimate. Others
# go to random peers, and an estimate matters only if it rules a peer out.
_INTERACTIVE_INTERVALS = _ProbeIntervals(50 * MILLISECOND, 250 * MILLISECOND)
_DEFAULT_INTERVALS = _ProbeIntervals(SECOND, 10 * SECOND)
# A queue in the network inflates the round trip, and is gone soon after the link has recovered.
_ROUND_TRIP_INTERVALS = _ProbeIntervals(SECOND, 2 * SECOND)

_MAX_BUDGET_USED = 0.6
"""Above this share of the control traffic budget, only interactive groups cause speed probes."""
_REPLY_TIMEOUT_NS = SECOND


class _Probe(NamedTuple):
    peer: PeerRecord
    group: FrameGroup
    sent_ns: int


def is_probe(offer: Offer) -> bool:
    return offer.arrive_ns == offer.left_ns and not offer.payload_bytes


class SpeedProbes:
    """Sends probes, and applies the replies to the estimates of the peers."""

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context = context
        self._membership = membership
        self._open_probes: dict[int, _Probe] = {}  # by offer number
        self._last_speed_check_ns = NEVER_NS
        self._last_rtt_check_ns = NEVER_NS

    def consider(self, group: FrameGroup, now_ns: int) -> None:
        """Probes the holder of *group*'s model that has gone longest without an offer, if due.

        Call it for every interactive group, and for other groups when no peer took them.
        """
        context = self._context
        intervals = _INTERACTIVE_INTERVALS if group.interactive else _DEFAULT_INTERVALS
        is_too_soon = now_ns - self._last_speed_check_ns < intervals.between_probes_ns
        if is_too_soon or group.reach == "node":
            return
        self._last_speed_check_ns = now_ns

        if group.interactive:
            context.local.measure(group.model, now_ns)
        elif context.budget_used(now_ns) > _MAX_BUDGET_USED:
            return

        due_peers = []
        for peer in self._membership.holders(key_of(group.model)):
            if not self._is_due(peer, group, intervals, now_ns):
                continue
            if group.interactive or self._seems_too_slow(peer, group):
                due_peers.append(peer)
        if due_peers:
            self._send(min(due_peers, key=lambda peer: peer.last_offer_ns), group, now_ns)

    def recheck_distant(self, group: FrameGroup, now_ns: int) -> None:
        """Probes a holder of *group*'s model whose round trip seems too long for it, if due.

        That estimate is inflated if either node stalls (does not run for a while), and the peer
        then gets no offer that would correct it. Call it for every group that is not interactive.
        """
        intervals = _ROUND_TRIP_INTERVALS
        is_too_soon = now_ns - self._last_rtt_check_ns < intervals.between_probes_ns
        if is_too_soon or group.reach == "node":
            return
        self._last_rtt_check_ns = now_ns

        # Offer, reply and data cross the link once each, and may take half of the group's time.
        max_latency_ns = (group.deadline_ns - group.captured_ns) // 6
        for peer in self._membership.holders(key_of(group.model)):
            if peer.latency_ns > max_latency_ns and self._is_due(peer, group, intervals, now_ns):
                self._send(peer, group, now_ns)
                return

    def on_reply(self, peer: PeerRecord, reply: OfferReply, now_ns: int) -> bool:
        """Applies *reply* and returns True if it answers a probe."""
        probe = self._open_probes.get(reply.number)
        if probe is None or probe.peer is not peer:
            return False

        del self._open_probes[reply.number]
        peer.refresh_rtt(now_ns - probe.sent_ns, now_ns)
        if reply.cost_ns:
            self._context.costs.learn(peer, probe.group.model, probe.group.items, reply.cost_ns)
        return True

    def _is_due(
        self, peer: PeerRecord, group: FrameGroup, intervals: _ProbeIntervals, now_ns: int
    ) -> bool:
        is_in_reach = group.reach == "cluster" or peer.site == self._context.site
        return is_in_reach and now_ns - peer.last_offer_ns >= intervals.since_last_offer_ns

    def _seems_too_slow(self, peer: PeerRecord, group: FrameGroup) -> bool:
        """Returns whether *peer* would need more than half of the time from capture to deadline."""
        cost_ns = self._context.costs.estimate_ns(peer, (group.model, group.items))
        return 2 * cost_ns > group.deadline_ns - group.captured_ns

    def _send(self, peer: PeerRecord, group: FrameGroup, now_ns: int) -> None:
        context = self._context
        remaining_ns = group.deadline_ns - now_ns
        offer = Offer(
            number=context.next_offer_number(),
            model=group.model,
            variant=0,
            items=group.items,
            left_ns=remaining_ns,
            arrive_ns=remaining_ns,
            payload_bytes=0,
            served=context.demand.served_share(group.model, now_ns),
        )

        peer.last_offer_ns = now_ns
        self._open_probes[offer.number] = _Probe(peer, group, now_ns)
        context.send_message(peer.number, offer.pack(), now_ns)
        context.call_at(now_ns + _REPLY_TIMEOUT_NS, self._forget_probe, offer.number)

    def _forget_probe(self, number: int, now_ns: int) -> None:
        self._open_probes.pop(number, None)
