"""Who meets whom, what a peer's end looks like, and what strangers can do about it."""

from __future__ import annotations

import contextlib
import random
import signal
import socket
import ssl
import struct
import threading
import time
from datetime import datetime, timedelta, timezone

import msgspec
import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport import dialer, endpoint
from edgesdk.cluster.transport.connection import (
    CALLS,
    MESSAGES,
    Hello,
    SecureConnection,
    TlsContexts,
)
from edgesdk.cluster.transport.endpoint import MAX_MESSAGE, NodeClient, TransportLimits
from edgesdk.errors import ClusterError
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE


def meet(one, two):
    one.transport.reach(*two.address)
    one.wait(lambda: two.node_id in one.names() and one.node_id in two.names())


def cause(node, address):
    """Why *node* could not reach *address*."""
    found = lambda: {f.address: f.error.cause for f in node.transport.failures()}  # noqa: E731
    return node.wait(lambda: found().get(address))


def heard(node):
    """Why others, who dialled *node*, were refused."""
    return node.wait(lambda: {f.error.cause for f in node.transport.failures() if not f.dialled})


def connect(credentials, address, kind=MESSAGES, version="0.10.0"):
    """A member's connection as its own code would make it."""
    return SecureConnection.connect(
        TlsContexts(credentials),
        address,
        Hello(1, kind, 5, 1, 0, "", version),
        deadline=time.monotonic() + PATIENCE,
    )


@pytest.mark.newest
def test_two_nodes_meet_and_pass_messages_both_ways(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    one.transport.reach(*two.address)
    peer = one.wait(lambda: one.joined)[0]
    assert (peer.node_id, peer.site, peer.version) == ("node-2", "hall", "0.10.0")
    assert peer.address == two.address
    assert two.wait(lambda: two.joined)[0].address == one.address
    assert one.transport.send(peer.number, b"\x01there")
    assert two.transport.send(cluster.credentials(1).number, b"\x02" + bytes(MAX_MESSAGE - 1))
    two.wait(lambda: two.said == [("node-1", b"\x01there")])
    one.wait(lambda: one.said == [("node-2", b"\x02" + bytes(MAX_MESSAGE - 1))])
    with pytest.raises(ValueError, match="exceeds the limit of 4096"):
        one.transport.send(peer.number, bytes(MAX_MESSAGE + 1))


def test_both_may_dial_at_once(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    for _ in range(3):
        one.transport.reach(*two.address)
        two.transport.reach(*one.address)
    one.wait(lambda: one.joined)
    two.wait(lambda: two.joined)
    # Spare connections are closed after a second, which nobody is told of.
    one.wait(lambda: all(len(node.transport._links._links) == 1 for node in (one, two)))
    assert len(one.joined) == len(two.joined) == 1
    assert one.left == two.left == []


@pytest.mark.slow
def test_nodes_that_all_dial_each_other_end_in_a_full_mesh(cluster, start_node):
    nodes = [start_node(cluster.credentials(i)) for i in range(5)]
    for one in nodes:
        for other in nodes:
            one.transport.reach(*other.address)
    for node in nodes:
        node.wait(lambda node=node: len(node.names()) == 4)
    assert all(node.left == [] for node in nodes)
    for node in nodes:
        for peer in node.transport.peers():
            assert node.transport.send(peer.number, b"\x01")
    for node in nodes:
        node.wait(lambda node=node: len(node.said) == 4)


def test_a_leaving_node_announces_its_departure(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    meet(one, two)
    two.transport.close()
    one.wait(lambda: one.left == [("node-2", "closed")])
    assert not one.transport.send(cluster.credentials(2).number, b"\x01")


def test_a_seed_that_is_not_there_yet_is_met_when_it_comes(cluster, start_node):
    one = start_node(cluster.credentials(1))
    address = ("127.0.0.1", free_port())
    one.transport.reach(*address, forever=True)
    assert cause(one, address) == "not listening"
    start_node(cluster.credentials(2), address)
    one.wait(lambda: one.names() == {"node-2"})
    assert one.transport.failures() == []


def test_a_node_knows_its_own_address_and_leaves_itself_alone(cluster, start_node):
    one = start_node(cluster.credentials(1), ("0.0.0.0", 0))
    one.transport.reach("127.0.0.1", one.address[1], forever=True)
    one.wait(lambda: len(one.transport._links._dialer.own) == 2)
    assert one.joined == one.transport.failures() == []


def test_two_nodes_with_one_bundle_are_reported(cluster, start_node, caplog):
    one, copy = start_node(cluster.credentials(1)), start_node(cluster.credentials(1))
    one.transport.reach(*copy.address)
    assert cause(one, copy.address) == "identity"
    one.wait(lambda: "uses this node's bundle" in caplog.text)
    assert one.joined == copy.joined == []


@pytest.mark.newest
def test_a_certificate_of_another_cluster_is_named_on_both_sides(cluster, start_node, tmp_path):
    other = Authority.create(tmp_path / "other")
    one, stranger = (
        start_node(cluster.credentials(1)),
        start_node(Credentials.load(other.add("s").bundle)),
    )
    stranger.transport.reach(*one.address)
    assert cause(stranger, one.address) == "another cluster"
    assert heard(one) == {"another cluster"}
    assert one.joined == stranger.joined == []


def test_a_client_without_a_certificate_receives_nothing(cluster, start_node):
    one = start_node(cluster.credentials(1))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection(one.address, 5) as plain,
        context.wrap_socket(plain) as secure,
        pytest.raises(ssl.SSLError, match="certificate required"),
    ):
        secure.recv(100)
    assert heard(one)


def test_clocks_and_expiry_are_named(cluster, start_node):
    now = datetime.now(timezone.utc)
    for name, made_at, expected in (
        ("old", now - timedelta(days=40), "expired"),
        ("early", now + timedelta(days=40), "clock"),
    ):
        one = start_node(cluster.credentials(1))
        made = cluster.authority.add(name, days=10, now=made_at)
        node = start_node(Credentials.load(made.bundle, now=made_at))
        node.transport.reach(*one.address)
        assert cause(node, one.address) == expected
        assert heard(one) == {expected}


def test_a_clock_that_is_an_hour_off_prevents_no_connection(cluster, start_node):
    one = start_node(cluster.credentials(1))
    for name, off in (("ahead", timedelta(hours=1)), ("behind", timedelta(hours=-1))):
        made = cluster.authority.add(name, now=datetime.now(timezone.utc) + off)
        start_node(Credentials.load(made.bundle)).transport.reach(*one.address)
    one.wait(lambda: one.names() == {"ahead", "behind"})


def test_an_operator_is_no_peer(cluster, start_node):
    one = start_node(cluster.credentials(1))
    operator = connect(cluster.operator(), one.address)
    assert operator.read(3, time.monotonic() + PATIENCE) == b"\0\1\x82"  # good-bye
    operator.close()
    assert one.joined == []


@pytest.mark.slow
@pytest.mark.newest
def test_a_removed_node_is_cut_off_and_the_news_gets_round(cluster, start_node):
    one, two, three, gone = nodes = [start_node(cluster.credentials(i)) for i in range(4)]
    meet(one, two)
    meet(two, three)
    for node in (one, two, three):
        meet(gone, node)
    cluster.authority.remove("node-3")
    assert one.transport.credentials.revocations.offer(cluster.authority.revoked_der)
    for node in (one, two, three):
        node.wait(lambda node=node: ("node-3", "removed") in node.left)
    assert all(node.transport.credentials.revocations.number == 2 for node in nodes[:3])
    gone.wait(lambda: {reason for _, reason in gone.left} == {"removed"} and len(gone.left) == 3)
    assert cause(gone, three.address) == "removed"
    assert "removed" in heard(three)


def test_a_node_with_an_old_revocation_list_fetches_the_newer_on_connecting(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    one.transport.credentials.revocations.offer(cluster.list_of(range(10**20, 10**20 + 200), 9))
    meet(two, one)
    two.wait(lambda: two.transport.credentials.revocations.number == 9)
    two.wait(lambda: Credentials.load(cluster.bundle(2)).revocations.number == 9)  # for restarts


def test_the_peer_longest_unused_makes_room(cluster, start_node):
    one = start_node(cluster.credentials(1), limits=TransportLimits(max_peers=2))
    others = [start_node(cluster.credentials(i)) for i in (2, 3, 4)]
    for other in others[:2]:
        meet(other, one)
    one.transport.send(cluster.credentials(2).number, b"\x01used")
    others[2].transport.reach(*one.address)
    one.wait(lambda: one.left == [("node-3", "evicted")])
    one.wait(lambda: one.names() == {"node-2", "node-4"})
    others[1].wait(lambda: others[1].left == [("node-1", "closed")])


def test_a_node_that_moves_to_another_address_is_the_same_peer_there(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    meet(one, two)
    moved = start_node(cluster.credentials(2), ("127.0.0.2", 0))
    moved.transport.reach(*one.address)
    one.wait(lambda: len(one.joined) == 2)
    assert one.joined[-1].address == moved.address
    assert one.left == [("node-2", "restarted")]  # another process: nothing of before holds
    one.transport.send(cluster.credentials(2).number, b"\x01here")
    moved.wait(lambda: moved.said)
    two.transport.close()
    moved.transport.send(cluster.credentials(1).number, b"\x01still")
    one.wait(lambda: one.said)
    assert one.names() == {"node-2"}


def reset_links(node):
    """A reset of the kernel's, as an injected one is: to both ends, without a word of TLS."""
    for link in list(node.transport._links._links):
        with contextlib.suppress(OSError):  # a spare one that the other end has just closed
            link.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            socket.socket.shutdown(link.sock, socket.SHUT_RDWR)


@pytest.mark.slow
def test_a_peer_too_busy_to_answer_after_a_reset_has_not_left(cluster, start_process, start_node):
    one = start_node(cluster.credentials(1))
    two = start_process(2, "127.0.0.1", 0, "{}:{}".format(*one.address), "patient")
    one.wait(lambda: one.joined)
    two.signal(signal.SIGSTOP)
    reset_links(one)
    time.sleep(0.7)  # longer than where nothing listens; what is tested is that nothing happens
    two.signal(signal.SIGCONT)
    one.wait(lambda: one.transport.send(cluster.credentials(2).number, b"\x01still here"))
    two.wait("received", "node-1", "still here")
    assert one.left == []


@pytest.mark.slow
def test_an_injected_reset_is_not_taken_for_a_departure(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    meet(one, two)
    for _ in range(5):
        before = set(one.transport._links._links)
        reset_links(one)
        one.wait(lambda before=before: set(one.transport._links._links) - before)
    two.wait(lambda: two.transport.send(cluster.credentials(1).number, b"\x01still here"))
    one.wait(lambda: one.said)
    assert one.left == two.left == []
    assert len(one.joined) == len(two.joined) == 1


def test_a_message_of_a_newer_version_is_ignored_and_so_are_further_fields(cluster, start_node):
    one = start_node(cluster.credentials(1))
    member = connect(cluster.credentials(2), one.address)
    deadline = time.monotonic() + PATIENCE
    one.wait(lambda: one.joined)
    for body in (b"\xf0from the future", b"", b"\x01known"):
        member.write(struct.pack("!H", len(body)) + body, deadline)
    one.wait(lambda: one.said == [("node-2", b"\x01known")])
    member.close()
    hello = msgspec.msgpack.decode(msgspec.msgpack.encode(Hello(1, CALLS, 5, 1, 0)))
    longer = msgspec.msgpack.encode([*hello, {"new": 1}, 7])
    assert msgspec.msgpack.decode(longer, type=Hello) == Hello(1, CALLS, 5, 1, 0)


@pytest.mark.slow
def test_malformed_messages_from_a_member_are_harmless(cluster, start_node):
    one, two = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    meet(one, two)
    chance = random.Random(7)
    for kind in (MESSAGES, CALLS):
        for _ in range(20):
            member = connect(cluster.credentials(3), one.address, kind)
            try:
                for _ in range(3):
                    member.write(
                        chance.randbytes(chance.randrange(1, 600)), time.monotonic() + PATIENCE
                    )
            except OSError:
                pass  # broken off
            member.close()
    two.transport.send(cluster.credentials(1).number, b"\x01unharmed")
    one.wait(lambda: ("node-2", b"\x01unharmed") in one.said)
    assert two.left == []


def test_a_peer_that_does_not_read_loses_messages_and_delays_no_other(cluster, start_node):
    one = start_node(cluster.credentials(1))
    deaf = connect(cluster.credentials(2), one.address)
    one.wait(lambda: one.joined)
    number = cluster.credentials(2).number
    while one.transport.counters()["lost"] < 100:
        assert one.transport.send(number, b"\1" + bytes(4000))
    # What was kept is sent once there is room: the stream is still whole.
    deadline = time.monotonic() + PATIENCE
    for _ in range(one.transport.counters()["messages_sent"]):
        (length,) = struct.unpack("!H", deaf.read(2, deadline))
        assert deaf.read(length, deadline)[:1] in (b"\1", b"\x80")
    deaf.close()


def test_idle_unauthenticated_connections_block_no_new_node(cluster, start_node):
    one = start_node(cluster.credentials(1), ("0.0.0.0", 0))
    port = one.address[1]
    held = [
        socket.create_connection(("127.0.0.1", port), 5, (f"127.0.2.{i}", 0)) for i in range(1, 120)
    ]
    two = start_node(cluster.credentials(2))
    two.transport.reach("127.0.0.1", port)
    two.wait(lambda: two.joined)
    assert one.transport.counters()["strangers"] <= 64
    for stranger in held:
        stranger.close()


@pytest.mark.newest
def test_a_client_hello_may_have_any_size(cluster, start_node):
    """That of OpenSSL 4.1 has 1,500 bytes in two records, which once silenced every cluster."""
    one = start_node(cluster.credentials(1))
    context = TlsContexts(cluster.credentials(2)).client()
    context.set_alpn_protocols(["x" * 250 for _ in range(20)])
    with socket.create_connection(one.address, 5) as plain, context.wrap_socket(plain) as secure:
        assert secure.recv(100)


def test_a_node_that_cannot_connect_to_itself_gives_the_reason(cluster, start_node):
    start_node(cluster.credentials(1)).transport.test_itself()
    start_node(cluster.credentials(1), ("0.0.0.0", 0)).transport.test_itself()
    past = datetime.now(timezone.utc) - timedelta(days=40)
    old = Credentials.load(cluster.authority.add("old", days=10, now=past).bundle, now=past)
    with pytest.raises(ClusterError, match=r"expired.*\(Python .*OpenSSL .*cryptography"):
        start_node(old).transport.test_itself()


def test_a_node_that_is_too_busy_for_its_self_test_goes_on(cluster, monkeypatch, caplog):
    monkeypatch.setattr(endpoint, "_SELF_TEST_SECONDS", 0.1)
    unstarted = endpoint.Transport(cluster.credentials(1), ("127.0.0.1", 0))
    with contextlib.closing(unstarted):
        unstarted.test_itself()
    assert "self-test has timed out" in caplog.text


def test_a_port_in_use_is_reported_and_a_closed_one_is_free_at_once(cluster, start_node):
    one = start_node(cluster.credentials(1), ("127.0.0.1", free_port()))
    with pytest.raises(ClusterError, match=f"cannot listen on TCP 127.0.0.1:{one.address[1]}"):
        start_node(cluster.credentials(2), one.address)
    one.transport.close()
    two = start_node(cluster.credentials(2), one.address)
    with NodeClient(cluster.operator(), two.address, timeout=PATIENCE) as client:
        assert client.request("who")["node"] == "node-2"


def test_a_timer_that_is_late_by_a_moment_is_not_late(cluster, start_node):
    """Whoever doubts itself gives silent peers twice their time."""
    late, over = [], threading.Event()

    def timer(now_ns, late_ns):
        late.append(late_ns)
        if len(late) == 30:
            over.set()
        return None if over.is_set() else now_ns + 1_300_000

    start_node(cluster.credentials(1), timer=timer).transport.wake()
    assert over.wait(PATIENCE)
    assert all(late_ns == 0 or late_ns > 20_000_000 for late_ns in late)


@pytest.mark.slow
def test_a_dial_to_a_mute_host_ends(cluster, start_node, monkeypatch):
    monkeypatch.setattr(dialer, "HANDSHAKE_SECONDS", 0.5)
    one = start_node(cluster.credentials(1))
    with socket.create_server(("127.0.0.1", 0)) as mute:
        one.transport.reach(*mute.getsockname())
        assert cause(one, mute.getsockname()) == "silent"


def test_the_former_address_of_a_restarted_peer_is_dialled(cluster, start_node):
    """After a power cut, another node may have got its lease."""
    first = start_node(cluster.credentials(1))
    moved = start_node(cluster.credentials(2))
    moved.transport.reach(*first.address)
    first.wait(first.names)
    moved.transport._listener.close()
    moved.transport._links._write = lambda state, data: True  # a mock of the silence

    start_node(cluster.credentials(2)).transport.reach(*first.address)
    first.wait(lambda: moved.address in {failure.address for failure in first.transport.failures()})
