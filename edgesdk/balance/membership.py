"""Cluster membership: the watched peers, their latest digests and their reliability.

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
    HELD_MAX,
    MAX_NEEDED_KEYS,
    MEMBERS_MAX,
    Digest,
    DigestMessage,
    ExchangeMessage,
    MemberInfo,
    UnwatchMessage,
    WatchMessage,
)
from edgesdk.support.time_units import MILLISECOND, SECOND

_NEED_NS = 60 * SECOND
"""A model that had no groups for this long no longer needs holders in the view."""
_ADDRESSES_MAX = 256


class Membership:
    """Keeps the reachable nodes, those that this node watches, and those that watch it."""

    def __init__(self, context: BalancerContext, digest: Callable[[int], Digest]) -> None:
        self._context, self._digest = context, digest
        self.members: dict[int, PeerRecord] = {}
        """Every reachable node, by number."""
        self.watched: dict[int, PeerRecord] = {}
        """The view: peers whose state is followed; only they get offers."""
        self.watchers: dict[int, PeerRecord] = {}
        self._known_addresses: dict[int, MemberInfo] = {}
        self._holders: dict[int, list[PeerRecord]] = {}
        self._needs: dict[int, int] = {}
        """Model key -> the time of its latest group."""
        self._exchange_wait_ns = SECOND // 2

    def start(self, now_ns: int) -> None:
        context, random = self._context, self._context.rng.random
        context.call_at(now_ns + int(context.settings.period_ns * random()), self._gossip)
        context.call_at(now_ns + int(500 * MILLISECOND * random()), self._renew_watches)
        context.call_at(now_ns + int(SECOND * (0.2 + 0.5 * random())), self._exchange_members)

    def add(self, number: int, site: int, address: bytes, now_ns: int) -> None:
        """Adds a node that is reachable and authenticated; one that is known is asked again."""
        peer = self.members.get(number)
        if peer is not None:
            peer.address = address or peer.address
            peer.avoid_until_ns = now_ns
            return
        settings = self._context.settings
        link = SAME_SITE if site == self._context.site else CROSS_SITE
        peer = self.members[number] = PeerRecord(number, site, link, address, settings.latency_ns)
        gossiped = self._known_addresses.pop(number, None)
        if gossiped is not None:
            peer.keys = gossiped.keys
        # Reserve entries for both kinds until the other nodes are known (_fill_view).
        same_site_quota = round(settings.same_site * settings.view)
        room = same_site_quota if link == SAME_SITE else settings.view - same_site_quota
        if sum(1 for p in self.watched.values() if p.link == link) < room:
            self._watch(peer, now_ns)

    def remove(self, number: int, now_ns: int) -> PeerRecord | None:
        peer = self.members.pop(number, None)
        if peer is not None:
            self._unwatch(peer)
            self.watchers.pop(number, None)
            self._fill_view(now_ns)
        return peer

    def holders(self, key: int) -> list[PeerRecord]:
        """Returns the watched peers that hold a model of *key*. The list must not be changed."""
        holders = self._holders.get(key)
        if holders is None:
            holders = self._holders[key] = [p for p in self.watched.values() if key in p.keys]
        return holders

    def require_model(self, key: int, now_ns: int) -> None:
        if key not in self._needs and len(self._needs) >= 256:
            del self._needs[min(self._needs, key=self._needs.__getitem__)]
        self._needs[key] = now_ns

    def update_digest(self, peer: PeerRecord, digest: Digest, now_ns: int) -> None:
        if not peer.srtt_ns and 0 < now_ns - peer.watched_ns < SECOND:
            peer.record_rtt(now_ns - peer.watched_ns)
        before = peer.keys
        if peer.update(digest, now_ns) and peer.keys != before and peer.number in self.watched:
            self._holders.clear()

    def send_digests(self, now_ns: int) -> None:
        for peer in self.watchers.values():
            self._send_digest(peer, now_ns)

    def on_watch(self, peer: PeerRecord, now_ns: int) -> None:
        """Adds *peer* to the watchers, or refuses it if there are too many."""
        settings = self._context.settings
        is_new = peer.number not in self.watchers
        if is_new and len(self.watchers) >= settings.watchers:
            self._context.send_message(peer.number, UnwatchMessage().pack(), now_ns)
            return
        self.watchers[peer.number] = peer
        peer.watches_until_ns = now_ns + 12 * settings.period_ns
        if is_new:
            self._send_digest(peer, now_ns)

    def on_unwatch(self, peer: PeerRecord, now_ns: int) -> None:
        """Ends a watch, which either side may."""
        self.watchers.pop(peer.number, None)
        if peer.number in self.watched:
            peer.declined_ns = now_ns
            # Its replies also carry its state, and the few holders of a rare model have many
            # watchers.
            if not self._is_needed(peer):
                self._unwatch(peer)
                self._fill_view(now_ns)

    def on_exchange(self, peer: PeerRecord, message: ExchangeMessage, now_ns: int) -> None:
        """Learns the nodes that *peer* names, and names others to it."""
        if not message.reply:
            named_members = self._members_to_name(message.needed_keys, peer.number)
            self._context.send_message(
                peer.number, ExchangeMessage(True, (), named_members).pack(), now_ns
            )
        for member in message.members:
            record = self.members.get(member.number)
            if record is not None:
                if record.digest is None:
                    record.keys = member.keys
            elif member.number != self._context.node:
                if len(self._known_addresses) >= _ADDRESSES_MAX:
                    del self._known_addresses[next(iter(self._known_addresses))]
                self._known_addresses[member.number] = member
        self._fill_view(now_ns)

    def _gossip(self, _: object, now_ns: int) -> None:
        """Sends a digest to each watcher that did not just receive one in a reply."""
        context, period = self._context, self._context.settings.period_ns
        context.call_at(now_ns + int(period * (0.9 + 0.2 * context.rng.random())), self._gossip)
        for peer in list(self.watchers.values()):
            if peer.watches_until_ns < now_ns:
                del self.watchers[peer.number]
            elif now_ns - peer.last_digest_sent_ns > period // 2:
                self._send_digest(peer, now_ns)

    def _renew_watches(self, _: object, now_ns: int) -> None:
        """Renews watches, so that they outlive lost messages."""
        period = self._context.settings.period_ns
        self._context.call_at(now_ns + period // 4, self._renew_watches)
        for peer in self.watched.values():
            silent = now_ns - max(peer.last_message_ns, peer.watched_ns)
            after = 3 * period if silent > 2 * period else 8 * period
            if peer.declined_ns == NEVER_NS and now_ns - peer.watched_ns > after:
                peer.watched_ns = now_ns
                self._context.send_message(peer.number, WatchMessage().pack(), now_ns)
        self._fill_view(now_ns)

    def _exchange_members(self, _: object, now_ns: int) -> None:
        """Exchanges members with a random peer: often until the view is full, then seldom."""
        context, longest = self._context, self._context.settings.exchange_ns
        if self.watched:
            needed_keys = tuple(self._models_lacking_holders(now_ns))[:MAX_NEEDED_KEYS]
            known_count = len(self.members) + len(self._known_addresses)
            content = not needed_keys and len(self.watched) >= min(
                context.settings.view, known_count
            )
            peer = list(self.watched.values())[context.rng.randrange(len(self.watched))]
            message = ExchangeMessage(False, needed_keys, self._members_to_name((), peer.number))
            context.send_message(peer.number, message.pack(), now_ns)
            longer = self._exchange_wait_ns * 3 // 2
            self._exchange_wait_ns = longest if content else min(longest, longer)
        wait = int(self._exchange_wait_ns * (0.75 + 0.5 * context.rng.random()))
        context.call_at(now_ns + wait, self._exchange_members)

    def _models_lacking_holders(self, now_ns: int) -> list[int]:
        """Returns the keys of needed models with too few holders in view, the scarcest first."""
        self._needs = {
            key: needed_ns
            for key, needed_ns in self._needs.items()
            if now_ns - needed_ns <= _NEED_NS
        }
        enough = self._context.settings.holders
        scarce_keys = [key for key in self._needs if len(self.holders(key)) < enough]
        return sorted(scarce_keys, key=lambda key: len(self.holders(key)))

    def _is_needed(self, peer: PeerRecord) -> bool:
        enough = self._context.settings.holders
        return any(key in self._needs and len(self.holders(key)) <= enough for key in peer.keys)

    def _fill_view(self, now_ns: int) -> None:
        """Watches more peers while the view has room or lacks holders of a model."""
        settings, rng = self._context.settings, self._context.rng
        for key in self._models_lacking_holders(now_ns):
            shortfall = settings.holders - len(self.holders(key))
            spare = [
                p
                for n, p in self.members.items()
                if n not in self.watched and key in p.keys and p.declined_ns == NEVER_NS
            ]
            rng.shuffle(spare)
            for peer in spare[:shortfall]:
                if len(self.watched) < settings.view or self._make_room(now_ns):
                    self._watch(peer, now_ns)
            if len(spare) < shortfall:
                self._connect_known(key)
        while len(self.watched) < settings.view:
            free = [
                p
                for n, p in self.members.items()
                if n not in self.watched and now_ns - p.declined_ns >= _NEED_NS
            ]
            if not free:
                if len(self.members) < settings.view:
                    self._connect_known(None)
                break
            # Prefer peers of this site until they make up a third of the view.
            same_site_count = sum(1 for p in self.watched.values() if p.link == SAME_SITE)
            preferred_link = (
                SAME_SITE if same_site_count < settings.same_site * settings.view else CROSS_SITE
            )
            of_site = [p for p in free if p.link == preferred_link] or free
            self._watch(of_site[rng.randrange(len(of_site))], now_ns)

    def _make_room(self, now_ns: int) -> bool:
        """Stops watching a random peer that no needed model depends on."""
        free = [p for p in self.watched.values() if not self._is_needed(p)]
        if free:
            peer = free[self._context.rng.randrange(len(free))]
            self._context.send_message(peer.number, UnwatchMessage().pack(), now_ns)
            self._unwatch(peer)
        return bool(free)

    def _connect_known(self, key: int | None) -> None:
        for number, member in self._known_addresses.items():
            if key is None or key in member.keys:
                del self._known_addresses[number]
                self._context.actions.append(ConnectPeer(number, member.address))
                return

    def _members_to_name(self, needed_keys: tuple[int, ...], asker: int) -> tuple[MemberInfo, ...]:
        """Returns the nodes to list for *asker*: holders of the wanted models, then random ones."""
        candidates = [p for p in self.watched.values() if p.number != asker]
        self._context.rng.shuffle(candidates)
        if needed_keys:
            candidates.sort(key=lambda p: not any(key in p.keys for key in needed_keys))
        chosen = []
        for peer in candidates[: MEMBERS_MAX if needed_keys else 3]:
            keys = peer.keys
            if len(keys) > HELD_MAX:
                keys = tuple(sorted(keys, key=lambda key: key not in needed_keys))
            chosen.append(MemberInfo(peer.number, peer.site, peer.address, keys))
        return tuple(chosen)

    def _watch(self, peer: PeerRecord, now_ns: int) -> None:
        peer.declined_ns = NEVER_NS
        self.watched[peer.number] = peer
        peer.watched_ns = now_ns
        self._holders.clear()
        self._context.send_message(peer.number, WatchMessage().pack(), now_ns)

    def _unwatch(self, peer: PeerRecord) -> None:
        if self.watched.pop(peer.number, None) is not None:
            self._holders.clear()

    def _send_digest(self, peer: PeerRecord, now_ns: int) -> None:
        peer.last_digest_sent_ns = now_ns
        self._context.send_message(peer.number, DigestMessage(self._digest(now_ns)).pack(), now_ns)


_CHECK_INTERVAL_NS = SECOND // 4
_MIN_RATE = 1.0
_MIN_SHARE = 0.8
_GROWN = 2.0
"""Unmet demand is announced again once it has grown by this factor."""


class DigestBroadcast:
    """Sends unscheduled digests when this node's models or demand change.

    Regular digests are sent every eight seconds, which would leave a newly loaded model unused and
    new demand unserved for that long. At most one broadcast is sent per ``settings.broadcast_ns``,
    and none about demand once half of the control traffic budget is used.
    """

    def __init__(self, context: BalancerContext, membership: Membership) -> None:
        self._context, self._membership = context, membership
        self._sent_ns = -SECOND << 8
        self._next_check_ns = 0
        self._waits = False
        self._missed, self._rate = 0, 0.0

    def models_changed(self, now_ns: int) -> None:
        due = self._sent_ns + self._context.settings.broadcast_ns
        if self._waits:
            return
        if due <= now_ns:
            self._broadcast(None, now_ns)
        else:
            self._waits = True
            self._context.call_at(due, self._broadcast)

    def demand_changed(self, now_ns: int) -> None:
        """Broadcasts if a model's unmet demand is much higher than last announced."""
        if now_ns < self._next_check_ns:
            return
        self._next_check_ns = now_ns + _CHECK_INTERVAL_NS
        model, rate, served = self._context.demand.worst_served(now_ns)
        self._rate = min(self._rate, rate) if model == self._missed else 0.0
        if (
            rate >= max(_MIN_RATE, _GROWN * self._rate)
            and served <= _MIN_SHARE
            and not self._waits
            and now_ns >= self._sent_ns + self._context.settings.broadcast_ns
            and self._context.budget_used(now_ns) <= 0.5
        ):
            self._missed, self._rate = model, rate
            self._broadcast(None, now_ns)

    def _broadcast(self, _: object, now_ns: int) -> None:
        self._waits = False
        self._sent_ns = now_ns
        self._membership.send_digests(now_ns)
