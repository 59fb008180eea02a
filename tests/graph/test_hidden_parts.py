"""A box that an obstacle or the frame cuts short does not move its object. Real motion does."""

from dataclasses import replace

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import Dwell
from edgesdk.graph.operators.rotation import rotated_context, rotated_detections
from edgesdk.graph.operators.speed import Speed
from tests.graph.scripted_tracks import counted, detected, glide, line_at, play, rectangle, zone_at
from tests.graph.test_tracking import OPTIONS, SECOND, frame

CAR = 460, 280, 820, 480
ROOF = 460, 280, 820, 400
REAR = 700, 280, 820, 480
STANDING = 600, 200, 720, 560


def covered_car(part, ramp_s=0.01, fps=5):
    keyframes = (0, CAR), (3, CAR), (3 + ramp_s, part), (8, part), (8 + ramp_s, CAR), (11, CAR)
    return glide("car", *keyframes, fps=fps)


def walker(seconds, top=200, bottom=560):
    return 100 + 160 * seconds, top, 220 + 160 * seconds, bottom


def speeds(script, scale=0.01, fps=5):
    values = play(Speed(scale=scale, over_ns=SECOND, name="speed"), script, fps)
    return [speed for value in values for speed in value.attributes["speed"] if speed is not None]


@pytest.mark.parametrize("fps", [2, 10])
@pytest.mark.parametrize("ramp_s", [0.01, 1.5])
def test_a_parked_car_that_is_covered_crosses_no_line(ramp_s, fps):
    assert counted(line_at(y=430), covered_car(ROOF, ramp_s, fps), fps=fps) == []
    assert counted(line_at(x=700), covered_car(REAR, ramp_s, fps), fps=fps) == []


def test_a_parked_car_that_is_covered_stays_in_its_bay_and_has_no_speed():
    script = covered_car(ROOF)
    bay = 400, 430, 900, 520
    assert {value.fields["now"] for value in play(zone_at(*bay), script)[2:]} == {1}
    dwell = Dwell(polygon=rectangle(*bay), anchor="bottom", confirm=2)
    assert play(dwell, script)[-1].fields["max"] > 10
    assert max(speeds(script)) < 0.1


@pytest.mark.parametrize("top", [200, 0], ids=["in view", "head out of view"])
def test_a_person_behind_a_table_crosses_only_the_line_on_their_way(top):
    bottoms = [560] * 10 + [380] * 10 + [560] * 10
    script = [[("person", walker(n / 5, top, bottom))] for n, bottom in enumerate(bottoms)]
    assert counted(line_at(y=470), script) == []
    assert counted(line_at(x=640), script) == ["person"]


def test_a_person_who_is_first_seen_behind_a_table_crosses_nothing_by_coming_out():
    bottoms = [400] * 10 + [560] * 10
    script = [[("person", walker(n / 5, bottom=bottom))] for n, bottom in enumerate(bottoms)]
    assert counted(line_at(y=470), script) == []


@pytest.mark.parametrize("bottom", [560, 440], ids=["in view", "behind a table"])
def test_a_person_who_sits_down_stays_in_place(bottom):
    upright = 600, 200, 720, bottom
    seated = 590, 310, 735, bottom
    keyframes = (0, STANDING), (2, STANDING), (2.1, upright), (3, upright), (4, seated), (8, seated)
    values = play(zone_at(500, 520, 800, 600), glide("person", *keyframes))
    assert {value.fields["now"] for value in values[2:]} == {1}


@pytest.mark.parametrize("seated_top", [300, 360], ids=["sitting", "crouching"])
def test_a_person_who_ducks_sideways_behind_a_desk_stays_on_the_floor(seated_top):
    beside = 440, 200, 560, 560
    behind = 600, seated_top, 720, 450
    keyframes = (0, beside), (2, beside), (2.8, behind), (8, behind)
    values = play(zone_at(400, 520, 800, 600), glide("person", *keyframes))
    assert {value.fields["now"] for value in values[2:]} == {1}


def test_a_car_that_stops_partly_behind_a_wall_does_not_reach_the_line():
    lefts = [*range(100, 540, 40), 530, 550, *[560] * 15]
    script = [[("car", (left, 300, min(left + 360, 760), 450))] for left in lefts]
    assert counted(line_at(x=780), script) == []
    assert speeds(script)[-1] < 0.1


@pytest.mark.parametrize("camera_metres", [1.2, 1.7, 3])
def test_a_person_who_stands_and_then_recedes_is_counted_in_time(camera_metres):
    distances = [3] * 20 + [3 + 0.25 * step for step in range(20)]
    outline = np.array([-0.3, camera_metres - 1.7, 0.3, camera_metres])
    boxes = [outline * 500 / distance + (640, 150, 640, 150) for distance in distances]
    values = play(line_at(y=boxes[24][3]), [[("person", box)] for box in boxes])
    assert [value.fields["out"] for value in (values[24], values[27], values[-1])] == [0, 1, 1]


def test_a_person_who_stands_under_a_lintel_and_walks_away_is_counted():
    script = glide("person", (0, STANDING), (4, STANDING), (6, (600, 200, 720, 300)))
    assert counted(line_at(y=440), script) == ["person"]


def test_a_counter_uses_the_boxes_of_a_custom_operator():
    def raised(tracks):
        return replace(tracks, boxes=tracks.boxes - np.float32([0, 100, 0, 100]))

    assert counted(zone_at(400, 350, 900, 410), [[("car", CAR)]] * 5, between=raised) == ["car"]


def test_the_whole_box_survives_a_migration_and_a_rotation():
    first = ByteTrack(**OPTIONS)
    for number, box in enumerate([CAR] * 15 + [ROOF] * 5):
        first.step(detected([("car", box)]), frame(number / 5))
    second = ByteTrack(**OPTIONS)
    second.import_state(first.export_state())
    tracks = second.step(detected([("car", ROOF)]), frame(4))
    assert tracks.boxes.tolist() == [list(ROOF)]

    context = rotated_context(second.context, frame(4), 180)
    (estimate,) = context.estimates_of(rotated_detections(tracks, frame(4), 180))
    assert estimate.box == pytest.approx([460, 240, 820, 440])


@pytest.mark.parametrize(
    ("first", "last"),
    [
        ((-650, 300, 100, 500), (1150, 300, 1900, 500)),
        ((-1300, 300, 100, 500), (1100, 300, 2500, 500)),
        ((500, -300, 700, 100), (500, 600, 700, 1000)),
        ((500, 600, 700, 1000), (500, -300, 700, 100)),
    ],
    ids=["across", "longer than the view", "down", "up"],
)
def test_the_speed_is_right_while_a_bus_enters_and_leaves(first, last):
    true_speed = 0.01 * np.abs(np.subtract(last, first)).max() / 5
    measured = speeds(glide("bus", (0, first), (5, last)))
    assert len(measured) > 12
    assert measured == pytest.approx([true_speed] * len(measured), rel=0.1)


def test_a_homography_gives_no_speed_to_a_car_that_leaves_at_the_lower_edge():
    corners = [(0, 0), (1, 0), (1, 1), (0, 1)]
    plane = edge.ground_plane(image=corners, metres=np.multiply(corners, (12.8, 7.2)).tolist())
    script = [[("car", (500, top, 700, top + 300))] for top in range(50, 650, 50)]
    assert speeds(script, plane) == pytest.approx([2.5] * 5)


def test_a_car_that_turns_away_into_a_bay_is_placed_there():
    side_on = 100, 260, 580, 450
    turning = 440, 232, 726, 402
    parked = 578, 216, 704, 348
    keyframes = (0, (20, 260, 500, 450)), (0.4, side_on), (1.6, turning), (2.5, parked), (8, parked)
    values = play(zone_at(600, 300, 680, 370), glide("car", *keyframes))
    assert {value.fields["now"] for value in values[16:]} == {1}


def test_the_speed_is_right_while_a_car_comes_out_from_behind_a_wall():
    script = [[("car", (max(right - 360, 300), 300, right, 420))] for right in range(420, 1000, 40)]
    assert speeds(script) == pytest.approx([2.0] * 12)


def test_the_growth_of_an_approaching_car_does_not_change_its_speed():
    plane = (4 * 1280, 0, -4 * 640), (0, 0, 4000), (0, 720, -120)  # of a camera at 4 m
    outline = np.array([-900, 2500, 900, 4000])
    script = [[("car", np.add(outline / metres, (640, 120) * 2))] for metres in range(30, 7, -2)]
    assert speeds(script, plane)[-4:] == pytest.approx([10] * 4, rel=0.01)


@pytest.mark.parametrize("fps", [2, 5, 10])
@pytest.mark.parametrize("seconds", [0.2, 0.6, 1.5])
@pytest.mark.parametrize("top", [290, 330], ids=["chair", "low seat"])
def test_a_person_who_sits_down_at_a_table_that_then_hides_their_legs_stays(top, seconds, fps):
    seated = 600, top, 720, 440
    keyframes = (0, STANDING), (2, STANDING), (2 + seconds, seated), (6, seated)
    script = glide("person", *keyframes, fps=fps)
    assert play(zone_at(500, 520, 800, 600), script, fps)[-1].fields["now"] == 1
    assert counted(line_at(y=520), script, fps=fps) == []


@pytest.mark.parametrize("step", [6, 10, -10, 30])
def test_a_parked_car_behind_creeping_vans_crosses_no_line(step):
    script = [[("car", CAR)]] * 15
    for van_left in [*range(-200, 900, abs(step))][:: np.sign(step)] * 2:
        left, top, right, bottom = CAR
        van_right = van_left + 600
        if van_left <= left < van_right:
            left = van_right
        if van_left < right <= van_right:
            right = van_left
        script.append([("car", (left, top, right, bottom))] if right - left > 100 else [])
    assert counted(line_at(x=576), script) == counted(line_at(x=704), script) == []


@pytest.mark.parametrize("first", range(1, 6))
def test_a_standing_box_that_reaches_into_a_zone_for_single_frames_is_not_counted(first):
    script = [[("person", (570, 180, 630, 400 if n % 6 == first else 330))] for n in range(20)]
    assert counted(zone_at(500, 360, 800, 600), script) == []


@pytest.mark.parametrize("direction", [1, -1], ids=["approaching", "receding"])
@pytest.mark.parametrize(("speed", "height"), [(6, 2.5), (14, 1.5)], ids=["slow van", "car"])
def test_a_speed_along_a_road_is_right_or_null_at_the_lower_edge(speed, height, direction):
    def pixel(across, away, up=0):
        return 640 + 1400 * across / away, 40 + 1400 * (6 - up) / away

    corners = [(-3, 40), (3, 40), (3, 14), (-3, 14)]
    image = [np.divide(pixel(*corner), (1280, 720)).tolist() for corner in corners]
    script = []
    for away in np.arange(32, 8, -speed / 10)[::direction]:
        box = pixel(-0.9, away)[0], pixel(0, away + 4.5, height)[1], *pixel(0.9, away)
        script.append([("car", box)])

    measured = speeds(script, edge.ground_plane(image=image, metres=corners), fps=10)
    assert len(measured) >= 8
    assert measured == pytest.approx([speed] * len(measured), rel=0.1)


def test_a_car_that_drives_along_the_lower_edge_has_a_speed():
    corners = [(0, 0), (1, 0), (1, 1), (0, 1)]
    plane = edge.ground_plane(image=corners, metres=np.multiply(corners, (12.8, 7.2)).tolist())
    script = glide("car", (0, (50, 560, 400, 740)), (2, (850, 560, 1200, 740)))
    assert speeds(script, plane) == pytest.approx([4] * 7, rel=0.1)


def test_a_person_who_leans_on_a_counter_stays_in_place():
    leaning = 600, 240, 720, 450
    script = glide("person", (0, STANDING), (2, STANDING), (2.6, leaning), (6, leaning))
    assert play(zone_at(500, 520, 800, 600), script)[-1].fields["now"] == 1
