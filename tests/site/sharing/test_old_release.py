"""A site names a node whose release is too old, and loses nothing while it refuses it."""

from contextlib import closing

import pytest

from edgesdk.cli.member_table import cluster_headline, members_table
from edgesdk.cluster.administration import status_collector
from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import Transport
from edgesdk.site.sharing import node_problems
from tests.cluster.test_member_table import shown
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

REFUSAL = "node b runs edgesdk 0.9.0, and is refused; upgrade it to 0.10 first"


def test_an_old_standby_is_named_and_returns_upgraded(nodes, caplog, monkeypatch):  # noqa: F811
    monkeypatch.setattr(node_problems, "STANDBY_RESTART_NS", 0)
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b")
    nodes.start("a")
    operator = nodes.authority.operator_bundle
    peers = [f"127.0.0.1:{nodes.ports['a']}"]

    credentials = Credentials.load(nodes.folder / "ca/b.bundle")
    mock_old_node = Transport(credentials, ("127.0.0.1", nodes.ports["b"]), version="0.9.0")
    with closing(mock_old_node):
        mock_old_node.start()
        mock_old_node.reach("127.0.0.1", nodes.ports["a"])
        wait_for(lambda: REFUSAL in nodes.warnings("a"), "the warning")
        nodes.wait_for_owner("a", "a")
        wait_for(lambda: "door may run twice" in caplog.text, "the camera's warning")

        status = status_collector(operator, peers).collect()
        assert [(one.node, one.refused_version) for one in status.silent] == [("b", "0.9.0")]
        assert "1 node, 1 refused" in cluster_headline(status)
        assert shown(300, members_table(status.members, status.silent)).count(REFUSAL) == 1
        assert ClusterNodes(operator, peers).too_old == {"b"}

    nodes.start("b")
    nodes.wait_for_owner("a", "a", "b")
    wait_for(lambda: REFUSAL not in nodes.warnings("a"), "the end of the warning")
    assert caplog.text.count(REFUSAL) == 1
