"""Tracks objects by their motion, also at one frame per second."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.core.tracks import TrackRow, TrackTable
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.objects.classes import GROUP_IDS, PEOPLE, ClassVotes
from edgesdk.graph.operators.objects.riders import Riders
from edgesdk.graph.operators.state import (
    Nanoseconds,
    NonNegative,
    StateV1,
    check_finite,
    read_state,
    track_ids,
)
from edgesdk.graph.operators.track_context import Arrival, ObjectEstimate, TrackContext
from edgesdk.graph.regions.merging import iou
from edgesdk.values import Detections

# The minimum track retention in frame intervals, for slow cameras: two misses plus timestamp
# jitter.
_MIN_LOST_FRAMES = 3.5
_MAX_EXPORTED_TRACKS = 256

# The layout of TrackRow.numbers, a Kalman filter: five groups of four values.
_FILTER_LENGTH = 20
_VARIANCE_COLUMNS = [8, 9, 10, 11, 16, 17, 18, 19]  # of the position and of the velocity
_MAX_FILTER_VALUE = 1e9  # beyond it, the next step may overflow

_Label = Annotated[int, msgspec.Meta(ge=-(1 << 31), lt=1 << 31)]
_Filter = Annotated[list[float], msgspec.Meta(min_length=_FILTER_LENGTH, max_length=_FILTER_LENGTH)]

# The IoU from which two boxes are one object. Unrelated classes may be an object and its part.
_DUPLICATE_IOU_IN_GROUP = 0.7
_DUPLICATE_IOU_UNRELATED = 0.9
_SECOND_CLASS_WEIGHT = 0.5  # the two scores of one object are not independent evidence
_MAX_COMPARED = 500  # the best boxes of a frame; the cost is quadratic


class _TrackState(StateV1, frozen=True):
    """Holds the exported tracker state.

    Each of *tracks* has the fields of a :class:`~edgesdk.core.tracks.TrackRow`. *frames* is the
    number of frames so far, and *seen_ns* is the time of the last one.
    """

    last_id: NonNegative
    frames: NonNegative
    seen_ns: Nanoseconds
    tracks: Annotated[
        list[tuple[NonNegative, NonNegative, _Label, Nanoseconds, bool, _Filter]],
        msgspec.Meta(max_length=_MAX_EXPORTED_TRACKS),
    ]


class ByteTrack:
    """Tracks objects with a Kalman filter in capture time, and in units of each object's size.

    A match costs its negative log likelihood, so boxes need not overlap, and the search widens with
    the time since the last frame. A new track's velocity is very uncertain: several of its sizes
    per second. Close matches are made before long jumps. As in ByteTrack (Zhang et al.,
    "Multi-Object Tracking by Associating Every Detection Box", ECCV 2022), weak detections continue
    tracks but make none. Matches are within one class, or one group of classes that detectors
    confuse, except for a detection at the position of a missing track of another class.

    - A track expires after a span of capture time rather than a number of frames, but not before
      three consecutive misses, unless it has left the frame. Time without analysed frames does not
      count, unless the object's own motion has carried it away meanwhile.
    - An object that enters does not continue the track of one that was leaving at that edge; see
      native/kernels/src/departure.c.
    - A vehicle's track avoids a jump against the direction of the others in its lane.
    - With a list of models, a cheaper one cannot miss an object that only a better one detects.
    - An object that is detected in two classes has one track.
    - A box that is cut short does not move its track; see native/kernels/src/completion.c.
      Counters get each object's whole box and class, and what it rides, in the context.
    - A track is confirmed by its scores over several frames or by travelling, and not while it
      seems to be a part of another; see native/kernels/src/confirmation.c.
    - Ids are assigned on confirmation, so that they count tracks.
    - When the source reconnects, only tracks that stood still continue. All continue when the
      stream migrates between nodes.

    Rows keep their order and the detector's boxes. A stationary track outlives *lost_ns*, by up to
    three times as long as it has stood. It is then dormant: only an otherwise unmatched detection
    of its class at its position continues it.

    This class handles the clock and migration; native/kernels/src/tracker.c has the step.

    Attributes:
        moving_camera: Whether its counters go on while the whole view moves.
        context: Describes the last step to the counters.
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
        self._votes = ClassVotes()
        self._riders = Riders()
        self._lost_ns = lost_ns
        self._frame_count = 0
        self._last_incarnation: int | None = 0  # None after an import: any incarnation continues
        self._last_frame_ns = 0
        self._last_interval_ns = 0  # between the last two frames; 0 while it is not known
        self._last_size: tuple[int, int] | None = None
        self._has_several_models = False
        self.moving_camera = moving_camera
        self.context = TrackContext()

    def continue_ids(self, previous: ByteTrack) -> None:
        """Numbers its tracks after those of a *previous* tracker, which it replaces."""
        self._tracks.last_id = max(self._tracks.last_id, previous._tracks.last_id)

    def live_ids(self) -> list[int]:
        """Returns the ids of the tracks that have not ended."""
        return self._tracks.live_ids()

    def export_state(self) -> dict[str, Any]:
        """Returns all tracks; if there are too many, the most recently seen confirmed ones."""
        rows = [row for row in self._tracks.export() if _is_bounded(row)]
        by_priority = sorted(
            range(len(rows)), key=lambda index: (rows[index].id > 0, rows[index].matched_ns)
        )
        exported_indices = sorted(by_priority[-_MAX_EXPORTED_TRACKS:])
        return {
            "v": 1,
            "last_id": self._tracks.last_id,
            "frames": self._frame_count,
            "seen_ns": self._last_frame_ns,
            "tracks": [list(rows[index]) for index in exported_indices],
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _TrackState)
        rows = [TrackRow(*track) for track in imported.tracks]
        _check_rows(rows, imported.last_id)

        rows = [row._replace(matched_ns=row.matched_ns + ahead_ns) for row in rows]
        self._tracks.restore(rows, imported.last_id)
        self._votes = ClassVotes()
        self._riders = Riders()
        self._frame_count = imported.frames
        self._last_incarnation = None
        self._last_frame_ns = imported.seen_ns + ahead_ns

    def step(self, detections: Detections, info: FrameInfo, model_rank: int = 0) -> Detections:
        """Returns the *detections* that have a track. *model_rank* is the position of their model
        in a list, counted from 0 for the last and cheapest one."""
        self._has_several_models |= model_rank > 0
        elapsed_ns = self._advance_clock(info)
        # The longer of two intervals may include held frames.
        frame_interval_ns = min(self._last_interval_ns, elapsed_ns)
        self._last_interval_ns = elapsed_ns
        lost_ns = max(self._lost_ns, _MIN_LOST_FRAMES * frame_interval_ns)

        detections, group_scores = _merge_duplicates(detections)
        previous_last_id = self._tracks.last_id
        ids, tracked_count = self._tracks.step(
            grouped(detections, group_scores),
            info.capture_mono_ns,
            elapsed_ns,
            lost_ns,
            first=self._frame_count == 1,
            size=(info.width, info.height),
            model_rank=model_rank,
        )
        if tracked_count < len(ids):  # a detection without a confirmed track has the id 0
            rows = np.flatnonzero(ids)
            detections = detections.select(rows)
            ids = ids[rows]

        tracks, classes = self._votes.vote(detections.with_track_ids(ids), info.capture_mono_ns)
        arrivals = self._arrivals(tracks, previous_last_id)
        estimates = self._estimates(tracks, classes)
        vehicles = self._riders.step(estimates, arrivals, info)
        undecided = []
        if self._frame_count > 1:  # a gate may hold the frames after the first for long
            undecided = self._riders.undecided_pairs(info.capture_mono_ns)
        self.context = TrackContext(
            ids, arrivals, estimates=estimates, vehicles=vehicles, undecided=undecided
        )
        if self._has_several_models:
            self.context = self.context._replace(unobserved_ids=self._tracks.unobserved_ids())
        return tracks

    def _estimates(self, tracks: Detections, classes: list[str]) -> dict[int, ObjectEstimate]:
        extents = self._tracks.extents()
        estimates = {}
        rows = zip(track_ids(tracks), classes, tracks.boxes.tolist(), strict=True)
        for row, (track, label, row_box) in enumerate(rows):
            box, uncovered = extents[track]
            row_label = tracks.labels[row] if label else ""
            estimates[track] = ObjectEstimate(track, box, label, row_box, row_label, uncovered)
        return estimates

    def _advance_clock(self, info: FrameInfo) -> int:
        """Returns the time since the last frame; 0 if the source has reconnected."""
        now_ns = info.capture_mono_ns
        size = info.width, info.height
        elapsed_ns = now_ns - self._last_frame_ns
        has_reconnected = self._last_incarnation not in (None, info.incarnation) or elapsed_ns < 0
        if self._frame_count and has_reconnected:
            if self._last_size in (None, size):
                self._tracks.reconnect(now_ns)
            else:
                self._tracks.clear()
            elapsed_ns = 0

        self._last_incarnation = info.incarnation
        self._last_frame_ns = now_ns
        self._last_size = size
        self._frame_count += 1
        return elapsed_ns

    def _arrivals(self, tracks: Detections, previous_last_id: int) -> dict[int, Arrival]:
        """Returns the tracks that this step has confirmed, by id."""
        arrivals: dict[int, Arrival] = {}
        if self._tracks.last_id == previous_last_id or tracks.track_ids is None:
            return arrivals

        first_boxes = self._tracks.first_boxes(previous_last_id)
        for row in np.flatnonzero(tracks.track_ids > previous_last_id).tolist():
            track = int(tracks.track_ids[row])
            first_box, first_ns = first_boxes[track]
            arrivals[track] = Arrival(first_box, tracks.boxes[row].tolist(), first_ns)
        return arrivals


def _is_bounded(row: TrackRow) -> bool:
    return all(abs(number) < _MAX_FILTER_VALUE for number in row.numbers)


def _check_rows(rows: list[TrackRow], last_id: int) -> None:
    """Raises ValueError if imported tracks have invalid ids or filters."""
    ids = [row.id for row in rows if row.id]
    if len(set(ids)) < len(ids) or max(ids, default=0) > last_id:
        raise ValueError("the state has unknown or duplicate track ids")

    filters = np.array([row.numbers for row in rows], float).reshape(-1, _FILTER_LENGTH)
    check_finite(*filters.ravel())
    is_too_large = (np.abs(filters) > _MAX_FILTER_VALUE).any()
    has_negative_variance = (filters[:, _VARIANCE_COLUMNS] < 0).any()
    if is_too_large or has_negative_variance:
        raise ValueError("the state has boxes with impossible coordinates")


def grouped(detections: Detections, scores: NDArray[np.float32] | None = None) -> Detections:
    """Returns *detections* with one label id for each group of classes that detectors confuse, and
    with the *scores* of these groups."""
    if GROUP_IDS.keys().isdisjoint(map(str.lower, detections.labels)):
        return detections
    pairs = zip(detections.labels, detections.label_ids.tolist(), strict=False)
    label_ids = [GROUP_IDS.get(label.lower(), label_id) for label, label_id in pairs]
    if len(label_ids) != len(detections.label_ids):  # a custom operator gave no labels
        return detections
    scores = detections.scores if scores is None else scores
    return replace(detections, scores=scores, label_ids=np.array(label_ids, np.int32))


def without_duplicates(detections: Detections) -> Detections:
    """Removes each box that coincides with a better one of another class.

    A detector suppresses overlapping boxes within a class only, so a pickup may be both a car and a
    truck in one frame, and either in the next.

    A person is never a duplicate of anything else: a rider's box may equal the bicycle's.
    """
    remaining, _ = _merge_duplicates(detections)
    return remaining


def _merge_duplicates(detections: Detections) -> tuple[Detections, NDArray[np.float32]]:
    """Returns :func:`without_duplicates`, and each box's score for its group of classes.

    A van's score is divided between a car and a truck, and may be too low for a track in both.
    """
    if len(set(detections.labels)) < 2:
        return detections, detections.scores

    rows = np.argsort(-detections.scores, kind="stable")[:_MAX_COMPARED]
    boxes = detections.boxes[rows]
    groups = grouped(detections).label_ids[rows]
    with np.errstate(invalid="ignore", over="ignore"):
        overlaps = np.triu(iou(boxes[:, None], boxes[None]), 1)

    is_retained = np.ones(len(detections), bool)
    second_scores = np.zeros_like(detections.scores)
    for better, worse in np.argwhere(overlaps >= _DUPLICATE_IOU_IN_GROUP).tolist():
        labels = {detections.labels[rows[better]].lower(), detections.labels[rows[worse]].lower()}
        if labels & PEOPLE:
            is_same_object = labels <= PEOPLE
        elif groups[better] == groups[worse]:
            is_same_object = True
        else:
            is_same_object = overlaps[better, worse] >= _DUPLICATE_IOU_UNRELATED

        classes_differ = len(labels) == 2
        if is_same_object and classes_differ and is_retained[rows[better]]:
            is_retained[rows[worse]] = False
            if groups[better] == groups[worse] and not second_scores[rows[better]]:
                second_scores[rows[better]] = detections.scores[rows[worse]]

    if is_retained.all():
        return detections, detections.scores
    scores = detections.scores + _SECOND_CLASS_WEIGHT * second_scores * (1 - detections.scores)
    return detections.select(is_retained), scores[is_retained]
