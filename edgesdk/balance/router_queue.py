"""State of the frame groups being routed, and their queue when the links are saturated."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from edgesdk.balance.congestion import LinkClass
from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import FrameGroup
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.support.time_units import MILLISECOND, SECOND


@dataclass(eq=False, slots=True)
class SentOffer:
    """Holds an offer that was sent, and the reply to it."""

    number: int
    pending: PendingGroup
    peer: PeerRecord
    sent_ns: int
    stalls: int
    payload_ns: int
    ready_ns: int  # by when the offer promised to send the data
    answered: bool = False
    ends_ns: int = 0
    start_ns: int = 0  # work in front of the group at the peer, by which replies are compared
    token: bytes = b""
    wait_ns: int = 0  # that the data will wait on their way into the peer


@dataclass(eq=False, slots=True)
class PendingGroup:
    """Holds a frame group of this node that is not finished, and which peers were tried for it."""

    group: FrameGroup
    rounds: int = 0
    deferrals: int = 0
    tried: list[int] = field(default_factory=list)
    offers: list[SentOffer] = field(default_factory=list)
    best: SentOffer | None = None
    offered_second_round: bool = False
    pending_ns: int = 0  # that it counts in the interface's queue while it is offered
    counted_in: LinkClass | None = None  # whose window counts it while it is offered
    charged: bool = False  # its application, for the link
    waits: bool = False  # in the queue
    peer: PeerRecord | None = None  # where it is in flight
    accepted: SentOffer | None = None  # by that peer
    accepted_ns: int = 0
    work_ns: int = 0  # the estimated cost of this node's groups at that peer then, with this one
    sent_ns: int | None = None  # when its data was handed to the transport
    ends_ns: int = 0  # expected completion on its peer, given the reported backlog
    expected_wire_ns: int = 0
    stalls: int = 0
    step: int = 0  # counts decisions, so that timers of older ones do nothing

    def call_at(
        self,
        context: BalancerContext,
        when_ns: int,
        callback: Callable[[PendingGroup, int], object],
    ) -> None:
        """Calls ``callback(self, now_ns)`` then, unless something else is decided before."""
        step = self.step
        context.call_at(when_ns, callback, self, lambda: self.step == step)

    def close_offers(self, keep: SentOffer | None = None) -> None:
        """Forgets the offers of this round, except *keep*."""
        for sent in self.offers:
            if sent is not keep:
                sent.peer.count_call(self.group.payload_bytes, -1)
        self.offers = [] if keep is None else [keep]


T = TypeVar("T")


class FairQueue(Generic[T]):
    """Decides whose group goes next over a full link: start-time fair queueing by weight.

    Goyal, Vin, Cheng: "Start-time Fair Queuing", SIGCOMM 1996. The bytes of two applications that
    both wait differ from their weights by at most one group each. A group is charged when it is
    sent, so that those that run out of time in the queue cost their application nothing.
    """

    def __init__(self) -> None:
        self._finish: dict[int, float] = {}
        self._queues: dict[int, deque[T]] = {}
        self._virtual = 0.0

    def __len__(self) -> int:
        return sum(map(len, self._queues.values())) if self._queues else 0

    def charge(self, app: int, weight: float, payload_bytes: int) -> None:
        """Charges *app* for a group that is sent; a negative size refunds it."""
        finish = self._finish
        if payload_bytes > 0:
            if len(finish) > 1024:
                self._finish = finish = {a: f for a, f in finish.items() if f > self._virtual}
            self._virtual = max(self._virtual, finish.get(app, 0.0))
            finish[app] = self._virtual + payload_bytes / weight
        elif app in finish:
            finish[app] += payload_bytes / weight

    def push(self, app: int, entry: T, *, first: bool = False) -> None:
        """Appends *entry* to the queue of *app*, or prepends it if *first* is true."""
        queue = self._queues.setdefault(app, deque())
        if first:
            queue.appendleft(entry)
        else:
            queue.append(entry)

    def pop(self, *, newest: bool = False) -> T:
        """Removes and returns the next application's oldest entry, or its *newest*.

        Raises KeyError if the queue is empty.
        """
        best, earliest_start = -1, float("inf")
        for app in self._queues:
            start = max(self._virtual, self._finish.get(app, 0.0))
            if start < earliest_start:
                best, earliest_start = app, start
        queue = self._queues[best]
        entry = queue.pop() if newest else queue.popleft()
        if not queue:
            del self._queues[best]
        return entry


_WEIGHTS_KNOWN_NS = 10 * SECOND


class SendQueue:
    """Queues this node's frame groups while the links are saturated.

    While applications with different weights are waiting, three rules share the bandwidth by
    weight. Only as many groups are released as fit in the window. Each application's newest group
    goes first, because its oldest have no time left for the transfer. Wasted transfers are charged
    to the application. On a 10 Mb/s link configured as 100, applications with weights 1 and 3 got 1
    : 1.8 without these rules and 1 : 3.0 with them. With equal weights the rules are off, which
    raises goodput by up to 2 points.

    *dispatch* is called with (group, now) when it is a group's turn, and may push it again.
    """

    def __init__(
        self, context: BalancerContext, dispatch: Callable[[PendingGroup, int], None]
    ) -> None:
        self._context, self._dispatch = context, dispatch
        self._turns: FairQueue[PendingGroup] = FairQueue()
        self._due_ns = 0
        self._weights: dict[int, tuple[float, int]] = {}
        """application -> (its weight, when it waited last)"""
        self.weighted = False
        """Whether applications with different weights were recently waiting."""

    def __len__(self) -> int:
        return len(self._turns)

    def charge(self, pending: PendingGroup, *, refund: bool = False) -> None:
        """Charges the group's application for the link once, or refunds an unused charge."""
        if pending.charged == refund:
            pending.charged = not refund
            group = pending.group
            size = -group.payload_bytes if refund else group.payload_bytes
            self._turns.charge(group.app, group.weight, size)

    def reserve_window(self, pending: PendingGroup, link: LinkClass) -> None:
        """Counts the group, which is being offered, in the window of *link*."""
        if self.weighted:
            pending.counted_in = link
            link.offered += 1

    def release_window(self, pending: PendingGroup) -> None:
        """Ends :meth:`reserve_window`: the offer is decided."""
        if pending.counted_in is not None:
            pending.counted_in.offered -= 1
            pending.counted_in = None

    def push(self, pending: PendingGroup, had_turn: bool, now_ns: int) -> None:
        """Queues *pending*. *had_turn* is true if it already had its turn while the links were
        full."""
        pending.waits = True
        group, recent_weights = pending.group, self._weights
        recent_weights[group.app] = group.weight, now_ns
        if len(recent_weights) > 1:
            for app in [
                a
                for a, (_, time_ns) in recent_weights.items()
                if now_ns - time_ns > _WEIGHTS_KNOWN_NS
            ]:
                del recent_weights[app]
            self.weighted = len({weight for weight, _ in recent_weights.values()}) > 1
        self._turns.push(group.app, pending, first=had_turn and not self.weighted)
        self._drain_later(now_ns)

    def drain(self, now_ns: int) -> None:
        """Releases queued groups while the links have capacity."""
        turns, congestion = self._turns, self._context.congestion
        while (
            len(turns)
            and not congestion.is_full(now_ns)
            and (congestion.is_open(0, now_ns) or congestion.is_open(1, now_ns))
        ):
            pending = turns.pop(newest=self.weighted)
            if pending.waits:
                pending.waits = False
                self._dispatch(pending, now_ns)
                if pending.waits:
                    break
        if len(turns):
            self._drain_later(now_ns)

    def _drain_later(self, now_ns: int) -> None:
        """Sets the one timer that calls :meth:`drain` when the link should have room."""
        settings, congestion = self._context.settings, self._context.congestion
        if congestion.is_full(now_ns):
            due_ns = max(
                now_ns + MILLISECOND, congestion.busy_ns + congestion.pending_ns - settings.queue_ns
            )
        else:
            due_ns = now_ns + settings.defer_ns // 4
        if not now_ns < self._due_ns <= due_ns:
            self._due_ns = due_ns
            self._context.call_at(due_ns, self._on_timer, due_ns)

    def _on_timer(self, when_ns: int, now_ns: int) -> None:
        if when_ns == self._due_ns:
            self._due_ns = 0
            self.drain(now_ns)
