"""Asks peers to load the better models of this node's lists, and answers such requests.

The balancer's reports of unmet demand are not used for this. They name one model, which must be a
required one, and every node that hears them may load it.
"""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from edgesdk.cluster.models.stream import CHUNK_BYTES, ModelStream, unpacked
from edgesdk.cluster.models.sync import known_card
from edgesdk.cluster.offload.codec import model_key
from edgesdk.errors import EdgeError
from edgesdk.models.card import ModelCard, load_card
from edgesdk.runtime.models.model_lists import local_card
from edgesdk.runtime.models.optional_host import UNKNOWN_MODEL, WantedModel
from edgesdk.support.model_references import is_path, split_size
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.redaction import redact

if TYPE_CHECKING:
    from edgesdk.balance.interface import Reach
    from edgesdk.cluster.models.sync import Ask, ModelSync
    from edgesdk.cluster.transport.client import Addressee
    from edgesdk.runtime import Node

_MAX_ASKED_PEERS = 8
_MAX_OBSTACLE_LENGTH = 300


class HostAnswer(msgspec.Struct, frozen=True):
    """Says why a node does not load a model. *card* is a stream without the model's files."""

    obstacle: Annotated[str, msgspec.Meta(max_length=_MAX_OBSTACLE_LENGTH)]
    card: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES)] = b""


WANTED = NodeRequest[WantedModel, HostAnswer](
    "models.wanted",
    HostAnswer,
    timeout_s=2.0,
    body_type=WantedModel,
    malformed="malformed request for a model",
)


class OptionalModelExchange:
    """Implements :class:`~edgesdk.runtime.models.optional_host.ModelPeers` for *node*."""

    def __init__(
        self,
        node: Node,
        sync: ModelSync,
        ask: Ask,
        peers: Callable[[], Sequence[Addressee]],
        has_holder: Callable[[int, Reach], bool],
    ) -> None:
        self._node = node
        self._sync = sync
        self._ask = ask
        self._peers = peers
        self._has_holder = has_holder
        self._card_of = lru_cache(maxsize=32)(self._store_card)  # requests are repeated

    def has_holder(self, digest: str, reach: Reach) -> bool:
        return self._has_holder(model_key(digest), reach)

    def fetch(self, digest: str) -> ModelCard:
        return self._sync.fetch(digest, self._peers())

    def ask(self, request: WantedModel) -> tuple[list[ModelCard], dict[str, str]]:
        model, size = split_size(request.reference)
        request = msgspec.structs.replace(request, reference=redact(model) + size)
        peers = self._peers()
        asked_peers = random.sample(peers, min(len(peers), _MAX_ASKED_PEERS))
        replies = WANTED.ask_all(self._ask, asked_peers, request)

        obstacles = {peer.node_id: reason for peer, reason in replies.reasons().items()}
        cards = []
        for peer, answer in replies.answers.items():
            obstacles[peer.node_id] = answer.obstacle
            try:
                if answer.card and not answer.obstacle:
                    cards.append(self._card_of(answer.card))
            except (EdgeError, OSError) as error:
                obstacles[peer.node_id] = f"its card cannot be used here: {error}"
        return cards, dict(sorted(obstacles.items()))

    def answer(self, body: Any) -> HostAnswer:
        """Starts loading the model of the untrusted *body*, if it belongs here. Raises EdgeError.

        A peer cannot make this node open a path or an address.
        """
        request = WANTED.read_body(body)
        if not self._node.ready:
            return HostAnswer("")  # it may be loading this very model

        card = self._own_card(request)
        if card is None and not request.digest:
            return HostAnswer(UNKNOWN_MODEL)
        needs_card = not request.digest
        if card is not None:
            request = WantedModel.of(request.reference, card)

        obstacle = self._node.model_lists.host.load_soon(request, card, is_alone=False)
        stream = b""
        if card is not None and needs_card:
            stream = ModelStream.without_weights(card).read(0, CHUNK_BYTES)
        return HostAnswer(obstacle[:_MAX_OBSTACLE_LENGTH], stream)

    def _own_card(self, request: WantedModel) -> ModelCard | None:
        node = self._node
        if request.digest:
            return known_card([*node.registry.cards(), *node.model_cards()], request.digest)

        card = node.model_lists.cards.get(request.reference)
        model, _ = split_size(request.reference)
        if card is None and not is_path(model) and not split_size(model)[1]:
            return local_card(node.registry, model, has_peers=True)
        return card

    def _store_card(self, stream: bytes) -> ModelCard:
        """Unpacks a peer's card. It is not registered, so that no requirement chooses it."""
        cards_folder = self._node.registry.cache / "models" / "peer-cards"
        cards_folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cards_folder) as folder:
            file = Path(folder, "stream")
            file.write_bytes(stream)
            card = unpacked(file, file.with_name("model"), reference="")
            target = cards_folder / card.digest
            shutil.rmtree(target, ignore_errors=True)
            card.directory.replace(target)
        return load_card(target / card.path.name)
