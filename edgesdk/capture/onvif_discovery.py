"""Finds the ONVIF devices of this machine's networks by WS-Discovery."""

from __future__ import annotations

import re
import socket
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote, urlsplit
from xml.etree import ElementTree

import ifaddr

from edgesdk.capture.lenient_xml import read_xml
from edgesdk.errors import CaptureError

_GROUP = ("239.255.255.250", 3702)  # the multicast address and port of WS-Discovery
_MAX_DEVICES = 2000
_MAX_URLS_PER_DEVICE = 4
_MAX_DATAGRAM_BYTES = 65535
_DEFAULT_PORTS = {"http": 80, "https": 443}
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
_PLAUSIBLE_ID = re.compile(r"[!-~]{1,200}")
_NAME_SCOPES = ("onvif://www.onvif.org/name/", "onvif://www.onvif.org/hardware/")


class OnvifDevice(NamedTuple):
    """Holds the *urls* of a device's service, the likeliest first, and the *name* and *id* that it
    states, which are untrusted and may be empty."""

    urls: tuple[str, ...]
    name: str
    id: str = ""

    @property
    def host(self) -> str:
        return urlsplit(self.urls[0]).hostname or ""


def discover_devices(seconds: float = 3.0) -> list[OnvifDevice]:
    """Returns the devices that answer within *seconds*, on all networks of this machine.

    Raises CaptureError if the probe cannot be sent.
    """
    # By the device's identity, and then by the address that it answered from.
    devices: dict[tuple[str, frozenset[str]], dict[str, OnvifDevice]] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp_socket:
        udp_socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        for _ in range(_ROUNDS):
            _send_probes(udp_socket)
            for answer, sender in _receive_answers(udp_socket, seconds / _ROUNDS):
                urls = _services(answer, sender)
                if urls and len(devices) < _MAX_DEVICES:
                    device_id, hosts = _identity(answer, sender)
                    by_sender = devices.setdefault((device_id, hosts), {})
                    by_sender[sender] = OnvifDevice(tuple(urls), _device_name(answer), device_id)

    devices_by_urls = {}
    for by_sender in devices.values():
        # The lowest address, so that a device in several networks has the same URLs in each search.
        device = by_sender[min(by_sender)]
        devices_by_urls[device.urls] = device
    return sorted(devices_by_urls.values())


def addresses_by_id(devices: Sequence[OnvifDevice]) -> dict[str, str]:
    """Returns the address of each of the *devices* that has an id of its own."""
    id_counts = Counter(device.id for device in devices)
    addresses = {}
    for device in devices:
        if id_counts[device.id] == 1 and _PLAUSIBLE_ID.fullmatch(device.id):
            addresses[device.id] = device.host
    return addresses


def _device_name(answer: bytes) -> str:
    """Returns the name and the hardware that a device states in its scopes, without repetition."""
    parts: list[str] = []
    for prefix in _NAME_SCOPES:
        for scope in _element_tokens(answer, "Scopes"):
            part = unquote(scope.removeprefix(prefix))
            if scope.startswith(prefix) and part not in " ".join(parts):
                parts.append(part)
    return " ".join(parts)


def _send_probes(udp_socket: socket.socket) -> None:
    """Probes each IPv4 interface. Raises CaptureError if that fails on all of them."""
    addresses = _local_ipv4_addresses() or ["0.0.0.0"]  # noqa: S104
    failures = []
    for address in addresses:
        try:
            interface = socket.inet_aton(address)
            udp_socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, interface)
            for device_type in _TYPES:
                udp_socket.sendto(_PROBE.format(id=uuid.uuid4(), type=device_type).encode(), _GROUP)
        except OSError as error:  # noqa: PERF203 (the interface is down)
            failures.append(error.strerror)

    if len(failures) == len(addresses):
        raise CaptureError(f"cannot send the ONVIF discovery probe: {failures[0]}")


def _local_ipv4_addresses() -> list[str]:
    addresses = []
    for adapter in ifaddr.get_adapters():
        for address in adapter.ips:
            if isinstance(address.ip, str):  # an IPv6 address is a tuple
                addresses.append(address.ip)
    return addresses


def _receive_answers(udp_socket: socket.socket, seconds: float) -> Iterator[tuple[bytes, str]]:
    """Yields each datagram that arrives within *seconds*, with its sender's address."""
    deadline_s = time.monotonic() + seconds
    while (remaining_s := deadline_s - time.monotonic()) > 0:
        udp_socket.settimeout(remaining_s)
        with suppress(TimeoutError):
            answer, (sender, _) = udp_socket.recvfrom(_MAX_DATAGRAM_BYTES)
            yield answer, sender


def _element_tokens(answer: bytes, name: str) -> list[str]:
    """Returns the words in the elements *name* of a probe's answer; none if it is malformed."""
    with suppress(ElementTree.ParseError):
        tag_suffix = "}" + name  # a tag is {namespace}name
        elements = (item for item in read_xml(answer).iter() if item.tag.endswith(tag_suffix))
        return " ".join(element.text or "" for element in elements).split()
    return []


def _identity(answer: bytes, sender: str) -> tuple[str, frozenset[str]]:
    """Returns a key that is equal for all answers of one device, from any of its addresses.

    Its endpoint reference alone is not enough: some firmware has the same one in every unit.
    """
    hosts = {sender}
    for url in _element_tokens(answer, "XAddrs"):
        with suppress(ValueError):
            hosts.add(urlsplit(url).hostname or sender)
    # A header's ReplyTo has an Address too. That of the endpoint is in the body, which is last.
    addresses = _element_tokens(answer, "Address")
    return addresses[-1] if addresses else "", frozenset(hosts)


def _services(answer: bytes, sender: str) -> list[str]:
    """Returns a device's service URLs at the address that it responded from, plain HTTP first. Its
    advertised hosts may be unreachable, or point to a third party.
    """
    ranked_urls = []
    for url in _element_tokens(answer, "XAddrs"):
        with suppress(ValueError, KeyError):
            parts = urlsplit(url)
            default_port = _DEFAULT_PORTS[parts.scheme]
            rank = parts.scheme, parts.hostname != sender
            url_at_sender = f"{parts.scheme}://{sender}:{parts.port or default_port}{parts.path}"
            ranked_urls.append((rank, url_at_sender))

    distinct_urls = list(dict.fromkeys(url for _, url in sorted(ranked_urls)))
    return distinct_urls[:_MAX_URLS_PER_DEVICE]
