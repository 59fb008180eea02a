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
    LabelledPicture,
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

_SURE, _DOUBTFUL, _SAME = 0.5, 0.25, 0.5
_PARTS = [(0.0, 0.0, 1.0, 1.0)]
_PARTS += [(x, y, x + 0.5, y + 0.6) for x in (0.0, 0.25, 0.5) for y in (0.0, 0.4)]
_UNSEEN, _THINGS = 0.3, 30
# The teacher's quality may be this much lower than the student's, since it also processes enlarged
# parts.
_WORSE = 0.05
_RESAMPLED, _BLOCKS = 300, 12
_JUDGED = 150


# Boxes, scores and labels.
_Things = tuple[NDArray[np.float64], NDArray[np.float64], NDArray[np.object_]]


class SeenPicture(NamedTuple):
    """Holds a BGR frame, its capture time and its user annotations."""

    utc_ns: int
    image: NDArray[np.uint8]
    verdicts: Sequence[Verdict] = ()


def recorded_pictures(
    archive: Archive, camera: str, start_ns: int, end_ns: int, most: int
) -> Iterator[SeenPicture]:
    """Yields up to *most* frames of *camera*: the annotated ones, and others spread over the
    period.

    Raises UsageError if there are none.
    """
    rows = archive.pictures(camera, *archive.bounds(camera, start_ns, end_ns))
    if not len(rows):
        known = ", ".join(archive.cameras()) or "none"
        raise UsageError(
            f"no frames of {camera} were recorded in that period; recorded cameras: {known}"
        )
    said: dict[int, list[Verdict]] = {}
    for one in read_verdicts(archive.verdicts()):
        if one.camera == camera:
            said.setdefault(one.utc_ns, []).append(one)
    judged = np.flatnonzero(np.isin(rows["utc_ns"], list(said)))[-most:]
    others = np.flatnonzero(rows["key"])  # they decode independently of other frames
    if len(others) < most:
        others = np.arange(len(rows))
    spread = np.linspace(0, len(others) - 1, min(len(others), most - len(judged))).astype(int)
    for row in rows[np.union1d(judged, others[spread])]:
        try:
            image = pixels_of(archive.root / camera, row)
        except CaptureError:
            continue  # deleted in the meantime, or damaged
        yield SeenPicture(int(row["utc_ns"]), image, said.get(int(row["utc_ns"]), ()))


def film_pictures(uri: str, most: int) -> Iterator[SeenPicture]:
    """Yields up to *most* frames spread over a video. Raises CaptureError."""
    with open_video(uri) as (container, stream):
        step = max(1, (stream.frames or 10 * most) // most)
        for frame in itertools.islice(container.decode(stream), 0, step * most, step):
            utc_ns = round((frame.time or 0) * 1e9) + 1
            yield SeenPicture(utc_ns, upright_pixels(frame, stream))


def teacher_of(card: ModelCard, registry: ModelRegistry) -> ModelCard:
    """Returns the best other local model that has classes of *card*, unless it is much worse.

    Otherwise it returns *card* itself, which finds more in enlarged parts but repeats its own
    errors.
    """
    wanted = {name.casefold() for name in card.classes}
    others = [
        other
        for entry in registry.list()
        if (other := entry.card) is not None
        and entry.present
        and (other.task, other.backbone) == ("detect", None)
        and other.digest != card.digest
        and wanted & {name.casefold() for name in other.classes}
    ]

    def quality(of: ModelCard, beside: ModelCard) -> float:
        shared = set(map(str.casefold, of.classes)) & set(map(str.casefold, beside.classes))
        return quality_of(of, sorted(shared))[0]

    best = max(others, key=lambda other: quality(other, card), default=card)
    return best if quality(best, card) > quality(card, best) - _WORSE else card


class PictureLabeller:
    """Labels the detections of *model* as correct or false, using *teacher* and user
    annotations.
    """

    def __init__(self, model: LoadedModel, teacher: LoadedModel | None) -> None:
        self._model, self._teacher = model, teacher

    def label(self, picture: SeenPicture) -> tuple[LabelledPicture, LabelledPicture]:
        """Returns the training examples of *picture*, for the original and for the brightened
        frame. The two are equal unless the frame is dark.
        """
        names = {name.casefold(): name for name in self._model.card.classes}
        true = np.zeros((0, 4)), np.zeros(0), np.zeros(0, object)
        if self._teacher is not None:
            true = self._taught(picture.image, names)
        plain, gain = self._labelled(picture, picture.image, true), gain_of(picture.image)
        if gain == 1:
            return plain, plain
        image = brightened(picture.image, gain)
        return plain, self._labelled(picture, image, true)._replace(bright=True)

    def _labelled(
        self, picture: SeenPicture, image: NDArray[np.uint8], true: _Things
    ) -> LabelledPicture:
        found = _detect(self._model, image, _PARTS[0])
        boxes, sure, labels = true
        right = np.full(len(found), np.nan if self._teacher is None else 0.0)
        height, width = picture.image.shape[:2]
        spelling = {name.casefold(): name for name in self._model.card.classes}
        for said in picture.verdicts:
            box = np.array(said.box) * (width, height, width, height)
            label = spelling.get(said.label.casefold(), said.label)
            same = (_overlaps(boxes, box[None])[:, 0] >= _SAME) & (labels == label)
            boxes, sure, labels = boxes[~same], sure[~same], labels[~same]
            if said.verdict != "wrong":
                boxes, sure = np.concatenate([boxes, box[None]]), np.append(sure, 1.0)
                labels = np.append(labels, label)
            near = _overlaps(found.boxes, box[None])[:, 0] >= _SAME
            right[near & (np.array(found.labels, object) == label)] = 0.0
        missed = []
        overlaps = _overlaps(found.boxes, boxes)
        overlaps[np.array(found.labels, object)[:, None] != labels[None]] = 0
        for at in np.argsort(-sure, kind="stable"):
            rows = np.flatnonzero(overlaps[:, at] >= _SAME)
            free = rows[right[rows] != 1]
            if len(free):
                best = free[found.scores[free].argmax()]
                right[best] = 1.0 if sure[at] >= _SURE else np.nan
            elif sure[at] >= _SURE:
                missed.append(str(labels[at]))
        return LabelledPicture.of(picture.utc_ns, found, image, right, missed)

    def _taught(self, image: NDArray[np.uint8], names: dict[str, str]) -> _Things:
        """Returns the boxes, scores and labels of the teacher's detections, without duplicates."""
        assert self._teacher is not None
        height, width = image.shape[:2]
        image = brightened(image, gain_of(image))
        every = []
        for part in _PARTS:
            x1, y1, x2, y2 = np.array(part) * (width, height, width, height)
            found = _detect(self._teacher, image, part)
            left, top, right, bottom = found.boxes.T
            # An object cut by an inner edge is whole in another part.
            cut = (left < x1 + 3) & (x1 > 0) | (top < y1 + 3) & (y1 > 0)
            cut |= (right > x2 - 3) & (x2 < width - 1) | (bottom > y2 - 3) & (y2 < height - 1)
            known = np.array([label.casefold() in names for label in found.labels], np.bool_)
            every.append(found.select(~cut & known & (found.scores >= _DOUBTFUL)))
        boxes = np.concatenate([one.boxes for one in every]).astype(np.float64)
        scores = np.concatenate([one.scores for one in every]).astype(np.float64)
        labels = np.array([names[la.casefold()] for one in every for la in one.labels], object)
        kept: list[int] = []
        for at in np.argsort(-scores, kind="stable").tolist():
            others = [k for k in kept if labels[k] == labels[at]]
            if not others or _overlaps(boxes[others], boxes[[at]]).max() < _SAME:
                kept.append(at)
        return boxes[kept], scores[kept], labels[kept]


def _detect(
    model: LoadedModel, image: NDArray[np.uint8], part: tuple[float, float, float, float]
) -> Detections:
    height, width = image.shape[:2]
    x1, y1, x2, y2 = np.array(part) * (width, height, width, height)
    region = ImageRegion(image, "BGR", (x1, y1, x2, y2))
    inputs, geometries = model.encode([region])
    (found,) = model.decode(model.infer(inputs), geometries, (("score", FLOOR),))
    assert isinstance(found, Detections)
    return found


def _overlaps(a: NDArray[np.floating], b: NDArray[np.floating]) -> NDArray[np.float64]:
    """Returns the intersection over union of each box of *a* with each of *b*."""
    sides = np.minimum(a[:, None, 2:], b[None, :, 2:]) - np.maximum(a[:, None, :2], b[None, :, :2])
    shared = np.clip(sides.astype(np.float64), 0, None).prod(axis=-1)
    areas = [(boxes[:, 2:] - boxes[:, :2]).prod(axis=1) for boxes in (a, b)]
    every = np.maximum(areas[0][:, None] + areas[1][None] - shared, 1e-9)
    return np.asarray(shared / every, np.float64)


class HeadComparison(NamedTuple):
    """Compares a head with its predecessor on *pictures* held-out frames that contain *things*
    objects: average precision, and the fraction of bootstrap samples in which the new head won.
    """

    before: float
    after: float
    won: float
    pictures: int
    things: int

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
    known: AdaptedModel,
    card: ModelCard,
    teacher: ModelCard | None,
    loader: ModelLoader,
    pictures: Iterable[SeenPicture],
    tell: Callable[[int], None] = lambda count: None,
) -> AdaptationResult:
    """Adapts the model of *card*, whose current heads are *known*, to *pictures* in time order.

    *tell* receives the number of frames processed. Raises UsageError if there are too few examples.
    """
    labeller = PictureLabeller(loader.load(card), None if teacher is None else loader.load(teacher))
    labelled = []
    for picture in pictures:
        labelled.append(labeller.label(picture))
        tell(len(labelled))
    found = [plain for plain, _ in labelled]
    heads = known.head, known.trial
    if any(bright.bright for _, bright in labelled) or any(head and head.bright for head in heads):
        found += [bright._replace(bright=True) for _, bright in labelled]
    return examine(known, found)


def examine(known: AdaptedModel, pictures: Sequence[LabelledPicture]) -> AdaptationResult:
    """Evaluates the head on trial on the frames recorded since, or else trains a new head on the
    first part of *pictures* and evaluates it on the rest.

    Each frame may occur twice, original and brightened. A new head is accepted if it is
    significantly better, and put on trial if it may be.
    """
    trial = known.trial
    if trial is not None:
        judged = _judge(trial, known.head, [p for p in pictures if p.utc_ns > trial.seen_ns])
        if judged is None or judged.things < _THINGS:
            return AdaptationResult(known, "trial", judged)
        if judged.better:
            return AdaptationResult(known.accept(trial), "accepted", judged)
        return AdaptationResult(known.undo(), "refused", judged)
    head, judged = _best_head(known.head, pictures)
    if head is None or judged is None:
        said = np.concatenate([np.zeros(0), *(one.right for one in pictures)])
        raise UsageError(
            f"{(said == 1).sum()} correct and {(said == 0).sum()} false detections in "
            f"{len(pictures)} frames are too few to train on; choose a longer or busier period "
            "(--from, --pictures), or annotate some in the node's web UI"
        )
    head = msgspec.structs.replace(head, seen_ns=pictures[-1].utc_ns)
    if judged.better and judged.things >= _THINGS:
        return AdaptationResult(known.accept(head), "accepted", judged)
    if judged.after > judged.before and judged.won > 0.5:
        return AdaptationResult(msgspec.structs.replace(known, trial=head), "trial", judged)
    return AdaptationResult(known, "refused", judged)


def _best_head(
    before: ScoreHead | None, pictures: Sequence[LabelledPicture]
) -> tuple[ScoreHead | None, HeadComparison | None]:
    """Trains heads on the first part of *pictures*, for original and for brightened frames, and
    returns the one that performs best on the rest.
    """
    times = sorted({one.utc_ns for one in pictures})
    end_ns = times[round(len(times) * (1 - _UNSEEN))] if len(times) > 1 else 0
    rest = [one for one in pictures if one.utc_ns >= end_ns]
    best: tuple[ScoreHead | None, HeadComparison | None] = None, None
    for bright in (False, True):
        taught = [one for one in pictures if one.utc_ns < end_ns and one.bright == bright]
        head = train_head(taught) if taught else None
        judged = None if head is None else _judge(head, before, rest)
        if judged is not None and (best[1] is None or judged.after > best[1].after):
            best = head, judged
    return best


def _judge(
    head: ScoreHead, before: ScoreHead | None, pictures: Sequence[LabelledPicture]
) -> HeadComparison | None:
    new, old = (
        [one for one in pictures if one.bright == (by is not None and by.bright)]
        for by in (head, before)
    )
    things = sum(int((one.right == 1).sum()) + len(one.missed) for one in new)
    if not things:
        return None
    # Neighbouring frames are correlated, so resample blocks rather than single frames.
    blocks = np.array_split(np.arange(len(new)), min(_BLOCKS, len(new)))
    chance = np.random.default_rng(0)
    won = 0
    for _ in range(_RESAMPLED):
        drawn = [blocks[b] for b in chance.integers(0, len(blocks), len(blocks))]
        some = np.concatenate(drawn)
        after = average_precision([new[i] for i in some], head)
        won += after > average_precision([old[i] for i in some], before)
    return HeadComparison(
        average_precision(old, before),
        average_precision(new, head),
        won / _RESAMPLED,
        len(new),
        things,
    )


def judge_trials(root: Path, node: NodeConfig) -> None:
    """Evaluates all heads on trial, using their cameras' newer recordings in the history folder
    *root*.
    """
    state, registry = state_directory(node), ModelRegistry(cache_directory(node))
    archive = Archive(root)
    for file in sorted((state / "heads").glob("*.json")):
        for digest, known in read_heads(state, file.stem).items():
            if known.trial is None:
                continue
            try:
                card, since = registry.resolve(known.name), known.trial.seen_ns + 1
                pictures = recorded_pictures(archive, file.stem, since, time.time_ns(), _JUDGED)
                with closing(open_sessions(registry, node)) as loader:
                    done = learn(known, card, teacher_of(card, registry), loader, pictures)
            except EdgeError as error:
                log.info("%s on %s stays on trial: %s", known.name, file.stem, error)
                continue
            if done.outcome != "trial":
                write_heads(state, file.stem, digest, done.model)
