"""A bulk transfer learns of the live frames of every node."""

from functools import partial

import pytest

from edgesdk.balance.messages import unpack
from edgesdk.cluster.live_traffic import LiveTraffic
from edgesdk.support.background import advance_loop_time


def mock_cell(new, silent=0, with_clients=()):
    """Returns *new* nodes that also have *silent* peers, and the list of all messages."""
    nodes = []
    messages = []

    def send(sender, receiver, data):
        messages.append(data)
        if receiver < new:
            nodes[receiver].receive(sender, data)
        else:
            assert unpack(data) is None

    for number in range(new):
        peers = set(range(new + silent)) - {number}
        serves_clients = partial(bool, number in with_clients)
        nodes.append(LiveTraffic(peers, partial(send, number), serves_clients))
    return nodes, messages


def needs_link_after(node, seconds):
    advance_loop_time(seconds)
    node.needs_link()
    return node.needs_link()


@pytest.mark.parametrize("offloading", [0, 3])
def test_the_frames_of_any_node_count_until_they_end(offloading):
    nodes, _ = mock_cell(4)
    assert not needs_link_after(nodes[0], 0)
    nodes[offloading].note_group()
    assert needs_link_after(nodes[0], 1)
    assert not needs_link_after(nodes[0], 15)


def test_the_clients_of_a_peer_count():
    nodes, _ = mock_cell(3, with_clients=[2])
    assert needs_link_after(nodes[0], 0)


@pytest.mark.parametrize("silent", [1, 2])
def test_two_silent_nodes_may_be_offloading_to_each_other(silent):
    nodes, _ = mock_cell(2, silent)
    assert needs_link_after(nodes[0], 0) == (silent == 2)


def test_nothing_is_sent_without_a_transfer():
    nodes, messages = mock_cell(3)
    nodes[0].note_group()
    assert not messages
