"""Discovers ONVIF cameras on the portal's network and lists them for import."""

from __future__ import annotations

import json
import socket
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

import ifaddr

from edgesdk.capture.onvif import OnvifCamera, OnvifStream, ask_onvif_service, read_xml
from edgesdk.errors import PortalError
from edgesdk.fleet.portal.cameras.addresses import public_text
from edgesdk.support.redaction import split_url

__all__ = ["find_cameras", "onvif_list", "unusable_devices"]

_GROUP = ("239.255.255.250", 3702)
_MAX_DEVICES = 2000
_MAX_ADDRESSES = 4
_ROUNDS = 3  # multicast is unreliable, especially over Wi-Fi
# ONVIF Core requires tds:Device; devices of ONVIF 1.0 answer only to the other type.
_TYPES = ("dn:NetworkVideoTransmitter", "tds:Device")
_PROBE = (
    '<?xml version="1.0" encoding="utf-8"?>'
    '<e:Envelope xmlns:e="http://www.w3.org/2003/05/soap-envelope" '
    'xmlns:w="http://schemas.xmlsoap.org/ws/2004/08/addressing" '
    'xmlns:d="http://schemas.xmlsoap.org/ws/2005/04/discovery" '
    'xmlns:tds="http://www.onvif.org/ver10/device/wsdl" '
    'xmlns:dn="http://www.onvif.org/ver10/network/wsdl"><e:Header>'
    "<w:MessageID>uuid:{id}</w:MessageID>"
    "<w:To>urn:schemas-xmlsoap-org:ws:2005:04:discovery</w:To>"
    "<w:Action>http://schemas.xmlsoap.org/ws/2005/04/discovery/Probe</w:Action></e:Header>"
    "<e:Body><d:Probe><d:Types>{type}</d:Types></d:Probe></e:Body></e:Envelope>"
)


def find_cameras(seconds: float = 3.0) -> list[str]:
    """Returns one address for each ONVIF device that answers a probe within *seconds*. Raises
    PortalError where the probe cannot be sent."""
    return [urlsplit(urls[0])._replace(path="/").geturl() for urls in _discover(seconds)]


def _discover(seconds: float) -> list[list[str]]:
    """Returns the service URLs of each device, on all networks of this machine."""
    devices: dict[tuple[str, frozenset[str]], dict[str, list[str]]] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        for _ in range(_ROUNDS):
            _probe(channel)
            for answer, sender in _answers(channel, seconds / _ROUNDS):
                if (urls := _services(answer, sender)) and len(devices) < _MAX_DEVICES:
                    devices.setdefault(_identity(answer, sender), {})[sender] = urls
    # The lowest address, so that a device in several networks has the same key at every import.
    service_urls = {tuple(senders[min(senders)]) for senders in devices.values()}
    return list(map(list, sorted(service_urls)))


def _probe(channel: socket.socket) -> None:
    own = [ip.ip for adapter in ifaddr.get_adapters() for ip in adapter.ips]
    failures = []
    addresses = [address for address in own if isinstance(address, str)] or ["0.0.0.0"]  # noqa: S104
    for address in addresses:
        try:
            channel.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(address))
            for kind in _TYPES:
                channel.sendto(_PROBE.format(id=uuid.uuid4(), type=kind).encode(), _GROUP)
        except OSError as error:  # noqa: PERF203 (the interface is down)
            failures.append(error.strerror)
    if len(failures) == len(addresses):
        raise PortalError(f"cannot send the ONVIF discovery probe: {failures[0]}")


def _answers(channel: socket.socket, seconds: float) -> Iterator[tuple[bytes, str]]:
    end = time.monotonic() + seconds
    while (remaining_s := end - time.monotonic()) > 0:
        channel.settimeout(remaining_s)
        with suppress(TimeoutError):
            answer, (sender, _) = channel.recvfrom(65535)
            yield answer, sender


def _element_tokens(answer: bytes, name: str) -> list[str]:
    """Returns the words in the elements *name* of a probe's answer; none if it is malformed."""
    with suppress(ElementTree.ParseError):
        items = (item for item in read_xml(answer).iter() if item.tag.endswith(f"}}{name}"))
        return " ".join(item.text or "" for item in items).split()
    return []


def _identity(answer: bytes, sender: str) -> tuple[str, frozenset[str]]:
    """Returns what is equal in all answers of one device, through whichever of its addresses.

    Its endpoint reference alone is not enough: some firmware has the same one in every unit.
    """
    hosts = {sender}
    for url in _element_tokens(answer, "XAddrs"):
        with suppress(ValueError):
            hosts.add(urlsplit(url).hostname or sender)
    return " ".join(_element_tokens(answer, "Address")), frozenset(hosts)


def _services(answer: bytes, sender: str) -> list[str]:
    """Returns a device's service URLs at the address that it responded from, plain HTTP first. Its
    advertised hosts may be unreachable, or point to a third party.
    """
    ranked_urls = []
    for url in _element_tokens(answer, "XAddrs"):
        with suppress(ValueError, KeyError):
            parts = urlsplit(url)
            default_port = {"http": 80, "https": 443}[parts.scheme]
            rank = parts.scheme, parts.hostname != sender
            ranked_urls.append(
                (rank, f"{parts.scheme}://{sender}:{parts.port or default_port}{parts.path}")
            )
    return list(dict.fromkeys(url for _, url in sorted(ranked_urls)))[:_MAX_ADDRESSES]


def onvif_list(user: str, password: str, seconds: float = 3.0) -> bytes:
    """Returns the discovered cameras as a JSON list for
    :func:`~edgesdk.fleet.portal.lists.reader.read_camera_list`, with one row per channel of each
    device. Their URLs contain the credentials.
    """
    login = f"{quote(user, safe='')}:{quote(password, safe='')}@" if user else ""
    devices = _discover(seconds)
    if not devices:
        raise PortalError("no ONVIF camera answers in the portal's network")

    def describe(urls: list[str]) -> list[dict[str, object]]:
        camera = ask_onvif_service(urls, user, password, timeout=5.0)
        return _rows(
            urls[0], camera or OnvifCamera("", "", (), "its service does not answer"), login
        )

    with ThreadPoolExecutor(16) as pool:
        camera_rows = [row for rows in pool.map(describe, devices) for row in rows]
    if not any(row["url"] for row in camera_rows):
        first = camera_rows[0]
        raise PortalError(f"no ONVIF camera here can be used; {first['key']}: {first['problem']}")
    return json.dumps(camera_rows).encode()


def unusable_devices(list_json: bytes) -> dict[str, str]:
    """Returns the name and the problem of each device in the result of :func:`onvif_list` that has
    no stream, by the label of its row."""
    return {
        f"row {number}": public_text(f"{row['name']}: {row['problem']}")[:300]
        for number, row in enumerate(json.loads(list_json), 1)
        if "problem" in row
    }


def _rows(service: str, camera: OnvifCamera, login: str) -> list[dict[str, object]]:
    """Returns each channel's largest stream. A device without streams becomes an invalid row."""
    device = urlsplit(service)
    name = f"{camera.make} {camera.model} {device.hostname}".strip()
    row = {"key": device.netloc, "name": name, "url": "", "width": 0, "height": 0, "tags": "onvif"}
    channels: dict[str, list[OnvifStream]] = {}
    for stream in camera.streams:
        channels.setdefault(stream.channel, []).append(stream)
    rows = []
    for channel, streams in channels.items():
        # Media gives no size for H.265. Listed first, such a stream is the main one.
        main = max(streams, key=lambda s: s.width * s.height) if streams[0].width else streams[0]
        uri = split_url(main.uri)
        place = uri.netloc
        if uri.hostname == "0.0.0.0":  # noqa: S104 (the address that its server is bound to)
            place = place.replace(uri.hostname, str(device.hostname))
        rows.append(
            row
            | {
                "key": f"{device.netloc}/{channel}" if channel else device.netloc,
                "name": f"{name} channel {main.number}" if channel or len(channels) > 1 else name,
                "url": uri._replace(netloc=f"{login}{place}").geturl(),
                "width": main.width,
                "height": main.height,
            }
        )
    return rows or [row | {"problem": camera.problem}]
