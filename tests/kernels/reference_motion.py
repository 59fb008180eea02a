"""Implements the motion kernels with NumPy and OpenCV."""

from __future__ import annotations

from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
SQUARE = np.ones((3, 3), np.uint8)


def shrink(
    plane: Array, size: tuple[int, int], oversampling: int, levels: Array | None, *, median: bool
) -> Array:
    subsampled_size = (oversampling * size[0], oversampling * size[1])
    pixels = cv2.resize(plane, subsampled_size, interpolation=cv2.INTER_NEAREST)
    if median:
        pixels = cv2.medianBlur(pixels, 3)
    small = cv2.resize(pixels, size, interpolation=cv2.INTER_AREA)
    return small if levels is None else cv2.LUT(small, levels)


def row_medians(grey: Array) -> Array:
    middle = grey.shape[1] // 2
    return np.partition(grey, middle, axis=1)[:, middle].copy()


def lighting(grey: Array, medians: Array, mask: Array | None) -> tuple[float, float]:
    image = np.subtract(grey, medians[:, None], dtype=np.float32)
    return cv2.mean(grey, mask)[0], cv2.norm(image, cv2.NORM_L1, mask)


def normalise(grey: Array, medians: Array, gain: float) -> Array:
    image = np.subtract(grey, medians[:, None], dtype=np.float32)
    return np.clip(image * gain + 128, 0, 255).astype(np.uint8)


def find_changes(grey: Array, reference: Array, ignored: Array) -> tuple[Array, int]:
    difference = grey.astype(np.float32) - reference
    samples = difference[::4, ::4][~ignored[::4, ::4]]
    if not len(samples):
        return np.zeros(grey.shape, np.bool_), 0

    exposure_shift = float(np.median(samples))
    noise = float(np.median(np.abs(samples - exposure_shift)))
    threshold = min(max(12.0, 6.0 * noise), 24.0)
    changed = np.abs(difference - exposure_shift) > threshold
    return changed, cv2.countNonZero(cv2.dilate((changed & ~ignored).view(np.uint8), SQUARE))


def blob_boxes(cells: Array, min_cells: int) -> list[tuple[int, ...]]:
    count, labels, stats, _ = cv2.connectedComponentsWithStats(cv2.dilate(cells, SQUARE))
    cell_counts = np.bincount(labels[cells > 0], minlength=count)
    boxes = stats[1:, :4][cell_counts[1:] >= min_cells]  # the label 0 is the background
    boxes[:, 2:] += boxes[:, :2]
    return list(map(tuple, boxes.tolist()))


def find_objects(mask: Array, min_area: float) -> tuple[list[tuple[float, ...]], Array, int]:
    solid = cv2.morphologyEx(mask, cv2.MORPH_OPEN, np.ones((2, 2), np.uint8))
    if cv2.countNonZero(mask) <= min_area:
        return [], solid, 0

    solid_count, _, stats, centres = cv2.connectedComponentsWithStats(solid)
    blobs = np.column_stack([centres, stats[:, cv2.CC_STAT_AREA]])[1:]
    blobs = blobs[blobs[:, 2] > min_area]
    return list(map(tuple, blobs.tolist())), solid, cv2.connectedComponents(mask)[0] - solid_count


def affected_boxes(cells: Array, area: tuple[int, ...], boxes: Array, share: float) -> Array:
    rows, columns = cells.shape
    left, top, right, bottom = area
    cell_size = np.array([(right - left) / columns, (bottom - top) / rows] * 2)
    cell_boxes = (boxes - np.array([left, top] * 2)) / cell_size
    np.ceil(cell_boxes[:, 2:], out=cell_boxes[:, 2:])  # the cast rounds the starts down
    x1, y1, x2, y2 = np.clip(cell_boxes, 0, [columns, rows] * 2).astype(int).T

    integral = cv2.integral(cells)
    moving_cells = integral[y2, x2] - integral[y1, x2] - integral[y2, x1] + integral[y1, x1]
    return np.asarray(moving_cells > share * (x2 - x1) * (y2 - y1))
