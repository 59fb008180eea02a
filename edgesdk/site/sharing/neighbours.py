"""Keeps a node connected to the nodes with which it shares cameras.

Its attempts also show whether an absent one has moved to another cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from edgesdk.support.background import BackgroundLoop

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

_INTERVAL_S = 20.0


class NeighbourDialer(BackgroundLoop):
    """Dials the nodes that *names* returns, at their last address.

    Wake it when the names have changed.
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
        for node in set(self._names()) - connected:
            for address in member.addresses_of(node, member.last_address(node)):
                member.transport.reach(*address)
