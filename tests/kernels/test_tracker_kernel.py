"""The tracker's kernel gives the tracks, ids and exported state of the NumPy reference."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from edgesdk.graph import FrameInfo
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.values import Detections
from tests.graph.test_tracking import OPTIONS, SECOND, detections, frame
from tests.kernels.reference_tracker import ReferenceTracker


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


def assert_same_state(got: dict[str, Any], wanted: dict[str, Any]) -> None:
    assert got | {"tracks": None} == wanted | {"tracks": None}
    assert [track[:5] for track in got["tracks"]] == [track[:5] for track in wanted["tracks"]]
    numbers = [[track[5] for track in state["tracks"]] for state in (got, wanted)]
    np.testing.assert_allclose(*numbers, rtol=1e-9, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_tracks_and_state_are_those_of_the_reference(seed: int) -> None:
    rng = np.random.default_rng(seed)
    options = OPTIONS | {
        "confirm": int(rng.integers(1, 4)),
        "start": float(rng.choice([0.4, 0.6])),
        "overlap": float(rng.choice([0.05, 0.2, 0.5])),
        "lost_ns": int(rng.choice([SECOND // 4, SECOND])),
    }
    ours, reference = ByteTrack(**options), ReferenceTracker(**options)
    for number, (found, info) in enumerate(crowd(rng, 150), 1):
        got, wanted = ours.step(found, info), reference.step(found, info)
        np.testing.assert_array_equal(got.track_ids, wanted.track_ids, strict=True)
        np.testing.assert_array_equal(got.boxes, wanted.boxes)
        if number % 50 == 0:  # each continues from the other's state, as between releases
            states = ours.export_state(), reference.export_state()
            assert_same_state(*states)
            ours, reference = ByteTrack(**options), ReferenceTracker(**options)
            ours.import_state(states[1], -7)
            reference.import_state(states[0], -7)
    assert ours.export_state()["last_id"] > 0


def test_identical_boxes_keep_their_ids() -> None:
    tracker, same = ByteTrack(**OPTIONS), detections(*[(10, 10, 60, 160)] * 500)
    for k in range(3):
        np.testing.assert_array_equal(tracker.step(same, frame(k / 30)).track_ids, range(1, 501))


def test_columns_of_unequal_lengths_are_refused() -> None:
    found = replace(detections((0, 0, 9, 9), (20, 0, 29, 9)), boxes=np.zeros((1, 4), np.float32))
    with pytest.raises(ValueError, match=r"boxes \(1, 4\) with scores \(2,\)"):
        ByteTrack(**OPTIONS).step(found, frame(0))
