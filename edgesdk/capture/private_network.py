"""Prevents untrusted sources from connecting to private networks."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable
from contextlib import suppress

from edgesdk.errors import CaptureError

__all__ = ["connect_checked", "refuse_private"]

_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")
_GLOBAL_UNICAST = ipaddress.IPv6Network("2000::/3")


def refuse_private(host: str | None) -> None:
    """Raises CaptureError if *host*, a name or an address, is unknown or resolves to an address
    that is not on the public internet. Blocks during the lookup."""
    if not all(_is_public(address) for address in _resolve(host)):
        raise CaptureError(
            "the address is in a private network, which is allowed only for an admin's cameras"
        )


def connect_checked(
    endpoint: tuple[str, int], timeout: float, check: Callable[[str], None]
) -> socket.socket:
    """Connects to *endpoint*, a host and a port, after *check* has accepted each of its addresses.

    The name is resolved once, so a name server cannot give the check one address and the
    connection another (DNS rebinding). Raises what *check* raises, CaptureError for an unknown
    name, and OSError if no address accepts the connection.
    """
    host, port = endpoint
    addresses = _resolve(host)
    for address in addresses:
        check(address)

    for address in addresses[:-1]:
        with suppress(OSError):
            return socket.create_connection((address, port), timeout)
    return socket.create_connection((addresses[-1], port), timeout)


def _resolve(host: str | None) -> list[str]:
    try:
        address_infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        raise CaptureError("the host name is not known") from None
    addresses = [str(socket_address[0]) for *_, socket_address in address_infos]
    return list(dict.fromkeys(addresses))


def _is_public(text: str) -> bool:
    address = ipaddress.ip_address(text.partition("%")[0])
    if isinstance(address, ipaddress.IPv6Address):
        # Translators and tunnels deliver these to the IPv4 address that they embed.
        embedded_ipv4 = address.ipv4_mapped or address.sixtofour
        if address in _NAT64:
            address = ipaddress.IPv4Address(address.packed[-4:])
        elif embedded_ipv4:
            address = embedded_ipv4
        elif address not in _GLOBAL_UNICAST:
            return False
    return address.is_global and not address.is_multicast
