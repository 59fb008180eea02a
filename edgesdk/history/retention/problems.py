"""Describes where retention keeps less than is configured, or is about to. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from edgesdk.history.retention.policy import FreeSpace, with_pending_rules
from edgesdk.history.store.archive import Hour
from edgesdk.history.store.marks import FolderMark, RetentionSettings
from edgesdk.support.durations import format_period, format_size, format_time
from edgesdk.support.problems import NodeProblem
from edgesdk.support.retention.clock import DOUBT_NS, MAX_USUAL_DOWNTIME_NS, RetentionClock
from edgesdk.support.time_units import DAY


def clock_problems(clock: RetentionClock) -> Iterator[NodeProblem]:
    """Reports a clock that is far ahead of the trusted time."""
    if clock.record.ahead_ns > MAX_USUAL_DOWNTIME_NS:
        text = (
            f"the system clock has moved forward by {clock.record.ahead_ns // DAY} days. Check its "
            "date: after a day, recordings and counts expire by it"
        )
        yield NodeProblem("retention", "the system clock", text)


def pending_reserve_problems(folder: Path, space: FreeSpace) -> Iterator[NodeProblem]:
    """Reports a disk with *folder* that lacks the reserve of a rule which does not apply yet."""
    if space.configured > max(space.free, space.reserved):
        text = (
            f"history.free now asks for {format_size(space.configured)} on the disk of {folder}, "
            "which has less. A day after that change, the oldest video is deleted to provide "
            "them; if you did not intend that, change it back"
        )
        yield NodeProblem("retention", f"history.free of {folder}", text)


def disk_problems(folder: Path, space: FreeSpace, video_bytes: int) -> Iterator[NodeProblem]:
    """Reports a disk with *folder* whose reserve the node's *video_bytes* cannot provide."""
    if space.free >= space.minimum and not space.can_reach_reserve(video_bytes):
        text = (
            f"the disk of {folder} has less than the {format_size(space.reserved)} of history.free "
            f"left, and deleting all video would not provide them. Video is deleted once "
            f"{format_size(space.minimum)} are left; delete other files, or lower history.free"
        )
        yield NodeProblem("retention", f"the disk of {folder}", text)


def folder_problems(
    hours: Sequence[Hour],
    marks: Mapping[str, FolderMark],
    settings: RetentionSettings,
    clock: RetentionClock,
) -> Iterator[NodeProblem]:
    """Reports on the folders that have *marks* and *hours*."""
    for name, mark in marks.items():
        keep_ns = settings.keep_ns.get(mark.camera)
        if keep_ns and mark.cut_ns and clock.wall_ns - mark.cut_ns < keep_ns:
            text = (
                f"camera {name} has less video than keep = {format_period(keep_ns)} asks for, "
                "because its disk lacked room; delete other files, use a larger disk, or shorten "
                "keep"
            )
            yield NodeProblem("retention", name, text)

        if mark.pending is not None:
            oldest_ns = min((hour.begins_ns for hour in hours if hour.camera == name), default=None)
            if oldest_ns is not None:
                yield from _pending_deletions(mark, oldest_ns, mark.pending.since_ns + DOUBT_NS)


def _pending_deletions(mark: FolderMark, oldest_ns: int, due_ns: int) -> Iterator[NodeProblem]:
    periods = zip(
        (("keep", "video"), ("results", "counts and events")),
        mark.periods_of(oldest_ns),
        with_pending_rules(mark).periods_of(oldest_ns),
        strict=True,
    )
    for (key, content), period_ns, new_period_ns in periods:
        if period_ns and new_period_ns and new_period_ns < min(period_ns, due_ns - oldest_ns):
            text = (
                f"camera {mark.folder}: from {format_time(due_ns)} on, the setting {key} deletes "
                f"its {content} after {format_period(new_period_ns)}. If you did not intend that, "
                "change it back; to delete sooner, use edgesdk forget"
            )
            yield NodeProblem("retention", f"{mark.folder} {key}", text)
