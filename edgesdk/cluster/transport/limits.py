"""Rate limits for peers and unauthenticated clients, and bans for misbehaving peers.

Pure except for locking and logging: time is passed in.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from edgesdk.support.backoff import backoff_delay
from edgesdk.support.time_units import SECOND

log = logging.getLogger(__name__)

_WINDOW_NS = 10 * SECOND
_TOO_MANY = 20
_BAN_NS = 30 * SECOND
_LONGEST_BAN_NS = 600 * SECOND
_LOG_NS = 30 * SECOND
_MAX_TRACKED = 1024
# Each request costs a reply from the control traffic budget that this node's own groups need.
_MESSAGES_A_SECOND, _MESSAGE_BURST = 200, 100
_KINDS = 8
_OFFER_AND_REPLY = (1, 2)
_FLOOD = 100


@dataclass(slots=True)
class _Record:
    count: int = 0
    unlogged: int = 0
    logged_ns: int = -_LOG_NS
    window_start_ns: int = -_WINDOW_NS
    in_window: int = 0
    banned_until_ns: int = 0
    bans: int = 0
    ignored: int = 0


class PeerBanList:
    """Counts the offences of peers, and temporarily bans repeat offenders. Thread-safe.

    Messages are authenticated and complete, so a malformed message or a flood is the peer's fault.
    *peer_name* returns the node id for a number. *banned* is called with each banned peer's number,
    without a lock held.
    """

    def __init__(
        self, now_ns: int, *, peer_name: Callable[[int], str], banned: Callable[[int], object]
    ) -> None:
        self._peer_name, self._banned = peer_name, banned
        self._lock = threading.Lock()
        self._records: dict[int, _Record] = {}
        self._rates = RateLimiter(
            rate=_MESSAGES_A_SECOND,
            burst=_MESSAGE_BURST,
            total=50_000,
            now_ns=now_ns,
            max_sources=_MAX_TRACKED,
        )

    def admits(self, number: int, data: bytes, now_ns: int) -> bool:
        """Returns whether to process a message from the peer *number*.

        The limit is 200 per second of each kind, and none from a banned peer. Every 100 excess
        messages count as an offence.
        """
        if self.is_banned(number):
            return False
        if self._rates.take((number, min(data[0], _KINDS) if data else 0), now_ns):
            return True
        with self._lock:
            record = self._record(number)
            record.ignored += 1
            flood = record.ignored % _FLOOD == 0
        if flood:
            self.add_offence(number, "exceeded the message rate limit", now_ns)
        return False

    def credit(self, number: int) -> None:
        """Exempts one offer and one reply of the peer *number* from the limit.

        Call it for each group that this node sends to the peer or receives from it. A fast
        accelerator runs more groups per second than the limit allows messages.
        """
        for kind in _OFFER_AND_REPLY:
            self._rates.give_back((number, kind))

    def add_offence(self, number: int, offence: str, now_ns: int) -> None:
        """Counts an offence, and logs *offence* at most every 30 s.

        20 offences in 10 s ban the peer for 30 s. Each further ban doubles, up to 10 minutes.
        """
        with self._lock:
            record = self._record(number)
            record.count += 1
            record.unlogged += 1
            if now_ns - record.window_start_ns > _WINDOW_NS:
                record.window_start_ns, record.in_window = now_ns, 0
            record.in_window += 1
            ban = record.in_window >= _TOO_MANY and not record.banned_until_ns
            message = offence if record.unlogged == 1 else f"{offence} ({record.unlogged} times)"
            if ban:
                record.bans += 1
                ban_ns = int(backoff_delay(record.bans, _BAN_NS, _LONGEST_BAN_NS))
                message += f"; banned for {ban_ns // SECOND} s"
                record.banned_until_ns = now_ns + ban_ns
            should_log = ban or now_ns - record.logged_ns >= _LOG_NS
            if should_log:
                record.logged_ns, record.unlogged = now_ns, 0
        if should_log:
            log.warning("%s: %s", self._peer_name(number) or f"node {number}", message)
        if ban:
            self._banned(number)

    def _record(self, number: int) -> _Record:
        """Returns the record of *number*; the caller holds the lock."""
        record = self._records.get(number)
        if record is None:
            if len(self._records) >= _MAX_TRACKED:
                del self._records[next(iter(self._records))]
            record = self._records[number] = _Record()
        return record

    def is_banned(self, number: int) -> bool:
        record = self._records.get(number)
        return record is not None and record.banned_until_ns > 0

    def count(self, number: int) -> int:
        record = self._records.get(number)
        return 0 if record is None else record.count

    def lift_expired(self, now_ns: int) -> list[int]:
        """Lifts the bans whose time is over; returns the numbers of those peers."""
        with self._lock:
            expired = {n: r for n, r in self._records.items() if 0 < r.banned_until_ns <= now_ns}
            for record in expired.values():
                record.banned_until_ns, record.in_window = 0, 0
        return list(expired)


class TokenBucket:
    """Allows *rate* events per second with bursts of *burst*. Not thread-safe."""

    __slots__ = ("_burst", "_last_ns", "_level", "_rate")

    def __init__(self, rate: float, burst: float, now_ns: int) -> None:
        self._rate = rate / SECOND
        self._burst = burst
        self._level = burst
        self._last_ns = now_ns

    def take(self, now_ns: int) -> bool:
        self._level = min(self._burst, self._level + (now_ns - self._last_ns) * self._rate)
        self._last_ns = now_ns
        if self._level < 1:
            return False
        self._level -= 1
        return True

    def give_back(self) -> None:
        self._level = min(self._burst, self._level + 1)


class RateLimiter:
    """Limits the *rate* of each source, with *burst* at once, and the *total* rate of all.

    It tracks the *max_sources* most recent sources. Not thread-safe; time is passed in.
    """

    def __init__(
        self, *, rate: float, burst: float, total: float, now_ns: int, max_sources: int = 1024
    ) -> None:
        self._rate, self._burst, self._max_sources = rate, burst, max_sources
        self._sources: OrderedDict[Hashable, TokenBucket] = OrderedDict()
        self._total = TokenBucket(total, total, now_ns)

    def take(self, source: Hashable, now_ns: int) -> bool:
        bucket = self._sources.get(source)
        if bucket is None:
            bucket = self._sources[source] = TokenBucket(self._rate, self._burst, now_ns)
            if len(self._sources) > self._max_sources:
                self._sources.popitem(last=False)
        else:
            self._sources.move_to_end(source)
        return bucket.take(now_ns) and self._total.take(now_ns)

    def give_back(self, source: Hashable) -> None:
        """Cancels one event of *source*. It still counts towards the total."""
        bucket = self._sources.get(source)
        if bucket is not None:
            bucket.give_back()
