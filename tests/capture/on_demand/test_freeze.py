"""A frozen sub-stream is noticed, and one that works is not mistaken for it."""

import pytest

from edgesdk.capture.on_demand.freeze import FreezeDetector
from edgesdk.capture.on_demand.substream import Substream
from tests.capture.on_demand.scenes import SECOND, buffered_frame, figure_at

pytestmark = pytest.mark.slow

FPS = 5
GOP = 2 * FPS
START_NS = 1000 * SECOND
MAX_LAG_S = 1.5
PARKED = (0.4, 0.4, 0.5, 0.6)


def empty(seconds):
    return None


def visits(seconds):
    """A figure that crosses for 3 s of every 10."""
    return figure_at(seconds % 10 - 5, 0.3) if seconds > 10 and 5 <= seconds % 10 < 8 else None


def arrival(seconds):
    return PARKED if seconds > 15 else None


def insect(seconds):
    return PARKED if seconds % 10 == 0 else None


def clock(seconds):
    return (0.02, 0.02, 0.03 + 0.002 * (int(seconds) % 10), 0.05)


def simulate(main_scene, sub_scene, seconds=40, lag_s=0.0, shows_in_sizes=True):
    """Returns the seconds at which it was frozen, and the main stream's decoded frames."""
    detector = FreezeDetector()
    substream = Substream()
    frozen_s = []
    loads = []
    for index in range(seconds * FPS):
        moment_s = index / FPS
        taken_ns = START_NS + index * SECOND // FPS
        sub_box = sub_scene(moment_s + MAX_LAG_S - lag_s)
        substream.add(buffered_frame((176, 144), sub_box, taken_ns + int(MAX_LAG_S * SECOND), []))

        box = main_scene(moment_s)
        has_changed = shows_in_sizes and box != main_scene(moment_s - 1 / FPS)
        fields = {"key": index % GOP == 0, "packet_bytes": 5000 if has_changed else 100}
        detector.observe(buffered_frame((320, 180), box, taken_ns, loads, **fields), substream)
        if detector.is_frozen:
            frozen_s.append(moment_s)
    return frozen_s, loads


@pytest.mark.parametrize(("scene", "shows_in_sizes"), [(visits, True), (arrival, False)])
def test_it_is_noticed_within_seconds_of_the_first_change(scene, shows_in_sizes):
    frozen_s, _ = simulate(scene, empty, shows_in_sizes=shows_in_sizes)
    assert 15 < frozen_s[0] < 22
    assert len(frozen_s) == round((40 - frozen_s[0]) * FPS)


def test_it_may_freeze_with_a_figure_in_view_and_thaw():
    def sub_scene(seconds):
        return visits(16 if 16 < seconds < 40 else seconds)

    frozen_s, _ = simulate(visits, sub_scene, seconds=50)
    assert 16 < frozen_s[0] < 30
    assert frozen_s[-1] < 48


@pytest.mark.parametrize("lag_s", [-2.0, 0.0, 1.4])
@pytest.mark.parametrize("scene", [visits, arrival])
def test_a_sub_stream_that_is_early_or_late_is_not_frozen(scene, lag_s):
    assert simulate(scene, scene, lag_s=lag_s)[0] == []


@pytest.mark.parametrize("scene", [insect, clock])
def test_what_only_the_main_stream_can_show_is_no_alarm(scene):
    assert simulate(scene, empty)[0] == []


def test_a_still_scene_costs_one_keyframe_in_four_seconds():
    frozen_s, loads = simulate(empty, empty)
    assert (frozen_s, len(loads)) == ([], 10)
