"""Chooses the frame rate of H.264 or H.265 without a container, which has no timestamps. Pure."""

from __future__ import annotations

from typing import NamedTuple

from edgesdk.capture.frames import DEFAULT_FPS

# Encoders often state their clock instead, such as 500 or 1,000 for milliseconds, or 90 kHz.
_MIN_PLAUSIBLE_FPS = 0.1
_MAX_PLAUSIBLE_FPS = 300.0
# x264 states its clock unless the rate is fixed. FFmpeg makes that clock the frame rate by default,
# so only an unusual value is doubted. Faster cameras run at multiples of 30 FPS.
_MAX_USUAL_FPS = 60.5
_FAST_CAMERA_STEP_FPS = 30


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
            "its encoder's clock, and times and speeds may be wrong; to set the true rate, "
            f"{remedy}"
        )
        return RawRate(stated_fps, note, is_assumed=True)

    if _MIN_PLAUSIBLE_FPS <= stated_fps <= _MAX_PLAUSIBLE_FPS:
        note = f"the file runs at the {stated_fps:.4g} FPS that it states; to change that, {remedy}"
        return RawRate(stated_fps, note, is_assumed=False)

    fault = f"an implausible {stated_fps:,.7g} FPS" if stated_fps else "no frame rate"
    note = (
        f"the file states {fault}, so {DEFAULT_FPS:g} FPS is assumed, and times and speeds may be "
        f"wrong; to set the true rate, {remedy}"
    )
    return RawRate(DEFAULT_FPS, note, is_assumed=True)
