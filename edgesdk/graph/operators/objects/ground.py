"""Checks the parameter ``ground``, and fits the mapping from the frame to metres. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

MIN_POINTS = 4
MAX_POINTS = 100

_MIN_THICKNESS = 0.002  # of the points' spread across their main direction, over that along it
_MIN_SINGULAR_VALUE = 0.01  # of the greatest; three points in a row leave a smaller one
_MIN_EXTENT_M = 0.2
_MAX_EXTENT_M = 2000.0
_MAX_MISFIT = 0.1  # of the extent
_COLLINEAR = "four points of which no three lie on a line, in the image and on the ground"
_FOLDED = "the points in the same order in the image and on the ground; these fold it over"

GroundRows = tuple[tuple[float, float, float, float], ...]


class GroundFit(NamedTuple):
    """Holds checked *rows* and the *homography* from (x, y, 1) in [0, 1] of the frame to metres,
    whose third component is positive below the horizon. *misfit* is the largest distance in metres
    between a point and the place that the homography gives it."""

    rows: GroundRows
    homography: NDArray[np.float64]
    misfit: float


def fit_ground(ground: Any) -> GroundFit:
    """Fits rows of x, y and two coordinates in metres. Raises ValueError, whose message says what
    was expected."""
    rows = _checked_rows(ground)
    image, metres = rows[:, :2], rows[:, 2:]
    extent_m = float(np.hypot(*np.ptp(metres, axis=0)))
    if not _MIN_EXTENT_M <= extent_m <= _MAX_EXTENT_M:
        raise ValueError(
            f"points that are {_MIN_EXTENT_M:g} to {_MAX_EXTENT_M:g} m apart, not {extent_m:g}; "
            "give their places in metres"
        )

    homography = _homography(image, metres)
    projected = _with_ones(image) @ homography.T
    if projected[0, 2] < 0:
        homography, projected = -homography, -projected
    if (projected[:, 2] <= 0).any():  # the horizon would run between the points
        raise ValueError(_FOLDED)

    misfit = float(np.hypot(*(projected[:, :2] / projected[:, 2:] - metres).T).max())
    if misfit > _MAX_MISFIT * extent_m:
        raise ValueError(
            f"points on one flat ground; one is {misfit:.3g} m from where the others put it, so "
            "check their order and their metres"
        )
    return GroundFit(tuple(map(tuple, rows.tolist())), homography, misfit)


def _checked_rows(ground: Any) -> NDArray[np.float64]:
    expected = (
        f"{MIN_POINTS} to {MAX_POINTS} rows of [x, y, metres, metres], with x and y in [0, 1] of "
        "the frame"
    )
    try:
        rows = np.array(ground, np.float64)
    except (TypeError, ValueError, OverflowError):
        raise ValueError(expected) from None
    if rows.shape[1:] != (4,) or not MIN_POINTS <= len(rows) <= MAX_POINTS:
        raise ValueError(expected)
    if not np.isfinite(rows).all() or not ((rows[:, :2] >= 0) & (rows[:, :2] <= 1)).all():
        raise ValueError(expected)
    return rows


def _homography(image: NDArray[np.float64], metres: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns the least-squares solution of the direct linear transformation."""
    from_image, from_metres = _whitening(image), _whitening(metres)
    sources = _with_ones(image) @ from_image.T
    targets = _with_ones(metres) @ from_metres.T

    zeros = np.zeros_like(sources)
    for_x = np.hstack([sources, zeros, -targets[:, :1] * sources])
    for_y = np.hstack([zeros, sources, -targets[:, 1:2] * sources])
    _, singular_values, solutions = np.linalg.svd(np.vstack([for_x, for_y]))
    whitened = solutions[-1].reshape(3, 3)

    is_ambiguous = singular_values[7] < _MIN_SINGULAR_VALUE * singular_values[0]
    if is_ambiguous or 1 / np.linalg.cond(whitened) < _MIN_SINGULAR_VALUE**2:
        raise ValueError(_COLLINEAR)
    return np.asarray(np.linalg.inv(from_metres) @ whitened @ from_image)


def _whitening(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns the matrix that centres *points*, and spreads them equally in all directions."""
    centre = points.mean(axis=0)
    _, spreads, directions = np.linalg.svd(points - centre, full_matrices=False)
    if spreads[1] <= _MIN_THICKNESS * spreads[0]:
        raise ValueError(_COLLINEAR)
    linear = directions / spreads[:, None] * np.sqrt(len(points))
    return np.vstack([np.c_[linear, -linear @ centre], (0, 0, 1)])


def _with_ones(points: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(np.c_[points, np.ones(len(points))])
