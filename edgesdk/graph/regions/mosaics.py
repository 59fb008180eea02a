"""Packs parts of one frame into few images, and maps the detections in these back to the frame.

A *patch* is a part of the frame, scaled so that a detector finds its objects. A *mosaic* is an
image of the model's input size that holds patches, as near to its top as possible.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from edgesdk.core.boxes import unpack_boxes
from edgesdk.graph.regions.layout import Box, Region
from edgesdk.values import Detections

GUTTER = 8
"""The blank pixels between two patches of a mosaic."""
# A detection belongs to the patch that holds this share of it. It may reach into the gutter, since
# detectors guess the rest of an object that is cut off.
_MIN_SHARE_IN_PATCH = 0.75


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


class _Ledge(NamedTuple):
    """The columns *left* to *right* of a mosaic, which are free from the row *top* on."""

    left: int
    right: int
    top: int


def pack(
    regions: Sequence[Region], scales: Sequence[float], model_size: tuple[int, int]
) -> list[Mosaic]:
    """Returns mosaics of *model_size* (width, height) with each of *regions*, scaled down by its
    entry of *scales*. A region that would not fit a mosaic is scaled down further."""
    sizes = [
        _scaled_size(region.box, scale, model_size)
        for region, scale in zip(regions, scales, strict=True)
    ]
    tallest_first = sorted(range(len(regions)), key=lambda index: sizes[index][::-1], reverse=True)

    skylines: list[_Skyline] = []
    for index in tallest_first:
        if not any(skyline.add(regions[index], sizes[index]) for skyline in skylines):
            skylines.append(_Skyline(model_size))
            skylines[-1].add(regions[index], sizes[index])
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
        self._ledges = [_Ledge(0, self._width + GUTTER, 0)]  # from left to right
        self._patches: list[Patch] = []

    def add(self, region: Region, size: tuple[int, int]) -> bool:
        """Adds *region* as a patch of *size*. Returns False if there is no room."""
        width, height = size
        corners = []
        for ledge in self._ledges:
            if ledge.left + width <= self._width:
                corners.append((self._top_of(ledge.left, ledge.left + width + GUTTER), ledge.left))
        top, left = min(corners)
        if top + height > self._height:
            return False

        self._patches.append(Patch(region, (left, top, left + width, top + height)))
        self._cover(_Ledge(left, left + width + GUTTER, top + height + GUTTER))
        return True

    def mosaic(self) -> Mosaic:
        return Mosaic(self._patches, max(patch.place[3] for patch in self._patches))

    def _top_of(self, left: int, right: int) -> int:
        """Returns the first row from which all of these columns are free."""
        return max(ledge.top for ledge in self._ledges if ledge.left < right and left < ledge.right)

    def _cover(self, new_ledge: _Ledge) -> None:
        """Adds *new_ledge*, which starts where another one does, in place of those above it."""
        ledges = [ledge for ledge in self._ledges if ledge.left < new_ledge.left]
        ledges.append(new_ledge)
        for ledge in self._ledges:
            if ledge.right > new_ledge.right:
                ledges.append(_Ledge(max(ledge.left, new_ledge.right), ledge.right, ledge.top))
        self._ledges = ledges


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
