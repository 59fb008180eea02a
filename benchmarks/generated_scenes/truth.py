"""Derives what must and what may be counted in a scene, and compares counts with that.

An object's place is the middle of its whole box's lower edge. A crossing or an entry is required if
that place clearly passes the boundary, and allowed if it comes close.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from dataclasses import dataclass, field

import cv2
import numpy as np

from .detector import MIN_VISIBLE_SHARE
from .world import FRAME_SIZE, Array, Motion, Points, Scene, clipped

RATE = 30
# The distance from a boundary within which either side is right: a share of the frame's height, or
# of the box's height.
FRAME_TOLERANCE = 0.015
BOX_TOLERANCE = 0.08
ZONE_DEPTH = 0.3  # of that distance; a narrow zone has no deeper points
END_TOLERANCE = 0.05  # of a line's length
MISTAKES = "crossings", "entries", "events", "classes", "speeds"
SPEED_TOLERANCE = 0.2


@dataclass
class Tally:
    """Holds a scene's number of tracks, and the classes that were counted by ``in``, ``out`` or
    ``zone`` and the index of that line or zone. *speeds* are the measured ones, as shares of the
    true one."""

    events: int = 0
    labels: dict[tuple[str, int], Counter[str]] = field(
        default_factory=lambda: defaultdict(Counter)
    )
    speeds: list[float] = field(default_factory=list)


def true_tallies(scene: Scene) -> tuple[Tally, Tally]:
    """Returns the required and the allowed counts."""
    required = Tally()
    allowed = Tally()
    for body in scene.bodies:
        if body.label is None or body.is_false:
            continue
        allowed.events += 1
        places, tolerances = path_in_view(Motion(body, scene.times(RATE)), scene)
        if body.is_rider or not len(places):
            continue
        required.events += 1

        for index, line in enumerate(scene.lines):
            for direction in crossings(line, places, tolerances, -END_TOLERANCE):
                required.labels[direction, index][body.label] += 1
            for direction in crossings(line, places, 0 * tolerances, END_TOLERANCE):
                allowed.labels[direction, index][body.label] += 1
        for index, zone in enumerate(scene.zones):
            depth = max(depths(zone, places) / tolerances)
            required.labels["zone", index][body.label] += int(depth > ZONE_DEPTH)
            allowed.labels["zone", index][body.label] += int(depth > -1)
    return required, allowed


def path_in_view(motion: Motion, scene: Scene) -> tuple[Array, Array]:
    """Returns an object's places ``[n, 2]`` and their tolerances ``[n]``, in pixels."""
    boxes = motion.whole_boxes(scene.camera)
    is_in_view = areas(clipped(boxes)) > MIN_VISIBLE_SHARE * areas(boxes)
    x1, y1, x2, y2 = boxes[is_in_view & motion.exists].T
    places = np.column_stack([(x1 + x2) / 2, y2]).clip(0, FRAME_SIZE)
    return places, np.maximum(FRAME_TOLERANCE * FRAME_SIZE[1], BOX_TOLERANCE * (y2 - y1))


def areas(boxes: Array) -> Array:
    return (boxes[:, 2:] - boxes[:, :2]).prod(1)


def crossings(line: Points, places: Array, margins: Array, extension: float) -> list[str]:
    """Returns the direction of each crossing of *line*, extended by a share of its length."""
    start, end = np.multiply(line, FRAME_SIZE)
    length = np.linalg.norm(end - start)
    along_x, along_y = (end - start) / length
    distances = (places - start) @ (-along_y, along_x)
    shares = (places - start) @ (along_x, along_y) / length

    directions = []
    for before, after in itertools.pairwise(np.flatnonzero(abs(distances) > margins)):
        share = (shares[before] + shares[after]) / 2
        if distances[before] * distances[after] < 0 and -extension <= share <= 1 + extension:
            directions.append("in" if distances[after] > 0 else "out")
    return directions


def depths(zone: Points, places: Array) -> Array:
    """Returns how far each place is inside *zone*, in pixels; negative if it is outside."""
    polygon = np.multiply(zone, FRAME_SIZE).astype(np.float32)
    return np.array([cv2.pointPolygonTest(polygon, place, True) for place in places.tolist()])


def mistakes(counted: Tally, required: Tally, allowed: Tally) -> Counter[str]:
    """Returns the number of each of MISTAKES, and the number of ``true`` counts and events."""
    figures = Counter(true=required.events)
    figures["events"] = max(required.events - counted.events, counted.events - allowed.events, 0)
    figures["speeds"] = int(any(abs(share - 1) > SPEED_TOLERANCE for share in counted.speeds))

    for key in counted.labels.keys() | required.labels.keys():
        total = counted.labels[key].total()
        missed = max(required.labels[key].total() - total, 0)
        extra = max(total - allowed.labels[key].total(), 0)
        figures["true"] += required.labels[key].total()
        figures["entries" if key[0] == "zone" else "crossings"] += missed + extra
        figures["classes"] += (counted.labels[key] - allowed.labels[key]).total() - extra
    return figures
