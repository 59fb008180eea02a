"""Sends a request to every node of a cluster and reports the nodes that did not respond."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.cluster.administration import operator_of, status_collector
from edgesdk.errors import EdgeError

_AT_ONCE = 32
_ROSTER_S = 5.0
# A node answers or aborts a query within a minute.
_ANSWER_S = 70.0


class ClusterNodes:
    """Finds the nodes of the cluster that the administrator's *bundle* belongs to, starting at
    *peers*.

    ``absent`` maps each unreachable node to the reason. Offline nodes are known from the registry
    next to the bundle and from the other nodes' rosters. Raises EdgeError if no node is found.
    """

    def __init__(self, bundle: Path | None, peers: list[str] | None) -> None:
        self.credentials = operator_of(bundle)
        collector = status_collector(bundle, peers)
        found = collector.collect()
        self._addresses = {member.node: collector.address_of(member) for member in found.members}
        self.absent: dict[str, str] = {}
        expected: dict[int, str] = {}
        # Nodes of release 9540f5f have no roster, and refuse.
        for roster in self.ask("roster", {}, _ROSTER_S)[0].values():
            with suppress(msgspec.ValidationError):
                expected.update(msgspec.convert(roster, list[tuple[int, str]]))
        present, removed = self._registered(bundle)
        for number, name in (expected | present).items():
            if number not in removed and name not in self._addresses:
                advice = f"if it is permanently gone: edgesdk cluster remove {name}"
                self.absent[name] = f"it is switched off or cannot be reached ({advice})"
        self.absent |= {silent.node: silent.reason for silent in found.silent}

    def ask(
        self, verb: str, body: Any, seconds: float = _ANSWER_S
    ) -> tuple[dict[str, Any], dict[str, str]]:
        """Queries all nodes concurrently. Returns the responses and the failure reasons, by
        node.
        """

        def ask(node: str) -> Any:
            try:
                return self.request(node, verb, body, seconds)
            except EdgeError as error:
                return error

        with ThreadPoolExecutor(_AT_ONCE) as pool:
            said = dict(zip(self._addresses, pool.map(ask, self._addresses), strict=True))
        failures = {node: str(one) for node, one in said.items() if isinstance(one, EdgeError)}
        return {n: one for n, one in said.items() if n not in failures}, self.absent | failures

    def request(self, node: str, verb: str, body: Any, seconds: float = _ANSWER_S) -> Any:
        """Queries one *node* that is not absent. Raises EdgeError."""
        from edgesdk.cluster.transport.endpoint import request

        address = self._addresses[node]
        return request(self.credentials, address, verb, body, timeout=seconds, expected=node)

    def _registered(self, bundle: Path | None) -> tuple[dict[int, str], set[int]]:
        """Returns the nodes in the registry beside *bundle*, and the numbers of removed members."""
        from edgesdk.cluster.pki.authority import Registry, default_folder

        file = (default_folder() if bundle is None else bundle.parent) / "cluster.json"
        try:
            registry = msgspec.json.decode(file.read_bytes(), type=Registry)
        except (OSError, msgspec.DecodeError):
            return {}, set()
        if registry.fingerprint != self.credentials.fingerprint:
            return {}, set()
        members = [(name, one) for name, entries in registry.members.items() for one in entries]
        nodes = {one.number: name for name, one in members if one.role == "node"}
        return nodes, {one.number for _, one in members if one.removed is not None}
