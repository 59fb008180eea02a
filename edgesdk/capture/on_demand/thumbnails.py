"""Compares the thumbnails of frames: int16 ``[90, 160]`` in grey levels."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.demand import THUMBNAIL_SIZE
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, row_bytes
from edgesdk.support.time_units import SECOND

__all__ = [
    "Thumbnail",
    "changed_pixels",
    "differ",
    "matching_time",
    "show_same_view",
    "thumbnail_of",
]

Thumbnail = NDArray[np.int16]

# A change must be noticed here if a motion gate with its defaults would, also in the dark. Below a
# brightness of _DARK_LEVEL the threshold therefore shrinks, down to _MIN_DARK_SHARE of itself.
_CHANGED_LEVELS = 9
_DARK_LEVEL = 30
_MIN_DARK_SHARE = 0.25
_MIN_CHANGED_PIXELS = 2
# Two encodings of one view are this close in this share of their pixels.
_SAME_VIEW_LEVELS = 10
_SAME_VIEW_SHARE = 0.75
# A match must be clearly better than every frame that is this far from it.
_RIVAL_DISTANCE_NS = 2 * SECOND // 5
_MATCH_ERROR_RATIO = 0.7
_MIN_MOVING_PIXELS = 6


def thumbnail_of(frame: DecodedFrame) -> Thumbnail | None:
    """Returns the thumbnail of *frame*, which is decoded if necessary, or None if it is damaged."""
    pixels = frame.loaded()
    if pixels is None or pixels.resized is None:
        return None

    width, height = THUMBNAIL_SIZE
    stride = row_bytes(width)
    bgr = np.empty(height * stride + SPARE_BYTES, np.uint8)
    pixels.resized(THUMBNAIL_SIZE).write(bgr, stride)
    # Green is close to the luma, and has the same range in every stream.
    green = bgr[: height * stride].reshape(height, stride)[:, 1 : 3 * width : 3]
    return green.astype(np.int16)


def differ(first: Thumbnail, second: Thumbnail, mask: NDArray[np.bool_] | None = None) -> bool:
    """Returns whether something has moved between two frames, within the pixels of *mask*."""
    if mask is not None:
        first = first[mask]
        second = second[mask]

    is_changed = _residual(first, second) > _threshold(first)
    return int(np.count_nonzero(is_changed)) >= _MIN_CHANGED_PIXELS


def changed_pixels(first: Thumbnail, second: Thumbnail) -> NDArray[np.bool_]:
    """Returns where two frames differ by more than two encodings of one image do."""
    return _residual(first, second) > 2 * _threshold(first)


def _threshold(thumbnail: Thumbnail) -> float:
    brightness = int(thumbnail.sum()) / max(1, thumbnail.size)
    return _CHANGED_LEVELS * min(max(brightness / _DARK_LEVEL, _MIN_DARK_SHARE), 1.0)


def show_same_view(frame: Thumbnail, candidates: Sequence[Thumbnail]) -> bool:
    """Returns whether any of *candidates* shows the same part of the scene as *frame*."""
    for candidate in candidates:
        if np.mean(_residual(frame, candidate) <= _SAME_VIEW_LEVELS) >= _SAME_VIEW_SHARE:
            return True
    return False


def matching_time(
    frame: Thumbnail, candidates: Sequence[Thumbnail], times_ns: Sequence[int]
) -> int | None:
    """Returns the time of the candidate that shows the same moment as *frame*.

    Returns None if that is unclear: nothing moves, the motion repeats, or the best candidate is the
    first or the last, so that the true one may be missing.
    """
    stack = np.stack(candidates)
    # Only moving pixels tell the candidates apart; the others add the streams' fixed differences.
    is_moving = np.ptp(stack, axis=0) > 2 * _CHANGED_LEVELS
    if np.count_nonzero(is_moving) < _MIN_MOVING_PIXELS:
        return None

    brightness_offsets = (stack - frame).mean(axis=(1, 2))  # [candidates]
    differences = stack[:, is_moving] - frame[is_moving]  # [candidates, moving pixels]
    errors = np.square(differences - brightness_offsets[:, None]).mean(axis=1)

    best_index = int(errors.argmin())
    best_ns = times_ns[best_index]
    is_rival = np.abs(np.subtract(times_ns, best_ns)) >= _RIVAL_DISTANCE_NS
    if best_index in (0, len(errors) - 1) or not is_rival.any():
        return None

    is_clear = errors[best_index] < _MATCH_ERROR_RATIO * errors[is_rival].min()
    return best_ns if is_clear else None


def _residual(first: Thumbnail, second: Thumbnail) -> Thumbnail:
    """Returns the absolute difference, without a change in overall brightness."""
    difference = first - second
    mean_difference = round(int(difference.sum()) / max(1, difference.size))
    return np.abs(difference - mean_difference)
