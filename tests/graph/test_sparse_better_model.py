"""An object that only a better model detects is counted, although that model gets few frames."""

import numpy as np
import pytest

from edgesdk.graph.frames import FrameView
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import Dwell, TrackCount
from edgesdk.graph.regions import RegionPlanner
from edgesdk.graph.regions.layout import contains
from tests.graph.scripted_tracks import detected, glide, line_at, rectangle, zone_at
from tests.graph.test_tracking import OPTIONS, frame

STANDING = 600, 200, 720, 560
ZONE = 400, 400, 900, 700


def play(counter, script, ranks, cheap_score=0.0):
    """Returns the counter's fields at 5 FPS. The model of rank 0 gives every box *cheap_score*."""
    tracker = ByteTrack(**OPTIONS)
    fields = []
    for number, (objects, rank) in enumerate(zip([[], *script], [0, *ranks], strict=False)):
        if rank == 0:
            objects = [(label, box, cheap_score) for label, box in objects]
        info = frame(number / 5)
        tracks = tracker.step(detected(objects), info, rank)
        fields.append(counter.step(tracks, info, tracker.context).fields)
    return fields[1:]


def one_in(period, frames=100):
    return [int(number % period == 0) for number in range(frames)]


def standing(seconds):
    return glide("person", (0, STANDING), (seconds, STANDING))


@pytest.mark.parametrize("cheap_score", [0, 0.15, 0.4])
@pytest.mark.parametrize("period", [3, 5])
def test_a_car_that_it_detects_three_times_is_counted(period, cheap_score):
    seconds = 3 * period / 5
    script = glide("car", (0, (100, 300, 340, 400)), (seconds, (1000, 300, 1240, 400)))
    assert play(line_at(x=640), script, one_in(period), cheap_score)[-1]["in"] == 1
    assert play(TrackCount(), script, one_in(period), cheap_score)[-1]["total"] == 1


@pytest.mark.parametrize("cheap_score", [0, 0.15])
@pytest.mark.parametrize("period", [3, 5])
def test_a_standing_person_stays_between_its_frames(period, cheap_score):
    dwell = Dwell(polygon=rectangle(*ZONE), anchor="bottom", confirm=2)
    for counter in zone_at(*ZONE), TrackCount(), dwell:
        fields = play(counter, standing(8), one_in(period), cheap_score)
        assert {each["now"] for each in fields[period:]} == {1}


@pytest.mark.parametrize(
    ("script", "ranks", "cheap_score", "frames"),
    [
        (standing(4) + [[]] * 20, one_in(5), 0, 5),
        (standing(8), one_in(5, 20) + [0] * 20, 0, 6),
        (standing(4) + [[]] * 20, one_in(5), 0.8, 1),
    ],
    ids=["the person leaves", "the better model goes away", "both models detect them"],
)
def test_a_zone_empties_in_time(script, ranks, cheap_score, frames):
    occupants = [each["now"] for each in play(zone_at(*ZONE), script, ranks, cheap_score)]
    assert occupants[19] == 1
    assert not any(occupants[20 + frames :])


def test_a_gates_rare_frames_do_not_prolong_the_wait_for_the_better_model():
    tracker = ByteTrack(**OPTIONS)
    for number, objects in enumerate(standing(4)):
        tracker.step(detected(objects), frame(number / 5), 1)
    for seconds, awaited in [(4, {1}), (14, set()), (24, set())]:
        tracker.step(detected([]), frame(seconds))
        assert tracker.context.unobserved_ids == awaited


def test_an_object_that_stops_keeps_a_region_until_the_better_model_has_examined_it():
    planner = RegionPlanner("auto", (416, 416))
    for number, rank in enumerate(one_in(5, 21)):
        left = 600 + 8 * min(number, 5)
        box = left, 300, left + 40, 400
        image = np.zeros((720, 1280, 3), np.uint8)
        image[300:400, left : left + 40] = 255
        plan = planner.plan(FrameView(image), frame(number / 5))
        plan = plan._replace(is_for_better_model=bool(rank and plan.regions))

        finds = [rank and contains(region.box, box) for region in plan.regions]
        detections = planner.finish(plan, [detected([("person", box)] * n) for n in finds])
        assert len(detections) == 1 or not rank
