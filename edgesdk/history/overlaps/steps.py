"""Reduces tracks to the steps of moving objects, at times that all cameras share. Pure.

A position is the middle of a box's lower edge, and the box's height, all in frame heights.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

TICKS_PER_S = 5
MINUTE_TICKS = 60 * TICKS_PER_S
HOUR_TICKS = 60 * MINUTE_TICKS

POINT = np.dtype([("track", "<u2"), ("tick", "<u2"), ("position", "<u2", 3)])
"""A track's position at one tick of an hour, as it is held in memory and sent between nodes."""

_FIELD_VALUES = 1 << 16
_POSITION_SCALE = 8192  # leaves room for a panorama of 8:1
_STEP_TICKS = np.arange(3)
_MAX_GAP_TICKS = 6.5  # bridges the frames of a camera with 1 FPS
_LOWEST_FOOT = 0.98  # the frame's edge cuts off a lower box
_FORESHORTENING = (1, 2)  # a step towards the camera looks shorter
_MIN_STEP = 0.07  # in box heights
_MIN_TRAVEL = 0.4  # in box heights; the box of a parked object jitters by less


class TrackSteps(NamedTuple):
    """Holds steps in the order of time. *positions* is ``[steps, 3 ticks, 3]``."""

    ticks: Array
    tracks: Array
    positions: Array

    def select(self, rows: Array | slice) -> TrackSteps:
        return TrackSteps(self.ticks[rows], self.tracks[rows], self.positions[rows])


def moving_points(track: int, sightings: Array) -> Array:
    """Returns the POINTs at which *track* moves with its feet in view.

    *sightings* has rows of a fractional tick and a box.
    """
    times, left, top, right, bottom = sightings[np.argsort(sightings[:, 0])].T
    ticks = np.arange(max(np.ceil(times[0]), 0), min(np.floor(times[-1]) + 1, HOUR_TICKS))
    columns = (left + right) / 2, bottom, bottom - top
    positions = np.stack([np.interp(ticks, times, column) for column in columns], axis=1)
    scaled = np.rint(positions * _POSITION_SCALE)

    gaps = times[np.searchsorted(times, ticks)] - times[np.searchsorted(times, ticks, "right") - 1]
    is_valid = (gaps <= _MAX_GAP_TICKS) & (positions[:, 1] < _LOWEST_FOOT)
    is_valid &= ((scaled > 0) & (scaled < _FIELD_VALUES)).all(axis=1)
    positions = positions[is_valid]
    if not len(positions) or _length(np.ptp(positions, 0)) < _MIN_TRAVEL * positions[:, 2].min():
        return np.zeros(0, POINT)

    points = np.zeros(len(positions), POINT)
    points["track"] = track % _FIELD_VALUES
    points["tick"] = ticks[is_valid]
    points["position"] = scaled[is_valid]
    return np.asarray(points[np.unique(_step_rows(points))])


def steps_of(hours: Mapping[int, Array]) -> TrackSteps:
    """Returns the steps in the POINTs of at least one hour, which is counted from 1970."""
    parts = []
    for hour, points in hours.items():
        rows = _step_rows(points)
        ticks = points["tick"][rows[:, 0]].astype(np.int64) + hour * HOUR_TICKS
        tracks = points["track"][rows[:, 0]].astype(np.int64) + hour * _FIELD_VALUES
        parts.append((ticks, tracks, points["position"][rows].astype(np.float32) / _POSITION_SCALE))

    steps = TrackSteps(*map(np.concatenate, zip(*parts, strict=True)))
    return steps.select(np.argsort(steps.ticks, kind="stable"))


def _step_rows(points: Array) -> Array:
    """Returns the indexes of each three consecutive *points* in which a track moves."""
    starts = points[:-2]
    ends = points[2:]
    is_step = (starts["track"] == ends["track"]) & (starts["tick"] + 2 == ends["tick"])
    lengths = _length(ends["position"].astype(np.float32) - starts["position"])
    is_step &= lengths > _MIN_STEP * starts["position"][:, 2]
    rows: Array = np.flatnonzero(is_step)[:, None] + _STEP_TICKS
    return rows


def _length(movements: Array) -> Array:
    return np.asarray(np.linalg.norm(movements[..., :2] * _FORESHORTENING, axis=-1))
