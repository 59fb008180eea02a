"""Shares the processing of recordings with the local node's peers."""

from __future__ import annotations

from collections import Counter
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.config import Config
from edgesdk.errors import EdgeError, UsageError
from edgesdk.history.replay.configured import present_settings
from edgesdk.history.replay.runner import needs_all_keyframes
from edgesdk.history.replay.segment_applications import describe
from edgesdk.history.replay.segment_offload import Helpers
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.location import HistoryNote, read_note
from edgesdk.history.verbs import NON_RECIPIENTS, RECIPIENTS
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.support.node_requests import NodeRequest, fan_out
from edgesdk.support.records import PeerShare

if TYPE_CHECKING:
    from edgesdk.graph import ExecutionPlan
    from edgesdk.node.segment_sender import SegmentSender
    from edgesdk.runtime import Node

_ALL_PEERS = ""


class SharedRun:
    """Has peers process a part of the recordings that *node* replays, starting from the end.

    The machine's running node decides which peers may have a camera's video, and is asked again
    during each upload.
    """

    def __init__(self, node: Node) -> None:
        history = node.inference.history
        assert isinstance(history, ReplayHistory)
        assert history.plan is not None
        self.helpers: list[Helpers] = []
        self._node = node
        self._history = history
        self._plan = history.plan
        self._frames_to_decode = sum(int(rows["decode"].sum()) for rows in history.rows.values())
        self._senders: dict[str, SegmentSender] = {}
        self._reasons: dict[str, list[str]] = {}  # why a peer does not help, for every peer

    def enlist(self, config: Config) -> None:
        """Starts sending segments to the peers of the node of *config*, if that is in a cluster."""
        note = read_note(config)
        if note is None or not note.bundle:
            return
        try:
            for camera in self._history.rows:
                self._share_camera(config, note, camera)
        except EdgeError as error:
            self._reasons[_ALL_PEERS] = [str(error)]

    def close(self) -> tuple[PeerShare, ...]:
        """Stops the peers' work, and returns the share of each."""
        frames: Counter[str] = Counter()
        for helpers in self.helpers:
            helpers.close()
            frames.update(helpers.frames_by_node)
            for name, problem in helpers.problems.copy().items():
                self._reasons[name].append(problem)
        fan_out(lambda sender: sender.close(), self._senders.values())

        shares = []
        for name, reasons in sorted(self._reasons.items()):
            reason = "; ".join(dict.fromkeys(filter(None, reasons)))
            if not self._frames_to_decode:
                reason = "all model outputs were already stored"
            elif not reason and not frames[name]:
                reason = "the run ended before it had finished a segment"
            share = round(frames[name] / max(1, self._frames_to_decode), 3)
            shares.append(PeerShare(node=name, frames=frames[name], share=share, reason=reason))
        return tuple(shares)

    def _share_camera(self, config: Config, note: HistoryNote, camera: str) -> None:
        # Imported late, because a replay without a cluster does not need them.
        from edgesdk.cluster.pki.credentials import Credentials
        from edgesdk.node.segment_sender import SegmentSender

        folder = self._history.folder(camera)
        for name, reason in _ask_own_node(note, NON_RECIPIENTS, folder).items():
            self._reasons.setdefault(name, []).append(reason)

        names = []
        for name, host, port in _ask_own_node(note, RECIPIENTS, folder):
            names.append(name)
            self._reasons.setdefault(name, [])
            if name not in self._senders:
                self._senders[name] = SegmentSender(
                    Credentials.load(note.bundle), name, (host, port)
                )
        if not names or not self._history.rows[camera]["decode"].any():
            return

        try:
            settings = self._request_settings(config, camera)
        except EdgeError as error:
            for name in names:
                self._reasons[name].append(str(error))
            return

        def ask(name: str, request: dict[str, Any]) -> Any:
            check_permission = partial(_check_permission, note, folder, name)
            return self._senders[name].process(request | settings, check_permission)

        # A peer's trackers begin elsewhere, so this node may need other crops than the peer did.
        stages = StageGraph(self._plan, camera).inferences
        helpers = Helpers(
            folder,
            Path(self._node.spec.sources[camera].location),
            app="",
            operators=_stored_operator_ids(self._plan, camera),
            nodes=names,
            ask=ask,
            local_progress=partial(_frames_done, self._node, camera),
            open_values=self._history.stored(camera).values.copy,
            keeps_decoding=any(stage.boxes_depend_on_state for stage in stages),
        )
        self.helpers.append(helpers)

    def _request_settings(self, config: Config, camera: str) -> dict[str, Any]:
        """Returns the fields that all requests for *camera* have in common.

        Raises EdgeError with the reason if peers cannot process it.
        """
        # The node may not have reloaded the file yet.
        if camera in config.cameras and config.cameras[camera].frames == "node":
            raise UsageError(f'camera {camera} has frames = "node"')

        graph = StageGraph(self._plan, camera)
        for stage in graph.pixel_stages:
            if stage.own or stage.planned.is_private:
                raise UsageError(f"{stage.where} needs the decoded video on this node")
        if graph.camera_detector is not None:
            raise UsageError(f"camera {camera} has its own detections, which are on this node")
        if needs_all_keyframes(graph):
            raise UsageError(f"camera {camera} has several samplers, and one prefers keyframes")

        apps = []
        for name in self._plan.applications_on(camera):
            apps.append(describe(self._plan.applications[name], camera, self._node.registry))

        heads = {}
        node_heads = present_settings(config, Archive(self._history.folder(camera).parent)).heads
        for stage in graph.inferences:
            model = node_heads.adapted(camera, stage.planned)
            if model is not None:
                newest = msgspec.structs.replace(model, accepted=model.accepted[-1:])
                heads[stage.planned.card_digest] = newest
        return {"apps": apps, "heads": msgspec.json.encode(heads)}


def _ask_own_node(note: HistoryNote, request: NodeRequest[str, Any], folder: Path) -> Any:
    from edgesdk.cluster.administration import ask_own_node

    try:
        return ask_own_node(
            note.bundle, note.listen, request.verb, str(folder.absolute()), request.timeout_s
        )
    except EdgeError as error:
        raise UsageError(f"this machine's node must be running to permit that: {error}") from None


def _check_permission(note: HistoryNote, folder: Path, peer: str) -> None:
    """Raises UsageError unless *peer* may have the video in a camera's *folder* now."""
    if all(name != peer for name, *_ in _ask_own_node(note, RECIPIENTS, folder)):
        reasons = _ask_own_node(note, NON_RECIPIENTS, folder)
        raise UsageError(reasons.get(peer, "it has left the cluster"))


def _stored_operator_ids(plan: ExecutionPlan, camera: str) -> list[str]:
    """Returns the ids of the models and gates on *camera*."""
    operator_ids = []
    for operator in plan.operators:
        if operator.camera == camera and (operator.role == "inference" or operator.kind == "gate"):
            operator_ids.append(operator.id)
    return operator_ids


def _frames_done(node: Node, camera: str) -> int:
    return node.feeds[camera].frames if camera in node.feeds else 0
