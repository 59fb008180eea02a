"""Packs parts of one frame into few images, and maps the detections in these back to the frame.

A *patch* is a part of the frame, scaled so that a detector finds its objects. A *mosaic* is an
image of the model's input size that holds patches, as near to its top as possible.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from operator import itemgetter
from typing import NamedTuple

from edgesdk.core.boxes import unpack_boxes
from edgesdk.graph.regions.layout import Box, Region
from edgesdk.values import Detections

GUTTER = 8
"""The blank pixels between two patches of a mosaic."""
# A detection belongs to the patch that holds this share of it. It may reach into the gutter, since
# detectors guess the rest of an object that is cut off.
_MIN_SHARE_IN_PATCH = 0.75
_HEIGHT_AND_WIDTH = itemgetter(2, 1)


class Patch(NamedTuple):
    """A *region* of the frame, and its *place* in a mosaic: x1, y1, x2, y2 in that one's pixels."""

    region: Region
    place: Box

    @property
    def scale(self) -> float:
        """The factor by which the region is scaled down."""
        _, top, _, bottom = self.region.box
        return (bottom - top) / (self.place[3] - self.place[1])


class Mosaic(NamedTuple):
    """One input of a detector. Its *patches* lie in the first *height* rows."""

    patches: Sequence[Patch]
    height: int


_Ledge = tuple[int, int, int]
"""Left, right and top: these columns of a mosaic are free from that row on."""


def pack(
    regions: Sequence[Region], scales: Sequence[float], model_size: tuple[int, int]
) -> list[Mosaic]:
    """Returns mosaics of *model_size* (width, height) with each of *regions*, scaled down by its
    entry of *scales*. A region that would not fit a mosaic is scaled down further."""
    sized_regions = []
    for region, scale in zip(regions, scales, strict=True):
        sized_regions.append((region, *_scaled_size(region.box, scale, model_size)))
    sized_regions.sort(key=_HEIGHT_AND_WIDTH, reverse=True)

    skylines: list[_Skyline] = []
    for region, width, height in sized_regions:
        for skyline in skylines:
            if skyline.add(region, width, height):
                break
        else:
            skylines.append(_Skyline(model_size))
            skylines[-1].add(region, width, height)
    return [skyline.mosaic() for skyline in skylines]


def _scaled_size(box: Box, scale: float, model_size: tuple[int, int]) -> tuple[int, int]:
    width = box[2] - box[0]
    height = box[3] - box[1]
    scale = max(scale, width / model_size[0], height / model_size[1])
    return max(1, round(width / scale)), max(1, round(height / scale))


class _Skyline:
    """Fills one mosaic, by putting each patch at the highest place where it fits.

    Each patch takes a gutter to its right and below it, which may lie beyond the mosaic's border.
    """

    def __init__(self, size: tuple[int, int]) -> None:
        self._width, self._height = size
        self._ledges: list[_Ledge] = [(0, self._width + GUTTER, 0)]  # adjacent, left to right
        self._patches: list[Patch] = []
        self._used_rows = 0

    def add(self, region: Region, width: int, height: int) -> bool:
        """Adds *region* as a patch of this size. Returns False if there is no room."""
        top_limit = self._height - height + 1
        covered = None
        for first, (left, _, top) in enumerate(self._ledges):
            if left + width > self._width:
                break
            if top < top_limit:
                top, last = self._span_from(first, left + width + GUTTER)
                if top < top_limit:
                    top_limit = top
                    covered = first, last
        if covered is None:
            return False

        self._place(region, width, height, top_limit, *covered)
        return True

    def mosaic(self) -> Mosaic:
        return Mosaic(self._patches, self._used_rows)

    def _span_from(self, first: int, right: int) -> tuple[int, int]:
        """Returns the first row that is free from the ledge *first* to the column *right*, and the
        last ledge of that span."""
        last = first
        _, end, top = self._ledges[first]
        while end < right:
            last += 1
            _, end, next_top = self._ledges[last]
            if next_top > top:
                top = next_top
        return top, last

    def _place(
        self, region: Region, width: int, height: int, top: int, first: int, last: int
    ) -> None:
        """Adds a patch over the ledges *first* to *last*, of which only the last can protrude."""
        left = self._ledges[first][0]
        right = left + width
        bottom = top + height
        self._patches.append(Patch(region, (left, top, right, bottom)))
        self._used_rows = max(self._used_rows, bottom)

        new_ledges = [(left, right + GUTTER, bottom + GUTTER)]
        _, last_right, last_top = self._ledges[last]
        if last_right > right + GUTTER:
            new_ledges.append((right + GUTTER, last_right, last_top))
        self._ledges[first : last + 1] = new_ledges


def unpack(mosaic: Mosaic, detections: Detections) -> list[Detections]:
    """Returns the detections of each patch in frame pixels, given those of the whole *mosaic*.

    A box that reaches into two patches is discarded: they are not neighbours in the frame. The
    others are clipped to their patch.
    """
    patches = [(patch.region.box, patch.place) for patch in mosaic.patches]
    owners, boxes, keypoints = unpack_boxes(
        patches, _MIN_SHARE_IN_PATCH, detections.boxes, detections.keypoints
    )
    in_frame = replace(detections, boxes=boxes, keypoints=keypoints)

    rows_by_patch: list[list[int]] = [[] for _ in patches]
    for row, owner in enumerate(owners):
        if owner >= 0:
            rows_by_patch[owner].append(row)
    return [in_frame.select(rows) for rows in rows_by_patch]
