"""Decides how a busy node serves its cameras. Pure.

A frame that is dropped after its gate has cost half as much as a result, so a node that starts
every frame finishes ever fewer. A busy node therefore reads a frame only while the devices' queue
has room for it. The cameras wait for their *turn* and then supply their newest frame, so the other
frames cost nothing, and the node runs at the pace of its slowest part.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Hashable, Sequence
from typing import Generic, Literal, NamedTuple, TypeVar

from edgesdk.support.time_units import MILLISECOND

FramesToRead = Literal["all", "newest", "none"]
_Camera = TypeVar("_Camera", bound=Hashable)

PERIOD_NS = 500 * MILLISECOND

MIN_CAMERAS = 4  # fewer have too little to share a pass or to waste
# Below this load, frames are cheap enough to leave them all to the scheduler.
_MIN_LOAD = 0.15

# Code that runs for many frames in a row stays in the CPU's caches, but the frames wait for their
# pass. So passes grow with the square of the load: 15 ms at a quarter of a core, and 60 ms at half.
_PASS_AT_FULL_LOAD_NS = 240 * MILLISECOND
_MAX_PASS_NS = 100 * MILLISECOND

_MAX_QUEUE_NS = 300 * MILLISECOND
_QUEUES_PER_DEADLINE = 4
_PASSES_PER_QUEUE = 3  # so that no device runs out of work between two passes
_MIN_QUEUED_JOBS = 8
_MIN_WAITING_DEADLINE_NS = 500 * MILLISECOND


class PeriodLoad(NamedTuple):
    """Describes one period of the dispatcher.

    Attributes:
        load: The cores that the dispatcher would have used, had it read every frame.
        cameras: Those that have read a frame or wait with one.
        busiest_camera_frames: The highest number of frames that one of them has read.
        executed: The number of requests that the devices have run.
        deadline_ns: The shortest of any application.
        has_relief: Whether the devices are busy, and peers or cheaper models could take over.
    """

    duration_ns: int
    load: float
    cameras: int
    busiest_camera_frames: int
    executed: int
    deadline_ns: int
    has_relief: bool = False


class Pacing(NamedTuple):
    """Holds how the dispatcher serves the cameras during the next period.

    Attributes:
        pass_ns: The least time from the start of one pass to that of the next.
        max_jobs: No frame is read while this many jobs wait for the devices; None for no limit.
    """

    pass_ns: int = 0
    max_jobs: int | None = None


def pacing_for(period: PeriodLoad) -> Pacing:
    """Returns the pacing that suits the last *period*."""
    if period.cameras < MIN_CAMERAS or period.load < _MIN_LOAD:
        return Pacing()

    queue_ns = min(_MAX_QUEUE_NS, period.deadline_ns // _QUEUES_PER_DEADLINE)
    pass_ns = min(
        round(_PASS_AT_FULL_LOAD_NS * period.load**2),
        _MAX_PASS_NS,
        queue_ns // _PASSES_PER_QUEUE,
        # A second frame of a camera in the same pass would replace the first in its queue.
        period.duration_ns // period.busiest_camera_frames // 2,
    )
    if period.has_relief:  # peers and cheaper models are used only when jobs queue up
        return Pacing(pass_ns)
    return Pacing(pass_ns, max(_MIN_QUEUED_JOBS, period.executed * queue_ns // period.duration_ns))


class CameraClaim(NamedTuple):
    """Holds what a camera's applications ask of the scheduler.

    Attributes:
        share: Their highest weight per camera, since an application's cameras share its weight.
        deadline_ns: Their shortest.
        interval_ns: The shortest time between two of their samples.
    """

    share: float
    deadline_ns: int
    interval_ns: int = 0


def urgent_claims(claims: Sequence[CameraClaim]) -> set[CameraClaim]:
    """Returns those of all cameras' *claims* that must not wait for a turn.

    Turns know no deadlines, and a frame may be an interval old when its turn comes. So the
    scheduler alone decides on frames that have little time, or that the owner has put first.
    """
    if not claims:
        return set()
    usual_share = statistics.median_high(claim.share for claim in claims)
    usual_deadline_ns = statistics.median_low(claim.deadline_ns for claim in claims)

    urgent = set()
    for claim in set(claims):
        is_tight = claim.deadline_ns < max(_MIN_WAITING_DEADLINE_NS, 2 * claim.interval_ns)
        if is_tight or 2 * claim.deadline_ns <= usual_deadline_ns or claim.share >= 2 * usual_share:
            urgent.add(claim)
    return urgent


class Turns(Generic[_Camera]):
    """Orders the cameras that wait with a frame, by start-time fair queueing.

    Those that always wait get turns in proportion to their shares. A camera that wants fewer
    turns than that comes first.
    """

    def __init__(self) -> None:
        self.waiting: set[_Camera] = set()
        self._next_turns: dict[_Camera, tuple[float, int]] = {}  # ties keep their last order
        self._last_turn = 0.0
        self._numbers = itertools.count()

    def in_order(self) -> list[_Camera]:
        """Returns the waiting cameras. Whoever serves one calls :meth:`take`."""
        return sorted(self.waiting, key=lambda camera: self._next_turns.get(camera, (0, 0)))

    def take(self, camera: _Camera, cost: float) -> None:
        """Ends the wait of *camera*. Its next turn is later by *cost*: frames over its share."""
        self.waiting.discard(camera)
        turn, _ = self._next_turns.get(camera, (0, 0))
        self._last_turn = max(self._last_turn, turn)
        # It makes up for two turns at most, such as those that it has lost within one pass.
        turn = max(turn, self._last_turn - 2 * cost)
        self._next_turns[camera] = turn + cost, next(self._numbers)

    def keep_only(self, cameras: set[_Camera]) -> None:
        """Forgets all other cameras."""
        self.waiting &= cameras
        self._next_turns = {key: turn for key, turn in self._next_turns.items() if key in cameras}
