"""Tracks objects by their motion, also at one frame per second."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any

import msgspec
import numpy as np

from edgesdk.core.tracks import TrackRow, TrackTable
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.state import (
    Nanoseconds,
    NonNegative,
    StateV1,
    check_finite,
    read_state,
)
from edgesdk.graph.operators.track_context import Arrival, TrackContext
from edgesdk.graph.regions.merging import iou
from edgesdk.values import Detections

# The minimum track retention in frame intervals, for slow cameras: two misses plus timestamp
# jitter.
_FRAMES_LOST = 3.5
_CARRIED = 256  # tracks that move to another node with their stream
_LARGEST = 1e9  # the bound on a filter's numbers; beyond it, the next step may overflow

_Label = Annotated[int, msgspec.Meta(ge=-(1 << 31), lt=1 << 31)]
_Numbers = Annotated[list[float], msgspec.Meta(min_length=20, max_length=20)]
_VEHICLES, _TWO_WHEELERS, _ANIMALS = -101, -102, -103  # not any model's class ids
_GROUPS = {
    **dict.fromkeys(("car", "truck", "bus", "van", "pickup", "suv", "lorry", "vehicle"), _VEHICLES),
    **dict.fromkeys(("bicycle", "bike", "motorcycle", "motorbike", "scooter"), _TWO_WHEELERS),
    **dict.fromkeys(("cat", "dog", "horse", "sheep", "cow", "bear"), _ANIMALS),
}
_PEOPLE = frozenset({"person", "pedestrian", "rider", "cyclist"})
# The IoU from which two boxes are one object. Unrelated classes may be an object and its part.
_SAME_IN_GROUP, _SAME = 0.7, 0.9
_MAX_COMPARED = 500  # the best boxes of a frame; the cost is quadratic


class _TrackState(StateV1, frozen=True):
    """Holds the exported tracker state.

    Each of *tracks* is: id (0 if unconfirmed), hits, label, time of the last match, whether it was
    missed in the last frame, and its filter's 20 numbers. *seen_ns* is the time of the last frame.
    """

    last_id: NonNegative
    frames: NonNegative
    seen_ns: Nanoseconds
    tracks: Annotated[
        list[tuple[NonNegative, NonNegative, _Label, Nanoseconds, bool, _Numbers]],
        msgspec.Meta(max_length=_CARRIED),
    ]


class ByteTrack:
    """Tracks objects with a Kalman filter in capture time, and in units of each object's size.

    A match costs its negative log likelihood, so boxes need not overlap, and the search widens with
    the time since the last frame. A new track's velocity is very uncertain: several of its sizes
    per second. Close matches are made before long jumps. As in ByteTrack (Zhang et al.,
    "Multi-Object Tracking by Associating Every Detection Box", ECCV 2022), weak detections continue
    tracks and start none. Matches are within one class, or one group of classes that detectors
    confuse, except for a detection at the position of a missing track of another class.

    - A track expires after a span of capture time rather than a number of frames, but not before
      three consecutive misses, unless it has left the frame. Time without analysed frames does not
      count, unless the object's own motion has carried it away meanwhile.
    - An object that is detected in two classes has one track.
    - Ids are assigned on confirmation, so that they count tracks.
    - When the source reconnects, only tracks that stood still continue. All continue when the
      stream migrates between nodes.

    Rows keep their order and the detector's boxes. A stationary track outlives *lost_ns*, by up to
    three times as long as it has stood. It is then dormant: only an otherwise unmatched detection
    of its class at its position continues it.

    This class handles the clock and migration; native/kernels/src/tracker.c has the step.

    Attributes:
        moving_camera: Whether its counters go on while the whole view moves.
        context: What the counters need to know about the last step.
    """

    def __init__(
        self,
        *,
        high: float,
        low: float,
        start: float,
        overlap: float,
        lost_ns: int,
        confirm: int,
        moving_camera: bool = False,
    ) -> None:
        self._tracks = TrackTable(
            high=high, low=low, start=start, overlap=overlap, lost_ns=lost_ns, confirm=confirm
        )
        self._lost_ns = lost_ns
        self._frames = 0
        # The last frame's incarnation (None: accept the next frame's) and time.
        self._last_frame: tuple[int | None, int] = (0, 0)
        self._step_ns = 0  # between the last two frames; 0 while it is not known
        self._size: tuple[int, int] | None = None  # of the last frame
        self.moving_camera = moving_camera
        self.context = TrackContext()

    def continue_ids(self, previous: ByteTrack) -> None:
        """Numbers its tracks after those of a *previous* tracker, which it replaces."""
        self._tracks.last_id = max(self._tracks.last_id, previous._tracks.last_id)

    def export_state(self) -> dict[str, Any]:
        """Returns all tracks; if there are too many, the most recently seen confirmed ones."""
        sane = [row for row in self._tracks.export() if all(abs(x) < _LARGEST for x in row.numbers)]
        latest = sorted(range(len(sane)), key=lambda i: (sane[i].id > 0, sane[i].matched_ns))
        return {
            "v": 1,
            "last_id": self._tracks.last_id,
            "frames": self._frames,
            "seen_ns": self._last_frame[1],
            "tracks": [list(sane[i]) for i in sorted(latest[-_CARRIED:])],
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _TrackState)
        ids = [track[0] for track in imported.tracks if track[0]]
        if len(set(ids)) < len(ids) or max(ids, default=0) > imported.last_id:
            raise ValueError("the state has unknown or duplicate track ids")
        numbers = np.array([track[5] for track in imported.tracks], float).reshape(-1, 20)
        check_finite(*numbers.ravel())
        if (np.abs(numbers) > _LARGEST).any() or (
            numbers[:, [8, 9, 10, 11, 16, 17, 18, 19]] < 0
        ).any():
            raise ValueError("the state has boxes with impossible coordinates")
        rows = [
            TrackRow(*track)._replace(matched_ns=track[3] + ahead_ns) for track in imported.tracks
        ]
        self._tracks.restore(rows, imported.last_id)
        self._frames = imported.frames
        self._last_frame = (None, imported.seen_ns + ahead_ns)

    def step(self, detections: Detections, info: FrameInfo) -> Detections:
        elapsed_ns = self._advance_clock(info)
        # The longer of two intervals may include held frames.
        usual_ns = min(self._step_ns, elapsed_ns)
        self._step_ns = elapsed_ns
        lost_ns = max(self._lost_ns, _FRAMES_LOST * usual_ns)

        detections = without_duplicates(detections)
        previous_id = self._tracks.last_id
        ids, tracked = self._tracks.step(
            grouped(detections),
            info.capture_mono_ns,
            elapsed_ns,
            lost_ns,
            first=self._frames == 1,
            size=(info.width, info.height),
        )
        if tracked < len(ids):
            rows = np.flatnonzero(ids)
            detections = detections.select(rows)
            ids = ids[rows]

        tracks = detections.with_track_ids(ids)
        self.context = TrackContext(ids, self._arrivals(tracks, previous_id))
        return tracks

    def _advance_clock(self, info: FrameInfo) -> int:
        """Returns the time since the last frame; 0 if the source has reconnected."""
        now_ns = info.capture_mono_ns
        size = info.width, info.height
        incarnation, before_ns = self._last_frame
        has_reconnected = incarnation not in (None, info.incarnation) or now_ns < before_ns
        if self._frames and has_reconnected:
            if self._size in (None, size):
                self._tracks.reconnect(now_ns)
            else:
                self._tracks.clear()
            before_ns = now_ns

        self._last_frame = (info.incarnation, now_ns)
        self._size = size
        self._frames += 1
        return now_ns - before_ns

    def _arrivals(self, tracks: Detections, previous_id: int) -> dict[int, Arrival]:
        arrivals: dict[int, Arrival] = {}
        if self._tracks.last_id == previous_id or tracks.track_ids is None:
            return arrivals

        first_boxes = self._tracks.first_boxes(previous_id)
        for row in np.flatnonzero(tracks.track_ids > previous_id).tolist():
            track = int(tracks.track_ids[row])
            arrivals[track] = Arrival(first_boxes[track], tracks.boxes[row].tolist())
        return arrivals


def grouped(detections: Detections) -> Detections:
    """Returns *detections* with one label id for each group of classes that detectors confuse."""
    if _GROUPS.keys().isdisjoint(map(str.lower, detections.labels)):
        return detections
    pairs = zip(detections.labels, detections.label_ids.tolist(), strict=False)
    label_ids = [_GROUPS.get(label.lower(), label_id) for label, label_id in pairs]
    if len(label_ids) != len(detections.label_ids):  # a custom operator gave no labels
        return detections
    return replace(detections, label_ids=np.array(label_ids, np.int32))


def without_duplicates(detections: Detections) -> Detections:
    """Removes each box that coincides with a better one of another class.

    A detector suppresses overlapping boxes within a class only, so a pickup may be both a car and a
    truck in one frame, and either in the next.

    A person is never a duplicate of anything else: a rider's box may equal the bicycle's.
    """
    if len(set(detections.labels)) < 2:
        return detections
    rows = np.argsort(-detections.scores, kind="stable")[:_MAX_COMPARED]
    boxes, groups = detections.boxes[rows], grouped(detections).label_ids[rows]
    with np.errstate(invalid="ignore", over="ignore"):
        overlaps = np.triu(iou(boxes[:, None], boxes[None]), 1)
    is_retained = np.ones(len(detections), bool)
    for better, worse in np.argwhere(overlaps >= _SAME_IN_GROUP).tolist():
        labels = {detections.labels[rows[better]].lower(), detections.labels[rows[worse]].lower()}
        if labels & _PEOPLE:
            is_same = labels <= _PEOPLE
        else:
            is_same = groups[better] == groups[worse] or overlaps[better, worse] >= _SAME
        if is_same and len(labels) == 2 and is_retained[rows[better]]:
            is_retained[rows[worse]] = False
    return detections if is_retained.all() else detections.select(is_retained)
