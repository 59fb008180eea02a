"""A relay that checks the address or the certificate of each RTSP server that FFmpeg reaches.

FFmpeg resolves names and follows redirects itself, and over UDP it sends packets to any address
that the camera names. Not every supported version can verify a certificate either. It is
therefore connected only to this loopback relay, over TCP, which never forwards a redirect.
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Callable
from typing import TypeVar

import msgspec

from edgesdk.capture.authentication import RtspLogin
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.network.reachability import REFUSED, connecting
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
T = TypeVar("T")


def open_relayed_rtsp(source: Source, open_source: Callable[[Source], T]) -> T:
    """Calls *open_source* with a relay to *source*, and follows redirects.

    Raises CaptureError if the camera or a redirect is in a private network or has an untrusted
    certificate, as far as *source* forbids that. Errors from *open_source* propagate.
    """
    url = source.location
    uses_basic = False
    redirects = 0

    while True:
        relay = _start_relay(source, url, basic=uses_basic)
        relayed_source = msgspec.structs.replace(
            source, location=relay.location, private=True, verify_rtsps=False, transport="tcp"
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
            elif is_refused and relay.has_login and not uses_basic and not relay.saw_digest:
                uses_basic = True  # some cameras refuse without naming a scheme
            else:
                error.args = (source.conceal(str(error)),)
                raise


def _start_relay(source: Source, url: str, *, basic: bool) -> _Relay:
    try:
        return _Relay(source, url, basic=basic)
    except ssl.SSLCertVerificationError as error:
        raise _error(source, untrusted_certificate(error)) from None
    except ConnectionRefusedError:
        raise _error(source, REFUSED) from None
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
        self._allows_private = source.private
        super().__init__(url, basic=basic, timeout=source.timeout, verify=source.verify_rtsps)

    def _connect(self, endpoint: tuple[str, int], timeout: float) -> socket.socket:
        with connecting():
            if self._allows_private:
                return super()._connect(endpoint, timeout)
            return connect_checked(endpoint, timeout, refuse_private)

    def _filter_response(self, message: bytes) -> bytes:
        """Rewrites *message* in a canonical form, so that FFmpeg cannot find a redirect where this
        parser saw none: it skips carriage returns within lines, and reads lengths differently."""
        head_lines, body = _split_message(message)
        if not head_lines:
            return b""

        start_line, *header_lines = head_lines
        status = _STATUS_LINE.fullmatch(start_line)
        if not status and not _REQUEST_LINE.fullmatch(start_line):
            raise ConnectionAbortedError("not RTSP")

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
