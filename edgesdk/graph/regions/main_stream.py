"""Decides which frames of a camera with a sub-stream may have its main stream decoded.

A request decodes every frame since the last keyframe. Objects that the sub-stream shows well would
cause such requests all the time, with their shadows and whenever they are partly hidden. So beside
them, a search uses the sub-stream, and is repeated in the main stream after the next keyframe.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.graph.regions.layout import (
    Box,
    Layout,
    Target,
    intersects,
    longer_side,
    object_size,
    union,
)
from edgesdk.support.time_units import MILLISECOND, SECOND

# If keyframes are rare. The next frame then comes within 2 s of the first search at usual rates.
_MAX_WAIT_NS = 1700 * MILLISECOND
_MAX_WAITING_SEARCHES = 8
# Motion of more than this many times the size of a search's box is another object's.
_MAX_GROWTH = 2
_MAX_SPREAD = 3  # of its boxes together, so that a search does not grow into a crowd
# A small object that was seen in this many frames in a row may come back from behind something. So
# no search waits for this long after it.
_STEADY_FRAMES = 4
_HIDDEN_NS = 3 * SECOND


@dataclass(slots=True)
class _WaitingSearch:
    target: Target
    first_box: Box


class MainStreamSchedule:
    """Holds the searches of one stream that await its main stream. Not thread-safe; frames in
    order. Times are capture times."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._searches: list[_WaitingSearch] = []
        self._due_ns = 0
        self._trusts_small_boxes = True
        self._frames_with_small_object = 0
        self._expects_return_until_ns = 0

    def may_wait(
        self,
        frame: ReducedFrame,
        moving: Sequence[Target],
        doubtful: Sequence[Target],
        now_ns: int,
    ) -> bool:
        """Returns whether *frame* does without the main stream. *moving* and *doubtful* are known
        objects; the latter are lost, or stationary and about to be confirmed."""
        are_small = [self._is_small(frame, target.size) for target in moving]
        has_no_large_object = all(are_small)
        # A small box that the sub-stream shows in one frame is usually a part of a larger object.
        has_small_object = any(are_small) and self._trusts_small_boxes
        has_small_object |= any(self._is_small(frame, _size_of(target)) for target in doubtful)
        has_small_object |= self._expects_return(any(are_small), now_ns)
        is_due = bool(self._searches) and now_ns >= self._due_ns
        is_due |= frame.follows_keyframe or len(self._searches) >= _MAX_WAITING_SEARCHES

        may_request = has_no_large_object or has_small_object or is_due
        self._trusts_small_boxes = may_request or any(are_small)
        return not may_request

    def _expects_return(self, sees_small_object: bool, now_ns: int) -> bool:
        """Records a frame, and returns whether a small object was seen steadily a moment ago."""
        if not sees_small_object:
            self._frames_with_small_object = 0
            return now_ns < self._expects_return_until_ns

        self._frames_with_small_object += 1
        if self._frames_with_small_object >= _STEADY_FRAMES:
            self._expects_return_until_ns = now_ns + _HIDDEN_NS
        return now_ns < self._expects_return_until_ns

    def postpone(self, frame: ReducedFrame, searches: Sequence[Target], now_ns: int) -> None:
        """Remembers those *searches* for which *frame* is too coarse."""
        if not self._searches:
            self._due_ns = now_ns + _MAX_WAIT_NS
        for search in searches:
            if self._is_small(frame, search.size):
                others = [other for other in self._searches if other.target.box != search.box]
                self._searches = [*others, _WaitingSearch(search, search.box)]

    def follow(self, motion_boxes: Sequence[Box]) -> None:
        """Moves each waiting search along with its motion. If that has ended, it stays."""
        for search in self._searches:
            if box := self._next_box(search, motion_boxes):
                search.target = search.target._replace(box=box)

    def _next_box(self, search: _WaitingSearch, motion_boxes: Sequence[Box]) -> Box | None:
        # A fast object leaves one box of motion where it was, and another where it is.
        first_side = longer_side(search.first_box)
        reach = self._layout.with_margin(search.target.box, first_side)
        max_size = _MAX_GROWTH * object_size(search.first_box)

        next_box = None
        for box in motion_boxes:
            if intersects(box, reach) and object_size(box) <= max_size:
                joined_box = union(next_box or box, box)
                if longer_side(joined_box) <= _MAX_SPREAD * first_side:
                    next_box = joined_box
        return next_box

    def take_searches(self) -> list[Target]:
        """Returns the waiting searches, and forgets them."""
        targets = [search.target for search in self._searches]
        self._searches = []
        return targets

    def _is_small(self, frame: ReducedFrame, size: float) -> bool:
        return frame.lacks_detail(self._layout.scale_for(size))


def _size_of(target: Target) -> float:
    """Returns an object's size without the margin that the target of a lost one has. A flat one,
    such as a distant car, is as hard to see as its height implies."""
    _, top, _, bottom = target.box
    return max(target.size, min(object_size(target.box), bottom - top))
