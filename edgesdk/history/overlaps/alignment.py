"""Searches for the homography and clock offset under which two cameras' steps agree best. Pure.

The method is RANSAC with local optimisation.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from edgesdk.history.overlaps.homography import fit_homographies, normal_equations, step_errors
from edgesdk.history.overlaps.steps import Array, TrackSteps

TOLERANCE = 0.1
"""The distance, in box heights, within which two positions are the same."""

_OFFSETS = (0, 0, 2, -2, 4, -4, 7, -7, 10, -10)  # in ticks; most clocks agree
_GUESSES = 120  # per offset
_REFINED_GUESSES = 6
_FINALISTS = 3
_OFFSET_MOVES = 4
_RUN_TICKS = 12
_RUN_STEPS = 4
_SEARCH_PAIRS = 1000
_FINAL_PAIRS = 5000
_SEARCH_TOLERANCES = (3, 2, 2, 1.5, 1.5)
_FINAL_TOLERANCES = (2, 1.5, 1)


class ViewAlignment(NamedTuple):
    """Maps the first view to the second, which shows the same moment *offset* ticks later."""

    score: float
    offset: int
    homography: Array


def simultaneous(first: TrackSteps, second: TrackSteps, offset: int) -> tuple[Array, Array]:
    """Returns the indexes in *first* and *second* of all pairs of steps at the same time.

    With the ticks 5, 6 in *first* and 5, 5, 6 in *second*, they are 0, 0, 1 and 0, 1, 2.
    """
    # The ticks are in order, so each step of first matches one run of steps of second.
    starts = np.searchsorted(second.ticks, first.ticks + offset)
    counts = np.searchsorted(second.ticks, first.ticks + offset, "right") - starts
    rows = np.repeat(np.arange(len(counts)), counts)
    earlier_pairs = np.cumsum(counts) - counts
    places_in_run = np.arange(len(rows)) - earlier_pairs[rows]
    return rows, starts[rows] + places_in_run


def best_alignments(
    first: TrackSteps, second: TrackSteps, random: np.random.Generator
) -> list[ViewAlignment]:
    """Returns a few alignments, the best first. Unrelated views have some too."""
    sample = _sample(first, second, _SEARCH_PAIRS, random)
    alignments = []
    for offset in _OFFSETS:
        guesses = _guesses(first, second, offset, random)
        if len(guesses):
            alignments.append(_refined(sample, second, offset, guesses, _SEARCH_TOLERANCES))

    sample = _sample(first, second, _FINAL_PAIRS, random)
    finalists = _ranked(alignments)[:_FINALISTS]
    return _ranked([_with_best_offset(sample, second, finalist) for finalist in finalists])


def _ranked(alignments: list[ViewAlignment]) -> list[ViewAlignment]:
    return sorted(alignments, key=lambda alignment: -alignment.score)


def _sample(
    first: TrackSteps, second: TrackSteps, pair_count: int, random: np.random.Generator
) -> TrackSteps:
    """Returns random steps of *first* that form about *pair_count* pairs."""
    rows, _ = simultaneous(first, second, 0)
    return first.select(random.random(len(first.ticks)) * len(rows) < pair_count)


def _guesses(
    first: TrackSteps, second: TrackSteps, offset: int, random: np.random.Generator
) -> Array:
    """Returns homographies that each take two pairs of tracks for the same two objects."""
    rows, other_rows = simultaneous(first, second, offset)
    if not len(rows):
        return np.zeros((0, 3, 3))

    order = np.lexsort((second.tracks[other_rows], first.tracks[rows]))
    rows = rows[order]
    other_rows = other_rows[order]
    is_new = np.diff(first.tracks[rows], prepend=-1) != 0
    is_new |= np.diff(second.tracks[other_rows], prepend=-1) != 0
    track_pairs = np.cumsum(is_new)
    ticks = first.ticks[rows] - first.ticks[0]
    keys = track_pairs * (ticks.max() + 2 * _RUN_TICKS) + ticks
    starts = np.searchsorted(keys, keys - _RUN_TICKS)
    lengths = np.searchsorted(keys, keys + _RUN_TICKS, "right") - starts

    # Two tracks are more likely one object if they move together for long, and among few others.
    weights = lengths / (np.bincount(rows)[rows] * np.bincount(other_rows)[other_rows])
    runs = random.choice(len(rows), (2 * _GUESSES, 1), p=weights / weights.sum())
    picks = starts[runs] + (lengths[runs] - 1) * np.arange(_RUN_STEPS) // (_RUN_STEPS - 1)
    positions = first.positions[rows[picks], ::2].reshape(_GUESSES, -1, 3)
    other_positions = second.positions[other_rows[picks], ::2].reshape(_GUESSES, -1, 3)
    return fit_homographies(normal_equations(positions, other_positions))


def _refined(
    first: TrackSteps,
    second: TrackSteps,
    offset: int,
    homographies: Array,
    tolerances: tuple[float, ...],
) -> ViewAlignment:
    """Fits the most promising *homographies* to the steps that they match, and returns the best."""
    rows, other_rows = simultaneous(first, second, offset)
    positions = first.positions[rows]
    other_positions = second.positions[other_rows]

    def agreement(candidates: Array, tolerance: float) -> Array:
        return 1 - step_errors(candidates, positions, other_positions, tolerance * TOLERANCE)

    if len(homographies) > _REFINED_GUESSES:
        scores = agreement(homographies, 2).sum(axis=1)
        homographies = homographies[np.argsort(-scores)[:_REFINED_GUESSES]]

    refined = homographies
    for tolerance in tolerances:
        weights = agreement(refined, tolerance)
        used = weights.any(axis=0)
        equations = normal_equations(positions[used], other_positions[used])
        refined = fit_homographies(weights[:, used] @ equations)

    homographies = np.concatenate([homographies, refined])
    scores = agreement(homographies, 1).sum(axis=1)
    return ViewAlignment(float(scores.max()), offset, homographies[scores.argmax()])


def _with_best_offset(first: TrackSteps, second: TrackSteps, best: ViewAlignment) -> ViewAlignment:
    for _ in range(_OFFSET_MOVES):
        start = best
        nearby = [
            _refined(first, second, start.offset + move, start.homography[None], _FINAL_TOLERANCES)
            for move in (0, -1, 1)
        ]
        best = _ranked(nearby)[0]
        if best.offset == start.offset:
            break
    return best
