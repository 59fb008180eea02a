"""Lists when the number of objects in a zone, its *level*, has changed. Pure."""

from __future__ import annotations

import numpy as np

from edgesdk.history.events.summary import ResultColumns

Levels = dict[str, list[tuple[int, int]]]
"""By zone: UTC microseconds, and the level from then on. The first item is of the first result."""


def zone_levels(results: ResultColumns) -> Levels:
    levels = {}
    for (output, kind), totals in results.totals.items():
        if kind != "zone":
            continue

        by_frame = np.zeros(len(totals), np.int64)
        for report in results.zones:
            if report.output == output:
                by_frame[report.frame] = max(0, report.now)

        frames = np.flatnonzero(totals >= 0)
        changed = frames[np.diff(by_frame[frames], prepend=-1) != 0]
        times_us = results.utc_us[changed].tolist()
        levels[output] = list(zip(times_us, by_frame[changed].tolist(), strict=True))
    return levels


def joined_levels(early: Levels, late: Levels) -> Levels:
    """Returns the levels of two consecutive periods."""
    levels = dict(early)
    for output, second in late.items():
        first = early.get(output, [])
        is_unchanged = bool(first and second) and first[-1][1] == second[0][1]
        levels[output] = first + (second[1:] if is_unchanged else second)
    return levels
