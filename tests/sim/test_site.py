"""Small clusters of equal devices: what the transport and the hosts' CPUs do to goodput."""

from collections import Counter

import pytest

from benchmarks.workload_trace import read_trace, write_trace
from edgesdk.balance.admission import AdmissionControl
from edgesdk.balance.interface import MAX_CALLS
from edgesdk.errors import UsageError
from edgesdk.sim.balancer_policy import BalancerPolicy
from edgesdk.sim.report import figures
from edgesdk.sim.simulation import OK, Simulation
from edgesdk.sim.workload import case, draw


class Site:
    """A finished simulation, with its counts of offers, refusals and failed calls."""

    def __init__(self, policy=BalancerPolicy, **changes):
        parameters = case("site", **{"duration_s": 12, "warm_up_s": 6, **changes})
        self.simulation = Simulation(draw(parameters), policy)
        self.simulation.run()
        self.figures = figures("balancer", self.simulation)
        self.used = self.figures.goodput * parameters.load
        """The share of the cluster's capacity that gave results in time."""
        self.failures = self.simulation.policy.failures
        balancer = self.simulation.policy._members[0].balancer
        self.refusals = sum(map(Counter, balancer.refusals().values()), Counter())
        self.calls = balancer.counters()["delivered"]


class UnannouncedLimit(BalancerPolicy):
    """Keeps the transport's limit from the balancer."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.announced_calls = MAX_CALLS


@pytest.mark.slow
@pytest.mark.parametrize(
    "cell",
    [
        {"nodes": 2, "device_ms": 25, "deadline_ms": 1000},
        {"nodes": 2, "device_ms": 8, "deadline_ms": 300},
        {"nodes": 4, "device_ms": 25, "deadline_ms": 300},
        {"nodes": 4, "device_ms": 25, "deadline_ms": 1000, "overlap": 0.5},
        {"nodes": 2, "device_ms": 25, "deadline_ms": 1000, "latency_ms": 40},
        {"nodes": 4, "device_ms": 150, "deadline_ms": 1000, "duration_s": 40},
        {"nodes": 4, "device_ms": 25, "deadline_ms": 1000, "senders": 2, "cameras": 3},
    ],
    ids=str,
)
def test_every_node_adds_its_capacity(cell):
    within, beyond = Site(load=0.9, **cell), Site(load=1.3, **cell)
    assert within.figures.goodput >= 0.99
    assert beyond.used >= 0.95
    assert beyond.figures.p10_camera >= 0.8 * beyond.figures.goodput
    assert not within.failures
    assert beyond.failures.total() <= 0.01 * beyond.calls


@pytest.mark.slow
def test_calls_that_wait_for_a_connection_outlive_their_reservations(monkeypatch):
    assert not Site(UnannouncedLimit, load=1.3, calls=4).failures["token"], "they get new ones"

    monkeypatch.setattr(AdmissionControl, "_renew", lambda *_: None)
    site = Site(UnannouncedLimit, load=1.3, calls=4)
    assert site.failures["token"] > 0.1 * site.calls


@pytest.mark.slow
def test_a_balancer_that_knows_the_limit_reserves_no_more():
    site = Site(load=1.3, calls=4)
    assert not site.failures
    assert site.used >= 0.95


@pytest.mark.slow
def test_large_frames_are_accepted_only_while_the_buffer_has_room():
    site = Site(load=1.3, nodes=3, senders=2, frame_bytes=1_200_000, nic_mbps=10_000)
    assert site.refusals["buffer"]
    assert not site.failures
    assert site.used >= 0.95


@pytest.mark.slow
def test_excess_frames_are_not_offered():
    site = Site(load=3)
    assert site.used >= 0.95
    assert site.figures.dropped["queue"] > 10 * site.figures.dropped["deadline"]
    assert site.refusals.total() < 0.1 * site.figures.dropped["queue"]


@pytest.mark.slow
def test_the_frames_that_are_served_are_spread_over_time():
    simulation = Site(load=2).simulation
    for camera in range(8):
        ends = [
            end == OK
            for end, frame in zip(simulation.ledger.ends, simulation.arrivals, strict=True)
            if frame.app == camera and 6e9 < frame.captured_ns < 11e9
        ]
        assert all(any(ends[at : at + 4]) for at in range(len(ends) - 4))


@pytest.mark.slow
def test_two_overloaded_nodes_both_stay_busy():
    site = Site(load=1.3, senders=2)
    assert site.used >= 0.95
    assert site.figures.p10_camera >= 0.9 * site.figures.goodput


@pytest.mark.slow
def test_the_senders_cpu_limits_a_cluster_of_fast_devices():
    site = Site(load=0.9, nodes=4, device_ms=8, frame_cpu_ms=4, duration_s=8)
    assert site.figures.dropped["overrun"]
    assert site.figures.goodput < 250 / 450


@pytest.mark.slow
def test_inference_on_the_hosts_core_loses_the_hosts_time():
    costs = {"load": 1.3, "frame_cpu_ms": 3, "offload_cpu_ms": 1}
    assert 0.6 < Site(cpu_inference=True, **costs).used < 0.9 < Site(**costs).used


def test_a_site_is_replayed_from_its_trace(tmp_path):
    workload = draw(case("site", overlap=0.5, duration_s=5))
    write_trace(tmp_path / "trace", workload)
    replayed = read_trace(tmp_path / "trace")
    assert replayed.arrivals == workload.arrivals
    assert replayed.service.costs == workload.service.costs


@pytest.mark.parametrize(
    ("changes", "message"),
    [({"senders": 3}, "only 2 nodes"), ({"device_ms": 0.001}, "too much memory")],
)
def test_an_impossible_site_is_refused(changes, message):
    with pytest.raises(UsageError, match=message):
        case("site", **changes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 4, 12])
def test_two_overloaded_senders_share_their_helpers(seed):
    site = Site(nodes=4, senders=2, cameras=3, device_ms=25, deadline_ms=1000, load=1.3, seed=seed)
    assert site.figures.p10_camera >= 0.85 * site.figures.goodput


@pytest.mark.parametrize(
    "line",
    [b"{", b"\xff", b'{"at_ns":1}', b'{"at_ns":1,"crash":9}', b'{"at_ns":1,"captures":[2]}'],
)
def test_a_damaged_trace_is_refused_with_its_line(tmp_path, line):
    file = tmp_path / "t.jsonl"
    write_trace(file, draw(case("reference", nodes=2, duration_s=1, warm_up_s=0)))
    file.write_bytes(file.read_bytes().partition(b"\n")[0] + b"\n" + line)
    with pytest.raises(UsageError, match="line 2"):
        read_trace(file)
