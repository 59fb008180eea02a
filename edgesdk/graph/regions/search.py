"""Searches for small objects in motion that no known object explains."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from edgesdk.graph.operators.geometry import centre_of
from edgesdk.graph.regions.layout import Box, Layout, Target, object_size
from edgesdk.support.time_units import SECOND

# A box of motion is larger than its object: it is dilated, and includes the previous position.
_OBJECT_SHARE = 0.6
# Motion that stays in one place and yields nothing this often is probably a tree or a flag.
_IMMEDIATE_ATTEMPTS = 3
_RETRY_NS = 2 * SECOND
# Such motion pauses, and must not count as new afterwards.
_MEMORY_NS = 5 * SECOND
# Motion that is more than this many times as large as before counts as new.
_MAX_GROWTH = 2
# The budget for inferences that serve no known object. One that finds an object is refunded.
_INFERENCES_PER_SECOND = 0.25
_BURST_INFERENCES = 3.0
_RESERVE_INFERENCES = 1.0  # for first attempts
_MAX_SEARCHES = 8  # per frame, since each repeats the packing

_Point = tuple[float, float]


@dataclass(slots=True)
class _MotionSite:
    """Holds where motion was first seen, how often it has been examined there, and when it was last
    examined and last moved."""

    box: Box
    attempts: int = 0
    examined_ns: int = 0
    moved_ns: int = 0


class MotionSearch:
    """Examines the unexplained motion of one stream within a budget. Not thread-safe; frames in
    order.

    The first attempt assumes one object that fills the box. Later ones assume small objects, as in
    a distant crowd, and become rare unless the motion travels. New motion in an otherwise
    still frame is examined whatever the budget.
    """

    def __init__(self) -> None:
        self._sites: list[_MotionSite] = []
        self._budget = _BURST_INFERENCES
        self._budget_updated_ns = 0
        self._last_searches: list[tuple[Box, float]] = []  # the last frame's, with their costs

    def extend(
        self,
        layout: Layout,
        targets: Sequence[Target],
        unexplained: Sequence[Box],
        cost_of: Callable[[Sequence[Target]], float],
        now_ns: int,
    ) -> Sequence[Target]:
        """Returns *targets*, and further ones for the boxes of *unexplained* that are due.

        *cost_of* returns the inferences that some targets need.
        """
        centres = [centre_of(target.box) for target in targets if target.kind == "object"]
        self._refill_budget(centres, now_ns)
        # A place that has yielded an object is an entrance, where the next one is new again.
        self._sites = [site for site in self._sites if not _has_any(site.box, centres)]
        searches = self._due(unexplained, now_ns)
        if not searches:
            return targets

        is_only_motion = len(unexplained) == 1 and all(target.kind == "frame" for target in targets)
        total_cost = cost_of(targets)
        for box, site in searches:
            is_first_attempt = site.attempts == 0
            size = _OBJECT_SHARE * object_size(box) if is_first_attempt else 0.0
            extended_targets = [*targets, Target(box, "motion", size)]
            extended_cost = cost_of(extended_targets)

            cost = max(0, extended_cost - total_cost)
            spendable = self._budget if is_first_attempt else self._budget - _RESERVE_INFERENCES
            is_urgent = is_first_attempt and (not targets or is_only_motion)
            if cost > max(0, spendable) and not is_urgent:
                continue

            self._budget = max(0.0, self._budget - cost)
            self._last_searches.append((layout.padded(box), cost))
            targets = extended_targets
            total_cost = extended_cost
            if site.examined_ns != now_ns:  # several boxes of one frame are one attempt
                site.attempts += 1
            site.examined_ns = now_ns
        return targets

    def _refill_budget(self, centres: Sequence[_Point], now_ns: int) -> None:
        """Adds the inferences earned since the last frame, and refunds those of its searches that
        have the *centres* of objects."""
        earnings = _INFERENCES_PER_SECOND * (now_ns - self._budget_updated_ns) / SECOND
        refund = sum(cost for box, cost in self._last_searches if _has_any(box, centres))
        self._budget = min(_BURST_INFERENCES, self._budget + earnings + refund)
        self._budget_updated_ns = now_ns
        self._last_searches = []

    def _due(self, boxes: Sequence[Box], now_ns: int) -> list[tuple[Box, _MotionSite]]:
        """Returns the boxes to examine with their sites, new and large ones first."""
        self._sites = [site for site in self._sites if now_ns - site.moved_ns < _MEMORY_NS]
        searches = []
        for box in boxes:
            site = self._site_of(box)
            site.moved_ns = now_ns
            if site.attempts < _IMMEDIATE_ATTEMPTS or now_ns - site.examined_ns >= _RETRY_NS:
                searches.append((box, site))
        searches.sort(key=_search_order)
        return searches[:_MAX_SEARCHES]

    def _site_of(self, box: Box) -> _MotionSite:
        """Returns the site that contains the centre of *box* and is of its size, or a new one."""
        x, y = centre_of(box)
        for site in self._sites:
            left, top, right, bottom = site.box
            is_inside = left <= x <= right and top <= y <= bottom
            if is_inside and object_size(box) <= _MAX_GROWTH * object_size(site.box):
                return site

        self._sites.append(_MotionSite(box))
        return self._sites[-1]


def _search_order(search: tuple[Box, _MotionSite]) -> tuple[int, float]:
    box, site = search
    return site.attempts, -object_size(box)


def _has_any(box: Box, points: Sequence[_Point]) -> bool:
    left, top, right, bottom = box
    return any(left <= x <= right and top <= y <= bottom for x, y in points)
