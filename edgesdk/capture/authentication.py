"""Camera authentication for HTTP and RTSP."""

from __future__ import annotations

import contextlib
import re
import secrets
import socket
import ssl
import threading
from collections.abc import Generator, Iterator
from typing import BinaryIO
from urllib.parse import unquote

import httpx

from edgesdk.capture.network.digest import BYTE_ENCODING, DigestChallenge
from edgesdk.capture.network.trust import CameraTrust
from edgesdk.capture.tls import wrap_for_threads
from edgesdk.errors import CaptureError
from edgesdk.support.redaction import split_url

__all__ = ["CameraLogin", "RtspLogin", "challenges", "needs_login"]

_CHALLENGE_HEADER = re.compile(rb"(?im)^www-authenticate:")
_SEQUENCE_HEADER = re.compile(rb"(?im)^(cseq[ \t]*:[ \t]*)(\d{1,9})")
_MAX_HEADER_BYTES = 1 << 16
_RTSP_PORT = 554
_RTSPS_PORT = 322
# The first byte of an RTP or RTCP packet that is interleaved with RTSP messages (RFC 2326).
_PACKET_MARK = b"$"


class CameraLogin(httpx.Auth):
    """Logs in with Digest, and tolerates malformed challenges.

    Sends Basic credentials preemptively if :attr:`uses_basic` is set, unless *trust* forbids it. It
    informs *trust* of the scheme in use. *user* and *password* may have escaped surrogates for
    bytes that are not UTF-8.
    """

    def __init__(self, user: str, password: str, trust: CameraTrust | None = None) -> None:
        self._trust = trust
        login = [text.encode(errors="surrogateescape") for text in (user, password)]
        self._basic = httpx.BasicAuth(*login)
        self._user, self._password = (data.decode(BYTE_ENCODING) for data in login)
        self._challenge: DigestChallenge | None = None
        self.uses_basic = False

    @property
    def allows_basic(self) -> bool:
        """Whether the password may be sent as Basic credentials."""
        return self._trust is None or self._trust.allows_basic

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        """Yields the requests of one exchange; see :class:`httpx.Auth`."""
        request.headers.encoding = BYTE_ENCODING
        if self.uses_basic and self.allows_basic:
            if self._trust is not None:
                self._trust.note_basic()
            yield from self._basic.auth_flow(request)
            return

        response = yield self._with_digest(request)
        # Try twice, because the first response may only report a stale nonce.
        for _ in range(2):
            challenge = DigestChallenge.first_in(challenges(response))
            if response.status_code != 401 or challenge is None:
                return
            if self._trust is not None and "basic" not in challenges(response).lower():
                self._trust.note_digest(is_accepted=False)

            self._challenge = challenge
            response = yield self._with_digest(request)
            if self._trust is not None and response.status_code < 400 and not needs_login(response):
                self._trust.note_digest(is_accepted=True)
            if "stale=true" not in challenges(response).lower():
                return

    def follow_nonce(self, response: httpx.Response) -> None:
        """Uses the nonce that *response* names for the next request, if it names one."""
        if self._challenge is not None:
            self._challenge.follow(response.headers.get("authentication-info", ""))

    def _with_digest(self, request: httpx.Request) -> httpx.Request:
        """Returns *request* with an answer to the last challenge, if there was one."""
        if self._challenge is not None:
            uri = request.url.raw_path.decode(BYTE_ENCODING)
            is_rtsp = isinstance(request.url, _RtspUrl)
            request.headers["Authorization"] = self._challenge.answer(
                self._user, self._password, request.method, uri, is_rtsp=is_rtsp
            )
        return request


def needs_login(response: httpx.Response) -> bool:
    """Returns whether credentials may help. Some cameras return 403 or a sign-in form."""
    is_web_page = response.headers.get("content-type", "").lower().startswith("text/html")
    return response.status_code in (401, 403) or (response.status_code == 200 and is_web_page)


def challenges(response: httpx.Response) -> str:
    """Returns all ``WWW-Authenticate`` headers of *response* as one."""
    headers = httpx.Headers(response.headers, encoding=BYTE_ENCODING)
    return ", ".join(headers.get_list("www-authenticate"))


class RtspLogin(threading.Thread):
    """A single-connection proxy that authenticates FFmpeg's requests to an RTSP camera.

    FFmpeg answers any Basic challenge, and its older versions support only MD5 for Digest, so it
    never gets the password. The camera still receives what FFmpeg itself would send;
    ``tests/capture/test_login_beside_ffmpeg.py`` compares the two, and lists the differences.

    FFmpeg opens :attr:`location`. The thread exits with the connection, or if none arrives in time.
    With *basic*, Basic credentials are sent preemptively, if *trust* allows them. With *verify*,
    the certificate of an ``rtsps`` camera is verified.

    Raises:
        OSError: the connection to the camera failed.
    """

    def __init__(
        self,
        url: str,
        *,
        basic: bool,
        timeout: float,
        verify: bool = False,
        trust: CameraTrust | None = None,
    ) -> None:
        super().__init__(name="rtsp-login", daemon=True)
        parts = split_url(url)
        is_secure = parts.scheme == "rtsps"
        host = parts.hostname or ""
        port = parts.port or (_RTSPS_PORT if is_secure else _RTSP_PORT)
        host_and_port = parts.netloc.rpartition("@")[2]
        if parts.port is None:  # FFmpeg always names it
            host_and_port = f"{host_and_port.removesuffix(':')}:{port}"
        self._camera_url = f"{parts.scheme}://{host_and_port}".encode()

        user = unquote(parts.username or "", errors="surrogateescape")
        password = unquote(parts.password or "", errors="surrogateescape")
        self._login = CameraLogin(user, password, trust)
        self._login.uses_basic = basic
        self.has_login = bool(parts.username or parts.password)
        self._auth_flow: Generator[httpx.Request, httpx.Response, None] | None = None
        self._last_request = b""
        self._repeated = 0  # requests, by which the camera's CSeq is ahead of FFmpeg's

        self._camera_address = ""
        if is_secure:
            self._camera: socket.socket = self._open_tls((host, port), timeout, verify=verify)
        else:
            self._camera = self._open((host, port), timeout)
            self._camera.settimeout(None)

        # FFmpeg's UDP sockets get the address family of this listener.
        self._listener, proxy_host = _listen_on_loopback(self._camera.family)
        self._listener.settimeout(timeout)
        proxy_port = self._listener.getsockname()[1]
        # The secret path keeps other local users from using the credentials by connecting first.
        proxy_url = f"rtsp://{proxy_host}:{proxy_port}/{secrets.token_hex()}"
        self._proxy_url = proxy_url.encode()
        self.location = proxy_url + url.partition(parts.netloc)[2]
        self.start()

    @property
    def uses_basic(self) -> bool:
        """Whether it sends Basic credentials, from the start or since the camera asked for them."""
        return self._login.uses_basic

    def _connect(self, endpoint: tuple[str, int], timeout: float) -> socket.socket:
        """Connects to the camera. A subclass may check its address first."""
        return socket.create_connection(endpoint, timeout)

    def _open(self, endpoint: tuple[str, int], timeout: float) -> socket.socket:
        camera = self._connect(endpoint, timeout)
        camera.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._camera_address = camera.getpeername()[0]
        return camera

    def _open_tls(
        self, endpoint: tuple[str, int], timeout: float, *, verify: bool
    ) -> ssl.SSLSocket:
        """Connects, and makes the handshake. A subclass may refuse the camera's certificate."""
        return wrap_for_threads(self._open(endpoint, timeout), endpoint[0], verify=verify)

    def _filter_response(self, message: bytes) -> bytes:
        """Returns a camera's *message* as FFmpeg receives it. A subclass may rewrite it, or raise
        OSError to end the connection."""
        return message

    def run(self) -> None:
        # The camera chooses the addresses of later requests, and they may be invalid.
        with self._camera, contextlib.suppress(OSError, ValueError, httpx.InvalidURL):
            with self._listener:
                ffmpeg, _ = self._listener.accept()
            with ffmpeg:
                ffmpeg.settimeout(None)
                ffmpeg.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(
                    target=self._forward_responses, args=(ffmpeg,), daemon=True
                ).start()
                try:
                    self._forward_requests(ffmpeg)
                finally:
                    self._camera.shutdown(socket.SHUT_RDWR)

    def _forward_requests(self, ffmpeg: socket.socket) -> None:
        for message in _messages(ffmpeg.makefile("rb")):
            # FFmpeg also sends reports, and responds to the camera's own requests.
            is_request = not self._last_request or not message.startswith((_PACKET_MARK, b"RTSP/"))
            self._camera.sendall(self._rewrite_request(message) if is_request else message)

    def _rewrite_request(self, message: bytes) -> bytes:
        """Returns a request of FFmpeg's with the camera's address and the credentials."""
        if not self._last_request and self._proxy_url not in message:
            raise PermissionError  # the first request lacks the secret path
        self._last_request = message.replace(self._proxy_url, self._camera_url)
        if not self.has_login:
            return self._last_request

        method, address, *_ = self._last_request.decode(errors="replace").split(None, 2)
        request = httpx.Request(method, self._camera_url.decode())
        request.url = _RtspUrl(address)
        self._auth_flow = self._login.auth_flow(request)
        return self._with_authorization(next(self._auth_flow))

    def _with_authorization(self, request: httpx.Request) -> bytes:
        """Returns the last RTSP request with the camera's next CSeq, and with the Authorization
        header of *request*, if any."""
        head, separator, body = self._last_request.partition(b"\r\n\r\n")
        head = _renumbered(head, self._repeated)
        if authorization := request.headers.get("Authorization"):
            head += f"\r\nAuthorization: {authorization}".encode(BYTE_ENCODING)
        return head + separator + body

    def _forward_responses(self, ffmpeg: socket.socket) -> None:
        """Forwards the camera's data, except for challenges that this proxy can answer."""
        with contextlib.suppress(OSError, ValueError, CaptureError):
            for message in _messages(self._camera.makefile("rb")):
                if message.startswith(_PACKET_MARK):
                    ffmpeg.sendall(message)
                    continue

                response = self._filter_response(message)
                retry = self._retry_request(response)
                if retry is not None:
                    self._camera.sendall(retry)
                    continue

                if response.lstrip().startswith(b"RTSP/"):  # its requests have their own numbers
                    response = _renumbered(response, -self._repeated)
                # A challenge would make FFmpeg repeat a wrong password, which cameras count.
                ffmpeg.sendall(_CHALLENGE_HEADER.sub(b"X-Challenge:", response))

        with contextlib.suppress(OSError):
            ffmpeg.shutdown(socket.SHUT_RDWR)

    def _retry_request(self, message: bytes) -> bytes | None:
        """Returns the last request with new credentials, if *message* is a challenge."""
        head, _, _ = message.decode(BYTE_ENCODING).replace("\r", "").partition("\n\n")
        status_line, *header_lines = head.split("\n")
        status = re.match(r"\s*RTSP/\S+ +(\d{3})", status_line)
        if self._auth_flow is None or status is None:
            return None

        headers = []
        for line in header_lines:
            name, _, value = line.partition(":")
            headers.append((name.strip(), value.strip()))
        response = httpx.Response(int(status[1]), headers=httpx.Headers(headers, BYTE_ENCODING))
        self._login.follow_nonce(response)
        with contextlib.suppress(StopIteration):
            request = self._auth_flow.send(response)
            self._repeated += 1
            return self._with_authorization(request)

        # Digest has failed. Try Basic once, if the camera offers it.
        offers_basic = response.status_code == 401 and "basic" in challenges(response).lower()
        if self._login.uses_basic or not offers_basic or not self._login.allows_basic:
            return None
        self._login.uses_basic = True
        self._repeated += 1
        return self._rewrite_request(self._last_request)


def _renumbered(message: bytes, step: int) -> bytes:
    """Returns *message* with *step* added to its CSeq."""

    def shifted(header: re.Match[bytes]) -> bytes:
        return header[1] + b"%d" % max(0, int(header[2]) + step)

    return _SEQUENCE_HEADER.sub(shifted, message, count=1)


def _listen_on_loopback(family: socket.AddressFamily) -> tuple[socket.socket, str]:
    """Returns a listener, of *family* if possible, and its host as a URL writes it."""
    if family == socket.AF_INET6:
        with contextlib.suppress(OSError):
            return socket.create_server(("::1", 0), family=family), "[::1]"
    return socket.create_server(("127.0.0.1", 0)), "127.0.0.1"


class _RtspUrl(httpx.URL):
    """Gives the full URL as its path, because RTSP uses that in requests and Digest responses.

    It is not normalised, because cameras compare it with the request line.
    """

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._address = address

    @property
    def raw_path(self) -> bytes:
        return self._address.encode()


def _messages(stream: BinaryIO) -> Iterator[bytes]:
    """Yields each request, response and interleaved packet (RFC 2326) of one direction."""
    while first_byte := stream.read(1):
        if first_byte == _PACKET_MARK:
            channel_and_length = stream.read(3)
            payload_bytes = int.from_bytes(channel_and_length[1:], "big")
            yield first_byte + channel_and_length + stream.read(payload_bytes)
            continue

        head = first_byte
        while line := stream.readline(_MAX_HEADER_BYTES):
            head += line
            if len(head) > _MAX_HEADER_BYTES:
                raise ConnectionAbortedError("the headers are too long")
            if not line.strip():
                break

        content_length = re.search(rb"(?im)^content-length\s*:\s*(\d{1,7})", head)
        yield head + (stream.read(int(content_length[1])) if content_length else b"")
