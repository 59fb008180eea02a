"""A member that asks for places and never sends anything."""

from edgesdk.balance.messages import ACCEPT, Offer
from tests.balance.nodes import MILLISECOND, SECOND, Machine, Net

LIAR = 9


def ask(net: Net, numbers: range) -> int:
    """Offers of the liar, and how many were accepted."""
    before = net.balancers[1].counters()["accepted"]
    for number in numbers:
        offer = Offer(number, 5, 0, 1, SECOND, 10 * MILLISECOND, 1000)
        net.balancers[1].receive(LIAR, offer.pack(), net.now)
    net.drain()
    return net.balancers[1].counters()["accepted"] - before


def test_wasted_reservations_lower_a_senders_limit():
    net = Net()
    net.add(1, Machine({5: 10 * MILLISECOND}))
    net.balancers[1].add_peer(LIAR, site=0, now_ns=0)
    given = []
    for turn in range(8):
        given.append(ask(net, range(turn * 100, turn * 100 + 60)))
        net.run(net.now + SECOND)
    assert given[0] > 30
    assert given[-3:] == [1, 1, 1]
    assert not net.machines[1].reserved()


def test_used_reservations_restore_a_senders_limit():
    net = Net()
    net.add(1, Machine({5: 10 * MILLISECOND}))
    net.add(2, Machine({6: 10 * MILLISECOND}))
    net.balancers[1].add_peer(LIAR, site=0, now_ns=0)
    for turn in range(4):
        ask(net, range(turn * 100, turn * 100 + 60))
        net.run(net.now + SECOND)
    assert ask(net, range(1000, 1010)) == 1
    net.run(net.now + SECOND)
    answering = net.balancers[1]._admission
    for number in range(2000, 2030):
        offer = Offer(number, 5, 0, 1, SECOND, 10 * MILLISECOND, 1000)
        given = answering.decide(LIAR, offer, net.now)
        assert given.verdict == ACCEPT
        assert answering.claim(LIAR, given.token, net.now) is not None
        net.run(net.now + 20 * MILLISECOND)
    assert ask(net, range(3000, 3060)) > 25
