"""Provides test images for a model, and compares the detections of two runs.

Raw outputs are weak evidence. Scores are tiny beside the coordinates that share their tensor, and a
detector with built-in NMS returns the same empty result for any input without objects.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import CardError
from edgesdk.models.card import ModelCard
from edgesdk.models.codec import Codec
from edgesdk.models.preprocess import Geometry
from edgesdk.values import Detections

MAX_INPUT_BYTES = 64 << 20
# The test figures are also drawn this many times smaller, since some detectors find only those.
SHRINK_FACTORS = (3, 6)
_LOWEST_SCORE = 1e-6  # probes are decoded far below any card's threshold
_COMPARED = 20  # the best detections; lower ones may fall to either side of max_detections
_SAME_OBJECT = 0.4  # IoU; NMS may keep either of two boxes that overlap by its threshold


@dataclass(frozen=True)
class ProbeBox:
    """Holds one detection in a test image. *box* is x1, y1, x2, y2 as fractions of its sides."""

    label_id: int
    score: float
    box: tuple[float, float, float, float]


def probe_boxes(
    codec: Codec, outputs: Mapping[str, NDArray[Any]], geometries: Sequence[Geometry]
) -> list[list[ProbeBox]]:
    """Decodes a detector's *outputs* at a very low threshold: each image's boxes, best first."""
    images = []
    # At this threshold every class appears, including those that the card does not name.
    decoded = codec.decode(outputs, geometries, score=_LOWEST_SCORE, named=False)
    for detections, geometry in zip(decoded, geometries, strict=True):
        assert isinstance(detections, Detections)
        boxes = detections.boxes / np.tile([geometry.frame_width, geometry.frame_height], 2)
        rows = zip(
            detections.label_ids.tolist(),
            detections.scores.tolist(),
            boxes.round(4).tolist(),
            strict=True,
        )
        images.append([ProbeBox(i, float(f"{score:.4g}"), tuple(box)) for i, score, box in rows])
    return images


def unmatched(
    boxes: Sequence[ProbeBox], others: Sequence[ProbeBox], *, min_score: float, tolerance: float
) -> list[ProbeBox]:
    """Returns those of the best of *boxes*, from the score *min_score*, that *others* lacks.

    A match has the same class, overlaps, and scores lower by at most *tolerance* and at most half.
    """
    return [
        box
        for box in boxes[:_COMPARED]
        if box.score >= min_score
        and not any(
            other.label_id == box.label_id
            and other.score >= max(box.score - tolerance, box.score / 2)
            and same_object(box.box, other.box)
            for other in others
        )
    ]


def same_object(a: Sequence[float], b: Sequence[float], min_iou: float = _SAME_OBJECT) -> bool:
    """Returns whether two boxes, x1, y1, x2, y2, overlap enough to show one object."""
    width, height = (max(0.0, min(a[i + 2], b[i + 2]) - max(a[i], b[i])) for i in (0, 1))
    areas = sum((box[2] - box[0]) * (box[3] - box[1]) for box in (a, b))
    return a == b or width * height > min_iou * (areas - width * height)


def golden_image(width: int, height: int) -> NDArray[np.uint8]:
    """Draws an image ``[height, width, 3]`` with integer arithmetic, so that it is equal on every
    machine.

    It shows two figures in front of a wall, which some person detectors detect.
    """
    y, x = np.mgrid[0:height, 0:width].astype(np.int64)
    # Coordinates in thousandths of the image.
    v = y * 1000 // max(1, height)
    u = x * 1000 // max(1, width)
    texture = (x * x * 7 + y * y * 13 + x * y * 3) % 23
    wall = np.where(v < 700, 190 - v // 20, 110 - v // 30) + texture
    image = np.stack([wall, wall, wall], axis=-1)
    for centre in (300, 680):
        for part, colour in _figure(u - centre, v):
            image[part] = np.array(colour) + (texture[part] * 3 // 5)[:, None]
    return _box_blur(np.clip(image, 0, 255), max(1, width // 60) | 1).astype(np.uint8)


def distant_image(width: int, height: int, distance: int) -> NDArray[np.uint8]:
    """Draws :func:`golden_image` *distance* times smaller, in the middle of an image of the same
    size. Some detectors take the figures for people only when they are small.
    """
    small_width = max(1, width // distance)
    small_height = max(1, height // distance)
    left = (width - small_width) // 2
    top = (height - small_height) // 2
    margins = (top, height - small_height - top), (left, width - small_width - left), (0, 0)
    return np.pad(golden_image(small_width, small_height), margins, "edge")


def _figure(
    u: NDArray[np.int64], v: NDArray[np.int64]
) -> list[tuple[NDArray[np.bool_], tuple[int, int, int]]]:
    """Masks and colours of a standing figure around u = 0, in thousandths of the image."""
    distance = abs(u)
    head = u**2 * 3600 + (v - 120) ** 2 * 1296 < 4665600
    neck = (distance < 14) & (v > 160) & (v < 200)
    torso = (distance * 1000 < 76000 - abs(v - 310) * 96) & (v > 190) & (v < 480)
    arms = (abs(distance * 100 - 9200 - (v - 210) * 6) < 1800) & (v > 210) & (v < 490)
    legs = (abs(distance * 100 - 3600 - (v - 480) * 3) < 2900) & (v >= 480) & (v < 840)
    shoes = (abs(distance - 48) < 36) & (v >= 820) & (v < 860)
    return [
        (head, (190, 150, 125)),
        (neck, (180, 140, 115)),
        (torso, (45, 60, 110)),
        (arms, (45, 60, 105)),
        (legs, (40, 40, 48)),
        (shoes, (20, 20, 20)),
    ]


def _box_blur(image: NDArray[np.int64], size: int) -> NDArray[np.int64]:
    """A box filter of *size*, odd, in integers."""
    half = size // 2
    padded = np.pad(image, ((half + 1, half), (half + 1, half), (0, 0)), "edge")
    sums = padded.cumsum(0).cumsum(1)
    added = sums[size:, size:] - sums[:-size, size:] - sums[size:, :-size] + sums[:-size, :-size]
    blurred: NDArray[np.int64] = added // (size * size)
    return blurred


def input_image(card: ModelCard, width: int, height: int) -> NDArray[np.uint8]:
    """Returns the golden input of *card* in RGB: its .npy file, or the generated image.

    :raises CardError: the file is not an array ``[h, w, 3]`` of uint8, or too large.
    """
    golden = card.document.golden
    if golden is None or golden.input is None:
        return golden_image(width, height)
    path = card.path.parent / golden.input
    try:
        if path.stat().st_size > MAX_INPUT_BYTES or not path.is_file():
            raise CardError(
                f"{card.path}: golden.input: larger than {MAX_INPUT_BYTES >> 20} MiB, or not a file"
            )
        array: NDArray[np.uint8] = np.load(path, allow_pickle=False)
    except (OSError, ValueError, EOFError) as e:
        raise CardError(f"{card.path}: golden.input: {golden.input!r}: {e}") from None
    if array.dtype != np.uint8 or array.ndim != 3 or array.shape[2] != 3 or array.size == 0:
        raise CardError(f"{card.path}: golden.input: expected uint8 [height, width, 3], RGB")
    return np.ascontiguousarray(array)
