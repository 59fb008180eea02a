"""Sends a request to every node of a cluster and reports the nodes that did not respond."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.cluster.administration import operator_of, status_collector
from edgesdk.cluster.pki.restriction import RECORD_VERB
from edgesdk.errors import ClusterError
from edgesdk.support.node_requests import LONG_REQUEST_S, Body, NodeRequest, Replies, Reply

if TYPE_CHECKING:  # commands for one machine import this module without the cluster extra
    from edgesdk.cluster.transport.requests import BulkClient

_ROSTER = NodeRequest[dict[str, Any], list[tuple[int, str]]](
    "roster", list[tuple[int, str]], timeout_s=5.0, total_s=12.0
)


class ClusterNodes:
    """Finds the nodes of the cluster of the administrator's *bundle*, starting at *peers*, and at
    the address of the *own* node.

    ``absent`` maps each unreachable node to the reason. Offline nodes are known from the registry
    next to the bundle and from the other nodes' rosters. ``too_old`` names those that are
    refused because of their release. ``streams`` has each present node's streams at the time of
    connecting. Raises EdgeError if no node is found.
    """

    def __init__(
        self, bundle: Path | None, peers: list[str] | None, own: Sequence[tuple[str, int]] = ()
    ) -> None:
        self.credentials = operator_of(bundle)
        collector = status_collector(bundle, peers, own)
        status = collector.collect()
        self._addresses = {member.node: collector.address_of(member) for member in status.members}
        self.streams = {member.node: member.streams for member in status.members}
        self._without_records = {
            member.node for member in status.members if member.is_restricted and not member.programs
        }
        self.absent: dict[str, str] = {}

        expected: dict[int, str] = {}
        for roster in self.ask_all(_ROSTER, {}).answers.values():
            expected.update(roster)
        registered, removed = self._read_registry(bundle)
        for number, name in (expected | registered).items():
            if number not in removed and name not in self._addresses:
                advice = f"if it is permanently gone: edgesdk cluster remove {name}"
                self.absent[name] = f"it is switched off or cannot be reached ({advice})"
        self.absent |= {silent.node: silent.reason for silent in status.silent}
        self.too_old = {one.node for one in status.silent if one.refused_version is not None}

    def ask_all(self, request: NodeRequest[Body, Reply], body: Body) -> Replies[str, Reply]:
        """Asks all nodes concurrently. The errors include the absent nodes."""
        skipped = self._without_records if request.verb == RECORD_VERB else ()
        nodes = [node for node in self._addresses if node not in skipped]
        replies = request.ask_all(self.request, nodes, body)
        absent = {node: ClusterError(reason) for node, reason in self.absent.items()}
        return Replies(replies.answers, {**absent, **replies.errors})

    def request(self, node: str, verb: str, body: Any, seconds: float = LONG_REQUEST_S) -> Any:
        """Queries one *node* that is not absent. Raises EdgeError."""
        from edgesdk.cluster.transport.requests import request

        address = self._addresses[node]
        return request(self.credentials, address, verb, body, timeout=seconds, expected=node)

    def connect_for_upload(self, node: str, seconds: float) -> BulkClient:
        """Connects to a *node* that is present, allowing *seconds* per chunk. Raises EdgeError."""
        from edgesdk.cluster.transport.requests import BulkClient

        return BulkClient(self.credentials, self._addresses[node], timeout=seconds, expected=node)

    def _read_registry(self, bundle: Path | None) -> tuple[dict[int, str], set[int]]:
        """Returns the nodes in the registry beside *bundle*, and the numbers of removed members."""
        from edgesdk.cluster.pki.authority import Registry, default_folder

        file = (default_folder() if bundle is None else bundle.parent) / "cluster.json"
        try:
            registry = msgspec.json.decode(file.read_bytes(), type=Registry)
        except (OSError, msgspec.DecodeError):
            return {}, set()
        if registry.fingerprint != self.credentials.fingerprint:
            return {}, set()
        nodes = {}
        removed = set()
        for name, entries in registry.members.items():
            for entry in entries:
                if entry.role == "node":
                    nodes[entry.number] = name
                if entry.removed is not None:
                    removed.add(entry.number)
        return nodes, removed
