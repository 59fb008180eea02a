"""Judges and reports a frame rate that is too low for a counting operator."""

from __future__ import annotations

import logging
from functools import lru_cache

log = logging.getLogger(__name__)

# This share of a rate is enough: capture times jitter, and sampling picks the nearest frame.
_SUFFICIENT_SHARE = 0.9


def is_too_slow(fps: float, needed: int) -> bool:
    """Returns whether *fps* is clearly below the *needed* frame rate."""
    return fps < _SUFFICIENT_SHARE * needed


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
