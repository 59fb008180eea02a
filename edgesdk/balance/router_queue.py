"""Rules and state of the groups being routed, and their queue when the links are saturated."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Generic, NamedTuple, TypeVar

from edgesdk.balance.congestion import CROSS_SITE, SAME_SITE, LinkClass
from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import FrameGroup
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.support.time_units import MILLISECOND, SECOND

_MAX_FINISH_TAGS = 1024
"""With more applications than this, a :class:`FairQueue` forgets those that have no effect."""
_WEIGHT_MEMORY_NS = 10 * SECOND
"""How long an application counts as competing for the links after one of its groups was queued."""


@dataclass(frozen=True, slots=True)
class RoutingRules:
    """Holds the rules of one kind of work. The defaults are those of a camera's frames."""

    seeks_earliest: bool = False
    """It runs where it should finish first, and is offered to one peer at a time."""
    obeys_control_budget: bool = True
    """It gets fewer offers and deferrals as the control traffic budget runs out."""
    shares_by_client: bool = False
    """It lets underserved clients go first, and its outcome counts in its client's share."""
    counts_as_demand: bool = True
    """Its drop means overload and demand for its model. Under overload, it waits for capacity."""
    uses_spare_only: bool = False
    """It needs an idle link and a peer's spare time. It is deferred only for a full link."""
    is_rerouted: bool = True
    """It is routed again if its peer does not finish it."""
    min_reply_share: float = 0.0
    """It awaits a reply for at least this share of its remaining time."""


REQUIRED = RoutingRules()

# Random selection left three accelerators idle a third of the time while groups were queued. These
# groups are rare enough to be exempt from the budget.
INTERACTIVE = RoutingRules(seeks_earliest=True, obeys_control_budget=False, shares_by_client=True)

# An early drop lets the frame fall back at once. Without a second chance, replies get more time.
OPTIONAL = RoutingRules(
    seeks_earliest=True,
    counts_as_demand=False,
    uses_spare_only=True,
    is_rerouted=False,
    min_reply_share=0.15,
)


def rules_of(group: FrameGroup) -> RoutingRules:
    """Returns the rules for *group*. Only cameras have optional work, so it is not interactive."""
    if group.is_optional:
        return OPTIONAL
    return INTERACTIVE if group.interactive else REQUIRED


@dataclass(eq=False, slots=True)
class SentOffer:
    """Holds an offer, which asks *peer* to reserve time for a group, and the reply to it."""

    number: int
    pending: PendingGroup
    peer: PeerRecord
    sent_ns: int
    stall_count: int
    """The value of ``BalancerContext.stall_count`` when the offer was sent."""
    departure_delay_ns: int
    """The time that the offer allowed for the data to pass this node's transmit queue."""
    data_ready_ns: int
    """When this node must have the data encoded, to keep the arrival time in the offer."""
    quality: int
    """The group's JPEG quality. It may still fall until the data is sent."""
    is_answered: bool = False
    """Whether the reply has arrived, or is no longer awaited."""
    is_stall_forgiven: bool = False
    """Whether the wait for the reply was extended after a stall, which happens at most once."""

    # From the reply, if the peer accepted.
    reservation_ends_ns: int = 0
    backlog_ahead_ns: int = 0
    """The work ahead of the group at the peer. The acceptance with the least is the best."""
    token: bytes = b""
    ingress_wait_ns: int = 0
    """How long the data will wait behind other senders' data on the peer's interface."""

    @property
    def payload_bytes(self) -> int:
        return self.pending.group.bytes_at(self.quality)


class GroupState(Enum):
    """Says what a :class:`PendingGroup` waits for."""

    ROUTING = auto()
    """Nothing: the router is deciding, or has finished with it. Each wait starts and ends here."""
    QUEUED = auto()
    """Its turn in the :class:`SendQueue`, which skips entries in another state."""
    OFFERED = auto()
    """The replies to a round of offers."""
    DRAINING = auto()
    """The reply to an offer that only relieves a standing queue, in which it could still run."""
    DEFERRED = auto()
    """The time at which it is routed afresh."""
    IN_FLIGHT = auto()
    """The results from its peer."""


@dataclass(eq=False, slots=True)
class PendingGroup:
    """Holds the routing state of one of this node's frame groups, until its outcome is known."""

    group: FrameGroup
    rules: RoutingRules
    state: GroupState = GroupState.ROUTING
    generation: int = 0
    """Increases with each decision about the group, which invalidates its earlier timers."""

    rounds: int = 0
    """The rounds of offers since the group was last deferred or rerouted."""
    deferrals: int = 0
    tried_peers: list[int] = field(default_factory=list)
    """The numbers of the peers that get no further offer for it."""
    offers: list[SentOffer] = field(default_factory=list)
    """The offers of the current round."""
    best_offer: SentOffer | None = None
    """The best of those that were accepted."""
    local_end_ns: int = 0
    """When a ``DRAINING`` group would end here. A peer must be earlier."""
    has_sought_second_peer: bool = False
    """Whether a better peer was sought after an acceptance, which happens at most once."""
    offered_transmit_ns: int = 0
    """Its part of ``CongestionControl.offered_transmit_ns``."""
    offered_link_class: LinkClass | None = None
    """The link class in whose window it is counted as offered."""
    is_charged: bool = False
    """Whether its bytes count against its application's share of the links."""

    def call_at(
        self,
        context: BalancerContext,
        when_ns: int,
        callback: Callable[[PendingGroup, int], object],
    ) -> None:
        """Schedules ``callback(self, now_ns)``. A change of :attr:`generation` cancels it."""
        generation = self.generation
        context.call_at(when_ns, callback, self, lambda: self.generation == generation)

    def close_offers(self, keep: SentOffer | None = None) -> None:
        """Forgets the offers of this round, except *keep*."""
        for offer in self.offers:
            if offer is not keep:
                offer.peer.remove_call(self.group.payload_bytes)
        self.offers = [] if keep is None else [keep]


T = TypeVar("T")


class FairQueue(Generic[T]):
    """Decides whose group goes next over a full link: start-time fair queueing by weight.

    Virtual time is measured in bytes per unit of weight. An application's *finish tag* is the
    virtual time at which its last group ends. Its next group starts then, or at the current virtual
    time if that is later, and the earliest start goes first (Goyal, Vin, Cheng: "Start-time Fair
    Queuing", SIGCOMM 1996). The bytes of two waiting applications thus differ from their weighted
    shares by at most one group each.

    A group is charged when it is sent, so that those that run out of time in the queue cost their
    application nothing.
    """

    def __init__(self) -> None:
        # Both are keyed by application.
        self._finish_tags: dict[int, float] = {}
        self._queues: dict[int, deque[T]] = {}
        self._virtual_time = 0.0

    def __len__(self) -> int:
        return sum(map(len, self._queues.values())) if self._queues else 0

    def charge(self, app: int, weight: float, payload_bytes: int) -> None:
        """Charges *app* for a group that is sent; a negative size refunds it."""
        if payload_bytes > 0:
            if len(self._finish_tags) > _MAX_FINISH_TAGS:
                self._forget_past_tags()
            self._virtual_time = self._start_tag(app)
            self._finish_tags[app] = self._virtual_time + payload_bytes / weight
        elif app in self._finish_tags:
            self._finish_tags[app] += payload_bytes / weight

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
        next_app = -1
        earliest_start = float("inf")
        for app in self._queues:
            start = self._start_tag(app)
            if start < earliest_start:
                next_app = app
                earliest_start = start

        queue = self._queues[next_app]
        entry = queue.pop() if newest else queue.popleft()
        if not queue:
            del self._queues[next_app]
        return entry

    def _start_tag(self, app: int) -> float:
        return max(self._virtual_time, self._finish_tags.get(app, 0.0))

    def _forget_past_tags(self) -> None:
        self._finish_tags = {
            app: tag for app, tag in self._finish_tags.items() if tag > self._virtual_time
        }


class _Competitor(NamedTuple):
    """An application that has recently waited for the links."""

    weight: float
    last_queued_ns: int


class SendQueue:
    """Queues this node's frame groups while the links are saturated.

    While applications with different weights are waiting, three rules share the bandwidth by
    weight:

    - Only as many groups are released as fit in the congestion window.
    - Each application's newest group goes first, because its oldest have no time left for the
      transfer.
    - Wasted transfers are charged to the application.

    On a 10 Mb/s link configured as 100, applications with weights 1 and 3 got 1:1.8 without these
    rules and 1:3.0 with them. With equal weights the rules are off, which raises goodput by up to 2
    points.

    *dispatch* is called with (group, now_ns) when it is a group's turn, and may push it again.
    """

    def __init__(
        self, context: BalancerContext, dispatch: Callable[[PendingGroup, int], None]
    ) -> None:
        self._context = context
        self._dispatch = dispatch
        self._queue: FairQueue[PendingGroup] = FairQueue()
        self._drain_due_ns = 0  # 0 while no timer is set
        self._competitors: dict[int, _Competitor] = {}  # by application
        self.is_weighted = False
        """Whether applications with different weights were recently waiting."""

    def __len__(self) -> int:
        return len(self._queue)

    def charge(self, pending: PendingGroup) -> None:
        """Counts the group against its application's share of the links, unless it already is."""
        if not pending.is_charged:
            pending.is_charged = True
            group = pending.group
            self._queue.charge(group.app, group.weight, group.payload_bytes)

    def refund(self, pending: PendingGroup) -> None:
        """Undoes :meth:`charge`, if it was called, for a group that will not use the links."""
        if pending.is_charged:
            pending.is_charged = False
            group = pending.group
            self._queue.charge(group.app, group.weight, -group.payload_bytes)

    def reserve_window(self, pending: PendingGroup, link_class: LinkClass) -> None:
        """Counts a group that is being offered in the window of *link_class*, if weights differ."""
        if self.is_weighted:
            pending.offered_link_class = link_class
            link_class.offered += 1

    def release_window(self, pending: PendingGroup) -> None:
        """Undoes :meth:`reserve_window` at the end of a round of offers."""
        if pending.offered_link_class is not None:
            pending.offered_link_class.offered -= 1
            pending.offered_link_class = None

    def push(self, pending: PendingGroup, had_turn: bool, now_ns: int) -> None:
        """Queues *pending*.

        *had_turn* is true if the group was just dispatched but could not be offered. It then keeps
        its position, unless weights differ.
        """
        pending.state = GroupState.QUEUED
        self._record_competitor(pending.group, now_ns)
        self._queue.push(pending.group.app, pending, first=had_turn and not self.is_weighted)
        self._drain_later(now_ns)

    def drain(self, now_ns: int) -> None:
        """Dispatches queued groups while the links have capacity."""
        while len(self._queue) and self._has_link_capacity(now_ns):
            pending = self._queue.pop(newest=self.is_weighted)
            if pending.state is not GroupState.QUEUED:
                continue  # it ran locally or was dropped while it waited
            pending.state = GroupState.ROUTING
            self._dispatch(pending, now_ns)
            if pending.state is GroupState.QUEUED:
                break  # it could not be offered, and was pushed again

        if len(self._queue):
            self._drain_later(now_ns)

    def _has_link_capacity(self, now_ns: int) -> bool:
        congestion = self._context.congestion
        if congestion.is_full(now_ns):
            return False
        return congestion.is_open(SAME_SITE, now_ns) or congestion.is_open(CROSS_SITE, now_ns)

    def _record_competitor(self, group: FrameGroup, now_ns: int) -> None:
        """Records that the application of *group* is waiting, and updates :attr:`is_weighted`."""
        competitors = self._competitors
        competitors[group.app] = _Competitor(group.weight, now_ns)
        if len(competitors) == 1:
            return

        for app, competitor in list(competitors.items()):
            if now_ns - competitor.last_queued_ns > _WEIGHT_MEMORY_NS:
                del competitors[app]
        weights = {competitor.weight for competitor in competitors.values()}
        self.is_weighted = len(weights) > 1

    def _drain_later(self, now_ns: int) -> None:
        """Ensures that :meth:`drain` is called by the time that the links should have capacity."""
        settings = self._context.settings
        congestion = self._context.congestion
        if congestion.is_full(now_ns):
            all_sent_ns = congestion.queue_empty_ns + congestion.offered_transmit_ns
            due_ns = max(now_ns + MILLISECOND, all_sent_ns - congestion.max_queue_ns)
        else:
            due_ns = now_ns + settings.defer_ns // 4

        is_scheduled = now_ns < self._drain_due_ns <= due_ns
        if not is_scheduled:
            self._drain_due_ns = due_ns
            self._context.call_at(due_ns, self._on_timer, due_ns)

    def _on_timer(self, due_ns: int, now_ns: int) -> None:
        if due_ns == self._drain_due_ns:  # otherwise another timer has replaced this one
            self._drain_due_ns = 0
            self.drain(now_ns)
