"""Shows a marked object to the detector at several sizes and orientations.

With regions, the detector sees each object at changing sizes, and its class scores change too.
Mirrored views stand for objects that travel the other way.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.regions.mosaic_images import BLANK
from edgesdk.models.corrections.classes import MIN_CANDIDATE_SCORE, RAW_SCORES, relative_size
from edgesdk.models.postprocess.boxes import overlaps
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.values import Detections

MIRRORINGS = ((-1, 1), (1, -1), (-1, -1))
"""The directions of x and y in the views other than the upright one."""

# The object's size in input pixels, and its surroundings in multiples of that. The first view is
# the whole frame, and the next two are like the patches of a mosaic.
_SCALES = ((np.inf, np.inf), (40, 0.3), (64, 0.3), (100, 1.0), (180, 1.0))
_SAME_OBJECT_IOU = 0.55  # boxes that are drawn by hand are loose
_OPTIONS = (("score", MIN_CANDIDATE_SCORE), (RAW_SCORES, True))


def views_of(
    model: LoadedModel,
    image: NDArray[np.uint8],
    box: NDArray[Any],
    directions: tuple[int, int] = (1, 1),
) -> list[Detections]:
    """Returns for each size the detections of the object in *box*, with their raw scores.

    *image* is BGR. All boxes are in its pixels, and the detections have *box* itself.
    """
    height, width = image.shape[:2]
    input_width, input_height = model.card.input_size
    object_size = relative_size(box, width) * width

    views = []
    for size, surroundings in _SCALES:
        padded = box + np.array([-1, -1, 1, 1]) * max(1.0, surroundings * object_size)
        left, top, right, bottom = padded.clip(0, (width, height) * 2).astype(int).tolist()
        scale = min(size / object_size, input_width / (right - left), input_height / (bottom - top))
        patch_size = max(1, round((right - left) * scale)), max(1, round((bottom - top) * scale))
        patch = cv2.resize(image[top:bottom, left:right], patch_size)

        canvas = np.full((input_height, input_width, 3), BLANK, np.uint8)
        canvas[: patch_size[1], : patch_size[0]] = patch[:: directions[1], :: directions[0]]
        corners = (box.reshape(2, 2) - (left, top)) * scale
        corners = np.where(np.array(directions) < 0, patch_size - corners[::-1], corners)

        inputs, geometries = model.encode([ImageRegion(canvas, "BGR")])
        (detections,) = model.decode(model.infer(inputs), geometries, _OPTIONS)
        iou, _ = overlaps(corners.ravel(), detections.boxes)
        on_object = detections.select(iou > _SAME_OBJECT_IOU)
        views.append(replace(on_object, boxes=np.tile(box, (len(on_object), 1))))
    return views
