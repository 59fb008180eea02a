"""Lets the counters of a crowded view pass over the tracks that are far from their shapes.

A :class:`Crowd` holds what belongs to the tracks of a frame, once for all counters. With it, each
counter finds its *bystanders* in a few array operations: the tracks whose state this frame cannot
change, apart from their latest positions. It catches up on those when it needs a track again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import anchor_of
from edgesdk.graph.operators.state import RETENTION_STEPS, TrackMemory, track_ids
from edgesdk.graph.operators.track_context import Box, ObjectEstimate, TrackContext
from edgesdk.values import Detections

E = TypeVar("E")

_MIN_PAIRS = 40  # of a track and a counter; for fewer, arrays take longer than they save
_TRAIL_LENGTH = 3  # a passage through a zone depends on this many sightings
_MAX_MISSED_FRAMES = 32
# Counters forget the tracks that they have not handled for long, so each trail is cut this often.
_MAX_TRAIL_FRAMES = RETENTION_STEPS // 2
_FRAME_NUMBER = 4  # the column of a sighting that follows its box
_NO_ROW = -1  # a crowd's arrays end with a row that belongs to no track


class Glimpse(NamedTuple):
    """Holds a *box* that a counter has passed over, and the frames before it that *missed* it."""

    box: Box
    missed: int


class Crowd:
    """Holds the tracks of the frame *info* with their last sightings, which continue those of the
    *previous* frame's crowd. It does not change.

    Its rows are the frame's *objects*, and then the tracks that have been missed lately.

    Attributes:
        ids: The track of each row. *rows* is its inverse.
        earlier_rows: The row of each in the previous crowd, or -1.
        ended_rows: The rows of the previous crowd that no row continues.
    """

    def __init__(
        self, tracks: Detections, info: FrameInfo, context: TrackContext, previous: Crowd | None
    ) -> None:
        if previous and (previous.info.width, previous.info.height) != (info.width, info.height):
            previous = None
        self.info: FrameInfo = info
        self.objects = context.estimates_of(tracks)
        self.number: int = 0 if previous is None else previous.number + 1
        # A reference to the previous crowd itself would keep all earlier ones alive.
        self._token = object()
        self._previous_token = previous and previous._token
        self._cache: dict[tuple[str, str], NDArray[np.float64]] = {}

        continued, self.ended_rows = previous._split_rows(context) if previous else ({}, [])
        present_ids = track_ids(tracks)
        rows = [continued.pop(track, _NO_ROW) for track in present_ids]
        self.ids: list[int] = [*present_ids, *continued]
        self.rows = {track: row for row, track in enumerate(self.ids)}
        self.earlier_rows = np.array([*rows, *continued.values(), _NO_ROW], np.intp)

        # By age and row, the box and the frame's number; NaN where there was no sighting.
        no_trails = np.full((_TRAIL_LENGTH, 1, _FRAME_NUMBER + 1), np.nan)
        earlier_trails = previous._trails if previous else no_trails
        self._trails: NDArray[np.float64] = earlier_trails[:, self.earlier_rows]
        present = self._trails[:, : len(rows)]
        present[1:] = present[:-1]
        present[0, :, :_FRAME_NUMBER] = np.reshape([each.box for each in self.objects], (-1, 4))
        present[0, :, _FRAME_NUMBER] = self.number
        earlier_times = previous._times_ns[:_MAX_MISSED_FRAMES] if previous else ()
        self._times_ns: tuple[int, ...] = (info.capture_mono_ns, *earlier_times)

    @staticmethod
    def is_useful(tracks: Detections, context: TrackContext, counters: int) -> bool:
        """Returns whether this many *counters* can, and should, pass over some of *tracks*."""
        if len(tracks) * counters < _MIN_PAIRS:
            return False
        is_ordinary = not (context.view_moves or context.motions or context.unobserved_ids)
        return is_ordinary and len(set(track_ids(tracks))) == len(tracks)

    def follows(self, other: Crowd | None) -> bool:
        return other is not None and other._token is self._previous_token

    def anchors(self, anchor: str) -> NDArray[np.float64]:
        """Returns x and y in [0, 1] of the frame, by age and row: ``[2, 3, rows + 1]``."""
        if ("anchors", anchor) not in self._cache:
            edges: Any = np.moveaxis(self._trails[..., :_FRAME_NUMBER], -1, 0)
            self._cache["anchors", anchor] = np.clip(anchor_of(edges, anchor, self.info), 0, 1)
        return self._cache["anchors", anchor]

    def reach(self, anchor: str) -> NDArray[np.float64]:
        """Returns the highest x, y, -x and -y of each row's last anchors: ``[4, rows + 1]``."""
        if ("reach", anchor) not in self._cache:
            points = self.anchors(anchor)
            self._cache["reach", anchor] = np.concatenate([points, -points]).max(axis=1)
        return self._cache["reach", anchor]

    @property
    def boxes(self) -> NDArray[np.float64]:
        """The last box of each row: ``[rows + 1, 4]``."""
        return self._trails[0, :, :_FRAME_NUMBER]

    def last_seen(self, row: int) -> tuple[int, int]:
        """Returns how many frames ago the track of *row* was seen, and the time of that."""
        age = self.number - int(self._trails[0, row, _FRAME_NUMBER])
        return age, self._times_ns[age]

    def glimpses(self, row: int, frames: int) -> list[Glimpse]:
        """Returns the sightings of *row* in the last *frames*: at most two, the older first."""
        trail = self._trails[:, row].tolist()
        glimpses = []
        for age in reversed(range(_TRAIL_LENGTH - 1)):
            *box, number = trail[age]
            if self.number - number < frames:
                glimpses.append(Glimpse(box, int(number - trail[age + 1][_FRAME_NUMBER]) - 1))
        return glimpses

    def _split_rows(self, context: TrackContext) -> tuple[dict[int, int], list[int]]:
        """Returns the rows that the next frame with *context* continues, by track, and the rest."""
        # Counters treat these by further rules, so their own paths may differ from the trails.
        cut_ids = {*context.arrivals, *context.vehicles}
        cut_ids.update(vehicle.track for vehicle in context.vehicles.values())
        cut_ids.update(track for pair in context.undecided for track in pair)

        ages = self.number - self._trails[0, :-1, _FRAME_NUMBER]
        is_due = (np.array(self.ids, np.int64) + self.number) % _MAX_TRAIL_FRAMES == 0
        is_over = is_due | (ages >= _MAX_MISSED_FRAMES)
        cut_ids.update(self.ids[row] for row in np.flatnonzero(is_over).tolist())

        continued = self.rows.copy()
        return continued, [continued.pop(track) for track in cut_ids if track in continued]


class Bystanders(Generic[E]):
    """Selects the objects that one counter must handle, and keeps its *memory* true for the rest.

    The counter divides the frame into *regions*: 1 and -1 for those in which a track may rest, and
    0 elsewhere. *catch_up* gets an entry, its row in a crowd, and the sightings that it has missed.

    Attributes:
        earlier_rows: For each row of the last crowd, its row in the one before, or -1.
    """

    def __init__(
        self, memory: TrackMemory[E], catch_up: Callable[[E, Crowd, int, list[Glimpse]], None]
    ) -> None:
        self._memory = memory
        self._catch_up = catch_up
        self._crowd: Crowd | None = None
        self._resting = np.zeros(1, np.int8)  # the region of each row that rests in one
        self.earlier_rows: NDArray[np.intp] = np.full(1, _NO_ROW)

    def all_objects(self, tracks: Detections, context: TrackContext) -> list[ObjectEstimate]:
        """Begins a frame without a crowd, and returns its objects."""
        self.release()
        return context.estimates_of(tracks)

    def active_objects(self, crowd: Crowd, regions: NDArray[Any]) -> list[ObjectEstimate]:
        """Begins the frame of *crowd*, whose rows are in *regions*. Returns the objects that do not
        stay in the region in which they rest."""
        if crowd.follows(self._crowd):
            self.earlier_rows = crowd.earlier_rows
            for row in crowd.ended_rows:
                self._wake(row)
        else:
            self.release()
            self.earlier_rows = np.full(len(crowd.earlier_rows), _NO_ROW)

        resting = self._resting[self.earlier_rows]
        is_active = regions * resting <= 0
        (rows,) = is_active[: len(crowd.objects)].nonzero()
        for earlier_row in self.earlier_rows[rows].tolist():
            self._wake(earlier_row)
        resting[rows] = 0
        self._resting = resting
        self._crowd = crowd
        return [crowd.objects[row] for row in rows.tolist()]

    def rest(self, track: int, region: int) -> None:
        """Notes that an active *track* can be passed over while it stays in *region*."""
        if self._crowd is not None and track in self._crowd.rows:
            self._resting[self._crowd.rows[track]] = region

    def release(self) -> None:
        """Brings the whole memory up to date. No track rests afterwards."""
        if self._crowd is not None:
            for row in np.flatnonzero(self._resting).tolist():
                self._wake(row)
            self._resting = np.zeros(1, np.int8)
            self._crowd = None

    def _wake(self, row: int) -> None:
        crowd = self._crowd
        if crowd is None or not self._resting[row] or crowd.ids[row] not in self._memory:
            return
        track = crowd.ids[row]
        if glimpses := crowd.glimpses(row, self._memory.steps_since(track)):
            self._catch_up(self._memory[track], crowd, row, glimpses)
            self._memory.backdate(track, *crowd.last_seen(row))
