"""Untrusted cameras reach no private address, however they try.

Every server here is the test's own, on loopback. Those that count as public listen on 127.0.0.2.
"""

from __future__ import annotations

import contextlib
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk.capture import parse_source, private_network
from edgesdk.capture.readers.ffmpeg_open import open_container
from edgesdk.capture.readers.rtsp_relay import open_relayed_rtsp
from edgesdk.errors import CaptureError

from .conftest import Server, pictures
from .test_odd_cameras import DIGEST, answer, has_basic, has_digest
from .test_rtsp import copy

PUBLIC = "127.0.0.2"
Talk = Callable[[socket.socket, bytes], None]
is_public = private_network._is_public


@pytest.fixture(autouse=True)
def _one_public_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(private_network, "_is_public", lambda address: address == PUBLIC)


@pytest.fixture
def private() -> Iterator[str]:
    """A private address that listens; the test fails if anything connects to it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


@contextlib.contextmanager
def public(talk: Talk) -> Iterator[str]:
    """A mock camera that gives each connection and its first request to *talk*."""

    def converse(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            talk(connection, connection.recv(4096))

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=converse, args=listener.accept()[:1], daemon=True).start()

    with socket.create_server((PUBLIC, 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"{PUBLIC}:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def redirect(to: str, status: int = 302, at: bytes = b"") -> Talk:
    def talk(connection: socket.socket, request: bytes) -> None:
        while request:
            line = f"{status} Moved\r\nLocation: {to}" if request.startswith(at) else "200 OK"
            answer(connection, status=line, request=request)
            request = connection.recv(4096)

    return talk


def open_rtsp(url: str) -> Any:
    return open_relayed_rtsp(parse_source(f"{url}?edge.private=0&edge.timeout=2s"), open_container)


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        *((one, True) for one in ("192.88.99.1", "2a00::1", "64:ff9b::c058:6301")),
        *((one, False) for one in ("10.0.0.1", "100.64.0.1", "0.0.0.0", "224.0.0.1", "::")),
        *((one, False) for one in ("fe80::1%lo", "fec0::1", "fd00::1", "::ffff:10.0.0.1")),
        *((one, False) for one in ("::10.0.0.1", "64:ff9b::a00:1", "2002:a00:1::1")),
        *((one, False) for one in ("169.254.169.254", "172.16.0.1", "192.168.0.1")),
    ],
)
def test_addresses_are_classified_by_where_they_lead(address: str, expected: bool) -> None:
    assert is_public(address) is expected


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_an_http_redirect_is_checked_before_the_connection(status: int, private: str) -> None:
    with (
        public(redirect(f"http://{private}/", status)) as place,
        pytest.raises(CaptureError, match="private network"),
    ):
        pictures(f"http://{place}/?edge.private=0", 1)


@pytest.mark.parametrize("scheme", ["rtsp", "rtsps"])
@pytest.mark.parametrize(("status", "at"), [(301, b"OPTIONS"), (302, b"DESCRIBE"), (305, b"")])
def test_an_rtsp_redirect_is_checked_before_the_connection(
    scheme: str, status: int, at: bytes, private: str
) -> None:
    with (
        public(redirect(f"{scheme}://{private}/", status, at)) as second,
        public(redirect(f"rtsp://{second}/")) as first,
        pytest.raises(CaptureError, match="private network"),
    ):
        open_rtsp(f"rtsp://{first}/")


@pytest.mark.parametrize(
    "reply",
    [
        "RTSP/1.0 302 x\r\nLoca\rtion: rtsp://PRIVATE/\r\n\r\n",
        "RTSP/1.0 3\r02 x\r\nLocation: rtsp://PRIVATE/\r\n\r\n",
        "RTSP/1.0\t+302 x\r\nLocation: rtsp://PRIVATE/\r\n\r\n",
        "RTSP/1.0 0302 x\r\nlocation:rtsp://PRIVATE/\r\n\r\n",
        "RTSP/1.0 302 x\r\nLocation: http://PRIVATE/\r\n\r\n",
        "RTSP/1.0 302 x\r\nLocation: PRIVATE\r\n\r\n",
        "RTSP/1.0 200 OK\r\nContent-Length : 70\r\n\r\n"
        "RTSP/1.0 302 x\r\nLocation: rtsp://PRIVATE/\r\n\r\n" + " " * 70,
    ],
)
def test_a_malformed_rtsp_redirect_is_not_followed(reply: str, private: str) -> None:
    def talk(connection: socket.socket, request: bytes) -> None:
        connection.sendall(reply.replace("PRIVATE", private).encode())
        connection.recv(4096)

    with public(talk) as place, pytest.raises(CaptureError):
        open_rtsp(f"rtsp://{place}/")


def test_rtsp_redirects_in_a_circle_end() -> None:
    def talk(connection: socket.socket, request: bytes) -> None:
        redirect(f"rtsp://{place}/")(connection, request)

    with public(talk) as place, pytest.raises(CaptureError, match="more than 5 redirects"):
        open_rtsp(f"rtsp://{place}/")


@pytest.mark.parametrize("scheme", ["http", "rtsp"])
def test_a_name_is_connected_to_at_the_address_that_was_checked(
    scheme: str, private: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lookup, answers = socket.getaddrinfo, iter([PUBLIC])

    def rebinding(host: str, *others: Any, **named: Any) -> Any:
        return lookup(next(answers, "127.0.0.1") if host == "localhost" else host, *others, **named)

    monkeypatch.setattr(socket, "getaddrinfo", rebinding)
    with pytest.raises(CaptureError, match=r"refused|private network"):
        pictures(f"{scheme}://localhost:{private.partition(':')[2]}/?edge.private=0", 1)


@pytest.mark.slow
@pytest.mark.parametrize("challenge", [None, "", f"{DIGEST}, algorithm=SHA-256"])
def test_a_public_rtsp_camera_plays_behind_a_public_redirect(
    challenge: str | None, rtsp: Server, videos: dict[str, Path], tmp_path: Path
) -> None:
    shutil.copy(videos["h264"], tmp_path / "stream.mp4")
    rtsp.start()

    def admits(request: bytes) -> bool:
        if challenge is None or request[:1] == b"$":
            return True
        return has_digest(request, "abc") if challenge else has_basic(request)

    def talk(connection: socket.socket, request: bytes) -> None:
        with socket.create_connection(("127.0.0.1", rtsp.port)) as real:
            threading.Thread(target=copy, args=(real, connection), daemon=True).start()
            while request:
                if admits(request):
                    real.sendall(request)
                else:
                    answer(connection, *filter(None, [challenge]), request=request)
                request = connection.recv(4096)

    login = "" if challenge is None else "j%C3%BCrgen:s3%3Acr%40t@"
    with (
        public(talk) as place,
        public(redirect(f"rtsp://{place}/stream.mp4?play_count=0")) as first,
    ):
        # The server has no UDP: untrusted cameras are read over TCP whatever their URL says.
        assert len(pictures(f"rtsp://{login}{first}/?edge.private=0&edge.transport=udp", 3)) == 3
