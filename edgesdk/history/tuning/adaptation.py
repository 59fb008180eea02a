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

from edgesdk.config import NodeConfig
from edgesdk.errors import CaptureError, EdgeError, UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict, read_verdicts
from edgesdk.history.video.frames import pixels_of
from edgesdk.history.video.reader import open_video, upright_pixels
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.registry import quality_of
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
from edgesdk.runtime.models.manager import open_sessions
from edgesdk.runtime.models.session import LoadedModel, ModelLoader
from edgesdk.runtime.node_spec import cache_directory, state_directory
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, read_heads, write_heads
from edgesdk.values import Detections

log = logging.getLogger(__name__)

_CONFIDENT, _DOUBTFUL, _SAME = 0.5, 0.25, 0.5
_PARTS = [(0.0, 0.0, 1.0, 1.0)]
_PARTS += [(x, y, x + 0.5, y + 0.6) for x in (0.0, 0.25, 0.5) for y in (0.0, 0.4)]
_UNSEEN, _MIN_OBJECTS = 0.3, 30
# The teacher's quality may be this much lower than the student's, since it also processes enlarged
# parts.
_WORSE = 0.05
_RESAMPLED, _BLOCKS = 300, 12
_JUDGED = 150


# Boxes, scores and labels.
_Objects = tuple[NDArray[np.float64], NDArray[np.float64], NDArray[np.object_]]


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
    judged = np.flatnonzero(np.isin(rows["utc_ns"], list(annotations_by_time)))[-max_frames:]
    others = np.flatnonzero(rows["key"])  # they decode independently of other frames
    if len(others) < max_frames:
        others = np.arange(len(rows))
    spread = np.linspace(0, len(others) - 1, min(len(others), max_frames - len(judged))).astype(int)
    for row in rows[np.union1d(judged, others[spread])]:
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
            yield SampleFrame(utc_ns, upright_pixels(frame, stream))


def teacher_of(card: ModelCard, registry: ModelRegistry) -> ModelCard:
    """Returns the best other local model that has classes of *card*, unless it is much worse.

    Otherwise it returns *card* itself, which finds more in enlarged parts but repeats its own
    errors.
    """
    class_names = {name.casefold() for name in card.classes}
    others = [
        other
        for entry in registry.list()
        if (other := entry.card) is not None
        and entry.present
        and (other.task, other.backbone) == ("detect", None)
        and other.digest != card.digest
        and class_names & {name.casefold() for name in other.classes}
    ]

    def quality(candidate: ModelCard, reference: ModelCard) -> float:
        shared = set(map(str.casefold, candidate.classes)) & set(
            map(str.casefold, reference.classes)
        )
        return quality_of(candidate, sorted(shared))[0]

    best = max(others, key=lambda other: quality(other, card), default=card)
    return best if quality(best, card) > quality(card, best) - _WORSE else card


class FrameLabeller:
    """Labels the detections of *model* as correct or false, using *teacher* and user
    annotations.
    """

    def __init__(self, model: LoadedModel, teacher: LoadedModel | None) -> None:
        self._model, self._teacher = model, teacher

    def label(self, sample: SampleFrame) -> tuple[LabelledFrame, LabelledFrame]:
        """Returns the training examples of *sample*, for the original and for the brightened
        frame. The two are equal unless the frame is dark.
        """
        names = {name.casefold(): name for name in self._model.card.classes}
        true = np.zeros((0, 4)), np.zeros(0), np.zeros(0, object)
        if self._teacher is not None:
            true = self._teacher_detections(sample.image, names)
        original, gain = self._label_frame(sample, sample.image, true), gain_of(sample.image)
        if gain == 1:
            return original, original
        image = brightened(sample.image, gain)
        return original, self._label_frame(sample, image, true)._replace(bright=True)

    def _label_frame(
        self, sample: SampleFrame, image: NDArray[np.uint8], true: _Objects
    ) -> LabelledFrame:
        detections = _detect(self._model, image, _PARTS[0])
        boxes, confidence, labels = true
        right = np.full(len(detections), np.nan if self._teacher is None else 0.0)
        height, width = sample.image.shape[:2]
        spelling = {name.casefold(): name for name in self._model.card.classes}
        for annotation in sample.verdicts:
            box = np.array(annotation.box) * (width, height, width, height)
            label = spelling.get(annotation.label.casefold(), annotation.label)
            same = (_overlaps(boxes, box[None])[:, 0] >= _SAME) & (labels == label)
            boxes, confidence, labels = boxes[~same], confidence[~same], labels[~same]
            if annotation.verdict != "wrong":
                boxes, confidence = np.concatenate([boxes, box[None]]), np.append(confidence, 1.0)
                labels = np.append(labels, label)
            near = _overlaps(detections.boxes, box[None])[:, 0] >= _SAME
            right[near & (np.array(detections.labels, object) == label)] = 0.0
        missed = []
        overlaps = _overlaps(detections.boxes, boxes)
        overlaps[np.array(detections.labels, object)[:, None] != labels[None]] = 0
        for index in np.argsort(-confidence, kind="stable"):
            rows = np.flatnonzero(overlaps[:, index] >= _SAME)
            free = rows[right[rows] != 1]
            if len(free):
                best = free[detections.scores[free].argmax()]
                right[best] = 1.0 if confidence[index] >= _CONFIDENT else np.nan
            elif confidence[index] >= _CONFIDENT:
                missed.append(str(labels[index]))
        return LabelledFrame.from_image(sample.utc_ns, detections, image, right, missed)

    def _teacher_detections(self, image: NDArray[np.uint8], names: dict[str, str]) -> _Objects:
        """Returns the boxes, scores and labels of the teacher's detections, without duplicates."""
        assert self._teacher is not None
        height, width = image.shape[:2]
        image = brightened(image, gain_of(image))
        parts = []
        for part in _PARTS:
            x1, y1, x2, y2 = np.array(part) * (width, height, width, height)
            detections = _detect(self._teacher, image, part)
            left, top, right, bottom = detections.boxes.T
            # An object cut by an inner edge is whole in another part.
            cut = (left < x1 + 3) & (x1 > 0) | (top < y1 + 3) & (y1 > 0)
            cut |= (right > x2 - 3) & (x2 < width - 1) | (bottom > y2 - 3) & (y2 < height - 1)
            is_shared_class = np.array(
                [label.casefold() in names for label in detections.labels], np.bool_
            )
            parts.append(
                detections.select(~cut & is_shared_class & (detections.scores >= _DOUBTFUL))
            )
        boxes = np.concatenate([part_detections.boxes for part_detections in parts]).astype(
            np.float64
        )
        scores = np.concatenate([part_detections.scores for part_detections in parts]).astype(
            np.float64
        )
        labels = np.array(
            [names[la.casefold()] for part_detections in parts for la in part_detections.labels],
            object,
        )
        kept_rows: list[int] = []
        for index in np.argsort(-scores, kind="stable").tolist():
            others = [k for k in kept_rows if labels[k] == labels[index]]
            if not others or _overlaps(boxes[others], boxes[[index]]).max() < _SAME:
                kept_rows.append(index)
        return boxes[kept_rows], scores[kept_rows], labels[kept_rows]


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


def _overlaps(a: NDArray[np.floating], b: NDArray[np.floating]) -> NDArray[np.float64]:
    """Returns the intersection over union of each box of *a* with each of *b*."""
    sides = np.minimum(a[:, None, 2:], b[None, :, 2:]) - np.maximum(a[:, None, :2], b[None, :, :2])
    shared = np.clip(sides.astype(np.float64), 0, None).prod(axis=-1)
    areas = [(boxes[:, 2:] - boxes[:, :2]).prod(axis=1) for boxes in (a, b)]
    union = np.maximum(areas[0][:, None] + areas[1][None] - shared, 1e-9)
    return np.asarray(shared / union, np.float64)


class HeadComparison(NamedTuple):
    """Compares a head with its predecessor on *frame_count* held-out frames with *object_count*
    objects: average precision, and the fraction of bootstrap samples in which the new head won.
    """

    before: float
    after: float
    won: float
    frame_count: int
    object_count: int

    @property
    def better(self) -> bool:
        """Returns whether the improvement is unlikely to be chance."""
        return self.after - self.before >= 0.005 and self.won >= 0.9


class AdaptationResult(NamedTuple):
    """Holds the result of an adaptation: the updated *model*, whether its new head was *accepted*,
    is on *trial* or was *refused*, and the reason.
    """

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
    originals = [original for original, _ in labelled]
    heads = adapted.head, adapted.trial
    if any(bright.bright for _, bright in labelled) or any(head and head.bright for head in heads):
        originals += [bright._replace(bright=True) for _, bright in labelled]
    return examine(adapted, originals)


def examine(adapted: AdaptedModel, samples: Sequence[LabelledFrame]) -> AdaptationResult:
    """Evaluates the head on trial on the frames recorded since, or else trains a new head on the
    first part of *samples* and evaluates it on the rest.

    Each frame may occur twice, original and brightened. A new head is accepted if it is
    significantly better, and put on trial if it may be.
    """
    trial = adapted.trial
    if trial is not None:
        judged = _judge(trial, adapted.head, [p for p in samples if p.utc_ns > trial.seen_ns])
        if judged is None or judged.object_count < _MIN_OBJECTS:
            return AdaptationResult(adapted, "trial", judged)
        if judged.better:
            return AdaptationResult(adapted.accept(trial), "accepted", judged)
        return AdaptationResult(adapted.undo(), "refused", judged)
    head, judged = _best_head(adapted.head, samples)
    if head is None or judged is None:
        correctness = np.concatenate([np.zeros(0), *(sample.right for sample in samples)])
        raise UsageError(
            f"{(correctness == 1).sum()} correct and {(correctness == 0).sum()} false detections "
            "in "
            f"{len(samples)} frames are too few to train on; choose a longer or busier period "
            "(--from, --frames), or annotate some in the node's web UI"
        )
    head = msgspec.structs.replace(head, seen_ns=samples[-1].utc_ns)
    if judged.better and judged.object_count >= _MIN_OBJECTS:
        return AdaptationResult(adapted.accept(head), "accepted", judged)
    if judged.after > judged.before and judged.won > 0.5:
        return AdaptationResult(msgspec.structs.replace(adapted, trial=head), "trial", judged)
    return AdaptationResult(adapted, "refused", judged)


def _best_head(
    before: ScoreHead | None, samples: Sequence[LabelledFrame]
) -> tuple[ScoreHead | None, HeadComparison | None]:
    """Trains heads on the first part of *samples*, for original and for brightened frames, and
    returns the one that performs best on the rest.
    """
    times = sorted({sample.utc_ns for sample in samples})
    end_ns = times[round(len(times) * (1 - _UNSEEN))] if len(times) > 1 else 0
    rest = [sample for sample in samples if sample.utc_ns >= end_ns]
    best: tuple[ScoreHead | None, HeadComparison | None] = None, None
    for bright in (False, True):
        taught = [
            sample for sample in samples if sample.utc_ns < end_ns and sample.bright == bright
        ]
        head = train_head(taught) if taught else None
        judged = None if head is None else _judge(head, before, rest)
        if judged is not None and (best[1] is None or judged.after > best[1].after):
            best = head, judged
    return best


def _judge(
    head: ScoreHead, before: ScoreHead | None, samples: Sequence[LabelledFrame]
) -> HeadComparison | None:
    new, old = (
        [sample for sample in samples if sample.bright == (by is not None and by.bright)]
        for by in (head, before)
    )
    object_count = sum(int((sample.right == 1).sum()) + len(sample.missed) for sample in new)
    if not object_count:
        return None
    # Neighbouring frames are correlated, so resample blocks rather than single frames.
    blocks = np.array_split(np.arange(len(new)), min(_BLOCKS, len(new)))
    chance = np.random.default_rng(0)
    won = 0
    for _ in range(_RESAMPLED):
        drawn = [blocks[b] for b in chance.integers(0, len(blocks), len(blocks))]
        resampled = np.concatenate(drawn)
        after = average_precision([new[i] for i in resampled], head)
        won += after > average_precision([old[i] for i in resampled], before)
    return HeadComparison(
        average_precision(old, before),
        average_precision(new, head),
        won / _RESAMPLED,
        len(new),
        object_count,
    )


def judge_trials(root: Path, node: NodeConfig) -> None:
    """Evaluates all heads on trial, using their cameras' newer recordings in the history folder
    *root*.
    """
    state, registry = state_directory(node), ModelRegistry(cache_directory(node))
    archive = Archive(root)
    for file in sorted((state / "heads").glob("*.json")):
        for digest, adapted in read_heads(state, file.stem).items():
            if adapted.trial is None:
                continue
            try:
                card, since = registry.resolve(adapted.name), adapted.trial.seen_ns + 1
                samples = recorded_samples(archive, file.stem, since, time.time_ns(), _JUDGED)
                with closing(open_sessions(registry, node)) as loader:
                    done = learn(adapted, card, teacher_of(card, registry), loader, samples)
            except EdgeError as error:
                log.info("%s on %s stays on trial: %s", adapted.name, file.stem, error)
                continue
            if done.outcome != "trial":
                write_heads(state, file.stem, digest, done.model)
