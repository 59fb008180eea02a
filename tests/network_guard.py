"""Keeps Python's sockets on this machine, and notes each attempt to leave it.

It covers pytest's workers and the processes of ``preloading.py``. It does not cover processes that
start cold, such as pip and the shared capture workers, or the sockets of FFmpeg and ZeroMQ.

Other hosts' names are unknown, without a request to a name server, and discovery finds only the
loopback interface. A network namespace that a test has made is not restricted.
"""

import errno
import ipaddress
import os
import socket
from pathlib import Path

import ifaddr

_LOG_VARIABLE = "EDGESDK_TEST_REFUSED_ADDRESSES"
_NAMESPACE_VARIABLE = "EDGESDK_TEST_GUARDED_NAMESPACE"
_INTERNET_FAMILIES = (socket.AF_INET, socket.AF_INET6)

_getaddrinfo = socket.getaddrinfo
_get_adapters = ifaddr.get_adapters
_Socket = socket.socket.__base__


def start(log: Path) -> None:
    """Guards this process. It and its preloaded children note their attempts in *log*."""
    os.environ[_LOG_VARIABLE] = str(log)
    os.environ.setdefault(_NAMESPACE_VARIABLE, _namespace())  # .ci/kubernetes has left it already
    install()


def install() -> None:
    """Guards a child of the process that has called :func:`start`."""
    ifaddr.get_adapters = _permitted_adapters
    socket.getaddrinfo = _resolve_locally
    socket.socket.connect = _connect
    socket.socket.connect_ex = _connect_ex
    socket.socket.sendto = _sendto


def take_attempts() -> list[str]:
    """Returns the destinations that were refused since the last call."""
    log = Path(os.environ[_LOG_VARIABLE])
    if not log.exists():
        return []
    attempts = log.read_text().splitlines()
    log.unlink()
    return sorted(set(attempts))


def is_local(host: str) -> bool:
    """Returns whether a name or an address stands for this machine on any network."""
    address = _parse_address(host)
    if address is None:
        return host.lower() in ("", "localhost")
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def _parse_address(host):
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _namespace():
    return os.readlink("/proc/thread-self/ns/net")


def _is_guarded():
    return _namespace() == os.environ.get(_NAMESPACE_VARIABLE)


def _permitted_adapters(*arguments, **options):
    adapters = _get_adapters(*arguments, **options)
    return [adapter for adapter in adapters if adapter.name == "lo" or not _is_guarded()]


def _resolve_locally(host, port, family=0, type=0, proto=0, flags=0):
    if not is_local(os.fsdecode(host or "")):
        flags |= socket.AI_NUMERICHOST
    return _getaddrinfo(host, port, family, type, proto, flags)


def _check(channel, destination):
    if channel.family not in _INTERNET_FAMILIES:
        return
    host, port = destination[:2]
    if is_local(host) or _is_multicast_on_loopback(channel, host) or not _is_guarded():
        return

    with open(os.environ[_LOG_VARIABLE], "a") as log:
        print(f"{host}:{port}", file=log)
    raise OSError(errno.ENETUNREACH, f"tests may not contact {host}; use a loopback address")


def _is_multicast_on_loopback(channel, host):
    address = _parse_address(host)
    if address is None or not address.is_multicast:
        return False
    interface = channel.getsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, 4)
    return ipaddress.ip_address(interface).is_loopback


def _connect(channel, destination):
    if channel.type != socket.SOCK_DGRAM:  # which only looks up the route
        _check(channel, destination)
    return _Socket.connect(channel, destination)


def _connect_ex(channel, destination):
    _check(channel, destination)
    return _Socket.connect_ex(channel, destination)


def _sendto(channel, *arguments):
    _check(channel, arguments[-1])
    return _Socket.sendto(channel, *arguments)
