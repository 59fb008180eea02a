"""Places regions in a frame: a grid of tiles, or a few crops that are sized for their objects."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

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
# Crops are at least this share of the largest that suits their objects: a detector needs context.
_MIN_CROP = 0.8
_SCALE_TOLERANCE = 1.05

MIN_OBJECT_SIZE = 28.0
"""The :func:`object_size` in the model's input from which detectors are reliable: a person of
about 46 pixels."""
_TINY_OBJECT_SIZE = 17.0


class Region(NamedTuple):
    """One input of a detector: *box* is x1, y1, x2, y2 in frame pixels; *kind* is why it was
    chosen."""

    box: Box
    kind: Kind


class Target(NamedTuple):
    """A *box* that must be examined, and the *size* of the smallest object expected in it, in frame
    pixels; 0 if that is unknown."""

    box: Box
    kind: Kind
    size: float = 0.0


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


def intersects(first: Box, second: Box) -> bool:
    """Returns whether two boxes share an area."""
    return all(first[i] < second[i + 2] and second[i] < first[i + 2] for i in (0, 1))


def object_sizes(boxes: NDArray[Any]) -> NDArray[Any]:
    """Returns the :func:`object_size` of each of *boxes* ``[..., 4]``."""
    return np.asarray(np.sqrt((boxes[..., 2:] - boxes[..., :2]).clip(0).prod(axis=-1)))


def object_size(box: Sequence[float]) -> float:
    """Returns the side of a square with the area of *box*."""
    return math.sqrt(max(0.0, (box[2] - box[0]) * (box[3] - box[1])))


class Layout:
    """Places regions within *area* (frame pixels) for a model whose input is *model_size* (width,
    height).

    Regions have the aspect ratio of the model's input where the area allows it. A region's *scale*
    is the factor by which the model scales it down. *tile* is the width and height of a tile. An
    object of *large_size* is found in the whole area, and one below *tiny_size* is unreliable even
    in a tile.
    """

    def __init__(self, area: Box, model_size: tuple[int, int]) -> None:
        self.area = area
        self.whole = Region(area, "frame")
        self._model_size = model_size
        self._size = area[2] - area[0], area[3] - area[1]
        self._tile_scale = max(_TILE_SCALE, _MIN_TILE / max(model_size))
        self.tile = self._sides(self._tile_scale)
        self.is_small = all(self._size[i] <= _SMALL * self.tile[i] for i in (0, 1))
        self.large_size = MIN_OBJECT_SIZE * self.scale_of(area)
        self.tiny_size = _TINY_OBJECT_SIZE * self._tile_scale

    def tiles(self, limit: int = MAX_REGIONS) -> list[Region]:
        """Returns overlapping tiles, and last the whole area for objects larger than a tile.

        The tiles grow until there are at most *limit* regions.
        """
        if self.is_small:
            return [self.whole]
        scale = self._tile_scale
        while len(grid := self._grid(self.area, scale)) > max(1, limit - 1):
            scale *= 1.05
        return [*(Region(box, "tile") for box in grid if len(grid) > 1), self.whole]

    def cover(self, targets: Sequence[Target]) -> list[Region]:
        """Returns few regions that contain all *targets*, each at a scale that suits its size.

        A target that is too wide for that, such as a crowd, is covered by several. A crop has the
        kind of its first target.
        """
        pieces = []
        for target in targets:
            for box in self._grid(target.box, self._scale_for(target.size)):
                pieces.append(target._replace(box=box))

        # Any of these orders can give the best packing.
        orders = (
            sorted(pieces, key=lambda piece: piece.box[0]),
            sorted(pieces, key=lambda piece: -piece.box[2]),
            sorted(pieces, key=lambda piece: piece.box[1]),
            sorted(pieces, key=lambda piece: piece.size),
        )
        groups = min(map(self._group, orders), key=len)
        return list(dict.fromkeys(map(self._region_around, groups)))

    def scale_of(self, box: Sequence[float]) -> float:
        """Returns the scale of a region."""
        width, height = self._model_size
        return max((box[2] - box[0]) / width, (box[3] - box[1]) / height)

    def resolves(self, regions: NDArray[Any], objects: NDArray[Any]) -> NDArray[np.bool_]:
        """Marks where the scale of *regions* suits *objects*: boxes ``[..., 4]``, broadcast."""
        scales = ((regions[..., 2:] - regions[..., :2]) / self._model_size).max(axis=-1)
        suitable_scales = np.maximum(self._tile_scale, object_sizes(objects) / MIN_OBJECT_SIZE)
        return np.asarray(scales <= _SCALE_TOLERANCE * suitable_scales)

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

    def _scale_for(self, size: float) -> float:
        """Returns the largest scale for an object of *size*."""
        return max(self._tile_scale, size / MIN_OBJECT_SIZE)

    def _sides(self, scale: float) -> tuple[int, int]:
        return round(self._model_size[0] * scale), round(self._model_size[1] * scale)

    def _group(self, pieces: Sequence[Target]) -> list[Target]:
        """Adds each piece to the first group that has room for it."""
        groups: list[Target] = []
        for piece in pieces:
            for index, group in enumerate(groups):
                box = _union(group.box, piece.box)
                size = min(group.size, piece.size)
                if self.scale_of(box) <= self._scale_for(size):
                    groups[index] = Target(box, group.kind, size)
                    break
            else:
                groups.append(piece)
        return groups

    def _region_around(self, group: Target) -> Region:
        if group.size >= self.large_size:
            return self.whole

        scale = max(self.scale_of(group.box), _MIN_CROP * self._scale_for(group.size))
        starts = []
        ends = []
        for axis, wanted_side in enumerate(self._sides(scale)):
            side = min(self._size[axis], wanted_side)
            centred = (group.box[axis] + group.box[axis + 2] - side) // 2
            start = min(max(centred, self.area[axis]), self.area[axis + 2] - side)
            starts.append(start)
            ends.append(start + side)
        box = starts[0], starts[1], ends[0], ends[1]
        return self.whole if box == self.area else Region(box, group.kind)

    def _grid(self, box: Box, scale: float) -> list[Box]:
        width, height = self._sides(scale)
        columns = _spans(box[0], box[2], width)
        rows = _spans(box[1], box[3], height)
        return [(x1, y1, x2, y2) for y1, y2 in rows for x1, x2 in columns]


def _union(first: Box, second: Box) -> Box:
    left = min(first[0], second[0])
    top = min(first[1], second[1])
    return left, top, max(first[2], second[2]), max(first[3], second[3])


def _spans(start: int, end: int, side: int) -> list[tuple[int, int]]:
    """Returns evenly spaced, overlapping spans of length *side* from *start* to *end*."""
    spare = end - start - side
    if spare <= 0:
        return [(start, end)]
    steps = math.ceil(spare / (side * (1 - _OVERLAP)))
    starts = (start + round(step * spare / steps) for step in range(steps + 1))
    return [(first, first + side) for first in starts]
