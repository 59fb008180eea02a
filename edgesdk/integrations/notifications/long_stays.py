"""Decides when a rule with ``longer_than`` reports a stay. Times are arguments."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from edgesdk.integrations.notifications.rules import Rules, selects
from edgesdk.runtime.accounting.problem_log import DETAILS, ProblemLog
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.integrations.object_events import ObjectEvent, TrackKey

    _StayKey = tuple[TrackKey, str]  # with the zone

_GONE_NS = 25 * SECOND  # behind the gate of watch, an object that is missed once is unseen for 20 s
_MAX_NOTED = 32  # reported objects per rule; a restart repeats the others
_CELLS = math.isqrt(DETAILS)  # on each axis of the grid on which their places are noted
_CELL_PIXELS = 8
# In sizes of a box: how far an object may be from its noted place, and when that is renewed.
_SAME_PLACE = 0.5
_MOVED = 0.15

_Point = tuple[int, int]


@dataclass
class _Stay:
    """Holds a stay as the application *app* has last seen it, and the rules that are *done*."""

    app: str
    done: set[str]
    seconds: float = 0.0
    seen_ns: int = 0
    incarnation: int = 0
    centre: _Point = (0, 0)


class LongStays:
    """Reports each stay on one *camera* once per rule. Not thread-safe.

    Stays begin anew with the tracker, and each continues the earlier one at its place. For a
    restart, *notified* has an open entry with the place of each reported object.
    """

    def __init__(self, camera: str, notified: ProblemLog) -> None:
        self._camera = camera
        self._notified = notified
        self._stays: dict[_StayKey, _Stay] = {}
        self._noted_before: dict[str, list[_Point]] = {}  # by rule, until the objects are found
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
        ended: Collection[tuple[int, str]] = (),
    ) -> list[tuple[str, ObjectEvent]]:
        """Takes the objects *inside* the zones of *app* in a frame, and the track and zone of each
        stay that has *ended*. Returns the objects that are due, each with the name of its rule. All
        *rules* have ``longer_than``."""
        for ((tracker, track), zone), stay in list(self._stays.items()) if ended else ():
            if stay.app == app and (track, zone) in ended:
                del self._stays[(tracker, track), zone]

        if self._last_ns is None or abs(now_ns - self._last_ns) > _GONE_NS:
            self._resumed_ns = now_ns
            for name in rules:  # an earlier process, or another node meanwhile, has noted these
                centres = (self._noted_centre(name, number) for number in range(_MAX_NOTED))
                self._noted_before[name] = [centre for centre in centres if centre]
        self._last_ns = now_ns
        self._incarnation = incarnation

        due = []
        self._continue_stays(rules, app, inside)
        for event in inside:
            stay = self._stay_of(event, app, now_ns)
            is_repeat = stay.app != app  # it shares the tracker and the zone's name
            if not is_repeat:
                stay.seconds = event.attributes["seconds"]
                stay.seen_ns = now_ns
                stay.incarnation = incarnation
                if event.box and not _is_at(stay.centre, event.box, _MOVED):
                    stay.centre = _centre_of(event.box)
            for name, rule in rules.items():
                if name in stay.done or (is_repeat and not rule.app):
                    continue
                if selects(rule, event.attributes):
                    stay.done.add(name)
                    due.append((name, event))

        # After a start or an outage, the tracker needs some frames to find the objects again.
        is_settled = now_ns - self._resumed_ns > _GONE_NS
        for key, stay in list(self._stays.items()):
            if is_settled and stay.app == app and abs(now_ns - stay.seen_ns) > _GONE_NS:
                del self._stays[key]
        if is_settled:
            self._noted_before.clear()
        self._note_reported(rules, now_ns)
        return due

    def _stay_of(self, event: ObjectEvent, app: str, now_ns: int) -> _Stay:
        stay = self._stays.setdefault(_key_of(event), _Stay(app, set()))
        if stay.app != app:
            if abs(now_ns - stay.seen_ns) > _GONE_NS:  # a reload has removed that application
                stay.app = app
        elif event.attributes["seconds"] < stay.seconds and stay.incarnation == self._incarnation:
            stay.done.clear()  # it has left and returned
        return stay

    def _continue_stays(self, rules: Rules, app: str, inside: Sequence[ObjectEvent]) -> None:
        """Gives each new track that was there before the rules that have reported its object. In
        doubt it gets none, since a repeated alarm does less harm than a lost one."""
        returned = [
            event for event in inside if event.was_there and _key_of(event) not in self._stays
        ]
        if not returned:
            return
        visible = set(map(_key_of, inside))
        for key in map(_key_of, returned):
            self._stays[key] = _Stay(app, set())

        unmatched = returned.copy()
        for key, earlier in sorted(self._stays.items(), key=lambda item: -item[1].seen_ns):
            in_zone = [event for event in unmatched if event.attributes["zone"] == key[1]]
            if key not in visible and (event := _object_at(earlier.centre, in_zone)):
                self._stays[_key_of(event)].done = self._stays.pop(key).done
                unmatched.remove(event)

        for name, rule in rules.items():
            candidates = [
                event
                for event in returned
                if selects(rule, event.attributes | {"seconds": math.inf})
            ]
            for centre in self._noted_before.get(name, [])[:]:
                if event := _object_at(centre, candidates):
                    self._stays[_key_of(event)].done.add(name)
                    self._noted_before[name].remove(centre)

    def _note_reported(self, rules: Rules, now_ns: int) -> None:
        present = [stay for stay in self._stays.values() if abs(now_ns - stay.seen_ns) <= _GONE_NS]
        for name in rules:
            centres = [stay.centre for stay in present if name in stay.done]
            centres += self._noted_before.get(name, [])
            for number in range(_MAX_NOTED):
                entry = _entry(name, number)
                noted = self._noted_centre(name, number)
                if number >= len(centres) and noted is not None:
                    self._notified.note_notification(entry, self._camera)
                elif number < len(centres) and noted != centres[number]:
                    column, row = (pixels // _CELL_PIXELS for pixels in centres[number])
                    self._notified.note_detail(entry, self._camera, row * _CELLS + column)

    def _noted_centre(self, rule: str, number: int) -> _Point | None:
        cell = self._notified.detail_of(_entry(rule, number), self._camera)
        if cell is None:
            return None
        row, column = divmod(cell, _CELLS)
        return column * _CELL_PIXELS, row * _CELL_PIXELS


def _centre_of(box: Sequence[float]) -> _Point:
    """Returns the centre of *box* as it can be noted."""
    cells = (round((box[axis] + box[axis + 2]) / 2 / _CELL_PIXELS) for axis in (0, 1))
    x, y = (min(max(cell, 0), _CELLS - 1) * _CELL_PIXELS for cell in cells)
    return x, y


def _is_at(centre: _Point, box: Sequence[float], share: float) -> bool:
    """Returns whether *centre* is within a *share* of the size of *box* from the box's own."""
    return all(
        abs((box[axis] + box[axis + 2]) / 2 - centre[axis])
        <= max(share * (box[axis + 2] - box[axis]), _CELL_PIXELS)
        for axis in (0, 1)
    )


def _object_at(centre: _Point, events: Sequence[ObjectEvent]) -> ObjectEvent | None:
    """Returns the one of *events* that stands where a box had its *centre*."""
    near = [event for event in events if event.box and _is_at(centre, event.box, _SAME_PLACE)]
    return min(near, key=lambda event: math.dist(centre, _centre_of(event.box or ())), default=None)


def _entry(rule: str, number: int) -> str:
    return f"{rule}:stay{number}"


def _key_of(event: ObjectEvent) -> _StayKey:
    return event.track, event.attributes["zone"]
