"""Keeps a node connected to the nodes with which it shares cameras.

The balancer connects to a few peers only, and gives up on an address after some minutes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from edgesdk.cluster.verbs import CONNECTED_PEERS

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

_INTERVAL_S = 20.0


class NeighbourDialer:
    """Dials the nodes that *names* returns, at their last address and where peers see them."""

    def __init__(self, member: Member, names: Callable[[], Collection[str]]) -> None:
        self._member = member
        self._names = names
        self._due = threading.Event()
        self._is_closed = False

    def start(self) -> None:
        threading.Thread(target=self._run, name="neighbours", daemon=True).start()

    def hurry(self) -> None:
        """Dials now, because the names or the peers have changed. Never blocks."""
        self._due.set()

    def close(self) -> None:
        self._is_closed = True
        self._due.set()

    def _run(self) -> None:
        while not self._is_closed:
            self._due.clear()
            self._dial_absent_nodes()
            self._due.wait(_INTERVAL_S if self._names() else None)

    def _dial_absent_nodes(self) -> None:
        member = self._member
        connected = {member.credentials.node_id, *(peer.node_id for peer in member.peers())}
        absent = set(self._names()) - connected
        if not absent:
            return

        for node in absent:
            if (address := member.last_address(node)) is not None:
                member.transport.reach(*address)
        peer_lists, _ = member.peer_requests.ask_all(CONNECTED_PEERS, None)
        addresses = {
            node: (host, port) for peers in peer_lists.values() for node, host, port in peers
        }
        for node in absent & addresses.keys():
            member.transport.reach(*addresses[node])
