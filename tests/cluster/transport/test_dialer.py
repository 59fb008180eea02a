"""Which addresses are tried, and when: in virtual time."""

import random
from itertools import pairwise

import pytest

from edgesdk.cluster.transport.dial_schedule import SLOTS, DialSchedule, dials_first

SECOND = 1_000_000_000
HERE, THERE = ("10.0.0.1", 7440), ("10.0.0.2", 7440)


def tries(schedule, seconds, start=0, cause="unreachable", peers=0):
    """(second, address) of each try, looked for every 50 ms."""
    found = []
    for step in range(int(seconds * 20)):
        now = start + step * SECOND // 20
        for address in schedule.due(now, peer_count=peers):
            found.append((now / SECOND, address))
            schedule.ended(address, now, cause)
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
        schedule.ended(address, 0, "another cluster")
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
    ready = schedule._entries
    assert len(ready) <= 1024
    assert HERE in ready


def schedule_of(count, **options):
    schedule = DialSchedule(random.Random(1))
    for port in range(count):
        schedule.add(("10.1.0.1", port), 0, **options)
    return schedule


def test_one_end_of_a_pair_dials_first_and_the_other_only_if_it_does_not():
    assert dials_first("attic", "garage") != dials_first("garage", "attic")
    first_tries = []
    for own, other in ("attic", "garage"), ("garage", "attic"):
        schedule = DialSchedule(random.Random(1), own)
        schedule.add(HERE, 0, node=other)
        first_tries.append(tries(schedule, 1)[0][0])
    assert sorted(first_tries) == [0, 0.3]


@pytest.mark.parametrize(("connect_ns", "next_s"), [(0, 1), (SECOND // 10, 15.1)])
def test_handshakes_hold_up_others_for_long_only_on_a_congested_link(connect_ns, next_s):
    schedule = schedule_of(20)
    for address in schedule.due(0):
        schedule.opened(address, connect_ns)
        assert not schedule.begin(address, 0)
    assert tries(schedule, 16)[0][0] == next_s


def test_dead_addresses_do_not_hold_up_a_live_one():
    schedule = schedule_of(100, remembered=True)
    assert len(schedule.due(0)) == SLOTS
    schedule.add(HERE, 1)
    assert schedule.due(SECOND // 4)[0] == HERE


def test_a_success_does_not_hurry_the_nodes_that_have_not_started_yet():
    schedule = schedule_of(5, remembered=True)
    assert len(tries(schedule, 3, cause="not listening")) == 5
    schedule.reached(("10.1.0.1", 0), 3 * SECOND)
    assert schedule.due(3 * SECOND) == []


def test_a_node_among_many_seldom_retries_absent_ones():
    schedule = schedule_of(10)
    tries(schedule, 20, peers=29)
    assert len(tries(schedule, 120, start=20 * SECOND, peers=29)) == 4


def test_the_other_addresses_of_a_connected_node_are_not_dialled():
    schedule = schedule_of(3, node="garage")
    assert schedule.due(SECOND, {"garage"}) == []


def test_a_reused_address_is_dialled_although_its_former_node_is_connected():
    schedule = DialSchedule(random.Random(1), "attic")
    schedule.add(HERE, 0, node="garage")
    schedule.add(HERE, 0, node="porch")
    assert schedule.due(SECOND, {"garage", THERE}) == [HERE]
