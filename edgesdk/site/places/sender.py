"""Sends the changes of this node's lines and zones to one node whose places use them."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from edgesdk.config import state_directory
from edgesdk.errors import EdgeError
from edgesdk.history.places.logs import CopyCursor, CounterUpdate, PlaceCounter
from edgesdk.history.places.reader import CounterReader
from edgesdk.history.store.ownership import read_owner_id
from edgesdk.integrations.notifications.coverage import output_classes
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.time_units import MICROSECOND

if TYPE_CHECKING:
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

WantedCounters = Annotated[list[tuple[PlaceCounter, CopyCursor]], Meta(max_length=4096)]

_STEP_S = 1.0
_CATCH_UP_STEP_S = 0.05
_MAX_RETRY_S = 30.0


class CounterSender:
    """Reads the history *root* of *node* on a thread of its own, which starts at once.

    *ask_wanted* takes the node's id. It and *send* may raise EdgeError.

    Attributes:
        counters: Those that the places want. Replaced, never mutated, so any thread may read it.
    """

    def __init__(
        self,
        node: Node,
        root: Path | None,
        ask_wanted: Callable[[str], WantedCounters],
        send: Callable[[CounterUpdate], object],
    ) -> None:
        self._node = node
        self._root = root
        self._ask_wanted = ask_wanted
        self._send = send
        self.counters: tuple[PlaceCounter, ...] = ()
        self._readers: list[CounterReader] = []
        self._must_restart = True
        self._failures = 0
        self._loop = BackgroundLoop("counts for places", self._step, self._interval_s)
        self._loop.start()

    def restart(self) -> None:
        """Asks again what is wanted, and from when on. Any thread."""
        self._must_restart = True
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def _interval_s(self) -> float | None:
        if self._failures:
            return backoff_delay(self._failures, _STEP_S, _MAX_RETRY_S)
        if any(reader.state and reader.state.is_behind for reader in self._readers):
            return _CATCH_UP_STEP_S
        return _STEP_S if self._readers else None

    def _step(self) -> None:
        try:
            if self._must_restart or self._failures:
                self._must_restart = False
                self._readers = self._new_readers()
            for reader in self._readers:
                if update := reader.read(time.time_ns() // MICROSECOND):
                    self._send(update)
        except EdgeError as error:  # the place's node shows what it lacks
            log.debug("counts were not sent to a place: %s", error)
            self._failures += 1
        else:
            self._failures = 0

    def _new_readers(self) -> list[CounterReader]:
        node = self._node
        sender = read_owner_id(state_directory(node.config.node)) or node.name
        wanted = self._ask_wanted(sender)
        self.counters = tuple(counter for counter, _ in wanted)

        readers = []
        for counter, cursor in wanted:
            classes = partial(self._classes_of, counter)
            reader = CounterReader(counter, cursor, sender, self._root, node.config, node, classes)
            readers.append(reader)
        return readers

    def _classes_of(self, counter: PlaceCounter) -> frozenset[str] | None:
        return output_classes([self._node.plan], counter.camera, counter.name)
