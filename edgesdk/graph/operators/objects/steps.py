"""Finds an object's true step while its whole size is unknown, as when it enters the view."""

from __future__ import annotations

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import (
    MAX_JITTER,
    MAX_RESTING_MOVE,
    anchor_of,
    displacement,
    free_edge_moves,
    is_cut_off,
)
from edgesdk.graph.operators.objects.classes import PEOPLE
from edgesdk.graph.operators.track_context import Box, ObjectEstimate
from edgesdk.support.time_units import SECOND

_RESTING_NS = SECOND
_MAX_DEPTH_SHARE = 0.3  # of a box's sideways travel, by which its top and its width may change


class TrueSteps:
    """Follows the boxes of one track, from its first *box*.

    If the view *is_flat*, one scale holds everywhere, so the top of a box can replace its bottom.

    Attributes:
        box: The last box.
    """

    def __init__(self, box: Box, info: FrameInfo, *, is_flat: bool) -> None:
        self.box = box
        self._is_flat = is_flat
        self._first_box = box
        self._resting_box = box
        self._moved_ns = info.capture_mono_ns
        self._known_box = box  # when the distance from the camera was last known, or given up

    def advance(self, estimate: ObjectEstimate, info: FrameInfo) -> tuple[float, float] | None:
        """Returns where the step to *estimate* began, in [0, 1] of the frame; None if that is
        unknown. For whole boxes, it is the last one's bottom centre."""
        before = self.box
        box = estimate.box
        self.box = box
        if self._is_resting(info):  # changing between edges would add up their jitter
            return anchor_of(before, "bottom", info)

        lacks_bottom = is_cut_off(before[3], info.height) or is_cut_off(box[3], info.height)
        has_top_moved = abs(box[1] - self._known_box[1]) > MAX_JITTER * (box[3] - box[1])
        needs_bottom = lacks_bottom and not self._is_flat
        is_off_ground = needs_bottom and (has_top_moved or not self._has_moved_sideways(info))
        if has_top_moved or not lacks_bottom:
            self._known_box = box

        x_moves = free_edge_moves(before, box, 0, info)
        spans_frame = not x_moves and box[2] - box[0] > info.width / 2
        if spans_frame or is_off_ground or estimate.uncovered:
            return None
        is_rigid = estimate.label.lower() not in PEOPLE  # a stride also widens a box to one side
        if x_moves and is_rigid and self._is_emerging():
            x_moves = [max(x_moves, key=abs)]

        x, y = anchor_of(before, "bottom", info)
        end_x, end_y = anchor_of(box, "bottom", info)
        if len(x_moves) == 1:
            x = end_x - x_moves[0] / max(info.width, 1)
        if lacks_bottom:
            y = end_y - (box[1] - before[1]) / max(info.height, 1)
        return x, y

    def _has_moved_sideways(self, info: FrameInfo) -> bool:
        """Returns whether the box has kept its distance, so that its bottom is not needed."""
        x_moves = free_edge_moves(self._known_box, self.box, 0, info)
        if not x_moves:
            return False
        change = abs(self.box[1] - self._known_box[1]) + max(x_moves) - min(x_moves)
        return change <= _MAX_DEPTH_SHARE * min(map(abs, x_moves))

    def _is_resting(self, info: FrameInfo) -> bool:
        if displacement(self._resting_box, self.box) > MAX_RESTING_MOVE:
            self._resting_box = self.box
            self._moved_ns = info.capture_mono_ns
        return info.capture_mono_ns - self._moved_ns > _RESTING_NS

    def _is_emerging(self) -> bool:
        """Returns whether the box has only grown to one side, as from behind a wall."""
        jitter = MAX_JITTER * (self.box[3] - self.box[1])
        left, top, right, bottom = (self.box[k] - self._first_box[k] for k in range(4))
        has_still_side = min(abs(left), abs(right)) < jitter
        return has_still_side and right - left > 2 * jitter and abs(bottom - top) < jitter
