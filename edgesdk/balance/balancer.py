"""The load balancer of one node, which combines the components of the policy.

A node that should not run a frame group itself sends *offers*, which ask peers to finish the group
by its deadline. A peer that can makes a *reservation* of device time and replies with a *token*,
which the group's data must carry. Nodes know of each other's load and models from *digests*, which
each sends to the peers that *watch* it.

Real nodes and the simulator use this same class. It has no clock, socket or thread: every call
takes the caller's monotonic ``now_ns``. After each call, the caller executes the actions from
:meth:`Balancer.take_actions` and checks :attr:`Balancer.next_timer_ns`. Not thread-safe.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from edgesdk.balance.admission import AdmissionControl
from edgesdk.balance.congestion import ns_per_byte_at
from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import (
    MAX_CALLS,
    Action,
    FrameGroup,
    LocalScheduler,
    Reach,
    SpareCapacity,
    key_of,
)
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

_MAX_PRESSURE_AGE_NS = 3 * SECOND
_MOSTLY_OFFLOADED_SHARE = 0.6
_SHARED_WORK_MEMORY_NS = 2 * SECOND
"""How long this node's devices count as shared after *shared work*: a peer's group, an interactive
group, or a group that a peer could run."""
_STALL_NS = 20 * MILLISECOND
"""A timer that fires this late indicates that this node *stalled*: it did not run for a while."""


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
        delivered_share: Callable[[int], float] | None = None,
        spare: SpareCapacity | None = None,
    ) -> None:
        """Creates the balancer for *node* (the u32 in its certificate) at *site* (a u16).

        Nodes with the same *service_class* (0 to 255) are assumed to be equally fast until they
        report otherwise. *rng* also generates the tokens that peers must present with their data,
        so a real node passes :class:`random.SystemRandom` and the simulator a seeded generator.

        *delivered_share* returns the share of a sent group's bytes, 0 to 1, that has reached the
        peer's machine. It takes the group's id, and must not block. Without it, a slow link is
        noticed only from the results. Without *spare*, this node runs no optional groups.
        """
        context = BalancerContext(
            settings,
            node=node,
            site=site,
            service_class=service_class,
            local=local,
            rng=rng,
            delivered_share=delivered_share,
            spare=spare,
        )
        self._context = context
        self.pressure: Pressure | None = None
        """This node's load, as reported to peers for graceful degradation. The caller sets it if
        an application here can degrade."""
        self._incarnation = context.rng.getrandbits(16)
        self._digest_sequence = 0
        self._is_started = False
        self._last_shared_work_ns = -_SHARED_WORK_MEMORY_NS

        self._membership = Membership(context, self._digest)
        self._broadcast = DigestBroadcast(context, self._membership)
        self._placement = ModelPlacement(context, self._membership)
        self._local_execution = LocalExecution(context)
        self._admission = AdmissionControl(context, self._local_execution)
        self._selector = PeerSelector(context, self._membership)
        self._probes = SpeedProbes(context, self._membership)
        self._router = OffloadRouter(context, self._selector, self._local_execution, self._probes)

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
        ns_per_byte = ns_per_byte_at(bits_per_second)
        self._context.congestion.ns_per_byte = ns_per_byte
        self._admission.ingress.ns_per_byte = ns_per_byte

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
        oldest_ns = now_ns - _MAX_PRESSURE_AGE_NS
        pressures = []
        for peer in self._membership.watched.values():
            digest = peer.digest
            if digest is not None and digest.pressure and peer.last_message_ns > oldest_ns:
                pressures.append(digest.pressure._replace(busy=digest.utilisation))
        return pressures

    def route(self, group: FrameGroup, now_ns: int) -> None:
        """Decides where *group* runs.

        The result is one :class:`RunLocally` or :class:`DropGroup` action, or a :class:`SendGroup`
        with the further calls that it describes.
        """
        self._start(now_ns)
        self._membership.require_model(key_of(group.model), now_ns)
        has_holder = self._selector.has_holder(group.model, group.variant, group.reach)
        if has_holder or group.interactive or group.is_optional:
            self._last_shared_work_ns = now_ns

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
        if self._context.offloaded_shares.get(model, 0.0) < _MOSTLY_OFFLOADED_SHARE:
            return 0
        holders = self._membership.holders(key_of(model))
        costs_ns = (self._context.costs.estimate_ns(peer, (model, 1)) for peer in holders)
        return min((cost_ns for cost_ns in costs_ns if cost_ns), default=0)

    def has_holder(self, model: int, variant: int, reach: Reach) -> bool:
        """Returns whether a known peer could run a group; the arguments are as in FrameGroup."""
        return self._selector.has_holder(model, variant, reach)

    def seek_holder(self, model: int, reach: Reach, now_ns: int) -> bool:
        """Returns whether a known peer holds *model*, and keeps its holders in the view."""
        self._membership.require_model(key_of(model), now_ns)
        return self.has_holder(model, 0, reach)

    def is_alone(self, model: int, variant: int, reach: Reach, now_ns: int) -> bool:
        """Returns whether a group needs no routing.

        That is so if no peer can run it, and no shared work has reserved time here recently. The
        caller may then queue it like a standalone node, and call :meth:`ended_alone`.
        """
        is_shared = now_ns - self._last_shared_work_ns < _SHARED_WORK_MEMORY_NS
        return not is_shared and not self.has_holder(model, variant, reach)

    def ended_alone(self, model: int, items: int, served: bool, now_ns: int) -> None:
        """Records *items* images that were not routed, so that peers learn of unmet demand."""
        context = self._context
        self._start(now_ns)
        self._membership.require_model(key_of(model), now_ns)
        context.demand.record(model, items, served, now_ns)
        if served:
            context.record_work(model, items * context.local.cost_ns(model, 1), now_ns)
        self._broadcast.demand_changed(now_ns)

    def group_ready(self, group_id: int, now_ns: int) -> bool:
        """Records that the data of a :class:`SendGroup` is encoded. Returns whether to send it.

        If this node took too long for the reservation, the group is cancelled and rerouted,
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
        """Reroutes an offloaded group that has ended without results.

        *own_fault* means that this node sent the data late or not at all. The peer is then not
        blamed.
        """
        self._router.in_flight.group_failed(group_id, now_ns, own_fault)

    def models_changed(self, now_ns: int) -> None:
        """Notifies this node's watchers that a model was loaded or unloaded."""
        if self._is_started:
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
            self._answer_offer(peer, message, now_ns)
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
        if the token is unknown, already used, or belongs to another node, or if the reservation has
        expired and the group does not fit any more.
        """
        return self._admission.claim(sender, token, now_ns)

    def has_reservation(self, sender: int, token: bytes) -> bool:
        """Returns whether :meth:`claim` could succeed. Safe to call without the caller's lock."""
        return self._admission.has_reservation(sender, token)

    def run_timers(self, now_ns: int) -> None:
        """Runs the timers that are due. Late timers count as a stall of this node."""
        due_ns = self.next_timer_ns
        if due_ns is not None and now_ns - due_ns > _STALL_NS:
            self.report_stall()
        self._context.run_timers(now_ns)

    @property
    def next_timer_ns(self) -> int | None:
        """When to call :meth:`run_timers` next, or None if no timer is pending."""
        return self._context.next_timer_ns

    def report_stall(self) -> None:
        """Records that this node did not run for a while.

        Replies and results may be waiting in its sockets, so each running timeout is extended once
        before the peer is blamed.
        """
        self._context.stall_count += 1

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
        in_flight = self._router.in_flight
        return {
            "kept": self._local_execution.group_count,
            "delivered": in_flight.sent_count,
            "served": in_flight.served_count,
            "overdue": in_flight.overdue_count,
            "accepted": self._admission.accepted_count,
            "refused": self._admission.refused_count,
            "claimed": self._admission.claimed_count,
        }

    def refusals(self) -> dict[int, dict[str, int]]:
        """Returns how many of this node's offers each peer has not accepted, by reason."""
        return {number: dict(reasons) for number, reasons in self._context.refusals.items()}

    def _start(self, now_ns: int) -> None:
        """Starts the periodic tasks on the first call."""
        if not self._is_started:
            self._is_started = True
            self._membership.start(now_ns)
            self._placement.start(now_ns)

    def _answer_offer(self, peer: PeerRecord, offer: Offer, now_ns: int) -> None:
        decision = self._admission.decide(peer.number, offer, now_ns)
        if decision.verdict == ACCEPT:
            self._last_shared_work_ns = now_ns

        digest = self._digest(now_ns, KEYS_IN_REPLY)
        if digest.complete:
            peer.last_digest_sent_ns = now_ns  # so the next regular digest can wait
        reply = OfferReply(
            number=offer.number,
            verdict=decision.verdict,
            ends_ns=decision.ends_ns,
            cost_ns=decision.cost_ns,
            token=decision.token,
            digest=digest,
            wait_ns=decision.wait_ns,
        )
        self._context.send_message(peer.number, reply.pack(), now_ns)

    def _digest(self, now_ns: int, max_keys: int = KEYS_MAX) -> Digest:
        """Builds this node's next digest, which lists at most *max_keys* of its models."""
        context = self._context
        local = context.local
        models = [*local.residents(), *local.installed()]
        missed_model, missed_rate, served_share = context.demand.worst_served(now_ns)
        loading_model, ready_ns = self._placement.loading(now_ns)

        self._digest_sequence = (self._digest_sequence + 1) & 0xFFFF
        return Digest(
            incarnation=self._incarnation,
            sequence=self._digest_sequence,
            backlog_ns=local.backlog_ns(now_ns),
            site=context.site,
            service_class=context.service_class,
            residents=len(models),
            utilisation=context.required_utilisation(now_ns),
            missed=key_of(missed_model),
            missed_rate=missed_rate,
            served=served_share,
            loading=key_of(loading_model),
            ready_ns=max(0, ready_ns - now_ns) if loading_model else 0,
            keys=tuple([key_of(model) for model in models[:max_keys]]),
            pressure=self.pressure,
        )
