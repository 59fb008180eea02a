"""Chooses how many threads run an inference on the CPU.

More threads shorten an inference, but add CPU time in which they wait for each other. So a node
uses few while its deadlines and its load allow, and otherwise all cores.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.inference.host import IdleMeter
from edgesdk.support.background import start_runtime_thread
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.models.loaded_model import ChangeIfLoaded, LoadedModel
    from edgesdk.runtime.models.session import ModelLoader

log = logging.getLogger(__name__)

_PERIOD_NS = SECOND
# A frame may have this many regions or crops, or wait for as many inferences of other frames.
_INFERENCES_PER_DEADLINE = 20
_HIGH_UTILISATION = 0.7
_LOW_UTILISATION = 0.45
# Each change loads the models again, so a rush must be over before it is undone.
_CALM_NS = 60 * SECOND
# Threads that compete with the decoders for cores wait for each other, and are many times slower
# than one. So a node begins with few, and takes more only if this many cores are idle.
_MIN_IDLE_CORES = 0.4


def fewest_threads(work_ns: int, deadline_ns: int, cores: int) -> int:
    """Returns the thread count of a calm node, whose inferences take *work_ns* of CPU time."""
    needed_threads = math.ceil(_INFERENCES_PER_DEADLINE * work_ns / max(1, deadline_ns))
    return min(cores, max(1, needed_threads))


class ThreadPolicy:
    """Holds the thread count for *cores* cores; it begins with all. Pure."""

    def __init__(self, cores: int) -> None:
        self.threads = cores
        self._cores = cores
        self._calm_since_ns: int | None = None
        self._required_calm_ns = 0
        self._last_idle_cores = 0.0

    def update(
        self, work_ns: int, deadline_ns: int, utilisation: float, idle_cores: float, now_ns: int
    ) -> int:
        """Returns the thread count from now on.

        *work_ns* is the CPU time of the slowest model's inference, and *deadline_ns* the shortest
        deadline. *utilisation* is the share of time in which inferences ran, at the present count.
        *idle_cores* is the machine's mean since the last call.
        """
        min_threads = fewest_threads(work_ns, deadline_ns, self._cores)
        # The utilisation also covers the period before, so the cores must have been idle in both.
        has_idle_cores = min(idle_cores, self._last_idle_cores) >= _MIN_IDLE_CORES
        self._last_idle_cores = idle_cores
        if self.threads < self._cores and utilisation > _HIGH_UTILISATION and has_idle_cores:
            self.threads = self._cores
            self._required_calm_ns = _CALM_NS
        self.threads = max(self.threads, min_threads)

        if utilisation * self.threads / min_threads > _LOW_UTILISATION:
            self._calm_since_ns = None
            return self.threads

        if self._calm_since_ns is None:
            self._calm_since_ns = now_ns
        if now_ns - self._calm_since_ns >= self._required_calm_ns:
            self.threads = min_threads
        return self.threads


class ThreadControl:
    """Applies a :class:`ThreadPolicy`. Owned by the dispatcher.

    *measure* returns the work, the deadline and the utilisation for it; a deadline of 0 demands all
    cores. *apply* must not block.
    """

    def __init__(
        self,
        cores: int,
        measure: Callable[[], tuple[int, int, float]],
        apply: Callable[[int], None],
    ) -> None:
        self._policy = ThreadPolicy(cores)
        self._measure = measure
        self._apply = apply
        self._next_ns = 0
        self._idle_meter = IdleMeter()

    def poll(self, now_ns: int) -> None:
        if now_ns < self._next_ns:
            return
        self._next_ns = now_ns + _PERIOD_NS
        work_ns, deadline_ns, utilisation = self._measure()
        if work_ns:
            idle_cores = self._idle_meter.measure(workers=())
            self._apply(self._policy.update(work_ns, deadline_ns, utilisation, idle_cores, now_ns))


class ThreadAdjuster:
    """Changes the thread count of the models that *loader* has loaded. Owned by one thread."""

    def __init__(self, loader: ModelLoader, change_if_loaded: ChangeIfLoaded) -> None:
        self._loader = loader
        self._change_if_loaded = change_if_loaded
        self._threads: dict[LoadedModel, int] = {}
        self._adjusting: threading.Thread | None = None

    def use_threads(self, models: Sequence[LoadedModel], threads: int) -> None:
        """Reloads the adjustable *models* with *threads* in the background, if their count differs.

        Does nothing while that is in progress. Never blocks.
        """
        if self._adjusting is not None and self._adjusting.is_alive():
            return
        initial = self._loader.initial_threads
        self._threads = {
            model: self._threads.get(model, model.threads or initial) for model in models
        }
        outdated = [model for model, count in self._threads.items() if count != threads]
        if not outdated:
            self._loader.active_threads = threads  # for their smaller inputs and batches
            return

        def work() -> None:
            for model in outdated:
                self._change_if_loaded(model, partial(self._adjust, model, threads))

        self._threads.update(dict.fromkeys(outdated, threads))
        self._adjusting = start_runtime_thread("threads", work)

    def _adjust(self, model: LoadedModel, threads: int) -> None:
        self._loader.active_threads = threads
        try:
            for instance in (model, *model.smaller_inputs):
                instance.revive()
        except EdgeError as error:
            log.warning("%s keeps its number of threads: %s", model.name, error)
        else:
            log.debug("%s now runs on %d threads", model.name, threads)
