"""The tracker's kernel finds the best assignment, and keeps its invariants in any scene."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import pytest

from edgesdk.graph import FrameInfo
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.values import Detections
from tests.graph.test_tracking import OPTIONS, SECOND, detections, frame


def crowd(rng: np.random.Generator, frames: int) -> Iterator[tuple[Detections, FrameInfo]]:
    """Yields objects that walk or stand, hide, are half covered and change class, with false and
    broken detections, at an uneven frame rate, from a camera that sometimes reconnects."""
    n = int(rng.choice([2, 8, 30]))
    corners, sides = rng.uniform(0, 300, (n, 2)), rng.uniform(30, 120, (n, 2))
    speeds = rng.normal(0, 40, (n, 2)) * (rng.random((n, 1)) < 0.5)
    labels, hidden = rng.integers(0, 2, n, np.int32), np.zeros(n, np.bool_)
    interval, seconds, incarnation = rng.choice([1 / 30, 0.2, 0.2, 1]), 0.0, 1
    for _ in range(frames):
        elapsed = interval * rng.choice([1, 0, 8, -3], p=[0.95, 0.02, 0.025, 0.005])
        seconds += elapsed
        incarnation += int(rng.random() < 0.005)
        corners += speeds * elapsed
        hidden ^= rng.random(n) < np.where(hidden, 0.1, 0.04)
        boxes = np.hstack([corners, corners + sides]) + rng.normal(0, 1.5, (n, 4))
        boxes[:, 2] -= sides[:, 0] * 0.6 * (rng.random(n) < 0.1)
        boxes += rng.uniform(-200, 200) * (rng.random((n, 1)) < 0.03)
        boxes[rng.random((n, 4)) < 0.002] = rng.choice([np.nan, np.inf, 0])
        ids = labels ^ (rng.random(n) < 0.05)
        scores = rng.uniform(0, 1, n).astype(np.float32) ** 0.4
        found = Detections(boxes.astype(np.float32), scores, ids, tuple(map(str, ids)))
        shown = found.select(rng.permutation(np.flatnonzero(~hidden)))
        yield shown, replace(frame(seconds), incarnation=incarnation)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_ids_are_unique_and_consecutive_and_the_state_can_be_imported(seed: int) -> None:
    rng = np.random.default_rng(seed)
    options = OPTIONS | {
        "confirm": int(rng.integers(1, 4)),
        "start": float(rng.choice([0.4, 0.6])),
        "overlap": float(rng.choice([0.05, 0.2, 0.5])),
        "lost_ns": int(rng.choice([SECOND // 4, SECOND])),
    }
    tracker, last_id = ByteTrack(**options), 0
    for number, (detected, info) in enumerate(crowd(rng, 150), 1):
        ids = tracker.step(detected, info).track_ids.tolist()
        new_ids = sorted(track for track in ids if track > last_id)
        assert len(set(ids)) == len(ids)
        assert new_ids == sorted(tracker.context.arrivals)
        assert new_ids == list(range(last_id + 1, last_id + 1 + len(new_ids)))
        last_id += len(new_ids)
        if number % 50 == 0:
            state, tracker = tracker.export_state(), ByteTrack(**options)
            tracker.import_state(state)
            assert [track[:5] for track in tracker.export_state()["tracks"]] == [
                track[:5] for track in state["tracks"]
            ]
    assert last_id > 0


def test_the_assignment_is_the_best_for_all_tracks_and_not_the_nearest_for_each() -> None:
    def queue(start: float) -> Detections:
        return detections(*((x, 100, x + 50, 250) for x in start + 20 * np.arange(6)))

    tracker = ByteTrack(**OPTIONS)
    tracker.step(queue(100), frame(0))
    # Each detection but the last is nearer to the next track's box than to its own.
    assert tracker.step(queue(114), frame(0.2)).track_ids.tolist() == [1, 2, 3, 4, 5, 6]


def test_identical_boxes_keep_their_ids() -> None:
    tracker, same = ByteTrack(**OPTIONS), detections(*[(10, 10, 60, 160)] * 500)
    for k in range(3):
        np.testing.assert_array_equal(tracker.step(same, frame(k / 30)).track_ids, range(1, 501))


def test_columns_of_unequal_lengths_are_refused() -> None:
    found = replace(detections((0, 0, 9, 9), (20, 0, 29, 9)), boxes=np.zeros((1, 4), np.float32))
    with pytest.raises(ValueError, match=r"boxes \(1, 4\) with scores \(2,\)"):
        ByteTrack(**OPTIONS).step(found, frame(0))
