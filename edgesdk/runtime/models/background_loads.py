"""Knows which models are being loaded, and runs the loads that must not block their caller."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import NamedTuple

from edgesdk.errors import EdgeError, ModelError, UsageError
from edgesdk.models import ModelCard
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.support.background import start_runtime_thread

log = logging.getLogger(__name__)


class BackgroundLoad(NamedTuple):
    """Holds the estimated end of a load, and its outcome for all callers that wait for it."""

    ready_ns: int
    outcome: Future[LoadedModel | EdgeError]


class ModelLoads:
    """Tracks the loads in progress, which count towards the *limit* of models. Thread-safe.

    *load* runs on a thread of its own, and *expected_ns* estimates its duration. *lock* also guards
    the table of loaded models. Once *stop* is set, failures are expected.
    """

    def __init__(
        self,
        load: Callable[[ModelCard], LoadedModel],
        expected_ns: Callable[[ModelCard], int],
        limit: int | None,
        lock: threading.Lock,
        stop: threading.Event,
    ) -> None:
        self._load = load
        self._expected_ns = expected_ns
        self._limit = limit
        self._lock = lock
        self._stop = stop
        self._loading: dict[str, tuple[str, int]] = {}  # name, and when it will be ready
        self._in_background: dict[str, BackgroundLoad] = {}

    def note_start(self, card: ModelCard) -> None:
        with self._lock:
            self._loading[card.digest] = card.name, time.monotonic_ns() + self._expected_ns(card)

    def note_end(self, card: ModelCard) -> None:
        with self._lock:
            self._loading.pop(card.digest, None)

    def ready_ns(self, digest: str) -> int | None:
        with self._lock:
            _, ready_ns = self._loading.get(digest, (None, None))
            return ready_ns

    def names(self) -> list[str]:
        with self._lock:
            return sorted(name for name, _ in self._loading.values())

    def start(self, card: ModelCard, models: Mapping[str, LoadedModel]) -> BackgroundLoad:
        """Starts loading *card* on a new thread, unless it has one or is among the loaded *models*.

        Requires the lock. Raises UsageError at the limit.
        """
        if card.digest in self._in_background:
            return self._in_background[card.digest]
        outcome: Future[LoadedModel | EdgeError] = Future()
        if card.digest in models:
            outcome.set_result(models[card.digest])
            return BackgroundLoad(time.monotonic_ns(), outcome)

        resident_count = len((models.keys() | self._loading.keys()) - {card.digest})
        if self._limit is not None and resident_count >= self._limit:
            raise UsageError(
                f"model {card.name!r}: this node has reached its limit of {resident_count} "
                "loaded models; unload one first"
            )
        ready_ns = time.monotonic_ns() + self._expected_ns(card)

        def work() -> None:
            outcome.set_result(self._model_or_error(card))

        start_runtime_thread(f"load-{card.name}", work)

        _, ready_ns = self._loading.setdefault(card.digest, (card.name, ready_ns))
        self._in_background[card.digest] = BackgroundLoad(ready_ns, outcome)
        return self._in_background[card.digest]

    def _model_or_error(self, card: ModelCard) -> LoadedModel | EdgeError:
        try:
            return self._load(card)
        except EdgeError as error:
            if not self._stop.is_set():
                log.warning("model %s was not loaded: %s", card.name, error)
            return error
        except Exception as error:  # such as a MemoryError, or a fault in a runtime
            log.exception("model %s was not loaded", card.name)
            return ModelError(f"model {card.name!r}: {type(error).__name__}: {error}")
        finally:
            with self._lock:
                self._loading.pop(card.digest, None)
                del self._in_background[card.digest]
