"""Decides which pixels of a motion gate's image count."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.operators.motion_images import mask_of
from edgesdk.support.time_units import SECOND

# An object that has entered an area may stay there, or leave the frame through it.
_VISIT_NS = 30 * SECOND
# An object that is seen clear of an area this soon after touching it has not stayed inside.
_LEAVING_NS = SECOND
_BORDER_KERNEL = np.ones((7, 7), np.uint8)
# In a shorter row, an object could be the median.
_MIN_ROW_SHARE = 0.2


@dataclass(slots=True)
class _EntryArea:
    """Holds a polygon of ``ignore_until_entered``.

    Attributes:
        pixels: Marks the area.
        surroundings: Marks the area and a border around it.
        open_until_ns: Until this time, motion in the area counts.
        visitor_box: A box, with a margin, around the motion that last touched the area.
    """

    pixels: NDArray[np.bool_]
    surroundings: NDArray[np.uint8]
    open_until_ns: int = 0
    visitor_box: tuple[int, int, int, int] = (0, 0, 0, 0)


class GateAreas:
    """Holds the masks for a gate's images of *shape*; the polygons are as for ``gate``.

    Attributes:
        counted: Marks the pixels that always count. Only they enter the lighting statistics.
        zone_pixels: The number of pixels in the zone; without a zone, in the whole image.
    """

    def __init__(
        self,
        view: FrameView,
        shape: tuple[int, ...],
        zone: Points | None,
        ignore: Sequence[Points],
        ignore_until_entered: Sequence[Points],
    ) -> None:
        import cv2

        in_zone = np.ones(shape, np.bool_) if zone is None else mask_of([zone], view, shape)
        eligible = in_zone & ~mask_of(ignore, view, shape)
        self.zone_pixels = int(in_zone.sum())
        self.counted: NDArray[np.bool_] = eligible.copy()

        self._entry_areas = []
        for polygon in ignore_until_entered:
            pixels = eligible & mask_of([polygon], view, shape)
            surroundings = np.asarray(cv2.dilate(pixels.view(np.uint8), _BORDER_KERNEL), np.uint8)
            self._entry_areas.append(_EntryArea(pixels, surroundings))
            self.counted &= ~pixels

        self._row_counts = self.counted.sum(axis=1)
        self._uncounted = np.where(self.counted, 0, 255).astype(np.uint8)

    def row_medians(self, image: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Returns ``[rows]``: the median of each row's counted pixels, or of the whole image's
        for a row that has few."""
        rows, columns = image.shape
        # Uncounted pixels become 255, so that each sorted row begins with the counted ones.
        sorted_rows = np.sort(image | self._uncounted, axis=1, kind="stable")
        medians = sorted_rows[np.arange(rows), self._row_counts // 2]

        is_short = self._row_counts < _MIN_ROW_SHARE * columns
        if is_short.any() and self._row_counts.any():
            medians[is_short] = np.median(image[self.counted])
        return np.asarray(medians, np.uint8)

    def watched_pixels(self, now_ns: int) -> NDArray[np.uint8]:
        """Marks the pixels whose motion counts now."""
        mask = self.counted
        for area in self._entry_areas:
            if now_ns < area.open_until_ns:
                mask = mask | area.pixels
        return np.asarray(mask.view(np.uint8))

    def update_entries(self, motion_mask: NDArray[np.uint8], now_ns: int) -> None:
        """Opens the areas that motion touches from outside, and closes those that it leaves."""
        import cv2

        outside_motion = motion_mask & self.counted
        for area in self._entry_areas:
            border_motion = outside_motion & area.surroundings
            last_touch_ns = area.open_until_ns - _VISIT_NS
            if border_motion.any():
                area.open_until_ns = now_ns + _VISIT_NS
                x, y, width, height = cv2.boundingRect(border_motion)
                size = max(width, height)
                area.visitor_box = max(0, x - size), max(0, y - size), x + 2 * size, y + 2 * size
            elif now_ns < last_touch_ns + _LEAVING_NS:
                x1, y1, x2, y2 = area.visitor_box
                if outside_motion[y1:y2, x1:x2].any():
                    area.open_until_ns = 0
