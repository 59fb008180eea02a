"""Whom a node watches, who watches it, and how members are learnt of."""

import random

from edgesdk.balance import Balancer, ConnectPeer, SendGroup, SendMessage, Settings
from edgesdk.balance.messages import (
    Digest,
    DigestMessage,
    ExchangeMessage,
    MemberInfo,
    UnwatchMessage,
    WatchMessage,
    unpack,
)
from tests.balance.nodes import MILLISECOND, SECOND, Machine, Net, a_group


def alone(models: dict[int, int] | None = None, *, site: int = 1) -> Balancer:
    machine = Machine(models or {6: MILLISECOND})
    return Balancer(
        Settings(), node=1, site=site, service_class=0, local=machine, rng=random.Random(3)
    )


def told(balancer: Balancer, kind: type) -> list[tuple[int, object]]:
    sends = [a for a in balancer.take_actions() if isinstance(a, SendMessage)]
    return [(a.peer, m) for a in sends if isinstance(m := unpack(a.data), kind)]


def a_state(number: int, keys: tuple[int, ...]) -> bytes:
    return DigestMessage(Digest(number, 1, 0, 2, 1, len(keys), 0.2, 0, 0.0, 1.0, 0, 0, keys)).pack()


def test_a_node_watches_24_of_many_a_third_of_them_of_its_site():
    balancer = alone()
    for number in range(2, 202):
        balancer.add_peer(number, site=1 + number % 10, now_ns=0)
    balancer.add_peer(500, site=1, now_ns=0)
    balancer.run_timers(10 * SECOND)
    watched = balancer._membership.watched
    assert len(watched) == 24
    assert 6 <= sum(peer.site == 1 for peer in watched.values()) <= 10


def test_a_node_refuses_watchers_beyond_36():
    balancer = alone()
    for number in range(2, 60):
        balancer.add_peer(number, site=2, now_ns=0)
    balancer.take_actions()
    for number in range(2, 60):
        balancer.receive(number, WatchMessage().pack(), SECOND)
    answers = {peer for peer, _ in told(balancer, UnwatchMessage)}
    assert len(balancer._membership.watchers) == 36
    assert answers == set(range(38, 60))


def test_a_watcher_gets_a_digest_at_once_and_then_each_period():
    net = Net()
    net.add(1, Machine({5: MILLISECOND}))
    net.add(2, Machine({5: MILLISECOND}))
    net.run(60 * SECOND)
    states = [a for a, b, data in net.sent if b == 1 and isinstance(unpack(data), DigestMessage)]
    assert 6 <= len(states) <= 10


def test_a_former_watcher_gets_no_digests():
    balancer = alone()
    balancer.add_peer(2, site=2, now_ns=0)
    balancer.receive(2, WatchMessage().pack(), SECOND)
    balancer.receive(2, UnwatchMessage().pack(), SECOND)
    balancer.take_actions()
    for second in range(2, 60):
        balancer.run_timers(second * SECOND)
    assert not told(balancer, DigestMessage)


def test_holders_of_needed_models_are_sought_until_there_are_six():
    balancer = alone()
    balancer.add_peer(2, site=2, now_ns=0)
    balancer.receive(2, a_state(2, (9,)), MILLISECOND)
    balancer.route(a_group(1, model=77, deadline_ns=SECOND), MILLISECOND)
    found: list[tuple[int, ExchangeMessage]] = []
    for tenth in range(1, 100):
        balancer.run_timers(tenth * 100 * MILLISECOND)
        found += told(balancer, ExchangeMessage)
    assert found
    assert all(peer == 2 and message.needed_keys == (77,) for peer, message in found[1:])


def test_a_named_holder_is_met_and_watched_once_it_has_authenticated_itself():
    balancer = alone()
    balancer.add_peer(2, site=2, now_ns=0)
    balancer.route(a_group(1, model=77, deadline_ns=SECOND), MILLISECOND)
    balancer.take_actions()
    named = ExchangeMessage(True, (), (MemberInfo(40, 3, b"10.0.0.40:7440", (77,)),))
    balancer.receive(2, named.pack(), 2 * MILLISECOND)
    meets = [a for a in balancer.take_actions() if isinstance(a, ConnectPeer)]
    assert [(m.number, m.address) for m in meets] == [(40, b"10.0.0.40:7440")]
    balancer.add_peer(40, site=3, now_ns=3 * MILLISECOND)
    assert 40 in [peer for peer, _ in told(balancer, WatchMessage)]


def test_an_exchange_lists_holders_of_needed_models_first_and_never_the_requester():
    balancer = alone()
    for number in range(2, 22):
        balancer.add_peer(number, site=2, now_ns=0, address=b"a%d" % number)
        balancer.receive(number, a_state(number, (7,) if number in (4, 9) else (8,)), MILLISECOND)
    balancer.take_actions()
    balancer.receive(4, ExchangeMessage(False, (7,), ()).pack(), 2 * MILLISECOND)
    ((peer, reply),) = told(balancer, ExchangeMessage)
    assert peer == 4
    assert reply.reply
    assert reply.members[0].number == 9
    assert 4 not in [member.number for member in reply.members]
    balancer.receive(4, reply.pack(), 3 * MILLISECOND)
    assert not told(balancer, ExchangeMessage), "a reply is not answered"


def test_addresses_that_peers_name_are_bounded():
    balancer = alone()
    balancer.add_peer(2, site=2, now_ns=0)
    for first in range(0, 8000, 8):
        members = tuple(MemberInfo(100 + n, 1, b"x" * 64, (n,)) for n in range(first, first + 8))
        balancer.receive(2, ExchangeMessage(True, (), members).pack(), MILLISECOND)
        balancer.take_actions()
    assert len(balancer._membership._unconnected_members) <= 256
    assert len(balancer._membership.members) == 1, "hearsay is no member"


def test_a_peer_that_left_is_replaced():
    balancer = alone()
    for number in range(2, 40):
        balancer.add_peer(number, site=2, now_ns=0)
    balancer.run_timers(SECOND)
    first = next(iter(balancer._membership.watched))
    balancer.remove_peer(first, 2 * SECOND)
    assert first not in balancer._membership.watched
    assert len(balancer._membership.watched) == 24


def test_a_catalogue_of_1000_models_is_found_where_it_is_held():
    catalogue = {1_000_003 * n + 17: MILLISECOND for n in range(1, 1001)}
    models = list(catalogue)
    net = Net()
    net.delivers = True
    net.add(1, Machine({6: MILLISECOND}))
    for number in range(2, 22):
        held = {m: catalogue[m] for m in models[(number - 2) * 4 : (number - 1) * 4]}
        net.add(number, Machine(held, catalogue=catalogue))
    net.run(2 * SECOND)
    for index in range(80):
        deadline = net.now + SECOND
        net.place(1, a_group(index, model=models[index], captured_ns=net.now, deadline_ns=deadline))
        net.run(net.now + 30 * MILLISECOND)
    right = {d.group.id: 2 + d.group.id // 4 for d in net.of(SendGroup, 1)}
    assert len(right) == 80
    assert all(d.peer == right[d.group.id] for d in net.of(SendGroup, 1))


def test_a_model_among_sixty_of_a_peer_is_known_to_be_there():
    net = Net()
    net.add(1, Machine({5: 10_000 * MILLISECOND}))
    net.add(2, Machine(dict.fromkeys((*range(100, 159), 5), 20 * MILLISECOND)))
    net.run(2 * SECOND)
    net.place(1, a_group(model=5, deadline_ns=3 * SECOND))
    net.run(2 * SECOND + 100 * MILLISECOND)
    assert [action.peer for action in net.of(SendGroup, 1)] == [2]


def test_a_model_omitted_from_an_answer_stays_resident():
    balancer = alone()
    balancer.add_peer(7, site=2, now_ns=0)
    many = tuple(range(100, 160))
    balancer.receive(7, a_state(7, many), SECOND)
    peer = balancer.peers()[7]
    brief = Digest(7, 2, 0, 2, 1, 60, 0.2, 0, 0.0, 1.0, 0, 0, many[:8])
    balancer.receive(7, DigestMessage(brief).pack(), 2 * SECOND)
    assert set(peer.keys) == set(many)
    fewer = brief._replace(sequence=3, residents=10)
    balancer.receive(7, DigestMessage(fewer).pack(), 3 * SECOND)
    assert len(peer.keys) == 10
    assert set(many[:8]) < set(peer.keys)


def test_a_peer_that_restarts_holds_nothing_of_before():
    balancer = alone()
    balancer.add_peer(7, site=2, now_ns=0)
    balancer.receive(7, a_state(7, tuple(range(100, 160))), SECOND)
    again = Digest(8, 1, 0, 2, 1, 60, 0.2, 0, 0.0, 1.0, 0, 0, tuple(range(200, 208)))
    balancer.receive(7, DigestMessage(again).pack(), 2 * SECOND)
    assert set(balancer.peers()[7].keys) == set(range(200, 208))


def test_holders_of_a_needed_model_are_listed_with_it_despite_many_residents():
    balancer = alone()
    balancer.add_peer(7, site=2, now_ns=0)
    balancer.add_peer(9, site=2, now_ns=0)
    balancer.receive(7, a_state(7, tuple(range(100, 160))), SECOND)
    balancer.take_actions()
    balancer.receive(9, ExchangeMessage(False, (155,), ()).pack(), SECOND)
    ((_, reply),) = told(balancer, ExchangeMessage)
    (named,) = [member for member in reply.members if member.number == 7]
    assert 155 in named.keys
