"""The suite's own guard refuses other hosts. Here, 127.0.0.2 stands for one."""

import socket

import pytest

from edgesdk.cluster.addresses import local_networks
from tests import network_guard

OTHER_HOST = "127.0.0.2"


def test_only_loopback_counts_as_this_machine():
    own = ("127.0.0.9", "::1", "::ffff:127.0.0.1", "localhost", "")
    others = ("10.0.0.1", "169.254.169.254", "::ffff:10.0.0.1", "224.0.0.251", "camera.invalid")
    assert all(map(network_guard.is_local, own))
    assert not any(map(network_guard.is_local, others))


@pytest.mark.parametrize(
    ("kind", "method", "data"),
    [
        (socket.SOCK_STREAM, "connect", []),
        (socket.SOCK_STREAM, "connect_ex", []),
        (socket.SOCK_DGRAM, "sendto", [b"probe"]),
    ],
)
def test_an_attempt_is_refused_and_noted(monkeypatch, kind, method, data):
    monkeypatch.setattr(network_guard, "is_local", lambda host: host != OTHER_HOST)
    with socket.socket(type=kind) as server, socket.socket(type=kind) as client:
        server.bind((OTHER_HOST, 0))
        host, port = server.getsockname()
        with pytest.raises(OSError, match="tests may not contact"):
            getattr(client, method)(*data, (host, port))
    assert network_guard.take_attempts() == [f"{host}:{port}"]


def test_another_hosts_name_is_not_looked_up(monkeypatch):
    monkeypatch.setattr(network_guard, "is_local", lambda host: host != "localhost")
    with pytest.raises(socket.gaierror):
        socket.getaddrinfo("localhost", 80)


def test_discovery_finds_only_loopback():
    assert {network.is_loopback for network in local_networks()} == {True}
