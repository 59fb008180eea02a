"""Estimates how long this machine takes to analyse recordings with another detector."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Any

from edgesdk.config import Config, NodeConfig
from edgesdk.graph import Application
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.store.spans import Span
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.runtime.models.manager import open_sessions

_IMAGES_WITH_REGIONS = 1.3  # per frame, as on the benchmark's real scenes
_DECODING_NS_PER_PIXEL = 10  # of an analysed frame, with the skipped ones before it


class RecountEstimate:
    """Sums up the work of runs with the detector *card*. Methods raise EdgeError.

    Attributes:
        runs: The number of runs.
        frames: The frames that have no stored detections of that model.
    """

    def __init__(self, registry: ModelRegistry, card: ModelCard) -> None:
        self.runs = 0
        self.frames = 0
        self._registry = registry
        self._card = card
        self._settings = NodeConfig(cache=str(registry.cache))
        self._images = 0.0
        self._pixels = 0

    def add(self, span: Span, app: Application[Any], folder: str) -> None:
        """Adds a run of *app* over the *span* of a camera's *folder*."""
        config = Config(node=self._settings)
        with replay_node(
            span.archive, [app], [folder], span.start_ns, span.end_ns, config=config, complete=False
        ) as node:
            history = node.inference.history
            assert isinstance(history, ReplayHistory)
            assert history.plan is not None
            rows = history.rows[folder][history.rows[folder]["decode"]]
            has_regions = any("regions" in planned.params for planned in history.plan.operators)
            node.stop()

        self.runs += 1
        self.frames += len(rows)
        self._images += len(rows) * (_IMAGES_WITH_REGIONS if has_regions else 1)
        self._pixels += int(rows["width"].astype(int) @ rows["height"].astype(int))

    def duration_ns(self) -> int:
        """Loads the model to time it, and returns the duration of all runs."""
        started_ns = time.monotonic_ns()
        with closing(open_sessions(self._registry, self._settings)) as loader:
            cost_ns = loader.load(self._card, batches=(1,)).costs_ns[0]
        load_ns = time.monotonic_ns() - started_ns
        return int(load_ns + self._images * cost_ns + self._pixels * _DECODING_NS_PER_PIXEL)
