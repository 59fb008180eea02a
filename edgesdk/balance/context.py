"""State shared by the components of a balancer: settings, timers, links, costs, local demand."""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.balance.congestion import CongestionControl
from edgesdk.balance.interface import (
    Action,
    FrameGroup,
    LocalScheduler,
    SendMessage,
    SpareCapacity,
    key_of,
)
from edgesdk.balance.quality import quality_within
from edgesdk.balance.settings import Settings
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.balance.membership_peers import PeerRecord

_TIME_CONSTANT_NS = 10 * SECOND
"""The time in which an amount in a :class:`DecayingRate` decays to 1/e."""
_RESTART_PAUSE_NS = 3 * _TIME_CONSTANT_NS
"""After a longer pause, a :class:`DecayingRate` counts as newly started."""

_MAX_MODELS = 256
_PRIOR_SERVED_RATE = 0.1
"""Served frames per second that every model is credited with, so that a first miss does not count
as a total failure."""
_NEGLIGIBLE_MISSED_RATE = 0.05  # frames per second

_MAX_COSTS_PER_PEER = 64
_MAX_CLASS_COSTS = 4096
# The parts of one item's cost that a batch needs once, and for each item. They are typical of
# measured devices.
_FIXED_COST_SHARE = 0.2
_ITEM_COST_SHARE = 0.8

_OFFLOAD_AVERAGING_FRAMES = 32
"""The number of frames over which a model's offloaded share is averaged."""
_NEGLIGIBLE_OFFLOADED_SHARE = 1 / (2 * _OFFLOAD_AVERAGING_FRAMES)


class DecayingRate:
    """Measures a rate over about the last 10 seconds, as an exponentially decaying sum."""

    def __init__(self) -> None:
        self._sum = 0.0
        self._updated_ns = 0
        self._started_ns = 0

    def add(self, amount: float, now_ns: int) -> None:
        if not self._sum or now_ns - self._updated_ns > _RESTART_PAUSE_NS:
            self._started_ns = now_ns
        self._sum = self._decayed_sum(now_ns) + amount
        self._updated_ns = now_ns

    def per_second(self, now_ns: int) -> float:
        return self._decayed_sum(now_ns) * (SECOND / _TIME_CONSTANT_NS)

    def recent_per_second(self, now_ns: int) -> float:
        """Returns the rate per second, corrected for a recent start.

        :meth:`per_second` is biased low until the average has warmed up. This applies the bias
        correction of Adam (Kingma and Ba, 2015).
        """
        age_ns = max(SECOND, now_ns - self._started_ns)
        return self.per_second(now_ns) / (1.0 - math.exp(-age_ns / _TIME_CONSTANT_NS))

    def _decayed_sum(self, now_ns: int) -> float:
        if not self._sum:
            return 0.0
        return self._sum * math.exp((self._updated_ns - now_ns) / _TIME_CONSTANT_NS)


class _FrameRates(NamedTuple):
    """The rates of a model's frames that *ended* in any way, and of those that were *missed*."""

    ended: DecayingRate
    missed: DecayingRate


class Demand:
    """Counts by model how many of this node's frames were *served* in time, and how many missed."""

    def __init__(self, local: LocalScheduler) -> None:
        self._local = local
        self._rates_by_model: dict[int, _FrameRates] = {}

    def record(self, model: int, items: int, served: bool, now_ns: int) -> None:
        """Counts a group of *items* frames that has ended, *served* in time or not."""
        if model not in self._rates_by_model:
            if len(self._rates_by_model) >= _MAX_MODELS:
                oldest_model = next(iter(self._rates_by_model))
                del self._rates_by_model[oldest_model]
            self._rates_by_model[model] = _FrameRates(DecayingRate(), DecayingRate())

        rates = self._rates_by_model[model]
        rates.ended.add(items, now_ns)
        if not served:
            rates.missed.add(items, now_ns)

    def served_share(self, model: int, now_ns: int) -> float:
        """Returns the share of the frames for *model* that were served; 1 if nothing is known."""
        rates = self._rates_by_model.get(model)
        if rates is None:
            return 1.0
        ended_rate = rates.ended.per_second(now_ns) + _PRIOR_SERVED_RATE
        return 1.0 - rates.missed.per_second(now_ns) / ended_rate

    def missed_rates(self, now_ns: int) -> list[tuple[int, float]]:
        """Returns (model, missed frames per second) for each model with unmet demand.

        Custom operators are excluded, because peers cannot load them.
        """
        missed_rates = []
        for model, rates in self._rates_by_model.items():
            missed_rate = rates.missed.recent_per_second(now_ns)
            if missed_rate > _NEGLIGIBLE_MISSED_RATE and model not in self._local.installed():
                missed_rates.append((model, missed_rate))
        return missed_rates

    def worst_served(self, now_ns: int) -> tuple[int, float, float]:
        """Returns (model, missed frames per second, served share) for the worst-served model.

        Returns (0, 0.0, 1.0) if there is no unmet demand.
        """
        worst_model = 0
        worst_missed_rate = 0.0
        worst_share = 1.0
        for model, missed_rate in self.missed_rates(now_ns):
            share = self.served_share(model, now_ns)
            if share < worst_share:
                worst_model = model
                worst_missed_rate = missed_rate
                worst_share = share
        return worst_model, worst_missed_rate, worst_share


_CostTable = dict[tuple[int, int], int]
"""The device time of a group in ns, by (model, number of items)."""


class PeerCosts:
    """Estimates a group's cost on a peer: the device time that it would take there.

    Peers state costs in their replies to offers. A peer that has stated none for a model is assumed
    to be as fast as the others of its service class. Unknown costs are 0, so that an offer is sent
    and reveals them.
    """

    def __init__(self) -> None:
        self._costs_by_class: dict[int, _CostTable] = {}
        self._class_cost_count = 0
        """The number of entries in the tables of all classes."""

    def learn(self, peer: PeerRecord, model: int, items: int, cost_ns: int) -> None:
        """Records a cost that *peer* has stated. Tables that are full start afresh."""
        cost_key = (model, items)
        if len(peer.costs) >= _MAX_COSTS_PER_PEER and cost_key not in peer.costs:
            peer.costs.clear()
        peer.costs[cost_key] = cost_ns

        class_costs = self._costs_by_class.setdefault(peer.service_class, {})
        if cost_key not in class_costs:
            if self._class_cost_count == _MAX_CLASS_COSTS:
                class_costs = {}
                self._costs_by_class = {peer.service_class: class_costs}
                self._class_cost_count = 0
            self._class_cost_count += 1
        class_costs[cost_key] = cost_ns

    def estimate_ns(self, peer: PeerRecord, cost_key: tuple[int, int]) -> int:
        """Returns the cost of *cost_key* = (model, items) on *peer*; 0 if nothing is known."""
        cost_ns = peer.costs.get(cost_key) or _scaled_cost_ns(peer.costs, cost_key)
        if cost_ns:
            return cost_ns
        return _scaled_cost_ns(self._costs_by_class.get(peer.service_class), cost_key)


def _scaled_cost_ns(costs: _CostTable | None, cost_key: tuple[int, int]) -> int:
    """Returns the cost of *cost_key*, if necessary from another group size; 0 if it is unknown."""
    if not costs:
        return 0
    if cost_key in costs:
        return costs[cost_key]

    model, items = cost_key
    known_items = min((size for known_model, size in costs if known_model == model), default=0)
    if not known_items:
        return 0
    relative_cost = _FIXED_COST_SHARE + _ITEM_COST_SHARE * items
    known_relative_cost = _FIXED_COST_SHARE + _ITEM_COST_SHARE * known_items
    return int(costs[model, known_items] * relative_cost / known_relative_cost)


_Timer = tuple[int, int, Callable[[Any, int], object], Any, Callable[[], bool] | None]
"""A heap entry: (when_ns, serial number, callback, argument, is_current)."""


class BalancerContext:
    """Holds the state that all components of one balancer share, and its timers."""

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
        self.settings = settings
        self.local = local
        self.spare = spare or SpareCapacity()
        self.rng = rng
        self.delivered_share = delivered_share or (lambda group_id: 1.0)
        self.node = node
        self.site = site
        self.service_class = service_class

        self.congestion = CongestionControl(settings)
        self.costs = PeerCosts()
        self.demand = Demand(local)
        self.actions: list[Action] = []
        """The decisions that the balancer's caller has yet to carry out."""
        self.stall_count = 0
        """How often this node has stalled, that is, has not run for a while. If the count changes
        during a wait for a peer, the delay may be this node's fault."""
        self.work_rates: dict[int, DecayingRate] = {}
        """The seconds of work per second on this node's devices, by model key."""
        self.group_rate = DecayingRate()
        """The rate of the groups that this node routes or accepts."""
        self.last_local_group_ns = 0
        """When this node last decided to run one of its own groups."""
        self.offloaded_shares: dict[int, float] = {}
        """The share of each model's recent frames that were sent to a peer."""
        self.refusals: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """The number of this node's offers that were not accepted, by peer number and reason."""

        self._control_byte_rate = DecayingRate()
        self._timers: list[_Timer] = []
        self._timer_serial = 0  # orders timers that are due at the same time
        self._offer_number = rng.getrandbits(32)

    def next_offer_number(self) -> int:
        """Returns the u32 that identifies a new offer in the reply to it."""
        self._offer_number = (self._offer_number + 1) & 0xFFFFFFFF
        return self._offer_number

    def call_at(
        self,
        when_ns: int,
        callback: Callable[[Any, int], object],
        argument: Any = None,
        is_current: Callable[[], bool] | None = None,
    ) -> None:
        """Schedules ``callback(argument, now_ns)`` for *when_ns*.

        Once *is_current* returns False, the timer is discarded and causes no wake-up.
        """
        self._timer_serial += 1
        heapq.heappush(self._timers, (when_ns, self._timer_serial, callback, argument, is_current))

    @property
    def next_timer_ns(self) -> int | None:
        """When the earliest current timer is due, or None. Discards obsolete ones before it."""
        while self._timers:
            when_ns, _, _, _, is_current = self._timers[0]
            if is_current is None or is_current():
                return when_ns
            heapq.heappop(self._timers)
        return None

    def run_timers(self, now_ns: int) -> None:
        while (when_ns := self.next_timer_ns) is not None and when_ns <= now_ns:
            _, _, callback, argument, _ = heapq.heappop(self._timers)
            callback(argument, now_ns)

    def send_message(self, peer: int, data: bytes, now_ns: int) -> None:
        """Queues a control message, and counts it against the control traffic budget."""
        self._control_byte_rate.add(len(data) + self.settings.overhead, now_ns)
        self.actions.append(SendMessage(peer, data))

    def record_work(self, model: int, work_ns: int, now_ns: int) -> None:
        """Records that a group of *model*, of this node or a peer, runs here."""
        self.work_rates.setdefault(key_of(model), DecayingRate()).add(work_ns / SECOND, now_ns)

    def record_destination(self, model: int, items: int, *, offloaded: bool) -> None:
        """Updates :attr:`offloaded_shares` with a group of this node, *offloaded* or run here."""
        sample = 1.0 if offloaded else 0.0
        share = self.offloaded_shares.pop(model, 0.0)
        share += (sample - share) * min(1.0, items / _OFFLOAD_AVERAGING_FRAMES)
        if share > _NEGLIGIBLE_OFFLOADED_SHARE and len(self.offloaded_shares) < _MAX_MODELS:
            self.offloaded_shares[model] = share

    def required_utilisation(self, now_ns: int) -> float:
        """Returns this node's utilisation without optional groups, which give way to others."""
        return max(0.0, self.local.utilisation() - self.spare.load(now_ns))

    def quote_locally(
        self, group: FrameGroup, deadline_ns: int, now_ns: int
    ) -> tuple[int, int | None]:
        """Returns the cost of *group* on this node, and when it would end if it were queued now.

        The end is None if it misses *deadline_ns*. Without the model, the cost is also 0.
        """
        cost_ns = self.local.cost_ns(group.model, group.items)
        if not cost_ns:
            return 0, None
        end_ns = self.local.quote(
            group.model, group.items, release_ns=now_ns, deadline_ns=deadline_ns, now_ns=now_ns
        )
        return cost_ns, end_ns

    def max_transfer_ns(self, group: FrameGroup, peer: PeerRecord) -> int:
        """Returns how long the data of *group* may take to *peer*, in view of its deadline."""
        cost_ns = self.costs.estimate_ns(peer, (group.model, group.items))
        slack_ns = group.deadline_ns - group.captured_ns - cost_ns
        return max(self.settings.least_excess_ns, int(slack_ns * self.settings.transfer_share))

    def quality_for(self, group: FrameGroup, peer: PeerRecord, now_ns: int) -> int:
        """Returns the JPEG quality at which to offer *group* to *peer*."""
        quality = self.congestion.link_classes[peer.link].quality.current(peer.number, now_ns)
        if transmit_ns := self.congestion.transmit_ns(group.payload_bytes):
            quality = min(quality, quality_within(self.max_transfer_ns(group, peer) / transmit_ns))
        return max(quality, group.min_quality)

    def budget_used(self, now_ns: int) -> float:
        """Returns the recent control traffic as a share of its budget, which it may exceed."""
        budget_for_groups = self.settings.budget_per_group * self.group_rate.per_second(now_ns)
        budget = max(self.settings.budget, budget_for_groups)
        return self._control_byte_rate.per_second(now_ns) / budget
