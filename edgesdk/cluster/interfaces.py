"""Describes this machine's network interfaces: their speed, and which the LAN can reach."""

from __future__ import annotations

import array
import fcntl
import ipaddress
import re
import socket
import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_SIOCGIFFLAGS = 0x8913  # netdevice(7)
_POINT_TO_POINT, _RUNNING = 0x10, 0x40
_SIOCETHTOOL, _ETHTOOL_GSET = 0x8946, 1  # linux/ethtool.h
_ETHTOOL_COMMAND = struct.Struct("=I 8x H 14x H 14x")  # the command, and the halves of the Mbit/s
_UNKNOWN_SPEEDS = (0, 0xFFFF, 0xFFFFFFFF)
_LOOPBACK_BPS = 1e10  # it reports none, and is limited only by the CPU
_REQUEST = struct.Struct("16sH22x")
# Bridges of containers and virtual machines, and VPNs. The flag reveals tunnels of any other name.
_VIRTUAL = re.compile(
    r"docker|br-[0-9a-f]{12}$|podman|cni|flannel|cali|kube|virbr|lxc|lxd|incus|vmnet|vboxnet|veth"
    r"|hassio|tun|tap|wg|tailscale|zt|nordlynx|proton"
)


class LocalAddress(NamedTuple):
    """An IPv4 address of this machine.

    flags: the interface's ``IFF_*`` flags.
    is_default: the interface has a route to 0.0.0.0/0 in the main table.
    """

    address: str
    name: str
    flags: int
    is_default: bool


def lan_rank(interface: LocalAddress) -> tuple[bool, ...]:
    """Returns a sort key that puts the LAN before VPNs and container networks.

    The default route alone is no guide, because a VPN client takes it over.
    """
    address = ipaddress.IPv4Address(interface.address)
    return (
        address.is_loopback,
        bool(interface.flags & _POINT_TO_POINT),
        _VIRTUAL.match(interface.name) is not None,
        address.is_link_local,
        not interface.flags & _RUNNING,
        not interface.is_default,
        not address.is_private,
    )


def local_interfaces(addresses: Collection[str]) -> list[LocalAddress]:
    """Describes those of *addresses* that this machine has."""
    import ifaddr

    defaults = _default_interfaces()
    return [
        LocalAddress(ip.ip, adapter.name, _flags(adapter.name), adapter.name in defaults)
        for adapter in ifaddr.get_adapters()
        for ip in adapter.ips
        if isinstance(ip.ip, str) and ip.ip in addresses
    ]


def interface_bps(address: str) -> float | None:
    """Returns the speed of the interface that has *address*, in bits per second.

    Returns None if it reports none, as Wi-Fi and most virtual machines' interfaces do.
    """
    if ipaddress.ip_address(address).is_loopback:
        return _LOOPBACK_BPS
    for interface in local_interfaces([address]):
        # Unlike /sys/class/net, the ioctl sees this process's network namespace.
        command = array.array("B", _ETHTOOL_COMMAND.pack(_ETHTOOL_GSET, 0, 0))
        request = struct.pack("16sP16x", interface.name.encode(), command.buffer_info()[0])
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            fcntl.ioctl(probe, _SIOCETHTOOL, request)
            _, low, high = _ETHTOOL_COMMAND.unpack(command)
            if (megabits := high << 16 | low) not in _UNKNOWN_SPEEDS:
                return float(megabits * 1e6)
    return None


def _flags(name: str) -> int:
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        reply = fcntl.ioctl(probe, _SIOCGIFFLAGS, _REQUEST.pack(name.encode(), 0))
        return int(_REQUEST.unpack(reply)[1])
    return _RUNNING


def _default_interfaces() -> set[str]:
    with suppress(OSError):
        rows = map(str.split, Path("/proc/thread-self/net/route").read_text().splitlines())
        return {row[0] for row in rows if row[1] == row[7] == "00000000"}  # destination, mask
    return set()
