"""Pairs people with the bicycles and motorcycles that they ride.

Someone rides if their feet have stayed within a two-wheeler's box while both moved together. So a
person beside a parked bicycle does not, and a cyclist who waits at a junction still does.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import free_edge_moves
from edgesdk.graph.operators.objects.classes import PEOPLE, TWO_WHEELERS
from edgesdk.graph.operators.track_context import Arrival, Box, ObjectEstimate
from edgesdk.support.time_units import MILLISECOND, SECOND

# Shares of a vehicle's size, which is the square root of its box's area.
_FOOT_REACH = 0.25  # beyond its box
_MIN_TRAVEL = 0.15
_CERTAIN_TRAVEL = 0.75  # which no jitter explains

_MIN_PACE = 0.6  # of the vehicle's travel; a pedestrian whom it overtakes is slower
_MAX_FRAMES_APART = 1
_MAX_UNSEEN_NS = 3 * SECOND
# A vehicle that has stood for this long may have been parked, so it may be unseen only briefly.
_PARKING_NS = 1500 * MILLISECOND
_BRIEF_NS = 600 * MILLISECOND


@dataclass(slots=True)
class _Encounter:
    """Holds a person and a vehicle, as they were when last seen together.

    Attributes:
        start_boxes: The person's and the vehicle's, at *start_ns*. Travel is measured from there.
        has_ridden: Whether they have certainly travelled together before that.
    """

    start_boxes: tuple[Box, Box]
    start_ns: int
    person_box: Box
    vehicle: ObjectEstimate
    together_ns: int = 0
    frames_apart: int = 0
    has_ridden: bool = False
    is_ride: bool = False

    def see(self, person_box: Box, vehicle: ObjectEstimate, info: FrameInfo) -> None:
        """Records that the person is on the vehicle in this frame."""
        self.person_box = person_box
        self.vehicle = vehicle
        self.together_ns = info.capture_mono_ns
        self.frames_apart = 0

        person_x, person_y = _ground_move(self.start_boxes[0], person_box, info)
        vehicle_x, vehicle_y = _ground_move(self.start_boxes[1], vehicle.box, info)
        travel = math.hypot(vehicle_x, vehicle_y)
        keeps_pace = person_x * vehicle_x + person_y * vehicle_y > _MIN_PACE * travel**2
        if keeps_pace and travel > _CERTAIN_TRAVEL * _size(vehicle.box):
            self.has_ridden = True
            self.start_boxes = person_box, vehicle.box
            self.start_ns = self.together_ns
        self.is_ride = self.has_ridden or (keeps_pace and travel > _MIN_TRAVEL * _size(vehicle.box))

    def has_ended(self, now_ns: int) -> bool:
        may_be_parked = self.together_ns - self.start_ns > _PARKING_NS
        limit_ns = _BRIEF_NS if may_be_parked else _MAX_UNSEEN_NS
        return self.frames_apart > _MAX_FRAMES_APART or abs(now_ns - self.together_ns) > limit_ns

    def rank(self) -> tuple[int, float]:
        """Sorts the latest encounters first, and then those with the person nearest the saddle."""
        left, top, right, bottom = self.vehicle.box
        feet = (self.person_box[0] + self.person_box[2]) / 2, self.person_box[3]
        return -self.together_ns, math.dist(feet, ((left + right) / 2, (top + bottom) / 2))

    def vehicle_under(self, person_box: Box) -> ObjectEstimate:
        """Returns where the vehicle must be if its rider is at *person_box*."""
        box = [self.vehicle.box[k] + person_box[k] - self.person_box[k] for k in range(4)]
        return self.vehicle._replace(box=box, uncovered=0.0)


class Riders:
    """Follows the people and two-wheelers of one tracker."""

    def __init__(self) -> None:
        self._encounters: dict[tuple[int, int], _Encounter] = {}  # by person and vehicle
        self._previous: Mapping[int, ObjectEstimate] = {}

    def step(
        self,
        estimates: Mapping[int, ObjectEstimate],
        arrivals: Mapping[int, Arrival],
        info: FrameInfo,
    ) -> dict[int, ObjectEstimate]:
        """Takes a frame's objects. Returns the vehicle of each rider, even if it is undetected."""
        for vehicle in estimates.values():
            if vehicle.label.lower() not in TWO_WHEELERS:
                continue
            for person in estimates.values():
                if person.label.lower() in PEOPLE:
                    self._compare(person, vehicle, arrivals, info)
        self._previous = estimates

        vehicles = {}
        taken_seats: Counter[int] = Counter()
        for pair in sorted(self._encounters, key=lambda pair: self._encounters[pair].rank()):
            person_id, vehicle_id = pair
            encounter = self._encounters[pair]
            has_seat = taken_seats[vehicle_id] < TWO_WHEELERS[encounter.vehicle.label.lower()]
            is_free = person_id in estimates and person_id not in vehicles
            if encounter.has_ended(info.capture_mono_ns):
                del self._encounters[pair]
            elif encounter.is_ride and has_seat and is_free:
                vehicles[person_id] = encounter.vehicle_under(estimates[person_id].box)
                taken_seats[vehicle_id] += 1
        return vehicles

    def undecided_pairs(self, now_ns: int) -> list[tuple[int, int]]:
        """Returns the people and vehicles that have met too recently to have travelled."""
        pairs = []
        for pair, encounter in self._encounters.items():
            if not encounter.is_ride and abs(now_ns - encounter.start_ns) < _BRIEF_NS:
                pairs.append(pair)
        return pairs

    def _compare(
        self,
        person: ObjectEstimate,
        vehicle: ObjectEstimate,
        arrivals: Mapping[int, Arrival],
        info: FrameInfo,
    ) -> None:
        pair = person.track, vehicle.track
        encounter = self._encounters.get(pair)
        if not _is_mounted(person.box, vehicle.box):
            if encounter is not None:
                encounter.frames_apart += 1
            return

        if encounter is None:
            boxes = person.box, vehicle.box
            if person.track in arrivals or vehicle.track in arrivals:  # it may have just crossed
                boxes = self._earlier_box(person, arrivals), self._earlier_box(vehicle, arrivals)
            encounter = _Encounter(boxes, info.capture_mono_ns, person.box, vehicle)
            self._encounters[pair] = encounter
        encounter.see(person.box, vehicle, info)

    def _earlier_box(self, estimate: ObjectEstimate, arrivals: Mapping[int, Arrival]) -> Box:
        if estimate.track in arrivals:
            return arrivals[estimate.track].first_box
        return self._previous.get(estimate.track, estimate).box


def _size(box: Box) -> float:
    return math.sqrt(abs((box[2] - box[0]) * (box[3] - box[1])))


def _ground_move(before: Box, after: Box, info: FrameInfo) -> tuple[float, float]:
    """Returns the move of a box's bottom in pixels. A change of its width is no move."""
    side_moves = free_edge_moves(before, after, 0, info) or [0.0]
    top_and_bottom_moves = free_edge_moves(before, after, 1, info) or [0.0]
    return min(max(0.0, min(side_moves)), max(side_moves)), top_and_bottom_moves[-1]


def _is_mounted(person_box: Box, vehicle_box: Box) -> bool:
    left, top, right, bottom = vehicle_box
    reach = _FOOT_REACH * _size(vehicle_box)
    middle = (person_box[0] + person_box[2]) / 2
    return left < middle < right and top < person_box[3] < bottom + reach
