"""Keeps a node connected to the nodes with which it shares cameras.

The balancer connects to a few peers only, and gives up on an address after some minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from edgesdk.cluster.verbs import CONNECTED_PEERS
from edgesdk.support.background import BackgroundLoop

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

_INTERVAL_S = 20.0


class NeighbourDialer(BackgroundLoop):
    """Dials the nodes that *names* returns, at their last address and where peers see them.

    Wake it when the names or the peers have changed.
    """

    def __init__(self, member: Member, names: Callable[[], Collection[str]]) -> None:
        super().__init__(
            "neighbour connections",
            self._dial_absent_nodes,
            lambda: _INTERVAL_S if names() else None,
        )
        self._member = member
        self._names = names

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
