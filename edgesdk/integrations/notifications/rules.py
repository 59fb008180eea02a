"""Decides which events and problems a rule reports, and when. Pure: times are arguments."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.support.durations import parse_hours
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig
    from edgesdk.integrations.object_events import ObjectEvent, TrackKey

Rules = Mapping[str, "NotificationConfig"]

_TRACKED_NS = SECOND  # a detector's brief mistakes are shorter
_PROBLEM_NS = 30 * SECOND  # a camera's reconnection is shorter
_FORGET_NS = 60 * SECOND  # longer than a tracker keeps a hidden track
_JITTER_NS = SECOND // 20  # of capture times, so that five frames at 5 FPS make a second


def selects(rule: NotificationConfig, attributes: Mapping[str, Any]) -> bool:
    """Returns whether *rule* is about an object's event with these *attributes*."""
    classes = [name.casefold() for name in rule.classes]
    if rule.problems or (classes and (attributes["class"] or "").casefold() not in classes):
        return False

    is_about_lines = bool(rule.lines or rule.directions)
    if attributes["event_type"] == "entered":
        return attributes["zone"] in rule.zones
    if attributes["event_type"] == "crossed":
        has_line = not rule.lines or attributes["line"] in rule.lines
        has_direction = not rule.directions or attributes["direction"] in rule.directions
        return is_about_lines and has_line and has_direction
    return not rule.zones and not is_about_lines


def is_within_hours(rule: NotificationConfig, time: datetime) -> bool:
    if rule.hours is None:
        return True
    minute = time.hour * 60 + time.minute
    for start, end in parse_hours(rule.hours):
        spans_midnight = end < start
        if (start <= minute or minute < end) if spans_midnight else (start <= minute < end):
            return True
    return False


class Cooldowns:
    """Remembers when each rule last reported each camera. Not thread-safe."""

    def __init__(self) -> None:
        self._sent_ns: dict[tuple[str, str], int] = {}

    def admit(self, name: str, rule: NotificationConfig, camera: str, now_ns: int) -> bool:
        """Returns whether the rule *name* may report *camera* now, and if so, notes that it has."""
        sent_ns = self._sent_ns.get((name, camera))
        if sent_ns is not None and now_ns - sent_ns < (rule.cooldown or 0):
            return False
        self._sent_ns[name, camera] = now_ns
        return True


@dataclass
class _Track:
    seen_ns: int
    tracked_ns: int = 0
    waiting: list[tuple[str, ObjectEvent]] = field(default_factory=list)  # with their rules


class EventDelay:
    """Holds the events of one application on one camera back, until their objects have been
    tracked for long enough. Not thread-safe."""

    def __init__(self) -> None:
        self._tracks: dict[TrackKey, _Track] = {}
        self._previous_ns: int | None = None

    def update(
        self,
        rules: Rules,
        events: Sequence[ObjectEvent],
        boxes: Mapping[TrackKey, list[float]],
        capture_ns: int,
    ) -> list[tuple[str, ObjectEvent]]:
        """Takes a frame's new *events* and the *boxes* of its tracks. Returns the events that are
        due, each with the name of its rule and with its box in this frame."""
        for key in boxes:
            track = self._tracks.setdefault(key, _Track(capture_ns))
            if track.seen_ns == self._previous_ns:  # the time for which it was lost does not count
                track.tracked_ns += max(0, capture_ns - track.seen_ns)
            track.seen_ns = capture_ns
        self._previous_ns = capture_ns

        for event in events:
            track = self._tracks.setdefault(event.track, _Track(capture_ns))
            for name, rule in rules.items():
                if selects(rule, event.attributes):
                    track.waiting.append((name, event))

        due = []
        for key, track in list(self._tracks.items()):
            if abs(capture_ns - track.seen_ns) > _FORGET_NS:
                del self._tracks[key]
            elif track.waiting:
                due += [(n, e._replace(box=boxes.get(key))) for n, e in _take_due(track, rules)]
        return due


def _take_due(track: _Track, rules: Rules) -> list[tuple[str, ObjectEvent]]:
    due = []
    waiting = []
    for name, event in track.waiting:
        if name not in rules:  # a reload has removed it
            continue
        after_ns = rules[name].after
        if track.tracked_ns + _JITTER_NS >= (_TRACKED_NS if after_ns is None else after_ns):
            due.append((name, event))
        else:
            waiting.append((name, event))
    track.waiting = waiting
    return due


class ProblemChange(NamedTuple):
    """Reports that *camera* has a problem for this *reason*, or none any more if that is empty."""

    rule: str
    camera: str
    reason: str


class ProblemWatch:
    """Reports each problem once it has lasted, and again when it has ended. Not thread-safe."""

    def __init__(self) -> None:
        self._since_ns: dict[str, int] = {}
        self._reported: set[tuple[str, str]] = set()
        self._cooldowns = Cooldowns()

    def update(
        self, rules: Rules, problems: Mapping[str, str], now_ns: int, time: datetime
    ) -> list[ProblemChange]:
        """*problems* has the reason by camera, which is empty for one that works."""
        self._since_ns = {c: self._since_ns.get(c, now_ns) for c in problems if problems[c]}
        self._reported = {(r, c) for r, c in self._reported if r in rules and c in problems}

        changes = []
        for name, rule in rules.items():
            if not rule.problems or not is_within_hours(rule, time):
                continue
            after_ns = _PROBLEM_NS if rule.after is None else rule.after
            for camera in filter(rule.covers, problems):
                reason = problems[camera]
                is_reported = (name, camera) in self._reported
                if is_reported and not reason:
                    self._reported.remove((name, camera))
                    changes.append(ProblemChange(name, camera, ""))
                has_lasted = bool(reason) and now_ns - self._since_ns[camera] >= after_ns
                is_due = has_lasted and not is_reported
                if is_due and self._cooldowns.admit(name, rule, camera, now_ns):
                    self._reported.add((name, camera))
                    changes.append(ProblemChange(name, camera, reason))
        return changes
