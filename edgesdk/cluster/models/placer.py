"""Loads and unloads models on this node as the balancer decides."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from edgesdk.balance import EvictModel, LoadModel
from edgesdk.cluster.offload.codec import model_key
from edgesdk.cluster.offload.node_scheduler import NodeScheduler
from edgesdk.cluster.offload.priority_worker import PriorityWorker
from edgesdk.errors import EdgeError
from edgesdk.models import ModelCard

if TYPE_CHECKING:
    from edgesdk.runtime import Node

_REFRESH_NS = 15_000_000_000
# The assumed cost per item of a model that never ran here. If too high, it is never tried.
_GUESS_NS = 50_000_000
_LARGEST_BATCH = 8
_RETRY_NS = 60_000_000_000  # after a failed load; the balancer would ask again within seconds

log = logging.getLogger(__name__)


class ModelPlacer:
    """Loads and unloads models as the balancer decides, and updates *scheduler*'s catalogue.

    A model is loadable if this machine has its files and, on an emulated accelerator, a configured
    cost. A dedicated thread does the loading, so frames and messages are not delayed. *changed* is
    called when the set of loaded models changes.
    """

    def __init__(self, node: Node, scheduler: NodeScheduler, changed: Callable[[], object]) -> None:
        self._node = node
        self._scheduler = scheduler
        self._changed = changed
        self._cards: dict[int, ModelCard] = {}
        # Learnt at the first attempt to load, because checking every card would import runtimes.
        self._without_runtime: set[int] = set()
        self._retry_at_ns: dict[int, int] = {}
        self._worker = PriorityWorker("model-loader")
        self._next_scan_ns = sys.maxsize  # not before :meth:`start`

    def expect(self) -> None:
        """Announces the node's own models, which it loads by itself before :meth:`start`."""
        for card in self._local_cards():
            self._cards[model_key(card.digest)] = card
            self._expect(card)

    def _expect(self, card: ModelCard) -> None:
        ready_ns = time.monotonic_ns() + self._node.model_manager.expected_ns(card)
        self._scheduler.loading[model_key(card.digest)] = ready_ns

    def start(self) -> None:
        self._scheduler.loading.clear()
        self._refresh_catalogue()
        self._next_scan_ns = 0
        self._node.model_manager.on_loaded = self._changed

    def close(self) -> None:
        """Ends the thread after the load under way. Does not wait."""
        self._worker.close()

    def poll(self, now_ns: int) -> None:
        """Periodically rescans the model files, in case some were added."""
        if now_ns >= self._next_scan_ns:
            self._next_scan_ns = now_ns + _REFRESH_NS
            self.rescan()

    def rescan(self) -> None:
        """Schedules a rescan of the model files after some were added. Thread-safe."""
        self._worker.submit(0, self._refresh_catalogue)

    def loading(self) -> list[str]:
        """Returns the names of the models that are being loaded."""
        models = list(self._scheduler.loading)
        return sorted(self._cards[key].name for key in models if key in self._cards)

    def hold(self, card: ModelCard) -> None:
        """Schedules loading *card*, whose files are local, unless it is loaded. Thread-safe.

        Raises UsageError if all model slots are in use, and BackendError if the emulated
        accelerator does not support the model.
        """
        self._node.model_manager.load_soon(card)

    def apply(self, action: LoadModel | EvictModel) -> Callable[[], object]:
        """Records a decision and returns the function to call after the lock is released."""
        if isinstance(action, EvictModel):
            return partial(self._worker.submit, 0, partial(self._evict, action.model))
        card = self._cards.get(action.model)
        if card is not None:
            self._expect(card)
        return partial(self._worker.submit, 0, partial(self._load, action.model))

    def _refresh_catalogue(self) -> None:
        cards = {}
        costs = {}
        for card in (*self._node.registry.cards(), *self._node.model_cards()):
            if not card.has_files:
                continue
            with suppress(EdgeError):  # the emulated accelerator has no cost for it
                key = model_key(card.digest)
                known_costs = self._node.model_manager.costs_ns(card)
                guess = tuple(_GUESS_NS * items for items in range(1, _LARGEST_BATCH + 1))
                cards[key] = card
                costs[key] = known_costs or guess
        self._cards = cards

        manager = self._node.model_manager
        keys_to_recheck = self._without_runtime & cards.keys()
        self._without_runtime = {
            key for key in keys_to_recheck if not manager.has_runtime(cards[key])
        }
        excluded_keys = self._without_runtime | set(map(model_key, manager.remote))
        now_ns = time.monotonic_ns()
        excluded_keys |= {key for key, retry_ns in self._retry_at_ns.items() if now_ns < retry_ns}
        self._scheduler.catalogue = {key: costs[key] for key in costs.keys() - excluded_keys}

    def _local_cards(self) -> list[ModelCard]:
        plan = self._node.plan
        cards = () if plan is None else plan.required_cards
        return [card for card in cards if isinstance(card, ModelCard)]

    def _load(self, key: int) -> None:
        card = self._cards.get(key)
        try:
            if card is not None and self._node.model_manager.has_runtime(card):
                self._load_and_wait(key, card)
            else:
                self._without_runtime.add(key)
                self._refresh_catalogue()
        finally:
            self._scheduler.loading.pop(key, None)

    def _load_and_wait(self, key: int, card: ModelCard) -> None:
        manager = self._node.model_manager
        done = threading.Event()
        try:
            self._scheduler.loading[key] = manager.load_soon(card, lambda result: done.set())
            log.info("loading %s for the cluster", card.name)
            done.wait()
        except EdgeError as error:
            log.info("%s could not be loaded: %s", card.name, error)

        self._changed()
        if card.digest not in manager.models:
            self._retry_at_ns[key] = time.monotonic_ns() + _RETRY_NS
            self._refresh_catalogue()
            return
        costs = manager.costs_ns(card) or self._scheduler.catalogue.get(key, ())
        self._scheduler.catalogue = {**self._scheduler.catalogue, key: costs}

    def _evict(self, key: int) -> None:
        for digest, model in self._node.model_manager.models.items():
            if model_key(digest) == key:
                # The balancer evicts only models that peers hold, so local work can be offloaded.
                was_unloaded = self._node.model_manager.unload(digest, force=True)
                outcome = "unloaded" if was_unloaded else "in use and stays loaded"
                log.info("%s is %s", model.card.name, outcome)
                self._changed()
                return
