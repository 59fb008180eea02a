"""Finds the other nodes without multicast and without the seeds, so that no node is a master."""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from typing import TYPE_CHECKING

from edgesdk.cluster.roster import Roster
from edgesdk.cluster.verbs import CONNECTED_PEERS
from edgesdk.errors import EdgeError
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.node_requests import gossip_partners

if TYPE_CHECKING:
    from edgesdk.cluster.transport.endpoint import Transport

_INTERVAL_S = 60.0
_GATHER_S = 1.0
_MIN_QUESTION_INTERVAL_S = 5.0
# Half of the transport's limit, which evicts peers. The balancer finds those that it needs.
_MAX_SOUGHT = 128
_PORTS = range(1, 1 << 16)


class PeerSearch(BackgroundLoop):
    """Dials the addresses in the *roster*, and those at which a peer sees other nodes.

    Wake it when a peer has joined.
    """

    def __init__(self, transport: Transport, roster: Roster | None) -> None:
        super().__init__("peer search", self._search, lambda: self._pause_s, gather_s=_GATHER_S)
        self._transport = transport
        self._roster = roster
        self._pause_s = _INTERVAL_S
        self._next_search_s = 0.0

    def _search(self) -> None:
        self._pause_s = self._next_search_s - loop_time()
        if self._pause_s > 0:
            return
        self._pause_s = _INTERVAL_S

        transport = self._transport
        peers = {peer.node_id: peer for peer in transport.peers()}
        room = max(0, _MAX_SOUGHT - len(peers))
        known_names = {transport.credentials.node_id, *peers}
        remembered = {} if self._roster is None else self._roster.addresses()
        absent_names = [name for name in reversed(remembered) if name not in known_names]
        for name in absent_names[:room]:
            transport.reach(*remembered[name], node=name, remembered=True)
        if not peers or not room:
            return

        self._next_search_s = loop_time() + _MIN_QUESTION_INTERVAL_S
        try:
            listed = CONNECTED_PEERS.ask(transport.ask, peers[gossip_partners(peers)[0]], None)
        except EdgeError:
            self._pause_s = 2 * _MIN_QUESTION_INTERVAL_S
            return
        unknown = [entry for entry in listed if entry[0] not in known_names and entry[2] in _PORTS]
        for name, host, port in unknown[:room]:
            with suppress(ValueError):  # a peer must not make this node resolve names
                transport.reach(str(ipaddress.ip_address(host)), port, node=name)
