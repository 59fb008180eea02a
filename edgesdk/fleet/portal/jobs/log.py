"""Builds a job's log from its records, which arrive wherever the job runs."""

from __future__ import annotations

import re
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from edgesdk.runtime.scripts.sandbox import LAST_OUTPUT
from edgesdk.support.files import GrowingFile

__all__ = ["JobLog", "LogEntry", "last_output"]

_MAX_ENTRIES = 200
_MAX_TIMESTAMP_DIGITS = 17
_MAX_ENTRY_CHARACTERS = 4000
# A record's reason is a single line, even if it has a traceback.
_LINE_START = re.compile(r' (?=Traceback \(most|File "|Output before the error:)')


class LogEntry(NamedTuple):
    """Text that a script printed for one frame, or the reason why the frame *failed*."""

    time: datetime
    camera: str
    text: str
    failed: bool


def last_output(process_log: str, records: Sequence[Mapping[str, Any]]) -> list[LogEntry]:
    """Returns what scripts printed after their streams ended, which only the log of the job's
    process has. A script does not know its camera, so its last frame is looked up in *records*."""
    # The time has passed through a float, so it may be off by a microsecond. An exact match wins.
    camera_by_time_us = {}
    for offset_us in (-1, 1, 0):
        for record in records:
            camera_by_time_us[record["captured"]["utc_ns"] // 1000 + offset_us] = record["camera"]

    entries = []
    for timestamp, text in LAST_OUTPUT.findall(process_log):
        if len(timestamp) <= _MAX_TIMESTAMP_DIGITS:
            time_us = int(timestamp)
            captured = datetime.fromtimestamp(time_us / 1e6, timezone.utc)
            camera = camera_by_time_us.get(time_us, "")
            entries.append(LogEntry(captured, camera, text, failed=False))
    return entries


class JobLog:
    """Follows the growing results *file*, and retains its last 200 entries. Thread-safe."""

    def __init__(self, file: Path) -> None:
        self._lines = GrowingFile(file)
        self._entries: deque[LogEntry] = deque(maxlen=_MAX_ENTRIES)
        self._failures: dict[str, str] = {}  # the last reason, by camera
        self._lock = threading.Lock()

    def entries(self) -> list[LogEntry]:
        """Returns the entries, the oldest first."""
        with self._lock:
            for line in self._lines.new_lines():
                if b'"log"' in line or b'"failed"' in line:
                    with suppress(msgspec.DecodeError):
                        self._entries.extend(self._entries_of(msgspec.json.decode(line)))
            return list(self._entries)

    def _entries_of(self, record: Mapping[str, Any]) -> Iterator[LogEntry]:
        captured = datetime.fromtimestamp(record["captured"]["utc_ns"] / 1e9, timezone.utc)
        camera = record["camera"]
        reason = record.get("reason") or ""
        # A script that keeps failing must not push its earlier output out of the log.
        if record["state"] == "failed" and self._failures.get(camera) != reason:
            self._failures[camera] = reason
            text = _LINE_START.sub("\n", reason[-_MAX_ENTRY_CHARACTERS:])
            yield LogEntry(captured, camera, text, failed=True)

        for output in (record["outputs"] or {}).values():
            printed = output.get("stdout") if isinstance(output, dict) else None
            if isinstance(printed, dict) and printed.get("type") == "log":
                text = str(printed.get("text"))[-_MAX_ENTRY_CHARACTERS:]
                yield LogEntry(captured, camera, text, failed=False)
