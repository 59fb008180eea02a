"""The tracker in NumPy, with the assignment of `lap`: the reference for the C kernel."""

from __future__ import annotations

from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import lap
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.bytetrack import without_duplicates
from edgesdk.values import Detections
from tests.kernels.reference_places import RestingPlaces

Rows = NDArray[np.intp]
Floats = NDArray[np.float64]

_LOW_OVERLAP = 0.2  # minimum IoU of a match with a low-score detection
_FRAMES = 30e-9  # frames per nanosecond of the video that the paper's constants are for
_MARGIN = 0.5  # the box margin for the last matching pass
_SAME_PLACE = 0.6  # minimum IoU of a match with a detection of another class
# The minimum track retention in frame intervals, for slow cameras: two misses plus timestamp
# jitter.
_FRAMES_LOST = 3.5
_GONE = 2.0  # box heights that an unseen object may have moved
_RETURNED = 0.5  # minimum IoU of a stationary object's place with the detection that continues it
# An imported track is stationary if it is slower than this, in box heights per second, after this
# many matches.
_STILL, _STILL_HITS = 0.15, 10
_CARRIED = 256  # tracks that move to another node with their stream
_LARGEST = 1e9  # the bound on a filter's numbers; beyond it, the next step may overflow

_POSITION = 1 / 20  # standard deviations, in heights of the box
_VELOCITY = 1 / 160


class ReferenceTracker:
    """Has the interface of ``ByteTrack``, whose docstring describes the algorithm."""

    def __init__(
        self, *, high: float, low: float, start: float, overlap: float, lost_ns: int, confirm: int
    ) -> None:
        self._high = high
        self._low = low
        self._start = start
        self._overlap = overlap
        self._lost_ns = lost_ns
        self._confirm = confirm
        self._last_id = 0
        self._frames = 0
        # The last frame's incarnation (None: accept the next frame's) and time.
        self._seen: tuple[int | None, int] = (0, 0)
        self._step_ns = 0  # between the last two frames; 0 while it is not known
        self._clear()

    def _clear(self) -> None:
        self._filter = BoxFilter.start(np.zeros((0, 4)))
        self._places = RestingPlaces.start(np.zeros((0, 4)), 0)
        self._ids = np.zeros(0, np.int64)  # 0: not yet confirmed
        self._hits = np.zeros(0, np.int64)
        self._labels = np.zeros(0, np.int32)
        self._matched = np.zeros(0, np.int64)  # time in ns of the last match
        self._lost = np.zeros(0, np.bool_)

    def export_state(self) -> dict[str, Any]:
        """Returns all tracks; if there are too many, the most recently seen confirmed ones."""
        numbers = self._filter.rows()
        # Version 1, which older nodes read, has no field for places: see import_state.
        waiting = self._lost & self._places.stationary()
        numbers[waiting] = BoxFilter.start(self._places.boxes[waiting]).rows()
        sane = np.flatnonzero((np.abs(numbers) < _LARGEST).all(axis=1))
        latest = np.lexsort((self._matched[sane], self._ids[sane] > 0))
        kept = np.sort(sane[latest[-_CARRIED:]])
        return {
            "v": 1,
            "last_id": self._last_id,
            "frames": self._frames,
            "seen_ns": self._seen[1],
            "tracks": [
                [
                    int(self._ids[i]),
                    int(self._hits[i]),
                    int(self._labels[i]),
                    int(self._matched[i]),
                    bool(self._lost[i]),
                    numbers[i].tolist(),
                ]
                for i in kept
            ],
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        came = SimpleNamespace(**state)
        numbers = np.array([track[5] for track in came.tracks], float).reshape(-1, 20)
        self._filter = BoxFilter.of(numbers)
        self._ids = np.array([track[0] for track in came.tracks], np.int64)
        self._hits = np.array([track[1] for track in came.tracks], np.int64)
        self._labels = np.array([track[2] for track in came.tracks], np.int32)
        self._matched = np.array([track[3] + ahead_ns for track in came.tracks], np.int64)
        self._lost = np.array([track[4] for track in came.tracks], np.bool_)
        self._places = RestingPlaces.start(self._filter.boxes(), self._matched)
        speed = np.hypot(*self._filter.velocity[:, :2].T) * _FRAMES * 1e9
        still = speed < _STILL * self._filter.place[:, 3]
        # Only export_state gives a lost track a filter that has never predicted.
        waiting = self._lost & ~self._filter.covariance.any(axis=1)
        self._places.assume_settled(waiting | (still & (self._hits >= _STILL_HITS)))
        self._last_id, self._frames = came.last_id, came.frames
        self._seen = (None, came.seen_ns + ahead_ns)

    def step(self, detections: Detections, info: FrameInfo) -> Detections:
        now, detections = info.capture_mono_ns, without_duplicates(detections)
        incarnation, before = self._seen
        another = incarnation not in (None, info.incarnation)
        if self._frames and (another or now < before):
            self._clear()
        self._seen = (info.incarnation, now)
        self._frames += 1
        # The longer of two intervals may include held frames.
        usual_ns, self._step_ns = min(self._step_ns, now - before), now - before
        lost_ns = max(self._lost_ns, _FRAMES_LOST * usual_ns)
        self._skip_unobserved(now - before, lost_ns)
        self._forget(now, lost_ns)
        # Lost tracks do not go on growing or shrinking.
        self._filter.velocity[self._lost, 3] = 0.0
        self._filter.predict(min(max((now - before) * _FRAMES, 0.1), 30.0))
        if not len(detections):  # as in most frames of most cameras
            self._lost[:] = True
            return replace(detections, track_ids=np.zeros(0, np.int64))
        boxes = detections.boxes.astype(np.float64)
        scores = detections.scores.astype(np.float64)
        labels = detections.label_ids
        real = np.isfinite(boxes).all(axis=1)  # the assignment would not terminate on a NaN
        boxes[~real] = 0.0
        high = np.flatnonzero(real & (scores >= self._high))
        low = np.flatnonzero(real & (scores < self._high) & (scores >= self._low))
        overlaps = self._similarity(boxes, labels)
        by_score = overlaps * scores[None, :]

        found = np.full(len(scores), -1, np.intp)  # the track of each detection
        awake = np.flatnonzero(~self._lost | (now - self._matched <= lost_ns))
        tracks, left = self._match(by_score, awake, high, 1 - self._overlap, found)
        tracks, _ = self._match(overlaps, tracks, low, 1 - _LOW_OVERLAP, found)
        if len(tracks) and len(left):
            wide = self._similarity(boxes, labels, margin=_MARGIN) * scores[None, :]
            tracks, left = self._match(wide, tracks, left, 1 - self._overlap, found)
        if len(tracks) and len(left):
            anywhere = _overlaps(self._filter.boxes(), boxes)
            _, left = self._match(anywhere, tracks, left, 1 - _SAME_PLACE, found)
        left = self._resume(boxes, labels, left, found)

        rows = np.flatnonzero(found >= 0)
        hit = np.zeros(len(self._ids), np.bool_)
        hit[found[rows]] = True
        if len(rows):
            self._filter.update(found[rows], boxes[rows])
            self._places.see(found[rows], boxes[rows], now)
            self._matched[found[rows]] = now
            self._hits[found[rows]] += 1
        self._lost = ~hit
        new = left[scores[left] >= self._start]
        if len(new):
            self._begin(new, boxes, labels, now, found)
        self._name()
        return self._result(detections, found)

    def _similarity(self, boxes: Floats, labels: NDArray[np.int32], margin: float = 0.0) -> Floats:
        """Returns the IoU of each track's expected box with each of *boxes*; 0 between classes."""
        found = _overlaps(_wider(self._filter.boxes(), margin), _wider(boxes, margin))
        found[self._labels[:, None] != labels[None, :]] = 0.0
        return found

    def _match(
        self, similarity: Floats, tracks: Rows, rows: Rows, limit: float, found: NDArray[np.intp]
    ) -> tuple[Rows, Rows]:
        """Writes the best assignment into *found*; returns the tracks and rows that are left."""
        if not len(tracks) or not len(rows):
            return tracks, rows
        cost = 1.0 - similarity[np.ix_(tracks, rows)]
        _, of_track, of_row = lap.lapjv(cost, extend_cost=True, cost_limit=limit)
        taken = np.flatnonzero(of_row >= 0)
        found[rows[taken]] = tracks[of_row[taken]]
        return tracks[of_track < 0], rows[of_row < 0]

    def _resume(self, boxes: Floats, labels: NDArray[np.int32], rows: Rows, found: Rows) -> Rows:
        """Matches *rows* to the places of unmatched stationary tracks; returns the rows left."""
        if not len(rows):
            return rows
        waiting = np.setdiff1d(np.flatnonzero(self._places.stationary()), found)
        if not len(waiting):
            return rows
        overlaps = _overlaps(self._places.boxes, boxes) * (self._labels[:, None] == labels[None, :])
        # An object that is uncovered gradually first shows a part of itself.
        overlaps[(overlaps < _RETURNED) & ~self._places.contain(boxes)] = 0.0
        _, left = self._match(overlaps, waiting, rows, 1 - _LOW_OVERLAP, found)
        back = np.setdiff1d(rows, left)
        self._filter.restart(found[back], boxes[back])  # its prediction has drifted in the meantime
        return left

    def _skip_unobserved(self, elapsed_ns: int, lost_ns: float) -> None:
        """Discounts the time without analysed frames, unless a track has moved far in it."""
        retention_ns = np.where(self._places.stationary() & ~self._lost, self._lost_ns, lost_ns)
        gaps_ns = elapsed_ns - retention_ns / _FRAMES_LOST
        speeds = np.hypot(*self._filter.velocity[:, :2].T) * _FRAMES * 1e9
        speeds /= np.maximum(self._filter.place[:, 3], 1e-3)
        speeds[self._places.resting()] = 0
        is_skipped = (gaps_ns > 0) & (speeds * gaps_ns / 1e9 <= _GONE)
        skipped_ns = np.where(is_skipped, gaps_ns, 0).astype(np.int64)
        self._matched += skipped_ns
        self._places.skip(skipped_ns, stayed=~self._lost & (speeds == 0))

    def _forget(self, now: int, lost_ns: float) -> None:
        """Removes the missed tracks that are unconfirmed or have been lost for too long."""
        if not self._lost.any():
            return
        allowed_ns = np.maximum(self._places.patience_ns(self._lost_ns), lost_ns)
        keep = ~self._lost | ((self._ids > 0) & (now - self._matched <= allowed_ns))
        if keep.all():
            return
        self._filter.keep(keep)
        self._places.keep(keep)
        for name in ("_ids", "_hits", "_labels", "_matched", "_lost"):
            setattr(self, name, getattr(self, name)[keep])

    def _begin(
        self,
        rows: Rows,
        boxes: Floats,
        labels: NDArray[np.int32],
        now: int,
        found: NDArray[np.intp],
    ) -> None:
        n = len(rows)
        found[rows] = len(self._ids) + np.arange(n)
        # Objects in the first frame are confirmed immediately, as in the paper's code.
        hits = self._confirm if self._frames == 1 else 1
        self._filter.extend(BoxFilter.start(boxes[rows]))
        self._places.extend(RestingPlaces.start(boxes[rows], now))
        self._ids = np.append(self._ids, np.zeros(n, np.int64))
        self._hits = np.append(self._hits, np.full(n, hits, np.int64))
        self._labels = np.append(self._labels, labels[rows])
        self._matched = np.append(self._matched, np.full(n, now, np.int64))
        self._lost = np.append(self._lost, np.zeros(n, np.bool_))

    def _name(self) -> None:
        """Assigns ids to the tracks that are now confirmed."""
        ready = np.flatnonzero((self._ids == 0) & (self._hits >= self._confirm))
        self._ids[ready] = self._last_id + 1 + np.arange(len(ready))
        self._last_id += len(ready)

    def _result(self, detections: Detections, found: NDArray[np.intp]) -> Detections:
        ids = np.zeros(len(found), np.int64)
        rows = found >= 0
        ids[rows] = self._ids[found[rows]]
        kept = np.flatnonzero(ids > 0)
        return replace(detections.select(kept), track_ids=ids[kept])


def _wider(boxes: Floats, margin: float) -> Floats:
    """Returns *boxes* wider by *margin* of their width on either side, higher by half as much."""
    if not margin:
        return boxes
    width, height = boxes[:, 2] - boxes[:, 0], boxes[:, 3] - boxes[:, 1]
    x, y = margin * width, margin / 2 * height
    return boxes + np.stack([-x, -y, x, y], axis=1)


def _overlaps(a: Floats, b: Floats) -> Floats:
    """Returns the IoU of each of *a* ``[n, 4]`` with each of *b* ``[m, 4]``: float64 ``[n, m]``."""
    low = np.maximum(a[:, None, :2], b[None, :, :2])
    high = np.minimum(a[:, None, 2:], b[None, :, 2:])
    common = np.maximum(high - low, 0.0).prod(axis=2)
    area_a = np.maximum(a[:, 2:] - a[:, :2], 0.0).prod(axis=1)
    area_b = np.maximum(b[:, 2:] - b[:, :2], 0.0).prod(axis=1)
    union = area_a[:, None] + area_b[None, :] - common
    return np.asarray(common / np.maximum(union, 1e-9))


def _noise(height: Floats, scale: float, aspect: float) -> Floats:
    found = np.repeat((scale * height)[:, None], 4, axis=1)
    found[:, 2] = aspect
    return np.asarray(found**2)


@dataclass
class BoxFilter:
    """A constant-velocity Kalman filter of centre, aspect and height for *n* boxes, one per row.

    The filter of DeepSORT (Wojke et al., 2017) that ByteTrack uses: state x, y, a = w/h, h and
    their velocities. Its motion, its measurement and its noises never mix two of the four
    coordinates, so the covariance stays 2 x 2 for each: three numbers per coordinate instead of an
    8 x 8 matrix, with the same results. Every array is float64 ``[n, 4]`` and changed in place.
    """

    place: Floats
    velocity: Floats
    var_place: Floats
    covariance: Floats
    var_velocity: Floats

    @classmethod
    def start(cls, boxes: Floats) -> BoxFilter:
        """Creates filters at rest, at *boxes* (x1, y1, x2, y2)."""
        place = to_centre(boxes)
        height = place[:, 3]
        return cls(
            place,
            np.zeros_like(place),
            _noise(height, 2 * _POSITION, 1e-2),
            np.zeros_like(place),
            _noise(height, 10 * _VELOCITY, 1e-5),
        )

    def rows(self) -> Floats:
        """Returns the filters' whole state, ``[n, 20]``: its arrays, in order."""
        return np.concatenate([getattr(self, name) for name in self.__dataclass_fields__], axis=1)

    @classmethod
    def of(cls, rows: Floats) -> BoxFilter:
        """Restores filters from what :meth:`rows` returned."""
        return cls(*(rows[:, 4 * i : 4 * i + 4].copy() for i in range(5)))

    def __len__(self) -> int:
        return len(self.place)

    def boxes(self) -> Floats:
        """Returns the boxes as x1, y1, x2, y2."""
        x, y, aspect, height = self.place.T
        width = aspect * height
        return np.stack([x - width / 2, y - height / 2, x + width / 2, y + height / 2], axis=1)

    def predict(self, frames: float = 1.0) -> None:
        """Predicts a number of frames ahead; one is the published filter's step, a 30th of a
        second.

        Noise grows with time, as that of a random walk does.
        """
        height = self.place[:, 3]
        moved = 2 * frames * self.covariance + frames**2 * self.var_velocity
        self.place = self.place + frames * self.velocity
        self.var_place = self.var_place + moved + frames * _noise(height, _POSITION, 1e-2)
        self.covariance = self.covariance + frames * self.var_velocity
        self.var_velocity = self.var_velocity + frames * _noise(height, _VELOCITY, 1e-5)

    def update(self, rows: NDArray[np.intp], boxes: Floats) -> None:
        """Updates *rows* with the measured *boxes*."""
        place, var, cov = self.place[rows], self.var_place[rows], self.covariance[rows]
        expected = var + _noise(place[:, 3], _POSITION, 1e-1)
        gain, gain_velocity = var / expected, cov / expected
        surprise = to_centre(boxes) - place
        self.place[rows] = place + gain * surprise
        self.velocity[rows] += gain_velocity * surprise
        self.var_place[rows] = var - gain * var
        self.covariance[rows] = cov - gain * cov
        self.var_velocity[rows] -= gain_velocity * cov

    def restart(self, rows: NDArray[np.intp], boxes: Floats) -> None:
        """Puts the filters of *rows* at rest, at *boxes*."""
        fresh = BoxFilter.start(boxes)
        for name in self.__dataclass_fields__:
            getattr(self, name)[rows] = getattr(fresh, name)

    def keep(self, rows: NDArray[np.bool_]) -> None:
        for name in self.__dataclass_fields__:
            setattr(self, name, getattr(self, name)[rows])

    def extend(self, other: BoxFilter) -> None:
        for name in self.__dataclass_fields__:
            setattr(self, name, np.concatenate([getattr(self, name), getattr(other, name)]))


def to_centre(boxes: Floats) -> Floats:
    """Converts x1, y1, x2, y2 to x, y, aspect, height; a side is 1e-3 pixels at least."""
    width = np.maximum(boxes[:, 2] - boxes[:, 0], 1e-3)
    height = np.maximum(boxes[:, 3] - boxes[:, 1], 1e-3)
    x, y = (boxes[:, 0] + boxes[:, 2]) / 2, (boxes[:, 1] + boxes[:, 3]) / 2
    return np.stack([x, y, width / height, height], axis=1)
