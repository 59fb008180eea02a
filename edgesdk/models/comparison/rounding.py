"""Decides whether two sessions of one floating-point file differ by more than rounding."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import InferFailed
from edgesdk.inference import Session, Tensors
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Classify, Embed, Raw, Variant
from edgesdk.models.codec import Codec
from edgesdk.models.comparison.quantised import VISIBLE_SCORE
from edgesdk.models.comparison.tally import CONFIDENT_SCORE
from edgesdk.models.validation.batch_check import probe_inputs
from edgesdk.models.validation.probe import (
    SHRINK_FACTORS,
    ProbeBox,
    distant_image,
    golden_image,
    probe_boxes,
    same_object,
)
from edgesdk.models.validation.verify import BUILT_IN_NMS

_SCORE_TOLERANCE = 0.15
_COMPARED_BOXES = 20
_MAX_UNMATCHED_SHARE = 0.25  # in a crowd, rounding changes which boxes survive NMS
# Without any object, a device is blind if its best score is a small fraction of the CPU's.
_FAINT_SCORE = 0.005
_BLIND_FRACTION = 0.2
# The limit of an output's RMS error is this fraction of its RMS value, plus the absolute part.
_RELATIVE_ERROR = 0.1
_ABSOLUTE_ERROR = 1e-3
_FLOAT16_MAX = 65504
_FAINT_CONTRAST = 0.125  # of the drawing that confirms a fault on a blank image
_NOT_FINITE = "is not finite"


class ImageResult(NamedTuple):
    """The outputs for one image by role, and a detector's boxes, best first."""

    outputs: Tensors
    boxes: list[ProbeBox] | None


class SessionDifference(NamedTuple):
    """Holds a *fault*, or "". It *is_conclusive* unless a detector has found no object."""

    fault: str
    is_conclusive: bool


def compare_sessions(
    card: ModelCard, variant: Variant, on_cpu: Session, on_device: Session, *, is_strict: bool
) -> SessionDifference:
    """Returns how *on_device* differs from *on_cpu* on the test images. Raises EdgeError.

    *is_strict* suits a device that can still use float32, where a false alarm costs only speed.
    """
    cpu_codec = Codec(card, variant, on_cpu.describe())
    device_codec = Codec(card, variant, on_device.describe())
    is_conclusive = False

    def fault_on(image: Any) -> str:
        nonlocal is_conclusive
        try:
            expected = run_image(cpu_codec, on_cpu, image)
        except InferFailed:  # a model may divide by the contrast of a blank image
            return ""
        actual = run_image(device_codec, on_device, image)

        boxes = expected.boxes
        if boxes is None or best_score(boxes) >= _compared_score(card, boxes, is_strict):
            is_conclusive = True

        fault = _output_fault(card, expected, actual, is_strict)
        if not fault and expected.boxes is not None and actual.boxes is not None:
            fault = _detection_fault(card, expected.boxes, actual.boxes, is_strict)
        return fault

    for image in comparison_images(cpu_codec):
        fault = fault_on(image)
        # Normalising a blank image magnifies the CPU's own rounding, so its values prove nothing.
        if fault and not fault.endswith(_NOT_FINITE) and cpu_codec.features is None:
            pixels, colour, _ = image
            if pixels.min() == pixels.max():
                fault = fault_on((_with_faint_drawing(pixels), colour, None))
        if fault:
            return SessionDifference(fault, True)
    return SessionDifference("", is_conclusive)


def best_score(boxes: Sequence[ProbeBox]) -> float:
    return boxes[0].score if boxes else 0.0


def _with_faint_drawing(blank: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Returns an image ``[height, width, 3]`` that is nearly as dark or as bright as *blank*."""
    height, width, _ = blank.shape
    blend = (1 - _FAINT_CONTRAST) * blank + _FAINT_CONTRAST * golden_image(width, height)
    return blend.astype(np.uint8)


def comparison_images(codec: Codec) -> Iterator[Any]:
    yield from probe_inputs(codec)
    if codec.features is None:
        for distance in SHRINK_FACTORS:
            yield distant_image(*codec.size, distance), "RGB", None


def run_image(codec: Codec, session: Session, image: Any) -> ImageResult:
    feeds, geometries = codec.encode([image], codec.batch)
    outputs = session.infer(feeds)
    if isinstance(codec.card.decode, Classify | Embed | Raw):
        codec.decode(outputs, geometries)
        return ImageResult(codec.by_role(outputs), None)
    return ImageResult(codec.by_role(outputs), probe_boxes(codec, outputs, geometries)[0])


def _output_fault(
    card: ModelCard, expected: ImageResult, actual: ImageResult, is_strict: bool
) -> str:
    if "count" in expected.outputs and expected.boxes is not None:
        return ""  # the rows beyond the count may hold anything

    for role, reference in expected.outputs.items():
        output = actual.outputs.get(role)
        if output is None or output.shape != reference.shape:
            continue  # its size depends on data
        # Minus infinity is what float16 makes of the large negative number in a mask.
        if is_strict and (reference < np.inf).all() and not (output < np.inf).all():
            return f"its output {role!r} {_NOT_FINITE}"
        if reference.dtype.kind != "f" and not is_strict:
            continue  # a near tie changes an index by any amount
        if expected.boxes is not None:
            may_be_blank = role == "classes" or _has_threshold(card, expected.boxes)
            if not may_be_blank and _is_blank(reference, output):
                return f"its output {role!r} is constant"
            continue  # rounding reorders a detector's rows, so its boxes are compared instead

        if isinstance(card.decode, Raw) and not is_strict:  # this may be a detector too
            reference = np.sort(reference, axis=None)
            output = np.sort(output, axis=None)
        if not _is_close(reference.astype(np.float64), output.astype(np.float64)):
            return f"its output {role!r} differs from the CPU's"
    return ""


def _has_threshold(card: ModelCard, expected: list[ProbeBox]) -> bool:
    """Returns whether the model may drop low scores itself, judged by the CPU's boxes."""
    has_faint_box = bool(expected) and expected[-1].score < _FAINT_SCORE
    return isinstance(card.decode, BUILT_IN_NMS) and not has_faint_box


def _is_blank(reference: NDArray[Any], output: NDArray[Any]) -> bool:
    """Returns whether a detector's *output* has only one value, although *reference* varies."""
    if not output.size or not np.isfinite(reference).all():
        return False
    return bool(output.min() == output.max() and np.ptp(reference) > VISIBLE_SCORE)


def _is_close(reference: NDArray[Any], output: NDArray[Any]) -> bool:
    is_compared = np.isfinite(reference) & (reference > -_FLOAT16_MAX)
    if not is_compared.any():
        return True
    error = np.sqrt(np.mean((output[is_compared] - reference[is_compared]) ** 2))
    magnitude = np.sqrt(np.mean(reference[is_compared] ** 2))
    return bool(error <= _RELATIVE_ERROR * magnitude + _ABSOLUTE_ERROR)


def _compared_score(card: ModelCard, expected: list[ProbeBox], is_strict: bool) -> float:
    """Returns the score from which the CPU's boxes *expected* need a match."""
    return VISIBLE_SCORE if is_strict and not _has_threshold(card, expected) else CONFIDENT_SCORE


def _detection_fault(
    card: ModelCard, expected: list[ProbeBox], actual: list[ProbeBox], is_strict: bool
) -> str:
    # Built-in NMS has a threshold, and rounding may take a low score across it.
    has_nms = _has_threshold(card, expected)
    cpu_best = best_score(expected)
    device_best = best_score(actual)
    if cpu_best < VISIBLE_SCORE and not is_strict:
        return ""  # without an object, only the cheap change to float32 is justified
    if not has_nms and cpu_best >= _FAINT_SCORE and device_best < _BLIND_FRACTION * cpu_best:
        return f"its best score is {device_best:.2g}, and the CPU's is {cpu_best:.2g}"

    min_score = _compared_score(card, expected, is_strict)
    tolerance = _SCORE_TOLERANCE if is_strict else 2 * _SCORE_TOLERANCE
    for verb, boxes, others in (("misses", expected, actual), ("invents", actual, expected)):
        compared = [box for box in boxes[:_COMPARED_BOXES] if box.score >= min_score]
        unmatched = [box for box in compared if not _has_match(box, others, tolerance)]
        if others and len(others) == getattr(card.decode, "max_detections", 0):
            # The match may have been cut off.
            unmatched = [box for box in unmatched if box.score - tolerance > others[-1].score]
        if len(unmatched) > _MAX_UNMATCHED_SHARE * len(compared):
            return f"compared with the CPU, it {verb} {len(unmatched)} of {len(compared)} objects"
    return ""


def _has_match(box: ProbeBox, others: Sequence[ProbeBox], tolerance: float) -> bool:
    for other in others:
        # Rounding may tip an uncertain object into another class.
        fits_class = other.label_id == box.label_id or box.score < CONFIDENT_SCORE
        if fits_class and other.score >= box.score - tolerance and same_object(box.box, other.box):
            return True
    return False
