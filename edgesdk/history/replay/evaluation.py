"""Replays an application's graph over stored values to get each operator's output at a
given time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import frame_of
from edgesdk.core.sampling import KeyframeClock
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.history.store.values import ValueReader
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.runtime.pipeline.stored_values import keys_of
from edgesdk.values import Detections


class EvaluatedFrame(NamedTuple):
    """Holds the operators' values for a frame by index, and the gate that *holding_gate* it, if
    any.

    *typical_scores* is the median score of each label's best detection in the preceding frames.
    *regions* holds the regions of detectors that run on regions, by operator index. *damage* names
    a file of stored values that could not be read.
    """

    info: FrameInfo
    holding_gate: PlannedOperator | None
    values: dict[int, Any]
    typical_scores: dict[str, float]
    regions: Mapping[int, Detections] = MappingProxyType({})
    damage: str = ""

    @property
    def detections(self) -> dict[int, Detections]:
        """Returns the values that are detections."""
        return {i: value for i, value in self.values.items() if isinstance(value, Detections)}


def evaluate(
    plan: ExecutionPlan, camera: str, folder: Path, rows: NDArray[np.void], moment_ns: int
) -> EvaluatedFrame:
    """Evaluates the frame nearest to *moment_ns* (UTC) that *plan* processed or held.

    *rows* are the camera's frames before and around it in *folder*, at least one. Operators whose
    values are not stored, that need pixels, or whose class has ``close()``, have no value.
    """
    graph, stored = StageGraph(plan, camera), ValueReader(folder)
    best: dict[str, list[float]] = {}
    nearest: EvaluatedFrame | None = None
    try:
        for frame in _frames(graph, rows, stored):
            distance_ns = abs(frame.info.capture_utc_ns - moment_ns)
            was_processed = bool(frame.values or frame.holding_gate)
            if nearest is None or (was_processed, -distance_ns) > (
                bool(nearest.values or nearest.holding_gate),
                -abs(nearest.info.capture_utc_ns - moment_ns),
            ):
                nearest = frame
            for value in frame.detections.values():
                for label in set(value.labels):
                    scores = [
                        s
                        for s, row_label in zip(value.scores, value.labels, strict=True)
                        if row_label == label
                    ]
                    best.setdefault(label, []).append(float(max(scores)))
    finally:
        stored.close()
        _discard_states(graph)
    assert nearest is not None
    typical_scores = {label: float(np.median(scores)) for label, scores in best.items()}
    return nearest._replace(typical_scores=typical_scores, damage=stored.damage)


def evaluate_all(
    plan: ExecutionPlan, camera: str, folder: Path, rows: NDArray[np.void]
) -> list[EvaluatedFrame]:
    """Evaluates each of *rows*, as :func:`evaluate` does."""
    graph = StageGraph(plan, camera)
    try:
        with closing(ValueReader(folder)) as stored:
            return list(_frames(graph, rows, stored))
    finally:
        _discard_states(graph)


def _discard_states(graph: StageGraph) -> None:
    for stage in graph.stages.values():
        stage.discard()


def _frames(
    graph: StageGraph, rows: NDArray[np.void], stored: ValueReader
) -> Iterator[EvaluatedFrame]:
    blank_view = FrameView(np.zeros((1, 1, 3), np.uint8))
    keyframes = KeyframeClock()
    for row in rows:
        info = FrameInfo(**frame_of(row, keyframes))
        frame = info.incarnation, info.sequence
        gates = _Gates(stored)
        active, _ = graph.select(info, blank_view, gates)  # type: ignore[arg-type]
        values: dict[int, Any] = {}
        regions: dict[int, Detections] = {}
        for stage in active.stages:
            if stage.planned.role == "inference":
                if stage.crops and stage.boxes not in values:
                    continue
                count = len(values[stage.boxes]) if stage.crops else 1
                utc = info.capture_utc_ns
                stored_value = None
                for key in keys_of(stage.planned) if count else ():
                    stored_value = stored_value or stored.value(
                        key, frame, utc, stage.stored_count(count)
                    )
                if stored_value is not None:
                    values[stage.index] = stage.gathered(stored_value.values)
                    if stage.regions is not None:
                        regions[stage.index] = stored_value.values[1]
                elif not count:
                    values[stage.index] = []
            elif stage.planned.custom is not None and stage.planned.custom.declares_close:
                continue  # it could overwrite the files of the running instance
            elif not stage.takes_frames and all(i in values for i in stage.inputs):
                inputs = [values[i] for i in stage.inputs]
                tracker = graph.stages[stage.tracker].step if stage.tracker in values else None
                contexts = [tracker.context] if isinstance(tracker, ByteTrack) else []
                values[stage.index] = stage.run(inputs, info, *contexts)
        holding_gate = None
        if gates.holding_gate is not None and not active.stages:
            holding_gate = next(
                s.planned for s in graph.stages.values() if s.planned.id == gates.holding_gate
            )
        yield EvaluatedFrame(info, holding_gate, values, {}, regions)


class _Gates:
    """Supplies gate decisions, and records which gate held the frame."""

    def __init__(self, stored: ValueReader) -> None:
        self._stored = stored
        self.holding_gate: str | None = None

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool:
        frame = info.incarnation, info.sequence
        passed = self._stored.gate(operator, frame, info.capture_utc_ns) is not False
        self.holding_gate = self.holding_gate if passed else operator
        return passed
