"""Nodes on a LAN that know no address: they meet, doctor finds them, and a removal reaches them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from edgesdk.cluster.administration import push_revocations
from edgesdk.cluster.diagnosis import diagnose
from edgesdk.cluster.pki.authority import Authority
from tests.cluster.conftest import Cluster
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.cluster.transport_processes import NodeProcess

pytestmark = [pytest.mark.slow, needs_namespaces]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return Cluster(tmp_path_factory.mktemp("lan") / "cluster")


@pytest.fixture(scope="module")
def lan() -> Iterator[Lan]:
    with Lan(2) as made:
        yield made


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, lan: Lan) -> Iterator[list[NodeProcess]]:
    with contextlib.ExitStack() as stack:
        made = []
        for host in (1, 2):
            inside = partial(lan.inside, host)
            node = NodeProcess(cluster.bundle(host), "0.0.0.0", 7440, "discover", inside=inside)
            stack.callback(node.end)
            made.append(node)
        yield made


def test_nodes_meet_by_discovery_alone(nodes: list[NodeProcess]) -> None:
    nodes[1].wait("joined", "node-1")
    nodes[0].wait("joined", "node-2")


def test_doctor_finds_them_and_reports_nodes_of_other_clusters(
    cluster: Cluster, lan: Lan, nodes: list[NodeProcess], tmp_path: Any
) -> None:
    document = lan.call(lambda: diagnose(cluster.bundle(3), [], discovery_seconds=1))
    assert document.ready
    assert {(p.node, p.address, p.found) for p in document.peers} == {
        (f"node-{host}", f"{lan.address(host)}:7440", "discovered") for host in (1, 2)
    }
    stranger = Authority.create(tmp_path / "other").add("stranger").bundle
    document = lan.call(lambda: diagnose(stranger, [], discovery_seconds=1))
    assert document.peers == []
    (heard,) = [check for check in document.checks if check.name == "discovery"]
    assert heard.cause == "another cluster"
    assert "node-2" in heard.detail


def test_a_removal_finds_the_nodes_by_itself(
    cluster: Cluster, lan: Lan, nodes: list[NodeProcess]
) -> None:
    cluster.authority.remove("node-2")
    told = lan.call(lambda: push_revocations(cluster.authority, [], offline=False))
    assert "node-1" in {row.node for row in told}
    nodes[0].wait("left", "node-2", "removed")
