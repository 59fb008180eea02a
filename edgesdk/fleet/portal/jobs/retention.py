"""Applies a node's policy for the clock and for free space to the results of jobs."""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.jobs.rows import RETENTION_S
from edgesdk.support.files import write_atomically
from edgesdk.support.retention.clock import SAVE_INTERVAL_NS, ClockRecord, RetentionClock
from edgesdk.support.retention.reserve import default_reserve
from edgesdk.support.stores import read_dispensable_document
from edgesdk.support.time_units import SECOND

_log = logging.getLogger("edgesdk.fleet.portal")


def lacks_reserve(folder: Path) -> bool:
    """Returns whether the disk of *folder* is too full for more results."""
    disk = shutil.disk_usage(folder)
    return disk.free < default_reserve(disk.total)


class ResultAges:
    """Tells which jobs have expired, which no wrong clock can make them. For one thread.

    It keeps its readings in *file*. Raises PortalError if that has a newer format.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        record = read_dispensable_document(file, ClockRecord, ClockRecord().schema, PortalError)
        self._clock = RetentionClock(record)
        self._saved_ns: int | None = None

    def observe_clock(self) -> None:
        """Takes a reading; call it every few seconds."""
        boot_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        has_jumped = self._clock.observe(time.time_ns(), boot_ns)
        if has_jumped or self._saved_ns is None or boot_ns - self._saved_ns >= SAVE_INTERVAL_NS:
            self._saved_ns = boot_ns
            self.save()

    def save(self) -> None:
        try:
            write_atomically(self._file, msgspec.json.encode(self._clock.record), durable=True)
        except OSError as error:
            _log.warning("%s cannot be written: %s", self._file, error.strerror)

    def expired(self, ends: Iterable[tuple[int, float]]) -> list[int]:
        """Returns the ids of the expired jobs among *ends*, which has each with its Unix time."""
        ends_ns = {job: round(ended_s * SECOND) for job, ended_s in ends}
        if not self._clock.record.is_anchored:
            self._clock.anchor(ends_ns.values())
            self.save()
        ages_ns = {job: self._clock.age_ns(end_ns - 1, end_ns) for job, end_ns in ends_ns.items()}
        return [job for job, age_ns in ages_ns.items() if age_ns > RETENTION_S * SECOND]
