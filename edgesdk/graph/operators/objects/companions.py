"""Places a person whom a companion hides, so that a pair which shares one box counts as two."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from edgesdk.graph.operators.geometry import centre_of
from edgesdk.graph.operators.objects.classes import PEOPLE
from edgesdk.graph.operators.track_context import Box, ObjectEstimate, TrackContext
from edgesdk.support.time_units import SECOND

_MEMORY_NS = 3 * SECOND
_PACE_NS = SECOND  # the two are compared over this time
_MAX_HIDDEN_NS = 2 * SECOND
_MIN_FRAMES_APART = 3  # or the two tracks may be of one person
_MIN_COVER = 0.3  # the share of a person's box that the companion's covers
_MAX_PACE_DIFFERENCE = 0.5  # as a share of the companion's way

_People = Mapping[int, ObjectEstimate]


class _Hidden(NamedTuple):
    """Holds a *person* and their *companion*, as they were when last seen together."""

    person: ObjectEstimate
    companion: ObjectEstimate
    seen_ns: int


class Companions:
    """Follows the objects that reach one counter, in order. Not thread-safe."""

    def __init__(self) -> None:
        self._frames: deque[tuple[int, _People]] = deque()
        self._hidden: list[_Hidden] = []

    def hidden_people(
        self, objects: Sequence[ObjectEstimate], now_ns: int, context: TrackContext
    ) -> list[tuple[ObjectEstimate, int]]:
        """Returns each person whom the next frame's *objects* lack, moved along with a companion,
        and that companion's id."""
        people = {each.track: each for each in objects if _is_walker(each)}
        while self._frames and not 0 <= now_ns - self._frames[0][0] <= _MEMORY_NS:
            self._frames.popleft()

        seen_ns, last_people = self._frames[-1] if self._frames else (0, {})
        for track, person in last_people.items():
            if track not in people and (companion := self._companion_of(person, people)):
                self._hidden.append(_Hidden(person, companion, seen_ns))
        self._frames.append((now_ns, people))

        pairs = []
        candidates = self._hidden
        self._hidden = []
        for hidden in candidates:
            track = hidden.person.track
            is_missed = track not in context.estimates and track not in context.unobserved_ids
            is_recent = 0 <= now_ns - hidden.seen_ns <= _MAX_HIDDEN_NS
            if not (is_missed and is_recent) or track in people:
                continue
            if hidden.companion.track not in people:
                continue

            box = _moved(
                hidden.person.box, hidden.companion.box, people[hidden.companion.track].box
            )
            # A new track nearby may be the same person, who then counts under that id.
            newcomers = [people[new].box for new in people if new in context.arrivals]
            if not any(_cover(box, new) or _cover(hidden.person.box, new) for new in newcomers):
                self._hidden.append(hidden)
                person = hidden.person._replace(box=box, uncovered=0.0)
                pairs.append((person, hidden.companion.track))
        return pairs

    def _companion_of(self, person: ObjectEstimate, people: _People) -> ObjectEstimate | None:
        """Returns who of *people* has walked with *person*, and covered them in the last frame."""
        _, last_people = self._frames[-1]
        for other in last_people.values():
            may_hide = other.track in people and _cover(person.box, other.box) >= _MIN_COVER
            if may_hide and self._have_walked_together(person.track, other.track):
                return other
        return None

    def _have_walked_together(self, track: int, other: int) -> bool:
        last_ns, _ = self._frames[-1]
        frames_apart = 0
        recent_pairs = []
        for captured_ns, people in self._frames:
            if track in people and other in people:
                pair = people[track].box, people[other].box
                frames_apart += _cover(*pair) < _MIN_COVER
                if last_ns - captured_ns <= _PACE_NS:
                    recent_pairs.append(pair)

        first_box, first_other_box = recent_pairs[0]
        box, other_box = recent_pairs[-1]
        expected_box = _moved(first_box, first_other_box, other_box)
        difference = math.dist(centre_of(expected_box), centre_of(box))
        way = math.dist(centre_of(first_other_box), centre_of(other_box))
        return frames_apart >= _MIN_FRAMES_APART and difference < _MAX_PACE_DIFFERENCE * way


def _is_walker(estimate: ObjectEstimate) -> bool:
    return estimate.label.lower() in PEOPLE and not estimate.rides


def _moved(box: Box, before: Box, after: Box) -> Box:
    """Returns *box*, shifted as another one has moved from *before* to *after*."""
    before_x, before_y = centre_of(before)
    after_x, after_y = centre_of(after)
    shift = after_x - before_x, after_y - before_y
    return [position + shift[edge % 2] for edge, position in enumerate(box)]


def _cover(box: Box, other: Box) -> float:
    """Returns the share of *box* that lies within *other*."""
    width = max(min(box[2], other[2]) - max(box[0], other[0]), 0)
    height = max(min(box[3], other[3]) - max(box[1], other[1]), 0)
    return width * height / max((box[2] - box[0]) * (box[3] - box[1]), 1)
