"""The places of stationary tracks in NumPy, for the reference tracker."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

_SETTLE_NS = 2_000_000_000  # an object is stationary after this long in one place
_REST_NS = 333_333_333  # and has stopped after this long
_DRIFT = 0.15  # how far an edge may jitter, as a share of the box's width or height
_PATIENCE = 3  # an object may be hidden for this many times as long as it has stood
_TIMES_LOST = 15  # and at most for this many times the tracker's `lost`
_LONGEST_NS = 30_000_000_000  # below the minute for which counting operators remember an id


@dataclass
class RestingPlaces:
    """Holds, for each of *n* tracks, the place that it has not left since it arrived there.

    boxes: float64 ``[n, 4]``, x1, y1, x2, y2 in pixels. since_ns, until_ns: int64 ``[n]``, capture
    times at which the whole object was first and last seen there.
    """

    boxes: NDArray[np.float64]
    since_ns: NDArray[np.int64]
    until_ns: NDArray[np.int64]

    @classmethod
    def start(cls, boxes: NDArray[np.float64], now_ns: int | NDArray[np.int64]) -> RestingPlaces:
        """Creates the places of tracks that have just arrived at *boxes*."""
        times = np.full(len(boxes), now_ns, np.int64)
        return cls(boxes.copy(), times, times.copy())

    def assume_settled(self, rows: NDArray[np.bool_]) -> None:
        """Treats *rows* as having stood for long, where their history is unknown."""
        self.since_ns[rows] = self.until_ns[rows] - _LONGEST_NS

    def stationary(self) -> NDArray[np.bool_]:
        return self.until_ns - self.since_ns >= _SETTLE_NS

    def resting(self) -> NDArray[np.bool_]:
        return self.until_ns - self.since_ns >= _REST_NS

    def skip(self, gaps_ns: NDArray[np.int64], stayed: NDArray[np.bool_]) -> None:
        """Passes over time without analysed frames; those that *stayed* stood there meanwhile."""
        self.until_ns += gaps_ns
        self.since_ns += gaps_ns * ~stayed

    def patience_ns(self, lost_ns: int) -> NDArray[np.int64]:
        """Returns how long each track may stay unseen at its place; 0 for one that moves."""
        longest = min(_TIMES_LOST * lost_ns, _LONGEST_NS)
        earned = np.minimum(_PATIENCE * (self.until_ns - self.since_ns), longest)
        return np.where(self.stationary(), earned, 0)

    def contain(self, boxes: NDArray[np.float64]) -> NDArray[np.bool_]:
        """Returns ``[n, m]``: whether each place contains each of *boxes* ``[m, 4]``."""
        return np.asarray((_outwards(self.boxes[:, None], boxes[None]) <= _DRIFT).all(axis=2))

    def see(self, rows: NDArray[np.intp], boxes: NDArray[np.float64], now_ns: int) -> None:
        """Takes the detected *boxes* ``[len(rows), 4]`` of the tracks *rows*."""
        outwards = _outwards(self.boxes[rows], boxes)
        there = (np.abs(outwards) <= _DRIFT).all(axis=1)
        # A box shrinks within its place while something passes in front: that is not motion.
        covered = (outwards <= _DRIFT).all(axis=1) & self.stationary()[rows]
        covered &= now_ns - self.until_ns[rows] <= _LONGEST_NS
        self.until_ns[rows[there]] = now_ns
        moved = ~(there | covered)
        self.boxes[rows[moved]] = boxes[moved]
        self.since_ns[rows[moved]] = self.until_ns[rows[moved]] = now_ns

    def keep(self, rows: NDArray[np.bool_]) -> None:
        self.boxes = self.boxes[rows]
        self.since_ns, self.until_ns = self.since_ns[rows], self.until_ns[rows]

    def extend(self, other: RestingPlaces) -> None:
        self.boxes = np.concatenate([self.boxes, other.boxes])
        self.since_ns = np.append(self.since_ns, other.since_ns)
        self.until_ns = np.append(self.until_ns, other.until_ns)


def _outwards(places: NDArray[np.float64], boxes: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns how far each edge of *boxes* lies outside *places*, as a share of their sides."""
    sides = np.maximum(places[..., 2:] - places[..., :2], 1e-3)
    return np.asarray((boxes - places) / np.concatenate([sides, sides], -1) * (-1, -1, 1, 1))
