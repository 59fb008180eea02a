"""Says what became of a track at a line or a zone: it was counted, or else why not. Pure.

Only the counter decides what is counted. The causes here are read from the track's path.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

import numpy as np

from edgesdk.graph.counting.paths import TrackPath
from edgesdk.graph.operators.geometry import Points, inside, within_frame
from edgesdk.graph.operators.line_count import BOX_MARGIN, USUAL_MARGIN
from edgesdk.graph.operators.track_context import Box

Cause = Literal[
    "counted", "began beyond", "ended before", "not confirmed", "view moved", "passed beside"
]

# In sizes of the box: the stretch over which a heading is measured, and the shortest one.
_HEADING_STRETCH = 1.0
_MIN_STRETCH = 0.3
_MIN_SLOPE = 0.15  # the sine of the angle between a heading and a line that it leads to
_END_TOLERANCE = 0.1  # of the line's length; a heading is inexact


class TrackOutcome(NamedTuple):
    """Describes a crossing in a *direction* that a track made, or would have made, at *utc_ns*.

    Attributes:
        gap: How far from the line the track began or ended, in sizes of its box.
        side: 1 if it was seen mostly on the line's right, and -1 on its left.
        is_at_start: Whether the track's start is at fault, rather than its end.
    """

    cause: Cause
    direction: str
    utc_ns: int
    gap: float = 0.0
    side: int = 0
    is_at_start: bool = False


class _Sighting(NamedTuple):
    """Holds a *place* in pixels, as a complex number, in the line's own coordinates: the real part
    runs along the line from its start, and the imaginary part to its right. *side* is 0 within the
    counter's margin."""

    place: complex
    side: int
    size: float
    utc_ns: int


def line_outcomes(
    path: TrackPath,
    line: Points,
    counter: str = "",
    anchor: str = "bottom",
    margin: float = USUAL_MARGIN,
) -> list[TrackOutcome]:
    """Returns the counts of *counter* on *path*, and then the crossings of *line* that it lacks."""
    outcomes = _counts(path, counter)
    sightings, length = _sightings(path, line, anchor, margin)
    if not outcomes:
        outcomes += _uncounted_crossings(sightings, length, was_carried=path.was_carried)
    return outcomes + list(_crossings_beyond_ends(sightings, length))


def zone_outcomes(
    path: TrackPath, polygon: Points, counter: str = "", anchor: str = "bottom"
) -> list[TrackOutcome]:
    """Returns the entry of *path* into a zone, or the one that it lacks; nothing if it is clear."""
    if counts := _counts(path, counter):
        return counts
    is_inside = inside(within_frame(np.array(path.points(anchor)), path.info), polygon)
    if is_inside.any():
        cause: Cause = "view moved" if path.was_carried else "not confirmed"
        return [TrackOutcome(cause, "in", path.times_ns[int(is_inside.argmax())])]

    outcomes: list[TrackOutcome] = []
    for edge in pairwise([*polygon, polygon[0]]):
        outcomes += _crossings_beyond_ends(*_sightings(path, edge, anchor, 0.0))
    return sorted(outcomes, key=lambda outcome: outcome.gap)[:1]


def size_of(box: Box) -> float:
    """Returns the longer side of *box*, in pixels."""
    return max(box[2] - box[0], box[3] - box[1], 1.0)


def _counts(path: TrackPath, counter: str) -> list[TrackOutcome]:
    counts = (count for count in path.counts if count.counter == counter)
    return [TrackOutcome("counted", count.direction, count.utc_ns) for count in counts]


def _sightings(
    path: TrackPath, line: Points, anchor: str, margin: float
) -> tuple[list[_Sighting], float]:
    """Returns the points of *path* as seen from *line*, and the length of that in pixels."""
    width, height = path.info.width, path.info.height
    start, end = (complex(x * width, y * height) for x, y in line)
    length = abs(end - start)
    if not length:
        return [], 0.0

    sightings = []
    for (x, y), box, utc_ns in zip(path.points(anchor), path.boxes, path.times_ns, strict=True):
        place = (complex(x * width, y * height) - start) * length / (end - start)
        is_clear = abs(place.imag) > max(margin * height, BOX_MARGIN * (box[3] - box[1]))
        side = round(math.copysign(is_clear, place.imag))
        sightings.append(_Sighting(place, side, size_of(box), utc_ns))
    return sightings, length


def _uncounted_crossings(
    sightings: Sequence[_Sighting], length: float, *, was_carried: bool
) -> Iterator[TrackOutcome]:
    """Yields the crossing of a track that has changed its side."""
    clear = [sighting for sighting in sightings if sighting.side]
    for before, after in pairwise(clear):
        if before.side == after.side:
            continue
        share = before.place.imag / (before.place.imag - after.place.imag)
        along = before.place.real + share * (after.place.real - before.place.real)
        cause: Cause = "view moved" if was_carried else "not confirmed"
        if not 0 <= along <= length:
            cause = "passed beside"

        farthest = max(clear, key=lambda sighting: abs(sighting.place.imag))
        is_at_start = farthest.side == after.side
        gap = max(-along, along - length, 0.0) / after.size
        yield TrackOutcome(
            cause, _direction_to(after.side), after.utc_ns, gap, farthest.side, is_at_start
        )
        return


def _crossings_beyond_ends(sightings: Sequence[_Sighting], length: float) -> Iterator[TrackOutcome]:
    """Yields the crossings of the path's straight extensions at both of its ends."""
    for is_at_start, ordered in ((True, sightings), (False, sightings[::-1])):
        inner = _heading_point(ordered)
        if inner is None or not inner.side:
            continue
        tip = ordered[0]
        stretch = tip.place - inner.place
        slope = -inner.side * stretch.imag / abs(stretch)
        if slope < _MIN_SLOPE or tip.side == -inner.side:
            continue

        distance = max(inner.side * tip.place.imag, 0.0) / slope
        along = (tip.place + stretch / abs(stretch) * distance).real
        if not -_END_TOLERANCE <= along / length <= 1 + _END_TOLERANCE:
            continue
        utc_ns = tip.utc_ns + round((tip.utc_ns - inner.utc_ns) * distance / abs(stretch))
        cause: Cause = "began beyond" if is_at_start else "ended before"
        direction = _direction_to(inner.side if is_at_start else -inner.side)
        yield TrackOutcome(cause, direction, utc_ns, distance / tip.size, inner.side, is_at_start)


def _heading_point(sightings: Sequence[_Sighting]) -> _Sighting | None:
    """Returns the sighting from which the heading of the first is measured; None if it stands."""
    if not sightings:
        return None
    tip = sightings[0]
    for sighting in sightings:
        if abs(sighting.place - tip.place) >= _HEADING_STRETCH * tip.size:
            return sighting
    farthest = max(sightings, key=lambda sighting: abs(sighting.place - tip.place))
    return farthest if abs(farthest.place - tip.place) >= _MIN_STRETCH * tip.size else None


def _direction_to(side: int) -> str:
    return "in" if side > 0 else "out"
