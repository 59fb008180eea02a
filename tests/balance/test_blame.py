"""A delay inside the sender counts against neither the peer nor the link."""

import pytest

from edgesdk.balance.messages import Offer, unpack
from tests.balance.nodes import MILLISECOND, SECOND, CancelGroup, Machine, Net, SendGroup, a_group


@pytest.fixture
def net():
    """Node 1 lacks the model, and node 2 has accepted its group, which is not encoded yet."""
    net = Net(nic_bps=1e9)
    net.encodes = False
    net.add(1, Machine({}))
    net.add(2, Machine({5: 10 * MILLISECOND}))
    net.run(SECOND)
    net.place(1, a_group(captured_ns=SECOND, deadline_ns=3 * SECOND))
    net.run(SECOND + 5 * MILLISECOND)
    assert len(net.of(SendGroup)) == 1
    return net


def standing(net):
    """Returns node 1's opinion of its peer and of the link."""
    peer, link = net.balancers[1].peers()[2], net.balancers[1]._context.congestion.link_classes[0]
    return peer.reliability, peer.avoid_until_ns > net.now, link.window, link.excess_ns


def test_data_that_is_too_late_for_its_reservation_is_offered_again(net):
    before = standing(net)
    net.run(net.now + 95 * MILLISECOND)
    assert not net.balancers[1].group_ready(1, net.now)
    net.drain()
    net.run(net.now + net.settings.defer_ns + 5 * MILLISECOND)
    assert [action.reason for action in net.of(CancelGroup)] == ["delayed"]
    assert standing(net) == before
    # The first reservation is released, and the next offer allows for the delay.
    assert len(net.of(SendGroup)) == 2
    assert net.machines[2].reserved() == 1
    first, second = (m for *_, data in net.sent if isinstance(m := unpack(data), Offer))
    assert second.arrive_ns > first.arrive_ns + 40 * MILLISECOND


def test_a_group_that_was_never_sent_is_not_overdue_at_the_peer(net):
    before = standing(net)
    net.run(net.of(SendGroup)[0].ends_ns + 30 * MILLISECOND)
    assert [action.reason for action in net.of(CancelGroup)] == ["delayed"]
    assert standing(net) == before


@pytest.mark.parametrize(("delay_ms", "reliability"), [(0, 0.5), (50, 1.0)])
def test_a_failure_counts_only_if_the_data_left_in_time(net, delay_ms, reliability):
    assert net.balancers[1].group_ready(1, net.now + delay_ms * MILLISECOND)
    net.balancers[1].group_failed(1, net.now + 60 * MILLISECOND)
    assert standing(net)[0] == reliability


@pytest.mark.parametrize("has_stalled", [False, True])
def test_results_that_waited_in_a_stalled_sender_are_no_congestion(net, has_stalled):
    before = standing(net)
    assert net.balancers[1].group_ready(1, net.now)
    if has_stalled:
        net.balancers[1].report_stall()
    net.balancers[1].group_finished(1, net.now + 400 * MILLISECOND, wire_ns=350 * MILLISECOND)
    assert (standing(net) == before) == has_stalled


def test_refusals_are_counted_by_peer_and_reason(net):
    net.machines[2].held_bytes = lambda sender: (20 << 20, 20 << 20)
    net.place(1, a_group(2, captured_ns=net.now, deadline_ns=net.now + SECOND))
    net.run(net.now + 5 * MILLISECOND)
    net.frozen.add(2)
    net.run(net.now + 200 * MILLISECOND)
    assert net.balancers[1].refusals() == {2: {"buffer": 1, "silent": 1}}


def groups_sent(net, seconds):
    """Routes 20 groups per second, and returns how many times one was sent to the peer."""
    before = len(net.of(SendGroup))
    for _ in range(20 * seconds):
        times = {"captured_ns": net.now, "deadline_ns": net.now + 2 * SECOND}
        net.place(1, a_group(net.now, items=1, payload_bytes=1000, **times))
        net.run(net.now + 50 * MILLISECOND)
    return len(net.of(SendGroup)) - before


def test_a_peer_that_accepts_and_never_answers_gets_one_group_at_a_time(net):
    net.encodes = True
    groups_sent(net, 5)
    assert 0 < groups_sent(net, 10) <= 10
    net.delivers = True
    groups_sent(net, 4)
    assert groups_sent(net, 2) == 40
