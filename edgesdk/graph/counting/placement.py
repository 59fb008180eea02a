"""Finds out from the paths of tracks whether a line lies where it cannot count them. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from edgesdk.graph.counting.outcomes import TrackOutcome, line_outcomes, size_of
from edgesdk.graph.counting.paths import TrackPath
from edgesdk.graph.operators.geometry import Points, centre_of
from edgesdk.graph.operators.line_count import USUAL_MARGIN
from edgesdk.support.time_units import SECOND

_LOSSES = ("began beyond", "ended before", "not confirmed")
_MAX_GAP = 1.5  # in sizes of its box; a track that ends further away says nothing of the line
_MIN_LOST = 4
_MIN_LOST_SHARE = 0.3  # of the tracks that reach the line
_MAJORITY = 2 / 3
_HANDOVER_NS = 2 * SECOND  # between two tracks of one object
_NO_ROOM = 2 * USUAL_MARGIN  # of the frame, between a line and its edge
_EDGE_BEHIND = {"right": "left", "left": "right", "down": "top", "up": "bottom"}


class _Loss(NamedTuple):
    path: TrackPath
    outcome: TrackOutcome

    @property
    def tip(self) -> int:
        """Returns where in the path the end is that lies at the line."""
        return 0 if self.outcome.is_at_start else -1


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
    losses = []
    for path in paths:
        outcomes = line_outcomes(path, line, counter, anchor, margin)
        if outcomes and outcomes[0].cause == "counted":
            counted.append(path)
        elif not path.was_carried and not path.is_rider:
            losses += [_Loss(path, one) for one in outcomes if _is_loss(path, one)][:1]
    losses = [loss for loss in losses if not _continues_any(loss, counted)]

    min_share = _MIN_LOST_SHARE / 2 if had_advice else _MIN_LOST_SHARE
    if len(losses) >= max(_MIN_LOST, min_share * (len(losses) + len(counted))):
        return _advice_from(losses, line)
    if len(counted) < _MIN_LOST and (way := _way_from_edge(line)):
        return _edge_advice(way)
    return ""


def _is_loss(path: TrackPath, outcome: TrackOutcome) -> bool:
    is_real_end = path.has_start if outcome.is_at_start else path.has_end
    return is_real_end and outcome.cause in _LOSSES and outcome.gap <= _MAX_GAP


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


def _advice_from(losses: Sequence[_Loss], line: Points) -> str:
    info = losses[0].path.info
    (start_x, start_y), (end_x, end_y) = line
    right_x, right_y = (start_y - end_y) * info.height, (end_x - start_x) * info.width
    on_right = sum(loss.outcome.side > 0 for loss in losses)
    side = 1 if 2 * on_right > len(losses) else -1
    way = _way(side * right_x, side * right_y)
    if max(on_right, len(losses) - on_right) < _MAJORITY * len(losses):
        return (
            "misses objects, because many tracks break off at it; something may hide them there. "
            f"Move it {way} or {_way(-side * right_x, -side * right_y)}, to where the view is clear"
        )

    edge = ["left", "top", "right", "bottom"].index(_EDGE_BEHIND[way])
    border = (0, 0, info.width, info.height)[edge]
    boxes = [loss.path.boxes[loss.tip] for loss in losses]
    if 2 * sum(abs(box[edge] - border) < size_of(box) for box in boxes) >= len(losses):
        return _edge_advice(way)
    return (
        "misses objects, because many tracks begin or end at it; beyond it they may be hidden or "
        f"too small. Move it {way}, so that objects are in view on both sides"
    )


def _edge_advice(way: str) -> str:
    return (
        f"misses objects, because the frame's {_EDGE_BEHIND[way]} edge leaves no room on one side. "
        f"Move it {way}, so that objects are in view on both sides"
    )


def _way(x: float, y: float) -> str:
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
