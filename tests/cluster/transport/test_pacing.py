"""A bulk transfer fills an idle link, and leaves a congested one."""

import random
import socket

import pytest

from edgesdk.cluster.transport.pacing import MAX_CHUNK_BYTES, BulkPacer, queueing_delay


def simulated_share(pacer, link_mbit, others_s=0.0, is_tunnel=False, must_yield=lambda: True):
    """Returns the pacer's share of a link whose other traffic keeps a queue of *others_s*, and the
    longest time for which one chunk occupies it."""
    sending_s, elapsed_s = [], []
    for _ in range(200):
        sending_s.append(pacer.chunk_bytes * 8 / (link_mbit * 1e6))
        queue_s = others_s + sending_s[-1]
        elapsed_s.append(pacer.pause_s + queue_s + 0.001)
        pacer.observe(queue_s + 0.001, 0 if is_tunnel else queue_s, must_yield)
    return sum(sending_s[100:]) / sum(elapsed_s[100:]), max(sending_s[100:])


@pytest.mark.parametrize("link_mbit", [5, 100, 1000])
def test_an_idle_link_is_used_in_brief_bursts(link_mbit):
    pacer = BulkPacer()
    share, burst_s = simulated_share(pacer, link_mbit)
    assert share > 0.7
    assert burst_s < 0.015
    assert pacer.chunk_bytes <= MAX_CHUNK_BYTES


@pytest.mark.parametrize("is_tunnel", [False, True])
def test_it_yields_to_other_traffic_and_recovers(is_tunnel):
    pacer = BulkPacer()
    shares = [simulated_share(pacer, 10, others_s, is_tunnel)[0] for others_s in (0, 0.1, 0)]
    assert shares[1] < 0.01
    assert min(shares[0], shares[2]) > 0.7


def test_a_transfer_progresses_on_a_link_that_is_always_congested():
    pacer = BulkPacer()
    simulated_share(pacer, 10)
    assert simulated_share(pacer, 10, others_s=0.1)[0] > 0.004


@pytest.mark.parametrize(("shortest_s", "longest_s"), [(0.002, 0.02), (0.01, 0.07)])
def test_jitter_is_not_taken_for_congestion(shortest_s, longest_s):
    pacer = BulkPacer()
    dice = random.Random(1)
    busy_s = 0.0
    elapsed_s = 0.0
    for _ in range(2000):
        sending_s = pacer.chunk_bytes * 8 / 20e6
        round_trip_s = dice.triangular(shortest_s, longest_s)
        busy_s += sending_s
        elapsed_s += pacer.pause_s + sending_s + round_trip_s
        pacer.observe(sending_s + round_trip_s, round_trip_s - shortest_s)
    assert busy_s / elapsed_s > 0.15


def test_a_socket_without_measurements_has_no_delay():
    with socket.socket() as unconnected, socket.socket(type=socket.SOCK_DGRAM) as udp:
        assert queueing_delay(unconnected) == queueing_delay(udp) == 0


@pytest.mark.parametrize("others_s", [0.015, 0.1, 0.4])
@pytest.mark.parametrize("was_idle", [False, True])
def test_it_yields_to_a_queue_only_while_there_are_live_frames(others_s, was_idle):
    pacer = BulkPacer()
    if was_idle:
        simulated_share(pacer, 10)
    assert simulated_share(pacer, 10, others_s, must_yield=lambda: False)[0] > 0.5

    pacer.observe(0.5, others_s, lambda: True)
    assert pacer.chunk_bytes == BulkPacer().chunk_bytes


def test_an_idle_link_stays_ready_for_live_frames_without_asking_for_them():
    _, burst_s = simulated_share(BulkPacer(), 10, must_yield=pytest.fail)
    assert burst_s < 0.015
