"""Decodes the key points that follow the box and the scores in a pose model's rows."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.boxes import FrameMapping


def decode_keypoints(
    points: NDArray[Any],
    boxes: NDArray[Any],
    normalised: bool | None,
    size: tuple[int, int],
    mapping: FrameMapping,
) -> NDArray[np.float32]:
    """Returns float32 ``[n, k, 3]``: x, y in frame pixels, clipped to the frame, and confidence.

    *points* is the model's ``[n, k, 2]`` or ``[n, k, 3]``, and *boxes* its numbers for the same
    rows. *normalised* is the card's key, and *size* the input's width and height. A point that is
    not finite becomes ``0, 0, 0``.
    """
    decoded = np.ones((*points.shape[:2], 3), np.float32)
    if not len(points):
        return decoded
    is_finite = np.isfinite(points).all(axis=2)
    positions = np.where(is_finite[..., None], points[..., :2], 0).astype(np.float64)
    if normalised is None:  # an export may normalise its boxes only
        normalised = bool(boxes.max() <= 2 and np.median(positions) <= 2)
    frame_size, origin, step = mapping
    if normalised:
        positions *= size
    decoded[..., :2] = np.clip(positions * step + origin, 0, frame_size)
    if points.shape[2] == 3:
        decoded[..., 2] = np.clip(points[..., 2], 0, 1)
    decoded[~is_finite] = 0
    return decoded
