"""While the view moves, only the tracks that clearly outrun it are counted."""

import math

import numpy as np
import pytest

from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.objects.own_motion import SPEED_LEVELS, OwnMotion, speed_level
from tests.graph.scripted_tracks import SIZE, detected, line_at, zone_at
from tests.graph.test_tracking import OPTIONS, frame

DRIFT = 0.02  # frame widths per second


def counts(lefts, view_speeds, fps=5):
    """Returns the crossings at x = 640, and the entries to its right, of a car at *lefts*."""
    tracker = ByteTrack(**OPTIONS)
    own_motion = OwnMotion()
    counters = line_at(x=640), zone_at(640, 0, *SIZE)
    for number, (left, speed) in enumerate(zip([None, *lefts], [0, *view_speeds], strict=True)):
        info = frame(number / fps)
        objects = [] if left is None else [("car", (left, 300, left + 200, 400))]
        tracks = tracker.step(detected(objects), info)
        motions = own_motion.step(tracks, info, speed)
        context = tracker.context._replace(view_moves=speed > 0, motions=motions)
        for counter in counters:
            counter.step(tracks, info, context)
    return tuple(sum(counter.totals.values()) for counter in counters)


@pytest.mark.parametrize("fps", [1, 5, 30])
@pytest.mark.parametrize(("ratio", "expected"), [(1, (0, 0)), (2, (0, 0)), (4, (1, 1))])
def test_a_track_counts_if_it_is_much_faster_than_the_view(ratio, expected, fps):
    lefts = 540 + ratio * DRIFT * SIZE[0] * np.arange(-3.5, 3, 1 / fps)
    lefts += np.random.default_rng(0).normal(0, 2, len(lefts))
    assert counts(lefts, [DRIFT] * len(lefts), fps) == expected


def test_nothing_counts_if_the_speed_of_the_view_is_unknown():
    assert counts(range(200, 900, 70), [math.inf] * 10) == (0, 0)


def test_a_jolt_of_the_view_takes_no_parked_car_across():
    lefts = [490] * 10 + [590] * 15
    assert counts(lefts, [0] * 10 + [DRIFT] * 6 + [0] * 9) == (0, 0)


def test_a_car_that_is_hidden_during_a_pan_crosses_no_line():
    lefts = [500] * 10 + [None] * 6 + [570] * 10
    assert counts(lefts, [0] * 10 + [DRIFT] * 6 + [0] * 10)[0] == 0


def test_the_counts_of_a_newcomer_wait_until_its_speed_shows():
    assert counts(range(490, 990, 100), [DRIFT] * 5) == (1, 1)


def test_a_missed_frame_at_the_line_loses_no_crossing():
    lefts = [None if left == 560 else left for left in range(200, 920, 60)]
    assert counts(lefts, [DRIFT] * len(lefts)) == (1, 1)


def test_a_parked_car_that_appears_as_the_view_stops_does_not_enter():
    assert counts([None] * 4 + [900] * 10, [DRIFT] * 6 + [0] * 8) == (0, 0)


def test_a_walker_who_appears_as_the_view_stops_enters():
    lefts = [None] * 4 + [*range(700, 900, 20)]
    assert counts(lefts, [SPEED_LEVELS[-1]] * 6 + [0] * 8) == (0, 1)


def test_a_box_that_jumps_across_the_line_and_back_is_carried():
    lefts = [520] * 10 + [570, 570, 520, 520] * 3
    assert counts(lefts, [SPEED_LEVELS[0]] * len(lefts)) == (0, 0)


def test_the_stored_levels_keep_their_speeds():
    assert SPEED_LEVELS[::2] == pytest.approx([0.0125, 0.025, 0.05])
    assert [speed_level(speed) for speed in (0, 0.048, 0.06, math.inf)] == [0, 4, None, None]
