"""Decides whether two cameras' steps agree better than chance would explain. Pure."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from edgesdk.history.overlaps.alignment import (
    TOLERANCE,
    ViewAlignment,
    best_alignments,
    simultaneous,
)
from edgesdk.history.overlaps.homography import squared_errors, step_errors
from edgesdk.history.overlaps.steps import TICKS_PER_S, Array, TrackSteps

_MIN_STEPS = 30
_MIN_PASSES = 4
_MIN_TRACK_STEPS = 2
_MIN_PASS_STEPS = 20  # in a track with several passes; jitter also lengthens a path
_MIN_SHARE = 0.35
_CHANCE_PASSES = 1.8
_REPEATED_SHARE = 0.35
_ROUGH_TOLERANCE = 2 * TOLERANCE  # the homography was not fitted to the repetitions
_MIN_LAG_TICKS = 4 * TICKS_PER_S  # a slow walker is still at the same place before that
_MIN_PERIOD_TICKS = 15 * TICKS_PER_S
_CROWD_TICKS = 30 * TICKS_PER_S
_LAG_STEPS = 200
_CONCLUSIVE_TRACKS = 8
_CONCLUSIVE_TICKS = 30 * TICKS_PER_S
_OUTLINE_ANGLES = np.linspace(0, np.pi, 48, endpoint=False)


class OverlapEvidence(NamedTuple):
    """Supports an overlap.

    Attributes:
        tracks: The number of tracks that both cameras saw.
        share: The matched part of the steps on the common floor, as both cameras' geometric mean.
        offset_s: How much later the second camera's times are.
    """

    tracks: int
    share: float
    offset_s: float


def find_overlap(first: TrackSteps, second: TrackSteps) -> OverlapEvidence | None:
    """Returns the evidence that two views overlap, if there is enough."""
    first = first.select(first.ticks % 2 == 0)  # the steps of a track then share only their ends
    random = np.random.default_rng(0)  # the same history gives the same answer
    for alignment in best_alignments(first, second, random):
        if evidence := _evidence(first, second, alignment):
            return evidence
    return None


def has_enough_traffic(first: TrackSteps, second: TrackSteps) -> bool:
    """Returns whether so much moved in both views at once that a wide overlap would be found."""
    ticks = np.intersect1d(first.ticks, second.ticks)
    tracks = [_track_count(steps.select(np.isin(steps.ticks, ticks))) for steps in (first, second)]
    return len(ticks) >= _CONCLUSIVE_TICKS and min(tracks) >= _CONCLUSIVE_TRACKS


def _evidence(
    first: TrackSteps, second: TrackSteps, alignment: ViewAlignment
) -> OverlapEvidence | None:
    rows, other_rows = simultaneous(first, second, alignment.offset)
    positions = first.positions[rows], second.positions[other_rows]
    is_match = step_errors(alignment.homography[None], *positions, TOLERANCE)[0] < 1
    matched = first.select(np.unique(rows[is_match]))
    other_matched = second.select(np.unique(other_rows[is_match]))
    both = [matched, other_matched]
    if not _is_enough(both, share=1):
        return None

    comparable = second.select((second.ticks - alignment.offset) % 2 == 0)
    share = math.sqrt(_share(matched, first) * _share(other_matched, comparable))
    if not _is_enough(both, share):
        return None

    # Regular traffic also matches in unrelated places, so its repetitions are no new evidence.
    if period := _repetition_ticks(matched, second, alignment):
        in_one_period = [_busiest_period(steps, period) for steps in both]
        if period < _MIN_PERIOD_TICKS or not _is_enough(in_one_period, share):
            return None

    tracks = min(map(_track_count, both))
    return OverlapEvidence(tracks, round(share, 2), alignment.offset / TICKS_PER_S)


def _is_enough(matches: list[TrackSteps], share: float) -> bool:
    """Some homography fits a few passes by chance, so fewer passes need a larger *share*."""
    step_count = min(len(steps.ticks) for steps in matches)
    pass_count = min(map(_pass_count, matches))
    if step_count < _MIN_STEPS or pass_count < _MIN_PASSES:
        return False
    return share >= _MIN_SHARE + _CHANCE_PASSES / pass_count


def _pass_count(steps: TrackSteps) -> int:
    """Counts the tracks, and a winding one as often as it crosses the area that it covers."""
    count = _track_count(steps)
    tracks, step_counts = np.unique(steps.tracks, return_counts=True)
    for track in tracks[step_counts > _MIN_PASS_STEPS]:
        feet = steps.positions[steps.tracks == track, :, :2]
        length = np.linalg.norm(feet[:, -1] - feet[:, 0], axis=1).sum()
        extent = np.linalg.norm(np.ptp(feet, axis=(0, 1)))
        passes = min(int(length / extent), len(feet) // _MIN_PASS_STEPS)
        count += max(passes - 1, 0)
    return count


def _track_count(steps: TrackSteps) -> int:
    _, step_counts = np.unique(steps.tracks, return_counts=True)
    return int((step_counts >= _MIN_TRACK_STEPS).sum())


def _share(matched: TrackSteps, steps: TrackSteps) -> float:
    """Returns the *matched* part of those *steps* that lie in their convex outline."""
    is_inside = np.ones(steps.positions.shape[:2], bool)
    for angle in _OUTLINE_ANGLES:
        outline = _along(matched, angle)
        distances = _along(steps, angle)
        is_inside &= (distances >= outline.min()) & (distances <= outline.max())
    return len(matched.ticks) / int(is_inside.all(axis=1).sum())


def _along(steps: TrackSteps, angle: float) -> Array:
    x = steps.positions[..., 0]
    y = steps.positions[..., 1]
    return np.asarray(x * np.cos(angle) + y * np.sin(angle))


def _repetition_ticks(matched: TrackSteps, second: TrackSteps, alignment: ViewAlignment) -> int:
    """Returns the shortest delay at which many *matched* steps match again; 0 if there is none."""
    sample = matched.select(slice(None, None, 1 + len(matched.ticks) // _LAG_STEPS))
    starts = np.ascontiguousarray(second.positions[:, 0].T)
    exact_lags = []
    rough_lags = []
    for tick, step in zip(sample.ticks, sample.positions, strict=True):
        at_start = squared_errors(alignment.homography, step[0], starts)
        near = np.flatnonzero(at_start < _ROUGH_TOLERANCE**2)
        at_end = squared_errors(alignment.homography, step[-1], second.positions[near, -1].T)
        errors = np.maximum(at_start[near], at_end)
        lags = second.ticks[near] - tick - alignment.offset
        exact_lags.append(np.unique(lags[errors < TOLERANCE**2]))
        rough_lags.append(np.unique(lags[errors < _ROUGH_TOLERANCE**2]))

    # In a crowd, many steps match roughly at any delay.
    crowding = (abs(np.concatenate(rough_lags)) < _CROWD_TICKS).sum() / (2 * _CROWD_TICKS)
    limit = _REPEATED_SHARE * len(sample.ticks)
    repetitions = _frequent_lags(exact_lags, limit) + _frequent_lags(rough_lags, limit + crowding)
    return min(repetitions, default=0)


def _frequent_lags(lags: list[Array], limit: float) -> list[int]:
    values, counts = np.unique(np.concatenate(lags), return_counts=True)
    return [int(lag) for lag in abs(values[counts > limit]) if lag >= _MIN_LAG_TICKS]


def _busiest_period(steps: TrackSteps, ticks: int) -> TrackSteps:
    ends = np.searchsorted(steps.ticks, steps.ticks + ticks)
    start = int(np.argmax(ends - np.arange(len(ends))))
    return steps.select(slice(start, ends[start]))
