"""Beside large objects, the main stream is requested rarely, yet soon enough for a newcomer."""

import pytest

from edgesdk.graph.frames import FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.graph.regions import RegionPlanner
from edgesdk.graph.regions.layout import Layout, Target
from edgesdk.graph.regions.main_stream import MainStreamSchedule
from tests.graph.test_regions import HD, MODEL, frame_with, info_of, mock_detect, person

FPS = 5


def run(small_at, gop_frames, *, is_detectable=True):
    """Returns the frames that request the main stream, and those in which a small object is found.
    A large person walks all the time, and only the main stream shows the small objects."""
    planner = RegionPlanner("auto", MODEL, packs=True)
    requests = []
    sightings = []
    for number in range(25):
        objects = [person(100 + 20 * number, 400, 500)]
        image = frame_with(objects + small_at(number), HD).image[::3, ::3].copy()
        reduced = ReducedFrame(
            FrameView(image, "GRAY"), HD, lambda _: None, follows_keyframe=number % gop_frames == 0
        )
        plan = planner.plan(FrameView.of_reduced(reduced), info_of(number, HD, FPS))
        if reduced.lacks_detail(plan.finest_scale):
            requests.append(number)
            objects += small_at(number) if is_detectable else []

        detections = planner.finish(plan, [mock_detect(objects, box) for box, _ in plan.regions])
        if len(detections) > 1:
            sightings.append(number)
    return requests, sightings


@pytest.mark.parametrize("gop_frames", [10, 100])
@pytest.mark.parametrize("arrival", [7, 11])
@pytest.mark.parametrize(
    ("steps", "step_px"), [(2, 12), (100, 12), (100, 40)], ids=["stops", "walks", "cycles"]
)
def test_a_distant_newcomer_is_found_within_two_seconds_and_stays(
    gop_frames, arrival, steps, step_px
):
    def newcomer(number):
        left = 1700 - step_px * min(number - arrival, steps)
        return [person(left, 100, 70)] if number >= arrival else []

    _, sightings = run(newcomer, gop_frames)
    assert sightings[0] <= arrival + 2 * FPS
    assert sightings == list(range(sightings[0], 25))


def test_a_small_object_that_was_hidden_is_found_before_the_next_keyframe():
    def passing_behind_a_van(number):
        return [] if 7 <= number < 12 else [person(1700 - 12 * number, 100, 70)]

    _, sightings = run(passing_behind_a_van, 10)
    assert set(range(13, 25)) <= set(sightings)


def test_a_flat_object_that_was_lost_gets_the_main_stream():
    schedule = MainStreamSchedule(Layout((0, 0, *HD), MODEL))
    reduced = ReducedFrame(FrameView(frame_with([], (640, 360)).image, "GRAY"), HD, lambda _: None)
    walker = Target((100, 400, 300, 900), "object", 316)

    assert schedule.may_wait(reduced, [walker], [Target((900, 500, 950, 630), "object")], 0)
    assert not schedule.may_wait(reduced, [walker], [Target((900, 500, 1030, 550), "object")], 0)


def test_a_waiting_search_does_not_grow_with_scattered_motion():
    schedule = MainStreamSchedule(Layout((0, 0, *HD), MODEL))
    reduced = ReducedFrame(FrameView(frame_with([], (640, 360)).image, "GRAY"), HD, lambda _: None)
    schedule.postpone(reduced, [Target((900, 500, 940, 540), "motion")], 0)
    for _ in range(9):
        schedule.follow([(left, 500, left + 40, 540) for left in range(0, 1800, 60)])

    (search,) = schedule.take_searches()
    assert search.box[2] - search.box[0] <= 120


def test_a_twig_is_examined_in_the_main_stream_only_after_keyframes():
    def twig(number):
        return [person(1700 + 10 * (number % 3), 100, 50)]

    requests, _ = run(twig, 10, is_detectable=False)
    assert {0, 10} <= set(requests) <= {0, 10, 20}
