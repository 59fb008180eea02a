"""An idle camera decodes keyframes, and the frames between them once something has changed."""

import numpy as np
import pytest

from edgesdk.capture.demand import WATCHED_SHAPE
from edgesdk.capture.on_demand.idle import IdleDecoding
from tests.capture.on_demand.scenes import SECOND, buffered_frame, figure_at

FPS = 10
START_NS = 1000 * SECOND
EVERYWHERE = np.packbits(np.ones(WATCHED_SHAPE, np.bool_)).tobytes()


def play(visible, *, grown=(), gop=20, watched=EVERYWHERE):
    """Returns the numbers of the frames to analyse, and of those that were decoded to decide it."""
    idle_decoding = IdleDecoding()
    loads = []
    passed_on = []
    for number in range(150):
        now_ns = START_NS + number * SECOND // FPS
        is_key = number % gop == 0
        box = figure_at((number - visible[0]) / FPS, 0.3) if number in visible else None
        size = 50_000 if is_key else 3000 if number in grown else 1000
        frame = buffered_frame((320, 180), box, now_ns, loads, key=is_key, packet_bytes=size)
        passed_on += idle_decoding.take(frame, watched, now_ns)

    def number_of(time_ns):
        return (time_ns - START_NS) * FPS // SECOND

    times_ns = [frame.taken_ns for frame in [*passed_on, *idle_decoding.flush()]]
    assert list(map(number_of, times_ns)) == list(range(150))
    analysed = {number_of(frame.taken_ns) for frame in passed_on if not frame.is_idle}
    return analysed, set(map(number_of, loads))


def test_a_still_scene_decodes_only_keyframes():
    analysed, decoded = play(visible=[])
    assert {number for number in analysed | decoded if number > 20} == set(range(40, 150, 20))


@pytest.mark.parametrize(
    ("visible", "grown"), [(range(65, 90), ()), (range(63, 75), range(63, 75))], ids=str
)
def test_a_visit_is_analysed_from_its_first_frame_if_a_keyframe_or_the_sizes_show_it(
    visible, grown
):
    analysed, _ = play(visible, grown=grown)
    assert analysed >= set(visible)


def test_a_visit_between_two_keyframes_is_missed_if_the_bit_rate_is_constant():
    analysed, _ = play(range(63, 75))
    assert analysed.isdisjoint(range(63, 75))


def test_large_packets_without_a_change_do_not_wake_it():
    analysed, decoded = play(visible=[], grown=[65, 66])
    assert 66 in decoded
    assert 66 not in analysed


def test_a_change_in_an_ignored_area_does_not_wake_it():
    lower_part = np.zeros(WATCHED_SHAPE, np.bool_)
    lower_part[30:] = True
    analysed, _ = play(range(65, 90), watched=np.packbits(lower_part).tobytes())
    assert analysed & set(range(65, 90)) == {80}


@pytest.mark.parametrize("options", [{"gop": 60}, {"watched": None}], ids=["long GOP", "motion"])
def test_it_stays_awake(options):
    analysed, _ = play(visible=[], **options)
    assert analysed == set(range(150))
