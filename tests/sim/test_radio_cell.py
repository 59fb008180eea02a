"""Boards of 100 ms per frame in one radio cell: the JPEG quality, and the queue in a burst."""

from dataclasses import replace

import pytest

from edgesdk.balance import SendGroup
from edgesdk.balance.quality import relative_size
from edgesdk.balance.standing_queue import StandingQueue
from edgesdk.sim.balancer_policy import BalancerPolicy
from edgesdk.sim.report import figures, run_balancer
from edgesdk.sim.simulation import Simulation
from edgesdk.sim.workload import GroupArrival, case, draw, service_times
from edgesdk.support.time_units import MILLISECOND, SECOND
from tests.balance.nodes import Machine, a_group

FRAME_BYTES = 50_000


class RecordingPolicy(BalancerPolicy):
    def __init__(self, simulation):
        super().__init__(simulation)
        self.sent: list[SendGroup] = []

    def _deliver(self, node, member, action):
        self.sent.append(action)
        super()._deliver(node, member, action)


def steady(fps, seconds):
    return [1 + frame / fps for frame in range(round(fps * seconds))]


def simulate(captures_s, rates_mbit, *, cameras=1, peer_slowdown=1, **changes):
    """Runs four boards, one with cameras. *rates_mbit* holds each rate by its start in seconds."""
    defaults = {"device_ms": 100, "frame_bytes": FRAME_BYTES, "warm_up_s": 0}
    cell = {"nodes": 4, "radio_mbps": 1, "behind_data": True, "duration_s": captures_s[-1] + 1}
    workload = draw(case("site", **cell, **defaults | changes))
    workload.arrivals.clear()
    for capture_s in captures_s:
        at_ns = round(capture_s * SECOND)
        for camera in range(cameras):
            arrival = GroupArrival.of_frames((at_ns,), at_ns=at_ns, node=0, app=camera, model=0)
            workload.arrivals.append(arrival)

    workload.nodes[1:] = [replace(node, kind=1) for node in workload.nodes[1:]]
    peer = case("site", device_ms=100 * peer_slowdown, overlap=workload.parameters.overlap)
    workload.service.costs[1] = service_times(peer, 1).costs[1]

    simulation = Simulation(workload, RecordingPolicy)
    for start_s, mbit in rates_mbit.items():
        ns_per_byte = 8000 / (2 * mbit)  # each byte crosses the cell twice
        link = simulation.network.out[0]
        simulation.engine.call_at(start_s * SECOND, setattr, link, "ns_per_byte", ns_per_byte)
    simulation.run()
    return figures("balancer", simulation), simulation


def qualities(simulation, since_s=0):
    sent = simulation.policy.sent
    return {action.quality for action in sent if action.group.captured_ns >= since_s * SECOND}


@pytest.mark.parametrize(
    ("fps", "mbit", "deadline_ms"), [(25, 12, 400), (25, 8, 2000), (12, 2, 2000)]
)
def test_a_link_that_suffices_carries_every_frame_at_full_quality(fps, mbit, deadline_ms):
    outcome, simulation = simulate(steady(fps, 8), {0: mbit}, deadline_ms=deadline_ms)
    assert outcome.goodput == 1
    assert qualities(simulation) == {95}


@pytest.mark.parametrize("rates_mbit", [{0: 4}, {0: 2.5}, {0: 12, 3: 3, 6: 12, 9: 3}], ids=str)
def test_a_weak_link_costs_quality_instead_of_frames(rates_mbit):
    outcome, simulation = simulate(steady(25, 12), rates_mbit)
    assert outcome.goodput >= 0.97
    assert min(qualities(simulation)) < 95


def test_a_full_link_wastes_few_bytes():
    outcome, simulation = simulate(steady(25, 15), {0: 1})
    answered = simulation.policy.qualities.items()
    useful_bytes = sum(count * FRAME_BYTES * relative_size(quality) for quality, count in answered)
    assert 0.6 < outcome.goodput < 0.9
    assert useful_bytes > 0.8 * simulation.data_bytes


@pytest.mark.parametrize("weak_mbit", [0.3, 2])
def test_frames_and_quality_return_within_ten_seconds_of_a_recovery(weak_mbit):
    outcome, simulation = simulate(steady(20, 19), {0: weak_mbit, 7: 12}, warm_up_s=17)
    assert outcome.goodput == 1
    assert qualities(simulation, since_s=17) == {95}


@pytest.mark.parametrize(("cameras", "overlap"), [(1, 0), (8, 0), (1, 0.4)])
def test_idle_peers_make_a_burst_earlier_for_few_more_bytes(cameras, overlap, monkeypatch):
    def burst():
        captures_s = steady(25 / cameras, 10)
        return simulate(captures_s, {0: 50}, cameras=cameras, overlap=overlap, deadline_ms=2000)[0]

    drained = burst()
    monkeypatch.setattr(StandingQueue, "should_drain", lambda *_: False)
    standing = burst()
    assert drained.goodput == 1
    assert drained.latency_p50_ms <= standing.latency_p50_ms
    assert drained.data_bytes <= 1.15 * standing.data_bytes


def test_a_drained_queue_stays_short():
    outcome, _ = simulate(steady(25, 8), {0: 12}, deadline_ms=2000, warm_up_s=4)
    assert outcome.latency_p99_ms < 400


def test_a_burst_is_drained_also_if_it_begins_while_the_device_works_for_peers():
    queue = StandingQueue(Machine({5: 100 * MILLISECOND}))

    def should_drain(captured_ms, wait_ms):
        captured_ns = captured_ms * MILLISECOND
        group = a_group(items=1, captured_ns=captured_ns, deadline_ns=captured_ns + 2 * SECOND)
        wait_ns = wait_ms * MILLISECOND
        return queue.should_drain(group, wait_ns, captured_ns + wait_ns + 100 * MILLISECOND)

    assert not any(should_drain(captured_ms, 300) for captured_ms in range(0, 5000, 1000))
    for frame in range(25):
        should_drain(5000 + 40 * frame, 300 + 40 * frame)
    assert should_drain(6000, 300)


def test_busy_cameras_do_not_drain_into_each_other(monkeypatch):
    workload = draw(case("site", nodes=4, senders=3, cameras=1, device_ms=100, duration_s=20))
    drained = run_balancer(workload)
    monkeypatch.setattr(StandingQueue, "should_drain", lambda *_: False)
    standing = run_balancer(workload)
    assert drained.latency_p50_ms < 0.8 * standing.latency_p50_ms
    assert drained.data_bytes <= 1.15 * standing.data_bytes


@pytest.mark.parametrize(
    ("captures_s", "changes"),
    [
        pytest.param(steady(9.8, 8), {}, id="nearly full"),
        pytest.param(steady(1.1, 8), {"cameras": 8}, id="cameras in step"),
        pytest.param(steady(3.5, 8), {"cameras": 4, "overlap": 0.5}, id="only with batches"),
        pytest.param(steady(20, 0.7), {}, id="a brief burst"),
        pytest.param(steady(12, 3), {"peer_slowdown": 10}, id="slower peers"),
    ],
)
def test_a_node_that_needs_no_help_sends_nothing(captures_s, changes):
    outcome, simulation = simulate(captures_s, {0: 12}, deadline_ms=3000, **changes)
    assert outcome.goodput == 1
    assert not simulation.policy.sent
