"""Derives the timestamps of the packets that firmware publishes from their capture times. Pure."""

from __future__ import annotations

import heapq

from edgesdk.capture.policies.capture_times import MAX_ENCODER_LATENCY_NS, MAX_LEAD_NS, MIN_STEP_NS
from edgesdk.support.time_units import MICROSECOND, MILLISECOND

_MAX_DRIFT_NS = 50 * MICROSECOND  # of another clock, per packet
_MAX_REORDER_DEPTH = 16  # packets; H.264 and H.265 reorder no further


class PacketTimes:
    """Follows one stream, whose frames are reordered by up to *reorder_depth* packets. All times
    are nanoseconds, and those that it returns are on CLOCK_MONOTONIC.

    Attributes:
        are_estimated: Whether the last capture time was implausible, and has been replaced.
    """

    def __init__(self, reorder_depth: int) -> None:
        self.are_estimated = False
        self._reorder_depth = reorder_depth
        self._offset_ns = 0  # from the writer's clock
        self._last_capture_ns = 0
        self._last_decoding_ns = 0
        self._unused_times_ns: list[int] = []  # a heap of presentation times

    def presentation_time(self, capture_ns: int, published_ns: int) -> int:
        """Returns the capture time of the next packet. A *capture_ns* of 0 is unknown."""
        if not capture_ns:
            self.are_estimated = False
            return published_ns

        latency_ns = published_ns - capture_ns
        is_stuck = abs(capture_ns - self._last_capture_ns) < MIN_STEP_NS
        # Times that only get ahead later are those of a burst, and keep their spacing.
        is_ahead = latency_ns < -MAX_LEAD_NS and (not self._last_capture_ns or self._offset_ns < 0)
        self._last_capture_ns = capture_ns

        error_ns = latency_ns - self._offset_ns
        if not is_stuck and not is_ahead and abs(latency_ns) <= MAX_ENCODER_LATENCY_NS:
            self._offset_ns = 0
        elif is_stuck or not self._offset_ns or abs(error_ns) > MAX_ENCODER_LATENCY_NS:
            self._offset_ns = latency_ns
        else:  # the small frames of such a writer are dated by their arrival, so follow that
            self._offset_ns += max(-_MAX_DRIFT_NS, min(error_ns, _MAX_DRIFT_NS))
        self.are_estimated = bool(self._offset_ns)
        return capture_ns + self._offset_ns

    def decoding_time(self, presentation_ns: int, *, follows_gap: bool) -> int:
        """Returns the decoding time of the next packet. These are the presentation times in their
        own order, delayed by the reorder depth."""
        if follows_gap or not self._last_decoding_ns:
            steps = range(self._reorder_depth, 0, -1)
            self._unused_times_ns = [presentation_ns - step * MILLISECOND for step in steps]
            self._last_decoding_ns = 0

        decoding_ns = heapq.heappushpop(self._unused_times_ns, presentation_ns)
        if decoding_ns <= self._last_decoding_ns:
            if self._reorder_depth < _MAX_REORDER_DEPTH:  # the stream has not stated its depth
                self._reorder_depth += 1
                heapq.heappush(self._unused_times_ns, decoding_ns)
            decoding_ns = self._last_decoding_ns + MICROSECOND
        self._last_decoding_ns = decoding_ns
        return decoding_ns
