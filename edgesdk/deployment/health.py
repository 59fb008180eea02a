"""Reads an application's state on this node, and judges a new version by its first frames."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.capture import CameraState
from edgesdk.errors import Cancelled, ProgramError
from edgesdk.runtime.models.session import NO_PEER
from edgesdk.support.snapshot import ApplicationHealth

if TYPE_CHECKING:
    from edgesdk.runtime import Node

WATCH_S = 10.0
"""The default for the longest time that a new version is watched on each node."""

# A version passes early once it has run for this share of that time, with one result per second
# of it on each camera.
_MIN_WATCH_SHARE = 0.2
# A first frame may take this much longer than its deadline before its operator counts as hung.
_GRACE_S = 5.0
_POLL_S = 0.05


class FrameTotals(NamedTuple):
    """Counts an application's frames on one camera. *ok* includes late results."""

    ok: int
    failed: int
    passed: int


def cameras_of(node: Node, app: str) -> list[str]:
    standby = node.pipeline_manager.standby
    return [camera for name, camera in node.spec.pairs if name == app and camera not in standby]


def totals_of(node: Node, app: str) -> dict[str, FrameTotals]:
    """Returns the counts since the node started, for the cameras that *app* runs on now."""
    totals_by_camera = {}
    for camera in cameras_of(node, app):
        if (stream := node.result_streams.get((app, camera))) is not None:
            counts = stream.channel.counts.snapshot()
            totals_by_camera[camera] = FrameTotals(
                counts.ok + counts.late, counts.failed, counts.passed
            )
    return totals_by_camera


def health_of(node: Node, app: str) -> ApplicationHealth:
    return node.health().get(app, ApplicationHealth())


def state_of(node: Node, app: str) -> tuple[str, str]:
    """Returns the state of *app* and its latest error, if any."""
    cameras, health = cameras_of(node, app), health_of(node, app)
    if not cameras and not health.is_faulty:
        return "idle", ""
    if health.state == "running":
        if failure := _last_failure(node, app, current=True):
            return "waiting" if NO_PEER in failure else "failing", failure
        statuses = {camera: node.pipeline_manager.status(camera) for camera in cameras}
        if all(status.state is not CameraState.STREAMING for status in statuses.values()):
            reasons = (f"{name}: {s.reason or s.state.value}" for name, s in statuses.items())
            return "waiting", "; ".join(reasons)
    return health.state, _error(health)


def _error(health: ApplicationHealth) -> str:
    return ": ".join(filter(None, (health.operator, health.error)))


def _last_failure(node: Node, app: str, *, current: bool = False) -> str:
    """Returns why a frame of *app* last failed; with *current*, only if none succeeded since."""
    streams = (node.result_streams.get((app, camera)) for camera in cameras_of(node, app))
    failures = [
        stream.last_failure for stream in streams if stream and (stream.is_failing or not current)
    ]
    return max(failures, default=(0, ""))[1]


def watch_first_frames(node: Node, app: str, seconds: float, cancel: threading.Event) -> bool:
    """Watches *app*, which has just started, for up to *seconds*. Returns whether it produced a
    result; it cannot if no frame reaches it, or no peer runs a model that this node cannot.

    Raises ProgramError if a frame fails or none of its frames completes, and Cancelled.
    """
    before, start_s = totals_of(node, app), time.monotonic()
    if not before or not seconds or node.plan is None:
        return False
    restarts = health_of(node, app).restarts
    timeout_s = seconds + node.plan.applications[app].deadline_ns / 1e9 + _GRACE_S
    while not cancel.wait(_POLL_S):
        elapsed = time.monotonic() - start_s
        since = [
            FrameTotals(
                *(now - earlier for now, earlier in zip(totals, before[camera], strict=True))
            )
            for camera, totals in totals_of(node, app).items()
            if camera in before
        ]
        health = health_of(node, app)
        has_failed = any(counts.failed for counts in since)
        # A peer loads a model only once this node needs it, or later in the same rollout.
        lacked_peer = has_failed and NO_PEER in _last_failure(node, app)
        if has_failed and not lacked_peer:
            raise ProgramError(f"it failed on its first frames: {_last_failure(node, app)}")
        if health.restarts > restarts or health.state in ("restarting", "quarantined"):
            raise ProgramError(f"its worker failed on the first frames: {_error(health)}")
        if elapsed >= seconds * _MIN_WATCH_SHARE and all(counts.ok >= seconds for counts in since):
            return True
        if elapsed < seconds:
            continue
        if any(counts.ok for counts in since) and not health.is_faulty:
            return True
        passed = sum(counts.passed for counts in since)
        if not passed or lacked_peer:
            return False
        if elapsed >= timeout_s:
            raise ProgramError(
                f"{sum(counts.ok for counts in since)} of its first {passed} frames produced a "
                "result "
                f"within {elapsed:.0f} s: "
                + (_error(health) or "an operator hangs, or the node is overloaded")
            )
    raise Cancelled("the node was stopped")
