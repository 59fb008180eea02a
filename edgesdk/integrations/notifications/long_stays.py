"""Decides when a rule with ``longer_than`` reports a stay. Times are arguments."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from edgesdk.graph.operators.geometry import displacement
from edgesdk.integrations.notifications.rules import Rules, selects
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.integrations.object_events import ObjectEvent, TrackKey
    from edgesdk.runtime.accounting.problem_log import ProblemLog

    _StayKey = tuple[TrackKey, str]  # with the zone

_GONE_NS = 25 * SECOND  # behind the gate of watch, an object that is missed once is unseen for 20 s
_NO_BOX = 0, 0, 0, 0
_MAX_NOTED = 16  # reported objects per rule; with that many, any number counts as reported


@dataclass
class _Stay:
    """Holds a stay as the application *app* has last seen it, and the rules that are *done*."""

    app: str
    done: set[str]
    seconds: float = 0.0
    seen_ns: int = 0
    incarnation: int = 0
    box: Sequence[float] = _NO_BOX


class LongStays:
    """Reports each stay on one *camera* once per rule. Not thread-safe.

    Stays begin anew with the tracker, and each continues the nearest earlier one. For a restart,
    *notified* has an open entry for each reported object that is still there.
    """

    def __init__(self, camera: str, notified: ProblemLog) -> None:
        self._camera = camera
        self._notified = notified
        self._stays: dict[_StayKey, _Stay] = {}
        self._last_ns: int | None = None
        self._resumed_ns = 0
        self._incarnation = 0

    def update(
        self,
        rules: Rules,
        app: str,
        inside: Sequence[ObjectEvent],
        now_ns: int,
        incarnation: int = 0,
    ) -> list[tuple[str, ObjectEvent]]:
        """Takes the objects *inside* the zones of *app* in a frame. Returns those that are due,
        each with the name of its rule. All *rules* have ``longer_than``."""
        if self._last_ns is None or abs(now_ns - self._last_ns) > _GONE_NS:
            self._resumed_ns = now_ns
        self._last_ns = now_ns
        self._incarnation = incarnation

        due = []
        visible = set(map(_key_of, inside))
        for event in inside:
            stay = self._stay_of(event, rules, app, visible, now_ns)
            if stay.app != app:  # it shares the tracker and the zone's name
                continue
            stay.seconds = event.attributes["seconds"]
            stay.seen_ns = now_ns
            stay.incarnation = incarnation
            stay.box = event.box or stay.box
            for name, rule in rules.items():
                if name not in stay.done and selects(rule, event.attributes):
                    stay.done.add(name)
                    due.append((name, event))

        # After a start or an outage, the tracker needs some frames to find the objects again.
        is_settled = now_ns - self._resumed_ns > _GONE_NS
        for key, stay in list(self._stays.items()):
            if is_settled and stay.app == app and abs(now_ns - stay.seen_ns) > _GONE_NS:
                del self._stays[key]
        self._note_reported(rules, now_ns, is_settled=is_settled)
        return due

    def _stay_of(
        self, event: ObjectEvent, rules: Rules, app: str, visible: set[_StayKey], now_ns: int
    ) -> _Stay:
        key = _key_of(event)
        stay = self._stays.get(key)
        if stay is None:
            done = self._inherited(event, rules, visible) if event.was_there else set()
            stay = self._stays[key] = _Stay(app, done)
        elif stay.app != app:
            if abs(now_ns - stay.seen_ns) > _GONE_NS:  # a reload has removed that application
                stay.app = app
        elif event.attributes["seconds"] < stay.seconds and stay.incarnation == self._incarnation:
            stay.done.clear()  # it has left and returned
        return stay

    def _inherited(self, event: ObjectEvent, rules: Rules, visible: set[_StayKey]) -> set[str]:
        """Returns the rules that have reported an object under an earlier track."""
        zone = event.attributes["zone"]
        if lost := [key for key in self._stays if key[1] == zone and key not in visible]:
            box = event.box or _NO_BOX
            nearest = min(lost, key=lambda key: displacement(self._stays[key].box, box))
            return self._stays.pop(nearest).done

        done = set()  # of the stays in an earlier process, only the number is known
        for name, rule in rules.items():
            noted = sum(self._is_open(name, number) for number in range(_MAX_NOTED))
            reported = sum(name in stay.done for stay in self._stays.values())
            has_others = reported < noted or noted == _MAX_NOTED
            if has_others and selects(rule, event.attributes | {"seconds": math.inf}):
                done.add(name)
        return done

    def _note_reported(self, rules: Rules, now_ns: int, *, is_settled: bool) -> None:
        present = [stay for stay in self._stays.values() if abs(now_ns - stay.seen_ns) <= _GONE_NS]
        for name in rules:
            count = sum(name in stay.done for stay in present)
            for number in range(_MAX_NOTED):
                is_there = number < count
                if is_there != self._is_open(name, number) and (is_there or is_settled):
                    self._notified.note_notification(_entry(name, number), self._camera)

    def _is_open(self, rule: str, number: int) -> bool:
        return self._notified.is_open(_entry(rule, number), self._camera)


def _entry(rule: str, number: int) -> str:
    return f"{rule}:stay{number}"


def _key_of(event: ObjectEvent) -> _StayKey:
    return event.track, event.attributes["zone"]
