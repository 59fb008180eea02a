"""Places regions in a frame: a grid of tiles, or a few crops that cover given boxes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np

from edgesdk.values import Detections

Box = tuple[int, int, int, int]
Kind = Literal["frame", "tile", "motion", "object", "sweep"]

MAX_REGIONS = 33
"""The most regions of one frame: the 32 tiles of a 4K frame, and the whole frame."""

# Detectors tolerate this much downscaling, and larger tiles need fewer inferences.
_TILE_SCALE, _MIN_TILE = 1.5, 640
_OVERLAP = 0.2
# A frame that exceeds one tile by no more than this factor gains too little from being split.
_SMALL = 1.25
# Crops are at least this share of a tile: a detector needs context around an object.
_MIN_CROP = 0.65


class Region(NamedTuple):
    """One input of a detector: *box* is x1, y1, x2, y2 in frame pixels; *kind* is why it was
    chosen."""

    box: Box
    kind: Kind


def as_detections(regions: Sequence[Region]) -> Detections:
    """Returns *regions* as boxes labelled by kind, the form in which they are stored and drawn."""
    return Detections(
        np.array([region.box for region in regions], np.float32).reshape(-1, 4),
        np.ones(len(regions), np.float32),
        np.zeros(len(regions), np.int32),
        tuple(region.kind for region in regions),
    )


def contains(outer: Sequence[float], inner: Sequence[float]) -> bool:
    """Returns whether the box *inner* lies within the box *outer*."""
    return all(outer[i] <= inner[i] and inner[i + 2] <= outer[i + 2] for i in (0, 1))


class Layout:
    """Places regions within *area* (frame pixels) for a model whose input is *model_size* (width,
    height).

    Regions have the aspect ratio of the model's input where the area allows it. *tile* is the
    width and height of a tile.
    """

    def __init__(self, area: Box, model_size: tuple[int, int]) -> None:
        self.area = area
        self.whole = Region(area, "frame")
        self._size = area[2] - area[0], area[3] - area[1]
        scale = max(_TILE_SCALE, _MIN_TILE / max(model_size))
        self.tile = round(model_size[0] * scale), round(model_size[1] * scale)
        self.is_small = all(self._size[i] <= _SMALL * self.tile[i] for i in (0, 1))

    def tiles(self, limit: int = MAX_REGIONS) -> list[Region]:
        """Returns overlapping tiles, and last the whole area for objects larger than a tile.

        The tiles grow until there are at most *limit* regions.
        """
        if self.is_small:
            return [self.whole]
        growth = 1.0
        while len(grid := self._grid(self.area, growth)) > max(1, limit - 1):
            growth *= 1.05
        return [*(Region(box, "tile") for box in grid if len(grid) > 1), self.whole]

    def cover(self, targets: Sequence[Region]) -> list[Region]:
        """Returns crops of at most one tile each that together contain all *targets*.

        A target that exceeds a tile, such as a crowd, is covered by several. A crop has the kind
        of its first target.
        """
        pieces = [
            Region(box, target.kind)
            for target in targets
            for box in ([target.box] if self.fits(target.box) else self._grid(target.box, 1.0))
        ]
        # Sweeping along either axis can be the better packing.
        groups = min((self._group_regions(pieces, axis) for axis in (0, 1)), key=len)
        return [Region(self._crop(group.box), group.kind) for group in groups]

    def fits(self, box: Sequence[float]) -> bool:
        """Returns whether *box* is no larger than a tile."""
        return box[2] - box[0] <= self.tile[0] and box[3] - box[1] <= self.tile[1]

    def padded(self, box: Sequence[float]) -> Box:
        """Returns *box* with a margin for movement and for parts that did not move, clipped to
        the area."""
        margin = 0.03 * max(self.tile) + 0.15 * max(box[2] - box[0], box[3] - box[1])
        margin = min(margin, 0.1 * max(self.tile))
        x1, y1, x2, y2 = self.area
        left, top = min(max(x1, int(box[0] - margin)), x2 - 1), int(box[1] - margin)
        top = min(max(y1, top), y2 - 1)
        right, bottom = min(x2, int(box[2] + margin)), min(y2, int(box[3] + margin))
        return left, top, max(right, left + 1), max(bottom, top + 1)

    def _group_regions(self, pieces: Sequence[Region], axis: int) -> list[Region]:
        groups: list[Region] = []
        for piece in sorted(pieces, key=lambda piece: piece.box[axis]):
            for index, group in enumerate(groups):
                a, b = group.box, piece.box
                union = min(a[0], b[0]), min(a[1], b[1]), max(a[2], b[2]), max(a[3], b[3])
                if self.fits(union):
                    groups[index] = Region(union, group.kind)
                    break
            else:
                groups.append(piece)
        return groups

    def _crop(self, box: Box) -> Box:
        share = max(_MIN_CROP, *((box[i + 2] - box[i]) / self.tile[i] for i in (0, 1)))
        low, high = [], []
        for i in (0, 1):
            side = min(self._size[i], round(share * self.tile[i]))
            start = (box[i] + box[i + 2] - side) // 2
            low.append(min(max(start, self.area[i]), self.area[i + 2] - side))
            high.append(low[i] + side)
        return low[0], low[1], high[0], high[1]

    def _grid(self, box: Box, growth: float) -> list[Box]:
        columns, rows = (_spans(box[i], box[i + 2], round(self.tile[i] * growth)) for i in (0, 1))
        return [(x1, y1, x2, y2) for y1, y2 in rows for x1, x2 in columns]


def _spans(start: int, end: int, side: int) -> list[tuple[int, int]]:
    """Returns evenly spaced, overlapping spans of length *side* from *start* to *end*."""
    spare = end - start - side
    if spare <= 0:
        return [(start, end)]
    steps = math.ceil(spare / (side * (1 - _OVERLAP)))
    starts = (start + round(step * spare / steps) for step in range(steps + 1))
    return [(first, first + side) for first in starts]
