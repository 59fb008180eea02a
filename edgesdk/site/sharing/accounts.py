"""Shares the few wrong logins that a recorder allows among the nodes that run its channels."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from edgesdk.capture.network.shared_login import LoginTable, account_key
from edgesdk.capture.source import Source
from edgesdk.site.sharing.claims import ClaimState
from edgesdk.site.sharing.failover import PeerClaim


def shut_out_peers(channels: Iterable[Mapping[str, PeerClaim]]) -> set[str]:
    """Returns the peers whose password is refused, given their claims on an account's *channels*.

    A peer that still runs one of them may only lack the right to another.
    """
    refused, running = set(), set()
    for claims in channels:
        for node, claim in claims.items():
            if claim.is_refused:
                refused.add(node)
            elif claim.state is ClaimState.RUNNING:
                running.add(node)
    return refused - running


class SharedAccounts:
    """Tells the *logins* of *node* which peers are refused too. The first by name tries for all."""

    def __init__(self, node: str, logins: LoginTable) -> None:
        self._node = node
        self._logins = logins
        self._peers: dict[str, set[str]] = {}  # by account, if it has any

    def update(
        self, sources: Mapping[str, Source], claims: Mapping[str, Mapping[str, PeerClaim]]
    ) -> None:
        """Takes the *sources* of this node's cameras, and the peers' *claims* by camera."""
        channels: dict[str, list[Mapping[str, PeerClaim]]] = {}
        if any(claim.is_refused for by_node in claims.values() for claim in by_node.values()):
            for camera in claims.keys() & sources.keys():
                channels.setdefault(account_key(sources[camera]), []).append(claims[camera])

        # The nodes of a single camera take turns by their roles, and may have other passwords.
        current = {
            key: shut_out_peers(claimed)
            for key, claimed in channels.items()
            if key and len(claimed) > 1
        }
        for key in current.keys() | self._peers.keys():
            peers = current.get(key, set())
            if peers != self._peers.get(key, set()):
                is_following = any(peer < self._node for peer in peers)
                self._logins.note_peers(key, len(peers), is_following=is_following)
        self._peers = current
