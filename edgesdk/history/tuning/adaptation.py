"""Adapts a model to a camera's scene, from user annotations and a teacher model.

The teacher has no deadline, so it also processes enlarged parts of each frame and brightens dark
frames. Its confident detections are used as labels; user annotations have a higher weight. Only
numeric features are stored, no images.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.geometry import CameraGeometry
from edgesdk.config import Config, state_directory
from edgesdk.errors import CaptureError, EdgeError, UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict, read_verdicts
from edgesdk.history.video.frames import pixels_of
from edgesdk.history.video.reader import open_video, upright_pixels
from edgesdk.inference.discovery import excluding_remote_devices
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.postprocess.boxes import overlaps
from edgesdk.models.requirements import quality_of
from edgesdk.models.score_head import (
    FLOOR,
    LabelledFrame,
    ScoreHead,
    average_precision,
    brightened,
    gain_of,
    train_head,
)
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.runtime.models.manager import open_sessions
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, read_heads, write_heads
from edgesdk.values import Detections

log = logging.getLogger(__name__)

# The teacher's scores from which a detection is a label, and from which it is no false detection.
_CONFIDENT_SCORE = 0.5
_DOUBTFUL_SCORE = 0.25
_SAME_OBJECT_IOU = 0.5
_EDGE_PX = 3  # a box this near to the edge of a part is cut off
# The teacher's quality may be this much lower than the student's, since it also processes enlarged
# parts.
_TEACHER_QUALITY_MARGIN = 0.05

_WHOLE_FRAME = (0.0, 0.0, 1.0, 1.0)
_PARTS = [_WHOLE_FRAME]
_PARTS += [(x, y, x + 0.5, y + 0.6) for x in (0.0, 0.25, 0.5) for y in (0.0, 0.4)]

_TEST_SHARE = 0.3  # of the frames, the last ones
_MIN_OBJECTS = 30  # in the test frames, to accept a head
_BOOTSTRAP_SAMPLES = 300
_BOOTSTRAP_BLOCKS = 12
_MIN_AP_GAIN = 0.005
_MIN_WIN_SHARE = 0.9
_TRIAL_FRAMES = 150


class _Objects(NamedTuple):
    """The objects that are taken to be in a frame. *boxes* is ``[n, 4]`` in pixels."""

    boxes: NDArray[np.float64]
    scores: NDArray[np.float64]
    labels: NDArray[np.object_]

    def select(self, rows: NDArray[np.bool_] | list[int]) -> _Objects:
        return _Objects(self.boxes[rows], self.scores[rows], self.labels[rows])

    def with_certain(self, box: NDArray[np.float64], label: str) -> _Objects:
        boxes = np.concatenate([self.boxes, box[None]])
        return _Objects(boxes, np.append(self.scores, 1.0), np.append(self.labels, label))


class SampleFrame(NamedTuple):
    """Holds a BGR frame, its capture time and its user annotations."""

    utc_ns: int
    image: NDArray[np.uint8]
    verdicts: Sequence[Verdict] = ()


def recorded_samples(
    archive: Archive, camera: str, start_ns: int, end_ns: int, max_frames: int
) -> Iterator[SampleFrame]:
    """Yields up to *max_frames* frames of *camera*: the annotated ones, and others spread over the
    period.

    Raises UsageError if there are none.
    """
    rows = archive.frame_rows(camera, *archive.bounds(camera, start_ns, end_ns))
    if not len(rows):
        camera_list = ", ".join(archive.cameras()) or "none"
        raise UsageError(
            f"no frames of {camera} were recorded in that period; recorded cameras: {camera_list}"
        )

    annotations_by_time: dict[int, list[Verdict]] = {}
    for annotation in read_verdicts(archive.verdicts()):
        if annotation.camera == camera:
            annotations_by_time.setdefault(annotation.utc_ns, []).append(annotation)

    annotated_rows = np.flatnonzero(np.isin(rows["utc_ns"], list(annotations_by_time)))[
        -max_frames:
    ]
    candidate_rows = np.flatnonzero(rows["key"])  # they decode independently of other frames
    if len(candidate_rows) < max_frames:
        candidate_rows = np.arange(len(rows))
    spread = np.linspace(
        0, len(candidate_rows) - 1, min(len(candidate_rows), max_frames - len(annotated_rows))
    ).astype(int)

    for row in rows[np.union1d(annotated_rows, candidate_rows[spread])]:
        try:
            image = pixels_of(archive.root / camera, row)
        except CaptureError:
            continue  # deleted in the meantime, or damaged
        yield SampleFrame(
            int(row["utc_ns"]), image, annotations_by_time.get(int(row["utc_ns"]), ())
        )


def video_samples(uri: str, max_frames: int) -> Iterator[SampleFrame]:
    """Yields up to *max_frames* frames spread over a video. Raises CaptureError."""
    with open_video(uri) as (container, stream):
        step = max(1, (stream.frames or 10 * max_frames) // max_frames)
        for frame in itertools.islice(container.decode(stream), 0, step * max_frames, step):
            utc_ns = round((frame.time or 0) * 1e9) + 1
            yield SampleFrame(utc_ns, upright_pixels(frame, stream, CameraGeometry(aspect="auto")))


def teacher_of(card: ModelCard, registry: ModelRegistry) -> ModelCard:
    """Returns the best other local model that has classes of *card*, unless it is much worse.

    Otherwise it returns *card* itself, which finds more in enlarged parts but repeats its own
    errors.
    """
    candidates = []
    for entry in registry.list():
        candidate = entry.card
        if candidate is None or not entry.present or candidate.digest == card.digest:
            continue
        is_plain_detector = candidate.task == "detect" and candidate.backbone is None
        if is_plain_detector and _shared_classes(candidate, card):
            candidates.append(candidate)

    def quality(candidate: ModelCard, reference: ModelCard) -> float:
        return quality_of(candidate, _shared_classes(candidate, reference))[0]

    best = max(candidates, key=lambda candidate: quality(candidate, card), default=card)
    return best if quality(best, card) > quality(card, best) - _TEACHER_QUALITY_MARGIN else card


def _shared_classes(first: ModelCard, second: ModelCard) -> list[str]:
    return sorted(set(map(str.casefold, first.classes)) & set(map(str.casefold, second.classes)))


class FrameLabeller:
    """Labels the detections of *model* as correct or false, using *teacher* and user
    annotations.
    """

    def __init__(self, model: LoadedModel, teacher: LoadedModel | None) -> None:
        self._model = model
        self._teacher = teacher
        self._spellings = {name.casefold(): name for name in model.card.classes}

    def label(self, sample: SampleFrame) -> tuple[LabelledFrame, LabelledFrame]:
        """Returns the training examples of *sample*, for the original and for the brightened
        frame. The two are equal unless the frame is dark.
        """
        objects = _Objects(np.zeros((0, 4)), np.zeros(0), np.zeros(0, object))
        if self._teacher is not None:
            objects = self._teacher_objects(self._teacher, sample.image)

        original = self._label_frame(sample, sample.image, objects)
        gain = gain_of(sample.image)
        if gain == 1:
            return original, original
        image = brightened(sample.image, gain)
        return original, self._label_frame(sample, image, objects)._replace(bright=True)

    def _label_frame(
        self, sample: SampleFrame, image: NDArray[np.uint8], objects: _Objects
    ) -> LabelledFrame:
        detections = _detect(self._model, image, _WHOLE_FRAME)
        detected_labels = np.array(detections.labels, object)
        # For each detection: 1 if it is correct, 0 if it is false, and NaN if that is unknown.
        correctness = np.full(len(detections), np.nan if self._teacher is None else 0.0)

        # An annotation replaces what the teacher found at its place.
        height, width = sample.image.shape[:2]
        for annotation in sample.verdicts:
            box = np.array(annotation.box) * (width, height, width, height)
            label = self._spellings.get(annotation.label.casefold(), annotation.label)
            objects = objects.select(~(_matches(objects.boxes, box) & (objects.labels == label)))
            if annotation.verdict != "wrong":
                objects = objects.with_certain(box, label)
            correctness[_matches(detections.boxes, box) & (detected_labels == label)] = 0.0

        # Each object confirms the best of its detections that no other object has confirmed.
        missed_labels = []
        for index in np.argsort(-objects.scores, kind="stable"):
            label = objects.labels[index]
            is_confident = objects.scores[index] >= _CONFIDENT_SCORE
            is_match = _matches(detections.boxes, objects.boxes[index]) & (detected_labels == label)
            rows = np.flatnonzero(is_match & (correctness != 1))
            if len(rows):
                best_row = rows[detections.scores[rows].argmax()]
                correctness[best_row] = 1.0 if is_confident else np.nan
            elif is_confident:
                missed_labels.append(str(label))

        return LabelledFrame.from_image(
            sample.utc_ns, detections, image, correctness, missed_labels
        )

    def _teacher_objects(self, teacher: LoadedModel, image: NDArray[np.uint8]) -> _Objects:
        """Returns the teacher's detections in all parts of *image*, without duplicates."""
        image = brightened(image, gain_of(image))
        parts = [self._whole_objects_in(teacher, image, part) for part in _PARTS]

        boxes = np.concatenate([part.boxes for part in parts]).astype(np.float64)
        scores = np.concatenate([part.scores for part in parts]).astype(np.float64)
        labels = [self._spellings[label.casefold()] for part in parts for label in part.labels]

        kept_rows: list[int] = []
        for row in np.argsort(-scores, kind="stable").tolist():
            same_class_rows = [kept for kept in kept_rows if labels[kept] == labels[row]]
            if not _matches(boxes[same_class_rows], boxes[row]).any():
                kept_rows.append(row)
        return _Objects(boxes, scores, np.array(labels, object)).select(kept_rows)

    def _whole_objects_in(
        self,
        teacher: LoadedModel,
        image: NDArray[np.uint8],
        part: tuple[float, float, float, float],
    ) -> Detections:
        height, width = image.shape[:2]
        x1, y1, x2, y2 = np.array(part) * (width, height, width, height)
        detections = _detect(teacher, image, part)

        # An object cut by an inner edge is whole in another part.
        left, top, right, bottom = detections.boxes.T
        is_cut = (left < x1 + _EDGE_PX) & (x1 > 0)
        is_cut |= (top < y1 + _EDGE_PX) & (y1 > 0)
        is_cut |= (right > x2 - _EDGE_PX) & (x2 < width - 1)
        is_cut |= (bottom > y2 - _EDGE_PX) & (y2 < height - 1)

        is_known = [label.casefold() in self._spellings for label in detections.labels]
        is_likely = detections.scores >= _DOUBTFUL_SCORE
        return detections.select(~is_cut & np.array(is_known, np.bool_) & is_likely)


def _detect(
    model: LoadedModel, image: NDArray[np.uint8], part: tuple[float, float, float, float]
) -> Detections:
    height, width = image.shape[:2]
    x1, y1, x2, y2 = np.array(part) * (width, height, width, height)
    region = ImageRegion(image, "BGR", (x1, y1, x2, y2))
    inputs, geometries = model.encode([region])
    (detections,) = model.decode(model.infer(inputs), geometries, (("score", FLOOR),))
    assert isinstance(detections, Detections)
    return detections


def _matches(boxes: NDArray[np.floating], box: NDArray[np.floating]) -> NDArray[np.bool_]:
    """Returns which of *boxes* overlap *box* enough to show the same object."""
    iou, _ = overlaps(box, boxes)
    return iou >= _SAME_OBJECT_IOU


class HeadComparison(NamedTuple):
    """Compares a head with its predecessor on held-out frames.

    *before* and *after* are average precisions, and *won* is the fraction of bootstrap samples in
    which the new head was better.
    """

    before: float
    after: float
    won: float
    frame_count: int
    object_count: int

    @property
    def better(self) -> bool:
        """Returns whether the improvement is unlikely to be chance."""
        return self.after - self.before >= _MIN_AP_GAIN and self.won >= _MIN_WIN_SHARE


class AdaptationResult(NamedTuple):
    """Holds the updated *model*, what became of its new head, and the comparison that decided."""

    model: AdaptedModel
    outcome: Literal["accepted", "trial", "refused"]
    judgement: HeadComparison | None


def learn(
    adapted: AdaptedModel,
    card: ModelCard,
    teacher: ModelCard | None,
    loader: ModelLoader,
    samples: Iterable[SampleFrame],
    progress: Callable[[int], None] = lambda count: None,
) -> AdaptationResult:
    """Adapts the model of *card*, whose current heads are *adapted*, to *samples* in time order.

    *progress* receives the number of frames processed. Raises UsageError if there are too few
    examples.
    """
    labeller = FrameLabeller(loader.load(card), None if teacher is None else loader.load(teacher))
    labelled = []
    for sample in samples:
        labelled.append(labeller.label(sample))
        progress(len(labelled))

    frames = [original for original, _ in labelled]
    has_dark_frames = any(bright_frame.bright for _, bright_frame in labelled)
    has_bright_head = any(head and head.bright for head in (adapted.head, adapted.trial))
    if has_dark_frames or has_bright_head:
        frames += [bright_frame._replace(bright=True) for _, bright_frame in labelled]
    return examine(adapted, frames)


def examine(adapted: AdaptedModel, samples: Sequence[LabelledFrame]) -> AdaptationResult:
    """Evaluates the head on trial on the frames recorded since, or else trains a new head on the
    first part of *samples* and evaluates it on the rest.

    Each frame may occur twice, original and brightened. A new head is accepted if it is
    significantly better, and put on trial if it may be.
    """
    trial = adapted.trial
    if trial is not None:
        comparison = _compare(
            trial, adapted.head, [sample for sample in samples if sample.utc_ns > trial.seen_ns]
        )
        if comparison is None or comparison.object_count < _MIN_OBJECTS:
            return AdaptationResult(adapted, "trial", comparison)
        if comparison.better:
            return AdaptationResult(adapted.accept(trial), "accepted", comparison)
        return AdaptationResult(adapted.undo(), "refused", comparison)

    head, comparison = _best_head(adapted.head, samples)
    if head is None or comparison is None:
        correctness = np.concatenate([np.zeros(0), *(sample.right for sample in samples)])
        raise UsageError(
            f"{(correctness == 1).sum()} correct and {(correctness == 0).sum()} false detections "
            f"in {len(samples)} frames are too few to train on; choose a longer or busier period "
            "(--from, --frames), or mark some in the node's web UI"
        )

    corrections = (adapted.head or head).corrections  # what the marks have taught stays
    head = msgspec.structs.replace(head, seen_ns=samples[-1].utc_ns, corrections=corrections)
    if comparison.better and comparison.object_count >= _MIN_OBJECTS:
        return AdaptationResult(adapted.accept(head), "accepted", comparison)
    if comparison.after > comparison.before and comparison.won > 0.5:
        return AdaptationResult(msgspec.structs.replace(adapted, trial=head), "trial", comparison)
    return AdaptationResult(adapted, "refused", comparison)


def _best_head(
    current_head: ScoreHead | None, samples: Sequence[LabelledFrame]
) -> tuple[ScoreHead | None, HeadComparison | None]:
    """Trains heads on the first part of *samples*, for original and for brightened frames, and
    returns the one that performs best on the rest.
    """
    times = sorted({sample.utc_ns for sample in samples})
    end_ns = times[round(len(times) * (1 - _TEST_SHARE))] if len(times) > 1 else 0
    test_samples = [sample for sample in samples if sample.utc_ns >= end_ns]

    best_head = None
    best_comparison = None
    for bright in (False, True):
        training_samples = [
            sample for sample in samples if sample.utc_ns < end_ns and sample.bright == bright
        ]
        head = train_head(training_samples) if training_samples else None
        comparison = None if head is None else _compare(head, current_head, test_samples)
        if comparison is None:
            continue
        if best_comparison is None or comparison.after > best_comparison.after:
            best_head = head
            best_comparison = comparison
    return best_head, best_comparison


def _compare(
    head: ScoreHead, current_head: ScoreHead | None, samples: Sequence[LabelledFrame]
) -> HeadComparison | None:
    new = _samples_for(head, samples)
    old = _samples_for(current_head, samples)
    object_count = sum(int((sample.right == 1).sum()) + len(sample.missed) for sample in new)
    if not object_count:
        return None

    # Neighbouring frames are correlated, so resample blocks rather than single frames.
    blocks = np.array_split(np.arange(len(new)), min(_BOOTSTRAP_BLOCKS, len(new)))
    rng = np.random.default_rng(0)
    win_count = 0

    for _ in range(_BOOTSTRAP_SAMPLES):
        drawn_blocks = [blocks[index] for index in rng.integers(0, len(blocks), len(blocks))]
        rows = np.concatenate(drawn_blocks)
        new_precision = average_precision([new[row] for row in rows], head)
        if new_precision > average_precision([old[row] for row in rows], current_head):
            win_count += 1

    return HeadComparison(
        before=average_precision(old, current_head),
        after=average_precision(new, head),
        won=win_count / _BOOTSTRAP_SAMPLES,
        frame_count=len(new),
        object_count=object_count,
    )


def _samples_for(head: ScoreHead | None, samples: Sequence[LabelledFrame]) -> list[LabelledFrame]:
    """Returns the brightened frames for a head that uses them, and else the originals."""
    uses_brightened = head is not None and head.bright
    return [sample for sample in samples if sample.bright == uses_brightened]


def judge_trials(root: Path, config: Config) -> None:
    """Evaluates all heads on trial, using their cameras' newer recordings in the history folder
    *root*.
    """
    node = config.node
    state = state_directory(node)
    registry = ModelRegistry(cache_directory(node))
    archive = Archive(root)
    for file in sorted((state / "heads").glob("*.json")):
        for digest, adapted in read_heads(state, file.stem).items():
            if adapted.trial is None:
                continue
            try:
                card = registry.resolve(adapted.name)
                since_ns = adapted.trial.seen_ns + 1
                samples = recorded_samples(
                    archive, file.stem, since_ns, time.time_ns(), _TRIAL_FRAMES
                )
                with (
                    excluding_remote_devices(config.stays_on_node(file.stem)),
                    closing(open_sessions(registry, node)) as loader,
                ):
                    result = learn(adapted, card, teacher_of(card, registry), loader, samples)
            except EdgeError as error:
                log.info("%s on %s stays on trial: %s", adapted.name, file.stem, error)
                continue
            if result.outcome != "trial":
                write_heads(state, file.stem, digest, result.model)
