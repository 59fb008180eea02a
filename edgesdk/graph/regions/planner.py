"""Chooses the regions of each frame of one stream: tiles, motion, known objects and a sweep.

In mode ``auto``, an object is examined again while there is motion at its position, in a region
that suits its size. Otherwise its last detection is repeated, so a full car park costs no more
inferences than an empty one. Every few seconds, the *sweep* adds the next tile of the frame, in
turn. It finds stationary objects, and confirms known ones or finds that they are gone.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.regions.known_objects import KnownObjects
from edgesdk.graph.regions.layout import MAX_REGIONS, Box, Layout, Region, Target, intersects
from edgesdk.graph.regions.merging import merge
from edgesdk.graph.regions.motion import MotionLocator, MotionMap
from edgesdk.graph.regions.search import MotionSearch
from edgesdk.support import deprecated
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

MODES = ("frame", "tiles", "motion", "auto")

_CELLS_PER_TILE = 80
# Mode "motion" knows no objects, so one that pauses keeps its region for this long.
_MOTION_HOLD_NS = 2 * SECOND
_SWEEP_STEP_NS = 2 * SECOND
_COSTLY_SWEEP_STEP_NS = 25 * SECOND  # if a main stream is decoded for the sweep alone


def keeps_state(params: Mapping[str, Any]) -> bool:
    """Returns whether the result of a ``detect`` with *params* depends on earlier frames."""
    return params.get("regions") in ("motion", "auto")


class FramePlan(NamedTuple):
    """The *regions* of the frame captured at *captured_ns*. *moving* has the boxes of motion, and
    *motion* the map that they come from. Both are None if motion was not located."""

    regions: Sequence[Region]
    layout: Layout
    captured_ns: int
    moving: Sequence[Box] | None = None
    motion: MotionMap | None = None

    @property
    def finest_scale(self) -> float:
        """The least factor by which the model scales a region down; infinite without regions."""
        return min((self.layout.scale_of(region.box) for region in self.regions), default=math.inf)


class RegionPlanner:
    """Chooses regions for one detector on one stream. Not thread-safe; frames in order.

    *mode* is ``tiles``, ``motion`` or ``auto``. *model_size* is the width and height of the
    model's input, and *keypoint_count* its key points per object. Motion in the polygons *ignore*
    gets no regions. Time is capture time. The state starts again when the source reconnects,
    changes its size or its clock goes back.
    """

    def __init__(
        self,
        mode: str,
        model_size: tuple[int, int],
        keypoint_count: int = 0,
        ignore: Sequence[Points] = (),
    ) -> None:
        self.mode = mode
        self._ignore = ignore
        self._model_size = model_size
        self._incarnation = 0
        self._last_frame_ns = 0
        keypoints = np.zeros((0, keypoint_count, 3), np.float32) if keypoint_count else None
        self._no_detections = replace(Detections.empty(), keypoints=keypoints)
        self._restart((0, 0, 1, 1))  # a placeholder until the first frame

    def _restart(self, area: Box) -> None:
        self._layout = Layout(area, self._model_size)
        *tiles, whole = self._layout.tiles()
        self._sweep_regions = [*(Region(tile.box, "sweep") for tile in tiles), whole]
        self._sweep_step = 0
        self._last_sweep_ns = 0

        hold_ns = _MOTION_HOLD_NS if self.mode == "motion" else 0
        cell_side = max(self._layout.tile) / _CELLS_PER_TILE
        self._motion = MotionLocator(cell_side, hold_ns, self._ignore)
        self._search = MotionSearch()
        self._known_objects = KnownObjects(self._layout, len(self._sweep_regions))
        self._known_objects_ns = 0  # the capture time of the frame that they are from

    def plan(self, view: FrameView, info: FrameInfo, limit: int = MAX_REGIONS) -> FramePlan:
        """Returns at most *limit* regions for a frame; none if nothing needs to be examined."""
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
            plan = self._plan_auto(self._motion.step(view, area, now_ns), now_ns)
            if plan is not None and len(plan.regions) < limit:
                plan = self._with_sweep(plan, view)

        # Fall back to tiles if there is no plan, or if tiles need fewer regions.
        if plan is None or len(plan.regions) > min(limit, len(self._sweep_regions)):
            self._last_sweep_ns = now_ns
            return FramePlan(layout.tiles(limit), layout, now_ns)
        return plan

    @deprecated.keyword("RegionPlanner.finish(found=)", "found", "region_detections")
    def finish(self, plan: FramePlan, region_detections: Sequence[Detections]) -> Detections:
        """Returns the detections of a frame, given those of each region of its *plan*."""
        layout = plan.layout
        is_from_before_restart = layout is not self._layout
        if self.mode != "auto" or is_from_before_restart or layout.is_small:
            if not region_detections:
                return self._no_detections
            return merge(region_detections, plan.regions, layout)

        motion = plan.motion
        if motion is None and plan.moving is not None:  # the caller has built the plan
            motion = MotionMap.of_boxes(plan.moving, layout.area)

        known_objects = self._known_objects
        stationary = known_objects.unchanged(
            plan.regions, region_detections, motion, self._sweep_step
        )
        detections = self._no_detections
        if region_detections or len(stationary):
            detections = merge(region_detections, plan.regions, layout, stationary)
        if motion is not None:
            detections = known_objects.with_steady_scores(detections, motion)

        if plan.captured_ns >= self._known_objects_ns:  # an older frame must not replace them
            by_region = dict(zip(plan.regions, region_detections, strict=True))
            whole_detections = by_region.get(layout.whole, self._no_detections)
            known_objects.update(detections, whole_detections, motion, self._sweep_step)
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
        crops = layout.cover([Target(layout.padded(box), "motion") for box in motion.boxes])
        return FramePlan([*crops, layout.whole], layout, now_ns, motion.boxes, motion)

    def _plan_auto(self, motion: MotionMap | None, now_ns: int) -> FramePlan | None:
        """Plans crops for known objects and for new *motion*; None if the frame needs tiles."""
        layout = self._layout
        if motion is None:
            # Large objects change most of the frame by themselves. Without any, it may be rain.
            if not self._known_objects.has_large_object:
                return None
            motion = MotionMap.everywhere(layout.area)

        moving, overdue = self._known_objects.targets(motion, self._sweep_step)
        moving = [target for target in moving if not motion.ignores(target.box)]
        overdue = [target for target in overdue if not motion.ignores(target.box)]
        targets, unexplained = _split_motion(motion.boxes, moving)
        for target in [*moving, *overdue[:1]]:  # one overdue object per frame
            targets.append(target._replace(box=layout.padded(target.box)))

        regions = self._search.extend(layout, targets, unexplained, now_ns)
        return FramePlan(regions, layout, now_ns, motion.boxes, motion)

    def _with_sweep(self, plan: FramePlan, view: FrameView) -> FramePlan:
        """Adds the next region of the sweep, if it is due."""
        is_decoded_anyway = view.reduced is None or view.reduced.lacks_detail(plan.finest_scale)
        step_ns = _SWEEP_STEP_NS if is_decoded_anyway else _COSTLY_SWEEP_STEP_NS
        if plan.captured_ns - self._last_sweep_ns < step_ns:
            return plan

        sweep_region = self._sweep_regions[self._sweep_step % len(self._sweep_regions)]
        self._sweep_step += 1
        self._last_sweep_ns = plan.captured_ns
        if any(region.box == sweep_region.box for region in plan.regions):
            return plan
        return plan._replace(regions=[*plan.regions, sweep_region])


def _split_motion(
    boxes: Sequence[Box], objects: Sequence[Target]
) -> tuple[list[Target], list[Box]]:
    """Returns targets for the *boxes* of motion that touch known *objects*, and the other boxes."""
    targets = []
    unexplained = []
    for box in boxes:
        sizes = [target.size for target in objects if intersects(box, target.box)]
        if sizes:
            # Smaller objects get regions of their own.
            targets.append(Target(box, "motion", max(sizes)))
        else:
            unexplained.append(box)
    return targets, unexplained
