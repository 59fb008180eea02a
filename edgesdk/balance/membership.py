"""Cluster membership: the watched peers, their latest digests and their reliability.

A *digest* is a node's report of its load and models. To *watch* a peer is to subscribe to its
digests. The watched peers are a node's *view*, and it offloads only to them. A *holder* of a model
is a peer that has it loaded.

A node watches 24 peers regardless of cluster size. With 6 it serves 6 % fewer frames, and with 96
their state is only more stale. The view is a uniform sample that includes several holders of each
model that the node needs. It is refreshed by exchanging random entries with random peers (Cyclon;
Voulgaris, Gavidia, van Steen 2005).
"""

from __future__ import annotations

from collections.abc import Callable

from edgesdk.balance.congestion import CROSS_SITE, SAME_SITE
from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import ConnectPeer
from edgesdk.balance.membership_peers import NEVER_NS, PeerRecord
from edgesdk.balance.messages import (
    MAX_NEEDED_KEYS,
    MEMBER_KEYS_MAX,
    MEMBERS_MAX,
    Digest,
    DigestMessage,
    ExchangeMessage,
    MemberInfo,
    UnwatchMessage,
    WatchMessage,
)
from edgesdk.support.time_units import MILLISECOND, SECOND

# These times are in digest periods (``settings.period_ns``).
STALE_DIGEST_PERIODS = 3
"""A peer that has sent no digest for longer is not counted on."""
_WATCH_EXPIRY_PERIODS = 12
_WATCH_RENEWAL_PERIODS = 8
_SILENT_PEER_PERIODS = 2
_SILENT_PEER_RENEWAL_PERIODS = 3
"""The watch of a silent peer is renewed sooner, because the request may have been lost."""

_NEED_EXPIRY_NS = 60 * SECOND
"""A model that had no groups for this long no longer needs holders in the view."""
_RETRY_DECLINED_NS = 60 * SECOND
"""How long a peer that has declined a watch is not asked again to fill the view."""
_MAX_WATCH_REPLY_NS = SECOND
"""A first digest within this time of a watch request counts as its reply, to time a round trip."""
_MAX_NEEDED_MODELS = 256
_MAX_UNCONNECTED_MEMBERS = 256
_SAMPLED_MEMBERS = 3
"""The number of members in an exchange with a peer that needs no particular models."""


class Membership:
    """Keeps the reachable nodes, those that this node watches, and those that watch it.

    *build_digest* returns this node's digest at a given time.
    """

    def __init__(self, context: BalancerContext, build_digest: Callable[[int], Digest]) -> None:
        self._context = context
        self._build_digest = build_digest
        self.members: dict[int, PeerRecord] = {}
        """Every reachable node, by number."""
        self.watched: dict[int, PeerRecord] = {}
        """The view, by number."""
        self.watchers: dict[int, PeerRecord] = {}
        """The peers that watch this node, by number."""
        self._unconnected_members: dict[int, MemberInfo] = {}
        """The nodes that this node knows only from exchanges, by number."""
        self._holders_cache: dict[int, list[PeerRecord]] = {}
        """The results of :meth:`holders`, until the view or its models change."""
        self._last_needed_ns_by_key: dict[int, int] = {}
        """The time of this node's latest group, by model key."""
        self._exchange_interval_ns = SECOND // 2

    def start(self, now_ns: int) -> None:
        """Starts the periodic tasks, each after a random delay."""
        context = self._context
        digest_delay_ns = int(context.settings.period_ns * context.rng.random())
        renewal_delay_ns = int(500 * MILLISECOND * context.rng.random())
        exchange_delay_ns = int(SECOND * (0.2 + 0.5 * context.rng.random()))
        context.call_at(now_ns + digest_delay_ns, self._send_regular_digests)
        context.call_at(now_ns + renewal_delay_ns, self._renew_watches)
        context.call_at(now_ns + exchange_delay_ns, self._exchange_members)

    def add(self, number: int, site: int, address: bytes, now_ns: int) -> None:
        """Adds a node that is reachable and authenticated. A known one is no longer avoided."""
        peer = self.members.get(number)
        if peer is not None:
            peer.address = address or peer.address
            peer.avoid_until_ns = now_ns
            return

        settings = self._context.settings
        link = SAME_SITE if site == self._context.site else CROSS_SITE
        peer = PeerRecord(number, site, link, address, settings.latency_ns)
        self.members[number] = peer
        exchanged_info = self._unconnected_members.pop(number, None)
        if exchanged_info is not None:
            peer.keys = exchanged_info.keys

        # Each link class has a quota of the view. Later, _fill_view uses the entries that are left.
        same_site_quota = round(settings.same_site * settings.view)
        quota = same_site_quota if link == SAME_SITE else settings.view - same_site_quota
        if self._watched_count(link) < quota:
            self._watch(peer, now_ns)

    def remove(self, number: int, now_ns: int) -> PeerRecord | None:
        """Removes a node and returns its record, or None if it was not a member."""
        peer = self.members.pop(number, None)
        if peer is not None:
            self._unwatch(peer)
            self.watchers.pop(number, None)
            self._fill_view(now_ns)
        return peer

    def holders(self, key: int) -> list[PeerRecord]:
        """Returns the watched peers that hold a model of *key*. The list must not be changed."""
        holders = self._holders_cache.get(key)
        if holders is None:
            holders = [peer for peer in self.watched.values() if key in peer.keys]
            self._holders_cache[key] = holders
        return holders

    def require_model(self, key: int, now_ns: int) -> None:
        """Records that this node needs the model of *key*, so the view should include holders."""
        last_needed_ns = self._last_needed_ns_by_key
        if key not in last_needed_ns and len(last_needed_ns) >= _MAX_NEEDED_MODELS:
            least_recent_key = min(last_needed_ns, key=last_needed_ns.__getitem__)
            del last_needed_ns[least_recent_key]
        last_needed_ns[key] = now_ns

    def update_digest(self, peer: PeerRecord, digest: Digest, now_ns: int) -> None:
        """Applies a digest that *peer* has sent."""
        since_watch_ns = now_ns - peer.watch_sent_ns
        if not peer.srtt_ns and 0 < since_watch_ns < _MAX_WATCH_REPLY_NS:
            peer.record_rtt(since_watch_ns, now_ns)

        previous_keys = peer.keys
        is_applied = peer.update(digest, now_ns)
        if is_applied and peer.keys != previous_keys and peer.number in self.watched:
            self._holders_cache.clear()

    def send_digests(self, now_ns: int) -> None:
        """Sends a digest to every watcher."""
        for peer in self.watchers.values():
            self._send_digest(peer, now_ns)

    def on_watch(self, peer: PeerRecord, now_ns: int) -> None:
        """Adds *peer* to the watchers, or declines if there are too many."""
        settings = self._context.settings
        is_new = peer.number not in self.watchers
        if is_new and len(self.watchers) >= settings.watchers:
            self._context.send_message(peer.number, UnwatchMessage().pack(), now_ns)
            return

        self.watchers[peer.number] = peer
        peer.watches_until_ns = now_ns + _WATCH_EXPIRY_PERIODS * settings.period_ns
        if is_new:
            self._send_digest(peer, now_ns)

    def on_unwatch(self, peer: PeerRecord, now_ns: int) -> None:
        """Ends the watches in both directions: *peer* has stopped watching, or has declined."""
        self.watchers.pop(peer.number, None)
        if peer.number in self.watched:
            peer.watch_declined_ns = now_ns
            # A needed holder stays in the view, because its replies to offers also carry digests.
            # The few holders of a rare model have many watchers, and often decline.
            if not self._is_needed(peer):
                self._unwatch(peer)
                self._fill_view(now_ns)

    def on_exchange(self, peer: PeerRecord, message: ExchangeMessage, now_ns: int) -> None:
        """Learns the nodes that *peer* lists, and replies with others unless this is the reply."""
        if not message.reply:
            members = self._members_to_list(message.needed_keys, peer.number)
            reply = ExchangeMessage(reply=True, needed_keys=(), members=members)
            self._context.send_message(peer.number, reply.pack(), now_ns)

        for member in message.members:
            self._learn_member(member)
        self._fill_view(now_ns)

    def _learn_member(self, member: MemberInfo) -> None:
        peer = self.members.get(member.number)
        if peer is not None:
            if peer.digest is None:
                peer.keys = member.keys
        elif member.number != self._context.node:
            if len(self._unconnected_members) >= _MAX_UNCONNECTED_MEMBERS:
                oldest_number = next(iter(self._unconnected_members))
                del self._unconnected_members[oldest_number]
            self._unconnected_members[member.number] = member

    # The periodic tasks. Each schedules its next run.

    def _send_regular_digests(self, _: object, now_ns: int) -> None:
        """Sends a digest to each watcher that did not just receive one in a reply."""
        context = self._context
        period_ns = context.settings.period_ns
        jitter = 0.9 + 0.2 * context.rng.random()
        context.call_at(now_ns + int(period_ns * jitter), self._send_regular_digests)

        for peer in list(self.watchers.values()):
            if peer.watches_until_ns < now_ns:
                del self.watchers[peer.number]
            elif now_ns - peer.last_digest_sent_ns > period_ns // 2:
                self._send_digest(peer, now_ns)

    def _renew_watches(self, _: object, now_ns: int) -> None:
        """Repeats watch requests, because they expire and may be lost."""
        period_ns = self._context.settings.period_ns
        self._context.call_at(now_ns + period_ns // 4, self._renew_watches)

        for peer in self.watched.values():
            if peer.watch_declined_ns != NEVER_NS:
                continue
            silence_ns = now_ns - max(peer.last_message_ns, peer.watch_sent_ns)
            is_silent = silence_ns > _SILENT_PEER_PERIODS * period_ns
            renewal_periods = _SILENT_PEER_RENEWAL_PERIODS if is_silent else _WATCH_RENEWAL_PERIODS
            if now_ns - peer.watch_sent_ns > renewal_periods * period_ns:
                peer.watch_sent_ns = now_ns
                self._context.send_message(peer.number, WatchMessage().pack(), now_ns)
        self._fill_view(now_ns)

    def _exchange_members(self, _: object, now_ns: int) -> None:
        """Exchanges members with a random peer: often until the view is complete, then seldom."""
        context = self._context
        if self.watched:
            needed_keys = tuple(self._keys_lacking_holders(now_ns))[:MAX_NEEDED_KEYS]
            peer = self._pick_random(list(self.watched.values()))
            members = self._members_to_list((), peer.number)
            message = ExchangeMessage(reply=False, needed_keys=needed_keys, members=members)
            context.send_message(peer.number, message.pack(), now_ns)
            self._lengthen_exchange_interval(lacks_holders=bool(needed_keys))

        jitter = 0.75 + 0.5 * context.rng.random()
        context.call_at(now_ns + int(self._exchange_interval_ns * jitter), self._exchange_members)

    def _lengthen_exchange_interval(self, *, lacks_holders: bool) -> None:
        """Lengthens the interval by half, or to its maximum once the view is complete."""
        settings = self._context.settings
        known_count = len(self.members) + len(self._unconnected_members)
        is_view_full = len(self.watched) >= min(settings.view, known_count)
        if is_view_full and not lacks_holders:
            self._exchange_interval_ns = settings.exchange_ns
        else:
            longer_interval_ns = self._exchange_interval_ns * 3 // 2
            self._exchange_interval_ns = min(settings.exchange_ns, longer_interval_ns)

    def _members_to_list(
        self, needed_keys: tuple[int, ...], recipient: int
    ) -> tuple[MemberInfo, ...]:
        """Returns the nodes to list for *recipient*: holders of *needed_keys*, then random ones."""
        candidates = [peer for peer in self.watched.values() if peer.number != recipient]
        self._context.rng.shuffle(candidates)
        count = _SAMPLED_MEMBERS
        if needed_keys:
            candidates.sort(key=lambda peer: not any(key in peer.keys for key in needed_keys))
            count = MEMBERS_MAX

        members = []
        for peer in candidates[:count]:
            keys = peer.keys
            if len(keys) > MEMBER_KEYS_MAX:
                # The message has room for only the first keys, so the needed ones go first.
                keys = tuple(sorted(keys, key=lambda key: key not in needed_keys))
            members.append(MemberInfo(peer.number, peer.site, peer.address, keys))
        return tuple(members)

    # The choice of the view.

    def _fill_view(self, now_ns: int) -> None:
        """Watches more peers while the view lacks holders of a model, or has room."""
        for key in self._keys_lacking_holders(now_ns):
            self._watch_holders(key, now_ns)
        self._watch_random_peers(now_ns)

    def _keys_lacking_holders(self, now_ns: int) -> list[int]:
        """Returns the keys of needed models with too few holders in view, the scarcest first.

        Also forgets the models that are no longer needed.
        """
        self._last_needed_ns_by_key = {
            key: needed_ns
            for key, needed_ns in self._last_needed_ns_by_key.items()
            if now_ns - needed_ns <= _NEED_EXPIRY_NS
        }
        min_holders = self._context.settings.holders
        scarce_keys = [
            key for key in self._last_needed_ns_by_key if len(self.holders(key)) < min_holders
        ]
        return sorted(scarce_keys, key=lambda key: len(self.holders(key)))

    def _watch_holders(self, key: int, now_ns: int) -> None:
        """Adds holders of the model of *key* to the view, if necessary in place of other peers."""
        settings = self._context.settings
        shortfall = settings.holders - len(self.holders(key))
        candidates = [
            peer
            for peer in self._unwatched_members()
            if key in peer.keys and peer.watch_declined_ns == NEVER_NS
        ]
        self._context.rng.shuffle(candidates)

        for peer in candidates[:shortfall]:
            if len(self.watched) < settings.view or self._make_room(now_ns):
                self._watch(peer, now_ns)
        if len(candidates) < shortfall:
            self._connect_to_member(key)

    def _watch_random_peers(self, now_ns: int) -> None:
        """Fills the view, with peers of this site until they have their share of it."""
        settings = self._context.settings
        while len(self.watched) < settings.view:
            candidates = [
                peer
                for peer in self._unwatched_members()
                if now_ns - peer.watch_declined_ns >= _RETRY_DECLINED_NS
            ]
            if not candidates:
                if len(self.members) < settings.view:
                    self._connect_to_member(None)
                return

            lacks_same_site = self._watched_count(SAME_SITE) < settings.same_site * settings.view
            preferred_link = SAME_SITE if lacks_same_site else CROSS_SITE
            preferred_peers = [peer for peer in candidates if peer.link == preferred_link]
            self._watch(self._pick_random(preferred_peers or candidates), now_ns)

    def _make_room(self, now_ns: int) -> bool:
        """Stops watching a random peer that is not needed; returns whether there was one."""
        unneeded_peers = [peer for peer in self.watched.values() if not self._is_needed(peer)]
        if not unneeded_peers:
            return False
        peer = self._pick_random(unneeded_peers)
        self._context.send_message(peer.number, UnwatchMessage().pack(), now_ns)
        self._unwatch(peer)
        return True

    def _is_needed(self, peer: PeerRecord) -> bool:
        """Returns whether the view would lack holders of a needed model without *peer*."""
        min_holders = self._context.settings.holders
        return any(
            key in self._last_needed_ns_by_key and len(self.holders(key)) <= min_holders
            for key in peer.keys
        )

    def _connect_to_member(self, key: int | None) -> None:
        """Connects to one unconnected node that holds the model of *key*, or to any for None."""
        for number, member in self._unconnected_members.items():
            if key is None or key in member.keys:
                del self._unconnected_members[number]
                self._context.actions.append(ConnectPeer(number, member.address))
                return

    def _unwatched_members(self) -> list[PeerRecord]:
        return [peer for number, peer in self.members.items() if number not in self.watched]

    def _watched_count(self, link: int) -> int:
        return sum(1 for peer in self.watched.values() if peer.link == link)

    def _pick_random(self, peers: list[PeerRecord]) -> PeerRecord:
        return peers[self._context.rng.randrange(len(peers))]

    def _watch(self, peer: PeerRecord, now_ns: int) -> None:
        peer.watch_declined_ns = NEVER_NS
        self.watched[peer.number] = peer
        peer.watch_sent_ns = now_ns
        self._holders_cache.clear()
        self._context.send_message(peer.number, WatchMessage().pack(), now_ns)

    def _unwatch(self, peer: PeerRecord) -> None:
        if self.watched.pop(peer.number, None) is not None:
            self._holders_cache.clear()

    def _send_digest(self, peer: PeerRecord, now_ns: int) -> None:
        peer.last_digest_sent_ns = now_ns
        message = DigestMessage(self._build_digest(now_ns))
        self._context.send_message(peer.number, message.pack(), now_ns)


_LONG_AGO_NS = -256 * SECOND
_DEMAND_CHECK_INTERVAL_NS = SECOND // 4
# A model's unmet demand is announced if at least this many frames per second are missed, at most
# this share of its frames is served, and at most this share of the control traffic budget is used.
_MIN_MISSED_RATE = 1.0
_MAX_SERVED_SHARE = 0.8
_MAX_BUDGET_USED = 0.5
_GROWTH_TO_REANNOUNCE = 2.0
"""Unmet demand is announced again once it has grown by this factor."""


class DigestBroadcast:
    """Sends unscheduled digests when this node's models or demand change.

    Regular digests are sent every eight seconds, which would leave a newly loaded model unused and
    new demand unserved for that long. At most one broadcast is sent per ``settings.broadcast_ns``,
    and none about demand once half of the control traffic budget is used.
    """

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context = context
        self._membership = membership
        self._last_broadcast_ns = _LONG_AGO_NS
        self._next_demand_check_ns = 0
        self._is_scheduled = False
        self._announced_model = 0
        self._announced_rate = 0.0
        """The lowest rate of missed frames that this model has had since its announcement."""

    def models_changed(self, now_ns: int) -> None:
        """Broadcasts now, or as soon as the minimum interval allows."""
        if self._is_scheduled:
            return
        earliest_ns = self._last_broadcast_ns + self._context.settings.broadcast_ns
        if earliest_ns <= now_ns:
            self._broadcast(None, now_ns)
        else:
            self._is_scheduled = True
            self._context.call_at(earliest_ns, self._broadcast)

    def demand_changed(self, now_ns: int) -> None:
        """Broadcasts if a model's unmet demand is much higher than last announced."""
        if now_ns < self._next_demand_check_ns:
            return
        self._next_demand_check_ns = now_ns + _DEMAND_CHECK_INTERVAL_NS

        model, missed_rate, served_share = self._context.demand.worst_served(now_ns)
        if model == self._announced_model:
            self._announced_rate = min(self._announced_rate, missed_rate)
        else:
            self._announced_rate = 0.0

        min_missed_rate = max(_MIN_MISSED_RATE, _GROWTH_TO_REANNOUNCE * self._announced_rate)
        is_notable = missed_rate >= min_missed_rate and served_share <= _MAX_SERVED_SHARE
        if is_notable and self._may_announce_demand(now_ns):
            self._announced_model = model
            self._announced_rate = missed_rate
            self._broadcast(None, now_ns)

    def _may_announce_demand(self, now_ns: int) -> bool:
        return (
            not self._is_scheduled
            and now_ns >= self._last_broadcast_ns + self._context.settings.broadcast_ns
            and self._context.budget_used(now_ns) <= _MAX_BUDGET_USED
        )

    def _broadcast(self, _: object, now_ns: int) -> None:
        self._is_scheduled = False
        self._last_broadcast_ns = now_ns
        self._membership.send_digests(now_ns)
