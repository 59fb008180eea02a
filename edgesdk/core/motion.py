"""Binds the motion kernels, which work on small grey copies of frames.

Copies are uint8 ``[rows, columns]``, and masks have the same shape and hold 0 or 1. All functions
raise ValueError for an array of another shape, or one that is not C-contiguous.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.images import ImagePlanes
from edgesdk.core.memory import check_sizes, dense, scratch

Pixels = NDArray[np.uint8]
Mask = NDArray[np.uint8] | NDArray[np.bool_]

_BYTES = ffi.typeof("uint8_t[]")
_DOUBLES = ffi.typeof("double[]")
_BLOBS = ffi.typeof("edge_blob *")
_LIGHTING = ffi.typeof("edge_lighting *")
_INTEGER = ffi.typeof("int32_t *")
_LEVELS = 256
_SUBJECT = "a grey copy"


class Lighting(NamedTuple):
    """Holds the *medians* of a copy's rows, the mean level of its counted pixels, and the sum of
    their distances from the medians."""

    medians: Pixels
    brightness: float
    contrast: float


class ChangeRule(NamedTuple):
    """Holds the fields of an ``edge_change_rule``."""

    noise_factor: float
    min_difference: float
    max_difference: float
    sample_step: int


class Blob(NamedTuple):
    """Holds the centroid and the area of a connected group of cells."""

    x: float
    y: float
    area: int


def shrink(
    plane: Pixels, size: tuple[int, int], oversampling: int, levels: Pixels | None, *, median: bool
) -> Pixels:
    """Returns a copy of *plane*, which may have any strides, with the width and height *size*.

    Each pixel is the mean of 2 or 4 (*oversampling*) samples per side, mapped by *levels*
    ``[256]``. With *median*, the samples first pass a 3x3 median filter.
    """
    image = ImagePlanes.of_pixels(plane, "GRAY")
    width, height = size
    copy = np.empty((height, width), np.uint8)
    table = _bytes(levels, (_LEVELS,))
    memory = _scratch((oversampling * width, oversampling * height))
    code = lib.edge_grey_shrink(
        [image.fields], size, oversampling, median, table, _bytes(copy, copy.shape), *memory
    )
    check_sizes(code, _SUBJECT)
    return copy


def measure_lighting(grey: Pixels, counted: tuple[Mask, Pixels] | None = None) -> Lighting:
    """Measures all of *grey*, or the part that *counted* gives: a mask, and its rows' medians."""
    shape = grey.shape
    mask, medians = counted or (None, np.empty(len(grey), np.uint8))
    sums = ffi.new(_LIGHTING)
    code = lib.edge_grey_measure(
        shape[::-1], _bytes(grey, shape), _bytes(mask, shape), _bytes(medians, shape[:1]), sums
    )
    check_sizes(code, _SUBJECT)
    return Lighting(medians, sums.brightness / max(sums.count, 1), sums.contrast)


def normalise(grey: Pixels, medians: Pixels, gain: float) -> Pixels:
    """Returns ``(grey - medians) * gain + 128``, with one median per row."""
    shape = grey.shape
    image = np.empty(shape, np.uint8)
    code = lib.edge_grey_normalise(
        shape[::-1], _bytes(grey, shape), _bytes(medians, shape[:1]), gain, _bytes(image, shape)
    )
    check_sizes(code, _SUBJECT)
    return image


def compare(
    grey: Pixels, reference: Pixels, watched: Mask | None, sensitivity: float
) -> tuple[Pixels, int]:
    """Marks and counts the *watched* pixels that differ by more than *sensitivity* levels."""
    shape = grey.shape
    changed = np.empty(shape, np.uint8)
    inputs = _bytes(grey, shape), _bytes(reference, shape), _bytes(watched, shape)
    limit = int(min(sensitivity, _LEVELS - 1))
    count = lib.edge_grey_compare(shape[::-1], *inputs, limit, _bytes(changed, shape))
    return changed, check_sizes(count, _SUBJECT)


def find_changes(
    grey: Pixels, reference: Pixels, ignored: Mask | None, rule: ChangeRule
) -> tuple[Pixels, int]:
    """Marks the cells that differ by more than noise and exposure explain. Also returns the number
    of cells that touch a changed one which is not *ignored*."""
    shape = grey.shape
    grid = shape[::-1]
    changed = np.empty(shape, np.uint8)
    inputs = _bytes(grey, shape), _bytes(reference, shape), _bytes(ignored, shape)
    count = lib.edge_motion_changes(grid, *inputs, [rule], _bytes(changed, shape), *_scratch(grid))
    return changed, check_sizes(count, _SUBJECT)


def blob_boxes(cells: Mask, ignored: Mask | None, min_cells: int) -> list[tuple[int, ...]]:
    """Returns x1, y1, x2, y2 of each group of *min_cells* or more *cells* that are not *ignored*.
    The cells are dilated by one, which joins those that are close, and widens the boxes."""
    shape = cells.shape
    grid = shape[::-1]
    memory, size = _scratch(grid)
    count = lib.edge_motion_blobs(
        grid, _bytes(cells, shape), _bytes(ignored, shape), min_cells, memory, size
    )
    return [(blob.x1, blob.y1, blob.x2, blob.y2) for blob in _blobs_in(memory, count)]


def find_objects(
    changed: Mask, foreground: Pixels, min_area: float
) -> tuple[list[Blob], Pixels, int]:
    """Opens the *changed* part of *foreground* (0 or 255) by 2x2 pixels, and returns its blobs of
    more than *min_area*. If there are any, the other two results are valid: the opened mask, and
    the number of specks that the opening has removed."""
    shape = changed.shape
    grid = shape[::-1]
    solid = np.empty(shape, np.uint8)
    specks = ffi.new(_INTEGER)
    inputs = _bytes(changed, shape), _bytes(foreground, shape)
    memory, size = _scratch(grid)
    count = lib.edge_motion_objects(
        grid, *inputs, min_area, _bytes(solid, shape), specks, memory, size
    )
    blobs = [Blob(blob.x, blob.y, blob.area) for blob in _blobs_in(memory, count)]
    return blobs, solid, specks[0]


def affected_boxes(
    cells: Mask, area: Sequence[float], boxes: NDArray[Any], share: float
) -> NDArray[np.bool_]:
    """Marks each of *boxes* ``[n, 4]`` in which more than *share* of the *cells* are set. The cells
    span the box *area*."""
    boxes = dense(boxes, np.float64)
    count = len(boxes)
    if boxes.shape != (count, 4) or len(area) != 4:
        raise ValueError(f"boxes need four coordinates, not {boxes.shape} in {area}")

    shape = cells.shape
    affected = np.empty(count, np.bool_)
    inputs = _bytes(cells, shape), area, ffi.from_buffer(_DOUBLES, boxes)
    code = lib.edge_motion_affects(shape[::-1], *inputs, count, share, _bytes(affected, (count,)))
    check_sizes(code, _SUBJECT)
    return affected


def _bytes(array: NDArray[Any] | None, shape: tuple[int, ...]) -> Any:
    """Returns a kernel's argument for an *array* of bytes that must have *shape*, or NULL."""
    if array is None:
        return ffi.NULL
    if array.shape != shape or array.itemsize != 1:
        raise ValueError(f"expected bytes {shape}, not {array.shape} of {array.dtype}")
    return ffi.from_buffer(_BYTES, array)


def _scratch(grid: Sequence[int]) -> tuple[Any, int]:
    width, height = grid
    spare = lib.EDGE_GRID_SPARE
    return scratch(lib.EDGE_GRID_SCRATCH * (width + spare) * (height + spare))


def _blobs_in(memory: Any, count: int) -> Any:
    return ffi.cast(_BLOBS, memory)[0 : check_sizes(count, _SUBJECT)]
