"""Pairs the crossings that a person has tallied with their counts. Pure. Times are milliseconds.

A key comes after the person's reaction time, multiplied by the speed of the video. That delay
varies from key to key, and its mean changes with the speed. So it is estimated first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.history.audit.matching import matched_pairs

_STEP_MS = 250
_JITTER_MS = 600  # the standard deviation of the time between a key and its count
_UNCOUNTED_SHARE = 0.15  # of the crossings, as assumed for the estimate
_NEIGHBOURS = range(-3, 3)  # the counts around a time that may belong to it
# A new shift must make the counts e^5, or 150, times as likely as they are without it. In sparse
# traffic, two crossings suffice. In dense traffic, where most shifts fit some, it takes a dozen.
_SHIFT_COST = 5.0
_SLACK_PER_DELAY = 0.25  # a longer delay varies more

# A detector confuses the classes within each group, but not those of different groups.
_ON_FOOT = {"person", "pedestrian", "bicycle", "cyclist", "dog"}
_MOTOR_VEHICLES = {"car", "van", "truck", "lorry", "bus"}

Passage = tuple[int, str]
"""The time of a crossing or a count, and its class, which may be empty."""


class Approach(NamedTuple):
    """Holds the *true* crossings of one line in one direction, and what it has *counted*."""

    true: Sequence[Passage]
    counted: Sequence[Passage]


class CountWindow(NamedTuple):
    """Says how long before (*early_ms*) and after a crossing (*late_ms*) its count may be."""

    early_ms: float
    late_ms: float

    @property
    def middle_ms(self) -> float:
        return (self.late_ms - self.early_ms) / 2


def shifts_of(
    approaches: Sequence[Approach], window: CountWindow, limits_ms: tuple[int, int]
) -> list[list[int]]:
    """Returns, for each true crossing of each of *approaches*, what must be added to its time so
    that it fits the counts. All are within *limits_ms*, and 0 unless the evidence is clear."""
    candidates_ms = np.arange(limits_ms[0], limits_ms[1] + 1, _STEP_MS)
    evidence = np.vstack([_evidence(one, candidates_ms + window.middle_ms) for one in approaches])
    order = np.argsort([at_ms for one in approaches for at_ms, _ in one.true], kind="stable")

    shifts_ms = np.zeros(len(order), np.int64)
    shifts_ms[order] = candidates_ms[_likeliest_course(evidence[order], -limits_ms[0] // _STEP_MS)]
    ends = np.cumsum([len(one.true) for one in approaches])
    return [part.tolist() for part in np.split(shifts_ms, ends[:-1])]


def _evidence(approach: Approach, offsets_ms: NDArray[np.floating]) -> NDArray[np.float64]:
    """Returns ``[crossings, offsets]``: the logarithm of how much better than by chance the counts
    fit if they follow their crossings after that offset."""
    counted_ms = np.array([-np.inf, *sorted(at_ms for at_ms, _ in approach.counted), np.inf])
    expected_ms = np.add.outer([at_ms for at_ms, _ in approach.true], offsets_ms)
    positions = np.searchsorted(counted_ms, expected_ms)

    density = np.full(expected_ms.shape, 1e-3)  # so that distant counts are no evidence
    for neighbour in _NEIGHBOURS:
        errors_ms = counted_ms.take(positions + neighbour, mode="clip") - expected_ms
        density += np.exp(-((errors_ms / _JITTER_MS) ** 2) / 2)
    ratio = density / density.mean(axis=1, keepdims=True)
    return np.asarray(np.log(_UNCOUNTED_SHARE + (1 - _UNCOUNTED_SHARE) * ratio))


def _likeliest_course(evidence: NDArray[np.float64], unshifted: int) -> list[int]:
    """Returns the column for each row of *evidence*, by Viterbi's algorithm. That is the column
    *unshifted* throughout if no course fits better than chance."""
    scores = np.full(evidence.shape[1], -np.inf)
    scores[unshifted] = 0.0
    origins = []
    for row in evidence:
        changed = scores.max() - _SHIFT_COST
        origins.append(np.where(scores >= changed, np.arange(len(row)), scores.argmax()))
        scores = np.maximum(scores, changed) + row
    if scores.max() <= -_SHIFT_COST / 2:
        return [unshifted] * len(evidence)

    course = [int(scores.argmax())]
    for origin in reversed(origins):
        course.append(int(origin[course[-1]]))
    return course[-2::-1] if origins else []


def pairs_of(approach: Approach, shifts_ms: Sequence[int], window: CountWindow) -> dict[int, int]:
    """Returns the index of the count of each paired crossing, by its index."""
    true_ms = [at_ms + shift for (at_ms, _), shift in zip(approach.true, shifts_ms, strict=True)]
    true_labels = [label.casefold() for _, label in approach.true]
    labels = [label.casefold() for _, label in approach.counted]
    slack_ms = -_SLACK_PER_DELAY * min([0, *shifts_ms])
    early_ms, late_ms = window.early_ms + slack_ms, window.late_ms + slack_ms
    pairs: dict[int, int] = {}

    def add_pairs(true: list[int], counted: list[int]) -> None:
        def worth(true_position: int, count_position: int, distance: float) -> float:
            if are_different_kinds(
                true_labels[true[true_position]], labels[counted[count_position]]
            ):
                return 0.0
            # One exact pair is worth more than two poor ones, which would hide two mistakes.
            return 1 - 0.9 * distance

        times_ms = [true_ms[index] for index in true], [approach.counted[i][0] for i in counted]
        for true_position, position in matched_pairs(*times_ms, early_ms, late_ms, worth).items():
            pairs[true[true_position]] = counted[position]

    # Equal classes come first, since a person may key two objects in the reverse order.
    for label in sorted(set(true_labels) & set(labels)) if all(true_labels) else ():
        add_pairs(_indices_of(label, true_labels), _indices_of(label, labels))
    other_counts = sorted(set(range(len(labels))) - set(pairs.values()))
    add_pairs([index for index in range(len(true_ms)) if index not in pairs], other_counts)
    return pairs


def are_different_kinds(label: str, other: str) -> bool:
    """Returns whether no detector takes an object of one of these classes for the other."""
    both = {label.casefold(), other.casefold()}
    return bool(both & _ON_FOOT and both & _MOTOR_VEHICLES)


def _indices_of(label: str, labels: Sequence[str]) -> list[int]:
    return [index for index, other in enumerate(labels) if other == label]
