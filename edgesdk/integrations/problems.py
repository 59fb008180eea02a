"""Explains why a camera or one of its streams does not work, for alarms and notifications."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from edgesdk.capture.status import END_OF_FILE, NEXT_TRY
from edgesdk.support.problems import Outlet

if TYPE_CHECKING:
    from edgesdk.support.snapshot import NodeSnapshot

StreamName = tuple[str, str]
"""An application, and a camera that it runs on."""

# The snapshot's own fields give these, and say which stream they concern.
_IMPLIED_KINDS = ("camera", "application", "no_owner", "slow")


def camera_problems(
    now: NodeSnapshot,
    streams: Iterable[StreamName],
    recorded: Iterable[str],
    failures: Mapping[StreamName, str],
) -> dict[str, str]:
    """Returns the gravest problem of each camera that has *streams* or is *recorded*; an empty
    string for one that works, and for a file that was read to its end."""
    ordered = sorted(streams)
    problems = {camera: _camera_problem(now, camera) for camera in sorted(recorded)}
    for app, camera in ordered:
        problems[camera] = problems.get(camera) or stream_problem(now, failures, (app, camera))
    for listed in now.problems(Outlet.ALARM):
        is_of_camera = listed.scope == "camera" and listed.subject in problems
        if is_of_camera and listed.kind not in _IMPLIED_KINDS:
            problems[listed.subject] = problems[listed.subject] or listed.text
    for app, camera in ordered:
        problems[camera] = problems[camera] or _slow_analysis(now, (app, camera))

    # The outputs of such a file are not current, but there is nothing to mend.
    for camera, view in now.cameras.items():
        if camera in problems and view.state == "ended" and view.reason == END_OF_FILE:
            problems[camera] = ""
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
