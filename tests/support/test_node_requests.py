"""Requests are typed, reach all nodes at once, and wait for a node that is only slow."""

import threading

import pytest

from edgesdk.errors import MalformedMessage, PeerError
from edgesdk.support.node_requests import NodeRequest, NodeTooOld, fan_out

COUNT = NodeRequest[None, int]("count", int, timeout_s=2.0, total_s=600.0)


class MockNodes:
    """Each node gives its outcomes in turn, and then repeats the last."""

    def __init__(self, **outcomes):
        self.outcomes = outcomes
        self.timeouts = {node: [] for node in outcomes}

    def send(self, node, verb, body, timeout_s):
        self.timeouts[node].append(timeout_s)
        outcomes = self.outcomes[node]
        outcome = outcomes.pop(0) if len(outcomes) > 1 else outcomes[0]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


SILENT = PeerError("no response", cause="silent")


def test_a_slow_node_is_asked_again_with_the_remaining_time():
    nodes = MockNodes(busy=[SILENT, 7], frozen=[SILENT], off=[PeerError("", cause="not listening")])
    replies = COUNT.ask_all(nodes.send, nodes.outcomes, None)
    assert replies.answers == {"busy": 7}
    assert list(replies.errors) == ["frozen", "off"]
    first, second = nodes.timeouts["busy"]
    assert first == 2.0 < second <= 600.0
    assert len(nodes.timeouts["off"]) == 1


def test_a_request_without_a_total_time_is_sent_once():
    nodes = MockNodes(busy=[SILENT, 7])
    with pytest.raises(PeerError):
        NodeRequest("delete", int, timeout_s=2.0).ask(nodes.send, "busy", None)
    assert nodes.timeouts == {"busy": [2.0]}


def test_an_old_node_and_an_unreadable_reply_have_their_own_errors():
    refusal = PeerError("'count' is unknown to this version", cause="refused")
    nodes = MockNodes(old=[refusal], odd=["seven"])
    errors = COUNT.ask_all(nodes.send, nodes.outcomes, None).errors
    assert [type(error) for error in errors.values()] == [NodeTooOld, MalformedMessage]


def test_nodes_are_called_concurrently_and_a_bug_is_raised():
    everyone = threading.Barrier(8, timeout=120)
    assert sorted(fan_out(lambda node: everyone.wait(), range(8)).answers.values()) == [*range(8)]
    with pytest.raises(ZeroDivisionError):
        fan_out(lambda node: 1 / node, range(2))
