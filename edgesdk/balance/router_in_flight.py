"""Tracks the frame groups that this node has sent to peers."""

from __future__ import annotations

from collections.abc import Callable

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import CancelGroup, FrameGroup, SendGroup
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import CancelOffer
from edgesdk.balance.router_queue import PendingGroup, SentOffer
from edgesdk.support.time_units import MILLISECOND, SECOND

STALL_FORGIVEN = -1
"""Replaces a stall count once a timeout has been extended, so that it is not extended again."""
_GRACE_USED = 0.8
"""The share of a reservation's grace period by which this node may be late with the data."""
_RELIABLE = 0.6
"""An overdue response indicates a slow link only if the peer's reliability is above this value."""


class InFlightGroups:
    """Tracks offloaded groups until they return, fail, or outlast their reservation.

    reroute: called with (group, now) for each group that ended without results.
    freed: called with the current time whenever link capacity is freed.
    run_here: runs a group locally if it fits.
    """

    def __init__(
        self,
        context: BalancerContext,
        *,
        reroute: Callable[[PendingGroup, int], None],
        freed: Callable[[int], None],
        run_here: Callable[[FrameGroup, int], bool],
    ) -> None:
        self._context = context
        self._reroute, self._freed, self._run_here = reroute, freed, run_here
        self._pending: dict[int, PendingGroup] = {}
        self.count = self.served = self.overdue = 0

    def send(self, pending: PendingGroup, sent: SentOffer, queued_ns: int, now_ns: int) -> None:
        """Sends the group to the peer that accepted *sent*. Its last byte leaves in *queued_ns*."""
        context, congestion = self._context, self._context.congestion
        group, peer = pending.group, sent.peer
        self._pending[group.id] = pending
        pending.step += 1
        pending.peer, pending.accepted, pending.accepted_ns = peer, sent, now_ns
        pending.sent_ns = None
        peer.in_flight += 1
        peer.count_call(group.payload_bytes, 1)
        pending.stalls = context.stalls
        leaves = congestion.start_delivery(peer.link, group.payload_bytes, now_ns, context.rng)
        # A delay that the peer announced must not count as link congestion.
        pending.expected_wire_ns = leaves + 2 * peer.latency_ns + sent.wait_ns
        excess = congestion.classes[peer.link].excess_ns
        arrive_by = now_ns + queued_ns + peer.latency_ns + excess + sent.wait_ns
        cost = context.costs.estimate_ns(peer, (group.model, group.items))
        pending.ends_ns = max(arrive_by, now_ns + sent.start_ns) + cost
        pending.work_ns = peer.in_flight * cost
        peer.add_debit(cost, now_ns)
        self.count += 1
        context.record_place(group.model, group.items, offloaded=True)
        context.actions.append(SendGroup(group, peer.number, sent.token, arrive_by, sent.ends_ns))
        timeout_ns = peer.latency_ns + max(
            20 * MILLISECOND, 3 * (peer.srtt_ns or 2 * peer.latency_ns)
        )
        pending.call_at(context, sent.ends_ns + timeout_ns, self._on_overdue)
        if group.interactive:
            pending.call_at(context, pending.ends_ns + timeout_ns, self._on_late)

    def ends(self) -> dict[int, int]:
        """Returns, by peer number, when each peer should have finished this node's groups."""
        end_by_peer: dict[int, int] = {}
        for pending in self._pending.values():
            if pending.peer is not None:
                number = pending.peer.number
                end_by_peer[number] = max(end_by_peer.get(number, 0), pending.ends_ns)
        return end_by_peer

    def group_finished(self, group_id: int, now_ns: int, wire_ns: int | None) -> None:
        """Completes a group unless it was abandoned; see :meth:`Balancer.group_finished`."""
        pending = self._pending.get(group_id)
        if pending is None or pending.peer is None:
            return
        self.served += 1
        group = pending.group
        pending.peer.record_success(now_ns)
        pending.peer.record_pace(now_ns - pending.accepted_ns, pending.work_ns)
        if group.interactive:
            pending.peer.record_early(pending.ends_ns + pending.peer.latency_ns - now_ns)
        self._context.demand.record(group.model, group.items, now_ns <= group.deadline_ns, now_ns)
        excess = None
        # After a stall of this node, the results may have waited in its socket.
        if wire_ns is not None and pending.stalls == self._context.stalls:
            excess = wire_ns - pending.expected_wire_ns
        self._remove(pending, excess, now_ns)

    def group_ready(self, group_id: int, now_ns: int) -> bool:
        """Returns whether to send a group's data now; see :meth:`Balancer.group_ready`."""
        pending = self._pending.get(group_id)
        if pending is None:
            return False
        assert pending.accepted is not None
        self._context.congestion.record_encoding(now_ns - pending.accepted_ns)
        if now_ns > pending.accepted.ready_ns + self._context.settings.grace_ns * _GRACE_USED:
            self._withdraw(pending, now_ns)
            return False
        pending.sent_ns = now_ns
        return True

    def group_failed(self, group_id: int, now_ns: int, own_fault: bool) -> None:
        pending = self._pending.get(group_id)
        if pending is None or pending.peer is None:
            return
        if own_fault:
            self._cancel_offer(pending, now_ns)
        elif self._was_punctual(pending):
            pending.peer.record_failure(now_ns)
        self._remove(pending, None, now_ns)
        self._reroute(pending, now_ns)

    def remove_peer(self, peer: PeerRecord, now_ns: int) -> None:
        for pending in [pending for pending in self._pending.values() if pending.peer is peer]:
            self._context.actions.append(CancelGroup(pending.group, peer.number, "left"))
            self._remove(pending, None, now_ns)
            self._reroute(pending, now_ns)

    def _was_punctual(self, pending: PendingGroup) -> bool:
        """Returns whether this node sent the data when it had promised to, and has not stalled."""
        assert pending.accepted is not None
        in_time = (pending.sent_ns or 0) <= pending.accepted.ready_ns
        return in_time and pending.stalls == self._context.stalls

    def _withdraw(self, pending: PendingGroup, now_ns: int) -> None:
        """Reroutes a group whose data this node did not have ready in time."""
        assert pending.peer is not None
        self._context.actions.append(CancelGroup(pending.group, pending.peer.number, "delayed"))
        self.group_failed(pending.group.id, now_ns, own_fault=True)

    def _cancel_offer(self, pending: PendingGroup, now_ns: int) -> None:
        """Releases the reservation, which the peer would hold against this node if it expired."""
        sent = pending.accepted
        assert sent is not None
        self._context.send_message(sent.peer.number, CancelOffer(sent.number).pack(), now_ns)

    def _on_late(self, pending: PendingGroup, now_ns: int) -> None:
        """Also runs a late interactive group locally, if there is still time.

        The first result wins. The peer may be frozen or merely slow, so it is not penalized.
        """
        if self._run_here(pending.group, now_ns):
            self._remove(pending, None, now_ns, believed=False)

    def _on_overdue(self, pending: PendingGroup, now_ns: int) -> None:
        """Abandons a peer whose reservation has ended, and reroutes the group."""
        context, group, peer = self._context, pending.group, pending.peer
        assert peer is not None
        if pending.sent_ns is None:
            self._withdraw(pending, now_ns)
            return
        if pending.stalls not in (STALL_FORGIVEN, context.stalls):
            pending.stalls = STALL_FORGIVEN
            pending.call_at(
                context, now_ns + max(20 * MILLISECOND, 3 * peer.srtt_ns), self._on_overdue
            )
            return
        # If the peer is reliable, the link must be slow. An unreliable peer is no evidence of
        # congestion, and must not throttle offloading to other peers.
        congestion = context.congestion
        congestion.record_overdue(peer.link, peer.number, now_ns)
        believed = peer.reliability > _RELIABLE or congestion.classes[peer.link].is_slow(now_ns)
        peer.record_failure(now_ns)
        peer.avoid_until(now_ns + SECOND)
        self.overdue += 1
        excess = group.deadline_ns - group.captured_ns
        self._remove(pending, excess, now_ns, overdue=True, believed=believed)
        context.actions.append(CancelGroup(group, peer.number))
        self._reroute(pending, now_ns)

    def _remove(
        self,
        pending: PendingGroup,
        excess_ns: int | None,
        now_ns: int,
        *,
        overdue: bool = False,
        believed: bool = True,
    ) -> None:
        peer, group = pending.peer, pending.group
        assert peer is not None
        del self._pending[group.id]
        pending.peer = pending.accepted = None
        peer.in_flight -= 1
        peer.count_call(group.payload_bytes, -1)
        pending.step += 1
        settings, congestion = self._context.settings, self._context.congestion
        if believed:
            allowed = int((group.deadline_ns - group.captured_ns) * settings.excess)
            allowed = max(allowed, settings.least_excess_ns)
            congestion.finish_delivery(
                peer.link, excess_ns=excess_ns, allowed_ns=allowed, now_ns=now_ns, presumed=overdue
            )
        else:
            congestion.abandon_delivery(peer.link)
        self._freed(now_ns)
