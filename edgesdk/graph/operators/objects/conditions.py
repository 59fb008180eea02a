"""Judges a counter's condition at the moment of each crossing or entry, in capture time. Pure.

That moment lies between two frames, and the counter confirms it later. The condition is true of it
only if it was true in both frames, and in all between them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import MAX_JITTER, displacement
from edgesdk.graph.operators.objects.stays import GRACE_NS
from edgesdk.graph.operators.track_context import Box, ObjectEstimate
from edgesdk.support.time_units import SECOND

UNKNOWN = "unknown"
"""The field in which a counter lists what it has left out because its condition was unknown."""

_MAX_CHANGES = 1000
_REAPPEARANCE_NS = SECOND  # after a start, the objects that were there all along appear within this
_WAITING_NS = SECOND  # an object that is on a line for longer has stopped there
_MIN_DEPARTURE = 1.0  # in heights of a box; a track that goes further in has entered by then


class Condition:
    """Remembers when the condition of one counter had which value."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, bool | None]] = deque(maxlen=_MAX_CHANGES)
        self._last: FrameInfo | None = None
        self._settled_ns = -1  # an object that appears later has come in
        self._unknown: list[dict[str, Any]] = []

    def add(self, value: object, info: FrameInfo) -> None:
        """Takes the *value* of the next frame. Raises ValueError unless it is a boolean or None."""
        if value is not None and not isinstance(value, bool | np.bool_):
            raise ValueError(f"when has the value {value!r:.60}; expected True, False or None")

        now_ns = info.capture_mono_ns
        last, self._last = self._last, info
        if last is None or last.incarnation != info.incarnation:
            begins_file = last is None and now_ns - info.origin_ns < _REAPPEARANCE_NS
            self._settled_ns = -1 if begins_file else now_ns + _REAPPEARANCE_NS
        if last is None or now_ns < last.capture_mono_ns:
            self._changes.clear()
        elif now_ns - last.capture_mono_ns > GRACE_NS:  # it may have changed and changed back
            self._changes.append((last.capture_mono_ns + 1, None))

        known = None if value is None else bool(value)
        if not self._changes or self._changes[-1][1] != known:
            self._changes.append((now_ns, known))

    def admits(self, item: dict[str, Any], first_ns: int, last_ns: int) -> bool:
        """Returns whether *item*, which happened between two frames, counts. Equal times are those
        of the frame in which its object appeared."""
        was_there = first_ns == last_ns <= self._settled_ns
        value = None if was_there else self.value_during(first_ns, last_ns)
        if value is None:
            self.note_unknown(item)
        return bool(value)

    def note_unknown(self, item: dict[str, Any]) -> None:
        self._unknown.append(item)

    def take_fields(self) -> dict[str, Any]:
        """Returns the further fields of the counter's next measurement."""
        unknown, self._unknown = self._unknown, []
        return {UNKNOWN: unknown}

    def value_during(self, first_ns: int, last_ns: int) -> bool | None:
        """Returns the one value that it had between two times; None if it had several."""
        values = set()
        for time_ns, value in reversed(self._changes):
            if time_ns <= last_ns:
                values.add(value)
            if time_ns <= first_ns:
                return values.pop() if len(values) == 1 else None
        return None


@dataclass(slots=True)
class LinePassing:
    """Holds the times of the two frames between which a track has last passed a line. If its box
    has jittered across the line, they include all of that."""

    moment: tuple[int, int] = (0, 0)
    _seen_ns: int | None = None
    _is_right: bool = False
    _is_passing: bool = False
    _side: int = 0
    _clear_ns: int = 0

    def follow(self, distance: float, side: int, now_ns: int) -> None:
        """Takes the track's signed *distance*, and its *side*, which is 0 within the margin."""
        if self._seen_ns is not None and self._is_right != (distance > 0):
            self.moment = self.moment[0] if self._is_passing else self._seen_ns, now_ns
            self._is_passing = True
        self._seen_ns = now_ns
        self._is_right = distance > 0
        if not side:
            return

        # The box of a car that waits on the line jitters across it long before the car drives on.
        if side != self._side and now_ns - self._clear_ns > _WAITING_NS:
            self.moment = self.moment[0], now_ns
        self._is_passing = False
        self._side = side
        self._clear_ns = now_ns


@dataclass(slots=True)
class ZoneEntering:
    """Holds the times of the two frames between which a track has come into a zone, or of its last
    step outside. *earlier_ns* begins the step before. It has been inside by no more than jitter
    for the last *edge_frames*."""

    moment: tuple[int, int] = (0, 0)
    earlier_ns: int = 0
    first_box: Box | None = None
    edge_frames: int = 0
    _seen_ns: int | None = None
    _outside_box: Box | None = None

    def follow(self, box: Box, now_ns: int, *, is_inside: bool) -> bool:
        """Takes the *box* of a track that has not entered. Returns whether it is inside by more
        than the jitter of a car that waits at the edge."""
        if is_inside and self.edge_frames:
            self.moment = self.moment[0], now_ns
        elif self._seen_ns is None:
            self.earlier_ns, self.moment = now_ns, (now_ns, now_ns)
        else:
            self.earlier_ns, self.moment = self.moment[0], (self._seen_ns, now_ns)
        self._seen_ns = now_ns
        self.first_box = self.first_box or box

        if not is_inside:
            self._outside_box = box
        outside = self._outside_box
        is_on_edge = is_inside and outside is not None and displacement(outside, box) <= MAX_JITTER
        self.edge_frames = self.edge_frames + 1 if is_on_edge else 0
        return is_inside and not is_on_edge


class Grazes:
    """Holds the tracks that a zone without a condition would have counted, but that have not been
    inside by more than jitter. Unless they go further in, they may or may not have entered."""

    def __init__(self) -> None:
        self._tracks: dict[int, tuple[ObjectEstimate, tuple[int, int]]] = {}

    def note(self, estimate: ObjectEstimate, moment: tuple[int, int]) -> None:
        """Takes a track that has been on the edge between the times of *moment*."""
        self._tracks[estimate.track] = estimate, moment

    def discard(self, track: int) -> None:
        """Forgets a track that has entered."""
        self._tracks.pop(track, None)

    def judge(self, condition: Condition, boxes: Mapping[int, Box], now_ns: int) -> None:
        """Reports those as unknown that have left. *boxes* has the tracks of this frame."""
        for track, (estimate, moment) in list(self._tracks.items()):
            if track in boxes:
                has_left = displacement(estimate.box, boxes[track]) > _MIN_DEPARTURE
            else:
                has_left = now_ns - moment[1] > GRACE_NS
            if has_left:
                del self._tracks[track]
                if condition.value_during(*moment) is not False:
                    condition.note_unknown({"track_id": track, "label": estimate.label})
