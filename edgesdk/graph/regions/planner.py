"""Chooses the regions of each frame of one stream: tiles, motion, known objects and a sweep.

In mode ``auto``, an object is examined again while there is motion at its position. Otherwise its
last detection is repeated, so a full car park costs no more inferences than an empty one. The sweep
confirms the object or finds that it is gone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.regions.layout import MAX_REGIONS, Box, Layout, Region, contains
from edgesdk.graph.regions.merging import merge, shown_by
from edgesdk.graph.regions.motion import MotionLocator
from edgesdk.values import Detections

MODES = ("frame", "tiles", "motion", "auto")

_CELLS_PER_TILE = 80
_TILE_NS = 1_000_000_000  # the sweep advances by one tile in this time
# After a pause in the frames, the sweep must not delay the event that ended the pause.
_MAX_SWEEP_TILES = 2
# Weaker detections get no region of their own.
_CREDIBLE = 0.35
# A credible object that was not found again is searched for in this many further frames.
_RETRIES = 2


def keeps_state(params: Mapping[str, Any]) -> bool:
    """Returns whether the result of a ``detect`` with *params* depends on earlier frames."""
    return params.get("regions") in ("motion", "auto")


class FramePlan(NamedTuple):
    """The *regions* of the frame captured at *captured_ns*. *moving* has the boxes of motion; None
    if it was not located."""

    regions: Sequence[Region]
    layout: Layout
    captured_ns: int
    moving: Sequence[Box] | None = None


class RegionPlanner:
    """Chooses regions for one detector on one stream. Not thread-safe; frames in order.

    *mode* is ``tiles``, ``motion`` or ``auto``. *model_size* is the width and height of the
    model's input, and *keypoint_count* its key points per object. Time is capture time. The state
    starts again when the source reconnects, changes its size or its clock goes back.
    """

    def __init__(self, mode: str, model_size: tuple[int, int], keypoint_count: int = 0) -> None:
        self.mode = mode
        self._model_size = model_size
        self._incarnation = self._seen_ns = 0
        points = np.zeros((0, keypoint_count, 3), np.float32) if keypoint_count else None
        self._nothing = replace(Detections.empty(), keypoints=points)
        self._restart((0, 0, 1, 1))

    def _restart(self, area: Box) -> None:
        self._layout = Layout(area, self._model_size)
        self._tiles = [tile.box for tile in self._layout.tiles()[:-1]]
        self._motion = MotionLocator(max(self._layout.tile) / _CELLS_PER_TILE)
        self._objects = Detections.empty()
        self._examined_ns: NDArray[np.int64] = np.zeros(0, np.int64)  # one per object
        self._known_ns = 0  # capture time of the frame that the objects are from
        self._lost: list[tuple[Sequence[float], int]] = []  # box, and retries left
        self._due = 0.0  # tiles that the sweep has yet to cover
        self._next_tile = 0

    def plan(self, view: FrameView, info: FrameInfo, limit: int = MAX_REGIONS) -> FramePlan:
        """Returns at most *limit* regions for a frame; none in mode ``motion`` if nothing moves."""
        now_ns = info.capture_mono_ns
        area = view.area
        same = (area, info.incarnation) == (self._layout.area, self._incarnation)
        if not same or now_ns < self._seen_ns:
            self._restart(area)
        elapsed_ns = now_ns - self._seen_ns
        self._incarnation, self._seen_ns = info.incarnation, now_ns
        layout = self._layout
        locates = self.mode == "motion" or (self.mode == "auto" and not layout.is_small)
        moving = self._motion.step(view, area, now_ns) if locates else None
        if moving is None:
            return FramePlan(layout.tiles(limit), layout, now_ns)
        if self.mode == "motion" and (layout.is_small or not moving):
            return FramePlan([layout.whole] if moving else [], layout, now_ns)
        targets = [Region(layout.padded(box), "motion") for box in moving]
        boxes = map(layout.padded, self._to_examine(moving, now_ns))
        # The whole-frame inference finds objects that are larger than a tile.
        targets += [Region(box, "object") for box in boxes if layout.fits(box)]
        crops = layout.cover(targets)
        if len(crops) >= min(limit, len(self._tiles)):
            return FramePlan(layout.tiles(limit), layout, now_ns)
        if self.mode == "auto":
            crops += self._sweep(elapsed_ns, crops, limit - 1 - len(crops))
        return FramePlan([*crops, layout.whole], layout, now_ns, moving)

    def finish(self, plan: FramePlan, found: Sequence[Detections]) -> Detections:
        """Returns the detections of a frame, given those *found* in each region of its *plan*."""
        area = plan.layout.area
        if not found:
            return self._nothing
        if self.mode != "auto" or plan.layout is not self._layout or plan.layout.is_small:
            return merge(found, plan.regions, area)
        remembered = self._objects
        is_unchanged = np.zeros(len(remembered), np.bool_)
        if plan.moving is not None:
            crops = [region for region in plan.regions if region.kind != "frame"]
            is_unchanged = ~_touches(remembered.boxes, plan.moving) & ~shown_by(
                remembered.boxes, crops, area
            )
            # Only an object that a crop can confirm is repeated; a weak one for one sweep at most.
            layout = self._layout
            is_unchanged &= np.array(
                [layout.fits(layout.padded(b)) for b in remembered.boxes.tolist()], bool
            )
            is_unchanged &= (remembered.scores >= _CREDIBLE) | ~self._overdue_objects(
                plan.captured_ns
            )
        merged = merge(found, plan.regions, area, remembered.select(is_unchanged))
        if plan.captured_ns >= self._known_ns:
            self._remember(merged, is_unchanged, plan.captured_ns)
        return merged

    def _remember(self, merged: Detections, is_unchanged: NDArray[np.bool_], now_ns: int) -> None:
        remembered = self._objects
        credible = merged.boxes[merged.scores >= _CREDIBLE / 2]
        lost = remembered.boxes[~is_unchanged & (remembered.scores >= _CREDIBLE)].tolist()
        searched = [
            *((box, n - 1) for box, n in self._lost if n > 1),
            *((b, _RETRIES) for b in lost),
        ]
        is_missing = ~_touches(np.array([box for box, _ in searched]), credible)
        self._lost = [entry for entry, is_gone in zip(searched, is_missing, strict=True) if is_gone]
        repeated = map(tuple, remembered.boxes[is_unchanged].tolist())
        examined = dict(zip(repeated, self._examined_ns[is_unchanged].tolist(), strict=True))
        times = [examined.get(tuple(box), now_ns) for box in merged.boxes.tolist()]
        self._objects, self._examined_ns = merged, np.array(times, np.int64)
        self._known_ns = now_ns

    def _overdue_objects(self, now_ns: int) -> NDArray[np.bool_]:
        """Marks the objects that a whole sweep has not confirmed, since no tile contains them."""
        return self._examined_ns < now_ns - (len(self._tiles) + 2) * _TILE_NS

    def _to_examine(self, moving: Sequence[Box], now_ns: int) -> list[Sequence[float]]:
        """Returns the boxes of known objects that need a region in this frame."""
        remembered = self._objects
        credible = remembered.scores >= _CREDIBLE
        needs_region = credible & _touches(remembered.boxes, moving)
        needs_region[np.flatnonzero(credible & self._overdue_objects(now_ns))[:1]] = True
        return [*remembered.boxes[needs_region].tolist(), *(box for box, _ in self._lost)]

    def _sweep(self, elapsed_ns: int, crops: Sequence[Region], room: int) -> list[Region]:
        self._due = min(_MAX_SWEEP_TILES, self._due + elapsed_ns / _TILE_NS)
        swept: list[Region] = []
        while self._due >= 1 and len(swept) < room:
            tile = self._tiles[self._next_tile % len(self._tiles)]
            self._due -= 1
            self._next_tile += 1
            if not any(contains(crop.box, tile) for crop in crops):
                swept.append(Region(tile, "sweep"))
        return swept


def _touches(boxes: NDArray[Any], others: Any) -> NDArray[np.bool_]:
    """Marks each of *boxes* ``[n, 4]`` that intersects any of the boxes *others*."""
    a, b = boxes.reshape(-1, 1, 4), np.reshape(others, (1, -1, 4))
    return np.asarray(((a[..., :2] < b[..., 2:]) & (b[..., :2] < a[..., 2:])).all(-1).any(-1))
