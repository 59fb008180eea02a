"""Limits an HTTP server's connections, so that silent clients lock nobody out."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
import weakref
from dataclasses import dataclass, field
from typing import Any

from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

CONNECTION_STATE = "edgesdk.connection"
"""Key in a scope's ``state`` of a dictionary that lives as long as the TCP connection."""

_REQUEST_S = 10.0
_GRACE_S = 0.5  # a new connection's request may be on its way, or not have been read yet
_FLOOD_SHARE = 0.95  # of the connections that have never sent a request


@dataclass(eq=False)
class _Connection:
    """Holds what the listener knows of a connection from the client *address*."""

    address: str
    client_socket: weakref.ref[socket.socket]
    idle_since_s: float | None = field(default_factory=time.monotonic)  # None during a request
    was_used: bool = False
    is_evicted: bool = False

    @property
    def is_open(self) -> bool:
        client_socket = self.client_socket()
        return client_socket is not None and client_socket.fileno() >= 0

    def evict(self) -> None:
        """Breaks the connection, which its event loop then closes."""
        self.is_evicted = True
        if (client_socket := self.client_socket()) is not None:
            with contextlib.suppress(OSError):
                client_socket.shutdown(socket.SHUT_RDWR)


class BoundedListener(socket.socket):
    """Keeps the connections below *limit*, and those of one address within *per_client*.

    Idle connections make room for a new one: first those that have never sent a request. If there
    are too few, the new one is closed, but up to twice the *limit* are left to Uvicorn, which
    answers 503. Uvicorn alone would not count a client that never finishes its TLS handshake.
    """

    def __init__(
        self,
        family: socket.AddressFamily,
        limit: int,
        per_client: int | None,
        fileno: int | None = None,
    ) -> None:
        super().__init__(family, socket.SOCK_STREAM, fileno=fileno)
        self._limit = limit
        self._per_client = per_client or 2 * limit
        self.connections: dict[int, _Connection] = {}  # by descriptor

    def accept(self) -> tuple[socket.socket, Any]:
        client_socket, address = super().accept()
        self.connections = {fd: one for fd, one in self.connections.items() if one.is_open}

        of_client = [one for one in self.connections.values() if one.address == address[0]]
        has_room = _make_room(of_client, self._per_client)
        if has_room:
            _make_room(list(self.connections.values()), self._limit - 1)
        if not has_room or len(self.connections) >= 2 * self._limit:
            client_socket.close()
            raise ConnectionAbortedError  # asyncio then waits for the next connection

        self.connections[client_socket.fileno()] = _Connection(
            address[0], weakref.ref(client_socket)
        )
        return client_socket, address


def _make_room(connections: list[_Connection], limit: int) -> bool:
    """Evicts idle *connections* until one more is within *limit*. Returns whether it then is."""
    remaining = [one for one in connections if not one.is_evicted]
    excess = len(remaining) + 1 - limit
    if excess <= 0:
        return True

    latest_s = time.monotonic() - _GRACE_S
    idle = [one for one in remaining if (one.idle_since_s or latest_s) < latest_s]
    # In a flood, the silent connections give way once their grace ends, so a resting one need not.
    if sum(not one.was_used for one in remaining) > _FLOOD_SHARE * len(remaining):
        idle = [one for one in idle if not one.was_used]

    idle.sort(key=lambda one: (one.was_used, one.idle_since_s))
    for connection in idle[:excess]:
        connection.evict()
    return len(idle) >= excess


class PatientProtocol(H11Protocol):
    """Closes a connection of *listener* whose request's head or body does not come in time."""

    def __init__(self, *arguments: Any, listener: BoundedListener, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._listener = listener
        self._connection: _Connection | None = None
        self._request_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        # Each request gets a shallow copy of this, so those of a connection share the inner one.
        self.app_state = {**self.app_state, CONNECTION_STATE: {}}
        if (client_socket := transport.get_extra_info("socket")) is not None:
            self._connection = self._listener.connections.get(client_socket.fileno())
        self._start_timer()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        request = self._current_request()
        if request is not None:
            self._note_activity()
            self._cancel_timer()  # a large body may take long, if it keeps coming
        if request is None or request.more_body:
            self._start_timer()

    def on_response_complete(self) -> None:
        super().on_response_complete()  # which begins a pipelined request
        self._note_activity()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._cancel_timer()

    def _current_request(self) -> RequestResponseCycle | None:
        request: RequestResponseCycle | None = self.cycle
        return None if request is None or request.response_complete else request

    def _note_activity(self) -> None:
        if self._connection is not None:
            self._connection.was_used = True
            is_idle = self._current_request() is None
            self._connection.idle_since_s = time.monotonic() if is_idle else None

    def _start_timer(self) -> None:
        if self._request_timer is None:
            self._request_timer = self.loop.call_later(_REQUEST_S, self._on_timeout)

    def _cancel_timer(self) -> None:
        if self._request_timer is not None:
            self._request_timer.cancel()
            self._request_timer = None

    def _on_timeout(self) -> None:
        self._request_timer = None
        request = self._current_request()
        if request is not None and (self.flow.read_paused or request.response_started):
            self._start_timer()  # it is not the client that holds the request up
        elif request is None or request.more_body:
            self.transport.close()
