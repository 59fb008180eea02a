"""Encodes frames as a model's inputs, and decodes its outputs to values.

A :class:`Codec` belongs to one variant of one card. It is pure and thread-safe: executor threads
share one. Boxes that it returns are float32 pixels of the original frame, clipped to it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import astuple, replace
from functools import lru_cache
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import CardError, ModelInvalid
from edgesdk.inference import IOSpec, TensorSpec
from edgesdk.models.card import ModelCard, extra_columns
from edgesdk.models.card_schema import (
    BoxesAndScores,
    Classify,
    DetectionOutput,
    Embed,
    InputTensor,
    Raw,
    SsdAnchors,
    TflitePostprocess,
    Variant,
    YoloNmsFree,
    YoloV5,
    YoloV8,
    YoloX,
)
from edgesdk.models.corrections.classes import RAW_SCORES
from edgesdk.models.features import FeatureEncoder
from edgesdk.models.input_range import UNIT, convention_of, input_range
from edgesdk.models.metadata import RT_DETR_HEAD, facts_of, labels_of, ultralytics_sidecar
from edgesdk.models.postprocess.classification import classify, embed
from edgesdk.models.postprocess.detection import Detector
from edgesdk.models.postprocess.outputs import Binding, bind_outputs, not_finite, real_values
from edgesdk.models.preprocess import Geometry, Image, ImageEncoder, ResizedImage, ResizedPlanes
from edgesdk.models.signature import input_quantisation
from edgesdk.support.durations import format_count
from edgesdk.values import Classification, Detections, Embedding, RawOutputs

Value = Detections | Classification | Embedding | RawOutputs

log = logging.getLogger(__name__)


class Codec:
    """Encodes batches of images for one variant of a model, and decodes its outputs.

    *spec* is the session's description; its types, names and quantisation override the card's.
    Without it, the codec can prepare images for a session on another node. Raises CardError if the
    card does not match the model.

    Attributes:
        size: The width and height of the image input.
        batch: The card's batch size; 1 if it is dynamic.
        features: Encodes the backbone's outputs; None for a model that takes images.
        image_bytes: The size of one image after shrink(); ``picture_bytes`` is the same.
        form: A u32 hash of the settings of shrink(). Codecs with equal forms accept each other's
            images. It can differ between variants that define their own inputs.
    """

    size: tuple[int, int]
    batch: int
    image_bytes: int
    picture_bytes: int
    form: int

    def __init__(self, card: ModelCard, variant: Variant, spec: IOSpec | None = None) -> None:
        inputs = card.inputs_of(variant)
        # As the model was trained, also if its runtime replaces the card's decoding.
        usual_align: Literal["top-left", "centre"] = "centre"
        if isinstance(card.decode, YoloX):
            usual_align = "top-left"
        if spec is not None:
            _check_keypoints(card, variant, spec)
            _check_columns(card, spec.metadata)
            if spec.decoded:
                card, variant = _as_decoded(card, variant)
            inputs = tuple(
                _as_runtime_input(card, variant, declared, spec.inputs) for declared in inputs
            )
        self.card = card
        self.variant = variant

        images = [declared for declared in inputs if declared.constant is None]
        if len(images) != 1 and (not images or card.document.backbone is None):
            raise CardError(
                f"{card.path}: a model needs exactly one image input; this card has {len(images)}"
            )
        self.input = images[0]
        if spec is not None and card.document.backbone is None:
            _check_normalisation(card, self.input, spec.metadata)
        self._constants = [declared for declared in inputs if declared.constant is not None]

        self.features = None if card.document.backbone is None else FeatureEncoder(card, images)
        align = self.input.align or usual_align
        self._encoder: Any = self.features or ImageEncoder(self.input, align=align)
        self.size = self._encoder.width, self._encoder.height
        self.batch = max(1, self.input.shape[0]) if len(self.input.shape) == 4 else 1
        self.image_bytes = self._encoder.image_bytes
        self.picture_bytes = self.image_bytes
        self.form = self._encoder.form

        self._class_offset: int = getattr(card.decode, "class_offset", 0)
        self._labels = card.labels
        if spec is not None and not card.labels and not card.heads:
            file_labels = labels_of(spec.metadata)
            self._labels = {i + self._class_offset: name for i, name in file_labels.items()}
        self._warned_class_ids: set[int] = set()
        self._detector: Detector | None = None
        if not isinstance(card.decode, Classify | Embed | Raw):
            classes = max(self._labels) - self._class_offset + 1 if self._labels else None
            self._detector = Detector(card, card.decode, self.size, classes)

        self._widths: dict[str, int] = {}  # numbers per output by role; 0 if its size is dynamic
        self._binding: Binding | None = None
        if spec is not None:
            self._binding = self._bind({t.name: t for t in spec.outputs}, spec.metadata)

    @property
    def inferred(self) -> Mapping[str, str]:
        """Returns the outputs whose roles were inferred because the card omits them, by role."""
        return self._binding.inferred if self._binding else {}

    def encode(
        self, images: Sequence[Image], batch: int | None = None
    ) -> tuple[dict[str, NDArray[Any]], list[Geometry]]:
        """Returns the input tensors by name for *images*, and the geometries that decode() needs.

        Args:
            images: Results of shrink(), or tuples of uint8 pixels, their colour (``BGR``, ``RGB``,
                ``GRAY``, ``NV12`` or ``I420``) and a box x1, y1, x2, y2 in frame pixels (None for
                the whole frame). A ``YuvImage`` may replace the pixels; the colour is then
                ignored. A head takes its backbone's outputs for each image.
            batch: The tensor's batch size, by default the number of images. Unused rows are zero.
        """
        batch_size = len(images) if batch is None else batch
        if not 0 < len(images) <= batch_size:
            raise ValueError(f"{len(images)} images for a batch of {batch_size}")
        tensor, geometries = self._encoder.encode(images, batch_size)
        feeds = tensor if self.features else {self.input.name: tensor}
        for spec in self._constants:
            shape = [self.batch if d < 0 else d for d in spec.shape]
            values = np.asarray(spec.constant, spec.dtype)
            constant = values.reshape(shape) if values.size == np.prod(shape) else values
            feeds[spec.name] = np.concatenate(
                [np.broadcast_to(constant, shape)] * max(1, batch_size // self.batch)
            )
        return feeds, geometries

    def shrink(self, images: Sequence[Image]) -> list[ResizedImage]:
        """Crops and resizes *images* and converts them to the model's colour, without normalising.

        encode() produces the same bytes from the results as from the originals, on any machine with
        this card. The results do not reference the original pixels.
        """
        small: list[ResizedImage] = self._encoder.shrink(images)
        return small

    def shrink_planes(self, image: Image) -> ResizedPlanes | None:
        """Crops and resizes a YUV frame into the planes that JPEG compresses; encode() accepts the
        result. Returns None if *image* or the model's input needs :meth:`shrink` instead."""
        planes: ResizedPlanes | None = self._encoder.shrink_planes(image)
        return planes

    def check(self, image: NDArray[Any]) -> None:
        """Raises InputMismatch unless *image* has the shape and dtype that shrink() produces."""
        self._encoder.check(image)

    def decode(
        self,
        outputs: Mapping[str, NDArray[Any]],
        geometries: Sequence[Geometry],
        *,
        score: float | None = None,
        iou: float | None = None,
        named: bool = True,
        raw_scores: bool = False,
    ) -> list[Value]:
        """Returns one value per image, in the order passed to encode().

        *score* and *iou* override the card's thresholds. Unless *named*, detections are labelled
        with their class numbers. With *raw_scores*, those of a YOLOX model get that attribute; see
        :meth:`Detector.raw_scores`. The outputs are read but not retained.
        Raises ModelInvalid if one of the card's outputs is missing or has an invalid shape, and
        InferFailed if NaN or infinity takes the place of a result.
        """
        roles = self.by_role(outputs)
        decode = self.card.decode
        count = len(geometries)
        if isinstance(decode, Raw):
            if outputs and all(map(_is_all_nan, outputs.values())):
                raise not_finite(self.card.name)
            return [_raw_of(outputs, i, count, geometry) for i, geometry in enumerate(geometries)]
        if isinstance(decode, Embed):
            embeddings = list(embed(roles["vector"], count, decode, self._widths.get("vector")))
            if not all(np.isfinite(embedding.vector).all() for embedding in embeddings):
                raise not_finite(self.card.name)
            return list(embeddings)

        if isinstance(decode, Classify):
            return list(self._classifications(roles, count, decode))

        assert self._detector is not None
        threshold = decode.score if score is None else score
        mappings = [geometry.mapping for geometry in geometries]
        name_of = self._name_of if named else str
        values: list[Value] = []
        for i, detected in enumerate(self._detector.detect(roles, mappings, threshold, iou)):
            if not len(detected.scores) and self._detector.may_hide_objects(roles, i, threshold):
                raise not_finite(self.card.name)
            detections = Detections(
                detected.boxes,
                detected.scores,
                detected.classes,
                tuple(map(name_of, detected.classes.tolist())),
                keypoints=self._detector.keypoints(roles, i, mappings[i], threshold, detected),
            )
            if raw_scores and isinstance(decode, YoloX):
                column = self._detector.raw_scores(roles, i, detected)
                detections = detections.with_attribute(RAW_SCORES, column)
            values.append(detections)
        return values

    def warn_of_unlabelled_classes(self, values: Sequence[Value]) -> None:
        """Logs what decode() would, for *values* from a process whose log nobody reads."""
        for value in values:
            if isinstance(value, Detections):
                for label_id in set(value.label_ids.tolist()):
                    self._name_of(label_id)

    def by_role(self, outputs: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
        """Returns the outputs by role, or all of them by name if there are no roles. Quantised
        outputs are converted to float32.

        Raises ModelInvalid if one of the card's outputs is missing.
        """
        if self._binding is None:
            self._binding = self._bind(outputs, {})
        roles = {}
        for role, name in self._binding.names.items():
            if name not in outputs:
                raise ModelInvalid(
                    f"{self.card.name}: the runtime returned no output {name!r}, only "
                    f"{', '.join(map(repr, outputs))}"
                )
            roles[role] = real_values(outputs[name], self._binding.quantisation.get(role))
        if roles:
            return roles
        quantisation = self._binding.quantisation
        return {
            name: real_values(array, quantisation[name]) if name in quantisation else array
            for name, array in outputs.items()
        }

    def _classifications(
        self, scores_by_head: Mapping[str, NDArray[Any]], count: int, decode: Classify
    ) -> list[Classification]:
        """Returns the first head's result for each of *count* images. If there are several heads,
        each result also holds those of all heads."""
        heads = {}
        for head, scores in scores_by_head.items():
            labels = self.card.heads.get(head, self._labels)
            heads[head] = list(classify(scores, count, decode, labels, self._widths.get(head)))
            if any(math.isnan(score) for result in heads[head] for score in result.scores):
                raise not_finite(self.card.name)
        first_head, *other_heads = heads.values()
        if not other_heads:
            return first_head

        heads_by_image = [
            {head: per_image[i] for head, per_image in heads.items()} for i in range(count)
        ]
        return [
            replace(classification, heads=image_heads)
            for classification, image_heads in zip(first_head, heads_by_image, strict=True)
        ]

    def _bind(self, tensors: Mapping[str, Any], metadata: Mapping[str, str]) -> Binding:
        """Binds roles to *tensors*, and checks their shapes against the card."""
        binding = bind_outputs(self.card, self.variant, tensors)
        for role, name in binding.inferred.items():
            log.info("%s: output %r has the role %r (inferred)", self.card.name, name, role)
        shapes = {role: tuple(tensors[name].shape) for role, name in binding.names.items()}
        self._check_labels(shapes, int(metadata.get("num_classes", 0)))
        if self._detector is not None:
            self._detector.check(shapes)
        else:
            for role, name in binding.names.items():
                if isinstance(tensors[name], TensorSpec):
                    self._widths[role] = math.prod(d or 0 for d in tensors[name].shape)
        return binding

    def _check_labels(self, shapes: Mapping[str, tuple[int | None, ...]], nms_classes: int) -> None:
        """Raises CardError if the card's labels do not fit outputs of *shapes*, given by role.

        *nms_classes* is the class count of the model's built-in NMS, or 0 if unknown.
        """
        decode = self.card.decode
        if isinstance(decode, Classify):
            for role, shape in shapes.items():
                count = math.prod(d or 0 for d in shape[1:])
                if count == 1:  # a 1-D output is one image's row
                    count = shape[0] or 0
                labels = self.card.heads.get(role, self.card.labels)
                label_counts = {1, 2} if count == 1 else {count} - {0}
                self._require_count(labels, label_counts, role)
            return

        counts: set[int] = set()
        if isinstance(decode, SsdAnchors | BoxesAndScores) and "scores" in shapes:
            box_count = max((d or 0 for d in shapes.get("boxes", ())[1:]), default=0)
            counts = {d for d in shapes["scores"][-2:] if d and d != box_count}  # in either order
            if decode.background is not None:
                counts |= {c - 1 for c in counts}
        elif isinstance(decode, YoloV5 | YoloV8 | YoloX) and "predictions" in shapes:
            other_columns = (4 if isinstance(decode, YoloV8) else 5) + extra_columns(decode)
            # boxes and columns may be transposed, so the labels may fit either dimension
            counts = {
                d - other_columns for d in shapes["predictions"][-2:] if d and d > other_columns
            }
        elif isinstance(decode, TflitePostprocess | DetectionOutput) and nms_classes:
            counts = {nms_classes, nms_classes - 1}
        likely_count = max(counts) if nms_classes and counts else 0
        self._require_count(self.card.labels, counts, "", likely_count)

    def _require_count(
        self, labels: Mapping[int, str], counts: set[int], head: str, likely_count: int = 0
    ) -> None:
        """Raises CardError unless *labels* fit one of the possible class *counts*.

        The message reports *likely_count*, or the smallest count if that is 0.
        """
        if not labels or not counts:
            return
        offset = self._class_offset
        out_of_range = any(not min(offset, 0) <= i < offset + max(counts) + 1 for i in labels)
        is_table = isinstance(self.card.document.labels, dict) and not self.card.heads
        is_plain_list = not is_table and set(labels) == set(range(len(labels)))
        if (is_plain_list and len(labels) not in counts) or out_of_range:
            key = f"labels.{head}" if self.card.heads else "labels"
            label_text = f"{len(labels)} names" if is_plain_list else f"the id {max(labels)}"
            raise CardError(
                f"{self.card.path}: {self.card.document.labels_file or key} has {label_text}, but "
                f"the model has {format_count(likely_count or min(counts), 'class', 'classes')}: "
                "do the labels belong to another model?"
            )

    def _name_of(self, label_id: int) -> str:
        """Returns a class's label, or its number if it has none. Warns once if other classes have
        labels.
        """
        name = self._labels.get(label_id)
        if name:
            return name
        if self._labels and label_id not in self._warned_class_ids:
            self._warned_class_ids.add(label_id)
            text = "%s: the model reports the class %d, which the card has no label for"
            log.warning(text, self.card.name, label_id)
        return str(label_id)


def _as_decoded(card: ModelCard, variant: Variant) -> tuple[ModelCard, Variant]:
    """Returns the card and variant for a model whose runtime decodes the boxes itself."""
    decoding = card.decode
    assert not isinstance(decoding, Classify | Embed | Raw)
    postprocess = TflitePostprocess(
        decoding.score, decoding.max_detections, decoding.class_offset, decoding.ignore
    )
    return replace(card, decode=postprocess), msgspec.structs.replace(variant, outputs={})


def _as_runtime_input(
    card: ModelCard, variant: Variant, declared: InputTensor, tensors: Sequence[TensorSpec]
) -> InputTensor:
    """Returns the card's input with the runtime's name, type and quantisation.

    For example, an OpenVINO IR of version 10 declares FP16 but takes float32.
    """
    by_name = [t for t in tensors if declared.name in (t.name, *t.aliases)]
    card_names = {other.name for v in card.variants for other in card.inputs_of(v) if other.name}
    unnamed = [t for t in tensors if not card_names & {t.name, *t.aliases}]
    matching = (by_name if declared.name else unnamed)[:1]
    if not matching:
        available = ", ".join(f"{t.name!r} {t.dtype} {list(t.shape)}" for t in tensors)
        raise CardError(
            f"{card.path}: the input {declared.name!r} is not in the file, it has {available}"
        )
    (tensor,) = matching

    is_integer = np.dtype(tensor.dtype).kind in "iu"
    quantisation = declared.quantisation or tensor.quantisation
    if is_integer and quantisation is None and declared.constant is None:
        quantisation = input_quantisation(card.file_of(variant))
    is_normalised = declared.mean is not None or declared.scale is not None
    if declared.constant is None and tensor.dtype != declared.dtype:
        if not is_integer and not tensor.dtype.startswith("float"):
            raise CardError(
                f"{card.path}: the input {tensor.name!r} has type {tensor.dtype}, which is not an "
                "image type"
            )
        if is_integer and is_normalised and quantisation is None:
            raise CardError(
                f"{card.path}: inputs: the model takes unnormalised {tensor.dtype} pixels; remove "
                "mean and scale"
            )

    return msgspec.structs.replace(
        declared,
        name=tensor.name,
        dtype=tensor.dtype,
        quantisation=quantisation if tensor.dtype in ("uint8", "int8") else None,
    )


def _check_normalisation(card: ModelCard, image: InputTensor, metadata: Mapping[str, str]) -> None:
    """Warns if a card passes unchanged pixels to an input for which they mean other values."""
    if image.quantisation is None or image.mean is not None or image.scale is not None:
        return
    decoder = str(type(card.decode).__struct_config__.tag)
    convention = convention_of(decoder, getattr(card.decode, "version", None))
    convention = convention or (UNIT if facts_of(metadata).yolo else None)
    real_range = input_range(image.dtype, image.quantisation, convention, image.channels)
    if not real_range.is_plain:
        _warn_once(
            f"{card.path}: {real_range}, but the card has no mean or scale, so the model sees "
            "wrong values and loses accuracy; it probably needs "
            f"{real_range.normalisation} under [[inputs]]"
        )


def _check_columns(card: ModelCard, metadata: Mapping[str, str]) -> None:
    """Warns if a card decodes the box centres of an RT-DETR as corners."""
    has_corners = isinstance(card.decode, YoloNmsFree) and card.decode.columns is None
    if has_corners and metadata.get("head") == RT_DETR_HEAD:
        _warn_once(
            f"{card.path}: the model is an RT-DETR, whose boxes this card decodes wrongly; delete "
            "the card, and run edgesdk models add again"
        )


def _check_keypoints(card: ModelCard, variant: Variant, spec: IOSpec) -> None:
    """Warns if the model has key points that will not be reported."""
    if card.keypoints and spec.decoded:
        _warn_once(f"{card.path}: the runtime of {variant.file} reports boxes without key points")
    elif not card.keypoints and isinstance(card.decode, YoloV5 | YoloV8 | YoloNmsFree):
        metadata = {**ultralytics_sidecar(card.file_of(variant)), **spec.metadata}
        if shape := facts_of(metadata).keypoints:
            _warn_once(
                f"{card.path}: the model's key points are discarded; to report them, add "
                f"keypoints = {list(shape)} under [decode]"
            )


@lru_cache(maxsize=256)  # a model is loaded on each device, and again after it was unused
def _warn_once(message: str) -> None:
    log.warning("%s", message)


def _is_all_nan(array: NDArray[Any]) -> bool:
    # The first value spares an ordinary output the scan.
    return array.size > 0 and math.isnan(array.flat[0]) and bool(np.isnan(array).all())


def _raw_of(
    outputs: Mapping[str, NDArray[Any]], index: int, count: int, geometry: Geometry
) -> RawOutputs:
    """Returns the outputs of image *index* of *count*. One without a batch axis is not sliced."""
    arrays = {}
    for name, array in outputs.items():
        is_batched = count != 1 and array.ndim > 0 and array.shape[0] >= count
        arrays[name] = array[index : index + 1] if is_batched else array
    return RawOutputs(arrays, astuple(geometry))
