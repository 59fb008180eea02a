"""Lists a device's streams through ONVIF's device service and its Media2 or Media service.

A full ONVIF library (zeep with about a hundred schema files) would be larger than this package.
"""

from __future__ import annotations

import base64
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
from edgesdk.capture.lenient_xml import read_xml, write_xml
from edgesdk.support.redaction import split_url

__all__ = ["OnvifCamera", "OnvifStream", "ask_onvif", "ask_onvif_service"]

# Common ONVIF ports. The last two are used by Tapo and by unbranded cameras.
PORTS = (80, 8000, 8080, 2020, 8899)
ANSWER_BYTES_MAX = 1 << 20
_ANSWER_S = 5.0
_MAX_PROFILES = 512
_MAX_PROBLEM_CHARACTERS = 200
_MAX_REFUSALS = 3  # many devices lock an account after five
# All time zones differ from UTC by a multiple of the step.
_ZONE_STEP = datetime.timedelta(minutes=15)
_MAX_ZONE_OFFSET = datetime.timedelta(hours=14, minutes=15)
_LAST_PLAUSIBLE_YEAR = 2999

_WRONG_LOGIN = "wrong user name or password"
_NO_LOGIN = "a user name and password are required"

# XML namespaces.
_DEVICE = "http://www.onvif.org/ver10/device/wsdl"
_MEDIA = "http://www.onvif.org/ver10/media/wsdl"
_MEDIA2 = "http://www.onvif.org/ver20/media/wsdl"
_SCHEMA = "http://www.onvif.org/ver10/schema"
_SECURITY = "http://docs.oasis-open.org/wss/2004/01/oasis-200401-wss"


# What a request to a faulty device may raise.
_FAILURES = (
    httpx.HTTPError,
    httpx.InvalidURL,
    ElementTree.ParseError,
    OSError,
    ValueError,
)


class _Refused(httpx.HTTPError):
    """The service requires credentials, or rejected those that were sent."""


class _Fault(httpx.HTTPError):
    """The response is one of SOAP, but reports an error or cannot be read."""


@dataclass(frozen=True, slots=True)
class OnvifStream:
    """Describes a stream that the camera offers; *uri* has no credentials.

    Attributes:
        channel: The token of its video source, which tells an NVR's inputs or a camera's lenses
            apart; empty for the first source.
        number: The position of that source among the device's, including unused ones, from 1.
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
    """Describes a camera as it reports itself.

    If it has no *streams*, *problem* is the reason, and *is_refused* is whether that reason is the
    credentials.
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
    user = unquote(parts.username or "")
    password = unquote(parts.password or "")
    services = service_urls(parts.hostname or "", ports)
    return ask_onvif_service(services, user, password, timeout=timeout)


def service_urls(host: str, ports: Iterable[int]) -> list[str]:
    """Returns the standard URL of the device service at each of *ports*."""
    url_host = f"[{host}]" if ":" in host else host  # an IPv6 address needs brackets
    return [f"http://{url_host}:{port}/onvif/device_service" for port in ports]


def ask_onvif_service(
    urls: Iterable[str], user: str, password: str, *, timeout: float = 2.0
) -> OnvifCamera | None:
    """Like :func:`ask_onvif`, for the first of the device service's *urls* that answers."""
    with httpx.Client(trust_env=False, timeout=timeout, verify=False) as client:  # noqa: S501
        for url in urls:
            device = _Service(client, url, _Login(user, password))
            try:
                device.read_clock()
            except _FAILURES:
                continue
            return _describe_camera(device)
    return None


def _describe_camera(device: _Service) -> OnvifCamera:
    streams: list[OnvifStream] = []
    problem = ""
    try:
        streams = _device_streams(device)
    except _Refused as error:
        return OnvifCamera("", "", (), str(error), is_refused=True)
    except _FAILURES as error:
        problem = _printable(str(error)) or type(error).__name__

    make = ""
    model = ""
    with suppress(*_FAILURES):
        information = device.call(_DEVICE, "GetDeviceInformation")
        make = _printable(_text(information, "Manufacturer"))
        model = _printable(_text(information, "Model"))
    return OnvifCamera(make, model, tuple(streams), problem)


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, " ".join(text.split())))[:_MAX_PROBLEM_CHARACTERS]


def _device_streams(device: _Service) -> list[OnvifStream]:
    """Returns the streams of the first media service that lists any, or raises the first failure.

    Prefers Media2, because Media cannot describe H.265.
    """
    failures: list[Exception] = []
    for namespace, address in _media_services(device):
        for media in device.candidates(address):
            try:
                return _streams(media, namespace)
            except _FAILURES as error:  # noqa: PERF203
                failures.append(error)
                if isinstance(error, _Refused):
                    raise  # further attempts could lock the account
    raise failures[0]


def _media_services(device: _Service) -> list[tuple[str, str]]:
    """Returns the namespace and the advertised address of each media service. Raises _Refused.

    A device that advertises none may still answer at its own address, which is given as empty.
    """
    addresses = {}
    is_refused = False
    try:
        reply = device.call(_DEVICE, "GetServices", "<IncludeCapability>false</IncludeCapability>")
        for service in _find_all(reply, "Service"):
            addresses[_text(service, "Namespace")] = _text(service, "XAddr")
    except _FAILURES as error:
        is_refused = isinstance(error, _Refused)
    namespaces = [namespace for namespace in (_MEDIA2, _MEDIA) if namespace in addresses]
    if namespaces:
        return [(namespace, addresses[namespace]) for namespace in namespaces]

    try:
        # Devices before ONVIF 2.0 know only this request. By the standard, it needs no login.
        arguments = "<Category>Media</Category>"
        reply = device.call(_DEVICE, "GetCapabilities", arguments, login=not is_refused)
    except _Refused:
        raise
    except _FAILURES:
        return [(_MEDIA, "")]
    media = _find_all(reply, "Media")
    return [(_MEDIA, _text(media[0], "XAddr") if media else "")]


def _streams(media: _Service, namespace: str) -> list[OnvifStream]:
    """Returns the streams of the usable profiles. Raises one of ``_FAILURES`` if there is none."""
    is_media2 = namespace == _MEDIA2
    source_tag = "VideoSource" if is_media2 else "VideoSourceConfiguration"
    encoder_tag = "VideoEncoder" if is_media2 else "VideoEncoderConfiguration"

    # Without a Type, Media2 leaves the configurations out.
    reply = media.call(namespace, "GetProfiles", "<Type>All</Type>" if is_media2 else "")
    source_tokens = _source_tokens(media, namespace, _find_all(reply, source_tag))

    streams = []
    failure: Exception = ValueError("no profile has a video encoder; add one in its settings")
    for profile in _find_all(reply, "Profiles")[:_MAX_PROFILES]:
        encoders = _find_all(profile, encoder_tag)
        sources = _find_all(profile, source_tag)
        is_audio_only = not sources and bool(_find_all(profile, "AudioSourceConfiguration"))
        # Media leaves an H.265 encoder out of a profile that does stream.
        if not encoders and (is_media2 or is_audio_only):
            continue

        try:
            uri = _stream_uri(media, namespace, profile.get("token", ""))
        except httpx.TransportError as error:  # each further profile would wait as long
            failure = error
            break
        except _FAILURES as error:
            failure = error
            continue

        codec, width, height = _encoder_settings(encoders[0]) if encoders else ("", 0, 0)
        source_index = source_tokens.index(_text(sources[0], "SourceToken")) if sources else 0
        channel = source_tokens[source_index] if source_index else ""
        name = _text(profile, "Name")
        streams.append(OnvifStream(name, uri, codec, width, height, channel, source_index + 1))

    if not streams:
        raise failure
    return streams


def _source_tokens(
    media: _Service, namespace: str, profile_sources: list[ElementTree.Element]
) -> list[str]:
    """Returns the distinct tokens of the device's video sources, in the device's order."""
    sources = profile_sources
    with suppress(*_FAILURES):  # an NVR's unused inputs have no profile
        reply = media.call(namespace, "GetVideoSourceConfigurations")
        sources = _find_all(reply, "Configurations") + profile_sources
    return list(dict.fromkeys(_text(source, "SourceToken") for source in sources))


def _encoder_settings(encoder: ElementTree.Element) -> tuple[str, int, int]:
    """Returns the codec, width and height of a video encoder's configuration."""
    return _text(encoder, "Encoding"), _integer(encoder, "Width"), _integer(encoder, "Height")


def _stream_uri(media: _Service, namespace: str, token: str) -> str:
    setup = "<Protocol>RTSP</Protocol>"
    if namespace == _MEDIA:
        setup = (
            f'<StreamSetup><Stream xmlns="{_SCHEMA}">RTP-Unicast</Stream>'
            f'<Transport xmlns="{_SCHEMA}">{setup}</Transport></StreamSetup>'
        )
    profile = f"<ProfileToken>{escape(token)}</ProfileToken>"
    uri = _text(media.call(namespace, "GetStreamUri", setup + profile), "Uri")
    if not uri:
        raise ValueError("the device reports no stream URL")
    return _without_credentials(uri)


def _without_credentials(uri: str) -> str:
    parts = split_url(uri)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()


@dataclass
class _Login:
    """Holds the credentials for a device, and the form in which it accepts them.

    Attributes:
        clock_offset: The device's time minus this machine's.
        uses_token: Whether a login includes a WS-Security token.
        refusals: How many requests with these credentials it has refused.
    """

    user: str
    password: str
    clock_offset: datetime.timedelta = datetime.timedelta()
    uses_token: bool = True
    refusals: int = 0

    def offset_without_zone(self) -> datetime.timedelta:
        """Returns the clock's offset if the device tells its local time as UTC."""
        if abs(self.clock_offset) > _MAX_ZONE_OFFSET:
            return self.clock_offset
        return self.clock_offset - round(self.clock_offset / _ZONE_STEP) * _ZONE_STEP

    def security_header(self) -> str:
        """Returns WS-Security's user name token, with the password as a digest."""
        camera_time = datetime.datetime.now(datetime.timezone.utc) + self.clock_offset
        created = camera_time.strftime("%Y-%m-%dT%H:%M:%SZ")
        nonce = os.urandom(16)
        digest = hashlib.sha1(nonce + created.encode() + self.password.encode()).digest()  # noqa: S324
        password_type = f"{_SECURITY}-username-token-profile-1.0#PasswordDigest"

        return (
            f'<s:Header><Security xmlns="{_SECURITY}-wssecurity-secext-1.0.xsd"><UsernameToken>'
            f"<Username>{escape(self.user)}</Username>"
            f'<Password Type="{password_type}">{base64.b64encode(digest).decode()}</Password>'
            f"<Nonce>{base64.b64encode(nonce).decode()}</Nonce>"
            f'<Created xmlns="{_SECURITY}-wssecurity-utility-1.0.xsd">{created}</Created>'
            "</UsernameToken></Security></s:Header>"
        )


class _Service:
    """Calls one SOAP service of a camera. All its services share the *login*."""

    def __init__(self, client: httpx.Client, url: str, login: _Login) -> None:
        self._client = client
        self._url = url
        self._login = login

    def candidates(self, advertised: str) -> list[_Service]:
        """Returns where another service of this device may be, the likeliest first.

        The host is always the one that answered: behind NAT, a device advertises an unreachable
        address, and its port may differ too.
        """
        own_url = httpx.URL(self._url)
        try:
            advertised_url = httpx.URL(advertised or self._url)
        except httpx.InvalidURL:
            return [self]
        urls = [own_url.copy_with(raw_path=advertised_url.raw_path)]
        if advertised_url.scheme in ("http", "https"):
            at_advertised_port = advertised_url.copy_with(host=own_url.host)
            if advertised_url.host == own_url.host:
                urls.insert(0, at_advertised_port)
            else:
                urls.append(at_advertised_port)

        return [_Service(self._client, str(url), self._login) for url in dict.fromkeys(urls)]

    def read_clock(self) -> None:
        """Reads the camera's clock: it accepts only logins with its own time."""
        try:
            reply = self.call(_DEVICE, "GetSystemDateAndTime", login=False)
        except (_Refused, _Fault):
            return  # that is against the standard; assume that its clock is right

        utc = next(reply.iter(f"{{{_SCHEMA}}}UTCDateTime"), None)
        if utc is None:
            return
        names = ("Year", "Month", "Day", "Hour", "Minute", "Second")
        try:
            numbers = [int(_text(utc, name) or 0) for name in names]
            camera_time = datetime.datetime(*numbers, tzinfo=datetime.timezone.utc)  # type: ignore[arg-type, misc]
        except (ValueError, OverflowError):
            return
        if camera_time.year <= _LAST_PLAUSIBLE_YEAR:
            self._login.clock_offset = camera_time - datetime.datetime.now(datetime.timezone.utc)

    def call(
        self, namespace: str, operation: str, arguments: str = "", *, login: bool = True
    ) -> ElementTree.Element:
        """Returns the response envelope. Raises ParseError, or httpx.HTTPError for any fault."""
        request = f'<{operation} xmlns="{namespace}">{arguments}</{operation}>'
        login = login and bool(self._login.user)
        if login and self._login.refusals >= _MAX_REFUSALS:
            raise _Refused(_WRONG_LOGIN)

        response, data = self._post(request, login=login, token=login and self._login.uses_token)
        if login and _is_refusal(response, data) and self._login.refusals == 1:
            response, data = self._post_other_forms(request, response, data)

        if _is_refusal(response, data):
            raise _Refused(_WRONG_LOGIN if self._login.user else _NO_LOGIN)

        failure = _Fault if b"Envelope" in data else httpx.HTTPError
        try:
            envelope = read_xml(data)
        except ElementTree.ParseError as error:
            status = f"HTTP status {response.status_code}"
            raise failure(f"{operation} gave invalid XML ({status}; {error})") from None
        if response.status_code != 200:
            reason = _text(envelope, "Text") or f"HTTP status {response.status_code}"
            raise failure(f"{operation} failed: {reason}")
        return envelope

    def _post_other_forms(
        self, request: str, response: httpx.Response, data: bytes
    ) -> tuple[httpx.Response, bytes]:
        """Repeats a *request* that was refused, at most twice, and keeps the form that works."""
        login = self._login
        has_tried_http = response.status_code == 401

        told_offset = login.clock_offset
        login.clock_offset = login.offset_without_zone()
        if login.clock_offset != told_offset:
            response, data = self._post(request, login=False, token=True)
            if not _is_refusal(response, data):
                return response, data
            login.clock_offset = told_offset

        if not has_tried_http:
            # A device that has only HTTP digest may send its challenge only without a token.
            response, data = self._post(request, login=True, token=False)
            login.uses_token = _is_refusal(response, data)
        return response, data

    def _post(self, request: str, *, login: bool, token: bool) -> tuple[httpx.Response, bytes]:
        """Returns the response and its body. *login* enables HTTP authentication, and *token* adds
        a WS-Security header."""
        header = self._login.security_header() if token else ""
        body = (
            '<?xml version="1.0" encoding="utf-8"?>'
            '<s:Envelope xmlns:s="http://www.w3.org/2003/05/soap-envelope">'
            f"{header}<s:Body>{request}</s:Body></s:Envelope>"
        )
        headers = {"Content-Type": "application/soap+xml; charset=utf-8"}
        auth = CameraLogin(self._login.user, self._login.password) if login else None

        data = b""
        deadline_s = time.monotonic() + _ANSWER_S
        with self._client.stream(
            "POST", self._url, content=write_xml(body), headers=headers, auth=auth
        ) as response:
            for chunk in response.iter_bytes():
                data += chunk
                if len(data) > ANSWER_BYTES_MAX:
                    raise httpx.DecodingError("the ONVIF response is too large")
                if time.monotonic() > deadline_s:
                    raise httpx.DecodingError(f"the ONVIF response took over {_ANSWER_S:g} s")

        if (login or token) and _is_refusal(response, data):
            self._login.refusals += 1
        return response, data


def _is_refusal(response: httpx.Response, data: bytes) -> bool:
    return response.status_code in (401, 403) or b"NotAuthorized" in data


def _find_all(element: ElementTree.Element, name: str) -> list[ElementTree.Element]:
    """Returns the elements of this local name, whatever their namespace."""
    return [child for child in element.iter() if child.tag.rpartition("}")[2] == name]


def _text(element: ElementTree.Element, name: str) -> str:
    """Returns the text of the first element of this local name; empty if there is none."""
    matches = _find_all(element, name)
    return (matches[0].text or "").strip() if matches else ""


def _integer(element: ElementTree.Element, name: str) -> int:
    """Like :func:`_text`, for a whole number; 0 if there is none."""
    text = _text(element, name)
    return int(text) if text.isdecimal() else 0
