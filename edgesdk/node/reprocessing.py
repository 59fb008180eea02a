"""Shares the processing of recordings with the local node's peers."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.errors import EdgeError, UsageError

if TYPE_CHECKING:
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.config import Config
    from edgesdk.graph import Application, ExecutionPlan
    from edgesdk.history.replay.segment_offload import Helpers
    from edgesdk.history.store.location import HistoryNote
    from edgesdk.runtime import Node

_OWN_NODE_TIMEOUT_S = 2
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

    if config is None or len(apps) != 1 or not isinstance(apps[0], str):
        return []
    note = read_note(config)
    if note is None or not note.bundle:
        return []

    # Imported late, because a replay without a cluster does not need them.
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.history.replay.segment_offload import Helpers

    try:
        credentials = Credentials.load(note.bundle)
    except EdgeError:
        return []

    history = node.inference.history
    assert isinstance(history, ReplayHistory)
    assert node.plan is not None

    helpers = []
    for camera in history.rows:
        # The node may not have reloaded the file yet.
        is_local_only = camera in config.cameras and config.cameras[camera].frames == "node"
        if (
            is_local_only
            or _needs_pixels(node.plan, camera)
            or _uses_head(config, node.plan, camera)
        ):
            continue

        peers = _CameraPeers(note, credentials, camera, history.folder(camera))
        recipients = peers.recipients()
        if recipients:
            helpers.append(
                Helpers(
                    history.folder(camera),
                    Path(node.spec.sources[camera].location),
                    Path(apps[0]).name,
                    _shareable_operator_ids(node.plan, camera),
                    nodes=recipients,
                    ask=peers.ask,
                    local_progress=partial(_frames_done, node, camera),
                )
            )
    return helpers


class _CameraPeers(NamedTuple):
    """Reaches the peers that may have the video of *camera*, whose history is in *folder*."""

    note: HistoryNote
    credentials: Credentials
    camera: str
    folder: Path

    def recipients(self) -> list[Any]:
        """Asks the running node for these peers. Returns the id, host and port of each."""
        from edgesdk.cluster.administration import ask_own_node

        note = self.note
        folder = str(self.folder.absolute())
        try:
            reply = ask_own_node(
                note.bundle, note.listen, "history.recipients", folder, _OWN_NODE_TIMEOUT_S
            )
        except EdgeError:
            return []  # the node is not running, so the setting is unknown
        return list(reply)

    def ask(self, recipient: Any, body: Any) -> Any:
        """Sends a segment's request to one of :meth:`recipients`. Raises EdgeError."""
        from edgesdk.cluster.transport.endpoint import request

        node_id, host, port, *_ = recipient
        allowed_ids = [allowed_id for allowed_id, *_ in self.recipients()]
        if node_id not in allowed_ids:
            raise UsageError(f"{node_id} may no longer have the video of {self.camera}")

        return request(
            self.credentials,
            (str(host), int(port)),
            "history.fill",
            body,
            timeout=_SEGMENT_TIMEOUT_S,
            expected=node_id,
        )


def _needs_pixels(plan: ExecutionPlan, camera: str) -> bool:
    """Returns whether a custom operator takes the frames of *camera*."""
    for operator in plan.operators:
        is_custom = operator.camera == camera and operator.custom is not None
        if is_custom and any(plan.operators[index].gives == "frames" for index in operator.inputs):
            return True
    return False


def _uses_head(config: Config, plan: ExecutionPlan, camera: str) -> bool:
    """Returns whether a model on *camera* has a score head, which peers would not apply."""
    from edgesdk.config import state_directory
    from edgesdk.runtime.pipeline.score_heads import read_heads

    models = read_heads(state_directory(config.node), camera)
    adapted = {digest for digest, model in models.items() if model.all_heads}
    return any(op.camera == camera and op.card_digest in adapted for op in plan.operators)


def _shareable_operator_ids(plan: ExecutionPlan, camera: str) -> list[str]:
    """Returns the ids of the models and gates on *camera* that peers may run."""
    operator_ids = []
    for operator in plan.operators:
        is_model_or_gate = operator.role == "inference" or operator.kind == "gate"
        if operator.camera == camera and is_model_or_gate and not operator.is_private:
            operator_ids.append(operator.id)
    return operator_ids


def _frames_done(node: Node, camera: str) -> int:
    return node.feeds[camera].frames if camera in node.feeds else 0
