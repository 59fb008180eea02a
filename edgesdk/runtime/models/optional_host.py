"""Decides whether this node runs the better models of lists, its own or its peers', and loads them.

A board must not fill its memory with a large model while the machine that should run it is off. So
a member that has cameras and would use its CPU loads one only if the owner has put the files there,
and no peer has been seen with it.
"""

from __future__ import annotations

import logging
import math
import threading
from typing import Annotated, Any, Protocol

import msgspec

from edgesdk.balance.interface import Reach
from edgesdk.errors import Cancelled, EdgeError, ModelNotFound
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.card import with_size
from edgesdk.models.remote import FALLBACK_TIMEOUT_S
from edgesdk.runtime.models.manager import (
    ModelManager,
    Progress,
    download_progress,
    no_progress,
)
from edgesdk.support.background import loop_time, start_runtime_thread
from edgesdk.support.model_references import is_address, split_size

log = logging.getLogger(__name__)

UNKNOWN_MODEL = "there is no such model (check the name, or run edgesdk models add)"
PEER_WAIT_S = 10.0
"""How long a node with cameras waits for a peer to take a model, before it uses its own CPU."""
_RETRY_S = 300.0
_MAX_REMEMBERED = 256

_Text = Annotated[str, msgspec.Meta(max_length=2048)]


class WantedModel(msgspec.Struct, frozen=True):
    """Describes a better model by its *reference* and, if its card is known, by that.

    *name*, *digest* and *backends* are those of the card without the reference's input size.
    """

    reference: _Text
    name: _Text
    digest: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    backends: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=64)] = ("onnxruntime",)

    @classmethod
    def of(cls, reference: str, card: ModelCard) -> WantedModel:
        backends = {backend for variant in card.variants for backend in variant.backends}
        return cls(reference, card.name, card.digest, tuple(sorted(backends)))

    def sized(self, card: ModelCard) -> ModelCard:
        return with_size(card, split_size(self.reference)[1])


class ModelPeers(Protocol):
    """Gives access to the better models of a cluster's other nodes. Thread-safe."""

    def has_holder(self, digest: str, reach: Reach) -> bool:
        """Returns whether a peer within *reach* has loaded that card. Never blocks."""

    def ask(self, request: WantedModel) -> tuple[list[ModelCard], dict[str, str]]:
        """Asks peers to serve *request*. Returns their cards, if it has no digest, and each peer's
        answer to :meth:`OptionalModelHost.load_soon`."""

    def fetch(self, digest: str) -> ModelCard:
        """Returns the card with its files, from a peer. Raises EdgeError."""


class OptionalModelHost:
    """Loads better models into *manager*. Thread-safe.

    Attributes:
        peers: Set on a member of a cluster.
        has_cameras: Whether the node has cameras or a pool of its own to serve.
    """

    def __init__(
        self, registry: ModelRegistry, manager: ModelManager, stopping: threading.Event
    ) -> None:
        self.peers: ModelPeers | None = None
        self.has_cameras = True
        self._registry = registry
        self._manager = manager
        self._stopping = stopping
        self._loading = threading.Lock()
        self._failures: dict[WantedModel, tuple[float, str]] = {}  # the last one's time and text
        self._unserved_since_s: dict[str, float] = {}  # by digest; infinite once a peer had it

    def note_peers(self, digest: str, *, are_loading: bool = False) -> None:
        """Records whether a peer has the card *digest* loaded now, or whether any *are_loading*."""
        _limit(self._unserved_since_s)
        since_s = self._unserved_since_s.setdefault(digest, loop_time())
        if self.peers is not None and self.peers.has_holder(digest, "cluster"):
            self._unserved_since_s[digest] = math.inf
        elif are_loading:
            self._unserved_since_s[digest] = max(since_s, loop_time())

    def obstacle(self, request: WantedModel, card: ModelCard | None, *, is_alone: bool) -> str:
        """Returns why this node does not serve *request*, or an empty text.

        *card* is its own, if it has one. The node *is_alone* if no peer may have the frames.
        """
        failed_s, failure = self._failures.get(request, (0.0, ""))
        if failure and loop_time() - failed_s < _RETRY_S:
            return failure
        name = request.name + split_size(request.reference)[1]
        if obstacle := self._manager.optional_obstacle(name):
            return obstacle
        if is_alone or not self.has_cameras or self._manager.has_accelerator(request.backends):
            return ""

        if card is None or not card.has_files:
            return "it would need the cameras' CPU, and has not been pulled or added there"
        digest = request.sized(card).digest
        self.note_peers(digest)
        if loop_time() - self._unserved_since_s.get(digest, math.inf) < PEER_WAIT_S:
            return "it would need the cameras' CPU, and is left to a peer"
        return ""

    def load_soon(self, request: WantedModel, card: ModelCard | None, *, is_alone: bool) -> str:
        """Starts :meth:`load` unless there is an :meth:`obstacle`, which it returns.

        It loads one model at a time, so the caller repeats its request.
        """
        if card is not None and request.sized(card).digest in self._manager.models:
            return ""
        obstacle = self.obstacle(request, card, is_alone=is_alone)

        def work() -> None:
            try:
                self.load(request, card, no_progress, self._stopping)
            except Cancelled:
                pass
            finally:
                self._loading.release()

        if not obstacle and self._loading.acquire(blocking=False):
            start_runtime_thread("optional-model", work)
        return obstacle

    def load(
        self,
        request: WantedModel,
        card: ModelCard | None,
        progress: Progress,
        cancel: threading.Event,
        wait_s: float = math.inf,
    ) -> None:
        """Obtains the model, and calls :meth:`ModelManager.load_optional`.

        A failure is logged and remembered. Raises Cancelled.
        """
        try:
            card = request.sized(self._obtain(request, card, progress, cancel))
            progress(f"loading {card.name}", None)
            self._manager.load_optional(card, cancel, wait_s, progress)
        except Cancelled:
            raise
        except (EdgeError, MemoryError) as error:
            failure = str(error) or "there is too little memory"
            if self._failures.get(request, (0.0, ""))[1] != failure:
                log.warning(
                    "%s is not loaded, so a cheaper model is used: %s", request.name, failure
                )
            _limit(self._failures)
            self._failures[request] = loop_time(), failure

    def forget_failures(self) -> None:
        self._failures.clear()

    def _obtain(
        self,
        request: WantedModel,
        card: ModelCard | None,
        progress: Progress,
        cancel: threading.Event,
    ) -> ModelCard:
        if card is not None and card.has_files:
            return card
        if not self._manager.has_runtime(card):
            raise ModelNotFound(f"no installed runtime runs {request.name}; see: edgesdk doctor")

        on_download = download_progress(progress, cancel)
        address, _ = split_size(request.reference)
        if not request.digest and is_address(address):
            return self._registry.resolve(address, on_download)

        has_source = card is not None and any(variant.source for variant in card.variants)
        if self.peers is not None:
            try:
                return self.peers.fetch(request.digest)
            except ModelNotFound:
                if not has_source:
                    raise
        assert card is not None
        self._registry.pull([card], on_download, timeout_s=FALLBACK_TIMEOUT_S)
        return card


def _limit(table: dict[Any, Any]) -> None:
    """Keeps the requests of peers from filling *table*."""
    if len(table) > _MAX_REMEMBERED:
        table.clear()
