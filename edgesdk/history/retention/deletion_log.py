"""Logs every deletion from a history folder, whether by retention or on request."""

from __future__ import annotations

import logging

from edgesdk.support.durations import format_size, format_time

deletions = logging.getLogger("edgesdk.history.deletions")
"""Logs every deletion, even in commands that otherwise show only warnings."""
deletions.setLevel(logging.INFO)


def log_deletion(
    camera: str,
    content: str,
    span: tuple[int, int],
    size: int,
    rule: str,
    level: int = logging.INFO,
) -> None:
    """Logs that *size* bytes of *content*, of the time *span*, were deleted by *rule*."""
    since, until = map(format_time, span)
    message = "camera %s: deleted %s from %s to %s, %s (rule: %s)"
    deletions.log(level, message, camera, content, since, until, format_size(size), rule)
