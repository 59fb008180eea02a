"""Counts which models of its lists an application has used on a camera."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from itertools import chain

from edgesdk.graph.plan import PlannedRung
from edgesdk.support.background import loop_time_ns
from edgesdk.support.records import ModelShare

_RECENT_FRAMES = 100


class ModelUseCounts:
    """Counts analysed frames by model. The dispatcher adds them, and any thread may read.

    Attributes:
        shares: The share of the recent frames, for each model that has had any. It is replaced,
            and never changed.
    """

    def __init__(self) -> None:
        self.shares: dict[str, float] = {}
        self._frames: Counter[str] = Counter()
        self._recent: deque[frozenset[str]] = deque(maxlen=_RECENT_FRAMES)
        self._fallback_since_ns: int | None = None

    def add(self, rungs: Sequence[PlannedRung]) -> None:
        """Counts a frame that was analysed with *rungs*. Those of measured ladders are ignored."""
        models = frozenset(rung.model for rung in rungs if rung.model)
        self._frames.update(models)
        self._recent.append(models)
        counts = sorted(Counter(chain.from_iterable(self._recent)).items())
        self.shares = {model: round(count / len(self._recent), 2) for model, count in counts}

        if any(rung.is_optional for rung in rungs):
            self._fallback_since_ns = None
        elif self._fallback_since_ns is None:
            self._fallback_since_ns = loop_time_ns()

    @property
    def fallback_ns(self) -> int:
        """Returns for how long its frames have had only the last model."""
        since_ns = self._fallback_since_ns
        return 0 if since_ns is None else loop_time_ns() - since_ns

    def share_of(self, model: str, reason: str) -> ModelShare:
        """Returns the figures of *model*, with the *reason* for frames that went without it."""
        share = self.shares.get(model, 0.0)
        return ModelShare(
            model=model,
            frames=self._frames[model],
            share=share,
            is_current=bool(self._recent) and model in self._recent[-1],
            reason=reason if share < 1 else "",
        )
