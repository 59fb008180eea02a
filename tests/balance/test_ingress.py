"""The way into a node that several send to, and what it tells them of each other."""

from itertools import pairwise

from edgesdk.balance import SendGroup, Settings
from edgesdk.balance.congestion import IncomingData, IngressQueue
from edgesdk.balance.messages import ACCEPT, BUSY, Offer
from tests.balance.nodes import MILLISECOND, SECOND, Machine, Net, a_group

NIC = 20e6
FRAMES = 240_000
TAKES = 96 * MILLISECOND


def ingress_with(*arrivals: int) -> IngressQueue:
    ingress = IngressQueue(Settings(nic_bps=NIC))
    for arrives in arrivals:
        parcel = ingress.fit(arrives, FRAMES)
        assert parcel is not None
        ingress.add(parcel)
    return ingress


def fitted(ingress: IngressQueue, arrives: int) -> IncomingData:
    parcel = ingress.fit(arrives, FRAMES)
    assert parcel is not None
    return parcel


def test_simultaneous_transfers_pass_in_sequence():
    ingress = ingress_with()
    passed = []
    for _ in range(4):
        parcel = fitted(ingress, SECOND)
        ingress.add(parcel)
        passed.append(parcel.arrival_ns)
    assert passed[0] == SECOND
    assert all(after - before == TAKES for before, after in pairwise(passed))


def test_a_transfer_on_an_idle_link_does_not_wait():
    ingress = ingress_with(SECOND)
    assert fitted(ingress, 2 * SECOND).arrival_ns == 2 * SECOND
    assert fitted(ingress, SECOND - TAKES).arrival_ns == SECOND - TAKES


def test_a_place_that_would_make_an_earlier_promise_late_is_not_given():
    ingress = ingress_with(SECOND)
    allowed = Settings().displaced_ns
    assert ingress.fit(SECOND - 50 * MILLISECOND, FRAMES) is None
    assert ingress.fit(SECOND - TAKES + allowed - MILLISECOND, FRAMES) is not None


def test_promises_further_back_in_line_are_kept_too():
    ingress = ingress_with(SECOND, SECOND + TAKES, SECOND + 2 * TAKES)
    assert ingress.fit(SECOND - 50 * MILLISECOND, FRAMES) is None


def test_the_slot_of_a_missing_transfer_is_freed():
    ingress = ingress_with()
    first = fitted(ingress, SECOND)
    ingress.add(first)
    ingress.remove(first)
    assert fitted(ingress, SECOND).arrival_ns == SECOND


def test_a_late_transfer_delays_the_next_by_its_duration():
    ingress = ingress_with()
    ingress.record_arrival(SECOND)
    assert fitted(ingress, SECOND + 10 * MILLISECOND).arrival_ns == SECOND + TAKES


def answering_of(net: Net):
    net.add(1, Machine({5: 10 * MILLISECOND}))
    for sender in (2, 3):
        net.balancers[1].add_peer(sender, site=0, now_ns=0)
    return net.balancers[1]._admission


def test_a_sender_learns_the_delay_caused_by_others():
    net = Net(nic_bps=NIC)
    answering = answering_of(net)
    first = answering.decide(2, Offer(1, 5, 0, 4, SECOND, 200 * MILLISECOND, FRAMES), 0)
    second = answering.decide(3, Offer(2, 5, 0, 4, SECOND, 200 * MILLISECOND, FRAMES), 0)
    assert (first.verdict, first.wait_ns) == (ACCEPT, 0)
    assert (second.verdict, second.wait_ns) == (ACCEPT, TAKES)


def test_no_place_is_given_where_the_data_would_come_too_late_behind_those_of_others():
    net = Net(nic_bps=NIC)
    answering = answering_of(net)
    verdicts = [
        answering.decide(
            2, Offer(n, 5, 0, 4, 500 * MILLISECOND, 200 * MILLISECOND, FRAMES), 0
        ).verdict
        for n in range(6)
    ]
    assert verdicts == [ACCEPT] * 3 + [BUSY] * 3, "at 200, 296 and 392 ms; 40 ms of work"


def test_a_sender_that_wastes_reservations_gets_no_ingress_time():
    net = Net(nic_bps=NIC)
    answering = answering_of(net)
    number = 0
    for _ in range(6):
        for _ in range(4):
            number += 1
            answering.decide(2, Offer(number, 5, 0, 1, SECOND, 200 * MILLISECOND, FRAMES), net.now)
        net.run(net.now + 2 * SECOND)
    wasted = Offer(number + 1, 5, 0, 1, SECOND, 500 * MILLISECOND, FRAMES)
    assert answering.decide(2, wasted, net.now).verdict == ACCEPT
    honest = answering.decide(3, wasted._replace(number=1), net.now)
    assert (honest.verdict, honest.wait_ns) == (ACCEPT, 0)


def test_a_wait_that_was_foreseen_is_not_taken_for_a_slow_link():
    net = Net(nic_bps=NIC)
    net.delivers = True
    net.add(1, Machine({5: 5 * MILLISECOND}))
    net.add(2, Machine({6: 5 * MILLISECOND}))
    net.add(3, Machine({6: 5 * MILLISECOND}))
    net.run(SECOND)
    free = 0

    def way_in(ready: int, takes: int) -> int:
        nonlocal free
        free = max(free, ready - takes) + takes
        return free

    net.into = way_in
    for number in range(1, 11):
        for node in (2, 3):
            group = a_group(number * 10 + node, captured_ns=net.now, deadline_ns=net.now + SECOND)
            net.place(node, group)
        net.run(net.now + 400 * MILLISECOND)
    assert len(net.of(SendGroup)) == 20
    for node in (2, 3):
        assert net.balancers[node].counters()["served"] == 10
        link = net.balancers[node]._context.congestion.link_classes[0]
        assert link.excess_ns < 10 * MILLISECOND
        assert link.window > Settings().window
