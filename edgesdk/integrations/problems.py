"""Explains why a camera or one of its streams does not work, for alarms and notifications."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.capture.status import NEXT_TRY

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult
    from edgesdk.support.snapshot import NodeSnapshot

StreamName = tuple[str, str]
"""An application, and a camera that it runs on."""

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
        self._streams: dict[StreamName, _Failures] = {}

    def note(self, result: FrameResult, now_s: float) -> None:
        record = result.record
        stream = record.app, record.camera
        with self._lock:
            before = self._streams.pop(stream, _Failures(0, now_s, now_s, ""))
            if result.origin is None:
                reason = f"{record.state} ({record.reason})"
                self._streams[stream] = _Failures(before.frames + 1, before.first_s, now_s, reason)

    def failures(self) -> dict[StreamName, str]:
        """Returns the reason for each such stream."""
        with self._lock:
            return {
                stream: f"no frame is analysed; the last one: {run.reason}"
                for stream, run in self._streams.items()
                if run.frames >= _FAILING_FRAMES and run.last_s - run.first_s >= _FAILING_S
            }


def camera_problems(
    now: NodeSnapshot,
    streams: Iterable[StreamName],
    recorded: Iterable[str],
    failures: Mapping[StreamName, str],
) -> dict[str, str]:
    """Returns the gravest problem of each camera that has *streams* or is *recorded*; an empty
    string for one that works."""
    ordered = sorted(streams)
    problems = {camera: _camera_problem(now, camera) for camera in sorted(recorded)}
    for app, camera in ordered:
        problems[camera] = problems.get(camera) or stream_problem(now, failures, (app, camera))
    for app, camera in ordered:
        problems[camera] = problems[camera] or _slow_analysis(now, (app, camera))
    return problems


def stream_problem(
    now: NodeSnapshot, failures: Mapping[StreamName, str], stream: StreamName
) -> str:
    """Returns why the stream's outputs are not current, or an empty string."""
    app, camera = stream
    if problem := _camera_problem(now, camera):
        return problem
    health = now.health.get(app)
    if health is not None and health.is_faulty:
        return f"application {app} is {health}"
    return f"application {app}: {failures[stream]}" if stream in failures else ""


def _slow_analysis(now: NodeSnapshot, stream: StreamName) -> str:
    """Returns why the stream is analysed too slowly, or an empty string. Its outputs stay valid."""
    app, camera = stream
    summary = now.applications.get(app)
    frames = None if summary is None else summary.cameras.get(camera)
    if frames is None or frames.slow is None:
        return ""
    return f"application {app}: {frames.slow}"


def _camera_problem(now: NodeSnapshot, camera: str) -> str:
    view = now.cameras.get(camera)
    if view is None or view.state == "streaming":
        return ""
    # Without the part that changes with each attempt, which Home Assistant would record.
    reason = (view.reason or "").partition(NEXT_TRY)[0]
    return f"{view.state} ({reason})" if reason else view.state
