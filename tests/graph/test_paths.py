"""What became of each track at a line or a zone, and the advice that follows for a line."""

import logging
import re
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph.counting.outcomes import line_outcomes, zone_outcomes
from edgesdk.graph.counting.paths import PathRecorder, TrailFrame, counted_paths
from edgesdk.graph.counting.placement import line_advice
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.programs import watch
from edgesdk.testing import ScriptedDetector
from tests.graph.scripted_tracks import SIZE, detected, line_at, rectangle, zone_at
from tests.graph.test_tracking import OPTIONS, frame

PAUSE = [[]] * 10


def walk(start, end, label="person", size=(60, 160), step=25):
    """Returns the frames of an object whose anchor goes from *start* to *end*, in pixels."""
    points = np.linspace(start, end, round(np.hypot(*np.subtract(end, start)) / step) + 1)
    return [
        [(label, (x - size[0] / 2, y - size[1], x + size[0] / 2, y))] for x, y in points
    ] + PAUSE


def trail_of(script, **context):
    tracker = ByteTrack(**OPTIONS)
    trail = []
    for number, objects in enumerate([[], *script]):
        info = replace(frame(number / 5), capture_utc_ns=number * 200_000_000)
        tracks = tracker.step(detected(objects), info)
        trail.append(TrailFrame(info, tracks, tracker.context._replace(**context)))
    return trail


def ends(*, x=None, y=None):
    return np.divide([(x, 720), (x, 0)] if y is None else [(0, y), (1280, y)], SIZE).tolist()


def advice(script, **place):
    return line_advice(counted_paths(trail_of(script), partial(line_at, **place)), ends(**place))


@pytest.mark.parametrize(
    ("start", "end", "context", "causes"),
    [
        (300, 900, {}, [("counted", "in")]),
        (700, 1100, {}, [("began beyond", "in")]),
        (1100, 700, {}, [("ended before", "out")]),
        (300, 900, {"view_moves": True}, [("view moved", "in")]),
    ],
)
def test_each_track_has_its_cause_at_a_line(start, end, context, causes):
    trail = trail_of(walk((start, 400), (end, 400)), **context)
    (path,) = counted_paths(trail, partial(line_at, x=640))
    assert [outcome[:2] for outcome in line_outcomes(path, ends(x=640))] == causes


def test_a_track_along_a_line_or_beside_its_end_is_told_apart():
    (along,) = counted_paths(trail_of(walk((500, 200), (500, 700))))
    (beside,) = counted_paths(trail_of(walk((300, 600), (900, 600))))
    assert line_outcomes(along, ends(x=640)) == []
    assert [one.cause for one in line_outcomes(beside, [[0.5, 0.1], [0.5, 0.5]])] == [
        "passed beside"
    ]


@pytest.mark.parametrize(
    ("end", "cause"), [(900, "counted"), (550, "ended before"), (625, "not confirmed")]
)
def test_each_track_has_its_cause_at_a_zone(end, cause):
    box = 610, 200, 1000, 600
    (path,) = counted_paths(trail_of(walk((300, 400), (end, 400))), partial(zone_at, *box))
    assert [outcome.cause for outcome in zone_outcomes(path, rectangle(*box))] == [cause]


@pytest.mark.parametrize(
    ("start", "end", "place", "words"),
    [
        ((600, 60), (600, 600), {"y": 36}, "top edge .* Move it down"),
        ((600, 719), (600, 200), {"y": 716}, "bottom edge .* Move it up"),
        ((700, 400), (1200, 400), {"x": 660}, "begin or end at it.* Move it right"),
        ((100, 400), (620, 400), {"x": 660}, "begin or end at it.* Move it left"),
    ],
)
def test_a_line_that_misses_objects_is_told_which_way_to_move(start, end, place, words):
    assert re.search(words, advice(walk(start, end, size=(60, 50)) * 6, **place))


def test_a_line_along_the_edge_needs_no_traffic_for_advice():
    assert "bottom edge" in advice([], y=715)
    assert advice([], y=650) == advice([], x=640) == ""


def test_a_door_at_which_people_appear_and_vanish_gets_no_advice():
    inward, outward = walk((600, 240), (700, 700)), walk((500, 700), (600, 240))
    passing = walk((100, 420), (1200, 420))
    assert advice((inward + outward + passing) * 6, y=300) == ""


def test_tracks_that_end_well_before_a_door_give_no_advice():
    through, aside = walk((600, 240), (600, 700)), walk((600, 700), (600, 430))
    assert advice(through * 3 + aside * 5, y=300) == ""


def test_a_line_near_the_edge_that_has_counted_gets_no_advice():
    assert advice([], y=705) == ""
    assert advice(walk((600, 500), (600, 760), size=(30, 40), step=4), y=710) == ""


def test_the_edge_is_not_blamed_for_a_door_below_it():
    assert "may be hidden" in advice(walk((600, 260), (600, 700)) * 6, y=255)


def test_a_few_lost_tracks_among_many_counted_ones_give_no_advice():
    counted, lost = walk((300, 400), (900, 400)), walk((700, 600), (1100, 600))
    assert advice((counted * 4 + lost) * 5, x=640) == ""


def test_a_recorder_with_a_limit_stays_small():
    recorder = PathRecorder(limit=5)
    for one in trail_of(walk((100, 400), (1200, 400), step=12) * 40):
        recorder.add(one, one.context.estimates.values())
    assert len(recorder.paths()) <= 15
    assert max(len(path.boxes) for path in recorder.paths()) <= 48


@pytest.mark.slow
def test_a_run_names_only_its_misplaced_lines(caplog):
    detector = ScriptedDetector([[], *walk((600, 60), (600, 600), "car", (60, 50), 40) * 6])
    lines = {"outer": ends(y=10), "inner": ends(y=36), "middle": ends(y=360)}
    app = detector.replace_in(watch.with_params(classes=["car"], lines=lines))
    with caplog.at_level(logging.WARNING, "edgesdk"):
        list(edge.run(app, detector.frames(*SIZE), fps=5, progress=False))
    assert set(re.findall(r"line '(\w+)' .* top edge", caplog.text)) == {"outer", "inner"}


def test_a_line_that_loses_only_one_direction_gets_advice():
    counted = [one for _ in range(20) for one in walk((300, 400), (900, 400))]
    lost = [one for _ in range(5) for one in walk((1100, 400), (660, 400))]
    assert advice(counted + lost, x=640).startswith("misses objects going out, because")
    assert advice(counted * 6 + lost, x=640) == ""  # a few strays against one-way traffic
