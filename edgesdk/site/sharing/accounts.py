"""Shares the few wrong logins that a recorder allows among the nodes that run its channels."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from edgesdk.capture.network.shared_login import LoginTable, account_key
from edgesdk.capture.source import Source
from edgesdk.site.sharing.claims import ClaimState
from edgesdk.site.sharing.failover import PeerClaim

_NO_PEERS = 0, False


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
        self._noted: dict[str, tuple[int, bool]] = {}  # what the table has been told, by account

    def update(
        self,
        sources: Mapping[str, Source],
        claims: Mapping[str, Mapping[str, PeerClaim]],
        edited: Container[str],
    ) -> None:
        """Takes the *sources* of this node's cameras, and the peers' *claims* by camera.

        The *edited* cameras have an editor. Only for these do all nodes have the same password.
        """
        channels: dict[str, list[str]] = {}
        if any(claim.is_refused for by_node in claims.values() for claim in by_node.values()):
            for camera in claims.keys() & sources.keys():
                channels.setdefault(account_key(sources[camera]), []).append(camera)

        current = {}
        for key, cameras in channels.items():
            if key and len(cameras) > 1:  # the nodes of a single camera take turns by their roles
                peers = shut_out_peers(claims[camera] for camera in cameras)
                has_one_password = all(camera in edited for camera in cameras)
                is_following = has_one_password and any(peer < self._node for peer in peers)
                logins_each = 1 if has_one_password else 2  # each then has its own second try
                current[key] = logins_each * len(peers), is_following

        for key in current.keys() | self._noted.keys():
            count, is_following = current.get(key, _NO_PEERS)
            if (count, is_following) != self._noted.get(key, _NO_PEERS):
                self._logins.note_peers(key, count, is_following=is_following)
        self._noted = current
