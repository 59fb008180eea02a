"""Chooses the frame rate of a file whose timestamps do not tell it. Pure.

H.264 and H.265 without a container have none, and those of slow motion are for playback.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from edgesdk.capture.frames import DEFAULT_FPS

# Encoders often state their clock instead, such as 500 or 1,000 for milliseconds, or 90 kHz.
_MIN_PLAUSIBLE_FPS = 0.1
_MAX_PLAUSIBLE_FPS = 300.0
# x264 states its clock unless the rate is fixed. FFmpeg makes that clock the frame rate by default,
# so only an unusual value is doubted. Faster cameras run at multiples of 30 FPS.
_MAX_USUAL_FPS = 60.5
_FAST_CAMERA_STEP_FPS = 30
# Ordinary videos may state a filming rate too, and fall far below it in dim light.
_MIN_SLOW_MOTION_FPS = 90
_MIN_SPEED_RATIO = 1.9


class RawRate(NamedTuple):
    """Holds the rate to use, a *note* on it for the user, and whether it *is_assumed*."""

    fps: float
    note: str
    is_assumed: bool


def raw_rate(stated_fps: float, remedy: str, *, is_variable: bool = False) -> RawRate:
    """Returns the rate of a stream whose parameter sets state *stated_fps*, or 0 for none.

    *remedy* tells the user how to set another rate. A stream whose rate *is_variable* states
    only an upper limit.
    """
    is_usual = stated_fps <= _MAX_USUAL_FPS or round(stated_fps) % _FAST_CAMERA_STEP_FPS == 0
    if is_variable and not is_usual and stated_fps <= _MAX_PLAUSIBLE_FPS:
        note = (
            f"the file runs at {stated_fps:.4g} FPS, but its rate is variable, so that may be only "
            "its encoder's clock: times may be wrong, and speeds and stays have no value; to "
            f"set the true rate, {remedy}"
        )
        return RawRate(stated_fps, note, is_assumed=True)

    if _MIN_PLAUSIBLE_FPS <= stated_fps <= _MAX_PLAUSIBLE_FPS:
        note = f"the file runs at the {stated_fps:.4g} FPS that it states; to change that, {remedy}"
        return RawRate(stated_fps, note, is_assumed=False)

    fault = f"an implausible {stated_fps:,.7g} FPS" if stated_fps else "no frame rate"
    note = (
        f"the file states {fault}, so {DEFAULT_FPS:g} FPS is assumed: times may be wrong, and "
        f"speeds and stays have no value; to set the true rate, {remedy}"
    )
    return RawRate(DEFAULT_FPS, note, is_assumed=True)


def filming_rate(stated: str, played_fps: float, remedy: str) -> RawRate | None:
    """Returns the rate of a slow motion or a time-lapse, whose container has *stated* it.

    Returns None if the file plays at its true speed.
    """
    try:
        fps = float(stated)
    except ValueError:
        return None
    is_slow_motion = max(_MIN_SLOW_MOTION_FPS, _MIN_SPEED_RATIO * played_fps) <= fps < math.inf
    is_time_lapse = 0 < _MIN_SPEED_RATIO * fps <= played_fps
    if not played_fps or not (is_slow_motion or is_time_lapse):
        return None
    note = f"the file runs at the {fps:.4g} FPS at which it was filmed; to change that, {remedy}"
    return RawRate(fps, note, is_assumed=False)
