"""The tracker: as good as the reference, and what it makes of gaps, classes and returns.

The scenes and what the package ``trackers`` 2.6 makes of them lie in ``tracking/``.
"""

import importlib.util
from pathlib import Path
from types import ModuleType

import motmetrics
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.graph import FrameInfo
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.values import Detections

FOLDER = Path(__file__).parent / "tracking"
SECOND = 1_000_000_000
OPTIONS = {
    "high": 0.5,
    "low": 0.1,
    "start": 0.6,
    "overlap": 0.2,
    "lost_ns": SECOND,
    "confirm": 2,
}


def scenes() -> ModuleType:
    spec = importlib.util.spec_from_file_location("scenes", FOLDER / "scenes.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def frame(t: float, *, incarnation: int = 1) -> FrameInfo:
    nanoseconds = round(t * SECOND)
    return FrameInfo(round(t * 30), incarnation, nanoseconds, nanoseconds, 1280, 720, 30.0)


def detections(*boxes: tuple[float, ...], score: float = 0.9, label: int = 1) -> Detections:
    n = len(boxes)
    return Detections(
        np.array(boxes, np.float32).reshape(n, 4),
        np.full(n, score, np.float32),
        np.full(n, label, np.int32),
        ("person" if label == 1 else "car",) * n,
    )


def quality(truth: np.ndarray, tracks: np.ndarray) -> tuple[float, float]:
    """IDF1 and MOTA of tracks (frame, id, x1, y1, x2, y2), at an overlap of one half."""
    accumulator = motmetrics.MOTAccumulator(auto_id=True)
    for t in np.unique(truth[:, 0]):
        real, found = truth[truth[:, 0] == t], tracks[tracks[:, 0] == t]
        low = np.maximum(real[:, None, 2:4], found[None, :, 2:4])
        high = np.minimum(real[:, None, 4:], found[None, :, 4:])
        common = np.prod(np.maximum(high - low, 0), axis=2)
        area = [np.prod(rows[:, 4:] - rows[:, 2:4], axis=1) for rows in (real, found)]
        distance = 1 - common / (area[0][:, None] + area[1][None] - common)
        distance[distance > 0.5] = np.nan
        accumulator.update(real[:, 1].astype(int), found[:, 1].astype(int), distance)
    names = ["idf1", "mota"]
    found = motmetrics.metrics.create().compute(accumulator, metrics=names, name="scene")
    return float(found["idf1"].iloc[0]), float(found["mota"].iloc[0])


def compared(scene: str, rate: str, every: int) -> tuple[tuple[float, float], tuple[float, float]]:
    """Our and the reference's IDF1 and MOTA on a scene, seeing one frame of *every*."""
    truth, seen = scenes().read(FOLDER / f"{scene}.npz")
    with np.load(FOLDER / f"{scene}.reference.npz") as stored:
        ids = stored[rate]
    reference = np.c_[seen[:, 0], ids, seen[:, 2:]][ids >= 0]
    tracker, rows = ByteTrack(**OPTIONS), []
    for t in range(0, int(seen[:, 0].max()) + 1, every):
        here = seen[seen[:, 0] == t]
        made = detections(*here[:, 2:])
        found = tracker.step(
            Detections(made.boxes, here[:, 1].copy(), made.label_ids, made.labels), frame(t / 30)
        )
        rows += [[t, i, *box] for i, box in zip(found.track_ids, found.boxes, strict=True)]
    truth = truth[truth[:, 0] % every == 0]
    return quality(truth, np.array(rows)), quality(truth, reference)


@pytest.mark.slow
@pytest.mark.parametrize("scene", ["crossing", "crowd", "shaky"])
def test_idf1_and_mota_are_no_worse_than_the_references(scene: str) -> None:
    ours, theirs = compared(scene, "all", 1)
    assert theirs[0] > 0.7, "the fixture holds real tracks"
    assert ours[0] >= theirs[0]
    assert ours[1] >= theirs[1]


@pytest.mark.slow
def test_at_five_frames_a_second_they_are_no_worse_over_all_scenes() -> None:
    found = [compared(scene, "sixth", 6) for scene in ("crossing", "crowd", "shaky")]
    ours, theirs = np.mean(found, axis=0)
    assert theirs[0] > 0.7
    assert (ours >= theirs).all()


@pytest.mark.parametrize("fps", [1, 5, 30])
def test_the_filter_of_the_centre_is_the_full_kalman_filter(fps: int) -> None:
    """Against x and P as matrices, with white-noise acceleration, in pixels and seconds."""
    rng = np.random.default_rng(1)
    size, aspect, step = 80.0, 0.25, 1 / fps  # of a box of 40 x 160
    by_axis = np.array([1, 0.4])
    ours = ByteTrack(**OPTIONS)
    ours.step(detections((100, 50, 140, 210)), frame(0))
    mean = np.array([120.0, 130.0, 0, 0])
    jitter = np.eye(2) * (0.07 * size) ** 2
    covariance = np.diag([*np.diag(jitter), *(3.5 * size * aspect * by_axis) ** 2])
    move, see = np.eye(4) + step * np.eye(4, k=2), np.eye(2, 4)
    for k in range(1, 21):
        density = np.diag((0.2 * size * by_axis) ** 2 + (0.6 * mean[2:]) ** 2)
        noise = np.kron([[step**3 / 3, step**2 / 2], [step**2 / 2, step]], density)
        mean, covariance = move @ mean, move @ covariance @ move.T + noise
        x, y = np.rint(rng.normal([120 + 30 * k * step, 130], 2))
        expected = see @ covariance @ see.T + jitter
        gain = covariance @ see.T @ np.linalg.inv(expected)
        mean = mean + gain @ ([x, y] - see @ mean)
        covariance = covariance - gain @ expected @ gain.T
        ours.step(detections((x - 20, y - 80, x + 20, y + 80)), frame(k * step))
        (track,) = ours.export_state()["tracks"]
        numbers = track[5]
        state = [*numbers[:2], 30 * numbers[4], 30 * numbers[5]]
        np.testing.assert_allclose(state, mean, rtol=1e-5, atol=1e-5)


def walk(x: float) -> tuple[float, ...]:
    return (x, 100, x + 50, 250)


def test_ids_begin_at_one_and_follow_without_holes() -> None:
    tracker = ByteTrack(**OPTIONS)
    first = tracker.step(detections(walk(0), walk(300)), frame(0))
    assert first.track_ids.tolist() == [1, 2]
    ghost = tracker.step(detections(walk(2), walk(302), walk(900)), frame(0.1))
    assert ghost.track_ids.tolist() == [1, 2]
    tracker.step(detections(walk(4), walk(304), walk(600)), frame(0.2))
    later = tracker.step(detections(walk(6), walk(306), walk(602)), frame(0.3))
    assert later.track_ids.tolist() == [1, 2, 3]


def test_each_stream_counts_from_one() -> None:
    for _ in range(2):
        assert ByteTrack(**OPTIONS).step(detections(walk(0)), frame(0)).track_ids.tolist() == [1]


def test_a_low_score_continues_a_track_and_begins_none() -> None:
    tracker = ByteTrack(**OPTIONS)
    tracker.step(detections(walk(0)), frame(0))
    weak = tracker.step(detections(walk(2), walk(600), score=0.2), frame(0.1))
    assert weak.track_ids.tolist() == [1]
    assert tracker.step(detections(walk(602), score=0.2), frame(0.2)).track_ids.tolist() == []


@pytest.mark.parametrize(("seconds", "same"), [(0.9, True), (1.5, False)])
def test_a_track_is_lost_by_capture_time(seconds: float, same: bool) -> None:
    tracker = ByteTrack(**OPTIONS)
    tracker.step(detections(walk(0)), frame(0))
    for tenths in range(1, round(10 * seconds)):
        tracker.step(detections(), frame(tenths / 10))
    tracker.step(detections(walk(0)), frame(seconds))
    found = tracker.step(detections(walk(0)), frame(seconds + 0.1))
    assert (found.track_ids.tolist() == [1]) is same


@pytest.mark.parametrize("period", [0.1, 0.5, 1.0, 5.0])
def test_a_detector_that_misses_once_or_twice_loses_no_track_however_slow_the_camera(
    period: float,
) -> None:
    tracker = ByteTrack(**OPTIONS)
    for k in range(12):
        seen = [] if k in (4, 8, 9) else [walk(0)]
        found = tracker.step(detections(*seen), frame(k * period))
    assert found.track_ids.tolist() == [1]


def test_frames_that_were_held_do_not_lose_a_track() -> None:
    tracker = ByteTrack(**OPTIONS)
    tracker.step(detections(walk(0)), frame(0))
    assert tracker.step(detections(walk(0)), frame(600)).track_ids.tolist() == [1]


def test_after_the_source_came_back_no_moving_track_continues_and_no_id_repeats() -> None:
    tracker = ByteTrack(**OPTIONS)
    tracker.step(detections(walk(0)), frame(0))
    tracker.step(detections(walk(10)), frame(0.1))
    tracker.step(detections(walk(20)), frame(0.2, incarnation=2))
    found = tracker.step(detections(walk(30)), frame(0.3, incarnation=2))
    assert found.track_ids.tolist() == [2]


def test_an_approaching_object_is_found_again_at_its_last_size() -> None:
    tracker = ByteTrack(**OPTIONS)
    for k in range(20):
        tracker.step(detections((100, 300 - 6 * k, 150 + 2 * k, 450)), frame(k / 30))
    for k in range(20, 35):
        tracker.step(detections(), frame(k / 30))
    height = 150 + 6 * 19
    (track,) = tracker.export_state()["tracks"]
    assert track[5][3] == pytest.approx(height, rel=0.05)


def test_a_box_that_is_no_number_is_left_out() -> None:
    tracker = ByteTrack(**OPTIONS)
    assert tracker.step(detections(walk(0), (np.nan,) * 4), frame(0)).track_ids.tolist() == [1]
    assert tracker.step(detections((np.inf,) * 4, walk(2)), frame(0.1)).track_ids.tolist() == [1]


def test_a_car_continues_the_track_of_another_class_only_at_its_last_position() -> None:
    tracker = ByteTrack(**OPTIONS)
    van, beside = walk(0), walk(60)
    assert tracker.step(detections(van), frame(0)).track_ids.tolist() == [1]
    assert tracker.step(detections(van, label=2), frame(0.1)).track_ids.tolist() == [1]
    assert tracker.step(detections(beside, label=2), frame(0.2)).track_ids.tolist() == []


def test_rows_keep_their_order_boxes_and_columns() -> None:
    tracker = ByteTrack(**OPTIONS)
    tracker.step(detections(walk(0), walk(300)), frame(0))
    given_ = detections(walk(302), walk(900), walk(2)).with_attribute("hat", ("a", "b", "c"))
    found = tracker.step(given_, frame(0.1))
    assert found.track_ids.tolist() == [2, 1]
    assert found.attributes == {"hat": ("a", "c")}
    np.testing.assert_array_equal(found.boxes, given_.boxes[[0, 2]])


boxes = st.tuples(
    st.floats(-50, 1300), st.floats(-50, 750), st.floats(0, 300), st.floats(0, 300), st.floats(0, 1)
)


@pytest.mark.slow
@given(st.lists(st.lists(boxes, max_size=6), min_size=1, max_size=15))
def test_whatever_is_seen_ids_are_one_a_row_and_never_repeat_in_a_frame(shots) -> None:
    tracker, most = ByteTrack(**OPTIONS), 0
    for t, shot in enumerate(shots):
        made = detections(*((x, y, x + w, y + h) for x, y, w, h, _ in shot))
        scores = np.array([row[4] for row in shot], np.float32)
        given_ = Detections(made.boxes, scores, made.label_ids, made.labels)
        found = tracker.step(given_, frame(t / 10))
        ids = found.track_ids.tolist()
        assert len(ids) == len(set(ids)) == len(found)
        assert len(found) <= len(given_)
        assert all(i >= 1 for i in ids)
        new = sorted(i for i in ids if i > most)
        assert new == list(range(most + 1, most + 1 + len(new)))
        most = max([most, *ids])


def test_a_day_of_frames_keeps_no_old_tracks() -> None:
    tracker = ByteTrack(**OPTIONS)
    rng = np.random.default_rng(1)
    for t in range(3000):
        places = rng.uniform(0, 1200, 3)
        tracker.step(detections(*(walk(x) for x in places)), frame(t / 10))
    assert len(tracker.export_state()["tracks"]) < 100


@pytest.mark.parametrize(("first_step", "growth"), [(480, 1.0), (550, 1.3), (600, 2.0)])
def test_a_car_that_moves_six_lengths_between_frames_keeps_its_track(first_step, growth) -> None:
    tracker = ByteTrack(**OPTIONS)
    ids = []
    left = 0
    for index in range(3):
        scale = growth**index
        car = detections((left, 0, left + 80 * scale, 30 * scale), label=2)
        ids += tracker.step(car, frame(index / 2)).track_ids.tolist()
        left += first_step * scale
    assert ids == [1, 1, 1]
