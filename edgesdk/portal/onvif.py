"""Discovers ONVIF cameras on the portal's network and lists them for import."""

from __future__ import annotations

import json
import re
import socket
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote
from xml.etree import ElementTree

from edgesdk.capture.onvif import ask_onvif, read_xml
from edgesdk.errors import PortalError
from edgesdk.redaction import split_url

__all__ = ["find_cameras", "onvif_list"]

_GROUP = ("239.255.255.250", 3702)
_MOST = 2000
_PROBE = (
    '<?xml version="1.0" encoding="utf-8"?>'
    '<e:Envelope xmlns:e="http://www.w3.org/2003/05/soap-envelope" '
    'xmlns:w="http://schemas.xmlsoap.org/ws/2004/08/addressing" '
    'xmlns:d="http://schemas.xmlsoap.org/ws/2005/04/discovery" '
    'xmlns:dn="http://www.onvif.org/ver10/network/wsdl"><e:Header>'
    "<w:MessageID>uuid:{id}</w:MessageID>"
    "<w:To>urn:schemas-xmlsoap-org:ws:2005:04:discovery</w:To>"
    "<w:Action>http://schemas.xmlsoap.org/ws/2005/04/discovery/Probe</w:Action></e:Header>"
    "<e:Body><d:Probe><d:Types>dn:NetworkVideoTransmitter</d:Types></d:Probe></e:Body></e:Envelope>"
)


def find_cameras(seconds: float = 3.0) -> list[str]:
    """Returns the addresses of the ONVIF services that answer a probe within *seconds*. Raises
    PortalError where the probe cannot be sent."""
    found: dict[str, None] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        try:
            channel.sendto(_PROBE.format(id=uuid.uuid4()).encode(), _GROUP)
        except OSError as error:
            raise PortalError(f"cannot send the ONVIF discovery probe: {error.strerror}") from None
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0 and len(found) < _MOST:
            channel.settimeout(left)
            try:
                answer, (sender, _) = channel.recvfrom(65535)
            except TimeoutError:
                break
            found.update(dict.fromkeys(_services(answer, sender)))
    return list(found)


def _services(answer: bytes, sender: str) -> list[str]:
    """Returns a device's service URL at the address that it responded from. Its advertised
    addresses may be unreachable, or point to a third party.
    """
    try:
        document = read_xml(answer)
    except ElementTree.ParseError:
        return []
    named = [item.text or "" for item in document.iter() if item.tag.endswith("}XAddrs")]
    found = [re.match(r"http://[^/]+?(?::(\d{1,5}))?/", url) for url in " ".join(named).split()]
    ports = [int(one[1] or 80) for one in found[:1] if one]
    return [f"http://{sender}:{port}/" for port in ports if 0 < port < 65536]


def onvif_list(user: str, password: str, seconds: float = 3.0) -> bytes:
    """Returns the discovered cameras as a JSON list for
    :func:`~edgesdk.portal.camera_list.read_camera_list`. Their URLs contain the credentials.
    """
    login = f"{quote(user, safe='')}:{quote(password, safe='')}@" if user else ""

    def describe(service: str) -> dict[str, object]:
        parts = split_url(service)
        camera = ask_onvif(f"http://{login}{parts.netloc}/", ports=(parts.port or 80,))
        # The first profile is the main stream. A camera without one becomes an invalid row.
        stream = camera.streams[0] if camera is not None and camera.streams else None
        uri = split_url(stream.uri) if stream else None
        return {
            "key": parts.netloc,
            "name": f"{camera.make} {camera.model} {parts.hostname}".strip() if camera else service,
            "url": uri._replace(netloc=f"{login}{uri.netloc}").geturl() if uri else "",
            "width": stream.width if stream else 0,
            "height": stream.height if stream else 0,
            "tags": "onvif",
            "problem": camera.problem if camera else "",
        }

    services = find_cameras(seconds)
    if not services:
        raise PortalError("no ONVIF camera answers in the portal's network")
    with ThreadPoolExecutor(16) as pool:
        found = list(pool.map(describe, services))
    if not any(one["url"] for one in found):
        problem = found[0]["problem"] or "it reports no stream URL"
        raise PortalError(f"no ONVIF camera here can be used; {services[0]}: {problem}")
    return json.dumps(found).encode()
