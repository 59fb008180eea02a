"""Chooses among the addresses of this machine and of peers, and parses and formats them."""

from __future__ import annotations

import ipaddress
import socket
import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress

from edgesdk.cluster.interfaces import lan_rank, local_interfaces
from edgesdk.errors import UsageError

Address = tuple[str, int]
Network = ipaddress.IPv4Interface
_IPV4 = struct.Struct("!4sH")


def local_networks() -> dict[Network, int]:
    """Returns this machine's IPv4 addresses with their interfaces' numbers, loopback included.

    An interface that was unplugged and is back has another number. Takes some 0.3 ms.
    """
    import ifaddr

    networks = {}
    for adapter in ifaddr.get_adapters():
        for ip in adapter.ips:
            if ip.is_IPv4 and isinstance(ip.ip, str):
                try:
                    networks[Network(f"{ip.ip}/{ip.network_prefix}")] = adapter.index or 0
                except ValueError:
                    continue
    return networks


def addresses_to_use(listen: str, networks: Iterable[Network]) -> tuple[str, ...]:
    """Returns the addresses to announce and to listen on, for a node that listens at *listen*.

    For 0.0.0.0 these are all non-loopback addresses, or loopback if there are none. Otherwise it is
    *listen* itself, as long as the machine has that address. The result is sorted.
    """
    by_address = {str(network.ip): network for network in networks}
    if listen != "0.0.0.0":  # noqa: S104
        return (listen,) if listen in by_address else ()
    external = sorted(address for address, network in by_address.items() if not network.is_loopback)
    return tuple(external) or tuple(sorted(by_address))


def address_for_others(listen: str = "0.0.0.0") -> str:  # noqa: S104
    """Returns the address at which other machines can reach a server bound to *listen*.

    For 0.0.0.0 it is the address on the LAN, rather than that of a VPN or a container network.
    """
    usable = addresses_to_use(listen, local_networks()) or (listen,)
    routed = ""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.connect(("192.0.2.1", 9))  # sends nothing
        routed = probe.getsockname()[0]
    ranked = sorted(local_interfaces(usable), key=lambda i: (lan_rank(i), i.address != routed))
    return ranked[0].address if ranked else usable[0]


def nearest_first(addresses: Sequence[str], networks: Iterable[Network]) -> list[str]:
    """Returns a node's *addresses* in a network of this machine, or all if there are none.

    Docker gives every host the same addresses, so those that this machine has too are left out,
    unless the node runs here.
    """
    own_networks = list(networks)
    own_addresses = {str(network.ip) for network in own_networks}
    candidates = [address for address in addresses if address not in own_addresses] or addresses

    def is_near(address: str) -> bool:
        return any(ipaddress.IPv4Address(address) in local.network for local in own_networks)

    return list(filter(is_near, candidates)) or list(candidates)


def site_number(site: str) -> int:
    """Returns a 16-bit hash of a site's name. Sites whose hashes collide count as one site."""
    return zlib.crc32(site.encode()) & 0xFFFF if site else 0


def parse_address(text: str) -> tuple[str, int]:
    """Reads ``HOST:PORT``, with an IPv6 host in brackets. Raises UsageError."""
    host, _, port = text.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise UsageError(f"{text!r}: expected HOST:PORT, such as 10.0.0.2:7440")
    return host.strip("[]"), int(port)


def format_address(address: tuple[str, int]) -> str:
    """Writes ``HOST:PORT``, with an IPv6 host in brackets."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def pack_address(address: tuple[str, int]) -> bytes:
    """Packs an address for messages between peers; IPv6 gives nothing: seeds reach such nodes."""
    try:
        return _IPV4.pack(ipaddress.IPv4Address(address[0]).packed, address[1])
    except ValueError:
        return b""


def unpack_address(data: bytes) -> tuple[str, int] | None:
    """Reverses :func:`pack_address`. Returns None for invalid data."""
    if len(data) != _IPV4.size:
        return None
    host, port = _IPV4.unpack(data)
    return str(ipaddress.IPv4Address(host)), port
