"""Finds the better models of a node's lists, has them loaded somewhere, and explains their absence.

A camera never waits for one. If its card arrives later, from a peer or a download, the node plans
again. Operator ids do not depend on these cards, so tracks and counts continue.
"""

from __future__ import annotations

import logging
import math
import os
import threading
from collections.abc import Callable
from contextlib import suppress

import msgspec

from edgesdk.capture.source import Kind
from edgesdk.errors import Cancelled, EdgeError, GraphError, ModelError, ModelNotFound
from edgesdk.graph.ladders import add_model_lists
from edgesdk.graph.model_lists import (
    ListedModel,
    check_substitute,
    display_name,
    listed_models,
    without_unfit_default,
)
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.card import with_size
from edgesdk.runtime.models.manager import ModelManager, Progress
from edgesdk.runtime.models.optional_host import (
    PEER_WAIT_S,
    UNKNOWN_MODEL,
    OptionalModelHost,
    WantedModel,
)
from edgesdk.runtime.node_spec import NodeSpec
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.model_references import is_address, is_path, split_size

log = logging.getLogger(__name__)

# The intervals between requests to peers: after a start or reload, while no node has loaded the
# model, and while one has.
_EARLY_INTERVAL_S = 1.0
_INTERVAL_S = 4.0
_SERVED_INTERVAL_S = 30.0


def local_card(registry: ModelRegistry, reference: str, *, has_peers: bool) -> ModelCard | None:
    """Returns the card of *reference* without its input size, and downloads nothing.

    Returns None for an address that was never downloaded and, if the node *has_peers* that may
    know it, for any missing model. Raises EdgeError.
    """
    model, _ = split_size(reference)
    if is_address(model):
        from edgesdk.models.drafting.importing import recall_import  # names need none of it

        if recall_import(model, registry.cache) is None:
            return None
    try:
        card = registry.resolve(model)
        return card if card.digest else None  # a digest may need the model's files
    except ModelError as error:
        is_missing_file = is_path(model) and not os.path.exists(model)
        if has_peers and (isinstance(error, ModelNotFound) or is_missing_file):
            return None
        raise


class ModelLists:
    """Keeps the better models of one node's applications in use. Thread-safe.

    replan: compiles the running applications again, and switches to that plan.

    Attributes:
        cards: This machine's cards by reference, without their input sizes.
        running: What the node runs, once it has started.
        problems: By reference, why no node has loaded the model.
    """

    def __init__(
        self,
        registry: ModelRegistry,
        manager: ModelManager,
        stopping: threading.Event,
        *,
        replan: Callable[[], object],
        is_member: bool,
    ) -> None:
        self.host = OptionalModelHost(registry, manager, stopping)
        self.cards: dict[str, ModelCard | None] = {}
        self.problems: dict[str, str] = {}
        self._registry = registry
        self._manager = manager
        self._replan = replan
        self._is_member = is_member
        self._peer_cards: dict[str, ModelCard] = {}
        self.running: tuple[NodeSpec, ExecutionPlan] | None = None
        self._switched_s = 0.0
        self._next_request_s: dict[str, float] = {}
        self._used_digests: set[str] = set()
        self._replanned_for: set[tuple[str, str]] = set()  # references and digests
        self._loop = BackgroundLoop("model lists", self._step, self._interval_s)

    def add_to(
        self, plan: ExecutionPlan, spec: NodeSpec, progress: Progress, cancel: threading.Event
    ) -> ExecutionPlan:
        """Returns *plan* with the ladders of its lists. Raises EdgeError for a wrong model."""
        self.host.forget_failures()  # the owner may have removed their cause

        def resolve(detector: PlannedOperator, reference: str) -> ModelCard | None:
            card = self._find(reference)
            if card is None and is_address(reference) and spec.sources[detector.camera].lossless:
                self.host.load(self._load_request(reference), None, progress, cancel)
                card = self._find(reference)
            if card is not None:
                check_substitute(plan, detector, card)
            return self._suitable_card(plan, detector, reference)

        # Recordings keep the values of whichever model ran live, and gaps get the last one.
        cameras = [name for name in plan.cameras if spec.sources[name].kind is not Kind.RECORDING]
        plan = without_unfit_default(plan, self._find)
        return add_model_lists(plan, cameras, resolve)

    def load_at_hand(
        self,
        plan: ExecutionPlan,
        spec: NodeSpec,
        progress: Progress,
        cancel: threading.Event,
        wait_s: float = math.inf,
    ) -> None:
        """Loads the better models that run here and need no download. A source that waits for its
        results, such as a file, also waits for downloads. Builds that take longer than *wait_s* end
        in the background. Raises Cancelled."""
        self.host.has_cameras = bool(spec.cameras) or spec.config.serve is not None
        for listed in _all_listed(plan):
            card = self.cards.get(listed.reference)
            is_lossless = spec.sources[listed.detector.camera].lossless
            if card is None or not (card.has_files or is_lossless):
                continue
            request = self._load_request(listed.reference)
            is_loaded = request.sized(card).digest in self._manager.models
            is_alone = self._is_alone(spec, listed)
            if is_loaded or not self.host.obstacle(request, card, is_alone=is_alone):
                self.host.load(request, card, progress, cancel, wait_s)

    def follow(self, spec: NodeSpec, plan: ExecutionPlan) -> None:
        """Records that the node runs *plan* from now on. Never blocks."""
        self.running = spec, plan
        self._switched_s = loop_time()
        if plan.has_model_lists:
            self._loop.start()
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def is_served(self, spec: NodeSpec, listed: ListedModel) -> bool:
        """Returns whether a node that may have its camera's frames has loaded the model."""
        if listed.card is None:
            return False
        if listed.card.digest in self._manager.models:
            return True
        peers = self.host.peers
        if peers is None or self._is_alone(spec, listed):
            return False
        return peers.has_holder(listed.card.digest, spec.cameras[listed.detector.camera].frames)

    def _is_alone(self, spec: NodeSpec, listed: ListedModel) -> bool:
        camera = listed.detector.camera
        stays_here = spec.cameras[camera].frames == "node" or spec.sources[camera].lossless
        return stays_here or not self._is_member

    def _find(self, reference: str) -> ModelCard | None:
        self.cards[reference] = local_card(self._registry, reference, has_peers=self._is_member)
        return self.cards[reference]

    def _known_card(self, reference: str) -> ModelCard | None:
        return self.cards.get(reference) or self._peer_cards.get(reference)

    def _suitable_card(
        self, plan: ExecutionPlan, detector: PlannedOperator, reference: str
    ) -> ModelCard | None:
        """Returns the card for a rung. That of a peer must not keep the node from reloading."""
        card = self._known_card(reference)
        if card is None:
            return None
        try:
            check_substitute(plan, detector, card)
        except GraphError as error:
            self.problems[reference] = str(error)
            return None
        return with_size(card, split_size(reference)[1])

    def _load_request(self, reference: str) -> WantedModel:
        card = self._known_card(reference)
        if card is None:
            return WantedModel(reference, display_name(split_size(reference)[0]))
        return WantedModel.of(reference, card)

    def _interval_s(self) -> float:
        return _EARLY_INTERVAL_S if loop_time() - self._switched_s < PEER_WAIT_S else _INTERVAL_S

    def _step(self) -> None:
        assert self.running is not None
        spec, plan = self.running
        all_listed = _all_listed(plan)
        digests = {listed.card.digest for listed in all_listed if listed.card is not None}
        self._manager.unload_all(filter(self._manager.is_optional, self._used_digests - digests))
        self._used_digests = digests
        for digest in digests:
            self.host.note_peers(digest)

        for reference in dict.fromkeys(listed.reference for listed in all_listed):
            uses = [listed for listed in all_listed if listed.reference == reference]
            is_served = all(self.is_served(spec, listed) for listed in uses)
            if not is_served or loop_time() >= self._next_request_s.get(reference, 0):
                self._next_request_s[reference] = loop_time() + _SERVED_INTERVAL_S
                is_alone = any(self._is_alone(spec, listed) for listed in uses)
                self._seek(reference, is_alone=is_alone)
            if is_served:
                self.problems.pop(reference, None)
        self._replan_for_new_cards(plan, all_listed)

    def _seek(self, reference: str, *, is_alone: bool) -> None:
        """Asks the peers, and then this node, to load a model."""
        if self.cards.get(reference) is None:
            with suppress(EdgeError):  # the next reload reports it
                self._find(reference)
        obstacles = self._ask_peers(reference)

        request = self._load_request(reference)
        card = self._known_card(reference)
        if card is not None and not all(obstacles.values()):
            self.host.note_peers(request.sized(card).digest, are_loading=True)
        if card is None and not is_address(reference):
            obstacles["this node"] = UNKNOWN_MODEL
        else:
            obstacles["this node"] = self.host.load_soon(request, card, is_alone=is_alone)

        details = (f"on {node}, {text or 'it is loading'}" for node, text in obstacles.items())
        self.problems[reference] = f"no connected node has loaded it: {'; '.join(details)}"

    def _ask_peers(self, reference: str) -> dict[str, str]:
        """Returns each peer's obstacle. Without a card of its own, this node adopts one's card."""
        if self.host.peers is None:
            return {}
        request = self._load_request(reference)
        if self.cards.get(reference) is None:
            request = msgspec.structs.replace(request, digest="")
        cards, obstacles = self.host.peers.ask(request)

        adopted = self._peer_cards.get(reference)
        if cards and (adopted is None or all(card.digest != adopted.digest for card in cards)):
            self._peer_cards[reference] = cards[0]
        return obstacles

    def _replan_for_new_cards(self, plan: ExecutionPlan, all_listed: list[ListedModel]) -> None:
        new_cards = set()
        for detector, reference, planned_card in all_listed:
            card = self._suitable_card(plan, detector, reference)
            if card is not None and (planned_card is None or planned_card.digest != card.digest):
                new_cards.add((reference, card.digest))

        tried_cards, self._replanned_for = self._replanned_for, new_cards
        try:
            if new_cards - tried_cards:
                self._replan()
        except Cancelled:
            pass
        except EdgeError as error:
            log.warning("a better model is not used until the next reload: %s", error)


def _all_listed(plan: ExecutionPlan) -> list[ListedModel]:
    return [listed for detector in plan.operators for listed in listed_models(plan, detector)]
