"""Notices that a takeover has left the running nodes of one site in two clusters.

A node of the old cluster keeps dialling its neighbours, and both ends see that handshake fail. That
is unauthenticated, so it only causes a warning.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.cluster.roster import former_peers
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

_RECENT_NS = 60 * SECOND  # neighbours are dialled every 20 s
_MOVED_ON = (
    "node {0} is in another cluster now, as after a takeover, so cameras and their notifications "
    "may run twice. To rejoin, run edgesdk invite --config FILE on the machine that took over, and "
    "the printed command here"
)
_LEFT_BEHIND = (
    "node {0} is still in the cluster from before the takeover, so cameras and their notifications "
    "may run twice. Run edgesdk invite --config FILE on the machine that took over, and the "
    "printed command on {0}"
)


class SplitSite:
    """Judges the failed connections of *member*, whose state folder is *state*."""

    def __init__(self, member: Member, state: Path) -> None:
        self._member = member
        self._former_peers = former_peers(state, member.credentials)

    def warnings(self, listed: Collection[str]) -> dict[str, str]:
        """Returns a warning for each former peer or *listed* node in another cluster, by name."""
        member = self._member
        dialled = set()
        calling_hosts = set()
        for failure in member.transport.failures():
            is_recent = time.monotonic_ns() - failure.at_ns < _RECENT_NS
            if is_recent and failure.error.cause == "another cluster":
                if failure.dialled:
                    dialled.add(failure.address)
                else:
                    calling_hosts.add(failure.address[0])

        warnings = {}
        connected = {peer.node_id: peer.address[0] for peer in member.peers()}
        for node in set(listed) - connected.keys():
            if dialled & member.addresses_of(node, member.last_address(node)):
                warnings[node] = _MOVED_ON.format(node)
        for node, address in self._former_peers.items():
            hosts = {host for host, _ in member.addresses_of(node, address)}
            if (hosts & calling_hosts) - {connected.get(node)}:
                warnings[node] = _LEFT_BEHIND.format(node)
        return warnings
