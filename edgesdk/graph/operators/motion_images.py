"""Makes the small grey copies in which motion is measured, and masks of their pixels."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.frames import ColourRange
from edgesdk.core.motion import shrink
from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.geometry import Points, inside

SIDE = 80
"""The longer side of the usual copy, in pixels."""

# A look-up table from limited-range luma (16 to 235) to full range.
_TO_FULL_RANGE = np.clip(np.rint((np.arange(256) - 16) * 255 / 219), 0, 255).astype(np.uint8)


def small_grey(
    view: FrameView, side: int = SIDE, *, without_streaks: bool = False
) -> NDArray[np.uint8]:
    """Returns a grey copy ``[h, w]`` of the view, at most *side* pixels on its longer side.

    *without_streaks* removes lines that are narrower than half a pixel of the copy. A frame with a
    sub-stream is always copied from that, so that all copies of a still scene are alike.
    """
    import cv2

    x1, y1, x2, y2 = view.area
    scale = min(1.0, side / max(x2 - x1, y2 - y1))
    size = (max(1, round((x2 - x1) * scale)), max(1, round((y2 - y1) * scale)))
    reduced = view.reduced
    if reduced is not None:
        view = reduced.small_view(view.area)
        x1, y1, x2, y2 = view.area

    source = view.source
    pixels = (source if isinstance(source, np.ndarray) else source.luma)[y1:y2, x1:x2]
    longest_side = max(pixels.shape[:2])
    is_limited = not isinstance(source, np.ndarray) and source.colour_range != ColourRange.FULL

    # Subsample first: averaging over every pixel is slow, most of all by an uneven factor.
    # The subsampled image is `oversampling` times as wide and high as the copy.
    oversampling = 4 if side <= 2 * SIDE and not without_streaks else 2
    is_large = longest_side >= 2 * oversampling * side
    if is_large and pixels.ndim == 2:
        levels = _TO_FULL_RANGE if is_limited else None
        return shrink(pixels, size, oversampling, levels, median=without_streaks)

    if is_large or (reduced is not None and longest_side > oversampling * side):
        subsampled_size = (oversampling * size[0], oversampling * size[1])
        method = cv2.INTER_NEAREST if is_large else cv2.INTER_LINEAR
        pixels = np.asarray(cv2.resize(pixels, subsampled_size, interpolation=method), np.uint8)
        if without_streaks:
            pixels = np.asarray(cv2.medianBlur(pixels, 3), np.uint8)

    small = cv2.resize(pixels, size, interpolation=cv2.INTER_AREA)
    if small.ndim == 3:
        code = cv2.COLOR_RGB2GRAY if view.colour == "RGB" else cv2.COLOR_BGR2GRAY
        small = cv2.cvtColor(small, code)
    elif is_limited:
        small = cv2.LUT(small, _TO_FULL_RANGE)
    return np.asarray(small, np.uint8)


def mask_of(
    polygons: Sequence[Points], view: FrameView, shape: tuple[int, ...]
) -> NDArray[np.bool_]:
    """Marks the pixels of a small copy of *view* that lie in any of *polygons*, in [0, 1]."""
    width, height = view.size
    x1, y1, x2, y2 = view.area
    rows, columns = np.mgrid[: shape[0], : shape[1]] + 0.5  # the centres of the pixels
    x = (x1 + columns / shape[1] * (x2 - x1)) / width
    y = (y1 + rows / shape[0] * (y2 - y1)) / height
    centres = np.stack([x.ravel(), y.ravel()], axis=1)

    mask = np.zeros(shape, np.bool_)
    for polygon in polygons:
        mask |= inside(centres, polygon).reshape(shape)
    return mask
