"""Requests that a node sends to its peers on behalf of its web UI."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from copy import copy
from typing import Any

from edgesdk.cluster.deltas import DeltaClient
from edgesdk.cluster.site_poll import SitePoll
from edgesdk.cluster.transport.endpoint import Peer
from edgesdk.cluster.transport.pacing import BulkPacer
from edgesdk.cluster.transport.requests import BulkClient
from edgesdk.errors import UsageError
from edgesdk.support.node_requests import Body, NodeRequest, Reply, fan_out

_OFFLINE = "it is switched off or cannot be reached"
_FEW_PEERS = 5  # among more, a page would too often wait for one that has just died
_PACER_MEMORY_S = 30.0  # a download comes in parts, but the next one may find another link


class PeerRequests:
    """Asks peers by name. Thread-safe.

    peers: returns the connected peers.
    send: sends a verb and its body to a peer, with a timeout in seconds.
    members: returns the names of all nodes that belong to the cluster, connected or not.
    connect: is :class:`BulkClient` with this node's credentials.
    ping: see :class:`SitePoll`.
    """

    def __init__(
        self,
        peers: Callable[[], Iterable[Peer]],
        send: Callable[[Peer, str, Any, float], Any],
        members: Callable[[], Iterable[str]],
        connect: Callable[..., BulkClient],
        ping: Callable[[int], float] = lambda number: 0.0,
    ) -> None:
        self._deltas = DeltaClient(send)
        self._poll = SitePoll(ping)
        self._peers = peers
        self._send = send
        self._members = members
        self._connect = connect
        self._pacers: dict[str, tuple[BulkPacer, float]] = {}  # by peer, with when each expires

    def ask(self, node: str, request: NodeRequest[Body, Reply], body: Body) -> Reply:
        """Returns the reply of *node*. Raises EdgeError."""
        return request.ask(self._send_by_name, node, body)

    def ask_all(
        self,
        request: NodeRequest[Body, Reply],
        body: Body,
        *,
        waits: bool = False,
    ) -> tuple[dict[str, Reply], dict[str, str]]:
        """Asks all peers concurrently. Unless it *waits*, it gives up early on a silent one.

        Returns the replies, and the reason for each node that gave none, both by name.
        """

        def ask(node: str) -> Reply:
            return request.ask(self._deltas.send, self._peer(node), body)

        peers = sorted(self._peers(), key=lambda peer: peer.node_id)
        connected = [peer.node_id for peer in peers]
        if waits or len(peers) <= _FEW_PEERS:
            replies = fan_out(ask, connected)
        else:
            replies = self._poll.ask(ask, peers)
        absent = dict.fromkeys(set(self._members()) - set(connected), _OFFLINE)
        absent |= replies.reasons()
        return replies.answers, dict(sorted(absent.items()))

    def connect_for_download(self, node: str, timeout_s: float) -> BulkClient:
        """Connects to *node*, allowing *timeout_s* per chunk. Raises EdgeError."""
        address = self._peer(node).address
        now_s = time.monotonic()
        last_pacer, expires_s = self._pacers.get(node, (BulkPacer(), 0.0))
        pacer = copy(last_pacer) if now_s < expires_s else BulkPacer()
        self._pacers[node] = pacer, now_s + _PACER_MEMORY_S
        return self._connect(address, timeout=timeout_s, expected=node, pacer=pacer)

    def connect_for_small_files(
        self, node: str, timeout_s: float, cancel: threading.Event
    ) -> BulkClient:
        """Connects to *node*, for transfers in the smallest chunks. Raises EdgeError."""
        address = self._peer(node).address
        pacer = BulkPacer(grows=False)
        return self._connect(address, timeout=timeout_s, expected=node, pacer=pacer, cancel=cancel)

    def offline(self) -> dict[str, str]:
        """Returns the members that are not connected, each with that reason."""
        connected = {peer.node_id for peer in self._peers()}
        return dict.fromkeys(set(self._members()) - connected, _OFFLINE)

    def _send_by_name(self, node: str, verb: str, body: Any, timeout_s: float) -> Any:
        return self._send(self._peer(node), verb, body, timeout_s)

    def _peer(self, node: str) -> Peer:
        for peer in self._peers():
            if peer.node_id == node:
                return peer
        raise UsageError(f"node {node[:80]!r}: {_OFFLINE}")
