"""Determines the history key of an inference's value, and when a stored value is reused."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import PlannedOperator
from edgesdk.runtime.pipeline.score_heads import is_rescored
from edgesdk.support.records import Provenance

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.services import FrameHistory, PipelineServices
    from edgesdk.runtime.pipeline.stages import Stage, StageGraph

EXACT = " exact"
"""Suffix of the key of an exact application's detections where the operator's id holds adapted
ones."""
# Of a backbone whose outputs only heads use, the history holds the provenance, not the tensors.
_FOR_HEADS = " for heads"


def keys_of(planned: PlannedOperator) -> tuple[str, ...]:
    """Returns the keys under which the history may hold the values of *planned*, best first."""
    return (planned.id + EXACT, planned.id) if planned.exact else (planned.id,)


class StoredValues:
    """Reads and writes the values of one camera's inferences. Owned by the dispatcher.

    In each method *runs* is the stage that does the work of *stage*: itself, or a rung of its
    ladder.
    """

    def __init__(self, graph: StageGraph, services: PipelineServices) -> None:
        self._graph, self._services = graph, services

    def is_adapted(self, stage: Stage) -> bool:
        """Returns whether the camera has a score head for the model of *stage*."""
        heads = self._services.heads
        model = None if heads is None else heads.adapted(self._graph.camera, stage.planned)
        return model is not None and (model.head or model.trial) is not None

    def find(self, info: FrameInfo, stage: Stage, runs: Stage, count: int) -> Any | None:
        """Returns the *count* stored ``values`` of a frame with their ``provenance``; None if they
        must be computed. Raises EdgeError if they are damaged and the frame was not decoded."""
        history, camera = self._history(stage), self._graph.camera
        if history is None:
            return None
        key = self._key(stage, runs)
        stored = history.value(camera, key, info, count)
        if stage.planned.exact and (stored is None or is_rescored(stored.provenance)):
            return history.value(camera, key + EXACT, info, count)
        for head in self._graph.heads.get(stage.index, ()) if stored else ():
            if history.value(camera, head.planned.id, info, count) is None:
                return None
        return stored

    def keep(
        self,
        info: FrameInfo,
        stage: Stage,
        runs: Stage,
        values: Sequence[Any],
        provenance: Callable[[], Sequence[Provenance]],
    ) -> None:
        """Stores the *values* of a frame, if the node has a history."""
        history = self._history(stage)
        if history is None:
            return
        key = self._key(stage, runs)
        if stage.index in self._graph.heads:
            values = [None] * len(values)
        elif stage.planned.exact and self.is_adapted(stage):
            key += EXACT
        history.keep(self._graph.camera, key, info, values, provenance())

    def _history(self, stage: Stage) -> FrameHistory | None:
        return None if stage.own or stage.planned.is_private else self._services.history

    def _key(self, stage: Stage, runs: Stage) -> str:
        return runs.planned.id + (_FOR_HEADS if stage.index in self._graph.heads else "")
