"""Dials the addresses of nodes as ``dial_schedule.py`` decides, and records why dials failed."""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Callable, Container
from contextlib import suppress
from typing import NamedTuple

from edgesdk.cluster.transport.connection import (
    HANDSHAKE_SECONDS,
    Address,
    HandshakeLost,
    Hello,
    SecureConnection,
    explained,
)
from edgesdk.cluster.transport.dial_schedule import DialSchedule
from edgesdk.cluster.transport.tls import TlsContexts
from edgesdk.errors import PeerError

_CONNECT_SECONDS = 4.0  # TCP repeats a lost first packet after one second, and after three
_MAX_FAILURES = 256
_RESOLVE_SECONDS = 30.0


class DialFailure(NamedTuple):
    """Describes the last failed connection with an address.

    *at_ns* is on CLOCK_MONOTONIC. *dialled* is true for outgoing and false for incoming
    connections. *lost_handshakes* counts the failures in a row that were a HandshakeLost.
    """

    address: Address
    error: PeerError
    at_ns: int
    dialled: bool
    lost_handshakes: int = 0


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
        self.schedule = DialSchedule(random.SystemRandom(), contexts.credentials.node_id)
        self._failures: dict[Address, DialFailure] = {}

    def dial_due(self, now: int, connected: Container[Address | str], peer_count: int) -> None:
        """Dials the addresses that are due; see :meth:`DialSchedule.due`."""
        for address in self.schedule.due(now, connected, peer_count):
            self._start(address, _CONNECT_SECONDS)

    def dial(self, address: Address, now: int, connect_s: float = _CONNECT_SECONDS) -> None:
        """Dials *address* at once, unless that is under way. TCP gets *connect_s* to connect."""
        if self.schedule.begin(address, now):
            self._start(address, connect_s)

    def _start(self, address: Address, connect_s: float) -> None:
        threading.Thread(target=self._connect, args=(address, connect_s), daemon=True).start()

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

        lost_before = 0 if is_first else self._failures[address].lost_handshakes
        lost = lost_before + 1 if isinstance(error, HandshakeLost) else 0
        self._failures[address] = DialFailure(address, error, now, dialled, lost)
        return is_first

    def failures(self) -> list[DialFailure]:
        """Returns the addresses whose last connection failed, and why; the 256 newest."""
        return list(self._failures.values())

    def _connect(self, address: Address, connect_s: float) -> None:
        """Connects to *address* on a separate thread, and posts the outcome to the loop."""
        try:
            with explained(address):
                tcp_socket = socket.create_connection(address, connect_s, self._source)
            self._post(self._report_opening, address)
            deadline = time.monotonic() + HANDSHAKE_SECONDS
            connection = SecureConnection.greet(
                self._contexts, tcp_socket, address, self._hello(), deadline=deadline
            )
        except PeerError as error:
            self._post(self._report_failure, address, error)
        else:
            self._post(self._report_connection, address, connection)

    def _report_opening(self, address: Address) -> None:
        self.schedule.opened(address, time.monotonic_ns())
        self._on_opened(address)

    def _report_failure(self, address: Address, error: PeerError) -> None:
        self.schedule.ended(address, time.monotonic_ns(), error.cause)
        self._on_failed(address, error)

    def _report_connection(self, address: Address, connection: SecureConnection) -> None:
        self.schedule.ended(address, time.monotonic_ns())
        self._on_connected(connection, address)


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
