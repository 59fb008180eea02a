"""Admission control: accepts or rejects the frame groups that peers offer.

An *offer* describes a group without its frames. Accepting it makes a *reservation* of device time,
which the peer later *claims* by sending the frames with the token from the reply.

The group must pass the scheduler's exact insertion test, starting from the earliest arrival of its
data, and must not use the time that :mod:`edgesdk.balance.router_candidates` keeps free.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.balance.congestion import IncomingData, IngressQueue
from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import fits_buffer
from edgesdk.balance.messages import (
    ACCEPT,
    ALLOWANCE,
    BUFFER,
    BUSY,
    LINK,
    LOADING,
    NOT_RESIDENT,
    TOKEN_BYTES,
    VARIANT,
    Offer,
)
from edgesdk.balance.probes import is_probe
from edgesdk.balance.router_candidates import LocalExecution

if TYPE_CHECKING:
    from edgesdk.core.sched import Reservation


_MAX_EXPIRED_GRANTS = 256
_MAX_LOWERED_ALLOWANCES = 1024
"""The maximum number of senders for which a lowered allowance is stored."""
_MIN_TRUSTED_ALLOWANCE = 8
"""A peer with a lower allowance has wasted many reservations, so its offers reserve no receive
bandwidth: offers alone must not be able to block this node's link.
"""


class AdmissionDecision(NamedTuple):
    """The response to an offer, with fields as in :class:`~edgesdk.balance.messages.OfferReply`."""

    verdict: int
    ends_ns: int = 0
    cost_ns: int = 0
    token: bytes = b""
    wait_ns: int = 0


@dataclass(eq=False, slots=True)
class PeerReservation:
    """A reservation granted to a peer, held until its data arrives or it expires."""

    sender: int
    offer: Offer
    reservation: Reservation
    token: bytes
    incoming: IncomingData
    expires_ns: int
    deadline_ns: int


class AdmissionControl:
    """Accepts or rejects the offers of peers, and tracks the granted reservations.

    Every acceptance creates a reservation that expires. Its token can be used once, and only by the
    peer that received it. A peer's "allowance" is the number of reservations that it may hold at
    one time. Data that arrives after the expiry gets a new reservation if it still fits.
    """

    def __init__(self, context: BalancerContext, local_execution: LocalExecution) -> None:
        self._context = context
        self._fairness = local_execution.fairness
        self._local_reserves = local_execution.reserves
        self._grants_by_offer: dict[tuple[int, int], PeerReservation] = {}
        """The open reservations, by (sender, offer number)."""
        self._grants_by_token: dict[bytes, PeerReservation] = {}
        self._expired_grants: dict[bytes, PeerReservation] = {}
        """The latest reservations that have expired, by token. Their data may still arrive."""
        self._lowered_allowances: dict[int, int] = {}  # by sender
        self.ingress = IngressQueue(context.settings)
        self.accepted_count = 0
        self.refused_count = 0
        self.claimed_count = 0

    def decide(self, sender: int, offer: Offer, now_ns: int) -> AdmissionDecision:
        """Decides on *offer*, and reserves the time if it is accepted."""
        decision = self._decide(sender, offer, now_ns)
        if decision.verdict == ACCEPT:
            self.accepted_count += 1
        elif is_probe(offer):
            if self._context.spare.may_measure(offer.model, now_ns):
                self._context.local.measure(offer.model, now_ns)
        else:
            self.refused_count += 1
        return decision

    def claim(self, sender: int, token: bytes, now_ns: int) -> Reservation | None:
        """Returns the reservation granted to *sender* with *token*, or None if it is not valid."""
        if not self.has_reservation(sender, token):
            return None
        grant = self._grants_by_token.get(token)
        if grant is not None and grant.expires_ns < now_ns:
            self._expire(grant, now_ns)

        if token in self._expired_grants:
            grant = self._renew(self._expired_grants.pop(token), now_ns)
        elif grant is not None:
            self._forget(grant)
        if grant is None:
            return None

        self.ingress.record_arrival(now_ns)
        self._record_outcome(sender, now_ns, on_time=True)
        self.claimed_count += 1
        if not grant.offer.is_optional:
            cost_ns = self._context.local.cost_ns(grant.offer.model, grant.offer.items)
            self._context.record_work(grant.offer.model, cost_ns, now_ns)
        return grant.reservation

    def has_reservation(self, sender: int, token: bytes) -> bool:
        """Returns whether :meth:`claim` could succeed. Thread-safe: it only looks up keys."""
        grant = self._grants_by_token.get(token) or self._expired_grants.get(token)
        return grant is not None and grant.sender == sender

    def cancel(self, sender: int, number: int) -> None:
        """Releases the reservation for offer *number*, which *sender* no longer needs."""
        grant = self._grants_by_offer.get((sender, number))
        if grant is not None:
            self._release(grant)

    def remove_peer(self, sender: int) -> None:
        """Releases all reservations of *sender*."""
        grants = [grant for grant in self._grants_by_offer.values() if grant.sender == sender]
        for grant in grants:
            self._release(grant)
        self._expired_grants = {
            token: grant for token, grant in self._expired_grants.items() if grant.sender != sender
        }

    def _decide(self, sender: int, offer: Offer, now_ns: int) -> AdmissionDecision:
        local = self._context.local
        cost_ns = local.cost_ns(offer.model, offer.items)
        if not cost_ns:
            ready_ns = local.ready_ns(offer.model)
            if ready_ns is None:
                return AdmissionDecision(NOT_RESIDENT)
            return AdmissionDecision(LOADING, ends_ns=max(0, ready_ns - now_ns))

        refusal = self._refusal_before_scheduling(sender, offer)
        if refusal is not None:
            return AdmissionDecision(refusal, cost_ns=cost_ns)

        spare = self._context.spare
        left_ns = offer.left_ns - offer.arrive_ns
        if offer.is_optional:
            stream = sender, offer.stream
            if not spare.admit(offer.model, offer.items, stream, offer.weight, left_ns, now_ns):
                return AdmissionDecision(BUSY, cost_ns=cost_ns)
        else:
            self._fairness.record(offer.model, offer.served, offer.items, now_ns)
            if left_ns > cost_ns and not local.executor_number(offer.model):
                spare.expect_required(left_ns - cost_ns, now_ns)
        return self._schedule(sender, offer, cost_ns, now_ns)

    def _refusal_before_scheduling(self, sender: int, offer: Offer) -> int | None:
        """Returns the verdict for an offer that is refused whatever its times, or else None."""
        if offer.variant and self._context.local.variant(offer.model) != offer.variant:
            return VARIANT
        if is_probe(offer) or (sender, offer.number) in self._grants_by_offer:
            return BUSY
        grant_count = sum(1 for grant in self._grants_by_offer.values() if grant.sender == sender)
        if grant_count >= self._allowance(sender):
            return ALLOWANCE
        if not self._has_buffer(sender, offer.payload_bytes):
            return BUFFER
        return None

    def _schedule(self, sender: int, offer: Offer, cost_ns: int, now_ns: int) -> AdmissionDecision:
        """Accepts *offer* if both the network interface and a device have time for it."""
        offered_arrival_ns = now_ns + offer.arrive_ns
        incoming = self.ingress.fit(offered_arrival_ns, offer.payload_bytes)
        if incoming is None:
            return AdmissionDecision(LINK, cost_ns=cost_ns)

        promised_end_ns = self._promised_end_ns(offer, incoming.arrival_ns, cost_ns, now_ns)
        if promised_end_ns is None:
            return AdmissionDecision(BUSY, cost_ns=cost_ns)
        reservation = self._context.local.reserve(
            offer.model,
            offer.items,
            release_ns=incoming.arrival_ns,
            deadline_ns=promised_end_ns,
            now_ns=now_ns,
        )
        if reservation is None:
            return AdmissionDecision(BUSY, cost_ns=cost_ns)

        token = self._grant(sender, offer, reservation, incoming, now_ns + offer.left_ns)
        self._context.group_rate.add(1, now_ns)
        return AdmissionDecision(
            ACCEPT,
            ends_ns=max(0, promised_end_ns - now_ns),
            cost_ns=cost_ns,
            token=token,
            wait_ns=incoming.arrival_ns - offered_arrival_ns,
        )

    def _promised_end_ns(
        self, offer: Offer, arrival_ns: int, cost_ns: int, now_ns: int
    ) -> int | None:
        """Returns the end to promise for the offered group, or None if it does not fit.

        The promise lies between the expected end and the deadline: see ``settings.end_tightening``.
        """
        local = self._context.local
        deadline_ns = now_ns + offer.left_ns
        if arrival_ns + cost_ns > deadline_ns:
            return None

        expected_end_ns = local.quote(
            offer.model, offer.items, release_ns=arrival_ns, deadline_ns=deadline_ns, now_ns=now_ns
        )
        local_reserve = self._local_reserves[local.executor_number(offer.model)]
        gap_ns = max(self._fairness.gap_ns(offer.model, now_ns), local_reserve.gap_ns(now_ns))
        if expected_end_ns is None or expected_end_ns > deadline_ns - gap_ns:
            return None

        slack_ns = deadline_ns - expected_end_ns
        return deadline_ns - int(slack_ns * self._context.settings.end_tightening)

    def _grant(
        self,
        sender: int,
        offer: Offer,
        reservation: Reservation,
        incoming: IncomingData,
        deadline_ns: int,
    ) -> bytes:
        """Holds *reservation* for *sender* until it expires, and returns the token for it."""
        context = self._context
        token = context.rng.getrandbits(8 * TOKEN_BYTES).to_bytes(TOKEN_BYTES, "big")
        expires_ns = incoming.arrival_ns + context.settings.grace_ns
        grant = PeerReservation(
            sender, offer, reservation, token, incoming, expires_ns, deadline_ns
        )

        if self._allowance(sender) >= _MIN_TRUSTED_ALLOWANCE:
            self.ingress.add(incoming)
        self._grants_by_offer[sender, offer.number] = grant
        self._grants_by_token[token] = grant
        context.call_at(expires_ns, self._expire, grant, lambda: token in self._grants_by_token)
        return token

    def _has_buffer(self, sender: int, payload_bytes: int) -> bool:
        """Returns whether *payload_bytes* fit beside the data that is held or expected here."""
        sender_bytes, total_bytes = self._context.local.held_bytes(sender)
        for grant in self._grants_by_offer.values():
            total_bytes += grant.offer.payload_bytes
            if grant.sender == sender:
                sender_bytes += grant.offer.payload_bytes
        capacity_bytes = self._context.settings.buffer_bytes
        return fits_buffer(payload_bytes, sender_bytes, total_bytes, capacity_bytes)

    def _allowance(self, sender: int) -> int:
        return self._lowered_allowances.get(sender, self._context.settings.reservations_a_peer)

    def _expire(self, grant: PeerReservation, now_ns: int) -> None:
        self._record_outcome(grant.sender, now_ns, on_time=False)
        if len(self._expired_grants) >= _MAX_EXPIRED_GRANTS:
            oldest_token = next(iter(self._expired_grants))
            del self._expired_grants[oldest_token]
        self._expired_grants[grant.token] = grant
        self._release(grant)

    def _renew(self, grant: PeerReservation, now_ns: int) -> PeerReservation | None:
        """Reserves time again for an expired *grant*. Returns None if its group does not fit.

        The data has crossed the link by now, so a refusal would waste the scarcer resource.
        """
        local = self._context.local
        offer = grant.offer._replace(left_ns=grant.deadline_ns - now_ns)
        cost_ns = local.cost_ns(offer.model, offer.items)
        if not cost_ns or (offer.variant and local.variant(offer.model) != offer.variant):
            return None
        end_ns = self._promised_end_ns(offer, now_ns, cost_ns, now_ns)
        if end_ns is None:
            return None
        reservation = local.reserve(
            offer.model, offer.items, release_ns=now_ns, deadline_ns=end_ns, now_ns=now_ns
        )
        if reservation is None:
            return None

        # The sender has not wasted the reservation after all.
        if grant.sender in self._lowered_allowances:
            self._lowered_allowances[grant.sender] *= 2
        return replace(grant, reservation=reservation)

    def _record_outcome(self, sender: int, now_ns: int, *, on_time: bool) -> None:
        """Records whether *sender* claimed a reservation *on_time*, and adjusts its allowance.

        The allowance is halved for each reservation that is neither used nor cancelled, so that no
        peer can starve this node's own frames.
        """
        self._context.congestion.record_arrival(sender, now_ns, on_time=on_time)

        full_allowance = self._context.settings.reservations_a_peer
        allowance = self._lowered_allowances.pop(sender, full_allowance)
        allowance = allowance + 1 if on_time else max(1, allowance // 2)
        if allowance < full_allowance:
            self._lowered_allowances[sender] = allowance
            if len(self._lowered_allowances) > _MAX_LOWERED_ALLOWANCES:
                oldest_sender = next(iter(self._lowered_allowances))
                del self._lowered_allowances[oldest_sender]

    def _release(self, grant: PeerReservation) -> None:
        self._forget(grant)
        self._context.local.cancel(grant.reservation)

    def _forget(self, grant: PeerReservation) -> None:
        self.ingress.remove(grant.incoming)
        del self._grants_by_offer[grant.sender, grant.offer.number]
        del self._grants_by_token[grant.token]
