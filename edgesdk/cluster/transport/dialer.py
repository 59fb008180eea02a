"""Schedules connection attempts to node addresses and records why they failed.

A *seed* is an address from the configuration, and is retried indefinitely. Any other address is a
*hint*, which is given up after 15 minutes.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from edgesdk.cluster.transport.connection import (
    HANDSHAKE_SECONDS,
    Address,
    Hello,
    SecureConnection,
    explained,
)
from edgesdk.cluster.transport.tls import TlsContexts
from edgesdk.errors import Cause, PeerError
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.time_units import SECOND

_CONNECT_SECONDS = 1.5
_MAX_DIALS = 128
_MAX_FAILURES = 256
_RESOLVE_SECONDS = 30.0
_FIRST_BACKOFF_NS = 200_000_000
_LONGEST_BACKOFF_NS = 8 * SECOND
# A success after a backoff longer than this ends an outage. Outages are at least this far apart.
_OUTAGE_NS = 2 * SECOND
_HINT_LIFETIME_NS = 15 * 60 * SECOND
_MAX_HINTS = 1024

# Causes that need an administrator's action, so retrying soon is pointless.
_HOPELESS_CAUSES: frozenset[Cause] = frozenset(
    {"another cluster", "removed", "expired", "protocol"}
)
_HOPELESS_NS = 30 * SECOND


class DialFailure(NamedTuple):
    """Describes the last failed connection with an address.

    *at_ns* is on CLOCK_MONOTONIC. *dialled* is true for outgoing and false for incoming
    connections.
    """

    address: Address
    error: PeerError
    at_ns: int
    dialled: bool


class Dialer:
    """Dials addresses, each on its own thread, and retries them on a schedule.

    Only :meth:`failures` is thread-safe. Call the other methods on the loop that *post* runs
    functions on.

    own: this node's address.
    source: the local address to dial from, or None for any.
    opened: called when an address accepts a TCP connection.
    connected, failed: called with the outcome.
    """

    def __init__(
        self,
        contexts: TlsContexts,
        hello: Callable[[], Hello],
        *,
        own: Address,
        source: Address | None,
        post: Callable[..., None],
        opened: Callable[[Address], None],
        connected: Callable[[SecureConnection, Address], None],
        failed: Callable[[Address, PeerError], object],
    ) -> None:
        self._contexts = contexts
        self._hello = hello
        self._source = source
        self._post = post
        self._on_opened = opened
        self._on_connected = connected
        self._on_failed = failed
        self.own = {own}
        """This node's own addresses, learnt by connecting to itself."""
        self.schedule = DialSchedule(random.Random())  # noqa: S311  # jitter
        self._dialling: Counter[Address] = Counter()
        self._failures: dict[Address, DialFailure] = {}

    def dial_due(self, now: int, connected: Container[Address]) -> None:
        """Dials the addresses that are due, except those that are *connected*."""
        for address in self.schedule.due(now):
            if address not in connected and not self.is_busy(address):
                self.dial(address)

    def is_busy(self, address: Address) -> bool:
        """Returns whether *address* is being dialled, or is this node's own."""
        return address in self.own or address in self._dialling

    def dial(self, address: Address) -> None:
        if self._dialling.total() < _MAX_DIALS:
            self._dialling[address] += 1
            threading.Thread(target=self._connect, args=(address,), daemon=True).start()

    def reached(self, address: Address, now: int) -> None:
        """Notes that a connection with *address* is up."""
        self.schedule.reached(address, now)
        self._failures.pop(address, None)

    def note(self, address: Address, error: PeerError, *, dialled: bool) -> bool:
        """Notes a failed connection; returns whether it is the first of *address*."""
        now = time.monotonic_ns()
        is_first = address not in self._failures
        if is_first and len(self._failures) >= _MAX_FAILURES:
            del self._failures[next(iter(self._failures))]
        self._failures[address] = DialFailure(address, error, now, dialled)
        if dialled:
            self.schedule.failed(address, error.cause, now)
        return is_first

    def failures(self) -> list[DialFailure]:
        """Returns the addresses whose last connection failed, and why; the 256 newest."""
        return list(self._failures.values())

    def _connect(self, address: Address) -> None:
        """Connects to *address* on a separate thread, and posts the outcome to the loop."""
        try:
            with explained(address):
                tcp_socket = socket.create_connection(address, _CONNECT_SECONDS, self._source)
            self._post(self._on_opened, address)
            deadline = time.monotonic() + HANDSHAKE_SECONDS
            connection = SecureConnection.greet(
                self._contexts, tcp_socket, address, self._hello(), deadline=deadline
            )
        except PeerError as error:
            self._post(self._on_dial_done, address, partial(self._on_failed, address, error))
        else:
            self._post(
                self._on_dial_done, address, partial(self._on_connected, connection, address)
            )

    def _on_dial_done(self, address: Address, report_outcome: Callable[[], object]) -> None:
        self._dialling[address] -= 1
        if not self._dialling[address]:
            del self._dialling[address]
        report_outcome()


def resolve_host(
    host: str, port: int, on_address: Callable[[Address], object], ended: threading.Event | None
) -> None:
    """Calls *on_address* with each address of the name *host*.

    Repeats that every 30 s until *ended* is set. Without *ended*, it resolves the name once.
    """
    while True:
        with suppress(OSError):
            address_infos = socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)
            for *_, socket_address in address_infos[:4]:
                on_address((str(socket_address[0]), port))
        if ended is None or ended.wait(_RESOLVE_SECONDS):
            return


@dataclass(slots=True)
class _Entry:
    """The retry state of one address."""

    due_ns: int
    attempts: int = 0
    until_ns: int | None = None  # when a hint expires; None for a seed
    dialled: bool = False
    hopeless: bool = False

    @property
    def wait_ns(self) -> int:
        """Returns the delay that follows the next attempt."""
        return int(backoff_delay(self.attempts + 1, _FIRST_BACKOFF_NS, _LONGEST_BACKOFF_NS))


class DialSchedule:
    """Schedules the addresses to dial. Not thread-safe."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._outage_ended_ns = -_OUTAGE_NS
        self._entries: OrderedDict[Address, _Entry] = OrderedDict()

    def add(self, address: Address, now_ns: int, *, forever: bool = False) -> None:
        """Adds *address*, due now. It is retried indefinitely or for 15 minutes."""
        existing = self._entries.get(address)
        until = None if forever else now_ns + _HINT_LIFETIME_NS
        if existing is not None:
            if forever or existing.until_ns is not None:
                existing.until_ns = until
            # A handshake may be under way, so an address that was dialled waits for its backoff.
            delay_ns = existing.wait_ns if existing.dialled else 0
            existing.due_ns = min(existing.due_ns, now_ns + delay_ns)
            return

        self._entries[address] = _Entry(now_ns, until_ns=until)
        if len(self._entries) > _MAX_HINTS:
            self._forget_oldest_hint()

    def _forget_oldest_hint(self) -> None:
        for address, entry in self._entries.items():
            if entry.until_ns is not None:
                del self._entries[address]
                return

    def due(self, now_ns: int) -> list[Address]:
        """Returns the addresses to dial now. Each is due again after its backoff."""
        for address, entry in list(self._entries.items()):
            if entry.until_ns and now_ns > entry.until_ns:
                del self._entries[address]

        addresses = [address for address, entry in self._entries.items() if entry.due_ns <= now_ns]
        for address in addresses:
            entry = self._entries[address]
            entry.dialled = True
            jitter = self._rng.uniform(0.8, 1.2)
            entry.due_ns = now_ns + int(entry.wait_ns * jitter)
            entry.attempts += 1
        return addresses

    def failed(self, address: Address, cause: Cause, now_ns: int) -> None:
        """Notes a failed attempt. A hopeless *cause* removes a hint, and postpones a seed."""
        entry = self._entries.get(address)
        if entry is not None and cause in _HOPELESS_CAUSES:
            if entry.until_ns is not None:
                del self._entries[address]
            else:
                entry.due_ns = now_ns + _HOPELESS_NS
                entry.hopeless = True

    def reached(self, address: Address, now_ns: int) -> None:
        """Notes a successful connection, which removes a hint and resets a seed's backoff.

        After a long backoff, the network is probably back, so the other addresses are due now.
        """
        entry = self._entries.get(address)
        if entry is None:
            return
        if entry.wait_ns > _OUTAGE_NS and now_ns - self._outage_ended_ns > _OUTAGE_NS:
            self._outage_ended_ns = now_ns
            for other_entry in self._entries.values():
                if not other_entry.hopeless:
                    other_entry.due_ns = min(other_entry.due_ns, now_ns)
                    other_entry.attempts = 0
        if entry.until_ns is not None:
            del self._entries[address]
        else:
            entry.attempts = 0
            entry.hopeless = False

    def forget(self, address: Address) -> None:
        self._entries.pop(address, None)

    def next_ns(self) -> int | None:
        return min((entry.due_ns for entry in self._entries.values()), default=None)
