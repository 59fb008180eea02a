"""Detects a local queue that adds only delay, so that idle peers can drain it.

As in CoDel (RFC 8289), a queue *stands* if even its shortest wait exceeds a target for a whole
interval. A queue that absorbs a burst empties again, and is left alone.
"""

from __future__ import annotations

from edgesdk.balance.batcher import WORTHWHILE_COST_RATIO
from edgesdk.balance.interface import GROUP_MAX, FrameGroup, LocalScheduler
from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.support.time_units import MILLISECOND, SECOND

_TARGET_NS = 140 * MILLISECOND
# A burst drains within this time, so only a standing queue lasts longer.
_INTERVAL_NS = 750 * MILLISECOND
_LONG_QUEUE_NS = SECOND
"""Draining begins once a result would take this long, or half of its deadline. Irregular frames
build shorter queues even on a node that keeps up."""
_EMPTY_NS = 20 * MILLISECOND
"""With a shorter wait, the device is about to idle, and draining ends."""
_GAP_DECAY = 4
"""The longest gap between groups shrinks by the elapsed time divided by this."""

_MAX_SPARE_UTILISATION = 0.7
_MAX_SPARE_BACKLOG_NS = 100 * MILLISECOND
"""Below the target, or two nodes with standing queues would swap their work."""


def has_spare_time(peer: PeerRecord, now_ns: int) -> bool:
    """Returns whether *peer* can take a group without having to offload one in turn."""
    if peer.digest is not None and peer.digest.utilisation < _MAX_SPARE_UTILISATION:
        return True
    return peer.other_work_ends_ns - now_ns <= _MAX_SPARE_BACKLOG_NS


class StandingQueue:
    """Follows the waits of this node's groups at one executor of *local*.

    It measures time by the groups' captures, so that frames that arrive together after a stall do
    not look like a higher load.
    """

    def __init__(self, local: LocalScheduler) -> None:
        # A custom scheduler need not inherit the protocol's optional methods.
        self._mean_cost_ns = getattr(local, "mean_cost_ns", local.cost_ns)
        self._was_long = False  # since it was last empty
        self._is_overloaded = False  # in the last whole interval
        self._interval_start_ns: int | None = None  # None while the wait is below the target
        self._interval_work_ns = 0
        self._last_capture_ns = 0
        self._longest_gap_ns = 0

    def should_drain(self, group: FrameGroup, wait_ns: int, end_ns: int) -> bool:
        """Returns whether to offer a new *group* that would wait *wait_ns* and end at *end_ns*."""
        gap_ns = max(0, group.captured_ns - self._last_capture_ns)
        self._last_capture_ns += gap_ns
        if wait_ns < _EMPTY_NS:
            self._was_long = False
            self._is_overloaded = False
            self._interval_start_ns = None
            self._longest_gap_ns = 0
            return False
        if self._was_long:  # the gaps before a burst say nothing about it
            self._longest_gap_ns = max(gap_ns, self._longest_gap_ns - gap_ns // _GAP_DECAY)

        if wait_ns <= _TARGET_NS:
            self._interval_start_ns = None
            return False

        allowed_ns = group.deadline_ns - group.captured_ns
        if end_ns - group.captured_ns >= min(_LONG_QUEUE_NS, allowed_ns // 2):
            self._was_long = True
        batch_ns = self._mean_cost_ns(group.model, GROUP_MAX)
        self._record_work(group.items * batch_ns // GROUP_MAX)

        # The queue must still fill the device's batches, and last until the next group. Otherwise
        # the device would do less, and the link would carry the difference.
        unbatched_ns = GROUP_MAX * self._mean_cost_ns(group.model, 1)
        target_ns = _TARGET_NS
        if batch_ns <= unbatched_ns * WORTHWHILE_COST_RATIO:
            target_ns = max(target_ns, batch_ns)
        is_standing = self._was_long and self._is_overloaded
        return is_standing and wait_ns > target_ns + self._longest_gap_ns

    def _record_work(self, work_ns: int) -> None:
        """Adds a group's work, and decides at the end of an interval whether the queue stands."""
        start_ns = self._interval_start_ns
        elapsed_ns = 0 if start_ns is None else self._last_capture_ns - start_ns
        has_ended = elapsed_ns >= _INTERVAL_NS
        if has_ended:
            # With less work than time, this node keeps up: the queue is shrinking, or is peers'.
            self._is_overloaded = self._interval_work_ns > elapsed_ns

        if start_ns is None or has_ended:
            self._interval_start_ns = self._last_capture_ns
            self._interval_work_ns = 0
        self._interval_work_ns += work_ns
