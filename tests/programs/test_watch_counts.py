"""The counts of ``watch`` in scenes where they can go wrong, with a mock detector."""

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.programs import watch
from edgesdk.testing import ScriptedDetector

WIDTH, HEIGHT = 320, 180
MIDDLE = [(0.5, 1), (0.5, 0)]  # left to right is in
WHOLE = [(0, 0), (1, 0), (1, 1), (0, 1)]
WORLD = cv2.resize(np.random.default_rng(1).integers(0, 160, (30, 140, 3), np.uint8), (840, 180))


def draw(objects, offset=0):
    image = WORLD[:, offset : offset + WIDTH].copy()
    for _, box, *_ in objects:
        x1, y1, x2, y2 = (max(0, round(coordinate)) for coordinate in box)
        image[y1:y2, x1:x2] = 250
    return image


def visible(objects):
    """Clips boxes to the frame, and leaves out those that are mostly outside it."""
    return [
        (label, (max(x1, 0), y1, min(x2, WIDTH), y2), *score)
        for label, (x1, y1, x2, y2), *score in objects
        if min(x2, WIDTH) - max(x1, 0) > (x2 - x1) / 3
    ]


def play(script, images=None, fps=5, **params):
    app = watch.with_params(classes=["person", "car"], fps=fps, lines={"line": MIDDLE}, **params)
    app = ScriptedDetector(map(visible, script)).replace_in(app)
    return list(edge.run(app, images or map(draw, script), fps=fps, progress=False))


def totals(results):
    line = results[-1]["line"].fields
    return results[-1]["objects"].fields["total"], line["in"], line["out"]


def car(x, y=100):
    return "car", (x, y, x + 40, y + 16)


@pytest.mark.parametrize(("fps", "lengths_per_frame"), [(5, 1.4), (2, 2), (1, 2)])
def test_cars_count_although_their_boxes_never_overlap(fps, lengths_per_frame):
    script = [[]] * 3
    for start in (-60, -45, -30):
        script += [[car(x)] for x in range(start, WIDTH, round(40 * lengths_per_frame))] + [[]] * 4
    assert totals(play(script, fps=fps)) == (3, 3, 0)


def test_a_crossing_counts_with_one_frame_on_each_side():
    results = play([[], [], [car(115)], [car(165)], [], []])
    assert totals(results) == (1, 1, 0)
    crossings = [(r.index, r["line"].fields["crossings"]) for r in results]
    expected = [{"track_id": 1, "label": "car", "direction": "in", "origin": None}]
    assert [pair for pair in crossings if pair[1]] == [(3, expected)]


def person(x, score=0.85):
    return "person", (x, 60, x + 24, 130), score


def test_weak_detections_continue_a_track_and_start_none():
    coat = "person", (290, 5, 305, 40), 0.3
    walk = [[coat, person(x, 0.3 if 80 < x < 220 else 0.85)] for x in range(0, 280, 8)]
    assert totals(play([[coat]] * 5 + walk)) == (1, 1, 0)


def test_a_track_does_not_stay_on_a_weak_false_detection():
    walk = [[person(x)] for x in range(100, 200, 8)]
    script = walk + [[person(210, 0.3)]] * 170
    results = play(script, zones={"room": WHOLE})
    assert results[len(walk) + 2]["room"].fields["now"] == 1
    assert results[-1]["room"].fields["now"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("missed_frame", [0, 1, 59])
def test_a_parked_car_stays_in_its_zone_behind_the_gate(missed_frame):
    scene = [[car(100)]] * 130
    script = [[] if frame == missed_frame else objects for frame, objects in enumerate(scene)]
    results = play(script, map(draw, scene), zones={"drive": WHOLE})
    assert missed_frame in [result.index for result in results]
    assert len(results) < 20
    assert {r["drive"].fields["now"] for r in results if r.index > 1} == {1}
    assert results[-1]["drive"].fields["total"] == 1


OFFSETS = [0] * 10 + [*range(0, 320, 10)] + [320] * 25
PARKED = [[car(x - offset) for x in range(20, 620, 80)] for offset in OFFSETS]


def test_a_pan_counts_nothing_and_is_reported(caplog):
    script = [list(objects) for objects in PARKED]
    for objects, x in zip(script[-15:], range(0, 300, 20), strict=True):
        objects.append(car(x, y=150))
    results = play(script, map(draw, script, OFFSETS), zones={"yard": WHOLE})
    assert totals(results) == (4 + 1, 1, 0)
    assert results[-1]["yard"].fields["total"] == 4 + 1
    assert caplog.text.count("counting is suspended") == 1


DRIFT = [abs(number % 32 - 16) // 2 for number in range(70)]


def test_a_drifting_view_counts_walkers_but_not_a_car_that_is_parked_on_the_line(caplog):
    script = []
    for number, offset in enumerate(DRIFT):
        lefts = [8 * (number - 9 * walker) for walker in range(1, 5)]
        walkers = [("person", (x, 20, x + 16, 70)) for x in lefts if 60 < x < 260]
        script.append([("car", (124 - offset, 110, 204 - offset, 175)), *walkers])

    door = [(0.5, 0), (1, 0), (1, 0.5), (0.5, 0.5)]
    results = play(script, map(draw, script, DRIFT), zones={"door": door, "yard": WHOLE})
    assert "the whole view moves" in caplog.text
    assert totals(results)[1:] == (4, 0)
    assert results[-1]["door"].fields["total"] == 4
    assert results[-1]["yard"].fields["total"] == 4 + 1


def test_the_same_boxes_count_before_a_still_background_or_with_a_moving_camera():
    assert totals(play(PARKED)) == (8, 0, 4)
    assert totals(play(PARKED, map(draw, PARKED, OFFSETS), moving_camera=True)) == (8, 0, 4)


def test_speed_gets_the_whole_box_of_a_covered_car_through_a_filter():
    @edge.app
    def street(camera: edge.Camera):
        return camera.detect("any").track().filter(classes=["car"]).speed(scale=0.05)

    script = [[("car", (100, 60, 220, bottom))] for bottom in [130] * 8 + [100] * 4]
    app = ScriptedDetector(script).replace_in(street)
    *_, last = edge.run(app, map(draw, script), fps=5, progress=False)
    assert last["output"].attributes["speed"] == (0,)
