"""Frame groups between real processes: what arrives, what fails, and what it costs others."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from datetime import datetime, timedelta, timezone
from itertools import count
from pathlib import Path

import msgspec
import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.connection import CALLS, Hello, SecureConnection, TlsContexts
from edgesdk.cluster.transport.endpoint import Reply
from edgesdk.cluster.transport.group_format import EncodedImage, GroupHeader
from edgesdk.support.listen import free_port
from tests.cluster.conftest import Cluster
from tests.cluster.transport_nodes import Call, Recorder
from tests.cluster.transport_processes import NodeProcess, There
from tests.waiting import PATIENCE, wait_for

LONG_AGO = datetime.now(timezone.utc) - timedelta(days=400)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    return Cluster(tmp_path_factory.mktemp("calls") / "cluster")


@pytest.fixture(scope="module")
def origin(cluster):
    """The transport of node-1, which sends groups."""
    made = Recorder(cluster.credentials(1)).transport
    yield made
    made.close()


@pytest.fixture(scope="module")
def peer(cluster, origin):
    """A node in another process, which no test here harms."""
    made = NodeProcess(cluster.bundle(2), starts_cold=True)  # its memory is tested
    yield made
    made.end()


def kept(origin, peer, *, seconds=60.0):
    """A call that *peer* works on, and does not answer."""
    number = next(_numbers)
    call = Call(origin, peer.there, b"keep", number=number, seconds=seconds)
    peer.wait("group", number)
    return call, number


_numbers = count(100)


def connect(credentials, address):
    """A member's connection for calls, as its own code would make it."""
    hello = Hello(1, CALLS, 5, 1, 0)
    return SecureConnection.connect(
        TlsContexts(credentials), address, hello, deadline=time.monotonic() + PATIENCE
    )


def announce(size, token=b"", seconds=60):
    """The beginning of a call with *size* bytes, of which none follows."""
    header = msgspec.msgpack.encode(
        ["group", GroupHeader(1, 5, 0, "raw", (EncodedImage(1, 1, 0, size),))]
    )
    fixed = struct.pack("!Q16s", seconds * 10**6, token or os.urandom(16))
    return struct.pack("!II", len(fixed + header), size) + fixed + header


@pytest.mark.slow
@pytest.mark.newest
def test_a_group_reaches_the_peer_and_its_answer_comes_back(cluster, origin, peer):
    answer = Call(origin, peer.there, b"e" * 200_000, number=7, seconds=50).reply()
    assert answer.body == b"e" * 200_000
    assert answer.provenance == b"made here"
    assert answer.wire_ns > 0
    _, number, sender, left_ms = peer.wait("group", 7)
    assert (number, sender) == (7, cluster.credentials(1).number)
    assert 0 < left_ms <= 50_000
    assert peer.counters()["held"] == [0, 0]


@pytest.mark.slow
def test_calls_to_a_killed_peer_end_at_once_and_its_restart_is_found(origin, start_process):
    peer = start_process(3, "127.0.0.1", free_port())
    calls = [kept(origin, peer)[0] for _ in range(3)]
    peer.end()
    for call in calls:
        # Not "deadline": nobody waited for that.
        assert (call.failure().reason, call.failure().sent) == ("lost", True)
    gone = Call(origin, peer.there)
    assert (gone.failure().reason, gone.failure().sent) == ("unreachable", False)
    again = start_process(3, peer.host, peer.port)
    wait_for(lambda: isinstance(Call(origin, again.there).result(), Reply))


@pytest.mark.slow
@pytest.mark.realtime
def test_a_frozen_peer_costs_its_own_calls_their_time_and_others_nothing(
    origin, peer, start_process
):
    frozen = start_process(4)
    Call(origin, frozen.there).reply()
    frozen.signal(signal.SIGSTOP)
    # more than the sockets' buffers hold, so that sending itself waits
    late = [Call(origin, frozen.there, b"e" * 2_000_000, seconds=1.5) for _ in range(8)]
    assert Call(origin, peer.there).reply()
    assert not any(call.outcomes for call in late)  # nobody waited for them
    for call in late:
        # Further connections to it are given up sooner.
        assert call.failure().reason in ("deadline", "unreachable")
    stuck = [Call(origin, frozen.there, b"e" * 2_000_000, seconds=60) for _ in range(4)]
    moved = start_process(4)  # while its old connections hang
    wait_for(lambda: isinstance(Call(origin, moved.there).result(), Reply))
    assert {call.failure().reason for call in stuck} <= {"lost", "unreachable"}
    assert all(len(call.outcomes) == 1 for call in late + stuck)


@pytest.mark.slow
def test_the_deadline_is_reported_even_if_every_thread_is_stuck(origin):
    with contextlib.ExitStack() as stack:
        mute = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(10)]
        calls = [
            Call(origin, There(f"node-{index}", one.getsockname()), seconds=0.3)
            for index, one in enumerate(mute)
            for _ in range(4)
        ]
        # The handshake with a mute host gives up at the same moment.
        assert {call.failure().reason for call in calls} <= {"deadline", "unreachable"}
        assert all(len(call.outcomes) == 1 for call in calls)


@pytest.mark.slow
def test_a_cancelled_call_ends_here_and_there(origin, peer):
    call, number = kept(origin, peer)
    call.call.cancel()
    assert call.failure().reason == "cancelled"
    assert peer.wait("cancelled", number)
    wait_for(lambda: peer.counters().get("in:cancelled"))
    call.call.cancel()
    assert Call(origin, peer.there).reply()
    assert len(call.outcomes) == 1


@pytest.mark.slow
def test_a_call_right_after_a_cancel_avoids_the_aborted_connection(origin, peer):
    for _ in range(10):
        call, _ = kept(origin, peer)
        call.call.cancel()
        assert Call(origin, peer.there).reply()


def test_a_cancel_between_peers_keeps_the_connection(origin, peer):
    origin.reach(peer.host, peer.port)
    wait_for(lambda: any(known.node_id == peer.node_id for known in origin.peers()))
    Call(origin, peer.there).reply()
    before = origin.counters()["out:connections"]
    for _ in range(5):
        call, number = kept(origin, peer)
        call.call.cancel()
        peer.wait("cancelled", number)
    assert origin.counters()["out:connections"] == before


def test_hundreds_of_calls_share_one_connection_and_overtake_each_other(cluster, start_node):
    here, there = start_node(cluster.credentials(10)), start_node(cluster.credentials(11))
    to = There("node-11", there.address)
    first = Call(here.transport, to, number=0)
    there.wait(lambda: there.groups)
    threads = threading.active_count()
    calls = [first, *(Call(here.transport, to, bytes(20_000), number=n) for n in range(1, 250))]
    there.wait(lambda: len(there.groups) == 250)
    assert threading.active_count() <= threads
    for group in reversed(there.groups):
        group.reply(b"%d" % group.header.group)
    assert [int(call.reply().body) for call in calls] == list(range(250))
    assert here.transport.counters()["out:connections"] == 1
    assert there.transport.held() == (0, 0)


def test_a_long_answer_is_delivered_from_a_thread_that_does_not_wait(cluster, start_node):
    here, there = start_node(cluster.credentials(10)), start_node(cluster.credentials(11))
    call = Call(here.transport, There("node-11", there.address))
    there.wait(lambda: there.groups)
    body = os.urandom(8 << 20)
    assert there.groups[0].reply(body)
    assert call.reply().body == body


@pytest.fixture
def serial_peer(cluster, start_node, monkeypatch):
    """A sender, and a peer that announces one call per connection."""
    monkeypatch.setattr("edgesdk.cluster.transport.endpoint.MAX_CALLS", 1)
    here, there = start_node(cluster.credentials(10)), start_node(cluster.credentials(11))
    here.transport.reach(*there.address)
    here.wait(lambda: here.joined)
    there.wait(lambda: there.joined)
    return here.transport, there, here.joined[0]


@pytest.mark.slow
def test_a_call_that_expires_or_is_cancelled_in_the_queue_is_never_sent(serial_peer):
    transport, there, peer = serial_peer
    busy = [Call(transport, peer) for _ in range(peer.calls)]
    there.wait(lambda: len(there.groups) == len(busy))
    late = Call(transport, peer, number=5, seconds=0.1)
    Call(transport, peer, number=6).call.cancel()
    Call(transport, peer, number=8)
    assert (late.failure().reason, late.failure().sent) == ("deadline", False)
    busy[0].call.cancel()
    there.wait(lambda: len(there.groups) > len(busy))
    assert [group.header.group for group in there.groups[len(busy) :]] == [8]


def test_a_reservation_that_expires_while_this_node_connects_is_its_own_delay(cluster, start_node):
    here = start_node(cluster.credentials(10))
    there = start_node(cluster.credentials(11), is_reserved=lambda number, token: False)
    to = There("node-11", there.address)
    assert Call(here.transport, to).failure().reason == "delayed"
    assert Call(here.transport, to).failure().reason == "token"


@pytest.mark.slow
def test_a_peer_that_does_not_answer_is_let_go_at_the_deadline(origin, peer):
    call, number = kept(origin, peer, seconds=2)
    assert call.failure().reason == "deadline"
    assert peer.wait("cancelled", number)
    assert wait_for(lambda: peer.counters()["held"] == [0, 0])


def test_an_unknown_token_gets_nothing_and_is_counted(origin, peer):
    Call(origin, peer.there).reply()
    calls = [
        Call(origin, peer.there, b"e" * 100_000, token=b"unknown-token-%02d" % i) for i in range(5)
    ]
    assert {call.failure().reason for call in calls} == {"token"}
    wait_for(lambda: peer.counters().get("in:refused:token") == 5)
    first, _ = kept(origin, peer)
    again = Call(origin, peer.there, token=first.call.token)
    assert again.failure().reason == "token"
    first.call.cancel()


def test_a_bug_behind_the_transport_fails_its_group_only(origin, peer):
    assert Call(origin, peer.there, b"x").failure().reason == "failed"
    assert Call(origin, peer.there).reply()


def test_another_node_at_the_address_is_never_sent_anything(origin, peer):
    failure = Call(origin, There("node-9", peer.there.address), number=9).failure()
    assert (failure.reason, failure.sent) == ("identity", False)
    assert "connected to node-2" in failure.message
    assert 9 not in peer.ran()


@pytest.mark.parametrize("whose", ["peer", "own"])
@pytest.mark.parametrize("kind", ["another cluster", "expired"])
def test_a_certificate_that_is_not_good_is_named(cluster, tmp_path, start_node, kind, whose):
    if kind == "another cluster":
        bad = Credentials.load(Authority.create(tmp_path / "other").add("bad").bundle)
    else:
        issued = cluster.authority.add(f"bad-{whose}", days=30, now=LONG_AGO)
        bad = Credentials.load(issued.bundle, now=LONG_AGO)
    good = cluster.credentials(1)
    here, there = (good, bad) if whose == "peer" else (bad, good)
    peer, mine = start_node(there), start_node(here)
    failure = Call(mine.transport, There(there.node_id, peer.address)).failure()
    assert failure.reason == "certificate"
    assert kind in failure.message
    assert not peer.groups


def test_a_removed_nodes_call_in_flight_ends_at_once_on_both_sides(cluster, start_node):
    here, gone = start_node(cluster.credentials(7)), start_node(cluster.credentials(8))
    out = Call(here.transport, There("node-8", gone.address), b"keep", seconds=60)
    back = Call(gone.transport, There("node-7", here.address), b"keep", seconds=60)
    gone.wait(lambda: gone.groups)
    here.wait(lambda: here.groups)
    cluster.authority.remove("node-8")
    here.transport.credentials.revocations.offer(cluster.authority.revoked_der)
    assert out.failure().reason == back.failure().reason == "lost"
    here.wait(lambda: here.groups[0].cancelled)
    after = Call(here.transport, There("node-8", gone.address)).failure()
    assert (after.reason, after.sent) == ("certificate", False)
    assert "removed" in after.message


def test_a_member_that_sends_nonsense_is_refused_and_counted(cluster, origin, peer):
    good = announce(4)
    nonsense = [b"\0\0\0\4\0\0\0\0abcd", b"\xff" * 50, good[:-3] + b"\xc1\xc1\xc1"]
    nonsense += [announce(13 << 20), good[:4] + b"\0\0\0\5" + good[8:]]
    for data in nonsense:
        member = connect(cluster.credentials(3), peer.there.address)
        member.write(data, time.monotonic() + PATIENCE)
        with pytest.raises(OSError, match="closed the connection"):
            member.read(1 << 16, time.monotonic() + PATIENCE)  # the refusal, and the end
        member.close()
    assert Call(origin, peer.there).reply()
    assert peer.counters()["in:malformed"] == len(nonsense)


@pytest.mark.slow
def test_members_that_announce_much_and_send_nothing_block_no_others(cluster, origin, peer):
    Call(origin, peer.there, b"e" * 1000).reply()
    before = peer.counters()["memory"]
    held = []
    for index in (3, 4, 5):
        for _ in range(4):
            member = connect(cluster.credentials(index), peer.there.address)
            member.write(announce(12 << 20), time.monotonic() + PATIENCE)
            held.append(member)
    wait_for(lambda: peer.counters()["held"][0])
    for _ in range(10):
        assert Call(origin, peer.there, b"e" * 500_000).reply()
    assert peer.counters()["memory"] - before < 10 << 20
    for member in held:
        member.close()
    wait_for(lambda: peer.counters()["held"] == [0, 0])


@pytest.mark.slow
def test_a_flooded_slow_peer_stays_small_and_its_callers_do_not_wait(origin, peer):
    Call(origin, peer.there, b"e" * 500_000).reply()
    before = peer.counters()["memory"]
    payload = b"slow" + bytes(500_000)
    calls = [Call(origin, peer.there, payload, seconds=2) for _ in range(300)]
    reasons = {
        type(o).__name__ if isinstance(o, Reply) else o.reason for o in map(Call.result, calls)
    }
    assert {"Reply", "overflow"} <= reasons <= {"Reply", "overflow", "deadline"}
    assert peer.counters()["memory"] - before < 20 << 20


@pytest.mark.slow
def test_a_member_has_eight_connections_for_calls_and_takes_none_of_others(cluster, origin, peer):
    assert Call(origin, peer.there).reply()
    before = origin.counters()["out:connections"]
    member = [connect(cluster.credentials(3), peer.there.address) for _ in range(20)]
    wait_for(lambda: peer.counters().get("in:excess") == 12)
    assert Call(origin, peer.there).reply()
    assert origin.counters()["out:connections"] == before
    for connection in member:
        connection.close()


def test_closing_ends_every_call_once(cluster, start_node, peer):
    mine = start_node(cluster.credentials(6)).transport
    calls = [kept(mine, peer)[0] for _ in range(4)]
    calls += [Call(mine, peer.there, b"keep") for _ in range(2)]
    mine.close()
    assert {call.failure().reason for call in calls} == {"closed"}
    assert Call(mine, peer.there).failure().reason == "closed"
    mine.close()
    assert [len(call.outcomes) for call in calls] == [1] * 6


@pytest.mark.slow
def test_the_interpreter_ends_with_connections_open(cluster, request):
    peer = NodeProcess(cluster.bundle(2), starts_cold=True)
    request.addfinalizer(peer.end)
    code = """
import sys
sys.path.append("..")  # behind the installed edgesdk, which has the native module
from tests.cluster.transport_nodes import Call, Recorder
from tests.cluster.transport_processes import There
from edgesdk.cluster.pki.credentials import Credentials
node = Recorder(Credentials.load(sys.argv[1]))
there = There("node-2", ("127.0.0.1", int(sys.argv[2])))
Call(node.transport, there).reply()
Call(node.transport, there, b"keep", seconds=60)
print("answered", flush=True)
"""
    root = Path(__file__).parents[3]
    done = subprocess.run(
        [sys.executable, "-c", code, str(cluster.bundle(9)), str(peer.port)],
        cwd=root / "tests",
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "answered\n", "")
    peer.say("open")  # this one ends too
    assert peer.process.wait(PATIENCE) == 0
