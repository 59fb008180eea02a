"""Decides which events and problems a rule reports, and when. Pure: times are arguments."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.runtime.accounting.problem_log import ProblemLog
from edgesdk.support.durations import parse_hours
from edgesdk.support.speeds import parse_speed
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig
    from edgesdk.integrations.object_events import ObjectEvent, TrackKey, TrackTraits

Rules = Mapping[str, "NotificationConfig"]

_TRACKED_NS = SECOND  # a detector's brief mistakes are shorter
_PROBLEM_NS = 30 * SECOND  # a camera's reconnection is shorter
_DETECTION_NS = 12 * SECOND  # a failing analysis takes nearly this long to show
_FORGET_NS = 60 * SECOND  # longer than a tracker keeps a hidden track
_MAX_UNMATCHED = 32  # of one track's events, which wait for a class or an attribute
_RELABEL_NS = 3 * SECOND  # after an entry; a later label says nothing about it
_JITTER_NS = SECOND // 20  # of capture times, so that five frames at 5 FPS make a second
# Follows a rule's name in the log's entry that is open once a problem's new cause has been named.
# No rule's name has a colon.
_CAUSE_SUFFIX = ":cause"


def selects(rule: NotificationConfig, attributes: Mapping[str, Any]) -> bool:
    """Returns whether *rule* is about an object's event with these *attributes*."""
    return (
        _has_place(rule, attributes)
        and _has_class(rule, attributes["class"])
        and _has_attributes(rule, attributes.get("attributes", {}))
    )


def wanted_values(rule: NotificationConfig) -> dict[str, tuple[str, ...]]:
    """Returns the alternatives for each attribute of *rule*."""
    given = rule.attributes.items()
    return {name: (values,) if isinstance(values, str) else values for name, values in given}


def _has_class(rule: NotificationConfig, label: str | None) -> bool:
    return not rule.classes or (label or "").casefold() in map(str.casefold, rule.classes)


def _has_attributes(rule: NotificationConfig, attributes: Mapping[str, str]) -> bool:
    found = {name.casefold(): value.casefold() for name, value in attributes.items()}
    for name, values in wanted_values(rule).items():
        if found.get(name.casefold()) not in [value.casefold() for value in values]:
            return False
    return True


def _has_place(rule: NotificationConfig, attributes: Mapping[str, Any]) -> bool:
    """Returns whether *rule* is about events of this application, type and place."""
    if rule.problems or (rule.app and rule.app != attributes["application"]):
        return False
    is_about_lines = bool(rule.lines or rule.directions or rule.faster_than)
    if attributes["event_type"] == "reported":
        return attributes["output"] in rule.events
    if attributes["event_type"] == "entered":
        is_long = rule.longer_than is None or attributes["seconds"] * SECOND > rule.longer_than
        return attributes["zone"] in rule.zones and is_long
    if attributes["event_type"] == "crossed":
        has_line = not rule.lines or attributes["line"] in rule.lines
        has_direction = not rule.directions or attributes["direction"] in rule.directions
        return is_about_lines and has_line and has_direction and _is_fast(rule, attributes)
    return not rule.zones and not rule.events and not is_about_lines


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


class _Waiting(NamedTuple):
    """Holds an *event* of *since_ns*, and the *rule* of this *name* as it was then."""

    name: str
    rule: NotificationConfig
    event: ObjectEvent
    since_ns: int


@dataclass
class _Track:
    seen_ns: int
    tracked_ns: int = 0
    waiting: list[_Waiting] = field(default_factory=list)


class EventDelay:
    """Holds the events of one application on one camera back, until their objects have been
    tracked for long enough, and have a rule's class and attributes. Not thread-safe."""

    def __init__(self) -> None:
        self._tracks: dict[TrackKey, _Track] = {}
        self._previous_ns: int | None = None

    def update(
        self,
        rules: Rules,
        events: Sequence[ObjectEvent],
        boxes: Mapping[TrackKey, list[float]],
        capture_ns: int,
        traits: Mapping[TrackKey, TrackTraits] = MappingProxyType({}),
    ) -> list[tuple[str, ObjectEvent]]:
        """Takes a frame's new *events*, and the *boxes* and *traits* of its tracks. Returns the
        events that are due, each with the name of its rule and with its boxes in this frame."""
        for key in boxes:
            track = self._tracks.setdefault(key, _Track(capture_ns))
            if track.seen_ns == self._previous_ns:  # the time for which it was lost does not count
                track.tracked_ns += max(0, capture_ns - track.seen_ns)
            track.seen_ns = capture_ns
        self._previous_ns = capture_ns

        due = []
        for event in events:
            for name, rule in rules.items():
                if rule.longer_than is not None or not _has_place(rule, event.attributes):
                    continue
                if event.is_repeat and not rule.app:
                    continue
                if _is_own(event) and selects(rule, event.attributes):
                    due.append((name, event))
                elif not _is_own(event) or event.attributes["tracks"]:
                    track = self._tracks.setdefault(event.track, _Track(capture_ns))
                    track.waiting.append(_Waiting(name, rule, event, capture_ns))

        for key, track in list(self._tracks.items()):
            if abs(capture_ns - track.seen_ns) > _FORGET_NS:
                del self._tracks[key]
            elif track.waiting:
                for name, event in _take_due(track, rules, traits):
                    others = [boxes.get(other) for other in event.other_tracks]
                    due.append((name, event._replace(box=boxes.get(key), other_boxes=others)))
        return due


def _is_own(event: ObjectEvent) -> bool:
    return bool(event.attributes["event_type"] == "reported")


def _take_due(
    track: _Track, rules: Rules, traits: Mapping[TrackKey, TrackTraits]
) -> list[tuple[str, ObjectEvent]]:
    due = []
    waiting = []
    unmatched: deque[_Waiting] = deque(maxlen=_MAX_UNMATCHED)
    for entry in track.waiting:
        rule = rules.get(entry.name)
        # A reload that removes or widens a rule must not report what has happened before it.
        if rule is None or (rule != entry.rule and not selects(entry.rule, entry.event.attributes)):
            continue
        event = _with_attributes(entry.event, traits)
        if event.track in traits and (label := _late_label(entry, track, traits[event.track])):
            event = event._replace(attributes=event.attributes | {"class": label})

        # The fastest cars are in view for the shortest time, and only a real track has a speed.
        after_ns = 0 if rule.faster_than or _is_own(event) else rule.after
        if not selects(rule, event.attributes):
            unmatched.append(entry._replace(event=event))
        elif track.tracked_ns + _JITTER_NS >= (_TRACKED_NS if after_ns is None else after_ns):
            due.append((entry.name, event))
        else:
            waiting.append(entry._replace(event=event))
    track.waiting = [*waiting, *unmatched]
    return due


def _with_attributes(event: ObjectEvent, traits: Mapping[TrackKey, TrackTraits]) -> ObjectEvent:
    """Returns *event* with the attributes of its tracks that have settled since."""
    for key in (event.track, *event.other_tracks):
        if key in traits:
            attributes = traits[key].attributes | event.attributes["attributes"]
            event = event._replace(attributes=event.attributes | {"attributes": attributes})
    return event


def _late_label(entry: _Waiting, track: _Track, traits: TrackTraits) -> str:
    """Returns the class of its rule that an operator has given the track since its event, if any.

    A label may also describe a moment, such as "at red". So a crossing keeps its class, and so does
    an older track that an operator had labelled already.
    """
    event_type, label = (entry.event.attributes[key] for key in ("event_type", "class"))
    is_recent = event_type == "entered" and track.seen_ns - entry.since_ns <= _RELABEL_NS
    is_undecided = label == traits.tracker_label or track.tracked_ns <= _TRACKED_NS
    if _has_class(entry.rule, label) or not is_undecided:
        return ""
    if event_type != "appeared" and not is_recent:
        return ""
    return next((late for late in traits.labels if _has_class(entry.rule, late)), "")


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
