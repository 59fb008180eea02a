"""Admission control: accepts or rejects the frame groups that peers offer.

An offer must pass the scheduler's exact insertion test, starting from the earliest arrival of its
data, and must not use the time reserved by :mod:`edgesdk.balance.router_candidates`.
"""

from __future__ import annotations

from dataclasses import dataclass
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
    VARIANT,
    Offer,
)
from edgesdk.balance.probes import is_probe
from edgesdk.balance.router_candidates import LocalExecution

if TYPE_CHECKING:
    from edgesdk.core.sched import Reservation


_SENDERS_LIMITED = 1024
"""The maximum number of senders for which a lowered limit is stored."""
_TRUSTED = 8
"""A number of concurrent reservations. A peer with a lower limit has wasted many, so its offers
reserve no receive bandwidth: offers alone must not be able to block this node's link.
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
    until_ns: int


class AdmissionControl:
    """Accepts or rejects the offers of peers, and tracks the granted reservations.

    Every acceptance creates a reservation that expires. Its token can be used once, and only by the
    peer that received it.
    """

    def __init__(self, context: BalancerContext, local_execution: LocalExecution) -> None:
        self._context = context
        self._fairness, self._reserves = local_execution.fairness, local_execution.reserves
        self._granted: dict[tuple[int, int], PeerReservation] = {}  # by sender and offer
        self._by_token: dict[bytes, PeerReservation] = {}
        self._room: dict[int, int] = {}
        self.ingress = IngressQueue(context.settings)
        self.accepted = self.refused = self.claimed = 0

    def decide(self, sender: int, offer: Offer, now_ns: int) -> AdmissionDecision:
        """Decides on *offer*, and reserves the time if it is accepted."""
        decision = self._decide(sender, offer, now_ns)
        if decision.verdict == ACCEPT:
            self.accepted += 1
        elif is_probe(offer):
            self._context.local.measure(offer.model, now_ns)
        else:
            self.refused += 1
        return decision

    def _decide(self, sender: int, offer: Offer, now_ns: int) -> AdmissionDecision:
        local, settings = self._context.local, self._context.settings
        model, items = offer.model, offer.items
        cost = local.cost_ns(model, items)
        if not cost:
            ready = local.ready_ns(model)
            if ready is None:
                return AdmissionDecision(NOT_RESIDENT)
            return AdmissionDecision(LOADING, max(0, ready - now_ns))
        if offer.variant and local.variant(model) != offer.variant:
            return AdmissionDecision(VARIANT, cost_ns=cost)
        busy = AdmissionDecision(BUSY, cost_ns=cost)
        room = self._room.get(sender, settings.reservations_a_peer)
        if is_probe(offer) or (sender, offer.number) in self._granted:
            return busy
        if sum(number == sender for number, _ in self._granted) >= room:
            return AdmissionDecision(ALLOWANCE, cost_ns=cost)
        if not self._has_buffer(sender, offer.payload_bytes):
            return AdmissionDecision(BUFFER, cost_ns=cost)
        self._fairness.record(model, offer.served, items, now_ns)
        incoming = self.ingress.fit(now_ns + offer.arrive_ns, offer.payload_bytes)
        deadline = now_ns + offer.left_ns
        if incoming is None:
            return AdmissionDecision(LINK, cost_ns=cost)
        if incoming.passed_ns + cost > deadline:
            return busy
        arrives = incoming.passed_ns
        ends = local.quote(model, items, release_ns=arrives, deadline_ns=deadline, now_ns=now_ns)
        reserve = self._reserves[local.executor_number(model)]
        gap = max(self._fairness.gap_ns(model, now_ns), reserve.gap_ns(now_ns))
        if ends is None or ends > deadline - gap:
            return busy
        deadline -= int((deadline - ends) * settings.end_tightening)
        reservation = local.reserve(
            model, items, release_ns=arrives, deadline_ns=deadline, now_ns=now_ns
        )
        if reservation is None:
            return busy
        token = self._context.rng.getrandbits(128).to_bytes(16, "big")
        until = arrives + settings.grace_ns
        granted = PeerReservation(sender, offer, reservation, token, incoming, until)
        if room >= _TRUSTED:
            self.ingress.add(incoming)
        self._granted[sender, offer.number] = self._by_token[token] = granted
        self._context.call_at(until, self._expire, granted, lambda: token in self._by_token)
        self._context.groups.add(1, now_ns)
        wait = arrives - (now_ns + offer.arrive_ns)
        return AdmissionDecision(ACCEPT, max(0, deadline - now_ns), cost, token, wait)

    def _has_buffer(self, sender: int, payload_bytes: int) -> bool:
        own, total = self._context.local.held_bytes(sender)
        for granted in self._granted.values():
            total += granted.offer.payload_bytes
            own += granted.offer.payload_bytes if granted.sender == sender else 0
        return fits_buffer(payload_bytes, own, total, self._context.settings.buffer_bytes)

    def claim(self, sender: int, token: bytes, now_ns: int) -> Reservation | None:
        """Returns the reservation granted to *sender* with *token*, or None if it is not valid."""
        granted = self._by_token.get(token)
        if granted is None or granted.sender != sender or granted.until_ns < now_ns:
            return None
        self._forget(granted)
        self.ingress.arrived(now_ns)
        self._adjust_limit(sender, now_ns, on_time=True)
        self.claimed += 1
        model, items = granted.offer.model, granted.offer.items
        self._context.record_use(model, self._context.local.cost_ns(model, items), now_ns)
        return granted.reservation

    def has_reservation(self, sender: int, token: bytes) -> bool:
        """Returns whether :meth:`claim` could succeed. Thread-safe: it is a single dict lookup."""
        granted = self._by_token.get(token)
        return granted is not None and granted.sender == sender

    def cancel(self, sender: int, number: int) -> None:
        """Releases the reservation for offer *number*, which *sender* no longer needs."""
        granted = self._granted.get((sender, number))
        if granted is not None:
            self._release(granted)

    def remove_peer(self, sender: int) -> None:
        for granted in [g for g in self._granted.values() if g.sender == sender]:
            self._release(granted)

    def _expire(self, granted: PeerReservation, now_ns: int) -> None:
        self._adjust_limit(granted.sender, now_ns, on_time=False)
        self._release(granted)

    def _adjust_limit(self, sender: int, now_ns: int, *, on_time: bool) -> None:
        """Adjusts the number of concurrent reservations that *sender* may hold.

        The limit is halved for each reservation that is neither used nor cancelled, so that no peer
        can starve this node's own frames.
        """
        self._context.congestion.record_arrival(sender, now_ns, on_time=on_time)
        max_reservations = self._context.settings.reservations_a_peer
        room = self._room.pop(sender, max_reservations)
        room = room + 1 if on_time else max(1, room // 2)
        if room < max_reservations:
            self._room[sender] = room
            if len(self._room) > _SENDERS_LIMITED:
                del self._room[next(iter(self._room))]

    def _release(self, granted: PeerReservation) -> None:
        self._forget(granted)
        self._context.local.cancel(granted.reservation)

    def _forget(self, granted: PeerReservation) -> None:
        self.ingress.remove(granted.incoming)
        del self._granted[granted.sender, granted.offer.number]
        del self._by_token[granted.token]
