"""Detects a local queue that adds only delay, so that idle peers can drain it.

As in CoDel (RFC 8289), a queue *stands* if even its shortest wait exceeds a target for a whole
interval. A queue that absorbs a burst empties again, and is left alone.
"""

from __future__ import annotations

from edgesdk.balance.batcher import WORTHWHILE_COST_RATIO
from edgesdk.balance.interface import GROUP_MAX, FrameGroup, LocalScheduler
from edgesdk.support.time_units import MILLISECOND

_TARGET_NS = 140 * MILLISECOND
_INTERVAL_NS = 750 * MILLISECOND
_EMPTY_NS = 20 * MILLISECOND
"""With a shorter wait, the device is about to idle, and draining ends."""
_GAP_DECAY = 16
"""The longest gap between groups shrinks by the elapsed time divided by this."""


class StandingQueue:
    """Follows the waits of this node's groups at one executor of *local*.

    It measures time by the groups' captures, so that frames that arrive together after a stall do
    not look like a higher load.
    """

    def __init__(self, local: LocalScheduler) -> None:
        self._local = local
        self._is_draining = False
        self._interval_start_ns: int | None = None  # None while the wait is below the target
        self._interval_work_ns = 0
        self._last_capture_ns = 0
        self._longest_gap_ns = 0

    def should_drain(self, group: FrameGroup, wait_ns: int) -> bool:
        """Records that a new *group* would wait *wait_ns* here. Returns whether to offer it."""
        gap_ns = max(0, group.captured_ns - self._last_capture_ns)
        self._last_capture_ns += gap_ns
        if wait_ns < _EMPTY_NS:
            self._is_draining = False
            self._interval_start_ns = None
            self._longest_gap_ns = 0
            return False
        self._longest_gap_ns = max(gap_ns, self._longest_gap_ns - gap_ns // _GAP_DECAY)

        if wait_ns <= _TARGET_NS:
            self._interval_start_ns = None
            return False

        batch_ns = self._local.cost_ns(group.model, GROUP_MAX)
        self._record_work(group.items * batch_ns // GROUP_MAX)

        # The queue must still fill the device's batches, and last until the next group. Otherwise
        # the device would do less, and the link would carry the difference.
        unbatched_ns = GROUP_MAX * self._local.cost_ns(group.model, 1)
        target_ns = _TARGET_NS
        if batch_ns <= unbatched_ns * WORTHWHILE_COST_RATIO:
            target_ns = max(target_ns, batch_ns)
        return self._is_draining and wait_ns > target_ns + self._longest_gap_ns

    def _record_work(self, work_ns: int) -> None:
        """Adds a group's work, and decides at the end of an interval whether the queue stands."""
        start_ns = self._interval_start_ns
        elapsed_ns = 0 if start_ns is None else self._last_capture_ns - start_ns
        has_ended = elapsed_ns >= _INTERVAL_NS
        if has_ended:
            # With less work than time, this node keeps up: the queue is shrinking, or is peers'.
            self._is_draining = self._interval_work_ns > elapsed_ns

        if start_ns is None or has_ended:
            self._interval_start_ns = self._last_capture_ns
            self._interval_work_ns = 0
        self._interval_work_ns += work_ns
