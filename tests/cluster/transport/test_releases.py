"""A node older than 0.10 is refused in both directions, and accepted once it is upgraded.

The old nodes are mocks: this release, reporting another version. .ci/upgrade runs a real one.
"""

from contextlib import closing

import pytest

from edgesdk.cluster.pki.releases import is_supported
from edgesdk.cluster.transport.connection import CALLS
from edgesdk.cluster.transport.requests import request
from edgesdk.errors import PeerError
from tests.cluster.transport.test_peers import connect, meet
from tests.waiting import PATIENCE


def test_versions_are_compared_as_numbers():
    assert not any(map(is_supported, ["", "0.1.0", "0.2", "0.9.0", "0.9.11", "nightly"]))
    assert all(map(is_supported, ["0.10", "0.10.0", "0.11.0rc1", "0.100.0", "1.0.0"]))


@pytest.mark.parametrize("old_node_dials", [True, False])
@pytest.mark.parametrize(
    ("version", "release"),
    [("0.9.0", "0.9.0"), ("0.1.0", "0.3 or earlier"), ("", "0.3 or earlier")],
)
def test_an_old_node_is_refused_until_it_is_upgraded(
    cluster, start_node, version, release, old_node_dials
):
    new = start_node(cluster.credentials(1))
    old = start_node(cluster.credentials(2), version=version)
    caller, called = (old, new) if old_node_dials else (new, old)
    caller.transport.reach(*called.address)

    (refused,) = new.wait(new.transport.old_nodes)
    assert str(refused) == (
        f"node node-2 runs edgesdk {release}, and is refused; upgrade it to 0.10 first, or all "
        "nodes together"
    )
    assert refused.address == f"127.0.0.1:{old.address[1]}"
    assert not new.joined
    with pytest.raises(PeerError):  # this connection has no version
        request(cluster.credentials(2), new.address, "who", timeout=PATIENCE)

    old.transport.close()
    meet(start_node(cluster.credentials(2)), new)
    assert not new.transport.old_nodes()
    assert request(cluster.credentials(2), new.address, "who", timeout=PATIENCE)


def test_the_calls_of_an_old_node_are_refused_until_it_is_removed(cluster, start_node):
    new = start_node(cluster.credentials(1))
    old = cluster.credentials(2)
    with closing(connect(old, new.address, CALLS, "0.9.0")) as connection:
        connection.sock.settimeout(PATIENCE)
        assert not connection.sock.recv(1)
    assert [refused.node for refused in new.transport.old_nodes()] == ["node-2"]

    new.transport.credentials.revocations.offer(cluster.list_of([old.certificate.serial_number], 9))
    assert not new.transport.old_nodes()


def test_a_command_refuses_an_old_node(cluster, start_node):
    old = start_node(cluster.credentials(2), version="0.9.0")
    with pytest.raises(PeerError, match=r"node node-2 runs edgesdk 0\.9\.0") as refusal:
        request(cluster.operator(), old.address, "who", timeout=PATIENCE)
    assert refusal.value.cause == "old release"
