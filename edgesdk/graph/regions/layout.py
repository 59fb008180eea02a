"""Places regions in a frame: a grid of tiles, or a few crops that are sized for their objects."""

from __future__ import annotations

import itertools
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
_TILE_SCALE = 1.5
_MIN_TILE_SIDE = 640
_TILE_OVERLAP = 0.2  # so that a small object on the border of a tile is whole in its neighbour
_TILE_GROWTH = 1.05  # per attempt, while a grid has too many tiles
# A frame that exceeds one tile by no more than this factor gains too little from being split.
_MAX_UNSPLIT_RATIO = 1.25
# Crops are at least this share of the largest that suits their objects: a detector needs context.
_MIN_CROP_SHARE = 0.8
SCALE_TOLERANCE = 1.05
# The margin around a target is a share of a tile plus a share of the target, up to a maximum.
_MARGIN_OF_TILE = 0.03
_MARGIN_OF_TARGET = 0.15
_MAX_MARGIN_OF_TILE = 0.1
_BORDER_PIXELS = 6
_WIDE_RATIO = 0.8

MIN_OBJECT_SIZE = 28.0
"""The :func:`object_size` in the model's input from which detectors are reliable: a person of
about 46 pixels."""
_TINY_OBJECT_SIZE = 17.0
# In the model's input. A detector often finds an object whose motion is this long or high.
_VISIBLE_SIDE = 20.0


class Region(NamedTuple):
    """One input of a detector: *box* is x1, y1, x2, y2 in frame pixels; *kind* is why it was
    chosen."""

    box: Box
    kind: Kind


class Target(NamedTuple):
    """A *box* that must be examined, and the *size* of the smallest object expected in it, in frame
    pixels; 0 if that is unknown. *context* is how much of its surroundings the detector needs."""

    box: Box
    kind: Kind
    size: float = 0.0
    context: Literal["included", "near", "wide"] = "near"

    @property
    def is_wide_object(self) -> bool:
        """Whether it has the shape of a vehicle or an animal, and not that of a person."""
        x1, y1, x2, y2 = self.box
        return self.kind == "object" and x2 - x1 > _WIDE_RATIO * (y2 - y1)


def has_whole_frame(targets: Sequence[Target]) -> bool:
    return any(target.kind == "frame" for target in targets)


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
    left, top, right, bottom = outer
    return left <= inner[0] and inner[2] <= right and top <= inner[1] and inner[3] <= bottom


def intersects(first: Box, second: Box) -> bool:
    """Returns whether two boxes share an area."""
    left, top, right, bottom = first
    return left < second[2] and second[0] < right and top < second[3] and second[1] < bottom


def union(first: Box, second: Box) -> Box:
    """Returns the smallest box that contains both."""
    left = min(first[0], second[0])
    top = min(first[1], second[1])
    return left, top, max(first[2], second[2]), max(first[3], second[3])


def object_sizes(boxes: NDArray[Any]) -> NDArray[Any]:
    """Returns the :func:`object_size` of each of *boxes* ``[..., 4]``."""
    sides = np.maximum(boxes[..., 2:] - boxes[..., :2], 0)
    return np.asarray(np.sqrt(sides[..., 0] * sides[..., 1]))


def object_size(box: Sequence[float]) -> float:
    """Returns the side of a square with the area of *box*."""
    return math.sqrt(max(0.0, (box[2] - box[0]) * (box[3] - box[1])))


def longer_side(box: Sequence[float]) -> float:
    return max(box[2] - box[0], box[3] - box[1])


class Layout:
    """Places regions within *area* (frame pixels) for a model whose input is *model_size* (width,
    height).

    Regions have the aspect ratio of the model's input where the area allows it. A region's *scale*
    is the factor by which the model scales it down.

    Attributes:
        whole: The region of the whole area.
        whole_scale: Its scale.
        tile: The width and height of a tile.
        tile_scale: Its scale.
        is_small: Whether the area is too small to be split.
        large_size: The :func:`object_size` from which an object is found in the whole area.
        medium_size: The :func:`object_size` from which a high score there can be trusted.
        tiny_size: The :func:`object_size` below which an object is unreliable even in a tile.
    """

    def __init__(self, area: Box, model_size: tuple[int, int]) -> None:
        self.area = area
        self.whole = Region(area, "frame")
        self.model_size = model_size
        self._size = area[2] - area[0], area[3] - area[1]
        self.whole_scale = self.scale_of(area)
        self.tile_scale = max(_TILE_SCALE, _MIN_TILE_SIDE / max(model_size))
        self.tile = self._sides(self.tile_scale)
        self.is_small = all(
            self._size[axis] <= _MAX_UNSPLIT_RATIO * self.tile[axis] for axis in (0, 1)
        )
        self.large_size = MIN_OBJECT_SIZE * self.whole_scale
        self.medium_size = _TINY_OBJECT_SIZE * self.whole_scale
        self.tiny_size = _TINY_OBJECT_SIZE * self.tile_scale

    def tiles(self, limit: int = MAX_REGIONS) -> list[Region]:
        """Returns overlapping tiles, and last the whole area for objects larger than a tile.

        The tiles grow until there are at most *limit* regions.
        """
        if self.is_small:
            return [self.whole]

        scale = self.tile_scale
        max_tiles = max(1, limit - 1)
        grid = self._grid(self.area, scale)
        while len(grid) > max_tiles:
            scale *= _TILE_GROWTH
            grid = self._grid(self.area, scale)

        if len(grid) == 1:  # that tile is the whole area
            return [self.whole]
        return [*(Region(box, "tile") for box in grid), self.whole]

    def cover(self, targets: Sequence[Target]) -> list[Region]:
        """Returns few regions that contain all *targets*, each at a scale that suits its size.

        A target that is too wide for that, such as a crowd, is covered by several. A crop has the
        kind of its first target.
        """
        pieces = []
        for target in targets:
            for box in self._grid(target.box, self.scale_for(target.size)):
                pieces.append(Target(box, target.kind, target.size))

        groups = self._pack(sorted(pieces, key=lambda piece: piece.box[0]))
        if len(groups) > 1:  # any of these orders can give a better packing
            orders = (
                sorted(pieces, key=lambda piece: -piece.box[2]),
                sorted(pieces, key=lambda piece: piece.box[1]),
                sorted(pieces, key=lambda piece: piece.size),
            )
            groups = min(groups, *map(self._pack, orders), key=len)
        return list(dict.fromkeys(map(self._region_around, groups)))

    def scale_of(self, box: Sequence[float]) -> float:
        """Returns the scale of a region."""
        width, height = self.model_size
        return max((box[2] - box[0]) / width, (box[3] - box[1]) / height)

    def resolves(self, regions: NDArray[Any], objects: NDArray[Any]) -> NDArray[np.bool_]:
        """Marks where the scale of *regions* suits *objects*: boxes ``[..., 4]``, broadcast."""
        scales = ((regions[..., 2:] - regions[..., :2]) / self.model_size).max(axis=-1)
        return self.suits(scales, objects)

    def suits(self, scales: NDArray[Any], objects: NDArray[Any]) -> NDArray[np.bool_]:
        """Marks where *scales* suit the boxes *objects* ``[..., 4]``; they are broadcast."""
        suitable_scales = np.maximum(self.tile_scale, object_sizes(objects) / MIN_OBJECT_SIZE)
        return np.asarray(scales <= SCALE_TOLERANCE * suitable_scales)

    def padded(self, box: Sequence[float]) -> Box:
        """Returns *box* with a margin for movement and for parts that did not move, clipped to
        the area."""
        tile_side = max(self.tile)
        margin = _MARGIN_OF_TILE * tile_side + _MARGIN_OF_TARGET * longer_side(box)
        return self.with_margin(box, min(margin, _MAX_MARGIN_OF_TILE * tile_side))

    def with_margin(self, box: Sequence[float], margin: float) -> Box:
        """Returns *box* with *margin* pixels more on each side, clipped to the area."""
        x1, y1, x2, y2 = self.area
        left = min(max(x1, int(box[0] - margin)), x2 - 1)
        top = min(max(y1, int(box[1] - margin)), y2 - 1)
        right = min(x2, int(box[2] + margin))
        bottom = min(y2, int(box[3] + margin))
        return left, top, max(right, left + 1), max(bottom, top + 1)

    def small(self, targets: Sequence[Target]) -> list[Target]:
        """Returns the *targets* for which the whole area is too coarse."""
        return [target for target in targets if target.size < self.large_size]

    def is_visible(self, box: Box) -> bool:
        """Returns whether the whole area may show the model an object that moves in *box*.

        Only the longer side counts, because a plain object moves only at its edges.
        """
        return longer_side(box) >= _VISIBLE_SIDE * self.whole_scale

    def is_at_border(self, box: Box) -> bool:
        """Returns whether the area's border may cut off an object with this *box*."""
        x1, y1, x2, y2 = self.area
        distance = min(abs(box[0] - x1), abs(box[1] - y1), abs(box[2] - x2), abs(box[3] - y2))
        return distance < _BORDER_PIXELS

    def scale_for(self, size: float) -> float:
        """Returns the largest scale at which an object of *size* is found."""
        return max(self.tile_scale, size / MIN_OBJECT_SIZE)

    def _sides(self, scale: float) -> tuple[int, int]:
        """Returns the width and height of a region with this *scale*."""
        return round(self.model_size[0] * scale), round(self.model_size[1] * scale)

    def _pack(self, pieces: Sequence[Target]) -> list[Target]:
        """Joins *pieces* into groups that each fit one region, by first fit."""
        groups: list[Target] = []
        for piece in pieces:
            for index, group in enumerate(groups):
                box = union(group.box, piece.box)
                size = min(group.size, piece.size)
                if self.scale_of(box) <= self.scale_for(size):
                    groups[index] = Target(box, group.kind, size)
                    break
            else:
                groups.append(piece)
        return groups

    def _region_around(self, group: Target) -> Region:
        """Returns a region that is centred on *group*, as far as the area allows."""
        if group.size >= self.large_size:
            return self.whole

        scale = max(self.scale_of(group.box), _MIN_CROP_SHARE * self.scale_for(group.size))
        starts = []
        ends = []
        for axis, full_side in enumerate(self._sides(scale)):
            side = min(self._size[axis], full_side)
            centred_start = (group.box[axis] + group.box[axis + 2] - side) // 2
            start = min(max(centred_start, self.area[axis]), self.area[axis + 2] - side)
            starts.append(start)
            ends.append(start + side)
        box = starts[0], starts[1], ends[0], ends[1]
        return self.whole if box == self.area else Region(box, group.kind)

    def _grid(self, box: Box, scale: float) -> list[Box]:
        """Returns overlapping boxes with this *scale* that cover *box*, row by row."""
        width, height = self._sides(scale)
        if box[2] - box[0] <= width and box[3] - box[1] <= height:
            return [box]

        columns = _spans(box[0], box[2], width)
        rows = _spans(box[1], box[3], height)
        return [(x1, y1, x2, y2) for (y1, y2), (x1, x2) in itertools.product(rows, columns)]


def _spans(start: int, end: int, side: int) -> list[tuple[int, int]]:
    """Returns evenly spaced, overlapping spans of length *side* from *start* to *end*."""
    excess = end - start - side
    if excess <= 0:
        return [(start, end)]

    steps = math.ceil(excess / (side * (1 - _TILE_OVERLAP)))
    span_starts = (start + round(step * excess / steps) for step in range(steps + 1))
    return [(span_start, span_start + side) for span_start in span_starts]
