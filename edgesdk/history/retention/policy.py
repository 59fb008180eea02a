"""Selects the data that retention deletes. Pure: :mod:`~edgesdk.history.retention.housekeeping`
deletes it.

A node deletes only from folders that it owns, and only by rules that the user set: the periods in
the folder's mark, and ``free``. Whatever would delete more must last before it does: a later time
(see :mod:`~edgesdk.support.retention.clock`), a stricter rule, or less free space.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from msgspec.structs import replace

from edgesdk.config.schema import DEFAULT_RESULTS_NS
from edgesdk.history.store.archive import Hour
from edgesdk.history.store.marks import FolderMark, PendingRules, RetentionSettings
from edgesdk.support.durations import DiskSpace
from edgesdk.support.retention.clock import DOUBT_NS, RetentionClock
from edgesdk.support.retention.reserve import default_reserve
from edgesdk.support.time_units import HOUR, SECOND

FULL_BYTES = 10**9
"""A disk with less is about to refuse writes: 16 cameras at 8 Mbit/s fill this in a minute."""

SHORTAGE_NS = 600 * SECOND
"""How long a disk that is not full must lack the space of ``free`` before video is deleted."""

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


class FreeSpace(NamedTuple):
    """Holds a disk's *free* bytes, those *reserved* by the settled rule ``free``, the *minimum*
    below which the disk is full, and the reserve that is *configured*."""

    free: int
    reserved: int
    minimum: int
    configured: int

    def can_reach_reserve(self, video_bytes: int) -> bool:
        """Returns whether the reserve can be met by deleting the node's *video_bytes*."""
        return self.free + video_bytes >= self.reserved

    def target(self, video_bytes: int, short_ns: int) -> int:
        """Returns the free bytes to reach now, after *short_ns* with less than the reserve."""
        is_due = short_ns >= SHORTAGE_NS and self.can_reach_reserve(video_bytes)
        return max(self.reserved, self.minimum) if is_due else self.minimum


def free_space(
    free: int, total: int, configured: DiskSpace | None, marks: Iterable[FolderMark]
) -> FreeSpace:
    """Judges a disk of *total* bytes by the *configured* rule, and by the settled one in the
    *marks* of the node's folders on it."""
    default = default_reserve(total)
    rules = [configured, *(mark.free.rule for mark in marks if mark.free)]
    amounts = [default if rule is None else rule.of(total) for rule in rules]
    # A rule that was raised on a full disk must help at once, up to the default.
    urgent = max(min(amounts), min(amounts[0], default))
    return FreeSpace(free, min(amounts), min(urgent, FULL_BYTES), amounts[0])


def settled(mark: FolderMark, settings: RetentionSettings, clock: RetentionClock) -> FolderMark:
    """Returns *mark* with the rules of *settings* once these have been the same for a day, and
    until then with them as its pending rules."""
    wanted = settings.applied_to(mark)
    if settings.lengthened(mark) == wanted:
        return replace(wanted, pending=None)

    pending = PendingRules(wanted.keep_ns, wanted.results_ns, wanted.free, clock.latest_ns)
    if mark.pending and replace(mark.pending, since_ns=pending.since_ns) == pending:
        pending = replace(pending, since_ns=min(mark.pending.since_ns, pending.since_ns))
    if clock.earliest_ns - pending.since_ns < DOUBT_NS:
        return replace(settings.lengthened(mark), pending=pending)
    return with_pending_rules(replace(mark, pending=pending))


def with_pending_rules(mark: FolderMark) -> FolderMark:
    """Returns *mark* as it will be once its pending rules apply, which they do to all hours."""
    rules = mark.pending
    if rules is None:
        return mark

    former = mark.former
    if former and (rules.keep_ns or 0) < (mark.keep_ns or 0):
        former = replace(former, keep_ns=0)
    if former and rules.results_ns < mark.results_ns:
        former = replace(former, results_ns=0)
    mark = replace(mark, keep_ns=rules.keep_ns, results_ns=rules.results_ns, free=rules.free)
    return replace(mark, former=former, pending=None)


def oldest_result_ns(
    marks: Mapping[str, FolderMark], settings: RetentionSettings, clock: RetentionClock
) -> int:
    """Returns the time before which no folder keeps results, for the counts in other stores."""
    periods = [mark.periods_of(0)[1] for mark in marks.values()]
    longest_ns = max([settings.results_ns or DEFAULT_RESULTS_NS, *periods])
    return max(0, clock.earliest_ns - longest_ns)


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
        keep_ns, results_ns = mark.periods_of(hour.begins_ns)
        if keep_ns is not None and age_ns > keep_ns:
            plan.expired.append(Expiry(hour, "keep", keep_ns))
        else:
            is_current = -HOUR - _OVERHANG_NS <= hour.begins_ns - clock.wall_ns <= 0
            (plan.unfinished if is_current else plan.finished).append(hour)
        if age_ns > results_ns:
            plan.expired.append(Expiry(hour, "results", results_ns))
    return plan
