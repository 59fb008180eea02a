"""Accepts incoming connections and admits only authenticated nodes."""

from __future__ import annotations

import logging
import select
import socket
import ssl
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from edgesdk.cluster.transport.connection import (
    HANDSHAKE_SECONDS,
    RENEWAL,
    Address,
    Hello,
    SecureConnection,
)
from edgesdk.cluster.transport.limits import RateLimiter, TokenBucket
from edgesdk.cluster.transport.tls import TlsContexts, anonymous_server_context
from edgesdk.errors import ClusterError, PeerError
from edgesdk.support.background import BackgroundLoop

log = logging.getLogger(__name__)

_IDLE_MS = 30_000  # close() ends the wait sooner
# With a backlog of 128, a connection flood delays a legitimate node by a second.
_BACKLOG = 1024
_MAX_HANDSHAKES = 64
_MAX_HANDSHAKES_PER_HOST = 16
_KNOWN_HOSTS = 1024

_Key = TypeVar("_Key")


class Listener:
    """Accepts connections and runs each handshake on its own thread. Any thread may close it.

    *accepted* is called on that thread for each authenticated node, and may keep the thread.
    *refused* is called for each failed handshake. *renew*, if set, serves certificate renewals,
    whose clients count as unauthenticated throughout.

    Unauthenticated clients have 15 s to start a handshake and 15 s to finish it. At most 64 are
    served at once, and 16 per host. The oldest is evicted when a limit is reached, so idle
    connections lock nobody out. A host may start 20 handshakes per second, and all hosts together
    100, not counting each host's first. A host with an authenticated node has its own limit of 100.
    """

    def __init__(
        self,
        listen: Address,
        contexts: TlsContexts,
        *,
        hello: Callable[[], Hello],
        accepted: Callable[[SecureConnection], object],
        refused: Callable[[Address, PeerError], object],
    ) -> None:
        self._contexts = contexts
        self._hello = hello
        self._accepted = accepted
        self._refused = refused
        self.renew: Callable[[ssl.SSLSocket], object] | None = None
        self._lock = threading.Lock()
        self._handshaking: OrderedDict[ssl.SSLSocket, str] = OrderedDict()
        self._member_hosts: OrderedDict[str, None] = OrderedDict()

        now = time.monotonic_ns()
        # The rates of handshakes: a host's first, its further ones, and those of members' hosts.
        self._first_contact_rate = RateLimiter(rate=1, burst=1, total=500, now_ns=now)
        self._stranger_rate = RateLimiter(rate=20, burst=20, total=100, now_ns=now)
        self._member_rate = RateLimiter(rate=100, burst=200, total=1000, now_ns=now)
        # A persistent client must not fill the log.
        self._log_rate = TokenBucket(0.1, 20, now)
        self.counts: Counter[str] = Counter()
        """Rejected connections: ``limited``, ``crowded``, ``refused_CAUSE``."""

        family = socket.AF_INET6 if ":" in listen[0] else socket.AF_INET
        try:
            self._socket = socket.create_server(listen, family=family, backlog=_BACKLOG)
        except OSError as error:
            raise ClusterError(
                f"cannot listen on TCP {listen[0]}:{listen[1]}: {error.strerror or error}"
            ) from None
        self._socket.setblocking(False)
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        name = self._socket.getsockname()
        self.address: Address = (name[0], name[1])
        self._silent: dict[int, _Silent] = {}  # by descriptor, oldest first
        self._loop = BackgroundLoop(
            "cluster listener", self._accept, 0.0, on_stop=self._drop_silent
        )

    def start(self) -> None:
        self._loop.start()

    def close(self) -> None:
        """Accepts no more, frees the port and ends the handshakes under way. Idempotent."""
        self._loop.stop()
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # or the port stays taken until accept returns
        self._socket.close()
        with self._lock:
            sockets = list(self._handshaking)
        for tls_socket in sockets:
            _abort(tls_socket)

    def handshake_count(self) -> int:
        return len(self._handshaking)

    def _accept(self) -> None:
        """Starts a thread for a connection only once it has sent data, as nodes do immediately.

        A flood of silent connections therefore costs only a few descriptors.
        """
        for descriptor, _ in self._poll.poll(1000 if self._silent else _IDLE_MS):
            if descriptor in self._silent:
                client = self._unwatch(descriptor)
                self._begin(client.sock, client.address)
            else:
                for client in self._accept_pending():
                    self._watch(client)

        now = time.monotonic()
        expired = [descriptor for descriptor, client in self._silent.items() if client.until < now]
        for descriptor in expired:
            self.counts["refused_silent"] += 1
            self._unwatch(descriptor).sock.close()

    def _watch(self, newcomer: _Silent) -> None:
        hosts = {descriptor: client.address[0] for descriptor, client in self._silent.items()}
        oldest = _client_to_evict(hosts, newcomer.address[0])
        if oldest is not None:
            self.counts["crowded"] += 1
            self._unwatch(oldest).sock.close()
        self._silent[newcomer.sock.fileno()] = newcomer
        self._poll.register(newcomer.sock, select.POLLIN)

    def _unwatch(self, descriptor: int) -> _Silent:
        self._poll.unregister(descriptor)
        return self._silent.pop(descriptor)

    def _drop_silent(self) -> None:
        for client in self._silent.values():
            client.sock.close()

    def _accept_pending(self) -> Iterator[_Silent]:
        """Accepts up to 64 pending connections, and closes those over the limits."""
        for _ in range(_MAX_HANDSHAKES):
            try:
                tcp_socket, name = self._socket.accept()
            except BlockingIOError:
                return
            except OSError:
                if not self._loop.is_stopped:
                    time.sleep(0.05)  # out of descriptors: others may close some
                return
            if self._may_begin(name[0]):
                until = time.monotonic() + HANDSHAKE_SECONDS
                yield _Silent(tcp_socket, (name[0], name[1]), until)
            else:
                self.counts["limited"] += 1
                tcp_socket.close()

    def _may_begin(self, host: str) -> bool:
        now = time.monotonic_ns()
        if host in self._member_hosts:
            return self._member_rate.take(host, now)
        return self._first_contact_rate.take(host, now) or self._stranger_rate.take(host, now)

    def _begin(self, tcp_socket: socket.socket, address: Address) -> None:
        """Starts the handshake on a new thread."""
        try:
            is_renewal = tcp_socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == RENEWAL
            if is_renewal and self.renew is None:
                tcp_socket.close()
                return
            context = self._contexts.server()
            if is_renewal:
                tcp_socket.recv(1)
                context = anonymous_server_context(self._contexts.credentials)
            tls_socket = context.wrap_socket(
                tcp_socket, server_side=True, do_handshake_on_connect=False
            )
        except OSError:  # it has gone again
            tcp_socket.close()
            return

        with self._lock:
            oldest = _client_to_evict(self._handshaking, address[0])
            if oldest is not None:
                del self._handshaking[oldest]
                self.counts["crowded"] += 1
                _abort(oldest)
            self._handshaking[tls_socket] = address[0]
        serve = self._renew if is_renewal else self._handshake
        threading.Thread(target=serve, args=(tls_socket, address), daemon=True).start()

    def _renew(self, tls_socket: ssl.SSLSocket, address: Address) -> None:
        assert self.renew is not None
        try:
            tls_socket.settimeout(HANDSHAKE_SECONDS)
            tls_socket.do_handshake()
            self.renew(tls_socket)
        except OSError as error:  # a client whose certificate is not due also just disconnects
            log.debug("the renewal connection of %s ended: %s", address[0], error)
        finally:
            with self._lock:
                self._handshaking.pop(tls_socket, None)
            tls_socket.close()

    def _handshake(self, tls_socket: ssl.SSLSocket, address: Address) -> None:
        try:
            connection = SecureConnection.accept(self._contexts, tls_socket, address, self._hello())
        except PeerError as error:
            self.counts[f"refused_{error.cause.replace(' ', '_')}"] += 1
            level = logging.INFO if self._log_rate.take(time.monotonic_ns()) else logging.DEBUG
            log.log(level, "refused: %s", error)
            self._refused(address, error)
            return
        finally:
            with self._lock:
                self._handshaking.pop(tls_socket, None)

        with self._lock:
            self._member_hosts[address[0]] = None
            self._member_hosts.move_to_end(address[0])
            if len(self._member_hosts) > _KNOWN_HOSTS:
                self._member_hosts.popitem(last=False)
        self._accepted(connection)


@dataclass(frozen=True, slots=True)
class _Silent:
    """A connection that has sent nothing yet, and its deadline (time.monotonic())."""

    sock: socket.socket
    address: Address
    until: float


def _client_to_evict(hosts: Mapping[_Key, str], host: str) -> _Key | None:
    """Returns the oldest client to evict before another from *host* is served, if any.

    *hosts* lists the hosts of the current unauthenticated clients, oldest first.
    """
    clients_of_host = [key for key, client_host in hosts.items() if client_host == host]
    if len(clients_of_host) >= _MAX_HANDSHAKES_PER_HOST:
        return clients_of_host[0]
    return next(iter(hosts)) if len(hosts) >= _MAX_HANDSHAKES else None


def _abort(sock: ssl.SSLSocket) -> None:
    """Breaks the connection. The thread that runs its handshake then closes it."""
    with suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)
