"""Per-peer state: the latest load report (*digest*), round-trip times and reliability."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from edgesdk.balance.interface import MAX_CALLS
from edgesdk.balance.messages import Digest
from edgesdk.support.time_units import MILLISECOND, SECOND

NEVER_NS = -(1 << 62)
"""The time of an event that has not happened. It is earlier than any real time."""

_RTT_HALVING_INTERVAL_NS = SECOND
_MIN_RTT_PERIOD_NS = 10 * SECOND
"""The shortest round trip is that of the last two such periods, because a path can get longer."""
_INITIAL_REPLY_TIMEOUT_NS = 250 * MILLISECOND
"""The reply timeout for a peer whose round-trip time has not been measured."""
_BACKLOG_FADE_NS = SECOND
"""The age at which a reported backlog counts as much as the peer's average backlog."""

_CAPACITY = 1.02
"""A peer's idle share is this minus its utilisation. It exceeds 1, so that a peer that is always
busy is not ruled out."""
_PREFERENCE_EXPONENT = 3

_MAX_REFUSED_MODELS = 64
_SAME_FAILURE_NS = 250 * MILLISECOND
"""Failures within this time count as one."""
_SUCCESS_WEIGHT = 0.1
"""The weight of a timely result in a peer's reliability."""
_MIN_RELIABILITY = 0.02


class RefusedOffer(NamedTuple):
    """Records when a peer refused an offer, and how many of this node's groups it had then."""

    time_ns: int
    in_flight: int


@dataclass(eq=False, slots=True)
class PeerRecord:
    """Holds what this node knows about one peer.

    An "offer" asks the peer to reserve time for a frame group. Its "backlog" is the time that its
    running, queued and reserved work will take.
    """

    number: int
    site: int
    link: int
    """Its link class: SAME_SITE or CROSS_SITE."""
    address: bytes

    # Round-trip times, in the terms of RFC 6298.
    latency_ns: int
    """The one-way latency: half the smoothed round-trip time, once that is measured."""
    srtt_ns: int = 0
    """The smoothed round-trip time, or 0 before the first measurement."""
    rtt_var_ns: int = 0
    min_rtt_ns: int = 0
    """The shortest round-trip time, which is free of queueing; 0 before the first measurement."""
    period_min_rtt_ns: int = 0
    rtt_period_start_ns: int = NEVER_NS
    rtt_halved_ns: int = NEVER_NS
    """When :meth:`halve_rtt` last took effect."""

    # From its latest digest, which was received at last_message_ns.
    digest: Digest | None = None
    last_message_ns: int = NEVER_NS
    incarnation: int = -1
    sequence: int = 0
    backlog_ns: int = 0
    mean_backlog_ns: int = 0
    keys: tuple[int, ...] = ()
    """The keys of the models that it holds; see :func:`~edgesdk.balance.interface.key_of`."""
    preference: float = _CAPACITY**_PREFERENCE_EXPONENT
    """A factor of its chance to get an offer. It is high for an idle peer with few models."""
    service_class: int = -1

    # The work that this node has sent it since that digest, and that remained at the last update.
    unreported_work_ns: int = 0
    unreported_work_updated_ns: int = 0

    # How it has dealt with this node's offers and groups.
    last_offer_ns: int = NEVER_NS
    avoid_until_ns: int = NEVER_NS
    """It gets no offers before this time."""
    reliability: float = 1.0
    """About the recent fraction of accepted groups that it finished. Each failure halves it."""
    consecutive_failures: int = 0
    early_ns: int = 0
    """How much earlier than estimated its results for interactive groups recently arrived."""
    last_failure_ns: int = NEVER_NS
    costs: dict[tuple[int, int], int] = field(default_factory=dict)
    """The device time of a group in ns, by (model, number of items)."""
    missing_variants: dict[int, int] = field(default_factory=dict)
    """The variant that it lacks, by model."""
    last_refusals: dict[int, RefusedOffer] = field(default_factory=dict)
    """Its last refusal for lack of capacity, by model."""
    passed_over: str = ""
    """Why the last group was not offered to it, for status reports; empty if it was eligible."""

    # Its current work. A *call* is a group of this node that is offered or in flight to it.
    calls: int = 0
    call_bytes: int = 0
    max_calls: int = MAX_CALLS
    """How many calls the transport can carry at once."""
    in_flight: int = 0
    """The calls that it has accepted and that have not ended."""
    cost_ratio: float = 1.0
    """The time that its results recently took, divided by their estimated costs; at most 1."""
    other_work_ends_ns: int = NEVER_NS
    """When the work that is not this node's will end, according to its last reply."""

    # Digest subscriptions in both directions. A node *watches* the peers whose digests it gets.
    watch_sent_ns: int = NEVER_NS
    """When this node last asked for its digests."""
    watch_declined_ns: int = NEVER_NS
    """When it declined that because it had too many watchers."""
    watches_until_ns: int = 0
    """When its subscription to this node's digests expires."""
    last_digest_sent_ns: int = NEVER_NS

    def update(self, digest: Digest, now_ns: int) -> bool:
        """Applies *digest*. Returns False if it is older than the current one.

        A different incarnation means that the peer restarted, regardless of the sequence.
        """
        if digest.incarnation != self.incarnation:
            self._on_restart(digest.incarnation)
        elif _is_before(digest.sequence, self.sequence):
            return False

        self.sequence = digest.sequence
        self.digest = digest
        self.last_message_ns = now_ns
        self.backlog_ns = digest.backlog_ns
        self.mean_backlog_ns += (digest.backlog_ns - self.mean_backlog_ns) // 4
        self.unreported_work_ns = 0

        if digest.complete:
            self.keys = digest.keys
        else:
            # Of the models that this digest does not list, drop those that were listed longest ago.
            all_keys = dict.fromkeys(digest.keys + self.keys)
            self.keys = tuple(all_keys)[: digest.residents]

        # A backlog is stale after a second, but average utilisation persists. Peers with few models
        # are preferred because fewer groups can use them.
        idle_share_per_model = (_CAPACITY - digest.utilisation) / (digest.residents or 1)
        self.preference = idle_share_per_model**_PREFERENCE_EXPONENT
        self.service_class = digest.service_class
        self.site = digest.site
        return True

    def _on_restart(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self.costs.clear()
        self.missing_variants.clear()
        self.avoid_until_ns = NEVER_NS
        self.consecutive_failures = 0
        self.keys = ()

    def expected_backlog_ns(self, now_ns: int) -> int:
        """Estimates the current backlog, which fades from the digest's value to the average.

        The work that this node has sent since the digest is added.
        """
        age_ns = now_ns - self.last_message_ns
        deviation_ns = self.backlog_ns - self.mean_backlog_ns
        faded_deviation_ns = deviation_ns * _BACKLOG_FADE_NS // (_BACKLOG_FADE_NS + age_ns)
        backlog_ns = self.mean_backlog_ns + faded_deviation_ns
        if self.unreported_work_ns:
            backlog_ns += self._remaining_unreported_work_ns(now_ns)
        return backlog_ns

    def add_unreported_work(self, work_ns: int, now_ns: int) -> None:
        """Adds work that this node gave the peer after its last digest."""
        self.unreported_work_ns = self._remaining_unreported_work_ns(now_ns) + work_ns
        self.unreported_work_updated_ns = now_ns

    def _remaining_unreported_work_ns(self, now_ns: int) -> int:
        elapsed_ns = now_ns - self.unreported_work_updated_ns
        return max(0, self.unreported_work_ns - elapsed_ns)

    def record_rtt(self, elapsed_ns: int, now_ns: int) -> None:
        """Updates the round-trip estimate, as RFC 6298 does."""
        if now_ns - self.rtt_period_start_ns > _MIN_RTT_PERIOD_NS:
            self.rtt_period_start_ns = now_ns
            self.min_rtt_ns = self.period_min_rtt_ns or elapsed_ns
            self.period_min_rtt_ns = elapsed_ns
        self.period_min_rtt_ns = min(self.period_min_rtt_ns, elapsed_ns)
        self.min_rtt_ns = min(self.min_rtt_ns, elapsed_ns)

        if not self.srtt_ns:
            self.srtt_ns = elapsed_ns
            self.rtt_var_ns = elapsed_ns // 2
        else:
            self.rtt_var_ns += (abs(elapsed_ns - self.srtt_ns) - self.rtt_var_ns) // 4
            self.srtt_ns += (elapsed_ns - self.srtt_ns) // 8
        self.latency_ns = self.srtt_ns // 2

    def refresh_rtt(self, elapsed_ns: int, now_ns: int) -> None:
        """Updates an estimate that may be old. A faster round trip replaces it."""
        if elapsed_ns < self.srtt_ns:
            self.srtt_ns = elapsed_ns
        self.record_rtt(elapsed_ns, now_ns)

    def halve_rtt(self, now_ns: int) -> None:
        """Halves the round-trip estimate, at most once per second.

        A peer that stalled during a measurement would otherwise seem too distant for offers, and
        would never be measured again.
        """
        if now_ns - self.rtt_halved_ns >= _RTT_HALVING_INTERVAL_NS:
            self.rtt_halved_ns = now_ns
            self.srtt_ns //= 2
            self.rtt_var_ns //= 2
            self.latency_ns = self.srtt_ns // 2

    def reply_timeout_ns(self, min_ns: int) -> int:
        """Returns how long a reply may take before the peer is avoided, as RFC 6298 does."""
        if not self.srtt_ns:
            return _INITIAL_REPLY_TIMEOUT_NS
        return max(min_ns, self.srtt_ns + 4 * self.rtt_var_ns)

    def avoid_until(self, until_ns: int) -> None:
        self.avoid_until_ns = max(self.avoid_until_ns, until_ns)

    def record_refusal(self, model: int, now_ns: int) -> None:
        if len(self.last_refusals) >= _MAX_REFUSED_MODELS and model not in self.last_refusals:
            self.last_refusals.clear()
        self.last_refusals[model] = RefusedOffer(now_ns, self.in_flight)

    def add_call(self, payload_bytes: int) -> None:
        self.calls += 1
        self.call_bytes += payload_bytes

    def remove_call(self, payload_bytes: int) -> None:
        self.calls -= 1
        self.call_bytes -= payload_bytes

    def record_success(self, now_ns: int) -> None:
        """Records a result in the promised time, which shows that the peer is not frozen."""
        self.reliability += (1.0 - self.reliability) * _SUCCESS_WEIGHT
        self.consecutive_failures = 0
        self.avoid_until_ns = min(self.avoid_until_ns, now_ns)

    def record_cost_ratio(self, elapsed_ns: int, work_ns: int) -> None:
        """Records that queued groups with a total cost of *work_ns* were done after *elapsed_ns*.

        Batches and several devices make a queue shorter than the sum of its costs.
        """
        if work_ns:
            self.cost_ratio += (min(1.0, elapsed_ns / work_ns) - self.cost_ratio) / 8

    def record_early(self, early_ns: int) -> None:
        """Records that results arrived *early_ns* before they were expected; negative if late.

        The estimates assume the worst cost and the configured link rate. Uncorrected, they keep
        work on the local device while a peer on a faster link is idle.
        """
        self.early_ns = max(0, self.early_ns + (early_ns - self.early_ns) // 8)

    def record_failure(self, now_ns: int) -> None:
        """Records that the peer failed, or was late with, a group that it had accepted.

        Failures in quick succession count once: a peer that froze with five groups is no worse than
        one that froze with one.
        """
        if now_ns - self.last_failure_ns > _SAME_FAILURE_NS:
            self.last_failure_ns = now_ns
            self.consecutive_failures += 1
            self.reliability = max(_MIN_RELIABILITY, self.reliability * 0.5)


def _is_before(sequence: int, other_sequence: int) -> bool:
    """Compares two u16 sequence numbers that wrap around."""
    return (sequence - other_sequence) & 0xFFFF >= 0x8000
