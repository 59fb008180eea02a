"""Binds the tracker's kernel, and owns the memory of its tracks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.memory import check_sizes, dense, scratch
from edgesdk.values import Detections

_MAX_HITS = 1 << 62  # more than any track has, and it fits an int64
# An edge_filter has five quantities, each for four coordinates; see TrackRow.numbers.
_FILTER_SHAPE = 5, 4
_FILTER_NUMBERS = _FILTER_SHAPE[0] * _FILTER_SHAPE[1]


class TrackRow(NamedTuple):
    """Holds a track as it moves between nodes.

    Attributes:
        id: 0 if it is not confirmed.
        matched_ns: The capture time of its last match, plus the time since without analysed frames.
        lost: Whether it was missed in the last frame.
        numbers: Its Kalman filter: position, velocity, position variance, covariance and velocity
            variance, each of centre x, centre y, aspect and height.
    """

    id: int
    hits: int
    label: int
    matched_ns: int
    lost: bool
    numbers: list[float]


class TrackTable:
    """Holds the tracks of one stream. Not thread-safe. The arguments are those of ``ByteTrack``."""

    def __init__(
        self, *, high: float, low: float, start: float, overlap: float, lost_ns: int, confirm: int
    ) -> None:
        settings = (high, low, start, overlap, lost_ns, min(confirm, _MAX_HITS))
        self._tracker = ffi.new("edge_tracker *", settings)
        self._tracks = ffi.new("edge_track[]", 0)

    @property
    def last_id(self) -> int:
        """The highest id that was assigned."""
        return int(self._tracker.last_id)

    @last_id.setter
    def last_id(self, value: int) -> None:
        self._tracker.last_id = value

    def clear(self) -> None:
        """Ends all tracks. Their ids are not used again."""
        self._tracker.count = 0

    def reconnect(self, now_ns: int) -> None:
        """Ends the tracks that were moving. The next step must have the time *now_ns*, and an
        ``elapsed_ns`` of 0."""
        lib.edge_tracker_reconnect(self._tracker, now_ns)

    def first_boxes(self, after_id: int) -> dict[int, tuple[list[float], int]]:
        """Returns where and when each track with an id above *after_id* was first detected."""
        boxes = {}
        new_id_count = self.last_id - after_id
        for index in reversed(range(self._tracker.count)):  # new tracks are at the end
            track = self._tracks[index]
            if track.id > after_id:
                boxes[track.id] = list(track.first_box), track.first_seen
            if len(boxes) == new_id_count:
                break
        return boxes

    def extents(self) -> dict[int, tuple[list[float], float]]:
        """Returns the whole box of each track that the last step matched, and how much of its
        bottom was newly uncovered, in pixels and by id."""
        extents = {}
        for track in self._tracks[0 : self._tracker.count]:
            if track.id and not track.lost:
                extents[track.id] = ffi.unpack(track.whole_box, 4), track.extent.uncovered
        return extents

    def live_ids(self) -> list[int]:
        """Returns the ids of all tracks, also of the hidden ones, in ascending order."""
        return sorted(track.id for track in self._tracks[0 : self._tracker.count] if track.id)

    def unobserved_ids(self) -> frozenset[int]:
        """Returns the tracks that only a better model than the last step's detects."""
        tracks = self._tracks[0 : self._tracker.count]
        return frozenset(track.id for track in tracks if track.id and track.unobserved)

    def step(
        self,
        detected: Detections,
        now_ns: int,
        elapsed_ns: int,
        retention_ns: float,
        *,
        first: bool,
        size: tuple[int, int] = (0, 0),
        model_rank: int = 0,
    ) -> tuple[NDArray[np.int64], int]:
        """Advances to a frame in one C call. Returns the track id of each detection (0 if it has
        no confirmed track), and how many have one.

        A missed track that moves is retained for *retention_ns*. With *first*, new tracks are
        confirmed immediately. *size* is the frame's width and height, if known. *model_rank* is
        that of ``ByteTrack.step``. Raises ValueError if the arrays of *detected* differ in length.
        """
        count = len(detected)
        boxes = dense(detected.boxes, np.float64)
        scores = dense(detected.scores, np.float64)
        labels = dense(detected.label_ids, np.int32)
        if count and (boxes.shape, scores.shape, labels.shape) != ((count, 4), (count,), (count,)):
            raise ValueError(
                f"cannot track boxes {boxes.shape} with scores {scores.shape} and label ids "
                f"{labels.shape}: expected [n, 4], [n] and [n]"
            )

        # Each detection may start a track. The kernel refuses more than the maximum, so no memory
        # is needed for them.
        max_tracks = min(self._tracker.count + count, lib.EDGE_TRACKER_MAX)
        if max_tracks > self._tracker.capacity:
            self._reserve(2 * max_tracks)

        columns = (
            ffi.from_buffer("double[]", boxes),
            ffi.from_buffer("double[]", scores),
            ffi.from_buffer("int32_t[]", labels),
        )
        frame_fields = (now_ns, elapsed_ns, retention_ns, first, count, *columns, *size, model_rank)
        ids = np.empty(count, np.int64)
        code = lib.edge_tracker_step(
            self._tracker,
            ffi.new("edge_tracker_frame *", frame_fields),
            ffi.from_buffer("int64_t[]", ids),
            *scratch((max_tracks + lib.EDGE_TRACKER_SPARE) * lib.EDGE_TRACKER_SCRATCH),
        )
        return ids, check_sizes(code, f"{count} detections")

    def export(self) -> list[TrackRow]:
        """Returns the tracks, the oldest first. The format cannot mark candidates, so has none."""
        filters = np.empty((self._tracker.count, _FILTER_NUMBERS))
        lib.edge_tracker_export(self._tracker, ffi.from_buffer("edge_filter[]", filters))
        return [
            TrackRow(track.id, track.hits, track.label, track.matched, bool(track.lost), numbers)
            for track, numbers in zip(self._tracks, filters.tolist(), strict=False)
            if not track.candidate
        ]

    def restore(self, rows: Sequence[TrackRow], last_id: int) -> None:
        """Replaces all tracks. If a number is too large, raises OverflowError instead."""
        tracks = ffi.new("edge_track[]", [_track_fields(row) for row in rows])
        self._tracker.last_id = last_id
        self._use_memory(tracks)
        self._tracker.count = len(rows)
        lib.edge_tracker_import(self._tracker)

    def _reserve(self, capacity: int) -> None:
        tracks = ffi.new("edge_track[]", capacity)
        ffi.memmove(tracks, self._tracks, self._tracker.count * ffi.sizeof("edge_track"))
        self._use_memory(tracks)

    def _use_memory(self, tracks: Any) -> None:
        """Points the kernel at the C array *tracks*, and keeps that alive."""
        self._tracks = tracks
        self._tracker.tracks = tracks
        self._tracker.capacity = len(tracks)


def _track_fields(row: TrackRow) -> tuple[Any, ...]:
    """Returns the first fields of an ``edge_track``; the kernel derives the others."""
    kalman_filter = np.reshape(row.numbers, _FILTER_SHAPE).tolist()
    return row.id, row.hits, row.label, row.matched_ns, row.lost, kalman_filter
