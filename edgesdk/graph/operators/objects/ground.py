"""Checks the parameter ``ground``, and fits the mapping from the frame to metres. Pure."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.operators.objects.ground_map import GroundMap, straightened

MIN_POINTS = 4
MAX_POINTS = 100

_MIN_THICKNESS = 0.002  # of the points' spread across their main direction, over that along it
_MIN_SINGULAR_VALUE = 0.01  # of the greatest; three points in a row leave a smaller one
_MIN_EXTENT_M = 0.2  # outside these limits, the points are probably not in metres
_MAX_EXTENT_M = 2000.0
# A misfit spoils speeds above both of these. Far away, a careful click is off by many centimetres.
_MAX_MISFIT = 0.015  # of the extent
_MAX_MISFIT_IN_FRAME = 0.006
# Each point beyond five adds this share to both, up to a limit. More points hide less of an error
# in their fit, and average out inexact clicks.
_ALLOWANCE_PER_POINT = 0.6
_MAX_ALLOWANCE = 2.4

_MIN_LENS_POINTS = 6
_ASPECTS = 16 / 9, 4 / 3, 1, 9 / 16  # a ground is given without the size of its frames
_MAX_BEND = 3.0  # that of a fisheye of 160 degrees
_BEND_STEPS = 7
_BEND_ROUNDS = 4
# Inexact clicks explain a lens's better fit with this chance at most, by the F-test.
_MAX_LENS_CHANCE = 0.2
_MAX_LENS_ERROR_SHARE = 0.7
_LENS_UNKNOWNS = 10  # the homography, the bend and the aspect
_MAX_ASPECT_ERROR_SHARE = 0.8  # the same for a less usual aspect
_MIN_LENS_ERROR = 0.001  # of the frame; there is nothing to explain below it
_COLLINEAR = "four points of which no three lie on a line, in the image and on the ground"
_FOLDED = "the points in the same order in the image and on the ground; these fold it over"

GroundRows = tuple[tuple[float, float, float, float], ...]


class GroundFit(NamedTuple):
    """Holds checked *rows* and their *mapping*, whose depths are positive below the horizon.

    *misfit* is the largest distance in metres between a point and the place that the mapping gives
    it. *fault* says what is expected instead, if that would spoil the speeds.
    """

    rows: GroundRows
    mapping: GroundMap
    misfit: float
    fault: str


def check_ground(ground: Any) -> GroundFit:
    """Fits rows of x, y and two coordinates in metres. Raises ValueError, whose message says what
    was expected."""
    fit = fit_ground(tuple(map(tuple, _checked_rows(ground).tolist())))
    if fit.fault:
        raise ValueError(fit.fault)
    return fit


@lru_cache(maxsize=256)
def fit_ground(rows: GroundRows) -> GroundFit:
    """Fits the *rows* of a plan, which may be a stored one with a fault. Raises ValueError."""
    image, metres = np.hsplit(np.array(rows), 2)
    extent_m = float(np.hypot(*np.ptp(metres, axis=0)))
    if not _MIN_EXTENT_M <= extent_m <= _MAX_EXTENT_M:
        raise ValueError(
            f"points that are {_MIN_EXTENT_M:g} to {_MAX_EXTENT_M:g} m apart, not {extent_m:g}; "
            "give their places in metres"
        )

    mapping = GroundMap(_homography(image, metres))
    if len(rows) >= _MIN_LENS_POINTS:
        mapping = _with_lens(mapping, image, metres)
    if mapping.depths(image)[0] < 0:
        mapping = mapping._replace(homography=-mapping.homography)
    if (mapping.depths(image) <= 0).any():  # the horizon would run between the points
        raise ValueError(_FOLDED)

    misfits = np.hypot(*(mapping.to_ground(image) - metres).T)
    misfits_in_frame = np.hypot(*(mapping.to_frame(metres) - image).T)
    allowance = min(1 + _ALLOWANCE_PER_POINT * max(len(rows) - 5, 0), _MAX_ALLOWANCE)
    is_spoiling = misfits > allowance * _MAX_MISFIT * extent_m
    is_spoiling &= misfits_in_frame > allowance * _MAX_MISFIT_IN_FRAME
    fault = ""
    if is_spoiling.any():
        worst = int(np.argmax(misfits_in_frame * is_spoiling))
        fault = (
            f"points on one flat ground; point {worst + 1} is {misfits[worst]:.2g} m from where "
            "the others put it, which would spoil the speeds. Check their order and their metres"
        )
        if len(rows) < _MIN_LENS_POINTS:
            fault += f". If the lens bends straight lines, give at least {_MIN_LENS_POINTS} points"
        else:
            fault += ", or keep only those on the flat part near the lines"
    return GroundFit(rows, mapping, float(misfits.max()), fault)


def _with_lens(
    straight: GroundMap, image: NDArray[np.float64], metres: NDArray[np.float64]
) -> GroundMap:
    """Returns the mapping through a bending lens, if that fits much better than *straight*."""
    best = straight
    share = min(_MAX_LENS_CHANCE ** (1 / (image.size - _LENS_UNKNOWNS)), _MAX_LENS_ERROR_SHARE)
    limit = share * _error(straight, image, metres)
    for aspect in _ASPECTS:
        if limit < share * _MIN_LENS_ERROR:
            break
        error, mapping = _best_bend(aspect, image, metres)
        if mapping is not None and error < limit:
            best = mapping
            limit = _MAX_ASPECT_ERROR_SHARE * error
    return best


def _best_bend(
    aspect: float, image: NDArray[np.float64], metres: NDArray[np.float64]
) -> tuple[float, GroundMap | None]:
    """Searches ever finer steps for the best lens at this *aspect*. Also returns its error."""
    shape = np.array([aspect, 1]) ** 2 / max(aspect, 1) ** 2
    best_error, best_bend, best = np.inf, _MAX_BEND / 2, None
    reach = _MAX_BEND / 2
    for _ in range(_BEND_ROUNDS):
        for bend in np.linspace(max(best_bend - reach, 0), best_bend + reach, _BEND_STEPS):
            lens = float(-bend * shape[0]), float(-bend * shape[1])
            points = straightened(image, lens)
            if (points[:, 2] <= 0).any():  # beyond 180 degrees
                break
            with suppress(ValueError):
                mapping = GroundMap(_homography(points[:, :2] / points[:, 2:], metres), lens)
                if (error := _error(mapping, image, metres)) < best_error:
                    best_error, best_bend, best = error, bend, mapping
        reach /= _BEND_STEPS // 2
    return best_error, best


def _error(mapping: GroundMap, image: NDArray[np.float64], metres: NDArray[np.float64]) -> float:
    """Returns the root mean square of the points' misfits, in fractions of the frame."""
    return float(np.linalg.norm(mapping.to_frame(metres) - image) / np.sqrt(len(image)))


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
