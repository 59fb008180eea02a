"""Finds out from the paths of tracks whether a line lies where it cannot count them. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from edgesdk.graph.counting.outcomes import TrackOutcome, line_outcomes, size_of
from edgesdk.graph.counting.paths import TrackPath
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import Points, centre_of
from edgesdk.graph.operators.line_count import USUAL_MARGIN
from edgesdk.support.time_units import SECOND

_LOSSES = ("began beyond", "ended before", "not confirmed")
# A track that ends further from a line says nothing about it. This is in lengths of the box's
# shorter side, or of its longer one at the frame's edge, where an object is detected only once most
# of it is in view.
_MAX_GAP = 1.5
_MIN_LOST = 4  # fewer tracks that are lost at a line may be chance, and give no advice
_MIN_LOST_SHARE = 0.3  # of the tracks that reach the line
# One direction alone is at fault if it loses most of its tracks. Against one-way traffic, a few
# stray tracks would do that, so the losses must also be this share of all tracks.
_MIN_ONE_WAY_SHARE = 0.05
_MAJORITY = 2 / 3
_HANDOVER_NS = 2 * SECOND  # between two tracks of one object
_AT_EDGE = 1.3  # how far an object that has just come into view reaches, in sizes of its box
_NO_ROOM = 1.5 * USUAL_MARGIN  # of the frame, between a line and its edge
_EDGE_BEHIND = {"right": "left", "left": "right", "down": "top", "up": "bottom"}


class _Loss(NamedTuple):
    """Holds a crossing that *path* lacks, and the *way* from the line to where it was seen."""

    path: TrackPath
    outcome: TrackOutcome
    way: str

    @property
    def tip(self) -> int:
        """Returns where in the path the end is that lies at the line."""
        return 0 if self.outcome.is_at_start else -1

    @property
    def is_at_edge(self) -> bool:
        """Returns whether that end is where objects come into view, at the edge behind the line."""
        left, top, right, bottom = self.path.boxes[self.tip]
        info = self.path.info
        reaches = {"right": right, "left": info.width - left, "down": bottom}
        reach = reaches.get(self.way, info.height - bottom)  # there, its point is the last to show
        return reach <= _AT_EDGE * (right - left if self.way in ("left", "right") else bottom - top)

    @property
    def is_due_to_line(self) -> bool:
        left, top, right, bottom = box = self.path.boxes[self.tip]
        gap = self.outcome.gap
        if not self.is_at_edge:
            gap *= size_of(box) / max(min(right - left, bottom - top), 1)
        is_real_end = self.path.has_start if self.outcome.is_at_start else self.path.has_end
        return is_real_end and self.outcome.cause in _LOSSES and gap <= _MAX_GAP


def line_advice(
    paths: Sequence[TrackPath],
    line: Points,
    counter: str = "",
    anchor: str = "bottom",
    margin: float = USUAL_MARGIN,
    *,
    had_advice: bool = False,
) -> str:
    """Returns why *line* misses objects and which way to move it, as the predicate of a sentence
    about it; empty if it lies well. *paths* have the counts of its *counter*. A line that
    *had_advice* keeps it until it is clearly better."""
    counted = []
    directions: Counter[str] = Counter()
    losses = []
    for path in paths:
        outcomes = line_outcomes(path, line, counter, anchor, margin)
        if outcomes and outcomes[0].cause == "counted":
            counted.append(path)
            directions[outcomes[0].direction] += 1
        elif not path.was_carried and not path.is_rider:
            candidates = (
                _Loss(path, outcome, _way_to(outcome.side, line, path.info)) for outcome in outcomes
            )
            losses += [loss for loss in candidates if loss.is_due_to_line][:1]
    losses = [loss for loss in losses if not _continues_any(loss, counted)]

    leniency = 0.5 if had_advice else 1.0
    total = len(losses) + len(counted)
    if len(losses) >= max(_MIN_LOST, leniency * _MIN_LOST_SHARE * total):
        return _advice_from(losses)
    for direction in ("in", "out"):
        own = [loss for loss in losses if loss.outcome.direction == direction]
        limit = leniency * max(directions[direction], _MIN_ONE_WAY_SHARE * total)
        if len(own) >= max(_MIN_LOST, limit):
            return _advice_from(own, f"objects going {direction}")
    if not counted and (way := _way_from_edge(line)):
        return _edge_advice(way)
    return ""


def _continues_any(loss: _Loss, counted: Sequence[TrackPath]) -> bool:
    """Returns whether the object of *loss* was counted under another track."""
    box = loss.path.boxes[loss.tip]
    time_ns = loss.path.times_ns[loss.tip]
    other = -1 - loss.tip  # a start continues an end
    for path in counted:
        if abs(path.times_ns[other] - time_ns) > _HANDOVER_NS:
            continue
        if math.dist(centre_of(path.boxes[other]), centre_of(box)) < size_of(box):
            return True
    return False


def _advice_from(losses: Sequence[_Loss], objects: str = "objects") -> str:
    (way, count), *others = Counter(loss.way for loss in losses).most_common()
    if count < _MAJORITY * len(losses):
        return (
            f"misses {objects}, because many tracks break off at it; something may hide them "
            f"there. Move it {' or '.join(sorted([way, others[0][0]]))}, to where the view is clear"
        )
    if 2 * sum(loss.is_at_edge for loss in losses) >= len(losses):
        return _edge_advice(way, objects)
    return (
        f"misses {objects}, because many tracks begin or end at it; beyond it they may be hidden "
        f"or too small. Move it {way}, so that objects are in view on both sides"
    )


def _edge_advice(way: str, objects: str = "objects") -> str:
    return (
        f"misses {objects}, because the frame's {_EDGE_BEHIND[way]} edge leaves no room on one "
        f"side. Move it {way}, so that objects are in view on both sides"
    )


def _way_to(side: int, line: Points, info: FrameInfo) -> str:
    """Returns the way in the image from *line* to its right *side*, which is 1, or to its left."""
    (start_x, start_y), (end_x, end_y) = line
    x, y = side * (start_y - end_y) * info.height, side * (end_x - start_x) * info.width
    if abs(x) > abs(y):
        return "right" if x > 0 else "left"
    return "down" if y > 0 else "up"


def _way_from_edge(line: Points) -> str:
    """Returns the way into the frame if all of *line* runs along an edge; else nothing."""
    for axis, (forwards, backwards) in enumerate((("right", "left"), ("down", "up"))):
        places = [point[axis] for point in line]
        if max(places) <= _NO_ROOM:
            return forwards
        if min(places) >= 1 - _NO_ROOM:
            return backwards
    return ""
