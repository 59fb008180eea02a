"""Prepares a model's larger batch sizes in the background, once its requests keep queueing."""

from __future__ import annotations

import atexit
import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from edgesdk.core.sched import SchedulerFull
from edgesdk.errors import EdgeError
from edgesdk.inference.session import RenewableSession
from edgesdk.runtime.execution.request import Runnable
from edgesdk.runtime.models.loaded_model import ChangeIfLoaded, LoadedModel

log = logging.getLogger(__name__)

# Compiling, checking and timing the sizes takes seconds and about a hundred inferences. It starts
# when the model has worked off a backlog for as long, so a short job never pays for it.
BACKLOG_NS = 2_000_000_000
BACKLOG_INFERENCES = 100
# A backlog for less than this share of the time is forgotten: it is one frame's regions or crops.
_HARMLESS_SHARE = 0.2
_MAX_SLOWDOWN = 2


class DeferredBatches:
    """Loads the batch sizes that a model's start left out, once per model. Thread-safe.

    *supersede* hands a model's requests to its batched instance, or raises SchedulerFull.
    *stop* cancels the work, for which an exiting program waits up to *exit_s* seconds.
    """

    def __init__(
        self,
        supersede: Callable[[LoadedModel, LoadedModel], None],
        change_if_loaded: ChangeIfLoaded,
        stop: threading.Event,
        exit_s: float,
    ) -> None:
        self._supersede = supersede
        self._change_if_loaded = change_if_loaded
        self._stop = stop
        self._exit_s = exit_s
        self._backlogs: dict[Runnable, tuple[int, int]] = {}  # the sum, and when it last grew
        self._one_at_a_time = threading.Lock()

    def add(self, model: LoadedModel) -> None:
        """Starts counting the backlog of *model*, if it has deferred batch sizes."""
        if model.load_batched is not None:
            self._backlogs[model] = 0, time.monotonic_ns()

    def remove(self, model: LoadedModel) -> None:
        self._backlogs.pop(model, None)

    def note_backlog(self, model: Runnable, duration_ns: int) -> None:
        """Counts a batch of *model* that left other requests for it waiting.

        It is called under the executor's lock, so it does not block.
        """
        backlog = self._backlogs.pop(model, None)
        if backlog is None or not isinstance(model, LoadedModel):
            return

        # A batch that is slow because the cores are taken says nothing for batching, and compiling
        # would take them even more.
        duration_ns = min(duration_ns, _MAX_SLOWDOWN * model.costs_ns[-1])
        total_ns, grown_ns = backlog
        now_ns = time.monotonic_ns()
        forgotten_ns = round(_HARMLESS_SHARE * (now_ns - grown_ns))
        total_ns = max(0, total_ns - forgotten_ns) + duration_ns
        if total_ns < max(BACKLOG_NS, BACKLOG_INFERENCES * model.costs_ns[0]):
            self._backlogs[model] = total_ns, now_ns
            return

        def work() -> None:
            with self._one_at_a_time:
                self._prepare(model)
            atexit.unregister(thread.join)

        thread = threading.Thread(target=work, name=f"batches-{model.name}", daemon=True)
        atexit.register(thread.join, self._exit_s)
        thread.start()

    def _prepare(self, model: LoadedModel) -> None:
        assert model.load_batched is not None
        try:
            batched = model.load_batched(self._stop)
        except EdgeError as error:
            if not self._stop.is_set():
                log.warning("%s runs without batching: %s", model.name, error)
            return

        install = partial(self._install, model, batched)
        if batched.batches == (1,) or not self._change_if_loaded(model, install):
            batched.unload()

    def _install(self, model: LoadedModel, batched: LoadedModel) -> None:
        session = model.session
        assert isinstance(session, RenewableSession)
        assert isinstance(batched.session, RenewableSession)
        # They share the session, so that unloading either frees it.
        session.adopt(batched.session)
        with suppress(SchedulerFull):
            self._supersede(model, replace(batched, session=session, others=model.others))
            log.info("%s now runs in batches of up to %d", model.name, batched.batches[-1])
