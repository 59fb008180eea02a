"""Silent and stalled connections lock no client out, and a resting one keeps working."""

import http.client
import socket
from contextlib import ExitStack, closing, suppress

import pytest

from edgesdk.support.web import connections
from edgesdk.support.web.server import HttpServer
from tests.waiting import PATIENCE, wait_for


async def echo(scope, receive, send):
    body = b""
    more_body = True
    while more_body:
        message = await receive()
        body += message.get("body", b"")
        more_body = message.get("more_body", False)
    headers = [(b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": body})


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def serve(stack, **options):
    server = HttpServer(echo, "127.0.0.1:0", keep_alive_s=3600, **options)
    server.start()
    stack.callback(server.close)
    return server._port


def client(stack, port):
    return stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, PATIENCE)))


def is_served(connection):
    with suppress(OSError):
        connection.request("POST", "/", b"hello")
        if connection.getresponse().read() == b"hello":
            return True
    connection.close()
    return False


@pytest.mark.slow
@pytest.mark.parametrize("exposed", [False, True])
@pytest.mark.parametrize("addresses", [[1], [2], [2, 3, 4, 5]])
def test_silent_connections_make_room_before_a_resting_one(stack, monkeypatch, exposed, addresses):
    monkeypatch.setattr(connections, "_REQUEST_S", 10 * PATIENCE)
    port = serve(stack, exposed=exposed)
    resting = client(stack, port)
    assert is_served(resting)
    resting_socket = resting.sock

    for number in addresses * 70:
        source = f"127.0.0.{number}", 0
        stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE, source))
    newcomer = client(stack, port)
    wait_for(lambda: is_served(newcomer), "an answer", every=0.6)
    assert is_served(resting)
    assert resting.sock is resting_socket


@pytest.mark.parametrize(
    "sent", [b"", b"POST / HT", b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nhalf"]
)
def test_a_request_that_stalls_is_closed(stack, monkeypatch, sent):
    monkeypatch.setattr(connections, "_REQUEST_S", 0.05)
    address = "127.0.0.1", serve(stack)
    with socket.create_connection(address, PATIENCE) as connection, suppress(ConnectionError):
        connection.sendall(sent)
        assert connection.recv(100) == b""


@pytest.mark.parametrize(("new_count", "is_evicted"), [(47, False), (9, True)])
def test_a_resting_connection_outlasts_a_flood_that_is_still_in_its_grace(new_count, is_evicted):
    resting = connections._Connection("a", lambda: None, idle_since_s=-1.0, was_used=True)
    new = [connections._Connection("b", lambda: None, float("inf")) for _ in range(new_count)]
    assert connections._make_room([resting, *new], new_count + 1) == is_evicted
    assert resting.is_evicted == is_evicted
