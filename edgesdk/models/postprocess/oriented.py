"""Suppresses duplicates among oriented boxes.

It decides as Ultralytics does, whose models and thresholds these are: by ProbIoU (Llerena et al.
2021, "Gaussian bounding boxes and probabilistic intersection-over-union") and Fast NMS (Bolya et
al. 2019, "YOLACT"), in which a suppressed box still suppresses weaker ones.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

_BLOCK = 256  # boxes that are compared at once, which bounds the memory
_EPSILON = 1e-9
_UNIFORM_VARIANCE = 1 / 12  # of a side of length 1


def suppress_oriented(
    boxes: NDArray[Any], classes: NDArray[Any] | None, iou: float, limit: int
) -> NDArray[np.intp]:
    """Returns the positions of the first *limit* boxes that overlap no earlier one of their class
    by more than *iou*.

    *boxes* is ``[n, 5]``, by descending score: centre and size in pixels, and the angle in radians.
    Without *classes*, all boxes are compared.
    """
    gaussians = _as_gaussians(boxes.astype(np.float64))
    positions = np.arange(len(boxes))

    survivors = positions[:0]
    for start in range(0, len(boxes), _BLOCK):
        block = positions[start : start + _BLOCK]
        earlier = positions[: block[-1], None]
        is_duplicate = _probabilistic_iou(gaussians[:, earlier], gaussians[:, None, block]) > iou
        is_duplicate &= earlier < block
        if classes is not None:
            is_duplicate &= classes[earlier] == classes[block]

        survivors = np.concatenate([survivors, block[~is_duplicate.any(axis=0)]])
        if len(survivors) >= limit:
            break
    return survivors[:limit]


def _as_gaussians(boxes: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns ``[5, n]``: the mean's x and y, the variances of x and y, and their covariance."""
    x, y, width, height, angle = boxes.T
    along = width**2 * _UNIFORM_VARIANCE
    across = height**2 * _UNIFORM_VARIANCE
    cos = np.cos(angle)
    sin = np.sin(angle)

    variance_x = along * cos**2 + across * sin**2
    variance_y = along * sin**2 + across * cos**2
    return np.stack([x, y, variance_x, variance_y, (along - across) * cos * sin])


def _probabilistic_iou(first: NDArray[Any], second: NDArray[Any]) -> NDArray[Any]:
    """Returns one minus the Hellinger distance of Gaussians, whose further axes broadcast."""
    dx, dy = first[:2] - second[:2]
    mean_covariance = (first[2:] + second[2:]) / 2
    variance_x, variance_y, covariance = mean_covariance
    determinant = _determinant(mean_covariance)

    mahalanobis = (variance_y * dx**2 - 2 * covariance * dx * dy + variance_x * dy**2) / determinant
    shape_ratio = determinant / np.sqrt(_determinant(first[2:]) * _determinant(second[2:]))
    bhattacharyya = np.maximum(mahalanobis / 8 + np.log(shape_ratio) / 2, 0)
    return np.asarray(1 - np.sqrt(1 - np.exp(-bhattacharyya)))


def _determinant(covariances: NDArray[Any]) -> NDArray[Any]:
    variance_x, variance_y, covariance = covariances
    return np.asarray(np.maximum(variance_x * variance_y - covariance**2, _EPSILON))
