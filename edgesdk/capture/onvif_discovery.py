"""Finds the ONVIF devices of this machine's networks by WS-Discovery."""

from __future__ import annotations

import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote, urlsplit
from xml.etree import ElementTree

import ifaddr

from edgesdk.capture.onvif import read_xml
from edgesdk.errors import CaptureError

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
_NAME_SCOPES = ("onvif://www.onvif.org/name/", "onvif://www.onvif.org/hardware/")


class OnvifDevice(NamedTuple):
    """Holds the *urls* of a device's service, the likeliest first, and the *name* that it states,
    which is untrusted and may be empty."""

    urls: tuple[str, ...]
    name: str


def discover_devices(seconds: float = 3.0) -> list[OnvifDevice]:
    """Returns the devices that answer within *seconds*, on all networks of this machine.

    Raises CaptureError if the probe cannot be sent.
    """
    devices: dict[tuple[str, frozenset[str]], dict[str, OnvifDevice]] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        for _ in range(_ROUNDS):
            _probe(channel)
            for answer, sender in _answers(channel, seconds / _ROUNDS):
                urls = _services(answer, sender)
                if urls and len(devices) < _MAX_DEVICES:
                    by_sender = devices.setdefault(_identity(answer, sender), {})
                    by_sender[sender] = OnvifDevice(tuple(urls), _name(answer))

    # The lowest address, so that a device in several networks has the same URLs in every search.
    chosen = [by_sender[min(by_sender)] for by_sender in devices.values()]
    return sorted({device.urls: device for device in chosen}.values())


def _name(answer: bytes) -> str:
    parts: list[str] = []
    for prefix in _NAME_SCOPES:
        for scope in _element_tokens(answer, "Scopes"):
            part = unquote(scope.removeprefix(prefix))
            if scope.startswith(prefix) and part not in " ".join(parts):
                parts.append(part)
    return " ".join(parts)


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
        raise CaptureError(f"cannot send the ONVIF discovery probe: {failures[0]}")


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
