"""Defines what a counter needs to know about a frame, beyond the tracks that reach it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Box = Sequence[float]


class Arrival(NamedTuple):
    """Holds the first box of a track, and its box in the frame that confirmed it."""

    first_box: Box
    box: Box


class TrackContext(NamedTuple):
    """Describes one frame. It bypasses the operators between the tracker and a counter.

    Attributes:
        detected_ids: All tracks in the tracker's output, or None without a built-in tracker.
        arrivals: The tracks that this frame confirmed, by id.
        view_moves: Whether the whole view moves, as when a camera pans.
        is_pan: Whether that is a mounted camera's motion, and not a hand-held one's or a cut.
        resting_ids: The tracks of objects that were in view before a restart, and have not moved.
        is_searching: Whether the detector has yet to search parts of the frame.
    """

    detected_ids: NDArray[np.int64] | None = None
    arrivals: Mapping[int, Arrival] = MappingProxyType({})
    view_moves: bool = False
    is_pan: bool = False
    resting_ids: frozenset[int] = frozenset()
    is_searching: bool = False

    def earlier_box(self, track: int, box: Box) -> Box | None:
        """Returns the first box of *track* if this frame has confirmed it at *box*, else None.

        It is also None if a custom operator has changed the box: the two are then not comparable.
        """
        arrival = self.arrivals.get(track)
        return arrival.first_box if arrival is not None and arrival.box == box else None

    def filtered_out(self, ids: Collection[int]) -> set[int]:
        """Returns the tracks that were detected, but are not among the *ids* that remain."""
        if self.detected_ids is None or len(self.detected_ids) == len(ids):
            return set()
        return set(self.detected_ids.tolist()).difference(ids)


NO_CONTEXT = TrackContext()
