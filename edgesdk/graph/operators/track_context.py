"""Defines what a counter needs to know about a frame, beyond the tracks that reach it."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence
from enum import Enum, auto
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.operators.state import track_ids
from edgesdk.values import Detections

Box = Sequence[float]


class TrackMotion(Enum):
    """Says why a track moves in the frame."""

    OWN = auto()
    """The view is still, or the track clearly outruns it."""
    CARRIED = auto()
    """The view's motion may explain it, so it is not counted."""
    UNKNOWN = auto()
    """It has just appeared in a moving view, so its counts wait."""


class Arrival(NamedTuple):
    """Holds the first box of a track, its box in the frame that confirmed it, and the capture
    time of the first."""

    first_box: Box
    box: Box
    first_ns: int = 0


class ObjectEstimate(NamedTuple):
    """Holds what a tracker has concluded about the object of a *track*. Lengths are in pixels.

    Attributes:
        box: Its whole box, with the parts that are hidden or beyond the frame.
        label: Its class over all frames so far; empty if a custom operator gave no labels.
        row_box: The box of its row in the tracker's output. *row_label* is that row's class.
        uncovered: How far the bottom of *box* has just moved because more of the object became
            visible than ever before. That is not motion.
        rides: The track that a counter counts in its place, or 0.
    """

    track: int
    box: Box
    label: str
    row_box: Box
    row_label: str
    uncovered: float = 0.0
    rides: int = 0


class TrackContext(NamedTuple):
    """Describes one frame. It bypasses the operators between the tracker and a counter.

    Attributes:
        detected_ids: All tracks in the tracker's output, or None without a built-in tracker.
        arrivals: The tracks that this frame confirmed, by id.
        view_moves: Whether the whole view moves, as when a camera pans.
        is_pan: Whether that is a mounted camera's motion, and not a hand-held one's or a cut.
        resting_ids: The tracks of objects that were in view before a restart, and have not moved.
        is_searching: Whether the detector has yet to search parts of the frame.
        estimates: The objects in the tracker's output, by id.
        vehicles: What each rider among them rides, by the rider's id.
        undecided: Pairs of a person's id and that of a vehicle which they may turn out to ride.
        unobserved_ids: The tracks that are absent because only a better model than this frame's
            detects them. They stay as they were.
        motions: The tracks that have been compared with a moving view, by id.
        follows_loss: Whether frames were lost for seconds since the tracker's last one.
        follows_cut: Whether a jump of a file's timestamps was removed since then.
        live_ids: The tracks that have not ended, if an operator asks for them.
    """

    detected_ids: NDArray[np.int64] | None = None
    arrivals: Mapping[int, Arrival] = MappingProxyType({})
    view_moves: bool = False
    is_pan: bool = False
    resting_ids: frozenset[int] = frozenset()
    is_searching: bool = False
    estimates: Mapping[int, ObjectEstimate] = MappingProxyType({})
    vehicles: Mapping[int, ObjectEstimate] = MappingProxyType({})
    undecided: Sequence[tuple[int, int]] = ()
    unobserved_ids: frozenset[int] = frozenset()
    motions: Mapping[int, TrackMotion] = MappingProxyType({})
    follows_loss: bool = False
    follows_cut: bool = False
    live_ids: Sequence[int] = ()

    def motion_of(self, track: int) -> TrackMotion:
        return self.motions.get(track, TrackMotion.CARRIED if self.view_moves else TrackMotion.OWN)

    def estimates_of(self, tracks: Detections) -> list[ObjectEstimate]:
        """Returns the object of each row. A box or label that a custom operator set is kept."""
        estimates = []
        boxes = tracks.boxes.tolist()
        for row, track in enumerate(track_ids(tracks)):
            box = boxes[row]
            label = tracks.labels[row] if row < len(tracks.labels) else ""
            estimate = self.estimates.get(track)
            if estimate is None or estimate.row_box != box:
                estimate = ObjectEstimate(track, box, label, box, label)
            elif estimate.row_label != label:
                estimate = estimate._replace(label=label)
            estimates.append(estimate)
        return estimates

    def objects_to_count(
        self, estimates: list[ObjectEstimate], known: Container[int]
    ) -> list[ObjectEstimate]:
        """Returns a frame's *estimates* for a counter that has seen the *known* tracks before.

        A rider is marked only if the vehicle reaches this counter too. A known vehicle that
        the detector has missed is added at the end.
        """
        if not self.vehicles:
            return estimates

        objects = estimates.copy()
        present_ids = {estimate.track for estimate in objects}
        for row, rider in enumerate(estimates):
            vehicle = self.vehicles.get(rider.track)
            if vehicle is None:
                continue
            is_missed = vehicle.track not in self.estimates and vehicle.track not in present_ids
            if is_missed and vehicle.track in known:
                objects.append(vehicle)
                present_ids.add(vehicle.track)
            if vehicle.track in present_ids:
                objects[row] = rider._replace(rides=vehicle.track)
        return objects

    def decided_objects(
        self, estimates: list[ObjectEstimate], known: Container[int]
    ) -> list[ObjectEstimate]:
        """Returns :meth:`objects_to_count`, without the new ones of an undecided pair."""
        objects = self.objects_to_count(estimates, known)
        for pair in self.undecided:
            if set(pair) <= {each.track for each in estimates}:
                waiting_ids = set(pair) - {each.rides for each in objects}
                objects = [
                    each for each in objects if each.track in known or each.track not in waiting_ids
                ]
        return objects

    def earlier_box(self, estimate: ObjectEstimate) -> Box | None:
        """Returns the first box of an object if this frame has confirmed it, else None.

        It is also None if a custom operator has changed the box: the two are then not comparable.
        """
        arrival = self.arrivals.get(estimate.track)
        if arrival is None or arrival.box != estimate.row_box:
            return None
        return arrival.first_box

    def has_detected(self, track: int) -> bool:
        """Returns whether *track* is in the tracker's output."""
        return self.detected_ids is not None and track in self.detected_ids

    def filtered_out(self, ids: Collection[int]) -> set[int]:
        """Returns the tracks that were detected, but are not among the *ids* that remain."""
        if self.detected_ids is None:
            return set()
        return set(self.detected_ids.tolist()).difference(ids)


NO_CONTEXT = TrackContext()
