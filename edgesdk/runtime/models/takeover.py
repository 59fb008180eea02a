"""Moves a running node's streams to the accelerators whose builds have ended."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.models import ModelCard
from edgesdk.runtime.models.builds.wait_limits import NO_WAIT
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.runtime.models.manager import ModelManager
from edgesdk.support.background import BackgroundLoop, loop_time

log = logging.getLogger(__name__)

_INTERVAL_S = 30.0
_RETRY_S = 300.0


class DeviceTakeover:
    """Replaces the interim models of *manager*. Its thread starts only if there is a build.

    between_reloads: calls its argument while no reload runs.
    switch: makes the pipelines use the manager's current models, as a reload would. Their
        operators, and so their tracks, continue.

    Attributes:
        failure: The error that the node's start would have raised, had it waited for its builds.
    """

    def __init__(
        self,
        manager: ModelManager,
        between_reloads: Callable[[Callable[[], bool]], bool],
        switch: Callable[[], None],
    ) -> None:
        self._manager = manager
        self._between_reloads = between_reloads
        self._switch = switch
        self._retry_at_s: dict[str, float] = {}  # by the digest of a model that nothing runs
        self._essential: set[str] = set()  # the digests of the models that the start went without
        self.failure: EdgeError | None = None
        self._has_work_left = False
        self._loop = BackgroundLoop("accelerator takeover", self._step, self._interval_s)

    def start(self, *, has_peers: bool) -> None:
        """Call it once the node runs. If it *has_peers*, it can do without any model of its own."""
        if not has_peers:
            self._essential = set(self._manager.remote)
        self._manager.builds.on_change = self._wake
        if self._manager.interim_cards():
            self._wake()

    def close(self) -> None:
        self._loop.stop()

    def _wake(self) -> None:
        self._loop.wake()
        self._loop.start()

    def _interval_s(self) -> float | None:
        return _INTERVAL_S if self._has_work_left else None

    def _step(self) -> None:
        are_rebuilds_started = self._between_reloads(self._take_over)
        are_released = self._manager.release_predecessors()
        is_done = are_rebuilds_started and are_released and not self._manager.interim_cards()
        self._has_work_left = not is_done

    def _take_over(self) -> bool:
        """Returns whether all models that need another build have one."""
        are_rebuilds_started = False
        with suppress(Cancelled):
            self._manager.withdraw_wrong_instances()
            are_rebuilds_started = self._manager.rebuild_overflowing()
            self._essential.intersection_update(self._manager.remote)
            for card in self._manager.interim_cards():
                self._advance(card)
            self._switch()
        return are_rebuilds_started

    def _advance(self, card: ModelCard) -> None:
        """Adopts the ended builds of *card*, or repeats them a while after all have failed."""
        has_builds = bool(self._manager.builds.of(card.digest))
        if not has_builds and loop_time() < self._retry_at_s.get(card.digest, 0.0):
            return

        predecessor = self._manager.models.get(card.digest)
        try:
            model = self._manager.load_within(card, NO_WAIT)
        except Cancelled:
            raise
        except EdgeError as error:
            if card.digest in self._essential:
                self.failure = error
                return
            log.error("model %s was not loaded: %s", card.name, error)
            self._retry_at_s[card.digest] = loop_time() + _RETRY_S
            return

        if isinstance(model, LoadedModel) and model is not predecessor:
            devices = ", ".join(instance.runs_on for instance in model.instances)
            log.warning("model %s now runs on %s", model.name, devices)
