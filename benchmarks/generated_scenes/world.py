"""Moves cuboids on the ground before a pinhole camera, and finds what is visible of each.

Lengths are in metres. The camera looks at the origin; without yaw, x runs to the right, y away from
the camera, and z upwards. Boxes are x1, y1, x2, y2 in pixels.
"""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

Array = NDArray[np.float64]
Points = list[tuple[float, float]]

FRAME_SIZE = 1920, 1080
PITCH_DEGREES = {"low": 18, "steep": 45, "overhead": 85}
FOCAL_PIXELS = 1370  # a horizontal angle of 70 degrees
MIN_DEPTH = 0.3
INERTIA_S = np.linspace(-0.4, 0.4, 9)  # a pose is the mean over these times, which rounds corners


def unit_cuboid(*counts: int) -> Array:
    """Returns a grid of points ``[n, 3]`` in a cuboid of size 1 that stands on the origin."""
    axes = [np.linspace(0, 1, count) for count in counts]
    return np.array(list(itertools.product(*axes))) - (0.5, 0.5, 0)


CORNERS = unit_cuboid(2, 2, 2)
SAMPLES = unit_cuboid(13, 2, 11)


class Camera:
    def __init__(self, pitch_degrees: float, yaw_degrees: float, distance: float) -> None:
        pitch = math.radians(pitch_degrees)
        yaw = math.radians(yaw_degrees)
        level = math.cos(pitch)
        ahead = np.array([math.sin(yaw) * level, math.cos(yaw) * level, -math.sin(pitch)])
        right = np.array([math.cos(yaw), -math.sin(yaw), 0])
        self.position = -distance * ahead
        self._axes = np.column_stack([right, np.cross(ahead, right), ahead])

    def pixels(self, points: ArrayLike) -> Array:
        """Projects *points* ``[..., 3]`` to ``[..., 2]``."""
        relative = (np.asarray(points) - self.position) @ self._axes
        depth = np.maximum(relative[..., 2:], MIN_DEPTH)
        return FOCAL_PIXELS * relative[..., :2] / depth + np.divide(FRAME_SIZE, 2)

    def drawing(self, *ground: tuple[float, float]) -> Points:
        """Returns points on the *ground* in [0, 1] of the frame, as a line or a zone takes them."""
        shares = self.pixels([(x, y, 0) for x, y in ground]) / FRAME_SIZE
        return [(x, y) for x, y in shares.clip(0, 1).tolist()]


class Pose(NamedTuple):
    """Holds where a body is at a time. *heading* is in radians, *posture* scales its height, and
    *lift* raises it from the ground."""

    seconds: float
    x: float
    y: float
    heading: float = 0.0
    posture: float = 1.0
    lift: float = 0.0


@dataclass
class Body:
    """Describes an object or, without a *label*, an obstacle. It exists during its *poses*.

    Attributes:
        size: Its length, width and height.
        lift: The height of its lower face.
        score: The mean of its scores in plain view, if that is not the detector's usual one.
        lucky_score: Its score in one of its frames, if that stands out.
        is_rider: Whether it rides another body. It may have a track, but must not be counted.
        is_false: Whether the detector only mistakes it for an object.
        is_opaque: Whether it hides what is behind it.
        jitter: The errors of its boxes, as a share of the usual ones.
        jump: The share of its height by which its box reaches too low, in single frames.
        needs_better_model: Whether the cheaper model of a list misses it.
        has_inertia: Whether it starts, turns and stops gradually.
    """

    label: str | None
    size: tuple[float, float, float]
    poses: list[Pose]
    lift: float = 0.0
    score: float | None = None
    lucky_score: float | None = None
    is_rider: bool = False
    is_false: bool = False
    is_opaque: bool = True
    jitter: float = 1.0
    jump: float = 0.0
    needs_better_model: bool = False
    has_inertia: bool = True

    @property
    def end_s(self) -> float:
        return self.poses[-1].seconds

    def go(self, x: float, y: float, speed: float, turn: float = 0.0) -> Body:
        """Appends a straight move, during which the heading changes by *turn*."""
        last = self.poses[-1]
        arrival_s = last.seconds + math.hypot(x - last.x, y - last.y) / speed
        self.poses.append(Pose(arrival_s, x, y, last.heading + turn))
        return self

    def wait(self, seconds: float, posture: float = 1.0) -> Body:
        """Appends a stop, during which the body assumes *posture*."""
        self.poses.append(self.poses[-1]._replace(seconds=self.end_s + seconds, posture=posture))
        return self


class Motion:
    """Holds the poses of a *body* at *times* ``[frames]``."""

    def __init__(self, body: Body, times: Array) -> None:
        seconds, *columns = np.transpose(body.poses)
        around = times[:, None] + (INERTIA_S if body.has_inertia else 0)
        means = [np.interp(around, seconds, column).mean(1) for column in columns]
        x, y, heading, posture, lift = means

        self.body = body
        self.exists = (seconds[0] <= times) & (times <= seconds[-1])
        self._origin = np.column_stack([x, y, body.lift + lift])[:, None]
        length, width, height = body.size
        self._axes = np.zeros((len(times), 3, 3))
        self._axes[:, 0, :2] = length * np.column_stack([np.cos(heading), np.sin(heading)])
        self._axes[:, 1, :2] = width * np.column_stack([-np.sin(heading), np.cos(heading)])
        self._axes[:, 2, 2] = height * posture

    def points(self, unit_points: Array) -> Array:
        """Returns where *unit_points* of the body are: ``[frames, n, 3]``."""
        return unit_points @ self._axes + self._origin

    def whole_boxes(self, camera: Camera) -> Array:
        """Returns its boxes ``[frames, 4]``, with the parts that are hidden or out of view."""
        pixels = camera.pixels(self.points(CORNERS))
        return np.hstack([pixels.min(1), pixels.max(1)])

    def hides(self, points: Array, camera: Camera) -> NDArray[np.bool_]:
        """Returns whether the ray to each of *points* ``[frames, n, 3]`` meets the body."""
        to_unit = np.linalg.inv(self._axes)
        start = (camera.position - self._origin) @ to_unit
        ray = (points - camera.position) @ to_unit + 1e-12

        entry = np.zeros(points.shape[:2])
        leave = np.ones(points.shape[:2])
        for axis in range(3):
            to_lower_face = (CORNERS[0, axis] - start[..., axis]) / ray[..., axis]
            to_upper_face = (CORNERS[-1, axis] - start[..., axis]) / ray[..., axis]
            entry = np.maximum(entry, np.minimum(to_lower_face, to_upper_face))
            leave = np.minimum(leave, np.maximum(to_lower_face, to_upper_face))
        return (entry < leave) & self.exists[:, None]


@dataclass
class Scene:
    """Holds a scene. A better model gets one frame in *better_period*, if that is set. If all its
    objects have one *speed* in metres per second, that is measured too."""

    camera: Camera
    bodies: list[Body]
    lines: list[Points] = field(default_factory=list)
    zones: list[Points] = field(default_factory=list)
    better_period: int = 0
    speed: float = 0.0

    def has_better_model(self, frame: int) -> bool:
        return self.better_period > 0 and frame % self.better_period == 0

    def times(self, rate: float) -> Array:
        """Returns the times of its frames. It ends with its last object."""
        end_s = max(body.end_s for body in self.bodies if body.label)
        return np.arange(0, end_s, 1 / rate)


class Appearance(NamedTuple):
    """Holds the visible *boxes* ``[frames, 4]`` of an object, and which *shares* are visible."""

    body: Body
    boxes: Array
    shares: Array


def clipped(boxes: Array) -> Array:
    return boxes.clip(0, FRAME_SIZE * 2)


def appearances(scene: Scene, rate: float) -> list[Appearance]:
    """Returns what the camera sees of each object of *scene*."""
    motions = [Motion(body, scene.times(rate)) for body in scene.bodies]
    objects = []
    for motion in motions:
        if motion.body.label is None:
            continue

        points = motion.points(SAMPLES)
        is_hidden = np.zeros(points.shape[:2], bool)
        for other in motions:
            if other is not motion and other.body.is_opaque:
                is_hidden |= other.hides(points, scene.camera)

        pixels = scene.camera.pixels(points)
        top_left = np.where(is_hidden[..., None], np.inf, pixels).min(1)
        bottom_right = np.where(is_hidden[..., None], -np.inf, pixels).max(1)
        is_in_frame = ((pixels >= 0) & (pixels <= FRAME_SIZE)).all(2)
        shares = (is_in_frame & ~is_hidden).mean(1) * motion.exists
        boxes = clipped(np.hstack([top_left, bottom_right]))
        objects.append(Appearance(motion.body, boxes, shares))
    return objects
