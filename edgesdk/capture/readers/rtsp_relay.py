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
_CONTROL = re.compile(rb"[\x00-\x08\x0a-\x1f]")
T = TypeVar("T")


def open_relayed_rtsp(source: Source, open_source: Callable[[Source], T]) -> T:
    """Calls *open_source* with a relay to *source*, and follows redirects.

    Raises CaptureError if the camera or a redirect is in a private network or has an untrusted
    certificate, as far as *source* forbids that. Errors from *open_source* propagate.
    """
    url, basic, redirects = source.location, False, 0
    while True:
        relay = _connect(source, url, basic=basic)
        local = msgspec.structs.replace(
            source, location=relay.location, private=True, verify_rtsps=False, transport="tcp"
        )
        try:
            return open_source(local)
        except CaptureError as error:
            refused = isinstance(error, CameraRefusal) and error.status in (401, 403)
            if relay.redirect is not None:
                redirects += 1
                if redirects > _REDIRECTS_MAX:
                    raise _error(source, f"more than {_REDIRECTS_MAX} redirects") from None
                url, basic = _redirect_url(source, url, relay.redirect), False
            elif refused and relay.has_login and not basic and not relay.digest_challenged:
                basic = True  # some cameras refuse without naming a scheme
            else:
                error.args = (source.conceal(str(error)),)
                raise


def _connect(source: Source, url: str, *, basic: bool) -> _Relay:
    try:
        return _Relay(source, url, basic=basic)
    except ssl.SSLCertVerificationError as error:
        raise _error(source, untrusted_certificate(error)) from None
    except ConnectionRefusedError:
        raise _error(source, "the connection was refused; check the host and port") from None
    except (CaptureError, OSError) as error:
        raise _error(source, str(error)) from None


def _redirect_url(source: Source, url: str, location: str) -> str:
    """Returns the URL to open next. Credentials stay with their host, and with TLS."""
    try:
        before, after = split_url(url), split_url(location)
    except ValueError:
        raise _error(source, "the server redirects to an invalid address") from None
    if after.scheme not in ("rtsp", "rtsps"):
        raise _error(source, "the server redirects to a URL that is not RTSP")
    login, separator, _ = before.netloc.rpartition("@")
    home = after.hostname == before.hostname and after.scheme in (before.scheme, "rtsps")
    if home and "@" not in after.netloc:
        after = after._replace(netloc=f"{login}{separator}{after.netloc}")
    return after.geturl()


def _error(source: Source, message: str) -> CaptureError:
    return CaptureError(f"{source.redacted}: {source.conceal(message)}")


class _Relay(RtspLogin):
    """Relays one connection to *url*; a redirect ends it and sets :attr:`redirect`."""

    redirect: str | None = None
    digest_challenged = False

    def __init__(self, source: Source, url: str, *, basic: bool) -> None:
        self._allows_private = source.private
        super().__init__(url, basic=basic, timeout=source.timeout, verify=source.verify_rtsps)

    def _connect(self, place: tuple[str, int], timeout: float) -> socket.socket:
        if self._allows_private:
            return super()._connect(place, timeout)
        return connect_checked(place, timeout, refuse_private)

    def _screen(self, message: bytes) -> bytes:
        """Rewrites *message* in a canonical form, so that FFmpeg cannot find a redirect where this
        parser saw none: it skips carriage returns within lines, and reads lengths differently."""
        lines = message.lstrip().split(b"\n")
        end = next((n for n, line in enumerate(lines) if not line.strip()), len(lines))
        if not end:
            return b""
        first, *rest = (_CONTROL.sub(b"", line).strip() for line in lines[:end])
        body = b"\n".join(lines[end + 1 :])
        status = _STATUS_LINE.fullmatch(first)
        if not status and not _REQUEST_LINE.fullmatch(first):
            raise ConnectionAbortedError("not RTSP")
        headers = [(match[1], match[2]) for line in rest if (match := _HEADER.fullmatch(line))]
        if status and status[1].startswith(b"3"):
            location = next((value for name, value in headers if name.lower() == b"location"), b"")
            self.redirect = location.decode(errors="replace")
            raise ConnectionAbortedError("redirected")
        canonical_lines = [first]
        for name, value in headers:
            if name.lower() == b"www-authenticate" and b"digest" in value.lower():
                self.digest_challenged = True
            if name.lower() not in (b"location", b"content-length"):
                canonical_lines.append(name + b": " + value)
        return b"\r\n".join([*canonical_lines, b"Content-Length: %d" % len(body), b"", body])
