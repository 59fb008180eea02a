"""One broken connection does not break the others that its thread serves."""

import contextlib
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from edgesdk.cluster.transport.tls import client_context, server_context


@pytest.fixture
def connect(cluster):
    """Returns a function that makes a connection between two nodes, and returns both its ends."""
    client, server = client_context(cluster.credentials(1)), server_context(cluster.credentials(2))
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:

        def connect():
            near, far = socket.socketpair()
            accepting = pool.submit(server.wrap_socket, far, server_side=True)
            ends = client.wrap_socket(near), accepting.result()
            for end in ends:
                stack.enter_context(end).setblocking(False)
            return ends

        yield connect


@pytest.mark.parametrize("side", [0, 1], ids=["client", "server"])
@pytest.mark.parametrize(
    "operation",
    [
        lambda sock: sock.recv(1),
        lambda sock: sock.recv_into(bytearray(1)),
        lambda sock: sock.send(b"x"),
    ],
    ids=["recv", "recv_into", "send"],
)
def test_a_healthy_connection_would_still_block_after_another_broke(connect, side, operation):
    healthy, broken = connect()[side], connect()[side]
    socket.socket.shutdown(broken, socket.SHUT_RDWR)
    with contextlib.suppress(OSError):
        operation(broken)
    with pytest.raises(ssl.SSLWantReadError):
        healthy.recv(1)
