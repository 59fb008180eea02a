"""Shares the processing of recordings with the local node's peers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application
    from edgesdk.history.replay.segment_offload import Helpers
    from edgesdk.runtime import Node

_SEGMENT_TIMEOUT_S = 90.0


def enlist_peers(
    config: Config | None, node: Node, apps: Sequence[Application[Any] | str]
) -> list[Helpers]:
    """Asks the local node's peers to process part of the recordings, starting from the end.

    This requires a single application whose file the peers also have. The running node decides
    which peers may have a camera's video, and decides again before each segment.
    """
    from edgesdk.history.replay.stored_history import ReplayHistory
    from edgesdk.history.store.location import read_note

    if config is None:
        return []
    note = read_note(config)
    history = node.inference.history
    plan = node.plan
    if note is None or not note.bundle or len(apps) != 1 or not isinstance(apps[0], str):
        return []
    assert isinstance(history, ReplayHistory)
    assert plan is not None
    from edgesdk.cluster.administration import ask_own_node
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.transport.endpoint import request
    from edgesdk.errors import EdgeError, UsageError
    from edgesdk.history.replay.segment_offload import Helpers

    try:
        credentials = Credentials.load(note.bundle)
    except EdgeError:
        return []

    def recipients(camera: str) -> list[Any]:
        folder = str(history.folder(camera).absolute())
        try:
            return list(ask_own_node(note.bundle, note.listen, "history.recipients", folder, 2))
        except EdgeError:
            return []  # the node is not running, so the setting is unknown

    helpers = []
    for camera in history.rows:
        operators = [operator for operator in plan.operators if operator.camera == camera]
        needs_pixels = any(
            operator.custom is not None
            and any(plan.operators[i].gives == "frames" for i in operator.inputs)
            for operator in operators
        )
        # The node may not have reloaded the file yet.
        is_local_only = camera in config.cameras and config.cameras[camera].frames == "node"
        if needs_pixels or is_local_only:
            continue
        members = recipients(camera)
        if not members:
            continue

        def ask(member: Any, body: Any, camera: str = camera) -> Any:
            node_id, *address = member
            if node_id not in (name for name, *_ in recipients(camera)):
                raise UsageError(f"{node_id} may no longer have the video of {camera}")
            host_and_port = str(address[0]), int(address[1])
            return request(
                credentials,
                host_and_port,
                "history.fill",
                body,
                timeout=_SEGMENT_TIMEOUT_S,
                expected=node_id,
            )

        def frames_done(camera: str = camera) -> int:
            return node.feeds[camera].frames if camera in node.feeds else 0

        shareable = [operator for operator in operators if not operator.is_private]
        operator_ids = [
            operator.id
            for operator in shareable
            if operator.role == "inference" or operator.kind == "gate"
        ]
        helpers.append(
            Helpers(
                history.folder(camera),
                Path(node.spec.sources[camera].location),
                Path(apps[0]).name,
                operator_ids,
                nodes=members,
                ask=ask,
                local_progress=frames_done,
            )
        )
    return helpers
