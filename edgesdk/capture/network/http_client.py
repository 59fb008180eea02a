"""Sends HTTP requests to cameras, with their credentials, and tolerates malformed responses."""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import socket
import ssl
import threading
import weakref
from collections.abc import Iterator, Mapping
from functools import cached_property
from urllib.parse import unquote

import httpx

from edgesdk.capture.authentication import CameraLogin, challenges, needs_login
from edgesdk.capture.frames import CameraRefusal, Silent
from edgesdk.capture.network.reachability import REFUSED, connecting
from edgesdk.capture.network.trust import CameraTrust, trust_of
from edgesdk.capture.private_network import connect_checked, refuse_private
from edgesdk.capture.source import Source
from edgesdk.capture.status import WRONG_LOGIN
from edgesdk.capture.tls import camera_tls_context, untrusted_certificate
from edgesdk.errors import CaptureError
from edgesdk.support.redaction import split_url

REDIRECTS_MAX = 5
_MAX_STATUS_LINE_BYTES = 1 << 16
_READ_BYTES = 1 << 16

_STATUS_MESSAGES = {
    401: WRONG_LOGIN,
    403: "access is denied for this user (403)",
    404: "there is no such stream (404)",
}
_NO_LOGIN = "authentication is required (401); add a user name and password to the URL"


class NotJpeg(CaptureError):
    """The server responds, but not with JPEGs over HTTP that httpx can parse."""


class CameraClient:
    """GETs a camera's *url*. Credentials are sent only to its host, and never from https to http.

    Credentials are sent after the camera has rejected a request without them. Digest is used if the
    camera asks for it. Otherwise Basic is used, even if the camera names no scheme or returns a
    sign-in page, unless *trust* forbids that and the connection is not verified HTTPS.

    *timeout* bounds the total time until the response headers, and twice that bounds each read of
    the body. *private* allows connections to private networks.
    """

    def __init__(
        self,
        url: str,
        *,
        timeout: float,
        verify: bool = True,
        private: bool = True,
        trust: CameraTrust | None = None,
    ) -> None:
        parts = split_url(url)
        self._timeout = timeout
        self._trust = None if verify and parts.scheme == "https" else trust or CameraTrust()
        self._login: CameraLogin | None = None
        if parts.username or parts.password:
            self._login = CameraLogin(
                unquote(parts.username or ""), unquote(parts.password or ""), self._trust
            )
        without_login = parts._replace(netloc=parts.netloc.rpartition("@")[2], fragment="")

        self._client = httpx.Client(
            # Cameras are on the LAN: ignore proxy variables and ~/.netrc.
            trust_env=False,
            transport=_Transport(verify=verify, private=private),
            timeout=httpx.Timeout(timeout, read=2 * timeout),
            headers={
                "User-Agent": "edgesdk",
                "Accept": "multipart/x-mixed-replace, image/jpeg, */*",
                "Accept-Encoding": "identity",
                # Cameras with few connections do not always notice that a client has left.
                "Connection": "close",
            },
        )
        self._url = httpx.URL(without_login.geturl())

    def get(self, url: str = "", headers: Mapping[str, str] | None = None) -> httpx.Response:
        """Returns a successful response, whose body is not read yet. The caller closes it.

        *url* replaces the camera's own for this request.

        Raises:
            CaptureError: a timeout or another status. The message contains no URL; the caller
                adds the redacted one.
        """
        target = httpx.URL(url, userinfo=b"") if url else self._url
        response = self._get_with_redirects(target, headers)

        login = self._login
        logins = 1
        if login is not None and needs_login(response) and _may_switch_scheme(login, response):
            response.close()
            has_sent_password = "Authorization" in response.request.headers
            login.uses_basic = not login.uses_basic
            response = self._get_with_redirects(target, headers)
            if needs_login(response):  # the other scheme is no better
                login.uses_basic = not login.uses_basic
                logins += has_sent_password and "Authorization" in response.request.headers

        self._raise_if_withheld(response)
        if response.is_success:
            return response
        response.close()
        message = f"the server responded: {self._describe_refusal(response)}"
        raise CameraRefusal(message, response.status_code, logins)

    def _raise_if_withheld(self, response: httpx.Response) -> None:
        """Raises CaptureError with the remedy if only Basic credentials could have helped."""
        request = response.request
        if self._trust is None or not needs_login(response) or "Authorization" in request.headers:
            return
        if self._may_get_login(request.url) and not self._trust.allows_basic:
            response.close()
            answer = "a web page" if response.is_success else f"a refusal ({response.status_code})"
            raise CaptureError(f"the server responded with {answer}: {self._trust.explain()}")

    def _describe_refusal(self, response: httpx.Response) -> str:
        status = response.status_code
        final_url = response.request.url
        has_login = self._login is not None
        if has_login and needs_login(response) and not self._may_get_login(final_url):
            return (
                f"redirected to {final_url.scheme}://{final_url.netloc.decode()}, which requires "
                f"authentication ({status}); if that is the camera, use that address in the URL"
            )
        if status == 401 and not has_login:
            return _NO_LOGIN
        return _STATUS_MESSAGES.get(status) or f"{status} {response.reason_phrase}".strip()

    def _get_with_redirects(
        self, url: httpx.URL, headers: Mapping[str, str] | None
    ) -> httpx.Response:
        request: httpx.Request | None = self._client.build_request("GET", url, headers=headers)
        with _Deadline(self._timeout) as deadline:
            for _ in range(REDIRECTS_MAX + 1):
                assert request is not None
                request.extensions = {**request.extensions, "connected": deadline.watch}
                login = self._login if self._may_get_login(request.url) else None
                try:
                    response = self._client.send(request, stream=True, auth=login or httpx.Auth())
                    if deadline.expired:  # headers that it has cut off would look complete
                        response.close()
                        raise TimeoutError
                except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
                    raise http_error(error, self._timeout, expired=deadline.expired) from None

                request = response.next_request
                if request is None:
                    return response
                request.headers.pop("Authorization", None)
                response.close()
        raise CaptureError(f"more than {REDIRECTS_MAX} redirects")

    def _may_get_login(self, url: httpx.URL) -> bool:
        """Returns whether *url* may receive the credentials: the same host, and no less secure."""
        return url.host == self._url.host and url.scheme in (self._url.scheme, "https")

    def close(self) -> None:
        """Closes all connections. Idempotent."""
        self._client.close()


class _Transport(httpx.BaseTransport):
    """An httpx transport on Python's HTTP client, which parses headers leniently like curl.

    httpx's own rejects a space before a colon, or two lengths. Every request, including redirects,
    connects here. Unless *private* is true, only public addresses are allowed.
    """

    def __init__(self, *, verify: bool, private: bool) -> None:
        self._verify = verify
        self._private = private

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        # Lazy: loading the CAs takes as long as everything else up to the first frame.
        return camera_tls_context(verify=self._verify)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """See :class:`httpx.BaseTransport`. Raises OSError, or CaptureError if unreachable."""
        with connecting():
            connection = self._connect(request)
        try:
            response = self._exchange(connection, request)
        except http.client.HTTPException as error:
            connection.close()
            raise httpx.RemoteProtocolError(str(error) or "nothing") from None
        except BaseException:
            connection.close()
            raise

        headers = [
            (name.encode("latin-1"), value.encode("latin-1"))
            for name, value in response.getheaders()
        ]
        return httpx.Response(
            response.status,
            headers=headers,
            stream=_Body(response),
            extensions={"reason_phrase": response.reason.encode("latin-1")},
        )

    def _connect(self, request: httpx.Request) -> http.client.HTTPConnection:
        """Returns a TCP connection to the request's server, without TLS yet."""
        url = request.url
        timeout_s = request.extensions["timeout"]["connect"]
        if url.scheme not in ("http", "https"):
            raise httpx.UnsupportedProtocol(url.scheme)

        default_port = http.client.HTTPS_PORT if url.scheme == "https" else http.client.HTTP_PORT
        endpoint = url.host, url.port or default_port
        connection = http.client.HTTPConnection(*endpoint)
        connection.response_class = _LenientResponse
        if self._private:
            connection.sock = socket.create_connection(endpoint, timeout_s)
        else:
            connection.sock = connect_checked(endpoint, timeout_s, refuse_private)
        return connection

    def _exchange(
        self, connection: http.client.HTTPConnection, request: httpx.Request
    ) -> http.client.HTTPResponse:
        """Starts TLS if necessary, sends *request*, and reads the headers of the response."""
        url = request.url
        on_connected = request.extensions["connected"]
        on_connected(connection.sock)
        if url.scheme == "https":
            connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=url.host)
            on_connected(connection.sock)

        connection.putrequest(
            request.method, url.raw_path.decode(), skip_host=True, skip_accept_encoding=True
        )
        for name, value in request.headers.raw:
            connection.putheader(name, value)
        connection.sock.settimeout(request.extensions["timeout"]["read"])
        connection.endheaders()

        response = connection.getresponse()
        if connection.sock is not None:
            connection.sock.close()  # this takes effect only when the response is closed too
        return response


class _LenientResponse(http.client.HTTPResponse):
    def _read_status(self) -> tuple[str, int, str]:
        """Returns the version, status and reason. Some cameras respond with ``ICY 200 OK``."""
        line = self.fp.readline(_MAX_STATUS_LINE_BYTES).decode("latin-1")
        if not line:
            raise ConnectionResetError("the server ended the connection without a response")

        line = re.sub(r"\s+", " ", line)  # a long run of blanks would take quadratic time below
        match = re.match(r"\s*(HTTP/1\.1)?(?:HTTP\S*|ICY)?\s+(\d{3})\s*(.*)", line, re.IGNORECASE)
        if match is None:
            raise http.client.BadStatusLine(line[:80])
        version, status, reason = match.groups()
        return version or "HTTP/1.0", int(status), reason.strip()


class _Body(httpx.SyncByteStream):
    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._response = response

    def __iter__(self) -> Iterator[bytes]:
        try:
            while data := self._response.read1(_READ_BYTES):
                yield data
        except (http.client.HTTPException, ValueError) as error:
            raise httpx.RemoteProtocolError(str(error)) from None

    def close(self) -> None:
        self._response.close()


def client_of(source: Source) -> CameraClient:
    """Returns a new client with the URL and the settings of *source*."""
    return CameraClient(
        source.location,
        timeout=source.timeout,
        verify=source.verify,
        private=source.private,
        trust=trust_of(source),
    )


def _may_switch_scheme(login: CameraLogin, response: httpx.Response) -> bool:
    """Returns whether to switch between Basic and Digest after the refusal *response*.

    A camera that offers only Digest never gets Basic credentials.
    """
    schemes = challenges(response).lower()
    may_take_basic = "basic" in schemes or "digest" not in schemes
    return login.uses_basic or (may_take_basic and login.allows_basic)


class ResponseFile:
    """GETs the URL of *client*, which it owns, and lets FFmpeg read the body as a file."""

    def __init__(self, client: CameraClient) -> None:
        self._client = client
        self._position = 0
        headers = self._follow(client.get()).headers
        length = headers.get("content-length", "")
        has_ranges = headers.get("accept-ranges") == "bytes" and length.isdecimal()
        self._size = int(length) if has_ranges else 0

    def _follow(self, response: httpx.Response) -> httpx.Response:
        self._close = weakref.finalize(self, response.close)  # PyAV does not close its files
        self._chunks = response.iter_bytes()
        self._rest = b""
        return response

    def seekable(self) -> bool:
        """Returns whether the server offers ranges, which an MP4 file may need."""
        return self._size > 0

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Requests the body from another position. After a failure, reads return nothing."""
        position = offset + {os.SEEK_CUR: self._position, os.SEEK_END: self._size}.get(whence, 0)
        if position != self._position:
            self._close()
            self._position, self._chunks, self._rest = position, iter(()), b""
            with contextlib.suppress(httpx.HTTPError, OSError, CaptureError):
                self._follow(self._client.get(headers={"Range": f"bytes={position}-"}))
        return position

    def read(self, size: int) -> bytes:
        """Returns up to *size* bytes, or none after the end, an error or a timeout."""
        with contextlib.suppress(httpx.HTTPError, OSError):
            self._rest = self._rest or next(self._chunks, b"")
        data, self._rest = self._rest[:size], self._rest[size:]
        self._position += len(data)
        return data


def media_type_of(response: httpx.Response) -> str:
    """Returns the media type of a response, in lower case and without parameters."""
    return str(response.headers.get("content-type", "")).partition(";")[0].strip().lower()


class _Deadline:
    """Ends an exchange that takes too long as a whole: httpx bounds each wait, not their sum."""

    def __init__(self, seconds: float) -> None:
        self._timer = threading.Timer(seconds, self._expire)
        self._socket: socket.socket | None = None
        self.expired = False

    def __enter__(self) -> _Deadline:
        self._timer.daemon = True
        self._timer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    def watch(self, connection: socket.socket) -> None:
        """Sets the socket that is shut down on expiry. Call it before sending any data on it."""
        self._socket = connection

    def _expire(self) -> None:
        self.expired = True
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)


def http_error(error: Exception, timeout: float, *, expired: bool = False) -> CaptureError:
    """Converts httpx's error to edgesdk's: its own text may hold the URL."""
    if expired or isinstance(error, TimeoutError):
        return Silent(f"silent for {timeout:g} s")

    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ConnectionRefusedError):
            return CaptureError(REFUSED)
        if isinstance(cause, ssl.SSLCertVerificationError):
            return CaptureError(untrusted_certificate(cause))
        if isinstance(cause, socket.gaierror):
            return CaptureError(f"the host name is not known ({cause.strerror})")
        if isinstance(cause, OSError) and cause.strerror:
            return CaptureError(cause.strerror)
        cause = cause.__cause__ or cause.__context__

    if isinstance(error, httpx.RemoteProtocolError):
        return NotJpeg(f"invalid HTTP response ({error})")
    if isinstance(error, httpx.UnsupportedProtocol):
        return CaptureError("the server redirects to a URL that is not HTTP")
    return CaptureError(str(error) or type(error).__name__)
