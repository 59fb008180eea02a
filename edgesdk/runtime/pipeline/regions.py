"""Runs a detector on regions of a camera's frames, and limits how many images are in flight.

A frame's images are its mosaics and crops. It has a result only if all of them finish before the
deadline. Without a limit an overloaded node would finish some images of every frame and no frame
at all. So each detector has a window, like TCP's congestion window: it shrinks when a frame misses
its deadline and grows while frames finish. Peers that take images let it grow further.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.graph.regions import MAX_REGIONS, FramePlan, RegionPlanner, as_detections
from edgesdk.graph.regions.layout import object_size
from edgesdk.support.time_units import MILLISECOND, SECOND
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.runtime.execution.request import Outcome
    from edgesdk.runtime.pipeline.services import Port

log = logging.getLogger(__name__)

# The window is in images. After a miss, it shrinks to a share of the images that were in flight.
# After each timely frame, it grows by a factor and an increment.
_MAX_WINDOW = 2.0 * MAX_REGIONS
_SHRINK_FACTOR = 0.7
_GROWTH_FACTOR = 1.02
_GROWTH_INCREMENT = 0.05
# A still scene gives the window no frames to grow with, so a miss during a busy start would limit
# the next event. Frames of one image waste no work by missing, so this pause forgives their misses.
_PAUSE_NS = 3 * SECOND

# A camera's turn in a sweep takes up to this much of a device's time. The turns of all cameras
# together get a share of it.
_TURN_NS = 300 * MILLISECOND
_SWEEP_SHARE = 0.3
_START_NS = 3 * SECOND  # for this long, cameras that start together keep the CPU busy

_FOLLOWED_SCORE = 0.35  # motion in a weaker detection may well be a tree's
_MOVED_SHARE = 0.15  # of its size; the corners of a still object jitter less
_MAX_COMPARED_BOXES = 10

MAX_DOWNSCALE = 3.0
"""A detector that scales frames down by more than this factor misses small objects."""


class SweepBudget:
    """Spreads the sweeps of all of a node's cameras over time. Owned by the dispatcher.

    A sweep takes all tiles of a frame, and a start or a light makes every camera begin one at the
    same moment. The frames with moving objects would have to wait for them all. The cameras take
    turns, rather than a tile each, because each turn may also have a main stream decoded.
    """

    def __init__(self, is_device_idle: Callable[[], bool]) -> None:
        self._is_device_idle = is_device_idle
        self._next_turn_ns = 0
        self._is_starting = False

    def expect_start(self) -> None:
        """Delays the first turn, because several cameras are about to start. Any thread."""
        self._is_starting = True

    def spare_tiles(self, cost_ns: int, now_ns: int) -> int:
        """Returns how many tiles that take *cost_ns* each may be examined now."""
        if self._is_starting:
            self._is_starting = False
            self._next_turn_ns = now_ns + _START_NS
        if now_ns < self._next_turn_ns or not self._is_device_idle():
            return 0
        return max(1, _TURN_NS // cost_ns)

    def spend(self, work_ns: int, now_ns: int) -> None:
        """Records tiles that take *work_ns* together."""
        self._next_turn_ns = max(self._next_turn_ns, now_ns + int(work_ns / _SWEEP_SHARE))


@dataclass(frozen=True, slots=True)
class RegionFrame:
    """Holds the regions that were chosen for one frame."""

    plan: FramePlan
    load: int
    """The number of images in flight at that time, including this frame's."""
    is_sweeping: bool
    """Whether a sweep has tiles left, so that stationary objects may still be missing."""


class CongestionWindow:
    """Holds the *size* of one detector's window on one camera, in images. Pure."""

    def __init__(self) -> None:
        self.size = _MAX_WINDOW
        self._size_after_pause = _MAX_WINDOW
        self._last_frame_ns = 0

    def note_frame(self, capture_ns: int) -> None:
        """Restores the size if the frame of *capture_ns* follows a pause."""
        if capture_ns - self._last_frame_ns > _PAUSE_NS:
            self.size = max(self.size, self._size_after_pause)
        self._last_frame_ns = capture_ns

    def grow(self) -> None:
        """Records a frame that has finished in time."""
        self.size = min(_MAX_WINDOW, self.size * _GROWTH_FACTOR + _GROWTH_INCREMENT)

    def shrink(self, image_count: int, load: int) -> None:
        """Records a late frame of *image_count* images, which began with *load* in flight."""
        self.size = max(1.0, min(self.size, _SHRINK_FACTOR * load))
        if image_count > 1:
            self._size_after_pause = self.size


class MotionVerdict:
    """Judges whether the objects of one detector in mode ``auto`` move. Pure.

    Attributes:
        has_moving_objects: Whether the last finished frame had detections that move.
    """

    def __init__(self) -> None:
        self.has_moving_objects = False
        self._last_boxes: list[list[float]] = []

    def update(self, plan: FramePlan, detections: Detections) -> None:
        """Judges the merged *detections* of the frame of *plan*."""
        if plan.layout.is_small:  # the planner locates no motion
            boxes = _followed_boxes(detections)
            self.has_moving_objects = _has_any_moved(self._last_boxes, boxes)
            self._last_boxes = boxes
        else:
            self.has_moving_objects = _has_moving_objects(plan, detections)


class ImagesInFlight:
    """Counts the images of one detector that have no outcome yet. Owned by the dispatcher.

    Attributes:
        waiting: The calls that start further frames of a lossless source, such as a file. These
            frames run one at a time, so that their regions do not depend on the machine's speed.
    """

    def __init__(self) -> None:
        self.count = 0
        self.waiting: deque[Callable[[], None]] = deque()

    def on_group_done(
        self, image_count: int, done: Callable[[Outcome], None], outcome: Outcome
    ) -> None:
        """Passes the *outcome* of a group of images to *done*, and starts waiting frames."""
        self.count -= image_count
        done(outcome)
        while self.waiting and not self.count:
            start_frame = self.waiting.popleft()
            start_frame()


class RegionControl:
    """Plans the frames of one ``detect`` with regions on one camera. Owned by the dispatcher."""

    def __init__(self, plan: ExecutionPlan, planned: PlannedOperator) -> None:
        assert planned.model is not None
        keypoint_count, _ = getattr(planned.model, "keypoints", None) or (0, 0)
        self.planner = RegionPlanner(
            planned.params.get("regions", "auto"),
            planned.model.input_size,
            keypoint_count,
            _ignored_polygons(plan, planned),
            packs=True,
            stretches=getattr(planned.model, "stretches_images", False),
        )
        self.in_flight = ImagesInFlight()
        self.motion = MotionVerdict()
        self._window = CongestionWindow()
        self._planned = planned
        self._last_image_count = 0  # of the previous frame
        self._has_warned = False

    @property
    def has_room(self) -> bool:
        """Returns whether another live frame is likely to finish before its deadline."""
        in_flight = self.in_flight.count
        return not in_flight or in_flight + self._last_image_count <= self._window.size

    def begin(self, view: FrameView, info: FrameInfo, port: Port, *, exact: bool) -> RegionFrame:
        """Chooses the regions of a frame, which will be submitted through *port*.

        Unless *exact*, the modes ``motion`` and ``auto`` use fewer and larger regions if the window
        is too small for one frame.
        """
        self._window.note_frame(info.capture_mono_ns)
        ignores_window = exact or self.planner.mode == "tiles"
        max_images = MAX_REGIONS if ignores_window else min(MAX_REGIONS, int(self._window.size))

        plan = self.planner.plan(view, info, max_images, _spare_tiles(port))
        if port.sweep_budget is not None:
            tile_count = sum(crop.kind == "tile" for crop in plan.crops)
            port.sweep_budget.spend(tile_count * port.cost_ns, time.monotonic_ns())

        self._last_image_count = plan.image_count
        return RegionFrame(plan, self.in_flight.count + plan.image_count, self.planner.is_searching)

    def for_model(self, frame: RegionFrame, planned: PlannedOperator) -> RegionFrame:
        """Returns *frame* with regions that suit the better model of *planned*."""
        card = planned.model
        assert card is not None
        plan = self.planner.for_model(frame.plan, card.input_size, stretches=card.stretches_images)
        return replace(frame, plan=plan._replace(is_for_better_model=bool(plan.regions)))

    def has_sweep_turn(self, port: Port) -> bool:
        """Returns whether the next frame would continue a sweep."""
        return self.planner.is_searching and _spare_tiles(port) > 0

    def finish(
        self,
        frame: RegionFrame,
        per_image: Sequence[Detections],
        *,
        in_time: bool,
        correct: Callable[[Detections], Detections] | None = None,
    ) -> list[Detections]:
        """Adjusts the window, and returns the values of *frame* as they are stored.

        They are the merged detections of its regions, and the regions themselves. *correct*
        changes the detections of each region before they are merged.
        """
        if not in_time:
            self.record_miss(frame)
        elif frame.plan.regions:
            self._window.grow()

        per_region = frame.plan.by_region(per_image)
        if correct is not None:
            per_region = list(map(correct, per_region))
        detections = self.planner.finish(frame.plan, per_region)
        if self.planner.mode == "auto":
            self.motion.update(frame.plan, detections)
        return [detections, as_detections(frame.plan.regions)]

    def record_miss(self, frame: RegionFrame) -> None:
        """Shrinks the window because *frame* missed its deadline."""
        image_count = frame.plan.image_count
        self._window.shrink(image_count, frame.load)

        was_alone = frame.load == image_count
        if was_alone and image_count > 1 and not self._has_warned:
            self._has_warned = True
            self._warn_of_too_many_regions(image_count)

    def _warn_of_too_many_regions(self, image_count: int) -> None:
        if self.planner.mode == "tiles":
            consequence = "such frames are dropped"
        else:
            consequence = "fewer, larger regions are used and small objects may be missed"
        log.warning(
            "camera %s: the %d regions of one frame missed the deadline (%s), so %s. Raise the "
            "application's deadline, or add a node or an accelerator",
            self._planned.camera,
            image_count,
            self._planned.location,
            consequence,
        )


def _has_moving_objects(plan: FramePlan, detections: Detections) -> bool:
    motion = plan.motion
    if motion is None or not motion.boxes:
        return False

    is_moving = motion.affects(detections.boxes).tolist()
    rows = zip(detections.boxes.tolist(), detections.scores.tolist(), is_moving, strict=True)
    for box, score, moves in rows:
        if moves and score >= _FOLLOWED_SCORE and not motion.ignores(box):
            return True
    return False


def _followed_boxes(detections: Detections) -> list[list[float]]:
    rows = zip(detections.boxes.tolist(), detections.scores.tolist(), strict=True)
    return [box for box, score in rows if score >= _FOLLOWED_SCORE]


def _has_any_moved(earlier_boxes: Sequence[list[float]], boxes: Sequence[list[float]]) -> bool:
    """Returns whether one of the first *boxes* is in the place of none of the earlier ones."""
    for box in boxes[:_MAX_COMPARED_BOXES] if earlier_boxes else ():
        shift = min(math.dist(box, earlier) for earlier in earlier_boxes)
        if shift > _MOVED_SHARE * object_size(box):
            return True
    return False


def _spare_tiles(port: Port) -> int:
    if port.sweep_budget is None:
        return MAX_REGIONS
    return port.sweep_budget.spare_tiles(port.cost_ns, time.monotonic_ns())


def _ignored_polygons(plan: ExecutionPlan, planned: PlannedOperator) -> list[Points]:
    """Returns the polygons that the gates before *planned* ignore."""
    polygons: list[Points] = []
    for index in sorted(planned.selectors | planned.implied_selectors):
        selector = plan.operators[index]
        polygons.extend(selector.params.get("ignore", ()))
        polygons.extend(_ignored_polygons(plan, selector))
    return polygons


def downscale(planned: PlannedOperator, width: int, height: int) -> float:
    """Returns the factor by which the model of *planned* scales down an image of this size."""
    # The Card protocol has no size.
    input_width, input_height = getattr(planned.model, "input_size", (width, height))
    return float(max(width / input_width, height / input_height))


def warn_if_downscaled(planned: PlannedOperator, view: FrameView) -> bool:
    """Warns if a detector without regions scales *view* down too far. Returns whether it did."""
    assert planned.model is not None
    x1, y1, x2, y2 = view.area
    width = x2 - x1
    height = y2 - y1
    factor = downscale(planned, width, height)
    if factor <= MAX_DOWNSCALE:
        return False

    log.warning(
        "camera %s: %dx%d frames are scaled down %.1f times for the %dx%d input of %s, so small "
        'objects will be missed. Add regions="auto" to detect() at %s',
        planned.camera,
        width,
        height,
        factor,
        *planned.model.input_size,
        planned.model.name,
        planned.location,
    )
    return True
