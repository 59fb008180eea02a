"""Chooses the regions of each frame of one stream: tiles, motion, known objects and a sweep.

In mode ``auto``, ``coverage.py`` decides which motion must be examined, and ``search.py`` adds
smaller motion within a budget. The last detection of an object without motion is repeated, so a
full car park costs no more inferences than an empty one. Every few seconds, the *sweep* adds the
next tile of the frame. It finds stationary objects, and confirms known ones or finds them gone.

A region is a *crop*, which takes an inference of its own, or a *patch*, which shares a mosaic with
others.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.regions.coverage import required_targets
from edgesdk.graph.regions.known_objects import KnownObjects
from edgesdk.graph.regions.layout import (
    MAX_REGIONS,
    Box,
    Layout,
    Region,
    Target,
    has_whole_frame,
    object_sizes,
)
from edgesdk.graph.regions.merging import merge
from edgesdk.graph.regions.mosaics import Mosaic, unpack
from edgesdk.graph.regions.motion import MotionLocator, MotionMap
from edgesdk.graph.regions.patches import PatchRecord, mosaic_share, mosaics_for
from edgesdk.graph.regions.search import MotionSearch
from edgesdk.graph.regions.sweep import Sweep
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

MODES = ("frame", "tiles", "motion", "auto")

_CELLS_PER_TILE = 80
# Mode "motion" knows no objects, so one that pauses keeps its region for this long.
_MOTION_HOLD_NS = 2 * SECOND
# A change of the whole scene that recurs within this time is not a light, but rain or a tree.
_RECURRING_CHANGE_NS = 10 * SECOND
# A fuller mosaic costs as much as a crop even on a CPU, and the crop shows more context.
_MAX_SPARSE_SHARE = 0.65
# A patch that needs a camera's main stream counts as this many more inferences. Otherwise every
# twig would keep that stream decoded.
_MAIN_STREAM_COST = 1.0


def keeps_state(params: Mapping[str, Any]) -> bool:
    """Returns whether the result of a ``detect`` with *params* depends on earlier frames."""
    return params.get("regions") in ("motion", "auto")


class FramePlan(NamedTuple):
    """The *regions* of the frame captured at *captured_ns*. *moving* has the boxes of motion, and
    *motion* the map that they come from. Both are None if motion was not located. The first
    regions are the patches of *mosaics*, in order. Their objects can be found in a copy of the
    frame that is up to *patch_scale* times smaller. *targets* are what the regions must show,
    besides tiles. *stream_layout* is the planner's, if *layout* is that of another model.
    *min_scale* is a lower limit of its scales, which the planner leaves at 0."""

    regions: Sequence[Region]
    layout: Layout
    captured_ns: int
    moving: Sequence[Box] | None = None
    motion: MotionMap | None = None
    mosaics: Sequence[Mosaic] = ()
    patch_scale: float = math.inf
    targets: Sequence[Target] = ()
    stream_layout: Layout | None = None
    is_for_better_model: bool = False
    min_scale: float = 0.0

    @property
    def crops(self) -> Sequence[Region]:
        """The regions that are in no mosaic."""
        return self.regions[sum(len(mosaic.patches) for mosaic in self.mosaics) :]

    @property
    def image_count(self) -> int:
        """The inferences that it needs."""
        return len(self.mosaics) + len(self.crops)

    @property
    def scales(self) -> list[float]:
        """The factor by which each region is scaled down for the model."""
        scales = []
        for mosaic in self.mosaics:
            scales += [patch.scale for patch in mosaic.patches]
        scales += [self.layout.scale_of(crop.box) for crop in self.crops]
        return [max(scale, self.min_scale) for scale in scales]

    @property
    def finest_scale(self) -> float:
        """The factor by which the frame may be scaled down for all regions; infinite without."""
        scale = min([self.patch_scale, *(self.layout.scale_of(crop.box) for crop in self.crops)])
        return max(scale, self.min_scale)

    def by_region(self, image_detections: Sequence[Detections]) -> list[Detections]:
        """Returns each region's detections, given those of each mosaic and then of each crop."""
        region_detections = []
        for mosaic, detections in zip(self.mosaics, image_detections, strict=False):
            region_detections += unpack(mosaic, detections)
        return [*region_detections, *image_detections[len(self.mosaics) :]]


class RegionPlanner:
    """Chooses regions for one detector on one stream. Not thread-safe; frames in order.

    *mode* is ``tiles``, ``motion`` or ``auto``. *model_size* is the width and height of the
    model's input, and *keypoint_count* its key points per object. Motion in the polygons *ignore*
    gets no regions. With *packs*, mode ``auto`` plans mosaics where they are cheaper than crops.
    A model that *stretches* its images gets the whole frame as a crop, where it fills the input.
    Time is capture time. The state starts again when the source reconnects, changes its size or its
    clock goes back.
    """

    def __init__(
        self,
        mode: str,
        model_size: tuple[int, int],
        keypoint_count: int = 0,
        ignore: Sequence[Points] = (),
        *,
        packs: bool = False,
        stretches: bool = False,
    ) -> None:
        self.mode = mode
        self._packs = packs
        self._stretches = stretches
        self._ignore = ignore
        self._model_size = model_size
        self._incarnation = 0
        self._last_frame_ns = 0
        keypoints = np.zeros((0, keypoint_count, 3), np.float32) if keypoint_count else None
        self._no_detections = replace(Detections.empty(), keypoints=keypoints)
        self._restart((0, 0, 1, 1))  # a placeholder until the first frame

    def _restart(self, area: Box) -> None:
        self._layout = Layout(area, self._model_size)
        self._sweep = Sweep(self._layout)
        self._patch_record = PatchRecord()
        self._has_begun = False
        self._changed_ns: int | None = None  # when the whole scene last changed

        hold_ns = _MOTION_HOLD_NS if self.mode == "motion" else 0
        cell_side = max(self._layout.tile) / _CELLS_PER_TILE
        self._motion = MotionLocator(cell_side, hold_ns, self._ignore)
        self._search = MotionSearch()
        self._known_objects = KnownObjects(self._layout, self._sweep.length)
        self._known_objects_ns = 0  # the capture time of the frame that they are from

    @property
    def is_searching(self) -> bool:
        """Returns whether tiles of a search are left for later frames; see :meth:`plan`."""
        return self._sweep.is_searching

    def plan(
        self,
        view: FrameView,
        info: FrameInfo,
        limit: int = MAX_REGIONS,
        spare_tiles: int = MAX_REGIONS,
    ) -> FramePlan:
        """Returns at most *limit* inferences for a frame; none if nothing needs to be examined.

        In the first frame, and after the whole scene has changed, mode ``auto`` searches all tiles.
        It takes up to *spare_tiles* of them now, and leaves the others to later frames.
        """
        now_ns = info.capture_mono_ns
        area = view.area
        is_same_stream = area == self._layout.area and info.incarnation == self._incarnation
        if not is_same_stream or now_ns < self._last_frame_ns:
            self._restart(area)
        self._incarnation = info.incarnation
        self._last_frame_ns = now_ns

        layout = self._layout
        plan = None
        if self.mode == "motion":
            plan = self._plan_motion(self._motion.step(view, area, now_ns), now_ns)
        elif self.mode == "auto" and not layout.is_small:
            plan = self._plan_auto(view, spare_tiles, now_ns)

        # Fall back to tiles if there is no plan, or if tiles need fewer inferences.
        if plan is None or plan.image_count > min(limit, self._sweep.length):
            self._sweep.end_search(now_ns)
            return FramePlan(layout.tiles(limit), layout, now_ns)
        if self.mode == "auto" and plan.image_count < limit:
            return self._with_sweep(plan, view, min(spare_tiles, limit - plan.image_count))
        return plan

    def for_model(
        self, plan: FramePlan, model_size: tuple[int, int], *, stretches: bool
    ) -> FramePlan:
        """Returns a plan that shows to another model what *plan* shows. Either one may be finished.

        A larger input resolves more in the whole frame, and so needs fewer regions.
        """
        if (model_size, stretches) == (self._model_size, self._stretches) or not plan.regions:
            return plan

        layout = Layout(plan.layout.area, model_size)
        now_ns = plan.captured_ns
        tiles = [region for region in plan.regions if region.kind in ("tile", "sweep")]
        if layout.is_small or len(tiles) >= self._sweep.length - 1:
            other = FramePlan(layout.tiles(plan.image_count), layout, now_ns)
        elif plan.targets or plan.layout.whole in plan.regions:
            other = _whole_frame_plan(
                plan, layout, stretches=stretches, knows_sizes=self.mode == "auto"
            )
            other = _with_tiles(other, tiles)
        else:
            other = _with_tiles(FramePlan([], layout, now_ns), tiles)
        other = other._replace(moving=plan.moving, motion=plan.motion, min_scale=plan.min_scale)
        return other._replace(stream_layout=plan.layout)

    def finish(self, plan: FramePlan, region_detections: Sequence[Detections]) -> Detections:
        """Returns the detections of a frame, given those of each region of its *plan*."""
        layout = plan.layout
        is_from_before_restart = (plan.stream_layout or layout) is not self._layout
        if self.mode != "auto" or is_from_before_restart or self._layout.is_small:
            if not region_detections:
                return self._no_detections
            return merge(region_detections, plan.regions, layout)

        motion = plan.motion
        if motion is None and plan.moving is not None:  # the caller has built the plan
            motion = MotionMap.of_boxes(plan.moving, layout.area)

        if motion is not None:
            region_detections = _without_coarse_stills(plan, region_detections, motion)

        known_objects = self._known_objects
        scales = plan.scales
        step = self._sweep.step
        stationary = known_objects.unchanged(plan.regions, scales, region_detections, motion, step)
        detections = self._no_detections
        if region_detections or len(stationary):
            detections = merge(region_detections, plan.regions, layout, stationary, scales)
        # In the tiles of a search, an object that appears without motion is no surprise.
        if motion is not None and not any(region.kind == "tile" for region in plan.regions):
            detections = known_objects.with_steady_scores(detections, motion)

        if plan.captured_ns >= self._known_objects_ns:  # an older frame must not replace them
            if plan.mosaics and motion is not None:
                expected, found = known_objects.count_found(detections, motion)
                self._patch_record.add(expected, found, plan.captured_ns)
            by_region = dict(zip(plan.regions, region_detections, strict=True))
            whole_detections = by_region.get(layout.whole, self._no_detections)
            known_objects.update(
                detections, whole_detections, motion, step, by_better_model=plan.is_for_better_model
            )
            self._known_objects_ns = plan.captured_ns
        return detections

    def _plan_motion(self, motion: MotionMap | None, now_ns: int) -> FramePlan | None:
        """Plans crops around the *motion*; None if the frame needs tiles."""
        layout = self._layout
        if motion is None:
            return None
        if not motion.boxes:
            return FramePlan([], layout, now_ns)
        if layout.is_small:
            return FramePlan([layout.whole], layout, now_ns)

        # The sizes of the objects are unknown, so it searches for small and large ones.
        targets = [Target(layout.padded(box), "motion", context="included") for box in motion.boxes]
        regions = [*layout.cover(targets), layout.whole]
        return FramePlan(regions, layout, now_ns, motion.boxes, motion, targets=targets)

    def _plan_auto(self, view: FrameView, spare_tiles: int, now_ns: int) -> FramePlan | None:
        """Plans regions for known objects and for new motion; None if the frame needs tiles."""
        layout = self._layout
        motion = self._motion.step(view, layout.area, now_ns)
        if motion is None:
            if self._note_change(now_ns):
                return self._plan_after_change(spare_tiles, now_ns)
            motion = MotionMap.everywhere(layout.area)

        moving, overdue = self._known_objects.targets(motion, self._sweep.step)
        moving = _not_ignored(moving, motion)
        objects = [*_not_ignored(self._known_objects.lost, motion), *moving]
        clear_boxes = self._known_objects.clear_boxes
        required, unexplained = required_targets(motion.boxes, objects, clear_boxes, layout)
        required += _not_ignored(overdue, motion)[:1]

        # The first object is searched for in a crop, in case the model cannot find it in a patch.
        may_pack = bool(moving) and self._may_pack(now_ns)
        cost_of = partial(_estimated_cost, layout=layout, view=view, may_pack=may_pack)
        targets = self._search.extend(layout, required, unexplained, cost_of, now_ns)

        if self._stretches and has_whole_frame(targets):
            plan = _cheapest_plan(layout.small(targets), layout, now_ns, may_pack=may_pack)
            plan = _with_whole_frame(plan)
        else:
            plan = _cheapest_plan(targets, layout, now_ns, may_pack=may_pack)
        return plan._replace(moving=motion.boxes, motion=motion)

    def _note_change(self, now_ns: int) -> bool:
        """Records a frame without located motion. Returns whether that calls for a search."""
        if not self._has_begun:
            self._has_begun = True
            return True
        if self._known_objects.has_large_object:  # it can change most of the frame by itself
            return False

        previous_ns = self._changed_ns
        self._changed_ns = now_ns
        return previous_ns is None or now_ns - previous_ns >= _RECURRING_CHANGE_NS

    def _plan_after_change(self, spare_tiles: int, now_ns: int) -> FramePlan | None:
        """Starts a search, and plans the known objects and the whole area for now. Returns None if
        this frame can take all tiles."""
        if spare_tiles >= self._sweep.length - 1:
            return None

        layout = self._layout
        self._sweep.start_search(now_ns)
        everywhere = MotionMap.everywhere(layout.area)
        objects, _ = self._known_objects.targets(everywhere, self._sweep.step)
        plan = _cheapest_plan(objects, layout, now_ns, may_pack=self._may_pack(now_ns))
        return _with_whole_frame(plan)

    def _may_pack(self, now_ns: int) -> bool:
        return self._packs and self._patch_record.allows_packing(now_ns)

    def _with_sweep(self, plan: FramePlan, view: FrameView, spare_tiles: int) -> FramePlan:
        """Adds the regions of the sweep that are due."""
        is_costly = view.reduced is not None and not view.reduced.lacks_detail(plan.finest_scale)
        is_quick = self._changed_ns == plan.captured_ns and plan.image_count == 1
        due = self._sweep.next_regions(
            spare_tiles, plan.captured_ns, is_costly=is_costly, is_quick=is_quick
        )
        if not due:
            return plan
        planned_boxes = {region.box for region in plan.regions}
        new_regions = [region for region in due if region.box not in planned_boxes]
        return plan._replace(regions=[*plan.regions, *new_regions])


def _with_whole_frame(plan: FramePlan) -> FramePlan:
    if plan.layout.whole in plan.regions:
        return plan
    return plan._replace(regions=[*plan.regions, plan.layout.whole])


def _whole_frame_plan(
    plan: FramePlan, layout: Layout, *, stretches: bool, knows_sizes: bool
) -> FramePlan:
    """Plans the whole frame in *layout*, and those targets of *plan* that it shows too coarsely."""
    may_pack = bool(plan.mosaics)
    targets = [target for target in plan.targets if target.kind != "frame"]
    if not stretches:
        targets.append(Target(layout.area, "frame", layout.large_size, "included"))
        return _cheapest_plan(targets, layout, plan.captured_ns, may_pack=may_pack)

    # The frame leaves no room for patches, so any further target doubles the cost. That is worth it
    # for a distant person, but not for the horizon of a road.
    small_targets = []
    for target in targets:
        x1, y1, x2, y2 = target.box
        is_small = layout.tiny_size <= target.size < layout.medium_size
        if (is_small and x2 - x1 < y2 - y1) or not knows_sizes:
            small_targets.append(target)
    small_plan = _cheapest_plan(small_targets, layout, plan.captured_ns, may_pack=may_pack)
    return _with_whole_frame(small_plan)


def _with_tiles(plan: FramePlan, tiles: Sequence[Region]) -> FramePlan:
    """Adds crops that cover the *tiles* of another layout."""
    crops = plan.layout.cover([Target(*tile) for tile in tiles])
    return plan._replace(regions=[*plan.regions, *crops])


def _without_coarse_stills(
    plan: FramePlan, region_detections: Sequence[Detections], motion: MotionMap
) -> list[Detections]:
    """Leaves small stationary objects to finer regions than the whole area, in which a post can
    seem a person."""
    parts = []
    for region, detections in zip(plan.regions, region_detections, strict=True):
        if region.kind == "frame":
            is_resolved = object_sizes(detections.boxes) >= plan.layout.medium_size
            detections = detections.select(is_resolved | motion.affects(detections.boxes))
        parts.append(detections)
    return parts


def _not_ignored(targets: Sequence[Target], motion: MotionMap) -> list[Target]:
    return [target for target in targets if not motion.ignores(target.box)]


def _cheapest_plan(
    targets: Sequence[Target], layout: Layout, now_ns: int, *, may_pack: bool
) -> FramePlan:
    """Returns a plan with patches for *targets*, or else with crops."""
    mosaics = mosaics_for(targets, layout) if may_pack else []
    is_sparse = len(mosaics) == 1 and mosaics[0].height <= _MAX_SPARSE_SHARE * layout.model_size[1]
    if not is_sparse:
        crops = _crops_for(targets, layout)
        if not mosaics or len(crops) <= len(mosaics):
            return FramePlan(crops, layout, now_ns, targets=targets)

    regions = []
    for mosaic in mosaics:
        regions += [patch.region for patch in mosaic.patches]
    patch_scale = _needed_scale(targets, layout)
    return FramePlan(
        regions, layout, now_ns, mosaics=mosaics, patch_scale=patch_scale, targets=targets
    )


def _needed_scale(targets: Sequence[Target], layout: Layout) -> float:
    return layout.scale_for(min((target.size for target in targets), default=math.inf))


def _crops_for(targets: Sequence[Target], layout: Layout) -> list[Region]:
    if has_whole_frame(targets):
        return list(dict.fromkeys([*_crops_for(layout.small(targets), layout), layout.whole]))

    padded_targets = []
    for target in targets:
        box = target.box if target.context == "included" else layout.padded(target.box)
        padded_targets.append(target._replace(box=box))
    return layout.cover(padded_targets)


def _estimated_cost(
    targets: Sequence[Target], layout: Layout, view: FrameView, *, may_pack: bool
) -> float:
    """Returns the inferences for *targets*: their share of a mosaic, or their crops."""
    share = mosaic_share(targets, layout) if may_pack else math.inf
    if share > 1:
        return len(_crops_for(targets, layout))
    if view.reduced is not None and view.reduced.lacks_detail(_needed_scale(targets, layout)):
        return share + _MAIN_STREAM_COST
    return share
