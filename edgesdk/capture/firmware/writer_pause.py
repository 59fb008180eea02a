"""Tells the firmware that writes a ring which frames a node does not need."""

from __future__ import annotations

from edgesdk.capture.demand import FrameDemand
from edgesdk.core.ring import RingReader
from edgesdk.support.time_units import MILLISECOND, SECOND

_MAX_LATENCY_NS = SECOND
_OVERDUE_NS = 200 * MILLISECOND


class WriterPause:
    """Keeps the pause of a ring's reader, from each frame until a sampler may pick another.

    A pause lasts for half of *timeout_s* at most, or the camera would seem stalled.
    """

    def __init__(self, timeout_s: float) -> None:
        self._longest_ns = round(timeout_s * SECOND / 2)
        self._demand: FrameDemand | None = None  # for which it has paused
        self._after_ns = 0
        self._before_ns = 0
        self._expires_ns = 0

    def covers(self, capture_ns: int) -> bool:
        """Returns whether no sampler picks the frame of this time."""
        return self._after_ns < capture_ns < self._before_ns

    def begin(
        self,
        reader: RingReader,
        demand: FrameDemand,
        capture_ns: int,
        frame_rate: float,
        now_ns: int,
    ) -> None:
        """Pauses after a frame whose time is on the node's clock. *frame_rate* may be 0."""
        latency_ns = now_ns - capture_ns
        if abs(latency_ns) > _MAX_LATENCY_NS:
            self.end(reader)
            return

        due_ns = demand.next_due_ns(capture_ns, frame_rate)
        self._demand = demand
        self._after_ns = capture_ns
        self._before_ns = min(due_ns, capture_ns + self._longest_ns)
        self._expires_ns = self._before_ns + latency_ns + _OVERDUE_NS
        reader.pause(self._after_ns, self._before_ns)

    def end_if_outdated(self, reader: RingReader, demand: FrameDemand, now_ns: int) -> None:
        """Ends a pause that was for another *demand*, or within which the writer's times stand
        still."""
        if self._demand is not demand or now_ns > self._expires_ns:
            self.end(reader)

    def end(self, reader: RingReader) -> None:
        if self._demand is not None:
            self._demand = None
            self._before_ns = 0
            reader.pause(0, 0)
