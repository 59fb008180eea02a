"""Which models a node loads, which it gives up, and who goes first when not all can be served."""

import random

from edgesdk.balance import Balancer, EvictModel, LoadModel, Settings
from edgesdk.balance.context import BalancerContext, Demand
from edgesdk.balance.messages import Digest, DigestMessage, Offer, unpack
from edgesdk.balance.router_candidates import Fairness
from tests.balance.nodes import MILLISECOND, SECOND, Machine, a_group

CATALOGUE = {
    5: 20 * MILLISECOND,
    6: 20 * MILLISECOND,
    7: 20 * MILLISECOND,
    8: 20 * MILLISECOND,
    9: 20 * MILLISECOND,
}


def a_node(held: list[int], *, seed: int = 1, room: int = 4) -> tuple[Balancer, Machine]:
    machine = Machine({m: CATALOGUE[m] for m in held}, catalogue=CATALOGUE)
    machine.room = room
    balancer = Balancer(
        Settings(), node=1, site=1, service_class=0, local=machine, rng=random.Random(seed)
    )
    balancer.add_peer(2, site=2, now_ns=0)
    return balancer, machine


def misses(balancer: Balancer, model: int, seconds: int) -> list[object]:
    """15 groups of *model* a second, that nobody can serve; what the node then does."""
    actions: list[object] = []
    for step in range(seconds * 15):
        now = SECOND + step * SECOND // 15
        balancer.run_timers(now)
        balancer.route(
            a_group(step, model=model, captured_ns=now, deadline_ns=now + 90 * MILLISECOND), now
        )
        actions += [a for a in balancer.take_actions() if isinstance(a, LoadModel | EvictModel)]
        balancer._context.local.loading = {
            a.model: 1 << 60 for a in actions if isinstance(a, LoadModel)
        }
    return actions


def a_state(keys: tuple[int, ...], **changes) -> bytes:
    digest = Digest(7, 1, 0, 2, 1, len(keys), 0.2, 0, 0.0, 1.0, 0, 0, keys)
    return DigestMessage(digest._replace(**changes)).pack()


def test_a_node_loads_models_that_its_cameras_miss():
    balancer, _ = a_node([6])
    assert misses(balancer, 5, 20) == [LoadModel(5)]


def test_a_busy_node_loads_nothing():
    balancer, machine = a_node([6])
    machine.busy = 0.8
    assert misses(balancer, 5, 20) == []


def test_a_node_loads_models_that_its_peers_miss():
    balancer, _ = a_node([6])
    loads = []
    for second in range(1, 30):
        state = a_state((6,), sequence=second, missed=5, missed_rate=60.0, served=0.1)
        balancer.receive(2, state, second * SECOND)
        balancer.run_timers(second * SECOND)
        loads += [a for a in balancer.take_actions() if isinstance(a, LoadModel)]
    assert loads[0] == LoadModel(5)


def loads_while_a_peer_misses_and_another(peers: int = 8, **is_like: object) -> list[LoadModel]:
    balancer, _ = a_node([6])
    for number in range(3, peers + 2):
        balancer.add_peer(number, site=2, now_ns=0)
    loads = []
    for second in range(1, 30):
        now = second * SECOND
        missed = a_state((6,), sequence=second, missed=5, missed_rate=15.0, served=0.1)
        balancer.receive(2, missed, now)
        for number in range(4, peers + 2):
            balancer.receive(number, a_state((6,), sequence=second, utilisation=0.95), now)
        keys = (5, 6) if is_like.get("utilisation") is not None else (6,)
        balancer.receive(3, a_state(keys, sequence=second, **is_like), now)
        balancer.run_timers(now)
        loads += [a for a in balancer.take_actions() if isinstance(a, LoadModel)]
    return loads


def test_a_model_that_a_peer_is_loading_is_not_loaded_again():
    assert loads_while_a_peer_misses_and_another(loading=5, ready_ns=4 * SECOND) == []


def test_a_model_is_loaded_only_if_its_holders_are_busy():
    assert loads_while_a_peer_misses_and_another(utilisation=0.0) == []
    assert loads_while_a_peer_misses_and_another(utilisation=0.95)[0] == LoadModel(5)


def test_a_small_cluster_does_not_wait_for_another_nodes_load():
    loads = loads_while_a_peer_misses_and_another(peers=2, loading=5, ready_ns=4 * SECOND)
    assert loads[0] == LoadModel(5)


def test_a_slow_device_of_a_small_cluster_loads_a_missed_model():
    balancer, machine = a_node([6])
    machine.catalogue[5] = 400 * MILLISECOND
    assert misses(balancer, 5, 20) == [LoadModel(5)]


def test_only_a_few_of_many_idle_nodes_load_a_missed_model():
    loaded = 0
    for seed in range(60):
        balancer, _ = a_node([6], seed=seed)
        for number in range(2, 25):
            balancer.add_peer(number, site=2, now_ns=0)
        for second in range(1, 4):
            for number in range(2, 25):
                missed = {"missed": 5, "missed_rate": 40.0} if number == 2 else {}
                balancer.receive(number, a_state((6,), sequence=second, **missed), second * SECOND)
            balancer.run_timers(second * SECOND)
            loaded += any(isinstance(a, LoadModel) for a in balancer.take_actions())
    assert 0 < loaded < 20


def test_only_a_model_used_little_that_others_hold_makes_room():
    balancer, _ = a_node([6, 7], room=2)
    balancer.receive(2, a_state((6,)), MILLISECOND)
    assert misses(balancer, 5, 20) == [EvictModel(6), LoadModel(5)]


def test_the_last_holder_of_a_model_keeps_it():
    balancer, _ = a_node([6, 7], room=2)
    balancer.receive(2, a_state((8,)), MILLISECOND)
    assert misses(balancer, 5, 20) == []


def test_the_digest_reports_a_load_in_progress():
    balancer, machine = a_node([6])
    assert misses(balancer, 5, 20) == [LoadModel(5)]
    now = 22 * SECOND
    machine.loading[5] = now + 4 * SECOND
    digest = balancer._digest(now)
    assert (digest.loading, digest.ready_ns) == (5, 4 * SECOND)


def test_the_digest_reports_a_missed_model_with_rate_and_share():
    demand = Demand(Machine({}))
    for step in range(300):
        demand.record(5, 4, step % 4 == 0, step * 100 * MILLISECOND)
        demand.record(6, 4, True, step * 100 * MILLISECOND)
    model, rate, share = demand.worst_served(30 * SECOND)
    assert model == 5
    assert 25 < rate < 32  # three quarters of 40 items a second
    assert 0.2 < share < 0.3


def test_an_offer_carries_the_origins_served_share():
    balancer, _ = a_node([6])
    misses(balancer, 5, 5)
    now = 7 * SECOND
    balancer.receive(2, a_state((5,), sequence=9), now)
    balancer.route(a_group(1000, model=5, captured_ns=now, deadline_ns=now + SECOND), now)
    offers = [m for a in balancer.take_actions() if isinstance(m := unpack(a.data), Offer)]
    assert offers
    assert all(offer.served < 0.1 for offer in offers)


def a_fairness(held: list[int]) -> Fairness:
    machine = Machine({m: CATALOGUE[m] for m in held}, catalogue=CATALOGUE)
    context = BalancerContext(
        Settings(), node=1, site=1, service_class=0, local=machine, rng=random.Random(1)
    )
    return Fairness(context)


def test_groups_that_fare_well_leave_room_for_a_model_that_does_not():
    fairness = a_fairness([5, 6])
    fairness.record(5, 0.9, 4, 0)
    fairness.record(6, 0.2, 4, 0)
    assert fairness.gap_ns(5, 0) > 0
    assert fairness.gap_ns(6, 0) == 0


def test_while_everything_is_served_nothing_is_held_back():
    fairness = a_fairness([5, 6])
    fairness.record(5, 1.0, 4, 0)
    fairness.record(6, 0.8, 4, 0)
    assert fairness.gap_ns(5, 0) == 0


def test_old_complaints_and_models_not_held_hold_nothing_back():
    fairness = a_fairness([5, 6])
    fairness.record(6, 0.1, 4, 0)
    fairness.record(7, 0.1, 4, 60 * SECOND)
    fairness.record(5, 1.0, 4, 60 * SECOND)
    assert fairness.gap_ns(5, 60 * SECOND) == 0
