"""Lists a device's streams through ONVIF's device service and its Media2 or Media service.

A full ONVIF library (zeep with about a hundred schema files) would be larger than this package.
"""

from __future__ import annotations

import base64
import copy
import datetime
import hashlib
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import unquote
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import httpx

from edgesdk.capture.authentication import CameraLogin
from edgesdk.support.redaction import split_url

__all__ = ["OnvifCamera", "OnvifStream", "ask_onvif", "ask_onvif_service", "read_xml"]

# Common ONVIF ports. The last two are used by Tapo and by unbranded cameras.
PORTS = (80, 8000, 8080, 2020, 8899)
ANSWER_BYTES_MAX = 1 << 20
_ANSWER_S = 5.0
_MAX_PROFILES = 512
_ENCODER_FIELDS = ("Encoding", "Width", "Height")
_DEVICE = "http://www.onvif.org/ver10/device/wsdl"
_MEDIA = "http://www.onvif.org/ver10/media/wsdl"
_MEDIA2 = "http://www.onvif.org/ver20/media/wsdl"
_SCHEMA = "http://www.onvif.org/ver10/schema"
_SECURITY = "http://docs.oasis-open.org/wss/2004/01/oasis-200401-wss"


# OverflowError: the device's clock is at the end of time.
_FAILURES = (
    httpx.HTTPError,
    httpx.InvalidURL,
    ElementTree.ParseError,
    OSError,
    ValueError,
    OverflowError,
)


class _Refused(httpx.HTTPError):
    """The service requires credentials, or rejected those that were sent."""


@dataclass(frozen=True, slots=True)
class OnvifStream:
    """Describes a stream that the camera offers; *uri* has no credentials.

    channel: the token of its video source, which tells a recorder's inputs or a camera's lenses
    apart; empty for the first source.
    number: the position of that source among all of the device, including unused ones, from 1.
    """

    name: str
    uri: str
    codec: str
    width: int
    height: int
    channel: str = ""
    number: int = 1


@dataclass(frozen=True, slots=True)
class OnvifCamera:
    """Describes a camera in its own words; *problem* is why it names no streams, if it does not.

    It *is_refused* if that is because of the credentials.
    """

    make: str
    model: str
    streams: tuple[OnvifStream, ...]
    problem: str = ""
    is_refused: bool = False

    def channels(self) -> list[list[OnvifStream]]:
        """Returns the streams of each video source, with its main stream first."""
        by_channel: dict[str, list[OnvifStream]] = {}
        for stream in self.streams:
            by_channel.setdefault(stream.channel, []).append(stream)

        for streams in by_channel.values():
            # Media gives no size for H.265. Listed first, such a stream is the main one.
            if streams[0].width:
                streams.sort(key=lambda stream: stream.width * stream.height, reverse=True)
        return list(by_channel.values())


def ask_onvif(
    url: str, *, timeout: float = 2.0, ports: tuple[int, ...] = PORTS
) -> OnvifCamera | None:
    """Queries the host of *url*, with its credentials, for its make, model and streams.

    Returns None if none of *ports* serves ONVIF. Each request blocks for up to *timeout* seconds.
    Raises ValueError for an invalid URL.
    """
    parts = split_url(url)
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    services = service_urls(parts.hostname or "", ports)
    return ask_onvif_service(services, user, password, timeout=timeout)


def service_urls(host: str, ports: Iterable[int]) -> list[str]:
    """Returns the standard URL of the device service at each of *ports*."""
    place = f"[{host}]" if ":" in host else host
    return [f"http://{place}:{port}/onvif/device_service" for port in ports]


def ask_onvif_service(
    urls: Iterable[str], user: str, password: str, *, timeout: float = 2.0
) -> OnvifCamera | None:
    """Like :func:`ask_onvif`, for the first of the device service's *urls* that answers."""
    with httpx.Client(trust_env=False, timeout=timeout, verify=False) as client:  # noqa: S501
        for url in urls:
            device = _Service(client, url, user, password)
            try:
                device.learn_time()
            except _FAILURES:
                continue
            return _describe_camera(device)
    return None


def _describe_camera(device: _Service) -> OnvifCamera:
    make = model = ""
    try:
        information = device.ask(_DEVICE, "GetDeviceInformation")
        make, model = _text(information, "Manufacturer"), _text(information, "Model")
        return OnvifCamera(make, model, tuple(_device_streams(device)))
    except _FAILURES as error:
        problem = str(error) or type(error).__name__
        return OnvifCamera(make, model, (), problem, isinstance(error, _Refused))


def _device_streams(device: _Service) -> list[OnvifStream]:
    """Prefers Media2, because Media cannot describe H.265. Raises the first failure if no service
    names a stream."""
    failures: list[Exception] = []
    for namespace, address in _media_services(device):
        for media in device.candidates(address):
            try:
                return _streams(media, namespace)
            except _FAILURES as error:  # noqa: PERF203
                failures.append(error)
                if isinstance(error, _Refused):
                    raise  # further attempts could lock the account
    raise failures[0] if failures else ValueError("the device has no media service")


def _media_services(device: _Service) -> list[tuple[str, str]]:
    """Returns the namespace and the advertised address of each media service."""
    with suppress(*_FAILURES):  # devices before ONVIF 2.0 know only GetCapabilities
        services_reply = device.ask(
            _DEVICE, "GetServices", "<IncludeCapability>false</IncludeCapability>"
        )
        addresses = {
            _text(service, "Namespace"): _text(service, "XAddr")
            for service in _find_all(services_reply, "Service")
        }
        if services := [
            (space, addresses[space]) for space in (_MEDIA2, _MEDIA) if space in addresses
        ]:
            return services
    offered = device.ask(_DEVICE, "GetCapabilities", "<Category>Media</Category>")
    return [(_MEDIA, _text(media, "XAddr")) for media in _find_all(offered, "Media")[:1]]


def _streams(media: _Service, namespace: str) -> list[OnvifStream]:
    """Returns the streams of the usable profiles. Raises one of ``_FAILURES`` if there is none."""
    is_media2 = namespace == _MEDIA2
    # Without a Type, Media2 leaves the configurations out.
    answer = media.ask(namespace, "GetProfiles", "<Type>All</Type>" if is_media2 else "")
    profiles = _find_all(answer, "Profiles")[:_MAX_PROFILES]
    sources = _find_all(answer, "VideoSource" if is_media2 else "VideoSourceConfiguration")
    with suppress(*_FAILURES):  # a recorder's unused inputs have no profile
        sources[:0] = _find_all(
            media.ask(namespace, "GetVideoSourceConfigurations"), "Configurations"
        )
    tokens = list(dict.fromkeys(_text(source, "SourceToken") for source in sources))
    streams = []
    failure: Exception = ValueError("no profile has a video encoder; add one in its settings")
    for profile in profiles:
        encoder = _find_all(profile, "VideoEncoder" if is_media2 else "VideoEncoderConfiguration")
        source = _find_all(profile, "VideoSource" if is_media2 else "VideoSourceConfiguration")
        # Media leaves an H.265 encoder out of a profile that does stream.
        if not encoder and (
            is_media2 or (not source and _find_all(profile, "AudioSourceConfiguration"))
        ):
            continue
        try:
            uri = _stream_uri(media, namespace, profile.get("token", ""))
        except httpx.TransportError:
            raise
        except _FAILURES as error:
            failure = error
            continue
        codec, *size = (_text(encoder[0], name) if encoder else "" for name in _ENCODER_FIELDS)
        width, height = (int(text) if text.isdecimal() else 0 for text in size)
        index = tokens.index(_text(source[0], "SourceToken")) if source else 0
        name, channel = _text(profile, "Name"), tokens[index] if index else ""
        streams.append(OnvifStream(name, uri, codec, width, height, channel, index + 1))
    if not streams:
        raise failure
    return streams


def _stream_uri(media: _Service, namespace: str, token: str) -> str:
    setup = "<Protocol>RTSP</Protocol>"
    if namespace == _MEDIA:
        setup = (
            f'<StreamSetup><Stream xmlns="{_SCHEMA}">RTP-Unicast</Stream>'
            f'<Transport xmlns="{_SCHEMA}">{setup}</Transport></StreamSetup>'
        )
    profile = f"<ProfileToken>{escape(token)}</ProfileToken>"
    uri = _text(media.ask(namespace, "GetStreamUri", setup + profile), "Uri")
    if not uri:
        raise ValueError("the device reports no stream URL")
    return _without_credentials(uri)


def _without_credentials(uri: str) -> str:
    parts = split_url(uri)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()


class _Service:
    """Calls one SOAP service of a camera, and logs in to it."""

    def __init__(self, client: httpx.Client, url: str, user: str, password: str) -> None:
        self._client, self._url = client, url
        self._user, self._password = user, password
        self._clock_offset = datetime.timedelta()
        self._uses_token = True

    def candidates(self, advertised: str) -> list[_Service]:
        """Returns where another service of this device may be, the likeliest first.

        The host is always the one that answered: behind NAT, a device advertises an unreachable
        address, and its port may differ too.
        """
        own, advertised_url = httpx.URL(self._url), httpx.URL(advertised)
        urls = [own.copy_with(raw_path=advertised_url.raw_path)]
        if advertised_url.scheme in ("http", "https"):
            urls.insert(
                0 if advertised_url.host == own.host else 1, advertised_url.copy_with(host=own.host)
            )
        services = [copy.copy(self) for _ in dict.fromkeys(urls)]
        for service, url in zip(services, dict.fromkeys(urls), strict=True):
            service._url = str(url)
        return services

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
                camera_time = datetime.datetime(*numbers, tzinfo=datetime.timezone.utc)  # type: ignore[arg-type, misc]
            except ValueError:
                return
            self._clock_offset = camera_time - datetime.datetime.now(datetime.timezone.utc)

    def ask(
        self, namespace: str, question: str, arguments: str = "", *, login: bool = True
    ) -> ElementTree.Element:
        """Returns the response envelope. Raises ParseError, or httpx.HTTPError for any fault."""
        call = f'<{question} xmlns="{namespace}">{arguments}</{question}>'
        login = login and bool(self._user)
        response, data = self._post(call, login=login, token=login and self._uses_token)
        refused = _is_refusal(response, data)
        if refused and login and self._uses_token and response.status_code != 401:
            # A device that has only HTTP digest may send its challenge only without a token.
            response, data = self._post(call, login=True, token=False)
            self._uses_token = refused = _is_refusal(response, data)
        if refused:
            has_login = "wrong user name or password"
            raise _Refused(has_login if self._user else "a user name and password are required")
        answer = read_xml(data)
        if response.status_code != 200:
            raise httpx.HTTPError(_text(answer, "Text") or f"HTTP status {response.status_code}")
        return answer

    def _post(self, call: str, *, login: bool, token: bool) -> tuple[httpx.Response, bytes]:
        body = (
            '<?xml version="1.0" encoding="utf-8"?>'
            '<s:Envelope xmlns:s="http://www.w3.org/2003/05/soap-envelope">'
            f"{self._header() if token else ''}<s:Body>{call}</s:Body></s:Envelope>"
        )
        headers = {"Content-Type": "application/soap+xml; charset=utf-8"}
        auth = CameraLogin(self._user, self._password) if login else None
        data, end = b"", time.monotonic() + _ANSWER_S
        with self._client.stream(
            "POST", self._url, content=body.encode(), headers=headers, auth=auth
        ) as response:
            for chunk in response.iter_bytes():
                data += chunk
                if len(data) > ANSWER_BYTES_MAX or time.monotonic() > end:
                    raise httpx.DecodingError("the ONVIF response is too large")
        return response, data

    def _header(self) -> str:
        """Makes WS-Security's user name token, with the password as a digest."""
        created = (datetime.datetime.now(datetime.timezone.utc) + self._clock_offset).strftime(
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


def _is_refusal(response: httpx.Response, data: bytes) -> bool:
    return response.status_code in (401, 403) or b"NotAuthorized" in data


def read_xml(data: bytes) -> ElementTree.Element:
    """Returns the document in *data*. Raises ParseError for all that is none."""
    try:
        return ElementTree.fromstring(data)  # noqa: S314 (expat bounds entities)
    except (LookupError, ValueError) as error:  # the response declares an unknown encoding
        raise ElementTree.ParseError(str(error)) from None


def _find_all(element: ElementTree.Element, name: str) -> list[ElementTree.Element]:
    """Returns the elements of this local name, whatever their namespace."""
    return [child for child in element.iter() if child.tag.rpartition("}")[2] == name]


def _text(element: ElementTree.Element, name: str) -> str:
    """Returns the text of the first element of this local name; empty if there is none."""
    return next(((child.text or "").strip() for child in _find_all(element, name)), "")
