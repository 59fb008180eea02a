"""Requests to a node: who may ask what, and how a refusal is told."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from datetime import datetime, timedelta, timezone

import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import Handler, NodeClient, request
from edgesdk.errors import ClusterError, PeerError
from tests.waiting import PATIENCE

PAST = datetime.now(timezone.utc) - timedelta(days=400)


def cause_of(*words, **options):
    with pytest.raises(PeerError) as raised:
        request(*words, **options)
    return raised.value.cause


@pytest.mark.newest
def test_an_operator_asks_and_is_answered(cluster, start_node):
    seen = []

    def answer(caller, body):
        seen.append((caller.node_id, caller.role))
        return {"twice": body["n"] * 2}

    node = start_node(cluster.credentials(1), handlers={"double": Handler(answer)})
    assert request(cluster.operator(), node.address, "double", {"n": 21}) == {"twice": 42}
    assert seen == [("operator", "operator")]
    with NodeClient(cluster.operator(), node.address, timeout=PATIENCE) as client:
        assert (client.subject.node_id, client.version) == ("node-1", "0.10.0")
        told = [client.request("who") for _ in range(3)][-1]
    assert (told["node"], told["site"], told["version"]) == ("node-1", "hall", "0.10.0")
    assert abs(told["utc"] - time.time()) < 60


def test_a_node_may_not_make_the_operators_requests(cluster, start_node):
    handlers = {"double": Handler(lambda caller, body: 1)}
    node = start_node(cluster.credentials(1), handlers=handlers)
    assert cause_of(cluster.credentials(2), node.address, "double") == "role"
    assert request(cluster.credentials(2), node.address, "who")["node"] == "node-1"


def test_a_handlers_error_is_returned_and_a_bug_ends_nothing(cluster, start_node):
    def wrong(caller, body):
        raise ClusterError("no such camera: door")

    handlers = {"wrong": Handler(wrong), "bug": Handler(lambda caller, body: 1 // 0)}
    node = start_node(cluster.credentials(1), handlers=handlers)
    with NodeClient(cluster.operator(), node.address, timeout=PATIENCE) as client:
        for verb, words in (
            ("wrong", "no such camera: door"),
            ("bug", "ZeroDivisionError"),
            ("nothing", "unknown to this version"),
        ):
            with pytest.raises(PeerError, match=words):
                client.request(verb)
        assert client.request("who")


def test_another_node_than_was_expected_is_named(cluster, start_node):
    node = start_node(cluster.credentials(1))
    with pytest.raises(PeerError, match="connected to node-1, but expected node-7") as raised:
        request(cluster.operator(), node.address, "who", expected="node-7")
    assert raised.value.cause == "identity"


@pytest.mark.slow
def test_certificates_that_are_not_good_are_named(cluster, start_node, tmp_path):
    ahead = datetime.now(timezone.utc) + timedelta(days=30)
    stranger = Credentials.load(Authority.create(tmp_path / "other").add("stranger").bundle)
    late = Credentials.load(cluster.authority.add("late", days=1, now=PAST).bundle, now=PAST)
    early = Credentials.load(cluster.authority.add("early", now=ahead).bundle, now=ahead)
    node = start_node(cluster.credentials(1))
    for bad, cause in ((stranger, "another cluster"), (late, "expired"), (early, "clock")):
        assert cause_of(bad, node.address, "who") == cause
        assert cause_of(cluster.operator(), start_node(bad).address, "who") == cause


def test_a_removed_node_learns_that_it_is_removed(cluster, start_node):
    gone, node = cluster.credentials(2), start_node(cluster.credentials(1))
    assert request(gone, node.address, "who")
    cluster.authority.remove("node-2")
    told = request(cluster.operator(), node.address, "revoke", cluster.authority.revoked_der)
    assert told["newer"] is True
    assert cause_of(gone, node.address, "who") == "removed"
    node.wait(lambda: node.transport.counters()["refused_removed"])


@pytest.mark.slow
def test_the_causes_of_a_missing_answer_are_distinguished(cluster):
    with socket.create_server(("127.0.0.1", 0)) as mute:
        address = mute.getsockname()
        assert cause_of(cluster.operator(), address, "who", timeout=0.3) == "silent"
        threading.Thread(target=_answer_in_plain, args=(mute,), daemon=True).start()
        assert cause_of(cluster.operator(), address, "who") == "protocol"
    assert cause_of(cluster.operator(), address, "who") == "not listening"
    assert cause_of(cluster.operator(), ("no.such.name.invalid", 1), "who") == "unreachable"


def _answer_in_plain(listener):
    for _ in range(2):
        connection, _ = listener.accept()
        with connection, contextlib.suppress(OSError):
            connection.recv(100)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            connection.recv(100)


def test_an_oversized_request_is_refused_before_it_is_read(cluster, start_node):
    node = start_node(cluster.credentials(1))
    with pytest.raises(PeerError):
        request(cluster.operator(), node.address, "who", bytes(2 << 20))
    assert request(cluster.operator(), node.address, "who")
