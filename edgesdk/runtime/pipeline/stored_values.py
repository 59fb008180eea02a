"""Determines the history key of an inference's value, and when a stored value is reused.

A value is normally stored under its operator's id. If the camera has a *score head*, which
recalibrates a detector's scores, that key holds the rescored detections. Applications that need
*exact* results must not get those, so their values have a key of their own.

The values of crops are stored by their boxes, because another run may choose other crops.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from edgesdk.errors import HistoryError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import PlannedOperator
from edgesdk.runtime.pipeline.score_heads import is_rescored
from edgesdk.runtime.pipeline.services import replay_of
from edgesdk.support.records import Provenance
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.frame_task import FrameTask
    from edgesdk.runtime.pipeline.services import FrameHistory, PipelineServices
    from edgesdk.runtime.pipeline.stages import Stage, StageGraph

EXACT = " exact"
"""The suffix of the key of exact detections, on a camera with a score head."""
BY_BOX = " by box"
"""The suffix of the key of the values of a frame's crops, as one dictionary by :func:`box_names`.
Releases up to 0.11 stored them as a list without the boxes, under the key without this suffix."""
_BACKBONE_SUFFIX = " for heads"
"""The suffix of the key of a backbone whose outputs feed only other inferences, its *heads*. The
history holds its provenance, but not its tensors."""


def keys_of(planned: PlannedOperator) -> tuple[str, ...]:
    """Returns the keys under which the history may hold the values of *planned*, best first."""
    return (planned.id + EXACT, planned.id) if planned.exact else (planned.id,)


def box_names(detections: Detections) -> list[str]:
    """Returns the name under which the value of each box's crop is stored."""
    return [",".join(f"{corner:.1f}" for corner in box) for box in detections.boxes.tolist()]


def _twin_has_regions(stage: Stage) -> bool:
    """Returns whether the key of the exact *stage* holds detections from implied regions."""
    twin = stage.exact_twin
    return twin is not None and twin.planned.implies_regions and twin.regions is not None


class StoredValues:
    """Reads and writes the values of one camera's inferences. Owned by the dispatcher.

    In each method, *executing_stage* does the work of *stage*. It is that stage, or a cheaper one
    under load.
    """

    def __init__(self, graph: StageGraph, services: PipelineServices) -> None:
        self._graph = graph
        self._services = services

    def is_adapted(self, stage: Stage) -> bool:
        """Returns whether the camera has a score head for the model of *stage*."""
        score_heads = self._services.heads
        if score_heads is None:
            return False
        model = score_heads.adapted(self._graph.camera, stage.planned)
        return model is not None and (model.head is not None or model.trial is not None)

    def find(self, task: FrameTask, stage: Stage, executing_stage: Stage, count: int) -> Any | None:
        """Returns the *count* stored ``values`` of a frame with their ``provenance``.

        Returns None if they must be computed. Raises EdgeError if they are damaged and the frame
        was not decoded.
        """
        history = self._history_for(stage)
        if history is None:
            return None
        if stage.crops:
            return self._find_crops(task, stage, executing_stage)
        camera = self._graph.camera
        info = task.info
        key = self._key(stage, executing_stage, info)

        stored = history.value(camera, key, info, count)
        if stage.planned.exact and (stored is None or is_rescored(stored.provenance)):
            return history.value(camera, key + EXACT, info, count)
        if stage.planned.exact and stage.planned.kind == "detect":
            # Beside a tracked twin, the plain key holds that one's detections from regions.
            with suppress(HistoryError):  # an undecoded frame has no such value
                stored = history.value(camera, key + EXACT, info, count) or stored

        # A backbone's tensors are not stored, so it must run unless all of its heads are stored.
        if stored:
            for head in self._graph.heads.get(stage.index, ()):
                if history.value(camera, self._present_key(head, head, info), info, count) is None:
                    return None
        return stored

    def _find_crops(self, task: FrameTask, stage: Stage, executing_stage: Stage) -> Any | None:
        replay = replay_of(self._services.history)
        if replay is None:
            return None
        camera = self._graph.camera
        boxes = task.values[stage.boxes]
        for head in self._graph.heads.get(stage.index, ()):
            if replay.crop_values(camera, head.planned.id, task.info, head, boxes) is None:
                return None
        key = executing_stage.planned.id + self._suffix(stage)
        return replay.crop_values(camera, key, task.info, stage, boxes)

    def keep(
        self,
        task: FrameTask,
        stage: Stage,
        executing_stage: Stage,
        values: Sequence[Any],
        get_provenance: Callable[[], Sequence[Provenance]],
    ) -> None:
        """Stores the *values* of a frame, if the node has a history."""
        history = self._history_for(stage)
        if history is None:
            return

        info = task.info
        key = self._key(stage, executing_stage, info)
        if stage.index in self._graph.heads:
            values = [None] * len(values)
        elif stage.planned.exact and (self.is_adapted(stage) or _twin_has_regions(stage)):
            key += EXACT
        if stage.crops:
            key = executing_stage.planned.id + self._suffix(stage) + BY_BOX
            values = [dict(zip(box_names(task.values[stage.boxes]), values, strict=True))]
        history.keep(self._graph.camera, key, info, values, get_provenance())

    def _history_for(self, stage: Stage) -> FrameHistory | None:
        """Returns the node's history, or None for a custom operator or private values."""
        return None if stage.own or stage.planned.is_private else self._services.history

    def _key(self, stage: Stage, executing_stage: Stage, info: FrameInfo) -> str:
        return self._present_key(stage, executing_stage, info) + self._suffix(stage)

    def _suffix(self, stage: Stage) -> str:
        return _BACKBONE_SUFFIX if stage.index in self._graph.heads else ""

    def _present_key(self, stage: Stage, executing_stage: Stage, info: FrameInfo) -> str:
        """Returns the operator's id, unless a recorded frame had another update when live."""
        if stage.planned.better_models:  # all rungs of a list give values of one operator
            executing_stage = stage
        replay = replay_of(self._services.history)
        if replay is not None and not stage.planned.exact:
            return replay.value_key(self._graph.camera, executing_stage.planned.id, info)
        return executing_stage.planned.id
