"""A stopped web server leaves no connection to the garbage collector."""

import asyncio
import contextlib
import gc
import socket

import psutil
import pytest

from edgesdk.capture.tls import camera_tls_context
from edgesdk.node.web.tls import ensure_self_signed, server_context
from edgesdk.support.web.server import HttpServer
from tests.waiting import PATIENCE, wait_for

REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture(autouse=True)
def no_garbage_collection():
    gc.disable()
    yield
    gc.enable()


async def endless_response(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    while True:
        await send({"type": "http.response.body", "body": bytes(1 << 16), "more_body": True})
        await asyncio.sleep(0)


def connect(server):
    return socket.create_connection(("127.0.0.1", server._port), PATIENCE)


def stop(server):
    server.close()
    server._thread.join(PATIENCE)


def open_server_sockets(server):
    """Returns this process's ends of the connections to *server*."""
    connections = psutil.Process().net_connections("tcp")
    return [connection for connection in connections if connection.laddr.port == server._port]


@pytest.mark.slow
@pytest.mark.parametrize("client", ["does not read", "does not read TLS", "never starts TLS"])
def test_stopping_closes_the_connection_of_a_client_that(client, tmp_path):
    ensure_self_signed(tmp_path / "web.pem", ["localhost"])
    tls = server_context(tmp_path / "web.pem", None) if "TLS" in client else None
    server = HttpServer(endless_response, "127.0.0.1:0", tls=tls)
    server.start()
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(connect(server))
        if client == "does not read TLS":
            context = camera_tls_context(verify=False)
            connection = stack.enter_context(context.wrap_socket(connection))
        if client != "never starts TLS":
            connection.sendall(REQUEST)
            assert connection.recv(12) == b"HTTP/1.1 200"
        wait_for(lambda: len(open_server_sockets(server)) == 2)  # with the listener
        stop(server)
        assert open_server_sockets(server) == []


@pytest.mark.parametrize("iterations", range(6))
def test_stopping_closes_a_connection_that_is_being_accepted(iterations):
    server = HttpServer(endless_response, "127.0.0.1:0")
    server.start()
    wait_for(lambda: server._server.started)

    async def connect_and_stop():
        connection = connect(server)
        for _ in range(iterations):  # of the event loop
            await asyncio.sleep(0)
        server._server.stop()
        return connection

    with asyncio.run_coroutine_threadsafe(connect_and_stop(), server._loop).result(PATIENCE):
        stop(server)
        assert open_server_sockets(server) == []
