"""Adds regions for motion that no known object explains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from edgesdk.graph.regions.layout import Box, Layout, Region, Target, contains, object_size
from edgesdk.support.time_units import SECOND

# A box of motion is larger than its object: it is dilated, and includes the previous position.
_OBJECT_SHARE = 0.6
# Motion that stays in one place and yields nothing this often is probably a tree or a flag.
_IMMEDIATE_ATTEMPTS = 3
_RETRY_NS = 2 * SECOND
# Such motion pauses, and must not count as new afterwards.
_MEMORY_NS = 5 * SECOND
# The budget for regions that serve no known object. One that finds an object is refunded.
_REGIONS_PER_SECOND = 0.25
_BURST_REGIONS = 3.0
_RESERVE_REGIONS = 1.0  # for first attempts
_MAX_SEARCHES = 8  # per frame, since each repeats the packing


@dataclass(slots=True)
class _Place:
    """Holds where motion was first seen, and how often it has been examined there."""

    box: Box
    attempts: int = 0
    examined_ns: int = 0
    moved_ns: int = 0


class MotionSearch:
    """Examines the unexplained motion of one stream within a budget. Not thread-safe; frames in
    order.

    The first attempt assumes one object that fills the box. Later ones assume small objects, as in
    a distant crowd, and become rare unless the motion travels. New motion that is large, or is
    the only motion, is examined whatever the budget.
    """

    def __init__(self) -> None:
        self._places: list[_Place] = []
        self._budget = _BURST_REGIONS
        self._budget_ns = 0
        self._paid: list[tuple[Box, int]] = []  # the last frame's searches, with their costs

    def extend(
        self, layout: Layout, targets: Sequence[Target], unexplained: Sequence[Box], now_ns: int
    ) -> list[Region]:
        """Returns regions for all *targets*, and for the boxes of *unexplained* that are due."""
        earned = _REGIONS_PER_SECOND * (now_ns - self._budget_ns) / SECOND
        refunded = sum(cost for box, cost in self._paid if _has_object(box, targets))
        self._budget = min(_BURST_REGIONS, self._budget + earned + refunded)
        self._budget_ns = now_ns
        self._paid = []

        regions = layout.cover(targets)
        for box, place in self._due(unexplained, now_ns):
            size = 0.0 if place.attempts else _OBJECT_SHARE * object_size(box)
            target = Target(layout.padded(box), "motion", size)
            extended_targets = [*targets, target]
            extended = layout.cover(extended_targets)
            cost = max(0, len(extended) - len(regions))
            available = self._budget - (_RESERVE_REGIONS if place.attempts else 0)
            is_urgent = not place.attempts and (not regions or size >= layout.large_size)
            if cost > max(0, available) and not is_urgent:
                continue

            self._budget = max(0.0, self._budget - cost)
            self._paid.append((target.box, cost))
            targets = extended_targets
            regions = extended
            place.attempts += place.examined_ns != now_ns
            place.examined_ns = now_ns
        return regions

    def _due(self, boxes: Sequence[Box], now_ns: int) -> list[tuple[Box, _Place]]:
        """Returns the boxes to examine with their places, new and large ones first."""
        self._places = [place for place in self._places if now_ns - place.moved_ns < _MEMORY_NS]
        due = []
        for box in boxes:
            place = self._place_of(box)
            place.moved_ns = now_ns
            if place.attempts < _IMMEDIATE_ATTEMPTS or now_ns - place.examined_ns >= _RETRY_NS:
                due.append((box, place))
        due.sort(key=lambda entry: (entry[1].attempts, -object_size(entry[0])))
        return due[:_MAX_SEARCHES]

    def _place_of(self, box: Box) -> _Place:
        """Returns the place that contains the centre of *box* and is of its size, or a new one."""
        x = (box[0] + box[2]) / 2
        y = (box[1] + box[3]) / 2
        for place in self._places:
            left, top, right, bottom = place.box
            has_grown = object_size(box) > 2 * object_size(place.box)
            if left <= x <= right and top <= y <= bottom and not has_grown:
                return place

        self._places.append(_Place(box))
        return self._places[-1]


def _has_object(box: Box, targets: Sequence[Target]) -> bool:
    """Returns whether the centre of an object among *targets* lies in *box*."""
    for target in targets:
        x = (target.box[0] + target.box[2]) / 2
        y = (target.box[1] + target.box[3]) / 2
        if target.kind == "object" and contains(box, (x, y, x, y)):
            return True
    return False
