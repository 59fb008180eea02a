"""Resolves the model that a client names, and has it loaded."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, wait
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.errors import EdgeError, ModelNotFound
from edgesdk.integrations.clients.protocol import Refusal, Status
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.remote import in_daemon_thread
from edgesdk.models.requirements import parse_requirements

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.integrations.detection import DetectionService
    from edgesdk.runtime import Node

_TASKS = ("detect", "classify")
_REUSE_S = 30.0  # then a model that was replaced under its name takes over
_MAX_REFERENCES = 1024
_MAX_MODELS = 8  # that are loaded for clients at one time
_IDLE_S = 60.0  # without a request, after which such a model may make room for another
_WAIT_S = 0.2  # for a search, before the request is refused as loading
_SEARCH_AGAIN_S = 10.0  # from the start of a search until its result is dropped


class _Search(NamedTuple):
    client: str
    result: Future[ModelCard]
    started_s: float


class ClientModels:
    """Finds the models of clients' requests. Thread-safe.

    A client may name only what the node or its peers have, or what the catalogue offers: never a
    path, an address or another input size.
    """

    def __init__(self, node: Node, member: Member, detection: DetectionService) -> None:
        self._node = node
        self._member = member
        self._detection = detection
        # An announcement would store the client's text in the cache.
        self._registry = ModelRegistry(node.registry.cache, announces=False)
        self._lock = threading.Lock()
        self._resolved: dict[str, tuple[ModelCard, float]] = {}  # with the time, by reference
        # Only those that were loaded for clients, with their last use, by digest.
        self._in_use: dict[str, tuple[ModelCard, float]] = {}
        self._searches: dict[str, _Search] = {}  # by reference
        self._closed = threading.Event()

    def close(self) -> None:
        self._closed.set()

    def card(self, reference: str, client: str) -> ModelCard:
        """Returns the model for a name or requirement, and starts loading it. Raises Refusal."""
        now = time.monotonic()
        previous, resolved_s = self._resolved.get(reference, (None, now))
        if previous is not None and now - resolved_s < _REUSE_S:
            with self._lock:
                if previous.digest in self._in_use:
                    self._in_use[previous.digest] = previous, now
            return previous

        try:
            card = self._local(reference, previous) or previous
            card = card or self._await_search(reference, client, now)
            if card.task not in _TASKS or card.document.backbone is not None:
                raise Refusal(
                    Status.NO_MODEL, f"the model {card.name} does not detect or classify images"
                )
            with self._lock:
                if card.digest in self._in_use or not self._detection.is_loaded(card):
                    self._make_room(card, now)
                    self._in_use[card.digest] = card, now
                self._detection.load(card, retry=not self._detection.has_worked(card))
                if len(self._resolved) >= _MAX_REFERENCES:
                    del self._resolved[next(iter(self._resolved))]
                self._resolved[reference] = card, now
        except EdgeError as error:
            raise Refusal(Status.NO_MODEL, str(error)) from None
        return card

    def _local(self, reference: str, previous: ModelCard | None) -> ModelCard | None:
        """Returns a model that needs no transfer, preferably one that the node already uses."""
        is_requirement = self._registry.is_requirement(reference)
        if is_requirement and previous is not None:
            return previous  # a camera's results should not change with the node's other work
        plan = self._node.plan
        cards = () if plan is None else plan.required_cards
        used = [card for card in cards if isinstance(card, ModelCard)]
        manager = self._node.model_manager
        models = list(manager.models.values())
        if is_requirement:
            models = [model for model in models if not manager.is_optional(model.digest)]
        # Frigate's uploads have no class names, and are deleted once Frigate stops using them.
        loaded = [model.card for model in models if not model.name.startswith("frigate-")]
        card = _first_match(reference, [*used, *loaded] if is_requirement else used)
        if card is None and self._is_registered(reference):
            registered = self._registry.resolve(reference)
            card = registered if registered.has_files else None
        return card or _first_match(reference, loaded)

    def _is_registered(self, reference: str) -> bool:
        cards = [entry.card for entry in self._registry.list() if entry.card is not None]
        return _first_match(reference, cards) is not None

    def _await_search(self, reference: str, client: str, now: float) -> ModelCard:
        """Returns the result of :meth:`_search`, which runs in the background: once per reference,
        and one at a time for each client. Raises Refusal and EdgeError."""
        with self._lock:
            self._searches = {
                other: search
                for other, search in self._searches.items()
                if not search.result.done() or now - search.started_s < _SEARCH_AGAIN_S
            }
            search = self._searches.get(reference)
            is_waiting = any(
                other.client == client and not other.result.done()
                for other in self._searches.values()
            )
            if search is None and not is_waiting:
                result = in_daemon_thread(partial(self._search, reference), "model-search")
                search = _Search(client, result, now)
                self._searches[reference] = search

        if search is None or not wait([search.result], search.started_s + _WAIT_S - now).done:
            raise Refusal(Status.LOADING, "the model is being fetched")
        return search.result.result()

    def _search(self, reference: str) -> ModelCard:
        """Returns a model that a peer has loaded, or else downloads one. Raises EdgeError."""
        if name := self._member.adopt_model(reference, self._closed, must_run_here=False):
            return self._registry.resolve(name)
        if not self._is_registered(reference):
            raise ModelNotFound(
                f"no model is named or meets {reference[:80]!r}; list a node's models with edgesdk "
                "models list, and add one with edgesdk models add"
            )
        return self._registry.obtain(reference).card

    def _make_room(self, card: ModelCard, now: float) -> None:
        """Unloads an idle model if clients use too many. The caller holds the lock."""
        if card.digest in self._in_use or len(self._in_use) < _MAX_MODELS:
            return
        oldest, used_s = min(self._in_use.values(), key=lambda entry: entry[1])
        if now - used_s < _IDLE_S:
            raise Refusal(Status.NO_MODEL, f"clients already use {_MAX_MODELS} other models here")
        self._detection.unload(oldest)
        del self._in_use[oldest.digest]


def _first_match(reference: str, cards: list[ModelCard]) -> ModelCard | None:
    """Returns the first of *cards* that has the name, or meets the requirement, *reference*."""
    for card in cards:
        if card.name == reference:
            return card
    requirements = parse_requirements(reference)
    return None if requirements is None else next(filter(requirements.met_by, cards), None)
