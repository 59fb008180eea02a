"""Selects the data that retention deletes. Pure: :mod:`~edgesdk.history.retention.housekeeping`
deletes it.

A node deletes only from folders that it owns, and only by rules that the user set: the periods in
the folder's mark, and ``free``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from edgesdk.history.retention.clock import RetentionClock
from edgesdk.history.store.archive import Hour
from edgesdk.history.store.ownership import FolderMark
from edgesdk.support.time_units import HOUR, SECOND

# The last file that begins in an hour ends after it.
_OVERHANG_NS = 60 * SECOND


class Expiry(NamedTuple):
    """Reports that part of an *hour* is older than *period_ns*.

    The rule ``keep`` deletes video, its index and model outputs. ``results`` deletes results and
    annotations.
    """

    hour: Hour
    rule: Literal["keep", "results"]
    period_ns: int


class RetentionPlan(NamedTuple):
    """Lists the *expired* data, and the hours that ``free`` may delete, each oldest first.

    *finished* hours are deleted whole. *unfinished* ones may still be written, and are deleted file
    by file.
    """

    expired: list[Expiry]
    finished: list[Hour]
    unfinished: list[Hour]


def plan_retention(
    hours: Iterable[Hour], marks: Mapping[str, FolderMark], owner: str, clock: RetentionClock
) -> RetentionPlan:
    """Returns what the node *owner* deletes of *hours*; *marks* are by the name of their folder."""
    aged = [
        (clock.age_ns(hour.begins_ns, hour.begins_ns + HOUR) - _OVERHANG_NS, hour, mark)
        for hour in hours
        if (mark := marks.get(hour.camera)) and mark.belongs_to(owner, hour.camera)
    ]
    plan = RetentionPlan([], [], [])
    for age_ns, hour, mark in sorted(aged, key=lambda deletion: (-deletion[0], deletion[1].camera)):
        if mark.keep_ns is not None and age_ns > mark.keep_ns:
            plan.expired.append(Expiry(hour, "keep", mark.keep_ns))
        else:
            (plan.finished if age_ns > 0 else plan.unfinished).append(hour)
        # Results outlast their video.
        results_ns = max(mark.results_ns, mark.keep_ns or 0)
        if age_ns > results_ns:
            plan.expired.append(Expiry(hour, "results", results_ns))
    return plan
