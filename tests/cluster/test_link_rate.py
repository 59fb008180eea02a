"""The rate of a node's link: from the interface, unless TCP has met a limit."""

import socket
import subprocess
import sys

import pytest

from edgesdk.cluster.interfaces import LinkRate, RateSample, estimate_bps, interface_bps
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import PATIENCE

MEGABIT = 1e6
SENDER = """
import socket, sys, threading, time
from edgesdk.cluster.interfaces import interface_bps
from edgesdk.cluster.interfaces import LinkRate

sock, rate = socket.create_connection((sys.argv[1], 7000)), LinkRate(1e8)
for _ in range(20):
    sock.sendall(bytes(200_000))
    rate.update([sock], time.monotonic_ns())
print(interface_bps(sock.getsockname()[0]), rate.bps)
"""
RECEIVER = """
import socket
server = socket.create_server(("", 7000))
print(flush=True)
sock = server.accept()[0]
while sock.recv(1 << 16):
    pass
"""


@pytest.mark.parametrize(
    ("samples", "interface", "expected"),
    [
        ([], 1000, 1000),
        ([], None, 100),
        ([(30, False)], 1000, 1000),  # it had no more to send
        ([(30, False)], None, 100),
        ([(400, False)], None, 400),
        ([(20, True)], 1000, 20),  # a slower link lies behind the interface
        ([(20, True), (900, False)], 1000, 900),  # only one peer is slow
        ([(3000, True)], 1000, 1000),
        ([(20, True), (400, True), (20, True), (19, True)], 1000, 20),  # a shaper's burst
        ([(20, True)] * 17 + [(185, True), (400, True)], 1000, 20),  # two of them
        ([(20, True)] * 16 + [(900, False)] * 4, 1000, 900),
        ([(20, True), (900, False), (20, True), (890, False)], 1000, 890),
    ],
)
def test_the_rate_follows_the_evidence(samples, interface, expected):
    recent = [RateSample(0, mbps * MEGABIT, was_full) for mbps, was_full in samples]
    interface = interface and interface * MEGABIT
    assert estimate_bps(recent, interface, 100 * MEGABIT) == expected * MEGABIT


def test_a_connection_shows_its_interface_and_a_closed_one_nothing():
    rate = LinkRate(100 * MEGABIT)
    with socket.create_server(("127.0.0.1", 0)) as server:
        sock = socket.create_connection(server.getsockname())
        assert rate.update([sock], 1) == interface_bps("127.0.0.1") > 1000 * MEGABIT
        sock.close()
    assert LinkRate(100 * MEGABIT).update([sock], 1) == 100 * MEGABIT


@pytest.mark.slow
@needs_namespaces
def test_a_bottleneck_behind_a_fast_interface_is_measured():
    with Lan(2) as lan:
        limit = "tc qdisc replace dev eth0 root tbf rate 20mbit burst 16k latency 50ms"
        subprocess.run(lan.inside(1, limit.split()), check=True)
        command = lan.inside(2, [sys.executable, "-c", RECEIVER])
        with subprocess.Popen(command, stdout=subprocess.PIPE) as receiver:
            receiver.stdout.readline()
            command = lan.inside(1, [sys.executable, "-c", SENDER, lan.address(2)])
            try:
                output = subprocess.check_output(command, timeout=PATIENCE)
            finally:
                receiver.kill()
    interface, measured = map(float, output.split())
    assert interface == 10_000 * MEGABIT  # what a veth device reports
    assert measured < 100 * MEGABIT
