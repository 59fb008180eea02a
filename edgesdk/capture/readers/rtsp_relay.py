"""A relay that logs in to an RTSP server for FFmpeg, and checks its address or certificate.

FFmpeg resolves names and follows redirects itself, and over UDP it sends packets to any address
that the camera names. Not every supported version can verify a certificate either. It is
therefore connected only to this loopback relay, which never forwards a redirect, and uses UDP
only if neither is checked.
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Callable
from typing import TypeVar

import msgspec

from edgesdk.capture.authentication import RtspLogin
from edgesdk.capture.frames import CameraRefusal, Silent
from edgesdk.capture.network.reachability import REDIRECTED_ADVICE, REFUSED, connecting, mac_address
from edgesdk.capture.network.trust import has_token, trust_of
from edgesdk.capture.private_network import connect_checked, refuse_private
from edgesdk.capture.source import Source
from edgesdk.capture.tls import untrusted_certificate
from edgesdk.errors import CaptureError
from edgesdk.support.redaction import split_url

__all__ = ["open_relayed_rtsp"]

_REDIRECTS_MAX = 5
_STATUS_LINE = re.compile(rb"RTSP/\S+ +(\d{3})(?: .*)?")
_REQUEST_LINE = re.compile(rb"[A-Z_]+ +\S+ +RTSP/\S+")
_HEADER = re.compile(rb"([\w-]+)\s*:\s*(.*)")
_CONTROL_CHARACTER = re.compile(rb"[\x00-\x08\x0a-\x1f]")
_UDP_TRANSPORT = re.compile(rb"(?im)^transport:(?!.*source=).*server_port=[\d-]+")
T = TypeVar("T")


def open_relayed_rtsp(source: Source, open_source: Callable[[Source], T]) -> T:
    """Calls *open_source* with a relay to *source*, and follows redirects.

    Raises CaptureError if the camera or a redirect is in a private network or has an untrusted
    certificate, as far as *source* forbids that. Errors from *open_source* propagate.
    """
    url = source.location
    uses_basic = False
    redirects = 0
    trust = trust_of(source)
    transport = "tcp" if _is_strict(source) or url.startswith("rtsps") else source.transport

    while True:
        relay = _start_relay(source, url, basic=uses_basic)
        relayed_source = msgspec.structs.replace(
            source, location=relay.location, private=True, verify_rtsps=False, transport=transport
        )

        try:
            return open_source(relayed_source)
        except CaptureError as error:
            is_refused = isinstance(error, CameraRefusal) and error.status in (401, 403)
            if relay.redirect is not None:
                redirects += 1
                if redirects > _REDIRECTS_MAX:
                    raise _error(source, f"more than {_REDIRECTS_MAX} redirects") from None
                url = _redirect_url(source, url, relay.redirect)
                uses_basic = False
            elif is_refused and relay.has_login and not relay.uses_basic and not relay.saw_digest:
                if not trust.allows_basic and not source.verify_rtsps:
                    raise _error(source, f"the login is refused (401): {trust.explain()}") from None
                uses_basic = True  # some cameras refuse without naming a scheme
            elif is_refused and not relay.has_login and "@" in source.redacted and redirects:
                message = source.conceal(REDIRECTED_ADVICE.format(url))
                raise CameraRefusal(f"{source.redacted}: {message}", 401) from None
            else:
                if isinstance(error, CameraRefusal) and relay.uses_basic and relay.saw_digest:
                    error.logins = 2
                error.args = (source.conceal(str(error)),)
                raise


def _is_strict(source: Source) -> bool:
    """Returns whether FFmpeg must reach no server that the relay has not checked."""
    return source.verify_rtsps or not source.private


def _start_relay(source: Source, url: str, *, basic: bool) -> _Relay:
    try:
        return _Relay(source, url, basic=basic)
    except ssl.SSLCertVerificationError as error:
        raise _error(source, untrusted_certificate(error)) from None
    except ConnectionRefusedError:
        raise _error(source, REFUSED) from None
    except socket.gaierror:
        raise _error(source, "the host name is not known") from None
    except TimeoutError:
        raise Silent(f"{source.redacted}: connected, but silent for {source.timeout:g} s") from None
    except (CaptureError, OSError) as error:
        raise _error(source, str(error)) from None


def _redirect_url(source: Source, url: str, location: str) -> str:
    """Returns the URL to open after a redirect from *url* to *location*.

    It keeps the credentials only on the same host, and never from ``rtsps`` to ``rtsp``.
    """
    try:
        origin = split_url(url)
        target = split_url(location)
    except ValueError:
        raise _error(source, "the server redirects to an invalid address") from None
    if target.scheme not in ("rtsp", "rtsps"):
        raise _error(source, "the server redirects to a URL that is not RTSP")

    login, separator, _ = origin.netloc.rpartition("@")
    keeps_login = target.hostname == origin.hostname and target.scheme in (origin.scheme, "rtsps")
    if keeps_login and "@" not in target.netloc:
        target = target._replace(netloc=f"{login}{separator}{target.netloc}")
    return target.geturl()


def _error(source: Source, message: str) -> CaptureError:
    return CaptureError(f"{source.redacted}: {source.conceal(message)}")


class _Relay(RtspLogin):
    """Relays one connection to *url*; a redirect ends it and sets :attr:`redirect`."""

    redirect: str | None = None
    saw_digest = False  # whether the camera has sent a Digest challenge

    def __init__(self, source: Source, url: str, *, basic: bool) -> None:
        self._source = source
        # Only the first server is pinned, and its verdict holds for those that it redirects to.
        self._is_pinned = url == source.location and source.verify and not source.verify_rtsps
        is_verified = source.verify_rtsps and url.startswith("rtsps")
        super().__init__(
            url,
            basic=basic,
            timeout=source.timeout,
            verify=source.verify_rtsps,
            trust=None if is_verified else trust_of(source),
        )

    def _open_tls(
        self, endpoint: tuple[str, int], timeout: float, *, verify: bool
    ) -> ssl.SSLSocket:
        trust = trust_of(self._source)
        camera = self._open_and_pin(endpoint, timeout, verify=verify)
        if self._is_pinned and trust.has_new_key:
            # A CA may have renewed the certificate, which Python verifies only in a handshake.
            camera.close()
            try:
                camera = self._open_and_pin(endpoint, timeout, verify=True)
            except ssl.SSLCertVerificationError:
                camera = self._open_and_pin(endpoint, timeout, verify=False)

        if trust.has_new_key and has_token(self._source.location):
            camera.close()
            raise CaptureError(trust.explain())
        return camera

    def _open_and_pin(
        self, endpoint: tuple[str, int], timeout: float, *, verify: bool
    ) -> ssl.SSLSocket:
        camera = super()._open_tls(endpoint, timeout, verify=verify)
        if self._is_pinned:
            trust_of(self._source).note_certificate(
                camera.getpeercert(binary_form=True) or b"",
                mac_address(self._camera_address),
                is_verified=verify,
            )
        return camera

    def _connect(self, endpoint: tuple[str, int], timeout: float) -> socket.socket:
        with connecting():
            if self._source.private:
                return super()._connect(endpoint, timeout)
            return connect_checked(endpoint, timeout, refuse_private)

    def _filter_response(self, message: bytes) -> bytes:
        """Rewrites *message* in a canonical form, so that FFmpeg cannot find a redirect where this
        parser saw none: it skips carriage returns within lines, and reads lengths differently."""
        head_lines, body = _split_message(message)
        if not head_lines:
            return b"" if _is_strict(self._source) else message

        start_line, *header_lines = head_lines
        status = _STATUS_LINE.fullmatch(start_line)
        if not status and not _REQUEST_LINE.fullmatch(start_line):
            if _is_strict(self._source):
                raise ConnectionAbortedError("not RTSP")
            return message

        headers = [match.groups() for line in header_lines if (match := _HEADER.fullmatch(line))]
        if status and status[1].startswith(b"3"):
            location = next((value for name, value in headers if name.lower() == b"location"), b"")
            self.redirect = location.decode(errors="replace")
            raise ConnectionAbortedError("redirected")

        canonical_lines = [start_line]
        for name, value in headers:
            if name.lower() == b"www-authenticate" and b"digest" in value.lower():
                self.saw_digest = True
            if name.lower() not in (b"location", b"content-length"):
                canonical_lines.append(name + b": " + value)
        if not _is_strict(self._source):
            # Over UDP, FFmpeg must send its reports to the camera, which also opens a firewall.
            return _UDP_TRANSPORT.sub(rb"\g<0>;source=" + self._camera_address.encode(), message)
        return b"\r\n".join([*canonical_lines, b"Content-Length: %d" % len(body), b"", body])


def _split_message(message: bytes) -> tuple[list[bytes], bytes]:
    """Returns the lines before the first blank one, without control characters, and the body."""
    lines = message.lstrip().split(b"\n")
    head_lines = []
    for line in lines:
        if not line.strip():
            break
        head_lines.append(_CONTROL_CHARACTER.sub(b"", line).strip())
    return head_lines, b"\n".join(lines[len(head_lines) + 1 :])
