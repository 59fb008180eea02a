"""Maps points of the frame to the ground, and judges where the view supports a speed. Pure.

Points are arrays ``[n, 2]``, in [0, 1] of the frame or in metres.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

WALKING_SPEED = 1.4  # in metres per second
# The lower edge of a box jitters by a share of the object's height. On the ground, that grows with
# the *foreshortening*: how much more ground a pixel covers in depth than sideways. Above this one,
# the jitter spoils a walker's speed. It is that of a view 14 degrees downwards.
_MAX_WALKER_FORESHORTENING = 4.2
_CENTRE = 0.5
_MIN_DEPTH = 1e-9  # avoids a division by zero at the horizon
_STEP = 1e-4  # of the frame's height, for derivatives
_MIN_LENGTH = 1e-13  # of such a step on the ground
_MAX_SHEAR = 1.4  # of a level camera, 45 degrees beside its axis


class GroundMap(NamedTuple):
    """Holds a *homography* from straightened points (x, y, 1) to metres.

    The *lens* bends straight lines as in Fitzgibbon's division model (CVPR 2001): a point's offset
    (u, v) from the frame's centre is straightened by dividing it by 1 + lens[0] u² + lens[1] v².
    """

    homography: Array
    lens: tuple[float, float] = (0.0, 0.0)

    def to_ground(self, points: Array) -> Array:
        projected = self._projected(points)
        depth = projected[:, 2:]
        return np.asarray(projected[:, :2] / np.where(abs(depth) < _MIN_DEPTH, _MIN_DEPTH, depth))

    def to_frame(self, metres: Array) -> Array:
        projected = np.c_[metres, np.ones(len(metres))] @ np.linalg.inv(self.homography).T
        offsets = projected[:, :2] / projected[:, 2:] - _CENTRE
        shrinking = 2 / (1 + np.sqrt(1 - 4 * offsets**2 @ self.lens))
        return np.asarray(_CENTRE + offsets * shrinking[:, None])

    def depths(self, points: Array) -> Array:
        """Returns a number for each point whose sign changes at the horizon."""
        return self._projected(points)[:, 2]

    def speed_floors(self, points: Array, aspect: float) -> Array:
        """Returns the speed in metres per second below which jitter spoils a measurement at each
        point. *aspect* is the frame's width over its height."""
        steps = np.array([(0, 0), (_STEP / aspect, 0), (0, _STEP)])
        stepped = self.to_ground((steps[:, None] + points).reshape(-1, 2))
        origin, right, below = np.split(stepped, 3)
        (across_x, across_y), (along_x, along_y) = (right - origin).T, (below - origin).T
        along = np.maximum(np.hypot(along_x, along_y), _MIN_LENGTH)
        # Where the horizon slants or bends, a step to the right also goes into the depth.
        perpendicular = abs(across_x * along_y - across_y * along_x) / along
        sideways = np.minimum(np.hypot(across_x, across_y), _MAX_SHEAR * perpendicular)
        foreshortening = along / np.maximum(sideways, _MIN_LENGTH)
        return np.asarray(WALKING_SPEED * foreshortening / _MAX_WALKER_FORESHORTENING)

    def _projected(self, points: Array) -> Array:
        return np.asarray(straightened(points, self.lens) @ self.homography.T)


def straightened(points: Array, lens: tuple[float, float]) -> Array:
    """Returns where a straight lens would show *points*, in homogeneous coordinates ``[n, 3]``."""
    offsets = points - _CENTRE
    divisors = 1 + offsets**2 @ lens
    return np.column_stack([offsets + _CENTRE * divisors[:, None], divisors])


def is_supported(speed: float, speed_floor: float, *, is_person: bool) -> bool:
    """Returns whether a measured *speed* is more than jitter.

    A person's must not vouch for itself, or only the worst errors would remain.
    """
    return speed_floor <= (WALKING_SPEED if is_person else max(speed, WALKING_SPEED))
