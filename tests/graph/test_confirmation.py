"""One object makes one track, a lucky score makes none, and a late confirmation loses nothing."""

import pytest

from edgesdk.core._native import ffi, lib
from edgesdk.core.memory import scratch
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.line_count import LineCount
from tests.graph.scripted_tracks import detected
from tests.graph.test_tracking import OPTIONS, SECOND, detections, frame

PARKED = ("car", (300, 300, 540, 440), 0.8)
FRONT = ("car", (300, 310, 420, 440), 0.8)
REAR = ("car", (424, 312, 540, 440), 0.8)


def tracks_and_crossings(script):
    """Plays the label, box and score of each frame's objects at 5 FPS, with a line at x = 640."""
    tracker = ByteTrack(**OPTIONS)
    line = LineCount(line=[(0.5, 1), (0.5, 0)], margin=0.01, anchor="bottom", confirm=2)
    for number, objects in enumerate([[], *script]):
        info = frame(number / 5)
        line.step(tracker.step(detected(objects), info), info, tracker.context)
    return tracker.export_state()["last_id"], sum(line.totals.values())


def car(left, score, label="car"):
    return label, (left, 300, left + 200, 400), score


@pytest.mark.parametrize(
    ("scores", "tracks"),
    [
        ([0.95, 0.12, 0.2, 0.3, 0.1], 0),
        ([0.4, 0.2, 0.65, 0.45, 0.15, 0.4], 0),
        ([0.7, *[0.15] * 6, 0.7, 0.15], 0),
        ([0.55] * 20, 0),
        ([*[0.42] * 10, 0.61, *[0.42] * 40], 0),
        ([0.61, *[0.4] * 40], 0),
        ([*[0.42] * 10, 0.61, 0.65], 1),
        ([*[0.42] * 10, 0.61, *[0.4, 0.42, 0.38, 0.53] * 3], 1),
        ([*[0.42] * 60, 0.61, *[0.4, 0.42, 0.38, 0.53] * 3], 0),
        ([0.62, 0.52], 1),
        ([0.62, *[0.45] * 4], 1),
    ],
)
def test_a_standing_object_needs_more_than_one_good_score(scores, tracks):
    script = [[("person", (100, 100, 150, 240), score)] for score in scores]
    assert tracks_and_crossings(script) == (tracks, 0)


@pytest.mark.parametrize(
    ("step", "scores"),
    [(300, [0.7, 0.7]), (80, [0.65, 0.2, 0.2, 0.2]), (50, [*[0.4] * 7, 0.65, 0.4])],
    ids=["fast", "one good score", "good only beyond the line"],
)
def test_a_car_that_crosses_before_its_confirmation_is_counted(step, scores):
    script = [[car(420 + step * number, score)] for number, score in enumerate(scores)]
    assert tracks_and_crossings(script) == (1, 1)


def test_a_van_whose_score_is_divided_between_two_classes_is_counted():
    script = [[car(left, 0.52), car(left, 0.45, "truck")] for left in range(300, 800, 50)]
    assert tracks_and_crossings(script) == (1, 1)


@pytest.mark.parametrize("boxes", [[PARKED, REAR], [FRONT, REAR], [PARKED, FRONT, REAR]])
def test_the_parts_of_a_parked_car_get_no_tracks(boxes):
    assert tracks_and_crossings(([[PARKED]] * 15 + [boxes] * 15) * 3) == (1, 0)


@pytest.mark.parametrize(
    ("large", "small"),
    [
        (("bus", (0, 200, 600, 440), 0.8), ("car", (100, 350, 320, 450), 0.8)),
        (("person", (100, 100, 200, 400), 0.8), ("person", (120, 230, 190, 405), 0.8)),
    ],
)
def test_a_smaller_object_in_front_of_another_gets_a_track_if_it_lasts(large, small):
    assert tracks_and_crossings([[large]] * 5 + [[large, small]] * 3) == (1, 0)
    assert tracks_and_crossings([[large]] * 5 + [[large, small]] * 8) == (2, 0)


@pytest.mark.parametrize("offset", [0, 120], ids=["at its end", "at its middle"])
@pytest.mark.parametrize("bottom", [432, 460])
def test_a_clearly_detected_car_beside_a_van_is_counted(offset, bottom):
    script = []
    for left in range(20, 620, 50):
        beside = left + offset, bottom - 170, left + offset + 380, bottom
        script.append([("truck", (left, 160, left + 640, 430)), ("car", beside)])
    assert tracks_and_crossings(script) == (2, 2)


def test_the_cab_of_a_moving_van_gets_no_track_however_clear_it_is():
    script = []
    for left in range(20, 620, 30):
        cab = "car", (left + 400, 170, left + 640, 430)
        script.append([("truck", (left, 160, left + 640, 430))] + [cab] * (left > 80))
    assert tracks_and_crossings(script) == (1, 1)


def test_a_visitor_behind_someone_seated_gets_a_track():
    seated = "person", (200, 300, 560, 700)
    script = [[seated]] * 15 + [[seated, ("person", (300, 240, 420, 520))]] * 8
    assert tracks_and_crossings(script) == (2, 0)


@pytest.mark.parametrize(
    ("step", "scores", "tracks"),
    [(60, [0.4, 0.7, 0.3, 0.3], 1), (0, [0.7, 0.4, 0.4, 0.4], 1), (0, [0.4, 0.65, 0.46, 0.3], 0)],
    ids=["passes", "looks in", "was there before its lucky score"],
)
def test_a_near_blurred_visitor_gets_a_track_within_a_second(step, scores, tracks):
    boxes = [(100 + step * number, 80, 340 + step * number, 700) for number in range(4)]
    script = [[("person", box, score)] for box, score in zip(boxes, scores, strict=True)]
    assert tracks_and_crossings(script) == (tracks, 0)


@pytest.mark.parametrize("shrinking", [0.96, 0.8])
def test_a_car_that_has_driven_into_the_distance_does_not_hide_the_next_one(shrinking):
    scales = [max(0.35, shrinking**number) for number in range(30)]
    drive = [("car", (100, 200, 100 + 500 * scale, 200 + 350 * scale), 0.8) for scale in scales]
    script = [[first] for first in drive] + [[drive[-1], ("car", (240, 300, 600, 550), 0.8)]] * 2
    assert tracks_and_crossings(script) == (2, 0)


def test_a_migration_confirms_no_weak_object_and_delays_no_strong_one():
    for score, ids in (0.55, []), (0.7, [1]):
        first = ByteTrack(**OPTIONS)
        first.step(detections(), frame(0))
        first.step(detections(PARKED[1], score=score), frame(0.2))
        second = ByteTrack(**OPTIONS)
        second.import_state(first.export_state())
        assert second.step(detections(PARKED[1], score=score), frame(0.4)).track_ids.tolist() == ids


def test_weak_objects_do_not_exhaust_the_fixed_capacity_of_firmware():
    tracks = ffi.new("edge_track[]", 1)
    tracker = ffi.new("edge_tracker *", (0.5, 0.1, 0.6, 0.2, SECOND, 2, 0, tracks, 0, 1))
    columns = ffi.new("double[]", PARKED[1]), ffi.new("double[]", [0.4]), ffi.new("int32_t[]", 1)
    for number in range(3):
        step = ffi.new("edge_tracker_frame *", (number * SECOND, SECOND, SECOND, 0, 1, *columns))
        assert lib.edge_tracker_step(tracker, step, ffi.new("int64_t[]", 1), *scratch(1024)) == 0


def test_a_car_that_grows_along_the_line_and_is_confirmed_on_it_counts():
    boxes = [(200 + 70 * step, 300 - 10 * step, 660 + 70 * step, 420) for step in range(6)]
    scores = [0.4, 0.45, 0.95, 0.95, 0.95, 0.95]
    script = [[("car", box, score)] for box, score in zip(boxes, scores, strict=True)]
    assert tracks_and_crossings(script) == (1, 1)
