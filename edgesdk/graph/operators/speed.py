"""Measures ground speed with a homography from image coordinates to metres."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations
from typing import Annotated, Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph import parameters as check
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import anchor_of
from edgesdk.graph.operators.objects.classes import PEOPLE
from edgesdk.graph.operators.objects.ground import GroundRows, fit_ground
from edgesdk.graph.operators.objects.ground_map import GroundMap, is_supported
from edgesdk.graph.operators.objects.steps import TrueSteps
from edgesdk.graph.operators.state import (
    Nanoseconds,
    NonNegative,
    Number,
    StateV1,
    TrackId,
    TrackMemory,
    check_finite,
    read_state,
    track_ids,
)
from edgesdk.graph.operators.track_context import NO_CONTEXT, ObjectEstimate, TrackContext
from edgesdk.values import Detections

Homography = tuple[tuple[float, float, float], ...]

_MAX_POSITIONS = 256  # of one track
# The limits on tracks, and on the positions of all of them, bound the size of exported state.
_MAX_EXPORTED_TRACKS = 256
_MAX_EXPORTED_POSITIONS = 2000
# A track has a speed once its history covers one part in this many of the measuring time.
_MIN_HISTORY_DIVISOR = 4
_MAX_SPEED = 150.0  # in metres per second; more comes from a box near the horizon
_MIN_TRIANGLE_HEIGHT = 0.002  # of its longest side; a lane of 3 m by 500 m has 0.006
_MIN_DETERMINANT = 1e-12
_EXPECTED_SCALE = (
    "metres per pixel (a number above 0), or 3 rows of 3 numbers (an invertible homography)"
)


_Vector = tuple[float, float]


class _Position(NamedTuple):
    """Holds where a track was at a capture time, in metres on the ground."""

    time_ns: int
    x: float
    y: float


@dataclass(slots=True)
class _Way:
    """Holds a track's *history*, which is exported, and its *steps*, which are not."""

    history: deque[_Position] = field(default_factory=lambda: deque(maxlen=_MAX_POSITIONS))
    steps: TrueSteps | None = None


_ExportedPositions = Annotated[
    list[tuple[Nanoseconds, Number, Number]], msgspec.Meta(max_length=_MAX_POSITIONS)
]


class _SpeedState(StateV1, frozen=True):
    """Holds the exported state. Each of *ways* is a track's id, the steps since it was last seen,
    the time of that, and its positions, oldest first.
    """

    ways: Annotated[
        list[tuple[TrackId, NonNegative, Nanoseconds, _ExportedPositions]],
        msgspec.Meta(max_length=_MAX_EXPORTED_TRACKS),
    ]


class Speed:
    """Measures each track's speed in metres per second, over the last *over_ns* of capture time.

    The speed is null until a quarter of that time is covered. *scale* is metres per pixel, or a
    homography from (x, y, 1) in [0, 1] of the frame to the ground.

    While the frame cuts off a box of the built-in tracker, its opposite edge gives the motion.
    Where that cannot, the speed is null. So it is where the view is too flat for that speed.
    """

    def __init__(
        self, *, scale: float | Sequence[Sequence[float]] | GroundMap, over_ns: int, name: str
    ) -> None:
        self._scale: float | GroundMap
        if isinstance(scale, GroundMap | int | float):
            self._scale = scale
        else:
            self._scale = GroundMap(np.asarray(scale, np.float64))
        self._over_ns = over_ns
        self._name = name
        self._memory: TrackMemory[_Way] = TrackMemory(_Way)

    def export_state(self) -> dict[str, Any]:
        """Returns the tracks' positions. Long histories are subsampled, but keep both ends."""
        latest = list(self._memory.latest(_MAX_EXPORTED_TRACKS))
        positions_per_track = max(2, _MAX_EXPORTED_POSITIONS // max(len(latest), 1))
        ways = [
            [track, steps_ago, seen_ns, _subsample(way.history, positions_per_track)]
            for track, steps_ago, seen_ns, way in latest
        ]
        return {"v": 1, "ways": ways}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        imported = read_state(state, _SpeedState)
        tracks = []
        for track, steps_ago, seen_ns, positions in imported.ways:
            history = []
            for time_ns, x, y in positions:
                check_finite(x, y)
                history.append(_Position(time_ns + ahead_ns, x, y))
            tracks.append((track, steps_ago, seen_ns, _Way(deque(sorted(history), _MAX_POSITIONS))))
        self._memory.restore(tracks, ahead_ns)

    def step(
        self, tracks: Detections, info: FrameInfo, context: TrackContext = NO_CONTEXT
    ) -> Detections:
        velocities = [velocity for _, velocity in self._motions(tracks, info, context)]
        speeds = (None if one is None else round(math.hypot(*one), 3) for one in velocities)
        return tracks.with_attribute(self._name, tuple(speeds))

    def without_times(self, tracks: Detections) -> Detections:
        """Returns its own value *tracks* without what depends on the frames' times."""
        return tracks.with_attribute(self._name, (None,) * len(tracks))

    def _motions(
        self, tracks: Detections, info: FrameInfo, context: TrackContext
    ) -> list[tuple[_Vector, _Vector | None]]:
        """Returns each track's place, and its velocity if that can be measured."""
        objects = context.estimates_of(tracks)
        anchors = _anchors(objects, info)
        ground_points = self._on_ground(anchors, info).tolist()
        sightings = self._memory.observe(track_ids(tracks), info.capture_mono_ns)
        floors = self._speed_floors(anchors, info)

        motions = []
        rows = zip(sightings, objects, ground_points, floors, strict=True)
        for sighting, estimate, (x, y), floor in rows:
            if estimate.track in context.estimates:
                self._revise(sighting.entry, estimate, info)
            history = sighting.entry.history
            self._record(history, info.capture_mono_ns, x, y)
            covered_ns = history[-1].time_ns - history[0].time_ns
            has_enough_history = covered_ns * _MIN_HISTORY_DIVISOR >= self._over_ns
            velocity = _supported_velocity(history, estimate, floor) if has_enough_history else None
            motions.append(((x, y), velocity))
        return motions

    def speed_along(
        self, sightings: Sequence[tuple[ObjectEstimate, int]], info: FrameInfo
    ) -> float | None:
        """Returns the latest speed that one track's *sightings*, each with its capture time, allow
        to measure in frames like *info*. It uses and changes no state."""
        anchors = _anchors([estimate for estimate, _ in sightings], info)
        ground_points = self._on_ground(anchors, info).tolist()
        way = _Way()
        speed = None
        rows = zip(sightings, ground_points, self._speed_floors(anchors, info), strict=True)
        for (estimate, time_ns), (x, y), speed_floor in rows:
            self._revise(way, estimate, replace(info, capture_mono_ns=time_ns))
            self._record(way.history, time_ns, x, y)
            if way.history[-1].time_ns > way.history[0].time_ns:
                velocity = _supported_velocity(way.history, estimate, speed_floor)
                speed = None if velocity is None else math.hypot(*velocity)
        return round(speed, 2) if speed is not None and speed <= _MAX_SPEED else None

    def _revise(self, way: _Way, estimate: ObjectEstimate, info: FrameInfo) -> None:
        """Shifts the history of *way* by the part of its next step that is not motion."""
        if way.steps is None:
            is_flat = not isinstance(self._scale, GroundMap)
            way.steps = TrueSteps(estimate.box, info, is_flat=is_flat)
            return

        previous = anchor_of(way.steps.box, "bottom", info)
        start = way.steps.advance(estimate, info)
        if start is None:
            way.history.clear()
        if start is None or start == previous:
            return

        ((start_x, start_y),) = self._on_ground(np.array([start]), info).tolist()
        shift_x = start_x - way.history[-1].x
        shift_y = start_y - way.history[-1].y
        shifted = [_Position(time_ns, x + shift_x, y + shift_y) for time_ns, x, y in way.history]
        way.history = deque(shifted, _MAX_POSITIONS)

    def _record(self, history: deque[_Position], time_ns: int, x: float, y: float) -> None:
        """Appends a position to *history*, and drops those from before the measuring time."""
        if history and time_ns < history[-1].time_ns:
            if history[-1].time_ns - time_ns > self._over_ns:
                history.clear()  # another clock
            else:
                time_ns = history[-1].time_ns  # timestamp jitter

        history.append(_Position(time_ns, x, y))
        while len(history) > 2 and history[1].time_ns <= time_ns - self._over_ns:
            history.popleft()

    def _on_ground(self, points: NDArray[np.float64], info: FrameInfo) -> NDArray[np.float64]:
        """Converts *points* ``[n, 2]`` from [0, 1] of the frame to metres."""
        if isinstance(self._scale, GroundMap):
            return self._scale.to_ground(points)
        return np.asarray(points * (info.width, info.height) * self._scale)

    def _speed_floors(self, points: NDArray[np.float64], info: FrameInfo) -> list[float]:
        if not isinstance(self._scale, GroundMap):
            return [0.0] * len(points)
        return list(self._scale.speed_floors(points, max(info.width, 1) / max(info.height, 1)))


class OnGround(Speed):
    """Adds each track's ``position`` and ``velocity`` on a *ground*, in metres and seconds."""

    def __init__(self, *, ground: GroundRows, over_ns: int) -> None:
        self._mapping = fit_ground(ground).mapping
        super().__init__(scale=self._mapping, over_ns=over_ns, name="velocity")

    def step(
        self, tracks: Detections, info: FrameInfo, context: TrackContext = NO_CONTEXT
    ) -> Detections:
        depths = self._mapping.depths(_anchors(context.estimates_of(tracks), info))
        motions = self._motions(tracks, info, context)
        positions = []
        velocities = []
        for depth, (position, velocity) in zip(depths, motions, strict=True):
            is_measured = depth > 0 and velocity is not None and math.hypot(*velocity) <= _MAX_SPEED
            positions.append(_rounded(position) if depth > 0 else None)
            velocities.append(_rounded(velocity) if velocity and is_measured else None)
        tracks = tracks.with_attribute("position", tuple(positions))
        return tracks.with_attribute("velocity", tuple(velocities))


def _rounded(vector: _Vector) -> _Vector:
    return round(vector[0], 3), round(vector[1], 3)


def _anchors(objects: Sequence[ObjectEstimate], info: FrameInfo) -> NDArray[np.float64]:
    return np.array([anchor_of(each.box, "bottom", info) for each in objects]).reshape(-1, 2)


def _supported_velocity(
    history: Sequence[_Position], estimate: ObjectEstimate, speed_floor: float
) -> _Vector | None:
    velocity = _velocity(history)
    is_person = estimate.label.lower() in PEOPLE
    is_measured = is_supported(math.hypot(*velocity), speed_floor, is_person=is_person)
    return velocity if is_measured else None


def _velocity(history: Sequence[_Position]) -> _Vector:
    """Returns the velocity in metres per second of the least-squares line through *history*.

    A fit is less sensitive to box and timestamp jitter than the first and last positions alone.
    """
    start_ns = history[0].time_ns
    samples = np.array([((time_ns - start_ns) / 1e9, x, y) for time_ns, x, y in history])
    samples -= samples.mean(axis=0)
    times = samples[:, 0]
    x, y = (times @ samples[:, 1:] / (times @ times)).tolist()
    return x, y


def _subsample(history: Sequence[_Position], limit: int) -> list[list[Any]]:
    """Returns at most *limit* evenly spaced positions, as plain data."""
    fractional_indices = np.linspace(0, len(history) - 1, min(limit, len(history)))
    indices = np.unique(fractional_indices.round().astype(int))
    return [list(history[index]) for index in indices]


def check_scale(scale: object) -> float | Homography:
    """Checks the parameter ``scale`` of ``speed``, and returns its canonical form."""
    if check.is_number(scale):
        return check.number("speed", "scale", scale, low=0, above=True)
    if isinstance(scale, str) or not isinstance(scale, Iterable):
        raise check.wrong("speed", "scale", scale, _EXPECTED_SCALE)

    try:
        matrix = np.asarray([list(map(float, row)) for row in scale], np.float64)
    except (TypeError, ValueError):
        raise check.wrong("speed", "scale", scale, _EXPECTED_SCALE) from None
    is_finite_3x3 = matrix.shape == (3, 3) and np.isfinite(matrix).all()
    if not is_finite_3x3 or abs(np.linalg.det(matrix)) < _MIN_DETERMINANT:
        raise check.wrong("speed", "scale", scale, _EXPECTED_SCALE)
    return _as_tuples(matrix)


def _as_tuples(matrix: Any) -> Homography:
    return tuple((float(a), float(b), float(c)) for a, b, c in matrix)


def _turns(parameter: str, points: Sequence[Sequence[float]]) -> list[bool]:
    """Returns whether each triangle of *points* is clockwise. Raises GraphError for a flat one."""
    turns = []
    for (ax, ay), (bx, by), (cx, cy) in combinations(points, 3):
        forward, backward = (bx - ax) * (cy - ay), (by - ay) * (cx - ax)
        sides = np.hypot([bx - ax, cx - bx, ax - cx], [by - ay, cy - by, ay - cy])
        if abs(forward - backward) <= _MIN_TRIANGLE_HEIGHT * sides.max() ** 2:
            expected = "4 different points, no three of them on a line"
            raise check.wrong("ground_plane", parameter, list(points), expected)
        turns.append(forward > backward)
    return turns


def ground_plane(*, image: check.Points, metres: check.Points) -> Homography:
    """Computes the homography for ``tracks.speed(scale=)`` from four point correspondences.

    Args:
        image: Four points (x, y) in [0, 1] of the frame, no three of them on a line.
        metres: The same points on the ground, in the same order, as (x, y) in metres.

    Raises:
        GraphError: No camera can show these ground points at these image points.

    Examples:
        >>> plane = edge.ground_plane(
        ...     image=[(0.4, 0.3), (0.6, 0.3), (0.9, 0.9), (0.1, 0.9)],
        ...     metres=[(0, 0), (7, 0), (7, 30), (0, 30)],
        ... )
        >>> with_speed = tracks.speed(scale=plane)
    """
    image_points = check.points("ground_plane", "image", image, minimum=4, exactly=True)
    try:
        ground_points = [(float(x), float(y)) for x, y in metres]
    except (TypeError, ValueError):
        ground_points = []
    if len(ground_points) != 4 or not np.isfinite(ground_points).all():
        raise check.wrong("ground_plane", "metres", metres, "4 points (x, y) in metres")

    # A view of a plane keeps the direction of every triangle, or mirrors them all. Otherwise the
    # horizon would run between the points.
    image_turns = _turns("image", image_points)
    ground_turns = _turns("metres", ground_points)
    if len({a == b for a, b in zip(image_turns, ground_turns, strict=True)}) > 1:
        expected = "the points of image in the same order; these fold the ground over"
        raise check.wrong("ground_plane", "metres", metres, expected)

    # Each pair of points gives two linear equations for 8 of the matrix's entries. The last is 1.
    equations = []
    for (x, y), (ground_x, ground_y) in zip(image_points, ground_points, strict=True):
        equations.append([x, y, 1, 0, 0, 0, -ground_x * x, -ground_x * y])
        equations.append([0, 0, 0, x, y, 1, -ground_y * x, -ground_y * y])
    system = np.asarray(equations, np.float64)
    if np.linalg.matrix_rank(system, tol=1e-9) < len(equations):
        # The horizon runs through (0, 0), so the last entry is 0.
        return _as_tuples(np.append(np.linalg.svd(system)[2][-1], 0.0).reshape(3, 3))

    entries = np.linalg.solve(system, np.asarray(ground_points, np.float64).ravel())
    return _as_tuples(np.append(entries, 1.0).reshape(3, 3))
