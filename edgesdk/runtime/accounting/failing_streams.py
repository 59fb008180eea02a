"""Notices the streams whose frames all fail or are dropped."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult

_FAILING_FRAMES = 5
_FAILING_S = 10.0


class _Failures(NamedTuple):
    frames: int
    first_s: float
    last_s: float
    reason: str


class FailureTracker:
    """Notices streams whose frames have long been dropped or failing. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._streams: dict[tuple[str, str], _Failures] = {}

    def note(self, result: FrameResult, now_s: float) -> None:
        record = result.record
        stream = record.app, record.camera
        with self._lock:
            before = self._streams.pop(stream, _Failures(0, now_s, now_s, ""))
            if result.origin is None:
                reason = f"{record.state} ({record.reason})"
                self._streams[stream] = _Failures(before.frames + 1, before.first_s, now_s, reason)

    def failures(self) -> dict[tuple[str, str], str]:
        """Returns the reason for each such stream, by application and camera."""
        with self._lock:
            return {
                stream: f"no frame is analysed; the last one: {run.reason}"
                for stream, run in self._streams.items()
                if run.frames >= _FAILING_FRAMES and run.last_s - run.first_s >= _FAILING_S
            }
