"""Schedules connection attempts to node addresses and records why they failed."""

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
_MAX_DIALS, _MAX_FAILURES = 128, 256
_RESOLVE_SECONDS = 30.0
_FIRST_NS = 200_000_000
_LONGEST_NS = 8 * SECOND
_HURRY_NS = 2 * SECOND
_HINT_NS = 15 * 60 * SECOND
_MAX_HINTS = 1024

# Causes that need an administrator's action, so retrying soon is pointless.
_HOPELESS: frozenset[Cause] = frozenset({"another cluster", "removed", "expired", "protocol"})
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
        self._contexts, self._hello, self._source = contexts, hello, source
        self._post, self._opened = post, opened
        self._connected, self._failed = connected, failed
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
        now, is_first = time.monotonic_ns(), address not in self._failures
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
            self._post(self._opened, address)
            deadline = time.monotonic() + HANDSHAKE_SECONDS
            connection = SecureConnection.greet(
                self._contexts, tcp_socket, address, self._hello(), deadline=deadline
            )
        except PeerError as error:
            self._post(self._on_dial_done, address, partial(self._failed, address, error))
        else:
            self._post(self._on_dial_done, address, partial(self._connected, connection, address))

    def _on_dial_done(self, address: Address, go_on: Callable[[], object]) -> None:
        self._dialling[address] -= 1
        if not self._dialling[address]:
            del self._dialling[address]
        go_on()


def resolve_host(
    host: str, port: int, on_address: Callable[[Address], object], ended: threading.Event | None
) -> None:
    """Calls *on_address* with the addresses of the name *host*: once, or every 30 s until
    *ended*."""
    while True:
        with suppress(OSError):
            address_infos = socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)
            for *_, name in address_infos[:4]:
                on_address((str(name[0]), port))
        if ended is None or ended.wait(_RESOLVE_SECONDS):
            return


@dataclass(slots=True)
class _Try:
    due_ns: int
    attempts: int = 0
    until_ns: int | None = None  # None: no limit
    dialled: bool = False
    hopeless: bool = False

    @property
    def wait_ns(self) -> int:
        """Returns the delay that follows the next attempt."""
        return int(backoff_delay(self.attempts + 1, _FIRST_NS, _LONGEST_NS))


class DialSchedule:
    """Schedules the addresses to dial. Not thread-safe."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._hurried_ns = -_HURRY_NS
        self._tries: OrderedDict[Address, _Try] = OrderedDict()

    def add(self, address: Address, now_ns: int, *, forever: bool = False) -> None:
        """Adds *address*, due now. It is retried indefinitely or for 15 minutes."""
        existing = self._tries.get(address)
        until = None if forever else now_ns + _HINT_NS
        if existing is not None:
            if forever or existing.until_ns is not None:
                existing.until_ns = until
            # News of it: not before the handshake that may be under way has had its time.
            existing.due_ns = min(
                existing.due_ns, now_ns + (existing.wait_ns if existing.dialled else 0)
            )
            return
        self._tries[address] = _Try(now_ns, until_ns=until)
        if len(self._tries) > _MAX_HINTS:
            victim = next((a for a, t in self._tries.items() if t.until_ns is not None), None)
            if victim is not None:
                del self._tries[victim]

    def due(self, now_ns: int) -> list[Address]:
        """Returns the addresses to dial now; each is due again after its backoff, whatever the
        result."""
        for address in [a for a, t in self._tries.items() if t.until_ns and now_ns > t.until_ns]:
            del self._tries[address]
        ready = [address for address, entry in self._tries.items() if entry.due_ns <= now_ns]
        for entry in map(self._tries.__getitem__, ready):
            entry.dialled = True
            entry.due_ns = now_ns + int(entry.wait_ns * self._rng.uniform(0.8, 1.2))
            entry.attempts += 1
        return ready

    def failed(self, address: Address, cause: Cause, now_ns: int) -> None:
        """Notes a failed attempt: an unreachable address is tried again soon, one of another
        cluster late or never."""
        entry = self._tries.get(address)
        if entry is not None and cause in _HOPELESS:
            if entry.until_ns is not None:
                del self._tries[address]
            else:
                entry.due_ns, entry.hopeless = now_ns + _HOPELESS_NS, True

    def reached(self, address: Address, now_ns: int) -> None:
        """Notes a successful connection: a hint is removed, a seed's backoff starts from the
        shortest wait.

        If it had been tried for long, the network is back: the others are tried at once too.
        """
        entry = self._tries.get(address)
        if entry is None:
            return
        if entry.wait_ns > _HURRY_NS and now_ns - self._hurried_ns > _HURRY_NS:
            self._hurried_ns = now_ns
            for other in self._tries.values():
                if not other.hopeless:
                    other.due_ns, other.attempts = min(other.due_ns, now_ns), 0
        if entry.until_ns is not None:
            del self._tries[address]
        else:
            entry.attempts, entry.hopeless = 0, False

    def forget(self, address: Address) -> None:
        self._tries.pop(address, None)

    def next_ns(self) -> int | None:
        return min((t.due_ns for t in self._tries.values()), default=None)
