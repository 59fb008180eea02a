"""Measures a detector's accuracy and speed on a labelled dataset, with COCO's metrics."""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any, NamedTuple

import numpy as np

from edgesdk.errors import EdgeError, UsageError
from edgesdk.inference import Backend, LoadOptions, discover, open_session
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.codec import Codec
from edgesdk.models.validation.dataset import Dataset
from edgesdk.values import Detections

LOWEST_SCORE = 0.001
"""AP integrates over all thresholds, so detections are decoded down to this score."""

_MAX_DETECTIONS = 100  # per image and class, as COCO defines it


class EvalTarget(NamedTuple):
    """Names one variant on one device of a backend."""

    variant: Variant
    backend: Backend
    device: str


@dataclass(frozen=True, slots=True)
class ClassAccuracy:
    """Holds the figures of a class that has objects in the dataset.

    Attributes:
        known: Whether the model has the class. If not, its figures are 0.
        ap: The average precision over IoU 0.5 to 0.95.
        recall: The recall at IoU 0.5 and the evaluation's score.
        curve: The precision at IoU 0.5, at recall 0, 0.01, ... 1.
    """

    name: str
    objects: int
    known: bool
    ap: float
    ap50: float
    recall: float
    curve: list[float] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ModelAccuracy:
    """Holds the figures of one target.

    *map*, *map50* and *recall* are means over *classes*, and *map_known* is the mean over those
    that the model has. *milliseconds* is the median time per image for preprocessing, inference and
    decoding at the evaluation's score.
    """

    precision: str
    milliseconds: float
    map: float
    map50: float
    map_known: float
    recall: float
    classes: list[ClassAccuracy]


def check_evaluable(card: ModelCard) -> None:
    """Raises UsageError unless *card* detects in images and the evaluator is installed."""
    if card.task != "detect" or card.backbone is not None:
        kind = f"has the task {card.task}" if card.task != "detect" else "is a head on a backbone"
        raise UsageError(f"{card.name} {kind}; only detectors that take images can be evaluated")
    if find_spec("faster_coco_eval") is None:
        raise UsageError("evaluation needs the extra: pip install -c constraints.txt '.[eval]'")


def targets_of(card: ModelCard, backends: Sequence[str] = ()) -> Iterator[EvalTarget]:
    """Yields each present variant on each device here that can run it, of *backends* if given."""
    for variant in filter(card.is_present, card.variants):
        for entry in discover():
            runnable_backends = {entry.name, *getattr(entry.backend, "runs_variants_of", ())}
            runs_variant = bool(runnable_backends & set(variant.backends))
            is_selected = runs_variant and (not backends or entry.name in backends)
            if is_selected and entry.backend is not None and entry.probe().available:
                try:
                    devices = entry.backend.devices()
                except EdgeError:  # edgesdk doctor reports why
                    continue
                yield from (EvalTarget(variant, entry.backend, device.name) for device in devices)


def evaluate_model(
    card: ModelCard,
    target: EvalTarget,
    dataset: Dataset,
    *,
    score: float,
    threads: int = 0,
    progress: Callable[[float], None] = lambda part: None,
) -> ModelAccuracy:
    """Runs *target* on every image, loaded as a node loads it. Classes match by name, in any case.

    *score* is the threshold for recall. *progress* receives the fraction of images done.

    :raises UsageError: an image cannot be read, or the model has none of the dataset's classes.
    :raises ModelError, BackendError: the model does not run on this target.
    """
    # Classes of the dataset whose names differ only in case are merged under the first id.
    ids_by_name = {name.casefold(): number for number, name in reversed(dataset.classes.items())}
    merged_ids = {number: ids_by_name[name.casefold()] for number, name in dataset.classes.items()}
    model_classes = {name.casefold() for name in card.classes}
    if model_classes and not model_classes & ids_by_name.keys():
        examples = ", ".join(list(ids_by_name)[:8])
        raise UsageError(
            f"{card.name} has none of the dataset's classes ({examples}); it has "
            f"{', '.join(card.classes[:8])}. Classes match by name"
        )

    truths: list[dict[str, Any]] = []
    predictions: list[dict[str, Any]] = []
    seconds = []
    options = LoadOptions(threads, precision="fast")
    session = open_session(target.backend, card.model_file(target.variant), target.device, options)
    try:
        spec = session.describe()
        codec = Codec(card, target.variant, spec)
        for image_id, image in enumerate(dataset.images):
            pixels = image.read()
            start_s = time.perf_counter()
            feeds, geometries = codec.encode([(pixels, "BGR", None)], codec.batch)
            outputs = session.infer(feeds)
            codec.decode(outputs, geometries, score=score)
            seconds.append(time.perf_counter() - start_s)

            (value,) = codec.decode(outputs, geometries, score=min(score, LOWEST_SCORE))
            assert isinstance(value, Detections)
            # The card may have no labels.
            model_classes |= {label.casefold() for label in value.labels}
            predictions += _rows(value, image_id, ids_by_name)
            scale = np.tile(pixels.shape[1::-1], 2) if image.normalised else 1
            for true_object in image.objects:
                box = (np.array(true_object.box) * scale).tolist()
                row = _row(image_id, merged_ids[true_object.class_id], box)
                row["iscrowd"] = int(true_object.crowd)
                row["area"] = true_object.area or row["area"]
                truths.append(row)
            progress((image_id + 1) / len(dataset.images))
    finally:
        session.unload()

    classes = _class_figures(dataset, truths, predictions, model_classes, score)
    return ModelAccuracy(
        precision=spec.precision,
        milliseconds=round(statistics.median(seconds) * 1e3, 2),
        map=_mean([class_result.ap for class_result in classes]),
        map50=_mean([class_result.ap50 for class_result in classes]),
        map_known=_mean([class_result.ap for class_result in classes if class_result.known]),
        recall=_mean([class_result.recall for class_result in classes]),
        classes=classes,
    )


def _row(image_id: int, class_id: int, box: list[float]) -> dict[str, Any]:
    return {"image_id": image_id, "category_id": class_id, "bbox": box, "area": box[2] * box[3]}


def _rows(value: Detections, image_id: int, ids: dict[str, int]) -> Iterator[dict[str, Any]]:
    rows = zip(value.labels, value.scores.tolist(), value.boxes.tolist(), strict=True)
    for label, score, (x1, y1, x2, y2) in rows:
        if label.casefold() in ids:
            row = _row(image_id, ids[label.casefold()], [x1, y1, x2 - x1, y2 - y1])
            yield row | {"score": score}


def _class_figures(
    dataset: Dataset,
    truths: list[dict[str, Any]],
    predictions: list[dict[str, Any]],
    model_classes: set[str],
    score: float,
) -> list[ClassAccuracy]:
    """Returns the figures of each class that has objects, the most frequent class first."""
    counts = Counter(row["category_id"] for row in truths if not row["iscrowd"])
    class_ids = sorted(counts)
    if not class_ids:
        return []
    images = len(dataset.images)
    precision, _ = _coco_eval(images, class_ids, truths, predictions)
    _, recall = _coco_eval(
        images, class_ids, truths, [r for r in predictions if r["score"] >= score]
    )
    figures = [
        ClassAccuracy(
            name=dataset.classes[number],
            objects=counts[number],
            known=dataset.classes[number].casefold() in model_classes,
            ap=_mean(precision[:, :, index].ravel().tolist()),
            ap50=_mean(precision[0, :, index].tolist()),
            recall=round(float(recall[0, index]), 4),
            curve=precision[0, :, index].round(4).tolist(),
        )
        for index, number in enumerate(class_ids)
    ]
    return sorted(figures, key=lambda class_result: (-class_result.objects, class_result.name))


def _coco_eval(
    images: int,
    class_ids: list[int],
    truths: list[dict[str, Any]],
    predictions: list[dict[str, Any]],
) -> tuple[Any, Any]:
    """Returns precision ``[IoU, recall, class]`` and recall ``[IoU, class]``."""
    from faster_coco_eval import COCO, COCOeval_faster  # type: ignore[import-untyped]

    def indexed(rows: list[dict[str, Any]]) -> Any:
        # The evaluator reserves the id 0 for "no match".
        annotations = [{"iscrowd": 0, **row, "id": n} for n, row in enumerate(rows, 1)]
        return COCO(
            {
                "images": [{"id": number} for number in range(images)],
                "categories": [{"id": number, "name": str(number)} for number in class_ids],
                "annotations": [row for row in annotations if row["category_id"] in class_ids],
            }
        )

    evaluator = COCOeval_faster(indexed(truths), indexed(predictions), "bbox")
    evaluator.params.maxDets = [_MAX_DETECTIONS]
    evaluator.evaluate()
    evaluator.accumulate()
    precision = evaluator.eval["precision"]
    recall = evaluator.eval["recall"]
    return np.maximum(precision[..., 0, -1], 0), np.maximum(recall[..., 0, -1], 0)


def _mean(values: Sequence[float]) -> float:
    return round(statistics.fmean(values), 4) if values else 0.0
