"""Nothing listens beyond loopback but what the cluster's certificates guard."""

from __future__ import annotations

import contextlib
import ipaddress
import signal
import socket
import ssl
import subprocess
import sys

import pytest

from edgesdk.cluster.transport.endpoint import Transport
from edgesdk.config import parse_config
from edgesdk.errors import BundleError, UsageError
from edgesdk.node.member import member_of
from edgesdk.support.listen import parse_member_listen
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import PATIENCE, wait_for

AGENT = [sys.executable, "-c", "from edgesdk.cli.entry import main; main()", "agent", "--config"]
WEB = '[node]\nname = "lonely"\n[web]\nlisten = "127.0.0.1:0"\n'


def listening(lan, host):
    """(kind, address, port) of every socket on *host* that waits for others."""
    table = subprocess.check_output(lan.inside(host, ["ss", "-Hlntu"]), text=True)
    found = set()
    for line in table.splitlines():
        kind, _, _, _, local, *_ = line.split()
        address, _, port = local.rpartition(":")
        found.add((kind, address.strip("[]").partition("%")[0].replace("*", "::"), int(port)))
    return found


def beyond_loopback(lan, host):
    """(kind, port) of those that another machine could reach."""
    return {
        (kind, port)
        for kind, address, port in listening(lan, host)
        if not ipaddress.ip_address(address).is_loopback
    }


@contextlib.contextmanager
def agent(lan, host, folder, text):
    config = folder / f"node-{host}.toml"
    state = f'[node]\nstate = "state-{host}"\ncache = "cache-{host}"\n'
    config.write_text(text.replace("[node]\n", state))
    with (folder / f"words-{host}").open("w") as words:
        process = subprocess.Popen(lan.inside(host, [*AGENT, str(config)]), stderr=words)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(PATIENCE)


def knock(address):
    """What a TLS client without a certificate gets."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        contextlib.suppress(ssl.SSLError, ConnectionError, TimeoutError),
        socket.create_connection(address, 5) as plain,
        context.wrap_socket(plain) as secure,
    ):
        secure.sendall(bytes(3) + b"\5hello")
        return secure.recv(100)


@pytest.mark.slow
@needs_namespaces
def test_a_member_listens_on_one_port_whose_strangers_get_nothing_and_others_on_none(
    cluster, tmp_path
):
    member = f'[node]\nname = "node-1"\n[cluster]\nbundle = "{cluster.bundle(1)}"\n'
    with Lan(2) as lan, agent(lan, 1, tmp_path, member), agent(lan, 2, tmp_path, WEB) as lonely:
        expected = {("tcp", 7440)}
        wait_for(lambda: beyond_loopback(lan, 1) >= expected)
        # Port 5353 is multicast DNS; its other sockets are for sending.
        others = beyond_loopback(lan, 1) - expected
        assert {kind for kind, _ in others} <= {"udp"}
        assert not lan.call(lambda: knock((lan.address(1), 7440)))
        wait_for(lambda: listening(lan, 2))
        assert beyond_loopback(lan, 2) == set()
        assert lonely.poll() is None


def test_a_node_does_not_run_with_the_bundle_of_an_operator(cluster):
    config = parse_config(f'[cluster]\nbundle = "{cluster.authority.operator_bundle}"\n')
    with pytest.raises(BundleError, match=r"not be used by a node.*edgesdk cluster add NAME"):
        member_of(None, config)


def test_only_an_identity_opens_a_port_beyond_loopback(cluster):
    with pytest.raises((TypeError, AttributeError)):
        Transport(None, ("0.0.0.0", 0))
    transport = Transport(cluster.credentials(1), ("0.0.0.0", 0))
    assert transport.address[0] == "0.0.0.0"
    transport.close()


@pytest.mark.parametrize("text", ["", "7440", "example.com:7440", "0.0.0.0:99999", "[::]:7440"])
def test_an_invalid_listen_address_is_reported(text):
    with pytest.raises(UsageError, match=r"0\.0\.0\.0:7440"):
        parse_member_listen(text)


def test_members_may_listen_anywhere():
    assert parse_member_listen("0.0.0.0:7440") == ("0.0.0.0", 7440)
    assert parse_member_listen("localhost:0") == ("127.0.0.1", 0)
