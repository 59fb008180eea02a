"""A mock ONVIF device, after the Core, Media and Media2 specifications (github.com/onvif/specs)."""

from __future__ import annotations

import base64
import datetime
import hashlib
import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import NamedTuple

MEDIA = "http://www.onvif.org/ver10/media/wsdl"
MEDIA2 = "http://www.onvif.org/ver20/media/wsdl"
_DEVICE = "http://www.onvif.org/ver10/device/wsdl"
_OPEN = ("GetSystemDateAndTime", "GetServices", "GetCapabilities")  # access class PRE_AUTH


class Profile(NamedTuple):
    """A media profile. Without a *codec*, it has no encoder."""

    name: str
    uri: str = ""
    codec: str = "H264"
    width: int = 1920
    source: str = "lens1"


def _tags(prefix: str, **values: object) -> str:
    return "".join(f"<{prefix}:{key}>{value}</{prefix}:{key}>" for key, value in values.items())


def _fault(code: str) -> tuple[int, str]:
    return 400, _tags("s", Fault=_tags("s", Subcode=f"ter:{code}", Reason=_tags("s", Text=code)))


def _call(request: str) -> tuple[str, str]:
    """Returns the operation and its namespace."""
    return re.findall(r'<s:Body><(\w+) xmlns="([^"]+)"', request)[0]


def _is_digest_right(authorization: str, user: str, password: str) -> bool:
    """Verifies an answer to the mock's challenge, after RFC 2617."""

    def md5(*parts: object) -> str:
        return hashlib.md5(":".join(map(str, parts)).encode()).hexdigest()

    said = dict(re.findall(r'(\w+)="?([^",]*)', authorization))
    middle = "n", said.get("nc"), said.get("cnonce"), "auth"
    expected = md5(md5(user, "r", password), *middle, md5("POST", said.get("uri")))
    return said.get("response") == expected


def _profile(profile: Profile, namespace: str, request: str) -> str:
    source = _tags("tt", SourceToken=profile.source)
    size = _tags("tt", Width=profile.width, Height=profile.width * 9 // 16)
    video = _tags("tt", Encoding=profile.codec, Resolution=size)
    if namespace == MEDIA2:
        parts = _tags("m", VideoSource=source) + _tags("m", VideoEncoder=video) * bool(
            profile.codec
        )
        parts = _tags("m", Name=profile.name, Configurations=parts * (">All<" in request))
    else:  # its schema has no word for H.265
        parts = _tags("tt", Name=profile.name, VideoSourceConfiguration=source)
        parts += _tags("tt", VideoEncoderConfiguration=video) * (profile.codec == "H264")
        parts += _tags("tt", AudioEncoderConfiguration=_tags("tt", Encoding="G711"))
    return f'<m:Profiles token="{profile.name}">{parts}</m:Profiles>'


@contextmanager
def onvif_camera(
    user: str,
    password: str,
    stream: str | Sequence[Profile],
    *,
    strict: bool = False,
    services: Sequence[str] = (),
    media_apart: bool = False,
    host: str = "127.0.0.1",
    digest: bool = False,
    inputs: Sequence[str] = (),
    tls: ssl.SSLContext | None = None,
    zone_hours: float | None = None,
    rewrite: Callable[[str, bytes], bytes] = lambda operation, response: response,
    rejected: list[str] | None = None,
) -> Iterator[int]:
    """Serves the device service on a free port of *host*, which it yields.

    Its clock is at 2 January 2011, and a login must be of that time. strict: its clock is right,
    and every request needs a login. services: what GetServices lists; without any, it knows only
    GetCapabilities and Media. media_apart: the media services have a port of their own.
    digest: it accepts only HTTP digest, and answers a user name token with a fault. inputs: all
    its video sources. tls: it serves only HTTPS. zone_hours: its clock is right, but it tells
    its local time as UTC. rewrite: changes each response. rejected: receives each failed login.
    """
    profiles = [Profile("mainStream", stream)] if isinstance(stream, str) else stream
    today = f"{datetime.datetime.now(datetime.timezone.utc):%Y-%m-}"
    day = today if strict else "2011-01-02T03:0"

    def is_current(created: str) -> bool:
        if zone_hours is None:
            return created.startswith(day)
        return (
            abs(datetime.datetime.fromisoformat(f"{created[:19]}+00:00") - now()).total_seconds()
            < 300
        )

    def now() -> datetime.datetime:
        return datetime.datetime.now(datetime.timezone.utc)

    def is_right(request: str, authorization: str) -> bool:
        if digest:
            return _is_digest_right(authorization, user, password) and "<Nonce>" not in request
        found = dict(re.findall("<(Username|Password|Nonce|Created)(?: [^>]*)?>([^<]*)<", request))
        if found.get("Username") != user or not is_current(found["Created"]):
            return False
        secret = base64.b64decode(found["Nonce"]) + (found["Created"] + password).encode()
        return base64.b64encode(hashlib.sha1(secret).digest()).decode() == found["Password"]

    def device_answer(question: str) -> str | None:
        # Behind NAT, a device advertises a host that its clients cannot reach.
        media = f"{'https' if tls else 'http'}://camera.invalid:{ports[-1]}/onvif/Media"
        told = datetime.datetime(2011, 1, 2, 3, 4, 5)
        if zone_hours is not None:
            told = now() + datetime.timedelta(hours=zone_hours)
        clock = _tags(
            "tt",
            Time=_tags("tt", Hour=told.hour, Minute=told.minute, Second=told.second),
            Date=_tags("tt", Year=told.year, Month=told.month, Day=told.day),
        )
        listed = (_tags("m", Service=_tags("m", Namespace=one, XAddr=media)) for one in services)
        return {
            "GetSystemDateAndTime": _tags("tt", UTCDateTime=clock),
            "GetDeviceInformation": _tags("m", Manufacturer="Hikvision", Model="DS-2CD"),
            "GetServices": "".join(listed),
            "GetCapabilities": _tags("tt", Media=_tags("tt", XAddr=media)),
        }.get(question)

    def answer(request: str, authorization: str, port: int) -> tuple[int, str]:
        if (strict or _call(request)[0] not in _OPEN) and not is_right(request, authorization):
            if rejected is not None and ("<Nonce>" in request or authorization):
                rejected.append(request)
            return (401, "") if digest and "<Nonce>" not in request else _fault("NotAuthorized")
        return result(*_call(request), request, port)

    def result(question: str, namespace: str, request: str, port: int) -> tuple[int, str]:
        if namespace == _DEVICE:
            found = device_answer(question)
            return (200, found) if found else _fault("ActionNotSupported")
        if port != ports[-1] or namespace not in (services or [MEDIA]):
            return _fault("ActionNotSupported")
        if question == "GetVideoSourceConfigurations":
            sources = (_tags("tt", SourceToken=token) for token in inputs)
            return 200, "".join(_tags("m", Configurations=source) for source in sources)
        if question == "GetProfiles":
            return 200, "".join(_profile(one, namespace, request) for one in profiles)
        asked = next(one for one in profiles if f">{one.name}<" in request)
        return (
            (200, _tags("m", Uri=asked.uri)) if asked.codec else _fault("IncompleteConfiguration")
        )

    class Service(BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

        def do_POST(self) -> None:
            data = self.rfile.read(int(self.headers["Content-Length"]))
            request = data.decode(errors="surrogateescape")
            authorization = self.headers.get("Authorization", "")
            code, body = answer(request, authorization, self.server.server_address[1])
            envelope = (
                '<s:Envelope xmlns:s="http://www.w3.org/2003/05/soap-envelope" '
                'xmlns:tt="http://www.onvif.org/ver10/schema" '
                f'xmlns:m="{_call(request)[1]}"><s:Body>{body}</s:Body></s:Envelope>'
            ).encode(errors="surrogateescape")
            envelope = rewrite(_call(request)[0], envelope)
            self.send_response(code)
            if code == 401:
                self.send_header("WWW-Authenticate", 'Digest realm="r", nonce="n", qop="auth"')
            self.send_header("Content-Length", str(len(envelope)))
            self.end_headers()
            self.wfile.write(envelope)

    with ExitStack() as stack:
        ports = []
        for _ in range(1 + media_apart):
            server = stack.enter_context(ThreadingHTTPServer((host, 0), Service))
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            stack.callback(server.shutdown)
            ports.append(server.server_address[1])
        yield ports[0]
