"""How a peer's end is noticed, over real processes: killed, frozen, cut off, restarted."""

from __future__ import annotations

import contextlib
import signal
import time

import pytest

from edgesdk.support.listen import free_port
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import wait_for

pytestmark = pytest.mark.slow


def test_an_idle_peer_that_is_killed_has_left_at_once(start_process):
    one = start_process(1, "127.0.0.1", 0, "patient")
    two = start_process(2, "127.0.0.1", 0, one.seed)
    one.wait("joined", "node-2")
    two.process.kill()
    one.wait("left", "node-2", "not listening")  # and not "silent", as after twelve seconds


def test_the_last_messages_of_a_dead_peer_are_received(cluster, start_process, start_node):
    one = start_node(cluster.credentials(1))
    two = start_process(2, "127.0.0.1", 0, "{}:{}".format(*one.address))
    one.wait(lambda: one.joined)
    two.wait("joined", "node-1")
    with one.changed:  # holds one up when it tells of the first word
        for index in range(20):
            two.say(f"{cluster.credentials(1).number} word {index}")
        two.wait("sent", times=20)
        two.process.kill()
        two.process.wait()
    assert one.wait(lambda: one.left) == [("node-2", "not listening")]
    assert len(one.said) == 20


def test_a_peer_restarted_on_its_address_is_left_and_joined_again(cluster, start_process):
    one = start_process(1)
    two = start_process(2, "127.0.0.1", free_port(), one.seed)
    one.wait("joined", "node-2")
    two.process.kill()
    two.process.wait()
    again = start_process(2, two.host, two.port, one.seed)
    one.wait("joined", "node-2", times=2)
    again.wait("joined", "node-1")
    assert [e[0] for e in one.events if e[0] in ("joined", "left")] == ["joined", "left", "joined"]
    one.say(f"{cluster.credentials(2).number} welcome")
    again.wait("received", "node-1", "welcome")


def test_a_restarted_peer_that_does_not_know_us_is_met_again(start_process):
    two = start_process(2, "127.0.0.1", free_port())
    dialer = start_process(3, "127.0.0.1", 0, two.seed)
    dialer.wait("joined", "node-2")
    two.process.kill()
    two.process.wait()
    two_again = start_process(2, two.host, two.port)
    dialer.wait("left", "node-2")
    two_again.wait("joined", "node-3")


def test_a_frozen_node_learns_the_length_of_its_stall(start_process):
    one = start_process(1)
    one.signal(signal.SIGSTOP)
    time.sleep(0.6)  # the freeze itself
    one.signal(signal.SIGCONT)
    assert one.wait("late")[1] > 0.3


def test_a_frozen_peer_is_silent_and_comes_back(start_process):
    one = start_process(1)
    two = start_process(2, "127.0.0.1", 0, one.seed)
    one.wait("joined", "node-2")
    two.signal(signal.SIGSTOP)
    one.wait("left", "node-2", "silent")
    two.signal(signal.SIGCONT)
    one.wait("joined", "node-2", times=2)


@pytest.fixture
def pair(start_process):
    """Two nodes on a LAN, which have met, and the LAN."""

    def start(*words):
        nodes = []
        for host in (1, 2):
            seeds = [*words, *(node.seed for node in nodes)]
            where = lan.address(host), 7440
            node = start_process(host, *where, *seeds, inside=lambda w, h=host: lan.inside(h, w))
            stack.callback(node.end)
            nodes.append(node)
        nodes[0].wait("joined", "node-2")
        nodes[1].wait("joined", "node-1")
        return (lan, *nodes)

    with Lan(2) as lan, contextlib.ExitStack() as stack:
        yield start


@needs_namespaces
def test_across_a_cut_both_sides_fall_silent_and_meet_again_when_it_is_mended(pair):
    lan, one, two = pair()
    lan.cut(2)
    one.wait("left", "node-2", "silent")
    two.wait("left", "node-1", "silent")
    lan.mend(2)
    one.wait("joined", "node-2", times=2)
    two.wait("joined", "node-1", times=2)


@needs_namespaces
def test_after_a_silence_of_the_link_messages_go_on_over_another_connection(cluster, pair):
    """TCP itself waits ever longer before it sends again."""
    lan, one, two = pair("patient")
    number = cluster.credentials(2).number
    before = one.counters()["links"]
    lan.cut(2)
    for _ in range(40):
        one.say(f"{number} into the dark")
        time.sleep(0.1)  # the silence itself
    lan.mend(2)

    def heard():
        one.say(f"{number} again")
        with contextlib.suppress(AssertionError):
            return two.wait("received", "node-1", "again", seconds=0.05)

    wait_for(heard, "a message after the silence")
    wait_for(lambda: set(one.counters()["links"]) - set(before), "another connection")
    assert not [event for event in one.events + two.events if event[0] == "left"]
