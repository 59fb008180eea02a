"""Chooses the regions of each frame of one stream: tiles, motion, known objects and a sweep."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.regions.layout import MAX_REGIONS, Box, Layout, Region, contains
from edgesdk.graph.regions.motion import MotionLocator
from edgesdk.values import Detections

MODES = ("frame", "tiles", "motion", "auto")

_CELLS_PER_TILE = 80
_SWEEP_NS = 10_000_000_000  # one pass over all tiles
# After a pause in the frames, the sweep must not delay the event that ended the pause.
_MAX_SWEEP_TILES = 2
# A detection of at least _FIND starts following an object, and one of at least _KEEP continues.
_FIND, _KEEP = 0.35, 0.2
# An object is forgotten once it was missed in this many frames and for this long.
_MISSES, _MISSED_NS = 3, 2_000_000_000
_MAX_OBJECTS = 200


def keeps_state(params: Mapping[str, Any]) -> bool:
    """Returns whether the result of a ``detect`` with *params* depends on earlier frames."""
    return params.get("regions") in ("motion", "auto")


class _Object(NamedTuple):
    box: Sequence[float]
    seen_ns: int
    misses: int = 0


class RegionPlanner:
    """Chooses regions for one detector on one stream. Not thread-safe; frames in order.

    *mode* is ``tiles``, ``motion`` or ``auto``. *model_size* is the width and height of the
    model's input. Time is capture time. The state starts again when the source reconnects,
    changes its size or its clock goes back.
    """

    def __init__(self, mode: str, model_size: tuple[int, int]) -> None:
        self.mode = mode
        self._model_size = model_size
        self._incarnation = self._seen_ns = 0
        self._objects: list[_Object] = []
        self._restart((0, 0, 1, 1))

    def plan(self, view: FrameView, info: FrameInfo, limit: int = MAX_REGIONS) -> list[Region]:
        """Returns at most *limit* regions for a frame; none in mode ``motion`` if nothing moves."""
        now_ns = info.capture_mono_ns
        area = view.box or (0, 0, view.image.shape[1], view.image.shape[0])
        same = (area, info.incarnation) == (self._layout.area, self._incarnation)
        if not same or now_ns < self._seen_ns:
            self._restart(area)
        elapsed_ns = now_ns - self._seen_ns
        self._incarnation, self._seen_ns = info.incarnation, now_ns
        layout = self._layout
        if self.mode == "tiles" or (self.mode == "auto" and layout.is_small):
            return layout.tiles(limit)
        moving = self._motion.step(view, area, now_ns)
        if moving is None:
            return layout.tiles(limit)
        targets = [Region(layout.padded(box), "motion") for box in moving]
        if self.mode == "motion" and not targets:
            return []
        if layout.is_small:
            return [layout.whole]
        boxes = (layout.padded(known.box) for known in self._objects)
        # The whole-frame inference keeps objects that are larger than a tile.
        targets += [Region(box, "object") for box in boxes if layout.fits(box)]
        crops = layout.cover(targets)
        if len(crops) >= min(limit, len(self._tiles)):
            return layout.tiles(limit)
        if self.mode == "auto":
            crops += self._sweep(elapsed_ns, crops, limit - 1 - len(crops))
        return [*crops, layout.whole]

    def observe(self, found: Detections, info: FrameInfo) -> None:
        """Takes the merged detections of a frame, whose surroundings ``auto`` examines again."""
        if self.mode != "auto":
            return
        now_ns = info.capture_mono_ns
        missed = list(self._objects)
        seen: list[_Object] = []
        for box, score in zip(found.boxes.tolist(), found.scores.tolist(), strict=True):
            if score >= _KEEP:
                others = [known for known in missed if not _overlap(known.box, box)]
                if score >= _FIND or len(others) < len(missed):
                    seen.append(_Object(box, now_ns))
                    missed = others
        seen += [
            known._replace(misses=known.misses + 1)
            for known in missed
            if known.misses < _MISSES or 0 <= now_ns - known.seen_ns < _MISSED_NS
        ]
        self._objects = seen[:_MAX_OBJECTS]

    def _restart(self, area: Box) -> None:
        self._layout = Layout(area, self._model_size)
        self._tiles = [tile.box for tile in self._layout.tiles()[:-1]]
        self._motion = MotionLocator(max(self._layout.tile) / _CELLS_PER_TILE)
        self._objects = []
        self._due = 0.0  # tiles that the sweep owes
        self._turn = 0

    def _sweep(self, elapsed_ns: int, crops: Sequence[Region], room: int) -> list[Region]:
        self._due = min(_MAX_SWEEP_TILES, self._due + elapsed_ns / _SWEEP_NS * len(self._tiles))
        swept: list[Region] = []
        while self._due >= 1 and len(swept) < room:
            tile = self._tiles[self._turn % len(self._tiles)]
            self._due -= 1
            self._turn += 1
            if not any(contains(crop.box, tile) for crop in crops):
                swept.append(Region(tile, "sweep"))
        return swept


def _overlap(a: Sequence[float], b: Sequence[float]) -> bool:
    return a[0] < b[2] and b[0] < a[2] and a[1] < b[3] and b[1] < a[3]
