"""The load balancer of one node, which combines the components of the policy.

Real nodes and the simulator use this same class. It has no clock, socket or thread: every call
takes the caller's monotonic ``now_ns``. After each call, the caller executes the actions from
:meth:`Balancer.take_actions` and checks :attr:`Balancer.next_timer_ns`. Not thread-safe.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import TYPE_CHECKING

from edgesdk.balance.admission import AdmissionControl
from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import MAX_CALLS, Action, FrameGroup, LocalScheduler, Reach, key_of
from edgesdk.balance.ladder import Pressure
from edgesdk.balance.membership import DigestBroadcast, Membership
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import (
    ACCEPT,
    KEYS_IN_REPLY,
    KEYS_MAX,
    CancelOffer,
    Digest,
    DigestMessage,
    ExchangeMessage,
    Offer,
    OfferReply,
    UnwatchMessage,
    WatchMessage,
    unpack,
)
from edgesdk.balance.placement import ModelPlacement
from edgesdk.balance.probes import SpeedProbes
from edgesdk.balance.router import OffloadRouter
from edgesdk.balance.router_candidates import LocalExecution, PeerSelector
from edgesdk.balance.settings import Settings
from edgesdk.support.time_units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.core.sched import Reservation

_JUST_NOW_NS = 3 * SECOND
_MOSTLY = 0.6
_SHARED_NS = 2 * SECOND
"""How long after a reservation for shared work this node's devices count as shared."""
_STALL_NS = 20 * MILLISECOND
"""A timer that fires this late indicates that this node stalled."""


class Balancer:
    """Routes one node's frame groups and responds to the offers of its peers."""

    def __init__(
        self,
        settings: Settings,
        *,
        node: int,
        site: int,
        service_class: int,
        local: LocalScheduler,
        rng: random.Random,
    ) -> None:
        """Creates the balancer for *node* (the u32 in its certificate) at *site* (a u16).

        Nodes with the same *service_class* (0 to 255) are assumed to be equally fast until they
        report otherwise. *rng* also generates the tokens that peers must present with their data,
        so a real node passes :class:`random.SystemRandom` and the simulator a seeded generator.
        """
        self._context = context = BalancerContext(
            settings, node=node, site=site, service_class=service_class, local=local, rng=rng
        )
        self.pressure: Pressure | None = None
        """The state of this node's ladders, as sent to peers. None if it has no ladders."""
        self._incarnation = context.rng.getrandbits(16)
        self._sequence = 0
        self._membership = membership = Membership(context, self._digest)
        self._broadcast = DigestBroadcast(context, membership)
        self._placement = ModelPlacement(context, membership)
        self._local_execution = LocalExecution(context)
        self._admission = AdmissionControl(context, self._local_execution)
        self._selector = selector = PeerSelector(context, membership)
        self._probes = SpeedProbes(context, membership)
        self._router = OffloadRouter(context, selector, self._local_execution, self._probes)
        self._started = False
        self._shared_ns = -_SHARED_NS

    def add_peer(
        self,
        number: int,
        *,
        site: int,
        now_ns: int,
        address: bytes = b"",
        max_calls: int = MAX_CALLS,
    ) -> None:
        """Records that node *number* is authenticated and reachable, possibly after an outage.

        *site* is a u16. *address* is opaque to the balancer and may be forwarded to peers.
        *max_calls* is the number of groups that the transport can have in flight to it.
        """
        self._start(now_ns)
        if number != self._context.node:
            self._membership.add(number, site, address, now_ns)
            self._membership.members[number].max_calls = max_calls

    def set_link_rate(self, bits_per_second: float) -> None:
        """Replaces ``settings.nic_bps`` by the rate that was measured or read."""
        ns_a_byte = 8e9 / bits_per_second
        self._context.congestion.ns_a_byte = self._admission.ingress.ns_a_byte = ns_a_byte

    def remove_peer(self, number: int, now_ns: int) -> None:
        """Removes node *number*, which is unreachable or was removed from the cluster.

        The groups that were offloaded to it are rerouted immediately.
        """
        peer = self._membership.remove(number, now_ns)
        if peer is not None:
            self._admission.remove_peer(number)
            self._router.remove_peer(peer, now_ns)

    def peers(self) -> Mapping[int, PeerRecord]:
        """Returns the reachable nodes by number. Read this live table under the caller's lock."""
        return self._membership.members

    def watched_peers(self) -> Mapping[int, PeerRecord]:
        """Returns the :meth:`peers` whose state this node tracks. Only they receive offers."""
        return self._membership.watched

    def pressures(self, now_ns: int) -> list[Pressure]:
        """Returns the load pressure of the watched peers that have reported it recently."""
        oldest = now_ns - _JUST_NOW_NS
        return [
            peer.digest.pressure._replace(busy=peer.digest.utilisation)
            for peer in self._membership.watched.values()
            if peer.digest is not None and peer.digest.pressure and peer.last_message_ns > oldest
        ]

    def route(self, group: FrameGroup, now_ns: int) -> None:
        """Decides where *group* runs.

        The result is one :class:`RunLocally` or :class:`DropGroup` action, or a :class:`SendGroup`
        with the further calls that it describes.
        """
        self._start(now_ns)
        self._membership.require_model(key_of(group.model), now_ns)
        local_only = not self._selector.has_holder(group.model, group.variant, group.reach)
        if group.interactive or not local_only:
            self._shared_ns = now_ns
        self._router.route(group, now_ns)
        if group.interactive:
            self._probes.consider(group, now_ns)
        else:
            self._probes.recheck_distant(group, now_ns)
        self._broadcast.demand_changed(now_ns)

    def is_overloaded(self, model: int, now_ns: int) -> bool:
        """Returns whether frames of *model* are being shed.

        The caller should then route each at once, and not spend work on collecting a group.
        """
        return self._router.overload.is_overloaded(model, now_ns)

    def offload_cost_ns(self, model: int) -> int:
        """Returns one frame's cost on the fastest peer, if most frames of *model* are offloaded.

        Otherwise, or if no cost is known, it returns 0.
        """
        if self._context.offloaded.get(model, 0.0) < _MOSTLY:
            return 0
        holders = self._membership.holders(key_of(model))
        costs = (self._context.costs.estimate_ns(peer, (model, 1)) for peer in holders)
        return min(filter(None, costs), default=0)

    def has_holder(self, model: int, variant: int, reach: Reach) -> bool:
        """Returns whether a known peer could run a group; the arguments are as in FrameGroup."""
        return self._selector.has_holder(model, variant, reach)

    def is_alone(self, model: int, variant: int, reach: Reach, now_ns: int) -> bool:
        """Returns whether a group needs no routing: no peer can run it, and no shared work has
        reserved time here recently.

        The caller may then queue it like a standalone node, and call :meth:`ended_alone`.
        """
        return now_ns - self._shared_ns >= _SHARED_NS and not self.has_holder(model, variant, reach)

    def ended_alone(self, model: int, items: int, served: bool, now_ns: int) -> None:
        """Records *items* images that were not routed, so that peers learn of unmet demand."""
        context = self._context
        self._start(now_ns)
        self._membership.require_model(key_of(model), now_ns)
        context.demand.record(model, items, served, now_ns)
        if served:
            context.record_use(model, items * context.local.cost_ns(model, 1), now_ns)
        self._broadcast.demand_changed(now_ns)

    def group_ready(self, group_id: int, now_ns: int) -> bool:
        """Records that the data of a :class:`SendGroup` is encoded. Returns whether to send it.

        If this node took too long for the reservation, the group is cancelled and placed again,
        which counts against neither the peer nor the link.
        """
        return self._router.in_flight.group_ready(group_id, now_ns)

    def group_finished(self, group_id: int, now_ns: int, *, wire_ns: int | None) -> None:
        """Records that a peer returned the results of a group.

        *wire_ns* is the transfer time of the data and the results, including queueing, or None if
        it was not measured.
        """
        self._router.in_flight.group_finished(group_id, now_ns, wire_ns)
        self._router.overload.drain(now_ns)

    def group_failed(self, group_id: int, now_ns: int, *, own_fault: bool = False) -> None:
        """Places a group again that came back without results.

        With *own_fault*, this node did not send it or not in time, and the peer is not blamed.
        """
        self._router.in_flight.group_failed(group_id, now_ns, own_fault)

    def models_changed(self, now_ns: int) -> None:
        """Notifies this node's watchers that a model was loaded or unloaded."""
        if self._started:
            self._broadcast.models_changed(now_ns)

    def receive(self, sender: int, data: bytes, now_ns: int) -> None:
        """Handles a message from *sender*, which the transport has authenticated.

        Messages from nodes that were not passed to :meth:`add_peer` are ignored. Raises
        MessageError, without changing any state, if *data* is not a valid message.
        """
        message = unpack(data)
        peer = self._membership.members.get(sender)
        if peer is None or message is None:
            return
        if isinstance(message, Offer):
            verdict, ends, cost, token, wait = self._admission.decide(sender, message, now_ns)
            if verdict == ACCEPT:
                self._shared_ns = now_ns
            digest = self._digest(now_ns, KEYS_IN_REPLY)
            reply = OfferReply(message.number, verdict, ends, cost, token, digest, wait)
            if digest.complete:
                peer.last_digest_sent_ns = (
                    now_ns  # the reply carries the digest, so the next one can wait
                )
            self._context.send_message(sender, reply.pack(), now_ns)
        elif isinstance(message, OfferReply):
            self._membership.update_digest(peer, message.digest, now_ns)
            self._router.on_reply(peer, message, now_ns)
        elif isinstance(message, CancelOffer):
            self._admission.cancel(sender, message.number)
        elif isinstance(message, DigestMessage):
            self._membership.update_digest(peer, message.digest, now_ns)
        elif isinstance(message, WatchMessage):
            self._membership.on_watch(peer, now_ns)
        elif isinstance(message, UnwatchMessage):
            self._membership.on_unwatch(peer, now_ns)
        elif isinstance(message, ExchangeMessage):
            self._membership.on_exchange(peer, message, now_ns)

    def claim(self, sender: int, token: bytes, now_ns: int) -> Reservation | None:
        """Returns the reservation for which *sender* was given *token*. A token is valid once.

        The caller then claims the reservation in the scheduler with the received data. Returns None
        if the token is unknown, expired, already used, or belongs to another node.
        """
        return self._admission.claim(sender, token, now_ns)

    def has_reservation(self, sender: int, token: bytes) -> bool:
        """Returns whether :meth:`claim` could succeed. Safe to call without the caller's lock."""
        return self._admission.has_reservation(sender, token)

    def run_timers(self, now_ns: int) -> None:
        """Runs the timers that are due. Late timers count as a stall of this node."""
        due = self.next_timer_ns
        if due is not None and now_ns - due > _STALL_NS:
            self.report_stall()
        self._context.run_timers(now_ns)

    @property
    def next_timer_ns(self) -> int | None:
        """When to call :meth:`run_timers` next, or None if no timer is pending."""
        return self._context.next_timer_ns

    def report_stall(self) -> None:
        """Records that this node stalled.

        The timeouts of peers that appear silent or late are extended once before they are avoided.
        """
        self._context.stalls += 1

    def take_actions(self) -> list[Action]:
        """Returns the pending actions in execution order. Each action is returned once."""
        actions, self._context.actions = self._context.actions, []
        return actions

    def counters(self) -> dict[str, int]:
        """Returns cumulative counters.

        This node's groups are ``kept`` locally or ``delivered`` to peers, where they are ``served``
        or become ``overdue``. Offers from peers are ``accepted`` or ``refused``, and ``claimed``
        when their data arrives.
        """
        in_flight, admission = self._router.in_flight, self._admission
        return {
            "kept": self._local_execution.local_groups,
            "delivered": in_flight.count,
            "served": in_flight.served,
            "overdue": in_flight.overdue,
            "accepted": admission.accepted,
            "refused": admission.refused,
            "claimed": admission.claimed,
        }

    def refusals(self) -> dict[int, dict[str, int]]:
        """Returns how many of this node's offers each peer has not accepted, by reason."""
        return {number: dict(reasons) for number, reasons in self._context.refusals.items()}

    def _start(self, now_ns: int) -> None:
        if not self._started:
            self._started = True
            self._membership.start(now_ns)
            self._placement.start(now_ns)

    def _digest(self, now_ns: int, max_residents: int = KEYS_MAX) -> Digest:
        context = self._context
        local = context.local
        residents = [*local.residents(), *local.installed()]
        missed, rate, served = context.demand.worst_served(now_ns)
        loading, ready = self._placement.loading(now_ns)
        self._sequence = (self._sequence + 1) & 0xFFFF
        return Digest(
            self._incarnation,
            self._sequence,
            local.backlog_ns(now_ns),
            context.site,
            context.service_class,
            len(residents),
            local.utilisation(),
            missed & 0xFFFF,
            rate,
            served,
            loading & 0xFFFF,
            max(0, ready - now_ns) if loading else 0,
            tuple([model & 0xFFFF for model in residents[:max_residents]]),
            self.pressure,
        )
