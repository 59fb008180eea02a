"""Runs a detector on regions of a camera's frames, and limits how many regions are in flight.

A frame has a result only if all of its regions finish before the deadline. Without a limit an
overloaded node would finish some regions of every frame and no frame at all. So each detector has
a window, like TCP's congestion window: it shrinks when a frame misses its deadline and grows while
frames finish. Peers that take regions let it grow further.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.graph.regions import MAX_REGIONS, FramePlan, RegionPlanner, as_detections
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.runtime.execution.request import Outcome

log = logging.getLogger(__name__)

# The window is in regions. After a miss, it shrinks to a share of the regions that were in flight.
# After each timely frame, it grows by a factor and an increment.
_MAX_WINDOW = 2.0 * MAX_REGIONS
_SHRINK_FACTOR = 0.7
_GROWTH_FACTOR = 1.02
_GROWTH_INCREMENT = 0.05

MAX_DOWNSCALE = 3.0
"""A detector that scales frames down by more than this factor misses small objects."""


@dataclass(frozen=True, slots=True)
class RegionFrame:
    """Holds the regions that were chosen for one frame."""

    plan: FramePlan
    load: int
    """The number of regions in flight at that time, including this frame's."""


class RegionControl:
    """Holds the state of one ``detect`` with regions on one camera. Owned by the dispatcher.

    Attributes:
        in_flight: The number of regions that were submitted and have no outcome yet.
        waiting: The calls that start further frames of a lossless source, such as a file. These
            frames run one at a time, so that their regions do not depend on the machine's speed.
    """

    def __init__(self, plan: ExecutionPlan, planned: PlannedOperator) -> None:
        assert planned.model is not None
        keypoint_count, _ = getattr(planned.model, "keypoints", None) or (0, 0)
        self.planner = RegionPlanner(
            planned.params["regions"],
            planned.model.input_size,
            keypoint_count,
            _ignored_polygons(plan, planned),
        )
        self.in_flight = 0
        self.waiting: deque[Callable[[], None]] = deque()
        self._planned = planned
        self._window = _MAX_WINDOW
        self._last_region_count = 0  # of the previous frame
        self._has_warned = False

    @property
    def has_room(self) -> bool:
        """Returns whether another live frame is likely to finish before its deadline."""
        return not self.in_flight or self.in_flight + self._last_region_count <= self._window

    def begin(self, view: FrameView, info: FrameInfo, *, exact: bool) -> RegionFrame:
        """Chooses the regions of a frame.

        Unless *exact*, the modes ``motion`` and ``auto`` use fewer and larger regions if the window
        is too small for one frame.
        """
        ignores_window = exact or self.planner.mode == "tiles"
        max_regions = MAX_REGIONS if ignores_window else min(MAX_REGIONS, int(self._window))
        plan = self.planner.plan(view, info, max_regions)
        self._last_region_count = len(plan.regions)
        return RegionFrame(plan, load=self.in_flight + self._last_region_count)

    def on_group_done(
        self, region_count: int, done: Callable[[Outcome], None], outcome: Outcome
    ) -> None:
        """Passes the *outcome* of a group of regions to *done*, and starts waiting frames."""
        self.in_flight -= region_count
        done(outcome)
        while self.waiting and not self.in_flight:
            start_frame = self.waiting.popleft()
            start_frame()

    def finish(
        self, frame: RegionFrame, per_region: Sequence[Detections], *, in_time: bool
    ) -> list[Detections]:
        """Adjusts the window, and returns the values of *frame* as they are stored.

        They are the merged detections of its regions, and the regions themselves.
        """
        if not in_time:
            self.record_miss(frame)
        elif frame.plan.regions:
            self._window = min(_MAX_WINDOW, self._window * _GROWTH_FACTOR + _GROWTH_INCREMENT)
        return [self.planner.finish(frame.plan, per_region), as_detections(frame.plan.regions)]

    def record_miss(self, frame: RegionFrame) -> None:
        """Shrinks the window because *frame* missed its deadline."""
        self._window = max(1.0, min(self._window, _SHRINK_FACTOR * frame.load))

        region_count = len(frame.plan.regions)
        was_alone = frame.load == region_count
        if was_alone and region_count > 1 and not self._has_warned:
            self._has_warned = True
            self._warn_of_too_many_regions(region_count)

    def _warn_of_too_many_regions(self, region_count: int) -> None:
        if self.planner.mode == "tiles":
            consequence = "such frames are dropped"
        else:
            consequence = "fewer, larger regions are used and small objects may be missed"
        log.warning(
            "camera %s: the %d regions of one frame missed the deadline (%s), so %s. Raise the "
            "application's deadline, or add a node or an accelerator",
            self._planned.camera,
            region_count,
            self._planned.location,
            consequence,
        )


def _ignored_polygons(plan: ExecutionPlan, planned: PlannedOperator) -> list[Points]:
    """Returns the polygons that the gates before *planned* ignore."""
    polygons: list[Points] = []
    for index in sorted(planned.selectors):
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
