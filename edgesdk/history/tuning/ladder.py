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

from edgesdk.config import NodeConfig
from edgesdk.errors import EdgeError, UsageError
from edgesdk.graph import Application
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.ladders import JITTER, Ladder, MeasuredRung, Others, SceneSummary, comparison
from edgesdk.history.store.archive import Archive
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.card import size_of
from edgesdk.runtime import Node
from edgesdk.runtime.models.manager import Progress, no_progress, open_sessions
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.node_spec import cache_directory, state_directory
from edgesdk.runtime.pipeline.ladders import read_ladders
from edgesdk.runtime.pipeline.results import FrameResult
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

log = logging.getLogger(__name__)

_POLL_S = 0.25
_STRETCH_NS = 2 * SECOND
# After a gap of this many frame intervals, the previous result is no longer reused.
_PAUSE = 4
_OVERLAP = 0.5
_FRAMES = (1.0, 0.5, 0.25)
_SIZES = (0.75, 0.5)
# The maximum relative cost and the minimum accuracy of a useful rung.
_SAVES, _MIN_ACCURACY = 0.9, 0.3
_MIN_OBJECTS = 20
# If a rung's accuracy differs by more than this on another camera, other models may be better
# there.
_CONFIRMED = 0.15
# One frame in this many is used to test whether another camera's ladder fits.
_SURVEY_ONE_IN = 7
# The distance at which a scene counts as changed. Day and night differ by less.
_CHANGED = 1.0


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
        self._application, self._camera, self._open_node = application, camera, open_node
        self._max_frames = max_frames
        self._config, self._progress = config, progress
        self._registry = ModelRegistry(cache_directory(config))
        self._stored_ladders = read_ladders(state_directory(config))

    def is_done(self) -> bool:
        """Returns whether all ladders are known for the current scene and frame rate."""
        try:
            survey = self._measure_rungs(lambda reference, classes: (), _SURVEY_ONE_IN)
            surveyed = survey.ladders(self._camera, defaultdict(float))
        except UsageError:  # too few detections to decide
            return any(camera == self._camera for camera, _ in self._stored_ladders)
        for operator, now in surveyed.items():
            stored = self._stored_ladders.get((self._camera, operator))
            if stored is None or stored.scene is None or now.scene is None:
                return False
            other_rate = abs(now.interval_ns - stored.interval_ns) > JITTER * stored.interval_ns
            if other_rate or stored.scene.unlike(now.scene) > _CHANGED:
                return False
        return True

    def run(self, *, full: bool = False) -> dict[str, Ladder]:
        """Returns the ladders by operator id.

        It reuses those of the camera with the most similar scene if a few frames confirm them.
        Otherwise, or if *full*, it tries all models. Raises UsageError if there are too few
        detections.
        """
        other_ladders = {
            k: ladder
            for k, ladder in self._stored_ladders.items()
            if ladder.scene and k[0] != self._camera
        }
        if other_ladders and not full:
            others, work_ms = known_rungs(other_ladders, self._registry)
            with suppress(UsageError):  # too few detections in this small sample
                survey = self._measure_rungs(others, _SURVEY_ONE_IN)
                learnt = survey.ladders(self._camera, work_ms, other_ladders)
                if learnt:
                    return learnt
        alternatives = Alternatives(self._registry, open_sessions(self._registry, self._config))
        with closing(alternatives):
            self._progress("searching for faster models", None)
            return self._measure_rungs(alternatives).ladders(self._camera, alternatives.work_ms)

    def _measure_rungs(self, others: Others, one_in: int = 1) -> LadderMeasurement:
        with self._open_node(comparison(self._application, others, one_in)) as node:
            measurement = LadderMeasurement(node)
            subject = "them" if one_in == 1 else "score heads from other cameras"
            node.start(self._progress)
            try:
                while not node.wait(_POLL_S):
                    frames_done = node.snapshot().cameras[self._camera].frames
                    part = min(1.0, frames_done / self._max_frames)
                    self._progress(f"comparing {subject} on {self._camera}", part)
            finally:
                node.stop()
            return measurement


class Excerpt(Archive):
    """Exposes evenly spaced excerpts of a history, about *frame_rows* frames per camera in
    total."""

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
        stretch = max(2, int(np.searchsorted(times, times[0] + _STRETCH_NS)))
        count = max(1, frame_quota // stretch)
        begins = np.linspace(0, len(rows) - stretch, count).astype(int)
        chosen = np.unique(np.concatenate([np.arange(b, b + stretch) for b in begins]))
        return np.asarray(rows[chosen])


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
            self._cache[key] = [name for name in names if self._serves(name, card, class_names)]
        return self._cache[key]

    def close(self) -> None:
        """Unloads the evaluated models."""
        self._loader.close()

    def _candidates(self, reference: str, card: ModelCard) -> list[str]:
        if card.backbone is not None:
            return []  # its work is mostly the backbone's, which others may share
        installed = [entry.name for entry in self._registry.list() if entry.present]
        spec = next(s for s in card.inputs_of(card.variants[0]) if s.constant is None)
        width, height = size_of(spec)
        sizes = [(round(width * s / 32) * 32, round(height * s / 32) * 32) for s in _SIZES]
        smaller = [f"{reference}@{w}x{h}" for w, h in sizes if w and h]
        return [*(name for name in installed if name != card.name), *smaller]

    def _serves(self, name: str, instead_of: ModelCard, classes: set[str]) -> bool:
        try:
            other = self._registry.resolve(name)
            other_classes = set(map(str.casefold, other.classes))
            is_compatible = other.task == instead_of.task and classes <= other_classes
            if instead_of.keypoints is not None:  # the application may depend on them
                is_compatible &= other.keypoints == instead_of.keypoints
            if not is_compatible or other.backbone is not None:
                return False
            return self._time(other) < _SAVES * self._time(instead_of)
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
    """Returns the models in other cameras' *stored_ladders* ladders, in the form of
    :class:`Alternatives`, and their costs by card.
    """

    def others(reference: str, classes: Sequence[str] | None) -> Sequence[str]:
        name = registry.resolve(reference).name
        rungs = [
            rung
            for ladder in stored_ladders.values()
            if ladder.rungs[0].model == name
            for rung in ladder.rungs
        ]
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
                light = float(view.image[::16, ::16].mean()) / 255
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
        plan = self._node.plan
        assert plan is not None
        frames = [frame for _, frame in sorted(self._frames.get(camera, {}).items())]
        gaps = np.diff([frame.info.capture_utc_ns for frame in frames])
        begins = [True, *(gaps > _PAUSE * np.median(gaps)).tolist()] if len(gaps) else [True]
        ((_, outputs),) = ((k, o) for k, o in plan.outputs.items() if k[1] == camera)
        by_operator: dict[str, Ladder] = {}
        best: list[Detections] = []
        measured: list[MeasuredRung] = []
        for name, index in outputs.items():
            detector = plan.operators[plan.operators[index].inputs[0]]
            values = [frame.values[name] for frame in frames]
            if name.endswith("/"):
                best, measured, reference = values, [], detector.id
                object_count = sum(map(len, best))
                if object_count < _MIN_OBJECTS:
                    raise UsageError(
                        f"{camera}: only {object_count} objects were detected in {len(frames)} "
                        "frames, "
                        "too few for a comparison; choose a busier period: --from, --to"
                    )
            assert detector.model is not None
            work = work_ms[detector.model.name]
            measured += [
                MeasuredRung(
                    model=name.partition("/")[2] or detector.model.name,
                    frames=share,
                    accuracy=round(_f1(best, _repeated_results(values, share, begins)), 4),
                    work_ms=round(share * work, 3),
                )
                for share in _FRAMES
            ]
            by_operator[reference] = Ladder(
                rungs=tuple(measured),
                pictures=len(frames),
                things=sum(map(len, best)),
                scene=_scene(best, frames),
                interval_ns=int(np.median(gaps)) if len(gaps) else 0,
            )
        if stored_ladders is None:
            return {k: msgspec.structs.replace(ladder, rungs=_pareto_front(ladder.rungs))
                    for k, ladder in by_operator.items()}  # fmt: skip
        learnt: dict[str, Ladder] = {}
        for operator, surveyed in by_operator.items():
            others = {
                name: ladder
                for (name, operator_id), ladder in stored_ladders.items()
                if operator_id == operator
            }
            borrowed = _ladder_from_similar_camera(surveyed, others)
            if borrowed is None:
                return {}
            learnt[operator] = borrowed
        return learnt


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
    sizes = np.log(np.maximum(boxes[:, 3] - boxes[:, 1], 1e-3))
    feet = boxes[:, 3] - boxes[:, 3].mean()
    return SceneSummary(
        labels={name: round(labels.count(name) / len(labels), 4) for name in sorted(set(labels))},
        size=round(float(sizes.mean()), 4),
        sizes=round(float(sizes.std()), 4),
        slope=round(float(feet @ sizes / (feet @ feet + 0.01 * len(feet))), 4),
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
        if measured is None or abs(measured.accuracy - rung.accuracy) > _CONFIRMED:
            return None
    return msgspec.structs.replace(
        surveyed, rungs=_pareto_front(surveyed.rungs), learnt_from=camera
    )


def _pareto_front(measured: Sequence[MeasuredRung]) -> tuple[MeasuredRung, ...]:
    """Returns the Pareto front of cost and accuracy, most accurate first."""
    first, *others = measured
    front = [first]
    for rung in sorted(others, key=lambda rung: (-rung.accuracy, rung.work_ms)):
        if rung.work_ms < _SAVES * front[-1].work_ms and rung.accuracy >= _MIN_ACCURACY:
            front.append(rung)
    return tuple(front)


def _repeated_results(
    values: Sequence[Detections], share: float, begins: Sequence[bool]
) -> list[Detections]:
    """Returns each frame's result if only a *share* of the frames is processed and the
    rest repeat.
    """
    results: list[Detections] = []
    credit = 0.0
    for value, begin in zip(values, begins, strict=True):
        credit = 1.0 if begin else credit + share
        results.append(value if credit >= 1 else results[-1])
        credit %= 1
    return results


def _f1(best: Sequence[Detections], other: Sequence[Detections]) -> float:
    """Returns 2 matches / (detections in *best* + detections in *other*)."""
    matches = sum(itertools.starmap(_matches, zip(best, other, strict=True)))
    return 2 * matches / max(1, sum(map(len, best)) + sum(map(len, other)))


def _matches(first: Detections, other: Detections) -> int:
    """Counts one-to-one matches of the same class with an IoU of at least 0.5."""
    if not len(first) or not len(other):
        return 0
    a, b = first.boxes[:, None], other.boxes[None]
    sides = np.minimum(a[..., 2:], b[..., 2:]) - np.maximum(a[..., :2], b[..., :2])
    shared = np.prod(np.maximum(sides, 0), axis=-1)
    areas = [np.prod(boxes[..., 2:] - boxes[..., :2], axis=-1) for boxes in (a, b)]
    overlap = shared / np.maximum(areas[0] + areas[1] - shared, 1e-9)
    names = [
        np.array([label.casefold() for label in detections.labels]) for detections in (first, other)
    ]
    overlap[names[0][:, None] != names[1][None]] = 0
    count = 0
    while overlap.size and overlap.max() >= _OVERLAP:
        row, column = np.unravel_index(int(overlap.argmax()), overlap.shape)
        overlap[row], overlap[:, column] = 0, 0
        count += 1
    return count
