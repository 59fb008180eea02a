"""Model placement: decides which models to load, at random and in proportion to unmet demand.

Loading takes seconds, and up to a thousand nodes observe the same demand. Each node therefore loads
a model with the probability at which the expected number of loads just meets the demand (315 loads
instead of 881 after half of the cameras switched models). The spare capacity of watched peers is
subtracted first (0.97 loads per node instead of 1.53 with 64 nodes).

In a small cluster few nodes observe the demand, and each is a large share of the capacity. A node
with a free slot there is *eager*: it loads a model with unmet demand without a random draw.

Work and capacity are measured in seconds of device time per second. The peers' state comes from
their *digests*, the load reports that they send to the nodes that *watch* them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import EvictModel, LoadModel, key_of
from edgesdk.balance.membership import STALE_DIGEST_PERIODS, Membership
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import Digest
from edgesdk.support.time_units import SECOND

_TYPICAL_ITEMS = 4
"""The size of a typical group, for which costs are compared."""
_MAX_COST_NS = 0.6 * SECOND
"""A node that needs longer for such a group is too slow for a typical deadline."""
_FULL_UTILISATION = 0.85
"""The utilisation at which a peer has no capacity to spare."""
_HOLDER_SPARE_SHARE = 0.5
"""The share of a holder's spare capacity that this node counts on. Nodes that it does not watch
count on that capacity too."""
# The weights of idle time in the capacity that could be added for a model.
_OWN_IDLE_WEIGHT = 0.8
_PEER_IDLE_WEIGHT = 0.5
_SMALL_CLUSTER_PEERS = 8
"""A cluster is small if this node has fewer peers."""
_MIN_WINDOW = 2.0
"""No model is loaded while the congestion windows are smaller. It is twice the window at which the
network counts as constrained for routing, as a safety margin."""
_LOAD_START_TIMEOUT_NS = SECOND
"""A requested load that the scheduler does not report after this time has ended or failed."""


class ModelPlacement:
    """Loads models with unmet demand on this node, and unloads the least used.

    The model number 0 stands for no model.
    """

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context = context
        self._membership = membership
        self._requested_model = 0
        self._requested_ns = 0

    def start(self, now_ns: int) -> None:
        """Schedules the first placement decision, at a random time."""
        delay_ns = self._context.settings.placement_ns * (1 + self._context.rng.random())
        self._context.call_at(now_ns + int(delay_ns), self._on_timer)

    def loading(self, now_ns: int) -> tuple[int, int]:
        """Returns (model, when it will be ready) of the load under way; zeros if there is none.

        Also forgets a requested load that is over.
        """
        if self._requested_model:
            ready_ns = self._context.local.ready_ns(self._requested_model)
            if ready_ns is not None:
                return self._requested_model, ready_ns
            if now_ns - self._requested_ns > _LOAD_START_TIMEOUT_NS:
                self._requested_model = 0
        return 0, 0

    def _on_timer(self, _: object, now_ns: int) -> None:
        context = self._context
        jitter = 0.9 + 0.2 * context.rng.random()
        context.call_at(now_ns + int(context.settings.placement_ns * jitter), self._on_timer)

        utilisation = context.required_utilisation(now_ns)
        if self._may_load(utilisation, now_ns):
            self._consider_load(1.0 - utilisation, now_ns)

    def _may_load(self, utilisation: float, now_ns: int) -> bool:
        # On a constrained network, peers could neither use a model loaded for them nor take over
        # the one evicted for it.
        if self._context.congestion.is_constrained(now_ns, _MIN_WINDOW):
            return False
        if utilisation >= self._context.settings.placement_below:
            return False
        loading_model, _ = self.loading(now_ns)
        return not loading_model and not self._requested_model

    def _consider_load(self, idle_share: float, now_ns: int) -> None:
        """Loads the model with the most unserved work, with a probability in proportion to it."""
        context = self._context
        has_free_slot = len(context.local.residents()) < context.local.slots()
        is_eager = has_free_slot and len(self._membership.members) < _SMALL_CLUSTER_PEERS
        model, unserved_work = self._model_with_most_unserved_work(now_ns, is_eager)
        if not model:
            return

        peer_idle_share = self._idle_share_of_possible_loaders(model, now_ns)
        spare_capacity = idle_share * _OWN_IDLE_WEIGHT + _PEER_IDLE_WEIGHT * peer_idle_share
        if not is_eager and context.rng.random() >= unserved_work / spare_capacity:
            return

        if not has_free_slot:
            evicted_model = self._model_to_evict(min(unserved_work, idle_share), now_ns)
            if not evicted_model:
                return
            context.actions.append(EvictModel(evicted_model))
            context.work_rates.pop(key_of(evicted_model), None)

        context.actions.append(LoadModel(model))
        self._requested_model = model
        self._requested_ns = now_ns

    def _model_with_most_unserved_work(self, now_ns: int, is_eager: bool) -> tuple[int, float]:
        """Returns the model with the most unserved work, and that work.

        Returns zeros if this node cannot load and run any such model in time. With *is_eager*, it
        counts neither on other nodes nor on a typical deadline.
        """
        missed_rates = self._missed_rates_by_key(now_ns)
        local = self._context.local
        residents = local.residents()

        best_model = 0
        best_work = 0.0
        for model in local.loadable():
            missed_rate = missed_rates.get(key_of(model), 0.0)
            if not missed_rate or model in residents:
                continue
            cost_ns = local.expected_ns(model, _TYPICAL_ITEMS)
            if not cost_ns or (not is_eager and cost_ns > _MAX_COST_NS):
                continue

            covered_rate = 0.0 if is_eager else self._rate_covered_by_peers(model, now_ns)
            work = (missed_rate - covered_rate) * cost_ns / _TYPICAL_ITEMS / SECOND
            if work > best_work:
                best_model = model
                best_work = work
        return best_model, best_work

    def _missed_rates_by_key(self, now_ns: int) -> dict[int, float]:
        """Returns the missed frames per second of this node and watched peers, by model key."""
        missed_rates: dict[int, float] = defaultdict(float)
        for model, rate in self._context.demand.missed_rates(now_ns):
            missed_rates[key_of(model)] += rate
        for _, digest in self._recent_digests(now_ns):
            if digest.missed_rate:
                missed_rates[digest.missed] += digest.missed_rate
        return missed_rates

    def _recent_digests(self, now_ns: int) -> Iterator[tuple[PeerRecord, Digest]]:
        """Yields the watched peers that reported recently, with their digests."""
        oldest_ns = now_ns - STALE_DIGEST_PERIODS * self._context.settings.period_ns
        for peer in self._membership.watched.values():
            if peer.digest is not None and peer.last_message_ns > oldest_ns:
                yield peer, peer.digest

    def _rate_covered_by_peers(self, model: int, now_ns: int) -> float:
        """Returns the frames per second of *model* that watched peers can serve now or soon."""
        context = self._context
        key = key_of(model)
        covered_rate = 0.0
        for peer, digest in self._recent_digests(now_ns):
            if digest.utilisation >= _FULL_UTILISATION:
                continue
            if digest.loading == key:
                usable_share = 1.0
            elif key in peer.keys and digest.missed != key:
                usable_share = _HOLDER_SPARE_SHARE
            else:
                continue

            cost_ns = context.costs.estimate_ns(peer, (model, _TYPICAL_ITEMS))
            if not cost_ns:
                cost_ns = context.local.expected_ns(model, _TYPICAL_ITEMS)
            if cost_ns and cost_ns <= _MAX_COST_NS:
                spare_capacity = usable_share * (_FULL_UTILISATION - digest.utilisation)
                covered_rate += spare_capacity * _TYPICAL_ITEMS * SECOND / cost_ns
        return covered_rate

    def _idle_share_of_possible_loaders(self, model: int, now_ns: int) -> float:
        """Returns the summed idle share of the watched peers that may load *model* too."""
        return sum(
            1.0 - digest.utilisation
            for peer, digest in self._recent_digests(now_ns)
            if self._may_peer_load(peer, digest, model)
        )

    def _may_peer_load(self, peer: PeerRecord, digest: Digest, model: int) -> bool:
        return (
            key_of(model) not in peer.keys
            and digest.utilisation < self._context.settings.placement_below
            and self._context.costs.estimate_ns(peer, (model, _TYPICAL_ITEMS)) <= _MAX_COST_NS
        )

    def _model_to_evict(self, gained_work: float, now_ns: int) -> int:
        """Returns the least used model that is optional or that a peer holds too; 0 for none.

        Its work must be less than half of the *gained_work* of the model that replaces it.
        """
        least_used_model = 0
        least_work = gained_work / 2
        for model in self._context.local.residents():
            work_rate = self._context.work_rates.get(key_of(model))
            work = work_rate.per_second(now_ns) if work_rate is not None else 0.0
            is_dispensable = not work and self._context.spare.is_optional(model)
            if work < least_work and (is_dispensable or self._membership.holders(key_of(model))):
                least_used_model = model
                least_work = work
        return least_used_model
