"""Requests that a node sends to its peers on behalf of its web UI."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from edgesdk.cluster.transport.endpoint import Peer
from edgesdk.errors import EdgeError, UsageError

_AT_ONCE = 32
_OFFLINE = "it is switched off or cannot be reached"


class PeerRequests:
    """Asks peers by name. Thread-safe.

    peers: returns the connected peers.
    request: sends a verb and its body to a peer, with a timeout in seconds.
    known: returns the names of all nodes that belong to the cluster, connected or not.
    """

    def __init__(
        self,
        peers: Callable[[], Iterable[Peer]],
        request: Callable[[Peer, str, Any, float], Any],
        known: Callable[[], Iterable[str]],
    ) -> None:
        self._peers, self._request, self._known = peers, request, known

    def ask(self, node: str, verb: str, body: Any, seconds: float) -> Any:
        """Returns the answer of *node*, which is untrusted. Raises EdgeError."""
        peer = next((peer for peer in self._peers() if peer.node_id == node), None)
        if peer is None:
            raise UsageError(f"node {node[:80]!r}: {_OFFLINE}")
        return self._request(peer, verb, body, seconds)

    def ask_all(
        self, verb: str, body: Any, seconds: float
    ) -> tuple[dict[str, Any], dict[str, str]]:
        """Asks all peers concurrently. Returns the answers, and the reason for every node that gave
        none, by name."""
        peers = list(self._peers())
        absent = dict.fromkeys(set(self._known()) - {peer.node_id for peer in peers}, _OFFLINE)
        answers = {}

        def ask(peer: Peer) -> None:
            try:
                answers[peer.node_id] = self._request(peer, verb, body, seconds)
            except EdgeError as error:
                is_older = "is unknown to this version" in str(error)
                absent[peer.node_id] = (
                    "its edgesdk is too old: upgrade it" if is_older else str(error)
                )

        with ThreadPoolExecutor(_AT_ONCE, thread_name_prefix="ask-peers") as threads:
            list(threads.map(ask, peers))
        return dict(sorted(answers.items())), dict(sorted(absent.items()))
