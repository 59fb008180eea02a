"""Chooses the patches that show a frame's targets, and notices when a model fails on patches."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from edgesdk.graph.regions.layout import (
    Box,
    Kind,
    Layout,
    Region,
    Target,
    has_whole_frame,
    union,
)
from edgesdk.graph.regions.mosaics import GUTTER, Mosaic, pack
from edgesdk.support.time_units import SECOND

# The object_size in a mosaic of an object that is not scaled down: a person of about 60 pixels.
_OBJECT_SIZE = 36.0
_WIDE_OBJECT_SIZE = 72.0  # vehicles and animals need more pixels
# The scale grows by this power of an object's size, so that larger objects keep more detail.
_SCALE_EXPONENT = 0.85
# Closer views make a detector take posts and signs for people.
_MIN_SCALE = 1.3
_MARGINS = {"included": 0.05, "near": 0.25, "wide": 1.25}  # by Target.context, in object sizes
# Patches are scaled down further by one of these factors, if that saves a mosaic.
_SQUEEZES = (1.1, 1.2)
_SQUEEZES_BESIDE_FRAME = (1.2, 1.5)  # the whole frame shows their objects too, if coarsely
_USABLE_SHARE = 0.85  # of a mosaic's area, since patches leave gaps

# A model fails on patches if it finds less than this share of the known objects in them again.
_MIN_FOUND_SHARE = 0.5
_OBJECT_WEIGHT = 0.1  # of one object in the running mean of that share
_SHARE_AFTER_PAUSE = 0.6
_PAUSE_NS = 60 * SECOND


class _Cut(NamedTuple):
    """A patch without a place: its *box* in the frame, and the *scale* by which it shrinks."""

    box: Box
    kind: Kind
    scale: float

    @property
    def area(self) -> float:
        """The pixels that it takes in a mosaic."""
        x1, y1, x2, y2 = self.box
        return ((x2 - x1) / self.scale + GUTTER) * ((y2 - y1) / self.scale + GUTTER)


def mosaics_for(targets: Sequence[Target], layout: Layout) -> list[Mosaic]:
    """Returns few mosaics that show all *targets*, each at a scale that suits its size.

    Returns none if a target is too wide for one mosaic, as a distant crowd is.
    """
    cuts = _cuts_of(targets, layout)
    if _has_oversized(cuts, layout):
        return []

    cuts = _joined(cuts, layout)
    regions = [Region(cut.box, cut.kind) for cut in cuts]
    mosaics = pack(regions, [cut.scale for cut in cuts], layout.model_size)
    if len(mosaics) > 1:
        for squeeze in _SQUEEZES_BESIDE_FRAME if layout.whole in regions else _SQUEEZES:
            scales = [cut.scale * (1 if cut.kind == "frame" else squeeze) for cut in cuts]
            squeezed = pack(regions, scales, layout.model_size)
            if len(squeezed) < len(mosaics):
                return squeezed
    return mosaics


def mosaic_share(targets: Sequence[Target], layout: Layout) -> float:
    """Estimates the share of one mosaic that *targets* fill; infinite if they cannot be packed."""
    cuts = _cuts_of(targets, layout)
    if _has_oversized(cuts, layout):
        return math.inf
    width, height = layout.model_size
    return sum(cut.area for cut in _joined(cuts, layout)) / (_USABLE_SHARE * width * height)


def _has_oversized(cuts: Sequence[_Cut], layout: Layout) -> bool:
    return any(layout.scale_of(cut.box) > _SQUEEZES[-1] * cut.scale for cut in cuts)


def _cuts_of(targets: Sequence[Target], layout: Layout) -> list[_Cut]:
    """Returns a cut for each target. If the whole frame is one, it serves all large ones."""
    if not has_whole_frame(targets):
        return [_cut_of(target, layout) for target in targets]
    cuts = [_cut_of(target, layout) for target in layout.small(targets)]
    return [*cuts, _Cut(layout.area, "frame", layout.whole_scale)]


@lru_cache(maxsize=128)  # each search of a frame estimates its cost with all the other targets
def _cut_of(target: Target, layout: Layout) -> _Cut:
    size = target.size or _OBJECT_SIZE * layout.tile_scale
    size_in_mosaic = _WIDE_OBJECT_SIZE if target.is_wide_object else _OBJECT_SIZE
    scale = max(_MIN_SCALE, (size / size_in_mosaic) ** _SCALE_EXPONENT)
    scale = min(scale, layout.whole_scale)

    # A part of an object is recognised only in its surroundings.
    may_be_cut_off = target.kind == "object" and layout.is_at_border(target.box)
    margin = _MARGINS["wide" if may_be_cut_off else target.context] * size
    return _Cut(layout.with_margin(target.box, margin), target.kind, scale)


def _joined(cuts: Sequence[_Cut], layout: Layout) -> list[_Cut]:
    """Joins the *cuts* that overlap, unless that takes more room.

    So neighbours share a patch, but a person beside a bus has a finer one than the bus.
    """
    joined: list[_Cut] = []
    waiting = list(cuts)
    while waiting:
        cut = waiting.pop()
        left, top, right, bottom = cut.box
        for other in joined:
            x1, y1, x2, y2 = other.box
            # This is intersects(), whose calls would take most of a crowd's planning.
            is_overlapping = left < x2 and x1 < right and top < y2 and y1 < bottom
            if is_overlapping and (both := _join(cut, other, layout)):
                joined.remove(other)
                waiting.append(both)
                break
        else:
            joined.append(cut)
    return joined


def _join(first: _Cut, second: _Cut, layout: Layout) -> _Cut | None:
    if "frame" in (first.kind, second.kind):
        return None
    kind = first.kind if first.kind == "object" else second.kind
    both = _Cut(union(first.box, second.box), kind, min(first.scale, second.scale))
    fits = layout.scale_of(both.box) <= both.scale
    return both if fits and both.area <= first.area + second.area else None


class PatchRecord:
    """Tracks how well one model finds one stream's objects in patches. Not thread-safe.

    A model that relies on context, or reports few objects per image, loses objects there which it
    has found in crops. Packing then pauses. Times are capture times.
    """

    def __init__(self) -> None:
        self._found_share = 1.0
        self._paused_until_ns = 0

    def allows_packing(self, now_ns: int) -> bool:
        return now_ns >= self._paused_until_ns

    def add(self, expected_count: int, found_count: int, now_ns: int) -> None:
        """Records how many known objects the mosaics of a frame showed, and how many were found."""
        if not expected_count:
            return
        weight = 1 - (1 - _OBJECT_WEIGHT) ** expected_count
        self._found_share += weight * (found_count / expected_count - self._found_share)
        if self._found_share < _MIN_FOUND_SHARE:
            self._found_share = _SHARE_AFTER_PAUSE
            self._paused_until_ns = now_ns + _PAUSE_NS
