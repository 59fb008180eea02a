"""Exchanges with peers which models and capacity they offer to NVRs such as Frigate."""

from __future__ import annotations

import logging
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, to_builtins
from msgspec.structs import replace

from edgesdk.errors import EdgeError, ModelNotFound
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.snapshot import BoxView, PoolView

if TYPE_CHECKING:
    from edgesdk.cluster.transport.endpoint import Caller, Peer
    from edgesdk.models import ModelRegistry
    from edgesdk.runtime import Node

_REFRESH_NS = 2_000_000_000
# A serving node of any release announces itself by asking its peers for their capacity each second.
_SERVING_NS = 30_000_000_000
# Models that one node may ask its peers to have for its clients.
_MAX_REQUESTED = 8
_Digest = Annotated[str, Meta(pattern="^(sha256:)?[0-9a-f]{64}$")]
_RequestedModels = Annotated[list[_Digest], Meta(max_length=_MAX_REQUESTED)]
_CAPACITY = NodeRequest[Sequence[str], BoxView](
    "box", BoxView, timeout_s=1.0, body_type=_RequestedModels, malformed="malformed list of models"
)
_POOL = NodeRequest[None, PoolView | None]("pool", PoolView | None, timeout_s=1.0)
_PRUNE_INTERVAL_S = 60.0

log = logging.getLogger(__name__)


class DetectionPool:
    """Tracks the nodes that form a detector pool for NVRs. Thread-safe.

    peers: the cluster's peers by number.
    send: sends a verb and its body to a peer, with a timeout in seconds.
    supply: starts loading models from a peer, given their digests.
    """

    def __init__(
        self,
        node: Node,
        *,
        peers: Mapping[int, Peer],
        send: Callable[[Peer, str, Any, float], Any],
        supply: Callable[[Sequence[str], Peer], None],
    ) -> None:
        self._node = node
        self._peers = peers
        self._send = send
        self._supply = supply
        self._copies = UploadCopies(node.registry, lambda digest: node.model_manager.unload(digest))
        self._lock = threading.Lock()
        self._view: PoolView | None = None
        self._serving_peers: dict[int, int] = {}  # when each last asked, by number
        self._next_refresh_ns = 0

    def boxes(self, models: Sequence[str]) -> list[BoxView]:
        """Queries the detection capacity of all peers, and asks them to load *models*.

        *models* are the digests of the cards that this node's clients need. A peer that lacks one
        fetches it from this node and loads it if there is capacity. A peer that does not respond is
        marked ``away``.
        """
        peers = list(self._peers.values())
        replies = _CAPACITY.ask_all(self._send, peers, models[:_MAX_REQUESTED])
        boxes = []
        for peer in peers:
            if peer in replies.answers:  # host names can collide, but node ids are unique
                boxes.append(replace(replies.answers[peer], name=peer.node_id))
            else:
                boxes.append(BoxView(name=peer.node_id, away=str(replies.errors[peer])))
        return boxes

    def answer(self, caller: Caller, body: Any) -> Any:
        """Returns this node's capacity, and starts loading the models that *caller* names."""
        requested = _CAPACITY.read_body(body)
        holder = self._peers.get(caller.number)
        if holder is not None:
            self._serving_peers[holder.number] = time.monotonic_ns()
            self._supply(requested, holder)
            if len(requested) < _MAX_REQUESTED:  # otherwise the list may be incomplete
                self._copies.record_request(requested)
        return to_builtins(self._node.inference.box())

    def view(self) -> PoolView | None:
        """Returns the pool as seen by the peer that serves NVRs, or None until one has responded.

        Never blocks: it refreshes in the background, and a later call returns the result.
        """
        if not self._serving_peers:
            return None

        now = time.monotonic_ns()
        with self._lock:
            is_due = now >= self._next_refresh_ns
            if is_due:
                self._next_refresh_ns = now + _REFRESH_NS
        if is_due:
            threading.Thread(target=self._refresh_view, name="pool", daemon=True).start()
        return self._view

    def own_view(self) -> PoolView | None:
        """Returns the pool as this node knows it by itself, if it detects for other programs."""
        return self._node.host.served_pool()

    def _refresh_view(self) -> None:
        for number, asked_ns in list(self._serving_peers.items()):
            peer = self._peers.get(number)
            if peer is None or time.monotonic_ns() - asked_ns > _SERVING_NS:
                self._serving_peers.pop(number, None)
                continue
            with suppress(EdgeError):
                view = _POOL.ask(self._send, peer, None)
                if view is not None:
                    self._view = view
                    return
        self._view = None


class UploadCopies:
    """Deletes copies of Frigate's models that the serving node no longer asks for. Thread-safe.

    unload: takes a model out of service by digest, and returns False if it is still needed.
    """

    def __init__(self, registry: ModelRegistry, unload: Callable[[str], bool]) -> None:
        self._registry = registry
        self._unload = unload
        self._lock = threading.Lock()
        self._requested: set[str] = set()  # since the last pruning
        self._pruned_s = time.monotonic()

    def record_request(self, digests: Iterable[str]) -> None:
        """Records a request for *digests*, and prunes in the background once a minute."""
        with self._lock:
            self._requested.update(digest.removeprefix("sha256:") for digest in digests)
            if time.monotonic() - self._pruned_s < _PRUNE_INTERVAL_S:
                return
            in_use, self._requested = self._requested, set()
            self._pruned_s = time.monotonic()
        threading.Thread(target=self.prune, args=(in_use,), name="prune", daemon=True).start()

    def prune(self, in_use: set[str]) -> None:
        """Deletes the copies whose digests are not *in_use*."""
        registry = self._registry
        with suppress(EdgeError, OSError):  # the next minute tries again
            registered_paths = {entry.path for entry in registry.list()}
            for card in registry.cards():
                if not card.name.startswith("frigate-") or card.digest in in_use | self._requested:
                    continue
                # Only a transfer from a peer writes to these two folders.
                transferred = registry.cache / "models" / "peers" / card.digest
                copy_folders = (
                    transferred.resolve(),
                    registry.unnamed_folder(card.digest).resolve(),
                )
                if card.directory in copy_folders and self._unload(card.digest):
                    if card.path in registered_paths:
                        with suppress(ModelNotFound):
                            registry.remove(card.name)
                    shutil.rmtree(card.directory)
                    log.info("deleted %s, which Frigate no longer uses", card.name)
