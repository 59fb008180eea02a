"""Keeps a node connected to the nodes with which it shares cameras.

Its attempts also show whether an absent one has moved to another cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from edgesdk.errors import EdgeError
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import NodeRequest, NodeTooOld

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

_INTERVAL_S = 20.0
_ANY_SHARING_REQUEST = NodeRequest[None, Any]("cameras.index", Any, timeout_s=5.0)


class NeighbourDialer(BackgroundLoop):
    """Dials the nodes that *names* returns, at their last address.

    Wake it when the names have changed. *last_announcement* returns that of a peer, if any.

    Attributes:
        too_old: Those of the connected nodes whose release does not share cameras.
    """

    def __init__(
        self,
        member: Member,
        names: Callable[[], Collection[str]],
        last_announcement: Callable[[str], object],
    ) -> None:
        super().__init__(
            "neighbour connections",
            self._visit,
            lambda: _INTERVAL_S if names() else None,
        )
        self._member = member
        self._names = names
        self._last_announcement = last_announcement
        self._is_too_old: dict[tuple[str, int], bool] = {}  # by name and incarnation
        self.too_old: Collection[str] = ()

    def _visit(self) -> None:
        self._check_releases()
        self._dial_absent_nodes()

    def _check_releases(self) -> None:
        names = self._names()
        is_too_old = {}
        for peer in self._member.peers():
            key = peer.node_id, peer.incarnation
            if key in self._is_too_old:
                is_too_old[key] = self._is_too_old[key]
            elif peer.node_id in names and self._last_announcement(peer.node_id) is None:
                is_too_old[key] = self._lacks_sharing(peer.node_id)
        self._is_too_old = is_too_old
        self.too_old = {name for (name, _), is_old in is_too_old.items() if is_old}

    def _lacks_sharing(self, node: str) -> bool:
        try:
            self._member.peer_requests.ask(node, _ANY_SHARING_REQUEST, None)
        except EdgeError as error:
            return isinstance(error, NodeTooOld)
        return False

    def _dial_absent_nodes(self) -> None:
        member = self._member
        connected = {member.credentials.node_id, *(peer.node_id for peer in member.peers())}
        for node in set(self._names()) - connected:
            for address in member.addresses_of(node, member.last_address(node)):
                member.transport.reach(*address)
