"""The balancer's rules, on real schedulers and a wire in virtual time."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.balance import (
    Balancer,
    CancelGroup,
    DropGroup,
    RunLocally,
    SendGroup,
    SendMessage,
    Settings,
)
from edgesdk.balance.messages import ACCEPT, LOADING, Offer, OfferReply, unpack
from edgesdk.balance.overload import ClientShares
from edgesdk.errors import MessageError
from tests.balance.nodes import MILLISECOND, SECOND, Machine, Net, a_group

SLOW, FAST = 300 * MILLISECOND, 20 * MILLISECOND
OTHER = 6


def a_net(peers: int = 4, *, own: dict[int, int] | None = None, **options) -> Net:
    """Node 1 with the models *own*, and *peers* nodes of other sites that hold model 5."""
    net = Net(**options)
    net.add(1, Machine(own if own is not None else {OTHER: FAST}), site=1)
    for number in range(2, 2 + peers):
        net.add(number, Machine({5: FAST}), site=2)
    net.run(2 * SECOND)
    return net


def later(net: Net, number: int = 1, **changes):
    """A group captured now."""
    changes.setdefault("deadline_ns", net.now + SECOND)
    return a_group(number, captured_ns=net.now, **changes)


def offers(net: Net, source: int = 1) -> list[tuple[int, Offer]]:
    found = []
    for a, b, data in net.sent:
        message = unpack(data)
        if a == source and isinstance(message, Offer):
            found.append((b, message))
    return found


def test_a_group_that_fits_runs_locally_without_offers():
    net = a_net(own={5: FAST})
    net.place(1, later(net))
    assert len(net.of(RunLocally, 1)) == 1
    assert not offers(net)


def test_a_group_that_would_end_within_the_headroom_goes_to_a_peer():
    net = a_net(own={5: 200 * MILLISECOND})
    net.place(1, later(net))  # 800 of 1000 ms here
    net.run(net.now + 50 * MILLISECOND)
    assert [d.peer in (2, 3, 4, 5) for d in net.of(SendGroup, 1)] == [True]


def test_groups_whose_client_waits_go_to_the_peer_that_is_free_first():
    net = a_net(peers=3)
    for number in range(6):
        due = net.now + 145 * MILLISECOND
        changes = {"items": 1, "payload_bytes": 20_000, "interactive": True}
        net.place(1, later(net, number, deadline_ns=due, **changes))
        net.run(net.now + 4 * MILLISECOND)
    assert sorted(sent.peer for sent in net.of(SendGroup, 1)) == [2, 2, 3, 3, 4, 4]


def test_a_group_whose_client_waits_runs_here_too_once_its_peer_should_have_done_it():
    net = a_net(own={5: 60 * MILLISECOND}, peers=1)
    due = net.now + 140 * MILLISECOND
    net.place(1, later(net, items=1, payload_bytes=20_000, deadline_ns=due, interactive=True))
    net.run(net.now + 15 * MILLISECOND)
    assert len(net.of(SendGroup, 1)) == 1
    assert not net.of(RunLocally, 1)
    net.run(net.now + 50 * MILLISECOND)
    assert len(net.of(RunLocally, 1)) == 1


def test_under_overload_the_least_served_goes_first():
    shares = ClientShares()
    for number in range(5):
        shares.record(a_group(number, app=1), True, number * 100 * MILLISECOND)
    shares.record(a_group(5, app=2), False, 500 * MILLISECOND)
    assert shares.is_ahead(1, 600 * MILLISECOND)
    assert not shares.is_ahead(2, 600 * MILLISECOND)
    assert not shares.is_ahead(1, 3 * SECOND)  # by now nobody lacks anything


def test_an_overserved_origin_gets_only_last_moment_capacity(monkeypatch):
    monkeypatch.setattr(ClientShares, "is_ahead", lambda *_: True)
    net = a_net(own={5: 60 * MILLISECOND}, peers=0)
    due = net.now + 140 * MILLISECOND
    net.place(1, later(net, items=1, payload_bytes=20_000, deadline_ns=due, interactive=True))
    net.run(net.now + 50 * MILLISECOND)
    assert not net.of(RunLocally, 1)
    net.run(net.now + 20 * MILLISECOND)
    assert len(net.of(RunLocally, 1)) == 1


def test_a_client_with_little_slack_does_not_wait_for_others(monkeypatch):
    monkeypatch.setattr(ClientShares, "is_ahead", lambda *_: True)
    net = a_net(own={5: 160 * MILLISECOND}, peers=0)
    due = net.now + 180 * MILLISECOND
    net.place(1, later(net, items=1, payload_bytes=20_000, deadline_ns=due, interactive=True))
    assert len(net.of(RunLocally, 1)) == 1


def test_service_before_the_overload_does_not_count_against_a_client():
    shares = ClientShares()
    for number in range(5):
        shares.record(a_group(number, app=1), True, 10 * SECOND + number * 100 * MILLISECOND)
    shares.record(a_group(5, app=2), False, 11 * SECOND)
    assert not shares.is_ahead(1, 11 * SECOND)


def test_a_group_that_no_peer_takes_runs_here_without_headroom():
    net = a_net(own={5: 200 * MILLISECOND}, peers=0)
    net.place(1, later(net))
    net.run(net.now + 300 * MILLISECOND)
    assert len(net.of(RunLocally, 1)) == 1


def test_a_group_without_any_holder_is_dropped_in_time():
    net = a_net()
    net.place(1, later(net, model=77))
    net.run(net.now + 2 * SECOND)
    assert [d.reason for d in net.of(DropGroup, 1)] == ["deadline"]


def test_an_accepted_group_is_delivered_with_the_peers_token_and_can_be_claimed_once():
    net = a_net()
    net.place(1, later(net))
    net.run(net.now + 20 * MILLISECOND)
    (delivery,) = net.of(SendGroup, 1)
    peer = net.balancers[delivery.peer]
    assert len(delivery.token) == 16
    assert peer.claim(99, delivery.token, net.now) is None, "another sender's token"
    assert peer.claim(1, bytes(16), net.now) is None, "unknown"
    assert peer.claim(1, delivery.token, net.now) is not None
    assert peer.claim(1, delivery.token, net.now) is None, "used"


def test_a_reservation_expires_after_the_promised_arrival():
    net = a_net(peers=1)
    net.place(1, later(net))
    net.run(net.now + 20 * MILLISECOND)
    (delivery,) = net.of(SendGroup, 1)
    assert net.machines[2].reserved() == 1
    net.run(delivery.arrive_by_ns + 300 * MILLISECOND)
    assert net.machines[2].reserved() == 0
    net.run(delivery.group.deadline_ns - FAST)
    assert net.balancers[2].claim(1, delivery.token, net.now) is None


@pytest.mark.parametrize("obstacle", [None, "busy", "unloaded", "removed"])
def test_late_data_gets_a_new_reservation_if_it_still_fits(obstacle):
    net = a_net(peers=1)
    net.place(1, later(net))
    net.run(net.now + 300 * MILLISECOND)
    (delivery,) = net.of(SendGroup, 1)
    peer = net.balancers[2]
    if obstacle == "busy":
        times = {"release_ns": net.now, "deadline_ns": delivery.group.deadline_ns}
        while net.machines[2].reserve(5, 1, now_ns=net.now, **times):
            pass
    elif obstacle == "unloaded":
        del net.machines[2].slots_held[5]
    elif obstacle == "removed":
        peer.remove_peer(1, net.now)

    assert peer.claim(99, delivery.token, net.now) is None, "another sender's token"
    assert (peer.claim(1, delivery.token, net.now) is not None) == (obstacle is None)
    assert not peer.has_reservation(1, delivery.token), "used"


def test_of_two_places_the_better_is_kept_and_the_other_given_back():
    net = a_net(peers=2)
    net.machines[2].extra_backlog = net.machines[3].extra_backlog = 500 * MILLISECOND
    net.place(1, later(net))
    net.run(net.now + 30 * MILLISECOND)
    assert len({peer for peer, _ in offers(net)}) == 2, "a place behind 500 ms asks for another"
    assert len(net.of(SendGroup, 1)) == 1
    assert net.machines[2].reserved() + net.machines[3].reserved() == 1


def test_no_offer_is_awaited_beyond_its_groups_deadline():
    net = a_net(peers=1)
    net.balancers[1].peers()[2].rtt_var_ns = SECOND
    net.frozen.add(2)
    net.place(1, later(net))
    net.run(net.now + SECOND)
    assert net.of(DropGroup, 1)


def test_a_silent_peer_is_given_up_and_another_asked():
    net = a_net(peers=2)
    net.frozen.add(2)
    for number in range(8):
        net.place(1, later(net, number))
        net.run(net.now + 40 * MILLISECOND)
    assert {d.peer for d in net.of(SendGroup, 1)} == {3}
    assert len([peer for peer, _ in offers(net) if peer == 2]) == 1, "a suspect is not asked again"


def test_a_peer_that_is_reachable_again_after_a_silence_is_asked_at_once():
    net = a_net(peers=1)
    net.frozen.add(2)
    net.place(1, later(net))
    net.run(net.now + 40 * MILLISECOND)
    net.frozen.clear()
    net.balancers[1].add_peer(2, site=2, now_ns=net.now)
    net.place(1, later(net, 2))
    assert [peer for peer, _ in offers(net)] == [2, 2]


def test_a_stalled_node_suspects_no_peer():
    net = a_net(peers=1)
    net.place(1, later(net))
    balancer = net.balancers[1]
    start = net.now
    # This process does not run for 300 ms; the answer is in its socket when it wakes.
    answers = []
    net.pass_on = lambda source, target, data: source != 2 or bool(answers.append(data))
    net.now = start + 2 * MILLISECOND
    while net._events and net._events[0][0] <= net.now:
        net._events.pop(0)[2]()
        net.drain()
    net.now = start + 300 * MILLISECOND
    balancer.run_timers(net.now)
    net.drain()
    assert not net.of(DropGroup, 1)
    for data in answers:
        balancer.receive(2, data, net.now)
    net.drain()
    assert [d.peer for d in net.of(SendGroup, 1)] == [2]


def test_groups_of_a_peer_that_is_gone_are_planned_again_at_once():
    net = a_net(peers=3)
    net.place(1, later(net))
    net.run(net.now + 20 * MILLISECOND)
    (first,) = net.of(SendGroup, 1)
    net.balancers[1].remove_peer(first.peer, net.now)
    net.drain()
    net.run(net.now + 20 * MILLISECOND)
    assert [a.peer for a in net.of(CancelGroup, 1)] == [first.peer]
    assert len(net.of(SendGroup, 1)) == 2
    assert net.of(SendGroup, 1)[1].peer != first.peer


def test_a_failed_delivery_is_planned_again_at_once():
    net = a_net(peers=3)
    net.place(1, later(net))
    net.run(net.now + 20 * MILLISECOND)
    net.balancers[1].group_failed(1, net.now)
    net.drain()
    net.run(net.now + 20 * MILLISECOND)
    assert len(net.of(SendGroup, 1)) == 2


def test_a_frozen_executor_is_given_up_at_its_promised_end_and_20_ms():
    net = a_net(peers=3)
    net.place(1, later(net))
    net.run(net.now + 20 * MILLISECOND)
    (first,) = net.of(SendGroup, 1)
    net.run(first.ends_ns + 15 * MILLISECOND)
    assert len(net.of(SendGroup, 1)) == 1
    net.run(first.ends_ns + 30 * MILLISECOND)
    assert [a.peer for a in net.of(CancelGroup, 1)] == [first.peer]
    assert len(net.of(SendGroup, 1)) == 2


def test_promises_leave_time_to_plan_again_when_they_are_broken():
    net = a_net(peers=1)
    group = later(net)
    net.place(1, group)
    net.run(net.now + 20 * MILLISECOND)
    (delivery,) = net.of(SendGroup, 1)
    assert delivery.ends_ns < group.deadline_ns - 300 * MILLISECOND


def test_a_second_result_and_one_after_a_cancel_change_nothing():
    net = a_net(peers=2)
    net.place(1, later(net))
    net.run(net.now + 20 * MILLISECOND)
    balancer = net.balancers[1]
    balancer.group_finished(1, net.now, wire_ns=None)
    balancer.group_finished(1, net.now, wire_ns=None)
    balancer.group_failed(1, net.now)
    balancer.group_finished(404, net.now, wire_ns=5)
    assert balancer.take_actions() == []


def test_a_peer_that_lies_about_its_load_loses_its_weight():
    net = a_net(peers=5)
    liar = 2
    asked = []
    for number in range(60):
        net.place(1, later(net, number))
        net.run(net.now + 20 * MILLISECOND)
        delivery = net.of(SendGroup, 1)[-1]
        asked.append(delivery.peer)
        if delivery.peer == liar:
            net.balancers[1].group_failed(number, net.now)
            net.drain()
            net.run(net.now + 20 * MILLISECOND)
            net.balancers[1].group_finished(number, net.now, wire_ns=None)
        else:
            assert net.balancers[delivery.peer].claim(1, delivery.token, net.now) is not None
            net.balancers[1].group_finished(number, net.now, wire_ns=None)
        net.drain()
    assert asked[30:].count(liar) <= 2, "a fair share is 6"


def test_a_restarted_peer_whose_sequence_goes_back_is_believed():
    net = a_net(peers=1)
    for number in range(5):
        net.place(1, later(net, number))
        net.run(net.now + 20 * MILLISECOND)
    before = net.balancers[1]._membership.members[2]
    assert before.sequence > 3
    net.balancers[2] = Balancer(
        net.settings, node=2, site=2, service_class=1, local=net.machines[2], rng=random.Random(99)
    )
    net.balancers[2].add_peer(1, site=1, now_ns=net.now)
    net.machines[2].extra_backlog = 111 * MILLISECOND
    net.place(1, later(net, 70))
    net.run(net.now + 20 * MILLISECOND)
    assert before.backlog_ns == 111 * MILLISECOND
    assert before.sequence < 4


def test_a_model_that_is_being_loaded_is_refused_with_the_time_it_will_be_ready():
    net = a_net(peers=1)
    net.machines[2].loading[9] = net.now + 3 * SECOND
    net.balancers[2].receive(1, Offer(8, 9, 0, 4, SECOND, 30 * MILLISECOND, 1000).pack(), net.now)
    (answer,) = [
        unpack(a.data) for a in net.balancers[2].take_actions() if isinstance(a, SendMessage)
    ]
    assert answer.verdict == LOADING
    assert answer.ends_ns == 3 * SECOND


def test_a_collision_of_16_bit_keys_costs_a_reject_never_the_wrong_model():
    net = a_net(peers=1)
    twin = 5 + (1 << 16)
    net.place(1, later(net, model=twin))
    net.run(net.now + 2 * SECOND)
    assert offers(net), "the key says that the peer holds it"
    assert all(offer.model == twin for _, offer in offers(net))
    assert not net.of(SendGroup, 1)
    assert len(net.of(DropGroup, 1)) == 1


def test_an_exact_group_goes_only_to_a_peer_with_the_same_variant():
    net = a_net(peers=2)
    net.place(1, later(net, 1, variant=50))
    net.run(net.now + 20 * MILLISECOND)
    assert len(net.of(SendGroup, 1)) == 1
    net.balancers[1].group_finished(1, net.now, wire_ns=None)
    net.place(1, later(net, 2, variant=51))
    net.run(net.now + 2 * SECOND)
    assert len(net.of(SendGroup, 1)) == 1
    assert len(net.of(DropGroup, 1)) == 1


def test_one_peer_cannot_hold_all_places():
    net = a_net(peers=1)
    executor = net.balancers[2]
    limit = net.settings.reservations_a_peer
    accepted = 0
    for number in range(limit + 50):
        offer = Offer(number, 5, 0, 1, 60 * SECOND, 30 * MILLISECOND, 100)
        executor.receive(1, offer.pack(), net.now)
        for action in executor.take_actions():
            message = unpack(action.data) if isinstance(action, SendMessage) else None
            accepted += isinstance(message, OfferReply) and message.verdict == ACCEPT
    assert accepted == limit


def test_an_unexpected_acceptance_is_given_back():
    net = a_net(peers=1)
    digest = net.balancers[2]._digest(net.now)
    stray = OfferReply(12345, ACCEPT, 100 * MILLISECOND, 10 * MILLISECOND, bytes(16), digest)
    net.balancers[1].receive(2, stray.pack(), net.now)
    (action,) = net.balancers[1].take_actions()
    assert action.peer == 2
    assert unpack(action.data).number == 12345


def test_a_stranger_is_not_answered():
    net = a_net(peers=1)
    net.balancers[1].receive(999, Offer(1, OTHER, 0, 1, SECOND, 0, 10).pack(), net.now)
    assert net.balancers[1].take_actions() == []


def test_nonsense_is_refused_and_changes_nothing():
    net = a_net(peers=1)
    with pytest.raises(MessageError):
        net.balancers[1].receive(2, b"\x02\x10nonsense", net.now)
    assert net.balancers[1].take_actions() == []


def test_deadlines_cross_the_wire_as_time_left():
    net = a_net(peers=1)
    net.run(1000 * SECOND)
    net.place(1, later(net))
    ((_, offer),) = offers(net)
    assert 900 * MILLISECOND < offer.left_ns <= SECOND


def test_equal_histories_give_equal_decisions():
    def history() -> list:
        net = a_net(peers=6)
        for number in range(30):
            net.place(1, later(net, number))
            net.run(net.now + 30 * MILLISECOND)
        return net.sent

    assert history() == history()


@pytest.mark.slow
@given(
    reach=st.sampled_from(["node", "site"]),
    sites=st.lists(st.integers(1, 3), min_size=1, max_size=6),
    held=st.booleans(),
    numbers=st.lists(st.integers(20, 900), min_size=1, max_size=6),
    seed=st.integers(0, 1000),
)
def test_frames_that_must_stay_are_never_offered_outside(reach, sites, held, numbers, seed):
    net = Net()
    net.add(1, Machine({5: SLOW} if held else {OTHER: FAST}), site=1, seed=seed)
    for number, site in enumerate(sites, 2):
        net.add(number, Machine({5: FAST}), site=site)
    net.run(2 * SECOND)
    for number, left in enumerate(numbers):
        net.place(1, later(net, number, reach=reach, deadline_ns=net.now + left * MILLISECOND))
        net.run(net.now + 100 * MILLISECOND)
    net.run(net.now + 3 * SECOND)
    allowed = set() if reach == "node" else {n for n, s in enumerate(sites, 2) if s == 1}
    assert {peer for peer, _ in offers(net)} <= allowed
    assert {d.peer for d in net.of(SendGroup)} <= allowed
    assert sum(offer.model == 5 for _, offer in offers(net)) == len(offers(net))


def test_the_settings_are_of_one_node_only():
    assert Settings() == Settings()
    assert Settings() is not Settings()


def test_counts_add_up_and_peers_are_shown_as_they_are_seen():
    net = a_net(peers=3)
    net.delivers = True
    for number in range(10):
        net.place(1, later(net, number))
        net.run(net.now + 200 * MILLISECOND)
    counts = net.balancers[1].counters()
    others = [net.balancers[n].counters() for n in (2, 3, 4)]
    assert counts["delivered"] == counts["served"] == 10
    assert sum(c["claimed"] for c in others) == 10
    seen = net.balancers[1].peers()
    assert set(seen) == set(net.balancers[1].watched_peers()) == {2, 3, 4}
    assert all(peer.keys == (5,) and peer.srtt_ns == 2 * MILLISECOND for peer in seen.values())


def test_a_peer_that_answers_nothing_does_not_shut_the_way_to_the_others():
    """Its groups end overdue, which looks like a slow link; the link to the others is not."""
    net = a_net(peers=4)
    liar = 2
    number = 0

    def spike(groups: int) -> list[int]:
        nonlocal number
        asked = []
        for _ in range(groups):
            number += 1
            before = len(net.of(SendGroup, 1))
            net.place(1, later(net, number, deadline_ns=net.now + 600 * MILLISECOND))
            net.run(net.now + 20 * MILLISECOND)
            for delivery in net.of(SendGroup, 1)[before:]:
                asked.append(delivery.peer)
                if delivery.peer != liar:
                    net.balancers[delivery.peer].claim(1, delivery.token, net.now)
                    net.balancers[1].group_finished(delivery.group.id, net.now, wire_ns=None)
                    net.drain()
        return asked

    honest = {3, 4, 5}
    net.frozen |= honest  # only the liar answers
    spike(40)
    net.frozen -= honest
    net.run(net.now + 8 * SECOND)
    assert honest & set(spike(20))
