"""Decides which events and problems a rule reports, and when. Pure: times are arguments."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.runtime.accounting.problem_log import ProblemLog
from edgesdk.support.durations import parse_hours
from edgesdk.support.speeds import parse_speed
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig
    from edgesdk.integrations.object_events import ObjectEvent, TrackKey

Rules = Mapping[str, "NotificationConfig"]

_TRACKED_NS = SECOND  # a detector's brief mistakes are shorter
_PROBLEM_NS = 30 * SECOND  # a camera's reconnection is shorter
_DETECTION_NS = 12 * SECOND  # a failing analysis takes nearly this long to show
_FORGET_NS = 60 * SECOND  # longer than a tracker keeps a hidden track
_JITTER_NS = SECOND // 20  # of capture times, so that five frames at 5 FPS make a second
# Follows a rule's name in the log's entry that is open once a problem's new cause has been named.
# No rule's name has a colon.
_CAUSE_SUFFIX = ":cause"


def selects(rule: NotificationConfig, attributes: Mapping[str, Any]) -> bool:
    """Returns whether *rule* is about an object's event with these *attributes*."""
    classes = [name.casefold() for name in rule.classes]
    if rule.problems or (classes and (attributes["class"] or "").casefold() not in classes):
        return False

    is_about_lines = bool(rule.lines or rule.directions or rule.faster_than)
    if attributes["event_type"] == "entered":
        is_long = rule.longer_than is None or attributes["seconds"] * SECOND > rule.longer_than
        return attributes["zone"] in rule.zones and is_long
    if attributes["event_type"] == "crossed":
        has_line = not rule.lines or attributes["line"] in rule.lines
        has_direction = not rule.directions or attributes["direction"] in rule.directions
        return is_about_lines and has_line and has_direction and _is_fast(rule, attributes)
    return not rule.zones and not is_about_lines


def _is_fast(rule: NotificationConfig, attributes: Mapping[str, Any]) -> bool:
    if rule.faster_than is None:
        return True
    return attributes["speed"] is not None and attributes["speed"] > parse_speed(rule.faster_than)


def is_within_hours(rule: NotificationConfig, time: datetime) -> bool:
    if rule.hours is None:
        return True
    minute = time.hour * 60 + time.minute
    for start, end in parse_hours(rule.hours):
        spans_midnight = end < start
        if (start <= minute or minute < end) if spans_midnight else (start <= minute < end):
            return True
    return False


def problem_delay_ns(rule: NotificationConfig) -> int:
    return _PROBLEM_NS if rule.after is None else rule.after


class Cooldowns:
    """Remembers when each rule last reported each camera. Not thread-safe."""

    def __init__(self) -> None:
        self._sent_ns: dict[tuple[str, str], int] = {}

    def is_active(self, name: str, rule: NotificationConfig, camera: str, now_ns: int) -> bool:
        sent_ns = self._sent_ns.get((name, camera))
        return sent_ns is not None and now_ns - sent_ns < (rule.cooldown or 0)

    def admit(self, name: str, rule: NotificationConfig, camera: str, now_ns: int) -> bool:
        """Returns whether the rule *name* may report *camera* now, and if so, notes that it has."""
        if self.is_active(name, rule, camera, now_ns):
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
                if rule.longer_than is None and selects(rule, event.attributes):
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
        # The fastest cars are in view for the shortest time, and only a real track has a speed.
        after_ns = 0 if rules[name].faster_than else rules[name].after
        if track.tracked_ns + _JITTER_NS >= (_TRACKED_NS if after_ns is None else after_ns):
            due.append((name, event))
        else:
            waiting.append((name, event))
    track.waiting = waiting
    return due


class ProblemChange(NamedTuple):
    """Reports that *subject* has a problem for this *reason*, or none any more if that is empty."""

    rule: str
    subject: str
    reason: str


class ProblemWatch:
    """Reports each problem once it has lasted, and again when it has ended. Not thread-safe.

    *notified* also has the problems that a peer or an earlier process has reported.
    """

    def __init__(self, notified: ProblemLog | None = None) -> None:
        self._notified = notified or ProblemLog()
        self._watched_ns: dict[str, int] = {}
        self._since_ns: dict[str, int] = {}
        self._left_ns: dict[tuple[str, str], int] = {}  # by rule and subject
        self._own_reports: set[tuple[str, str]] = set()
        self._cooldowns = Cooldowns()

    def update(
        self,
        rules: Rules,
        problems: Mapping[str, str],
        now_ns: int,
        time: datetime,
        cameras_of: Callable[[str], Sequence[str]] = lambda camera: [camera],
        doubtful: Container[str] = (),
        left_to_peers: Container[tuple[str, str]] = (),
        unverified: Container[str] = (),
        new_causes: Container[str] = (),
    ) -> list[ProblemChange]:
        """*problems* has the reason by subject, which is empty for one that works. A rule applies
        to a subject if it covers one of its cameras. A problem that was reported elsewhere does not
        end while its subject is *doubtful*. The pairs of a rule and a subject that are
        *left_to_peers* must last anew once they no longer are. No problem of an *unverified*
        subject ends. An open problem is reported once more when its subject is among the
        *new_causes*."""
        self._watched_ns = {subject: self._watched_ns.get(subject, now_ns) for subject in problems}
        self._since_ns = {s: self._since_ns.get(s, now_ns) for s in problems if problems[s]}
        self._left_ns = {key: ns for key, ns in self._left_ns.items() if key[1] in self._since_ns}
        self._own_reports = {report for report in self._own_reports if report[1] in problems}

        changes = []
        for name, rule in rules.items():
            if not rule.problems or not is_within_hours(rule, time):
                continue
            for subject, reason in problems.items():
                is_open = self._notified.is_open(name, subject)
                if is_open and subject in unverified:
                    is_due = False
                elif is_open and reason:
                    has_named_it = self._notified.is_open(name + _CAUSE_SUFFIX, subject)
                    is_due = subject in new_causes and not has_named_it
                elif is_open:
                    is_due = self._has_surely_ended(name, subject, now_ns, doubtful)
                elif (name, subject) in left_to_peers:
                    self._left_ns[name, subject] = now_ns
                    is_due = False
                else:
                    is_covered = bool(reason) and any(map(rule.covers, cameras_of(subject)))
                    is_due = is_covered and self._has_lasted(name, rule, subject, now_ns)
                if is_due:
                    self._set_open(name, subject, is_open=bool(reason))
                    self._set_open(name + _CAUSE_SUFFIX, subject, is_open=subject in new_causes)
                    self._own_reports.add((name, subject))
                    changes.append(ProblemChange(name, subject, reason))
        return changes

    def _set_open(self, name: str, subject: str, *, is_open: bool) -> None:
        if self._notified.is_open(name, subject) != is_open:
            self._notified.note_notification(name, subject)

    def _has_surely_ended(
        self, name: str, subject: str, now_ns: int, doubtful: Container[str]
    ) -> bool:
        is_own = (name, subject) in self._own_reports
        is_long_watched = now_ns - self._watched_ns[subject] >= _DETECTION_NS
        return is_own or (is_long_watched and subject not in doubtful)

    def _has_lasted(self, name: str, rule: NotificationConfig, subject: str, now_ns: int) -> bool:
        since_ns = self._left_ns.get((name, subject), self._since_ns[subject])
        has_lasted = now_ns - since_ns >= problem_delay_ns(rule)
        return has_lasted and self._cooldowns.admit(name, rule, subject, now_ns)
