"""Decides which addresses a node dials, and when. Pure: time and randomness are passed in.

A *seed* is an address from the configuration, and is retried indefinitely. Any other address is a
*hint*, which is given up after 15 minutes. A *remembered* hint is only where a node once was.

A handshake costs both ends CPU time and a few kilobytes, so only a few run at once. The slower they
are, the fewer begin.
"""

from __future__ import annotations

import hashlib
import random
from collections import deque
from collections.abc import Container
from dataclasses import dataclass
from typing import TYPE_CHECKING

from edgesdk.errors import Cause
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.time_units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.transport.connection import Address

SLOTS = 3
# Unless the last handshake was faster than this, one that is under way takes all slots.
_FAST_HANDSHAKE_NS = SECOND
# A dial gives up its slot after this long, and continues, so that dead and frozen nodes block
# nobody.
_CONNECTING_SLOT_NS = 250 * MILLISECOND
_HANDSHAKE_SLOT_NS = SECOND
# A frozen node's kernel connects at once. A longer wait shows a queue on the link or for the CPU,
# so the slot then lasts longer for each handshake that is under way.
_QUEUED_CONNECT_NS = 50 * MILLISECOND
_QUEUED_SLOT_NS = 5 * SECOND
_WAIT_FACTOR = 3  # times the last handshake, for a slot and for the other end's dial

# The end that does not dial first waits this long, and for as long as new peers keep dialling it.
_DEFERRAL_NS = 300 * MILLISECOND
_ARRIVALS_END_NS = SECOND
_LONGEST_DEFERRAL_NS = 2 * SECOND  # for each peer, and for this node

_FIRST_BACKOFF_NS = 200 * MILLISECOND
_LONGEST_BACKOFF_NS = 8 * SECOND
# After this many attempts a node is absent. It dials when it returns, so retries only heal
# partitions. The connected nodes share that work: together, they make one retry per interval.
_ABSENT_ATTEMPTS = 6
_ABSENT_INTERVAL_NS = SECOND
# A remembered node may be gone for good, and must not use up the retries of the others.
_GONE_ATTEMPTS = 36
_GONE_BACKOFF_NS = 60 * SECOND
# A success after a backoff longer than this ends an outage. Outages are at least this far apart.
_OUTAGE_NS = 2 * SECOND
_HINT_LIFETIME_NS = 15 * 60 * SECOND
_MAX_HINTS = 1024
_LONG_AGO_NS = -(1 << 62)

# Causes that need an administrator's action, so retrying soon is pointless.
_HOPELESS_CAUSES: frozenset[Cause] = frozenset(
    {"another cluster", "removed", "expired", "protocol"}
)
_HOPELESS_NS = 30 * SECOND


def dials_first(own_name: str, other_name: str) -> bool:
    """Returns True for one of two nodes. Each node dials about half of the others."""
    names = sorted((own_name, other_name))
    return names[hashlib.sha256(" ".join(names).encode()).digest()[0] % 2] == own_name


@dataclass(slots=True)
class _Entry:
    """Holds the retry state of one address, at which *node* is expected if that is not empty."""

    due_ns: int
    node: str = ""
    until_ns: int | None = None  # when a hint expires; None for a seed
    is_remembered: bool = False
    is_deferred: bool = False
    attempts: int = 0
    is_absent: bool = False
    is_unreachable: bool = False  # the host did not respond at all

    @property
    def wait_ns(self) -> int:
        """Returns the delay that follows the next attempt."""
        if self.is_remembered and self.attempts >= _GONE_ATTEMPTS:
            return _GONE_BACKOFF_NS
        return int(backoff_delay(self.attempts + 1, _FIRST_BACKOFF_NS, _LONGEST_BACKOFF_NS))


@dataclass(slots=True)
class _Dial:
    began_ns: int
    slot_until_ns: int
    opened_ns: int | None = None


class DialSchedule:
    """Schedules the dials of the node *own_name*, one at a time for each address. Not thread-safe.

    Call :meth:`ended` for each dial that :meth:`due` or :meth:`begin` has allowed.
    """

    def __init__(self, rng: random.Random, own_name: str = "") -> None:
        self._rng = rng
        self._own_name = own_name
        self._entries: dict[Address, _Entry] = {}
        self._dials: dict[Address, _Dial] = {}
        self._replacements: deque[Address] = deque(maxlen=_MAX_HINTS)
        self._outage_ended_ns = _LONG_AGO_NS
        self._arrival_ns = _LONG_AGO_NS
        self._own_turn_ns = _LONG_AGO_NS  # when it last dialled a discovered node first
        # Both follow the duration of the last successful handshake.
        self._is_slow = True
        self._handshake_wait_ns = _HANDSHAKE_SLOT_NS
        self._absent_retry_ns = 0  # when the last one began
        self._next_ns: int | None = None

    def add(
        self,
        address: Address,
        now_ns: int,
        *,
        forever: bool = False,
        node: str = "",
        remembered: bool = False,
    ) -> None:
        """Adds or prolongs *address*. If its *node* is given, that may be the one to dial first."""
        entry = self._entries.get(address)
        if entry is None or (entry.is_remembered and not remembered):
            is_deferred = bool(node) and not dials_first(self._own_name, node)
            due_ns = now_ns + _DEFERRAL_NS if is_deferred else now_ns
            entry = _Entry(due_ns, node, now_ns, remembered, is_deferred)
            self._entries[address] = entry
        elif not remembered:
            entry.due_ns = min(entry.due_ns, now_ns + max(entry.wait_ns, _DEFERRAL_NS))
            entry.node = node or entry.node  # the lease may have passed to another node

        if forever or entry.until_ns is None:
            entry.until_ns = None
            entry.node = ""
        else:
            entry.until_ns = now_ns + _HINT_LIFETIME_NS
        if len(self._entries) > _MAX_HINTS:
            self._forget_oldest_hint()

    def _forget_oldest_hint(self) -> None:
        for address, entry in self._entries.items():
            if entry.until_ns is not None:
                del self._entries[address]
                return

    def forget(self, address: Address) -> None:
        self._entries.pop(address, None)

    def replace(self, address: Address) -> None:
        """Dials *address* once, although it is connected."""
        self._replacements.append(address)

    def due(
        self, now_ns: int, connected: Container[Address | str] = (), peer_count: int = 0
    ) -> list[Address]:
        """Returns the addresses to dial now. *connected* has the peers' addresses and names."""
        addresses = []
        while self._replacements and self.has_free_slot(now_ns):
            address = self._replacements.popleft()
            if self.begin(address, now_ns):
                addresses.append(address)

        times_ns = [dial.slot_until_ns for dial in self._dials.values()]
        for address, entry in self._waiting(now_ns, connected):
            due_ns = self._due_ns(entry, peer_count)
            if due_ns > now_ns:
                times_ns.append(due_ns)
            elif self.has_free_slot(now_ns):
                self.begin(address, now_ns)
                self._count_attempt(entry, now_ns)
                addresses.append(address)
                times_ns.append(now_ns + _CONNECTING_SLOT_NS)
            else:
                break
        self._next_ns = min((time_ns for time_ns in times_ns if time_ns > now_ns), default=None)
        return addresses

    def next_ns(self) -> int | None:
        """Returns when to call :meth:`due` again, unless an address is added or a dial ends."""
        return self._next_ns

    def _waiting(
        self, now_ns: int, connected: Container[Address | str]
    ) -> list[tuple[Address, _Entry]]:
        """Drops the needless hints. Returns the entries that need a dial, the likeliest first."""
        waiting = []
        for address, entry in list(self._entries.items()):
            is_connected = address in connected or entry.node in connected
            if entry.until_ns is not None and (is_connected or now_ns > entry.until_ns):
                del self._entries[address]
            elif not is_connected and address not in self._dials:
                waiting.append((address, entry))
        return sorted(waiting, key=lambda item: _order(item[1]))

    def _due_ns(self, entry: _Entry, peer_count: int) -> int:
        if entry.is_deferred:
            # The other end is probably as far with its own turns as this one.
            active_ns = max(self._arrival_ns, self._own_turn_ns)
            quiet_ns = active_ns + min(
                self._handshake_wait_ns, _LONGEST_DEFERRAL_NS * (peer_count + 1)
            )
            return max(entry.due_ns, self._arrival_ns + _ARRIVALS_END_NS, quiet_ns)
        if entry.is_absent:
            return max(entry.due_ns, self._absent_retry_ns + _ABSENT_INTERVAL_NS * (peer_count + 1))
        return entry.due_ns

    def _count_attempt(self, entry: _Entry, now_ns: int) -> None:
        if entry.is_absent:
            self._absent_retry_ns = now_ns
        if entry.node and not (entry.attempts or entry.is_deferred or entry.is_remembered):
            self._own_turn_ns = now_ns
        if entry.is_remembered:
            entry.attempts = max(entry.attempts, _ABSENT_ATTEMPTS)

        entry.due_ns = now_ns + int(entry.wait_ns * self._rng.uniform(0.8, 1.2))
        entry.attempts += 1
        entry.is_absent = entry.attempts >= _ABSENT_ATTEMPTS
        entry.is_deferred = False

    def has_free_slot(self, now_ns: int) -> bool:
        dials = [dial for dial in self._dials.values() if dial.slot_until_ns > now_ns]
        if self._is_slow and any(dial.opened_ns is not None for dial in dials):
            return False
        return len(dials) < SLOTS

    def begin(self, address: Address, now_ns: int) -> bool:
        """Records a dial, even without a free slot. Returns False if one is already under way."""
        if address in self._dials:
            return False
        self._dials[address] = _Dial(now_ns, now_ns + _CONNECTING_SLOT_NS)
        return True

    def opened(self, address: Address, now_ns: int) -> None:
        """Notes that *address* has accepted the TCP connection, so that the handshake begins."""
        dial = self._dials[address]
        dial.opened_ns = now_ns
        slot_ns = _HANDSHAKE_SLOT_NS
        if now_ns - dial.began_ns > _QUEUED_CONNECT_NS:
            handshakes = sum(other.opened_ns is not None for other in self._dials.values())
            slot_ns = _QUEUED_SLOT_NS * handshakes
        dial.slot_until_ns = now_ns + max(slot_ns, self._handshake_wait_ns)

    def ended(self, address: Address, now_ns: int, cause: Cause | None = None) -> None:
        """Ends a dial, which has failed if there is a *cause*.

        A hopeless one removes a hint, and postpones a seed.
        """
        dial = self._dials.pop(address)
        if cause is None and dial.opened_ns is not None:
            handshake_ns = now_ns - dial.opened_ns
            self._is_slow = handshake_ns >= _FAST_HANDSHAKE_NS
            self._handshake_wait_ns = _WAIT_FACTOR * handshake_ns
        entry = self._entries.get(address)
        if entry is None or cause is None:
            return

        entry.is_unreachable = dial.opened_ns is None and cause != "not listening"
        if cause in _HOPELESS_CAUSES and entry.until_ns is not None:
            del self._entries[address]
        elif cause in _HOPELESS_CAUSES:
            entry.due_ns = now_ns + _HOPELESS_NS
        elif dial.opened_ns is not None:  # either end may be overloaded
            entry.due_ns = max(entry.due_ns, now_ns + entry.wait_ns)

    def arrived(self, now_ns: int) -> None:
        """Notes that a new peer has dialled this node."""
        self._arrival_ns = now_ns

    def reached(self, address: Address, now_ns: int) -> None:
        """Notes a connection in either direction, which removes a hint and resets a seed.

        If its host was unreachable for long, the network is probably back. The other unreachable
        addresses are then due once, and keep their backoffs.
        """
        entry = self._entries.pop(address, None)
        if entry is None:
            return
        if entry.until_ns is None:
            self._entries[address] = _Entry(now_ns + _FIRST_BACKOFF_NS)

        was_cut_off = entry.is_unreachable and entry.wait_ns > _OUTAGE_NS
        if was_cut_off and now_ns - self._outage_ended_ns > _OUTAGE_NS:
            self._outage_ended_ns = now_ns
            for other in self._entries.values():
                if other.is_unreachable:
                    other.due_ns = min(other.due_ns, now_ns)
                    other.is_absent = False


def _order(entry: _Entry) -> tuple[bool, bool, bool, int]:
    is_first_attempt = entry.attempts == 0
    is_only_remembered = is_first_attempt and entry.is_remembered
    return not is_first_attempt, is_only_remembered, entry.is_deferred, entry.due_ns
