"""What an administrator does from outside the cluster: collect status and push revocations."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from edgesdk.errors import ClusterError, EdgeError, UsageError
from edgesdk.support.node_requests import fan_out

if TYPE_CHECKING:
    from edgesdk.cluster.pki.authority import Authority, IssuedBundle, MemberEntry
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.status import StatusCollector

_BROWSE_S = 1.5
_PUSH_S = 5.0


class PushRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of sending the revocation list to a node. *error* is empty on success."""

    address: str
    node: str
    error: str


class InitDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A newly created cluster. *operator_bundle* is used by status, remove and doctor."""

    schema: Literal[1] = 1
    command: Literal["cluster init"] = "cluster init"
    directory: str
    name: str
    fingerprint: str
    operator_bundle: str


class IssuedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A newly issued bundle. *revoked* is true if the node's older certificates were revoked."""

    schema: Literal[1] = 1
    command: Literal["cluster add", "cluster rotate"]
    node: str
    number: int
    role: Literal["node", "operator", "client"]
    bundle: str
    expires: datetime
    revoked: bool
    told: list[PushRow]


class RemovedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A removed node. *revocations* is the revocation list's number, *told* its recipients."""

    schema: Literal[1] = 1
    command: Literal["cluster remove"] = "cluster remove"
    node: str
    number: int
    removed: datetime
    revocations: int
    told: list[PushRow]


def issued_document(
    command: Any,
    issued: IssuedBundle,
    push_results: Sequence[PushRow] = (),
    *,
    revoked: bool = False,
) -> IssuedDocument:
    return IssuedDocument(
        command=command,
        node=issued.subject.node_id,
        number=issued.subject.number,
        role=issued.subject.role,
        bundle=str(issued.bundle),
        expires=issued.expires,
        revoked=revoked,
        told=list(push_results),
    )


def operator_of(bundle: Path | None) -> Credentials:
    """Loads the credentials in *bundle*.

    The default is ``operator.bundle`` in $EDGESDK_CLUSTER, the current directory or this machine's
    pool.
    """
    from edgesdk.cluster.pki.authority import default_folder
    from edgesdk.cluster.pki.credentials import Credentials

    file = bundle or default_folder() / "operator.bundle"
    if bundle is None and not file.exists():
        raise UsageError(
            f"{file}: no such file; run this in the directory that edgesdk cluster init created, "
            "or set EDGESDK_CLUSTER=DIR"
        )
    return Credentials.load(file)


def status_collector(
    bundle: Path | None, peers: list[str] | None, own: Sequence[tuple[str, int]] = ()
) -> StatusCollector:
    """Creates a status collector that authenticates with *bundle*, and also asks the *own* node."""
    from edgesdk.cluster.status import StatusCollector
    from edgesdk.cluster.transport.requests import sender

    credentials = operator_of(bundle)
    return StatusCollector(
        sender(credentials), credentials.fingerprint, [*own, *first_members(credentials, peers)]
    )


def first_members(credentials: Credentials, peers: list[str] | None) -> list[tuple[str, int]]:
    """Returns the addresses of *peers*, or else those of discovered nodes and the local agent."""
    from edgesdk.cluster.addresses import parse_address
    from edgesdk.cluster.discovery import browse

    if peers:
        return [parse_address(text) for text in peers]
    members, _ = browse(credentials, _BROWSE_S)
    return [*((node.addresses[0], node.port) for node in members), local_address(credentials)]


def local_address(operator: Credentials) -> tuple[str, int]:
    """Returns where this machine's node listens: as configured in a pool, otherwise the default."""
    from edgesdk.config import load_config
    from edgesdk.support.listen import parse_member_listen

    if operator.path is not None and is_pool(operator.path.parent):
        with suppress(EdgeError):
            cluster = load_config(operator.path.parent.parent / "node.toml").cluster
            if cluster is not None:
                host, port = parse_member_listen(cluster.listen)
                return ("127.0.0.1" if host == "0.0.0.0" else host), port  # noqa: S104
    return "127.0.0.1", 7440


def is_pool(folder: Path) -> bool:
    """Returns whether *folder* holds a CA that ``edgesdk serve`` created."""
    return folder.name == "authority" and (folder.parent / "node.bundle").exists()


def remove_member(authority: Authority, name: str) -> MemberEntry:
    """Removes *name*. Raises UsageError for the members without which a pool stops working."""
    from edgesdk.cluster.pki.credentials import Credentials

    folder = authority.folder
    if is_pool(folder):
        own_name = Credentials.read(folder.parent / "node.bundle").node_id
        if name in ("operator", own_name):
            raise UsageError(
                f"{name} is this machine's own identity in the pool, which cannot work without it; "
                f"to delete the pool, stop edgesdk and run: rm -r {folder.parent}"
            )
    return authority.remove(name)


def push_revocations(
    authority: Authority, addresses: list[tuple[str, int]], *, offline: bool
) -> list[PushRow]:
    """Sends the latest revocation list to *addresses* and to the nodes discovered on the LAN.

    Reaching one node is enough, because nodes forward the list.
    """
    from edgesdk.cluster.discovery import browse
    from edgesdk.cluster.pki.credentials import Credentials

    if offline:
        return []
    operator = Credentials.load(authority.operator_bundle)
    members, _ = browse(operator, _BROWSE_S)
    discovered = [(node.addresses[0], node.port) for node in members]
    if not discovered and is_pool(authority.folder):
        discovered = [local_address(operator)]
    push = partial(_push_one, operator, der=authority.revoked_der)
    push_results = list(fan_out(push, [*addresses, *discovered]).answers.values())
    # Only now, so that the removed node itself could still be notified.
    operator.revocations.offer(authority.revoked_der)
    return push_results


def _push_one(operator: Credentials, address: tuple[str, int], der: bytes) -> PushRow:
    from edgesdk.cluster.transport.endpoint import NodeClient

    where = f"{address[0]}:{address[1]}"
    try:
        with NodeClient(operator, address, timeout=_PUSH_S) as client:
            client.request("revoke", der)
            return PushRow(address=where, node=client.subject.node_id, error="")
    except ClusterError as error:
        return PushRow(address=where, node="", error=str(error))


def own_address(listen: str) -> tuple[str, int]:
    """Returns where this machine reaches its node, which has this ``[cluster] listen``."""
    from edgesdk.cluster.addresses import parse_address

    host, port = parse_address(listen)
    return "127.0.0.1" if ip_address(host).is_unspecified else host, port


def ask_own_node(bundle: str, listen: str, verb: str, body: Any, timeout_s: float) -> Any:
    """Sends a request to this machine's node, with that node's *bundle* and *listen* address.

    Returns the untrusted reply. Raises EdgeError.
    """
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.transport.endpoint import request

    credentials = Credentials.load(bundle)
    address = own_address(listen)
    return request(
        credentials, address, verb, body, timeout=timeout_s, expected=credentials.node_id
    )
