"""Binds the tracker's kernel, and owns the memory of its tracks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.memory import check_sizes, dense, scratch
from edgesdk.values import Detections

_LARGEST = 1 << 62  # more hits or nanoseconds than any stream has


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
        settings = (high, low, start, overlap, lost_ns, min(confirm, _LARGEST))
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
        """Ends the tracks that were moving. The next step has the time *now_ns*, and none has
        elapsed."""
        lib.edge_tracker_reconnect(self._tracker, now_ns)

    def first_boxes(self, after_id: int) -> dict[int, list[float]]:
        """Returns where each track with an id above *after_id* was first detected, by id."""
        boxes = {}
        expected = self.last_id - after_id
        for index in reversed(range(self._tracker.count)):  # new tracks are at the end
            track = self._tracks[index]
            if track.id > after_id:
                boxes[track.id] = list(track.first_box)
            if len(boxes) == expected:
                break
        return boxes

    def step(
        self,
        detected: Detections,
        now_ns: int,
        elapsed_ns: int,
        retention_ns: float,
        *,
        first: bool,
        size: tuple[int, int] = (0, 0),
    ) -> tuple[NDArray[np.int64], int]:
        """Advances to a frame in one C call. Returns the track id of each detection (0 if it has
        no confirmed track), and how many have one.

        A missed track that moves is retained for *retention_ns*. With *first*, new tracks are
        confirmed immediately. *size* is the frame's width and height, if known. Raises ValueError
        if the arrays of *detected* differ in length.
        """
        count = len(detected)
        boxes, scores = dense(detected.boxes, np.float64), dense(detected.scores, np.float64)
        labels = dense(detected.label_ids, np.int32)
        if count and (boxes.shape, scores.shape, labels.shape) != ((count, 4), (count,), (count,)):
            raise ValueError(
                f"cannot track boxes {boxes.shape} with scores {scores.shape} and label ids "
                f"{labels.shape}: expected [n, 4], [n] and [n]"
            )
        # The kernel refuses more than the maximum, so no memory is needed for them.
        total = min(self._tracker.count + count, lib.EDGE_TRACKER_MAX)
        if total > self._tracker.capacity:
            self._reserve(2 * total)
        columns = (
            ffi.from_buffer("double[]", boxes),
            ffi.from_buffer("double[]", scores),
            ffi.from_buffer("int32_t[]", labels),
        )
        frame = (now_ns, elapsed_ns, retention_ns, first, count, *columns, *size)
        ids = np.empty(count, np.int64)
        tracked = lib.edge_tracker_step(
            self._tracker,
            ffi.new("edge_tracker_frame *", frame),
            ffi.from_buffer("int64_t[]", ids),
            *scratch((total + lib.EDGE_TRACKER_SPARE) * lib.EDGE_TRACKER_SCRATCH),
        )
        return ids, check_sizes(tracked, f"{count} detections")

    def export(self) -> list[TrackRow]:
        """Returns all tracks, the oldest first."""
        filters = np.empty((self._tracker.count, 20))
        lib.edge_tracker_export(self._tracker, ffi.from_buffer("edge_filter[]", filters))
        return [
            TrackRow(track.id, track.hits, track.label, track.matched, bool(track.lost), numbers)
            for track, numbers in zip(self._tracks, filters.tolist(), strict=False)
        ]

    def restore(self, rows: Sequence[TrackRow], last_id: int) -> None:
        """Replaces all tracks. If a number is too large, raises OverflowError instead."""
        fields = [(*row[:5], np.reshape(row.numbers, (5, 4)).tolist()) for row in rows]
        tracks = ffi.new("edge_track[]", fields)
        self._tracker.last_id = last_id
        self._tracks = self._tracker.tracks = tracks
        self._tracker.count = self._tracker.capacity = len(rows)
        lib.edge_tracker_import(self._tracker)

    def _reserve(self, capacity: int) -> None:
        tracks = ffi.new("edge_track[]", capacity)
        ffi.memmove(tracks, self._tracks, self._tracker.count * ffi.sizeof("edge_track"))
        self._tracks = self._tracker.tracks = tracks
        self._tracker.capacity = capacity
