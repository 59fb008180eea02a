"""Determines where a frame group can run: locally, or on which peers.

The scheduler's exact insertion test decides whether a group fits locally. In addition, a group must
end some time before its deadline, which keeps capacity free: *headroom* for this node's later
groups, and a *gap* for groups that cannot be offloaded and for underserved models.

The peers that get an *offer* (a request to reserve time for the group) are selected by weighted
random sampling. Their state is seconds old, so if every node chose the peer that seems best, all
would choose the same one (Mitzenmacher, "How useful is old information?", 2000). Peers with few
models are preferred, because those with many are candidates for more groups.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from edgesdk.balance.congestion import CROSS_SITE, SAME_SITE
from edgesdk.balance.context import BalancerContext, DecayingRate
from edgesdk.balance.interface import FrameGroup, Reach, RunLocally, fits_buffer, key_of
from edgesdk.balance.membership import STALE_DIGEST_PERIODS, Membership
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.settings import Settings
from edgesdk.balance.standing_queue import StandingQueue
from edgesdk.support.time_units import SECOND

_BUSY_UTILISATION = 0.8
"""Above this utilisation, the headroom grows by ``settings.busy_headroom``."""
_DEMAND_MEMORY_NS = 10 * SECOND
"""No gap is kept for demand that was last seen longer ago than this."""
_MIN_SLACK_SHARE = 0.1

_MAX_REPORTED_MODELS = 256
_REPORT_WEIGHT = 0.1
"""The weight of a new report in a model's served share."""
_MAX_MISSED_REPORTS = 6
"""A model's demand has ended if this many reports are missing, and another second has passed."""
_OVERLOAD_SLOPE = 10
"""Fairness takes full effect once the mean served share is 1/10 below ``settings.overload``."""
_MAX_GAP_BATCHES = 2.0
"""The longest gap for an underserved model, in batches of that model."""


class LocalExecution:
    """Runs this node's frame groups locally if the scheduler has capacity."""

    def __init__(self, context: BalancerContext) -> None:
        self._context = context
        self.fairness = Fairness(context)
        self.reserves: dict[int, LocalReserve] = defaultdict(
            partial(LocalReserve, context.settings)
        )
        """The time kept free for groups that cannot be offloaded, by executor number."""
        self._queues: dict[int, StandingQueue] = defaultdict(partial(StandingQueue, context.local))
        self.group_count = 0
        """How many of this node's groups were run locally."""
        self._last_refused_group: FrameGroup | None = None
        self._last_refusal_ns = 0

    def end_behind_standing_queue(self, group: FrameGroup, now_ns: int) -> int | None:
        """Returns when a new *group* would end here, if it should help to drain the queue."""
        cost_ns, end_ns = self._context.quote_locally(group, group.deadline_ns, now_ns)
        if not cost_ns:
            return None
        earliest_end_ns = end_ns or group.deadline_ns
        wait_ns = earliest_end_ns - cost_ns - now_ns
        queue = self._queues[self._context.local.executor_number(group.model)]
        return end_ns if queue.should_drain(group, wait_ns, earliest_end_ns) else None

    def try_with_headroom(
        self, group: FrameGroup, now_ns: int, *, local_only: bool = False
    ) -> bool:
        """Runs *group* locally if that leaves headroom for later groups; returns whether it did.

        A group that cannot be offloaded (*local_only*) needs no headroom.
        """
        local = self._context.local
        served_share = self._context.demand.served_share(group.model, now_ns)
        self.fairness.record(group.model, served_share, group.items, now_ns)

        remaining_ns = group.deadline_ns - now_ns
        reserve = self.reserves[local.executor_number(group.model)]
        if local_only:
            reserve.record(local.cost_ns(group.model, group.items), remaining_ns, now_ns)
            return self.try_run(group, now_ns)

        headroom_ns = max(self._headroom_ns(group, remaining_ns), reserve.gap_ns(now_ns))
        return self.try_run(group, now_ns, headroom_ns)

    def try_run(self, group: FrameGroup, now_ns: int, headroom_ns: int = 0) -> bool:
        """Runs *group* locally if it fits, and returns whether it did.

        It must end *headroom_ns* before its deadline, and leave the gap for underserved models.
        """
        context = self._context
        cost_ns = context.local.cost_ns(group.model, group.items)
        if not cost_ns:
            return False  # the model is not loaded here

        spare_ns = max(headroom_ns, self.fairness.gap_ns(group.model, now_ns))
        latest_end_ns = group.deadline_ns - spare_ns
        if now_ns + cost_ns > latest_end_ns or self._was_just_refused(group, now_ns, cost_ns):
            return False
        if group.is_optional and not context.spare.admit(
            group.model, group.items, group.stream, group.weight, latest_end_ns - now_ns, now_ns
        ):
            return False

        reservation = context.local.reserve(
            group.model,
            group.items,
            release_ns=now_ns,
            deadline_ns=group.deadline_ns,
            now_ns=now_ns,
        )
        if reservation is None:
            self._last_refused_group = group
            self._last_refusal_ns = now_ns
            return False
        if reservation.ends_ns > latest_end_ns:
            context.local.cancel(reservation)
            return False

        self._record_run(group, cost_ns, now_ns)
        context.actions.append(RunLocally(group, reservation))
        return True

    def _headroom_ns(self, group: FrameGroup, remaining_ns: int) -> int:
        """Returns how long before its deadline *group* must end, to run here without an offer."""
        local = self._context.local
        settings = self._context.settings
        busy_share = max(0.0, local.utilisation() - _BUSY_UTILISATION) * settings.busy_headroom
        base_share = settings.headroom * min(1.0, remaining_ns / settings.ample_ns)
        headroom_ns = int(remaining_ns * (base_share + busy_share))

        if group.hold_ns:
            max_duration_ns = max(group.hold_ns, 2 * local.cost_ns(group.model, group.items))
            headroom_ns = max(headroom_ns, remaining_ns - max_duration_ns)
        return headroom_ns

    def _was_just_refused(self, group: FrameGroup, now_ns: int, cost_ns: int) -> bool:
        """Returns whether asking the scheduler about *group* is pointless.

        That is so if it has refused an easier group too recently to have gained capacity since.
        """
        refused_group = self._last_refused_group
        if refused_group is None:
            return False
        return (
            now_ns - self._last_refusal_ns < min(cost_ns, self._context.settings.defer_ns) // 2
            and refused_group.model == group.model
            and refused_group.items <= group.items
            and refused_group.deadline_ns >= group.deadline_ns
        )

    def _record_run(self, group: FrameGroup, cost_ns: int, now_ns: int) -> None:
        context = self._context
        self.group_count += 1
        if group.is_optional:
            return
        context.last_local_group_ns = now_ns
        context.demand.record(group.model, group.items, served=True, now_ns=now_ns)
        context.record_work(group.model, cost_ns, now_ns)
        context.record_destination(group.model, group.items, offloaded=False)


class LocalReserve:
    """Keeps time free on one executor for frame groups that cannot be offloaded.

    Groups from peers have reservations and therefore take priority. Without this reserve, a
    local-only camera in a saturated cluster had a goodput of 0.36, compared with 1.0 on a
    standalone node.
    """

    def __init__(self, settings: Settings) -> None:
        # A reservation leaves the scheduler only this fraction of its slack.
        self._slack_share = max(_MIN_SLACK_SHARE, 1.0 - settings.end_tightening)
        self._work_rate = DecayingRate()
        self._max_cost_ns = 0
        self._max_remaining_ns = 0
        self._last_group_ns = -_DEMAND_MEMORY_NS - 1

    def record(self, cost_ns: int, remaining_ns: int, now_ns: int) -> None:
        """Records the cost of a local-only group and the time remaining until its deadline."""
        if now_ns - self._last_group_ns > _DEMAND_MEMORY_NS:
            self._max_cost_ns = 0
            self._max_remaining_ns = 0
        self._work_rate.add(cost_ns, now_ns)
        self._max_cost_ns = max(self._max_cost_ns, cost_ns)
        self._max_remaining_ns = max(self._max_remaining_ns, remaining_ns)
        self._last_group_ns = now_ns

    def gap_ns(self, now_ns: int) -> int:
        """Returns the time that other groups must leave free before their deadlines.

        It has room for the typical local-only work within one deadline, or for the most expensive
        local-only group if that takes longer.
        """
        if now_ns - self._last_group_ns > _DEMAND_MEMORY_NS:
            return 0
        local_only_load = self._work_rate.recent_per_second(now_ns) / SECOND
        typical_work_ns = local_only_load * self._max_remaining_ns
        return int(max(typical_work_ns, self._max_cost_ns) / self._slack_share)


class _ModelService(NamedTuple):
    """Summarizes the recent reports on how well one model is served."""

    served_share: float
    """The moving average of the fraction of its frames that finish in time."""
    items: int
    """The size of its last group."""
    last_report_ns: int
    report_interval_ns: int
    """The moving average of the time between two reports."""

    def has_ended(self, now_ns: int) -> bool:
        """Returns whether the demand for the model seems to have ended."""
        max_silence_ns = SECOND + _MAX_MISSED_REPORTS * self.report_interval_ns
        return now_ns - self.last_report_ns > min(_DEMAND_MEMORY_NS, max_silence_ns)


class Fairness:
    """Keeps time free for the most underserved model during overload.

    Earliest deadline first with an exact test starves expensive models, because a short group fits
    into gaps that a long one does not (at load 1.3, the worst model had a goodput of 0.22). Each
    offer therefore reports the fraction of its model's frames that are served for its origin.
    """

    def __init__(self, context: BalancerContext) -> None:
        self._context = context
        self._service_by_model: dict[int, _ModelService] = {}

    def record(self, model: int, share: float, items: int, now_ns: int) -> None:
        """Records that *share* of some node's frames for *model* are served."""
        previous = self._service_by_model.get(model)
        if previous is not None and now_ns - previous.last_report_ns <= _DEMAND_MEMORY_NS:
            share = previous.served_share + (share - previous.served_share) * _REPORT_WEIGHT
            elapsed_ns = now_ns - previous.last_report_ns
            interval_ns = previous.report_interval_ns
            interval_ns += (elapsed_ns - interval_ns) // 4
        else:
            interval_ns = _DEMAND_MEMORY_NS
            if len(self._service_by_model) >= _MAX_REPORTED_MODELS:
                oldest_model = next(iter(self._service_by_model))
                del self._service_by_model[oldest_model]
        self._service_by_model[model] = _ModelService(share, items, now_ns, interval_ns)

    def served_share(self, model: int) -> float:
        """Returns the fraction of *model*'s frames that are served, or 1 if unknown."""
        service = self._service_by_model.get(model)
        return 1.0 if service is None else service.served_share

    def gap_ns(self, model: int, now_ns: int) -> int:
        """Returns the time that a group of *model* must leave free for underserved models.

        Returns 0 if the bottleneck is the network instead of the accelerators.
        """
        if self._context.congestion.is_constrained(now_ns):
            return 0
        settings = self._context.settings
        own_share = self.served_share(model)
        mean_share, worst_share, worst_cost_ns = self._compare_models(model, own_share, now_ns)

        # If only one model is underserved, it is too slow for its deadline on this node, and
        # reserving time for it would cost more than it gains. Act only if the mean shows overload.
        overload_degree = min(1.0, max(0.0, settings.overload - mean_share) * _OVERLOAD_SLOPE)
        shortfall = min(own_share, settings.fair_share) - worst_share
        if not overload_degree or shortfall <= 0.0:
            return 0
        batches = min(_MAX_GAP_BATCHES, shortfall * settings.fairness)
        return int(worst_cost_ns * overload_degree * batches)

    def _compare_models(
        self, model: int, own_share: float, now_ns: int
    ) -> tuple[float, float, int]:
        """Compares the served shares of the models that compete with *model* for its executor.

        Returns their mean including *own_share*, the lowest share of another model, and the cost of
        that model's last group.
        """
        local = self._context.local
        executor = local.executor_number(model)
        share_sum = own_share
        model_count = 1
        worst_share = 1.0
        worst_cost_ns = 0
        for other_model in (*local.residents(), *local.installed()):
            service = self._service_by_model.get(other_model)
            if service is None or other_model == model:
                continue
            # Time that is kept free for a model whose demand has ended is lost.
            if service.has_ended(now_ns) or local.executor_number(other_model) != executor:
                continue

            share_sum += service.served_share
            model_count += 1
            if service.served_share < worst_share:
                worst_share = service.served_share
                worst_cost_ns = local.cost_ns(other_model, service.items)
        return share_sum / model_count, worst_share, worst_cost_ns


class PeerSelector:
    """Selects the peers that receive an offer, by weighted random sampling."""

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context = context
        self._membership = membership

    def is_local_only(self, group: FrameGroup) -> bool:
        """Returns whether the reach or variant of *group* rules out every known peer."""
        if group.reach == "cluster" and not group.variant:
            return False
        return not self.has_holder(group.model, group.variant, group.reach)

    def has_holder(self, model: int, variant: int, reach: Reach) -> bool:
        """Returns whether a watched peer within *reach* holds *model*, in *variant* unless 0."""
        if reach == "node":
            return False
        return bool(self._compatible_holders(model, variant, reach))

    def has_unmet_demand(self, now_ns: int) -> bool:
        """Returns whether this node, or a watched peer, is losing required frames."""
        digests = (peer.digest for peer in self._membership.watched.values())
        if any(digest is not None and digest.missed_rate for digest in digests):
            return True
        return bool(self._context.demand.missed_rates(now_ns))

    def candidates(self, group: FrameGroup, now_ns: int) -> list[PeerRecord]:
        """Returns all peers that :meth:`choose` could select."""
        peers, _ = self.choose(group, now_ns, count=len(self._membership.watched))
        return peers

    def choose(
        self,
        group: FrameGroup,
        now_ns: int,
        *,
        count: int,
        tried_peers: Sequence[int] = (),
        backlog_weight: float = 0.0,
        rank: Callable[[PeerRecord], int] | None = None,
    ) -> tuple[list[PeerRecord], bool]:
        """Returns up to *count* peers for an offer, and whether full links excluded any.

        Peers are sampled at random, or taken in ascending order of *rank* if it is given.

        *tried_peers* holds the numbers of the peers that already received an offer.
        *backlog_weight* is the fraction of a peer's estimated backlog that counts against it. It is
        a fraction because estimates are stale, and because earliest deadline first lets an urgent
        group overtake.
        """
        if group.reach == "node":
            return [], False
        context = self._context
        context.congestion.decay(now_ns)

        backoff_ns = 0
        if rank is None:
            backoff_ns = int(context.settings.backoff_ns * min(1.0, context.budget_used(now_ns)))
        holders = self._available_holders(group, tried_peers, backoff_ns, now_ns)
        peers, weights, is_blocked_by_links = self._weigh_peers(
            holders, group, backlog_weight, now_ns, is_ranked=rank is not None
        )

        if rank is not None:
            peers = sorted(peers, key=rank)[:count]
        elif len(peers) > count:
            peers = _draw_without_replacement(peers, weights, count, context.rng)
        return peers, is_blocked_by_links

    def _compatible_holders(self, model: int, variant: int, reach: Reach) -> list[PeerRecord]:
        """Returns the holders of *model* within *reach* that are not known to lack *variant*."""
        holders = self._membership.holders(key_of(model))
        if reach == "site":
            holders = [peer for peer in holders if peer.site == self._context.site]
        if variant:
            holders = [peer for peer in holders if peer.missing_variants.get(model) != variant]
        return holders

    def _available_holders(
        self, group: FrameGroup, tried_peers: Sequence[int], backoff_ns: int, now_ns: int
    ) -> Iterator[PeerRecord]:
        """Yields the compatible peers that no silence, failure or refusal rules out.

        A refusal counts for *backoff_ns*.
        """
        settings = self._context.settings
        oldest_ns = now_ns - STALE_DIGEST_PERIODS * settings.period_ns
        for peer in self._compatible_holders(group.model, group.variant, group.reach):
            is_stale = peer.last_message_ns < oldest_ns
            if is_stale or peer.avoid_until_ns > now_ns or peer.number in tried_peers:
                continue

            if peer.calls and peer.consecutive_failures >= settings.probation_failures:
                peer.passed_over = "failing"
                continue

            # After a refusal, the peer gets no more groups than it had then. Each result makes room
            # for another one, so a busy peer is kept busy.
            refusal = peer.last_refusals.get(group.model)
            if (
                refusal is not None
                and now_ns - refusal.time_ns < backoff_ns
                and peer.calls >= refusal.in_flight
            ):
                peer.passed_over = "busy"
                continue
            yield peer

    def _weigh_peers(
        self,
        holders: Iterable[PeerRecord],
        group: FrameGroup,
        backlog_weight: float,
        now_ns: int,
        *,
        is_ranked: bool,
    ) -> tuple[list[PeerRecord], list[float], bool]:
        """Selects the *holders* that could finish *group* in time, and whose link has capacity.

        Returns them, their weights in the draw, and whether full links excluded any. This runs for
        every peer and offer, so what is common to all peers is computed first.
        """
        congestion = self._context.congestion
        estimate_cost_ns = self._context.costs.estimate_ns
        min_slack_ns = self._context.settings.least_slack_ns
        buffer_bytes = self._context.settings.buffer_bytes
        cost_key = (group.model, group.items)
        remaining_ns = group.deadline_ns - now_ns
        min_bytes = group.bytes_at(group.min_quality)
        departure_delay_ns = congestion.departure_delay_ns(min_bytes, now_ns)
        is_open = (congestion.is_open(SAME_SITE, now_ns), congestion.is_open(CROSS_SITE, now_ns))

        peers: list[PeerRecord] = []
        weights: list[float] = []
        is_blocked_by_links = False
        for peer in holders:
            # The group can start once its data has arrived and the peer's backlog is done.
            network_queue_ns = congestion.link_classes[peer.link].excess_ns
            transfer_ns = departure_delay_ns + peer.latency_ns + network_queue_ns
            backlog_ns = peer.expected_backlog_ns(now_ns)
            max_wait_ns = remaining_ns - estimate_cost_ns(peer, cost_key) - 2 * peer.latency_ns
            if transfer_ns > max_wait_ns or int(backlog_ns * backlog_weight) > max_wait_ns:
                if is_ranked:
                    peer.halve_rtt(now_ns)
                peer.passed_over = "deadline"
                continue

            # Of the peer's buffer, only the part that this node uses is known.
            used_bytes = peer.call_bytes
            has_buffer = fits_buffer(group.payload_bytes, used_bytes, used_bytes, buffer_bytes)
            if peer.calls >= peer.max_calls or not has_buffer:
                peer.passed_over = "call limit"
                is_blocked_by_links = True
                continue
            if not is_open[peer.link]:
                peer.passed_over = "congested"
                is_blocked_by_links = True
                continue

            peer.passed_over = ""
            slack_ns = max_wait_ns - max(transfer_ns, backlog_ns)
            if slack_ns < min_slack_ns:
                slack_ns = min_slack_ns
            peers.append(peer)
            weights.append(slack_ns * peer.reliability * peer.preference)
        return peers, weights, is_blocked_by_links


def _draw_without_replacement(
    peers: list[PeerRecord], weights: list[float], count: int, rng: random.Random
) -> list[PeerRecord]:
    """Draws *count* peers in proportion to their *weights*, and removes them from both lists."""
    drawn_peers: list[PeerRecord] = []
    while len(drawn_peers) < count:
        point = rng.random() * sum(weights)
        index = 0
        last_index = len(weights) - 1
        while index < last_index and point >= weights[index]:
            point -= weights[index]
            index += 1
        drawn_peers.append(peers.pop(index))
        weights.pop(index)
    return drawn_peers
