"""Two machines with one bundle are detected, and do not displace each other."""

import contextlib
import signal
import socket
import time

import pytest

from tests.waiting import wait_for


def duplicates(node):
    return [one.address for one in node.transport.duplicates(time.monotonic_ns())]


def test_a_clone_is_reported_by_all_three_and_takes_over_when_the_other_stops(cluster, start_node):
    hub, original, clone = (start_node(cluster.credentials(n)) for n in (1, 2, 2))
    original.transport.reach(*hub.address, forever=True)
    hub.wait(hub.names)
    clone.transport.reach(*hub.address, forever=True)
    for node, other in ((hub, original), (clone, original), (original, clone)):
        wait_for(lambda n=node, o=other: duplicates(n) == [o.address], "the detection")
    assert hub.left == [("node-2", "restarted")]
    clone.transport.close()
    hub.wait(lambda: [peer.address for peer in hub.transport.peers()] == [original.address])
    assert duplicates(hub) == []


def test_a_replaced_process_that_connects_again_does_not_displace_its_successor(
    cluster, start_node
):
    hub, original, clone = (start_node(cluster.credentials(n)) for n in (1, 2, 2))
    original.transport.reach(*hub.address, forever=True)
    hub.wait(hub.names)
    clone.transport.reach(*hub.address)
    wait_for(lambda: duplicates(hub), "the detection")

    standby = hub.transport._links.duplicates._standby
    for _ in range(2):  # the hub's own dial may still be under way at first
        broken_links = set(standby)
        for link in broken_links:
            with contextlib.suppress(OSError):  # a spare one that has just closed
                socket.socket.shutdown(link.sock, socket.SHUT_RDWR)
        wait_for(lambda b=broken_links: len(hub.left) > 1 or set(standby) - b, "a new connection")
    assert hub.left == [("node-2", "restarted")]
    assert [peer.address for peer in hub.transport.peers()] == [clone.address]


@pytest.mark.slow
def test_a_node_that_restarts_at_another_address_is_no_duplicate(
    cluster, start_node, start_process
):
    hub, before = start_node(cluster.credentials(1)), start_process(2)
    hub.transport.reach(before.host, before.port)
    hub.wait(hub.names)
    before.process.send_signal(signal.SIGSTOP)  # like a power cut, it closes no connection
    after = start_node(cluster.credentials(2))
    after.transport.reach(*hub.address)
    hub.wait(lambda: hub.left)
    hub.transport.send(after.transport.credentials.number, b"\x01")
    after.wait(lambda: after.said)
    assert duplicates(hub) == duplicates(after) == []
