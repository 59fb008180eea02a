"""Reads HTTP cameras: a continuous MJPEG stream, or one snapshot per request."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from functools import cached_property, partial
from urllib.parse import unquote

import httpx

from edgesdk.capture.authentication import CameraLogin, challenges
from edgesdk.capture.frames import (
    CameraRefusal,
    DecodedFrame,
    Silent,
    write_nothing,
)
from edgesdk.capture.jpeg import JpegSplitter
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.private_network import connect_checked, refuse_private
from edgesdk.capture.readers.images import ImageDecoder, still_image_codec
from edgesdk.capture.readers.receiver import Receiver
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Source
from edgesdk.capture.tls import camera_tls_context, untrusted_certificate
from edgesdk.errors import CaptureError, without_traceback
from edgesdk.support.redaction import split_url

__all__ = ["CameraClient", "HlsPlaylist", "HttpReader", "NotJpeg", "http_error"]

# A JPEG at maximum quality has about one byte per pixel, so anything larger is invalid.
BYTES_PER_PIXEL_MAX = 3
MIN_IMAGE_LIMIT_BYTES = 1 << 20
# Consecutive undecodable frames after which the connection is closed.
MAX_DAMAGED_IMAGES = 30
REDIRECTS_MAX = 5
# The maximum delay before retrying a busy camera, regardless of the snapshot interval.
BUSY_RETRY_S = 1.0
_MAX_STATUS_LINE_BYTES = 1 << 16
_READ_BYTES = 1 << 16

_STATUS_MESSAGES = {
    401: "wrong user name or password (401)",
    403: "access is denied for this user (403)",
    404: "there is no such stream (404)",
}
_NO_LOGIN = "authentication is required (401); add a user name and password to the URL"


# If no JPEG starts within this many bytes, the response is another video format.
_MAX_BYTES_BEFORE_JPEG = 1 << 14
PLAYLIST_SIGNATURE = b"#EXTM3U"


class NotJpeg(CaptureError):
    """The server responds, but not with JPEGs over HTTP that httpx can parse."""


class HlsPlaylist(NotJpeg):
    """The server responds with an HLS playlist."""


class CameraClient:
    """GETs a camera's *url*. Credentials are sent only to its host, and never from https to http.

    Credentials are sent after the camera has rejected a request without them. Digest is used if the
    camera asks for it. Otherwise Basic is used, even if the camera names no scheme or returns a
    sign-in page.

    *timeout* bounds the total time until the response headers, and twice that bounds each read of
    the body. *private* allows connections to private networks.
    """

    def __init__(
        self, url: str, *, timeout: float, verify: bool = True, private: bool = True
    ) -> None:
        parts = split_url(url)
        self._timeout = timeout
        self._login: CameraLogin | None = None
        if parts.username or parts.password:
            self._login = CameraLogin(unquote(parts.username or ""), unquote(parts.password or ""))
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
        if login is not None and _needs_login(response) and _may_switch_scheme(login, response):
            response.close()
            login.uses_basic = not login.uses_basic
            response = self._get_with_redirects(target, headers)
            if _needs_login(response):  # the other scheme is no better
                login.uses_basic = not login.uses_basic

        if response.is_success:
            return response
        response.close()
        message = f"the server responded: {self._describe_refusal(response)}"
        raise CameraRefusal(message, response.status_code)

    def _describe_refusal(self, response: httpx.Response) -> str:
        status = response.status_code
        final_url = response.request.url
        has_login = self._login is not None
        if has_login and _needs_login(response) and not self._may_get_login(final_url):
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
        """See :class:`httpx.BaseTransport`. Errors of the connection are raised as OSError."""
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


def _needs_login(response: httpx.Response) -> bool:
    """Returns whether credentials may help. Some cameras return 403 or a sign-in form."""
    is_web_page = response.status_code == 200 and _media_type(response) == "text/html"
    return is_web_page or response.status_code in (401, 403)


def _may_switch_scheme(login: CameraLogin, response: httpx.Response) -> bool:
    """Returns whether to switch between Basic and Digest after the refusal *response*.

    A camera that offers only Digest never gets Basic credentials.
    """
    schemes = challenges(response).lower()
    return login.uses_basic or "basic" in schemes or "digest" not in schemes


def _media_type(response: httpx.Response) -> str:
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
            return CaptureError("the connection was refused; check the host and port")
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


class HttpReader:
    """Reads JPEGs from a server regardless of its headers, and snapshots in other formats.

    A response with one image is a snapshot, which is requested again at each interval. A response
    with more is a stream. An occasional failed snapshot only loses that frame. *sleep* waits for
    the next snapshot.

    The frames of a stream are decoded only by their ``load`` while *defer* returns true, and not at
    all while the decoder is too far behind.

    Raises:
        CaptureError: the server returned an error or timed out.
        NotJpeg: the server sends another format, which FFmpeg may support.
    """

    def __init__(
        self,
        source: Source,
        sleep: Callable[[float], None],
        recorder: Recorder | None = None,
        *,
        defer: Callable[[], bool] = lambda: False,
    ) -> None:
        self.damaged = 0
        self._source = source
        self._recorder = recorder
        self._sleep = sleep
        self._defer = defer
        self._bytes_max = max(MIN_IMAGE_LIMIT_BYTES, source.max_pixels * BYTES_PER_PIXEL_MAX)
        self._decoder = ImageDecoder(source)
        self.converter = self._decoder.converter
        self._damaged_run = 0  # consecutive images

        # Both are false until a response has ended, or has delivered a second image.
        self._is_snapshot_camera = False
        self._is_stream = False
        self._receiver: Receiver[bytes] | None = None

        self._client = CameraClient(
            source.location, timeout=source.timeout, verify=source.verify, private=source.private
        )
        self._start_s = time.monotonic()
        self._images = self._read_images()
        try:
            self._first_image = next(self._images)
        except BaseException:
            self.close()
            raise

    @property
    def codec(self) -> str:
        return self._decoder.codec

    def __iter__(self) -> Iterator[DecodedFrame]:
        for image in self._received_images():
            frame = self._frame_of(image)
            if frame is None:
                continue

            if self._recorder is not None:
                age_ns = time.monotonic_ns() - image.arrived_ns
                frame.recorded = self._recorder.write_image(
                    image.data, self.codec, self._decoder.coded_size, age_ns
                )
            frame.taken_ns = image.arrived_ns
            frame.delay_ns = image.delay_ns
            frame.is_snapshot = self._is_snapshot_camera
            frame.frame_rate = 1.0 / self._source.interval if self._is_snapshot_camera else 0.0
            yield frame

    def _frame_of(self, image: ReceivedPacket[bytes]) -> DecodedFrame | None:
        """Returns the frame of *image*, decoded now or by its ``load``; None if it is damaged."""
        # A stream's frames are recorded without decoding, at the size of the last decoded one.
        can_defer = self._is_stream and self._decoder.size != (0, 0)
        if can_defer and (image.is_skipped or self._defer()):
            load = partial(self._load, image.data)
            return DecodedFrame(
                *self._decoder.size, write_nothing, is_skipped=image.is_skipped, load=load
            )
        return self._load(image.data)

    def _received_images(self) -> Iterator[ReceivedPacket[bytes]]:
        """Yields the images. Only those of a stream can queue up, and so need a receiver."""
        for image in itertools.chain([self._first_image], self._images):
            yield image
            if self._is_stream:
                self._receiver = Receiver(self._images, self._disconnect, self._sleep)
                yield from self._receiver
                return

    def _load(self, data: bytes) -> DecodedFrame | None:
        """Decodes an image, or returns None if it is damaged."""
        frame = self._decoder.decode(data)
        if frame is not None:
            self._damaged_run = 0
            return frame

        self.damaged += 1
        self._damaged_run += 1
        if self._damaged_run >= MAX_DAMAGED_IMAGES:
            raise self._error(f"{MAX_DAMAGED_IMAGES} consecutive frames were damaged or truncated")
        return None

    def _read_images(self) -> Generator[ReceivedPacket[bytes], None, None]:
        """Yields each image with the time at which it was fully received."""
        source = self._source
        max_silence_s = source.interval + 2 * source.timeout
        snapshot_number = 0  # snapshot n is due n intervals after the start
        last_image_s = time.monotonic()
        while True:
            image_count = 0
            try:
                for data in self._images_of(self._get()):
                    image_count += 1
                    last_image_s = time.monotonic()
                    self._is_stream = image_count > 1
                    yield ReceivedPacket(
                        data, len(data), is_key=True, stamp_ns=None, arrived_ns=time.monotonic_ns()
                    )
            except CaptureError:
                # Fail if the first request fails or a stream breaks, so that it is reconnected. A
                # snapshot camera may be temporarily busy.
                if not self._is_snapshot_camera or time.monotonic() - last_image_s > max_silence_s:
                    raise
            if image_count > 1:
                raise self._error("the server ended the stream")

            self._is_snapshot_camera = True
            # Keep the original schedule: a slow response skips the snapshots that it overlapped.
            elapsed_intervals = int((time.monotonic() - self._start_s) / source.interval)
            snapshot_number = max(snapshot_number + 1, elapsed_intervals)
            due_s = self._start_s + snapshot_number * source.interval
            wait_s = max(0.0, due_s - time.monotonic())
            self._sleep(wait_s if image_count else min(wait_s, BUSY_RETRY_S))

    def _get(self) -> httpx.Response:
        try:
            return self._client.get()
        except CaptureError as error:
            raise self._error(error) from None

    def _images_of(self, response: httpx.Response) -> Iterator[bytes]:
        """Yields the images of one response, including damaged ones, and closes it."""
        timeout_s = 2 * self._source.timeout
        media_type = _media_type(response)
        # Some cameras keep the connection open after a snapshot, or append a thumbnail.
        is_finite = self._is_snapshot_camera or "content-length" in response.headers
        is_single_image = is_finite and media_type.startswith("image/")

        splitter = JpegSplitter(self._bytes_max)
        still_image = bytearray()
        image_count = 0
        failure: CaptureError | None = None
        try:
            for jpeg in self._split_body(response, splitter, still_image, timeout_s):
                image_count += 1
                yield jpeg
                if is_single_image:
                    return
        except CaptureError as error:
            failure = without_traceback(error)
        except (httpx.HTTPError, httpx.StreamError, OSError) as error:
            failure = http_error(error, timeout_s)
        finally:
            response.close()

        # A short body or a connection that stays open also ends a snapshot. The decoder determines
        # whether it is complete.
        remaining_images = [bytes(still_image)] if still_image else splitter.finish()
        for image in remaining_images:
            image_count += 1
            yield image

        is_snapshot = image_count == 1 and not media_type.startswith("multipart/")
        if failure is not None and not is_snapshot:
            raise self._error(failure)
        if not image_count:
            message = (
                f"no image in the response of type {media_type!r}; expected JPEGs, a PNG, WebP or "
                "BMP"
            )
            raise self._error(NotJpeg(message))

    def _split_body(
        self,
        response: httpx.Response,
        splitter: JpegSplitter,
        still_image: bytearray,
        timeout_s: float,
    ) -> Iterator[bytes]:
        """Feeds the body to *splitter*, and yields the JPEGs that it completes.

        A PNG, WebP or BMP is collected in *still_image* instead. Raises Silent after *timeout_s*
        without a JPEG.
        """
        deadline_s = time.monotonic() + timeout_s
        has_jpeg = False
        searched_bytes = 0
        for chunk in response.iter_bytes():  # which decompresses: some cameras ignore "identity"
            if not searched_bytes and chunk.startswith(PLAYLIST_SIGNATURE):
                raise HlsPlaylist("the response is an HLS playlist; expected JPEGs")
            if still_image or (not has_jpeg and still_image_codec(chunk)):
                still_image.extend(chunk)
                if len(still_image) > self._bytes_max:
                    raise CaptureError(f"an image is larger than {self._bytes_max} bytes")
                continue

            for jpeg in splitter.feed(chunk):
                # Only a complete image resets the timeout, not a trickle of bytes.
                deadline_s = time.monotonic() + timeout_s
                has_jpeg = True
                yield jpeg

            searched_bytes += len(chunk)
            has_jpeg_started = has_jpeg or splitter.has_partial_image
            if searched_bytes > _MAX_BYTES_BEFORE_JPEG and not has_jpeg_started:
                return
            if time.monotonic() > deadline_s:
                raise Silent(f"silent for {timeout_s:g} s")

    def _error(self, problem: object) -> CaptureError:
        """Returns *problem*, a message or an error whose type is kept, with the redacted source."""
        text = f"{self._source.redacted}: {self._source.conceal(str(problem))}"
        if isinstance(problem, CameraRefusal):
            return CameraRefusal(text, problem.status)
        return type(problem)(text) if isinstance(problem, CaptureError) else CaptureError(text)

    def close(self) -> None:
        """Closes the connection and frees the decoder. Idempotent."""
        self._decoder.close()
        if self._receiver is None:
            self._disconnect()
        else:
            self._receiver.close()

    def _disconnect(self) -> None:
        self._images.close()
        self._client.close()
