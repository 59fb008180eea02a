"""A provider that uses the existing nodes of a cluster and never starts or stops machines."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.status import MemberStatus, StatusCollector
from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import EdgeError, ProviderError
from edgesdk.fleet.providers.interface import Host

_MIN_STATUS_TIMEOUT_S = 5.0


class ExistingNodes:
    """The nodes reachable from *start*, queried with operator credentials.

    *kind_of* returns a node's type; a node without one is ignored. A node that stops responding is
    still listed as ready, because one missed response is weak evidence.
    """

    name = "cluster"
    spends = False
    owns = False

    def __init__(
        self,
        operator: Credentials,
        start: Sequence[tuple[str, int]],
        kind_of: Callable[[MemberStatus], str | None],
    ) -> None:
        self.operator = operator
        self.members: Mapping[str, MemberStatus] = {}
        """The latest status of each listed node."""
        self._kind_of = kind_of
        self._hosts: dict[str, Host] = {}

        def send(address: tuple[str, int], verb: str, body: Any, timeout_s: float) -> Any:
            return request(
                operator, address, verb, body, timeout=max(timeout_s, _MIN_STATUS_TIMEOUT_S)
            )

        # The fleet polls, and judges a silent node by itself.
        self._collector = StatusCollector(send, operator.fingerprint, start, retry=False)

    def hosts(self) -> Mapping[str, Host]:
        try:
            status = self._collector.collect()
        except EdgeError as error:
            raise ProviderError(f"cluster: {error}") from error
        for member in status.members:
            kind = self._kind_of(member)
            if kind is None:
                self._hosts.pop(member.node, None)
            else:
                address = self._collector.address_of(member)
                self._hosts[member.node] = Host(member.node, kind, "ready", address)

        latest = {**self.members, **{member.node: member for member in status.members}}
        self.members = {node: latest[node] for node in self._hosts}
        return dict(self._hosts)

    def start(self, kind: str) -> str:
        raise ProviderError(
            f"cluster: machines of type {kind} cannot be started: this provider only uses "
            f"existing nodes"
        )

    def stop(self, machine: str) -> None:
        """Leaves the node running, without work."""

    def close(self, within_s: float = 0.0) -> None:
        """Does nothing: the nodes are not this manager's."""
