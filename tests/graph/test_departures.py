"""An object that enters does not get the track of one that has left. One that stays keeps it."""

import numpy as np
import pytest

from edgesdk.graph.operators.bytetrack import ByteTrack
from tests.graph.scripted_tracks import SIZE, detected
from tests.graph.test_tracking import OPTIONS, SECOND, frame

FPS = 5
SIDES = {"car": (200, 90), "person": (60, 150)}
# In the object's own length per second. For a car, 0.3 is 5 km/h.
MOVERS = [("car", 0.15), ("car", 0.3), ("car", 1), ("person", 0.4), ("person", 1)]

pytestmark = pytest.mark.parametrize("edge", range(4), ids=["left", "top", "right", "bottom"])


def at(label, edge, inside, lane=0.0):
    """Returns a frame with an object that reaches *inside* times its length in from *edge*."""
    axis = edge % 2
    sides = np.array(SIDES[label])
    corner = 200.0 + lane * sides
    corner[axis] = (inside - 1) * sides[axis] if edge < 2 else SIZE[axis] - inside * sides[axis]
    return [(label, (*corner, *(corner + sides)))]


def move(label, edge, start, end, speed, lane=0.0):
    steps = round(abs(end - start) / speed * FPS)
    return [at(label, edge, inside, lane) for inside in np.linspace(start, end, steps + 1)]


def missed(frames):
    return [[]] * frames


def held(frames):
    """Returns frames that do not reach the tracker, as behind a closed motion gate."""
    return [None] * frames


def ids_in(*parts):
    """Plays the *parts* of a script in turn, and returns the track ids of each."""
    tracker = ByteTrack(**{**OPTIONS, "lost_ns": 2 * SECOND})
    rng = np.random.default_rng(1)
    found = [set() for _ in parts]
    frames = [(ids, objects) for ids, part in zip(found, parts, strict=True) for objects in part]
    for number, (ids, objects) in enumerate(frames):
        if objects is None:
            continue
        jittered = [(label, box + rng.normal(0, 1, 4)) for label, box in objects]
        ids.update(tracker.step(detected(jittered), frame(number / FPS)).track_ids.tolist())
    return found


@pytest.mark.parametrize(("label", "speed"), MOVERS)
@pytest.mark.parametrize(("pause", "lane"), [(8, 0.5), (3, 0.5), (2, 0.6)])
def test_an_object_that_enters_gets_a_new_track(edge, label, speed, pause, lane):
    leaving = move(label, edge, 2, 0.33, speed) + missed(pause)
    assert ids_in(leaving, move(label, edge, 0.33, 2, speed, lane)) == [{1}, {2}]


@pytest.mark.parametrize(("label", "speed"), MOVERS)
def test_an_object_that_enters_on_the_same_path_gets_a_new_track(edge, label, speed):
    out_and_in = round(2 * 0.33 / speed * FPS)
    leaving = move(label, edge, 2, 0.33, speed) + missed(out_and_in)
    assert ids_in(leaving, move(label, edge, 0.33, 2, speed)) == [{1}, {2}]


@pytest.mark.parametrize("pause", [missed(2), missed(6), held(14)], ids=["brief", "long", "gate"])
@pytest.mark.parametrize(
    ("last", "first", "lane"),
    [(0.5, 0.5, 0.25), (0.7, 0.7, 0.25), (0.5, 0.5, 0.5), (0.7, 0.7, 0.5), (0.7, 0.33, 0.5)],
)
def test_a_car_in_another_lane_is_new_however_much_was_in_view(edge, pause, last, first, lane):
    leaving = move("car", edge, 2, last, 0.3) + pause
    assert ids_in(leaving, move("car", edge, first, 2, 0.3, lane)) == [{1}, {2}]


@pytest.mark.parametrize("label", SIDES)
def test_an_object_that_leaves_in_held_frames_does_not_pass_its_track_on(edge, label):
    leaving = move(label, edge, 2, 0.5, 1) + held(7)
    assert ids_in(leaving, move(label, edge, 0.5, 2, 1)) == [{1}, {2}]


@pytest.mark.parametrize("pause", [missed(4), held(14)], ids=["missed", "gate"])
@pytest.mark.parametrize("inside", [0.5, 0.7])
def test_a_queueing_car_that_stops_unseen_keeps_its_track(edge, pause, inside):
    standing = [at("car", edge, inside - 0.03)] * 10
    assert ids_in(move("car", edge, 2, inside, 0.2) + pause + standing) == [{1}]


@pytest.mark.parametrize("label", SIDES)
def test_an_object_that_stands_behind_a_closed_gate_keeps_its_track(edge, label):
    standing = [at(label, edge, 0.5)]
    script = move(label, edge, 2, 0.5, 0.4) + standing * 10 + (held(49) + standing) * 3
    assert ids_in(script + move(label, edge, 0.5, 2, 0.4)) == [{1}]


def test_a_car_that_has_waited_at_the_border_does_not_pass_its_track_on(edge):
    leaving = [at("car", edge, 1)] * 30 + move("car", edge, 1, 0.33, 0.3) + missed(6)
    assert ids_in(leaving, move("car", edge, 0.33, 2, 0.3)) == [{1}, {2}]


@pytest.mark.parametrize(("label", "speed"), MOVERS)
def test_an_object_that_stands_half_outside_keeps_its_track(edge, label, speed):
    standing = [at(label, edge, 0.5)] * 8 + missed(5)
    assert ids_in(move(label, edge, 2, 0.5, speed) + standing * 3) == [{1}]


@pytest.mark.parametrize(("speed", "frames"), [(0.4, 0), (0.4, 2), (0.4, 3), (0.2, 5), (1, 0)])
def test_someone_who_steps_partly_out_and_back_keeps_their_track(edge, speed, frames):
    outwards = move("person", edge, 2, 0.5, speed)
    assert ids_in(outwards + missed(frames) + outwards[::-1]) == [{1}]


@pytest.mark.parametrize(("label", "speed"), [("car", 0.15), ("car", 0.3), ("person", 0.4)])
@pytest.mark.parametrize("frames", [1, 4])
def test_an_object_that_is_missed_on_its_way_out_keeps_its_track(edge, label, speed, frames):
    later = 0.9 - (frames + 1) * speed / FPS
    script = (
        move(label, edge, 2, 0.9, speed) + missed(frames) + move(label, edge, later, 0.3, speed)
    )
    assert ids_in(script) == [{1}]


def test_someone_who_is_missed_while_walking_along_the_border_keeps_their_track(edge):
    walk = [at("person", edge, 0.6, lane) for lane in np.arange(0, 2, 0.1)]
    assert ids_in(walk[:10] + missed(4) + walk[14:]) == [{1}]


@pytest.mark.parametrize("pause", [missed(4), held(14)], ids=["missed", "gate"])
def test_someone_who_sways_at_the_border_keeps_their_track_while_unseen(edge, pause):
    outwards = move("person", edge, 1, 0.8, 0.2)
    assert ids_in((outwards + pause + outwards[::-1]) * 3) == [{1}]


def test_a_car_that_is_missed_while_turning_out_of_the_frame_keeps_its_track(edge):
    curve = [at("car", edge, 0.7 - 0.06 * step, 0.07 * step) for step in range(3, 7)]
    assert ids_in(move("car", edge, 2, 0.7, 0.3) + missed(2) + curve) == [{1}]
