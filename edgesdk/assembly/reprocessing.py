"""Shares the processing of recordings with the local node's peers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application
    from edgesdk.history.helpers import Helpers
    from edgesdk.runtime import Node

_HELP_S = 90.0


def enlist_peers(
    config: Config | None, node: Node, apps: Sequence[Application[Any] | str]
) -> list[Helpers]:
    """Asks the local node's peers to process part of the recordings, starting from the end. This
    requires a single application whose file the peers also have.
    """
    from edgesdk.history.location import read_note
    from edgesdk.history.past_history import PastHistory

    note = None if config is None else read_note(config)
    history, plan = node.inference.history, node.plan
    if note is None or not note.bundle or len(apps) != 1 or not isinstance(apps[0], str):
        return []
    assert isinstance(history, PastHistory)
    assert plan is not None
    from ipaddress import ip_address

    from edgesdk.cluster.discovery import parse_address
    from edgesdk.cluster.pki import Credentials
    from edgesdk.cluster.transport import request
    from edgesdk.errors import EdgeError
    from edgesdk.history.helpers import Helpers

    try:
        credentials = Credentials.load(note.bundle)
        host, port = parse_address(note.listen)
        own = ("127.0.0.1" if ip_address(host).is_unspecified else host), port
        members = request(credentials, own, "history.members", timeout=2)
    except EdgeError:
        return []  # the local node is not running
    found = []
    for camera in history.rows:
        operators = [one for one in plan.operators if one.camera == camera]
        own_pixels = any(
            one.custom is not None and any(plan.operators[i].gives == "frames" for i in one.inputs)
            for one in operators
        )
        if camera not in note.shared or own_pixels or not members:
            continue

        def ask(member: Any, body: Any) -> Any:
            node_id, *address = member
            where = str(address[0]), int(address[1])
            return request(
                credentials, where, "history.fill", body, timeout=_HELP_S, expected=node_id
            )

        def taken(camera: str = camera) -> int:
            return node.feeds[camera].frames if camera in node.feeds else 0

        kept = [one for one in operators if not one.is_private]
        wanted = [one.id for one in kept if one.role == "inference" or one.kind == "gate"]
        found.append(
            Helpers(
                history.folder(camera),
                Path(node.spec.sources[camera].location),
                Path(apps[0]).name,
                wanted,
                nodes=members,
                ask=ask,
                taken=taken,
            )
        )
    return found
