"""What ``edgesdk doctor --cluster`` says of the way between nodes, and the cause that it names."""

from __future__ import annotations

import ssl
import time

import pytest

from edgesdk.cluster.diagnosis import diagnose
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.self_test import check_two_nodes
from edgesdk.cluster.transport import tls
from edgesdk.cluster.transport.endpoint import Handler
from edgesdk.errors import ClusterError
from edgesdk.support.listen import free_port


def checks(report):
    return {check.name: check for check in report.checks}


def look(bundle, *peers):
    return diagnose(bundle, peers, discovery_seconds=0)


def test_a_node_that_is_well_is_reported_so(cluster, start_node):
    node = start_node(cluster.credentials(1))
    document = look(cluster.bundle(2), node.address)
    assert document.ready
    (report,) = document.peers
    assert (report.node, report.version, report.found) == ("node-1", "0.10.0", "given")
    assert {name: c.state for name, c in checks(report).items()} == {"TLS": "ok", "clock": "ok"}
    assert {check.name: check.state for check in document.checks}["transport"] == "ok"


def test_it_disturbs_no_connection_that_the_node_has(cluster, start_node):
    node, running = start_node(cluster.credentials(1)), start_node(cluster.credentials(2))
    running.transport.reach(*node.address)
    node.wait(lambda: node.joined)
    assert look(cluster.bundle(2), node.address).peers[0].node == "node-1"
    assert node.left == []
    assert len(node.joined) == 1


def test_the_certificate_of_another_cluster_is_named_and_not_a_timeout(
    cluster, start_node, tmp_path
):
    other = Authority.create(tmp_path / "other")
    node = start_node(Credentials.load(other.add("stranger").bundle))
    found = checks(look(cluster.bundle(1), node.address).peers[0])
    assert found["TLS"].cause == "another cluster"
    assert "belongs to another cluster" in found["TLS"].detail
    assert "edgesdk cluster add" in found["TLS"].next_step


def test_a_removed_node_learns_that_it_is(cluster, start_node):
    gone = cluster.bundle(2)
    cluster.authority.remove("node-2")
    credentials = cluster.credentials(1)
    credentials.revocations.offer(cluster.authority.revoked_der)
    found = checks(look(gone, start_node(credentials).address).peers[0])
    assert found["TLS"].cause == "removed"


def test_a_wrong_clock_is_reported(cluster, start_node):
    behind = Handler(lambda caller, body: {"utc": time.time() - 3600}, frozenset({"node"}))
    node = start_node(cluster.credentials(1), handlers={"who": behind})
    (report,) = look(cluster.bundle(2), node.address).peers
    assert report.clock_seconds == pytest.approx(-3600, abs=30)
    assert checks(report)["clock"].state == "limited"


def test_a_closed_port_is_reported(cluster):
    found = checks(look(cluster.bundle(2), ("127.0.0.1", free_port())).peers[0])["TLS"]
    assert (found.state, found.cause) == ("broken", "not listening")
    assert "start edgesdk agent on that node" in found.next_step


def test_a_bundle_that_cannot_be_read_is_the_finding(tmp_path):
    document = look(tmp_path / "none.bundle")
    assert not document.ready
    assert document.checks[0].name == "bundle"
    assert "No such file" in document.checks[0].detail


def test_the_advice_on_congestion_control_depends_on_the_current_algorithm(cluster, tmp_path):
    for used, advised in (("cubic", True), ("bbr", False)):
        folder = tmp_path / used / "proc/sys/net/ipv4"
        folder.mkdir(parents=True)
        (folder / "tcp_congestion_control").write_text(f"{used}\n")
        document = diagnose(cluster.bundle(1), [], discovery_seconds=0, root=tmp_path / used)
        found = {check.name: check for check in document.checks}["TCP congestion control"]
        assert ("bbr" in found.next_step) == advised


def test_two_nodes_meet_and_exchange_a_message_and_a_group() -> None:
    assert "two nodes connected and exchanged a message and a frame group" in check_two_nodes()


@pytest.mark.slow
def test_a_library_that_lets_no_nodes_meet_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    prepared = tls._configure_context

    def broken(context: ssl.SSLContext, credentials: object) -> ssl.SSLContext:
        made = prepared(context, credentials)  # type: ignore[arg-type]
        made.minimum_version = ssl.TLSVersion.TLSv1_2
        if context.protocol == ssl.PROTOCOL_TLS_SERVER:
            made.maximum_version = ssl.TLSVersion.TLSv1_2
        else:
            made.minimum_version = ssl.TLSVersion.TLSv1_3
        return made

    monkeypatch.setattr(tls, "_configure_context", broken)
    with pytest.raises(ClusterError, match="meeting failed: no response within 1 s"):
        check_two_nodes(1)
