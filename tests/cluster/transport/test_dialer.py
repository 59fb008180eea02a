"""Which addresses are tried, and when: in virtual time."""

import random
from itertools import pairwise

from edgesdk.cluster.transport.dialer import DialSchedule

SECOND = 1_000_000_000
HERE, THERE = ("10.0.0.1", 7440), ("10.0.0.2", 7440)


def tries(schedule, seconds, start=0):
    """(second, address) of each try, looked for every 50 ms."""
    found = []
    for step in range(int(seconds * 20)):
        now = start + step * SECOND // 20
        found += [(now / SECOND, address) for address in schedule.due(now)]
    return found


def test_a_seed_is_tried_for_ever_and_ever_more_seldom():
    schedule = DialSchedule(random.Random(1))
    schedule.add(HERE, 0, forever=True)
    moments = [moment for moment, _ in tries(schedule, 3600)]
    assert moments[0] == 0
    assert len([m for m in moments if m < 5]) >= 4
    gaps = [b - a for a, b in pairwise(moments[10:])]
    assert 6 < min(gaps) <= max(gaps) < 10
    assert moments[-1] > 3580


def test_a_hint_is_given_up_after_a_quarter_of_an_hour():
    schedule = DialSchedule(random.Random(1))
    schedule.add(HERE, 0)
    moments = [moment for moment, _ in tries(schedule, 3600)]
    assert 890 < moments[-1] <= 900
    assert schedule.next_ns() is None


def test_a_stranger_is_not_tried_again_unless_it_is_a_seed_and_then_late():
    schedule = DialSchedule(random.Random(1))
    schedule.add(HERE, 0)
    schedule.add(THERE, 0, forever=True)
    assert set(schedule.due(0)) == {HERE, THERE}
    for address in (HERE, THERE):
        schedule.failed(address, "another cluster", 0)
    assert tries(schedule, 29) == []
    assert tries(schedule, 32)[0][1] == THERE


def test_when_one_answers_after_a_long_time_all_are_tried_at_once():
    schedule = DialSchedule(random.Random(1))
    for address in (HERE, THERE):
        schedule.add(address, 0)
    tries(schedule, 60)
    schedule.reached(HERE, 60 * SECOND)
    assert schedule.due(60 * SECOND) == [THERE]


def test_hints_are_bounded_and_never_push_a_seed_out():
    schedule = DialSchedule(random.Random(1))
    schedule.add(HERE, 0, forever=True)
    for port in range(5000):
        schedule.add(("10.1.0.1", port), 0)
    ready = schedule.due(0)
    assert len(ready) <= 1024
    assert HERE in ready
