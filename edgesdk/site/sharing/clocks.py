"""Compares a node's clock and time zone with those of its peers."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping

from edgesdk.site.sharing.claims import ClockReading
from edgesdk.site.sharing.fitness import Fault
from edgesdk.support.time_units import MILLISECOND

_TOLERANCE_MS = 10_000
_MEMORY_MS = 3_600_000  # a clock stays wrong after the peer that has shown it is gone
_FRESH_MS = 10_000  # an offset from UTC changes with daylight saving time
# Asking the kernel takes a system call that sandboxes answer by killing the process.
_SYNCHRONISED_FILE = "/run/systemd/timesync/synchronized"


def read_clock(*, is_editor: bool) -> ClockReading:
    return ClockReading(
        max(0, time.time_ns() // MILLISECOND),
        time.localtime().tm_gmtoff,
        os.path.exists(_SYNCHRONISED_FILE),
        is_editor,
    )


def uptime_ms() -> int:
    """Returns the time on a clock that is never set, and that runs during a suspend."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // MILLISECOND


class ClockComparison:
    """Holds the latest reading of each peer of *node*. Pure; times are of :func:`uptime_ms`."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._readings: dict[str, tuple[ClockReading, int]] = {}

    def note(self, node: str, reading: ClockReading, now_ms: int) -> None:
        self._readings[node] = reading, now_ms

    def faults(self, own: ClockReading, now_ms: int) -> int:
        """Returns the flags of :class:`Fault` for the node's *own* clock."""
        readings = {self._node: own}
        zones = {self._node: own}
        for node, (reading, heard_ms) in sorted(self._readings.items()):
            age_ms = now_ms - heard_ms
            if age_ms < _MEMORY_MS:
                readings[node] = reading._replace(utc_ms=reading.utc_ms + age_ms)
            if age_ms < _FRESH_MS:
                zones[node] = reading

        faults = 0
        is_disputed = not all(_agree(own, reading) for reading in readings.values())
        if is_disputed and not _agree(own, _most_trusted(readings)):
            faults |= Fault.CLOCK
        zone_node = min(zones, key=lambda node: (not zones[node].is_editor, node))
        if zones[zone_node].utc_offset_s != own.utc_offset_s:
            faults |= Fault.TIME_ZONE
        return faults


def _agree(first: ClockReading, second: ClockReading) -> bool:
    return abs(first.utc_ms - second.utc_ms) <= _TOLERANCE_MS


def _most_trusted(readings: Mapping[str, ClockReading]) -> ClockReading:
    """Prefers a synchronised clock, then the majority, the editor, and the first name."""

    def distrust(node: str) -> tuple[bool, int, bool, str]:
        reading = readings[node]
        dissenters = sum(not _agree(reading, other) for other in readings.values())
        return not reading.is_synchronised, dissenters, not reading.is_editor, node

    return readings[min(readings, key=distrust)]
