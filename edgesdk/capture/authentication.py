"""Camera authentication for HTTP, and for the RTSP schemes that FFmpeg does not support."""

from __future__ import annotations

import contextlib
import re
import secrets
import socket
import threading
from collections.abc import Generator, Iterator
from typing import BinaryIO
from urllib.parse import unquote

import httpx

from edgesdk.capture.tls import wrap_for_threads
from edgesdk.support.redaction import split_url

__all__ = ["CameraLogin", "RtspLogin", "challenges"]

_PARAMETER = re.compile(r'([\w-]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]+))')
_ALGORITHMS = ("MD5", "SHA", "SHA-256", "SHA-512")
_HEAD_BYTES = 1 << 16


class CameraLogin(httpx.Auth):
    """Digest authentication as in httpx, but tolerant of malformed challenges.

    Sends Basic credentials preemptively if :attr:`basic` is set.
    """

    def __init__(self, user: str, password: str) -> None:
        self._basic = httpx.BasicAuth(user, password)
        self._digest = httpx.DigestAuth(user, password)
        self.basic = False

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        """Yields the requests of one exchange; see :class:`httpx.Auth`."""
        request.headers.encoding = "utf-8"  # for non-ASCII user names
        if self.basic:
            yield from self._basic.auth_flow(request)
            return
        # Try twice, because the first response may only report a stale nonce.
        for _ in range(2):
            flow = self._digest.auth_flow(request)
            response = yield next(flow)
            challenge = _digest_challenge(response)
            if response.status_code != 401 or not challenge:
                return
            with contextlib.suppress(StopIteration, httpx.ProtocolError, NotImplementedError):
                headers = {b"WWW-Authenticate": challenge.encode()}  # a realm may have umlauts
                challenge_response = httpx.Response(401, headers=headers, request=request)
                response = yield flow.send(challenge_response)
            if response.status_code != 401 or "stale=true" not in challenges(response).lower():
                return


def challenges(response: httpx.Response) -> str:
    return ", ".join(response.headers.get_list("www-authenticate"))


def _digest_challenge(response: httpx.Response) -> str:
    """Returns the first Digest challenge (RFC 7616) of a response that can be answered; empty if
    there is none."""
    for challenge in re.split(r"(?i)(?:^|,)\s*digest\s+", challenges(response))[1:]:
        fields: dict[str, str] = {}
        for key, quoted, bare in _PARAMETER.findall(challenge):
            fields.setdefault(key.lower(), quoted or bare)
        algorithm = fields.get("algorithm", "MD5").upper()
        if "nonce" not in fields or algorithm.removesuffix("-SESS") not in _ALGORITHMS:
            continue
        parameters = {
            "realm": fields.get("realm", ""),
            "nonce": fields["nonce"],
            "algorithm": algorithm,
        }
        if "auth" in re.split(r"[\s,]+", fields.get("qop", "")):
            parameters["qop"] = "auth"
        if "opaque" in fields:
            parameters["opaque"] = fields["opaque"]
        return "Digest " + ", ".join(f'{key}="{value}"' for key, value in parameters.items())
    return ""


class RtspLogin(threading.Thread):
    """A single-connection proxy that authenticates FFmpeg's requests to an RTSP camera.

    FFmpeg supports only MD5 for Digest, and sends Basic credentials only after a well-formed
    challenge. Newer cameras require SHA-256, and some older ones send no challenge. FFmpeg opens
    :attr:`location`. The thread exits with the connection, or if none arrives in time. With
    *basic*, Basic credentials are sent preemptively. With *verify*, the certificate of an
    ``rtsps`` camera is verified.

    Raises:
        OSError: the connection to the camera failed.
    """

    def __init__(self, url: str, *, basic: bool, timeout: float, verify: bool = False) -> None:
        super().__init__(name="rtsp-login", daemon=True)
        parts = split_url(url)
        secure = parts.scheme == "rtsps"
        place = parts.netloc.rpartition("@")[2]
        self._home = f"{parts.scheme}://{place}".encode()
        self._login = CameraLogin(unquote(parts.username or ""), unquote(parts.password or ""))
        self._login.basic = basic
        self.has_login = bool(parts.username or parts.password)
        self._camera = self._connect(
            (parts.hostname or "", parts.port or (322 if secure else 554)), timeout
        )
        if secure:
            self._camera = wrap_for_threads(self._camera, parts.hostname, verify=verify)
        else:
            self._camera.settimeout(None)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(timeout)
        # The secret path keeps other local users from using the credentials by connecting first.
        proxy_url = f"rtsp://127.0.0.1:{self._listener.getsockname()[1]}/{secrets.token_hex()}"
        self._proxy_url = proxy_url.encode()
        self.location = proxy_url + parts._replace(scheme="", netloc="").geturl()
        self._exchange: Generator[httpx.Request, httpx.Response, None] | None = None
        self._last_request = b""
        self.start()

    def _connect(self, place: tuple[str, int], timeout: float) -> socket.socket:
        return socket.create_connection(place, timeout)

    def _screen(self, message: bytes) -> bytes:
        """Returns a camera's *message* as FFmpeg may see it. OSError ends the connection."""
        return message

    def run(self) -> None:
        # The camera chooses the addresses of later requests, and they may be invalid.
        with self._camera, contextlib.suppress(OSError, ValueError, httpx.InvalidURL):
            with self._listener:
                viewer, _ = self._listener.accept()
            with viewer:
                viewer.settimeout(None)
                threading.Thread(target=self._answer, args=(viewer,), daemon=True).start()
                try:
                    for message in _messages(viewer.makefile("rb")):
                        self._camera.sendall(message if message[:1] == b"$" else self._ask(message))
                finally:
                    self._camera.shutdown(socket.SHUT_RDWR)

    def _ask(self, message: bytes) -> bytes:
        """Returns a request of FFmpeg's as the camera gets it."""
        if not self._last_request and self._proxy_url not in message:
            raise PermissionError
        self._last_request = message.replace(self._proxy_url, self._home)
        if not self.has_login:
            return self._last_request
        method, address, *_ = self._last_request.decode(errors="replace").split(None, 2)
        request = httpx.Request(method, self._home.decode())
        request.url = _Address(address)
        self._exchange = self._login.auth_flow(request)
        return self._with_authorization(next(self._exchange))

    def _with_authorization(self, request: httpx.Request) -> bytes:
        authorization = request.headers.get("Authorization")
        first, rest = self._last_request.split(b"\r\n", 1)
        return b"\r\n".join(
            [first, *([f"Authorization: {authorization}".encode()] if authorization else []), rest]
        )

    def _answer(self, viewer: socket.socket) -> None:
        """Forwards the camera's data, except for challenges that this proxy can answer."""
        with contextlib.suppress(OSError, ValueError):
            for received in _messages(self._camera.makefile("rb")):
                is_packet = received[:1] == b"$"
                message = received if is_packet else self._screen(received)
                retry = None if is_packet else self._retry_request(message)
                if retry is None:
                    viewer.sendall(message)
                else:
                    self._camera.sendall(retry)
        with contextlib.suppress(OSError):
            viewer.shutdown(socket.SHUT_RDWR)

    def _retry_request(self, message: bytes) -> bytes | None:
        """Returns the last request with new credentials, if *message* is a challenge."""
        first, *lines = message.decode(errors="replace").partition("\r\n\r\n")[0].split("\r\n")
        if self._exchange is None or first.split()[1:2] != ["401"]:
            return None
        pairs = [
            (name.strip(), value.strip()) for name, _, value in (x.partition(":") for x in lines)
        ]
        response = httpx.Response(401, headers=httpx.Headers(pairs, encoding="utf-8"))
        with contextlib.suppress(StopIteration):
            return self._with_authorization(self._exchange.send(response))
        if self._login.basic or "basic" not in challenges(response).lower():
            return None
        self._login.basic = True
        return self._ask(self._last_request)


class _Address(httpx.URL):
    """The full URL, which RTSP uses in requests and Digest responses."""

    @property
    def raw_path(self) -> bytes:
        return str(self).encode()


def _messages(stream: BinaryIO) -> Iterator[bytes]:
    """Yields each request, response and interleaved packet (RFC 2326) of one direction."""
    while begin := stream.read(1):
        if begin == b"$":
            head = stream.read(3)
            yield begin + head + stream.read(int.from_bytes(head[1:], "big"))
            continue
        text = begin
        while line := stream.readline(_HEAD_BYTES):
            text += line
            if len(text) > _HEAD_BYTES:
                raise ConnectionAbortedError("the headers are too long")
            if not line.strip():
                break
        length = re.search(rb"(?im)^content-length\s*:\s*(\d{1,7})", text)
        yield text + (stream.read(int(length[1])) if length else b"")
