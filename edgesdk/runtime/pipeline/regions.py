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

_MAX_WINDOW = 2.0 * MAX_REGIONS
_SHRINK, _GROWTH = 0.7, 1.02
MAX_DOWNSCALE = 3.0


@dataclass(frozen=True, slots=True)
class RegionFrame:
    """The *plan* of one frame. *load* is the number of regions that were in flight once its
    regions were submitted."""

    plan: FramePlan
    load: int


class RegionControl:
    """Holds the state of one ``detect`` with regions on one camera. Owned by the dispatcher.

    ``waiting`` holds the calls that start frames of a lossless source. These frames run one at a
    time, so that the regions of a file do not depend on the speed of the machine.
    """

    def __init__(self, plan: ExecutionPlan, planned: PlannedOperator) -> None:
        assert planned.model is not None
        points, _ = getattr(planned.model, "keypoints", None) or (0, 0)
        self.planner = RegionPlanner(
            planned.params["regions"], planned.model.input_size, points, _ignored(plan, planned)
        )
        self.in_flight = 0
        self.waiting: deque[Callable[[], None]] = deque()
        self._planned = planned
        self._window = _MAX_WINDOW
        self._last = 0  # regions of the previous frame
        self._warned = False

    @property
    def has_room(self) -> bool:
        """Returns whether another live frame is likely to finish before its deadline."""
        return not self.in_flight or self.in_flight + self._last <= self._window

    def begin(self, view: FrameView, info: FrameInfo, *, exact: bool) -> RegionFrame:
        """Chooses the regions of a frame. Unless *exact*, ``motion`` and ``auto`` use fewer and
        larger regions if the window is too small for one frame."""
        fixed = exact or self.planner.mode == "tiles"
        limit = MAX_REGIONS if fixed else min(MAX_REGIONS, int(self._window))
        plan = self.planner.plan(view, info, limit)
        self._last = len(plan.regions)
        return RegionFrame(plan, self.in_flight + self._last)

    def ended(self, regions: int, done: Callable[[Outcome], None], outcome: Outcome) -> None:
        """Passes the *outcome* of a group of *regions* to *done*, and starts waiting frames."""
        self.in_flight -= regions
        done(outcome)
        while self.waiting and not self.in_flight:
            self.waiting.popleft()()

    def finish(
        self, frame: RegionFrame, per_region: Sequence[Detections], *, in_time: bool
    ) -> list[Detections]:
        """Returns the values of *frame* as they are stored: the merged detections of its regions,
        and the regions."""
        if not in_time:
            self.missed(frame)
        elif frame.plan.regions:
            self._window = min(_MAX_WINDOW, self._window * _GROWTH + 0.05)
        return [self.planner.finish(frame.plan, per_region), as_detections(frame.plan.regions)]

    def missed(self, frame: RegionFrame) -> None:
        """Notes that *frame* missed its deadline."""
        self._window = max(1.0, min(self._window, _SHRINK * frame.load))
        if frame.load == len(frame.plan.regions) > 1 and not self._warned:
            self._warned = True
            planned = self._planned
            log.warning(
                "camera %s: the %d regions of one frame missed the deadline (%s), so %s. Raise the "
                "application's deadline, or add a node or an accelerator",
                planned.camera,
                frame.load,
                planned.location,
                "such frames are dropped"
                if self.planner.mode == "tiles"
                else "fewer, larger regions are used and small objects may be missed",
            )


def _ignored(plan: ExecutionPlan, planned: PlannedOperator) -> list[Points]:
    """Returns the polygons that the gates before *planned* ignore."""
    polygons = []
    for index in sorted(planned.selectors):
        selector = plan.operators[index]
        polygons += [*selector.params.get("ignore", ()), *_ignored(plan, selector)]
    return polygons


def downscale(planned: PlannedOperator, width: int, height: int) -> float:
    """Returns the factor by which the model of *planned* scales down an image of this size."""
    size = getattr(planned.model, "input_size", (width, height))  # the Card protocol has no size
    return float(max(width / size[0], height / size[1]))


def warn_if_downscaled(planned: PlannedOperator, view: FrameView) -> bool:
    """Warns if the whole-frame detector *planned* scales *view* down so far that it misses small
    objects. Returns whether it did."""
    assert planned.model is not None
    x1, y1, x2, y2 = view.area
    width, height = x2 - x1, y2 - y1
    factor = downscale(planned, width, height)
    if factor <= MAX_DOWNSCALE:
        return False
    log.warning(
        "camera %s: %dx%d frames are scaled down %.1f times for the %dx%d input of %s, so small "
        'objects will be missed. Add regions="auto" to detect() at %s',
        *(planned.camera, width, height, factor, *planned.model.input_size),
        planned.model.name,
        planned.location,
    )
    return True
