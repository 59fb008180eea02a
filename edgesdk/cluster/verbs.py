"""The requests about membership that a node answers, and the adapter from verbs to handlers."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Any

from msgspec import Raw, to_builtins

from edgesdk.cluster.addresses import address_for_others, parse_address
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.roster import Roster
from edgesdk.cluster.transport.peer_state import Peer
from edgesdk.cluster.transport.server import BOTH_ROLES, Caller, Handler
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.verbs import Verb

CONNECTED_PEERS = NodeRequest[None, list[tuple[str, str, int]]](
    "history.members", list[tuple[str, str, int]], timeout_s=5.0, total_s=15.0
)
"""Asks a node for the name, host and port of each of its peers."""

CAMERA_OWNERS = NodeRequest[None, dict[str, str]]("cameras.owners", dict[str, str], 5.0)
"""Asks a node which node runs each of its shared cameras."""


def handler_of(verb: Verb) -> Handler:
    """Returns the transport's handler for *verb*."""
    options: dict[str, Any] = {"roles": BOTH_ROLES} if verb.for_nodes else {}
    if verb.max_bytes is not None:
        options["max_bytes"] = verb.max_bytes

    def answer(caller: Caller, body: Any) -> Any:
        request = body
        if verb.with_caller:
            calling_node = caller.node_id if caller.role == "node" else ""
            request = calling_node, body
        if caller.is_restricted and verb.restricted_answer is not None:
            reply = verb.restricted_answer(request)
        else:
            reply = verb.answer(request)
        # A large reply may be MessagePack already.
        return reply if isinstance(reply, Raw) else to_builtins(reply, builtin_types=(bytes,))

    return Handler(answer, **options)


def membership_verbs(roster: Roster, peers: Callable[[], Iterable[Peer]]) -> dict[str, Verb]:
    """Returns the verbs that list the connected *peers*, and every node that was ever seen."""
    return {
        **CONNECTED_PEERS.serve(
            lambda caller, body: [(peer.node_id, *peer.address) for peer in peers()], for_nodes=True
        ),
        "roster": Verb(lambda body: roster.members()),
    }


def invitation_verbs(authority: str, credentials: Credentials, listen: str) -> dict[str, Verb]:
    """Returns the verb that issues join tokens.

    It is for a node that holds the CA's folder, *authority*, and listens on *listen*.
    """
    from edgesdk.cluster.enrolment.join import JoinServer
    from edgesdk.cluster.pki.authority import Authority

    host, port = parse_address(listen)
    servers: list[JoinServer] = []
    lock = threading.Lock()

    def invite(body: Any) -> str:
        with lock:
            # Opened on demand: a damaged folder must not keep the node from starting.
            if not servers:
                server = JoinServer(
                    Authority(authority),
                    credentials,
                    # Resolved late: a booting host may have no address yet.
                    host=lambda: address_for_others(host),
                    bind=host,
                    port=port % 65535 + 1,  # the next port: a fixed one can be opened in a firewall
                    seeds=lambda: [f"{address_for_others(host)}:{port}"],
                )
                servers.append(server)
        return str(servers[0].invite())

    def close() -> None:
        for server in servers:
            server.close()

    return {"invite": Verb(invite, close=close)}
