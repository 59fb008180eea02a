"""A track does not jump back to the next vehicle in its lane. A real wrong-way driver counts."""

import numpy as np
import pytest

from edgesdk.graph.operators.bytetrack import ByteTrack
from tests.graph.scripted_tracks import detected, line_at
from tests.graph.test_tracking import OPTIONS, frame


def car_at(metres, scale=1.0):
    """Returns a car on a road that leads away from the camera. It is on the line at 20 m."""
    side, bottom = scale * 2000 / metres, 8000 / metres
    middle = 700 - 3000 / metres
    return "car", (middle - side / 2, bottom - side, middle + side / 2, bottom)


def drive(script, first, start, step):
    """Adds a car to *script* from the frame *first*. It is detected between 12 and 70 m."""
    for number in range(first, len(script)):
        metres = start + step * (number - first)
        if 12 <= metres <= 70:
            script[number].append(car_at(metres))


def directions(script, fps=5, dropped=()):
    tracker, line = ByteTrack(**OPTIONS), line_at(y=400)
    found = []
    for number, objects in enumerate([[], *script], -1):
        if number not in dropped:
            info = frame((number + 1) / fps)
            value = line.step(tracker.step(detected(objects), info), info, tracker.context)
            found += [crossing["direction"] for crossing in value.fields["crossings"]]
    return found


@pytest.mark.parametrize("dropped", [(), (5,), (5, 6)])
@pytest.mark.parametrize("start", [14, 15, 16])
def test_the_second_box_of_a_trailer_does_not_take_the_next_car(start, dropped):
    script = [[] for _ in range(16)]
    drive(script, 0, 13, 2.5)
    script[4].append(car_at(23, scale=1.3))
    drive(script, 5 + max(len(dropped), 1), start, 2.5)
    assert directions(script, dropped=dropped) == ["out", "out"]


@pytest.mark.parametrize("fps", [2, 3, 5])
@pytest.mark.parametrize("speed", [3, 8])
def test_a_car_that_goes_against_the_last_one_in_its_lane_is_counted(speed, fps):
    script = [[] for _ in range(20 * fps)]
    drive(script, 0, 13, speed / fps)
    drive(script, int(np.ceil(27 / speed * fps)), 28, -speed / fps)
    assert directions(script, fps) == ["out", "in"]


def test_a_car_that_has_stopped_may_go_back_along_its_own_path():
    script = [[car_at(metres)] for metres in [30, 27, 24, 21, 18, 18, 18, 18, 18, 22, 26]]
    assert directions(script, fps=1) == ["in", "out"]
