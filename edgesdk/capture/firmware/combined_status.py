"""Combines the statuses of a firmware's small frames and of its encoded video. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus

_FAILED_STATES = (CameraState.STALLED, CameraState.RECONNECTING)
# Firmware may start its two outputs this far apart.
_START_S = 5.0


def with_main_stream(ring: CameraStatus, main: CameraStatus, *, is_recorded: bool) -> CameraStatus:
    """Returns the camera's status: that of its *ring*, which is analysed, with the recording and
    the problems of its *main* stream. *ring* may be an earlier result."""
    if ring.state is CameraState.STREAMING:
        # A ring has no rate in its first seconds, in which the main stream may be starting too.
        is_starting = not ring.fps and not ring.stream_problem
        problem = "" if is_starting else _main_stream_problem(main, is_recorded)
        reason = problem or None
    else:
        problem = _ring_problem(ring, main, is_recorded)
        reason = ring.reason

    # The main stream's damaged frames are left out, because they would count as lost to analysis.
    return replace(
        ring,
        reason=reason,
        stream_problem=problem,
        codec=main.codec,
        restarts=main.restarts,
        recorded=main.recorded,
        unrecorded=main.unrecorded,
        unwritten=main.unwritten,
        disk_error=main.disk_error,
        pid=main.pid,
        wrong_camera=main.wrong_camera,
        advice=main.advice,
    )


def _main_stream_problem(main: CameraStatus, is_recorded: bool) -> str:
    if main.state not in _FAILED_STATES:
        return ""
    cause = (main.reason or "").partition(NEXT_TRY)[0]
    consequence = ", and nothing is recorded" if is_recorded else ""
    return f"the main stream has failed: {cause}; the sub-stream is analysed{consequence}"


def _ring_problem(ring: CameraStatus, main: CameraStatus, is_recorded: bool) -> str:
    is_overdue = 0 < main.fps * _START_S < main.frames
    if main.state is not CameraState.STREAMING or not (is_overdue or ring.state in _FAILED_STATES):
        return ""
    consequence = ", but the main stream is recorded" if is_recorded else ""
    return f"the sub-stream has failed: {ring.reason}; nothing is analysed{consequence}"
