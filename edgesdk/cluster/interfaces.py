"""Describes this machine's network interfaces: which the LAN can reach, and their link rate."""

from __future__ import annotations

import array
import fcntl
import ipaddress
import re
import socket
import struct
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_SIOCGIFFLAGS = 0x8913  # netdevice(7)
_POINT_TO_POINT = 0x10
_RUNNING = 0x40
_SIOCETHTOOL = 0x8946  # linux/ethtool.h
_ETHTOOL_GSET = 1
_ETHTOOL_COMMAND = struct.Struct("=I 8x H 14x H 14x")  # the command, and the halves of the Mbit/s
_UNKNOWN_SPEEDS = (0, 0xFFFF, 0xFFFFFFFF)
_LOOPBACK_BPS = 1e10  # it reports none, and is limited only by the CPU
_REQUEST = struct.Struct("16sH22x")  # struct ifreq: the interface's name and flags
# Bridges of containers and virtual machines, and VPNs. The flag reveals tunnels of any other name.
_VIRTUAL = re.compile(
    r"docker|br-[0-9a-f]{12}$|podman|cni|flannel|cali|kube|virbr|lxc|lxd|incus|vmnet|vboxnet|veth"
    r"|hassio|tun|tap|wg|tailscale|zt|nordlynx|proton"
)
_DEFAULT_MEMBERSHIPS = 20
_MAX_WITH_VIRTUAL = 16  # the most addresses per node that peers and 0.4 clients store
# Fields of Linux's struct tcp_info: the flags, the bytes acknowledged and the delivery rate.
_TCP_INFO = struct.Struct("=7x B 112x Q 32x Q")
_APP_LIMITED = 1
_MEMORY_NS = 10_000_000_000  # how long samples and interface speeds are kept
_MIN_SAMPLE_BYTES = 64 << 10  # less says more about the round-trip time than about the rate
_SAMPLES_PER_BURST = 10  # a sender on a busy machine pauses often
_OUTLIER_SAMPLES = 4  # from this many samples on, the fastest is ignored
_MIN_BPS = 1e5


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
        is_virtual(interface),
        address.is_link_local,
        not interface.flags & _RUNNING,
        not interface.is_default,
        not address.is_private,
    )


def is_virtual(interface: LocalAddress) -> bool:
    """Returns whether its name is that of a VPN, or of a bridge for containers or guests."""
    return _VIRTUAL.match(interface.name) is not None


def membership_limit() -> int:
    """Returns on how many interfaces Linux lets one socket join a multicast group."""
    with suppress(OSError, ValueError):
        return int(Path("/proc/sys/net/ipv4/igmp_max_memberships").read_text())
    return _DEFAULT_MEMBERSHIPS


def choose_for_multicast(
    interfaces: Iterable[LocalAddress], limit: int
) -> tuple[list[str], list[LocalAddress]]:
    """Returns at most *limit* addresses, those of the LAN first, and the interfaces left out."""
    chosen: list[str] = []
    omitted = []
    for interface in sorted(
        interfaces, key=lambda candidate: (lan_rank(candidate), candidate.address)
    ):
        max_addresses = min(limit, _MAX_WITH_VIRTUAL) if is_virtual(interface) else limit
        if interface.address in chosen:
            continue
        if len(chosen) < max_addresses:
            chosen.append(interface.address)
        else:
            omitted.append(interface)
    return chosen, omitted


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
            megabits = high << 16 | low
            if megabits not in _UNKNOWN_SPEEDS:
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


class RateSample(NamedTuple):
    """A delivery rate. Unless the connection *was_full*, the link may be faster."""

    at_ns: int
    bps: float
    was_full: bool


def estimate_bps(samples: Iterable[RateSample], interface: float | None, assumed: float) -> float:
    """Returns the link's rate in bits per second, from the recent *samples*.

    The fastest samples count, as in BBR, because a slow peer says nothing about this node's link.
    Without evidence of a limit, the rate is that of the *interface*, or else at least *assumed*.
    """
    recent = list(samples)
    rates = sorted(sample.bps for sample in recent)
    # A sample covers one round trip, so the burst that a shaper allows after a pause can exceed
    # the link's rate many times. A real rate shows more often than such bursts.
    if len(rates) >= _OUTLIER_SAMPLES:
        del rates[-(1 + len(rates) // _SAMPLES_PER_BURST) :]
    fastest = max(rates, default=0.0)
    if any(sample.was_full for sample in recent):
        return max(_MIN_BPS, min(fastest, interface or fastest))
    return interface or max(fastest, assumed)


class LinkRate:
    """Follows the rate of the connections that carry frames. Not thread-safe.

    Attributes:
        bps: The current estimate in bits per second; *assumed* until something is known.
    """

    def __init__(self, assumed: float) -> None:
        self.bps = assumed
        self._assumed = assumed
        self._samples: deque[RateSample] = deque()
        self._acknowledged: dict[socket.socket, int] = {}
        self._interfaces: dict[str, float | None] = {}  # by local address
        self._forget_ns = 0

    def update(self, sockets: Iterable[socket.socket], now_ns: int) -> float:
        """Samples *sockets*, and returns the new estimate. Call it about twice per second."""
        if now_ns >= self._forget_ns:  # an interface may renegotiate its speed
            self._interfaces = {}
            self._forget_ns = now_ns + _MEMORY_NS
        previously_acknowledged, self._acknowledged = self._acknowledged, {}
        for sock in sockets:
            with suppress(OSError):  # closed meanwhile
                self._sample(sock, previously_acknowledged.get(sock, 0), now_ns)
        while self._samples and self._samples[0].at_ns < now_ns - _MEMORY_NS:
            self._samples.popleft()
        if self._acknowledged:
            interface = max(filter(None, self._interfaces.values()), default=None)
            self.bps = estimate_bps(self._samples, interface, self._assumed)
        return self.bps

    def _sample(self, sock: socket.socket, sampled_bytes: int, now_ns: int) -> None:
        address = sock.getsockname()[0]
        if address not in self._interfaces:
            self._interfaces[address] = interface_bps(address)
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        flags, acknowledged, bytes_per_s = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        if bytes_per_s and acknowledged - sampled_bytes >= _MIN_SAMPLE_BYTES:
            was_full = not flags & _APP_LIMITED
            self._samples.append(RateSample(now_ns, 8.0 * bytes_per_s, was_full))
            sampled_bytes = acknowledged
        self._acknowledged[sock] = sampled_bytes
