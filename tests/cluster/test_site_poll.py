"""A page's requests to all peers carry only differences, and do not wait for dead ones."""

import random
import threading
from types import SimpleNamespace

import pytest

from edgesdk.cluster.deltas import DeltaClient, DeltaServer, pack_delta, unpack_delta
from edgesdk.cluster.site_poll import SitePoll
from edgesdk.cluster.transport.server import BOTH_ROLES, Caller, Handler
from edgesdk.errors import UsageError
from tests.waiting import PATIENCE

CALLER = Caller("a", 1, "node", ("127.0.0.1", 1))
PEER = SimpleNamespace(node_id="b", number=2, incarnation=1, is_restricted=False)


def test_a_shifted_answer_costs_a_small_share_of_its_size():
    base = random.Random(0).randbytes(100_000)
    data = base[36:] + b"new samples"
    blocks = pack_delta(data, base)
    assert unpack_delta(blocks, base) == data
    assert sum(map(len, blocks)) < 2000


def test_answers_are_whole_after_a_lost_one():
    server = DeltaServer({"echo": Handler(lambda caller, body: body, BOTH_ROLES)})
    client = DeltaClient(lambda peer, verb, body, timeout_s: server.answer(CALLER, body))
    for text in ("first answer", "second answer"):
        assert client.send(PEER, "echo", text, 1) == text
    server.answer(CALLER, ("echo", "lost answer", b""))
    assert client.send(PEER, "echo", "third answer", 1) == "third answer"


def test_a_node_cannot_wrap_an_administrators_request():
    server = DeltaServer({"assign": Handler(lambda caller, body: pytest.fail("it has run"))})
    with pytest.raises(UsageError):
        server.answer(CALLER, ("assign", None, b""))


def test_a_busy_peer_is_awaited_and_a_dead_one_is_not():
    releases = {"b": threading.Event(), "dead": threading.Event()}

    def ping(number):
        if number == PEER.number:
            return 0.0
        releases["b"].set()
        return 1.0

    peers = [PEER, SimpleNamespace(node_id="dead", number=3)]
    replies = SitePoll(ping).ask(lambda node: releases[node].wait(PATIENCE), peers)
    releases["dead"].set()
    assert replies.answers == {"b": True}
    assert replies.reasons() == {"dead": "it does not respond"}
