"""States the frame rates that the counting operators need."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

log = logging.getLogger(__name__)

COUNTERS = frozenset({"count", "dwell", "line_count", "zone_count"})
"""The kinds of operator whose results are wrong if frames are too far apart."""

_SLACK = 0.9  # capture times jitter, and sampling picks the nearest frame
_TRACKING_FPS = 2  # below it, walking people get new track ids or none


def needed_fps(kind: str, params: Mapping[str, Any]) -> int:
    """Returns the lowest frame rate at which the counter *kind* is reliable for walking people."""
    # With confirm=2 on six MOT15 sequences, 4 FPS counts 95 % of the crossings that 5 FPS does,
    # and 3 FPS 80 %.
    return int(params["confirm"]) + 2 if kind == "line_count" else _TRACKING_FPS


def is_too_slow(fps: float, needed: int) -> bool:
    """Returns whether *fps* is clearly below the *needed* frame rate."""
    return fps < _SLACK * needed


@lru_cache(maxsize=256)  # an application is built for each camera, and again on reload
def warn_too_slow(kind: str, source: str, fps: float, needed: int) -> None:
    """Logs, once for equal arguments, that *source* limits the counter *kind* to *fps*."""
    log.warning(
        "%s: the frame rate is too low, so counts are unreliable: %s gives %g FPS, and at least "
        "%d FPS are needed (more for fast objects); raise the frame rate or add capacity",
        kind,
        source,
        fps,
        needed,
    )
