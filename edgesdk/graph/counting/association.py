"""Finds the track of an object that a person has pointed at, or has seen crossing a line. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from edgesdk.graph.counting.outcomes import TrackOutcome, size_of
from edgesdk.graph.counting.paths import TrackPath, TrailFrame
from edgesdk.graph.operators.geometry import centre_of
from edgesdk.graph.operators.track_context import Box
from edgesdk.support.time_units import SECOND

_MAX_UNSEEN_S = 5.0  # between an object without a track, and the nearest sighting of its track
_MAX_SPEEDUP = 1.5  # meanwhile
_DRIFT_PER_S = 0.25  # to the side of its heading, in sizes of its box

_TALLY_ERROR_S = 1.5
# Perspective changes an object's speed in the frame, so the time that it needs for the rest of its
# way is known only within this factor.
_TRAVEL_ERROR = 3.0
_MISMATCH_PER_GAP = 0.1


def mismatch_of(outcome: TrackOutcome, path: TrackPath, utc_ns: int) -> float | None:
    """Returns how badly an *outcome* of *path* fits a crossing at *utc_ns*; None if not at all."""
    tolerance_s = _TALLY_ERROR_S
    if outcome.cause in ("began beyond", "ended before"):
        tip_ns, outwards = (path.times_ns[0], -1) if outcome.is_at_start else (path.times_ns[-1], 1)
        if outwards * (tip_ns - utc_ns) > _TALLY_ERROR_S * SECOND:
            return None  # it was seen on that side of the line then
        tolerance_s += _TRAVEL_ERROR * abs(outcome.utc_ns - tip_ns) / SECOND

    error = abs(outcome.utc_ns - utc_ns) / SECOND / tolerance_s
    return None if error > 1 or path.is_rider else error + _MISMATCH_PER_GAP * outcome.gap


def path_at(
    frame: TrailFrame, paths: Sequence[TrackPath], point: Sequence[float]
) -> tuple[TrackPath | None, bool]:
    """Returns the path of the object at *point*, in fractions of *frame*, and whether it has a
    track in that frame. If it has none, that is the path which leads there or comes from there."""
    now_ns = frame.info.capture_utc_ns
    place = complex(point[0] * frame.info.width, point[1] * frame.info.height)
    boxes = {
        estimate.track: estimate.row_box for estimate in frame.context.estimates_of(frame.tracks)
    }

    tracked = []
    untracked = []
    for path in paths:
        if path.track in boxes and path.times_ns[0] <= now_ns <= path.times_ns[-1]:
            tracked.append((_offset_in(boxes[path.track], place), path))
        else:
            untracked.append((_offset_from_heading(path, place, now_ns), path))

    for candidates in (tracked, untracked):
        if matches := [candidate for candidate in candidates if candidate[0] <= 1]:
            return min(matches, key=lambda match: match[0])[1], candidates is tracked
    return None, False


def _offset_in(box: Box, place: complex) -> float:
    """Returns how far *place* is from the centre of *box*: 1 on its edge."""
    offset = place - complex(*centre_of(box))
    width, height = max(box[2] - box[0], 1), max(box[3] - box[1], 1)
    return 2 * max(abs(offset.real) / width, abs(offset.imag) / height)


def _offset_from_heading(path: TrackPath, place: complex, now_ns: int) -> float:
    """Returns how far *place* is from where the object of *path* may be by now: 1 at the limit."""
    times_ns = path.times_ns
    nearest = min(range(len(times_ns)), key=lambda index: abs(times_ns[index] - now_ns))
    unseen_s = (now_ns - times_ns[nearest]) / SECOND
    if abs(unseen_s) > _MAX_UNSEEN_S:
        return float("inf")

    other = max(nearest - 2, 0) if unseen_s > 0 else min(nearest + 2, len(times_ns) - 1)
    seen, before = (complex(*centre_of(path.boxes[index])) for index in (nearest, other))
    step_s = (times_ns[nearest] - times_ns[other]) / SECOND
    way = (seen - before) * _MAX_SPEEDUP * unseen_s / step_s if step_s else 0
    share = min(max(((place - seen) / way).real, 0), 1) if way else 0
    reach = size_of(path.boxes[nearest]) * (0.5 + _DRIFT_PER_S * abs(unseen_s))
    return abs(place - seen - share * way) / reach
