"""Peers that get no work are measured, so that no guess or old sample hides a fast one."""

import pytest

from tests.balance.nodes import MILLISECOND, SECOND, Machine, Net, RunLocally, SendGroup, a_group


def two_peers(first_ms, second_ms):
    """Node 1 without the model, and node 2; node 3 of the same service class joins later."""
    net = Net()
    net.delivers = True
    net.add(1, Machine({}))
    net.add(2, Machine({5: first_ms * MILLISECOND}))
    net.run(2 * SECOND)
    return net, lambda: net.add(3, Machine({5: second_ms * MILLISECOND}))


def receivers(net, seconds, *, interactive=True):
    """Routes ten groups per second, and returns the peers that got those of the last second."""
    for tenth in range(10 * seconds):
        if tenth == 10 * seconds - 10:
            net.log.clear()
        times = {"captured_ns": net.now, "deadline_ns": net.now + 180 * MILLISECOND}
        net.place(1, a_group(net.now, items=1, payload_bytes=999, interactive=interactive, **times))
        net.run(net.now + 100 * MILLISECOND)
    return [sent.peer for sent in net.of(SendGroup, 1)]


@pytest.mark.slow
def test_a_slow_peer_does_not_hide_a_fast_one_of_its_class():
    for interactive in (True, False):
        net, join = two_peers(300, 20)
        assert receivers(net, 2, interactive=interactive) == []
        join()
        assert receivers(net, 5, interactive=interactive) == [3] * 10


def test_a_peer_that_has_become_faster_gets_work_again():
    net, join = two_peers(40, 90)
    join()
    assert set(receivers(net, 4)) == {2}
    net.machines[3].catalogue[5] = 10 * MILLISECOND
    assert set(receivers(net, 2)) == {3}


def test_one_slow_round_trip_is_forgotten():
    net, join = two_peers(20, 10)
    join()
    receivers(net, 3)
    record = net.balancers[1].peers()[3]
    record.srtt_ns, record.latency_ns = 40 * MILLISECOND, 20 * MILLISECOND
    assert set(receivers(net, 2)) == {3}


def test_a_stall_does_not_hide_a_peer_from_camera_frames():
    net, join = two_peers(20, 20)
    join()
    receivers(net, 3, interactive=False)
    record = net.balancers[1].peers()[3]
    record.srtt_ns, record.latency_ns = 900 * MILLISECOND, 450 * MILLISECOND
    assert set(receivers(net, 2, interactive=False)) == {2}
    assert 3 in receivers(net, 12, interactive=False)


def test_a_probe_reserves_nothing_and_makes_the_peer_measure_itself():
    net, join = two_peers(10, 100)
    join()
    measured = []
    net.machines[3].measure = lambda model, now_ns: measured.append(model)
    receivers(net, 3)
    assert set(measured) == {5}
    assert net.machines[3].reserved() == 0


def test_a_peer_whose_results_come_early_is_preferred_to_waiting_here():
    def second_of_two_runs_here(early_ms):
        net = Net()
        net.add(1, Machine({5: 8 * MILLISECOND}))
        net.add(2, Machine({5: 8 * MILLISECOND}))
        net.run(2 * SECOND)
        record = net.balancers[1].peers()[2]
        record.costs[5, 1] = 8 * MILLISECOND
        for _ in range(30):
            record.record_early(early_ms * MILLISECOND)
        times = {"captured_ns": net.now, "deadline_ns": net.now + 180 * MILLISECOND}
        for number in (1, 2):
            net.place(1, a_group(number, items=1, payload_bytes=100_000, interactive=True, **times))
        return [action.group.id for action in net.of(RunLocally, 1)]

    assert second_of_two_runs_here(early_ms=0) == [1, 2]
    assert second_of_two_runs_here(early_ms=20) == [1]


def test_no_time_is_reserved_for_a_model_whose_demand_has_ended():
    net = Net()
    fairness = net.add(
        1, Machine({5: 50 * MILLISECOND, 6: 160 * MILLISECOND})
    )._local_execution.fairness
    for tick in range(60):
        fairness.record(6, 0.3, 1, tick * 50 * MILLISECOND)
    assert fairness.gap_ns(5, 3 * SECOND) > 0
    assert fairness.gap_ns(5, 5 * SECOND) == 0
