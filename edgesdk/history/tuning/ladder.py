"""Measures the accuracy and cost of cheaper detector settings on a camera's recordings.

As in Chameleon (Jiang et al., SIGCOMM 2018), the application's configuration is the reference. A
setting's accuracy is its F1 score against the reference's detections.
"""

from __future__ import annotations

import itertools
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, closing, suppress
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.config import NodeConfig, state_directory
from edgesdk.errors import EdgeError, UsageError
from edgesdk.graph import Application
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.ladders import JITTER, Ladder, MeasuredRung, Others, SceneSummary, comparison
from edgesdk.history.store.archive import Archive
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.card import size_of
from edgesdk.runtime import Node
from edgesdk.runtime.delivery.results import FrameResult
from edgesdk.runtime.models.manager import Progress, no_progress, open_sessions
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.runtime.pipeline.ladders import read_ladders
from edgesdk.support.durations import format_count
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

log = logging.getLogger(__name__)

_POLL_S = 0.25
_STRETCH_NS = 2 * SECOND  # the length of each excerpt
# After a gap of this many frame intervals, the previous result is no longer reused.
_PAUSE_INTERVALS = 4
_MATCH_IOU = 0.5
_MIN_OBJECTS = 20
_LIGHT_SAMPLE_STEP = 16  # pixels

# The cheaper settings that are tried: shares of the frames, and of the model's input size.
_FRAME_SHARES = (1.0, 0.5, 0.25)
_SIZE_SHARES = (0.75, 0.5)
_SIZE_STEP = 32  # input sizes are multiples of it

# A useful rung costs at most this share of the one before it, and has at least this accuracy.
_MAX_RELATIVE_COST = 0.9
_MIN_ACCURACY = 0.3
# If a rung's accuracy differs by more than this on another camera, other models may be better
# there.
_MAX_ACCURACY_DIFFERENCE = 0.15
# One frame in this many is used to test whether another camera's ladder fits.
_SURVEY_ONE_IN = 7
# The distance at which a scene counts as changed. Day and night differ by less.
_CHANGED_SCENE_DISTANCE = 1.0


class LadderSearch:
    """Finds the ladders of *application* on *camera*.

    *open_node* returns a node that runs an application over a number of the camera's frames; this
    class starts and stops it. *config* is the machine's configuration.
    """

    def __init__(
        self,
        application: Application[Any],
        camera: str,
        open_node: Callable[[Application[Any]], AbstractContextManager[Node]],
        config: NodeConfig,
        max_frames: int,
        progress: Progress = no_progress,
    ) -> None:
        self._application = application
        self._camera = camera
        self._open_node = open_node
        self._max_frames = max_frames
        self._config = config
        self._progress = progress
        self._registry = ModelRegistry(cache_directory(config))
        self._stored_ladders = read_ladders(state_directory(config))

    def is_done(self) -> bool:
        """Returns whether all ladders are known for the current scene and frame rate."""
        try:
            step = f"checking the scene of {self._camera}"
            survey = self._measure_rungs(step, lambda reference, classes: (), _SURVEY_ONE_IN)
            surveyed = survey.ladders(self._camera, defaultdict(float))
        except UsageError:  # too few detections to decide
            return any(camera == self._camera for camera, _ in self._stored_ladders)

        for operator, current in surveyed.items():
            stored = self._stored_ladders.get((self._camera, operator))
            if stored is None or stored.scene is None or current.scene is None:
                return False
            has_other_rate = (
                abs(current.interval_ns - stored.interval_ns) > JITTER * stored.interval_ns
            )
            if has_other_rate or stored.scene.unlike(current.scene) > _CHANGED_SCENE_DISTANCE:
                return False
        return True

    def run(self, *, full: bool = False) -> dict[str, Ladder]:
        """Returns the ladders by operator id.

        It reuses those of the camera with the most similar scene if a few frames confirm them.
        Otherwise, or if *full*, it tries all models. Raises UsageError if there are too few
        detections.
        """
        other_ladders = {}
        for (camera, operator), ladder in self._stored_ladders.items():
            if ladder.scene and camera != self._camera:
                other_ladders[camera, operator] = ladder

        if other_ladders and not full:
            others, work_ms = known_rungs(other_ladders, self._registry)
            with suppress(UsageError):  # too few detections in this small sample
                step = f"comparing ladders from other cameras on {self._camera}"
                survey = self._measure_rungs(step, others, _SURVEY_ONE_IN)
                borrowed_ladders = survey.ladders(self._camera, work_ms, other_ladders)
                if borrowed_ladders:
                    return borrowed_ladders

        alternatives = Alternatives(self._registry, open_sessions(self._registry, self._config))
        with closing(alternatives):
            self._progress("searching for faster models", None)
            measurement = self._measure_rungs(f"comparing them on {self._camera}", alternatives)
            return measurement.ladders(self._camera, alternatives.work_ms)

    def _measure_rungs(self, step: str, others: Others, one_in: int = 1) -> LadderMeasurement:
        with self._open_node(comparison(self._application, others, one_in)) as node:
            measurement = LadderMeasurement(node)
            node.start(self._progress)
            try:
                while not node.wait(_POLL_S):
                    frames_done = node.snapshot().cameras[self._camera].frames
                    part = min(1.0, frames_done / self._max_frames)
                    self._progress(step, part)
            finally:
                node.stop()
            return measurement


class Excerpt(Archive):
    """Exposes evenly spaced excerpts of a history, about *max_frames* per camera in total."""

    def __init__(self, archive: Archive, max_frames: int) -> None:
        super().__init__(archive.root)
        self._max_frames = max_frames
        self._spans: dict[str, tuple[int, int]] = {}

    def bounds(self, camera: str, start_ns: int, end_ns: int) -> tuple[int, int]:
        self._spans[camera] = super().bounds(camera, start_ns, end_ns)
        return self._spans[camera]

    def frame_rows(self, camera: str, start_ns: int, end_ns: int) -> NDArray[np.void]:
        rows = super().frame_rows(camera, start_ns, end_ns)
        first, last = self._spans.get(camera, (start_ns, end_ns))
        frame_quota = self._max_frames * (end_ns - start_ns) // max(1, last - first)
        if len(rows) <= frame_quota:
            return rows

        times = rows["utc_ns"]
        stretch_rows = max(2, int(np.searchsorted(times, times[0] + _STRETCH_NS)))
        count = max(1, frame_quota // stretch_rows)
        starts = np.linspace(0, len(rows) - stretch_rows, count).astype(int)
        positions = np.unique(
            np.concatenate([np.arange(start, start + stretch_rows) for start in starts])
        )
        return np.asarray(rows[positions])


class Alternatives:
    """Finds faster models that could replace another one, and measures their cost.

    Candidates are the registry's local models, and the model itself with a smaller input. It
    implements :data:`~edgesdk.graph.ladders.Others`, and uses *loader* until :meth:`close`.
    """

    def __init__(self, registry: ModelRegistry, loader: ModelLoader) -> None:
        self.work_ms: dict[str, float] = {}
        """The cost of one inference of each evaluated model, by card name."""
        self._registry = registry
        self._loader = loader
        self._cache: dict[tuple[str, tuple[str, ...]], list[str]] = {}

    def __call__(self, reference: str, classes: Sequence[str] | None) -> Sequence[str]:
        key = reference, tuple(classes or ())
        if key not in self._cache:
            card = self._registry.resolve(reference)
            self._time(card)
            class_names = set(map(str.casefold, classes or card.classes))
            names = self._candidates(reference, card)
            self._cache[key] = [
                name for name in names if self._can_replace(name, card, class_names)
            ]
        return self._cache[key]

    def close(self) -> None:
        """Unloads the evaluated models."""
        self._loader.close()

    def _candidates(self, reference: str, card: ModelCard) -> list[str]:
        if card.backbone is not None:
            return []  # its work is mostly the backbone's, which others may share
        installed = [entry.name for entry in self._registry.list() if entry.present]
        inputs = card.inputs_of(card.variants[0])
        width, height = size_of(next(tensor for tensor in inputs if tensor.constant is None))

        candidates = [name for name in installed if name != card.name]
        for share in _SIZE_SHARES:
            smaller_width = round(width * share / _SIZE_STEP) * _SIZE_STEP
            smaller_height = round(height * share / _SIZE_STEP) * _SIZE_STEP
            if smaller_width and smaller_height:
                candidates.append(f"{reference}@{smaller_width}x{smaller_height}")
        return candidates

    def _can_replace(self, name: str, instead_of: ModelCard, classes: set[str]) -> bool:
        try:
            other = self._registry.resolve(name)
            other_classes = set(map(str.casefold, other.classes))
            is_compatible = other.task == instead_of.task and classes <= other_classes
            if instead_of.keypoints is not None:  # the application may depend on them
                is_compatible &= other.keypoints == instead_of.keypoints
            if not is_compatible or other.backbone is not None:
                return False
            return self._time(other) < _MAX_RELATIVE_COST * self._time(instead_of)
        except EdgeError as error:  # it does not run here, or not with this input
            log.info("%s cannot be evaluated: %s", name, error)
            return False

    def _time(self, card: ModelCard) -> float:
        if card.name not in self.work_ms:
            self.work_ms[card.name] = self._loader.work_ns(self._loader.load(card)) / 1e6
        return self.work_ms[card.name]


def known_rungs(
    stored_ladders: Mapping[tuple[str, str], Ladder], registry: ModelRegistry
) -> tuple[Others, dict[str, float]]:
    """Returns the models in other cameras' *stored_ladders*, in the form of :class:`Alternatives`,
    and their costs by card.
    """

    def others(reference: str, classes: Sequence[str] | None) -> Sequence[str]:
        name = registry.resolve(reference).name
        rungs: list[MeasuredRung] = []
        for ladder in stored_ladders.values():
            if ladder.rungs[0].model == name:
                rungs += ladder.rungs
        return [model for model in dict.fromkeys(rung.model for rung in rungs) if model != name]

    rungs = (rung for ladder in stored_ladders.values() for rung in ladder.rungs)
    return others, {rung.model: rung.work_ms / rung.frames for rung in rungs}


class LadderMeasurement:
    """Collects the detections of a :func:`~edgesdk.graph.ladders.comparison` on *node*, and builds
    ladders from them. Create it before the node starts.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._frames: dict[str, dict[tuple[int, int], _Frame]] = {}
        node.observe(self._observe)

    def _observe(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        for result in results:
            if result.values is not None:
                key = info.incarnation, info.sequence
                pixels = view.image[::_LIGHT_SAMPLE_STEP, ::_LIGHT_SAMPLE_STEP]
                light = float(pixels.mean()) / 255
                self._frames.setdefault(camera, {})[key] = _Frame(info, light, result.values)

    def ladders(
        self,
        camera: str,
        work_ms: Mapping[str, float],
        stored_ladders: Mapping[tuple[str, str], Ladder] | None = None,
    ) -> dict[str, Ladder]:
        """Returns the ladders of *camera* by operator id.

        *work_ms* is keyed by card. *stored_ladders* holds ladders by camera and operator: the most
        similar scene's is used if the frames confirm it, and none are returned if one is not
        confirmed. Raises UsageError if there are too few detections.
        """
        ladders = {}
        for operator, measured in self._all_rungs(camera, work_ms).items():
            if stored_ladders is None:
                front = _pareto_front(measured.rungs)
                ladders[operator] = msgspec.structs.replace(measured, rungs=front)
                continue

            ladders_by_camera = {
                other_camera: ladder
                for (other_camera, other_operator), ladder in stored_ladders.items()
                if other_operator == operator
            }
            borrowed = _ladder_from_similar_camera(measured, ladders_by_camera)
            if borrowed is None:
                return {}
            ladders[operator] = borrowed
        return ladders

    def _all_rungs(self, camera: str, work_ms: Mapping[str, float]) -> dict[str, Ladder]:
        """Returns every setting that was measured, by the id of the reference detector."""
        plan = self._node.plan
        assert plan is not None
        (outputs,) = (outputs for (_, name), outputs in plan.outputs.items() if name == camera)

        frames = [frame for _, frame in sorted(self._frames.get(camera, {}).items())]
        gaps_ns = np.diff([frame.info.capture_utc_ns for frame in frames])
        interval_ns = np.median(gaps_ns) if len(gaps_ns) else 0
        follows_pause = [True, *(gaps_ns > _PAUSE_INTERVALS * interval_ns).tolist()]

        ladders: dict[str, Ladder] = {}
        for name, index in outputs.items():
            detector = plan.operators[plan.operators[index].inputs[0]]
            assert detector.model is not None
            values = [frame.values[name] for frame in frames]

            # A reference's output is named "N/", and is followed by those of its "N/MODEL".
            _, _, alternative_model = name.partition("/")
            if not alternative_model:
                reference_id = detector.id
                reference_values = values
                object_count = _enough_objects(camera, values)
                rungs: list[MeasuredRung] = []

            for share in _FRAME_SHARES:
                accuracy = _f1(reference_values, _repeated_results(values, share, follows_pause))
                rung = MeasuredRung(
                    model=alternative_model or detector.model.name,
                    frames=share,
                    accuracy=round(accuracy, 4),
                    work_ms=round(share * work_ms[detector.model.name], 3),
                )
                rungs.append(rung)

            ladders[reference_id] = Ladder(
                rungs=tuple(rungs),
                pictures=len(frames),
                things=object_count,
                scene=_scene(reference_values, frames),
                interval_ns=int(interval_ns),
            )
        return ladders


def _enough_objects(camera: str, per_frame: Sequence[Detections]) -> int:
    """Returns the number of detections. Raises UsageError if it is too low for a comparison."""
    object_count = sum(map(len, per_frame))
    if object_count < _MIN_OBJECTS:
        raise UsageError(
            f"{camera}: only {format_count(object_count, 'object was', 'objects were')} detected "
            f"in {format_count(len(per_frame), 'frame')}, too few for a comparison; choose a "
            "busier period: --from, --to"
        )
    return object_count


class _Frame(NamedTuple):
    info: FrameInfo
    light: float
    values: Mapping[str, Detections]


def _scene(per_frame: Sequence[Detections], frames: Sequence[_Frame]) -> SceneSummary:
    labels = [label for detections in per_frame for label in detections.labels]
    boxes = np.concatenate(
        [
            detections.boxes / frame.info.height
            for detections, frame in zip(per_frame, frames, strict=True)
        ]
    )
    log_heights = np.log(np.maximum(boxes[:, 3] - boxes[:, 1], 1e-3))
    foot_offsets = boxes[:, 3] - boxes[:, 3].mean()

    # Perspective: how fast objects grow towards the bottom. The added term damps a flat scene.
    slope = foot_offsets @ log_heights / (foot_offsets @ foot_offsets + 0.01 * len(foot_offsets))
    return SceneSummary(
        labels={name: round(labels.count(name) / len(labels), 4) for name in sorted(set(labels))},
        size=round(float(log_heights.mean()), 4),
        sizes=round(float(log_heights.std()), 4),
        slope=round(float(slope), 4),
        light=round(float(np.mean([frame.light for frame in frames])), 4),
    )


def _ladder_from_similar_camera(
    surveyed: Ladder, stored_ladders: Mapping[str, Ladder]
) -> Ladder | None:
    """Returns *surveyed* as a ladder with the rungs of the most similar camera in *stored_ladders*,
    or None if these frames do not confirm them.
    """
    assert surveyed.scene is not None
    scenes = {
        camera: ladder.scene
        for camera, ladder in stored_ladders.items()
        if ladder.scene is not None
    }
    if not scenes:
        return None

    measured_rungs = {(rung.model, rung.frames): rung for rung in surveyed.rungs}
    camera = min(scenes, key=lambda name: surveyed.scene.unlike(scenes[name]))  # type: ignore[union-attr]
    for rung in stored_ladders[camera].rungs:
        measured = measured_rungs.get((rung.model, rung.frames))
        if measured is None or abs(measured.accuracy - rung.accuracy) > _MAX_ACCURACY_DIFFERENCE:
            return None
    return msgspec.structs.replace(
        surveyed, rungs=_pareto_front(surveyed.rungs), learnt_from=camera
    )


def _pareto_front(measured: Sequence[MeasuredRung]) -> tuple[MeasuredRung, ...]:
    """Returns the Pareto front of cost and accuracy, most accurate first."""
    first, *others = measured
    front = [first]
    for rung in sorted(others, key=lambda rung: (-rung.accuracy, rung.work_ms)):
        if rung.work_ms < _MAX_RELATIVE_COST * front[-1].work_ms and rung.accuracy >= _MIN_ACCURACY:
            front.append(rung)
    return tuple(front)


def _repeated_results(
    values: Sequence[Detections], share: float, follows_pause: Sequence[bool]
) -> list[Detections]:
    """Returns each frame's result if only a *share* of the frames is processed and the
    rest repeat.
    """
    results: list[Detections] = []
    credit = 0.0
    for value, is_first in zip(values, follows_pause, strict=True):
        credit = 1.0 if is_first else credit + share
        results.append(value if credit >= 1 else results[-1])
        credit %= 1
    return results


def _f1(reference: Sequence[Detections], candidate: Sequence[Detections]) -> float:
    """Returns 2 matches / (detections in *reference* + detections in *candidate*)."""
    matches = sum(itertools.starmap(_matches, zip(reference, candidate, strict=True)))
    return 2 * matches / max(1, sum(map(len, reference)) + sum(map(len, candidate)))


def _matches(first: Detections, other: Detections) -> int:
    """Counts one-to-one matches of the same class with an IoU of at least 0.5."""
    if not len(first) or not len(other):
        return 0

    boxes = first.boxes[:, None]
    other_boxes = other.boxes[None]
    top_left = np.maximum(boxes[..., :2], other_boxes[..., :2])
    bottom_right = np.minimum(boxes[..., 2:], other_boxes[..., 2:])
    intersections = np.prod(np.maximum(bottom_right - top_left, 0), axis=-1)
    areas = np.prod(boxes[..., 2:] - boxes[..., :2], axis=-1)
    other_areas = np.prod(other_boxes[..., 2:] - other_boxes[..., :2], axis=-1)
    overlap = intersections / np.maximum(areas + other_areas - intersections, 1e-9)

    labels = np.array([label.casefold() for label in first.labels])
    other_labels = np.array([label.casefold() for label in other.labels])
    overlap[labels[:, None] != other_labels[None]] = 0

    count = 0
    while overlap.size and overlap.max() >= _MATCH_IOU:
        row, column = np.unravel_index(int(overlap.argmax()), overlap.shape)
        overlap[row] = 0
        overlap[:, column] = 0
        count += 1
    return count
