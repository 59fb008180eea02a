"""Finds a model for a requirement among those that peers have loaded."""

from __future__ import annotations

import logging
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta

from edgesdk.cluster.models.stream import CHUNK_BYTES, ModelStream, unpacked
from edgesdk.errors import Cancelled, EdgeError, ModelError, WireError
from edgesdk.models.download import storage_error
from edgesdk.models.requirements import Requirements, parse_requirements, rank_models
from edgesdk.support.node_requests import NodeRequest

if TYPE_CHECKING:
    from edgesdk.cluster.models.sync import Ask, ModelSync
    from edgesdk.cluster.transport.client import Addressee
    from edgesdk.models import ModelCard
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

# How long after joining a node waits for peers. Multicast discovery takes up to 2 s.
_DISCOVERY_S = 4.0
_ROUND_S = 0.25
_MAX_CARDS = 8
_Streams = Annotated[list[tuple[str, bytes]], Meta(max_length=_MAX_CARDS)]
LOADED = NodeRequest[str, list[tuple[str, bytes]]]("models.loaded", _Streams, timeout_s=2.0)


class LoadedModels:
    """Exchanges the cards of loaded models between *node* and its *peers*. Thread-safe."""

    def __init__(
        self, node: Node, sync: ModelSync, ask: Ask, peers: Callable[[], Sequence[Addressee]]
    ) -> None:
        self._node = node
        self._sync = sync
        self._ask = ask
        self._peers = peers
        self._discovery_end_s = time.monotonic() + _DISCOVERY_S

    def answer(self, body: Any) -> list[tuple[str, bytes]]:
        """Returns the loaded models that have the name or meet the requirement *body*.

        Each is given as its digest and its stream without the model files. Raises EdgeError.
        """
        if not isinstance(body, str):
            raise WireError('expected a model name or a requirement such as "detect"')
        requirements = parse_requirements(body)
        streams = []
        for model in self._node.model_manager.models.values():
            # A resized model has no card file, and Frigate's uploads are deleted once unused.
            is_lasting = "@" not in model.name and not model.name.startswith("frigate-")
            matches = requirements.met_by(model.card) if requirements else model.name == body
            # A list's better model must not become the only one of a node that names none.
            is_optional = requirements and self._node.model_manager.is_optional(model.digest)
            if is_lasting and matches and not is_optional:
                with suppress(EdgeError, OSError):
                    stream = ModelStream.without_weights(model.card)
                    if stream.size <= CHUNK_BYTES:
                        streams.append((model.digest, stream.read(0, stream.size)))
        return streams[:_MAX_CARDS]

    def adopt(self, requirement: str, cancel: threading.Event, *, must_run_here: bool) -> str:
        """Registers the best model for *requirement* that a peer has loaded, and returns its name.

        *requirement* may also be a model's name. The result is empty if there is no such model.
        Its files are fetched only if this node can run it.

        Waits for peers if the node has only just joined. Raises Cancelled and ModelError.
        """
        answered_nodes: set[str] = set()
        while not cancel.wait(_ROUND_S if time.monotonic() < self._discovery_end_s else 0):
            is_last_round = time.monotonic() >= self._discovery_end_s
            peers = [peer for peer in self._peers() if peer.node_id not in answered_nodes]
            answers = LOADED.ask_all(self._ask, peers, requirement).answers
            # A peer without such a model may be loading one, so it is asked again.
            answers = {peer: streams for peer, streams in answers.items() if streams}
            answered_nodes |= {peer.node_id for peer in answers}

            card = None
            if answers:
                card = self._register_best(requirement, answers, must_run_here, cancel)
            if card is not None:
                log.info("%r uses %s, which a peer has loaded", requirement, card.name)
                return card.name
            if is_last_round:
                return ""
        raise Cancelled("stopped before the first frame")

    def _register_best(
        self,
        requirement: str,
        answers: dict[Addressee, list[tuple[str, bytes]]],
        must_run_here: bool,
        cancel: threading.Event,
    ) -> ModelCard | None:
        registry = self._node.registry
        has_runtime = self._node.model_manager.has_runtime
        peers_folder = registry.cache / "models" / "peers"
        cards_by_name = {entry.name: entry.card for entry in registry.list()}
        try:
            peers_folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=peers_folder) as folder:
                cards = []
                for card in _unpack_cards(answers, Path(folder)):
                    local_card = cards_by_name.get(card.name, card)
                    # A choice is recorded by name, which must not mean another model here.
                    with suppress(EdgeError):
                        if local_card is not None and local_card.digest == card.digest:
                            cards.append(local_card)

                requirements = parse_requirements(requirement) or Requirements()
                ranked = [model.card for model in rank_models(requirements, cards, [], {})]
                best = next(filter(has_runtime, ranked), None)
                if best is None and ranked and not must_run_here:
                    best = ranked[0]
                # The files come first, or others would find the card and report them as missing.
                if best is not None and has_runtime(best):
                    with suppress(ModelError):  # it is then downloaded, or runs on peers at first
                        return self._sync.fetch(best.digest, list(answers), cancel=cancel)
                if best is None or best.name in cards_by_name:
                    return best

                target = peers_folder / best.digest
                shutil.rmtree(target, ignore_errors=True)
                best.directory.replace(target)
                return registry.add(target / best.path.name, with_files=False)
        except OSError as error:
            raise storage_error(error, peers_folder) from None


def _unpack_cards(
    answers: dict[Addressee, list[tuple[str, bytes]]], folder: Path
) -> list[ModelCard]:
    cards: dict[str, ModelCard] = {}
    for peer, streams in answers.items():
        for digest, data in streams:
            if digest not in cards:
                stream = Path(tempfile.mkdtemp(dir=folder), "stream")
                stream.write_bytes(data)
                try:
                    cards[digest] = unpacked(stream, stream.with_name("model"), digest)
                except (EdgeError, OSError) as error:
                    log.info("%s sent an unusable model card: %s", peer.node_id, error)
    return list(cards.values())
