"""Pairs people with the bicycles and motorcycles that they ride.

Someone rides if their feet have stayed within a two-wheeler's box while both moved together. So a
person beside a parked bicycle does not, and a cyclist who waits at a junction still does.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import translation
from edgesdk.graph.operators.objects.classes import PEOPLE, TWO_WHEELERS
from edgesdk.graph.operators.track_context import Arrival, Box, ObjectEstimate
from edgesdk.support.time_units import SECOND

# Shares of a vehicle's size, which is the square root of its box's area.
_FOOT_REACH = 0.25  # beyond its box
_MIN_TRAVEL = 0.15

_MIN_PACE = 0.6  # of the vehicle's travel; a pedestrian whom it overtakes is slower
_MAX_FRAMES_APART = 1
_MAX_UNSEEN_NS = 3 * SECOND


@dataclass(slots=True)
class _Encounter:
    """Holds a person and a vehicle: their boxes when they met, and when they were last together."""

    first_person_box: Box
    first_vehicle_box: Box
    person_box: Box
    vehicle: ObjectEstimate
    together_ns: int
    frames_apart: int = 0

    def is_ride(self, info: FrameInfo) -> bool:
        vehicle_x, vehicle_y = translation(self.first_vehicle_box, self.vehicle.box, info)
        person_x, person_y = translation(self.first_person_box, self.person_box, info)
        travel = math.hypot(vehicle_x, vehicle_y)
        keeps_pace = person_x * vehicle_x + person_y * vehicle_y > _MIN_PACE * travel**2
        return keeps_pace and travel > _MIN_TRAVEL * _size(self.vehicle.box)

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
                    self._compare(person, vehicle, arrivals, info.capture_mono_ns)
        self._previous = estimates

        vehicles = {}
        for (person_id, vehicle_id), encounter in list(self._encounters.items()):
            has_expired = abs(info.capture_mono_ns - encounter.together_ns) > _MAX_UNSEEN_NS
            if has_expired or encounter.frames_apart > _MAX_FRAMES_APART:
                del self._encounters[person_id, vehicle_id]
                continue

            # A vehicle that was detected replaces one that was not.
            is_preferred = vehicle_id in estimates or person_id not in vehicles
            if person_id in estimates and is_preferred and encounter.is_ride(info):
                vehicles[person_id] = encounter.vehicle_under(estimates[person_id].box)
        return vehicles

    def _compare(
        self,
        person: ObjectEstimate,
        vehicle: ObjectEstimate,
        arrivals: Mapping[int, Arrival],
        now_ns: int,
    ) -> None:
        pair = person.track, vehicle.track
        encounter = self._encounters.get(pair)
        if not _is_mounted(person.box, vehicle.box):
            if encounter is not None:
                encounter.frames_apart += 1
            return

        if encounter is not None:
            first_boxes = encounter.first_person_box, encounter.first_vehicle_box
        elif person.track in arrivals or vehicle.track in arrivals:
            # A new track is counted at once, so its past must decide.
            first_boxes = self._earlier_box(person, arrivals), self._earlier_box(vehicle, arrivals)
        else:
            first_boxes = person.box, vehicle.box
        self._encounters[pair] = _Encounter(*first_boxes, person.box, vehicle, now_ns)

    def _earlier_box(self, estimate: ObjectEstimate, arrivals: Mapping[int, Arrival]) -> Box:
        if estimate.track in arrivals:
            return arrivals[estimate.track].first_box
        return self._previous.get(estimate.track, estimate).box


def _size(box: Box) -> float:
    return math.sqrt(abs((box[2] - box[0]) * (box[3] - box[1])))


def _is_mounted(person_box: Box, vehicle_box: Box) -> bool:
    left, top, right, bottom = vehicle_box
    reach = _FOOT_REACH * _size(vehicle_box)
    middle = (person_box[0] + person_box[2]) / 2
    return left < middle < right and top < person_box[3] < bottom + reach
