"""Model placement: decides which models to load, at random and in proportion to unmet demand.

Loading takes seconds, and up to a thousand nodes observe the same demand. Each node therefore loads
a model with the probability at which the expected number of loads just meets the demand (315 loads
instead of 881 after half of the cameras switched models). The spare capacity of watched peers is
subtracted first (0.97 loads per node instead of 1.53 with 64 nodes).

In a small cluster there is no crowd, and each node is a large share of the capacity. A node with a
free slot loads a missed model there without a draw.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import EvictModel, LoadModel, key_of
from edgesdk.balance.membership import Membership
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import Digest
from edgesdk.support.time_units import SECOND

_GROUP = 4
"""Frames of a usual group, for comparing costs."""
_SLOWEST_NS = 0.6 * SECOND
"""Time for such a group from which on a node is too slow for the usual deadline."""
_FULL = 0.85
"""Utilisation from which on a node has nothing to spare."""
_HOLDERS = 0.5
"""Share of a holder's spare time that this node counts on; nodes out of view do so too."""
_SMALL_CLUSTER = 8
"""Nodes."""


class ModelPlacement:
    """Loads missed models on this node, and unloads the least used."""

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context, self._membership = context, membership
        self._loading = self._last_check_ns = 0

    def start(self, now_ns: int) -> None:
        wait = self._context.settings.placement_ns * (1 + self._context.rng.random())
        self._context.call_at(now_ns + int(wait), self._consider_load)

    def loading(self, now_ns: int) -> tuple[int, int]:
        """Returns (model, when it will be ready) of the load under way; zeros if there is none."""
        if self._loading:
            ready = self._context.local.ready_ns(self._loading)
            if ready is not None:
                return self._loading, ready
            if now_ns - self._last_check_ns > SECOND:
                self._loading = 0
        return 0, 0

    def _consider_load(self, _: object, now_ns: int) -> None:
        context, local, settings = self._context, self._context.local, self._context.settings
        jitter = 0.9 + 0.2 * context.rng.random()
        context.call_at(now_ns + int(settings.placement_ns * jitter), self._consider_load)
        busy = local.utilisation()
        # On a constrained network, peers could neither use a model loaded for them nor take over
        # the one evicted for it. A threshold of two windows leaves a safety margin.
        if context.congestion.is_constrained(now_ns, 2.0):
            return
        if busy >= settings.placement_below or self.loading(now_ns)[0] or self._loading:
            return
        is_full = len(local.residents()) >= local.slots()
        is_eager = not is_full and len(self._membership.members) < _SMALL_CLUSTER
        best, work = self._model_with_highest_unserved_demand(now_ns, is_eager)
        if not best:
            return
        spare = (1.0 - busy) * 0.8 + 0.5 * self._spare_of_others(best, now_ns)
        if not is_eager and context.rng.random() >= work / spare:
            return
        if is_full:
            victim = self._model_to_evict(min(work, 1.0 - busy), now_ns)
            if not victim:
                return
            context.actions.append(EvictModel(victim))
            context.use.pop(key_of(victim), None)
        context.actions.append(LoadModel(best))
        self._loading, self._last_check_ns = best, now_ns

    def _model_with_highest_unserved_demand(self, now_ns: int, is_eager: bool) -> tuple[int, float]:
        """Returns the model with the most unserved work, and that work in seconds per second.

        Returns zeros if this node cannot load and run any such model in time. With *is_eager*, it
        counts neither on other nodes nor on a usual deadline.
        """
        missed: dict[int, float] = defaultdict(float)  # frames per second, by key
        for model, rate in self._context.demand.missed_rates(now_ns):
            missed[key_of(model)] += rate
        for _, digest in self._recent_digests(now_ns):
            if digest.missed_rate:
                missed[digest.missed] += digest.missed_rate
        local = self._context.local
        residents = local.residents()
        best, work = 0, 0.0
        for model in local.loadable():
            rate = missed.get(key_of(model), 0.0)
            if not rate or model in residents:
                continue
            cost = local.expected_ns(model, _GROUP)
            if cost and (is_eager or cost <= _SLOWEST_NS):
                covered = 0.0 if is_eager else self._rate_covered(model, now_ns)
                need = (rate - covered) * cost / _GROUP / SECOND
                if need > work:
                    best, work = model, need
        return best, work

    def _recent_digests(self, now_ns: int) -> Iterator[tuple[PeerRecord, Digest]]:
        """Returns the watched peers that reported recently, with their digests."""
        oldest = now_ns - 3 * self._context.settings.period_ns
        for peer in self._membership.watched.values():
            if peer.digest is not None and peer.last_message_ns > oldest:
                yield peer, peer.digest

    def _rate_covered(self, model: int, now_ns: int) -> float:
        """Returns the frames per second of *model* that watched peers can serve now or soon."""
        key, context = key_of(model), self._context
        items = 0.0
        for peer, digest in self._recent_digests(now_ns):
            if digest.utilisation >= _FULL:
                continue
            part = 0.0
            if digest.loading == key:
                part = 1.0
            elif key in peer.keys and digest.missed != key:
                part = _HOLDERS
            cost = part and (
                context.costs.estimate_ns(peer, (model, _GROUP))
                or context.local.expected_ns(model, _GROUP)
            )
            if cost and cost <= _SLOWEST_NS:
                items += part * (_FULL - digest.utilisation) * _GROUP * SECOND / cost
        return items

    def _spare_of_others(self, model: int, now_ns: int) -> float:
        """Returns the summed idle share of peers in view that may load *model* too."""
        return sum(
            1.0 - digest.utilisation
            for peer, digest in self._recent_digests(now_ns)
            if key_of(model) not in peer.keys
            and digest.utilisation < self._context.settings.placement_below
            and self._context.costs.estimate_ns(peer, (model, _GROUP)) <= _SLOWEST_NS
        )

    def _model_to_evict(self, gain: float, now_ns: int) -> int:
        """Returns the least used model that peers hold too, if its use is under half of *gain*;
        0 if there is none."""
        lowest_share, victim = gain / 2, 0
        for model in self._context.local.residents():
            use = self._context.use.get(key_of(model))
            share = use.per_second(now_ns) if use is not None else 0.0
            if share < lowest_share and self._membership.holders(key_of(model)):
                lowest_share, victim = share, model
        return victim
