"""Events, occupancy and failures, from the results of a real pipeline with a scripted detector."""

from types import SimpleNamespace

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.graph.frames import FrameInfo
from edgesdk.integrations.home_assistant.activity import ActivityTracker
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.failing_streams import FailureTracker
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.delivery.results import FrameResult, record
from edgesdk.testing import ScriptedDetector
from tests.waiting import PATIENCE

LEFT = [(0, 0), (0.5, 0), (0.5, 1), (0, 1)]
PERSON, CAR = ("person", (20, 40, 60, 140)), ("car", (200, 100, 300, 160))


@edge.app
def porch(camera: edge.Camera):
    return {"porch": camera.detect("any").track().zone_count(polygon=LEFT)}


@edge.app
def waiting(camera: edge.Camera):
    return {"porch": camera.detect("any").track().dwell(polygon=LEFT)}


@edge.app
def gate(camera: edge.Camera):
    return {"gate": camera.detect("any").track().line_count(line=[(0.5, 1), (0.5, 0)])}


@edge.app
def road(camera: edge.Camera):
    tracks = camera.detect("any").track()
    ground = [(0, 0, 0, 0), (1, 0, 32, 0), (1, 1, 32, 24), (0, 1, 0, 24)]
    return {
        "west": tracks.line_count(line=[(0.4, 1), (0.4, 0)], ground=ground),
        "east": tracks.line_count(line=[(0.6, 1), (0.6, 0)], ground=ground),
    }


def car_at(speed):
    """Returns the frames of a car on that road, whose *speed* is in metres per second."""
    return [[("car", (x, 100, x + 80, 150))] for x in range(5, 240, speed)]


@edge.app
def peak(camera: edge.Camera):
    cars = camera.detect("any").track().filter(classes=["car"])
    return cars.count().window(seconds=60, field="now")


@pytest.fixture
def watched(tmp_path):
    """Runs applications on a script, and returns an activity with a mock clock, and whether the
    zone was occupied after each result."""

    def run(script, *apps, seconds_per_frame=0.1, images=None):
        clock, occupied = SimpleNamespace(now=0.0), []
        activity = ActivityTracker(lambda camera: False, lambda: clock.now)
        detector, video = ScriptedDetector(script), tmp_path / "door.avi"
        writer = cv2.VideoWriter(str(video), cv2.VideoWriter.fourcc(*"MJPG"), 10, (320, 240))
        for frame in images or detector.frames(320, 240):
            writer.write(frame)
        writer.release()

        def on_result(result):
            clock.now += seconds_per_frame
            activity.on_result(result)
            occupied.append(activity.is_occupied(f"door {apps[0].name}{zone}"))

        zone = "" if apps[0].name == "porch" else " porch"
        config = Config(node=NodeConfig(state=str(tmp_path), cache=str(tmp_path)))
        scripted = [detector.replace_in(app) for app in apps]
        node = Node(scripted, {"door": f"{video}?pace=fast"}, config=config)
        node.result_store.listeners.append(on_result)
        with node:
            assert node.wait(PATIENCE)
        return SimpleNamespace(activity=activity, clock=clock, occupied=occupied)

    return run


def events_of(run, *attributes):
    return [
        tuple(event[name] for name in attributes)
        for _, event in run.activity.take_events(["door"])[1]
    ]


@pytest.mark.parametrize("apps", [(porch,), (waiting,), (porch, waiting)])
def test_each_object_has_one_event_of_each_type(watched, apps):
    run = watched([[PERSON, CAR]] * 8 + [[CAR]] + [[PERSON, CAR]] * 8, *apps)
    assert sorted(events_of(run, "event_type", "class", "zone")) == [
        ("appeared", "car", None),
        ("appeared", "person", None),
        ("entered", "person", "porch"),
    ]
    assert events_of(run) == []


@edge.operator(version=1)
def every_car(tracks: edge.Detections) -> list[edge.Event]:
    return [edge.Event("car seen", [track], {"lane": 2}) for track in tracks.track_ids]


@edge.app
def reporting(camera: edge.Camera):
    return {"sights": camera.detect("any").track().apply(every_car)}


def test_each_own_event_is_sent_with_its_fields(watched):
    events = events_of(watched([[CAR]] * 4, reporting), "event_type", "class", "output", "fields")
    assert events == [("reported", "car seen", "sights", {"lane": 2})] * 4


def test_a_slow_pan_reports_a_walker_but_not_the_parked_car_that_it_shows(watched):
    world = cv2.resize(np.random.default_rng(1).integers(0, 160, (40, 70, 3), np.uint8), (420, 240))
    offsets = [0] * 12 + [*range(30)]
    script = [[] for _ in offsets]
    for step in range(20):
        walker = "person", (250 - 10 * step, 40, 290 - 10 * step, 140)
        script[22 + step] = [walker, ("car", (60 - step, 170, 160 - step, 230))]

    run = watched(script, porch, images=[world[:, offset : offset + 320] for offset in offsets])
    assert events_of(run, "event_type", "class") == [("appeared", "person"), ("entered", "person")]


def test_a_rider_enters_and_crosses_with_the_bicycle_so_that_no_alarm_is_lost(watched):
    script = []
    for x in range(220, 20, -10):
        script.append([("bicycle", (x, 125, x + 85, 180)), ("person", (x + 20, 80, x + 62, 166))])
    events = events_of(watched(script, porch, gate), "class", "event_type", "track_id")
    of_rider = sorted(event[1:] for event in events if event[0] == "person")
    assert of_rider == [("appeared", 2), ("crossed", 2), ("entered", 2)]


def test_each_crossing_has_its_direction(watched):
    there = [[("person", (x, 40, x + 60, 140))] for x in range(60, 220, 5)]
    run = watched(there + there[::-1], gate)
    assert events_of(run, "event_type", "line", "direction") == [
        ("appeared", None, None),
        ("crossed", "gate", "in"),
        ("crossed", "gate", "out"),
    ]


def test_objects_that_cross_both_ways_in_one_frame_have_their_directions(watched):
    script = [
        [("person", (x, 10, x + 60, 110)), ("car", (260 - x, 150, 320 - x, 200))]
        for x in range(60, 220, 5)
    ]
    events = events_of(watched(script, gate), "event_type", "class", "direction")
    assert events[2:] == [("crossed", "person", "in"), ("crossed", "car", "out")]


def test_a_crossing_has_its_origin_and_speed_and_sets_the_sensor(watched):
    run = watched(car_at(10), road)
    *_, first, second = events_of(run, "line", "origin", "speed", "speed_unit")
    assert first[:2] == ("west", None)
    assert second == ("east", "west", pytest.approx(36, abs=1), "km/h")
    assert run.activity.measure("door road east last speed") == second[2]


@pytest.mark.slow
def test_the_longest_stay_outlasts_a_missed_detection(watched):
    run = watched([[PERSON]] * 320 + [[]] * 5, porch)
    assert run.activity.measure("door porch longest stay") == 30
    assert run.activity.measure("door porch last stay") is None
    run.clock.now += 3
    assert run.activity.measure("door porch longest stay") == 0


def test_the_last_stay_is_that_of_an_exit(watched):
    run = watched([[]] * 5 + [[PERSON]] * 12 + [[]] * 30, porch)
    assert run.activity.measure("door porch last stay") == pytest.approx(1.2, abs=0.25)


def test_events_are_of_the_tracks_behind_an_output(watched):
    assert events_of(watched([[PERSON, CAR]] * 5, peak), "class") == [("car",)]


def test_events_expire_during_an_outage(watched):
    run = watched([[PERSON]] * 5, porch)
    run.clock.now += 31
    assert events_of(run) == []


@pytest.mark.slow
@pytest.mark.parametrize("app", [porch, waiting])
@pytest.mark.parametrize("seconds_per_frame", [0.1, 10])
def test_a_missed_detection_leaves_the_zone_occupied(watched, app, seconds_per_frame):
    script = [[]] + [[PERSON]] * 8 + [[]] + [[PERSON]] * 3 + [[]] * 35
    occupied = watched(script, app, seconds_per_frame=seconds_per_frame).occupied
    assert not occupied[0]
    assert all(occupied[8:14])
    assert not occupied[-1]


@pytest.mark.parametrize(("empty_frames", "seconds"), [(1, 60), (2, 3)])
def test_a_zone_empties_while_a_gate_holds_the_frames(watched, empty_frames, seconds):
    run = watched([[PERSON]] * 8 + [[]] * empty_frames, porch)
    run.clock.now += seconds - 1
    assert run.activity.is_occupied("door porch")
    run.clock.now += 2
    assert not run.activity.is_occupied("door porch")


def test_only_a_lasting_loss_of_all_frames_is_a_failure():
    tracker = FailureTracker()
    info = FrameInfo(1, 1, 0, 0, 320, 240)
    failed = FrameResult(record("porch", "door", info, End("failed", "no device")), None, ())
    for _ in range(50):
        tracker.note(failed, 0.0)
    assert tracker.failures() == {}
    tracker.note(failed, 10.0)
    assert "no device" in tracker.failures()["porch", "door"]
