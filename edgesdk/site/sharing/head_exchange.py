"""Copies the score heads of shared cameras between their nodes, ahead of any failover.

Two nodes merge a camera's heads when they meet or begin to share it, and when either's file
changes. A spare takes part only once it has heads, as after learning from its own recordings.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from edgesdk.config import Name, state_directory
from edgesdk.errors import EdgeError, MalformedMessage, UsageError
from edgesdk.runtime.pipeline.score_heads import MAX_HEADS_BYTES, heads_stamp, merge_heads
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.node_requests import NodeRequest, fan_out
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.runtime import Node
    from edgesdk.site.edits.entry_store import EntryStore

log = logging.getLogger(__name__)

_POLL_S = 1.0
_LAST_EXCHANGE_S = 1.0
_QUIET_FAILURES = 5  # a peer that restarts causes fewer
_RETRY_S = 30.0  # after those
_MAX_REQUEST_BYTES = MAX_HEADS_BYTES + 1024


class _Request(msgspec.Struct, frozen=True):
    camera: Name
    heads: bytes = b"{}"


# The reply has the merged heads. It is None from a node that does not share that camera with the
# caller; once it does, it starts an exchange itself.
_EXCHANGE = NodeRequest[_Request, bytes | None](
    "camera.heads",
    bytes | None,
    timeout_s=5.0,
    body_type=_Request,
    malformed="malformed request for score heads",
)


class _PeerProgress(msgspec.Struct):
    """Holds the *stamps* that each camera's own file had at its last exchange with a peer."""

    stamps: dict[str, tuple[int, ...]] = {}
    failures: int = 0
    retry_at_s: float = 0.0


class HeadExchange(NodeService):
    """Exchanges the heads of *node* with the peers of *member*. *entries* names the editor."""

    def __init__(self, node: Node, member: Member, entries: EntryStore) -> None:
        self._node = node
        self._member = member
        self._entries = entries
        self._state = state_directory(node.config.node)
        self._partners: dict[str, set[str]] = {}  # by camera
        self._spares_with_heads: dict[str, set[str]] = {}  # by camera
        self._progress: dict[str, _PeerProgress] = {}  # by peer
        self._loop = BackgroundLoop(
            "copying of score heads",
            self._exchange_changed,
            lambda: _POLL_S if self._partners else None,
            on_stop=self._exchange_changed,
        )

    def start(self) -> None:
        self.reload()
        self._loop.start()

    def reload(self) -> None:
        self._partners = self._find_partners()
        for peer, progress in self._progress.copy().items():
            stamps = progress.stamps.copy().items()
            kept = {name: stamp for name, stamp in stamps if peer in self._partners.get(name, ())}
            self._progress[peer] = _PeerProgress(kept)
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop(_LAST_EXCHANGE_S)

    def verbs(self) -> Mapping[str, Verb]:
        return _EXCHANGE.serve(self._answer, for_nodes=True, max_bytes=_MAX_REQUEST_BYTES)

    def peer_joined(self, peer: Peer) -> None:
        self._progress.pop(peer.node_id, None)
        self._loop.wake()

    def _find_partners(self) -> dict[str, set[str]]:
        """Returns the other nodes that hold the heads of each camera.

        The editor is one of them, so that heads follow a camera whose nodes are all replaced.
        """
        own_name = self._entries.node
        applied = self._entries.applied
        editor = "" if applied is None else applied.signed.index().editor
        if self._node.config.effective_authority is not None:
            editor = own_name
        edited_cameras = () if applied is None else applied.signed.index().cameras

        partners = {}
        for name, camera in self._node.config.cameras.items():
            if not camera.nodes or camera.frames == "node":  # heads hold colours of its frames
                continue
            holders = set(camera.nodes)
            if name in edited_cameras or editor == own_name:
                holders.add(editor)
            is_spare = own_name in self._entries.spares.get(name, ())
            if is_spare or (own_name in holders and len(holders) > 1):
                partners[name] = holders - {own_name}
        return partners

    def _exchange_changed(self) -> None:
        connected = {peer.node_id for peer in self._member.peers()}
        due: dict[str, list[str]] = {}
        is_editor = self._node.config.effective_authority is not None
        for camera, partners in self._partners.items():
            stamp = heads_stamp(self._state, camera)
            spares = self._entries.spares.get(camera, ())
            if self._entries.node in spares and not is_editor and not stamp:
                continue
            followers = self._spares_with_heads.get(camera, set()).intersection(spares)
            for peer in (partners | followers) & connected:
                progress = self._progress.setdefault(peer, _PeerProgress())
                if progress.stamps.get(camera) != stamp and loop_time() >= progress.retry_at_s:
                    due.setdefault(peer, []).append(camera)
        fan_out(lambda peer: self._visit(peer, due[peer]), due)

    def _visit(self, peer: str, cameras: list[str]) -> None:
        progress = self._progress.setdefault(peer, _PeerProgress())
        problem = ""
        for camera in cameras:
            stamp = heads_stamp(self._state, camera)
            try:
                self._exchange(peer, camera)
                progress.stamps[camera] = stamp
            except EdgeError as error:
                problem = f"camera {camera} are not exchanged with {peer}: {error}"

        progress.failures = progress.failures + 1 if problem else 0
        if progress.failures == _QUIET_FAILURES:
            log.warning("the score heads of %s", problem)
        if progress.failures >= _QUIET_FAILURES:
            progress.retry_at_s = loop_time() + _RETRY_S

    def _exchange(self, peer: str, camera: str) -> None:
        """Fetches first, so that a peer that cannot use heads is sent none. Raises EdgeError."""
        peer_heads = self._member.peer_requests.ask(peer, _EXCHANGE, _Request(camera))
        if peer_heads is None:
            return
        merged = self._merge(camera, peer_heads)
        if merged != peer_heads:
            self._member.peer_requests.ask(peer, _EXCHANGE, _Request(camera, merged))

    def _answer(self, caller: str, request: _Request) -> bytes | None:
        camera = request.camera
        if camera in self._partners and caller in self._entries.spares.get(camera, ()):
            self._spares_with_heads.setdefault(camera, set()).add(caller)
        elif caller not in self._partners.get(camera, ()):
            return None
        return self._merge(camera, request.heads)

    def _merge(self, camera: str, heads: bytes) -> bytes:
        try:
            return merge_heads(self._state, camera, heads)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"malformed score heads: {error}") from None
        except OSError as error:
            raise UsageError(f"{self._entries.node} cannot store them: {error}") from None
