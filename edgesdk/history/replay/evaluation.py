"""Replays an application's graph over stored values to get each operator's output at a
given time.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import frame_of
from edgesdk.core.sampling import KeyframeClock
from edgesdk.graph.counting.crossings import CrossingsByApp
from edgesdk.graph.events import valid_attributes
from edgesdk.graph.frames import FrameInfo, FrameView, with_camera_detections
from edgesdk.graph.operators.objects.crowd import Crowd
from edgesdk.graph.operators.reporting.settle import Settle
from edgesdk.graph.operators.state import track_ids
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.history.replay.stored_camera import StoredCamera
from edgesdk.history.store.values import ValueReader
from edgesdk.runtime.pipeline.score_heads import is_rescored
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.runtime.pipeline.stored_values import keys_of
from edgesdk.runtime.pipeline.tracking import Tracking
from edgesdk.support.time_units import MICROSECOND
from edgesdk.values import Detections

_BLANK_VIEW = FrameView(np.zeros((1, 1, 3), np.uint8))


CropAnswers = Mapping[str, list[tuple[str, float]]]
"""The label and score of each crop, by attribute."""


class EvaluatedFrame(NamedTuple):
    """Holds the operators' values for a frame, by index. *holding_gate* is the gate that held the
    frame, if any.

    *typical_scores* is the median score of each label's best detection in the preceding frames.
    *regions* holds the regions of detectors that run on regions, by operator index. *damage* names
    a file of stored values that could not be read. *updates* has each detector that the camera's
    update has changed, by operator index, with its name as in provenance. *view_moves* is
    whether a moving view has suspended a counter. *contexts* has that of each tracker.
    *crop_answers* has, by settling operator and track, the crops that have voted so far.
    *live_attributes* has the box and the attributes of each track in the frame's stored results.
    """

    info: FrameInfo
    holding_gate: PlannedOperator | None
    values: dict[int, Any]
    typical_scores: dict[str, float]
    regions: Mapping[int, Detections] = MappingProxyType({})
    damage: str = ""
    updates: Mapping[int, str] = MappingProxyType({})
    view_moves: bool = False
    contexts: Mapping[int, TrackContext] = MappingProxyType({})
    crop_answers: Mapping[int, Mapping[int, CropAnswers]] = MappingProxyType({})
    live_attributes: Sequence[tuple[Sequence[float], Mapping[str, str]]] = ()

    @property
    def detections(self) -> dict[int, Detections]:
        """Returns the values that are detections."""
        return {
            index: value for index, value in self.values.items() if isinstance(value, Detections)
        }


def evaluate(
    plan: ExecutionPlan, camera: str, folder: Path, rows: NDArray[np.void], moment_ns: int
) -> EvaluatedFrame:
    """Evaluates the frame nearest to *moment_ns* (UTC) that *plan* processed or held.

    *rows* are the camera's frames before and around it in *folder*, at least one. Operators whose
    values are not stored, that need pixels, or whose class has ``close()``, have no value.
    """
    graph = StageGraph(plan, camera)
    stored = StoredCamera(folder)

    def suitability(frame: EvaluatedFrame) -> tuple[bool, int]:
        was_processed = bool(frame.values or frame.holding_gate)
        return was_processed, -abs(frame.info.capture_utc_ns - moment_ns)

    nearest: EvaluatedFrame | None = None
    best_scores: dict[str, list[float]] = {}
    try:
        for frame in Evaluation(graph, stored).frames(rows):
            if nearest is None or suitability(frame) > suitability(nearest):
                nearest = frame
            for detections in frame.detections.values():
                for label, score in _best_score_by_label(detections).items():
                    best_scores.setdefault(label, []).append(score)
    finally:
        stored.close()
        _discard_states(graph)

    assert nearest is not None
    typical_scores = {label: float(np.median(scores)) for label, scores in best_scores.items()}
    if nearest.crop_answers:
        nearest = nearest._replace(live_attributes=list(_live_attributes(folder, nearest.info)))
    return nearest._replace(typical_scores=typical_scores, damage=stored.values.damage)


def _live_attributes(
    folder: Path, info: FrameInfo
) -> Iterator[tuple[Sequence[float], Mapping[str, str]]]:
    """An answer may have settled long before the evaluated frames."""
    from edgesdk.history.video.overlay import results_between

    start_ns = info.capture_utc_ns // MICROSECOND * MICROSECOND  # packed results have microseconds
    for results in results_between(folder, start_ns, start_ns + MICROSECOND).values():
        for _, output in (pair for result in results for pair in result.decoded_outputs()):
            for item in output.items or ():
                if item.box and item.attributes:
                    yield item.box, valid_attributes(item.attributes)


def _best_score_by_label(detections: Detections) -> dict[str, float]:
    best_scores: dict[str, float] = {}
    for label, score in zip(detections.labels, detections.scores.tolist(), strict=True):
        best_scores[label] = max(score, best_scores.get(label, score))
    return best_scores


def evaluate_all(
    plan: ExecutionPlan, camera: str, folder: Path, rows: NDArray[np.void]
) -> list[EvaluatedFrame]:
    """Evaluates each of *rows*, as :func:`evaluate` does."""
    graph = StageGraph(plan, camera)
    try:
        with closing(StoredCamera(folder)) as stored:
            return list(Evaluation(graph, stored).frames(rows))
    finally:
        _discard_states(graph)


def blank_view(graph: StageGraph, values: ValueReader, info: FrameInfo) -> FrameView:
    """Returns what the selectors of *graph* get of a recorded frame that is not decoded."""
    if graph.camera_detector is None:
        return _BLANK_VIEW
    detections = values.detections(graph.camera_detector.planned.id, info)
    return with_camera_detections(_BLANK_VIEW, detections)


def _discard_states(graph: StageGraph) -> None:
    for stage in graph.stages.values():
        stage.discard()


@dataclass
class _Frame:
    """Collects the values of a frame; see :class:`EvaluatedFrame`."""

    info: FrameInfo
    values: dict[int, Any] = field(default_factory=dict)
    regions: dict[int, Detections] = field(default_factory=dict)
    updates: dict[int, str] = field(default_factory=dict)
    contexts: dict[int, TrackContext] = field(default_factory=dict)
    crowds: dict[int, Crowd | None] = field(default_factory=dict)
    crossings: dict[int, CrossingsByApp] = field(default_factory=dict)
    crop_answers: dict[int, dict[int, CropAnswers]] = field(default_factory=dict)
    has_tiles_left: bool = False  # that is stored

    def rung_at(self, index: int) -> None:
        """Returns None, because no model runs."""


class Evaluation:
    """Advances the operators of *graph* over *stored* frames: all, or *only* those with these
    indices. A line that applications share has the origins of *app*."""

    def __init__(
        self,
        graph: StageGraph,
        stored: StoredCamera,
        only: Container[int] | None = None,
        app: str = "",
    ) -> None:
        self._graph = graph
        self._stored = stored
        self._only = graph.stages if only is None else only
        self._tracking = Tracking(graph, stored, app=app)

    def frames(self, rows: NDArray[np.void]) -> Iterator[EvaluatedFrame]:
        """Evaluates *rows*, which follow those of the previous call."""
        keyframes = KeyframeClock()
        for row in rows:
            frame = _Frame(FrameInfo(**frame_of(row, keyframes)))
            gates = _Gates(self._stored)
            view = blank_view(self._graph, self._stored.values, frame.info)
            active, _ = self._graph.select(frame.info, view, gates)  # type: ignore[arg-type]
            self._tracking.note_arrival(active, frame.info)
            for stage in active.stages:
                if stage.index in self._only:
                    self._evaluate(stage, frame)

            holding_gate = None
            if gates.holding_gate is not None and not active.stages:
                operators = {
                    stage.planned.id: stage.planned for stage in self._graph.stages.values()
                }
                holding_gate = operators[gates.holding_gate]
            view_moves = any(context.view_moves for context in frame.contexts.values())
            yield EvaluatedFrame(
                frame.info,
                holding_gate,
                frame.values,
                {},
                frame.regions,
                updates=frame.updates,
                view_moves=view_moves,
                contexts=frame.contexts,
                crop_answers=frame.crop_answers,
            )

    def _evaluate(self, stage: Stage, frame: _Frame) -> None:
        if stage.planned.role == "inference":
            self._read_model_output(stage, frame)
        elif stage.index in self._graph.signals:
            signals = self._stored.signals(self._graph.camera, frame.info)
            frame.values[stage.index] = signals.get(self._graph.signals[stage.index])
        elif isinstance(stage.step, Settle) and self._graph.stages[stage.inputs[-1]].crops:
            self._settle(stage, stage.step, frame)
        elif _can_run(stage, frame.values):
            inputs = [frame.values[index] for index in stage.inputs]
            frame.values[stage.index] = self._tracking.run(stage, inputs, frame)

    def _settle(self, stage: Stage, step: Settle, frame: _Frame) -> None:
        """Takes all stored crops, since a tracker that begins later than live chooses others."""
        tracks = frame.values.get(stage.inputs[0])
        if tracks is None:
            return
        classifier = self._graph.stages[stage.inputs[-1]].planned.id
        stored = self._stored.values.stored_crops(classifier, frame.info, tracks)
        inputs = tracks, tracks.select(list(stored)), list(stored.values())
        frame.values[stage.index] = stage.run(inputs, frame.info)
        frame.crop_answers[stage.index] = {one: step.crop_answers(one) for one in track_ids(tracks)}

    def _read_model_output(self, stage: Stage, frame: _Frame) -> None:
        """Adds the stored output of an inference *stage* to *frame*, if there is one."""
        if stage.crops:
            self._read_crop_values(stage, frame)
            return

        info = frame.info
        keys = keys_of(stage.planned)
        present_key = self._stored.value_key(self._graph.camera, stage.planned.id, info)
        if present_key != stage.planned.id and not stage.planned.exact:
            keys = present_key, *keys

        frame_key = info.incarnation, info.sequence
        count = stage.stored_count(1)
        for key in keys:
            entry = self._stored.values.value(key, frame_key, info.capture_utc_ns, count)
            if entry is not None:
                frame.values[stage.index] = stage.gathered(entry.values)
                if stage.regions is not None:
                    frame.regions[stage.index] = entry.values[1]
                if is_rescored(entry.provenance):
                    frame.updates[stage.index] = str(entry.provenance[0].card)
                return

    def _read_crop_values(self, stage: Stage, frame: _Frame) -> None:
        boxes = frame.values.get(stage.boxes)
        if boxes is None:
            return
        if not len(boxes):
            frame.values[stage.index] = []
            return
        info, values = frame.info, self._stored.values
        place = (info.incarnation, info.sequence), info.capture_utc_ns
        by_order = values.has_live_boxes(stage, *place)
        if entry := values.crop_values(stage.planned.id, info, boxes, by_order=by_order):
            frame.values[stage.index] = entry.values


def may_lack_crops(
    graph: StageGraph, stored: StoredCamera, rows: NDArray[np.void]
) -> NDArray[np.bool_]:
    """Returns in which of the *rows* a run over them may choose crops that have no stored value."""
    may_lack = np.ones(len(rows), np.bool_)
    crop_stages = [stage for stage in graph.inferences if stage.crops]
    sources = {planned.index: planned for stage in crop_stages for planned in stage.box_sources}
    if any(planned.custom is not None for planned in sources.values()):
        return may_lack  # it may choose otherwise in a second run
    are_independent = all(one.has_sampled_crops and one.index not in sources for one in crop_stages)

    indices = {*sources, *(stage.index for stage in crop_stages)}
    for number, frame in enumerate(Evaluation(graph, stored, indices).frames(rows)):
        lacks_crops = any(
            stage.boxes in frame.values and stage.index not in frame.values for stage in crop_stages
        )
        if rows["decode"][number] or (lacks_crops and not are_independent):
            break  # the later boxes may depend on values that have yet to be computed
        may_lack[number] = lacks_crops
    return may_lack


def _can_run(stage: Stage, values: Mapping[int, Any]) -> bool:
    custom = stage.planned.custom
    if custom is not None and custom.declares_close:
        return False  # it could overwrite the files of the running instance
    return not stage.takes_frames and all(index in values for index in stage.inputs)


class _Gates:
    """Supplies gate decisions, and records which gate held the frame."""

    def __init__(self, stored: StoredCamera) -> None:
        self._stored = stored
        self.holding_gate: str | None = None

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool:
        passed = self._stored.gate(camera, operator, info) is not False
        if not passed:
            self.holding_gate = operator
        return passed
