"""Beside a large object, small ones get the main stream as soon as they move."""

import pytest

from edgesdk.graph.frames import FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.graph.regions import RegionPlanner
from tests.graph.test_regions import HD, MODEL, frame_with, info_of, mock_detect, person

FPS = 5


def run(small_at):
    """Returns the frames that request the main stream, and those in which a small object is found.
    A large person walks all the time, and only the main stream shows the small objects."""
    planner = RegionPlanner("auto", MODEL, packs=True)
    requests = []
    sightings = []
    for number in range(20):
        objects = [person(100 + 20 * number, 400, 500)]
        image = frame_with(objects + small_at(number), HD).image[::3, ::3].copy()
        reduced = ReducedFrame(FrameView(image, "GRAY"), HD, lambda _: None)
        plan = planner.plan(FrameView.of_reduced(reduced), info_of(number, HD, FPS))
        if reduced.lacks_detail(plan.finest_scale):
            requests.append(number)
            objects += small_at(number)

        detections = planner.finish(plan, [mock_detect(objects, box) for box, _ in plan.regions])
        if len(detections) > 1:
            sightings.append(number)
    return requests, sightings


@pytest.mark.parametrize(
    ("steps", "step_px"), [(2, 12), (100, 12), (100, 40)], ids=["stops", "walks", "cycles"]
)
def test_a_distant_newcomer_is_found_at_once_and_stays(steps, step_px):
    def newcomer(number):
        left = 1700 - step_px * min(number - 7, steps)
        return [person(left, 100, 70)] if number >= 7 else []

    _, sightings = run(newcomer)
    assert sightings == list(range(7, 20))


def test_a_small_object_that_was_hidden_is_found_again():
    def passing_behind_a_van(number):
        return [] if 7 <= number < 12 else [person(1700 - 12 * number, 100, 70)]

    _, sightings = run(passing_behind_a_van)
    assert set(range(13, 20)) <= set(sightings)


def test_a_large_object_needs_no_main_stream_after_the_first_search():
    requests, _ = run(lambda _: [])
    assert requests == [0]
