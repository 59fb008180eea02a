"""Optional groups use spare capacity, end quickly without it, and do not affect required ones."""

import pytest

from edgesdk.balance.interface import SpareCapacity
from edgesdk.balance.messages import Offer, unpack
from edgesdk.errors import MessageError
from tests.balance.nodes import (
    MS,
    SECOND,
    DropGroup,
    EvictModel,
    LoadModel,
    Machine,
    Net,
    SendGroup,
    a_group,
)

BETTER = 5
CHEAP = 6


class MockSpare(SpareCapacity):
    def __init__(self):
        self.has_time = True
        self.asked = []
        self.slacks_ns = []

    def admit(self, model, items, stream, weight, left_ns, now_ns):
        self.asked.append((stream, weight))
        return self.has_time

    def expect_required(self, slack_ns, now_ns):
        self.slacks_ns.append(slack_ns)

    def load(self, now_ns):
        return 1.0

    def is_optional(self, model):
        return model == BETTER


@pytest.fixture
def spare():
    return MockSpare()


@pytest.fixture
def net(spare):
    net = Net()
    net.add(1, Machine({}, catalogue={BETTER: 100 * MS}))
    net.add(2, Machine({BETTER: 100 * MS}, catalogue={CHEAP: 10 * MS}), spare=spare)
    net.run(SECOND)
    return net


def place(net, wait_ms, **changes):
    times = {"captured_ns": net.now, "deadline_ns": net.now + 1600 * MS}
    group = {"items": 1, "payload_bytes": 9000, "stream": 7, "weight": 2.0, "is_optional": True}
    net.place(1, a_group(net.now, **times, **group | changes))
    net.run(net.now + wait_ms * MS)


def test_a_peer_learns_the_stream_and_weight_of_optional_groups_and_the_slack_of_others(net, spare):
    place(net, 10)
    place(net, 10, is_optional=False)
    assert len(net.of(SendGroup)) == 2
    assert spare.asked == [((1, 7), 2.0)]
    assert spare.slacks_ns == [pytest.approx(1500 * MS, abs=20 * MS)]


def test_a_refusal_drops_at_once_and_is_neither_overload_nor_demand(net, spare):
    spare.has_time = False
    for count in range(1, 40):
        place(net, 5)
        assert len(net.of(DropGroup)) == count
        net.run(net.now + 200 * MS)
    assert not net.balancers[1].is_overloaded(BETTER, net.now)
    assert net.of(LoadModel) == []


@pytest.mark.parametrize(("accepts_first", "limit_ms"), [(False, 250), (True, 950)])
def test_a_frozen_peer_leaves_time_for_the_fallback(net, accepts_first, limit_ms):
    place(net, 5 * accepts_first)
    net.frozen.add(2)
    net.run(net.now + limit_ms * MS)
    assert len(net.of(DropGroup)) == 1


def test_nothing_is_added_to_a_link_that_is_still_busy(net):
    net.delivered_share = 0.1
    place(net, 200)
    place(net, 200)
    assert len(net.of(SendGroup)) == 1
    assert [drop.reason for drop in net.of(DropGroup)] == ["link"]


def test_a_peer_full_of_optional_work_makes_room_for_a_required_model(net):
    net.machines[2].busy = 1.0
    net.machines[2].room = 1
    for _ in range(300):
        place(net, 50, model=CHEAP, items=8, is_optional=False)
    assert net.of(EvictModel, 2)[0].model == BETTER
    assert net.of(LoadModel, 2)[0].model == CHEAP


@pytest.mark.parametrize("variant", [0, 9])
def test_an_optional_offer_extends_a_required_one(variant):
    required = Offer(1, BETTER, variant, 1, SECOND, MS, 1024)
    optional = required._replace(stream=7, weight=0.5)
    assert unpack(optional.pack()) == optional
    assert optional.pack().startswith(required.pack())
    with pytest.raises(MessageError, match="weight"):
        unpack(optional._replace(weight=float("inf")).pack())
