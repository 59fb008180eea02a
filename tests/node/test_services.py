"""A service needs only its place in the node's list."""

import logging

import pytest

import edgesdk as edge
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.config import parse_config
from edgesdk.errors import EdgeError
from edgesdk.node.services import NodeServices
from edgesdk.runtime.service import NodeService
from edgesdk.support.listen import free_port
from edgesdk.support.verbs import Verb
from tests.waiting import PATIENCE


class MockService(NodeService):
    """Records its calls, and raises at the one that it *fails* at."""

    def __init__(self, name, calls, fails=""):
        self._name, self._calls, self._fails = name, calls, fails

    def _record(self, call):
        self._calls.append(f"{call} {self._name}")
        if call == self._fails:
            raise EdgeError(f"{self._name} cannot {call}")

    def start(self):
        self._record("start")

    def reload(self):
        self._record("reload")

    def close(self):
        self._record("close")

    def verbs(self):
        return {f"greet.{self._name}": Verb(lambda body: self._name)}


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start_with(services, more=""):
        create = NodeServices._create_services
        monkeypatch.setattr(NodeServices, "_create_services", lambda self: create(self) + services)
        return edge.start_node(parse_config(f'node.state = "state"\n{more}', directory=tmp_path))

    return start_with


def test_services_start_and_reload_in_order_and_close_in_reverse(start, caplog):
    calls = []
    with start([MockService("a", calls, fails="reload"), MockService("b", calls)]) as running:
        with caplog.at_level(logging.ERROR):
            running.reload()
        running.close()
    assert calls == ["start a", "start b", "reload a", "reload b", "close b", "close a"]
    assert "a cannot reload" in caplog.text


def test_a_failed_start_closes_all_services(start):
    calls = []
    with pytest.raises(EdgeError, match="a cannot start"):
        start([MockService("a", calls, fails="start"), MockService("b", calls)])
    assert calls == ["start a", "close b", "close a"]


def test_a_failed_close_stops_the_others_and_the_node(start):
    calls = []
    running = start([MockService("a", calls), MockService("b", calls, fails="close")])
    with pytest.raises(EdgeError, match="b cannot close"):
        running.close()
    assert calls[-1] == "close a"
    assert running.node.wait(0)


@pytest.mark.slow
def test_the_cluster_reaches_a_services_verbs(start, tmp_path):
    authority, port = Authority.create(tmp_path / "ca", "site"), free_port()
    authority.add("a")
    cluster = (
        f'cluster = {{bundle = "ca/a.bundle", listen = "127.0.0.1:{port}", discovery = false}}'
    )
    with start([MockService("door", [])], cluster):
        operator = Credentials.load(authority.operator_bundle)
        assert request(operator, ("127.0.0.1", port), "greet.door", {}, timeout=PATIENCE) == "door"
