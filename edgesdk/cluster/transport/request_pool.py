"""Keeps the connections of a node's requests open for the next ones.

A connection carries one request at a time, so a slow request delays no other. A request that times
out leaves its handshake or its answer to finish, so that a slow peer causes no more handshakes.
"""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from edgesdk.cluster.pki.restriction import refusal_to_send
from edgesdk.cluster.transport.connection import (
    HANDSHAKE_SECONDS,
    STUCK_RETRANSMITS,
    Address,
    SecureConnection,
    explained,
)
from edgesdk.cluster.transport.requests import answer_of, receive_answer, send_request
from edgesdk.errors import PeerError

if TYPE_CHECKING:
    from edgesdk.cluster.transport.client import Addressee

_MAX_IDLE_PER_PEER = 3  # of the eight connections that a peer allows
_LONG_IDLE_SECONDS = 900.0
# TCP gets this share of the time left, so that a dead peer is "unreachable" rather than "silent".
_CONNECT_SHARE = 0.9
_MIN_TRANSMISSIONS = 8  # of a lost request, within its timeout


@dataclass(eq=False, slots=True)
class _PeerConnections:
    """Holds the *idle* connections to one address of a node, the latest last."""

    node_id: str
    address: Address
    idle: list[SecureConnection] = field(default_factory=list)
    is_dialling: bool = False
    failure: PeerError | None = None  # of the latest dial that has failed


class RequestPool:
    """Makes requests over reused connections, and never repeats one. Thread-safe.

    connect: opens a connection to a peer that accepts it within some seconds, or raises PeerError.
    """

    def __init__(self, connect: Callable[[Addressee, float], SecureConnection]) -> None:
        self._connect = connect
        self._changed = threading.Condition()
        self._peers: dict[str, _PeerConnections] = {}
        self._is_closed = False

    def request(self, peer: Addressee, verb: str, body: Any = None, *, timeout: float) -> Any:
        """Returns the answer of *peer*; see :class:`NodeClient`."""
        connections, connection = self._take(peer, timeout)
        if connection.subject.is_restricted and (refusal := refusal_to_send(verb, peer.node_id)):
            self._put(connections, connection)
            raise PeerError(refusal, cause="role")

        deadline = time.monotonic() + timeout
        try:
            connection.limit_backoff(timeout / _MIN_TRANSMISSIONS)
            send_request(connection, verb, body, timeout)
            has_answer = _is_readable(connection, deadline - time.monotonic())
            answer = receive_answer(connection, deadline) if has_answer else None
        except BaseException:
            connection.close()
            raise

        if answer is None and connection.retransmits() >= STUCK_RETRANSMITS:
            connection.reset()  # or the peer would run the request when the network returns
            with explained(peer.address):
                raise PeerError(
                    "no response: the machine is off or not on this network", cause="unreachable"
                )
        if answer is None:
            _start(self._discard_answer, connections, connection)
            with explained(peer.address):
                raise TimeoutError
        self._put(connections, connection)
        return answer_of(connection, *answer)

    def forget(self, node_id: str | None = None) -> None:
        """Closes the connections to a node, or to all. Those in use close after their request."""
        with self._changed:
            for name in list(self._peers) if node_id is None else [node_id]:
                connections = self._peers.pop(name, None)
                while connections is not None and connections.idle:
                    connections.idle.pop().close()

    def expire(self) -> None:
        """Closes the idle connections that can no longer be used."""
        with self._changed:
            for connections in self._peers.values():
                _close_unusable(connections.idle)

    def close(self) -> None:
        self._is_closed = True
        self.forget()

    def _take(self, peer: Addressee, timeout: float) -> tuple[_PeerConnections, SecureConnection]:
        deadline = time.monotonic() + timeout
        failure = None  # of the latest dial that has failed during this wait
        with self._changed:
            while not self._is_closed:
                connections = self._connections_to(peer)
                _close_unusable(connections.idle)
                if connections.idle:
                    return connections, connections.idle.pop()
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0 and failure is not None:
                    raise PeerError(str(failure), cause=failure.cause)
                if remaining_s <= 0:
                    with explained(peer.address):
                        raise TimeoutError

                # Another request's dial may fail only because it had less time.
                is_own_dial = not connections.is_dialling
                if is_own_dial:
                    connections.is_dialling = True
                    _start(self._dial, connections, _CONNECT_SHARE * remaining_s)
                earlier_failure = connections.failure
                self._changed.wait(deadline - time.monotonic())
                if connections.failure is not earlier_failure:
                    failure = connections.failure
                    if is_own_dial:
                        deadline = 0.0
        raise PeerError("this node is closing", cause="unreachable")

    def _connections_to(self, peer: Addressee) -> _PeerConnections:
        connections = self._peers.get(peer.node_id)
        if connections is None or connections.address != peer.address:
            self.forget(peer.node_id)
            connections = _PeerConnections(peer.node_id, peer.address)
            self._peers[peer.node_id] = connections
        return connections

    def _dial(self, connections: _PeerConnections, timeout: float) -> None:
        try:
            connection = self._connect(connections, timeout)
        except PeerError as error:
            with self._changed:
                connections.is_dialling = False
                connections.failure = PeerError(str(error), cause=error.cause)
                self._changed.notify_all()
        else:
            with self._changed:
                connections.is_dialling = False
                self._put(connections, connection)

    def _discard_answer(self, connections: _PeerConnections, connection: SecureConnection) -> None:
        try:
            receive_answer(connection, time.monotonic() + HANDSHAKE_SECONDS)
        except PeerError:
            connection.close()
        else:
            self._put(connections, connection)

    def _put(self, connections: _PeerConnections, connection: SecureConnection) -> None:
        with self._changed:
            is_current = self._peers.get(connections.node_id) is connections
            if is_current and len(connections.idle) < _MAX_IDLE_PER_PEER:
                connections.idle.append(connection)
            else:
                connection.close()
            self._changed.notify_all()


def _start(work: Callable[..., None], *arguments: Any) -> None:
    threading.Thread(target=work, args=arguments, name="cluster-request", daemon=True).start()


def _is_readable(connection: SecureConnection, timeout_s: float = 0.0) -> bool:
    events = select.poll()
    events.register(connection.sock, select.POLLIN)
    return bool(events.poll(max(0.0, timeout_s) * 1000))


def _close_unusable(idle: list[SecureConnection]) -> None:
    for connection in list(idle):
        is_old = time.monotonic() - connection.used > _LONG_IDLE_SECONDS
        # No answer is due, so only the end of the connection makes it readable.
        if is_old or connection.has_expired or _is_readable(connection):
            idle.remove(connection)
            connection.close()
