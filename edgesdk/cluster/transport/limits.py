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
from edgesdk.support.durations import format_count
from edgesdk.support.time_units import SECOND

log = logging.getLogger(__name__)

_OFFENCE_WINDOW_NS = 10 * SECOND
_OFFENCES_PER_BAN = 20  # within one window
_BAN_NS = 30 * SECOND
_LONGEST_BAN_NS = 600 * SECOND
_LOG_INTERVAL_NS = 30 * SECOND
_MAX_TRACKED = 1024
# Each request costs a reply from the control traffic budget that this node's own groups need.
_MESSAGES_PER_SECOND = 200
_MESSAGE_BURST = 100
_LAST_LIMITED_KIND = 8  # higher kinds of message share this kind's limit
_OFFER_AND_REPLY = (1, 2)  # kinds of message
_EXCESS_MESSAGES_PER_OFFENCE = 100


@dataclass(slots=True)
class _Record:
    """One peer's offences and bans."""

    offences: int = 0
    unlogged_offences: int = 0
    logged_ns: int = -_LOG_INTERVAL_NS
    window_start_ns: int = -_OFFENCE_WINDOW_NS
    offences_in_window: int = 0
    banned_until_ns: int = 0  # 0 if it is not banned
    bans: int = 0
    excess_messages: int = 0


class PeerBanList:
    """Counts the offences of peers, and temporarily bans repeat offenders. Thread-safe.

    Messages are authenticated and complete, so a malformed message or a flood is the peer's fault.
    *peer_name* returns the node id for a number. *banned* is called with each banned peer's number,
    without a lock held.
    """

    def __init__(
        self, now_ns: int, *, peer_name: Callable[[int], str], banned: Callable[[int], object]
    ) -> None:
        self._peer_name = peer_name
        self._on_banned = banned
        self._lock = threading.Lock()
        self._records: dict[int, _Record] = {}
        self._rates = RateLimiter(
            rate=_MESSAGES_PER_SECOND,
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
        kind = min(data[0], _LAST_LIMITED_KIND) if data else 0
        if self._rates.take((number, kind), now_ns):
            return True

        with self._lock:
            record = self._record(number)
            record.excess_messages += 1
            is_flood = record.excess_messages % _EXCESS_MESSAGES_PER_OFFENCE == 0
        if is_flood:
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
            record.offences += 1
            record.unlogged_offences += 1
            if now_ns - record.window_start_ns > _OFFENCE_WINDOW_NS:
                record.window_start_ns = now_ns
                record.offences_in_window = 0
            record.offences_in_window += 1

            message = offence
            if record.unlogged_offences != 1:
                message = f"{offence} ({format_count(record.unlogged_offences, 'time')})"
            must_ban = record.offences_in_window >= _OFFENCES_PER_BAN and not record.banned_until_ns
            if must_ban:
                record.bans += 1
                ban_ns = int(backoff_delay(record.bans, _BAN_NS, _LONGEST_BAN_NS))
                message += f"; banned for {ban_ns // SECOND} s"
                record.banned_until_ns = now_ns + ban_ns

            should_log = must_ban or now_ns - record.logged_ns >= _LOG_INTERVAL_NS
            if should_log:
                record.logged_ns = now_ns
                record.unlogged_offences = 0

        if should_log:
            log.warning("%s: %s", self._peer_name(number) or f"node {number}", message)
        if must_ban:
            self._on_banned(number)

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
        """Returns how many offences the peer *number* has committed."""
        record = self._records.get(number)
        return 0 if record is None else record.offences

    def lift_expired(self, now_ns: int) -> list[int]:
        """Lifts the bans whose time is over; returns the numbers of those peers."""
        with self._lock:
            numbers = []
            for number, record in self._records.items():
                if 0 < record.banned_until_ns <= now_ns:
                    record.banned_until_ns = 0
                    record.offences_in_window = 0
                    numbers.append(number)
        return numbers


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
        self._rate = rate
        self._burst = burst
        self._max_sources = max_sources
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
