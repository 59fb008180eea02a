"""The cluster transport: all traffic between nodes uses one TCP port with mutual TLS 1.3.

Balancer messages use one persistent connection per peer (``peers.py``). All frame groups for a peer
share a second one (``client.py``), and requests take theirs from ``request_pool.py``; ``server.py``
serves both. ``connection.py`` defines the hello exchange, and ``framing.py`` the framing.
"""

from __future__ import annotations

import ipaddress
import logging
import platform
import secrets
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from edgesdk import __version__
from edgesdk.balance.interface import MAX_CALLS
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.pki.releases import OldNode
from edgesdk.cluster.transport.call import CallFailure, GroupCall, Reply
from edgesdk.cluster.transport.client import Addressee, CallClient
from edgesdk.cluster.transport.connection import (
    CALLS,
    HANDSHAKE_SECONDS,
    MAX_MESSAGE,
    MESSAGES,
    PROTOCOL,
    Address,
    Hello,
    SecureConnection,
)
from edgesdk.cluster.transport.dialer import DialFailure
from edgesdk.cluster.transport.listener import Listener
from edgesdk.cluster.transport.loop import SocketLoop
from edgesdk.cluster.transport.peer_state import Peer, TransportLimits
from edgesdk.cluster.transport.peers import PeerLinks
from edgesdk.cluster.transport.request_pool import RequestPool
from edgesdk.cluster.transport.requests import NodeClient, request
from edgesdk.cluster.transport.server import BOTH_ROLES, Caller, CallServer, Handler, IncomingGroup
from edgesdk.cluster.transport.tls import contexts_of
from edgesdk.errors import ClusterError, MalformedMessage, PeerError
from edgesdk.support.time_units import SECOND

__all__ = [
    "BOTH_ROLES",
    "MAX_MESSAGE",
    "CallFailure",
    "Caller",
    "DialFailure",
    "GroupCall",
    "Handler",
    "IncomingGroup",
    "NodeClient",
    "Peer",
    "Reply",
    "Transport",
    "TransportLimits",
    "request",
]

_log = logging.getLogger(__name__)

_SELF_TEST_SECONDS = 10.0
_POOL_CHECK_NS = 30 * SECOND
# A too old node has had this node's hello, and would answer a close by dialling again at once.
_IGNORE_OLD_NODE_SECONDS = 30.0


def _ignore(*_: object) -> None:
    return None


class Transport:
    """Carries messages, frame groups and requests between this node and its peers.

    *listen* is the address and port (0 selects a free port). *site* and *version* are sent to
    peers. A node of a too old release is refused in both directions.

    Four callbacks run on one thread with no locks held, and their exceptions are logged:

    * received(peer, data): a message arrived.
    * joined(peer): a peer is reachable. It is called again, without *on_left* in between, when the
      peer returns after a silence or its description changes.
    * on_left(peer, reason): the peer said goodbye ("closed"), was "removed", its certificate
      "expired", its port is closed ("not listening"), it was "silent" for ``limits.silence_ns``, it
      "restarted", or it was "evicted" as the least recently used.
    * timer(now_ns, late_ns): called at the time that it last returned (None: only after
      :meth:`wake`), and whenever this thread stalled for more than 20 ms. ``late_ns`` is the length
      of the stall, so that a node does not blame peers for its own delay. It runs before the
      messages that queued up in the meantime.

    The other callbacks handle calls:

    * arrived(group): a frame group arrived. It is called on the connection's thread, and delays
      that peer's next groups. The group ends with its ``reply`` or ``fail``, or at its deadline.
    * is_reserved(number, token): called before a group is read, to check that node's token.
    * handlers: request handlers by verb. ``who``, ``revoke`` and ``revocations`` are built in.

    All methods are thread-safe and may be called from the callbacks. They delegate to
    :class:`PeerLinks` for peers, and to :class:`CallClient` and :class:`CallServer` for groups.
    """

    def __init__(
        self,
        credentials: Credentials,
        listen: Address,
        *,
        site: str = "",
        version: str = __version__,
        received: Callable[[Peer, bytes], object] = _ignore,
        joined: Callable[[Peer], object] = _ignore,
        on_left: Callable[[Peer, str], object] = _ignore,
        timer: Callable[[int, int], int | None] = _ignore,
        arrived: Callable[[IncomingGroup], object] = _ignore,
        is_reserved: Callable[[int, bytes], bool] | None = None,
        handlers: Mapping[str, Handler] | None = None,
        limits: TransportLimits | None = None,
    ) -> None:
        self.credentials = credentials
        self._site = site
        self._version = version
        self._incarnation = secrets.randbits(62)
        self._on_joined = joined
        self._on_left = on_left
        self.serve_client: Callable[[SecureConnection], object] = SecureConnection.close
        """Takes over each connection with the role ``client``, on that connection's thread."""
        self._closed = False
        self._fetching = False

        contexts = self._contexts = contexts_of(credentials)
        self._listener = Listener(
            listen,
            contexts,
            hello=partial(self._hello, 0),
            accepted=self._on_accepted,
            refused=lambda address, error: self._links.refused(address, error),
        )
        self.address: Address = self._listener.address
        """Host and port of the socket."""
        is_bound_to_one_address = not ipaddress.ip_address(self.address[0]).is_unspecified
        self._source = (self.address[0], 0) if is_bound_to_one_address else None

        built_in_handlers = {
            "who": Handler(self._identify, BOTH_ROLES),
            "revoke": Handler(self._revoke, BOTH_ROLES),
            "revocations": Handler(lambda caller, body: credentials.revocations.der, BOTH_ROLES),
        }
        self._server = CallServer(
            {**built_in_handlers, **(handlers or {})},
            arrived=arrived,
            is_reserved=is_reserved,
            own_number=credentials.number,
        )

        self._requests = RequestPool(self._connect)
        self._pool_check_ns = 0
        loop = SocketLoop()
        self._client = CallClient(
            loop,
            connect=self._connect,
            send_cancel=lambda node_id, token: self._links.send_cancel(node_id, token),
        )
        self._links: PeerLinks = PeerLinks(
            credentials,
            self.address,
            loop=loop,
            contexts=contexts,
            hello=partial(self._hello, MESSAGES),
            source=self._source,
            limits=limits or TransportLimits(),
            received=received,
            joined=self._peer_joined,
            on_left=self._peer_left,
            timer=timer,
            cancelled=self._server.cancel,
            outdated=self._fetch_soon,
            tick=self._tick,
        )

        links = self._links
        client = self._client
        self.reach = links.reach
        self.send = links.send
        self.wake = links.wake
        self.peers = links.peers
        self.ping = links.ping
        self.silent_s = links.silent_s
        self.overdue = links.overdue
        self.departures = links.departures
        self.failures = links.failures
        self.duplicates = links.duplicates.running
        self.deliver = client.deliver
        self.prepare = client.prepare
        self.may_prepare = client.may_prepare
        self.request = self._requests.request
        self.connected = client.connected
        self.connections = client.connections
        self.held = self._server.held
        self.held_bytes = self._server.held_bytes
        credentials.revocations.subscribe(self._close_revoked)

    def start(self) -> None:
        self._listener.start()
        self._links.start()

    def serve_renewals(self, renew: Callable[[ssl.SSLSocket], object]) -> None:
        """Passes connections that ask for a certificate renewal to *renew*."""
        self._listener.renew = renew

    def test_itself(self) -> None:
        """Calls this node's own port as a peer would, which takes about 10 ms.

        Raises ClusterError with the cause and the library versions, so that an unreachable node
        does not merely appear to have no peers. A timeout is only logged, because a busy CPU
        causes one too.
        """
        host = "127.0.0.1" if self._source is None else self.address[0]
        address = host, self.address[1]
        own = self.credentials
        deadline = time.monotonic() + _SELF_TEST_SECONDS
        try:
            request(own, address, "who", timeout=_SELF_TEST_SECONDS, expected=own.node_id)
        except PeerError as error:
            if error.cause in ("silent", "refused") and time.monotonic() >= deadline:
                _log.warning("the TLS self-test has timed out; this machine may be overloaded")
                return

            import cryptography

            raise ClusterError(
                f"this node failed its TLS self-test, so no peer can connect: {error} (Python "
                f"{platform.python_version()}, {ssl.OPENSSL_VERSION}, cryptography "
                f"{cryptography.__version__})"
            ) from None

    def close(self) -> None:
        """Sends a goodbye to every peer, ends all calls as ``closed`` and releases the port.

        No message or peer is reported afterwards. Idempotent.
        """
        if self._closed:
            return
        self._closed = True
        self.credentials.revocations.unsubscribe(self._close_revoked)
        self._listener.close()
        self._links.close()
        self._client.close()
        self._requests.close()
        self._server.close()

    def meet(self, node_id: str, hosts: Sequence[str], port: int) -> None:
        """Tries to meet *node_id* at one of these numeric addresses, unless it is a peer.

        With this node's own id, it checks whether another machine uses this node's bundle.
        """
        if all(peer.node_id != node_id for peer in self.peers()):
            for host in hosts:
                self.reach(host, port, node=node_id)

    def redial(self) -> None:
        """Replaces the connections for messages and requests, after a new certificate."""
        self._requests.forget()
        self._links.redial()

    def ask(self, peer: Addressee, verb: str, body: Any, timeout_s: float) -> Any:
        """Makes a request, in the form that a ``NodeRequest`` needs."""
        return self.request(peer, verb, body, timeout=timeout_s)

    def old_nodes(self) -> list[OldNode]:
        """Returns the members that were recently refused because of their release."""
        revoked = self.credentials.revocations.revoked
        old_nodes = []
        for refusal in self._links.old_nodes.refusals():
            # A forgotten copy of an upgraded machine must not lock that out.
            is_peer = any(peer.number == refusal.old_node.number for peer in self.peers())
            if not is_peer and not revoked(refusal.serial):
                old_nodes.append(refusal.old_node)
        return old_nodes

    def counters(self) -> Mapping[str, int]:
        """Returns cumulative counters.

        * messages_sent, messages_received, malformed, peers.
        * bytes_sent, bytes_received: wire bytes of the message connections, including headers,
          acknowledgements and handshakes.
        * lost: messages that a peer did not read.
        * strangers: handshakes in progress.
        * limited, crowded, refused_CAUSE: rejected connections.
        * ``in:...`` and ``out:...``: groups received and sent, by outcome.
        """
        totals = Counter(self._links.counters())
        totals.update(self._listener.counts)
        totals["strangers"] = self._listener.handshake_count()
        totals.update({f"in:{name}": count for name, count in self._server.counters().items()})
        totals.update({f"out:{name}": count for name, count in self._client.counters().items()})
        return totals

    def _hello(self, kind: int) -> Hello:
        number = self.credentials.revocations.number
        port = self.address[1]
        return Hello(
            PROTOCOL,
            kind,
            self._incarnation,
            number,
            port,
            self._site,
            self._version,
            MAX_CALLS,
            keeps_idle=True,
        )

    def _connect(self, addressee: Addressee, connect_s: float) -> SecureConnection:
        connection = SecureConnection.connect(
            self._contexts,
            addressee.address,
            self._hello(CALLS),
            deadline=time.monotonic() + connect_s,
            handshake_s=HANDSHAKE_SECONDS,
            expected=addressee.node_id,
            source=self._source,
        )
        connection.keep_alive()
        return connection

    def _tick(self, now_ns: int) -> None:
        self._client.expire(now_ns)
        if now_ns >= self._pool_check_ns:
            self._pool_check_ns = now_ns + _POOL_CHECK_NS
            self._requests.expire()
            self._server.disconnect(lambda connection: connection.has_expired)

    def _on_accepted(self, connection: SecureConnection) -> None:
        hello = connection.hello
        number = connection.subject.number
        if connection.subject.role == "client":
            self.serve_client(connection)
        elif hello.kind == CALLS and not hello.version:  # a tool, or a node's single request
            if any(old_node.number == number for old_node in self.old_nodes()):
                connection.close()
            else:
                self._server.serve(connection)
        elif refusal := connection.release_refusal(hello.port):
            self._links.old_nodes.note(refusal)
            connection.ignore(0.0 if hello.kind == CALLS else _IGNORE_OLD_NODE_SECONDS)
        elif hello.kind == CALLS:
            self._server.serve(connection)
        else:
            self._links.old_nodes.forget(number)  # at once, since its requests follow
            self._links.add(connection)

    def _peer_joined(self, peer: Peer) -> None:
        self._requests.forget(peer.node_id)  # whatever broke its link has broken those too
        self._on_joined(peer)

    def _peer_left(self, peer: Peer, reason: str) -> None:
        self._requests.forget(peer.node_id)
        self._client.forget(peer.node_id)
        self._on_left(peer, reason)

    def _close_revoked(self) -> None:
        """Closes the connections of revoked nodes, starting with calls, which carry images."""
        revoked = self.credentials.revocations.revoked

        def is_removed(connection: SecureConnection) -> bool:
            return revoked(connection.certificate.serial_number)

        self._server.disconnect(is_removed)
        self._client.disconnect(is_removed)
        self._requests.forget()
        self._links.refresh()

    def _fetch_soon(self, peer: Peer) -> bool:
        """Fetches the revocation list of a peer that has a newer one, if none is being fetched."""
        if self._fetching:
            return False
        self._fetching = True
        threading.Thread(target=self._fetch_list, args=(peer,), daemon=True).start()
        return True

    def _fetch_list(self, peer: Peer) -> None:
        try:
            der = self.request(peer, "revocations", timeout=5)
            self._revoke(Caller(peer.node_id, peer.number, "node", peer.address), der)
        except (PeerError, MalformedMessage) as error:
            _log.info("rejected the newer revocation list from %s: %s", peer.node_id, error)
        finally:
            self._fetching = False

    def _identify(self, caller: Caller, body: Any) -> dict[str, Any]:
        return {
            "node": self.credentials.node_id,
            "number": self.credentials.number,
            "site": self._site,
            "version": self._version,
            "utc": time.time(),
            "expires": self.credentials.expires.timestamp(),
            "revocations": self.credentials.revocations.number,
        }

    def _revoke(self, caller: Caller, body: Any) -> dict[str, Any]:
        if not isinstance(body, bytes):
            raise MalformedMessage("expected a revocation list in DER")
        newer = self.credentials.revocations.offer(body)
        return {"newer": newer, "revocations": self.credentials.revocations.number}
