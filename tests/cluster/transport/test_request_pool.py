"""A node's requests reuse their connections, but none that is stale or no longer authorised."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from edgesdk.cluster.transport import connection
from edgesdk.cluster.transport.endpoint import BOTH_ROLES, Handler, NodeClient
from edgesdk.cluster.transport.request_pool import RequestPool
from edgesdk.errors import PeerError
from tests.waiting import PATIENCE, wait_for


class Pair:
    """The server answers with the port of the caller's connection."""

    def __init__(self, cluster, start_node):
        self.bodies = []
        self.release = threading.Event()
        handlers = {"port": Handler(self._answer, BOTH_ROLES)}
        self.server = start_node(cluster.credentials(1), handlers=handlers)
        self.client = start_node(cluster.credentials(2))

    def _answer(self, caller, body):
        self.bodies.append(body)
        if body == "slow":
            self.release.wait(PATIENCE)
            return "late"
        if body == "crash":
            self.hang_up()
        return caller.address[1]

    def ask(self, body=None, timeout=PATIENCE, verb="port"):
        return self.client.transport.request(self.server, verb, body, timeout=timeout)

    def hang_up(self):
        self.server.transport._server.disconnect(lambda connection: True)

    def idle(self):
        return self.client.transport._requests._peers["node-1"].idle


@pytest.fixture
def pair(cluster, start_node):
    return Pair(cluster, start_node)


def test_requests_share_a_connection_even_after_a_refusal(pair):
    port = pair.ask()
    with pytest.raises(PeerError, match="unknown"):
        pair.ask(verb="other")
    assert pair.ask() == port


def test_a_lost_request_is_retransmitted_several_times_within_its_timeout(pair):
    pair.ask(timeout=80)
    sock = pair.idle()[0].sock
    try:
        limit_ms = sock.getsockopt(socket.IPPROTO_TCP, connection._TCP_RTO_MAX_MS)
    except OSError:
        pytest.skip("this kernel cannot limit the retransmission timeout")
    assert limit_ms == 10_000


def test_a_slow_request_delays_no_other(pair):
    with ThreadPoolExecutor() as threads:
        slow = threads.submit(pair.ask, "slow")
        wait_for(lambda: pair.bodies, "the slow request")
        pair.ask()
        assert not slow.done()
        pair.release.set()
        assert slow.result() == "late"


def test_a_late_answer_costs_no_connection_and_reaches_no_other_request(pair):
    port = pair.ask()
    with pytest.raises(PeerError, match="no response"):
        pair.ask("slow", timeout=0.5)
    pair.release.set()
    wait_for(pair.idle, "the late answer")
    assert pair.ask() == port


def test_a_request_that_tcp_cannot_deliver_is_withdrawn(pair, monkeypatch):
    def mock_retransmits(self):
        return connection.STUCK_RETRANSMITS

    pair.ask()
    (used,) = pair.idle()
    monkeypatch.setattr(connection.SecureConnection, "retransmits", mock_retransmits)
    with pytest.raises(PeerError) as raised:
        pair.ask("slow", timeout=0.2)
    pair.release.set()
    assert (raised.value.cause, used.sock.fileno()) == ("unreachable", -1)


def test_a_request_outlives_the_failed_dial_of_another(pair):
    timeouts = []

    def mock_connect(peer, timeout):
        timeouts.append(timeout)
        if len(timeouts) > 1:
            return pair.client.transport._connect(peer, timeout)
        wait_for(lambda: len(pool._changed._waiters) == 2, "both requests")
        raise PeerError("no response", cause="unreachable")

    pool = RequestPool(mock_connect)
    with ThreadPoolExecutor() as threads:
        first = threads.submit(pool.request, pair.server, "port", timeout=PATIENCE)
        wait_for(lambda: timeouts, "the first dial")
        assert pool.request(pair.server, "port", timeout=PATIENCE)
    pool.close()
    assert first.exception().cause == "unreachable"
    assert timeouts[0] < PATIENCE


def test_a_connection_that_the_peer_has_closed_is_not_used(pair):
    port = pair.ask()
    pair.hang_up()
    wait_for(lambda: not pair.server.transport._server._connections, "the end of the connection")
    assert pair.ask() != port


def test_a_request_whose_connection_breaks_is_not_repeated(pair):
    pair.ask()
    with pytest.raises(PeerError):
        pair.ask("crash")
    assert pair.bodies == [None, "crash"]


@pytest.mark.parametrize(("removed", "informed"), [("node-2", "server"), ("node-1", "client")])
def test_a_removed_node_loses_the_connection(pair, cluster, removed, informed):
    pair.ask()
    cluster.authority.remove(removed)
    getattr(pair, informed).transport.credentials.revocations.offer(cluster.authority.revoked_der)
    with pytest.raises(PeerError):
        pair.ask()
    assert len(pair.bodies) == 1


def test_an_expired_certificate_loses_its_connection(pair, cluster, monkeypatch):
    pair.ask()
    credentials = cluster.credentials(3)
    expired_s = credentials.expires.timestamp() + 1
    mock_time = SimpleNamespace(**vars(time) | {"time": lambda: expired_s})
    with NodeClient(credentials, pair.server.address, timeout=PATIENCE) as client:
        monkeypatch.setattr(connection, "time", mock_time)
        with pytest.raises(PeerError):
            client.request("port")
    pair.client.transport._requests.expire()
    assert (pair.idle(), len(pair.bodies)) == ([], 1)
