"""Lists a camera's streams with three ONVIF SOAP requests.

A full ONVIF library (zeep with about a hundred schema files) would be larger than this package, and
these requests have not changed since ONVIF 2.0 (2010).
"""

from __future__ import annotations

import base64
import datetime
import hashlib
import os
import time
from dataclasses import dataclass
from urllib.parse import unquote
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import httpx

from edgesdk.capture.login import CameraLogin
from edgesdk.redaction import split_url

__all__ = ["OnvifCamera", "OnvifStream", "ask_onvif", "read_xml"]

# Common ONVIF ports. The last two are used by Tapo and by unbranded cameras.
PORTS = (80, 8000, 8080, 2020, 8899)
ANSWER_BYTES_MAX = 1 << 20
_ANSWER_S = 5.0
_DEVICE = "http://www.onvif.org/ver10/device/wsdl"
_MEDIA = "http://www.onvif.org/ver10/media/wsdl"
_SCHEMA = "http://www.onvif.org/ver10/schema"
_SECURITY = "http://docs.oasis-open.org/wss/2004/01/oasis-200401-wss"


class _Refused(httpx.HTTPError):
    """The service requires credentials, or rejected those that were sent."""


@dataclass(frozen=True, slots=True)
class OnvifStream:
    """Describes a stream that the camera offers; *uri* has no credentials."""

    name: str
    uri: str
    codec: str
    width: int
    height: int


@dataclass(frozen=True, slots=True)
class OnvifCamera:
    """Describes a camera in its own words; *problem* is why it names no streams, if it does not."""

    make: str
    model: str
    streams: tuple[OnvifStream, ...]
    problem: str = ""


def ask_onvif(
    url: str, *, timeout: float = 2.0, ports: tuple[int, ...] = PORTS
) -> OnvifCamera | None:
    """Queries the host of *url*, with its credentials, for its make, model and streams.

    Returns None if none of *ports* serves ONVIF. Each request blocks for up to *timeout* seconds.
    Raises ValueError for an invalid URL.
    """
    parts = split_url(url)
    host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    with httpx.Client(trust_env=False, timeout=timeout, verify=False) as client:  # noqa: S501
        for port in ports:
            service = _Service(client, f"http://{host}:{port}/onvif/device_service", user, password)
            try:
                service.learn_time()
            except (httpx.HTTPError, httpx.InvalidURL, ElementTree.ParseError, OSError):
                continue
            return _look(service)
    return None


def _look(service: _Service) -> OnvifCamera:
    make = model = ""
    try:
        about = service.ask(_DEVICE, "GetDeviceInformation")
        make, model = _text(about, "Manufacturer"), _text(about, "Model")
        can = service.ask(_DEVICE, "GetCapabilities", "<Category>Media</Category>")
        # Keep the queried host: behind NAT, the camera reports an unreachable address.
        media = service.at(_text(can, "XAddr"))
        return OnvifCamera(make, model, tuple(_streams(media)))
    except (
        httpx.HTTPError,
        httpx.InvalidURL,
        ElementTree.ParseError,
        OSError,
        ValueError,
        OverflowError,  # its clock is at the end of time
    ) as error:
        return OnvifCamera(make, model, (), str(error) or type(error).__name__)


def _streams(media: _Service) -> list[OnvifStream]:
    found = []
    for profile in media.ask(_MEDIA, "GetProfiles").iter(f"{{{_MEDIA}}}Profiles"):
        setup = (
            f'<StreamSetup><Stream xmlns="{_SCHEMA}">RTP-Unicast</Stream>'
            f'<Transport xmlns="{_SCHEMA}"><Protocol>RTSP</Protocol></Transport></StreamSetup>'
            f"<ProfileToken>{escape(profile.get('token', ''))}</ProfileToken>"
        )
        uri = _text(media.ask(_MEDIA, "GetStreamUri", setup), "Uri")
        size = [_text(profile, name) for name in ("Width", "Height")]
        width, height = (int(text) if text.isdecimal() else 0 for text in size)
        codec = _text(profile, "Encoding")
        found.append(OnvifStream(_text(profile, "Name"), _bare(uri), codec, width, height))
    return found


def _bare(uri: str) -> str:
    parts = split_url(uri)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()


class _Service:
    """Calls one SOAP service of a camera, and logs in to it."""

    def __init__(self, client: httpx.Client, url: str, user: str, password: str) -> None:
        self._client, self._url = client, url
        self._user, self._password = user, password
        self._ahead = datetime.timedelta()

    def at(self, url: str) -> _Service:
        """Returns the service at the path of *url*, on the host and port that answered."""
        there = httpx.URL(self._url).copy_with(raw_path=httpx.URL(url).raw_path)
        other = _Service(self._client, str(there), self._user, self._password)
        other._ahead = self._ahead
        return other

    def learn_time(self) -> None:
        """Reads the camera's clock: it accepts only logins with its own time."""
        try:
            answer = self.ask(_DEVICE, "GetSystemDateAndTime", login=False)
        except _Refused:
            # It requires authentication here too, against the standard; assume its clock is right.
            return
        utc = next(answer.iter(f"{{{_SCHEMA}}}UTCDateTime"), None)
        if utc is not None:
            names = ("Year", "Month", "Day", "Hour", "Minute", "Second")
            try:
                numbers = [int(_text(utc, name) or 0) for name in names]
                there = datetime.datetime(*numbers, tzinfo=datetime.timezone.utc)  # type: ignore[arg-type, misc]
            except ValueError:
                return
            self._ahead = there - datetime.datetime.now(datetime.timezone.utc)

    def ask(
        self, namespace: str, question: str, arguments: str = "", *, login: bool = True
    ) -> ElementTree.Element:
        """Returns the response envelope. Raises ParseError, or httpx.HTTPError for any fault."""
        header = self._header() if login and self._user else ""
        body = (
            '<?xml version="1.0" encoding="utf-8"?>'
            '<s:Envelope xmlns:s="http://www.w3.org/2003/05/soap-envelope">'
            f'{header}<s:Body><{question} xmlns="{namespace}">{arguments}</{question}></s:Body>'
            "</s:Envelope>"
        )
        headers = {"Content-Type": "application/soap+xml; charset=utf-8"}
        auth = CameraLogin(self._user, self._password) if login and self._user else None
        data, end = b"", time.monotonic() + _ANSWER_S
        with self._client.stream(
            "POST", self._url, content=body.encode(), headers=headers, auth=auth
        ) as response:
            for chunk in response.iter_bytes():
                data += chunk
                if len(data) > ANSWER_BYTES_MAX or time.monotonic() > end:
                    raise httpx.DecodingError("the ONVIF response is too large")
        if response.status_code in (401, 403) or b"NotAuthorized" in data:
            has_login = "wrong user name or password"
            raise _Refused(has_login if self._user else "a user name and password are required")
        answer = read_xml(data)
        if response.status_code != 200:
            raise httpx.HTTPError(_text(answer, "Text") or f"HTTP status {response.status_code}")
        return answer

    def _header(self) -> str:
        """Makes WS-Security's user name token, with the password as a digest."""
        created = (datetime.datetime.now(datetime.timezone.utc) + self._ahead).strftime(
            "%Y-%m-%dT%H:%M:%SZ"
        )
        nonce = os.urandom(16)
        digest = hashlib.sha1(nonce + created.encode() + self._password.encode()).digest()  # noqa: S324
        kind = f"{_SECURITY}-username-token-profile-1.0#PasswordDigest"
        return (
            f'<s:Header><Security xmlns="{_SECURITY}-wssecurity-secext-1.0.xsd"><UsernameToken>'
            f"<Username>{escape(self._user)}</Username>"
            f'<Password Type="{kind}">{base64.b64encode(digest).decode()}</Password>'
            f"<Nonce>{base64.b64encode(nonce).decode()}</Nonce>"
            f'<Created xmlns="{_SECURITY}-wssecurity-utility-1.0.xsd">{created}</Created>'
            "</UsernameToken></Security></s:Header>"
        )


def read_xml(data: bytes) -> ElementTree.Element:
    """Returns the document in *data*. Raises ParseError for all that is none."""
    try:
        return ElementTree.fromstring(data)  # noqa: S314 (expat bounds entities)
    except (LookupError, ValueError) as error:  # the response declares an unknown encoding
        raise ElementTree.ParseError(str(error)) from None


def _text(element: ElementTree.Element, name: str) -> str:
    """Returns the text of the first element of this local name, whatever its namespace."""
    for found in element.iter():
        if found.tag.rpartition("}")[2] == name:
            return (found.text or "").strip()
    return ""
