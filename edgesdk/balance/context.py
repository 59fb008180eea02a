"""State shared by the components of a balancer: settings, timers, links, costs, local demand."""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from edgesdk.balance.congestion import CongestionControl
from edgesdk.balance.interface import Action, LocalScheduler, SendMessage, key_of
from edgesdk.balance.settings import Settings
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.balance.membership_peers import PeerRecord

_MEMORY_NS = 10 * SECOND
_MODELS_MAX = 256
_PLACED_FRAMES = 32  # over which the offloaded share is averaged


class DecayingRate:
    """Measures a rate over the last 10 seconds, in which older amounts count less."""

    def __init__(self) -> None:
        self._sum = 0.0
        self._at_ns = self._since_ns = 0

    def add(self, amount: float, now_ns: int) -> None:
        if not self._sum or now_ns - self._at_ns > 3 * _MEMORY_NS:
            self._since_ns = now_ns  # after such a pause the rate begins anew
        self._sum = self._decayed_sum(now_ns) + amount
        self._at_ns = now_ns

    def per_second(self, now_ns: int) -> float:
        return self._decayed_sum(now_ns) * (SECOND / _MEMORY_NS)

    def recent_per_second(self, now_ns: int) -> float:
        """Returns the rate per second, corrected for a recent start.

        :meth:`per_second` is biased low until the average has warmed up. This applies the bias
        correction of Adam (Kingma and Ba, 2015).
        """
        age = max(SECOND, now_ns - self._since_ns)
        return self.per_second(now_ns) / (1.0 - math.exp(-age / _MEMORY_NS))

    def _decayed_sum(self, now_ns: int) -> float:
        return self._sum * math.exp((self._at_ns - now_ns) / _MEMORY_NS) if self._sum else 0.0


class Demand:
    """Counts by model how many frames of this node were served in time, and how many missed."""

    def __init__(self, local: LocalScheduler) -> None:
        self._local = local
        self._models: dict[int, tuple[DecayingRate, DecayingRate]] = {}  # ended, missed

    def record(self, model: int, items: int, served: bool, now_ns: int) -> None:
        """Counts a group of *items* frames that has ended, *served* in time or not."""
        if model not in self._models:
            if len(self._models) >= _MODELS_MAX:
                del self._models[next(iter(self._models))]
            self._models[model] = DecayingRate(), DecayingRate()
        ended, missed = self._models[model]
        ended.add(items, now_ns)
        if not served:
            missed.add(items, now_ns)

    def served_share(self, model: int, now_ns: int) -> float:
        """Returns the share of the frames for *model* that were served; 1 if nothing is known."""
        if model not in self._models:
            return 1.0
        ended, missed = self._models[model]
        # The 0.1 keeps a first miss from counting as a total failure.
        return 1.0 - missed.per_second(now_ns) / (ended.per_second(now_ns) + 0.1)

    def missed_rates(self, now_ns: int) -> list[tuple[int, float]]:
        """Returns (model, unserved frames per second) for each model with unmet demand.

        Custom operators are excluded, because peers cannot load them.
        """
        rates = ((m, missed.recent_per_second(now_ns)) for m, (_, missed) in self._models.items())
        return [(m, rate) for m, rate in rates if rate > 0.05 and m not in self._local.installed()]

    def worst_served(self, now_ns: int) -> tuple[int, float, float]:
        """Returns (model, unserved frames per second, fraction served) for the worst-served model.

        Returns (0, 0.0, 1.0) if there is no unmet demand.
        """
        worst = (0, 0.0, 1.0)
        for model, rate in self.missed_rates(now_ns):
            share = self.served_share(model, now_ns)
            if share < worst[2]:
                worst = (model, rate, share)
        return worst


_COSTS_MAX = 4096


class PeerCosts:
    """Estimates a group's cost on a peer from its replies, or else from those of its service class.

    Unknown costs are 0, so that an offer is sent and reveals them.
    """

    def __init__(self) -> None:
        self._classes: dict[int, dict[tuple[int, int], int]] = {}
        self._room = _COSTS_MAX

    def learn(self, peer: PeerRecord, model: int, items: int, cost_ns: int) -> None:
        kind = (model, items)
        if len(peer.costs) >= 64 and kind not in peer.costs:
            peer.costs.clear()
        peer.costs[kind] = cost_ns
        of_class = self._classes.setdefault(peer.service_class, {})
        if kind not in of_class:
            if self._room == 0:
                self._classes = {peer.service_class: (of_class := {})}
                self._room = _COSTS_MAX
            self._room -= 1
        of_class[kind] = cost_ns

    def estimate_ns(self, peer: PeerRecord, kind: tuple[int, int]) -> int:
        """Returns the time in ns for *kind* = (model, frames) at *peer*; 0 if nothing is known."""
        cost = peer.costs.get(kind)
        if cost:
            return cost
        return _scaled_cost(peer.costs, kind) or _scaled_cost(
            self._classes.get(peer.service_class), kind
        )


def _scaled_cost(costs: dict[tuple[int, int], int] | None, kind: tuple[int, int]) -> int:
    """Returns the cost of *kind*, if necessary from that of another group size; 0 if unknown."""
    if not costs:
        return 0
    if kind in costs:
        return costs[kind]
    model, items = kind
    other = min((size for measured_model, size in costs if measured_model == model), default=0)
    # Assume a fixed overhead of 20 % of one item, which is typical of measured devices.
    return other and int(costs[model, other] * (0.2 + 0.8 * items) / (0.2 + 0.8 * other))


_Timer = tuple[int, int, Callable[[Any, int], object], Any, Callable[[], bool] | None]


class BalancerContext:
    """The state shared by all components of one balancer."""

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
        self.settings, self.local, self.rng = settings, local, rng
        self.node, self.site, self.service_class = node, site, service_class
        self.congestion = CongestionControl(settings)
        self.costs = PeerCosts()
        self.demand = Demand(local)
        self.actions: list[Action] = []
        self.stalls = 0
        """The number of times that this node has stalled."""
        self.use: dict[int, DecayingRate] = {}
        """Local load per model key, in seconds of work per second."""
        self.groups = DecayingRate()
        """The groups that this node routes or accepts."""
        self.promised_ns = 0
        """When this node last kept a group."""
        self.offloaded: dict[int, float] = {}
        """The share of each model's recent frames that were sent to a peer."""
        self.refusals: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """This node's offers that came to nothing, by peer number and reason."""
        self._sent = DecayingRate()
        self._timers: list[_Timer] = []
        self._serial = 0
        self._offer = rng.getrandbits(32)

    def next_offer(self) -> int:
        """Returns the number for a new offer."""
        self._offer = (self._offer + 1) & 0xFFFFFFFF
        return self._offer

    def call_at(
        self,
        when_ns: int,
        callback: Callable[[Any, int], object],
        argument: Any = None,
        applies: Callable[[], bool] | None = None,
    ) -> None:
        """Schedules ``callback(what, now_ns)`` for *when_ns*.

        The timer is discarded, and wakes nobody, once *applies* returns False.
        """
        self._serial += 1
        heapq.heappush(self._timers, (when_ns, self._serial, callback, argument, applies))

    @property
    def next_timer_ns(self) -> int | None:
        while self._timers:
            when_ns, _, _, _, applies = self._timers[0]
            if applies is None or applies():
                return when_ns
            heapq.heappop(self._timers)
        return None

    def run_timers(self, now_ns: int) -> None:
        while (when_ns := self.next_timer_ns) is not None and when_ns <= now_ns:
            _, _, callback, argument, _ = heapq.heappop(self._timers)
            callback(argument, now_ns)

    def send_message(self, peer: int, data: bytes, now_ns: int) -> None:
        self._sent.add(len(data) + self.settings.overhead, now_ns)
        self.actions.append(SendMessage(peer, data))

    def record_use(self, model: int, work_ns: int, now_ns: int) -> None:
        """Records that a group of *model*, of this node or a peer, runs here."""
        self.use.setdefault(key_of(model), DecayingRate()).add(work_ns / SECOND, now_ns)

    def record_place(self, model: int, items: int, *, offloaded: bool) -> None:
        """Records where a group of this node runs."""
        share = self.offloaded.pop(model, 0.0)
        share += (offloaded - share) * min(1.0, items / _PLACED_FRAMES)
        if share > 1 / (2 * _PLACED_FRAMES) and len(self.offloaded) < _MODELS_MAX:
            self.offloaded[model] = share

    def budget_used(self, now_ns: int) -> float:
        """Returns the share of the control budget that was used in the last seconds."""
        earned = self.settings.budget_per_group * self.groups.per_second(now_ns)
        return self._sent.per_second(now_ns) / max(self.settings.budget, earned)
