"""Measures ground speed with a homography from image coordinates to metres."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph import parameters as checks
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import anchors
from edgesdk.graph.operators.state import (
    Nanoseconds,
    NonNegative,
    Number,
    StateV1,
    TrackId,
    TrackMemory,
    check_finite,
    read_state,
)
from edgesdk.values import Detections

_MAX_PLACES = 256

# The limits on tracks and positions in exported state, to bound its size.
_MOVED_TRACKS = 256
_MOVED_PLACES = 2000

Place = tuple[int, float, float]  # capture time in ns, and metres on the ground

_Places = Annotated[list[tuple[Nanoseconds, Number, Number]], msgspec.Meta(max_length=_MAX_PLACES)]


class _SpeedState(StateV1, frozen=True):
    """Each of *ways* is a track's id, steps since last seen, last time, and positions (oldest
    first).
    """

    ways: Annotated[
        list[tuple[TrackId, NonNegative, Nanoseconds, _Places]],
        msgspec.Meta(max_length=_MOVED_TRACKS),
    ]


class Speed:
    """Measures each track's speed in metres per second, over the last *over_ns* of capture time.

    The speed is null until a quarter of that time is covered. *scale* is metres per pixel, or a
    homography from (x, y, 1) in [0, 1] of the frame to the ground.
    """

    def __init__(
        self, *, scale: float | Sequence[Sequence[float]], over_ns: int, name: str
    ) -> None:
        self._scale = np.asarray(scale, np.float64)
        self._over_ns = over_ns
        self._name = name
        self._memory: TrackMemory[deque[Place]] = TrackMemory(lambda: deque(maxlen=_MAX_PLACES))

    def export_state(self) -> dict[str, Any]:
        """Returns the tracks' positions. Long histories are subsampled, keeping the
        first and last.
        """
        latest = list(self._memory.latest(_MOVED_TRACKS))
        max_places = max(2, _MOVED_PLACES // max(len(latest), 1))
        return {
            "v": 1,
            "ways": [[*head, _subsample(places, max_places)] for *head, places in latest],
        }

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _SpeedState)
        check_finite(
            *(number for track in imported.ways for place in track[3] for number in place[1:])
        )
        self._memory.restore(
            (
                (t, ago, last_ns, deque(_shift_times(places, ahead_ns), _MAX_PLACES))
                for t, ago, last_ns, places in imported.ways
            ),
            ahead_ns,
        )

    def step(self, tracks: Detections, info: FrameInfo) -> Detections:
        ground = self._on_ground(anchors(tracks, "bottom", info), info).tolist()
        ids = [] if tracks.track_ids is None else tracks.track_ids.tolist()
        speeds = []
        for sighting, (x, y) in zip(
            self._memory.observe(ids, info.capture_mono_ns), ground, strict=True
        ):
            places, now = sighting.entry, info.capture_mono_ns
            if places and now < places[-1][0]:
                if places[-1][0] - now > self._over_ns:
                    places.clear()  # another clock
                else:
                    now = places[-1][0]  # timestamp jitter
            places.append((now, x, y))
            while len(places) > 2 and places[1][0] <= now - self._over_ns:
                places.popleft()
            has_enough_history = (now - places[0][0]) * 4 >= self._over_ns
            speeds.append(round(_speed(places), 3) if has_enough_history else None)
        return tracks.with_attribute(self._name, tuple(speeds))

    def _on_ground(self, points: NDArray[np.float64], info: FrameInfo) -> NDArray[np.float64]:
        if self._scale.ndim == 0:
            return np.asarray(points * (info.width, info.height) * self._scale)
        mapped = np.c_[points, np.ones(len(points))] @ self._scale.T
        depth = mapped[:, 2:]
        return np.asarray(mapped[:, :2] / np.where(np.abs(depth) < 1e-9, 1e-9, depth))


def _speed(places: Sequence[Place]) -> float:
    """Returns the speed in metres per second of the least-squares line through *places*.

    A fit is less sensitive to box and timestamp jitter than the first and last positions alone.
    """
    first = places[0][0]
    samples = np.array([((time_ns - first) / 1e9, x, y) for time_ns, x, y in places])
    samples -= samples.mean(axis=0)
    times = samples[:, 0]
    return float(np.hypot(*(times @ samples[:, 1:] / (times @ times))))


def _subsample(places: Sequence[Place], limit: int) -> list[list[Any]]:
    indices = np.unique(
        np.linspace(0, len(places) - 1, min(limit, len(places))).round().astype(int)
    )
    return [list(places[i]) for i in indices]


def _shift_times(places: Sequence[Place], ahead_ns: int) -> list[Place]:
    return sorted((time_ns + ahead_ns, x, y) for time_ns, x, y in places)


Homography = tuple[tuple[float, float, float], ...]

_EXPECTED = "metres per pixel (a number above 0), or 3 rows of 3 numbers (an invertible homography)"


def plane_of(scale: object) -> float | Homography:
    """Checks and returns the parameter ``scale`` of speed."""
    if checks.is_number(scale):
        return checks.number("speed", "scale", scale, low=0, above=True)
    if isinstance(scale, str) or not isinstance(scale, Iterable):
        raise checks.wrong("speed", "scale", scale, _EXPECTED)
    try:
        matrix = np.asarray([[float(item) for item in row] for row in scale], np.float64)
    except (TypeError, ValueError):
        raise checks.wrong("speed", "scale", scale, _EXPECTED) from None
    if (
        matrix.shape != (3, 3)
        or not np.isfinite(matrix).all()
        or abs(np.linalg.det(matrix)) < 1e-12
    ):
        raise checks.wrong("speed", "scale", scale, _EXPECTED)
    return _rows(matrix)


def _rows(matrix: Any) -> Homography:
    return tuple((float(a), float(b), float(c)) for a, b, c in matrix)


def ground_plane(*, image: checks.Points, metres: checks.Points) -> Homography:
    """Computes the homography for ``tracks.speed(scale=)`` from four point correspondences.

    Args:
        image: Four points (x, y) in [0, 1] of the frame, no three of them on a line.
        metres: The same points on the ground, as (x, y) in metres.

    Examples:
        >>> plane = edge.ground_plane(
        ...     image=[(0.4, 0.3), (0.6, 0.3), (0.9, 0.9), (0.1, 0.9)],
        ...     metres=[(0, 0), (7, 0), (7, 30), (0, 30)],
        ... )
        >>> with_speed = tracks.speed(scale=plane)
    """
    image_points = checks.points("ground_plane", "image", image, minimum=4, exactly=True)
    try:
        measured = [(float(x), float(y)) for x, y in metres]
    except (TypeError, ValueError):
        measured = []
    if len(measured) != 4 or not np.isfinite(measured).all():
        raise checks.wrong("ground_plane", "metres", metres, "4 points (x, y) in metres")
    rows = []
    for (x, y), (u, v) in zip(image_points, measured, strict=True):
        rows.append([x, y, 1, 0, 0, 0, -u * x, -u * y])
        rows.append([0, 0, 0, x, y, 1, -v * x, -v * y])
    system = np.asarray(rows, np.float64)
    if np.linalg.matrix_rank(system, tol=1e-9) < 8:
        raise checks.wrong("ground_plane", "image", image, "4 points, no three of them on a line")
    solved = np.linalg.solve(system, np.asarray(measured, np.float64).ravel())
    return _rows(np.append(solved, 1.0).reshape(3, 3))
