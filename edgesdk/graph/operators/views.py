"""Restricts a frame to a box or a polygon."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.geometry import Points

# The letterbox padding value, which creates no edge that a detector could take for an object.
_GREY = 114

Box = tuple[int, int, int, int]


def _to_view_pixels(view: FrameView, box: Sequence[float]) -> Box:
    """Converts *box* from [0, 1] to pixels of the frame, clipped to the view but never empty."""
    width, height = view.size
    x1, y1, x2, y2 = view.area
    left = min(max(int(box[0] * width), x1), x2 - 1)
    top = min(max(int(box[1] * height), y1), y2 - 1)
    right = max(min(int(np.ceil(box[2] * width)), x2), left + 1)
    bottom = max(min(int(np.ceil(box[3] * height)), y2), top + 1)
    return left, top, right, bottom


class Crop:
    """Cuts out the part within a box, without a copy."""

    def __init__(self, *, box: Sequence[float]) -> None:
        self._box = box

    def step(self, view: FrameView, info: FrameInfo) -> FrameView:
        return view.with_box(_to_view_pixels(view, self._box))


class Zone:
    """Cuts out the part within a polygon: a copy, grey outside."""

    def __init__(self, *, polygon: Points) -> None:
        self._corners = np.asarray(polygon, np.float64)
        self._mask: NDArray[np.uint8] | None = None
        self._mask_key: tuple[int, int, Box] | None = None  # the height, width and box it is for

    def step(self, view: FrameView, info: FrameInfo) -> FrameView:
        top_left = self._corners.min(axis=0)
        bottom_right = self._corners.max(axis=0)
        box = _to_view_pixels(view, (*top_left, *bottom_right))
        outside = self._outside_mask(view.image.shape[0], view.image.shape[1], box)

        x1, y1, x2, y2 = box
        # Zeroed pages are allocated lazily, so the area outside the box costs nothing.
        image = np.zeros(view.image.shape, np.uint8)
        part = image[y1:y2, x1:x2]
        part[...] = view.image[y1:y2, x1:x2]
        part[outside] = _GREY
        image.flags.writeable = False
        return FrameView(image, view.colour, box)

    def _outside_mask(self, height: int, width: int, box: Box) -> NDArray[np.bool_]:
        """Marks the pixels of *box* that are outside the polygon, in a frame of this size."""
        import cv2

        key = (height, width, box)
        if self._mask is None or self._mask_key != key:
            x1, y1, x2, y2 = box
            mask = np.ones((y2 - y1, x2 - x1), np.uint8)
            corners = np.rint(self._corners * (width, height) - (x1, y1)).astype(np.int32)
            cv2.fillPoly(mask, [corners], 0)
            self._mask = mask
            self._mask_key = key
        return self._mask.astype(np.bool_)
