"""The network guard, the turns on a full link, and the size of groups."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.balance import SendGroup, Settings
from edgesdk.balance.congestion import CongestionControl
from edgesdk.balance.interface import group_size
from edgesdk.balance.router_queue import FairQueue
from tests.balance.nodes import MILLISECOND, SECOND, Machine, Net, a_group

ALLOWED = 50 * MILLISECOND


def test_the_window_shrinks_when_deliveries_are_late_and_grows_when_they_are_not():
    congestion = CongestionControl(Settings())
    link = congestion.link_classes[0]
    congestion.finish_delivery(0, excess_ns=80 * MILLISECOND, allowed_ns=ALLOWED, now_ns=0)
    assert link.window == pytest.approx(8 * 0.7)
    congestion.finish_delivery(0, excess_ns=10 * MILLISECOND, allowed_ns=ALLOWED, now_ns=0)
    assert link.window == pytest.approx(8 * 0.7 + 0.5)
    for _ in range(300):
        congestion.finish_delivery(0, excess_ns=0, allowed_ns=ALLOWED, now_ns=0)
    assert link.window == 64
    assert congestion.link_classes[1].window == 8, "the other class of links is not concerned"


def test_a_full_window_lets_no_group_pass_until_one_has_ended():
    congestion = CongestionControl(Settings())
    rng = random.Random(1)
    for _ in range(8):
        assert congestion.is_open(0, 0)
        congestion.start_delivery(0, 1000, 0, rng)
    assert not congestion.is_open(0, 0)
    congestion.finish_delivery(0, excess_ns=0, allowed_ns=ALLOWED, now_ns=0)
    assert congestion.is_open(0, 0)


def test_a_window_below_one_is_a_pace_however_often_one_looks():
    congestion = CongestionControl(Settings())
    rng = random.Random(1)
    for _ in range(20):
        congestion.finish_delivery(0, excess_ns=SECOND, allowed_ns=ALLOWED, now_ns=0)
    window = congestion.link_classes[0].window
    assert window < 0.1
    sent = 0
    for now in range(0, 60 * SECOND, MILLISECOND):
        if congestion.is_open(0, now):
            congestion.start_delivery(0, 1000, now, rng)
            congestion.abandon_delivery(0)
            sent += 1
    expected = 60 * SECOND * window / Settings().pace_ns
    assert sent == pytest.approx(expected, rel=0.1)


def test_a_node_is_on_its_own_while_all_its_links_are_slow():
    congestion = CongestionControl(Settings())
    assert not congestion.is_constrained(0), "nothing is known yet"
    for _ in range(20):
        congestion.finish_delivery(0, excess_ns=SECOND, allowed_ns=ALLOWED, now_ns=SECOND)
    assert congestion.is_constrained(2 * SECOND)
    assert not congestion.is_constrained(60 * SECOND), "old news"
    congestion.finish_delivery(1, excess_ns=0, allowed_ns=ALLOWED, now_ns=SECOND)
    assert not congestion.is_constrained(2 * SECOND), "other sites are well reached"


def test_promises_of_several_peers_that_came_late_show_a_narrow_way_here():
    congestion = CongestionControl(Settings())
    for n in range(12):
        congestion.record_arrival(n % 3, n * SECOND, on_time=False)
    assert congestion.is_constrained(12 * SECOND)
    assert not congestion.is_constrained(60 * SECOND)
    for _ in range(10):
        congestion.record_arrival(1, 13 * SECOND, on_time=True)
    assert not congestion.is_constrained(13 * SECOND)


def test_one_unreliable_peer_does_not_lower_the_network_estimate():
    congestion = CongestionControl(Settings())
    for n in range(1000):
        congestion.record_arrival(7, n * MILLISECOND, on_time=False)
        congestion.record_arrival(8, n * MILLISECOND, on_time=True)
    assert not congestion.is_constrained(SECOND)


def test_the_local_interface_queue_is_known_exactly():
    congestion = CongestionControl(Settings(nic_bps=1e7))
    rng = random.Random(1)
    assert congestion.start_delivery(0, 125_000, 0, rng) == 100 * MILLISECOND
    assert congestion.start_delivery(1, 125_000, 20 * MILLISECOND, rng) == 180 * MILLISECOND
    assert congestion.queue_ns(50 * MILLISECOND) == 150 * MILLISECOND
    assert congestion.is_full(50 * MILLISECOND)
    assert not congestion.is_full(190 * MILLISECOND)


@pytest.mark.slow
@given(
    weights=st.lists(st.sampled_from([0.5, 1.0, 3.0, 10.0]), min_size=2, max_size=4),
    sizes=st.lists(st.integers(20_000, 300_000), min_size=4, max_size=4),
)
def test_waiting_applications_send_bytes_by_weight(weights, sizes):
    turns: FairQueue[int] = FairQueue()
    sent = [0] * len(weights)
    for app in range(len(weights)):
        turns.push(app, app)
    for _ in range(2000):
        app = turns.pop()
        sent[app] += sizes[app]
        turns.charge(app, weights[app], sizes[app])
        turns.push(app, app)
    shares = [s / w for s, w in zip(sent, weights, strict=True)]
    one_group = max(size / weight for size, weight in zip(sizes, weights, strict=False))
    assert max(shares) - min(shares) <= 2 * one_group  # the bound of the paper


def test_an_application_that_was_away_has_saved_nothing_up():
    turns: FairQueue[str] = FairQueue()
    for _ in range(100):
        turns.charge(0, 1.0, 1000)
    order = []
    for _ in range(3):
        turns.push(0, "busy")
        turns.push(1, "back")
    for _ in range(6):
        order.append(turns.pop())
        turns.charge(0 if order[-1] == "busy" else 1, 1.0, 1000)
    assert order[:4].count("back") in (2, 3)


def weighed(number, app, weight, size, now):
    """One frame of an application, with a second to go."""
    return a_group(
        number,
        app=app,
        weight=weight,
        items=1,
        payload_bytes=size,
        captured_ns=now,
        deadline_ns=now + SECOND,
    )


@pytest.mark.slow
def test_two_applications_of_weights_1_and_3_share_a_saturated_link_1_to_3():
    net = Net(nic_bps=1e7)
    net.delivers = True
    net.add(1, Machine({6: MILLISECOND}), site=1)
    for number in range(2, 10):
        net.add(number, Machine({5: MILLISECOND}), site=1)
    net.run(2 * SECOND)
    size = 60_000  # 48 ms of the link
    number = 0
    for _ in range(400):
        for app, weight in ((1, 1.0), (2, 3.0)):
            number += 1
            net.place(1, weighed(number, app, weight, size, net.now))
        net.run(net.now + 50 * MILLISECOND)  # twice what the link carries
    sent = {1: 0, 2: 0}
    for delivery in net.of(SendGroup, 1):
        sent[delivery.group.app] += delivery.group.payload_bytes
    assert sum(sent.values()) * 8 > 0.9e7 * 20, "the link is used"
    assert sent[2] / sent[1] == pytest.approx(3, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("weights", [(1.0, 3.0), (3.0, 1.0), (1.0, 2.0)])
def test_weights_hold_on_a_link_that_is_slower_than_the_node_knows(weights):
    net = Net(nic_bps=1e8)
    net.delivers = True
    free = 0

    def a_tenth_as_fast(arrives, takes):
        nonlocal free
        free = max(free, arrives - takes) + 10 * takes
        return free

    net.into = a_tenth_as_fast
    net.add(1, Machine({6: MILLISECOND}), site=1)
    net.add(2, Machine({5: MILLISECOND}), site=1)
    net.run(2 * SECOND)
    sent = {1: 0, 2: 0}
    size, number = 49_000, 0  # 39 ms of the link
    settle = net.now + 10 * SECOND
    while net.now < settle + 20 * SECOND:
        for app, weight in enumerate(weights, 1):
            number += 1
            net.place(1, weighed(number, app, weight, size, net.now))
        net.run(net.now + SECOND // 30)  # more than twice what the link carries
    for delivery in net.of(SendGroup, 1):
        if delivery.group.captured_ns > settle:
            sent[delivery.group.app] += size
    assert sent[2] / sent[1] == pytest.approx(weights[1] / weights[0], rel=0.1)
    assert sum(sent.values()) * 8 > 0.85e7 * 20, "the link is used"


def law(base: int, overlap: float = 0.0):
    return lambda n: int(base * (overlap + (1 - overlap) * n))


def test_groups_shrink_with_the_deadline():
    def size(deadline_ns: int) -> int:
        return group_size(
            deadline_ns=deadline_ns, period_ns=66 * MILLISECOND, cost_ns=law(30 * MILLISECOND)
        )

    assert [size(d * MILLISECOND) for d in (50, 200, 500, 1000, 3000)] == [1, 1, 3, 6, 8]


def test_groups_shrink_with_the_cost_and_the_wire():
    def wire(n):
        return n * 40 * MILLISECOND

    fast = group_size(deadline_ns=SECOND, period_ns=66 * MILLISECOND, cost_ns=law(5 * MILLISECOND))
    slow = group_size(
        deadline_ns=SECOND, period_ns=66 * MILLISECOND, cost_ns=law(100 * MILLISECOND)
    )
    far = group_size(
        deadline_ns=SECOND, period_ns=66 * MILLISECOND, cost_ns=law(5 * MILLISECOND), wire_ns=wire
    )
    assert fast == 8
    assert slow < fast
    assert far < fast


@given(
    deadline=st.integers(1, 5000),
    period=st.integers(1, 500),
    base=st.integers(1, 2000),
    overlap=st.floats(0, 1),
)
def test_the_oldest_frame_of_a_group_has_time_unless_nothing_has(deadline, period, base, overlap):
    cost = law(base * MILLISECOND, overlap)
    n = group_size(deadline_ns=deadline * MILLISECOND, period_ns=period * MILLISECOND, cost_ns=cost)
    assert 1 <= n <= 8
    assert n == 1 or (n - 1) * period * MILLISECOND + cost(n) <= 0.6 * deadline * MILLISECOND


def late_promises_of(*peers: int) -> CongestionControl:
    congestion = CongestionControl(Settings())
    for second, peer in enumerate(peers):
        congestion.start_delivery(0, 1000, second * SECOND, random.Random(1))
        congestion.record_overdue(0, peer, second * SECOND)
        congestion.finish_delivery(
            0,
            excess_ns=900 * MILLISECOND,
            allowed_ns=ALLOWED,
            now_ns=second * SECOND,
            presumed=True,
        )
    return congestion


def test_a_link_estimate_from_one_silent_peer_fades():
    congestion = late_promises_of(2, 2, 2)
    congestion.decay(20 * SECOND)
    assert congestion.link_classes[0].excess_ns < 10 * MILLISECOND
    assert not congestion.link_classes[0].is_slow(3 * SECOND)


def test_late_promises_of_several_peers_are_the_links_and_fade_so_that_it_is_tried_again():
    congestion = late_promises_of(2, 3, 4)
    link = congestion.link_classes[0]
    learnt = link.excess_ns
    congestion.decay(3 * SECOND)
    assert link.is_slow(3 * SECOND)
    assert link.excess_ns == learnt > 300 * MILLISECOND
    congestion.decay(10 * SECOND)
    assert link.excess_ns < 10 * MILLISECOND


def test_a_link_estimate_confirmed_by_results_fades_slowly():
    congestion = CongestionControl(Settings())
    congestion.start_delivery(0, 1000, 0, random.Random(1))
    congestion.finish_delivery(0, excess_ns=80 * MILLISECOND, allowed_ns=ALLOWED, now_ns=0)
    learnt = congestion.link_classes[0].excess_ns
    congestion.decay(2 * SECOND)
    assert congestion.link_classes[0].excess_ns == learnt > 0
    congestion.decay(600 * SECOND)
    assert congestion.link_classes[0].excess_ns < learnt / 100
